//! Lookups: for hosts through a chain of layers, and for compaction, rebuild and scrub within one layer.

use std::rc::Rc;

use weft_buffer::List;
use weft_proto::id::{Sequence, SnapshotId};
use weft_proto::units::{Lba, LbaRange};

use super::delta::SEQUENCE_ZERO;
use super::layers::Layer;
use super::slot::{Mapping, Slot, Slots};
use super::store::MapError;
use super::{PageMap, Run, run};

/// The layers that a lookup asks.
#[derive(Clone, Copy)]
enum Scope {
    /// A snapshot's, or the top layer for `None`, and its ancestors.
    View(Option<SnapshotId>),
    /// The one that has this sequence.
    LayerOf(Sequence),
}

impl Run {
    /// Whether a search of the run could change one of `slots`.
    #[inline]
    pub(super) fn may_improve(&self, slots: &Slots<'_>) -> bool {
        let open = slots.next_open(slots.start(), self.descriptor.sequence_max);
        open.is_some_and(|open| self.may_have(open, slots.end()))
    }
}

impl PageMap {
    /// What the map says of `lba`, if that takes no read.
    #[must_use]
    pub fn lookup_cached(&self, lba: Lba) -> Option<Mapping> {
        let layers = self.current_layers();
        if layers.chain.len() == 1 {
            return self.lookup_cached_in(layers.chain.iter(), lba);
        }
        let ancestors = layers.ancestors();
        let depths = std::iter::once(0).chain(ancestors.that_may_have(lba));
        self.lookup_cached_in(depths.map(|depth| &layers.chain[depth]), lba)
    }

    #[inline]
    fn lookup_cached_in<'a>(&self, chain: impl Iterator<Item = &'a Rc<Layer>>, lba: Lba) -> Option<Mapping> {
        let mut slot = [Slot::default()];
        let mut slots = Slots::new(lba, &mut slot);
        for layer in chain {
            layer.apply_memory(&mut slots);
            if slots.all_settled() {
                break;
            }
            for run in layer.runs.borrow().iter() {
                // A damaged block is reported by the lookup that may wait.
                if run.may_improve(&slots)
                    && !run::apply_cached(&run.descriptor, &self.pages, &mut slots).ok()?
                {
                    return None;
                }
            }
            if slots.settle_found() {
                break;
            }
        }
        Some(slot[0].mapping())
    }

    /// What the map says of `lba`, as of the moment of the call.
    pub async fn lookup(&self, lba: Lba) -> Result<Mapping, MapError> {
        if let Some(found) = self.lookup_cached(lba) {
            return Ok(found);
        }
        let found = self.lookup_range(LbaRange { start: lba, count: 1 }).await?;
        Ok(found.first().copied().unwrap_or(Mapping::Unwritten))
    }

    /// What the map says of each block of `range`, as of the moment of the call. The caller bounds the range.
    pub async fn lookup_range(&self, range: LbaRange) -> Result<List<Mapping>, MapError> {
        let found = self.lookup_view(None, range).await?;
        Ok(found.expect("there is always a top layer"))
    }

    /// Does [`Self::lookup_range`] for a snapshot, or for `None` for the volume. Returns `None` if there is no such snapshot.
    pub async fn lookup_view(
        &self,
        snapshot: Option<SnapshotId>,
        range: LbaRange,
    ) -> Result<Option<List<Mapping>>, MapError> {
        self.lookup_in(Scope::View(snapshot), range).await
    }

    /// What the layer that has `sequence` says of `lba`. That version is live if and only if it is the result. Returns
    /// `None` if the layer was discarded.
    pub async fn lookup_beside(&self, lba: Lba, sequence: Sequence) -> Result<Option<Mapping>, MapError> {
        let cached = match self.current_layers().of(sequence) {
            Some(layer) => self.lookup_cached_in(std::slice::from_ref(layer).iter(), lba),
            None => return Ok(None),
        };
        if cached.is_some() {
            return Ok(cached);
        }
        let range = LbaRange { start: lba, count: 1 };
        let found = self.lookup_in(Scope::LayerOf(sequence), range).await?;
        Ok(found.and_then(|found| found.first().copied()))
    }

    /// What the bottom layer says of each block of `range`.
    pub async fn lookup_bottom(&self, range: LbaRange) -> Result<List<Mapping>, MapError> {
        let found = self.lookup_in(Scope::LayerOf(SEQUENCE_ZERO), range).await?;
        Ok(found.expect("the bottom layer is never discarded"))
    }

    fn chain_for(&self, scope: Scope) -> Option<Rc<[Rc<Layer>]>> {
        let layers = self.current_layers();
        Some(match scope {
            Scope::View(None) => Rc::clone(&layers.chain),
            Scope::View(snapshot) => layers.chain_of(layers.view(snapshot)?),
            Scope::LayerOf(sequence) => Rc::new([Rc::clone(layers.of(sequence)?)]),
        })
    }

    async fn lookup_in(&self, scope: Scope, range: LbaRange) -> Result<Option<List<Mapping>>, MapError> {
        'again: loop {
            let Some(chain) = self.chain_for(scope) else {
                return Ok(None);
            };
            let (layout, prunings) = (self.pages.layout(), self.layers.borrow().prunings);
            let mut found: List<Slot> = (0..range.count).map(|_| Slot::default()).collect();
            let mut slots = Slots::new(range.start, &mut found);
            for layer in chain.iter() {
                // The layer's records may have moved up while those above it were searched.
                if self.current_layers().prunings != prunings {
                    continue 'again;
                }
                layer.apply_memory(&mut slots);
                for run in layer.runs().iter() {
                    if !run.may_improve(&slots) {
                        continue;
                    }
                    let misses = self.pages.cache_stats().misses;
                    let searched = run::apply(&run.descriptor, &self.pages, &mut slots).await;
                    let has_missed = self.pages.cache_stats().misses > misses;
                    run.searches.update(|searches| searches + u64::from(has_missed));
                    match searched {
                        Ok(()) => {}
                        // A run was merged away under the lookup, and its blocks may be gone.
                        Err(_) if self.pages.layout() != layout => continue 'again,
                        Err(error) => return Err(error),
                    }
                }
                if slots.settle_found() {
                    break;
                }
            }
            return Ok(Some(found.iter().map(Slot::mapping).collect()));
        }
    }
}
