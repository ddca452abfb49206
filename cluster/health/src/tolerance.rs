//! How many racks, servers and drives may fail, with a volume's data intact and with the volume still served.

use std::collections::{BTreeMap, BTreeSet};

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use weft_message::{Message, message};
use weft_placement::{Domain, DomainLevel};
use weft_proto::band::Geometry;
use weft_proto::id::{DriveId, PoolId};
use weft_state::ClusterMap;
use weft_state::level::Feature;
use weft_state::map::{Drive, Node, NodeState, Pool, Presentation, Volume};
use weft_state::redundancy::Strength;
use weft_state::report::Reports;
use weft_state::rule::{Rule, Terms};

use super::check::{Code, Severity};
use super::findings::Findings;
use super::nodes::missing_tiebreaker;
use super::outage::nodes_down;
use super::rooms::Rooms;

/// The further failures that a volume tolerates, whichever racks, servers or drives they hit.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Tolerance {
    /// The remaining drives still hold all data.
    pub intact: Strength,
    /// Hosts also go on reading and writing.
    pub served: Strength,
}

impl Tolerance {
    /// Returns the failures that both tolerate.
    pub(super) fn least(self, other: Self) -> Self {
        Self {
            intact: self.intact.least(other.intact),
            served: self.served.least(other.served),
        }
    }
}

impl std::fmt::Display for Tolerance {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        if self.intact == self.served {
            return write!(f, "{}, with the data intact and served", self.intact);
        }
        write!(
            f,
            "{} with the data intact; {} with it served",
            self.intact, self.served
        )
    }
}

/// How many of some nodes, or else how many of their racks, may fail.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Spare {
    pub(super) servers: u8,
    pub(super) racks: u8,
}

impl Spare {
    /// Returns the failures that leave `needed` of `nodes`. A node without a rack is a rack of its own.
    pub(super) fn among<'a>(nodes: impl Iterator<Item = &'a Node>, needed: usize) -> Self {
        let mut by_rack: BTreeMap<_, usize> = BTreeMap::new();
        for node in nodes {
            *by_rack.entry(node.rack.as_deref().ok_or(node.id)).or_default() += 1;
        }
        let mut sizes = Vec::from_iter(by_rack.into_values());
        sizes.sort_unstable();
        let servers = sizes.iter().sum::<usize>().saturating_sub(needed);
        let left = sizes.iter().rev().scan(servers, |left, size| {
            *left = left.checked_sub(*size)?;
            Some(())
        });
        let [servers, racks] = [servers, left.count()].map(|count| u8::try_from(count).unwrap_or(u8::MAX));
        Self { servers, racks }
    }

    /// Returns those of `failures` that these nodes allow.
    pub(super) fn bound(self, failures: Strength) -> Strength {
        Strength {
            servers: failures.servers.min(self.servers),
            racks: failures.racks.min(self.racks),
            ..failures
        }
    }
}

fn can_own(node: &&Node) -> bool {
    node.state == NodeState::Up && !node.witness
}

/// What the cluster adds to the redundancy of each volume's stored bands.
pub(crate) struct Margins<'a> {
    map: &'a ClusterMap,
    /// Voters that may fail before the cluster has no leader, and so no failover.
    voters: Spare,
    /// Nodes that may fail before none could own a volume.
    owners: Spare,
    pub(super) rooms: Rooms<'a>,
    /// Drives that take no writes.
    refusing: BTreeSet<DriveId>,
    /// By the pool and the geometry of a tier, and the pool of its volume.
    new_bands: BTreeMap<(PoolId, Geometry, PoolId), Tolerance>,
}

impl<'a> Margins<'a> {
    pub(super) fn new(map: &'a ClusterMap, reports: &Reports, voters: Spare) -> Self {
        let refusing = reports.values().flat_map(|report| &report.drives.refusing);
        Self {
            map,
            voters,
            owners: Spare::among(map.nodes.values().filter(can_own), 1),
            rooms: Rooms::of(map, voters),
            refusing: refusing.copied().collect(),
            new_bands: BTreeMap::new(),
        }
    }

    /// Returns the tolerance of `volume`, whose stored bands survive `stored`.
    pub(super) fn tolerance(&mut self, volume: &Volume, stored: Strength) -> Option<Tolerance> {
        let map = self.map;
        map.pools.get(&volume.pool)?;
        let mut tolerance = Tolerance {
            intact: stored,
            served: stored,
        };
        for (pool, geometry) in map.present_and_next_tiers(volume) {
            let known = self.new_bands.entry((pool.id, geometry, volume.pool));
            let assess = || {
                let mut new = of_new_bands(map, pool, map.rule_for(volume, pool), geometry, &self.refusing);
                if map.can_bypass(volume, pool) {
                    new.served = new.intact;
                }
                new
            };
            tolerance = tolerance.least(*known.or_insert_with(assess));
        }
        let paths = match &volume.presentation {
            Presentation::All => self.owners,
            Presentation::Nodes(nodes) => {
                let nodes = nodes.iter().filter_map(|node| map.nodes.get(node));
                Spare::among(nodes.filter(can_own), 1)
            }
        };
        tolerance.served = self.voters.bound(paths.bound(tolerance.served));
        Some(tolerance)
    }

    /// Explains why a `volume` with all its shards would not survive the failure of one server, if that is so.
    pub(super) fn check(&self, volume: &Volume, tolerance: Tolerance, found: &mut Findings) {
        let map = self.map;
        let name = &volume.name;
        // A drive that refuses writes has a check of its own.
        if tolerance.intact.drives == 0 || tolerance.served.servers > 0 || !self.refusing.is_empty() {
            return;
        }
        let margin = |(pool, geometry): &(&Pool, Geometry)| {
            let known = self.new_bands.get(&(pool.id, *geometry, volume.pool));
            known.map(|tolerance| (tolerance.intact.servers.min(1), tolerance.served.servers))
        };
        let Some((pool, geometry)) = map.tiers(volume).min_by_key(margin) else {
            return;
        };
        let narrow = if pool.id == volume.pool {
            message!("`weft volume set {name} --ec`")
        } else {
            message!("`weft pool set {} --ec`", pool.name)
        };
        let servers = map.servers_up_to_three(pool);
        if tolerance.intact.servers == 0 {
            let (severity, action) = if servers == 1 {
                (
                    Severity::Note,
                    message!("keep backups, or join more servers; the data then spreads by itself"),
                )
            } else {
                let action = message!(
                    "bring back or join servers until {} have drives, or choose a narrower erasure code with \
                     {narrow}",
                    geometry.n().div_ceil(geometry.m.max(1))
                );
                (Severity::Warning, action)
            };
            let detail = format!("{geometry} survives {}", tolerance.intact);
            found.add(Code::NoServerToSpare, severity, name, &detail, &action);
            return;
        }
        let (detail, action) = if self.voters.servers == 0 {
            let has_one_voter = map
                .cluster
                .as_ref()
                .is_some_and(|cluster| cluster.settings.voters == 1);
            let first = if has_one_voter {
                message!("run `weft cluster set --voters 3`, and ")
            } else {
                message!("")
            };
            (
                "the cluster would have no leader",
                message!("{first}keep three voters running; a voter may be a witness (`weft node witness`)"),
            )
        } else {
            (
                "the other servers could not take writes",
                way_to_failover(map, volume, pool, geometry),
            )
        };
        let finding = found.add(Code::NoFailover, Severity::Note, name, detail, &action);
        finding.because(missing_tiebreaker(map).chain(nodes_down(map).take(1)));
    }
}

/// Says how `pool` can take the writes of `volume` while one of its servers is down.
fn way_to_failover(map: &ClusterMap, volume: &Volume, pool: &Pool, geometry: Geometry) -> Message {
    let name = &pool.name;
    let join = message!("bring back or join a server with drives of pool {name}");
    if !map.supports(Feature::Outages) {
        return message!("run `weft upgrade finish`, or {join}");
    }
    let needed = map.rule_for(volume, pool).last_terms(geometry).columns_min();
    let add = message!("{join}, or add drives until {needed} are left without any one server");
    if pool.parity_min(geometry.m) > 1 && pool.id == volume.pool {
        return message!("{add}, or run `weft pool set {name} --min-parity 1`");
    }
    add
}

/// Returns what the next band of a volume will survive, and the failures after which one can still be granted. Without
/// such a band an owner has no lease, so it cannot even read.
fn of_new_bands(
    map: &ClusterMap,
    pool: &Pool,
    rule: Rule,
    geometry: Geometry,
    refusing: &BTreeSet<DriveId>,
) -> Tolerance {
    let Terms {
        geometry: Geometry { m, .. },
        limit: granted,
    } = rule.terms(geometry);
    let intact = Strength::within(granted, m);

    let last = rule.last_terms(geometry);
    let limit = last.limit;
    let cap = if limit.level == DomainLevel::Drive {
        usize::MAX
    } else {
        limit.shards.into()
    };
    let mut domains: BTreeMap<Domain, BTreeMap<_, usize>> = BTreeMap::new();
    let takes_writes = |drive: &&Drive| map.in_service(drive) && !refusing.contains(&drive.id);
    for drive in map.installed_drives(pool).filter(takes_writes) {
        let servers = domains
            .entry(map.domain(drive, pool.limited_level()))
            .or_default();
        *servers.entry(map.home(drive)).or_default() += 1;
    }
    let by_server = domains
        .values()
        .map(|servers| Vec::from_iter(servers.values().copied()));
    let by_drive = domains.values().map(|servers| vec![1; servers.values().sum()]);
    let by_rack = domains.values().map(|servers| vec![servers.values().sum()]);
    let writable = Strength {
        racks: failures_leaving_a_band(by_rack, cap, m, last.columns_min()),
        servers: failures_leaving_a_band(by_server, cap, m, last.columns_min()),
        drives: failures_leaving_a_band(by_drive, cap, m, last.columns_min()),
    };
    Tolerance {
        intact,
        served: intact.least(writable),
    }
}

/// Returns how many units may fail, up to `m`, so that `needed` columns are left with at most `cap` in each domain. Each of
/// the `domains` lists the drives of its units.
fn failures_leaving_a_band(
    domains: impl Iterator<Item = Vec<usize>>,
    cap: usize,
    m: u8,
    needed: usize,
) -> u8 {
    // The fewest columns that the domains so far have left, by the number of failures.
    let mut fewest = vec![0; usize::from(m) + 1];
    for mut units in domains {
        units.sort_unstable();
        let left_after = |failed: usize| units.iter().rev().skip(failed).sum::<usize>().min(cap);
        let worst_split = |total: usize| {
            (0..=total)
                .map(|here| fewest[total - here] + left_after(here))
                .min()
        };
        fewest = (0..fewest.len()).filter_map(worst_split).collect();
    }
    fewest
        .iter()
        .skip(1)
        .take_while(|columns| **columns >= needed)
        .count() as u8
}
