//! The rows of a band that known stripes occupy, which tells where an unknown stripe could lie.

use crate::band::BandState;
use crate::entry::{ColumnSet, MapEntry};
use crate::format::header::StripeHeader;

/// For each row of a band, the columns that a known stripe occupies.
pub(crate) struct Coverage {
    rows: Vec<ColumnSet>,
    columns: u8,
    parity: u8,
}

impl Coverage {
    pub(crate) fn new(band: &BandState) -> Self {
        Self {
            rows: vec![ColumnSet::NONE; band.rows as usize],
            columns: band.geometry.n(),
            parity: band.geometry.m,
        }
    }

    /// Adds a stripe of the band. Parsing has checked that it ends within the band.
    pub(crate) fn add(&mut self, header: &StripeHeader) {
        let columns = header.shape.columns(header.geometry);
        let columns = columns.fold(ColumnSet::NONE, ColumnSet::with);
        for row in &mut self.rows[header.row as usize..][..=usize::from(header.d)] {
            row.0 |= columns.0;
        }
    }

    /// Whether a known stripe occupies this row of `column`.
    pub(crate) fn contains(&self, row: u32, column: u8) -> bool {
        self.rows
            .get(row as usize)
            .is_some_and(|row| row.contains(column))
    }

    /// Whether the block at `entry` belongs to a known stripe.
    pub(crate) fn contains_block(&self, entry: &MapEntry) -> bool {
        self.contains(entry.row, entry.column)
    }

    /// Whether an unknown stripe with blocks could have a shard on one of `columns`. The smallest such stripe takes two
    /// rows of 1 + m columns.
    pub(crate) fn has_gap_on(&self, columns: ColumnSet) -> bool {
        let all = (1u32 << self.columns) - 1;
        self.rows.windows(2).any(|pair| {
            let free = ColumnSet(all & !(pair[0].0 | pair[1].0));
            free.count() > self.parity && free.0 & columns.0 != 0
        })
    }
}
