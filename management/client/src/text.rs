//! Formatting of values for messages and for serialized results.

use std::fmt::Display;
use std::time::Duration;

use serde::Serializer;
pub use weft_proto::units::format_bytes;

/// Most names in a list; further ones are only counted.
const NAMES_MAX: usize = 8;

/// Formats a list of names, such as `a, b, c and 2 more`.
#[must_use]
pub fn format_names(names: &[impl AsRef<str>]) -> String {
    let listed: Vec<&str> = names.iter().take(NAMES_MAX).map(AsRef::as_ref).collect();
    match names.len() - listed.len() {
        0 => listed.join(", "),
        more => format!("{} and {more} more", listed.join(", ")),
    }
}

/// Formats a duration in whole seconds with its two largest units, such as `1h 30m`.
#[must_use]
pub fn format_duration(duration: Duration) -> String {
    const UNITS: [(&str, u64); 4] = [("d", 86_400), ("h", 3600), ("m", 60), ("s", 1)];
    let mut seconds = duration.as_secs();
    let mut parts = Vec::new();
    for (unit, length) in UNITS {
        if seconds >= length && parts.len() < 2 {
            parts.push(format!("{}{unit}", seconds / length));
            seconds %= length;
        }
    }
    if parts.is_empty() {
        return "0s".to_owned();
    }
    parts.join(" ")
}

/// Formats a count with a noun that takes an `s` in the plural, such as `1 drive` or `2 drives`.
#[must_use]
pub fn format_count(count: impl TryInto<u64>, noun: &str) -> String {
    match count.try_into().unwrap_or(u64::MAX) {
        1 => format!("1 {noun}"),
        count => format!("{count} {noun}s"),
    }
}

/// Returns the seconds since 1970: the cluster time if this process has learned it, and otherwise this machine's clock.
#[must_use]
pub fn unix_now() -> u64 {
    weft_security::unix_now()
}

/// Serializes a field as its `Display` form.
pub(crate) fn as_display<S: Serializer>(value: &impl Display, serializer: S) -> Result<S::Ok, S::Error> {
    serializer.collect_str(value)
}

/// Formats seconds since 1970 in UTC, as in RFC 3339.
pub(crate) fn format_time(unix_seconds: u64) -> String {
    // Later times have no such form.
    const YEAR_10000: u64 = 253_402_300_800;
    let time = std::time::UNIX_EPOCH + Duration::from_secs(unix_seconds.min(YEAR_10000 - 1));
    humantime::format_rfc3339_seconds(time).to_string()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sizes_have_at_most_one_decimal() {
        assert_eq!(format_bytes(0), "0 B");
        assert_eq!(format_bytes(1 << 30), "1 GiB");
        assert_eq!(format_bytes(1536), "1.5 KiB");
    }

    #[test]
    fn durations_have_at_most_two_units() {
        let cases = [
            (0, "0s"),
            (59, "59s"),
            (600, "10m"),
            (5401, "1h 30m"),
            (366 * 86_400, "366d"),
        ];
        for (seconds, text) in cases {
            assert_eq!(format_duration(Duration::from_secs(seconds)), text);
        }
    }
}
