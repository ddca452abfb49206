//! The rows of a band that known stripes occupy, which tells where an unknown stripe could lie.

use std::ops::Range;

use crate::band::BandState;
use crate::entry::{ColumnSet, MapEntry};
use crate::format::header::StripeHeader;

/// For each row of a band, the columns that a known stripe occupies.
#[derive(Clone)]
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

    /// Whether an unknown stripe with blocks could have a shard on one of `columns`.
    pub(crate) fn has_gap_on(&self, columns: ColumnSet) -> bool {
        (0..self.rows.len() as u32).any(|row| self.free_at(row).0 & columns.0 != 0)
    }

    /// Returns the first of `rows` in which an unknown stripe with blocks could have its header on `column`, and the rows
    /// that follow it without a break.
    pub(crate) fn next_gap(&self, column: u8, mut rows: Range<u32>) -> Option<Range<u32>> {
        let is_free = |row: &u32| self.free_at(*row).contains(column);
        let start = rows.find(is_free)?;
        Some(start..start + 1 + rows.take_while(is_free).count() as u32)
    }

    /// Returns the columns on which an unknown stripe with blocks could start at `row`. The smallest such stripe takes two
    /// rows of 1 + m columns.
    fn free_at(&self, row: u32) -> ColumnSet {
        let Some([header, payload]) = self.rows.get(row as usize..row as usize + 2) else {
            return ColumnSet::NONE;
        };
        let free = ColumnSet(((1u32 << self.columns) - 1) & !(header.0 | payload.0));
        if free.count() > self.parity {
            free
        } else {
            ColumnSet::NONE
        }
    }
}
