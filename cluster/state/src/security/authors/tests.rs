use weft_message::assert_says;
use weft_proto::id::{NodeId, PoolId, SnapshotId, VolumeId};

use crate::command::security::Role;
use crate::command::services::{HoldCommand, LabelCommand, NewSnapshot, ServiceCommand};
use crate::labels::LABELS_MAX;
use crate::map::Presentation;
use crate::map::security::{Author, Authors, Setting};
use crate::services::{HOLDS_MAX, SCHEDULES_MAX};
use crate::tests::{Checked, new_volume};
use crate::{ClusterState, Command, Level, Reply};

const ADMINISTRATOR: Role = Role::Administrator;
const VOLUME: VolumeId = VolumeId(1);
const HOUR: u64 = 3600;

fn operator() -> Role {
    Role::VolumeOperator([PoolId(1)].into())
}

fn cluster() -> Checked {
    let mut cluster = Checked::secure();
    assert_eq!(cluster.volume("v"), VOLUME);
    cluster.serve(VOLUME, 1);
    cluster
}

fn pin(node: Option<u32>) -> Command {
    Command::SetPin {
        volume: VOLUME,
        node: node.map(NodeId),
    }
}

fn schedule(every_seconds: u64, keep: u32) -> ServiceCommand {
    ServiceCommand::SetSchedule {
        volume: VOLUME,
        every_seconds,
        keep,
    }
}

fn selected(selector: &str, keep: u32) -> LabelCommand {
    LabelCommand::SetSnapshots {
        selector: selector.parse().unwrap(),
        every_seconds: HOUR,
        keep,
    }
}

fn label(volume: VolumeId, key: &str, value: Option<&str>) -> LabelCommand {
    let changes = [(key.to_owned(), value.map(str::to_owned))].into();
    LabelCommand::Change { volume, changes }
}

fn snapshot(number: u128) -> NewSnapshot {
    NewSnapshot {
        name: format!("s{number}"),
        volumes: [(VOLUME, number.to_be_bytes())].into(),
        at: 0,
        schedule: None,
    }
}

impl Checked {
    #[track_caller]
    fn refuse_operator(&mut self, command: impl Into<Command>, text: &str) {
        let refusal = self.propose_as(&operator(), command).unwrap_err().to_string();
        assert_says!(refusal, text);
    }

    fn hourly_keep(&self) -> u32 {
        self.state.map.volumes[&VOLUME].services.schedules[&HOUR].keep
    }
}

#[test]
fn an_operator_cannot_undo_an_administrators_pin() {
    let mut cluster = cluster();
    cluster.propose_as(&operator(), pin(Some(2))).unwrap();
    cluster.propose_as(&operator(), pin(Some(1))).unwrap();
    cluster.propose_as(&ADMINISTRATOR, pin(Some(1))).unwrap();
    assert_eq!(
        cluster.propose_as(&operator(), pin(Some(1))),
        Ok(Reply::Unchanged)
    );
    let away = Command::RequestMove {
        volume: VOLUME,
        to: Some(NodeId(2)),
    };
    let hidden = Command::SetPresentation {
        volume: VOLUME,
        presentation: Presentation::Nodes([NodeId(2)].into()),
    };
    for undoing in [pin(None), pin(Some(2)), away, hidden] {
        cluster.refuse_operator(undoing, "an administrator has pinned volume v to node-1");
    }
    cluster
        .propose_as(&operator(), Command::Batch(vec![pin(None)]))
        .unwrap();
    assert_eq!(cluster.state.map.volumes[&VOLUME].pinned, Some(NodeId(1)));
    cluster.propose_as(&ADMINISTRATOR, pin(None)).unwrap();
    assert_eq!(
        cluster.state.map.volumes[&VOLUME].services.authors,
        Authors::default()
    );
    cluster.propose_as(&operator(), pin(Some(2))).unwrap();
}

#[test]
fn no_caller_can_state_its_own_author() {
    let map = cluster().state.map;
    let forged = Command::Authored(Author::Administrator, Box::new(pin(None)));
    assert!(!forged.is_open_to_all() && !map.node_may(NodeId(1), &forged));
    assert!(!map.role_may(&operator(), &forged) && !map.role_may(&ADMINISTRATOR, &forged));
}

#[test]
fn commands_have_no_author_below_level_8() {
    let mut map = cluster().state.map;
    map.level = Level::SMALL_CLUSTERS;
    assert_eq!(map.admit(&operator(), pin(None)), Ok(pin(None)));
}

#[test]
fn an_operator_cannot_change_an_administrators_schedule() {
    let mut cluster = cluster();
    cluster.propose_as(&ADMINISTRATOR, schedule(HOUR, 7)).unwrap();
    cluster.propose_as(&operator(), schedule(HOUR, 7)).unwrap();
    for keep in [0, 1, 8] {
        cluster.refuse_operator(schedule(HOUR, keep), "a snapshot every 1h, of which 7 stay");
    }
    let recovered = cluster.state.map.volumes[&VOLUME].services.for_root();
    assert_eq!(
        recovered.authors.get(Setting::Schedule(HOUR)),
        Some(Author::Administrator)
    );
    for keep in [3, 1, 0] {
        cluster.propose_as(&operator(), schedule(60, keep)).unwrap();
    }
    let mut forged = snapshot(1);
    forged.schedule = Some(HOUR);
    cluster.refuse_operator(ServiceCommand::CreateSnapshot(forged), "only the leader");
}

#[test]
fn an_operators_schedule_never_keeps_fewer_snapshots_than_a_selectors() {
    let mut cluster = cluster();
    cluster.propose_as(&operator(), schedule(HOUR, 1)).unwrap();
    cluster.propose_as(&ADMINISTRATOR, selected("!x", 100)).unwrap();
    assert_eq!(cluster.hourly_keep(), 100);
    cluster.refuse_operator(schedule(HOUR, 99), "the selector !x keeps 100");
    cluster.propose_as(&operator(), schedule(HOUR, 200)).unwrap();
    assert_eq!(cluster.hourly_keep(), 200);
    cluster.propose_as(&ADMINISTRATOR, schedule(HOUR, 2)).unwrap();
    assert_eq!(cluster.hourly_keep(), 2);
}

#[test]
fn an_administrators_label_stays_while_a_schedule_depends_on_it() {
    let mut cluster = cluster();
    let mut new = new_volume("labelled");
    new.labels = [("tier", "gold"), ("owner", "ann")]
        .map(|(key, value)| (key.to_owned(), value.to_owned()))
        .into();
    let Ok(Reply::Volume(volume)) = cluster.propose_as(&ADMINISTRATOR, Command::CreateVolume(new)) else {
        panic!("no volume");
    };
    cluster
        .propose_as(&ADMINISTRATOR, selected("tier=gold", 3))
        .unwrap();
    for value in [None, Some("silver")] {
        cluster.refuse_operator(
            label(volume, "tier", value),
            "set the label tier of volume labelled",
        );
    }
    cluster
        .propose_as(&operator(), label(volume, "owner", None))
        .unwrap();
    for value in [Some("gold"), None] {
        cluster
            .propose_as(&operator(), label(VOLUME, "tier", value))
            .unwrap();
    }
}

#[test]
fn an_operator_leaves_the_last_eighth_of_each_limit_to_administrators() {
    type Addition = fn(u64) -> Command;
    let additions: [(usize, Addition); 4] = [
        (SCHEDULES_MAX, |number| schedule(HOUR + number, 1).into()),
        (LABELS_MAX, |number| {
            label(VOLUME, &format!("k{number}"), Some("v")).into()
        }),
        (HOLDS_MAX, |number| {
            Command::from(HoldCommand::Add {
                volume: VOLUME,
                snapshot: SnapshotId(1),
                name: format!("h{number}"),
                by_administrator: false,
            })
        }),
        (HOLDS_MAX, |number| {
            Command::from(HoldCommand::Open {
                volume: VOLUME,
                snapshot: SnapshotId(1),
                reader: format!("r{number}"),
            })
        }),
    ];
    for (max, add) in additions {
        let mut cluster = cluster();
        cluster.snapshot(VOLUME, "first");
        let share = (max / 8 * 7) as u64;
        for number in 0..share {
            cluster.propose_as(&operator(), add(number)).unwrap();
        }
        cluster.refuse_operator(add(share), "only an administrator can add");
        assert_eq!(cluster.propose_as(&operator(), add(0)), Ok(Reply::Unchanged));
        for number in share..max as u64 {
            cluster.propose_as(&ADMINISTRATOR, add(number)).unwrap();
        }
        cluster.propose_as(&ADMINISTRATOR, add(max as u64)).unwrap_err();
    }
}

#[test]
fn an_operators_snapshots_and_schedules_stop_at_the_roles_share() {
    let mut cluster = cluster();
    cluster.propose_as(&operator(), schedule(60, 1000)).unwrap();
    cluster.propose_as(&ADMINISTRATOR, schedule(HOUR, 5)).unwrap();
    let mut state = cluster.state;
    let propose = |state: &mut ClusterState, role: &Role, number| {
        let command = ServiceCommand::CreateSnapshot(snapshot(number)).into();
        let admitted = state.map.admit(role, command).unwrap();
        state
            .apply(admitted)
            .accepted()
            .map_err(|refusal| refusal.to_string())
    };
    for number in 1..=896 {
        propose(&mut state, &operator(), number).unwrap();
    }
    let refusal = propose(&mut state, &operator(), 897).unwrap_err();
    assert_says!(refusal, "^volume v can have 1024 snapshots");
    assert_eq!(propose(&mut state, &operator(), 896), Ok(Reply::Unchanged));
    propose(&mut state, &ADMINISTRATOR, 897).unwrap();
    let mut map = state.map;
    let full = map.volumes[&VOLUME].clone();
    assert!(!map.has_room_for_schedule(&full, 60) && map.has_room_for_schedule(&full, HOUR));

    map.volumes
        .extend((2..=16).map(|id| (VolumeId(id), full.clone())));
    let mut empty = full;
    empty.services.snapshots.clear();
    let refusal = map.check_snapshot_share(&empty, 1).unwrap_err().to_string();
    assert_says!(refusal, "^the cluster can have 16384");
    assert!(map.has_room_for_schedule(&empty, HOUR));
}
