use weft_block::memory::MemoryDrive;
use weft_proto::band::{DriveClass, Geometry};
use weft_proto::id::{ClusterId, Epoch, LayerId, StripeNumber, VolumeId};
use weft_volume::format::header::HeaderKey;
use weft_volume::testing::World;

use super::super::{Place, Survey};
use super::*;

/// A copy: drive, offset in MiB, column and intact shards.
type Seen = (u32, u32, u8, u32);

/// Places 2+1 bands, each with the rows that it uses and its copies, on drives 1 to 4. Drive 9 is missing. Returns the
/// chunk size and the chunks of each.
fn placed(bands: &[(u32, &[Seen])]) -> Vec<(u32, Vec<(u32, u32)>)> {
    let world = World::new(1);
    let env = world.env(world.incarnation());
    let drive = |id: u32| FoundDrive {
        place: Place::Server(format!("n{id}")),
        name: format!("d{id}"),
        uuid: DriveUuid([id as u8; 16]),
        id: Some(DriveId(id)),
        class: DriveClass::Tlc,
        area_mib: 1..257,
        generation: 0,
        catalog: None,
        device: MemoryDrive::device(4096),
        chunks: Vec::new(),
        zones: None,
    };
    let survey = Survey {
        cluster: ClusterId([1; 16]),
        key: HeaderKey([2; 32]),
        servers: Vec::new(),
        drives: (1..=4).map(drive).collect(),
        hints: Vec::new(),
        unix_now: 0,
    };
    let mut topology = Topology::new(&*env, &survey);
    topology.add_missing(&*env, DriveId(9), ChunkSize::Mib1);
    topology
        .overwritten
        .extend((1..=4).map(|id| (DriveUuid([id; 16]), 40, BandId(1))));
    let draft = |(id, (rows, seen)): (u64, &(u32, &[Seen]))| {
        let chunk = |&(drive, offset_mib, column, shards): &Seen| {
            let chunk = FoundChunk {
                volume: VolumeId(1),
                layer: LayerId(1),
                epoch: Epoch(1),
                band: BandId(id),
                geometry: Geometry { k: 2, m: 1 },
                column,
                offset_mib,
                shards,
                rows: *rows,
                columns_used: if shards == 1 { 0b011 } else { 0b111 },
                // Copies at offset 40 have lost their first rows.
                first_stripe: StripeNumber(if offset_mib == 40 { 3 } else { 1 }),
                last_plain_stripe: StripeNumber(1),
                closed_through: StripeNumber(0),
                host_blocks_end: 0,
                roots: Vec::new(),
                first_row: 0,
            };
            (DriveId(drive), chunk)
        };
        let chunks: Vec<_> = seen.iter().map(chunk).collect();
        let found: Vec<_> = chunks.iter().map(|(drive, chunk)| (*drive, chunk)).collect();
        Draft::inferred(&topology, &found)
    };
    let drafts = (1..).zip(bands).map(draft).collect();
    let shown = |band: Band| {
        let chunks = band.columns.iter().map(|chunk| (chunk.drive.0, chunk.offset_mib));
        (band.chunk_size.mib(), chunks.collect())
    };
    place(&*env, &mut topology, drafts)
        .into_iter()
        .map(shown)
        .collect()
}

#[test]
fn the_complete_copy_wins_over_a_half_written_and_an_overwritten_one() {
    let seen = [
        (4, 1, 0, 30),
        (1, 7, 0, 60),
        (1, 2, 0, 5),
        (2, 1, 1, 60),
        (3, 1, 2, 60),
    ];
    assert_eq!(placed(&[(256, &seen)])[0].1, [(1, 7), (2, 1), (3, 1)]);
}

#[test]
fn an_old_copy_yields_its_drive_to_another_column() {
    // Column 0 moved from drive 1 to 4, without a hole that the old copy has. Column 1 then moved from 2 to 1.
    let seen = [
        (1, 1, 0, 61),
        (4, 1, 0, 60),
        (2, 1, 1, 9),
        (1, 2, 1, 60),
        (3, 1, 2, 60),
    ];
    assert_eq!(placed(&[(256, &seen)])[0].1, [(4, 1), (1, 2), (3, 1)]);
}

#[test]
fn a_contested_chunk_stays_with_the_band_that_cannot_do_without() {
    // The first band's column 0 has moved to the missing drive. The second has few shards in its old chunk, and its own
    // column 2 is on the missing drive.
    let moved = [(1, 1, 0, 55), (2, 1, 1, 60), (3, 1, 2, 60)];
    let young = [(1, 1, 0, 2), (2, 2, 1, 40)];
    let bands = placed(&[(256, &moved), (200, &young)]);
    assert_eq!(bands[0].1, [(9, 1), (2, 1), (3, 1)]);
    assert_eq!(bands[1].1, [(1, 1), (2, 2), (9, 2)]);
}

#[test]
fn a_column_that_was_never_written_does_not_count_as_missing() {
    let bands = placed(&[(2, &[(1, 1, 0, 1)])]);
    let drives: Vec<u32> = bands[0].1.iter().map(|(drive, _)| *drive).collect();
    assert_eq!(drives, [1, 9, 2]);
}

#[test]
fn a_band_with_few_rows_gets_the_chunk_size_of_its_slab() {
    let full = [(1, 1, 0, 60), (2, 1, 1, 60), (3, 1, 2, 60)];
    let nearly_empty = [(1, 9, 0, 2), (2, 9, 1, 2), (4, 65, 2, 2)];
    let next_to_that = [(4, 73, 0, 2), (2, 65, 1, 2), (3, 65, 2, 2)];
    let bands = placed(&[(2000, &full), (4, &nearly_empty), (4, &next_to_that)]);
    assert_eq!(bands[1], (8, vec![(1, 9), (2, 9), (4, 65)]));
    assert_eq!(bands[2], (8, vec![(4, 73), (2, 65), (3, 65)]));
}

#[test]
fn a_copy_that_has_lost_its_start_loses_although_it_has_more_shards() {
    let seen = [(1, 40, 0, 62), (4, 1, 0, 60), (2, 1, 1, 60), (3, 1, 2, 60)];
    assert_eq!(placed(&[(256, &seen)])[0].1[0], (4, 1));
}

#[test]
fn a_damaged_second_copy_is_no_reason_to_give_way() {
    // The second band's column 2 is on the missing drive, so it cannot take its damaged old copy of column 0.
    let moved = [(1, 1, 0, 30), (2, 1, 1, 60), (3, 1, 2, 60)];
    let rebuilt = [(1, 1, 0, 20), (4, 1, 0, 19), (2, 2, 1, 20)];
    assert_eq!(placed(&[(256, &moved), (100, &rebuilt)])[1].1[0], (1, 1));
}

#[test]
fn the_remains_of_two_old_copies_do_not_displace_a_complete_one() {
    // Column 0 moved from drive 1 to the missing one, column 1 from 2 to 1, and both old chunks were reused.
    let seen = [(1, 40, 0, 50), (2, 40, 1, 50), (1, 2, 1, 60), (3, 1, 2, 60)];
    assert_eq!(placed(&[(256, &seen)])[0].1, [(9, 1), (1, 2), (3, 1)]);
}
