//! Finds the layers below the top that may have a block, without visiting the others.
//!
//! A read of an old block passes a layer for each later snapshot. Asking each layer takes a hash and five dependent loads.
//! Here the words of all Bloom filters are listed side by side, so a layer takes one load, and the loads overlap.

use std::rc::Rc;

use weft_proto::units::Lba;

use super::filter::{BloomKey, Filter};
use super::layers::Layer;

/// The Bloom filters of the runs below the top layer, from the top down, each with its layer's position in the chain.
#[derive(Debug)]
pub(super) struct Ancestors(Vec<(Rc<[u64]>, usize)>);

impl Ancestors {
    /// Lists the filters of `chain`. The list is valid until one of these layers gets a run, or records in memory.
    pub(super) fn new(chain: &[Rc<Layer>]) -> Self {
        let matches_all: Rc<[u64]> = Rc::new([u64::MAX]);
        let mut filters = Vec::new();
        for (depth, layer) in chain.iter().enumerate().skip(1) {
            let runs = layer.runs();
            let words = runs
                .iter()
                .map(|run| run.filter.borrow().as_ref().and_then(Filter::bloom_words));
            let words = words.collect::<Option<Vec<_>>>().filter(|_| !layer.is_listed());
            let words = words.unwrap_or_else(|| vec![Rc::clone(&matches_all)]);
            filters.extend(words.into_iter().map(|words| (words, depth)));
        }
        Self(filters)
    }

    /// Returns the positions in the chain of the layers that may have `lba`, from the top down. A position may be repeated.
    #[inline]
    pub(super) fn that_may_have(&self, lba: Lba) -> impl Iterator<Item = usize> {
        let key = BloomKey::of(lba.0);
        let matching = self.0.iter().filter(move |(words, _)| key.is_in(words));
        matching.map(|(_, depth)| *depth)
    }
}
