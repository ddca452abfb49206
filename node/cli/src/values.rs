//! Parsers for the values of arguments. Each error names the value and the accepted form.

use std::ffi::OsStr;
use std::time::Duration;

use clap::builder::{PossibleValue, PossibleValuesParser, TypedValueParser};
pub(super) use weft_client::parse::{duration as parse_duration, rate as parse_rate, size as parse_size};
use weft_proto::band::Geometry;
use weft_proto::fabrics::TransportType;

/// The values of `--transport`.
pub(crate) const TRANSPORTS: [(&str, TransportType); 2] =
    [("tcp", TransportType::Tcp), ("rdma", TransportType::Rdma)];

/// A parser that accepts the given names in any letter case, each for its value, and lists the names in the help.
pub(super) fn one_of<T, const N: usize>(choices: [(&'static str, T); N]) -> impl TypedValueParser<Value = T>
where
    T: Copy + Send + Sync + 'static,
{
    Choices(choices)
}

/// Unlike clap's own parser, it needs no `ignore_case` on each argument.
#[derive(Clone)]
struct Choices<T, const N: usize>([(&'static str, T); N]);

impl<T: Copy + Send + Sync + 'static, const N: usize> TypedValueParser for Choices<T, N> {
    type Value = T;

    fn parse_ref(
        &self,
        command: &clap::Command,
        arg: Option<&clap::Arg>,
        given: &OsStr,
    ) -> Result<T, clap::Error> {
        if let Some((_, value)) = self.0.iter().find(|(name, _)| given.eq_ignore_ascii_case(name)) {
            return Ok(*value);
        }
        let listed = PossibleValuesParser::new(self.0.map(|(name, _)| name)).parse_ref(command, arg, given);
        Err(listed.expect_err("clap accepts only listed names"))
    }

    fn possible_values(&self) -> Option<Box<dyn Iterator<Item = PossibleValue> + '_>> {
        Some(Box::new(self.0.iter().map(|(name, _)| PossibleValue::new(name))))
    }
}

/// Parses the control address of an agent.
pub(super) fn parse_address(text: &str) -> weft_client::Result<String> {
    let text = text.trim();
    weft_client::validate::address(text).map(|()| text.to_owned())
}

/// Parses the address of an NVMe/TCP target.
pub(super) fn parse_target(text: &str) -> Result<String, String> {
    parse_address(text).map_err(|_| format!("`{text}` is not an address: use HOST:PORT, such as shelf1:4420"))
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

pub(super) use weft_client::parse::volume_geometry as parse_volume_geometry;

/// Parses a duration, or `off` as zero.
pub(super) fn parse_period(text: &str) -> Result<Duration, String> {
    match text.to_ascii_lowercase().as_str() {
        "off" | "0" => Ok(Duration::ZERO),
        _ => parse_duration(text).map_err(|error| format!("{error}, or off")),
    }
}

/// Parses a rate, or `off` as zero.
pub(super) fn parse_rate_limit(text: &str) -> Result<u64, String> {
    match text.to_ascii_lowercase().as_str() {
        "off" | "0" => Ok(0),
        _ => parse_rate(text).map_err(|error| format!("{error}, or off")),
    }
}

/// Parses a size, or `off` as zero.
pub(super) fn parse_size_limit(text: &str) -> Result<u64, String> {
    match text.to_ascii_lowercase().as_str() {
        "off" | "0" => Ok(0),
        _ => parse_size(text).map_err(|error| format!("{error}, or off")),
    }
}

/// Parses a count, or `off` as zero.
pub(super) fn parse_budget(text: &str) -> Result<u64, String> {
    match text.to_ascii_lowercase().as_str() {
        "off" => Ok(0),
        _ => text
            .parse()
            .map_err(|_| format!("`{text}` is not a count: use a whole number, or off")),
    }
}

#[cfg(test)]
mod tests {
    use weft_message::assert_says;

    use super::*;

    #[test]
    fn a_geometry_says_what_is_allowed() {
        assert_eq!(parse_geometry("4+2").unwrap().to_string(), "4+2");
        assert_says!(parse_geometry("17+2").unwrap_err(), "1 to 16 data");
        assert!(parse_geometry("4").is_err());
    }

    #[test]
    fn only_a_volume_can_do_without_parity() {
        assert_eq!(parse_volume_geometry("3+0"), Ok(Geometry { k: 3, m: 0 }));
        assert_says!(parse_geometry("3+0").unwrap_err(), "no parity");
        assert!(parse_volume_geometry("0+0").is_err());
    }

    #[test]
    fn choices_and_off_may_have_any_letter_case() {
        let (command, choices) = (clap::Command::new("weft"), one_of([("on", true), ("off", false)]));
        let parse = |text: &str| choices.parse_ref(&command, None, text.as_ref());
        assert!(parse("On").unwrap() && !parse("OFF").unwrap());
        assert_says!(parse("Maybe").unwrap_err(), "on, off");
        for off in ["off", "OFF"] {
            assert_eq!(parse_period(off), Ok(Duration::ZERO));
            assert_eq!((parse_rate_limit(off), parse_budget(off)), (Ok(0), Ok(0)));
        }
    }
}
