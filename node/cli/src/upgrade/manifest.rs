//! The file `SHA256SUMS` of a release, in the format of `sha256sum`.

use std::collections::BTreeMap;

/// Returns the digest of each file, by name. The error is the number of a line that is malformed, repeats a name, or names a
/// file outside the directory.
pub(crate) fn parse(text: &str) -> Result<BTreeMap<&str, &str>, usize> {
    let mut digests = BTreeMap::new();
    for (number, line) in (1_usize..).zip(text.lines()) {
        let (name, digest) = parse_line(line).ok_or(number)?;
        if digests.insert(name, digest).is_some() {
            return Err(number);
        }
    }
    if digests.is_empty() { Err(1) } else { Ok(digests) }
}

fn parse_line(line: &str) -> Option<(&str, &str)> {
    let (digest, rest) = line.split_at_checked(64)?;
    let name = rest.strip_prefix("  ").or_else(|| rest.strip_prefix(" *"))?;
    let name = name.strip_prefix("./").unwrap_or(name);
    let is_plain = |byte: u8| (byte.is_ascii_graphic() || byte == b' ') && byte != b'/';
    let is_valid = digest
        .bytes()
        .all(|digit| matches!(digit, b'0'..=b'9' | b'a'..=b'f'))
        && !name.is_empty()
        && !name.starts_with('.')
        && name.bytes().all(is_plain);
    is_valid.then_some((name, digest))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_variants_of_sha256sum_are_read_and_paths_are_not() {
        let manifest = |second: &str| format!("{0:064}  a\r\n{0:064}{second}\n", 0);
        for second in ["  b c", " *b c", "  ./b c"] {
            assert!(parse(&manifest(second)).is_ok_and(|listed| listed.contains_key("b c")));
        }
        for second in ["  a", "  ../b", "  /b", "  b/c", " b", ""] {
            assert_eq!(parse(&manifest(second)), Err(2), "{second}");
        }
    }
}
