//! Events of a cluster that is built by commands.

use std::collections::{BTreeMap, BTreeSet};

use weft_proto::id::{DriveId, IncarnationId, NodeId, StripeNumber, VolumeId};

use super::EVENTS_MAX;
use crate::command::Record;
use crate::command::drives::HealCommand;
use crate::command::history::{Actor, Cause, MoveCause, Stamp, VolumeHealth};
use crate::map::policy::PolicySetting;
use crate::map::scrub::ScrubProgress;
use crate::map::{DriveCondition, DriveState, Origin};
use crate::report::{AgentReport, Reports, VolumeReport};
use crate::state::history::{AUTOMATIC_EVENTS_MAX, Event, OPERATOR_EVENTS_MAX};
use crate::tests::{Checked, geometry, new_node, new_volume};
use crate::{Command, Level, Refusal, Reply};

const VOLUME: VolumeId = VolumeId(1);

/// Three nodes, of which node 1 serves volume `v`.
fn cluster() -> Checked {
    Checked::serving().0
}

fn by(name: &str) -> Stamp {
    Stamp {
        time: 1000,
        actor: Some(Actor {
            name: name.to_owned(),
            address: Some("192.0.2.7".to_owned()),
        }),
        ..Stamp::default()
    }
}

/// Applies a stamped command, and returns its events.
fn record(cluster: &mut Checked, stamp: Stamp, command: Command) -> Vec<Event> {
    let before = cluster.state.history.head.sequence;
    cluster.accept(command.stamped(Level::HEALING, stamp));
    cluster.state.history.list(Some(before), EVENTS_MAX)
}

fn lines(events: &[Event]) -> Vec<String> {
    events
        .iter()
        .map(|event| format!("{}: {}", event.kind, event.message))
        .collect()
}

fn hand_over(cluster: &mut Checked, to: u32) -> Vec<Event> {
    let command = Command::Handover {
        volume: VOLUME,
        epoch: cluster.state.map.volumes[&VOLUME].epoch,
        last_stripe: StripeNumber(1),
        in_doubt: Vec::new(),
        to: NodeId(to),
    };
    record(cluster, Stamp::default(), command)
}

#[test]
fn a_deletion_names_the_volume_and_the_actor_once() {
    let mut cluster = cluster();
    let delete = Command::DeleteVolume { volume: VOLUME };
    let expected = Event {
        code: None,
        noun: Some("volume".to_owned()),
        health: None,
        sequence: 1,
        time: 1000,
        kind: "volume_deleted".into(),
        subject: "v".into(),
        message: "volume v was deleted (1 GiB, 1+1)".into(),
        cause: None,
        actor: Some("ann@desk".into()),
        address: Some("192.0.2.7".into()),
    };
    assert_eq!(record(&mut cluster, by("ann@desk"), delete.clone()), [expected]);
    assert_eq!(record(&mut cluster, by("bob@desk"), delete), []);
    cluster.refuse(Command::RemoveNode { node: NodeId(9) }.stamped(Level::HEALING, by("bob@desk")));
}

#[test]
fn operators_commands_have_events_with_names() {
    let mut cluster = cluster();
    let (node, drive, volume) = (NodeId(3), DriveId(3), VOLUME);
    let (drives, origin) = (BTreeSet::from([drive]), Origin::Operator);
    let host = "nqn.2026-01.example:host".parse().unwrap();
    let steps = [
        (
            Command::CreateVolume(new_volume("data")),
            "volume_created: volume data was created (1 GiB, 1+1)",
        ),
        (
            Command::ResizeVolume {
                volume,
                size_bytes: 1536 << 20,
            },
            "volume_resized: volume v changed its size from 1 GiB to 1536 MiB",
        ),
        (
            Command::AllowHost {
                volume,
                host,
                shared: None,
            },
            "host_allowed: volume v now allows host nqn.2026-01.example:host",
        ),
        (
            Command::SetPin {
                volume,
                node: Some(NodeId(2)),
            },
            "volume_pinned: volume v was pinned to node-2",
        ),
        (
            Command::SetVoters { voters: 5 },
            "settings_changed: cluster test changed voters from 3 to 5",
        ),
        (
            Command::Heal(HealCommand::SetPolicy {
                setting: PolicySetting::RebalanceOwners,
                value: 0,
            }),
            "policy_changed: cluster test changed rebalance_owners from true to false",
        ),
        (
            Command::SetPoolGeometry {
                pool: weft_proto::id::PoolId(1),
                geometry: geometry(2, 1),
            },
            "pool_changed: pool pool changed its geometry from 1+1 to 2+1",
        ),
        (
            Command::AddNode(new_node(4)),
            "node_added: node node-4 joined from 127.0.0.1:1004",
        ),
        (
            Command::RemoveNode { node: NodeId(4) },
            "node_removed: node node-4 was removed",
        ),
        (
            Command::Heal(HealCommand::SetMaintenance {
                node,
                until: Some(1600),
            }),
            "maintenance_started: node node-3 is in maintenance for 10 min",
        ),
        (
            Command::Heal(HealCommand::SetDraining {
                drives: drives.clone(),
                draining: true,
                by: origin,
            }),
            "drive_drain_started: drive drive-3 is being drained",
        ),
        (
            Command::Heal(HealCommand::SetCondition {
                drive,
                condition: DriveCondition::Slow,
            }),
            "drive_condition_changed: drive drive-3 is far slower than its peers",
        ),
        (
            Command::Heal(HealCommand::SetOut {
                drives,
                out: true,
                by: origin,
            }),
            "drive_out: drive drive-3 was marked out",
        ),
        (
            Command::SetDriveState {
                drive,
                state: DriveState::Failed,
            },
            "drive_state_changed: drive drive-3 changed its state from online to failed",
        ),
        (
            Command::SetDriveState {
                drive,
                state: DriveState::Removed,
            },
            "drive_removed: drive drive-3 was removed",
        ),
    ];
    for (command, expected) in steps {
        assert_eq!(lines(&record(&mut cluster, by("ann"), command)), [expected]);
    }
}

#[test]
fn a_failover_says_why_the_node_is_down_and_the_owner_changed() {
    let mut cluster = cluster();
    let stamp = Stamp {
        deaths: BTreeMap::from([(IncarnationId(1), Cause::Silent)]),
        ..Stamp::default()
    };
    let batch = Command::Batch(vec![
        Command::MarkDead {
            incarnation: IncarnationId(1),
        },
        Command::BeginTakeover {
            node: NodeId(2),
            incarnation: IncarnationId(2),
            volumes: vec![(VOLUME, cluster.state.map.volumes[&VOLUME].epoch)],
        },
    ]);
    assert_eq!(
        lines(&record(&mut cluster, stamp, batch)),
        [
            "node_down: node node-1 is down: its heartbeats timed out",
            "owner_changed: volume v moved from node-1 to node-2: the agent on node-1 failed"
        ]
    );
}

#[test]
fn a_handover_has_the_cause_and_actor_of_its_request() {
    let spreading = Stamp {
        move_cause: MoveCause::Spreading,
        ..Stamp::default()
    };
    for (stamp, cause, actor) in [
        (by("ann"), "operator", Some("ann")),
        (spreading, "spreading", None),
    ] {
        let mut cluster = cluster();
        let request = Command::RequestMove {
            volume: VOLUME,
            to: Some(NodeId(2)),
        };
        assert_eq!(record(&mut cluster, stamp, request), []);
        let [event] = &hand_over(&mut cluster, 2)[..] else {
            panic!("not one event");
        };
        assert_eq!(
            (event.cause.as_deref(), event.actor.as_deref()),
            (Some(cause), actor)
        );
        assert!(cluster.state.history.head.moves.is_empty());
    }
}

#[test]
fn a_new_geometry_is_the_cause_of_its_epoch() {
    let mut cluster = cluster();
    let set = Command::SetGeometry {
        volume: VOLUME,
        geometry: geometry(2, 1),
    };
    assert_eq!(
        lines(&record(&mut cluster, by("ann"), set)),
        ["volume_changed: volume v changed its geometry from 1+1 to 2+1"]
    );
    assert_eq!(
        lines(&hand_over(&mut cluster, 1)),
        ["owner_changed: volume v was reopened on node-1: it is re-encoded to 2+1"]
    );
}

#[test]
fn a_periodic_scrub_is_an_event_only_if_it_finds_damage() {
    let mut cluster = cluster();
    let found = "scrub_found_damage: volume v was scrubbed; damaged shards: 2 repaired, 0 not repaired";
    for (pass, repaired, expected) in [(1, 0, &[][..]), (2, 2, &[found])] {
        let batch = [
            Command::StartScrub {
                volume: VOLUME,
                pass,
                at: 0,
                by: Origin::Automatic,
            },
            Command::RecordScrub {
                volume: VOLUME,
                epoch: cluster.state.map.volumes[&VOLUME].epoch,
                pass,
                progress: ScrubProgress {
                    repaired,
                    ..ScrubProgress::default()
                },
                finished: true,
            },
        ];
        let events = batch.map(|command| record(&mut cluster, Stamp::default(), command));
        assert_eq!(lines(&events.concat()), expected);
    }
}

#[test]
fn observations_are_recorded_once_whichever_node_leads() {
    let mut cluster = cluster();
    let observe = |cluster: &mut Checked, term, health, rebuild_bytes| {
        let mut volume = VolumeReport::default();
        (volume.redundancy.health, volume.healing.rebuild_bytes) = (health, rebuild_bytes);
        let mut report = AgentReport::new(IncarnationId(1));
        report.volumes.insert(VOLUME, volume);
        let (reports, voters) = (
            Reports::from([(NodeId(1), report)]),
            BTreeSet::from([NodeId(1), NodeId(2)]),
        );
        let stamp = Stamp {
            observations: cluster
                .state
                .observations(NodeId(term), term.into(), Some(voters), &reports),
            ..Stamp::default()
        };
        let events = record(cluster, stamp.clone(), Command::Batch(Vec::new()));
        assert_eq!(record(cluster, stamp, Command::Batch(Vec::new())), []);
        events.into_iter().map(|event| event.kind).collect::<Vec<_>>()
    };
    let (healthy, critical) = (VolumeHealth::Healthy, VolumeHealth::Critical);
    assert_eq!(
        observe(&mut cluster, 1, healthy, 0),
        ["level_changed", "leader_changed", "voters_changed"]
    );
    assert_eq!(
        observe(&mut cluster, 1, critical, 5),
        ["volume_health_changed", "rebuild_started"]
    );
    assert_eq!(observe(&mut cluster, 2, critical, 3), ["leader_changed"]);
    cluster.accept(Command::SetDriveState {
        drive: DriveId(3),
        state: DriveState::Failed,
    });
    assert_eq!(
        observe(&mut cluster, 2, healthy, 0),
        ["volume_health_changed", "rebuild_finished", "drive_empty"]
    );
    assert!(observe(&mut cluster, 2, healthy, 0).is_empty());
}

#[test]
fn a_busy_actor_pushes_out_only_its_own_events() {
    for (level, is_kept) in [(Level::SMALL_CLUSTERS, false), (Level::MAX, true)] {
        let mut state = cluster().state;
        state.map.level = level;
        for number in 0..=OPERATOR_EVENTS_MAX + 5 {
            let rename = Command::RenameVolume {
                volume: VOLUME,
                name: format!("name-{number}"),
            };
            state.apply(rename.stamped(level, by(if number == 0 { "ann" } else { "csi" })));
        }
        let count = |actor| {
            let events = state.history.unordered();
            events
                .filter(|event| event.actor.as_deref() == Some(actor))
                .count()
        };
        assert_eq!(count("ann"), usize::from(is_kept));
        assert_eq!(count("ann") + count("csi"), OPERATOR_EVENTS_MAX);
    }
}

#[test]
fn a_flapping_drive_does_not_push_out_what_operators_did() {
    let mut cluster = cluster();
    record(&mut cluster, by("ann"), Command::DeleteVolume { volume: VOLUME });
    let state = &mut cluster.state;
    let last = 1 + AUTOMATIC_EVENTS_MAX as u64 + 10;
    for (_, drive_state) in (1..last).zip([DriveState::Offline, DriveState::Online].into_iter().cycle()) {
        let flap = Command::SetDriveState {
            drive: DriveId(3),
            state: drive_state,
        };
        state.apply(flap.stamped(Level::HEALING, Stamp::default()));
    }
    let sequences = |after, limit| -> Vec<u64> {
        state
            .history
            .list(after, limit)
            .iter()
            .map(|event| event.sequence)
            .collect()
    };
    assert_eq!(sequences(None, usize::MAX).len(), 1 + AUTOMATIC_EVENTS_MAX);
    assert_eq!(sequences(Some(0), 3), [1, 12, 13]);
    assert_eq!(sequences(None, 2), [last - 1, last]);
    assert!(sequences(Some(last), 2).is_empty() && sequences(None, 0).is_empty());
}

#[test]
fn an_actor_is_cut_and_cannot_control_a_terminal() {
    let name = format!("a\n\x1b[2J\u{202e}{}", "é".repeat(1000));
    let events = record(
        &mut cluster(),
        by(&name),
        Command::DeleteVolume { volume: VOLUME },
    );
    assert_eq!(events[0].actor, Some(format!("a??[2J?{}", "é".repeat(27))));
}

#[test]
fn a_record_needs_level_2_and_cannot_be_nested() {
    let delete = Command::DeleteVolume { volume: VOLUME };
    assert_eq!(delete.clone().stamped(Level::VERSIONED, by("ann")), delete);
    let stamped = delete.stamped(Level::HEALING, by("ann"));
    let (mut old, ..) = Checked::serving_at(Level::VERSIONED);
    assert!(matches!(old.refuse(stamped.clone()), Refusal::NeedsLevel { .. }));
    let mut cluster = cluster();
    let refused = Reply::Refused(Refusal::NestedBatch);
    assert_eq!(
        cluster.apply(Command::Batch(vec![stamped.clone()])),
        Reply::Batch(vec![refused.clone()])
    );
    let nested = Record {
        stamp: Stamp::default(),
        command: stamped,
    };
    assert_eq!(cluster.apply(Command::Record(Box::new(nested))), refused);
}
