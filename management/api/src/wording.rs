//! Puts the cluster's messages, which are written for the command line, into the terms of a request.
//!
//! A flag becomes the field that does the same, and a command with flags becomes the request that does the same. Advice
//! that needs a flag without such a field is left out, because the caller cannot follow it.

mod commands;
mod fields;
#[cfg(test)]
mod tests;

pub(crate) use fields::Fields;

/// Returns the field for a flag without its dashes, and for its value if that is known.
pub(crate) type FieldOf<'a> = &'a dyn Fn(&str, Option<&str>) -> Option<String>;

/// What begins another piece of advice.
const SEPARATORS: [&str; 2] = ["; ", ", or "];

/// Flags whose counterpart is not a field.
const PHRASES: [(&str, &str); 5] = [
    ("--key-file", "`key_file` in the agent's configuration"),
    ("without --erase", "without erasing it"),
    ("removed with --pool", "removed under `/api/v1/pools`"),
    ("--cluster names another one", "the request is for another one"),
    (
        "pass one with --credential FILE or WEFT_CREDENTIAL, or put it into ~/.config/weft/credentials",
        "send the token of a credential",
    ),
];

#[derive(Default)]
struct Clause {
    separator: &'static str,
    text: String,
    /// It has a flag for which the request has no field.
    lacks_field: bool,
}

/// Rewords what went wrong. The first clause states that, and always stays.
pub(crate) fn message(text: &str, field_of: FieldOf<'_>) -> String {
    let mut clauses = clauses(text, field_of);
    clauses[0].lacks_field = false;
    join(clauses)
}

/// Rewords a hint. Returns `None` if the caller can follow no part of it.
pub(crate) fn hint(text: &str, field_of: FieldOf<'_>) -> Option<String> {
    Some(join(clauses(text, field_of))).filter(|hint| !hint.is_empty())
}

fn join(clauses: Vec<Clause>) -> String {
    let mut text = String::new();
    // A clause that is left out passes its separator on, so that "A; B, or C" becomes "A; C".
    let mut separator = None;
    for clause in clauses {
        if separator != Some(SEPARATORS[0]) {
            separator = Some(clause.separator);
        }
        if !clause.lacks_field {
            text.extend(separator.take());
            text += &clause.text;
        }
    }
    let rest = SEPARATORS
        .iter()
        .find_map(|separator| text.strip_prefix(separator));
    rest.unwrap_or(&text).to_owned()
}

/// Splits `text` into at least one clause, and rewords each.
fn clauses(text: &str, field_of: FieldOf<'_>) -> Vec<Clause> {
    let mut all = Vec::new();
    let mut clause = Clause::default();
    let mut rest = text;
    while let Some(character) = rest.chars().next() {
        let begins_word = clause.text.is_empty() || clause.text.ends_with(' ');
        let read = if let Some(separator) = SEPARATORS.into_iter().find(|known| rest.starts_with(known)) {
            all.push(std::mem::take(&mut clause));
            clause.separator = separator;
            separator.len()
        } else if let Some((code, _)) = rest.strip_prefix('`').and_then(|code| code.split_once('`')) {
            clause.add_code(code, field_of);
            code.len() + 2
        } else if let Some((old, new)) = PHRASES
            .iter()
            .find(|(old, _)| begins_word && rest.starts_with(old))
        {
            clause.text += new;
            old.len()
        } else if let Some(flag) = leading_flag(rest).filter(|_| begins_word) {
            clause.add_flag(flag, None, field_of);
            flag.len() + 2
        } else {
            clause.text.push(character);
            character.len_utf8()
        };
        rest = &rest[read..];
    }
    all.push(clause);
    all
}

/// Returns the flag with which `text` begins, without its dashes.
fn leading_flag(text: &str) -> Option<&str> {
    let rest = text.strip_prefix("--")?;
    let flag = rest.split(|c: char| !c.is_ascii_lowercase() && c != '-').next()?;
    flag.starts_with(|c: char| c.is_ascii_lowercase()).then_some(flag)
}

/// Returns each flag among `words`, with the word that follows it unless that is a flag too.
fn flags<'a>(words: &[&'a str]) -> Vec<(&'a str, Option<&'a str>)> {
    let value_at = |index: usize| words.get(index).copied().filter(|word| !word.starts_with("--"));
    let words = words.iter().copied().enumerate();
    words
        .filter_map(|(index, word)| Some((leading_flag(word)?, value_at(index + 1))))
        .collect()
}

impl Clause {
    fn add_flag(&mut self, flag: &str, value: Option<&str>, field_of: FieldOf<'_>) {
        match field_of(flag, value) {
            Some(field) => self.text += &format!("`{field}`"),
            None => {
                self.text += &format!("--{flag}");
                self.lacks_field = true;
            }
        }
        if let Some(value) = value {
            self.text += &format!(" {value}");
        }
    }

    /// `code` stood between backticks. Unless it is a command or advised flags, it may be the user's text.
    fn add_code(&mut self, code: &str, field_of: FieldOf<'_>) {
        let words: Vec<&str> = code.split(' ').collect();
        let is_advised = self.text.ends_with("use ") || self.text.ends_with("add ");
        if is_advised && leading_flag(code).is_some() {
            for (index, (flag, value)) in flags(&words).into_iter().enumerate() {
                if index > 0 {
                    self.text += " and ";
                }
                self.add_flag(flag, value, field_of);
            }
        } else {
            let request = commands::request_for(&words);
            self.text += &format!("`{}`", request.as_deref().unwrap_or(code));
        }
    }
}
