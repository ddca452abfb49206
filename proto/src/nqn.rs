//! NVMe Qualified Names (NVM Express Base, "NVMe Qualified Names").

mod private;

use std::fmt;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

/// The well-known name of the discovery subsystem (NVMe over Fabrics, "Discovery Service").
pub const DISCOVERY_NQN: &str = "nqn.2014-08.org.nvmexpress.discovery";

/// A checked NVMe Qualified Name. Cheap to clone.
///
/// A name from a peer or from stored state may have control characters. It is displayed with [`escape`], while
/// [`Nqn::as_str`] and serialization keep it as it is.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct Nqn(Arc<str>);

impl Nqn {
    /// Longest name in bytes, without the terminating NUL of its 224 or 256 byte fields.
    pub const LEN_MAX: usize = 223;

    /// The name.
    #[must_use]
    pub fn as_str(&self) -> &str {
        &self.0
    }

    /// The discovery subsystem's well-known name.
    #[must_use]
    pub fn discovery() -> Self {
        Self(DISCOVERY_NQN.into())
    }

    /// From a NUL-padded field of a structure.
    ///
    /// # Errors
    /// [`InvalidNqn`] if the field is not terminated, not UTF-8 or not a name.
    pub fn from_field(field: &[u8]) -> Result<Self, InvalidNqn> {
        let len = field
            .iter()
            .position(|&byte| byte == 0)
            .ok_or(InvalidNqn::Unterminated)?;
        std::str::from_utf8(&field[..len])
            .map_err(|_| InvalidNqn::NotUtf8)?
            .parse()
    }
}

/// Why text is not an NQN.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum InvalidNqn {
    /// A structure's field has no NUL.
    #[error("name is not NUL-terminated")]
    Unterminated,
    /// Names are UTF-8.
    #[error("name is not UTF-8")]
    NotUtf8,
    /// Bytes of the name.
    #[error("name has {0} bytes, at most 223 are allowed")]
    TooLong(usize),
    /// Every name begins with `nqn.`.
    #[error("name does not begin with `nqn.`")]
    Prefix,
}

impl std::str::FromStr for Nqn {
    type Err = InvalidNqn;

    fn from_str(s: &str) -> Result<Self, InvalidNqn> {
        if s.len() > Self::LEN_MAX {
            return Err(InvalidNqn::TooLong(s.len()));
        }
        if !s.starts_with("nqn.") {
            return Err(InvalidNqn::Prefix);
        }
        Ok(Self(s.into()))
    }
}

impl TryFrom<String> for Nqn {
    type Error = InvalidNqn;
    fn try_from(s: String) -> Result<Self, InvalidNqn> {
        s.parse()
    }
}

impl From<Nqn> for String {
    fn from(nqn: Nqn) -> Self {
        nqn.as_str().to_owned()
    }
}

impl fmt::Display for Nqn {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        // Trailing white space would be invisible.
        let visible = self.0.trim_end();
        f.write_str(&escape(visible))?;
        self.0[visible.len()..].chars().try_for_each(|c| match c {
            ' ' => write!(f, "{}", c.escape_unicode()),
            _ => write!(f, "{}", c.escape_default()),
        })
    }
}

impl fmt::Debug for Nqn {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

/// Whether a character controls a terminal, breaks a line, reorders text or has no width.
#[must_use]
pub fn is_unprintable(c: char) -> bool {
    c.is_control()
        || matches!(c, '\u{200b}'..='\u{200f}' | '\u{2028}'..='\u{202e}' | '\u{2060}'..='\u{2069}' | '\u{feff}')
}

/// Replaces each [unprintable](is_unprintable) character by an escape sequence, such as `\r` or `\u{1b}`.
#[must_use]
pub fn escape(text: &str) -> String {
    let mut escaped = String::with_capacity(text.len());
    for c in text.chars() {
        match is_unprintable(c) {
            true => escaped.extend(c.escape_default()),
            false => escaped.push(c),
        }
    }
    escaped
}

/// Drops what editors and shells leave around a name: white space, line ends and a byte order mark.
#[must_use]
pub fn trim(text: &str) -> &str {
    text.trim_matches(|c: char| c.is_whitespace() || c == '\u{feff}')
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_are_bounded_and_prefixed() {
        let longest = format!("nqn.{}", "x".repeat(219));
        assert_eq!(longest.parse::<Nqn>().unwrap().as_str().len(), 223);
        assert_eq!(
            format!("{longest}x").parse::<Nqn>(),
            Err(InvalidNqn::TooLong(224))
        );
        assert_eq!("iqn.2014".parse::<Nqn>(), Err(InvalidNqn::Prefix));
    }

    #[test]
    fn a_name_is_displayed_escaped_and_stored_unchanged() {
        let name: Nqn = "nqn.é \x1b[2J \r".parse().unwrap();
        assert_eq!(name.to_string(), r"nqn.é \u{1b}[2J\u{20}\r");
        assert_eq!(format!("{name:?}"), name.to_string());
        assert_eq!(String::from(name), "nqn.é \x1b[2J \r");
    }

    #[test]
    fn a_field_without_an_end_is_refused() {
        assert_eq!(Nqn::from_field(b"nqn.a"), Err(InvalidNqn::Unterminated));
        assert_eq!(Nqn::from_field(b"nqn.a\0\0").unwrap().as_str(), "nqn.a");
        assert_eq!(Nqn::from_field(b"nqn.\xff\0"), Err(InvalidNqn::NotUtf8));
    }
}
