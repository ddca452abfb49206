//! Which request does what a `weft` command with flags does.

use serde_json::Value;

use super::{Fields, flags};
use crate::PREFIX;
use crate::operation::{Input, Operation};

/// Commands whose flag selects another request: the command, the flag, the method, and what follows [`PREFIX`].
const SELECTED: [(&str, &str, &str, &str); 5] = [
    ("drive drain", "cancel", "DELETE", "/tasks/drain-drive:{drive}"),
    ("drive remove", "erase", "POST", "/drives/{drive}/erase"),
    ("node drain", "cancel", "DELETE", "/tasks/drain-node:{node}"),
    (
        "node witness",
        "cancel",
        "PATCH",
        r#"/nodes/{node} {"witness": false}"#,
    ),
    ("volume flatten", "cancel", "DELETE", "/volumes/{volume}/flatten"),
];

/// Stands for a value that the caller chooses.
const UNKNOWN: &str = "…";

type Flag<'a> = (&'a str, Option<&'a str>);

/// Returns the request for the command that `words` spell. Returns `None` if they are no command, if it has no flags,
/// or if only the command line can do it.
pub(super) fn request_for(words: &[&str]) -> Option<String> {
    let words = words.strip_prefix(&["weft"])?;
    let (plain, rest) = words.split_at(words.iter().position(|word| word.starts_with("--"))?);
    let mut flags = flags(rest);
    // A caller waits by polling the task.
    flags.retain(|(flag, _)| *flag != "wait");
    let arguments = |command: &str| {
        let command: Vec<&str> = command.split(' ').collect();
        plain.starts_with(&command).then(|| &plain[command.len()..])
    };
    let selected = SELECTED.into_iter().find_map(|(command, flag, method, path)| {
        let arguments = arguments(command).filter(|_| flags == [(flag, None)])?;
        Some(format!("{method} {PREFIX}{}", fill(path, arguments)))
    });
    selected.or_else(|| {
        crate::v1::operations().iter().find_map(|operation| {
            let arguments = operation.commands.iter().find_map(|command| arguments(command))?;
            let path = fill(operation.path, arguments);
            let input = input(operation, &flags)?;
            Some(format!("{} {PREFIX}{path}{input}", operation.method))
        })
    })
}

/// Puts `arguments` in place of the first parameters of `path`.
fn fill(path: &str, arguments: &[&str]) -> String {
    let mut path = path.to_owned();
    for argument in arguments.iter().take_while(|argument| **argument != UNKNOWN) {
        if let (Some(start), Some(end)) = (path.find('{'), path.find('}'))
            && start < end
        {
            path.replace_range(start..=end, argument);
        }
    }
    path
}

/// Returns the body or the query for `flags`, or `None` if the operation lacks a field.
fn input(operation: &Operation, flags: &[Flag<'_>]) -> Option<String> {
    let is_json = operation.input == Input::Json;
    let mut pairs = Vec::new();
    for (flag, value) in flags {
        let (name, schema) = Fields(operation.input_schema).find(flag)?;
        let has_type = |kind: &str| schema["type"] == kind || schema["type"][0] == kind;
        let value = match *value {
            _ if has_type("boolean") => "true".to_owned(),
            Some(number) if has_type("integer") && number.parse::<u64>().is_ok() => number.to_owned(),
            Some(text) if has_type("string") && text != UNKNOWN && is_json => Value::from(text).to_string(),
            Some(text) if has_type("string") => text.to_owned(),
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
