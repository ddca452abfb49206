//! The header `Authorization`, with the schemes Bearer (RFC 6750) and Basic (RFC 7617).

use base64::Engine as _;

/// Returns the user name, if there is one, and the secret.
pub(crate) fn parse_authorization(value: &str) -> Option<(Option<String>, String)> {
    let (scheme, rest) = value.trim().split_once(' ')?;
    if scheme.eq_ignore_ascii_case("bearer") {
        return Some((None, rest.trim().to_owned()));
    }
    let pair = base64::engine::general_purpose::STANDARD.decode(rest.trim()).ok();
    let pair = String::from_utf8(pair.filter(|_| scheme.eq_ignore_ascii_case("basic"))?).ok()?;
    pair.split_once(':')
        .map(|(user, secret)| (Some(user.to_owned()), secret.to_owned()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn both_schemes_are_read_in_any_letter_case() {
        assert_eq!(parse_authorization("bearer  abc "), Some((None, "abc".into())));
        // RFC 7617, section 2.
        let basic = parse_authorization("BASIC QWxhZGRpbjpvcGVuIHNlc2FtZQ==");
        assert_eq!(basic, Some((Some("Aladdin".into()), "open sesame".into())));
        for wrong in [
            "",
            "Bearer",
            "Basic !",
            "Basic YWJj",
            "Digest QWxhZGRpbjpvcGVuIHNlc2FtZQ==",
        ] {
            assert_eq!(parse_authorization(wrong), None, "{wrong}");
        }
    }
}
