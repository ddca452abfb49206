//! Parsers for the values of arguments. Each error names the value and the accepted form.

use std::time::Duration;

use clap::builder::{PossibleValuesParser, TypedValueParser};
pub(super) use weft_client::parse::{duration as parse_duration, size as parse_size};
use weft_proto::band::Geometry;
use weft_proto::units::MIB;

/// A parser that accepts the given names, each for its value, and lists the names in the help.
pub(super) fn one_of<T, const N: usize>(choices: [(&'static str, T); N]) -> impl TypedValueParser<Value = T>
where
    T: Copy + Send + Sync + 'static,
{
    PossibleValuesParser::new(choices.map(|(name, _)| name)).map(move |given| {
        let choice = choices.iter().find(|(name, _)| *name == given);
        choice.expect("clap accepts only listed names").1
    })
}

/// Parses the control address of an agent.
pub(super) fn parse_address(text: &str) -> weft_client::Result<String> {
    weft_client::validate::address(text).map(|()| text.to_owned())
}

/// Parses `K+M` with at least one parity shard.
pub(super) fn parse_geometry(text: &str) -> Result<Geometry, String> {
    match parse_volume_geometry(text)? {
        Geometry { m: 0, .. } => Err(format!(
            "`{text}` has no parity: use 1 to 4 parity shards; only single volumes can do without, with \
             --no-redundancy"
        )),
        geometry => Ok(geometry),
    }
}

/// Parses `K+M`, including `K+0`. The operation checks that the user has accepted its risk.
pub(super) fn parse_volume_geometry(text: &str) -> Result<Geometry, String> {
    let usage = || {
        format!(
            "`{text}` is not an erasure code: use K+M with 1 to 16 data and 1 to 4 parity shards, such as 4+2"
        )
    };
    let (k, m) = text.split_once('+').ok_or_else(usage)?;
    let (k, m) = (k.parse().map_err(|_| usage())?, m.parse().map_err(|_| usage())?);
    Geometry::with_optional_parity(k, m).ok_or_else(usage)
}

/// Parses a duration, or `off` as zero.
pub(super) fn parse_period(text: &str) -> Result<Duration, String> {
    match text {
        "off" | "0" => Ok(Duration::ZERO),
        _ => parse_duration(text).map_err(|error| format!("{error}, or off")),
    }
}

/// Parses a rate such as `64MiB/s` or `1GiB` into MiB per second.
pub(super) fn parse_rate(text: &str) -> Result<u64, String> {
    let bytes = parse_size(text.strip_suffix("/s").unwrap_or(text));
    bytes.map(|bytes| bytes / MIB).map_err(|_| {
        format!("`{text}` is not a rate: use a whole number with MiB/s or GiB/s, such as 64MiB/s")
    })
}

/// Parses a rate, or `off` as zero.
pub(super) fn parse_rate_limit(text: &str) -> Result<u64, String> {
    match text {
        "off" | "0" => Ok(0),
        _ => parse_rate(text).map_err(|error| format!("{error}, or off")),
    }
}

/// Parses a count, or `off` as zero.
pub(super) fn parse_budget(text: &str) -> Result<u64, String> {
    match text {
        "off" => Ok(0),
        _ => text
            .parse()
            .map_err(|_| format!("`{text}` is not a count: use a whole number, or off")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_geometry_says_what_is_allowed() {
        assert_eq!(parse_geometry("4+2").unwrap().to_string(), "4+2");
        assert!(parse_geometry("17+2").unwrap_err().contains("1 to 16 data"));
        assert!(parse_geometry("4").is_err());
    }

    #[test]
    fn only_a_volume_can_do_without_parity() {
        assert_eq!(parse_volume_geometry("3+0"), Ok(Geometry { k: 3, m: 0 }));
        assert!(parse_geometry("3+0").unwrap_err().contains("no parity"));
        assert!(parse_volume_geometry("0+0").is_err());
    }

    #[test]
    fn rates_are_in_mebibytes_per_second() {
        for (text, mib) in [("64MiB/s", 64), ("64M", 64), ("1GiB/s", 1024), ("16 MiB/s", 16)] {
            assert_eq!(parse_rate(text), Ok(mib));
        }
        for text in ["", "64", "0", "1KiB/s", "64MiB/h", "off"] {
            assert!(parse_rate(text).is_err(), "{text}");
        }
        assert_eq!(parse_period("off"), Ok(Duration::ZERO));
        assert_eq!((parse_rate_limit("off"), parse_budget("off")), (Ok(0), Ok(0)));
    }
}
