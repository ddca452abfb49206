//! The labels of volumes, and the selectors that choose volumes by them. Level 7.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};
use weft_proto::nqn::escape;

use crate::names::is_name_character;

/// The key of the label that a machine gives a volume whose cached writes have failed unnoticed.
pub const LOST_WRITES: &str = "lost-writes";

/// The key of the label that the cluster gives a volume which may have lost writes. The value says by what.
pub const IN_DOUBT: &str = "in-doubt";

/// The key of the label by which the Proxmox plugin finds the guarantees that it has given, and will end.
pub const PROXMOX_NEW: &str = "proxmox-new";

/// Values by key.
pub type Labels = BTreeMap<String, String>;

/// New values by key, and `None` for labels to remove.
pub type LabelChanges = BTreeMap<String, Option<String>>;

/// Most labels of one volume. They are part of the map, which every agent follows.
pub const LABELS_MAX: usize = 16;

/// Longest key, in bytes.
pub const KEY_BYTES_MAX: usize = 128;

/// Longest value, in bytes: the longest name of a Kubernetes object.
pub const VALUE_BYTES_MAX: usize = 253;

/// Longest selector, in bytes.
pub const SELECTOR_BYTES_MAX: usize = 512;

/// Checks a key. None needs quoting in a shell or a selector.
pub fn check_key(key: &str) -> Result<(), String> {
    let is_valid = key.len() <= KEY_BYTES_MAX
        && key.starts_with(|c: char| c.is_ascii_alphanumeric())
        && key.chars().all(|c| is_name_character(c) || c == '/');
    if is_valid {
        return Ok(());
    }
    Err(format!(
        "`{}` is not the key of a label: use 1 to {KEY_BYTES_MAX} letters, digits, `-`, `_`, `.` or `/`, and begin \
         with a letter or a digit",
        shortened(key)
    ))
}

/// Checks a value, which may be empty.
pub fn check_value(value: &str) -> Result<(), String> {
    if value.len() <= VALUE_BYTES_MAX && value.chars().all(|c| is_name_character(c) || "/:@+".contains(c)) {
        return Ok(());
    }
    Err(format!(
        "`{}` is not the value of a label: use up to {VALUE_BYTES_MAX} letters, digits, `-`, `_`, `.`, `/`, `:`, `@` \
         or `+`",
        shortened(value)
    ))
}

/// Checks all labels of a volume.
pub fn check(labels: &Labels) -> Result<(), String> {
    if labels.len() > LABELS_MAX {
        let count = labels.len();
        return Err(format!(
            "a volume can have {LABELS_MAX} labels, not {count}; remove some"
        ));
    }
    labels
        .iter()
        .try_for_each(|(key, value)| check_key(key).and(check_value(value)))
}

/// Returns `labels` with `changes`.
#[must_use]
pub fn changed(labels: &Labels, changes: &LabelChanges) -> Labels {
    let kept = labels.iter().filter(|(key, _)| !changes.contains_key(*key));
    let set = changes
        .iter()
        .filter_map(|(key, value)| Some((key, value.as_ref()?)));
    kept.chain(set)
        .map(|(key, value)| (key.clone(), value.clone()))
        .collect()
}

/// Parses `KEY=VALUE`.
pub fn parse_label(text: &str) -> Result<(String, String), String> {
    let Some((key, value)) = text.split_once('=') else {
        return Err(format!("`{}` is not a label: write KEY=VALUE", shortened(text)));
    };
    let [key, value] = [key, value].map(str::trim);
    check_key(key)?;
    check_value(value)?;
    Ok((key.to_owned(), value.to_owned()))
}

/// Formats labels as `KEY=VALUE,KEY=VALUE`, which also selects them.
#[must_use]
pub fn format(labels: &Labels) -> String {
    Vec::from_iter(labels.iter().map(|(key, value)| format!("{key}={value}"))).join(",")
}

fn shortened(text: &str) -> String {
    match text.char_indices().nth(40) {
        Some((end, _)) => escape(&text[..end]) + "…",
        None => escape(text),
    }
}

/// Conditions on labels, all of which must hold: `KEY=VALUE`, `KEY!=VALUE`, `KEY` or `!KEY`, separated by commas.
///
/// They mean what they mean in Kubernetes, so `KEY!=VALUE` also holds without the label. Their order does not matter.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct Selector(BTreeSet<Condition>);

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Condition {
    key: String,
    /// `None` stands for any.
    value: Option<String>,
    is_negated: bool,
}

impl Selector {
    /// Whether it selects a volume with `labels`.
    #[must_use]
    pub fn matches(&self, labels: &Labels) -> bool {
        self.0.iter().all(|condition| {
            let found = labels.get(&condition.key);
            let has_label =
                found.is_some() && (condition.value.is_none() || condition.value.as_ref() == found);
            has_label != condition.is_negated
        })
    }

    /// Whether it selects every volume that `other` selects.
    #[must_use]
    pub fn includes(&self, other: &Self) -> bool {
        let implies = |given: &Condition, wanted: &Condition| {
            let follows = match (given.is_negated, wanted.is_negated) {
                (false, false) => wanted.value.is_none() || wanted.value == given.value,
                (true, true) => given.value.is_none() || wanted.value == given.value,
                (false, true) => {
                    given.value.is_some() && wanted.value.is_some() && wanted.value != given.value
                }
                (true, false) => false,
            };
            given.key == wanted.key && follows
        };
        self.0
            .iter()
            .all(|wanted| other.0.iter().any(|given| implies(given, wanted)))
    }

    /// Returns the keys of the labels that a selected volume must have.
    pub(crate) fn required_keys(&self) -> impl Iterator<Item = &String> {
        let required = self.0.iter().filter(|condition| !condition.is_negated);
        required.map(|condition| &condition.key)
    }
}

impl FromStr for Condition {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let operator = ["!=", "==", "="]
            .into_iter()
            .find(|operator| text.contains(operator));
        let (key, value) = match operator.and_then(|operator| text.split_once(operator)) {
            Some((key, value)) => (key, Some(value.trim())),
            None => (text.strip_prefix('!').unwrap_or(text), None),
        };
        check_key(key.trim())?;
        value.map_or(Ok(()), check_value)?;
        Ok(Self {
            key: key.trim().to_owned(),
            value: value.map(str::to_owned),
            is_negated: operator == Some("!=") || text.starts_with('!'),
        })
    }
}

impl FromStr for Selector {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        if text.len() > SELECTOR_BYTES_MAX {
            return Err(format!(
                "a selector has at most {SELECTOR_BYTES_MAX} characters, not {}",
                text.len()
            ));
        }
        let conditions = text.split(',').map(|condition| condition.trim().parse());
        conditions
            .collect::<Result<_, String>>()
            .map(Self)
            .map_err(|problem| {
                format!("{problem}; a selector is KEY=VALUE, KEY!=VALUE, KEY or !KEY, or several with commas")
            })
    }
}

impl fmt::Display for Selector {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let conditions = self.0.iter().map(
            |Condition {
                 key,
                 value,
                 is_negated,
             }| {
                let not = if *is_negated { "!" } else { "" };
                match value {
                    Some(value) => format!("{key}{not}={value}"),
                    None => format!("{not}{key}"),
                }
            },
        );
        f.write_str(&Vec::from_iter(conditions).join(","))
    }
}

impl TryFrom<String> for Selector {
    type Error = String;

    fn try_from(text: String) -> Result<Self, String> {
        text.parse()
    }
}

impl From<Selector> for String {
    fn from(selector: Selector) -> Self {
        selector.to_string()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_selector_needs_all_its_conditions() {
        let labels = Labels::from(["app=db", "empty="].map(|label| parse_label(label).unwrap()));
        for (selector, expected) in [
            ("app=db", true),
            (" app == db , empty ", true),
            ("app=d", false),
            ("app=DB", false),
            ("app!=db", false),
            ("app!=web,tier!=gold", true),
            ("empty=", true),
            ("tier=", false),
            ("!tier", true),
            ("app,!empty", false),
        ] {
            let parsed: Selector = selector.parse().unwrap();
            assert_eq!(parsed.matches(&labels), expected, "{selector}");
        }
    }

    #[test]
    fn selectors_with_the_same_conditions_are_equal() {
        let selector: Selector = "b!=1, a==x,!c,a=x".parse().unwrap();
        assert_eq!(selector.to_string(), "a=x,b!=1,!c");
    }

    #[test]
    fn a_malformed_selector_never_selects_everything() {
        for text in [
            "",
            " ",
            ",",
            "a,",
            "=b",
            "!a=b",
            "a in (b)",
            "a=b=c",
            "a=\n;",
            &"a,".repeat(300),
        ] {
            assert!(text.parse::<Selector>().is_err(), "{text:?}");
        }
    }
}
