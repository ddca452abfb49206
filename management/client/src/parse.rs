//! Parsers for values as people write them. An error is a message with the value and the accepted form.

use std::net::Ipv4Addr;
use std::time::Duration;

use weft_proto::band::Geometry;
use weft_proto::nqn::{Nqn, escape, is_unprintable, trim};
use weft_proto::units::MIB;
use weft_state::names::is_name_character;

/// The letters of the binary units, from KiB up.
const UNIT_LETTERS: &str = "kmgtp";

/// Parses a size into bytes. It must be a positive multiple of 1 MiB, and is never rounded.
///
/// The number may have a decimal point. The unit is binary and in any letter case: `G`, `Gi` and `GiB` are the same.
/// `GB` is refused, because some programs mean 10^9 bytes by it and others 2^30.
pub fn size(text: &str) -> Result<u64, String> {
    let shown = escape(text);
    let malformed =
        || format!("`{shown}` is not a size; use a number with KiB, MiB, GiB, TiB or PiB, such as 1.5TiB");
    let text = text.trim();
    // No sign is accepted: `+10GiB` could be meant as an increment.
    let number_end = text.find(|c: char| !c.is_ascii_digit() && c != '.');
    let (number, suffix) = text.split_at(number_end.unwrap_or(text.len()));
    let (whole, fraction) = number.split_once('.').unwrap_or((number, ""));
    if whole.is_empty() && fraction.is_empty() || fraction.contains('.') {
        return Err(malformed());
    }
    let suffix = suffix.trim_start().to_ascii_lowercase();
    let unit: u64 = match suffix.split_at_checked(1) {
        _ if matches!(suffix.as_str(), "" | "b") => 1,
        Some((letter, "" | "i" | "ib")) => 1024 << (10 * UNIT_LETTERS.find(letter).ok_or_else(malformed)?),
        Some((letter, "b")) if UNIT_LETTERS.contains(letter) => {
            let letter = letter.to_ascii_uppercase();
            return Err(format!(
                "`{shown}` is ambiguous: {letter}B can be a power of 1000 or of 1024; use {number}{letter}iB for the \
                 power of 1024"
            ));
        }
        _ => return Err(malformed()),
    };
    let (fraction_bytes, is_exact) = multiply_fraction(fraction, unit);
    let bytes = format!("0{whole}")
        .parse::<u64>()
        .ok()
        .and_then(|count| count.checked_mul(unit)?.checked_add(fraction_bytes))
        .ok_or_else(|| format!("`{shown}` is too large; use less than 16384PiB"))?;
    match bytes % MIB {
        0 if is_exact && bytes == 0 => Err(format!("`{shown}` is zero; the minimum is 1MiB")),
        0 if is_exact => Ok(bytes),
        _ if suffix.is_empty() => Err(format!(
            "`{shown}` is in bytes, and not a multiple of 1 MiB; add a unit, such as {number}GiB"
        )),
        _ => Err(format!(
            "`{shown}` is not a multiple of 1 MiB; the next larger one is {}MiB",
            bytes / MIB + 1
        )),
    }
}

/// Returns `unit` times the decimal fraction with these `digits`, rounded down, and whether that is exact. Long
/// multiplication is exact for any number of digits.
fn multiply_fraction(digits: &str, unit: u64) -> (u64, bool) {
    digits.bytes().rev().fold((0, true), |(carry, is_exact), digit| {
        let product = u64::from(digit - b'0') * unit + carry;
        (product / 10, is_exact && product.is_multiple_of(10))
    })
}

/// Parses a [`size`] per second, such as `64MiB/s` or `1.5G`, into MiB per second.
pub fn rate(text: &str) -> Result<u64, String> {
    let trimmed = text.trim();
    let per_second = trimmed.strip_suffix("/s").or(trimmed.strip_suffix("/S"));
    let bytes = size(per_second.unwrap_or(trimmed)).map_err(|_| {
        format!(
            "`{}` is not a rate: use a multiple of 1 MiB/s with MiB/s or GiB/s, such as 64MiB/s",
            escape(text)
        )
    })?;
    Ok(bytes / MIB)
}

/// Checks a name of at most `bytes_max` bytes. `what` describes it in the error.
pub(crate) fn name(what: &str, text: &str, bytes_max: usize) -> Result<(), String> {
    let starts_well = text.starts_with(|c: char| c.is_ascii_alphanumeric());
    if starts_well && text.len() <= bytes_max && text.chars().all(is_name_character) {
        return Ok(());
    }
    Err(format!(
        "{what} `{}` is invalid: use 1 to {bytes_max} ASCII letters, digits, `-`, `_` and `.`, starting with a \
         letter or digit",
        escape(text)
    ))
}

/// Parses an NQN that was typed or read from a file. Surrounding white space is dropped.
pub fn nqn(text: &str) -> Result<Nqn, String> {
    let name = trim(text);
    let invalid = |reason: &str| format!("`{}` is not an NQN: {reason}", escape(name));
    if name.contains(is_unprintable) {
        return Err(invalid("it has a control or invisible character; remove it"));
    }
    name.parse::<Nqn>().map_err(|error| invalid(&error.to_string()))
}

/// Parses a volume's erasure code, which may have no parity.
pub fn volume_geometry(text: &str) -> Result<Geometry, String> {
    let usage = || {
        format!(
            "`{}` is not an erasure code: use K+M with 1 to 16 data and 1 to 4 parity shards, such as 4+2",
            escape(text)
        )
    };
    let (k, m) = text.split_once('+').ok_or_else(usage)?;
    let (k, m) = (k.parse().map_err(|_| usage())?, m.parse().map_err(|_| usage())?);
    Geometry::with_optional_parity(k, m).ok_or_else(usage)
}

/// Parses a positive duration in whole seconds, such as `90s` or `1h 30m`.
pub fn duration(text: &str) -> Result<Duration, String> {
    let shown = escape(text);
    match sum_of_terms(text.trim()) {
        Some(duration) if duration.is_zero() || duration.subsec_nanos() > 0 => {
            Err(format!("`{shown}` is invalid: use whole seconds, at least 1s"))
        }
        Some(duration) => Ok(duration),
        None => Err(format!(
            "`{shown}` is not a duration: use a number with s, m, h or d, such as 10m"
        )),
    }
}

/// A point in time, as people name it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Moment {
    /// So long ago.
    Ago(Duration),
    /// A time, in seconds since 1970.
    At(u64),
    /// A day in UTC, by its first second since 1970.
    Day(u64),
}

impl Moment {
    /// Returns the moment's first second since 1970, if the time is `now`.
    #[must_use]
    pub fn start(self, now: u64) -> u64 {
        match self {
            Self::Ago(age) => now.saturating_sub(age.as_secs()),
            Self::At(time) | Self::Day(time) => time,
        }
    }

    /// Returns the moment's last second since 1970, if the time is `now`.
    #[must_use]
    pub fn end(self, now: u64) -> u64 {
        match self {
            Self::Day(start) => start + 86_399,
            Self::Ago(_) | Self::At(_) => self.start(now),
        }
    }
}

/// Parses an age such as `12h`, a date, or a date with a time. A time without an offset is in UTC, as Weft prints times.
pub fn moment(text: &str) -> Result<Moment, String> {
    let text = text.trim();
    if let Ok(age) = duration(text.trim_end_matches(" ago")) {
        return Ok(Moment::Ago(age));
    }
    let parse = || {
        let pieces = jiff::fmt::temporal::Pieces::parse(text).ok()?;
        let offset = pieces.to_numeric_offset().unwrap_or(jiff::tz::Offset::UTC);
        let time = pieces.date().to_datetime(pieces.time().unwrap_or_default());
        let seconds = u64::try_from(offset.to_timestamp(time).ok()?.as_second()).ok()?;
        Some(
            pieces
                .time()
                .map_or(Moment::Day(seconds), |_| Moment::At(seconds)),
        )
    };
    parse().ok_or_else(|| {
        format!(
            "`{}` is not a time: use an age such as 12h, or a time such as 2027-01-09 or 2027-01-09T22:00+01:00",
            escape(text)
        )
    })
}

/// Adds the terms of a duration one by one, because humantime panics if their nanoseconds carry beyond 2^64 seconds.
fn sum_of_terms(mut text: &str) -> Option<Duration> {
    let mut sum = Duration::ZERO;
    while !text.is_empty() {
        let unit = text.find(char::is_alphabetic)?;
        let next = text[unit..].find(|c: char| c.is_ascii_digit());
        let (term, rest) = text.split_at(next.map_or(text.len(), |next| unit + next));
        sum = sum.checked_add(humantime::parse_duration(term).ok()?)?;
        text = rest;
    }
    Some(sum)
}

/// Parses a share's floating address. A prefix length, as `ip address` prints it, is accepted: each server uses that of its own interface.
pub fn share_address(text: &str) -> Result<Ipv4Addr, String> {
    let (address, prefix) = text.trim().split_once('/').unwrap_or((text.trim(), "32"));
    let address = address
        .parse()
        .ok()
        .filter(|_| prefix.parse::<u8>().is_ok_and(|bits| bits <= 32));
    let address = address.ok_or_else(|| {
        format!(
            "`{:.60}` is not an IPv4 address; use the form 10.0.0.50",
            escape(text)
        )
    })?;
    weft_state::shares::check_address(address).map(|()| address)
}

#[cfg(test)]
mod tests;
