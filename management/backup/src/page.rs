//! An index page, which says where each block of one GiB is: in the block's chunk, or in a pack of changed blocks.

use std::ops::Range;

use crate::CHUNK_BYTES;
use crate::codec::Id;
use crate::pack::{self, BLOCK_BYTES};

/// The number of chunks that one index page describes.
pub(crate) const PAGE_CHUNKS: usize = 1024;
pub(crate) const PAGE_BYTES: u64 = PAGE_CHUNKS as u64 * CHUNK_BYTES;
pub(crate) const CHUNK_BLOCKS: usize = CHUNK_BYTES as usize / BLOCK_BYTES;
const PAGE_BLOCKS: usize = PAGE_CHUNKS * CHUNK_BLOCKS;

/// Twice as many as a backup leaves.
const PACKS_MAX: usize = 4 * PAGE_CHUNKS;
const PACK_ENTRY_BYTES: usize = size_of::<Id>() + size_of::<u16>();
const IDS_BYTES: usize = PAGE_CHUNKS * size_of::<Id>();

/// The largest encoding of a page.
pub(crate) const ENCODED_BYTES_MAX: usize = IDS_BYTES + 2 * PAGE_BLOCKS + PACKS_MAX * PACK_ENTRY_BYTES;

/// A chunk or a pack.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) struct Object {
    pub(crate) id: Id,
    /// The length of its contents.
    pub(crate) bytes: usize,
}

/// An index page. Chunks and blocks are numbered from the page's start.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Page {
    chunks: Vec<Id>,
    /// For each block, 0 or its pack's place in `packs`, counted from 1. Empty if there are no packs.
    places: Vec<u16>,
    /// Each pack's ID and its number of blocks.
    packs: Vec<(Id, u16)>,
}

/// A page of zeroes.
impl Default for Page {
    fn default() -> Self {
        Self {
            chunks: vec![Id::ZEROES; PAGE_CHUNKS],
            places: Vec::new(),
            packs: Vec::new(),
        }
    }
}

/// Returns the blocks of a chunk.
pub(crate) fn blocks_of(chunk: usize) -> Range<usize> {
    chunk * CHUNK_BLOCKS..(chunk + 1) * CHUNK_BLOCKS
}

impl Page {
    /// Parses a page. Returns `None` if it is malformed.
    #[must_use]
    pub fn parse(bytes: &[u8]) -> Option<Self> {
        let (ids, rest) = bytes.split_at_checked(IDS_BYTES)?;
        let (places, packs) = rest.split_at_checked(if rest.is_empty() { 0 } else { 2 * PAGE_BLOCKS })?;
        let entry = |entry: &[u8]| {
            let (id, blocks) = entry.split_first_chunk()?;
            let blocks = u16::from_le_bytes(blocks.try_into().ok()?);
            (usize::from(blocks) <= pack::BLOCKS_MAX).then_some((Id(*id), blocks))
        };
        let page = Self {
            chunks: ids.as_chunks().0.iter().copied().map(Id).collect(),
            places: places
                .as_chunks()
                .0
                .iter()
                .copied()
                .map(u16::from_le_bytes)
                .collect(),
            packs: packs.chunks(PACK_ENTRY_BYTES).map(entry).collect::<Option<_>>()?,
        };
        let highest = page.places.iter().max().map_or(0, |place| usize::from(*place));
        (highest <= page.packs.len() && page.packs.len() <= PACKS_MAX).then_some(page)
    }

    /// Returns the page's bytes, without the packs that it no longer needs. A page without packs is one of format 1.
    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        let mut bytes = Vec::from_iter(self.chunks.iter().flat_map(|id| id.0));
        let mut entries = Vec::new();
        let mut renumbered = vec![0_u16];
        for ((id, blocks), live) in self.packs.iter().zip(self.live_blocks()) {
            if live > 0 {
                entries.extend(id.0.into_iter().chain(blocks.to_le_bytes()));
            }
            renumbered.push((entries.len() / PACK_ENTRY_BYTES) as u16);
        }
        if !entries.is_empty() {
            let places = self.places.iter().map(|place| renumbered[usize::from(*place)]);
            bytes.extend(places.flat_map(u16::to_le_bytes).chain(entries));
        }
        bytes
    }

    /// Returns what is stored of a chunk below its patches, unless that is all zeroes.
    pub(crate) fn chunk(&self, chunk: usize) -> Option<Object> {
        let id = self.chunks[chunk];
        let bytes = CHUNK_BYTES as usize;
        (id != Id::ZEROES).then_some(Object { id, bytes })
    }

    pub(crate) fn packs(&self) -> impl ExactSizeIterator<Item = Object> {
        self.packs.iter().map(object_of)
    }

    pub(crate) fn pack(&self, index: usize) -> Object {
        object_of(&self.packs[index])
    }

    /// Returns the index of the pack that has `block`, unless the block is in its chunk.
    pub(crate) fn pack_of(&self, block: usize) -> Option<usize> {
        usize::from(*self.places.get(block)?).checked_sub(1)
    }

    /// Returns the blocks of `chunk` that are in packs, each with its pack's index.
    pub(crate) fn patches(&self, chunk: usize) -> impl Iterator<Item = (usize, usize)> {
        let blocks = blocks_of(chunk).take_while(|_| !self.packs.is_empty());
        blocks.filter_map(|block| Some((block, self.pack_of(block)?)))
    }

    /// Returns for each pack how many of its blocks the page uses.
    pub(crate) fn live_blocks(&self) -> Vec<usize> {
        let mut counts = vec![0; self.packs.len() + 1];
        self.places
            .iter()
            .for_each(|place| counts[usize::from(*place)] += 1);
        counts.split_off(1)
    }

    /// Returns the chunks that may have data.
    pub(crate) fn used_chunks(&self) -> impl Iterator<Item = usize> {
        (0..PAGE_CHUNKS).filter(|chunk| self.chunk(*chunk).is_some() || self.patches(*chunk).next().is_some())
    }

    /// Returns the objects that the page needs.
    pub(crate) fn objects(&self) -> impl Iterator<Item = Object> {
        let chunks = (0..PAGE_CHUNKS).filter_map(|chunk| self.chunk(chunk));
        chunks.chain(self.packs())
    }

    /// Replaces a chunk and its patches.
    pub(crate) fn set_chunk(&mut self, chunk: usize, id: Id) {
        self.chunks[chunk] = id;
        if let Some(places) = self.places.get_mut(blocks_of(chunk)) {
            places.fill(0);
        }
    }

    /// Takes `blocks` from the pack `id` from now on.
    pub(crate) fn add_pack(&mut self, id: Id, blocks: &[usize]) {
        self.packs.push((id, blocks.len() as u16));
        self.places.resize(PAGE_BLOCKS, 0);
        for block in blocks {
            self.places[*block] = self.packs.len() as u16;
        }
    }
}

fn object_of((id, blocks): &(Id, u16)) -> Object {
    Object {
        id: *id,
        bytes: pack::length(usize::from(*blocks)),
    }
}
