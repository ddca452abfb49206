//! The file `SHA256SUMS` of a release, in the format of `sha256sum`.

use std::collections::BTreeMap;

/// Returns the digest of each file, by name, unless a line is malformed or names a file outside the directory.
pub(crate) fn parse(text: &str) -> Option<BTreeMap<&str, &str>> {
    let mut digests = BTreeMap::new();
    for line in text.lines() {
        let (digest, rest) = line.split_at_checked(64)?;
        let name = rest.strip_prefix("  ").or_else(|| rest.strip_prefix(" *"))?;
        let is_plain = |byte: u8| byte.is_ascii_graphic() && byte != b'/';
        let is_valid = digest
            .bytes()
            .all(|digit| matches!(digit, b'0'..=b'9' | b'a'..=b'f'))
            && !name.is_empty()
            && !name.starts_with('.')
            && name.bytes().all(is_plain);
        if !is_valid || digests.insert(name, digest).is_some() {
            return None;
        }
    }
    (!digests.is_empty()).then_some(digests)
}
