//! Clones that are stronger than their bases.

use weft_placement::{DomainLevel, DriveClass};
use weft_proto::id::{NodeId, PoolId, VolumeId};
use weft_proto::units::MIB;

use super::{POOL, cluster, described, moved, strength};
use crate::command::drives::HealCommand;
use crate::command::pools::{SpaceCommand, TierCommand};
use crate::command::services::{GapCommand, ServiceCommand};
use crate::command::{Command, NewVolume, Reply};
use crate::health::{self, Code, RaftView, Severity};
use crate::level::Level;
use crate::map::Origin;
use crate::map::pool::FastPool;
use crate::map::services::WrappedKey;
use crate::model::gaps::{Cause, Closing};
use crate::report::{AgentReport, Reports};
use crate::tests::{Checked, geometry, new_volume};

fn weak_base(level: Level) -> (Checked, VolumeId, VolumeId) {
    let mut cluster = cluster(level);
    let base = cluster.served("base", geometry(2, 0));
    let clone = cluster.clone_as(base, described("clone", geometry(2, 1)), None);
    (cluster, base, clone)
}

fn confirm_flatten(cluster: &mut Checked, volume: VolumeId) {
    let epoch = cluster.state.map.volumes[&volume].epoch;
    cluster.accept(ServiceCommand::ConfirmFlatten { volume, epoch }.into());
}

/// As if the snapshots were of an earlier level, so that only the owners' reports tell their sizes.
fn forget_snapshot_sizes(cluster: &mut Checked) {
    for volume in cluster.state.map.volumes.values_mut() {
        for snapshot in volume.services.snapshots.values_mut() {
            snapshot.stored_bytes = None;
        }
    }
}

fn large(name: &str, pool: PoolId, m: u8) -> NewVolume {
    NewVolume {
        size_bytes: 1 << 40,
        pool,
        ..described(name, geometry(2, m))
    }
}

/// Returns the leader's commands if `base` has `bytes` of data, and all other volumes have none.
fn due_with(cluster: &Checked, base: VolumeId, bytes: u64) -> Vec<Command> {
    let mut reports = cluster.reports_of(0);
    let report = reports.get_mut(&NodeId(1)).unwrap().volumes.get_mut(&base);
    report.unwrap().logical_bytes = bytes;
    cluster.state.due_remedies(&reports)
}

#[test]
fn copies_in_pools_on_the_same_drives_share_the_room() {
    let mut cluster = cluster(Level::MAX);
    let other = cluster.other_pool("other", geometry(2, 1), DomainLevel::Node, DriveClass::Tlc);
    let base = cluster.created(Command::CreateVolume(large("base", POOL, 0)));
    let first = cluster.clone_as(base, large("first", POOL, 1), None);
    cluster.clone_as(base, large("second", other, 1), None);
    forget_snapshot_sizes(&mut cluster);
    assert_eq!(
        due_with(&cluster, base, 1500 * MIB),
        [GapCommand::Flatten(first).into()]
    );
    assert_eq!(due_with(&cluster, base, 100 * MIB).len(), 2);
}

#[test]
fn a_copy_needs_room_for_the_snapshot_and_not_for_what_its_volume_got_later() {
    let mut cluster = cluster(Level::MAX);
    let base = cluster.created(Command::CreateVolume(large("base", POOL, 0)));
    let clone = cluster.clone_as(base, large("clone", POOL, 1), None);
    assert_eq!(
        due_with(&cluster, base, 4096 * MIB),
        [GapCommand::Flatten(clone).into()]
    );
    let compression = weft_proto::compression::Compression::Zstd;
    cluster.accept(
        ServiceCommand::SetCompression {
            volume: base,
            compression,
        }
        .into(),
    );
    assert_eq!(
        due_with(&cluster, base, 4096 * MIB),
        [],
        "the copy may be far larger than the snapshot"
    );
}

#[test]
fn a_clone_does_not_wait_for_a_base_that_has_no_room() {
    let mut cluster = cluster(Level::MAX);
    let pool = cluster.other_pool("small", geometry(2, 1), DomainLevel::Node, DriveClass::Tlc);
    let base = cluster.created(Command::CreateVolume(large("base", POOL, 0)));
    let middle = cluster.clone_as(base, large("middle", pool, 1), None);
    let last = cluster.clone_as(middle, large("last", POOL, 1), None);
    cluster.accept(SpaceCommand::SetQuota { pool, bytes: 8 * MIB }.into());
    forget_snapshot_sizes(&mut cluster);
    assert_eq!(
        due_with(&cluster, base, 100 * MIB),
        [GapCommand::Flatten(last).into()]
    );
}

#[test]
fn a_move_lasts_while_the_base_still_copies_from_the_former_pool() {
    let mut cluster = cluster(Level::MAX);
    let pool = cluster.other_pool("other", geometry(2, 1), DomainLevel::Node, DriveClass::Tlc);
    let base = cluster.served("base", geometry(2, 1));
    let middle = cluster.clone_as(base, large("middle", pool, 1), None);
    let last = cluster.clone_as(middle, large("last", POOL, 1), None);
    cluster.accept(moved(last, pool));
    cluster.next_epoch(last);
    cluster.accept(ServiceCommand::Flatten { volume: middle }.into());
    cluster.lead();
    assert_eq!(cluster.gaps(last), [(Cause::BaseInOtherPool, Closing::BySource)]);
    let origin = |cluster: &Checked| cluster.state.map.volumes[&last].tiers.origin;
    assert!(origin(&cluster).is_some(), "the move can still be cancelled");
    confirm_flatten(&mut cluster, middle);
    assert_eq!((cluster.gaps(last), origin(&cluster)), (vec![], None));
}

#[test]
fn a_clone_with_more_parity_than_its_base_is_flattened() {
    let (mut cluster, _, clone) = weak_base(Level::MAX);
    assert_eq!(cluster.verdict(clone).achieved, strength(0));
    let (severity, message) = cluster.finding(Code::ProtectionGap).unwrap();
    assert_eq!(severity, Severity::Warning, "{message}");
    weft_message::assert_says!(message, "the base base");
    assert!(
        cluster.state.due_remedies(&Reports::new()).is_empty(),
        "the size is unknown"
    );

    assert_eq!([cluster.lead(), cluster.lead()], [1, 0]);
    assert_eq!(cluster.gaps(clone), [(Cause::WeakerBase, Closing::Copying)]);
    confirm_flatten(&mut cluster, clone);
    assert_eq!(cluster.verdict(clone).achieved, strength(1));
    assert_eq!(cluster.finding(Code::ProtectionGap), None);
}

#[test]
fn an_encrypted_clone_of_a_plain_base_is_flattened() {
    let mut cluster = cluster(Level::MAX);
    let base = cluster.served("base", geometry(2, 1));
    let key = WrappedKey {
        cluster_key: "0123456789abcdef".into(),
        wrapped: "x".into(),
    };
    let clone = cluster.clone_as(base, new_volume("clone"), Some(key));
    assert!(!cluster.verdict(clone).is_encrypted);
    cluster.lead();
    assert_eq!(cluster.gaps(clone), [(Cause::PlainBase, Closing::Copying)]);
    confirm_flatten(&mut cluster, clone);
    assert!(cluster.verdict(clone).is_encrypted);
}

#[test]
fn no_server_may_fail_if_only_one_has_the_key() {
    let mut cluster = cluster(Level::MAX);
    let key = WrappedKey {
        cluster_key: "0123456789abcdef".into(),
        wrapped: "x".into(),
    };
    let new = Box::new(new_volume("v"));
    let volume = cluster.created(ServiceCommand::CreateEncrypted { new, key });
    let map = &cluster.state.map;
    let served_with = |holders: u32| {
        let mut reports = Reports::new();
        for node in map.nodes.values() {
            let mut report = AgentReport::new(node.incarnation.unwrap());
            report
                .missing_keys
                .extend((node.id.0 > holders).then(|| "0123456789abcdef".to_owned()));
            reports.insert(node.id, report);
        }
        let raft = RaftView {
            voters: map.nodes.keys().copied().collect(),
            ..RaftView::default()
        };
        let health = health::assess(&cluster.state, &reports, &raft, 0);
        health.volumes[&volume].may_fail.unwrap().served.servers
    };
    assert_eq!([5, 2, 1].map(served_with), [1, 1, 0]);
}

#[test]
fn a_move_to_a_pool_whose_fast_pool_has_the_base_ends() {
    let mut cluster = cluster(Level::MAX);
    cluster.add_drives_of(DriveClass::Scm, 256);
    let pool = cluster.other_pool("fast", geometry(2, 1), DomainLevel::Node, DriveClass::Scm);
    let fast_pool = Some(FastPool {
        pool,
        may_be_weaker: false,
    });
    cluster.accept(
        TierCommand::SetFastPool {
            pool: POOL,
            fast_pool,
        }
        .into(),
    );
    let base = cluster.created(Command::CreateVolume(large("base", pool, 1)));
    let clone = cluster.clone_as(base, large("clone", pool, 1), None);
    cluster.accept(moved(clone, POOL));
    cluster.next_epoch(clone);
    assert_eq!(cluster.state.map.volumes[&clone].tiers.origin, None);
}

#[test]
fn a_cancelled_flattening_does_not_start_again() {
    let (mut cluster, _, volume) = weak_base(Level::MAX);
    cluster.lead();
    cluster.accept(ServiceCommand::CancelFlatten { volume }.into());
    assert_eq!(cluster.lead(), 0);
    assert_eq!(
        cluster.accept(GapCommand::Flatten(volume).into()),
        Reply::Unchanged
    );
    assert_eq!(cluster.verdict(volume).open_gaps().count(), 0);
    assert_eq!(cluster.finding(Code::ProtectionGap).unwrap().0, Severity::Note);
    cluster.accept(ServiceCommand::Flatten { volume }.into());
    assert_eq!(cluster.gaps(volume), [(Cause::WeakerBase, Closing::Copying)]);
}

#[test]
fn a_base_that_gets_the_parity_ends_the_flattening() {
    let (mut cluster, base, clone) = weak_base(Level::MAX);
    cluster.lead();
    cluster.accept(Command::SetGeometry {
        volume: base,
        geometry: geometry(2, 1),
    });
    cluster.lead();
    assert!(!cluster.is_flattening(clone));
    assert_eq!(cluster.gaps(clone), [(Cause::WeakerBase, Closing::BySource)]);
    cluster.next_epoch(base);
    cluster.publish(base, 0);
    assert_eq!(cluster.gaps(clone), []);
}

#[test]
fn only_the_first_strong_clone_of_a_chain_is_flattened() {
    let (mut cluster, _, first) = weak_base(Level::MAX);
    let second = cluster.clone_as(first, described("second", geometry(2, 1)), None);
    assert_eq!(cluster.lead(), 1);
    assert_eq!(cluster.gaps(second), [(Cause::WeakerBase, Closing::BySource)]);

    cluster.accept(ServiceCommand::Trash { volume: first, at: 0 }.into());
    assert_eq!([cluster.lead(), cluster.lead()], [1, 1]);
    assert_eq!(
        [first, second].map(|clone| cluster.is_flattening(clone)),
        [false, true]
    );
}

#[test]
fn flattenings_start_only_as_far_as_they_fit_and_a_few_at_a_time() {
    let mut cluster = cluster(Level::MAX);
    let base = cluster.created(Command::CreateVolume(large("base", POOL, 0)));
    let clones = ["a", "b", "c", "d", "e"].map(|name| cluster.clone_as(base, large(name, POOL, 1), None));
    forget_snapshot_sizes(&mut cluster);
    let mut due = |bytes| {
        let mut reports = cluster.reports_of(0);
        reports
            .get_mut(&NodeId(1))
            .unwrap()
            .volumes
            .get_mut(&base)
            .unwrap()
            .logical_bytes = bytes;
        let closing = cluster.state.protections(&reports)[&clones[4]].gaps[0].closing;
        let commands = cluster.state.due_remedies(&reports);
        commands
            .iter()
            .for_each(|command| _ = cluster.accept(command.clone()));
        (commands.len(), closing)
    };
    assert_eq!(due(4096 * MIB), (0, Closing::NoRoom));
    assert_eq!(due(1500 * MIB), (1, Closing::NoRoom));
    assert_eq!(
        due(1500 * MIB),
        (0, Closing::NoRoom),
        "the first copy has claimed the room"
    );
    assert_eq!(due(MIB), (3, Closing::Waiting));
}

#[test]
fn a_clone_takes_its_inherited_data_along_only_when_it_is_moved() {
    let mut cluster = cluster(Level::MAX);
    let pool = cluster.other_pool("other", geometry(2, 1), DomainLevel::Node, DriveClass::Tlc);
    let base = cluster.served("base", geometry(2, 1));
    let created_there = cluster.clone_as(
        base,
        NewVolume {
            pool,
            ..new_volume("there")
        },
        None,
    );
    assert_eq!(cluster.verdict(created_there).pools, [POOL, pool].into());
    let volume = cluster.clone_as(base, new_volume("moved"), None);
    assert_eq!(cluster.lead(), 0);

    cluster.accept(moved(volume, pool));
    assert_eq!(cluster.lead(), 1);
    assert_eq!(
        cluster.gaps(volume)[1],
        (Cause::BaseInOtherPool, Closing::Copying)
    );
    cluster.accept(TierCommand::CancelMove { volume }.into());
    cluster.lead();
    assert!(!cluster.is_flattening(volume));
}

#[test]
fn an_outage_is_no_gap() {
    let mut cluster = cluster(Level::MAX);
    let pool = cluster.other_pool("drives", geometry(2, 2), DomainLevel::Drive, DriveClass::Tlc);
    cluster.add_drives_of(DriveClass::Tlc, 1024);
    let base = cluster.created(Command::CreateVolume(NewVolume {
        pool,
        ..new_volume("base")
    }));
    let clone = cluster.clone_as(base, described("clone", geometry(1, 2)), None);
    cluster.accept(Command::Heal(HealCommand::SetOut {
        drives: [4, 5].map(weft_proto::id::DriveId).into(),
        out: true,
        by: Origin::Automatic,
    }));
    assert_eq!((cluster.lead(), cluster.gaps(clone)), (0, vec![]));
}

#[test]
fn a_volume_operator_learns_of_a_gap_without_the_hidden_name() {
    let mut cluster = cluster(Level::MAX);
    let pool = cluster.other_pool("tenant", geometry(2, 1), DomainLevel::Node, DriveClass::Tlc);
    let base = cluster.served("golden", geometry(2, 0));
    let clone = cluster.clone_as(
        base,
        NewVolume {
            pool,
            ..new_volume("vm")
        },
        None,
    );
    let mut health = health::assess(&cluster.state, &cluster.reports_of(MIB), &RaftView::default(), 0);
    health.restrict_to(&cluster.state.map, &[pool].into());
    assert_eq!(Vec::from_iter(health.protection.keys()), [&clone]);
    assert!(!health.protection[&clone].lacks_source);
    let text = format!("{:?}", health.checks);
    weft_message::assert_says!(text, "protection_gap", "!golden");
}
