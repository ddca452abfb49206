//! Which chunks are deallocated, and what holds them meanwhile.

use weft_proto::band::{BandPurpose, ChunkSize, GrantMark};
use weft_proto::id::{DriveId, IncarnationId, NodeId};

use crate::command::DriveCommand;
use crate::command::drives::{Deallocation, HealCommand};
use crate::command::recovery::RecoveryCommand;
use crate::map::policy::PolicySetting;
use crate::tests::{Checked, geometry};
use crate::{Command, Level, Refusal, Reply};

const DRIVE: DriveId = DriveId(2);
const KEEPER: IncarnationId = IncarnationId(2);

fn begin(cluster: &mut Checked) -> Option<Deallocation> {
    match cluster.accept(Command::Drive(DriveCommand::BeginDeallocation {
        drive: DRIVE,
        by: KEEPER,
        max_mib: 128,
    })) {
        Reply::Deallocation(batch) => Some(batch),
        _ => None,
    }
}

fn finish(cluster: &mut Checked, batch: &Deallocation) -> Reply {
    let chunks = batch.chunks.iter().map(|(listed, _)| *listed).collect();
    cluster.apply(Command::Drive(DriveCommand::FinishDeallocation {
        by: KEEPER,
        chunks,
    }))
}

/// Deallocates until two commands in a row find nothing, and returns the MiB that were.
fn drain(cluster: &mut Checked) -> Vec<u32> {
    let mut mibs = Vec::new();
    while let Some(batch) = begin(cluster).or_else(|| begin(cluster)) {
        assert!(batch.chunks.iter().map(|(_, size)| size.mib()).sum::<u32>() <= 128);
        assert_eq!(finish(cluster, &batch), Reply::Applied);
        mibs.extend(
            batch
                .chunks
                .iter()
                .flat_map(|(listed, size)| listed.chunk.offset_mib..listed.chunk.offset_mib + size.mib()),
        );
    }
    mibs.sort_unstable();
    mibs
}

/// Returns a cluster in which three chunks of 64 MiB and one of 8 MiB have just been freed on [`DRIVE`], and their MiB.
fn freed() -> (Checked, Vec<u32>) {
    let mut cluster = served(Level::SMALL_CLUSTERS);
    assert_eq!(drain(&mut cluster), Vec::from_iter(2..65));
    let mibs = free_chunks(&mut cluster);
    (cluster, mibs)
}

/// Returns a cluster with one volume, which has reached `level` after its drives were added.
fn served(level: Level) -> Checked {
    let mut cluster = Checked::cluster_at(Level::INITIAL, 2, 8192, geometry(1, 1));
    cluster.state.map.level = level;
    let volume = cluster.volume("v");
    cluster.serve(volume, 1);
    cluster
}

/// Grants five bands and returns four of them. Returns the MiB that this has freed.
fn free_chunks(cluster: &mut Checked) -> Vec<u32> {
    let volume = weft_proto::id::VolumeId(1);
    let mut bands = Vec::new();
    let mut mibs = Vec::new();
    for size in [
        ChunkSize::Mib64,
        ChunkSize::Mib64,
        ChunkSize::Mib64,
        ChunkSize::Mib8,
        ChunkSize::Mib8,
    ] {
        let Reply::Bands(granted) = cluster.grant(volume, BandPurpose::Internal, size) else {
            panic!("no band");
        };
        bands.push(granted[0].id);
    }
    bands.pop();
    mibs.extend(65..65 + 200);
    let epoch = cluster.state.map.volumes[&volume].epoch;
    cluster.accept(Command::ReturnBands { volume, epoch, bands });
    mibs
}

#[test]
fn space_that_was_freed_before_the_first_deallocation_is_deallocated_once() {
    for has_run_at_level_7 in [false, true] {
        let mut cluster = served(Level::SMALL_CLUSTERS);
        let volume = weft_proto::id::VolumeId(1);
        let Reply::Bands(granted) = cluster.grant(volume, BandPurpose::Internal, ChunkSize::Mib64) else {
            panic!("no band");
        };
        let epoch = cluster.state.map.volumes[&volume].epoch;
        cluster.accept(Command::ReturnBands {
            volume,
            epoch,
            bands: vec![granted[0].id],
        });
        if has_run_at_level_7 {
            assert!(!drain(&mut cluster).contains(&65));
        }
        cluster.state.map.level = Level::MAX;
        let mibs = drain(&mut cluster);
        assert_eq!(mibs.len() as u64, cluster.state.chunks[&DRIVE].space.free_mib());
        assert!(mibs.contains(&65) && drain(&mut cluster).is_empty());
    }
}

#[test]
fn a_new_drive_has_only_its_freed_space_deallocated() {
    let mut cluster = served(Level::MAX);
    cluster
        .state
        .chunks_mut(DRIVE)
        .unwrap()
        .space
        .start_freed_record();
    let mibs = free_chunks(&mut cluster);
    assert_eq!(drain(&mut cluster), mibs);
}

#[test]
fn freed_chunks_are_deallocated_once_after_a_wait() {
    let (mut cluster, mibs) = freed();
    assert_eq!(begin(&mut cluster), None);
    assert_eq!(drain(&mut cluster), mibs);
    assert!(!cluster.state.chunks[&DRIVE].space.may_have_freed());
}

#[test]
fn a_chunk_that_is_in_use_again_is_left_out() {
    let (mut cluster, mibs) = freed();
    assert_eq!(begin(&mut cluster), None);
    cluster.grant(
        weft_proto::id::VolumeId(1),
        BandPurpose::Internal,
        ChunkSize::Mib64,
    );
    assert_eq!(drain(&mut cluster), mibs[64..]);
}

#[test]
fn the_chunks_of_a_dead_agent_wait_for_its_fence() {
    let (mut cluster, _) = freed();
    begin(&mut cluster);
    let batch = begin(&mut cluster).unwrap();
    cluster.start(NodeId(2));
    assert_eq!(
        finish(&mut cluster, &batch),
        Reply::Refused(Refusal::IncarnationIsDead(KEEPER))
    );
    assert_eq!(cluster.state.chunks[&DRIVE].quarantine.len(), batch.chunks.len());
    cluster.fence(KEEPER, &[DRIVE.0]);
    assert!(cluster.state.chunks[&DRIVE].quarantine.is_empty());
}

#[test]
fn metadata_from_before_a_deallocation_is_noticed() {
    let (mut cluster, _) = freed();
    let mut backup = cluster.state.clone();
    begin(&mut cluster);
    let serial = begin(&mut cluster).unwrap().serial;
    let check = Command::Recovery(RecoveryCommand::CheckMarks(
        [(
            DRIVE,
            GrantMark {
                generation: 0,
                serial,
            },
        )]
        .into(),
    ));
    assert_eq!(cluster.accept(check.clone()), Reply::Unchanged);
    backup.apply(check);
    assert!(backup.map.outdated.is_some());
}

#[test]
fn nothing_is_deallocated_after_a_recovery_until_the_rate_is_set() {
    let (mut cluster, mibs) = freed();
    cluster.state.map.cluster.as_mut().unwrap().generation = 1;
    let set = |value| {
        Command::Heal(HealCommand::SetPolicy {
            setting: PolicySetting::DeallocateMibPerSecond,
            value,
        })
    };
    assert!(cluster.state.map.is_deallocation_paused() && drain(&mut cluster).is_empty());
    cluster.accept(set(0));
    assert!(drain(&mut cluster).is_empty());
    cluster.accept(set(256));
    assert_eq!(drain(&mut cluster), mibs);
}

#[test]
fn freed_chunks_stay_while_a_server_with_data_is_down() {
    let mut cluster = served(Level::MAX);
    drain(&mut cluster);
    let mibs = free_chunks(&mut cluster);
    cluster.accept(Command::MarkDead {
        incarnation: IncarnationId(1),
    });
    assert_eq!(drain(&mut cluster), Vec::<u32>::new());
    cluster.start(NodeId(1));
    assert_eq!(drain(&mut cluster), mibs);
}
