//! The data plane's part of the agent's report: host I/O, the usage of volumes, and the volumes that nobody serves.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::rc::Rc;
use std::sync::Arc;
use std::time::{Duration, Instant};

use weft_proto::id::{DriveId, Epoch, IncarnationId, NodeId, VolumeId};
use weft_state::ClusterMap;
use weft_state::map::Phase;
use weft_state::redundancy::MissingDrives;
use weft_state::report::{AgentReport, FAILOVER_MAX, IoRates, VolumeReport};
use weft_volume::engine::{Engine, HostIo};

use super::cache_drive::CacheDrive;
use super::shard::Shard;
use super::shards::DataThreads;
use crate::cluster_keys::ClusterKeys;
use crate::drives::set::DriveSet;

/// Rates are means over this many report intervals.
const RATE_INTERVALS: usize = 5;

/// Measuring a volume's usage visits all its bands, so it is repeated after this long for each band. That keeps it
/// below a thousandth of the data thread's time.
const USAGE_INTERVAL_PER_BAND: Duration = Duration::from_millis(1);

/// An engine that has lost its lease with a server gets a band on other drives in less time than this. Until then it is
/// no more unavailable than a volume that fails over.
const LEASE_SEARCH: Duration = Duration::from_millis(1500);

/// What the data plane knew at one moment.
pub(crate) struct Sample {
    pub(crate) node: NodeId,
    pub(crate) map: Arc<ClusterMap>,
    pub(crate) report: AgentReport,
    /// The counters of the volumes in `report`.
    pub(crate) host_io: BTreeMap<VolumeId, HostIo>,
}

/// The history that the rates of one shard's volumes are computed from.
#[derive(Default)]
pub(super) struct VolumeSampler(BTreeMap<VolumeId, VolumeHistory>);

/// What the data plane remembers of its previous sample.
#[derive(Default)]
struct PreviousSample {
    unserved_since: BTreeMap<VolumeId, Instant>,
    /// The drives that were missing at the previous sample.
    missing: BTreeSet<DriveId>,
    facts: MapFacts,
}

/// What a report needs to know of all volumes. It is worked out once for each map.
#[derive(Default)]
struct MapFacts {
    map: Arc<ClusterMap>,
    /// The cluster keys that this agent should have.
    keys: Vec<String>,
    /// The volumes that no live incarnation serves.
    unserved: Vec<VolumeId>,
    /// The volumes that this incarnation should serve.
    own: Vec<VolumeId>,
}

#[derive(Default)]
struct VolumeHistory {
    epoch: Option<Epoch>,
    /// Oldest first.
    counters: VecDeque<Counters>,
    without_lease_since: Option<Instant>,
    usage_due: Option<Instant>,
    /// The usage was measured while the volume was idle, and the volume has been idle since.
    is_usage_final: bool,
    stored_bytes: u64,
    logical_bytes: u64,
    live_bytes: u64,
    allocated_bytes: u64,
}

#[derive(Clone, Copy)]
struct Counters {
    at: Instant,
    io: HostIo,
    healed_bytes: u64,
}

impl Shard {
    /// Returns the report on this shard's volumes and hosts, and the counters of the volumes in it.
    fn sample(&self) -> (AgentReport, BTreeMap<VolumeId, HostIo>) {
        let now = Instant::now();
        let sampler = &mut *self.sampler.borrow_mut();
        let mut report = self.ownership.report();
        let mut host_io = Vec::with_capacity(report.volumes.len());
        report.volumes.retain(|id, volume| {
            let Some((engine, has_lease)) = self.presenter.engine(*id) else {
                return false;
            };
            volume.is_locked = engine.is_locked();
            volume.filter_error = self.presenter.filters(*id).and_then(|filters| filters.retry());
            volume.delayed_commands = self.presenter.delayed_commands(*id);
            let history = sampler.0.entry(*id).or_default();
            if history.epoch != volume.epoch {
                *history = VolumeHistory {
                    epoch: volume.epoch,
                    ..VolumeHistory::default()
                };
            }
            // Not the engine's own lease, which lapses for a moment whenever it seals a band.
            volume.leased = history.counts_as_leased(now, has_lease);
            let io = self.presenter.with_waits(*id, engine.host_io());
            history.update_rates(now, io, volume);
            history.update_usage(now, &engine, self.ownership.is_idle(*id), volume);
            let is_store = || {
                self.followed
                    .borrow()
                    .volumes
                    .get(id)
                    .is_some_and(|found| found.is_store())
            };
            if volume.io != IoRates::default() && is_store() {
                // Hosts' reads of shared blocks count at their own volumes.
                volume.io = Default::default();
            }
            host_io.push((*id, io));
            true
        });
        if sampler.0.len() > report.volumes.len() {
            sampler.0.retain(|id, _| report.volumes.contains_key(id));
        }
        self.presenter.report_hosts(&mut report);
        (report, BTreeMap::from_iter(host_io))
    }
}

/// Samples all threads and drives.
pub(super) struct Sampler {
    node: NodeId,
    threads: DataThreads,
    drives: Rc<DriveSet>,
    cluster_keys: Arc<ClusterKeys>,
    cache_drive: Option<CacheDrive>,
    previous: RefCell<PreviousSample>,
}

impl Sampler {
    pub(super) fn new(
        node: NodeId,
        threads: DataThreads,
        drives: Rc<DriveSet>,
        cluster_keys: Arc<ClusterKeys>,
        cache_drive: Option<CacheDrive>,
    ) -> Self {
        Self {
            node,
            threads,
            drives,
            cluster_keys,
            cache_drive,
            previous: RefCell::default(),
        }
    }

    pub(super) fn cache_drive(&self) -> Option<&CacheDrive> {
        self.cache_drive.as_ref()
    }

    pub(super) async fn sample(&self) -> Sample {
        let others = self.threads.all.ask_others(Shard::sample).await;
        let (mut report, mut host_io) = self.threads.first.sample();
        for (other, mut counters) in others {
            report.merge(other);
            host_io.append(&mut counters);
        }
        let map = self.threads.applied_map();
        let previous = &mut *self.previous.borrow_mut();
        if !Arc::ptr_eq(&previous.facts.map, &map) {
            previous.facts = MapFacts::of(&map, report.incarnation);
        }
        for id in previous.facts.keys.iter().map(String::as_str) {
            if self.cluster_keys.get(id).is_none() {
                report.missing_keys.insert(id.to_owned());
            } else if self.cluster_keys.is_unstored(id) {
                report.unstored_keys.insert(id.to_owned());
            }
        }
        self.drives.report(&mut report);
        report
            .drives
            .left_out
            .extend(self.cache_drive.as_ref().and_then(CacheDrive::left_out));
        report.unserved = previous.unserved(Instant::now(), &report);
        // The volumes may have been assessed just before the latest map arrived.
        let missing = MissingDrives::of(&map).missing;
        report.missing_drives = &missing & &previous.missing;
        previous.missing = missing;
        Sample {
            node: self.node,
            map,
            report,
            host_io,
        }
    }
}

impl MapFacts {
    fn of(map: &Arc<ClusterMap>, incarnation: IncarnationId) -> Self {
        let needed = map.needed_keys();
        let current = map.cluster_key.as_deref().filter(|_| !needed.is_empty());
        let mut facts = Self {
            map: Arc::clone(map),
            keys: needed.into_keys().chain(current).map(str::to_owned).collect(),
            ..Self::default()
        };
        for volume in map.volumes.values().filter(|_| map.shutdown.is_none()) {
            match volume.phase {
                Phase::Serving { owner } if owner.incarnation == incarnation => facts.own.push(volume.id),
                Phase::Serving { owner } if map.is_live(owner.incarnation) => {}
                Phase::Deleting { .. } => {}
                Phase::Serving { .. } | Phase::Unowned | Phase::Recovering { .. } => {
                    facts.unserved.push(volume.id)
                }
            }
        }
        facts
    }
}

impl PreviousSample {
    /// Returns the volumes that have not been served at any sample for [`FAILOVER_MAX`].
    fn unserved(&mut self, now: Instant, report: &AgentReport) -> BTreeSet<VolumeId> {
        let own = self.facts.own.iter();
        let unserved = own
            .filter(|id| !report.volumes.contains_key(id))
            .chain(&self.facts.unserved);
        self.unserved_since = unserved
            .map(|id| (*id, self.unserved_since.get(id).copied().unwrap_or(now)))
            .collect();
        let overdue = self
            .unserved_since
            .iter()
            .filter(|(_, since)| now - **since >= FAILOVER_MAX);
        overdue.map(|(volume, _)| *volume).collect()
    }
}

impl VolumeHistory {
    fn counts_as_leased(&mut self, now: Instant, has_lease: bool) -> bool {
        self.without_lease_since = (!has_lease).then(|| self.without_lease_since.unwrap_or(now));
        self.without_lease_since
            .is_none_or(|since| now - since < LEASE_SEARCH)
    }

    fn update_rates(&mut self, at: Instant, io: HostIo, report: &mut VolumeReport) {
        let healed_bytes = report.healing.done_bytes;
        if self.counters.len() > RATE_INTERVALS {
            self.counters.pop_front();
        }
        self.counters.push_back(Counters { at, io, healed_bytes });
        let first = self.counters[0];
        let seconds = (at - first.at).as_secs_f64().max(f64::MIN_POSITIVE);
        // Rounded up, so that a volume with any I/O does not look idle.
        let rate = |now: u64, before: u64| (now.saturating_sub(before) as f64 / seconds).ceil() as u64;
        let mean = |time: Duration, commands: u64| time.as_micros() as u64 / commands.max(1);
        report.io = IoRates {
            reads_per_second: rate(io.reads, first.io.reads),
            writes_per_second: rate(io.writes, first.io.writes),
            read_bytes_per_second: rate(io.read_bytes, first.io.read_bytes),
            write_bytes_per_second: rate(io.write_bytes, first.io.write_bytes),
            read_latency_micros: mean(io.read_time - first.io.read_time, io.reads - first.io.reads),
            write_latency_micros: mean(io.write_time - first.io.write_time, io.writes - first.io.writes),
        };
        report.healing_bytes_per_second = rate(healed_bytes, first.healed_bytes);
        report.out_of_space = io.refused_blocks > first.io.refused_blocks;
    }

    fn update_usage(&mut self, now: Instant, engine: &Engine, is_idle: bool, report: &mut VolumeReport) {
        self.is_usage_final &= is_idle;
        if !self.is_usage_final && self.usage_due.is_none_or(|due| due <= now) {
            self.is_usage_final = is_idle;
            let stats = engine.stats();
            (self.stored_bytes, self.allocated_bytes) = (stats.stored_bytes, stats.allocated_bytes);
            self.logical_bytes = stats.logical_bytes;
            self.live_bytes = stats.raw_bytes;
            self.usage_due = Some(now + USAGE_INTERVAL_PER_BAND * stats.bands as u32);
        }
        (report.stored_bytes, report.allocated_bytes) = (self.stored_bytes, self.allocated_bytes);
        report.logical_bytes = self.logical_bytes;
        report.live_bytes = self.live_bytes;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_short_search_for_a_lease_is_not_reported() {
        let start = Instant::now();
        let mut history = VolumeHistory::default();
        let samples = (0..).zip([false, true, false, false, false, true]);
        let reported = samples.map(|(second, has_lease)| {
            history.counts_as_leased(start + Duration::from_secs(second), has_lease)
        });
        assert_eq!(Vec::from_iter(reported), [true, true, true, true, false, true]);
    }

    #[test]
    fn rates_are_means_over_the_last_intervals() {
        let (start, mut history, mut report) =
            (Instant::now(), VolumeHistory::default(), VolumeReport::default());
        let mut sample = |second: u64, reads: u64, refused_blocks| {
            let io = HostIo {
                reads,
                read_bytes: reads * 4096,
                read_time: Duration::from_micros(reads * 250),
                refused_blocks,
                ..HostIo::default()
            };
            history.update_rates(start + Duration::from_secs(second), io, &mut report);
            (report.io, report.out_of_space)
        };
        assert_eq!(sample(0, 70, 0), (IoRates::default(), false));
        let busy = IoRates {
            reads_per_second: 100,
            read_bytes_per_second: 409_600,
            read_latency_micros: 250,
            ..IoRates::default()
        };
        assert_eq!(sample(1, 170, 1), (busy, true));
        for second in 2..=5 {
            assert_eq!(sample(second, 170, 1).0.reads_per_second, 100u64.div_ceil(second));
        }
        assert_eq!(sample(6, 170, 1), (IoRates::default(), false));
    }
}
