//! Which products a kernel can do without, told from the coefficients.
//!
//! Parity 0 is the exclusive or of the data, and the first data shard goes into every parity as it is: of the R · W
//! products of R rows and W sources, encoding needs (R − 1)(W − 1). And data shards that are computed together, all
//! that are missing, from parity 0 and others, add up with the data at hand to parity 0: the first of them is what the
//! others leave of it, which saves W products. Of sums in several [passes](super::passes), each has a part of that.
//!
//! That counts where a product takes several instructions: with AVX2, encoding 4+2 needs 38 % fewer (measured). With
//! GFNI it is one, and the kernels look for no shape.
//!
//! A shape is a constant parameter of a kernel's loop, and therefore a number.

use super::Terms;
use crate::coefficients::{DATA_SHARDS_MAX, Row};

/// Any coefficients.
pub(super) const ANY: u8 = 0;
/// The first row and the first column are ones.
pub(super) const PARITY: u8 = 1;
/// The first row is ones: later data shards of parities.
pub(super) const LATER_PARITY: u8 = 2;
/// The rows add up to ones for the first W − R + 1 sources and to zeroes for the others. The kernel sums that in place
/// of the first row, and adds the other rows to it in the end.
pub(super) const REMAINDER: u8 = 3;
/// The rows add up to ones, and the kernel does the same: earlier sources of a remainder.
pub(super) const EARLIER_REMAINDER: u8 = 4;

/// The shape of some terms.
pub(super) fn of(terms: &Terms<'_>) -> u8 {
    let (rows, sources) = (terms.rows, terms.sources.len());
    if rows.len() > sources {
        return ANY;
    }
    let all = rows.iter().fold(0, |all, row| all ^ u128::from_le_bytes(*row));
    if is_ones(&rows[0], sources, sources) {
        if rows.iter().all(|row| row[0] == 1) {
            PARITY
        } else {
            LATER_PARITY
        }
    } else if is_ones(&all.to_le_bytes(), sources, sources) {
        EARLIER_REMAINDER
    } else if is_ones(&all.to_le_bytes(), sources + 1 - rows.len(), sources) {
        REMAINDER
    } else {
        ANY
    }
}

/// What the shape says of the coefficient of a source in a row, of `rows` and `sources`: 0, 1, or nothing.
pub(super) const fn coefficient(
    shape: u8,
    (rows, sources): (usize, usize),
    row: usize,
    source: usize,
) -> Option<u8> {
    match shape {
        PARITY if row == 0 || source == 0 => Some(1),
        LATER_PARITY | EARLIER_REMAINDER if row == 0 => Some(1),
        REMAINDER if row == 0 => Some((source + rows <= sources) as u8),
        _ => None,
    }
}

/// Whether the first row's sum lacks the others'.
pub(super) const fn is_remainder(shape: u8) -> bool {
    matches!(shape, REMAINDER | EARLIER_REMAINDER)
}

/// Whether the first `sources` coefficients are `ones` ones and then zeroes.
fn is_ones(row: &Row, ones: usize, sources: usize) -> bool {
    let first = |count: usize| u128::MAX >> (8 * (DATA_SHARDS_MAX - count));
    u128::from_le_bytes(*row) & first(sources) == u128::from_le_bytes([1; DATA_SHARDS_MAX]) & first(ones)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Codec;
    use crate::coefficients::COEFFICIENTS;

    fn shape(rows: &[Row], sources: usize) -> u8 {
        of(&Terms {
            rows,
            sources: &vec![&[][..]; sources],
            bytes: 0,
        })
    }

    /// The columns from `first` on, as a later pass has them.
    fn from(first: usize, rows: &[Row]) -> Vec<Row> {
        let later = |row: &Row| (u128::from_le_bytes(*row) >> (8 * first)).to_le_bytes();
        rows.iter().map(later).collect()
    }

    #[test]
    fn parities_need_no_products_for_the_first_row_and_column() {
        for m in 1..=4 {
            for w in m..=DATA_SHARDS_MAX {
                assert_eq!(shape(&COEFFICIENTS[..m], w), PARITY, "{w}+{m}");
            }
        }
        assert_eq!(shape(&from(4, &COEFFICIENTS[..3]), 4), LATER_PARITY);
        assert_eq!(shape(&COEFFICIENTS[1..3], 8), ANY);
    }

    /// A kernel with the wrong shape would give wrong bytes, which `tests/every_erasure.rs` would see; one that never
    /// finds a shape would only be slow.
    #[test]
    fn all_missing_data_is_a_remainder_where_parity_0_is_there() {
        let codec = Codec::new(3).expect("three parities");
        let rows = |present: &[u8], want: &[u8]| {
            let plan = codec.reconstruction(8, present, want).expect("enough shards");
            plan.rows().to_vec()
        };
        let plan = |present: &[u8], want: &[u8]| shape(&rows(present, want), 8);
        assert_eq!(plan(&[0, 1, 3, 4, 6, 7, 8, 9], &[2, 5]), REMAINDER);
        assert_eq!(plan(&[3, 4, 5, 6, 7, 8, 9, 10], &[0, 1, 2]), REMAINDER);
        let three = rows(&[3, 4, 5, 6, 7, 8, 9, 10], &[0, 1, 2]);
        assert_eq!(shape(&three, 4), EARLIER_REMAINDER);
        assert_eq!(shape(&from(4, &three), 4), REMAINDER);
        assert_eq!(plan(&[0, 1, 2, 3, 4, 5, 6, 8], &[7]), PARITY, "a plain sum");
        assert_eq!(plan(&[0, 1, 3, 4, 6, 7, 9, 10], &[2, 5]), ANY, "without parity 0");
        assert_eq!(plan(&[0, 1, 3, 4, 6, 7, 8, 9], &[2]), ANY, "one of two");
    }
}
