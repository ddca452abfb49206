//! What compaction reads: the live blocks of its victims, neighbours on a drive in one command.
//!
//! A command costs both of its ends more than some dead blocks between two that live. What it does not bring as the map
//! has it is read again by itself, and reconstructed if need be.

use std::rc::Rc;

use futures_util::future::join_all;
use weft_buffer::Bytes;
use weft_proto::id::BandId;
use weft_proto::units::BLOCK_BYTES;

use super::Core;
use super::copies::Live;
use crate::entry::MapEntry;
use crate::error::VolumeError;
use crate::format::checksum::block_crc;

/// Rows between two live ones up to which both are read at once: copying them takes less than another command.
const GAP_ROWS_MAX: u32 = 3;
/// Rows of one read. As much as any drive takes, and no long wait for a host's read behind it.
const READ_ROWS_MAX: u32 = 32;

impl Core {
    /// The bytes of each of these blocks.
    pub(super) async fn read_live(self: &Rc<Self>, live: &[Live]) -> Vec<Result<Bytes, VolumeError>> {
        let mut order: Vec<usize> = (0..live.len()).collect();
        order.sort_unstable_by_key(|index| place(&live[*index].expected));
        let reads: Vec<_> = together(&order, |index| place(&live[index].expected))
            .map(|neighbours| self.read_neighbours(live, neighbours))
            .collect();
        let mut blocks = vec![None; live.len()];
        for (index, block) in join_all(reads).await.into_iter().flatten() {
            blocks[index] = Some(block);
        }
        let checked = live.iter().zip(blocks).map(|(found, block)| async {
            match block {
                Some(block) => Ok(block),
                None => self.read_entry_or_dead(found).await,
            }
        });
        join_all(checked.collect::<Vec<_>>()).await
    }

    /// Blocks of one chunk, in the order of their rows, by their places in `live`. Those that are not what they should
    /// be are left out.
    async fn read_neighbours(self: &Rc<Self>, live: &[Live], neighbours: &[usize]) -> Vec<(usize, Bytes)> {
        let ends = neighbours.first().zip(neighbours.last());
        let Some((first, last)) = ends.map(|(first, last)| (live[*first].expected, live[*last].expected))
        else {
            return Vec::new();
        };
        let Some(band) = self.band(first.band) else {
            return Vec::new();
        };
        let count = last.row - first.row + 1;
        let Some(Ok(rows)) = self.read_rows(&band, first.column, first.row, count).await else {
            return Vec::new();
        };
        let blocks = neighbours.iter().map(|&index| {
            let start = (live[index].expected.row - first.row) as usize * BLOCK_BYTES;
            (index, rows.slice(start..start + BLOCK_BYTES))
        });
        blocks
            .filter(|(index, block)| {
                let Live { copy, expected, .. } = &live[*index];
                block_crc(self.volume, copy.lba, expected.sequence, block) == expected.crc
            })
            .collect()
    }

    /// The bytes of one live block; anything at all once a newer version has killed the copy.
    async fn read_entry_or_dead(self: &Rc<Self>, found: &Live) -> Result<Bytes, VolumeError> {
        match self.read_unmapped(found.copy.lba, &found.expected).await {
            Err(_) if found.copy.is_dead() => Ok(Bytes::new()),
            result => result,
        }
    }
}

/// A band and one of its columns.
type Chunk = (BandId, u8);

/// Where a block lies: chunk and row.
fn place(entry: &MapEntry) -> (Chunk, u32) {
    ((entry.band, entry.column), entry.row)
}

/// Splits `order`, which is by place, into what one read brings.
fn together(order: &[usize], place: impl Fn(usize) -> (Chunk, u32)) -> impl Iterator<Item = &[usize]> {
    let mut rest = order;
    std::iter::from_fn(move || {
        let (chunk, first) = place(*rest.first()?);
        let mut last = first;
        let count = rest
            .iter()
            .take_while(|index| {
                let (its_chunk, row) = place(**index);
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
    fn one_read_brings_neighbours_of_a_column_and_little_else() {
        let places = [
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
        let order: Vec<usize> = (0..places.len()).collect();
        let reads: Vec<&[usize]> =
            together(&order, |index| ((BandId(1), places[index].0), places[index].1)).collect();
        assert_eq!(reads, [&[0, 1, 2][..], &[3], &[4, 5], &[6, 7, 8]]);
    }

    #[test]
    fn a_read_is_no_longer_than_a_drive_takes() {
        let order: Vec<usize> = (0..80).collect();
        let reads: Vec<usize> = together(&order, |index| ((BandId(1), 3), 100 + index as u32))
            .map(<[usize]>::len)
            .collect();
        assert_eq!(reads, [32, 32, 16]);
    }
}
