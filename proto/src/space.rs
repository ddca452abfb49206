//! What a pool and the engines of its volumes tell each other about space (`docs/design/capacity.md`).

use serde::{Deserialize, Serialize};

use crate::band::Geometry;

/// What a pool asks of the engines of its volumes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Pressure {
    /// Which writes may add data.
    pub admission: Admission,
    /// Engines empty the bands with at least this share of garbage. 0 asks for nothing.
    pub collect_percent: u8,
    /// Hosts get no bands, or soon will not. Engines free emptied bands at once.
    pub is_short: bool,
    /// Whether hosts have been waiting for bands.
    pub stall: Stall,
}

impl Pressure {
    /// Whether the pool asks for nothing.
    #[must_use]
    pub fn is_none(&self) -> bool {
        *self == Self::default()
    }
}

/// Which writes may add live data to a pool. Overwrites add none, and are always admitted.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Admission {
    /// All of them.
    #[default]
    Open,
    /// All of them, but the next roots may show [`Self::HostsOnly`].
    NearLimit,
    /// Those of hosts. Flattening, re-encoding, imports and restores stop.
    HostsOnly,
    /// The pool may be full. Such writes wait until every volume has published its usage.
    Counting,
    /// None: they fail with Capacity Exceeded.
    Full,
}

impl Admission {
    /// Whether engines have to keep back the writes that add data.
    #[must_use]
    pub fn is_closed(self) -> bool {
        self >= Self::Counting
    }

    /// Whether the pool is known to have no room for background copies.
    #[must_use]
    pub fn refuses_copies(self) -> bool {
        matches!(self, Self::HostsOnly | Self::Full)
    }
}

/// Whether admitted writes wait for bands, as the leader concludes from the owners' reports.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Stall {
    /// They do not, or only briefly.
    #[default]
    None,
    /// They do. Engines reclaim all that they can, at any cost.
    Waiting,
    /// They do, and nothing is being reclaimed. They fail with Capacity Exceeded.
    Exhausted,
}

/// The space that a volume needs, as its owner estimates it for a root.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct SpaceUsage {
    /// Its live data, after compression and without parity.
    pub stored_bytes: u64,
    /// The drive space that the live data takes in full stripes, with parity and headers.
    pub live_bytes: u64,
    /// The drive space in which hosts may have added data since.
    pub open_bytes: u64,
    /// The owner has added no data since, because the pool was closed.
    pub is_final: bool,
    /// The size of its blocks that lie in its pool's store. The other fields leave them out.
    #[serde(skip_serializing_if = "is_zero")]
    pub shared_bytes: u64,
}

fn is_zero(value: &u64) -> bool {
    *value == 0
}

/// What volumes with a fast tier have written, in bytes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct TierWrites {
    /// The writes of hosts.
    pub host_bytes: u64,
    /// Those of them that went straight to the capacity tier.
    pub bypassed_bytes: u64,
    /// All stripes in the fast tier, with parity, headers and the page map.
    pub fast_bytes: u64,
    /// All stripes in the capacity tier, with parity, headers and compaction.
    pub capacity_bytes: u64,
}

impl std::iter::Sum for TierWrites {
    fn sum<I: Iterator<Item = Self>>(parts: I) -> Self {
        parts.fold(Self::default(), |sum, part| Self {
            host_bytes: sum.host_bytes + part.host_bytes,
            bypassed_bytes: sum.bypassed_bytes + part.bypassed_bytes,
            fast_bytes: sum.fast_bytes + part.fast_bytes,
            capacity_bytes: sum.capacity_bytes + part.capacity_bytes,
        })
    }
}

impl Geometry {
    /// Returns the host blocks in a stripe as compaction writes it, and the rows that it takes in each column.
    #[must_use]
    pub fn full_stripe(self) -> (u64, u64) {
        // A header describes 128 blocks. Stripes of one to three data columns can be deeper, which gains little.
        let k = u64::from(self.k.max(1));
        let depth = 128_u64.div_ceil(k).min(32);
        ((depth * k).min(128), depth + 1)
    }

    /// Returns the drive space that `bytes` of data take in full stripes.
    #[must_use]
    pub fn raw_bytes(self, bytes: u64) -> u64 {
        let (blocks, rows) = self.full_stripe();
        (bytes / blocks).saturating_mul(rows * u64::from(self.n()))
    }

    /// Returns the data that `raw_bytes` of drive space hold in full stripes.
    #[must_use]
    pub fn data_bytes(self, raw_bytes: u64) -> u64 {
        let (blocks, rows) = self.full_stripe();
        raw_bytes / (rows * u64::from(self.n().max(1))) * blocks
    }
}
