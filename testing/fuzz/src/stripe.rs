//! The header block of a shard, as a scan finds it on a drive.
//!
//! A header that parses fits the place it was read from, its shape can be walked, and encoding it again gives a header
//! that parses to the same. An unknown version, which stops an engine, is reported only for a block with a valid tag.

use std::mem::offset_of;

use crc_fast::{CrcAlgorithm, checksum};
use weft_proto::band::{Band, ChunkAddress, ChunkSize, Geometry};
use weft_proto::id::{BandId, ClusterId, DriveId, Epoch, LayerId, Sequence, StripeNumber, VolumeId};
use weft_proto::units::{BLOCK_BYTES, Lba, LbaRange};
use weft_volume::entry::{ColumnSet, Shape};
use weft_volume::format::header::{
    BlockRecord, HeaderError, HeaderKey, MAGIC, ShardPart, StripeHeader, VERSION, VERSION_PACKED, ZeroRecord,
};
use weft_volume::format::packing::{Packing, Position};

use crate::input::Input;
use crate::memory::bounded;

const KEY: HeaderKey = HeaderKey([0x42; 32]);
const CLUSTER: ClusterId = ClusterId([0xc1; 16]);
const ROW: u32 = 7;

/// The fixed part, as `docs/format/stripe.md` has it: only what is made right here.
#[repr(C)]
struct Layout {
    magic: [u8; 8],
    version: [u8; 2],
    kmws: [u8; 4],
    d: [u8; 2],
    cluster: [u8; 16],
    volume: [u8; 8],
    layer: [u8; 8],
    epoch: [u8; 8],
    band: [u8; 8],
    stripe: [u8; 16],
    row: [u8; 4],
    skipped: [u8; 4],
    block_count: [u8; 2],
    zeroes_count: [u8; 2],
    length: [u8; 4],
    table_crc: [u8; 8],
    rsvd104: [u8; 24],
    common_tag: [u8; 16],
    shard: [u8; 16],
    shard_tag: [u8; 16],
    rsvd176: [u8; 16],
}
const FIXED: usize = size_of::<Layout>();
const _: () = assert!(FIXED == 192);
const COMMON_TAG: usize = offset_of!(Layout, common_tag);
const SHARD_TAG: usize = offset_of!(Layout, shard_tag);
const _: () = assert!(COMMON_TAG == 128 && SHARD_TAG == 160);

fn band() -> Band {
    Band {
        id: BandId(11),
        volume: VolumeId(12),
        layer: LayerId(13),
        epoch: Epoch(14),
        geometry: Geometry { k: 4, m: 2 },
        chunk_size: ChunkSize::Mib1,
        window_rows: 256,
        version: 1,
        columns: (0..6)
            .map(|drive| ChunkAddress {
                drive: DriveId(drive),
                offset_mib: 1,
            })
            .collect(),
    }
}

const IDENTITY: u8 = 1 << 0;
const LENGTH: u8 = 1 << 1;
const TAGS: u8 = 1 << 2;
/// Identity and length are those of a stripe with compressed blocks.
const PACKED: u8 = 1 << 3;

/// Makes right what `flags` says.
fn repair(block: &mut [u8], flags: u8) {
    let (version, record) = if flags & PACKED == 0 {
        (VERSION, 28)
    } else {
        (VERSION_PACKED, 30)
    };
    let mut put = |at: usize, bytes: &[u8]| block[at..at + bytes.len()].copy_from_slice(bytes);
    if flags & IDENTITY != 0 {
        let band = band();
        put(offset_of!(Layout, magic), &MAGIC);
        put(offset_of!(Layout, version), &version.to_le_bytes());
        put(offset_of!(Layout, cluster), &CLUSTER.0);
        put(offset_of!(Layout, volume), &band.volume.0.to_le_bytes());
        put(offset_of!(Layout, layer), &band.layer.0.to_le_bytes());
        put(offset_of!(Layout, epoch), &band.epoch.0.to_le_bytes());
        put(offset_of!(Layout, band), &band.id.0.to_le_bytes());
        put(offset_of!(Layout, row), &ROW.to_le_bytes());
    }
    if flags & LENGTH != 0 {
        let count = |at: usize| usize::from(u16::from_le_bytes([block[at], block[at + 1]]));
        let blocks = count(offset_of!(Layout, block_count));
        let zeroes = count(offset_of!(Layout, zeroes_count));
        let length = (FIXED + record * blocks + 32 * zeroes) as u32;
        let at = offset_of!(Layout, length);
        block[at..at + 4].copy_from_slice(&length.to_le_bytes());
    }
    if flags & TAGS != 0 {
        let at = offset_of!(Layout, length);
        let length = u32::from_le_bytes([block[at], block[at + 1], block[at + 2], block[at + 3]]) as usize;
        let crc = checksum(
            CrcAlgorithm::Crc64Nvme,
            block.get(FIXED..length).unwrap_or_default(),
        );
        let at = offset_of!(Layout, table_crc);
        block[at..at + 8].copy_from_slice(&crc.to_le_bytes());
        let tag = blake3::keyed_hash(&KEY.0, &block[..COMMON_TAG]);
        block[COMMON_TAG..COMMON_TAG + 16].copy_from_slice(&tag.as_bytes()[..16]);
        let tag = blake3::keyed_hash(&KEY.0, &block[COMMON_TAG..SHARD_TAG]);
        block[SHARD_TAG..SHARD_TAG + 16].copy_from_slice(&tag.as_bytes()[..16]);
    }
}

/// Byte 0: what is made right. Byte 1: the column. Then the block, filled up with zeroes if there is room for a header.
pub fn run(data: &[u8]) {
    let mut input = Input::new(data);
    let flags = input.u8();
    let column = input.u8();
    let mut block = input.rest().to_vec();
    if block.len() >= FIXED {
        block.resize(BLOCK_BYTES, 0);
        repair(&mut block, flags);
    }
    let band = band();
    bounded(64 << 10, || {
        let parsed = StripeHeader::parse(&block, &KEY, CLUSTER, &band, ROW, column);
        if let Err(HeaderError::Version(_)) = parsed {
            let tag = blake3::keyed_hash(&KEY.0, &block[..COMMON_TAG]);
            assert_eq!(block[COMMON_TAG..COMMON_TAG + 16], tag.as_bytes()[..16]);
        }
        let anywhere = StripeHeader::parse_anywhere(&block, &KEY, CLUSTER);
        let Ok((header, part)) = parsed else {
            return;
        };
        assert_eq!(anywhere, Ok((header.clone(), part)));
        let columns: Vec<u8> = header.shape.columns(header.geometry).collect();
        assert_eq!(columns.len(), usize::from(header.shape.w + band.geometry.m));
        assert_eq!(columns[usize::from(part.index)], column);
        let mut end = (0, 0);
        for position in (0..header.blocks.len()).map(|index| header.position(index)) {
            assert!(
                (position.shard, position.bytes().start) >= end,
                "blocks do not overlap"
            );
            end = (position.shard, position.bytes().end);
            assert!(end.0 < header.shape.w && end.1 <= usize::from(header.d) * BLOCK_BYTES);
        }
        assert!(header.row + 1 + u32::from(header.d) <= band.chunk_size.rows());
        let again = header.template(&KEY).shard(part);
        assert_eq!(
            StripeHeader::parse(&again, &KEY, CLUSTER, &band, ROW, column),
            Ok((header, part))
        );
    });
}

/// A full stripe, one with compressed blocks, a narrow one with a column passed over, and one of zero records only.
#[must_use]
pub fn seeds() -> Vec<Vec<u8>> {
    let header = |shape, d, blocks: u64, zeroes: u64| StripeHeader {
        cluster: CLUSTER,
        volume: VolumeId(12),
        layer: LayerId(13),
        epoch: Epoch(14),
        band: BandId(11),
        stripe: StripeNumber(17),
        closed_through: StripeNumber(16),
        complete_from: Some(StripeNumber(9)),
        row: ROW,
        d,
        geometry: Geometry { k: 4, m: 2 },
        shape,
        blocks: (0..blocks)
            .map(|block| BlockRecord {
                lba: Lba(100 + block),
                sequence: sequence(block),
                crc: 0x1234_5678,
            })
            .collect(),
        zeroes: (0..zeroes)
            .map(|range| ZeroRecord {
                range: LbaRange {
                    start: Lba(1000 * range),
                    count: 50,
                },
                sequence: sequence(range),
            })
            .collect(),
        positions: Default::default(),
    };
    let full = Shape {
        start: 0,
        w: 4,
        skipped: ColumnSet::NONE,
    };
    let narrow = Shape {
        start: 5,
        w: 1,
        skipped: ColumnSet::NONE.with(1),
    };
    let position = |shard| Position {
        shard,
        depth: 0,
        packing: Packing { offset: 0, units: 99 },
    };
    let packed = StripeHeader {
        positions: (0..4).map(position).collect(),
        ..header(full, 1, 4, 1)
    };
    let mut seeds = Vec::new();
    for (header, index, column) in [
        (header(full, 8, 32, 0), 3, 3),
        (packed, 3, 3),
        (header(narrow, 2, 1, 1), 1, 0),
        (header(narrow, 0, 0, 3), 0, 5),
    ] {
        let part = ShardPart {
            index,
            column,
            payload_crc: 7,
        };
        let mut block = header.template(&KEY).shard(part).to_vec();
        let used = FIXED + 28 * header.blocks.len() + 32 * header.zeroes.len() + 2 * header.positions.len();
        block.truncate(used);
        for flags in [
            0,
            IDENTITY | LENGTH | TAGS | if header.positions.is_empty() { 0 } else { PACKED },
        ] {
            let mut seed = vec![flags, column];
            seed.extend_from_slice(&block);
            seeds.push(seed);
        }
    }
    seeds
}

fn sequence(counter: u64) -> Sequence {
    Sequence {
        epoch: Epoch(14),
        counter,
    }
}
