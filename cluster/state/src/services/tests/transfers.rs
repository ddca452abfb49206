//! Holds, unfinished volumes and schedules of backups, under a leader.

use weft_proto::id::{NodeId, PoolId, SnapshotId, VolumeId};

use super::{FIRST, create, host, serving};
use crate::command::security::Role;
use crate::command::services::{
    BackupCommand, BackupOutcome, BackupScope, FillCommand, HoldCommand, ServiceCommand as C,
};
use crate::map::schedules::{BackupSchedule, Retention};
use crate::map::services::Lease;
use crate::report::AgentReport;
use crate::tests::led::{Led, NO_FAULT};
use crate::tests::new_volume;
use crate::{Command, Reply};

fn led() -> (Led, VolumeId) {
    let (cluster, volume, _) = serving();
    (Led::new(cluster), volume)
}

#[test]
fn only_the_hold_of_a_dead_reader_expires() {
    let (mut led, volume) = led();
    let snapshot = led.cluster.snapshot(volume, "s");
    let renew = HoldCommand::Renew {
        volume,
        snapshots: vec![snapshot],
        reader: "r".into(),
    };
    led.cluster.accept(
        HoldCommand::Open {
            volume,
            snapshot,
            reader: "r".into(),
        }
        .into(),
    );
    for _ in 0..3 {
        led.run(50, NO_FAULT);
        led.cluster.accept(renew.clone().into());
    }
    let late = HoldCommand::Close {
        volume,
        reader: "r".into(),
        expired: Some(Lease(2)),
    };
    assert_eq!(led.cluster.accept(late.into()), Reply::Unchanged);
    led.cluster
        .refuses(C::DeleteSnapshot { volume, snapshot }, "is being read");
    led.cluster.accept(
        HoldCommand::Add {
            volume,
            snapshot,
            name: "audit".into(),
            by_administrator: false,
        }
        .into(),
    );
    let recorded = led.cluster.services(volume).for_root();
    assert_eq!(
        Vec::from_iter(recorded.snapshots[&snapshot].holds.keys()),
        ["audit"]
    );
    led.cluster
        .accept(HoldCommand::Retire { volume, snapshot }.into());
    led.run(200, NO_FAULT);
    led.cluster.refuses(renew, "expired");
    led.cluster
        .refuses(C::Trash { volume, at: 0 }, "release a@s audit");
    led.cluster
        .refuses(Command::DeleteVolume { volume }, "release a@s audit");
    led.cluster.accept(
        HoldCommand::Remove {
            volume,
            snapshot,
            name: "audit".into(),
            by_administrator: false,
        }
        .into(),
    );
    assert_eq!(led.cluster.states(volume), []);
}

#[test]
fn a_schedule_and_the_trash_wait_for_a_reader() {
    let (mut led, volume) = led();
    led.cluster.accept(
        C::SetSchedule {
            volume,
            every_seconds: 5,
            keep: 1,
        }
        .into(),
    );
    for _ in 0..4 {
        led.run(5, NO_FAULT);
        led.cluster.confirm(volume);
        led.cluster.accept(
            HoldCommand::Open {
                volume,
                snapshot: FIRST,
                reader: "r".into(),
            }
            .into(),
        );
    }
    assert!(
        !led.cluster
            .services(volume)
            .snapshots
            .contains_key(&SnapshotId(2))
    );
    led.cluster.accept(C::Trash { volume, at: 0 }.into());
    led.run(30, NO_FAULT);
    assert!(led.cluster.state.volume(volume).is_ok());
    led.run(30, NO_FAULT);
    assert!(led.cluster.state.volume(volume).is_err());
}

fn begin(led: &mut Led, source: Option<[u8; 16]>) -> VolumeId {
    let begin = FillCommand::Begin {
        new: Box::new(new_volume("n")),
        key: None,
        temporary_name: "n.partial".into(),
        source,
        writer: 1,
    };
    let Reply::Volume(volume) = led.cluster.accept(begin.into()) else {
        panic!()
    };
    volume
}

#[test]
fn an_abandoned_import_is_deleted_and_a_restore_waits_for_its_next_writer() {
    let (mut led, _) = led();
    let import = begin(&mut led, None);
    led.run(62, NO_FAULT);
    led.cluster.refuses(
        FillCommand::Finish {
            volume: import,
            writer: 1,
        },
        "was deleted",
    );

    let volume = begin(&mut led, Some([1; 16]));
    led.cluster.refuses(
        Command::AllowHost {
            volume,
            host: host(),
            shared: None,
        },
        "unfinished restore",
    );
    led.cluster.refuses(create("s", &[volume]), "unfinished restore");
    led.cluster
        .refuses(FillCommand::Resume { volume, writer: 2 }, "taken over");
    led.cluster.accept(
        FillCommand::Renew {
            volume,
            writer: 1,
            done_bytes: 4096,
        }
        .into(),
    );
    led.run(62, NO_FAULT);
    assert_eq!(led.check("copy_stalled").unwrap().subjects, ["n.partial"]);
    led.cluster
        .accept(FillCommand::Resume { volume, writer: 2 }.into());
    assert_eq!(
        led.cluster.services(volume).filling.as_ref().unwrap().done_bytes,
        4096
    );
    led.cluster
        .refuses(FillCommand::Finish { volume, writer: 1 }, "taken over");
    led.cluster
        .accept(FillCommand::Finish { volume, writer: 2 }.into());
    assert_eq!(
        led.cluster.state.map.volume_named("n").unwrap().subnqn,
        new_volume("n").subnqn
    );
    led.cluster.accept(Command::AllowHost {
        volume,
        host: host(),
        shared: None,
    });
}

#[test]
fn a_repository_moves_to_the_next_node_that_has_it() {
    let (mut led, volume) = led();
    let configured = |node, report: &mut AgentReport| {
        report
            .agent
            .repositories
            .extend((node > 1).then(|| "nas".to_owned()))
    };
    let runner = |led: &Led| led.cluster.state.map.repositories["nas"].runner;
    let record = |node, outcome| {
        Command::from(BackupCommand::Record {
            repository: "nas".into(),
            runner: NodeId(node),
            outcome,
        })
    };
    let set = |schedule| {
        Command::from(BackupCommand::Set {
            scope: BackupScope::Pool(PoolId(1)),
            repository: "nas".into(),
            schedule,
        })
    };
    let mut schedule = BackupSchedule {
        every_seconds: 10,
        retention: Retention::default(),
        verify_every_seconds: 0,
        ..BackupSchedule::default()
    };
    led.cluster.refuses(set(Some(schedule)), "--keep");
    schedule.retention.keep = 1;
    assert!(
        !led.cluster
            .state
            .map
            .role_may(&Role::VolumeOperator([PoolId(1)].into()), &set(Some(schedule)))
    );
    led.cluster.accept(set(Some(schedule)));
    led.run(3, NO_FAULT);
    weft_message::assert_says!(led.check("repository_failing").unwrap().message, "no node");
    led.run(1, &configured);
    assert_eq!(runner(&led), Some(NodeId(2)));

    let snapshot = led.cluster.snapshot(volume, "users");
    let may = |node, command: HoldCommand| led.cluster.state.map.node_may(NodeId(node), &command.into());
    assert_eq!(
        [2, 3].map(|node| may(
            node,
            HoldCommand::Open {
                volume,
                snapshot,
                reader: "r".into()
            }
        )),
        [true, false]
    );
    assert!(!may(2, HoldCommand::Retire { volume, snapshot }));

    led.cluster
        .accept(record(2, BackupOutcome::Opened(Err("not\nmounted".into()))));
    led.run(100, &configured);
    assert!(led.cluster.state.map.uptime >= 60);
    weft_message::assert_says!(led.check("repository_failing").unwrap().message, "not mounted");
    assert_eq!(runner(&led), Some(NodeId(3)));
    led.cluster
        .accept(record(3, BackupOutcome::Opened(Ok("0123abcd".into()))));
    led.cluster
        .accept(record(3, BackupOutcome::Stored(volume, Ok(led.time))));
    led.cluster
        .accept(record(2, BackupOutcome::Stored(volume, Err("late".into()))));
    assert_eq!(led.check("backup_overdue").unwrap().subjects, ["b"]);
    assert_eq!(
        led.check("backup_failed").or(led.check("repository_failing")),
        None
    );

    led.cluster
        .snapshot(volume, "backup-0123abcd-20270101T000000.000Z");
    led.cluster.accept(set(None));
    led.run(3, &configured);
    assert_eq!(
        Vec::from_iter(led.cluster.services(volume).snapshots.keys()),
        [&snapshot]
    );
    assert!(led.cluster.state.map.repositories.is_empty() && led.check("backup_overdue").is_none());
    assert_eq!(
        led.check("backups_stopped"),
        None,
        "an administrator has asked for it"
    );
}

#[test]
fn a_half_updated_volume_gets_neither_hosts_nor_snapshots() {
    let (mut led, volume) = led();
    let cluster = &mut led.cluster;
    let former = cluster.snapshot(volume, "s");
    let begin = |writer| FillCommand::BeginUpdate {
        volume,
        writer,
        former,
    };
    let finish = |writer| FillCommand::FinishUpdate { volume, writer };
    let snapshot = C::CreateSnapshot(crate::services::NewSnapshot {
        name: "t".into(),
        volumes: [(volume, [9; 16])].into(),
        at: 1,
        schedule: None,
    });
    let attach = Command::AllowHost {
        volume,
        host: host(),
        shared: None,
    };
    cluster.accept(begin(1).into());
    cluster.accept(begin(2).into());
    cluster.refuses(finish(1), "taken volume a over");
    cluster.refuses(snapshot, "revert a@s");
    cluster.refuses(attach.clone(), "revert a@s");
    assert!(cluster.services(volume).for_root().is_in_flux());
    cluster.refuses(
        C::DeleteSnapshot {
            volume,
            snapshot: former,
        },
        "revert a@s",
    );
    let torn = cluster.services(volume).clone();
    cluster.accept(finish(2).into());
    let whole = cluster.services(volume).clone();
    // A rewind brings the mark back with the half-written contents, and takes the mark away with them.
    assert!(whole.clone().with_contents_of(torn.clone()).is_in_flux());
    assert!(!torn.with_contents_of(whole).is_in_flux());
    assert_eq!(cluster.accept(finish(2).into()), Reply::Unchanged);
    cluster.refuses(finish(1), "taken volume a over");
    cluster.accept(attach);
    cluster.refuses(begin(3), "is attached");
}
