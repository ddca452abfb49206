//! The syntax of names.

use weft_message::message;

use crate::level::Level;
use crate::refusal::{Refusal, invalid};
use crate::replay::OldFeature;

/// Longest name from level 3 on, in bytes. The longest NQN that is built from such a name has 215 of 223 bytes.
pub const NAME_BYTES_MAX: usize = 128;

/// Longest name below level 3, in bytes.
pub const SHORT_NAME_BYTES_MAX: usize = 64;

/// Whether names may have this character. None needs quoting in a shell, a metric label or an NQN.
#[must_use]
pub fn is_name_character(c: char) -> bool {
    c.is_ascii_alphanumeric() || matches!(c, '-' | '_' | '.')
}

/// Checks a name by the rule of `level`.
pub(crate) fn check(level: Level, field: &str, name: &str) -> Result<(), Refusal> {
    if name.is_empty() || name.len() > NAME_BYTES_MAX || !name.chars().all(is_name_character) {
        let max = if level.has(OldFeature::LongNames) {
            NAME_BYTES_MAX
        } else {
            SHORT_NAME_BYTES_MAX
        };
        return Err(invalid(
            field,
            format!("1 to {max} letters, digits, `-`, `_` or `.`"),
        ));
    }
    if !level.has(OldFeature::LongNames) && name.len() > SHORT_NAME_BYTES_MAX {
        let reason = message!(
            "`{name}` has more than {SHORT_NAME_BYTES_MAX} characters; run `weft upgrade finish` first"
        );
        return Err(invalid(field, &reason));
    }
    Ok(())
}
