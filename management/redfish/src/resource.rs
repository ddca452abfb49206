//! The common shapes of resources, collections and errors (DSP0266, sections 8 and 9).

use axum::http::{HeaderValue, StatusCode, header};
use axum::response::{IntoResponse as _, Response};
use serde::Deserialize;
use serde_json::{Value, json};
use weft_api::Failure;
use weft_api::request::json_response;

pub(crate) type Result<T> = std::result::Result<T, Failure>;

/// The schemas of the resources, with their versions.
pub(crate) const SCHEMAS: [(&str, &str); 12] = [
    ("ServiceRoot", "v1_15_0"),
    ("SessionService", "v1_1_8"),
    ("Session", "v1_6_0"),
    ("Storage", "v1_15_0"),
    ("StoragePool", "v1_9_0"),
    ("StorageController", "v1_7_0"),
    ("Volume", "v1_10_0"),
    ("Chassis", "v1_23_0"),
    ("Drive", "v1_17_0"),
    ("Fabric", "v1_3_0"),
    ("Endpoint", "v1_8_0"),
    ("Connection", "v1_2_0"),
];

/// A successful response.
pub(crate) enum Reply {
    Resource(Value),
    Created(Value),
    /// A new session, with its token.
    Session(Value, String),
    Xml(String),
    Deleted,
}

impl Reply {
    /// Returns a resource that exists as it was asked for.
    pub(crate) fn ensured(resource: Value, existed: bool) -> Self {
        if existed {
            Self::Resource(resource)
        } else {
            Self::Created(resource)
        }
    }

    pub(crate) fn respond(self) -> Response {
        match self {
            Self::Resource(resource) => json_response(StatusCode::OK, &resource),
            Self::Created(resource) => {
                let location = resource["@odata.id"].as_str().unwrap_or_default().to_owned();
                (
                    [(header::LOCATION, location)],
                    json_response(StatusCode::CREATED, &resource),
                )
                    .into_response()
            }
            Self::Session(resource, token) => {
                ([("x-auth-token", token)], Self::Created(resource).respond()).into_response()
            }
            Self::Xml(text) => ([(header::CONTENT_TYPE, "application/xml")], text).into_response(),
            Self::Deleted => StatusCode::NO_CONTENT.into_response(),
        }
    }
}

/// Returns a resource of the type `schema` at `path`, with `fields` and those that every resource has.
pub(crate) fn resource(schema: &str, path: &str, name: &str, mut fields: Value) -> Value {
    let (_, version) = SCHEMAS
        .iter()
        .find(|(known, _)| *known == schema)
        .expect("a schema of the list");
    fields["@odata.type"] = format!("#{schema}.{version}.{schema}").into();
    fields["@odata.id"] = path.into();
    fields["Id"] = path.rsplit('/').next().into();
    fields["Name"] = name.into();
    fields
}

/// Returns the collection at `path` of the resources of the type `schema` at `members`.
pub(crate) fn collection(schema: &str, path: &str, members: impl IntoIterator<Item = String>) -> Reply {
    let members = links(members);
    Reply::Resource(json!({
        "@odata.type": format!("#{schema}Collection.{schema}Collection"),
        "@odata.id": path,
        "Name": format!("{schema} collection"),
        "Members@odata.count": members.len(),
        "Members": members,
    }))
}

pub(crate) fn link(path: impl AsRef<str>) -> Value {
    json!({ "@odata.id": path.as_ref() })
}

pub(crate) fn links(paths: impl IntoIterator<Item = String>) -> Vec<Value> {
    paths.into_iter().map(link).collect()
}

/// A link in a request.
#[derive(Deserialize)]
pub(crate) struct Link {
    #[serde(rename = "@odata.id")]
    pub(crate) path: String,
}

/// Returns the ID of the member of `collection` that is at `path`.
pub(crate) fn member_id<'a>(collection: &str, path: &'a str) -> Result<&'a str> {
    let id = path
        .trim_end_matches('/')
        .strip_prefix(collection)
        .and_then(|rest| rest.strip_prefix('/'));
    id.ok_or_else(|| Failure::bad_request(format!("`{path}` is no member of {collection}")))
}

pub(crate) fn status(state: &str, health: &str) -> Value {
    json!({ "State": state, "Health": health })
}

pub(crate) fn identifier(format: &str, name: impl ToString) -> Value {
    json!({ "DurableNameFormat": format, "DurableName": name.to_string() })
}

pub(crate) fn not_found() -> Failure {
    Failure::not_found("there is no such resource")
}

pub(crate) fn error_response(failure: &Failure) -> Response {
    // Messages of the Base registry that take no arguments.
    let id = match failure.status {
        StatusCode::UNAUTHORIZED => "NoValidSession",
        StatusCode::FORBIDDEN => "InsufficientPrivilege",
        StatusCode::METHOD_NOT_ALLOWED => "OperationNotAllowed",
        StatusCode::NOT_IMPLEMENTED => "QueryNotSupported",
        StatusCode::INTERNAL_SERVER_ERROR => "InternalError",
        _ => "GeneralError",
    };
    let id = format!("Base.1.16.0.{id}");
    let mut details = json!({ "MessageId": id, "Message": failure.error, "MessageSeverity": "Critical" });
    if let Some(hint) = &failure.hint {
        details["Resolution"] = hint.as_str().into();
    }
    let error =
        json!({ "error": { "code": id, "message": failure.error, "@Message.ExtendedInfo": [details] } });
    let mut response = json_response(failure.status, &error);
    failure.add_headers(&mut response);
    if failure.status == StatusCode::UNAUTHORIZED {
        let challenge = HeaderValue::from_static("Basic realm=\"Weft\"");
        response.headers_mut().insert(header::WWW_AUTHENTICATE, challenge);
    }
    response
}
