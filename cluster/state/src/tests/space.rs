//! Bands, chunks, quarantine and the reserve.

use weft_placement::DriveClass;
use weft_proto::band::{BandPurpose, ChunkSize, Geometry};
use weft_proto::id::{DriveId, DriveUuid, Epoch, IncarnationId, NodeId, PoolId};

use super::{Checked, geometry, new_volume};
use crate::command::BandRequest;
use crate::command::{BandProposal, NewDrive, NewVolume};
use crate::leader::propose::propose_bands;
use crate::map::{DriveHome, DriveState};
use crate::{Command, Level, Refusal, Reply};

#[test]
fn a_repeated_request_gets_the_same_bands() {
    let (mut cluster, volume, _) = Checked::serving();
    let command = Command::GrantBands {
        volume,
        epoch: Epoch(1),
        request: 1234,
        purpose: BandPurpose::User,
        chunk_size: ChunkSize::Mib8,
        proposals: vec![BandProposal {
            geometry: geometry(1, 1),
            drives: vec![DriveId(1), DriveId(3)],
        }],
        tier: Default::default(),
    };
    let first = cluster.accept(command.clone());
    let before = cluster.state.clone();
    assert_eq!(cluster.accept(command), first);
    assert_eq!(cluster.state, before);
}

/// As where three servers begin, one of them is down, and the default pool is for six.
#[test]
fn a_narrow_volume_of_a_wide_pool_is_granted_bands_on_what_is_left() {
    let mut cluster = Checked::cluster(3, 256, geometry(4, 2));
    let narrow = NewVolume {
        geometry: Some(geometry(2, 1)),
        ..new_volume("v")
    };
    let Reply::Volume(volume) = cluster.accept(Command::CreateVolume(narrow)) else {
        panic!("a volume was created");
    };
    cluster.serve(volume, 1);
    cluster.accept(Command::SetDriveState {
        drive: DriveId(3),
        state: DriveState::Offline,
    });
    let request = BandRequest {
        volume,
        epoch: Epoch(1),
        request: 99,
        purpose: BandPurpose::User,
        chunk_size: ChunkSize::Mib1,
        count: 1,
        patient: false,
        tier: Default::default(),
    };
    let granted = propose_bands(&cluster.state, &request).unwrap();
    assert!(matches!(cluster.accept(granted), Reply::Bands(bands) if bands.len() == 1));
}

/// What is left on a few large drives is no reserve for those who need more of them.
#[test]
fn a_narrow_volume_does_not_make_others_lose_their_reserve() {
    let allocatable = |volumes: &[Geometry]| {
        let mut cluster = Checked::cluster(6, 64, geometry(4, 2));
        for node in 1..=2 {
            cluster.accept(Command::AddDrive(NewDrive {
                uuid: DriveUuid([100 + node as u8; 16]),
                name: format!("large-{node}"),
                home: DriveHome::Node(NodeId(node)),
                class: DriveClass::Tlc,
                start_mib: 1,
                end_mib: 1 + 512,
                registrants_max: 16,
                indirection_unit: Default::default(),
                zones: None,
            }));
        }
        for (index, geometry) in volumes.iter().enumerate() {
            cluster.accept(Command::CreateVolume(NewVolume {
                geometry: Some(*geometry),
                ..new_volume(&format!("v{index}"))
            }));
        }
        cluster
            .state
            .pool_space(&cluster.state.map.pools[&PoolId(1)])
            .free_allocatable_mib
    };
    assert_eq!(allocatable(&[geometry(4, 2)]), 6 * 64);
    assert_eq!(allocatable(&[geometry(4, 2), geometry(2, 1)]), 6 * 64);
    assert_eq!(allocatable(&[geometry(2, 1)]), 6 * 64 + 2 * 512);
}

/// Its shards lie on more drives than a band of the pool's own geometry has.
#[test]
fn a_wide_volume_of_a_narrow_pool_does_not_take_everybodys_space() {
    let mut cluster = Checked::cluster(6, 256, geometry(1, 1));
    let space = |cluster: &Checked| cluster.state.pool_space(&cluster.state.map.pools[&PoolId(1)]);
    cluster.accept(Command::CreateVolume(new_volume("narrow")));
    let before = space(&cluster).free_allocatable_mib;
    cluster.accept(Command::CreateVolume(NewVolume {
        geometry: Some(geometry(4, 2)),
        ..new_volume("wide")
    }));
    assert_eq!(space(&cluster).free_allocatable_mib, before);
}

#[test]
fn a_band_is_granted_only_where_the_owner_is_registered_and_domains_differ() {
    let mut cluster = Checked::cluster(3, 256, geometry(1, 1));
    let volume = cluster.volume("v");
    // A new life of node 1 is registered nowhere yet.
    let fresh = cluster.start(NodeId(1));
    cluster.begin(volume, 1).unwrap();
    let propose = |drives: Vec<u32>, k| Command::GrantBands {
        volume,
        epoch: Epoch(1),
        request: 1,
        purpose: BandPurpose::Internal,
        chunk_size: ChunkSize::Mib1,
        proposals: vec![BandProposal {
            geometry: geometry(k, 1),
            drives: drives.into_iter().map(DriveId).collect(),
        }],
        tier: Default::default(),
    };
    assert_eq!(
        cluster.refuse(propose(vec![1, 2], 1)),
        Refusal::ProposalConflict { drive: DriveId(1) }
    );
    cluster.register(fresh);
    assert_eq!(
        cluster.refuse(propose(vec![2, 2], 1)),
        Refusal::ProposalConflict { drive: DriveId(2) },
        "shards never double up"
    );
    assert!(matches!(
        cluster.refuse(propose(vec![1, 2, 3], 2)),
        Refusal::Invalid { .. }
    ));
    cluster.accept(Command::MarkDead {
        incarnation: IncarnationId(3),
    });
    assert_eq!(
        cluster.refuse(propose(vec![1, 3], 1)),
        Refusal::ProposalConflict { drive: DriveId(3) },
        "its node is down"
    );
    assert!(matches!(
        cluster.accept(propose(vec![1, 2], 1)),
        Reply::Bands(bands) if bands.len() == 1
    ));
}

#[test]
fn below_level_7_host_writes_leave_the_reserve_and_the_engine_may_use_it() {
    // Four domains for 1+1: the largest one, 640 MiB, is kept for its rebuild, and 10 % for the engine at most.
    let mut cluster = Checked::cluster_at(Level::SCALE, 4, 640, geometry(1, 1));
    let volume = cluster.volume("v");
    cluster.serve(volume, 1);
    let pool = cluster.state.map.pools[&PoolId(1)].clone();
    let space = cluster.state.pool_space(&pool);
    assert_eq!((space.capacity_mib, space.rebuild_reserve_mib), (2560, 640));
    assert_eq!(
        space.internal_reserve_mib, 80,
        "4 bands of 2 chunks of 8 MiB, and one part in 160"
    );
    let refused = loop {
        match fullest(&mut cluster, volume, BandPurpose::User) {
            Reply::Bands(_) => {}
            Reply::Refused(refusal) => break refusal,
            reply => panic!("{reply:?}"),
        }
    };
    let Refusal::NoSpace {
        free_mib,
        reserve_mib,
    } = refused
    else {
        panic!("{refused:?}");
    };
    assert_eq!(reserve_mib, 720);
    assert!((720..720 + 128).contains(&free_mib), "{free_mib} MiB left");
    assert!(matches!(
        fullest(&mut cluster, volume, BandPurpose::Internal),
        Reply::Bands(_)
    ));
}

/// Found by the simulator with drives of 12 MiB (seed 1010): a server was offline while hosts wrote, the others were
/// filled, and what was free lay where the engines' own bands could not use it.
#[test]
fn hosts_leave_a_reserve_that_bands_can_reach() {
    let mut cluster = Checked::cluster(3, 96, geometry(2, 1));
    let volume = cluster.volume("v");
    cluster.serve(volume, 1);
    let pool = cluster.state.map.pools[&PoolId(1)].clone();
    cluster.accept(Command::SetDriveState {
        drive: DriveId(3),
        state: DriveState::Failed,
    });
    let grant = |request, purpose, geometry: Geometry, drives: Vec<u32>| Command::GrantBands {
        volume,
        epoch: Epoch(1),
        request,
        purpose,
        chunk_size: ChunkSize::Mib1,
        proposals: vec![BandProposal {
            geometry,
            drives: drives.into_iter().map(DriveId).collect(),
        }],
        tier: Default::default(),
    };
    let fill = |cluster: &mut Checked, geometry, drives: &[u32]| loop {
        let request = cluster.state.next.band + 1000;
        match cluster.apply(grant(request, BandPurpose::User, geometry, drives.to_vec())) {
            Reply::Bands(_) => {}
            Reply::Refused(Refusal::NoSpace { .. }) => break,
            reply => panic!("{reply:?}"),
        }
    };
    // As wide as two domains allow, until nothing is left to hosts; then the third one is back, empty.
    fill(&mut cluster, geometry(1, 1), &[1, 2]);
    cluster.accept(Command::SetDriveState {
        drive: DriveId(3),
        state: DriveState::Online,
    });
    fill(&mut cluster, geometry(2, 1), &[1, 2, 3]);
    let space = cluster.state.pool_space(&pool);
    assert!(
        space.free_mib > 70 + space.reserve_mib(),
        "free on the third: {space:?}"
    );
    assert!(space.free_allocatable_mib >= space.reserve_mib(), "{space:?}");
    for request in 0..4 {
        cluster.accept(grant(
            request,
            BandPurpose::Internal,
            geometry(2, 1),
            vec![1, 2, 3],
        ));
    }
}

/// One drive of a server has failed, and the other one is full.
#[test]
fn a_full_server_leaves_what_is_free_on_the_others_to_hosts() {
    let mut cluster = Checked::cluster(3, 96, geometry(2, 1));
    for node in 1..=2 {
        cluster.accept(Command::AddDrive(NewDrive {
            uuid: DriveUuid([10 + node as u8; 16]),
            name: format!("more-{node}"),
            home: DriveHome::Node(NodeId(node)),
            class: DriveClass::Tlc,
            start_mib: 1,
            end_mib: 97,
            registrants_max: 16,
            indirection_unit: Default::default(),
            zones: None,
        }));
    }
    cluster.register(IncarnationId(1));
    let volume = cluster.volume("v");
    cluster.serve(volume, 1);
    let refused = (100..).find_map(|request| {
        let request = BandRequest {
            volume,
            epoch: Epoch(1),
            request,
            purpose: BandPurpose::User,
            chunk_size: ChunkSize::Mib1,
            count: 1,
            patient: false,
            tier: Default::default(),
        };
        let proposed = propose_bands(&cluster.state, &request);
        proposed.map(|command| drop(cluster.accept(command))).err()
    });
    assert!(matches!(refused, Some(Refusal::NoSpace { .. })), "{refused:?}");
    let pool = &cluster.state.map.pools[&PoolId(1)];
    let space = cluster.state.pool_space(pool);
    assert!(space.free_mib <= space.reserve_mib() + 3, "{space:?}");
}

/// One band of 64 MiB chunks on the two emptiest drives.
fn fullest(cluster: &mut Checked, volume: weft_proto::id::VolumeId, purpose: BandPurpose) -> Reply {
    let mut drives: Vec<(u64, DriveId)> = cluster
        .state
        .chunks
        .iter()
        .map(|(id, chunks)| (chunks.space.allocated_mib(), *id))
        .collect();
    drives.sort_unstable();
    let request = cluster.state.next.band + 1_000_000;
    cluster.apply(Command::GrantBands {
        volume,
        epoch: Epoch(1),
        request,
        purpose,
        chunk_size: ChunkSize::Mib64,
        proposals: vec![BandProposal {
            geometry: geometry(1, 1),
            drives: drives[..2].iter().map(|(_, id)| *id).collect(),
        }],
        tier: Default::default(),
    })
}

#[test]
fn what_the_live_owner_frees_is_free_at_once_but_for_the_chunks_it_lists() {
    let (mut cluster, volume, first) = Checked::serving();
    let second = cluster.band(volume);
    let mut update = cluster.root(volume, second.id, &[first.id]);
    update.in_doubt = vec![first.columns[1]];
    cluster.accept(Command::PublishRoot { update });
    let of = |cluster: &Checked, index: usize| {
        cluster.state.chunks[&first.columns[index].drive]
            .space
            .is_allocated(first.columns[index].offset_mib, first.chunk_size)
    };
    assert!(!of(&cluster, 0));
    assert!(of(&cluster, 1), "a write is still under way there");
    cluster.fence(IncarnationId(1), &[first.columns[1].drive.0]);
    assert!(!of(&cluster, 1));
}

#[test]
fn a_root_outside_of_the_volumes_bands_is_refused() {
    let (mut cluster, volume, band) = Checked::serving();
    for update in [
        cluster.root(volume, weft_proto::id::BandId(99), &[]),
        cluster.root(volume, band.id, &[band.id]),
        cluster.root(volume, band.id, &[weft_proto::id::BandId(99)]),
    ] {
        assert!(matches!(
            cluster.refuse(Command::PublishRoot { update }),
            Refusal::NoSuchBand(_)
        ));
    }
}

#[test]
fn returned_bands_are_free_and_may_be_returned_again() {
    let (mut cluster, volume, _) = Checked::serving();
    let free_mib = |cluster: &Checked| {
        Vec::from_iter(
            cluster
                .state
                .chunks
                .values()
                .map(|chunks| chunks.space.free_mib()),
        )
    };
    let before = free_mib(&cluster);
    let band = cluster.band(volume);
    let back = Command::ReturnBands {
        volume,
        epoch: Epoch(1),
        bands: vec![band.id],
    };
    assert_eq!(cluster.accept(back.clone()), Reply::Applied);
    assert_eq!(free_mib(&cluster), before);
    assert_eq!(cluster.accept(back), Reply::Unchanged);
}

#[test]
fn a_deleted_volume_gives_its_space_back_once_its_owner_has_stopped() {
    let (mut cluster, volume, _) = Checked::serving();
    cluster.accept(Command::DeleteVolume { volume });
    assert_eq!(
        cluster.refuse(Command::ResizeVolume {
            volume,
            size_bytes: 2 << 30
        }),
        Refusal::NoSuchVolume(volume)
    );
    cluster.accept(Command::FinishDelete {
        volume,
        epoch: Epoch(1),
        in_doubt: Some(vec![]),
    });
    assert!(
        cluster
            .state
            .chunks
            .values()
            .all(|chunks| chunks.space.allocated_mib() == 0)
    );
    assert_eq!(
        cluster.accept(Command::DeleteVolume { volume }),
        Reply::Unchanged,
        "the answer may have been lost"
    );
}

#[test]
fn a_dead_owners_deleted_volume_leaves_its_chunks_in_quarantine() {
    let (mut cluster, volume, _) = Checked::serving();
    cluster.accept(Command::Batch(vec![
        Command::DeleteVolume { volume },
        Command::MarkDead {
            incarnation: IncarnationId(1),
        },
        // What a dead owner said before counts for nothing.
        Command::FinishDelete {
            volume,
            epoch: Epoch(1),
            in_doubt: Some(vec![]),
        },
    ]));
    assert_eq!(quarantined_mib(&cluster), 2);
    cluster.fence(IncarnationId(1), &[1, 2, 3]);
    assert!(
        cluster
            .state
            .chunks
            .values()
            .all(|chunks| chunks.space.allocated_mib() == 0)
    );
}

/// Nobody fences anybody there any more.
#[test]
fn a_drive_that_failed_is_removed_although_dead_writers_are_on_record_there() {
    let (mut cluster, volume, band) = Checked::serving();
    let failed = band.columns[1].drive;
    let remove = Command::SetDriveState {
        drive: failed,
        state: DriveState::Removed,
    };
    assert!(matches!(
        cluster.refuse(remove.clone()),
        Refusal::DriveInUse { used_mib: 1, .. }
    ));
    cluster.accept(Command::MarkDead {
        incarnation: IncarnationId(1),
    });
    cluster.accept(Command::DeleteVolume { volume });
    cluster.accept(Command::FinishDelete {
        volume,
        epoch: Epoch(1),
        in_doubt: None,
    });
    assert_eq!(quarantined_mib(&cluster), 2);
    cluster.accept(remove);
    assert_eq!(quarantined_mib(&cluster), 1);
}

fn quarantined_mib(cluster: &Checked) -> u64 {
    let chunks = cluster.state.chunks.values();
    chunks.map(|chunks| chunks.quarantined_mib()).sum()
}

#[test]
fn a_deleted_volumes_chunks_with_a_write_under_way_wait_for_their_owners_fence() {
    let (mut cluster, volume, written) = Checked::serving();
    cluster.band(volume);
    cluster.accept(Command::DeleteVolume { volume });
    cluster.accept(Command::FinishDelete {
        volume,
        epoch: Epoch(1),
        in_doubt: Some(vec![written.columns[1]]),
    });
    assert_eq!(quarantined_mib(&cluster), 1, "of four chunks, the one it listed");
    let drives = [written.columns[1].drive.0];
    cluster.accept(Command::MarkDead {
        incarnation: IncarnationId(1),
    });
    cluster.fence(IncarnationId(1), &drives);
    assert_eq!(quarantined_mib(&cluster), 0);
}

/// A leader may hold an owner to be dead before that is committed, and ask without it.
#[test]
fn a_deletion_that_its_live_owner_did_not_finish_drains_nothing() {
    let (mut cluster, volume, _) = Checked::serving();
    cluster.accept(Command::DeleteVolume { volume });
    cluster.accept(Command::FinishDelete {
        volume,
        epoch: Epoch(1),
        in_doubt: None,
    });
    assert_eq!(quarantined_mib(&cluster), 2);
}

#[test]
fn below_level_7_a_pool_is_low_on_space_before_hosts_are_refused_and_roomy_again_when_bands_are_freed() {
    let mut cluster = Checked::cluster_at(Level::SCALE, 4, 256, geometry(1, 1));
    let volume = cluster.volume("v");
    let first = cluster.serve(volume, 1);
    let pool = cluster.state.map.volumes[&volume].pool;
    let mut granted = Vec::new();
    let mut noticed_after = None;
    for request in 0.. {
        let drives = [1 + request as u32 % 4, 1 + (request as u32 + 1) % 4];
        let reply = cluster.state.apply(Command::GrantBands {
            volume,
            epoch: Epoch(1),
            request: 1000 + request,
            purpose: BandPurpose::User,
            chunk_size: ChunkSize::Mib8,
            proposals: vec![BandProposal {
                geometry: geometry(1, 1),
                drives: drives.into_iter().map(DriveId).collect(),
            }],
            tier: Default::default(),
        });
        match reply {
            Reply::Bands(bands) => granted.extend(bands.into_iter().map(|band| band.id)),
            Reply::Refused(Refusal::NoSpace { .. }) => break,
            reply => panic!("{reply:?}"),
        }
        if cluster.state.map.pools[&pool].is_low_on_space {
            noticed_after.get_or_insert(granted.len());
        }
    }
    let noticed_after = noticed_after.expect("the pool was never tight");
    assert!(noticed_after < granted.len(), "only when it was full");
    assert!(noticed_after > granted.len() / 2, "when it was half empty");
    let before = cluster.state.map.version;
    let update = cluster.root(volume, first.id, &granted);
    cluster.accept(Command::PublishRoot { update });
    assert!(!cluster.state.map.pools[&pool].is_low_on_space);
    assert!(cluster.state.map.version > before, "watchers are told");
}
