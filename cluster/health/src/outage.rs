//! Why drives are missing, and what an operator can do about that. The checks of nodes, drives and volumes, and
//! `weft rebuild`, all take their advice from here.

use std::collections::BTreeSet;

use weft_message::{Message, message};
use weft_placement::DomainLevel;
use weft_proto::band::Geometry;
use weft_proto::id::DriveId;
use weft_state::ClusterMap;
use weft_state::map::{Drive, DriveState, NodeState, Origin, Pool};
use weft_state::rule::Limit;

use super::check::Code;
use super::findings::Cause;

/// The only way to the data on a drive that `weft recover` did not find.
pub(crate) fn recover_again() -> Message {
    message!(
        "start its server's agent with an empty data directory and run `weft recover` again, and do not add the drive \
         with --force"
    )
}

/// What is known about the data on the drives that are missing.
#[derive(Clone, Copy)]
pub(crate) struct Outage<'a> {
    pub(super) map: &'a ClusterMap,
    /// Returns the space that keeps a drive from being removed, if that is known.
    pub(super) used_mib: &'a dyn Fn(DriveId) -> Option<u64>,
    /// The missing drives without which a volume cannot be read.
    pub(super) needed: &'a BTreeSet<DriveId>,
}

impl Outage<'_> {
    /// Says what to do about the absent `noun` (`node` or `drive`) called `name`, which has `drives`, unless it returns.
    pub(super) fn unless_it_returns(self, noun: &str, name: &str, drives: &[&Drive]) -> Message {
        if self.is_needed(drives) {
            let is_out = drives.iter().any(|drive| drive.out == Some(Origin::Operator));
            let undo = is_out.then(|| message!("run `weft {noun} in {name}`; "));
            return message!(
                "{}volumes need the data on {name}, so do not erase, replace or remove the {noun}; if it is gone for \
                 good, salvage those volumes, as the manual's page on healing describes",
                undo.unwrap_or_default()
            );
        }
        let has_failed = !drives.is_empty() && drives.iter().all(|drive| drive.state == DriveState::Failed);
        let condition = if has_failed {
            String::new()
        } else {
            format!("if the {noun} is gone for good, ")
        };
        let remove = message!("run `weft {noun} remove {name}`");
        if self.is_empty(drives) {
            return message!("{condition}{remove}");
        }
        let spare = missing_spare(self.map, drives);
        let step = match (spare, drives.iter().all(|drive| drive.is_leaving())) {
            (Some(spare), true) => spare,
            (Some(spare), false) => message!("{spare}; then run `weft {noun} out {name}`"),
            (None, true) => message!("follow the rebuild with `weft rebuild watch`, and then {remove}"),
            (None, false) => {
                message!("run `weft {noun} out {name}`, and `weft {noun} remove {name}` after the rebuild")
            }
        };
        message!("{condition}{step}")
    }

    /// Says how to replace a `drive` that is in service.
    pub(super) fn way_to_replace(self, drive: &Drive) -> Message {
        let name = &drive.name;
        let remove = message!("`weft drive remove {name}`");
        if drive.is_leaving() && self.is_empty(&[drive]) {
            return message!("run {remove}");
        }
        let drain = if drive.is_leaving() {
            message!("follow the drain with `weft rebuild watch`, and then run {remove}")
        } else {
            message!("run `weft drive drain {name} --wait`, and then {remove}")
        };
        match missing_spare(self.map, &[drive]) {
            Some(spare) => message!("{spare}; then {drain}"),
            None => drain,
        }
    }

    /// Returns the advice for `drives` if a recovery did not find them, and the cluster may lack their data.
    pub(super) fn advice_after_recovery(self, drives: &[&Drive]) -> Option<Message> {
        let absent = drives
            .iter()
            .find(|drive| self.map.was_absent_at_recovery(drive.id))?;
        let name = &absent.name;
        (self.is_needed(drives) || self.map.awaits_absent_drives()).then(|| {
            let rebuild = match missing_spare(self.map, drives) {
                _ if self.is_empty(drives) => Message::default(),
                Some(spare) => message!(" and the data is rebuilt; for the rebuild, {spare}"),
                None => message!(" and the data is rebuilt"),
            };
            message!(
                "{name} was missing at the recovery; if the drive still has its data, {}; otherwise run `weft \
                 drive remove {name}` once no volume is lost{rebuild}", recover_again()
            )
        })
    }

    pub(super) fn is_needed(self, drives: &[&Drive]) -> bool {
        drives.iter().any(|drive| self.needed.contains(&drive.id))
    }

    pub(super) fn is_empty(self, drives: &[&Drive]) -> bool {
        drives.iter().all(|drive| (self.used_mib)(drive.id) == Some(0))
    }
}

/// Says what to add before the data of `drives` can move to other drives, or returns `None` if their pools have the failure
/// domains for that.
#[must_use]
pub fn missing_spare(map: &ClusterMap, drives: &[&Drive]) -> Option<Message> {
    let pools = map.pools.values();
    let mut pools = pools.filter(|pool| drives.iter().any(|drive| pool.uses(drive)));
    let lacks_domains = |pool: &Pool, returning: Option<&Drive>| {
        let others = map.staying_drives(pool).chain(returning);
        let others = map.spread(
            pool,
            others.filter(|other| drives.iter().all(|drive| drive.id != other.id)),
        );
        let mut geometries = map.users_of(pool).map(|(_, geometry)| geometry);
        let mut seen = Vec::new();
        geometries.any(|geometry| {
            let is_new = !seen.contains(&geometry);
            seen.extend(is_new.then_some(geometry));
            is_new && others.columns(loosest_limit(map, pool, geometry)) < usize::from(geometry.n())
        })
    };
    let pool = pools.find(|pool| lacks_domains(pool, None))?;
    let is_home_up = drives.iter().all(|drive| map.is_home_up(drive));
    let mut out = map.drives.values().filter(|drive| {
        pool.uses(drive)
            && map.in_service(drive)
            && drive.out == Some(Origin::Operator)
            && drive.draining.is_none()
    });
    let is_awaited = |other: &&Drive| !other.is_leaving() && !map.is_home_up(other);
    let mut awaited = map.installed_drives(pool).filter(is_awaited);
    let addition = match (drives, pool.domain) {
        _ if is_home_up && let Some(node) = awaited.find_map(|other| map.home_node(other)) => {
            message!(
                "bring {} back, or join another server with drives (`weft join`)",
                node.name
            )
        }
        _ if let Some(drive) = out.find(|drive| !lacks_domains(pool, Some(drive))) => {
            message!("run `weft drive in {}`, or add a drive", drive.name)
        }
        ([drive], _) if is_home_up => match map.home_node(drive) {
            Some(node) => message!("add a drive to {} (`weft drive add`)", node.name),
            None => message!("add a drive (`weft drive add`)"),
        },
        _ if map.is_stretched(pool) => message!("join a server with drives in that rack (`weft join`)"),
        (_, DomainLevel::Rack) => {
            message!("join a server with drives in that rack or a new rack (`weft join`)")
        }
        _ => message!("join another server with drives (`weft join`)"),
    };
    Some(message!(
        "{addition}, because the other drives of pool {} cannot take the data",
        pool.name
    ))
}

/// Returns the limit up to which owners rebuild. In a pool of drive domains the limit rises when a server goes out.
fn loosest_limit(map: &ClusterMap, pool: &Pool, geometry: Geometry) -> Limit {
    let mut limit = map.rule(pool).limit(geometry);
    if pool.domain == DomainLevel::Drive && limit.level != DomainLevel::Drive {
        limit.shards = geometry.m.max(1);
    }
    limit
}

/// Returns the findings that may explain why `drive` cannot be used.
pub(crate) fn causes_of_absence(map: &ClusterMap, drive: &Drive) -> Vec<Cause> {
    let of_drive = [
        Code::DriveFailed,
        Code::DriveAbsent,
        Code::DriveLeftOut,
        Code::DriveUnreachable,
        Code::DrivePathDown,
    ];
    let mut causes = Vec::from_iter(of_drive.map(|code| (code, drive.name.clone())));
    if let Some(node) = map.home_node(drive).filter(|_| drive.state != DriveState::Failed) {
        causes.extend([Code::NodeDown, Code::NodeUnreachable].map(|code| (code, node.name.clone())));
        causes.extend(node.rack.clone().map(|room| (Code::RoomDown, room)));
    }
    causes
}

/// Returns the findings that may explain why drives of `pool` are out of service.
pub(crate) fn causes_of_outage(map: &ClusterMap, pool: &Pool) -> Vec<Cause> {
    let missing = map.installed_drives(pool).filter(|drive| !map.in_service(drive));
    missing.flat_map(|drive| causes_of_absence(map, drive)).collect()
}

/// Returns a finding for each node that is down.
pub(crate) fn nodes_down(map: &ClusterMap) -> impl Iterator<Item = Cause> {
    let down = map.nodes.values().filter(|node| node.state == NodeState::Down);
    down.map(|node| (Code::NodeDown, node.name.clone()))
}
