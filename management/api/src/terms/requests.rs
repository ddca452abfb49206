//! Which request does what a step of advice says.

use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use serde_json::Value;
use weft_message::{Step, StepOption};

use super::Fields;
use crate::PREFIX;
use crate::operation::{Input, Operation};

/// Requests that the options do not lead to: the operation, its only option, the method, and what follows [`PREFIX`].
const SELECTED: [(&str, Option<&str>, &str, &str); 11] = [
    ("drive drain", None, "POST", "/drives/{drive}/drain"),
    (
        "drive drain",
        Some("cancel"),
        "DELETE",
        "/tasks/drain-drive:{drive}",
    ),
    ("drive remove", None, "DELETE", "/drives/{drive}"),
    ("drive remove", Some("erase"), "POST", "/drives/{drive}/erase"),
    ("node drain", None, "POST", "/nodes/{node}/drain"),
    ("node drain", Some("cancel"), "DELETE", "/tasks/drain-node:{node}"),
    (
        "node witness",
        None,
        "PATCH",
        r#"/nodes/{node} {"witness": true}"#,
    ),
    (
        "node witness",
        Some("cancel"),
        "PATCH",
        r#"/nodes/{node} {"witness": false}"#,
    ),
    (
        "replication resume",
        None,
        "PATCH",
        r#"/replications/{replication} {"paused": false}"#,
    ),
    ("volume flatten", None, "POST", "/volumes/{volume}/flatten"),
    (
        "volume flatten",
        Some("cancel"),
        "DELETE",
        "/volumes/{volume}/flatten",
    ),
];

/// Stands for a value that the caller chooses.
const UNKNOWN: &str = "…";

/// Returns the request for `step`, or `None` if no request takes its arguments and options.
pub(super) fn request_for(step: &Step) -> Option<String> {
    // A caller waits by polling the task.
    let options = Vec::from_iter(step.options.iter().filter(|option| option.name != "wait"));
    let arguments = step.arguments.iter().filter(|argument| *argument != UNKNOWN);
    let arguments = Vec::from_iter(arguments.flat_map(|argument| argument.split('@')));
    let selected = SELECTED.into_iter().find(|(operation, option, ..)| {
        *operation == step.operation && options.iter().map(|option| &*option.name).eq(*option)
    });
    if let Some((_, _, method, path)) = selected {
        return Some(format!("{method} {PREFIX}{}", fill(path, &arguments)?));
    }
    let operations = crate::v1::operations();
    let candidates = operations
        .iter()
        .filter(|operation| operation.commands.contains(&&*step.operation));
    let requests = candidates.filter_map(|operation| {
        let mut path = fill(operation.path, &arguments)?;
        let mut fields = Vec::new();
        for option in &options {
            let parameter = format!("{{{}}}", option.name);
            match &option.value {
                Some(value) if path.contains(&parameter) => path = path.replace(&parameter, &segment(value)),
                None if path.contains(&parameter) => {}
                _ => fields.push(*option),
            }
        }
        let request = format!(
            "{} {PREFIX}{path}{}",
            operation.method,
            input(operation, &fields)?
        );
        Some((path.matches('{').count(), request))
    });
    // Prefer the request whose path leaves just the unknown objects open.
    let wanted = usize::from(step.arguments.iter().any(|argument| argument == UNKNOWN));
    let nearest = requests.min_by_key(|(open, _)| open.abs_diff(wanted));
    nearest.map(|(_, request)| request)
}

/// Puts `arguments` in place of the first parameters of `path`. Returns `None` if the path has too few.
fn fill(path: &str, arguments: &[&str]) -> Option<String> {
    let mut path = path.to_owned();
    for argument in arguments {
        let (before, rest) = path.split_once('{')?;
        // On the command line a repository is an option.
        let (_, after) = rest.split_once('}').filter(|(name, _)| *name != "repository")?;
        path = format!("{before}{}{after}", segment(argument));
    }
    Some(path)
}

/// Returns `text` as one segment of a path, or as one value of a query.
fn segment(text: &str) -> String {
    const RESERVED: &AsciiSet = &NON_ALPHANUMERIC
        .remove(b'-')
        .remove(b'_')
        .remove(b'.')
        .remove(b':');
    utf8_percent_encode(text, RESERVED).to_string()
}

/// Returns the body or the query for `options`, or `None` if the operation lacks a field.
fn input(operation: &Operation, options: &[&StepOption]) -> Option<String> {
    let is_json = operation.input == Input::Json;
    let mut pairs = Vec::new();
    for option in options {
        let (name, schema) = Fields(operation.input_schema).find(&option.name)?;
        let has_type = |kind: &str| schema["type"] == kind || schema["type"][0] == kind;
        let value = match option.value.as_deref() {
            value if has_type("boolean") => (!matches!(value, Some("false" | "off"))).to_string(),
            Some(UNKNOWN) => UNKNOWN.to_owned(),
            Some(number) if has_type("integer") && number.parse::<u64>().is_ok() => number.to_owned(),
            Some(text) if has_type("string") && is_json => Value::from(text).to_string(),
            Some(text) if has_type("string") => segment(text),
            _ => UNKNOWN.to_owned(),
        };
        pairs.push(if is_json {
            format!("\"{name}\": {value}")
        } else {
            format!("{name}={value}")
        });
    }
    Some(if pairs.is_empty() {
        String::new()
    } else if is_json {
        format!(" {{{}}}", pairs.join(", "))
    } else {
        format!("?{}", pairs.join("&"))
    })
}
