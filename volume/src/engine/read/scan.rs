//! Finding stripes in a band by their headers.
//!
//! A band is walked in pieces, all columns of a piece at once. Where a header stands, the walk jumps over its shard;
//! where none does (payload of a lost header, a hole, the end), it goes on row by row. An open band ends when a whole
//! window has no shard on any column: writes in flight never span more.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::rc::Rc;

use futures_util::future::join_all;
use weft_block::BlockError;
use weft_buffer::Bytes;
use weft_proto::deliberate::{Bug, planted};
use weft_proto::id::StripeNumber;
use weft_proto::units::BLOCK_BYTES;

use super::Core;
use crate::band::{BandState, Rebuild};
use crate::entry::{ColumnSet, MapEntry};
use crate::error::VolumeError;
use crate::format::checksum::{followed_by_block, payload_crc};
use crate::format::header::{HeaderError, ShardPart, StripeHeader};

/// A stripe of which at least one header was found.
pub(crate) struct Found {
    pub(crate) header: Rc<StripeHeader>,
    /// Columns whose shard is whole; without `verify`, whose header is.
    pub(crate) valid: ColumnSet,
    /// Whether it cannot be decoded now, may be complete, and can be decoded once drives are back.
    pub(crate) awaited: bool,
}

impl Found {
    /// Whether the payload can be computed.
    pub(crate) fn is_decodable(&self) -> bool {
        self.valid.count() >= self.header.shape.w
    }

    /// Whether a shard of it, header or payload, lies there.
    fn takes(&self, column: u8, row: u32) -> bool {
        let header = &self.header;
        (header.row..=header.row + u32::from(header.d)).contains(&row)
            && header.shape.shard_index(header.geometry, column).is_some()
    }

    /// Where block `index` of it lies.
    pub(crate) fn entry(&self, index: usize) -> Option<MapEntry> {
        let header = &self.header;
        let record = header.blocks.get(index)?;
        let d = usize::from(header.d);
        let column = header.shape.columns(header.geometry).nth(index / d)?;
        Some(MapEntry {
            band: header.band,
            row: header.row + 1 + (index % d) as u32,
            column,
            start: header.shape.start,
            w: header.shape.w,
            skipped: header.shape.skipped,
            sequence: record.sequence,
            crc: record.crc,
        })
    }
}

/// How a band is walked.
#[derive(Clone, Copy)]
pub(crate) struct Walk {
    /// First row.
    pub(crate) from: u32,
    /// Headers are looked for up to this row, exclusive.
    pub(crate) until: u32,
    /// Rows read at once.
    pub(crate) piece: u32,
    /// Stop after this many rows without a shard; `None` walks on to `until`.
    pub(crate) window: Option<u32>,
    /// Whether payloads are checked.
    pub(crate) verify: bool,
    /// Whether a damaged header counts as one that the medium has lost. A write that was torn may have left one too:
    /// whoever could wait for ever because of that takes it for none.
    pub(crate) wary: bool,
}

impl Walk {
    /// For the headers in these rows, a few at once: a deep stripe is mostly payload.
    pub(crate) fn for_headers(from: u32, until: u32) -> Self {
        Self {
            from,
            until,
            piece: 8,
            window: None,
            verify: false,
            wary: false,
        }
    }
}

/// One column's walk.
struct Cursor {
    column: u8,
    row: u32,
    missing: bool,
    /// Rows that the medium has lost, and in which a header may have stood; and of headers whose payload could not be
    /// read.
    lost: Vec<u32>,
}

/// Headers of a piece by their row, and the blocks that they were parsed from: one of each stripe is authenticated
/// whole.
type Known = RefCell<BTreeMap<u32, (Bytes, Rc<StripeHeader>)>>;

/// Rows of a column as they were read.
enum Rows {
    /// At once.
    Whole(Bytes),
    /// Each by itself, where the medium lost some of them.
    Single(Vec<Option<Bytes>>),
}

impl Rows {
    fn len(&self) -> usize {
        match self {
            Self::Whole(bytes) => bytes.len() / BLOCK_BYTES,
            Self::Single(rows) => rows.len(),
        }
    }

    /// The row at `index`, below [`Rows::len`]; `None` if the medium lost it.
    fn get(&self, index: usize) -> Option<&[u8]> {
        match self {
            Self::Whole(bytes) => bytes.get(index * BLOCK_BYTES..(index + 1) * BLOCK_BYTES),
            Self::Single(rows) => rows.get(index)?.as_deref(),
        }
    }

    /// The bytes of `row`, which is one of these, without copying them.
    fn keep(&self, index: usize) -> Option<Bytes> {
        match self {
            Self::Whole(bytes) => Some(bytes.slice(index * BLOCK_BYTES..(index + 1) * BLOCK_BYTES)),
            Self::Single(rows) => rows.get(index)?.clone(),
        }
    }
}

impl Core {
    /// Parses the block at (`row`, `column`) of `band`. Returns `None` if it is not a valid header for that location.
    /// The engine parses headers nowhere else, so that no caller can mistake an unknown version for a missing header.
    ///
    /// # Errors
    /// [`VolumeError::UnknownStripeVersion`], after stopping the engine.
    pub(crate) fn parse_header(
        &self,
        band: &BandState,
        row: u32,
        column: u8,
        block: &[u8],
    ) -> Result<Option<(StripeHeader, ShardPart)>, VolumeError> {
        let (key, cluster) = (&self.identity.key, self.identity.cluster);
        let parsed = StripeHeader::parse(block, key, cluster, &band.band.borrow(), row, column);
        match parsed {
            Ok(parsed) => Ok(Some(parsed)),
            Err(HeaderError::Version(version)) => {
                let error = VolumeError::UnknownStripeVersion {
                    band: band.id,
                    version,
                };
                self.fail(&error);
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

    /// Every stripe of `band` with a readable header, by number. It is an error if one may have been missed because of
    /// columns that are unreachable for now.
    ///
    /// A scan believes what is absent. A chunk that a rebuild has replaced may be somebody else's before a read of it
    /// that was under way is answered, so a scan that met an installation is made again.
    pub(crate) async fn scan_band(
        self: &Rc<Self>,
        band: &Rc<BandState>,
        walk: Walk,
    ) -> Result<BTreeMap<StripeNumber, Found>, VolumeError> {
        loop {
            while band.rebuild.get() == Rebuild::Installing {
                self.alive()?;
                self.sleep(self.settings.retry).await;
            }
            let version = band.band.borrow().version;
            let found = self.scan_once(band, &walk).await;
            if band.band.borrow().version == version && band.rebuild.get() != Rebuild::Installing {
                return found;
            }
        }
    }

    async fn scan_once(
        self: &Rc<Self>,
        band: &Rc<BandState>,
        walk: &Walk,
    ) -> Result<BTreeMap<StripeNumber, Found>, VolumeError> {
        let mut found: BTreeMap<StripeNumber, Found> = BTreeMap::new();
        let mut cursors: Vec<Cursor> = (0..band.geometry.n())
            .map(|column| Cursor {
                column,
                row: walk.from,
                missing: false,
                lost: Vec::new(),
            })
            .collect();
        let mut last_end = walk.from;
        let mut at = walk.from;
        let rows = walk.until.min(band.rows);
        while at < rows
            && walk
                .window
                .is_none_or(|window| at < last_end.saturating_add(window))
        {
            self.alive()?;
            let end = at.saturating_add(walk.piece).min(rows);
            let known = Known::default();
            let pieces = join_all(
                cursors
                    .iter_mut()
                    .map(|cursor| self.walk_piece(band, cursor, end, walk, &known)),
            )
            .await;
            let pieces: Vec<_> = pieces.into_iter().collect::<Result<_, _>>()?;
            for (header, part, whole) in pieces.into_iter().flatten() {
                last_end = last_end.max(header.row + 1 + u32::from(header.d));
                let stripe = found.entry(header.stripe).or_insert_with(|| Found {
                    header,
                    valid: ColumnSet::NONE,
                    awaited: false,
                });
                if whole {
                    stripe.valid = stripe.valid.with(part.column);
                }
            }
            let missing = cursors.iter().filter(|cursor| cursor.missing).count() as u8;
            if missing > band.geometry.m && !planted(Bug::RecoverFromTooFew) {
                return Err(band.too_many_missing(missing));
            }
            // Where every column stands past the piece, nothing in between need be read.
            let reached = cursors
                .iter()
                .filter(|cursor| !cursor.missing)
                .map(|cursor| cursor.row)
                .min();
            at = reached.unwrap_or(end).max(end);
        }
        let unseen = unseen(&cursors, &found);
        if unseen > band.geometry.m {
            return Err(band.too_many_missing(unseen));
        }
        for stripe in found.values_mut().filter(|stripe| !stripe.is_decodable()) {
            stripe.awaited = self.is_awaited(band, stripe, &cursors);
        }
        Ok(found)
    }

    /// Whether drives that are away could make a stripe whole. Not if a column of it was read and has something else:
    /// then it was never complete, as after a write that was torn.
    fn is_awaited(&self, band: &BandState, stripe: &Found, cursors: &[Cursor]) -> bool {
        let header = &stripe.header;
        let mut away = 0;
        for column in header.shape.columns(band.geometry) {
            let cursor = &cursors[usize::from(column)];
            if stripe.valid.contains(column) {
                continue;
            }
            // A drive may also have gone after its last piece was read.
            if cursor.missing || self.rows(band, column, header.row, 1).is_none() {
                away += 1;
            } else if !cursor.lost.contains(&header.row) {
                return false;
            }
        }
        stripe.valid.count() + away >= header.shape.w
    }

    /// Walks one column up to `end`.
    async fn walk_piece(
        self: &Rc<Self>,
        band: &Rc<BandState>,
        cursor: &mut Cursor,
        end: u32,
        walk: &Walk,
        known: &Known,
    ) -> Result<Vec<(Rc<StripeHeader>, ShardPart, bool)>, VolumeError> {
        let mut found = Vec::new();
        if cursor.missing || cursor.row >= end {
            return Ok(found);
        }
        let start = cursor.row;
        let Some(rows) = self.piece(band, cursor, end - start).await else {
            cursor.missing = true;
            return Ok(found);
        };
        while cursor.row < end {
            let Some((header, part)) = self.header_at(band, cursor, &rows, start, known)? else {
                let was_header = |block: &[u8]| {
                    let (cluster, row) = (self.identity.cluster, cursor.row);
                    walk.wary && StripeHeader::names(block, cluster, band.id, row, cursor.column)
                };
                if rows.get((cursor.row - start) as usize).is_none_or(was_header) {
                    cursor.lost.push(cursor.row);
                }
                cursor.row += 1;
                continue;
            };
            let shard = cursor.row + 1..cursor.row + 1 + u32::from(header.d);
            cursor.row = shard.end;
            let crc = if walk.verify {
                self.shard_crc(band, cursor.column, shard, &rows, start).await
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

    /// The header where the cursor stands, in `rows` from row `start` on.
    fn header_at(
        &self,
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
        let key = &self.identity.key;
        if let Some((sibling, header)) = known.borrow().get(&cursor.row)
            && let Some(part) = header.parse_sibling(sibling, block, key, cursor.column)
        {
            return Ok(Some((Rc::clone(header), part)));
        }
        let Some((header, part)) = self.parse_header(band, cursor.row, cursor.column, block)? else {
            return Ok(None);
        };
        let header = Rc::new(header);
        if let Some(block) = rows.keep(index) {
            known.borrow_mut().insert(cursor.row, (block, Rc::clone(&header)));
        }
        Ok(Some((header, part)))
    }

    /// The checksum of the payload in the rows `shard`, of which `rows` has those from row `start` on; others are read.
    /// `Some(None)` when one of them is lost, `None` when the column is unreachable.
    async fn shard_crc(
        self: &Rc<Self>,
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
                match self.read_rows(band, column, row, 1).await? {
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

    /// The rows of a piece, each by itself where the medium lost some of them. `None` when the column is
    /// unreachable.
    async fn piece(self: &Rc<Self>, band: &Rc<BandState>, cursor: &Cursor, count: u32) -> Option<Rows> {
        match self.read_rows(band, cursor.column, cursor.row, count).await? {
            Ok(bytes) => Some(Rows::Whole(bytes)),
            Err(BlockError::Unrecovered { .. }) => {
                let mut rows = Vec::with_capacity(count as usize);
                for row in cursor.row..cursor.row + count {
                    match self.read_rows(band, cursor.column, row, 1).await? {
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
}

/// Of one row, the most columns that may have the header of a stripe nobody has seen: unreachable, or lost by the
/// medium, and not part of a stripe that was found. A stripe has more than m headers, so with up to m such columns
/// there is none.
///
/// Only while a column is unreachable, and can come back: what the medium alone has lost would be waited for in vain.
fn unseen(cursors: &[Cursor], found: &BTreeMap<StripeNumber, Found>) -> u8 {
    if cursors.iter().all(|cursor| !cursor.missing) {
        return 0;
    }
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
