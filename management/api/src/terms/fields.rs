//! Which field of an operation does what a flag does.

use schemars::generate::SchemaSettings;
use schemars::{Schema, SchemaGenerator};
use serde_json::Value;

/// Fields whose names do not follow from those of their flags.
const RENAMED: [(&str, &str); 5] = [
    ("as", "name"),
    ("max-bandwidth", "max_bytes_per_second"),
    ("nvme-tcp", "address"),
    ("rebuild-max-rate", "rebuild_max_mib_per_second"),
    ("rebuild-min-rate", "rebuild_min_mib_per_second"),
];

/// What a field's name may have beyond its flag's.
const UNITS: [&str; 4] = ["", "_bytes", "_seconds", "_ms"];

/// The input of an operation. Its schema is generated only for a message that has a flag.
#[derive(Clone, Copy)]
pub(crate) struct Fields(pub(crate) fn(&mut SchemaGenerator) -> Schema);

impl Fields {
    /// Returns the name of the field for `flag`, unless `value` is not among its choices.
    pub(crate) fn name(self, flag: &str, value: Option<&str>) -> Option<String> {
        let (name, schema) = self.find(flag)?;
        match (value, schema["enum"].as_array()) {
            (Some(value), Some(choices)) if !choices.contains(&value.into()) => None,
            _ => Some(name),
        }
    }

    /// Returns the name and the schema of the field for `flag`. That of a nested field is `OUTER.INNER`.
    pub(super) fn find(self, flag: &str) -> Option<(String, Value)> {
        let mut generator = SchemaSettings::draft2020_12()
            .with(|settings| settings.inline_subschemas = true)
            .into_generator();
        let input = (self.0)(&mut generator).to_value();
        // A request carries the contents of the file that a flag names.
        let stem = flag.trim_end_matches("-file").replace('-', "_");
        let renamed = RENAMED.iter().filter(|(known, _)| *known == flag);
        let mut names = Vec::from(UNITS.map(|unit| format!("{stem}{unit}")));
        names.extend(renamed.map(|(_, name)| (*name).to_owned()));
        let among = |object: &Value, prefix: &str| {
            let field = |name: &String| object["properties"].get(name).cloned();
            names
                .iter()
                .find_map(|name| Some((format!("{prefix}{name}"), field(name)?)))
        };
        let mut nested = input["properties"].as_object().into_iter().flatten();
        among(&input, "").or_else(|| nested.find_map(|(outer, object)| among(object, &format!("{outer}."))))
    }
}
