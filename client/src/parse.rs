//! Parsers for sizes and durations as people write them. An error is a message with the value and the accepted form.

use std::time::Duration;

use weft_proto::units::MIB;

/// Parses a size with an optional binary unit into bytes. It must be a positive multiple of 1 MiB.
pub fn size(text: &str) -> Result<u64, String> {
    const UNITS: [(&str, u64); 10] = [
        ("KiB", 1 << 10),
        ("MiB", 1 << 20),
        ("GiB", 1 << 30),
        ("TiB", 1 << 40),
        ("PiB", 1 << 50),
        ("K", 1 << 10),
        ("M", 1 << 20),
        ("G", 1 << 30),
        ("T", 1 << 40),
        ("P", 1 << 50),
    ];
    let (digits, unit) = UNITS
        .iter()
        .find_map(|(suffix, unit)| text.strip_suffix(suffix).map(|digits| (digits, *unit)))
        .unwrap_or((text, 1));
    let bytes = Some(digits.trim())
        // `+10GiB` could be meant as an increment.
        .filter(|digits| !digits.starts_with('+'))
        .and_then(|digits| digits.parse::<u64>().ok())
        .and_then(|count| count.checked_mul(unit))
        .ok_or_else(|| {
            format!("`{text}` is not a size; use a whole number with KiB, MiB, GiB, TiB or PiB")
        })?;
    match bytes % MIB {
        _ if bytes == 0 => Err(format!("`{text}` is zero; the minimum is 1MiB")),
        0 => Ok(bytes),
        _ if unit == 1 => Err(format!(
            "`{text}` is in bytes; add a unit, such as {}GiB",
            digits.trim()
        )),
        _ => Err(format!("`{text}` is {bytes} bytes, not a multiple of 1 MiB")),
    }
}

/// Parses a positive duration in whole seconds, such as `90s` or `1h 30m`.
pub fn duration(text: &str) -> Result<Duration, String> {
    match humantime::parse_duration(text) {
        Ok(duration) if duration.is_zero() || duration.subsec_nanos() > 0 => {
            Err(format!("`{text}` is invalid: use whole seconds, at least 1s"))
        }
        Ok(duration) => Ok(duration),
        Err(_) => Err(format!(
            "`{text}` is not a duration: use a number with s, m, h or d, such as 10m"
        )),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sizes_have_binary_units_and_are_whole_mebibytes() {
        assert_eq!(size("10GiB"), Ok(10 << 30));
        assert_eq!(size("3M"), Ok(3 << 20));
        assert!(size("10KiB").unwrap_err().contains("multiple of 1 MiB"));
        for text in ["", "x", "0", "18446744073709551615TiB", "-1GiB", "+1GiB"] {
            assert!(size(text).is_err(), "{text}");
        }
    }

    #[test]
    fn durations_have_units_and_are_whole_seconds() {
        for (text, seconds) in [
            ("1s", 1),
            ("10m", 600),
            ("1h30m", 5400),
            ("1h 30min", 5400),
            ("7d", 604_800),
        ] {
            assert_eq!(duration(text), Ok(Duration::from_secs(seconds)));
        }
        for text in [
            "",
            "10",
            "0",
            "0s",
            "500ms",
            "-1h",
            "off",
            "99999999999999999999d",
        ] {
            assert!(duration(text).is_err(), "{text}");
        }
    }
}
