//! Statistics of an engine.

use std::collections::BTreeMap;
use std::time::Duration;

use weft_proto::units::BLOCK_BYTES;

use super::shared::Core;
use super::{Engine, lease};
use crate::map::{MapStats, PageMap};
use crate::metrics::SentBytes;

/// Counters of one engine since it was opened, and the current state of its volume.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Stats {
    /// Bytes of acknowledged host writes.
    pub user_bytes: u64,
    /// Bytes that hosts read.
    pub user_read_bytes: u64,
    /// Total bytes written to drives. The next five fields break it down.
    pub drive_bytes: u64,
    /// Payload of host writes, when first written.
    pub drive_user_bytes: u64,
    /// Payload written by compaction, repair and recovery, and re-appended from abandoned stripes.
    pub drive_copy_bytes: u64,
    /// Parity.
    pub drive_parity_bytes: u64,
    /// Shard headers.
    pub drive_header_bytes: u64,
    /// Map blocks and roots.
    pub drive_map_bytes: u64,
    /// Read commands sent to drives.
    pub drive_reads: u64,
    /// Stripes sent, by (w, d).
    pub stripes: BTreeMap<(u8, u32), u64>,
    /// Stripes abandoned because a column failed or stalled.
    pub stripes_abandoned: u64,
    /// Times a drive was excluded.
    pub drives_suspected: u64,
    /// Drives excluded now.
    pub drives_suspect: usize,
    /// Blocks that did not match their checksum.
    pub checksum_mismatches: u64,
    /// Blocks rewritten after a read had met a mismatch or a medium error.
    pub repaired: u64,
    /// Blocks reconstructed from other columns.
    pub reconstructed: u64,
    /// Bytes of chunks that were rebuilt and installed.
    pub rebuilt_bytes: u64,
    /// Blocks that compaction moved.
    pub compacted_blocks: u64,
    /// Those of them that were rewritten in order, because hosts scanned them repeatedly.
    pub defragmented_blocks: u64,
    /// The time for which host writes were held back, so that compaction keeps up.
    pub write_delay: Duration,
    /// Host blocks refused with Capacity Exceeded.
    pub capacity_exceeded: u64,
    /// Checkpoints published.
    pub checkpoints: u64,
    /// Bands granted to this epoch.
    pub bands_granted: u64,
    /// Bands freed by this epoch.
    pub bands_freed: u64,
    /// Bands held now, of all epochs.
    pub bands: usize,
    /// Drive space that the bands occupy, in bytes.
    pub allocated_bytes: u64,
    /// Upper bound of the live bytes, map blocks included, parity and headers not.
    pub live_bytes: u64,
    /// Estimate of the live bytes, after compression. Overwrites and TRIMs count from the next checkpoint on.
    pub stored_bytes: u64,
    /// The same before compression. Without snapshots it is at most the volume's size.
    pub logical_bytes: u64,
    /// Estimate of the data that lies in the pool's store. The other figures leave it out.
    pub shared_bytes: u64,
    /// The drive space that the stored bytes take in full stripes.
    pub raw_bytes: u64,
    /// Parts of host commands that wait for a stripe.
    pub queued: usize,
    /// Stripes in flight.
    pub stripes_in_flight: usize,
    /// Whether the lease is valid.
    pub leased: bool,
    /// Statistics of the page map.
    pub map: MapStats,
}

/// The host commands that one engine has completed since it was opened.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct HostIo {
    /// Reads.
    pub reads: u64,
    /// Writes, without TRIM and Write Zeroes.
    pub writes: u64,
    /// Bytes of the reads.
    pub read_bytes: u64,
    /// Bytes of the writes.
    pub write_bytes: u64,
    /// Sum of the reads' latencies.
    pub read_time: Duration,
    /// Sum of the writes' latencies.
    pub write_time: Duration,
    /// Blocks refused with Capacity Exceeded.
    pub refused_blocks: u64,
}

impl Engine {
    /// Returns the counters of host commands. Unlike [`Self::stats`], it visits no bands.
    #[must_use]
    pub fn host_io(&self) -> HostIo {
        let counters = &self.0.counters;
        HostIo {
            reads: counters.reads.count(),
            writes: counters.writes.count(),
            read_bytes: counters.user_read_bytes.get(),
            write_bytes: counters.user_bytes.get(),
            read_time: counters.reads.sum(),
            write_time: counters.writes.sum(),
            refused_blocks: counters.full.get(),
        }
    }
}

/// The live data of a volume, as in [`Stats`].
#[derive(Default)]
pub(super) struct Estimate {
    pub(super) logical_bytes: u64,
    pub(super) stored_bytes: u64,
    pub(super) raw_bytes: u64,
}

/// Estimates the live data. Writes since the last checkpoint count only `with_recent`, and then all as new data.
pub(super) fn estimate_data(core: &Core, map: &PageMap, with_recent: bool) -> Estimate {
    let [mut live, mut excess, mut stored_bytes, mut raw_bytes] = [0; 4];
    for band in core.bands.borrow().values() {
        live += map.live_estimate(band.id);
        excess += map.dead_elsewhere(band.id)
            + if with_recent {
                0
            } else {
                map.unfrozen_references(band.id)
            };
        stored_bytes += map.live_bytes_estimate(band.id);
        let geometry = if band.is_inbound() {
            core.geometry
        } else {
            band.geometry
        };
        raw_bytes += geometry.raw_bytes(core.live_footprint(band) * BLOCK_BYTES as u64);
    }
    let most = if map.is_layered() {
        u64::MAX
    } else {
        core.size_blocks()
    };
    let blocks = live.saturating_sub(excess).min(most);
    let share = |bytes: u64| (u128::from(bytes) * u128::from(blocks) / u128::from(live.max(1))) as u64;
    Estimate {
        logical_bytes: blocks * BLOCK_BYTES as u64,
        stored_bytes: share(stored_bytes),
        raw_bytes: share(raw_bytes),
    }
}

pub(crate) fn collect(core: &Core) -> Stats {
    let counters = &core.counters;
    let bands = core.bands.borrow();
    let map = core.try_map();
    let kinds = [
        SentBytes::User,
        SentBytes::Copy,
        SentBytes::Parity,
        SentBytes::Header,
        SentBytes::Map,
    ];
    let Estimate {
        logical_bytes,
        stored_bytes,
        raw_bytes,
    } = map.map(|map| estimate_data(core, map, true)).unwrap_or_default();
    Stats {
        user_bytes: counters.user_bytes.get(),
        user_read_bytes: counters.user_read_bytes.get(),
        drive_bytes: kinds.into_iter().map(|kind| counters.bytes(kind)).sum(),
        drive_user_bytes: counters.bytes(SentBytes::User),
        drive_copy_bytes: counters.bytes(SentBytes::Copy),
        drive_parity_bytes: counters.bytes(SentBytes::Parity),
        drive_header_bytes: counters.bytes(SentBytes::Header),
        drive_map_bytes: counters.bytes(SentBytes::Map),
        drive_reads: counters.drive_reads.get(),
        stripes: counters.stripes(),
        stripes_abandoned: counters.abandoned.get(),
        drives_suspected: counters.suspected.get(),
        drives_suspect: core.health.excluded_count(),
        checksum_mismatches: counters.mismatches.get(),
        repaired: counters.repaired.get(),
        reconstructed: counters.reconstructed.get(),
        rebuilt_bytes: counters.rebuilt.get(),
        compacted_blocks: counters.compacted.get(),
        defragmented_blocks: counters.rewritten.get(),
        write_delay: counters.write_delays.sum(),
        capacity_exceeded: counters.full.get(),
        checkpoints: counters.checkpoints.get(),
        bands_granted: counters.bands_granted.get(),
        bands_freed: counters.bands_freed.get(),
        bands: bands.len(),
        allocated_bytes: core.held_bytes(),
        live_bytes: map.map_or(0, |map| {
            bands.keys().map(|band| map.references(*band)).sum::<u64>() * BLOCK_BYTES as u64
        }),
        stored_bytes,
        logical_bytes,
        shared_bytes: super::sharing::shared_bytes(core),
        raw_bytes,
        queued: core.write.queued_host_parts(),
        stripes_in_flight: core.write.stripes_in_flight(),
        leased: lease::is_valid(core),
        map: map.map_or_else(MapStats::default, |map| map.stats()),
    }
}
