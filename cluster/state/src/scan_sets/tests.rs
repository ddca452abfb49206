//! Grants, roots and renewals of scan sets, in any order.

use weft_proto::band::{Band, BandPurpose, ChunkSize};
use weft_proto::id::{DriveId, VolumeId};
use weft_proto::scan_set::ScanSet;

use super::SPARE_MIB_MAX;
use crate::command::drives::ScanSetCommand;
use crate::replay::OldFeature;
use crate::tests::{Checked, geometry};
use crate::{Command, Refusal, Reply};

const DRIVE: DriveId = DriveId(1);

fn serving(drive_mib: u32) -> (Checked, VolumeId, Band) {
    let mut cluster = Checked::cluster(2, drive_mib, geometry(1, 1));
    let volume = cluster.volume("v");
    let root = cluster.serve(volume, 1);
    (cluster, volume, root)
}

fn prepare(cluster: &mut Checked) -> ScanSet {
    match cluster.accept(
        ScanSetCommand::Prepare {
            drive: DRIVE,
            spare_mib: 64,
        }
        .into(),
    ) {
        Reply::ScanSet(set) => set,
        other => panic!("{other:?}"),
    }
}

fn confirm(cluster: &mut Checked, number: u64) {
    cluster.accept(ScanSetCommand::Confirm { drive: DRIVE, number }.into());
}

#[test]
fn every_set_that_the_drive_may_have_holds_every_uncovered_chunk() {
    for seed in 0..12_u64 {
        let (mut cluster, volume, root) = serving([700, 15 << 20, 200][seed as usize % 3]);
        let mut possible = vec![prepare(&mut cluster)];
        let (mut random, mut grants) = (seed, 0);
        for _ in 0..300 {
            random = random
                .wrapping_mul(6_364_136_223_846_793_005)
                .wrapping_add(1_442_695_040_888_963_407);
            let others = cluster.state.layouts[&volume].bands.keys().copied().skip(1);
            let some = Vec::from_iter(others.filter(|band| (band.0 + (random >> 40)).is_multiple_of(3)));
            match (random >> 33) % 10 {
                0 => possible.push(prepare(&mut cluster)),
                1 | 2 => {
                    possible.drain(..possible.len() - 1);
                    confirm(&mut cluster, possible[0].number);
                }
                3 => {
                    _ = cluster.accept(Command::PublishRoot {
                        update: cluster.root(volume, root.id, &some),
                    })
                }
                4 => {
                    let mut update = cluster.root(volume, root.id, &[]);
                    update.coverage.bands.extend(some.iter().map(|band| (*band, 0)));
                    cluster.accept(Command::PublishRoot { update });
                }
                size => {
                    let size = [ChunkSize::Mib1, ChunkSize::Mib64, ChunkSize::Mib8][size as usize % 3];
                    grants += u32::from(matches!(
                        cluster.grant(volume, BandPurpose::Internal, size),
                        Reply::Bands(_)
                    ));
                }
            }
            for chunk in cluster.state.chunks[&DRIVE].space.uncovered_chunks() {
                assert!(
                    possible.iter().all(|set| set.ranges.contains(&chunk)),
                    "seed {seed}: {chunk:?}"
                );
            }
        }
        assert!(grants > 50, "seed {seed}: {grants} grants");
    }
}

#[test]
fn the_set_of_a_full_drive_shrinks_when_a_root_covers_its_bands() {
    let (mut cluster, volume, root) = serving(15 << 20);
    for _ in 0..100 {
        cluster.grant(volume, BandPurpose::User, ChunkSize::Mib64);
    }
    assert_eq!(prepare(&mut cluster).ranges.mib(), 102 * 64);
    confirm(&mut cluster, 1);
    assert!(cluster.state.map.scan_sets_due.is_empty());
    let mut update = cluster.root(volume, root.id, &[]);
    update
        .coverage
        .bands
        .extend(cluster.state.layouts[&volume].bands.keys().map(|band| (*band, 0)));
    // The root has another version of this one.
    update.coverage.bands[50].1 = 1;
    cluster.accept(Command::PublishRoot { update });
    assert!(cluster.state.map.scan_sets_due.contains(&DRIVE));
    assert_eq!(prepare(&mut cluster).ranges.mib(), 3 * 64);
}

#[test]
fn a_filled_drive_gets_a_new_set_as_soon_as_a_chunk_is_freed() {
    let (mut cluster, volume, root) = serving(256);
    cluster.state.map.level = OldFeature::ScanSets.level();
    while let Reply::Bands(_) = cluster.grant(volume, BandPurpose::Internal, ChunkSize::Mib8) {}
    prepare(&mut cluster);
    confirm(&mut cluster, 1);
    assert!(cluster.state.map.scan_sets_due.is_empty());
    let freed = *cluster.state.layouts[&volume].bands.keys().nth(2).unwrap();
    let update = cluster.root(volume, root.id, &[freed]);
    cluster.accept(Command::PublishRoot { update });
    assert!(cluster.state.map.scan_sets_due.contains(&DRIVE));
    prepare(&mut cluster);
    confirm(&mut cluster, 2);
    assert!(!cluster.state.map.scan_sets_due.contains(&DRIVE));
    let granted = cluster.grant(volume, BandPurpose::Internal, ChunkSize::Mib8);
    assert!(matches!(granted, Reply::Bands(_)), "{granted:?}");
}

#[test]
fn a_small_filled_drive_reuses_freed_chunks_without_a_new_set() {
    for (drive_mib, is_whole) in [(1024, true), (SPARE_MIB_MAX as u32 + 64, false)] {
        let (mut cluster, volume, root) = serving(drive_mib);
        for size in [ChunkSize::Mib64, ChunkSize::Mib8] {
            while let Reply::Bands(_) = cluster.grant(volume, BandPurpose::Internal, size) {}
        }
        let mut update = cluster.root(volume, root.id, &[]);
        let bands = Vec::from_iter(cluster.state.layouts[&volume].bands.keys().copied());
        update.coverage.bands.extend(bands.iter().map(|band| (*band, 0)));
        cluster.accept(Command::PublishRoot { update });
        assert_eq!(
            prepare(&mut cluster).ranges.mib() == u64::from(drive_mib),
            is_whole
        );
        confirm(&mut cluster, 1);
        let update = cluster.root(volume, root.id, &bands[1..2]);
        cluster.accept(Command::PublishRoot { update });
        let granted = cluster.grant(volume, BandPurpose::Internal, ChunkSize::Mib8);
        assert_eq!(matches!(granted, Reply::Bands(_)), is_whole, "{granted:?}");
        assert_eq!(cluster.state.map.scan_sets_due.contains(&DRIVE), !is_whole);
    }
}

#[test]
fn a_grant_waits_for_a_new_set_when_the_drive_has_an_unexpected_one() {
    let (mut cluster, volume, _) = serving(4096);
    prepare(&mut cluster);
    confirm(&mut cluster, 1);
    confirm(&mut cluster, 7);
    let refused = cluster.grant(volume, BandPurpose::User, ChunkSize::Mib8);
    assert_eq!(
        refused,
        Reply::Refused(Refusal::AwaitsScanSet {
            drive: DRIVE,
            needed_mib: 8
        })
    );
    cluster.accept(
        ScanSetCommand::Request {
            drive: DRIVE,
            needed_mib: 640,
        }
        .into(),
    );
    prepare(&mut cluster);
    confirm(&mut cluster, 2);
    for _ in 0..10 {
        assert!(matches!(
            cluster.grant(volume, BandPurpose::User, ChunkSize::Mib64),
            Reply::Bands(_)
        ));
    }
}
