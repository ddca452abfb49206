//! The OpenAPI 3.1 document, from the operations and the doc comments of their types.

use schemars::SchemaGenerator;
use schemars::generate::SchemaSettings;
use serde_json::{Map, Value, json};

use crate::operation::{Content, Input, Operation};
use crate::{Failure, PREFIX};

const FAILURES: [(u16, &str); 10] = [
    (400, "A value is malformed or out of range. Nothing was changed."),
    (401, "The credential is missing, expired or revoked."),
    (403, "The credential's role does not allow this."),
    (404, "An object that the request names does not exist."),
    (409, "The request contradicts itself or the cluster's state."),
    (413, "The body has more than 64 KiB."),
    (415, "The body is not JSON."),
    (429, "Too many requests or tasks are in progress."),
    (500, "Any other failure."),
    (
        503,
        "The cluster has no leader, or an agent does not reply. The request may have taken effect.",
    ),
];

pub(crate) fn document(operations: &[Operation]) -> Value {
    let settings = SchemaSettings::draft2020_12()
        .with(|settings| settings.definitions_path = "/components/schemas".into());
    let mut inputs = settings
        .clone()
        .with(|settings| settings.inline_subschemas = true)
        .into_generator();
    let mut outputs = settings.for_serialize().into_generator();
    let mut paths = json!({});
    for operation in operations {
        let method = operation.method.as_str().to_ascii_lowercase();
        paths[operation.path][method] = describe(operation, &mut inputs, &mut outputs);
    }
    let failure = json!({ "application/json": { "schema": outputs.subschema_for::<Failure>() } });
    let failures = FAILURES.map(|(status, meaning)| {
        (
            status.to_string(),
            json!({ "description": meaning, "content": failure }),
        )
    });
    let mut document = json!({
        "openapi": "3.1.0",
        "info": {
            "title": "Weft",
            "version": "1",
            "description": "The management API of a Weft cluster. Later releases may add operations, fields and states.",
        },
        "servers": [{ "url": PREFIX }],
        "security": [{ "token": [] }],
        "paths": paths,
        "components": {
            "schemas": outputs.take_definitions(true),
            "responses": Map::from_iter(failures),
            "securitySchemes": { "token": {
                "type": "http",
                "scheme": "bearer",
                "description": "The output of `weft credential token`, or a session's token. An open cluster needs none.",
            } },
        },
    });
    reword(&mut document);
    document
}

fn describe(operation: &Operation, inputs: &mut SchemaGenerator, outputs: &mut SchemaGenerator) -> Value {
    let names = operation
        .path
        .split('/')
        .filter_map(|part| part.strip_prefix('{')?.strip_suffix('}'));
    let in_path = |name| json!({ "name": name, "in": "path", "required": true, "schema": { "type": "string", "minLength": 1 } });
    let mut parameters: Vec<Value> = names.map(in_path).collect();
    let image = json!({ "application/octet-stream": { "schema": { "type": "string", "format": "binary" } } });
    let mut described = json!({
        "operationId": operation.id,
        "summary": operation.summary,
        "tags": [operation.path.split('/').nth(1)],
        "x-weft-commands": operation.commands,
    });
    let input = (operation.input_schema)(inputs).to_value();
    let fields = input["properties"].as_object().into_iter().flatten();
    match operation.input {
        Input::Json if fields.clone().count() == 0 => {}
        Input::Json => {
            let content = json!({ "application/json": { "schema": input } });
            described["requestBody"] =
                json!({ "required": input["required"].is_array(), "content": content });
        }
        Input::Query | Input::Upload => {
            parameters.extend(fields.map(|(name, schema)| in_query(name, schema, &input["required"])))
        }
    }
    if operation.input == Input::Upload {
        described["requestBody"] = json!({ "content": image });
    }
    described["parameters"] = parameters.into();
    let content = (operation.content)(outputs);
    for (status, meaning) in operation.statuses {
        described["responses"][status.to_string()] = match &content {
            Content::Nothing => json!({ "description": meaning }),
            Content::Json(schema) => {
                json!({ "description": meaning, "content": { "application/json": { "schema": schema } } })
            }
            Content::Image => json!({ "description": meaning, "content": image }),
        };
    }
    for (status, _) in FAILURES {
        described["responses"][status.to_string()] =
            json!({ "$ref": format!("#/components/responses/{status}") });
    }
    described
}

fn in_query(name: &str, schema: &Value, required: &Value) -> Value {
    let mut schema = schema.clone();
    // A query leaves an optional value out, and has no way to say null.
    if let Some(kind) = schema["type"].get(0).cloned() {
        schema["type"] = kind;
    }
    if let Some(values) = schema.get_mut("enum").and_then(Value::as_array_mut) {
        values.retain(|value| !value.is_null());
    }
    let is_required = required
        .as_array()
        .is_some_and(|names| names.iter().any(|other| other == name));
    json!({ "name": name, "in": "query", "required": is_required, "schema": schema })
}

/// Puts doc comments into the terms of JSON.
fn reword(value: &mut Value) {
    match value {
        Value::Object(fields) => {
            if let Some(Value::String(text)) = fields.get_mut("description") {
                *text = text
                    .replace("`None`", "null")
                    .replace("[`", "`")
                    .replace("`]", "`")
                    .replace('\n', " ");
            }
            fields.values_mut().for_each(reword);
        }
        Value::Array(items) => items.iter_mut().for_each(reword),
        _ => {}
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    #[test]
    fn the_checked_in_document_is_current() {
        let path = concat!(env!("CARGO_MANIFEST_DIR"), "/openapi.json");
        let document = format!("{}\n", crate::openapi_document());
        if std::env::var_os("WEFT_BLESS").is_some() {
            std::fs::write(path, &document).unwrap();
        }
        let is_current = std::fs::read_to_string(path).is_ok_and(|known| known == document);
        assert!(
            is_current,
            "rewrite management/api/openapi.json with `WEFT_BLESS=1 .ci/quick api`"
        );
    }

    #[test]
    fn operations_have_distinct_names() {
        let all = crate::v1::operations();
        assert_eq!(
            all.iter()
                .map(|operation| operation.id)
                .collect::<BTreeSet<_>>()
                .len(),
            all.len()
        );
    }
}
