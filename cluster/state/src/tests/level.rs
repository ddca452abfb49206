//! Raising the level, and what it admits and keeps out.

use std::collections::BTreeMap;

use weft_message::assert_says;
use weft_proto::id::{HostId, IncarnationId, NodeId, PoolId};

use super::{Checked, geometry, new_node};
use crate::command::NewNode;
use crate::constants::Constant;
use crate::map::Settings;
use crate::{Command, Feature, Level, Refusal, Reply};

const SET_CONSTANT: Command = Command::SetConstant {
    constant: Constant::InternalBandsPerVolume,
    value: 8,
};

fn cluster() -> Checked {
    Checked::cluster_at(Level::INITIAL, 3, 1024, geometry(2, 1))
}

/// Reports of the incarnations 1, 2, and so on.
fn reports(levels: &[u32]) -> BTreeMap<IncarnationId, Level> {
    (1..)
        .zip(levels)
        .map(|(id, level)| (IncarnationId(id), Level(*level)))
        .collect()
}

fn raise(cluster: &Checked) -> Command {
    cluster
        .state
        .map
        .propose_level(Level(1), &reports(&[1, 1, 1]))
        .unwrap()
}

fn held_back_by(node: u32) -> Refusal {
    Refusal::NodesNotUpgraded {
        level: Level(1),
        nodes: vec![NodeId(node)],
    }
}

fn old_node(index: u32) -> NewNode {
    NewNode {
        max_level: Level::INITIAL,
        ..new_node(index)
    }
}

fn start_old_agent(node: u32) -> Command {
    Command::StartIncarnation {
        node: NodeId(node),
        host_id: HostId([0xee; 16]),
        key: 0xee,
        max_level: Level::INITIAL,
    }
}

#[test]
fn the_level_rises_once_every_node_has_reported_it() {
    let mut cluster = cluster();
    let propose = |levels| cluster.state.map.propose_level(Level(1), &reports(levels));
    assert_eq!(propose(&[1, 0, 1]), Err(held_back_by(2)));
    assert_eq!(propose(&[1, 1]), Err(held_back_by(3)));
    let raise = propose(&[1, 2, 1]).unwrap();
    assert_eq!(cluster.accept(raise.clone()), Reply::Applied);
    assert_eq!(cluster.state.map.level, Level(1));
    assert_eq!(cluster.accept(raise), Reply::Unchanged);
}

#[test]
fn a_rollback_a_join_or_a_death_after_the_reports_stops_the_raise() {
    let death = Command::MarkDead {
        incarnation: IncarnationId(3),
    };
    for (between, node) in [
        (start_old_agent(2), 2),
        (Command::AddNode(old_node(4)), 4),
        (death, 3),
    ] {
        let mut cluster = cluster();
        let raise = raise(&cluster);
        cluster.accept(between);
        assert_eq!(cluster.refuse(raise), held_back_by(node));
    }
}

#[test]
fn an_old_agent_neither_joins_nor_starts_after_the_raise() {
    let mut cluster = cluster();
    cluster.accept(raise(&cluster));
    let update = Command::UpdateNode {
        node: NodeId(2),
        update: old_node(2),
    };
    for command in [Command::AddNode(old_node(4)), update, start_old_agent(2)] {
        let refusal = cluster.refuse(command);
        assert!(
            matches!(refusal, Refusal::Invalid { .. }),
            "the first release decodes it"
        );
        assert_says!(refusal, "the cluster is at level 1");
    }
}

#[test]
fn a_command_of_a_higher_level_is_refused_with_the_way_out() {
    let mut cluster = cluster();
    let refusal = weft_message::Message::from(cluster.refuse(SET_CONSTANT));
    let refusal = refusal.as_str();
    assert_says!(refusal, "level 1", "`weft upgrade finish`");
    assert_eq!(Command::Batch(vec![SET_CONSTANT]).level(), Level(1));
    cluster.accept(raise(&cluster));
    assert_eq!(cluster.accept(SET_CONSTANT), Reply::Applied);
}

#[test]
fn the_reserve_follows_the_replicated_constants() {
    let mut cluster = cluster();
    cluster.volume("v");
    cluster.accept(raise(&cluster));
    let reserve = |cluster: &Checked| {
        let pool = &cluster.state.map.pools[&PoolId(1)];
        cluster.state.pool_space(pool).internal_reserve_mib
    };
    let before = reserve(&cluster);
    cluster.accept(SET_CONSTANT);
    let after = reserve(&cluster);
    assert!(after > before, "{before} MiB, then {after}");
    // A client of the first release replaces all settings that it knows.
    cluster.accept(Command::SetSettings(Settings {
        voters: 5,
        ..Settings::default()
    }));
    assert_eq!(reserve(&cluster), after);
    let zero = Command::SetConstant {
        constant: Constant::MapDivisor,
        value: 0,
    };
    assert_says!(cluster.refuse(zero), "^invalid MapDivisor: 2 to 273, not 0$");
}

#[test]
fn from_level_3_on_a_node_changes_its_control_address_only_while_it_is_down() {
    let moved = |address: &str| Command::UpdateNode {
        node: NodeId(2),
        update: NewNode {
            control_address: address.to_owned(),
            ..new_node(2)
        },
    };
    let mut cluster = cluster();
    assert_eq!(cluster.accept(moved("first:7420")), Reply::Applied);
    let raise = cluster
        .state
        .map
        .propose_level(Level::RECOVERY, &reports(&[3, 3, 3]));
    cluster.accept(raise.unwrap());
    let refusal = cluster.refuse(moved("second:7420")).to_string();
    assert_says!(refusal, "first:7420");
    assert_eq!(cluster.accept(moved("first:7420")), Reply::Unchanged);
    cluster.accept(Command::MarkDead {
        incarnation: IncarnationId(2),
    });
    assert_eq!(cluster.accept(moved("second:7420")), Reply::Applied);
}

/// A feature that moved to another level would make two releases apply the same log differently.
#[test]
fn each_feature_keeps_its_released_level() {
    use crate::replay::OldFeature;
    use crate::replay::OldFeature::*;
    let released: [(u32, &[OldFeature]); 8] = [
        (1, &[Constants]),
        (
            2,
            &[
                SelfHealing,
                QuarantineRelease,
                AbortedReplacements,
                NoParity,
                History,
            ],
        ),
        (
            3,
            &[
                GrantMarks,
                DuplicateNodeCheck,
                LongNames,
                Rename,
                UniqueNqns,
                HostNqnCheck,
            ],
        ),
        (4, &[Certificates, HostSecrets]),
        (5, &[DataServices]),
        (6, &[ManyNodes, PresentingNodes, OnDemandRegistration]),
        (
            7,
            &[
                PlacementRules,
                PartialQos,
                SpaceAccounting,
                Uptime,
                Fitness,
                ScanSets,
                Holds,
                UnfinishedVolumes,
                BackupSchedules,
                FormerClusterKey,
                HostAccess,
                QosCeilings,
                ProgramsAuthority,
                StopReservations,
                Labels,
                Tiers,
                Rdma,
                Dedup,
                Filters,
                ManagedAdapters,
                SalvagedSnapshots,
            ],
        ),
        (
            8,
            &[
                Protection,
                StoreGarbage,
                Surrender,
                StallTimeout,
                Withdrawals,
                Shutdown,
                DeallocationSweep,
                SharedReserve,
                WholeScanSets,
                PartialScrub,
                DamagedSnapshots,
                Authors,
                FairHistory,
                Replication,
            ],
        ),
    ];
    for &feature in OldFeature::ALL {
        let row = released.iter().find(|(_, features)| features.contains(&feature));
        let needed = Level(row.unwrap_or_else(|| panic!("{feature:?} is not listed")).0);
        assert_eq!(feature.level(), needed, "{feature:?}");
        assert!(needed.has(feature) && Level::FLOOR.has(feature) && !Level(needed.0 - 1).has(feature));
    }
}

#[test]
fn the_features_of_this_release_need_a_finished_upgrade() {
    for &feature in Feature::ALL {
        let refusal = Refusal::NeedsLevel {
            needed: Level::MAX,
            current: Level::FLOOR,
        };
        assert_eq!(Level::MAX.require(feature), Ok(()));
        assert_eq!(Level::FLOOR.require(feature), Err(refusal));
    }
}

#[test]
fn the_migration_reaches_the_floor_from_every_level_whichever_nodes_are_down() {
    for level in 0..Level::FLOOR.0 {
        for down in 0..=3 {
            let mut cluster = Checked::cluster_at(Level(level), 3, 1024, geometry(2, 1));
            let volume = cluster.volume("v");
            cluster.serve(volume, 3);
            for incarnation in (1..=down).map(IncarnationId) {
                cluster.accept(Command::MarkDead { incarnation });
            }
            let live = |cluster: &Checked| {
                let map = &cluster.state.map;
                let incarnations = map.nodes.values().filter_map(|node| node.incarnation);
                Vec::from_iter(incarnations.filter(|id| map.is_live(*id)))
            };
            let before = live(&cluster);
            let Reply::Batch(replies) = cluster.accept(cluster.state.migration().unwrap()) else {
                panic!("the migration is one entry");
            };
            assert!(replies.into_iter().all(|reply| reply.accepted().is_ok()));
            assert_eq!(cluster.state.map.level, Level::FLOOR);
            assert_eq!(live(&cluster), before);
        }
    }
}
