//! Explains the mistakes in a file's text that are hard to see: the wrong number of brackets around a table's name, and the
//! characters that a web page or a word processor puts in place of spaces, quotes and hyphens.

use anyhow::anyhow;
use weft_proto::nqn::{escape, is_unprintable};

/// The arrays of tables, whose headers have two pairs of brackets.
const ARRAYS: [&str; 3] = ["drive", "peer", "api.repository"];
/// The tables whose headers have one pair of brackets.
const TABLES: [&str; 7] = [
    "engine",
    "fabric",
    "join",
    "limits",
    "guests",
    "encryption",
    "api",
];

/// Returns one line that says where `text` is wrong, and why.
pub(super) fn explain(text: &str, error: &toml::de::Error) -> anyhow::Error {
    let shown = |number: usize, line: &str| format!("line {}, `{}`", number + 1, escape(line.trim()));
    // The parser may complain about a later line, such as the second of two `[drive]`.
    for (number, line) in text.lines().enumerate() {
        if let Some(advice) = wrong_brackets(line) {
            return anyhow!("{}: {advice}", shown(number, line));
        }
    }
    let message = error.message().trim().replace('\n', "; ");
    let Some(span) = error
        .span()
        .filter(|span| span.start > 0 || !message.starts_with("missing field"))
    else {
        return anyhow!("{message}");
    };
    let number = text
        .bytes()
        .take(span.start)
        .filter(|byte| *byte == b'\n')
        .count();
    let line = text.lines().nth(number).unwrap_or_default();
    let advice = lookalike_in_syntax(line).unwrap_or(message);
    anyhow!("{}: {advice}", shown(number, line))
}

/// Returns advice if `line` is the header of a known table with the wrong number of brackets.
fn wrong_brackets(line: &str) -> Option<String> {
    let header: String = line.split('#').next()?.split_whitespace().collect();
    let name = header.strip_prefix('[')?.strip_suffix(']')?;
    if ARRAYS.contains(&name) {
        return Some(format!(
            "{name} is a list; write `[[{name}]]` above each entry, even if there is only one"
        ));
    }
    let name = name.strip_prefix('[')?.strip_suffix(']')?;
    TABLES
        .contains(&name)
        .then(|| format!("{name} is a single table; write `[{name}]`, once"))
}

/// Describes the first lookalike in `line` that is neither in a comment nor in a complete string.
fn lookalike_in_syntax(line: &str) -> Option<String> {
    let mut rest = line;
    loop {
        let mut characters = rest.chars();
        let character = characters.next().filter(|character| *character != '#')?;
        rest = characters.as_str();
        if matches!(character, '"' | '\'') {
            rest = rest.split_once(character).map_or(rest, |(_, after)| after);
        } else if let Some(lookalike) = describe(character).filter(|_| character != '\t') {
            let column = line[..line.len() - rest.len()].chars().count();
            return Some(format!("column {column} has {lookalike}"));
        }
    }
}

/// Names a character that looks like another character or like nothing, and says what to type instead.
fn describe(character: char) -> Option<String> {
    let code = format!("U+{:04X}", u32::from(character));
    Some(match character {
        '\u{a0}' | '\u{2007}' | '\u{202f}' => {
            format!("a non-breaking space ({code}); delete it, or type an ordinary space")
        }
        '\u{2018}'..='\u{201f}' | '«' | '»' | '´' | '′' | '″' => {
            format!("the typographic quote {character} ({code}); put values between straight quotes (\")")
        }
        '\u{2010}'..='\u{2015}' | '\u{2212}' => format!("the dash {character} ({code}); type a hyphen (-)"),
        '\u{ff01}'..='\u{ff5e}' => format!("the full-width character {character} ({code}); type it in ASCII"),
        _ if character == '\u{ad}' || is_unprintable(character) => {
            format!("an invisible character ({code}); delete it")
        }
        _ if character != ' ' && character.is_whitespace() => {
            format!("a typographic space ({code}); delete it, or type an ordinary space")
        }
        _ => return None,
    })
}

/// Returns a message for each string value that has a lookalike. Such a value is valid TOML, and may be intended.
pub(super) fn lookalikes(table: &toml::Table) -> Vec<String> {
    let mut messages = Vec::new();
    for (key, value) in table {
        find_lookalikes(key, value, &mut messages);
    }
    messages
}

fn find_lookalikes(key: &str, value: &toml::Value, messages: &mut Vec<String>) {
    match value {
        toml::Value::String(text) => {
            let padding =
                || (text.trim() != text).then(|| "a space at its start or end; delete the space".to_owned());
            let lookalike = text.chars().find_map(describe).or_else(padding);
            messages.extend(lookalike.map(|lookalike| format!("{key} = {text:?} has {lookalike}")));
        }
        toml::Value::Array(items) => {
            for item in items {
                find_lookalikes(key, item, messages);
            }
        }
        toml::Value::Table(table) => {
            for (inner, value) in table {
                find_lookalikes(&format!("{key}.{inner}"), value, messages);
            }
        }
        _ => {}
    }
}

#[cfg(test)]
mod tests {
    use crate::config::{Config, KEYS};

    const START: &str = "name = 'n'\ndata_dir = '/x'\n";

    fn error(lines: &str) -> String {
        format!("{:#}", Config::parse(&format!("{START}{lines}")).unwrap_err())
    }

    #[test]
    fn wrong_brackets_are_named() {
        for name in ["drive", "peer", "api.repository"] {
            for lines in [
                format!("[{name}]\nname = 'a'"),
                format!("[{name}]\nname = 'a'\n[{name}]\nname = 'b'"),
                format!("[{name}]\nname = 'a'\n[[{name}]]\nname = 'b'"),
            ] {
                let expected =
                    format!("line 3, `[{name}]`: {name} is a list; write `[[{name}]]` above each entry");
                weft_message::assert_says!(error(&lines), format!("^{expected}"));
            }
        }
        let keys = KEYS.iter().map(|(table, _)| *table);
        for name in keys.filter(|table| !["", "drive", "peer", "repository"].contains(table)) {
            weft_message::assert_says!(
                error(&format!("[[ {name} ]] # x")),
                format!("^line 3, `[[ {name} ]] # x`: {name} is a single table; write `[{name}]`, once$")
            );
        }
    }

    #[test]
    fn a_lookalike_in_the_syntax_is_named_with_its_position() {
        for (line, expected) in [
            ("rack\u{a0}= 'r'", "column 5 has a non-breaking space (U+00A0)"),
            ("\u{a0}[[drive]]", "column 1 has a non-breaking space"),
            (
                "\track = 'r–1'\u{200b}",
                "column 14 has an invisible character (U+200B)",
            ),
            (
                "\u{feff}rack = 'r'",
                "column 1 has an invisible character (U+FEFF)",
            ),
            ("rack = “r”", "column 8 has the typographic quote “ (U+201C)"),
            ("rack = \"r”", "column 10 has the typographic quote ” (U+201D)"),
            ("rack ＝ 'r'", "column 6 has the full-width character"),
            ("rack =\u{3000}'r'", "column 7 has a typographic space (U+3000)"),
        ] {
            let error = error(line);
            weft_message::assert_says!(error, "^line 3, `", expected);
        }
    }

    #[test]
    fn other_errors_have_their_line_and_the_parsers_message() {
        weft_message::assert_says!(
            error("rack = 1 # “one”"),
            "^line 3, `rack = 1 # “one”`: invalid type: integer `1`, expected a string$"
        );
        weft_message::assert_says!(error("[[drive]]"), "^line 3, `[[drive]]`: missing field `path`$");
        assert_eq!(
            Config::parse("name = 'n'").unwrap_err().to_string(),
            "missing field `data_dir`"
        );
    }

    #[test]
    fn a_lookalike_in_a_value_is_a_warning_or_explains_the_error() {
        let invalid = error("rack = 'r–1'");
        weft_message::assert_says!(
            invalid,
            "also, rack = \"r–1\" has the dash – (U+2013); type a hyphen (-)$"
        );
        weft_message::assert_says!(error("'rack\u{a0}' = 'r'"), r"^unknown key `rack\u{a0}`");
        let text = format!(
            "{START}[[drive]]\npath = '/d\u{a0}'\n[[drive]]\npath = '/e '\n[[drive]]\npath = '/é f' # –"
        );
        let mut warnings = Vec::new();
        Config::parse_with_warnings(&text, &mut warnings).unwrap();
        assert_eq!(
            warnings,
            [
                r#"drive.path = "/d\u{a0}" has a non-breaking space (U+00A0); delete it, or type an ordinary space"#,
                r#"drive.path = "/e " has a space at its start or end; delete the space"#
            ]
        );
    }
}
