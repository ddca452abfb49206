//! Tests of the commands of self-healing, and of the placement and the leader's decisions that follow from them.

mod leader;
mod quarantine;

use std::collections::BTreeSet;

use weft_proto::band::{Band, BandPurpose, ChunkSize, Geometry};
use weft_proto::id::{BandId, DriveId, Epoch, NodeId, PoolId, StripeNumber, VolumeId};

use crate::command::BandRequest;
use crate::command::NewVolume;
use crate::command::drives::HealCommand;
use crate::command::history::VolumeHealth;
use crate::leader::propose::propose_bands;
use crate::map::scrub::ScrubProgress;
use crate::map::{DriveCondition, DriveState, Origin};
use crate::redundancy::MissingDrives;
use crate::tests::{Checked, geometry, new_volume};
use crate::{Command, Level, Refusal, Reply};

/// A cluster with drives of 256 MiB, and a volume that node 1 serves from a band on the first drives.
fn serving(nodes: u32, geometry: Geometry) -> (Checked, VolumeId, Band) {
    let mut cluster = Checked::cluster(nodes, 256, geometry);
    let volume = cluster.volume("v");
    let band = cluster.serve(volume, 1);
    (cluster, volume, band)
}

fn ids(drives: &[u32]) -> BTreeSet<DriveId> {
    drives.iter().copied().map(DriveId).collect()
}

fn out(drives: &[u32], out: bool, by: Origin) -> Command {
    Command::Heal(HealCommand::SetOut {
        drives: ids(drives),
        out,
        by,
    })
}

fn drain(drives: &[u32], draining: bool) -> Command {
    Command::Heal(HealCommand::SetDraining {
        drives: ids(drives),
        draining,
        by: Origin::Operator,
    })
}

fn set_state(drive: u32, state: DriveState) -> Command {
    Command::SetDriveState {
        drive: DriveId(drive),
        state,
    }
}

/// Returns the drives that placement proposes for 20 bands, and the width of the first.
fn placed(cluster: &Checked, volume: VolumeId) -> (BTreeSet<DriveId>, u8) {
    let request = BandRequest {
        volume,
        epoch: cluster.state.map.volumes[&volume].epoch,
        request: 999,
        purpose: BandPurpose::User,
        chunk_size: ChunkSize::Mib1,
        count: 20,
        patient: false,
        tier: Default::default(),
    };
    let Ok(Command::GrantBands { proposals, .. }) = propose_bands(&cluster.state, &request) else {
        panic!("no bands");
    };
    (
        proposals.iter().flat_map(|band| band.drives.clone()).collect(),
        proposals[0].geometry.k,
    )
}

#[test]
fn healing_and_volumes_without_parity_need_level_2() {
    let (mut cluster, ..) = Checked::serving_at(Level::VERSIONED);
    assert!(matches!(
        cluster.refuse(out(&[1], true, Origin::Operator)),
        Refusal::NeedsLevel { .. }
    ));
    let striped = Command::CreateVolume(NewVolume {
        geometry: Geometry::with_optional_parity(2, 0),
        ..new_volume("scratch")
    });
    assert!(matches!(cluster.refuse(striped.clone()), Refusal::Invalid { .. }));
    let (mut cluster, ..) = serving(3, geometry(1, 1));
    assert_eq!(cluster.accept(striped), Reply::Volume(VolumeId(2)));
}

#[test]
fn the_leader_never_undoes_an_operators_mark() {
    let (mut cluster, ..) = serving(4, geometry(2, 1));
    cluster.accept(out(&[2], true, Origin::Operator));
    for is_out in [true, false] {
        assert_eq!(
            cluster.accept(out(&[2], is_out, Origin::Automatic)),
            Reply::Unchanged
        );
    }
    cluster.accept(out(&[2], false, Origin::Operator));
    assert_eq!(cluster.state.map.drives[&DriveId(2)].out, None);
    assert_eq!(
        cluster.refuse(out(&[2, 9], true, Origin::Operator)),
        Refusal::NoSuchDrive(DriveId(9))
    );
}

#[test]
fn a_drain_needs_a_spare_failure_domain() {
    let (mut cluster, ..) = serving(4, geometry(2, 1));
    cluster.accept(drain(&[2], true));
    let refusal = cluster.refuse(drain(&[3], true));
    assert!(
        matches!(
            refusal,
            Refusal::NoSpareDomain {
                available: 2,
                needed: 3,
                ..
            }
        ),
        "{refusal}"
    );
    cluster.accept(drain(&[2], false));
    let node = NodeId(3);
    cluster.accept(Command::Heal(HealCommand::SetNodeDraining {
        node,
        draining: true,
    }));
    assert!(cluster.state.map.nodes[&node].draining && cluster.state.map.drives[&DriveId(3)].is_leaving());
}

#[test]
fn a_drain_and_a_wider_code_need_room() {
    let (mut cluster, volume, _) = serving(3, geometry(1, 1));
    for _ in 0..3 {
        cluster
            .grant(volume, BandPurpose::Internal, ChunkSize::Mib64)
            .accepted()
            .unwrap();
    }
    for _ in 0..48 {
        cluster
            .grant(volume, BandPurpose::Internal, ChunkSize::Mib1)
            .accepted()
            .unwrap();
    }
    // 482 MiB and a reserve of 68 MiB fit into three drives of 256 MiB, and not into two.
    assert!(matches!(
        cluster.refuse(drain(&[1], true)),
        Refusal::WouldNotFit {
            available_mib: 512,
            ..
        }
    ));
    let set = |k, m| Command::SetGeometry {
        volume,
        geometry: geometry(k, m),
    };
    assert!(matches!(cluster.refuse(set(1, 2)), Refusal::WouldNotFit { .. }));
    assert!(matches!(cluster.refuse(set(2, 2)), Refusal::TooFewDomains { .. }));
    cluster.accept(set(2, 1));
}

#[test]
fn a_new_geometry_starts_with_the_next_epoch() {
    let (mut cluster, volume, _) = serving(4, geometry(1, 1));
    cluster.accept(Command::SetGeometry {
        volume,
        geometry: geometry(2, 2),
    });
    assert_eq!(cluster.band(volume).geometry, geometry(1, 1));
    cluster.accept(Command::Handover {
        volume,
        epoch: Epoch(1),
        last_stripe: StripeNumber(9),
        in_doubt: Vec::new(),
        to: NodeId(1),
    });
    let found = &cluster.state.map.volumes[&volume];
    assert_eq!(
        (found.geometry, found.next_geometry, found.geometry_since),
        (geometry(2, 2), None, Some(Epoch(2)))
    );
}

#[test]
fn new_bands_avoid_leaving_and_slow_drives_while_writes_can_do_without_them() {
    let (mut cluster, volume, _) = serving(4, geometry(2, 1));
    let set_condition = |drive, condition| {
        Command::Heal(HealCommand::SetCondition {
            drive: DriveId(drive),
            condition,
        })
    };
    cluster.accept(drain(&[1], true));
    assert_eq!(placed(&cluster, volume), (ids(&[2, 3, 4]), 2));
    cluster.accept(set_condition(2, DriveCondition::Slow));
    assert_eq!(placed(&cluster, volume), (ids(&[3, 4]), 1));
    cluster.accept(set_condition(3, DriveCondition::Unreachable));
    assert_eq!(
        placed(&cluster, volume),
        (ids(&[2, 4]), 1),
        "the slow drive is needed"
    );
    cluster.accept(set_state(2, DriveState::Failed));
    assert_eq!(
        placed(&cluster, volume),
        (ids(&[1, 4]), 1),
        "the draining drive is needed"
    );
}

#[test]
fn a_slow_drive_gets_bands_again_before_the_others_are_too_full_to_share_any_with_it() {
    let (mut cluster, volume, _) = serving(3, geometry(2, 1));
    cluster.accept(Command::Heal(HealCommand::SetCondition {
        drive: DriveId(2),
        condition: DriveCondition::Slow,
    }));
    for (percent, expected) in [(40, ids(&[1, 3])), (60, ids(&[1, 2, 3]))] {
        for drive in [DriveId(1), DriveId(3)] {
            let space = &mut cluster.state.chunks.get_mut(&drive).unwrap().space;
            while space.allocated_mib() * 100 < space.capacity_mib() * percent {
                space.allocate(ChunkSize::Mib1).unwrap();
            }
        }
        assert_eq!(placed(&cluster, volume).0, expected, "at {percent} %");
    }
}

#[test]
fn health_follows_the_weakest_band() {
    let (mut cluster, _, band) = serving(5, geometry(2, 2));
    let mut after = |command| {
        cluster.accept(command);
        let found = MissingDrives::of(&cluster.state.map).assess(band.geometry, [&band]);
        (found.health, found.failures_to_spare)
    };
    assert_eq!(
        after(set_state(5, DriveState::Failed)),
        (VolumeHealth::Healthy, 2)
    );
    assert_eq!(
        after(out(&[1], true, Origin::Operator)),
        (VolumeHealth::Healthy, 2),
        "it can still be read"
    );
    assert_eq!(
        after(set_state(1, DriveState::Offline)),
        (VolumeHealth::Degraded, 1)
    );
    assert_eq!(
        after(set_state(2, DriveState::Failed)),
        (VolumeHealth::Critical, 0)
    );
    assert_eq!(
        after(set_state(3, DriveState::Offline)),
        (VolumeHealth::Unavailable, 0)
    );
    assert_eq!(
        after(out(&[3], true, Origin::Automatic)),
        (VolumeHealth::Unavailable, 0)
    );
    assert_eq!(after(out(&[3], true, Origin::Operator)), (VolumeHealth::Lost, 0));
}

#[test]
fn only_an_empty_pool_is_deleted() {
    let (mut cluster, volume, _) = serving(3, geometry(1, 1));
    let pool = PoolId(1);
    cluster.accept(Command::SetPoolGeometry {
        pool,
        geometry: geometry(2, 1),
    });
    assert_eq!(cluster.state.map.volumes[&volume].geometry, geometry(1, 1));
    assert!(matches!(
        cluster.refuse(Command::DeletePool { pool }),
        Refusal::PoolInUse { volumes: 1, .. }
    ));
    cluster.accept(Command::DeleteVolume { volume });
    cluster.accept(Command::FinishDelete {
        volume,
        epoch: Epoch(1),
        in_doubt: None,
    });
    assert_eq!(cluster.accept(Command::DeletePool { pool }), Reply::Applied);
    assert_eq!(cluster.accept(Command::DeletePool { pool }), Reply::Unchanged);
}

#[test]
fn late_commands_neither_restart_a_scrub_nor_move_it_back() {
    let (mut cluster, volume, _) = serving(3, geometry(1, 1));
    let start = |pass, by| Command::StartScrub {
        volume,
        pass,
        at: 100,
        by,
    };
    let record = |pass, cursor, finished| Command::RecordScrub {
        volume,
        epoch: Epoch(1),
        pass,
        progress: ScrubProgress {
            cursor: Some(BandId(cursor)),
            ..ScrubProgress::default()
        },
        finished,
    };
    for (command, expected) in [
        (start(1, Origin::Automatic), Reply::Applied),
        (start(2, Origin::Automatic), Reply::Unchanged),
        (start(2, Origin::Operator), Reply::Applied),
        (record(1, 9, true), Reply::Unchanged),
        (record(2, 5, false), Reply::Applied),
        (record(2, 4, false), Reply::Unchanged),
        (record(2, 9, true), Reply::Applied),
        (start(2, Origin::Operator), Reply::Unchanged),
    ] {
        assert_eq!(cluster.accept(command.clone()), expected, "{command:?}");
    }
    let scrub = cluster.state.map.volumes[&volume].scrub;
    assert_eq!(
        (scrub.running, scrub.last.map(|last| last.number)),
        (None, Some(2))
    );
}
