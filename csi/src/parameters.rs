//! The parameters of a StorageClass, and those of a VolumeAttributesClass.

use std::collections::BTreeMap;
use std::str::FromStr;

use weft_client::values::{Qos, labels};
use weft_client::{QosChange, VolumeChange, VolumeOptions, VolumeRecord, parse, validate};
use weft_proto::compression::Compression;

use crate::request::{Result, invalid};

/// Those that can be changed later.
const MUTABLE: [&str; 5] = ["compression", "maxIops", "maxBandwidth", "burstMs", "weight"];
const FIXED: [&str; 7] = [
    "pool",
    "ec",
    "noRedundancy",
    "blockSize",
    "encrypt",
    "labels",
    "filters",
];

/// What the provisioner adds with `--extra-create-metadata`, and the label for each.
const CLAIM_LABELS: [(&str, &str); 2] = [
    ("csi.storage.k8s.io/pvc/name", "claim"),
    ("csi.storage.k8s.io/pvc/namespace", "namespace"),
];

/// Returns the labels that name the claim of a request.
pub(crate) fn claim_labels(parameters: &BTreeMap<String, String>) -> impl Iterator<Item = (String, String)> {
    CLAIM_LABELS
        .into_iter()
        .filter_map(|(parameter, key)| Some((key.to_owned(), parameters.get(parameter)?.clone())))
        .filter(|(_, value)| labels::check_value(value).is_ok())
}

#[derive(Default)]
pub(crate) struct Parameters {
    pub(crate) options: VolumeOptions,
    pub(crate) block_bytes: Option<u32>,
    pub(crate) qos: QosChange,
}

fn plain<T: FromStr>(value: &str, expected: &str) -> std::result::Result<T, String> {
    value.parse().map_err(|_| format!("`{value}` is not {expected}"))
}

impl Parameters {
    /// `mutable` takes precedence over `class`.
    pub(crate) fn parse(
        class: &BTreeMap<String, String>,
        mutable: &BTreeMap<String, String>,
    ) -> Result<Self> {
        if let Some(key) = mutable.keys().find(|key| !MUTABLE.contains(&key.as_str())) {
            return Err(invalid(format!(
                "parameter `{key}` cannot be changed; these can: {}",
                MUTABLE.join(", ")
            )));
        }
        let mut parameters = Self::default();
        // Kubernetes passes some of its own on.
        for (key, value) in class
            .iter()
            .chain(mutable)
            .filter(|(key, _)| !key.starts_with("csi.storage.k8s.io/"))
        {
            parameters
                .set(key, value.trim())
                .map_err(|problem| invalid(format!("parameter `{key}`: {problem}")))?;
        }
        let qos = parameters.qos.applied_to(Qos::default());
        qos.check().map_err(|refusal| invalid(refusal.to_string()))?;
        if let Some(geometry) = parameters.options.geometry {
            let checked = validate::volume_geometry(geometry, parameters.options.no_redundancy);
            checked.map_err(|error| {
                invalid(format!("parameters `ec` and `noRedundancy`: {}", error.message()))
            })?;
        }
        Ok(parameters)
    }

    fn set(&mut self, key: &str, value: &str) -> std::result::Result<(), String> {
        let (options, word) = (&mut self.options, value.to_ascii_lowercase());
        // YAML turns an unquoted `off` into `false`.
        let is_off = matches!(&*word, "off" | "false" | "0");
        match key {
            "pool" => options.pool = Some(value.to_owned()),
            "ec" => options.geometry = Some(parse::volume_geometry(value)?),
            "noRedundancy" => options.no_redundancy = plain(&word, "true or false")?,
            "encrypt" => options.encrypt = plain(&word, "true or false")?,
            "labels" => {
                let labels = value.split(',').filter(|label| !label.trim().is_empty());
                options.labels = labels
                    .map(labels::parse_label)
                    .collect::<std::result::Result<_, _>>()?;
            }
            "filters" => {
                options.filters = value
                    .split_whitespace()
                    .map(str::parse)
                    .collect::<std::result::Result<_, _>>()?;
            }
            "blockSize" if matches!(value, "512" | "4096") => self.block_bytes = value.parse().ok(),
            "blockSize" => return Err(format!("`{value}` is not 512 or 4096")),
            "compression" if is_off => options.compression = Some(Compression::Off),
            "compression" => {
                let codecs = [Compression::Lz4, Compression::Zstd];
                let found = codecs.into_iter().find(|codec| codec.to_string() == word);
                options.compression =
                    Some(found.ok_or_else(|| format!("`{value}` is not lz4, zstd or off"))?);
            }
            "maxIops" => {
                self.qos.max_iops = Some(if is_off {
                    0
                } else {
                    plain(value, "a number, or off")?
                })
            }
            "maxBandwidth" => {
                self.qos.max_bytes_per_second = Some(if is_off { 0 } else { parse::rate(value)? << 20 })
            }
            "burstMs" => self.qos.burst_ms = Some(plain(value, "a number")?),
            "weight" => self.qos.weight = Some(plain(value, "a number")?),
            _ => {
                return options.set(key, value).unwrap_or_else(|| {
                    let known = [&FIXED, VolumeOptions::PARAMETERS, &MUTABLE].concat();
                    Err(format!("it is unknown; use {}", known.join(", ")))
                });
            }
        }
        Ok(())
    }

    /// Returns the mutable parameters that differ from `current`. A class that only states the defaults thus also works
    /// in a cluster whose level lacks these features.
    pub(crate) fn change_from(&self, current: &VolumeRecord) -> VolumeChange {
        let mut change = VolumeChange::default();
        if self.qos.applied_to(current.qos) != current.qos {
            change.qos = self.qos;
        }
        change.compression = self
            .options
            .compression
            .filter(|wanted| *wanted != current.compression);
        change
    }
}
