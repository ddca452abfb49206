//! Derives events from the difference between two maps, so that a repeated or refused command causes none.

use std::collections::BTreeMap;
use std::fmt::Display;

use weft_proto::id::{NodeId, PoolId};

use super::Draft;
use super::salvage::change;
use super::services::{backup_changes, selection_changes};
use crate::ClusterMap;
use crate::classes::format_classes;
use crate::command::history::{Actor, Cause, MoveCause, Stamp};
use crate::map::schedules::format_interval;
use crate::map::scrub::ScrubPass;
use crate::map::{
    Drive, DriveCondition, DriveHome, DriveState, Node, NodeState, Origin, Phase, Pool, Presentation, Volume,
};
use crate::model::Operation;
use crate::model::record::Services;
use crate::replay::OldFeature;
use crate::state::history::Head;
use crate::state::journal::Journal;

/// Returns the events of one command. Nodes come first, so that a failure precedes the takeovers that it causes.
pub(super) fn between(
    before: &ClusterMap,
    journal: &Journal,
    after: &ClusterMap,
    stamp: &Stamp,
    head: &mut Head,
) -> Vec<Draft> {
    let mut changes = Changes {
        before,
        journal,
        after,
        stamp,
        drafts: Vec::new(),
    };
    changes.cluster();
    for (old, new) in differing(&before.nodes, &after.nodes) {
        changes.node(old, new);
    }
    for (old, new) in noted(&journal.drives, &after.drives) {
        changes.drive(old, new);
    }
    for (old, new) in differing(&before.pools, &after.pools) {
        changes.pool(old, new);
    }
    for (old, new) in noted(&journal.volumes, &after.volumes) {
        changes.volume(old, new, head);
    }
    changes.drafts
}

/// Returns the entries that were changed, removed or added.
fn differing<'a, K: Ord, V: PartialEq>(
    before: &'a BTreeMap<K, V>,
    after: &'a BTreeMap<K, V>,
) -> impl Iterator<Item = (Option<&'a V>, Option<&'a V>)> {
    let known = before.iter().map(|(id, old)| (Some(old), after.get(id)));
    let added = after.iter().filter(|(id, _)| !before.contains_key(id));
    known
        .filter(|(old, new)| old != new)
        .chain(added.map(|(_, new)| (None, Some(new))))
}

/// Does what [`differing`] does, in the same order, for the entries of a journal.
fn noted<'a, K: Ord, V: PartialEq>(
    journal: &'a BTreeMap<K, Option<V>>,
    after: &'a BTreeMap<K, V>,
) -> impl Iterator<Item = (Option<&'a V>, Option<&'a V>)> {
    let pairs = journal.iter().map(|(id, old)| (old.as_ref(), after.get(id)));
    let known = pairs.clone().filter(|(old, _)| old.is_some());
    known
        .chain(pairs.filter(|(old, _)| old.is_none()))
        .filter(|(old, new)| old != new)
}

struct Changes<'a> {
    /// Without drives and volumes.
    before: &'a ClusterMap,
    journal: &'a Journal,
    after: &'a ClusterMap,
    stamp: &'a Stamp,
    drafts: Vec<Draft>,
}

/// Adds the events of one subject.
struct Subject<'a> {
    noun: &'static str,
    name: &'a str,
    drafts: &'a mut Vec<Draft>,
}

impl Subject<'_> {
    fn add(&mut self, kind: &'static str, predicate: impl AsRef<str>) {
        self.drafts
            .push(Draft::new(kind, self.noun, self.name, predicate.as_ref()));
    }

    fn add_caused(&mut self, kind: &'static str, cause: &'static str, actor: Option<Actor>, predicate: &str) {
        self.drafts.push(Draft {
            cause: Some(cause),
            actor,
            ..Draft::new(kind, self.noun, self.name, predicate)
        });
    }

    fn compare<T: PartialEq + Display>(&mut self, kind: &'static str, field: &str, old: T, new: T) {
        if old != new {
            self.add(kind, format!("changed {field} from {old} to {new}"));
        }
    }
}

impl Changes<'_> {
    fn subject<'a>(&'a mut self, noun: &'static str, name: &'a str) -> Subject<'a> {
        let drafts = &mut self.drafts;
        Subject { noun, name, drafts }
    }

    fn cluster(&mut self) {
        let (before, after) = (self.before, self.after);
        let had_no_drives = after
            .drives
            .keys()
            .all(|id| self.journal.drives.get(id) == Some(&None));
        let (Some(old), Some(new)) = (&before.cluster, &after.cluster) else {
            return;
        };
        let mut cluster = self.subject("cluster", &new.name);
        if let (None, Some(outdated)) = (&before.outdated, &after.outdated) {
            cluster.add(
                "metadata_outdated",
                format!("has metadata that is older than drive {}", outdated.drive),
            );
        }
        if new.generation > 0 && had_no_drives && !after.drives.is_empty() {
            cluster.add(
                "cluster_recovered",
                format!("was recovered from its drives as generation {}", new.generation),
            );
        }
        macro_rules! compare {
            ($kind:literal, $old:expr, $new:expr, $($field:ident),+) => {
                $(cluster.compare($kind, stringify!($field), $old.$field, $new.$field);)+
            };
        }
        compare!(
            "settings_changed",
            old.settings,
            new.settings,
            voters,
            volume_bytes_max,
            window_rows
        );
        compare!(
            "policy_changed",
            before.policy,
            after.policy,
            rebuild_delay_seconds,
            critical_rebuild_delay_seconds,
            rebuild_min_mib_per_second,
            rebuild_max_mib_per_second,
            scrub_period_seconds,
            drive_error_budget,
            rebalance_data,
            rebalance_owners,
            node_timeout_seconds,
            deallocate_mib_per_second,
            stall_timeout_seconds
        );
        if let Some(id) = after
            .cluster_key
            .as_ref()
            .filter(|_| before.cluster_key != after.cluster_key)
        {
            cluster.add(
                "cluster_key_changed",
                format!("wraps the keys of its volumes with key {id}"),
            );
        }
        match (before.requires_host_secrets, after.requires_host_secrets) {
            (false, true) => cluster.add("settings_changed", "requires a secret of every host"),
            (true, false) => cluster.add("settings_changed", "no longer requires a secret of every host"),
            _ => {}
        }
        for (name, adapter) in &after.adapters {
            if before.adapters.get(name) != Some(adapter) {
                cluster.add(
                    "adapter_added",
                    format!("manages adapter {name} at {}", adapter.address),
                );
            }
        }
        for name in before
            .adapters
            .keys()
            .filter(|name| !after.adapters.contains_key(*name))
        {
            cluster.add("adapter_removed", format!("no longer manages adapter {name}"));
        }
        for (kind, predicate) in selection_changes(before, after) {
            cluster.add(kind, predicate);
        }
        match (before.reserved_stop(), after.reserved_stop()) {
            (None, Some(new)) => cluster.add(
                "stop_reserved",
                format!("waits for a stop: {}", after.describe_stop(new)),
            ),
            (Some(_), None) => cluster.add("stop_released", "no longer has a reserved stop"),
            _ => {}
        }
        match (&before.shutdown, &after.shutdown) {
            (None, Some(_)) => cluster.add("cluster_shut_down", "is shut down"),
            (Some(_), None) => cluster.add("cluster_resumed", "serves its volumes again"),
            _ => {}
        }
        if before.constants != after.constants {
            cluster.add("settings_changed", "changed a constant of space accounting");
        }
    }

    fn node(&mut self, old: Option<&Node>, new: Option<&Node>) {
        let stamp = self.stamp;
        let Some(named) = new.or(old) else { return };
        let mut node = self.subject("node", &named.name);
        let (old, new) = match (old, new) {
            (Some(old), Some(new)) => (old, new),
            (None, _) => return node.add("node_added", format!("joined from {}", named.control_address)),
            (_, None) => return node.add("node_removed", "was removed"),
        };
        let racks = [old, new].map(|node| node.rack.as_deref().unwrap_or("none"));
        for (field, old, new) in [
            ("its name", &*old.name, &*new.name),
            ("its rack", racks[0], racks[1]),
            ("its control address", &old.control_address, &new.control_address),
            ("its NVMe address", &old.nvme_address, &new.nvme_address),
        ] {
            node.compare("node_changed", field, old, new);
        }
        let [from, to] = [old, new].map(|node| if node.witness { "witness" } else { "server" });
        node.compare("node_changed", "its role", from, to);
        if old.data_dir != new.data_dir {
            node.add("node_changed", "has a new data directory");
        }
        match (old.state, new.state) {
            (NodeState::Down, NodeState::Up) => node.add("node_up", "is up"),
            (NodeState::Up, NodeState::Up) if old.incarnation != new.incarnation => {
                node.add("node_up", "is up: its agent has restarted");
            }
            (NodeState::Up, NodeState::Down) => {
                let (cause, why) = match old.incarnation.and_then(|id| stamp.deaths.get(&id)) {
                    Some(Cause::Refused) => ("exited", "its agent has exited"),
                    Some(Cause::Silent) => ("timeout", "its heartbeats timed out"),
                    None if stamp.move_cause == MoveCause::UnfitOwner => (
                        "evicted",
                        "its agent could not serve its volumes, and has to start again",
                    ),
                    None => ("declared", "its agent was declared dead"),
                };
                node.add_caused("node_down", cause, None, &format!("is down: {why}"));
            }
            _ => {}
        }
        match (old.fitness.is_unreachable, new.fitness.is_unreachable) {
            (false, true) => node.add(
                "node_unreachable",
                "is up, but most nodes cannot use its data port",
            ),
            (true, false) => node.add("node_reachable", "can be reached again"),
            _ => {}
        }
        match (old.fitness.is_flapping(), new.fitness.is_flapping()) {
            (false, true) => node.add("node_flapping", "keeps failing, and gets no volumes for a while"),
            (true, false) => node.add("node_steady", "gets volumes again"),
            _ => {}
        }
        match (old.draining, new.draining) {
            (false, true) => node.add("node_drain_started", "is being drained"),
            (true, false) => node.add("node_drain_cancelled", "is no longer being drained"),
            _ => {}
        }
        match (old.maintenance_until, new.maintenance_until) {
            (old, Some(until)) if old != Some(until) => {
                let minutes = until.saturating_sub(stamp.time).div_ceil(60);
                node.add(
                    "maintenance_started",
                    format!("is in maintenance for {minutes} min"),
                );
            }
            (Some(until), None) if until <= stamp.time => {
                node.add("maintenance_ended", "has left maintenance: the time is up");
            }
            (Some(_), None) => node.add("maintenance_ended", "has left maintenance"),
            _ => {}
        }
    }

    fn drive(&mut self, old: Option<&Drive>, new: Option<&Drive>) {
        let (journal, map) = (self.journal, self.after);
        let Some(new) = new else { return };
        let home = match &new.home {
            DriveHome::Node(node) => format!("node {}", node_name(map, *node)),
            DriveHome::External { address, .. } => format!("the external target {address}"),
        };
        let mut drive = self.subject("drive", &new.name);
        let Some(old) = old else {
            let size = size(new.capacity_mib() << 20);
            return drive.add("drive_added", format!("was added on {home} with {size}"));
        };
        if new.state == DriveState::Removed {
            return drive.add("drive_removed", "was removed");
        }
        if old.home != new.home {
            drive.add("drive_changed", format!("is now on {home}"));
        }
        let [from, to] = [old, new].map(|drive| size(drive.capacity_mib() << 20));
        drive.compare("drive_grown", "its capacity", from, to);
        let existed = |id| {
            journal
                .volumes
                .get(id)
                .map_or(map.volumes.contains_key(id), Option::is_some)
        };
        match (old.unverified_volumes.iter().any(existed), map.is_outdated(new)) {
            (false, true) => drive.add(
                "drive_outdated",
                "lacks recent writes; its volumes are being scrubbed",
            ),
            (true, false) => drive.add("drive_verified", "is up to date: its volumes have been scrubbed"),
            _ => {}
        }
        drive.compare("drive_state_changed", "its state", old.state, new.state);
        if old.condition != new.condition {
            let predicate = match new.condition {
                DriveCondition::Normal if map.in_service(new) => "works normally again",
                DriveCondition::Normal => "is out of service, and no longer assessed",
                DriveCondition::Slow => "is far slower than its peers",
                DriveCondition::Unreachable => "is unreachable, or its I/O fails",
            };
            drive.add("drive_condition_changed", predicate);
        }
        match new.out {
            out if out == old.out => {}
            Some(Origin::Automatic) => drive.add("drive_out", "was marked out: it did not return in time"),
            Some(Origin::Operator) => drive.add("drive_out", "was marked out"),
            None => drive.add("drive_in", "was marked in"),
        }
        match new.draining {
            draining if draining == old.draining => {}
            Some(Origin::Automatic) => {
                let why = format!("{} errors exceed its budget", new.errors);
                drive.add("drive_drain_started", format!("is being drained: {why}"));
            }
            Some(Origin::Operator) => drive.add("drive_drain_started", "is being drained"),
            None => drive.add("drive_drain_cancelled", "is no longer being drained"),
        }
    }

    fn pool(&mut self, old: Option<&Pool>, new: Option<&Pool>) {
        let Some(named) = new.or(old) else { return };
        let map = self.after;
        let mut pool = self.subject("pool", &named.name);
        match (old, new) {
            (Some(old), Some(new)) => {
                let [from, to] = [old, new].map(|pool| format_classes(&pool.drive_classes()));
                pool.compare("pool_changed", "its classes", from, to);
                let [from, to] = [old, new].map(|pool| match pool.fast_pool {
                    Some(fast) => pool_name(map, fast.pool),
                    None => "none".to_owned(),
                });
                pool.compare("pool_changed", "its fast pool", from, to);
                pool.compare("pool_changed", "its geometry", old.geometry, new.geometry);
                pool.compare("pool_changed", "its failure domain", old.domain, new.domain);
                pool.compare(
                    "pool_changed",
                    "its shards per domain",
                    old.shards_per_domain,
                    new.shards_per_domain,
                );
                pool.compare(
                    "pool_changed",
                    "its lowest parity",
                    old.min_parity,
                    new.min_parity,
                );
                let [from, to] = [old, new].map(|pool| match pool.quota_bytes {
                    0 => "off".to_owned(),
                    bytes => weft_proto::units::format_bytes(bytes),
                });
                pool.compare("pool_changed", "its quota", from, to);
                pool.compare(
                    "pool_changed",
                    "its rebuild room",
                    old.rebuild_room,
                    new.rebuild_room,
                );
                let [from, to] = [old, new].map(|pool| if pool.dedup { "on" } else { "off" });
                pool.compare("pool_changed", "its de-duplication", from, to);
                let [from, to] = [old, new].map(|pool| format_interval(pool.trash_seconds));
                pool.compare("pool_changed", "its trash period", from, to);
                for (kind, predicate) in backup_changes(&old.backup_schedules, &new.backup_schedules) {
                    pool.add(kind, predicate);
                }
                pool.compare(
                    "pool_changed",
                    "its compression",
                    old.compression,
                    new.compression,
                );
            }
            (None, _) => pool.add("pool_created", format!("was created with {}", named.geometry)),
            (_, None) => pool.add("pool_deleted", "was deleted"),
        }
    }

    fn volume(&mut self, old: Option<&Volume>, new: Option<&Volume>, head: &mut Head) {
        let (map, stamp) = (self.after, self.stamp);
        let exists = |volume: &&Volume| volume.allows(Operation::Maintain);
        let (old, new) = (old.filter(exists), new.filter(exists));
        let Some(named) = new.or(old) else { return };
        // A volume goes to the trash under the name by which it is known.
        let trashed = named.services.deletion();
        let former = trashed.filter(|_| old.is_some_and(|old| old.services.deletion().is_none()));
        let mut volume = self.subject("volume", former.map_or(&named.name, |trashed| &trashed.name));
        let shape = format!("{}, {}", size(named.size_bytes), named.geometry);
        let (old, new) = match (old, new) {
            (Some(old), Some(new)) => (old, new),
            (None, _) => {
                volume.add("volume_created", format!("was created ({shape})"));
                return volume.services(map, &Services::default(), &named.services);
            }
            (_, None) => return volume.add("volume_deleted", format!("was deleted ({shape})")),
        };
        volume.settings(map, old, new);
        volume.owner(map, old, new, head);
        volume.scrub(old, new);
        volume.services(map, &old.services, &new.services);
        if let Some((kind, predicate)) = change(map, &old.salvage, &new.salvage) {
            volume.add(kind, predicate);
        }
        if new.move_to.is_some() && new.move_to != old.move_to {
            let actor = stamp.actor.as_ref().map(Actor::bounded);
            head.moves.insert(new.id, (stamp.move_cause, actor));
        }
    }
}

impl Subject<'_> {
    fn services(&mut self, map: &ClusterMap, old: &Services, new: &Services) {
        let of_share = super::shares::changes(map, old.share.as_deref(), new.share.as_deref());
        for (kind, predicate) in super::services::changes(map, old, new)
            .into_iter()
            .chain(of_share)
        {
            self.add(kind, predicate);
        }
    }

    fn settings(&mut self, map: &ClusterMap, old: &Volume, new: &Volume) {
        if old.services.deletion() == new.services.deletion() {
            self.compare("volume_renamed", "its name", &old.name, &new.name);
        }
        self.compare(
            "volume_resized",
            "its size",
            size(old.size_bytes),
            size(new.size_bytes),
        );
        // The events of a share name its server instead.
        let is_told = |_: &&weft_proto::nqn::Nqn| new.share().is_none();
        for host in new.allowed_hosts.difference(&old.allowed_hosts).filter(is_told) {
            self.add("host_allowed", format!("now allows host {host}"));
        }
        for host in old.allowed_hosts.difference(&new.allowed_hosts).filter(is_told) {
            self.add("host_disallowed", format!("no longer allows host {host}"));
        }
        if old.presentation != new.presentation {
            let nodes = match &new.presentation {
                Presentation::All => "all nodes".to_owned(),
                Presentation::Nodes(nodes) => node_names(map, nodes),
            };
            self.add("volume_changed", format!("is now presented by {nodes}"));
        }
        let [from, to] = [old, new].map(|volume| volume.next_geometry.unwrap_or(volume.geometry));
        self.compare("volume_changed", "its geometry", from, to);
        let [from, to] = [old, new].map(|volume| pool_name(map, volume.next_placement().pool));
        self.compare("volume_changed", "its pool", from, to);
        match new.pinned {
            pinned if pinned == old.pinned => {}
            Some(node) => self.add("volume_pinned", format!("was pinned to {}", node_name(map, node))),
            None => self.add("volume_unpinned", "was unpinned"),
        }
    }

    fn owner(&mut self, map: &ClusterMap, old: &Volume, new: &Volume, head: &Head) {
        let Some(owner) = new.phase.owner().filter(|_| old.epoch != new.epoch) else {
            return;
        };
        let to = node_name(map, owner.node);
        let Some(former) = old.phase.owner() else {
            return self.add_caused(
                "owner_changed",
                "created",
                None,
                &format!("got its first owner, {to}"),
            );
        };
        let from = node_name(map, former.node);
        let mut actor = None;
        let was_closed_here = map.has(OldFeature::Shutdown)
            && former.node == owner.node
            && matches!(old.phase, Phase::Recovering { recover: None, .. });
        if map.shutdown.is_some() && former.node == owner.node {
            return self.add_caused(
                "owner_changed",
                "closed",
                None,
                &format!("was closed on {to}: the cluster is shut down"),
            );
        }
        let (cause, why) = if was_closed_here && !map.is_live(former.incarnation) {
            ("reopened", "its agent has started again".to_owned())
        } else if !map.is_live(former.incarnation) {
            ("failure", format!("the agent on {from} failed"))
        } else if former.node != owner.node {
            let cause;
            (cause, actor) = head.moves.get(&new.id).cloned().unwrap_or_default();
            let why = match cause {
                MoveCause::Operator => "an operator moved it".to_owned(),
                MoveCause::Shutdown => format!("the agent on {from} is stopping"),
                MoveCause::UnfitOwner => format!("{from} cannot serve it to its hosts"),
                MoveCause::Drain => format!("{from} is being drained"),
                MoveCause::Pin => format!("it is pinned to {to}"),
                MoveCause::Room => format!("it prefers the room of {to}"),
                MoveCause::FollowingHosts => format!("its hosts use it only through {to}"),
                MoveCause::Spreading => format!("{from} owned more volumes than {to}"),
            };
            (cause.label(), why)
        } else if new.salvage.ordered().is_some() {
            ("salvage", "it is being salvaged".to_owned())
        } else if new.services.pending_revert().is_some() {
            ("revert", "it is being reverted".to_owned())
        } else if old.geometry != new.geometry {
            ("reencode", format!("it is re-encoded to {}", new.geometry))
        } else if old.pool != new.pool {
            (
                "reopened",
                format!("it moves to pool {}", pool_name(map, new.pool)),
            )
        } else if old.tiers.fast != new.tiers.fast {
            ("reopened", "its fast tier changes".to_owned())
        } else if !matches!(new.phase, Phase::Recovering { recover: None, .. }) {
            ("reopened", "its engine had stopped".to_owned())
        } else {
            ("reopened", "a move was cancelled".to_owned())
        };
        let predicate = match former.node == owner.node {
            true => format!("was reopened on {to}: {why}"),
            false => format!("moved from {from} to {to}: {why}"),
        };
        self.add_caused("owner_changed", cause, actor, &predicate);
    }

    /// A periodic pass that finds nothing causes no event.
    fn scrub(&mut self, old: &Volume, new: &Volume) {
        let (old, new) = (old.scrub, new.scrub);
        if let Some(pass) = new.running {
            let earlier = old.running.filter(|earlier| earlier.number == pass.number);
            if earlier.is_none() && pass.by == Origin::Operator {
                self.add("scrub_started", "is being scrubbed");
            }
            if pass.progress.unrepaired > 0 && earlier.is_none_or(|earlier| earlier.progress.unrepaired == 0)
            {
                self.add(
                    "scrub_found_damage",
                    "has damage that the running scrub cannot repair",
                );
            }
        }
        // A partial pass causes one event when it ends, and one when it is complete.
        let stage =
            |pass: Option<ScrubPass>| pass.map(|pass| (pass.number, pass.progress.unverified_bytes > 0));
        let Some(pass) = new.ended().filter(|_| stage(new.ended()) != stage(old.ended())) else {
            return;
        };
        let (repaired, unrepaired) = (pass.progress.repaired, pass.progress.unrepaired);
        let postponed = pass.progress.postponed;
        if repaired > 0 || unrepaired > 0 || postponed > 0 {
            let mut found = format!("damaged shards: {repaired} repaired, {unrepaired} not repaired");
            if postponed > 0 {
                found += &format!(", {postponed} waiting for missing drives");
            }
            self.add("scrub_found_damage", format!("was scrubbed; {found}"));
        } else if pass.by == Origin::Operator {
            let predicate = if new.partial.is_some() {
                "was scrubbed except on missing drives; no damage was found"
            } else {
                "was scrubbed, and has no damage"
            };
            self.add("scrub_finished", predicate);
        }
    }
}

pub(super) fn node_name(map: &ClusterMap, id: NodeId) -> String {
    map.nodes
        .get(&id)
        .map_or_else(|| format!("removed node {id}"), |node| node.name.clone())
}

pub(super) fn node_names<'a>(map: &ClusterMap, nodes: impl IntoIterator<Item = &'a NodeId>) -> String {
    let names: Vec<String> = nodes.into_iter().map(|node| node_name(map, *node)).collect();
    names.join(", ")
}

/// Formats a size exactly, in the largest unit that divides it.
fn size(bytes: u64) -> String {
    let units = [(40, "TiB"), (30, "GiB"), (20, "MiB"), (10, "KiB")];
    let (shift, unit) = units
        .into_iter()
        .find(|(shift, _)| bytes.trailing_zeros() >= *shift)
        .unwrap_or((0, "bytes"));
    format!("{} {unit}", bytes >> shift)
}

fn pool_name(map: &ClusterMap, id: PoolId) -> String {
    map.pools
        .get(&id)
        .map_or_else(|| id.to_string(), |pool| pool.name.clone())
}
