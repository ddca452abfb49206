//! A band in use: where its next stripe goes, which writes are in flight in it, and when it may be freed.
//!
//! Invariant: each row of a column is assigned to one stripe only (`Writer::reserve` advances the column's frontier at
//! once). The rows of an abandoned stripe are never reused.
//!
//! Columns whose drives are out of service are skipped stripe by stripe. That needs no state here, because a skipped row is
//! never written. Only a column on a zoned drive cannot continue after a skipped row.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

use weft_block::BlockError;
use weft_proto::band::{Band, ChunkAddress, DATA_SHARDS_MAX, Geometry, PARITY_SHARDS_MAX, Tier};
use weft_proto::deliberate::{Bug, planted};
use weft_proto::id::{BandId, StripeNumber};

use crate::entry::{ColumnSet, Shape};
use crate::error::VolumeError;

/// Columns of the widest band.
const COLUMNS_MAX: usize = (DATA_SHARDS_MAX + PARITY_SHARDS_MAX) as usize;

/// Most rows by which the columns of a [`Series`] may lead the other columns. Guessed: one QD1 write in 32 then changes
/// drives, and recovery reads at most this many extra rows.
const LEAD_ROWS_MAX: u32 = 32;

/// Stripes that a [`Series`] must have written per row of its lead. A wider stripe starts below the lead and wastes the
/// rows beside it, so this keeps the waste small relative to the series.
const STRIPES_PER_LEAD_ROW: u32 = 8;

/// The lifecycle phase of a band. Freed bands are not tracked.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Phase {
    /// Granted, nothing written yet.
    Granted,
    /// Accepts appends.
    Open,
    /// Accepts no more appends.
    Sealed,
}

/// The state of the zones that hold a band's chunks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ZoneState {
    /// None of the band's drives is zoned.
    None,
    /// The zones are being reset, and accept no stripe yet.
    Resetting,
    /// The zones may be partly written.
    Open,
    /// The zones are finished, and do not count against their drives' limits.
    Finished,
}

/// One band of the volume, of this epoch or of an earlier epoch.
pub(crate) struct BandState {
    pub(crate) id: BandId,
    pub(crate) geometry: Geometry,
    /// The number of rows in each column.
    pub(crate) rows: u32,
    /// The directory's record of the band. A rebuild may replace its chunks.
    pub(crate) band: RefCell<Rc<Band>>,
    pub(crate) phase: Cell<Phase>,
    pub(crate) writer: RefCell<Writer>,
    pub(crate) sent: WriteTracker,
    /// Readers hold clones, which keep the band from being freed.
    pub(crate) pin: Rc<()>,
    /// Position in the order in which bands were opened, which gives the age of the data.
    pub(crate) order: Cell<u64>,
    /// Blocks that this epoch has appended.
    pub(crate) appended: Cell<u64>,
    /// Columns that a salvage has declared lost, and that read as medium errors: no column, or more than m.
    pub(crate) given_up: Cell<ColumnSet>,
    pub(crate) tier: Cell<Tier>,
    /// Whether the band lies in neither of the volume's pools.
    pub(crate) is_displaced: Cell<bool>,
    /// Whether one of the band's drives is a rotating disk.
    pub(crate) has_hdd: Cell<bool>,
    /// Whether a gathered read has failed. The cause may be a bad sector in the band's garbage, which nothing repairs.
    pub(crate) has_failed_gather: Cell<bool>,
    pub(crate) zones: Cell<ZoneState>,
    /// Columns on zoned drives that accept no more stripes of this band.
    pub(crate) dropped: Cell<ColumnSet>,
}

/// The append side of a band.
pub(crate) struct Writer {
    geometry: Geometry,
    rows: u32,
    window: u32,
    /// For each column, the first row not yet assigned to a stripe.
    frontier: Vec<u32>,
    /// The column after the last stripe's last one.
    next: u8,
    /// First row of each open stripe.
    open: BTreeMap<StripeNumber, u32>,
    /// The row after the last complete stripe.
    whole: u32,
    series: Option<Series>,
    /// Caches the last arguments and result of [`Self::lowest`], which is called four times per stripe.
    lowest: Cell<Option<((u8, ColumnSet), Corner)>>,
}

/// Row and column at which a stripe starts.
type Corner = (u32, u8);

/// Consecutive stripes of one width, each started after all earlier stripes were closed, as with QD1 writes. They stay on
/// the same columns for a while, whose targets are awake and have warm caches (`docs/design/engine.md`, "QD1 writes").
#[derive(Clone, Copy)]
struct Series {
    last: Shape,
    stripes: u32,
}

/// The rows and columns that are assigned to one stripe.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Reservation {
    /// The header row.
    pub(crate) row: u32,
    pub(crate) shape: Shape,
}

/// Tracks the writes submitted to a band's chunks.
pub(crate) struct WriteTracker {
    /// Writes that have not completed.
    outstanding: Cell<u32>,
    /// Writes that have not completed, by column.
    by_column: Box<[Cell<u32>]>,
    /// Chunks with a write of unknown outcome, which may land at any time.
    unknown: RefCell<BTreeSet<ChunkAddress>>,
}

impl WriteTracker {
    fn new(geometry: Geometry) -> Self {
        Self {
            outstanding: Cell::new(0),
            by_column: (0..geometry.n()).map(|_| Cell::new(0)).collect(),
            unknown: RefCell::default(),
        }
    }

    /// Records that a write to `column` was submitted.
    pub(crate) fn submit(&self, column: u8) {
        let of_column = &self.by_column[usize::from(column)];
        of_column.set(of_column.get() + 1);
        self.outstanding.set(self.outstanding.get() + 1);
    }

    /// Records the completion of a write to `column`, which was at `chunk` when it was submitted.
    pub(crate) fn complete(&self, column: u8, chunk: ChunkAddress, result: &Result<(), BlockError>) {
        let of_column = &self.by_column[usize::from(column)];
        of_column.set(of_column.get() - 1);
        self.outstanding.set(self.outstanding.get() - 1);
        if *result == Err(BlockError::Unknown) && !planted(Bug::ForgetInDoubt) {
            self.unknown.borrow_mut().insert(chunk);
        }
    }

    /// Whether every write has completed.
    pub(crate) fn is_drained(&self) -> bool {
        self.outstanding.get() == 0
    }

    pub(crate) fn is_column_drained(&self, column: u8) -> bool {
        self.by_column[usize::from(column)].get() == 0
    }

    /// Whether every completed write to `chunk` had a known outcome.
    pub(crate) fn is_known(&self, chunk: ChunkAddress) -> bool {
        !self.unknown.borrow().contains(&chunk)
    }

    /// Forgets a chunk that has left the band, once the directory knows whether the chunk is in doubt.
    pub(crate) fn forget(&self, chunk: ChunkAddress) {
        self.unknown.borrow_mut().remove(&chunk);
    }
}

impl BandState {
    pub(crate) fn new(band: Band, phase: Phase, order: u64) -> Rc<Self> {
        let rows = band.chunk_size.rows();
        Rc::new(Self {
            id: band.id,
            geometry: band.geometry,
            rows,
            phase: Cell::new(phase),
            writer: RefCell::new(Writer {
                geometry: band.geometry,
                rows,
                window: band.window_rows.min(rows),
                frontier: vec![0; usize::from(band.geometry.n())],
                next: 0,
                open: BTreeMap::new(),
                whole: 0,
                series: None,
                lowest: Cell::new(None),
            }),
            sent: WriteTracker::new(band.geometry),
            band: RefCell::new(Rc::new(band)),
            pin: Rc::new(()),
            order: Cell::new(order),
            appended: Cell::new(0),
            given_up: Cell::new(ColumnSet::NONE),
            tier: Cell::new(Tier::Capacity),
            is_displaced: Cell::new(false),
            has_hdd: Cell::new(false),
            has_failed_gather: Cell::new(false),
            zones: Cell::new(ZoneState::None),
            dropped: Cell::new(ColumnSet::NONE),
        })
    }

    /// Whether one of the band's drives is zoned.
    #[inline]
    pub(crate) fn is_zoned(&self) -> bool {
        self.zones.get() != ZoneState::None
    }

    /// Whether relocating the band moves its live data into the volume's own pool from another pool.
    pub(crate) fn is_inbound(&self) -> bool {
        self.tier.get() == Tier::Fast || self.is_displaced.get()
    }

    /// Whether a salvage has declared the band lost. Such a band is not rebuilt, but emptied and freed.
    pub(crate) fn is_dead(&self) -> bool {
        self.given_up.get() != ColumnSet::NONE
    }

    /// Returns the error for `missing` unreachable columns.
    pub(crate) fn too_many_missing(&self, missing: u8) -> VolumeError {
        VolumeError::TooManyMissing {
            band: self.id,
            missing,
            tolerated: self.geometry.m,
        }
    }

    /// Returns the current address of `column`.
    pub(crate) fn chunk(&self, column: u8) -> Option<ChunkAddress> {
        self.band.borrow().columns.get(usize::from(column)).copied()
    }

    /// Returns the chunks that a write of this engine may still reach. They must not be reused before this incarnation
    /// is fenced on their drives.
    pub(crate) fn in_doubt_chunks(&self) -> Vec<ChunkAddress> {
        let band = self.band.borrow();
        let columns = (0u8..).zip(&band.columns);
        let outstanding = columns.filter(|(column, _)| !self.sent.is_column_drained(*column));
        let mut chunks = self.sent.unknown.borrow().clone();
        chunks.extend(outstanding.map(|(_, chunk)| *chunk));
        chunks.into_iter().collect()
    }

    /// Whether the band is sealed and all its stripes are closed.
    pub(crate) fn is_closed(&self) -> bool {
        self.phase.get() == Phase::Sealed && !self.writer.borrow().has_open_stripes()
    }

    /// Whether no write to the rows of `column` below `end` is in flight or still to come.
    pub(crate) fn is_written_below(&self, column: u8, end: u32) -> bool {
        let writer = self.writer.borrow();
        let is_assigned = self.phase.get() == Phase::Sealed || end <= writer.frontier[usize::from(column)];
        is_assigned && writer.open.values().all(|row| *row >= end)
    }

    /// Returns the payload blocks that the band holds with full, deep stripes. Its share of live blocks is relative to this.
    pub(crate) fn capacity_blocks(&self) -> u64 {
        u64::from(self.rows) * u64::from(self.geometry.k)
    }

    /// Whether this epoch has written the band, but filled at most half of its capacity. Meant for closed bands.
    pub(crate) fn is_padded(&self) -> bool {
        (1..=self.capacity_blocks() / 2).contains(&self.appended.get())
    }

    /// Whether the band has no reader and no write in flight.
    pub(crate) fn is_idle(&self) -> bool {
        Rc::strong_count(&self.pin) == 1 && self.sent.is_drained()
    }
}

impl Writer {
    /// Returns the most rows, header included, that a stripe on `shards` columns can have now. Returns `None` if too
    /// few columns are in service.
    pub(crate) fn room(&self, shards: u8, skipped: ColumnSet) -> Option<u32> {
        let (row, _) = self.lowest(shards, skipped)?;
        Some(self.room_from(row))
    }

    fn room_from(&self, row: u32) -> u32 {
        // Recovery scans one window past the last stripe that it finds. It may find nothing of an abandoned stripe, whose
        // blocks may have gone to another band. So only complete stripes advance the window.
        let found = self
            .open
            .values()
            .copied()
            .min()
            .unwrap_or(self.whole)
            .min(self.whole);
        let window_end = found.saturating_add(self.window).min(self.rows);
        window_end.saturating_sub(row).min(self.window)
    }

    /// Returns the rows that are left on the least full columns, regardless of the window.
    pub(crate) fn rows_left(&self, shards: u8, skipped: ColumnSet) -> u32 {
        self.lowest(shards, skipped)
            .map_or(0, |(row, _)| self.rows.saturating_sub(row))
    }

    /// Returns the row at which the next stripe on `shards` columns starts.
    pub(crate) fn next_row(&self, shards: u8, skipped: ColumnSet) -> Option<u32> {
        self.lowest(shards, skipped).map(|(row, _)| row)
    }

    /// Assigns `rows` rows of w + m columns to stripe `number`.
    ///
    /// # Panics
    ///
    /// If [`Self::room`] allows fewer rows, which is a bug in the caller.
    pub(crate) fn reserve(
        &mut self,
        number: StripeNumber,
        w: u8,
        rows: u32,
        skipped: ColumnSet,
    ) -> Reservation {
        let shards = w + self.geometry.m;
        let series = self
            .series
            .filter(|series| self.open.is_empty() && (series.last.w, series.last.skipped) == (w, skipped));
        let (row, start) = series
            .and_then(|series| self.below(series, rows))
            .or_else(|| self.lowest(shards, skipped))
            .expect("room was found on these columns");
        let room = self.room_from(row);
        assert!(rows <= room, "a stripe of {rows} rows was formed for {room}");
        let shape = Shape { start, w, skipped };
        let mut last = start;
        for column in shape.columns(self.geometry) {
            let frontier = &mut self.frontier[usize::from(column)];
            assert!(*frontier <= row, "a row is written once");
            if !(planted(Bug::RowGivenTwice) && w == 1 && column == start) {
                *frontier = row + rows;
            }
            last = column;
        }
        self.next = (last + 1) % self.geometry.n();
        self.open.insert(number, row);
        self.lowest.set(None);
        self.series = Some(Series {
            last: shape,
            stripes: series.map_or(0, |series| series.stripes) + 1,
        });
        Reservation { row, shape }
    }

    /// Returns the position below the last stripe of `series`, if a stripe of `rows` rows may go there.
    fn below(&self, Series { last, stripes }: Series, rows: u32) -> Option<Corner> {
        let shards = last.w + self.geometry.m;
        // If stripes of this width leave columns over, later stripes would straddle the lead and waste the rows beside it.
        let fills_rows = (self.geometry.n() - last.skipped.count()).is_multiple_of(shards);
        let row = self.frontier[usize::from(last.start)];
        let lead = row + rows - self.lowest(shards, last.skipped)?.0;
        let lead_max = (stripes / STRIPES_PER_LEAD_ROW).min(LEAD_ROWS_MAX);
        (fills_rows && lead <= lead_max && rows <= self.room_from(row)).then_some((row, last.start))
    }

    /// Records that a stripe ending before `row` is complete.
    pub(crate) fn complete(&mut self, row: u32) {
        self.whole = self.whole.max(row);
    }

    /// Records that stripe `number` is closed.
    pub(crate) fn close(&mut self, number: StripeNumber) {
        self.open.remove(&number);
    }

    /// Whether any stripe is open. Closing a stripe may make room in the window.
    pub(crate) fn has_open_stripes(&self) -> bool {
        !self.open.is_empty()
    }

    /// Returns the row at which recovery must start: every stripe before it is closed.
    pub(crate) fn append_row(&self) -> u32 {
        let frontier = self.frontier.iter().copied().min().unwrap_or(0);
        self.open
            .values()
            .copied()
            .min()
            .map_or(frontier, |row| row.min(frontier))
    }

    /// Whether no row has been assigned yet.
    pub(crate) fn is_untouched(&self) -> bool {
        self.frontier.iter().all(|row| *row == 0)
    }

    /// Returns the lowest row at which `shards` cyclically consecutive columns are free, and the first of those columns. Of
    /// several positions in that row it picks the one next to the last stripe, so that stripes lie side by side.
    fn lowest(&self, shards: u8, skipped: ColumnSet) -> Option<Corner> {
        let arguments = (shards, skipped);
        let corner = match self.lowest.get() {
            Some((before, corner)) if before == arguments => corner,
            _ => self.search_lowest(shards, skipped)?,
        };
        self.lowest.set(Some((arguments, corner)));
        Some(corner)
    }

    fn search_lowest(&self, shards: u8, skipped: ColumnSet) -> Option<Corner> {
        let (mut columns, mut healthy) = ([(0, 0); 2 * COLUMNS_MAX], 0);
        for column in (self.next..self.geometry.n()).chain(0..self.next) {
            if !skipped.contains(column) {
                columns[healthy] = (self.frontier[usize::from(column)], column);
                healthy += 1;
            }
        }
        let shards = usize::from(shards);
        if shards > healthy {
            return None;
        }
        // A stripe on all columns has the same row for every start.
        let starts = if shards == healthy { 1 } else { healthy };
        // Repeat the first columns at the end, so that the columns of any stripe are contiguous in the array.
        columns.copy_within(..shards, healthy);
        columns[..starts + shards - 1]
            .windows(shards)
            .map(|stripe| {
                let row = stripe.iter().fold(0, |highest, (row, _)| highest.max(*row));
                (row, stripe[0].1)
            })
            .min_by_key(|(row, _)| *row)
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;
    use weft_proto::band::ChunkSize;
    use weft_proto::id::{DriveId, Epoch, LayerId, VolumeId};

    /// Returns an empty band of 4+2.
    pub(crate) fn open_band(chunk_size: ChunkSize, window_rows: u32) -> Rc<BandState> {
        let band = Band {
            id: BandId(1),
            volume: VolumeId(1),
            layer: LayerId(1),
            epoch: Epoch(1),
            geometry: Geometry { k: 4, m: 2 },
            chunk_size,
            window_rows,
            version: 1,
            columns: (0..6)
                .map(|drive| ChunkAddress {
                    drive: DriveId(drive),
                    offset_mib: 1,
                })
                .collect(),
        };
        BandState::new(band, Phase::Open, 0)
    }

    fn band() -> Rc<BandState> {
        open_band(ChunkSize::Mib1, 64)
    }

    #[test]
    fn narrow_stripes_stand_side_by_side() {
        let band = band();
        let mut writer = band.writer.borrow_mut();
        let first = writer.reserve(StripeNumber(1), 1, 2, ColumnSet::NONE);
        let second = writer.reserve(StripeNumber(2), 1, 2, ColumnSet::NONE);
        let third = writer.reserve(StripeNumber(3), 1, 2, ColumnSet::NONE);
        assert_eq!((first.row, first.shape.start), (0, 0));
        assert_eq!((second.row, second.shape.start), (0, 3));
        assert_eq!((third.row, third.shape.start), (2, 0));
        assert_eq!(writer.append_row(), 0);
    }

    /// Reserves `count` stripes of one block, and closes each before it reserves the next.
    fn lone_stripes(writer: &mut Writer, count: u64, skipped: ColumnSet) -> Vec<Reservation> {
        let write = |number| {
            let place = writer.reserve(number, 1, 2, skipped);
            writer.complete(place.row + 2);
            writer.close(number);
            place
        };
        (1..=count).map(StripeNumber).map(write).collect()
    }

    #[test]
    fn lone_stripes_seldom_change_columns_and_fill_the_band_all_the_same() {
        let band = open_band(ChunkSize::Mib8, 256);
        let mut writer = band.writer.borrow_mut();
        // The band has 2048 rows of six columns, and each stripe takes six blocks.
        let places = lone_stripes(&mut writer, 2048, ColumnSet::NONE);
        let turns = places.chunk_by(|one, next| one.shape == next.shape).count();
        assert!(turns < 128, "{turns}");
        assert_eq!(writer.append_row(), 2048);
    }

    #[test]
    fn a_wide_stripe_loses_little_beside_the_lone_ones_before_it() {
        for count in 1..600 {
            let band = open_band(ChunkSize::Mib8, 256);
            let mut writer = band.writer.borrow_mut();
            lone_stripes(&mut writer, count, ColumnSet::NONE);
            let wide = writer.reserve(StripeNumber(count + 1), 4, 9, ColumnSet::NONE);
            let lost = u64::from(wide.row) - count.next_multiple_of(2);
            assert!(lost <= (count / 16).min(16), "{lost} rows after {count} stripes");
        }
    }

    #[test]
    fn lone_stripes_that_leave_columns_over_go_round() {
        let places = lone_stripes(&mut band().writer.borrow_mut(), 100, ColumnSet::NONE.with(2));
        assert!(places.windows(2).all(|pair| pair[0].shape != pair[1].shape));
    }

    #[test]
    fn columns_out_of_service_are_skipped() {
        let band = band();
        let mut writer = band.writer.borrow_mut();
        let skipped = ColumnSet::NONE.with(1).with(4);
        assert_eq!(writer.room(5, skipped), None);
        let stripe = writer.reserve(StripeNumber(1), 2, 9, skipped);
        assert_eq!(
            stripe.shape.columns(Geometry { k: 4, m: 2 }).collect::<Vec<_>>(),
            [0, 2, 3, 5]
        );
        assert_eq!(
            writer.room(3, ColumnSet::NONE.with(0).with(2).with(3).with(5)),
            None
        );
    }

    #[test]
    fn writes_in_flight_stay_within_the_window() {
        let band = band();
        let mut writer = band.writer.borrow_mut();
        for number in 1..=8 {
            assert!(writer.room(6, ColumnSet::NONE).unwrap() >= 8);
            writer.reserve(StripeNumber(number), 4, 8, ColumnSet::NONE);
        }
        assert_eq!(writer.room(6, ColumnSet::NONE), Some(0));
        assert!(writer.has_open_stripes());
        writer.close(StripeNumber(2));
        assert_eq!(writer.room(6, ColumnSet::NONE), Some(0));
        writer.complete(16);
        writer.close(StripeNumber(1));
        assert_eq!(writer.room(6, ColumnSet::NONE), Some(16));
        assert_eq!(writer.append_row(), 16);
    }

    #[test]
    fn a_chunk_ends() {
        let band = band();
        let mut writer = band.writer.borrow_mut();
        for number in 1..=4 {
            writer.reserve(StripeNumber(number), 4, 64, ColumnSet::NONE);
            writer.complete(64 * number as u32);
            writer.close(StripeNumber(number));
        }
        assert_eq!(writer.rows_left(6, ColumnSet::NONE), 0);
        assert!(!writer.has_open_stripes());
    }

    /// Recovery stops after a window in which it finds nothing.
    #[test]
    fn stripes_that_left_nothing_do_not_move_the_window_on() {
        let band = open_band(ChunkSize::Mib8, 256);
        let mut writer = band.writer.borrow_mut();
        for number in (1..=8).map(StripeNumber) {
            writer.reserve(number, 4, 32, ColumnSet::NONE);
            writer.close(number);
        }
        assert_eq!(writer.room(6, ColumnSet::NONE), Some(0));
        writer.complete(64);
        assert_eq!(writer.room(6, ColumnSet::NONE), Some(64));
    }
}
