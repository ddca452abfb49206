//! The metrics of this crate: the list, and the counters that engines record through.
//!
//! Sums over all engines of a process: no volume is a label, because their number is not bounded.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::time::Duration;

use metrics::{Counter, Gauge, Histogram, counter, gauge, histogram};

weft_proto::metrics! {
    USER_BYTES = "weft_volume_user_bytes_total", Counter, "bytes", [],
        "Bytes of acknowledged host writes to volumes that this agent owns.";
    USER_READ_BYTES = "weft_volume_user_read_bytes_total", Counter, "bytes", [],
        "Bytes that hosts read from volumes that this agent owns.";
    DRIVE_BYTES = "weft_volume_drive_bytes_total", Counter, "bytes", ["kind"],
        "Bytes that volume engines sent to drives, by kind: user (first write of host data), copy \
         (compaction, repair and re-appends), parity, header (shard headers) or map (page map).";
    DRIVE_READS = "weft_volume_drive_reads_total", Counter, "commands", [],
        "Reads that volume engines sent to drives. A read of several extents counts once.";
    MAP_READS = "weft_volume_map_reads_total", Counter, "blocks", [],
        "Blocks of page maps that were read one at a time, mostly because a host's read missed the cache.";
    STRIPES = "weft_volume_stripes_total", Counter, "stripes", ["w", "d"],
        "Stripes sent to drives, by width w (data shards) and depth d (payload blocks per shard).";
    ABANDONED = "weft_volume_stripes_abandoned_total", Counter, "stripes", [],
        "Stripes that were abandoned because a shard write failed or stalled. Their blocks are re-appended \
         on other columns.";
    SUSPECTED = "weft_volume_drives_suspected_total", Counter, "events", [],
        "Times that a volume engine marked a drive suspect and excluded it from new stripes, because the \
         drive failed or stalled a command.";
    SUSPECT_DRIVES = "weft_volume_suspect_drives", Gauge, "drives", [],
        "Suspect drives that are currently excluded from new stripes. A drive counts once for each volume \
         that excludes it.";
    MISMATCHES = "weft_volume_checksum_mismatches_total", Counter, "blocks", [],
        "Blocks read from a drive that did not match their checksum, confirmed by a second read.";
    REPAIRED = "weft_volume_repaired_blocks_total", Counter, "blocks", [],
        "Blocks that were rewritten after a read had met a checksum mismatch or a medium error.";
    pub(crate) REPAIRS_DEFERRED = "weft_volume_deferred_repairs_total", Counter, "blocks", [],
        "Checksum mismatches whose repair was left to a later read, merge or scrub, because the volume was opening or \
         closing, or the block's part of the page map was still being written.";
    RECONSTRUCTED = "weft_volume_reconstructed_blocks_total", Counter, "blocks", [],
        "Blocks that were reconstructed from the other shards of their stripe.";
    REBUILT = "weft_volume_rebuilt_bytes_total", Counter, "bytes", [],
        "Bytes of chunks that were rebuilt and installed in their bands.";
    SCRUBBED = "weft_volume_scrubbed_bytes_total", Counter, "bytes", [],
        "Bytes of shards that scrub found valid, headers and parity included.";
    SCRUB_DAMAGE = "weft_volume_scrub_damaged_shards_total", Counter, "shards", ["outcome"],
        "Damaged shards that scrub found, by outcome: repaired or unrepaired.";
    COMPACTED = "weft_volume_compacted_blocks_total", Counter, "blocks", [],
        "Live blocks that compaction relocated.";
    REWRITTEN = "weft_volume_defragmented_blocks_total", Counter, "blocks", [],
        "Blocks that were rewritten in order, because hosts scanned them repeatedly. They count as compacted too.";
    TIER_BYTES = "weft_volume_tier_bytes_total", Counter, "bytes", ["tier"],
        "Bytes that volumes with a fast tier sent to drives, by tier: fast or capacity. Parity, headers, page maps and \
         compaction count, and rebuilds do not.";
    TIER_HOST_BYTES = "weft_volume_tier_host_bytes_total", Counter, "bytes", ["tier"],
        "Bytes of host writes to volumes with a fast tier, by the tier that took them: fast, or capacity for large writes \
         and while the fast tier has no room.";
    DESTAGED = "weft_volume_destaged_blocks_total", Counter, "blocks", [],
        "Blocks that were moved into the capacity tier from a fast tier, or from another pool. They count as compacted too.";
    READ_CACHE = "weft_volume_read_cache_total", Counter, "reads", ["outcome"],
        "Host reads of rotating drives on a node with a read cache, by outcome: hit, miss, or failed if the cache drive gave \
         an error or wrong bytes. The misses of sequential reads do not count.";
    WRITE_DELAY = "weft_volume_write_delay_seconds", Histogram, "seconds", [],
        "Times for which host writes were held back, so that compaction or destaging keeps up in a pool that is low on space.";
    BACKGROUND_COMMANDS = "weft_background_commands_total", Counter, "commands", ["class", "priority"],
        "Drive commands and stripes of background work, by class (healing, transfer, destaging, compaction, dedup or scrub) and by \
         priority: yielding, or urgent if data has no failure to spare, space is short, or the volume is moving.";
    BACKGROUND_WAIT = "weft_background_wait_seconds", Histogram, "seconds", ["class"],
        "Times for which the commands of background work waited beside hosts.";
    CAPACITY_EXCEEDED = "weft_volume_capacity_exceeded_blocks_total", Counter, "blocks", [],
        "Blocks of host writes that were rejected with Capacity Exceeded, because the pool was full and \
         compaction could not free space.";
    CHECKPOINTS = "weft_volume_checkpoints_total", Counter, "checkpoints", [],
        "Checkpoints completed. Each one publishes a new page-map root to the metadata service.";
    BANDS_GRANTED = "weft_volume_bands_granted_total", Counter, "bands", [],
        "Bands that the metadata service granted to this agent's volume engines.";
    BANDS_FREED = "weft_volume_bands_freed_total", Counter, "bands", [],
        "Bands that this agent's volume engines freed.";
    RECOVERED = "weft_volume_recovered_stripes_total", Counter, "stripes", ["outcome"],
        "Stripes found by takeover recovery, by outcome: applied (at or below the closed-stripe watermark, \
         kept in place), reappended (above it and decodable) or dropped (above it, incomplete and never \
         acknowledged).";
    SECONDS = "weft_volume_command_seconds", Histogram, "seconds", ["op"],
        "Latency of host commands in the volume engine, from arrival to completion.";
}

/// One engine's count of something, recorded as a metric too.
pub(crate) struct Tally {
    value: Cell<u64>,
    metric: Counter,
}

impl Tally {
    fn new(metric: Counter) -> Self {
        Self {
            value: Cell::new(0),
            metric,
        }
    }

    pub(crate) fn add(&self, count: u64) {
        self.value.set(self.value.get() + count);
        self.metric.increment(count);
    }

    pub(crate) fn get(&self) -> u64 {
        self.value.get()
    }
}

/// One engine's host commands of one kind, recorded as a metric too.
pub(crate) struct Latencies {
    count: Cell<u64>,
    nanos: Cell<u128>,
    metric: Histogram,
}

impl Latencies {
    pub(crate) fn record(&self, latency: Duration) {
        self.count.set(self.count.get() + 1);
        self.nanos.set(self.nanos.get() + latency.as_nanos());
        self.metric.record(latency.as_secs_f64());
    }

    pub(crate) fn count(&self) -> u64 {
        self.count.get()
    }

    pub(crate) fn sum(&self) -> Duration {
        Duration::from_micros((self.nanos.get() / 1000) as u64)
    }
}

/// What a scheduler counts of one class of work.
pub(crate) struct BackgroundCounters {
    /// Those that yield, and those that are urgent.
    pub(crate) commands: [Counter; 2],
    pub(crate) waits: Histogram,
}

impl BackgroundCounters {
    pub(crate) fn new(class: &'static str) -> Self {
        let commands = |priority| counter!(BACKGROUND_COMMANDS, "class" => class, "priority" => priority);
        Self {
            commands: ["yielding", "urgent"].map(commands),
            waits: histogram!(BACKGROUND_WAIT, "class" => class),
        }
    }
}

/// What bytes sent to a drive are.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum SentBytes {
    User,
    Copy,
    Parity,
    Header,
    Map,
}

/// What one engine counts.
pub(crate) struct Counters {
    pub(crate) user_bytes: Tally,
    pub(crate) user_read_bytes: Tally,
    drive_bytes: [Tally; 5],
    pub(crate) drive_reads: Tally,
    pub(crate) map_reads: Tally,
    stripes: RefCell<BTreeMap<(u8, u32), Tally>>,
    pub(crate) abandoned: Tally,
    pub(crate) suspected: Tally,
    pub(crate) suspects: Gauge,
    pub(crate) mismatches: Tally,
    pub(crate) repaired: Tally,
    pub(crate) repairs_deferred: Tally,
    pub(crate) reconstructed: Tally,
    pub(crate) rebuilt: Tally,
    pub(crate) scrubbed: Tally,
    pub(crate) scrub_repaired: Tally,
    pub(crate) scrub_unrepaired: Tally,
    pub(crate) compacted: Tally,
    pub(crate) rewritten: Tally,
    pub(crate) destaged: Tally,
    pub(crate) cache_hits: Tally,
    pub(crate) cache_misses: Tally,
    pub(crate) cache_failures: Tally,
    /// By [`Tier`](weft_proto::band::Tier).
    pub(crate) tier_bytes: [Tally; 2],
    pub(crate) tier_host_bytes: [Tally; 2],
    pub(crate) write_delays: Latencies,
    pub(crate) full: Tally,
    pub(crate) checkpoints: Tally,
    pub(crate) bands_granted: Tally,
    pub(crate) bands_freed: Tally,
    pub(crate) applied: Tally,
    pub(crate) reappended: Tally,
    pub(crate) dropped: Tally,
    pub(crate) reads: Latencies,
    pub(crate) writes: Latencies,
    pub(crate) zeroes: Latencies,
}

impl Default for Counters {
    fn default() -> Self {
        let tally = |name| Tally::new(counter!(name));
        let bytes = |kind| Tally::new(counter!(DRIVE_BYTES, "kind" => kind));
        let by_tier = |name| ["capacity", "fast"].map(|tier| Tally::new(counter!(name, "tier" => tier)));
        let cached = |outcome| Tally::new(counter!(READ_CACHE, "outcome" => outcome));
        let recovered = |outcome| Tally::new(counter!(RECOVERED, "outcome" => outcome));
        let latencies = |metric| Latencies {
            count: Cell::new(0),
            nanos: Cell::new(0),
            metric,
        };
        let seconds = |op| latencies(histogram!(SECONDS, "op" => op));
        Self {
            user_bytes: tally(USER_BYTES),
            user_read_bytes: tally(USER_READ_BYTES),
            drive_bytes: [
                bytes("user"),
                bytes("copy"),
                bytes("parity"),
                bytes("header"),
                bytes("map"),
            ],
            drive_reads: tally(DRIVE_READS),
            map_reads: tally(MAP_READS),
            stripes: RefCell::default(),
            abandoned: tally(ABANDONED),
            suspected: tally(SUSPECTED),
            suspects: gauge!(SUSPECT_DRIVES),
            mismatches: tally(MISMATCHES),
            repaired: tally(REPAIRED),
            repairs_deferred: tally(REPAIRS_DEFERRED),
            reconstructed: tally(RECONSTRUCTED),
            rebuilt: tally(REBUILT),
            scrubbed: tally(SCRUBBED),
            scrub_repaired: Tally::new(counter!(SCRUB_DAMAGE, "outcome" => "repaired")),
            scrub_unrepaired: Tally::new(counter!(SCRUB_DAMAGE, "outcome" => "unrepaired")),
            compacted: tally(COMPACTED),
            rewritten: tally(REWRITTEN),
            destaged: tally(DESTAGED),
            cache_hits: cached("hit"),
            cache_misses: cached("miss"),
            cache_failures: cached("failed"),
            tier_bytes: by_tier(TIER_BYTES),
            tier_host_bytes: by_tier(TIER_HOST_BYTES),
            write_delays: latencies(histogram!(WRITE_DELAY)),
            full: tally(CAPACITY_EXCEEDED),
            checkpoints: tally(CHECKPOINTS),
            bands_granted: tally(BANDS_GRANTED),
            bands_freed: tally(BANDS_FREED),
            applied: recovered("applied"),
            reappended: recovered("reappended"),
            dropped: recovered("dropped"),
            reads: seconds("read"),
            writes: seconds("write"),
            zeroes: seconds("zero"),
        }
    }
}

impl Counters {
    fn tally(&self, kind: SentBytes) -> &Tally {
        let [user, copy, parity, header, map] = &self.drive_bytes;
        match kind {
            SentBytes::User => user,
            SentBytes::Copy => copy,
            SentBytes::Parity => parity,
            SentBytes::Header => header,
            SentBytes::Map => map,
        }
    }

    /// `bytes` of `kind` were sent to a drive.
    pub(crate) fn sent(&self, kind: SentBytes, bytes: u64) {
        if bytes > 0 {
            self.tally(kind).add(bytes);
        }
    }

    /// Bytes of `kind` sent so far.
    pub(crate) fn bytes(&self, kind: SentBytes) -> u64 {
        self.tally(kind).get()
    }

    /// A stripe was sent.
    pub(crate) fn stripe_sent(&self, w: u8, d: u32) {
        self.stripes
            .borrow_mut()
            .entry((w, d))
            .or_insert_with(|| Tally::new(counter!(STRIPES, "w" => w.to_string(), "d" => d.to_string())))
            .add(1);
    }

    /// Stripes sent so far, by w and d.
    pub(crate) fn stripes(&self) -> BTreeMap<(u8, u32), u64> {
        self.stripes
            .borrow()
            .iter()
            .map(|(shape, tally)| (*shape, tally.get()))
            .collect()
    }
}
