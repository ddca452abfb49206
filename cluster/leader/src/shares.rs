//! The leader's decisions about which node serves each share.
//!
//! - A server that is down, or whose service has ended, is replaced at once.
//! - A server that is about to stop is asked to release its shares.
//! - A server that keeps failing passes the share on, until each node has tried.
//!
//! A share stays with its server while no other node can take it.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use weft_proto::id::{NodeId, VolumeId};
use weft_state::map::{NodeState, Volume};
use weft_state::report::{Reports, owner_report};
use weft_state::shares::{Share, ShareChange, ShareService};
use weft_state::{ClusterMap, Command};

/// How long a server may take to write its cache and unmount. Guessed. Clients repeat what a server loses after that.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(30);

/// How long a server may report a failure before the next node tries. Guessed: several restarts of the NFS server.
const FAILURE_TIMEOUT: Duration = Duration::from_secs(5);

/// What a server is waited for.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Wait {
    Release,
    Recovery,
}

/// The timers of one leadership.
#[derive(Debug, Default)]
pub(crate) struct Shares {
    /// Since when the server of each generation has been waited for.
    waits: BTreeMap<(VolumeId, u64, Wait), Duration>,
    /// The nodes that have failed at a share since it was last served.
    failed: BTreeMap<VolumeId, BTreeSet<NodeId>>,
}

/// What one decision knows.
struct Round<'a> {
    now: Duration,
    map: &'a ClusterMap,
    reports: &'a Reports,
    former_waits: BTreeMap<(VolumeId, u64, Wait), Duration>,
    /// The number of shares that each node serves, or is about to get.
    loads: BTreeMap<NodeId, usize>,
}

impl Shares {
    pub(super) fn decide(&mut self, now: Duration, map: &ClusterMap, reports: &Reports) -> Vec<Command> {
        let mut round = Round {
            now,
            map,
            reports,
            former_waits: std::mem::take(&mut self.waits),
            loads: BTreeMap::new(),
        };
        let shares = Vec::from_iter(map.shares());
        for node in shares
            .iter()
            .filter_map(|(_, share)| share.successor.or(share.server))
        {
            *round.loads.entry(node).or_default() += 1;
        }
        self.failed
            .retain(|id, _| map.volumes.get(id).is_some_and(Volume::needs_server));
        let mut commands = Vec::new();
        for (volume, share) in shares {
            let change = self.decide_one(&mut round, volume, share);
            if let Some(ShareChange::Assign { to: Some(node), .. } | ShareChange::Move { to: node, .. }) =
                change
            {
                *round.loads.entry(node).or_default() += 1;
            }
            commands.extend(change.map(|change| change.of(volume.id)));
        }
        commands
    }

    fn decide_one(&mut self, round: &mut Round<'_>, volume: &Volume, share: &Share) -> Option<ShareChange> {
        let generation = share.generation;
        let assign = |to| ShareChange::Assign { generation, to };
        let Some(server) = share.server else {
            return volume
                .needs_server()
                .then(|| round.choose(volume, share, |_| true))?
                .map(Some)
                .map(assign);
        };
        let is_up = round
            .map
            .nodes
            .get(&server)
            .is_some_and(|node| node.state == NodeState::Up);
        // A new leader has no reports yet.
        if is_up && !round.reports.contains_key(&server) {
            return None;
        }
        let service = round.service(server).filter(|_| is_up);
        let is_releasing = share.successor.is_some() || !volume.needs_server();
        let is_lost = service.is_none()
            || is_releasing
                && self.has_waited(round, (volume.id, generation, Wait::Release), RELEASE_TIMEOUT);
        if is_lost && !volume.needs_server() {
            return Some(assign(None));
        }
        if is_lost {
            return round
                .choose(volume, share, |node| node != server)
                .map(Some)
                .map(assign);
        }
        let service = service.filter(|_| !is_releasing)?;
        let report = service
            .shares
            .get(&volume.id)
            .filter(|report| report.generation == generation);
        if report.is_some_and(|report| report.is_serving) {
            self.failed.remove(&volume.id);
        }
        // No other node would do better while the volume itself is not served.
        let is_failing = report.is_some_and(|report| !report.is_serving && report.problem.is_some())
            && owner_report(volume, round.reports).is_some_and(|(_, owner)| owner.leased);
        if is_failing && self.has_waited(round, (volume.id, generation, Wait::Recovery), FAILURE_TIMEOUT) {
            let failed = self.failed.entry(volume.id).or_default();
            failed.insert(server);
            if let Some(next) = round.choose(volume, share, |node| !failed.contains(&node)) {
                return Some(assign(Some(next)));
            }
        }
        let cannot_stay = round
            .map
            .share_obstacle(share, server, Some(&service.offer))
            .is_some();
        let should_leave = round.map.is_leaving_shares(server) && !round.map.is_too_full_to_mount(volume);
        if !cannot_stay && !should_leave {
            return None;
        }
        let is_better = |node| node != server && (cannot_stay || !round.map.is_leaving_shares(node));
        let to = round.choose(volume, share, is_better)?;
        Some(ShareChange::Move { generation, to })
    }

    fn has_waited(&mut self, round: &Round<'_>, key: (VolumeId, u64, Wait), timeout: Duration) -> bool {
        let since = round.former_waits.get(&key).copied().unwrap_or(round.now);
        self.waits.insert(key, since);
        round.now >= since + timeout
    }
}

impl<'a> Round<'a> {
    fn service(&self, node: NodeId) -> Option<&'a ShareService> {
        self.reports.get(&node)?.agent.share_service.as_ref()
    }

    /// Returns the best of the nodes that can serve the share and are `eligible`.
    fn choose(&self, volume: &Volume, share: &Share, eligible: impl Fn(NodeId) -> bool) -> Option<NodeId> {
        let can_serve = |node: &NodeId| {
            let offer = self.service(*node).map(|service| &service.offer);
            offer.is_some() && eligible(*node) && self.map.share_obstacle(share, *node, offer).is_none()
        };
        self.reports.keys().copied().filter(can_serve).min_by_key(|id| {
            let node = &self.map.nodes[id];
            // A client that is the server too loses its locks when it fails, and competes with the server for memory.
            let own = node
                .share_address()
                .map(|address| std::net::IpAddr::from(address).into());
            let is_client = own.is_some_and(|own| share.clients.contains_key(&own));
            (
                share.successor != Some(*id),
                self.map.is_leaving_shares(*id),
                node.fitness.is_flapping(),
                volume.avoids(node),
                is_client,
                self.loads.get(id).copied().unwrap_or(0),
                volume.phase.owner().is_none_or(|owner| owner.node != *id),
                *id,
            )
        })
    }
}
