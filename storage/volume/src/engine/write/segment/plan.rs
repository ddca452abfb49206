//! Cuts queued work into the stripes of one segment. Pure.

use weft_buffer::List;

use crate::engine::write::append::count_parts;
use crate::engine::write::packing;
use crate::format::header::BLOCKS_MAX;

/// Where the next segment lies, and how long it may be.
#[derive(Clone, Copy, Debug)]
pub(in crate::engine::write) struct Frame {
    /// Data shards of each stripe.
    pub(in crate::engine::write) w: u8,
    /// Its first row.
    pub(in crate::engine::write) row: u32,
    /// It ends at a multiple of this.
    pub(in crate::engine::write) unit_rows: u32,
    pub(in crate::engine::write) rows_max: u32,
}

/// One stripe of a segment.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::engine::write) struct PlannedStripe {
    /// Payload rows, with padding.
    pub(in crate::engine::write) d: u32,
    /// Blocks and zero records that it takes from the queue.
    pub(in crate::engine::write) parts: usize,
}

impl Frame {
    /// Returns the longest segment of up to `rows` rows that ends at a unit's boundary.
    pub(in crate::engine::write) fn aligned(&self, rows: u32) -> u32 {
        let end = self.row + rows.min(self.rows_max);
        (end - end % self.unit_rows).saturating_sub(self.row)
    }

    /// Plans a segment for as many of `parts` as fit, and pads it to the unit. A part is a block's stored length, or `None`
    /// for a zero record. The result is empty if the frame has no room.
    pub(in crate::engine::write) fn plan_padded(&self, parts: &[Option<usize>]) -> Vec<PlannedStripe> {
        let mut stripes = self.fill(parts, self.aligned(self.rows_max));
        let end = self.row + rows(&stripes);
        if let Some(last) = stripes.last_mut() {
            last.d += end.next_multiple_of(self.unit_rows) - end;
        }
        stripes
    }

    /// Plans the longest segment that `parts` fill. The result is empty if that has fewer than `rows_min` rows.
    pub(in crate::engine::write) fn plan_filled(
        &self,
        parts: &[Option<usize>],
        rows_min: u32,
    ) -> Vec<PlannedStripe> {
        let most = self.aligned(self.rows_max);
        let filled = rows(&self.fill(parts, most));
        // No stripe fits into a single row.
        let rows_max = if filled + 1 >= most {
            most
        } else {
            self.aligned(filled)
        };
        if rows_max < rows_min {
            return Vec::new();
        }
        Self { rows_max, ..*self }.plan_padded(parts)
    }

    fn fill(&self, mut parts: &[Option<usize>], mut rows_left: u32) -> Vec<PlannedStripe> {
        let mut stripes = Vec::new();
        while !parts.is_empty() && rows_left >= 2 {
            let (blocks, ..) = count_parts(parts.iter().copied(), BLOCKS_MAX);
            let lengths: List<usize> = parts.iter().flatten().copied().take(blocks).collect();
            let (d, carried) = packing::fit(&lengths, self.w, rows_left - 1);
            let (blocks, zeroes, _) = count_parts(parts.iter().copied(), carried);
            stripes.push(PlannedStripe {
                d,
                parts: blocks + zeroes,
            });
            parts = &parts[blocks + zeroes..];
            rows_left -= d + 1;
        }
        stripes
    }
}

/// Returns the rows of a segment.
pub(in crate::engine::write) fn rows(stripes: &[PlannedStripe]) -> u32 {
    stripes.iter().map(|stripe| stripe.d + 1).sum()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::rng::Rng;

    const QLC: Frame = Frame {
        w: 4,
        row: 64,
        unit_rows: 16,
        rows_max: 64,
    };

    fn shapes(stripes: &[PlannedStripe]) -> Vec<(u32, usize)> {
        stripes.iter().map(|stripe| (stripe.d, stripe.parts)).collect()
    }

    #[test]
    fn a_filled_segment_has_no_padding_and_leaves_the_rest() {
        let blocks = |count| vec![Some(4096); count];
        assert_eq!(shapes(&QLC.plan_filled(&blocks(256), 16)), [(32, 128), (30, 120)]);
        assert_eq!(shapes(&QLC.plan_filled(&blocks(128), 16)), [(31, 124)]);
        assert_eq!(shapes(&QLC.plan_filled(&blocks(100), 16)), [(15, 60)]);
        assert_eq!(shapes(&QLC.plan_filled(&blocks(50), 16)), []);
        assert_eq!(shapes(&QLC.plan_filled(&blocks(200), 64)), []);
        assert_eq!(shapes(&QLC.plan_padded(&blocks(1))), [(15, 1)]);
        assert_eq!(shapes(&QLC.plan_padded(&blocks(130))), [(32, 128), (14, 2)]);
    }

    #[test]
    fn every_segment_ends_at_a_boundary_and_holds_its_blocks() {
        let mut rng = Rng::new(68);
        for _ in 0..3000 {
            let frame = Frame {
                w: rng.between(1, 16) as u8,
                row: rng.between(0, 300) as u32,
                unit_rows: 1 << rng.between(0, 6),
                rows_max: rng.between(0, 256) as u32,
            };
            let kinds = rng.between(0, 3);
            let parts = Vec::from_iter((0..rng.between(1, 700)).map(|_| match rng.between(0, kinds) {
                0 => Some(4096),
                1 => None,
                _ => Some(16 * rng.between(1, 255) as usize),
            }));
            let padded = frame.plan_padded(&parts);
            assert_eq!(padded.is_empty(), frame.aligned(frame.rows_max) < 2, "{frame:?}");
            for stripes in [padded, frame.plan_filled(&parts, 2)]
                .iter()
                .filter(|stripes| !stripes.is_empty())
            {
                assert!(rows(stripes) <= frame.rows_max, "{frame:?}");
                assert!(
                    (frame.row + rows(stripes)).is_multiple_of(frame.unit_rows),
                    "{frame:?}"
                );
                let mut rest = &parts[..];
                for stripe in stripes {
                    let own = rest.split_off(..stripe.parts).unwrap();
                    let lengths = Vec::from_iter(own.iter().flatten().copied());
                    assert_eq!(packing::fit(&lengths, frame.w, stripe.d).1, lengths.len());
                    assert_eq!(count_parts(own.iter().copied(), BLOCKS_MAX).0, lengths.len());
                    assert!(!own.is_empty() && stripe.d < 256);
                }
            }
        }
    }
}
