//! The space that each volume holds and needs.

use serde::{Deserialize, Serialize};
use weft_proto::band::PARITY_SHARDS_MAX;
use weft_proto::space::SpaceUsage;
use weft_proto::units::MIB;

use super::{BandRecord, VolumeLayout};
use crate::constants::FILL_BY_COPIES;
use crate::map::Volume;
use crate::state::{ClusterState, Violation};

/// The space of one volume.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct VolumeUsage {
    /// The drive space of its bands.
    pub held_mib: u64,
    /// The figures of its last root. The bands that hosts have got since count as open.
    pub published: SpaceUsage,
}

impl VolumeUsage {
    pub(crate) fn add_grant(&mut self, mib: u64, may_add_data: bool) {
        self.held_mib += mib;
        if may_add_data {
            self.published.open_bytes += mib * MIB;
            self.published.is_final = false;
        }
    }
}

impl BandRecord {
    pub(crate) fn raw_mib(&self) -> u64 {
        u64::from(self.band.chunk_size.mib()) * u64::from(self.band.geometry.n())
    }
}

impl VolumeLayout {
    /// Returns the drive space of its bands. It visits them unless the usage is known.
    pub(crate) fn held_mib(&self) -> u64 {
        self.usage
            .map_or_else(|| self.count_held_mib(), |usage| usage.held_mib)
    }

    fn count_held_mib(&self) -> u64 {
        self.bands.values().map(BandRecord::raw_mib).sum()
    }

    pub(crate) fn set_usage(&mut self, usage: Option<SpaceUsage>) {
        self.usage = usage.map(|mut published| {
            let held_mib = self.held_mib();
            // No sum overflows, whatever an owner sends. Deep stripes hold a little more than full ones.
            // Data outside the pool may take more space once it is there.
            let most = (held_mib + self.spread.total_mib() * u64::from(PARITY_SHARDS_MAX)) * MIB / 16 * 17;
            for bytes in [
                &mut published.stored_bytes,
                &mut published.live_bytes,
                &mut published.open_bytes,
            ] {
                *bytes = most.min(*bytes);
            }
            published.shared_bytes = published.shared_bytes.min(weft_proto::dedup::STORE_BYTES);
            VolumeUsage { held_mib, published }
        });
    }
}

/// The usage of several volumes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct UsageSums {
    pub(crate) held_bytes: u64,
    pub(crate) stored_bytes: u64,
    pub(crate) live_bytes: u64,
    /// The part of `live_bytes` that the bands in the pool cannot hold, because it is still on its way there.
    pub(crate) inbound_bytes: u64,
    pub(crate) open_bytes: u64,
    /// Volumes whose root has not told their usage. The other fields leave them out.
    pub(crate) unknown: u64,
    /// Volumes whose usage is not final.
    pub(crate) growing: u64,
    pub(crate) relocating: u64,
    pub(crate) guaranteed: GuaranteedSums,
}

/// The guaranteed ones among several volumes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct GuaranteedSums {
    pub(crate) volumes: u64,
    /// The data for which space is set aside, and that space.
    pub(crate) bytes: u64,
    pub(crate) raw_bytes: u64,
    /// Their parts of [`UsageSums::open_bytes`] and [`UsageSums::growing`], which the space set aside covers.
    open_bytes: u64,
    growing: u64,
}

impl UsageSums {
    pub(crate) fn of(layout: &VolumeLayout) -> Self {
        let published = layout.usage.map(|usage| usage.published).unwrap_or_default();
        let elsewhere_mib = layout.spread.total_mib();
        let held_bytes = layout
            .usage
            .map_or(0, |usage| usage.held_mib.saturating_sub(elsewhere_mib) * MIB);
        Self {
            held_bytes,
            inbound_bytes: if elsewhere_mib > 0 {
                published.live_bytes.saturating_sub(held_bytes)
            } else {
                0
            },
            stored_bytes: published.stored_bytes,
            live_bytes: published.live_bytes,
            open_bytes: published.open_bytes,
            unknown: u64::from(layout.usage.is_none() && layout.root.is_some()),
            growing: u64::from(layout.usage.is_some() && !published.is_final),
            relocating: u64::from(layout.is_relocating),
            guaranteed: GuaranteedSums::default(),
        }
    }

    /// Adds the guarantee of `volume` to its usage.
    pub(crate) fn with_guarantee_of(mut self, volume: &Volume) -> Self {
        if volume.is_guaranteed() {
            let bytes = volume.guaranteed_bytes(self.stored_bytes);
            self.guaranteed = GuaranteedSums {
                volumes: 1,
                bytes,
                raw_bytes: volume.geometry.raw_bytes(bytes),
                open_bytes: self.open_bytes,
                growing: self.growing,
            };
        }
        self
    }

    /// Returns the open space of the volumes without a guarantee.
    pub(crate) fn thin_open_bytes(&self) -> u64 {
        self.open_bytes - self.guaranteed.open_bytes
    }

    /// Counts the volumes without a guarantee whose usage is not final.
    pub(crate) fn thin_growing(&self) -> u64 {
        self.growing - self.guaranteed.growing
    }

    /// Returns the space that is set aside, in bands that are filled to `fill` percent.
    pub(crate) fn guaranteed_mib(&self, fill: u64) -> u64 {
        self.guaranteed.raw_bytes / MIB * 100 / fill
    }

    /// Returns the usage of bands of `held_bytes` of which only `live_bytes` have to stay.
    pub(crate) fn of_bands(held_bytes: u64, live_bytes: u64) -> Self {
        Self {
            held_bytes,
            live_bytes: live_bytes.min(held_bytes),
            ..Self::default()
        }
    }

    pub(crate) fn add(&mut self, other: Self) {
        self.combine(other, |sum, part| sum + part);
    }

    pub(crate) fn remove(&mut self, other: Self) {
        self.combine(other, |sum, part| sum - part);
    }

    fn combine(&mut self, other: Self, with: fn(u64, u64) -> u64) {
        *self = Self {
            held_bytes: with(self.held_bytes, other.held_bytes),
            stored_bytes: with(self.stored_bytes, other.stored_bytes),
            live_bytes: with(self.live_bytes, other.live_bytes),
            inbound_bytes: with(self.inbound_bytes, other.inbound_bytes),
            open_bytes: with(self.open_bytes, other.open_bytes),
            unknown: with(self.unknown, other.unknown),
            growing: with(self.growing, other.growing),
            relocating: with(self.relocating, other.relocating),
            guaranteed: GuaranteedSums {
                volumes: with(self.guaranteed.volumes, other.guaranteed.volumes),
                bytes: with(self.guaranteed.bytes, other.guaranteed.bytes),
                raw_bytes: with(self.guaranteed.raw_bytes, other.guaranteed.raw_bytes),
                open_bytes: with(self.guaranteed.open_bytes, other.guaranteed.open_bytes),
                growing: with(self.guaranteed.growing, other.guaranteed.growing),
            },
        };
    }

    /// Returns the space that the data which is on its way needs at `fill` percent.
    pub(crate) fn inbound_mib(&self, fill: u64) -> u64 {
        self.inbound_bytes / MIB * 100 / fill
    }

    /// Returns the space that the data in `mib` of these volumes' bands needs, if background copies are to go on.
    pub(crate) fn needed_by_copies(&self, mib: u64) -> u64 {
        if self.unknown > 0 || self.held_bytes == 0 {
            return mib;
        }
        let claimed = self
            .held_bytes
            .min(self.live_bytes - self.inbound_bytes + self.open_bytes);
        needed_mib(mib, (claimed, self.held_bytes), FILL_BY_COPIES)
    }
}

/// A volume's usage has the space of exactly its bands.
pub(crate) fn usage_counts_every_band(state: &ClusterState) -> Vec<Violation> {
    let layouts = state.layouts.iter();
    layouts
        .filter(|(_, layout)| layout.held_mib() != layout.count_held_mib())
        .map(|(id, layout)| {
            format!(
                "{id} holds {} MiB, not {}",
                layout.count_held_mib(),
                layout.held_mib()
            )
        })
        .collect()
}

/// Returns the space that `taken_mib` of bands need at `fill` percent, if the fraction `live` of them is live.
pub(crate) fn needed_mib(taken_mib: u64, live: (u64, u64), fill: u64) -> u64 {
    let needed =
        u128::from(taken_mib) * u128::from(live.0) * 100 / (u128::from(live.1.max(1)) * u128::from(fill));
    u64::try_from(needed).unwrap_or(u64::MAX)
}
