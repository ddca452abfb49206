//! Reads the live blocks of compaction's victims, coalescing neighbours on a drive into one command.
//!
//! A command costs initiator and target more than a few dead blocks between two live ones. A block that fails its
//! checksum is read again on its own, and reconstructed if necessary.

use std::rc::Rc;

use futures_util::future::join_all;
use weft_buffer::Bytes;
use weft_proto::id::BandId;

use super::copies::LiveBlock;
use crate::engine::read;
use crate::engine::shared::Core;
use crate::entry::MapEntry;
use crate::error::VolumeError;
use crate::format::checksum::block_crc;

/// Largest gap between two live rows that one read spans. Copying the gap costs less than another command.
const GAP_ROWS_MAX: u32 = 3;

/// Rows per read. Every drive accepts this size, and a host read does not wait long behind it.
const READ_ROWS_MAX: u32 = 32;

/// Reads each block of `live`, and returns the results in the same order.
pub(super) async fn read_live(core: &Rc<Core>, live: &[LiveBlock]) -> Vec<Result<Bytes, VolumeError>> {
    let mut order: Vec<usize> = (0..live.len()).collect();
    order.sort_unstable_by_key(|index| {
        (
            location(&live[*index].expected),
            live[*index].expected.packing.offset,
        )
    });
    let reads: Vec<_> = coalesce(&order, |index| location(&live[index].expected))
        .map(|neighbours| read_neighbours(core, live, neighbours))
        .collect();
    let mut blocks = vec![None; live.len()];
    for (index, block) in join_all(reads).await.into_iter().flatten() {
        blocks[index] = Some(block);
    }
    let checked = live.iter().zip(blocks).map(|(found, block)| async {
        match block {
            Some(block) => Ok(block),
            None => read_entry_or_dead(core, found).await,
        }
    });
    join_all(checked.collect::<Vec<_>>()).await
}

/// Reads blocks of one chunk with one command. `neighbours` are indexes into `live`, in row order. Blocks that fail
/// their checksum are left out of the result.
async fn read_neighbours(core: &Rc<Core>, live: &[LiveBlock], neighbours: &[usize]) -> Vec<(usize, Bytes)> {
    let ends = neighbours.first().zip(neighbours.last());
    let Some((first, last)) = ends.map(|(first, last)| (live[*first].expected, live[*last].expected)) else {
        return Vec::new();
    };
    let Some(band) = core.band(first.band) else {
        return Vec::new();
    };
    let count = last.row + last.packing.rows() - first.row;
    let Some(Ok(rows)) = read::read_rows(core, &band, first.column, first.row, count).await else {
        return Vec::new();
    };
    let blocks = neighbours
        .iter()
        .map(|&index| (index, live[index].expected.stored_in(&rows, first.row)));
    blocks
        .filter(|(index, block)| {
            let LiveBlock { copy, expected, .. } = &live[*index];
            block_crc(core.volume, copy.lba, expected.sequence, block) == expected.crc
        })
        .collect()
}

/// Reads one live block. A read error is ignored if a newer version has superseded the copy.
async fn read_entry_or_dead(core: &Rc<Core>, found: &LiveBlock) -> Result<Bytes, VolumeError> {
    match read::read_unmapped(core, found.copy.lba, &found.expected).await {
        Err(_) if found.copy.is_superseded() => Ok(Bytes::new()),
        result => result,
    }
}

/// A band and one of its columns.
type Chunk = (BandId, u8);

/// Returns the chunk and row of a block.
fn location(entry: &MapEntry) -> (Chunk, u32) {
    ((entry.band, entry.column), entry.row)
}

/// Splits `order`, which is sorted by location, into groups that one read covers.
fn coalesce(order: &[usize], location: impl Fn(usize) -> (Chunk, u32)) -> impl Iterator<Item = &[usize]> {
    let mut rest = order;
    std::iter::from_fn(move || {
        let (chunk, first) = location(*rest.first()?);
        let mut last = first;
        let count = rest
            .iter()
            .take_while(|index| {
                let (its_chunk, row) = location(**index);
                let near =
                    its_chunk == chunk && row - last <= 1 + GAP_ROWS_MAX && row - first < READ_ROWS_MAX;
                last = row;
                near
            })
            .count();
        let (neighbours, others) = rest.split_at(count);
        rest = others;
        Some(neighbours)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nearby_rows_of_a_column_are_coalesced() {
        let locations = [
            (0, 1),
            (0, 2),
            (0, 6),
            (0, 11),
            (1, 11),
            (1, 12),
            (2, 0),
            (2, 4),
            (2, 8),
        ];
        let order: Vec<usize> = (0..locations.len()).collect();
        let reads: Vec<&[usize]> = coalesce(&order, |index| {
            ((BandId(1), locations[index].0), locations[index].1)
        })
        .collect();
        assert_eq!(reads, [&[0, 1, 2][..], &[3], &[4, 5], &[6, 7, 8]]);
    }

    #[test]
    fn a_coalesced_read_is_limited_to_32_rows() {
        let order: Vec<usize> = (0..80).collect();
        let reads: Vec<usize> = coalesce(&order, |index| ((BandId(1), 3), 100 + index as u32))
            .map(<[usize]>::len)
            .collect();
        assert_eq!(reads, [32, 32, 16]);
    }
}
