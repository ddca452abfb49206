//! The `[[drive]]` tables.

use std::path::PathBuf;

use serde::de::Error as _;
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use weft_proto::band::DriveClass;
use weft_proto::media::IndirectionUnit;

/// One drive of this server.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(from = "Table", into = "Table")]
pub struct DriveConfig {
    /// A raw block device, or a file of fixed size (sparse is fine). It must exist.
    pub path: PathBuf,
    /// `scm`, `tlc`, `qlc` or `hdd`, in any letter case.
    pub class: DriveClass,
    /// No class was given, so `class` is `tlc`. A new drive that rotates then gets `hdd`, and a known one keeps its class.
    pub detects_class: bool,
    /// The drive's indirection unit. By default the one that it states.
    pub indirection_unit: Option<IndirectionUnit>,
    /// Whether freed space is deallocated. By default it is on block devices that take discards, and not in files, which
    /// would lose the space that was allocated for them.
    pub deallocate: Option<bool>,
    /// Whether the drive may be a LUN that cannot be reserved. Its array must then admit only this server.
    pub allow_unreserved: bool,
    /// What follows the node's name in the name of a new drive, and names the drive in metrics. By default the last part of
    /// `path`.
    pub name: Option<String>,
}

impl DriveConfig {
    pub(super) const KEYS: &[&str] = &[
        "path",
        "class",
        "indirection_unit",
        "deallocate",
        "allow_unreserved",
        "name",
    ];

    /// Returns a drive at `path` of which nothing else is given.
    #[must_use]
    pub fn new(path: PathBuf) -> Self {
        Self {
            path,
            class: DriveClass::Tlc,
            detects_class: true,
            indirection_unit: None,
            deallocate: None,
            allow_unreserved: false,
            name: None,
        }
    }

    /// Returns this drive under a stable name, if its path is a name of the kernel's and the device has a better name. The drive
    /// keeps the name that it would have had in the cluster.
    #[must_use]
    pub fn with_stable_path(mut self) -> Self {
        let stable = weft_block::drive::names::stable(&self.path);
        if stable != self.path {
            let given = std::mem::replace(&mut self.path, stable);
            self.name = self
                .name
                .or(given.file_name().map(|name| name.to_string_lossy().into_owned()));
        }
        self
    }

    /// Returns the class, if one was given.
    #[must_use]
    pub fn given_class(&self) -> Option<DriveClass> {
        (!self.detects_class || self.class != DriveClass::Tlc).then_some(self.class)
    }
}

/// A [`DriveConfig`] as it is written.
#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct Table {
    path: PathBuf,
    #[serde(
        default,
        skip_serializing_if = "Option::is_none",
        deserialize_with = "class_in_any_case"
    )]
    class: Option<DriveClass>,
    #[serde(
        default,
        skip_serializing_if = "Option::is_none",
        deserialize_with = "read_unit",
        serialize_with = "write_unit"
    )]
    indirection_unit: Option<IndirectionUnit>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    deallocate: Option<bool>,
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    allow_unreserved: bool,
    #[serde(
        default,
        skip_serializing_if = "Option::is_none",
        deserialize_with = "read_name"
    )]
    name: Option<String>,
}

impl From<Table> for DriveConfig {
    fn from(table: Table) -> Self {
        Self {
            path: table.path,
            class: table.class.unwrap_or(DriveClass::Tlc),
            detects_class: table.class.is_none(),
            indirection_unit: table.indirection_unit,
            deallocate: table.deallocate,
            allow_unreserved: table.allow_unreserved,
            name: table.name,
        }
    }
}

impl From<DriveConfig> for Table {
    fn from(config: DriveConfig) -> Self {
        Self {
            class: config.given_class(),
            path: config.path,
            indirection_unit: config.indirection_unit,
            deallocate: config.deallocate,
            allow_unreserved: config.allow_unreserved,
            name: config.name,
        }
    }
}

fn class_in_any_case<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Option<DriveClass>, D::Error> {
    let text = String::deserialize(deserializer)?;
    let class = text.to_ascii_lowercase().parse().map(Some);
    class.map_err(|_| D::Error::unknown_variant(&text, &["scm", "tlc", "qlc", "hdd", "zoned"]))
}

fn read_name<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Option<String>, D::Error> {
    let name = String::deserialize(deserializer)?;
    let is_valid = (1..=64).contains(&name.len()) && !name.contains(char::is_control);
    is_valid
        .then_some(Some(name))
        .ok_or_else(|| D::Error::custom("a drive's name has 1 to 64 bytes, without control characters"))
}

fn read_unit<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Option<IndirectionUnit>, D::Error> {
    #[derive(Deserialize)]
    #[serde(untagged, expecting = "a size such as \"64KiB\"")]
    enum Size {
        Bytes(u64),
        Text(String),
    }
    let unit = match Size::deserialize(deserializer)? {
        Size::Bytes(bytes) => IndirectionUnit::try_from(bytes),
        Size::Text(text) => text.parse(),
    };
    unit.map(Some).map_err(D::Error::custom)
}

fn write_unit<S: Serializer>(unit: &Option<IndirectionUnit>, serializer: S) -> Result<S::Ok, S::Error> {
    unit.map(|unit| format!("{}KiB", unit.bytes() >> 10))
        .serialize(serializer)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(keys: &str) -> Result<DriveConfig, toml::de::Error> {
        toml::from_str(&format!("path = '/dev/sdb'\n{keys}"))
    }

    #[test]
    fn a_class_and_a_unit_are_optional_and_come_back_as_given() {
        for (keys, class, rows) in [
            ("", None, None),
            ("class = 'tlc'", Some(DriveClass::Tlc), None),
            ("class = 'HDD'", Some(DriveClass::Hdd), None),
            ("indirection_unit = '64KiB'", None, Some(16)),
            ("indirection_unit = 16384", None, Some(4)),
        ] {
            let config: DriveConfig =
                toml::from_str(&toml::to_string(&parse(keys).unwrap()).unwrap()).unwrap();
            assert_eq!(config.given_class(), class, "{keys}");
            assert_eq!(config.indirection_unit.map(IndirectionUnit::rows), rows, "{keys}");
        }
        let error = parse("indirection_unit = '48KiB'").unwrap_err().to_string();
        weft_message::assert_says!(error, "`48KiB` is not an indirection unit; use 4KiB");
    }
}
