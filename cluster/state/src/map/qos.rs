//! The limits and the weight of a volume, which its owner enforces.

use std::ops::RangeInclusive;

use serde::{Deserialize, Serialize};

use crate::refusal::{Refusal, invalid};

/// What a volume's hosts may use together.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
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
    pub fn check(&self) -> Result<(), Refusal> {
        let check = |field, value: u64, range: RangeInclusive<u64>, allowed| match range.contains(&value) {
            true => Ok(()),
            false => Err(invalid(field, format!("{value} is not {allowed}"))),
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

/// Some of the values of a [`Qos`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[expect(missing_docs, reason = "as in `Qos`")]
pub struct PartialQos {
    pub max_iops: Option<u64>,
    pub max_bytes_per_second: Option<u64>,
    pub burst_ms: Option<u64>,
    pub weight: Option<u32>,
}

impl PartialQos {
    /// Returns the values of `new` that differ from `old`.
    pub(crate) fn between(old: Qos, new: Qos) -> Self {
        fn changed<T: PartialEq>(old: &T, new: T) -> Option<T> {
            (*old != new).then_some(new)
        }
        Self {
            max_iops: changed(&old.max_iops, new.max_iops),
            max_bytes_per_second: changed(&old.max_bytes_per_second, new.max_bytes_per_second),
            burst_ms: changed(&old.burst_ms, new.burst_ms),
            weight: changed(&old.weight, new.weight),
        }
    }

    /// Returns `qos` with the values that this has.
    #[must_use]
    pub fn applied_to(self, qos: Qos) -> Qos {
        Qos {
            max_iops: self.max_iops.unwrap_or(qos.max_iops),
            max_bytes_per_second: self.max_bytes_per_second.unwrap_or(qos.max_bytes_per_second),
            burst_ms: self.burst_ms.unwrap_or(qos.burst_ms),
            weight: self.weight.unwrap_or(qos.weight),
        }
    }

    /// Takes this as a ceiling, and describes the first of its values that `qos` exceeds. A rate of 0 is no limit.
    pub(crate) fn exceeded_by(self, qos: Qos) -> Option<String> {
        let exceeded = |ceiling: Option<u64>, value: u64| {
            ceiling.filter(|ceiling| *ceiling > 0 && !(1..=*ceiling).contains(&value))
        };
        let bandwidth = |bytes| format!("{}/s", weft_proto::units::format_bytes(bytes));
        (exceeded(self.max_iops, qos.max_iops).map(|iops| format!("{iops} IOPS")))
            .or_else(|| exceeded(self.max_bytes_per_second, qos.max_bytes_per_second).map(bandwidth))
            .or_else(|| exceeded(self.burst_ms, qos.burst_ms).map(|ms| format!("bursts of {ms} ms")))
            .or_else(|| {
                exceeded(self.weight.map(u64::from), qos.weight.into())
                    .map(|weight| format!("weight {weight}"))
            })
    }
}
