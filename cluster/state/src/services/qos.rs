//! The limits and the weight of a volume, which its owner enforces.

use std::ops::RangeInclusive;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use weft_proto::id::VolumeId;

use crate::{ClusterState, Refusal, Reply, invalid};

/// What a volume's hosts may use together.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct Qos {
    /// Commands per second, or 0 for any number.
    pub max_iops: u64,
    /// Bytes read and written per second, or 0 for any number.
    pub max_bytes_per_second: u64,
    /// For how long unused allowance is saved, in milliseconds.
    pub burst_ms: u64,
    /// Its share beside other busy volumes of the same owner.
    pub weight: u32,
}

impl Default for Qos {
    fn default() -> Self {
        Self {
            max_iops: 0,
            max_bytes_per_second: 0,
            burst_ms: 100,
            weight: 100,
        }
    }
}

impl Qos {
    /// The valid values of [`Self::max_iops`] other than 0.
    pub const IOPS: RangeInclusive<u64> = 10..=100_000_000;
    /// The valid values of [`Self::max_bytes_per_second`] other than 0.
    pub const BYTES_PER_SECOND: RangeInclusive<u64> = 1 << 20..=1 << 40;
    /// The valid values of [`Self::burst_ms`].
    pub const BURST_MS: RangeInclusive<u64> = 10..=3_600_000;
    /// The valid values of [`Self::weight`].
    pub const WEIGHT: RangeInclusive<u64> = 1..=10_000;

    /// Checks the ranges of the values.
    ///
    /// # Errors
    /// [`Refusal::Invalid`], with the value and the range.
    pub fn check(&self) -> Result<(), Refusal> {
        let check = |field, value: u64, range: RangeInclusive<u64>, allowed| match range.contains(&value) {
            true => Ok(()),
            false => Err(invalid(field, &format!("{value} is not {allowed}"))),
        };
        if self.max_iops > 0 {
            check(
                "IOPS limit",
                self.max_iops,
                Self::IOPS,
                "from 10 to 100000000, or 0 for none",
            )?;
        }
        if self.max_bytes_per_second > 0 {
            let allowed = "from 1 MiB to 1 TiB per second, or 0 for none";
            check(
                "bandwidth limit",
                self.max_bytes_per_second,
                Self::BYTES_PER_SECOND,
                allowed,
            )?;
        }
        check("burst", self.burst_ms, Self::BURST_MS, "from 10 ms to an hour")?;
        check("weight", self.weight.into(), Self::WEIGHT, "from 1 to 10000")
    }
}

impl std::fmt::Display for Qos {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let mut limits = Vec::new();
        limits.extend((self.max_iops > 0).then(|| format!("{} IOPS", self.max_iops)));
        let bandwidth = self.max_bytes_per_second;
        limits.extend((bandwidth > 0).then(|| format!("{}/s", weft_proto::units::format_bytes(bandwidth))));
        match limits.is_empty() {
            true => write!(f, "no limit")?,
            false => write!(
                f,
                "at most {}, with bursts of {} ms",
                limits.join(" and "),
                self.burst_ms
            )?,
        }
        write!(f, ", and weight {}", self.weight)
    }
}

impl ClusterState {
    pub(super) fn set_qos(&mut self, id: VolumeId, qos: Qos) -> Result<Reply, Refusal> {
        qos.check()?;
        let changed = std::mem::replace(&mut self.volume_mut(id)?.services.qos, qos) != qos;
        Ok(self.reply_to_change(changed))
    }
}
