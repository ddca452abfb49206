//! Finds the stripes of a band by their headers.
//!
//! A band is scanned in batches of rows, all columns of a batch at once. At a header the scan jumps over its shard.
//! Elsewhere (the payload of a lost header, a hole, the end) it advances row by row. An open band ends where a whole
//! window has no shard on any column, because writes in flight never span more than a window.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::rc::Rc;

use futures_util::future::join_all;
use weft_block::BlockError;
use weft_buffer::Bytes;
use weft_proto::deliberate::{Bug, planted};
use weft_proto::id::{DriveId, StripeNumber};
use weft_proto::units::BLOCK_BYTES;

use super::column::{locate_rows, read_rows};
use crate::band::BandState;
use crate::engine::shared::Core;
use crate::entry::{ColumnSet, MapEntry};
use crate::error::VolumeError;
use crate::format::checksum::{followed_by_block, payload_crc};
use crate::format::header::{HeaderError, ShardPart, StripeHeader};

/// A stripe of which the scan found at least one header.
pub(crate) struct ScannedStripe {
    pub(crate) header: Rc<StripeHeader>,
    /// Columns with a valid shard. Without [`ScanOptions::verify`], columns with a valid header.
    pub(crate) valid: ColumnSet,
    /// The stripe cannot be decoded now, but may be complete and decodable once offline drives return.
    pub(crate) needs_drives: bool,
    /// The stripe cannot be decoded, and every shard that is not valid has a medium error.
    pub(crate) is_unreadable: bool,
}

impl ScannedStripe {
    /// Whether enough shards are valid to decode the payload.
    pub(crate) fn is_decodable(&self) -> bool {
        self.valid.count() >= self.header.shape.w
    }

    /// Whether one of the stripe's shards, header or payload, occupies this column and row.
    fn takes(&self, column: u8, row: u32) -> bool {
        let header = &self.header;
        (header.row..=header.row + u32::from(header.d)).contains(&row)
            && header.shape.shard_index(header.geometry, column).is_some()
    }

    /// Returns the map entry of the stripe's block `index`.
    pub(crate) fn entry(&self, index: usize) -> Option<MapEntry> {
        entry_of(&self.header, index)
    }
}

/// Returns the map entry of block `index` of the stripe with this header.
pub(crate) fn entry_of(header: &StripeHeader, index: usize) -> Option<MapEntry> {
    let record = header.blocks.get(index)?;
    let position = header.position(index);
    let column = header.shape.columns(header.geometry).nth(position.shard.into())?;
    Some(MapEntry {
        band: header.band,
        row: header.row + 1 + u32::from(position.depth),
        column,
        start: header.shape.start,
        w: header.shape.w,
        skipped: header.shape.skipped,
        sequence: record.sequence,
        crc: record.crc,
        packing: position.packing,
    })
}

/// Parameters of a scan.
#[derive(Clone, Copy)]
pub(crate) struct ScanOptions {
    /// First row.
    pub(crate) from: u32,
    /// End of the rows that are searched for headers, exclusive.
    pub(crate) until: u32,
    /// Rows read at once.
    pub(crate) batch_rows: u32,
    /// Stop after this many rows without a shard. `None` scans up to `until`.
    pub(crate) window: Option<u32>,
    /// Whether to verify payload checksums.
    pub(crate) verify: bool,
    /// Whether a damaged header counts as lost by the medium. A torn write can leave one too, so a caller that would
    /// wait because of it turns this off.
    pub(crate) damaged_is_lost: bool,
}

impl ScanOptions {
    /// Options that find only the headers in these rows. Batches are small, since a deep stripe is mostly payload.
    pub(crate) fn for_headers(from: u32, until: u32) -> Self {
        Self {
            from,
            until,
            batch_rows: 8,
            window: None,
            verify: false,
            damaged_is_lost: false,
        }
    }
}

/// The scan position in one column.
pub(super) struct Cursor {
    pub(super) column: u8,
    pub(super) row: u32,
    pub(super) missing: bool,
    /// Rows that may have held a header and that the medium lost, and rows of headers whose payload is unreadable.
    pub(super) lost: Vec<u32>,
}

/// The headers parsed in one batch and their source blocks, by row. Only one header per stripe is fully authenticated.
pub(super) type Known = RefCell<BTreeMap<u32, (Bytes, Rc<StripeHeader>)>>;

/// Rows read from one column.
enum Rows {
    /// Read with one command.
    Whole(Bytes),
    /// Read row by row, because the medium lost some of them.
    Single(Vec<Option<Bytes>>),
}

impl Rows {
    fn len(&self) -> usize {
        match self {
            Self::Whole(bytes) => bytes.len() / BLOCK_BYTES,
            Self::Single(rows) => rows.len(),
        }
    }

    /// Returns the row at `index`, which is below [`Rows::len`], or `None` if the medium lost it.
    fn get(&self, index: usize) -> Option<&[u8]> {
        match self {
            Self::Whole(bytes) => bytes.get(index * BLOCK_BYTES..(index + 1) * BLOCK_BYTES),
            Self::Single(rows) => rows.get(index)?.as_deref(),
        }
    }

    /// Returns the row at `index` without copying it.
    fn keep(&self, index: usize) -> Option<Bytes> {
        match self {
            Self::Whole(bytes) => Some(bytes.slice(index * BLOCK_BYTES..(index + 1) * BLOCK_BYTES)),
            Self::Single(rows) => rows.get(index)?.clone(),
        }
    }
}

/// Parses the block at (`row`, `column`) of `band`. Returns `None` if it is not a valid header for that location.
/// The engine parses headers nowhere else, so that no caller can mistake an unknown version for a missing header.
///
/// # Errors
/// [`VolumeError::UnknownStripeVersion`], after stopping the engine.
pub(crate) fn parse_header(
    core: &Core,
    band: &BandState,
    row: u32,
    column: u8,
    block: &[u8],
) -> Result<Option<(StripeHeader, ShardPart)>, VolumeError> {
    let (key, cluster) = (&core.identity.key, core.identity.cluster);
    let parsed = StripeHeader::parse(block, key, cluster, &band.band.borrow(), row, column);
    match parsed {
        Ok(parsed) => Ok(Some(parsed)),
        Err(HeaderError::Version(version)) => {
            let error = VolumeError::UnknownStripeVersion {
                band: band.id,
                version,
            };
            core.fail(&error);
            Err(error)
        }
        Err(
            HeaderError::NoMagic
            | HeaderError::NotAuthentic
            | HeaderError::Elsewhere
            | HeaderError::Inconsistent,
        ) => Ok(None),
    }
}

/// The result of a scan.
struct Scan {
    stripes: BTreeMap<StripeNumber, ScannedStripe>,
    cursors: Vec<Cursor>,
}

/// What a scan has found in a band.
pub(crate) struct ScannedBand {
    /// Every stripe that has a readable header, by number.
    pub(crate) stripes: BTreeMap<StripeNumber, ScannedStripe>,
    /// The drives that could not be read.
    pub(crate) unread: Vec<DriveId>,
    /// Medium errors outside these stripes may hide all headers of a further stripe.
    pub(crate) may_hide_stripe: bool,
}

/// Finds the stripes of `band`. Fails if unreachable columns may hide a stripe.
pub(crate) async fn scan_band(
    core: &Rc<Core>,
    band: &Rc<BandState>,
    options: ScanOptions,
) -> Result<ScannedBand, VolumeError> {
    let scan = async || scan_once(core, band, &options).await;
    let Scan { stripes, cursors } = scan_unchanged(core, band, scan).await?;
    let missing = cursors.iter().filter(|cursor| cursor.missing);
    // The metadata service would otherwise mask the bug, since it counts the unread drives too.
    let is_masked = planted(Bug::RecoverFromTooFew) && missing.clone().count() > usize::from(band.geometry.m);
    let unread = missing.filter(|_| !is_masked);
    let unread = Vec::from_iter(unread.filter_map(|cursor| Some(band.chunk(cursor.column)?.drive)));
    let unseen = hiding_columns(&cursors, &stripes);
    let may_hide_stripe = unseen > band.geometry.m;
    // Waiting cannot restore what only the medium lost.
    if may_hide_stripe && !unread.is_empty() {
        return Err(band.too_many_missing(unseen));
    }
    Ok(ScannedBand {
        stripes,
        unread,
        may_hide_stripe,
    })
}

/// A scan draws conclusions from absent headers. A chunk that a rebuild has replaced may be reused before a read of it
/// completes, so a scan that overlaps an installation is repeated.
pub(super) async fn scan_unchanged<T>(
    core: &Rc<Core>,
    band: &Rc<BandState>,
    scan: impl AsyncFn() -> Result<T, VolumeError>,
) -> Result<T, VolumeError> {
    loop {
        while core.rebuild.is_installing(band.id) {
            core.check_running()?;
            core.sleep(core.settings.retry).await;
        }
        let version = band.band.borrow().version;
        let found = scan().await;
        if band.band.borrow().version == version && !core.rebuild.is_installing(band.id) {
            return found;
        }
    }
}

async fn scan_once(
    core: &Rc<Core>,
    band: &Rc<BandState>,
    options: &ScanOptions,
) -> Result<Scan, VolumeError> {
    let mut found: BTreeMap<StripeNumber, ScannedStripe> = BTreeMap::new();
    let mut cursors: Vec<Cursor> = (0..band.geometry.n())
        .map(|column| Cursor {
            column,
            row: options.from,
            missing: false,
            lost: Vec::new(),
        })
        .collect();
    let mut last_end = options.from;
    let mut at = options.from;
    let rows = options.until.min(band.rows);
    // In a dead band, a whole window of stripes may lie on the lost columns alone.
    let window = options.window.filter(|_| !band.is_dead());
    while at < rows && window.is_none_or(|window| at < last_end.saturating_add(window)) {
        core.check_running()?;
        let end = at.saturating_add(options.batch_rows).min(rows);
        let known = Known::default();
        let batches = join_all(
            cursors
                .iter_mut()
                .map(|cursor| scan_column(core, band, cursor, end, options, &known)),
        )
        .await;
        let batches: Vec<_> = batches.into_iter().collect::<Result<_, _>>()?;
        for (header, part, whole) in batches.into_iter().flatten() {
            last_end = last_end.max(header.row + 1 + u32::from(header.d));
            let stripe = found.entry(header.stripe).or_insert_with(|| ScannedStripe {
                header,
                valid: ColumnSet::NONE,
                needs_drives: false,
                is_unreadable: false,
            });
            if whole {
                stripe.valid = stripe.valid.with(part.column);
            }
        }
        let missing = cursors.iter().filter(|cursor| cursor.missing).count() as u8;
        if missing > band.geometry.m && !planted(Bug::RecoverFromTooFew) {
            return Err(band.too_many_missing(missing));
        }
        // If every column is past the batch, skip the rows in between.
        let reached = cursors
            .iter()
            .filter(|cursor| !cursor.missing)
            .map(|cursor| cursor.row)
            .min();
        at = reached.unwrap_or(end).max(end);
    }
    for stripe in found.values_mut().filter(|stripe| !stripe.is_decodable()) {
        stripe.needs_drives = needs_offline_drives(core, band, stripe, &cursors);
        let is_lost = |column: u8| cursors[usize::from(column)].lost.contains(&stripe.header.row);
        let columns = stripe.header.shape.columns(band.geometry);
        stripe.is_unreadable = columns
            .filter(|column| !stripe.valid.contains(*column))
            .all(is_lost);
    }
    Ok(Scan {
        stripes: found,
        cursors,
    })
}

/// Whether offline drives could make a stripe decodable. Not if one of its columns was read and holds something else:
/// then the stripe was never complete, as after a torn write.
fn needs_offline_drives(core: &Core, band: &BandState, stripe: &ScannedStripe, cursors: &[Cursor]) -> bool {
    let header = &stripe.header;
    let mut offline = 0;
    for column in header.shape.columns(band.geometry) {
        let cursor = &cursors[usize::from(column)];
        if stripe.valid.contains(column) {
            continue;
        }
        // A drive may also have gone offline after its last batch was read.
        if cursor.missing || locate_rows(core, band, column, header.row, 1).is_none() {
            offline += 1;
        } else if !cursor.lost.contains(&header.row) {
            return false;
        }
    }
    stripe.valid.count() + offline >= header.shape.w
}

/// Scans one column up to row `end`.
pub(super) async fn scan_column(
    core: &Rc<Core>,
    band: &Rc<BandState>,
    cursor: &mut Cursor,
    end: u32,
    options: &ScanOptions,
    known: &Known,
) -> Result<Vec<(Rc<StripeHeader>, ShardPart, bool)>, VolumeError> {
    let mut found = Vec::new();
    if cursor.missing || cursor.row >= end {
        return Ok(found);
    }
    let start = cursor.row;
    let Some(rows) = read_batch(core, band, cursor, end - start).await else {
        cursor.missing = true;
        return Ok(found);
    };
    while cursor.row < end {
        let Some((header, part)) = header_at(core, band, cursor, &rows, start, known)? else {
            let was_header = |block: &[u8]| {
                let (cluster, row) = (core.identity.cluster, cursor.row);
                options.damaged_is_lost && StripeHeader::names(block, cluster, band.id, row, cursor.column)
            };
            if rows.get((cursor.row - start) as usize).is_none_or(was_header) {
                cursor.lost.push(cursor.row);
            }
            cursor.row += 1;
            continue;
        };
        let shard = cursor.row + 1..cursor.row + 1 + u32::from(header.d);
        cursor.row = shard.end;
        let crc = if options.verify {
            shard_crc(core, band, cursor.column, shard, &rows, start).await
        } else {
            Some(Some(part.payload_crc))
        };
        match crc {
            Some(None) => cursor.lost.push(header.row),
            Some(Some(_)) => {}
            None => cursor.missing = true,
        }
        found.push((header, part, crc == Some(Some(part.payload_crc))));
        if cursor.missing {
            break;
        }
    }
    Ok(found)
}

/// Parses the header at the cursor. `rows` starts at row `start`.
fn header_at(
    core: &Core,
    band: &BandState,
    cursor: &Cursor,
    rows: &Rows,
    start: u32,
    known: &Known,
) -> Result<Option<(Rc<StripeHeader>, ShardPart)>, VolumeError> {
    let index = (cursor.row - start) as usize;
    let Some(block) = rows.get(index) else {
        return Ok(None);
    };
    let key = &core.identity.key;
    if let Some((sibling, header)) = known.borrow().get(&cursor.row)
        && let Some(part) = header.parse_sibling(sibling, block, key, cursor.column)
    {
        return Ok(Some((Rc::clone(header), part)));
    }
    let Some((header, part)) = parse_header(core, band, cursor.row, cursor.column, block)? else {
        return Ok(None);
    };
    let header = Rc::new(header);
    if let Some(block) = rows.keep(index) {
        known.borrow_mut().insert(cursor.row, (block, Rc::clone(&header)));
    }
    Ok(Some((header, part)))
}

/// Computes the payload checksum of the rows `shard`. `rows` starts at row `start`, and rows beyond it are read.
/// Returns `Some(None)` if a row is lost, and `None` if the column is unreachable.
async fn shard_crc(
    core: &Rc<Core>,
    band: &Rc<BandState>,
    column: u8,
    shard: Range<u32>,
    rows: &Rows,
    start: u32,
) -> Option<Option<u32>> {
    let mut crc = 0;
    for row in shard {
        let index = (row - start) as usize;
        let block = if index < rows.len() {
            rows.get(index).map(payload_crc)
        } else {
            match read_rows(core, band, column, row, 1).await? {
                Ok(bytes) => Some(payload_crc(&bytes)),
                Err(BlockError::Unrecovered { .. }) => None,
                Err(_) => return None,
            }
        };
        let Some(block) = block else {
            return Some(None);
        };
        crc = followed_by_block(crc, block);
    }
    Some(Some(crc))
}

/// Reads one batch of a column, row by row if the medium lost some. Returns `None` if the column is unreachable.
async fn read_batch(core: &Rc<Core>, band: &Rc<BandState>, cursor: &Cursor, count: u32) -> Option<Rows> {
    match read_rows(core, band, cursor.column, cursor.row, count).await? {
        Ok(bytes) => Some(Rows::Whole(bytes)),
        Err(BlockError::Unrecovered { .. }) => {
            let mut rows = Vec::with_capacity(count as usize);
            for row in cursor.row..cursor.row + count {
                match read_rows(core, band, cursor.column, row, 1).await? {
                    Ok(bytes) => rows.push(Some(bytes)),
                    Err(BlockError::Unrecovered { .. }) => rows.push(None),
                    Err(_) => return None,
                }
            }
            Some(Rows::Single(rows))
        }
        Err(_) => None,
    }
}

/// Returns the largest number of columns in one row that could hide the header of an undiscovered stripe: columns that
/// are unreachable or lost there, and not occupied by a known stripe. A stripe has more than m headers, so up to m such
/// columns hide none.
fn hiding_columns(cursors: &[Cursor], found: &BTreeMap<StripeNumber, ScannedStripe>) -> u8 {
    let rows: BTreeSet<u32> = cursors
        .iter()
        .flat_map(|cursor| cursor.lost.iter().copied())
        .collect();
    let unseen = rows.into_iter().map(|row| {
        let may_hide = |cursor: &&Cursor| {
            (cursor.missing || cursor.lost.contains(&row))
                && !found.values().any(|stripe| stripe.takes(cursor.column, row))
        };
        cursors.iter().filter(may_hide).count() as u8
    });
    unseen.max().unwrap_or(0)
}
