//! Finds the stripes of a closed band in few reads, for compaction.
//!
//! One header describes its whole stripe, and a row is written once. So each column is read only where the stripes found
//! so far leave room for another, which in a band of full stripes is one block of one column for each stripe.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::ops::Range;
use std::rc::Rc;

use futures_util::{TryStreamExt as _, stream};
use weft_proto::id::StripeNumber;

use super::coverage::Coverage;
use super::scan::{Cursor, Known, ScanOptions, scan_column, scan_unchanged};
use crate::band::BandState;
use crate::engine::shared::Core;
use crate::entry::ColumnSet;
use crate::error::VolumeError;
use crate::format::header::StripeHeader;

/// A header tells where the next one is, so the reads of one segment follow each other. So many segments of so many rows
/// are read side by side.
const SEGMENTS_AT_ONCE: usize = 8;
const SEGMENT_ROWS: u32 = 256;

/// Rows read at once where the next header is not known, or near: more than the deepest usual stripe.
const SEARCH_ROWS: u32 = 40;

/// From this depth on, a shard costs more to read than another command.
const DEEP_ROWS: u16 = 8;

/// What the headers in the first rows of a band say.
pub(crate) struct Headers {
    /// At least each stripe of the last part that has blocks and a readable header.
    pub(crate) stripes: BTreeMap<StripeNumber, Rc<StripeHeader>>,
    pub(crate) coverage: Coverage,
    /// Columns that may hide the headers of other stripes, because they are unreachable or damaged.
    pub(crate) doubtful: ColumnSet,
    unreachable: ColumnSet,
}

impl Headers {
    /// Returns what is known before any is read.
    pub(crate) fn none(band: &BandState) -> Self {
        Self {
            stripes: BTreeMap::new(),
            coverage: Coverage::new(band),
            doubtful: ColumnSet::NONE,
            unreachable: ColumnSet::NONE,
        }
    }
}

/// Reads the headers in `rows` of `band`, which follow the rows of `before`. Fails if more than m of the columns that it needs
/// are unreachable.
pub(crate) async fn read_headers(
    core: &Rc<Core>,
    band: &Rc<BandState>,
    rows: Range<u32>,
    before: &Headers,
) -> Result<Headers, VolumeError> {
    scan_unchanged(core, band, async || {
        read_once(core, band, rows.clone(), before).await
    })
    .await
}

async fn read_once(
    core: &Rc<Core>,
    band: &Rc<BandState>,
    rows: Range<u32>,
    before: &Headers,
) -> Result<Headers, VolumeError> {
    let headers = RefCell::new(Headers {
        stripes: BTreeMap::new(),
        coverage: before.coverage.clone(),
        doubtful: before.doubtful,
        unreachable: ColumnSet::NONE,
    });
    for column in 0..band.geometry.n() {
        let starts = rows.clone().step_by(SEGMENT_ROWS as usize);
        let segments = starts.map(|start| Ok(start..rows.end.min(start + SEGMENT_ROWS)));
        stream::iter(segments)
            .try_for_each_concurrent(SEGMENTS_AT_ONCE, |rows| {
                read_segment(core, band, column, rows, &headers)
            })
            .await?;
        let unreachable = headers.borrow().unreachable.count();
        if unreachable > band.geometry.m {
            return Err(band.too_many_missing(unreachable));
        }
    }
    Ok(headers.into_inner())
}

/// Adds the stripes whose headers lie in these `rows` of a column.
async fn read_segment(
    core: &Rc<Core>,
    band: &Rc<BandState>,
    column: u8,
    rows: Range<u32>,
    headers: &RefCell<Headers>,
) -> Result<(), VolumeError> {
    let options = ScanOptions {
        damaged_is_lost: true,
        ..ScanOptions::for_headers(rows.start, rows.end)
    };
    let mut cursor = Cursor {
        column,
        row: rows.start,
        missing: headers.borrow().unreachable.contains(column),
        lost: Vec::new(),
    };
    let mut batch_rows = SEARCH_ROWS;
    while !cursor.missing {
        let Some(gap) = headers.borrow().coverage.next_gap(column, cursor.row..rows.end) else {
            break;
        };
        core.check_running()?;
        cursor.row = gap.start;
        let end = gap.end.min(gap.start + batch_rows);
        let found = scan_column(core, band, &mut cursor, end, &options, &Known::default()).await?;
        let is_deep = found.last().is_some_and(|(header, ..)| header.d >= DEEP_ROWS);
        batch_rows = if is_deep { 1 } else { SEARCH_ROWS };
        let mut headers = headers.borrow_mut();
        for (header, ..) in found {
            headers.coverage.add(&header);
            headers.stripes.insert(header.stripe, header);
        }
    }
    let mut headers = headers.borrow_mut();
    if cursor.missing {
        headers.unreachable = headers.unreachable.with(column);
    }
    if cursor.missing || !cursor.lost.is_empty() {
        headers.doubtful = headers.doubtful.with(column);
    }
    Ok(())
}
