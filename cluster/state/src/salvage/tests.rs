use weft_message::assert_says;
use weft_proto::id::{DriveId, Epoch, IncarnationId, NodeId, StripeNumber, VolumeId};

use crate::command::drives::HealCommand;
use crate::command::history::Stamp;
use crate::command::recovery::SalvageCommand;
use crate::command::services::{NewSnapshot, ServiceCommand};
use crate::map::salvage::{Loss, Outcome};
use crate::map::{DriveState, Origin};
use crate::tests::{Checked, geometry};
use crate::{Command, Level, Refusal, Reply};

const LOST: [DriveId; 2] = [DriveId(1), DriveId(2)];

/// Returns four nodes with a 1+1 volume on the drives of the first two, which are down. The first one owned
/// it, and the third one is taking it over.
fn blocked_takeover() -> (Checked, VolumeId) {
    let mut cluster = Checked::cluster(4, 64, geometry(1, 1));
    let volume = cluster.volume("v");
    cluster.serve(volume, 1);
    assert_says!(refusal(&mut cluster, preview(volume, 1)), "needs no salvage");
    for incarnation in [1, 2].map(IncarnationId) {
        cluster.accept(Command::MarkDead { incarnation });
    }
    cluster.begin(volume, 3).unwrap();
    (cluster, volume)
}

fn mark_out(cluster: &mut Checked, drives: &[DriveId], by: Origin) {
    let (drives, out) = (drives.iter().copied().collect(), true);
    cluster.accept(Command::Heal(HealCommand::SetOut { drives, out, by }));
}

fn preview(volume: VolumeId, number: u64) -> Command {
    Command::Salvage(SalvageCommand::Preview { volume, number })
}

fn start(volume: VolumeId, number: u64, drives: &[DriveId], powered_off: Option<u32>) -> Command {
    Command::Salvage(SalvageCommand::Start {
        volume,
        number,
        drives: drives.iter().copied().collect(),
        recovers: Some(Epoch(1)),
        powered_off: powered_off.map(NodeId),
    })
}

fn refusal(cluster: &mut Checked, command: Command) -> String {
    cluster.refuse(command).to_string()
}

fn finish_takeover(cluster: &mut Checked, volume: VolumeId) -> Result<Reply, Refusal> {
    let band = cluster.band(volume);
    let finish = Command::FinishTakeover {
        update: cluster.root(volume, band.id, &[]),
        recovered: Some(Epoch(1)),
        ended_at: StripeNumber(1),
    };
    cluster.apply(finish).accepted()
}

#[test]
fn a_salvage_is_refused_while_a_missing_drive_may_return() {
    let (mut cluster, volume) = blocked_takeover();
    mark_out(&mut cluster, &LOST, Origin::Automatic);
    mark_out(&mut cluster, &LOST[..1], Origin::Operator);
    for command in [preview(volume, 1), start(volume, 1, &LOST, Some(1))] {
        assert_says!(
            refusal(&mut cluster, command),
            "may still return with its data: drive-2;"
        );
    }
    mark_out(&mut cluster, &LOST, Origin::Operator);
    assert_says!(
        refusal(&mut cluster, start(volume, 1, &LOST[..1], Some(1))),
        "changed since the preview"
    );
}

#[test]
fn the_fence_is_waived_only_for_a_former_owner_that_is_stated_to_be_off() {
    let (mut cluster, volume) = blocked_takeover();
    mark_out(&mut cluster, &LOST, Origin::Operator);
    cluster.accept(preview(volume, 1));
    assert!(matches!(
        finish_takeover(&mut cluster, volume),
        Err(Refusal::NotFenced { .. })
    ));
    for powered_off in [None, Some(2)] {
        assert_says!(
            refusal(&mut cluster, start(volume, 2, &LOST, powered_off)),
            "--powered-off node-1"
        );
    }
    cluster.accept(start(volume, 2, &LOST, Some(1)));
    assert!(
        !cluster.state.map.volumes[&volume]
            .salvage
            .waives_fence(Epoch(2), LOST[0])
    );
    finish_takeover(&mut cluster, volume).unwrap();
}

#[test]
fn a_former_owner_that_has_restarted_or_is_fenced_on_enough_drives_needs_no_statement() {
    for has_restarted in [true, false] {
        let (mut cluster, volume) = blocked_takeover();
        mark_out(&mut cluster, &LOST, Origin::Operator);
        if has_restarted {
            cluster.start(NodeId(1));
            let (drive, state) = (LOST[0], DriveState::Failed);
            cluster.accept(Command::SetDriveState { drive, state });
        } else {
            cluster.fence(IncarnationId(1), &[2]);
        }
        cluster.accept(start(volume, 1, &LOST, None));
        finish_takeover(&mut cluster, volume).unwrap();
    }
}

#[test]
fn repeated_commands_change_nothing_and_only_a_real_salvage_has_events() {
    let (mut cluster, volume) = blocked_takeover();
    mark_out(&mut cluster, &LOST, Origin::Operator);
    let epoch = Epoch(2);
    let reply = |number| {
        let loss = Loss {
            lost_bytes: 4096,
            ..Loss::default()
        };
        let outcome = Outcome::Done(loss);
        Command::Salvage(SalvageCommand::Complete {
            volume,
            epoch,
            number,
            outcome,
        })
    };
    let loss = Loss::default();
    let rewritten = Command::Salvage(SalvageCommand::RecordLoss { volume, epoch, loss });
    let commands = [
        preview(volume, 1),
        reply(1),
        start(volume, 2, &LOST, Some(1)),
        reply(2),
        rewritten,
    ];
    for (index, command) in commands.iter().enumerate() {
        let stamped = command.clone().stamped(Level::MAX, Stamp::default());
        assert_eq!(cluster.apply(stamped), Reply::Applied);
        for earlier in &commands[..=index] {
            assert_eq!(cluster.apply(earlier.clone()), Reply::Unchanged);
        }
        assert_eq!(
            cluster.state.map.volumes[&volume].salvage.loss.is_some(),
            index >= 3
        );
    }
    let events = cluster.state.history.list(None, 10);
    let kinds: Vec<&str> = events.iter().map(|event| event.kind.as_str()).collect();
    assert_eq!(
        kinds,
        [
            "salvage_started",
            "labels_changed",
            "volume_salvaged",
            "lost_blocks_cleared"
        ]
    );
}

#[test]
fn a_late_count_marks_only_the_snapshots_that_have_lost_blocks() {
    let mut cluster = Checked::cluster(2, 64, geometry(1, 1));
    let volume = cluster.volume("v");
    cluster.serve(volume, 1);
    let record = |lost_bytes, damaged_snapshots| {
        let loss = Loss {
            lost_bytes,
            damaged_snapshots,
            ..Loss::default()
        };
        let epoch = Epoch(1);
        Command::Salvage(SalvageCommand::RecordLoss { volume, epoch, loss })
    };
    cluster.accept(record(4096, None));
    for (uuid, name) in [(1, "before"), (2, "after")] {
        let snapshot = NewSnapshot {
            name: name.to_owned(),
            volumes: [(volume, [uuid; 16])].into(),
            at: 0,
            schedule: None,
        };
        cluster.accept(ServiceCommand::CreateSnapshot(snapshot).into());
    }
    let services = &cluster.state.map.volumes[&volume].services;
    let damaged = [services.snapshot_named("before").unwrap().0];
    cluster.accept(record(0, Some(damaged.into())));
    let volume = &cluster.state.map.volumes[&volume];
    let marked = Vec::from_iter(
        volume
            .services
            .marked_snapshots()
            .map(|(_, snapshot)| &snapshot.name),
    );
    assert_eq!(marked, ["before"]);
    assert!(volume.services.snapshot_named("after").is_some());
    assert_eq!(volume.salvage.loss, Some(Loss::default()));
}

#[test]
fn a_salvage_that_loses_only_the_log_marks_no_snapshot() {
    for (lost_bytes, is_marked) in [(0, false), (4096, true)] {
        let mut cluster = Checked::cluster(3, 64, geometry(1, 1));
        let volume = cluster.volume("v");
        cluster.serve(volume, 3);
        let snapshot = cluster.snapshot(volume, "good");
        let incarnation = IncarnationId(3);
        cluster.accept(Command::MarkDead { incarnation });
        let epoch = cluster.begin(volume, 1).unwrap();
        cluster.accept(start(volume, 1, &[], None));
        let loss = Loss {
            lost_bytes,
            ..Loss::default()
        };
        cluster.accept(Command::Salvage(SalvageCommand::Complete {
            volume,
            epoch,
            number: 1,
            outcome: Outcome::Done(loss),
        }));
        let mut marked = cluster.state.map.volumes[&volume].services.marked_snapshots();
        assert_eq!(marked.any(|(id, _)| *id == snapshot), is_marked);
    }
}
