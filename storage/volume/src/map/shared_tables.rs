//! Table blocks that consecutive roots share, so that a root costs what has changed since the last one.
//!
//! A root lists every snapshot three times: in the volume's record, among the layers and among the runs. So its body is
//! compared with the table blocks as bytes, in the way of rsync, and stored as *pieces* of them. Bytes that the blocks
//! lack go into further blocks, and what does not fill a block stays in the root's stripe.
//!
//! Blocks are shared only while their bands are open. Like any table blocks, they are therefore never moved, and keep no
//! band from being freed.

use std::collections::HashMap;
use std::ops::Range;

use foldhash::fast::FixedState;
use weft_buffer::Bytes;

use crate::entry::MapEntry;

use super::PageMap;
use super::block::PAGE_BODY_BYTES;
use super::root::{Root, RootBandState, Spilled};
use super::root_format::{self, PIECES_MAX};
use super::root_stripe::{ROOT_BLOCKS_MAX, ROOT_INLINE_MAX, blocks};
use super::store::{MapError, PageStore};

/// The longest body that is shared, since its blocks stay in memory. A longer one consists mostly of bands, whose packed
/// tables shift with every change.
const BODY_BYTES_MAX: usize = 2 << 20;

/// The table blocks are replaced once they hold so many times the body.
const GROWTH_MAX: usize = 2;

/// The shortest match. It is longer than the text that all snapshots' records have in common.
const WINDOW: usize = 256;

/// The factor of the rolling hash. A match is verified, so a collision only costs bytes.
const FACTOR: u64 = 0x9e37_79b9_7f4a_7c15;
const FACTOR_OF_FIRST: u64 = FACTOR.wrapping_pow(WINDOW as u32 - 1);

/// The table blocks of the last root, with their contents.
#[derive(Default)]
pub struct SharedTables {
    run: u32,
    places: Vec<MapEntry>,
    bytes: Vec<u8>,
    /// The offsets in `bytes` that are multiples of [`WINDOW`], by the hash of the window there.
    windows: HashMap<u64, usize, FixedState>,
}

/// A body as ranges of the table blocks' contents, which `fresh` continues.
#[derive(Default)]
struct Pieces {
    ranges: Vec<Range<usize>>,
    fresh: Vec<u8>,
}

impl Pieces {
    fn push_fresh(&mut self, tables: &SharedTables, bytes: &[u8]) {
        if !bytes.is_empty() {
            let start = tables.bytes.len() + self.fresh.len();
            self.ranges.push(start..start + bytes.len());
            self.fresh.extend_from_slice(bytes);
        }
    }
}

impl SharedTables {
    /// Returns the run number of the blocks.
    pub(crate) fn run(&self) -> u32 {
        self.run
    }

    /// Returns the locations of the blocks.
    pub(crate) fn places(&self) -> &[MapEntry] {
        &self.places
    }

    /// Returns `body` as pieces of these blocks, or `None` if `root` needs new blocks.
    async fn reuse(&self, root: &Root, body: &[u8], store: &dyn PageStore) -> Option<Pieces> {
        // The publication of `root` may free a band that it lists as sealed.
        let is_open = |place: &MapEntry| {
            let listed = root.listed(place.band);
            listed.is_some_and(|listed| listed.state != RootBandState::Sealed)
        };
        if !self.places.iter().all(is_open) {
            return None;
        }
        let pieces = self.cut(body, store).await;
        let stored = self.bytes.len() + pieces.fresh.len();
        let fits = (body.len()..=GROWTH_MAX * body.len()).contains(&stored);
        (fits && pieces.ranges.len() <= PIECES_MAX).then_some(pieces)
    }

    async fn cut(&self, body: &[u8], store: &dyn PageStore) -> Pieces {
        let mut pieces = Pieces::default();
        let (mut done, mut at, mut rolled) = (0, 0, None);
        while let Some(window) = body.get(at..at + WINDOW) {
            let hash = rolled.take().unwrap_or_else(|| hash_of(window));
            let found = self.windows.get(&hash).copied();
            let Some(start) = found.filter(|start| self.bytes[*start..].starts_with(window)) else {
                let rest = hash.wrapping_sub(u64::from(window[0]).wrapping_mul(FACTOR_OF_FIRST));
                rolled = body.get(at + WINDOW).map(|next| hash_with(rest, *next));
                at += 1;
                if at.is_multiple_of(PAGE_BODY_BYTES) {
                    store.give_way().await;
                }
                continue;
            };
            let is_equal = |(one, other): &(&u8, &u8)| one == other;
            let before = body[done..at].iter().rev().zip(self.bytes[..start].iter().rev());
            let before = before.take_while(is_equal).count();
            let behind = body[at..].iter().zip(&self.bytes[start..]);
            let behind = behind.take_while(is_equal).count();
            pieces.push_fresh(self, &body[done..at - before]);
            pieces.ranges.push(start - before..start + behind);
            at += behind;
            done = at;
        }
        pieces.push_fresh(self, &body[done..]);
        pieces
    }

    fn extend(&mut self, bytes: &[u8], places: Vec<MapEntry>) {
        let indexed = self.bytes.len() / WINDOW;
        self.bytes.extend_from_slice(bytes);
        self.places.extend(places);
        for (index, window) in self.bytes.chunks_exact(WINDOW).enumerate().skip(indexed) {
            self.windows.entry(hash_of(window)).or_insert(index * WINDOW);
        }
    }
}

fn hash_with(hash: u64, byte: u8) -> u64 {
    hash.wrapping_mul(FACTOR).wrapping_add(byte.into())
}

fn hash_of(window: &[u8]) -> u64 {
    window.iter().copied().fold(0, hash_with)
}

impl Root {
    /// Whether the root has enough snapshots or hosts to gain from shared table blocks.
    fn gains_from_sharing(&self) -> bool {
        let record = self.extensions.get(&Self::VOLUME_RECORD);
        record.is_some_and(|record| record.len() > PAGE_BODY_BYTES)
    }

    /// Lays the root out for the payload of a stripe, and appends what the `former` root's table blocks lack. Also returns the
    /// table blocks for the next root, unless this root is too short or too long to share them.
    pub async fn write_shared(
        mut self,
        map: &PageMap,
        former: Option<SharedTables>,
    ) -> Result<(Vec<Bytes>, Option<SharedTables>), MapError> {
        let body = root_format::encode_body(&self);
        if !self.gains_from_sharing() || body.len() > BODY_BYTES_MAX {
            let payload = self.write_whole(map, &body, ROOT_INLINE_MAX, ROOT_BLOCKS_MAX);
            return Ok((payload.await?, None));
        }
        let (mut tables, pieces) = if let Some(tables) = former
            && let Some(pieces) = tables.reuse(&self, &body, &*map.pages.store).await
        {
            (tables, pieces)
        } else {
            let tables = SharedTables {
                run: map.next_run()?,
                ..SharedTables::default()
            };
            let mut pieces = Pieces::default();
            pieces.push_fresh(&tables, &body);
            (tables, pieces)
        };
        self.map.run_next = map.run_next.get();
        let full_bytes = pieces.fresh.len() / PAGE_BODY_BYTES * PAGE_BODY_BYTES;
        let (full, tail) = pieces.fresh.split_at(full_bytes);
        let places = self.append_tables(map, tables.run, tables.places.len(), full);
        let places = places.await?;
        tables.extend(full, places);
        let spilled = Spilled {
            run: tables.run,
            bands: self.bands_of(&tables.places),
            places: tables.places.clone(),
        };
        let head = root_format::encode_shared_head(&self, &body, &spilled, &pieces.ranges, tail);
        Ok((blocks(head), Some(tables)))
    }
}
