//! The values of requests. Each type accepts what its schema says, so that a malformed one is refused in one place.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::time::Duration;

use schemars::{JsonSchema, Schema, SchemaGenerator, json_schema};
use serde::de::{Error, Visitor};
use serde::{Deserialize, Deserializer};
use weft_auth::{Group, Hash};
use weft_client::values::{DomainLevel, LIFETIME_SECONDS, RebuildRoom, Selector, labels};
use weft_client::{RoleSpec, parse, validate};
use weft_proto::band::{DriveClass, Geometry};
use weft_proto::compression::Compression;
use weft_proto::filter::FilterSpec;
use weft_proto::nqn::Nqn;

/// An integer from `MIN` to `MAX` that is a multiple of `STEP`.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Bounded<const MIN: u64, const MAX: u64, const STEP: u64 = 1>(pub(crate) u64);

/// The [`Bounded`] type of a constant range.
macro_rules! within {
    ($range:expr) => {
        $crate::values::Bounded<{ *$range.start() }, { *$range.end() }>
    };
}

pub(crate) use within;

/// The largest integer that every JSON parser reads exactly.
pub(crate) const INTEGER_MAX: u64 = (1 << 53) - 1;

pub(crate) type Size = Bounded<{ 1 << 20 }, { 1 << 50 }, { 1 << 20 }>;
pub(crate) type Lifetime = within!(LIFETIME_SECONDS);

impl<const MIN: u64, const MAX: u64, const STEP: u64> Bounded<MIN, MAX, STEP> {
    pub(crate) fn seconds(self) -> Duration {
        Duration::from_secs(self.0)
    }
}

/// Reads an integer, which JSON may also write as `1.0` or `1e3`.
struct Integer;

impl Visitor<'_> for Integer {
    type Value = u64;

    fn expecting(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("a whole number that is not negative")
    }

    fn visit_u64<E: Error>(self, value: u64) -> Result<u64, E> {
        Ok(value)
    }

    fn visit_f64<E: Error>(self, value: f64) -> Result<u64, E> {
        match value >= 0.0 && value.fract() == 0.0 {
            true => Ok(value as u64),
            false => Err(E::invalid_value(serde::de::Unexpected::Float(value), &self)),
        }
    }
}

impl<'de, const MIN: u64, const MAX: u64, const STEP: u64> Deserialize<'de> for Bounded<MIN, MAX, STEP> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        match deserializer.deserialize_u64(Integer)? {
            value if !(MIN..=MAX).contains(&value) => Err(Error::custom(format!(
                "{value} is out of range: use {MIN} to {MAX}"
            ))),
            value if !value.is_multiple_of(STEP) => {
                Err(Error::custom(format!("{value} is not a multiple of {STEP}")))
            }
            value => Ok(Self(value)),
        }
    }
}

impl<const MIN: u64, const MAX: u64, const STEP: u64> JsonSchema for Bounded<MIN, MAX, STEP> {
    fn inline_schema() -> bool {
        true
    }

    fn schema_name() -> Cow<'static, str> {
        format!("Integer{MIN}To{MAX}By{STEP}").into()
    }

    fn json_schema(_: &mut SchemaGenerator) -> Schema {
        let mut schema =
            json_schema!({ "type": "integer", "format": "int64", "minimum": MIN, "maximum": MAX });
        if STEP > 1 {
            schema.insert("multipleOf".into(), STEP.into());
        }
        schema
    }
}

/// Declares a value that `$convert` makes of what `$read` reads, with its schema.
macro_rules! value {
    ($name:ident($inner:ty), $read:expr, $convert:expr, $schema:tt) => {
        #[derive(Clone, Debug)]
        pub(crate) struct $name(pub(crate) $inner);

        impl<'de> Deserialize<'de> for $name {
            fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
                $convert($read(deserializer)?)
                    .map(Self)
                    .map_err(Error::custom)
            }
        }

        impl JsonSchema for $name {
            fn schema_name() -> Cow<'static, str> {
                stringify!($name).into()
            }

            fn json_schema(_: &mut SchemaGenerator) -> Schema {
                json_schema!($schema)
            }
        }
    };
}

/// Declares a value that is one of some words.
macro_rules! choice {
    ($name:ident($inner:ty), $choices:expr) => {
        value!($name($inner), String::deserialize, |text: String| choose(&text, &$choices), {
            "type": "string", "enum": $choices.map(|(word, _)| word).as_slice()
        });
    };
}

fn packed_raw(text: String) -> Result<weft_image::Format, String> {
    choose(&text, &PACKED_RAW.map(|word| (word, word)))?.parse()
}

/// Only the plain form, because the schema allows no other.
fn checksum(text: String) -> Result<weft_image::Checksum, String> {
    let parts = text.split_once(':').filter(|(algorithm, digits)| {
        ["sha256", "sha512", "sha3-256"].contains(algorithm)
            && digits.bytes().all(|digit| digit.is_ascii_hexdigit())
    });
    parts.ok_or("write sha256:HEX, sha512:HEX or sha3-256:HEX")?;
    text.parse()
}

const PACKED_RAW: [&str; 7] = ["raw", "raw.gz", "raw.xz", "raw.zst", "gz", "xz", "zst"];

value!(ImageFormat(weft_image::Format), String::deserialize, packed_raw, {
    "type": "string", "enum": PACKED_RAW.as_slice()
});
value!(Checksum(weft_image::Checksum), String::deserialize, checksum, {
    "type": "string", "pattern": "^((sha256|sha3-256):[0-9a-fA-F]{64}|sha512:[0-9a-fA-F]{128})$"
});

fn choose<T: Clone>(text: &str, choices: &[(&str, T)]) -> Result<T, String> {
    let found = choices.iter().find(|(word, _)| *word == text);
    let words = || {
        choices
            .iter()
            .map(|(word, _)| *word)
            .collect::<Vec<_>>()
            .join(", ")
    };
    found
        .map(|(_, value)| value.clone())
        .ok_or_else(|| format!("`{text}` is not one of {}", words()))
}

fn small_integer<'de, D: Deserializer<'de>>(deserializer: D) -> Result<u32, D::Error> {
    Ok(Bounded::<0, { u32::MAX as u64 }>::deserialize(deserializer)?.0 as u32)
}

/// Checks each parameter by itself, since a schema cannot forbid that one is repeated.
fn filter_text(text: String) -> Result<String, String> {
    let (name, parameters) = text.split_once(':').unwrap_or((&text, ""));
    for parameter in parameters.split(',') {
        format!("{name}:{parameter}").parse::<FilterSpec>()?;
    }
    Ok(text)
}

fn host_nqn(text: String) -> Result<Nqn, String> {
    match text.len() > "nqn.".len() && text.bytes().all(|byte| byte.is_ascii_graphic()) {
        true => parse::nqn(&text),
        false => Err(format!(
            "`{text}` is not an NQN: use `nqn.` and then printable ASCII characters without spaces"
        )),
    }
}

/// Only the plain form, because the schema allows no other.
fn erasure_code(text: String) -> Result<Geometry, String> {
    let geometry = parse::volume_geometry(&text)?;
    (geometry.to_string() == text)
        .then_some(geometry)
        .ok_or_else(|| format!("write `{text}` as {geometry}"))
}

const KEY: &str = "^[A-Za-z0-9][A-Za-z0-9._/-]{0,127}$";
const CONDITION: &str = "(![A-Za-z0-9][A-Za-z0-9._/-]{0,127}|[A-Za-z0-9][A-Za-z0-9._/-]{0,127}\
                         ((=|==|!=)[A-Za-z0-9._/:@+-]{0,253})?)";

/// Only the form without white space, because the schema allows no other.
fn selector(text: String) -> Result<Selector, String> {
    let selector: Selector = text.parse()?;
    if text.contains(char::is_whitespace) {
        return Err(format!("write this selector as `{selector}`"));
    }
    Ok(selector)
}

/// Values by the keys of labels.
#[derive(Clone, Debug)]
pub(crate) struct ByLabel<T>(pub(crate) BTreeMap<String, T>);

impl<'de, T: Deserialize<'de>> Deserialize<'de> for ByLabel<T> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let values = BTreeMap::<String, T>::deserialize(deserializer)?;
        if values.len() > labels::LABELS_MAX {
            return Err(Error::custom(format!(
                "give at most {} labels",
                labels::LABELS_MAX
            )));
        }
        values
            .keys()
            .try_for_each(|key| labels::check_key(key))
            .map_err(D::Error::custom)?;
        Ok(Self(values))
    }
}

impl<T: JsonSchema> JsonSchema for ByLabel<T> {
    fn inline_schema() -> bool {
        true
    }

    fn schema_name() -> Cow<'static, str> {
        format!("{}ByLabel", T::schema_name()).into()
    }

    fn json_schema(generator: &mut SchemaGenerator) -> Schema {
        json_schema!({
            "type": "object",
            "propertyNames": { "pattern": KEY },
            "additionalProperties": generator.subschema_for::<T>(),
            "maxProperties": labels::LABELS_MAX
        })
    }
}

value!(Name(String), String::deserialize, |text: String| validate::name("name", &text).map(|()| text), {
    "type": "string", "pattern": "^[A-Za-z0-9][A-Za-z0-9._-]*$", "minLength": 1, "maxLength": validate::NAME_BYTES_MAX
});
value!(Filter(String), String::deserialize, filter_text, {
    "type": "string", "pattern": "^[a-z0-9-]{1,32}(:[a-z0-9-]{1,32}=[!-+.-~-]{0,128}(,[a-z0-9-]{1,32}=[!-+.-~-]{0,128}){0,7})?$"
});
value!(LabelValue(String), String::deserialize, |text: String| labels::check_value(&text).map(|()| text), {
    "type": "string", "pattern": "^[A-Za-z0-9._/:@+-]*$", "maxLength": labels::VALUE_BYTES_MAX
});
value!(LabelSelector(Selector), String::deserialize, selector, {
    "type": "string", "pattern": format!("^{CONDITION}(,{CONDITION})*$"), "maxLength": labels::SELECTOR_BYTES_MAX
});
value!(HostNqn(Nqn), String::deserialize, host_nqn, {
    "type": "string", "pattern": "^nqn\\.[!-~]+$", "maxLength": Nqn::LEN_MAX
});
value!(ErasureCode(Geometry), String::deserialize, erasure_code, {
    "type": "string", "pattern": "^([1-9]|1[0-6])\\+[0-4]$"
});
value!(BlockSize(u32), small_integer, |bytes| validate::block_size(bytes).map(|()| bytes), {
    "type": "integer", "enum": [512, 4096]
});
value!(Voters(u32), small_integer, |count| validate::voters(count).map(|()| count), {
    "type": "integer", "enum": [1, 3, 5]
});
choice!(
    Codec(Compression),
    [
        ("lz4", Compression::Lz4),
        ("zstd", Compression::Zstd),
        ("off", Compression::Off)
    ]
);
choice!(
    Class(DriveClass),
    [
        ("scm", DriveClass::Scm),
        ("tlc", DriveClass::Tlc),
        ("qlc", DriveClass::Qlc),
        ("hdd", DriveClass::Hdd),
        ("zoned", DriveClass::Zoned)
    ]
);
choice!(
    Domain(DomainLevel),
    [
        ("drive", DomainLevel::Drive),
        ("node", DomainLevel::Node),
        ("rack", DomainLevel::Rack)
    ]
);
choice!(
    Room(RebuildRoom),
    [
        ("domain", RebuildRoom::Domain),
        ("drive", RebuildRoom::Drive),
        ("none", RebuildRoom::None)
    ]
);
choice!(
    HashName(Hash),
    [
        ("sha256", Hash::Sha256),
        ("sha384", Hash::Sha384),
        ("sha512", Hash::Sha512)
    ]
);
choice!(
    RoleName(RoleSpec),
    [
        ("administrator", RoleSpec::Administrator),
        ("read-only", RoleSpec::ReadOnly),
        ("volume-operator", RoleSpec::VolumeOperator(Vec::new())),
        ("replication", RoleSpec::Replication(Default::default()))
    ]
);
choice!(DhGroup(Group), Group::ALL.map(|group| (group.name(), group)));

#[cfg(test)]
mod tests {
    use super::*;
    use crate::request::{decode_json, decode_query};

    #[derive(Debug, Deserialize)]
    struct Input {
        size: Size,
    }

    #[test]
    fn a_query_gives_a_list_by_repeating_its_key() {
        #[derive(Debug, Deserialize)]
        struct Filters {
            filters: Vec<Filter>,
        }
        let texts = |query: &str| {
            let filters = decode_query::<Filters>(query.as_bytes()).unwrap().filters;
            Vec::from_iter(filters.into_iter().map(|filter| filter.0))
        };
        assert_eq!(texts("filters=heat"), ["heat"]);
        assert_eq!(texts("filters=heat:a=1,b=2&filters=xor"), ["heat:a=1,b=2", "xor"]);
        assert!(decode_query::<Filters>(b"filters=heat:a").is_err());
        let error = decode_query::<Input>(b"size=1048576&size=2097152")
            .unwrap_err()
            .error;
        weft_message::assert_says!(error, "size");
    }

    #[test]
    fn a_number_is_read_in_every_spelling_and_an_error_names_its_field() {
        for body in [
            r#"{"size":1048576}"#,
            r#"{"size":1.048576e6}"#,
            "\u{feff}{\"size\": 1048576.0}",
        ] {
            assert_eq!(decode_json::<Input>(body.as_bytes()).unwrap().size.0, 1 << 20);
        }
        assert_eq!(decode_query::<Input>(b"size=1048576").unwrap().size.0, 1 << 20);
        for (body, expected) in [
            (
                r#"{"size":1048577}"#,
                "size: 1048577 is not a multiple of 1048576",
            ),
            (r#"{"size":0}"#, "size: 0 is out of range"),
            (r#"{"size":-1}"#, "size: invalid type"),
            (r#"{"size":"1GiB"}"#, "expected a whole number"),
            ("[1048576]", "not a JSON object"),
            ("", "missing field `size`"),
        ] {
            let error = decode_json::<Input>(body.as_bytes()).unwrap_err().error;
            weft_message::assert_says!(error, expected);
        }
    }
}
