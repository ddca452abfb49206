//! All that a volume depends on besides its own bands: other volumes, a key and filters.

use weft_proto::filter::FilterSpec;
use weft_proto::id::VolumeId;

use crate::map::services::Base;
use crate::map::{ClusterMap, Volume};
use crate::replay::OldFeature;
use crate::state::ClusterState;

/// Why a volume reads from another volume.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SourceRole {
    /// The volume is a clone of the source's snapshot.
    Base,
    /// The source is a store, and has shared blocks of the volume.
    Store,
}

/// Another volume that holds some of a volume's bytes.
#[derive(Clone, Copy, Debug)]
pub struct Source<'a> {
    /// Why the volume reads from the source.
    pub role: SourceRole,
    /// The snapshot that the volume reads.
    pub snapshot: Base,
    /// The source. `None` if a recovery has not found it, or if a role's view of the map hides it.
    pub volume: Option<&'a Volume>,
}

/// What a node must have to serve a volume.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Need<'a> {
    /// The cluster key with this ID.
    Key(&'a str),
    /// A filter.
    Filter(&'a FilterSpec),
}

impl Volume {
    /// Returns what the volume's owner needs. The owners of its sources need what those volumes need.
    pub fn needs(&self) -> impl Iterator<Item = Need<'_>> {
        let services = &self.services;
        let keys = services.key.iter().map(|key| &key.cluster_key);
        let keys = keys.chain(&services.previous_cluster_key).map(|id| Need::Key(id));
        keys.chain(services.filters.iter().map(Need::Filter))
    }

    /// Whether the volume is a clone whose owner is copying the data that it inherits.
    #[must_use]
    pub fn is_flattening(&self) -> bool {
        self.services.base.is_some_and(|base| base.is_flattening)
    }
}

impl ClusterMap {
    /// Returns the volumes that `volume` may read from directly, each once.
    pub fn sources<'a>(&'a self, volume: &'a Volume) -> impl Iterator<Item = Source<'a>> {
        let holds = &volume.services.sharing.holds;
        let is_first =
            |(index, hold): &(usize, &Base)| holds[..*index].iter().all(|other| other.volume != hold.volume);
        let stores = holds.iter().enumerate().filter(is_first);
        let stores = stores.map(|(_, hold)| (SourceRole::Store, *hold));
        let base = volume.services.base.map(|base| (SourceRole::Base, base));
        stores.chain(base).map(|(role, snapshot)| Source {
            role,
            snapshot,
            volume: self.base(&snapshot).map(|(source, _)| source),
        })
    }

    /// Returns the sources of `volume`, their sources, and so on, each once.
    #[must_use]
    pub fn all_sources<'a>(&'a self, volume: &'a Volume) -> Vec<Source<'a>> {
        follow(volume, |volume| self.sources(volume))
    }

    /// Whether the move of `volume` has yet to copy data out of a store or a base in another pool. Level 8.
    pub(crate) fn reads_from_former_pool(&self, volume: &Volume) -> bool {
        let services = &volume.services;
        let takes_base_along = services.flattening.follows_move && services.extra.no_flatten != Some(true);
        let mut holders = self
            .sources(volume)
            .filter_map(|source| Some((source.role, source.volume?)));
        let is_leaving_store =
            holders.any(|(role, store)| role == SourceRole::Store && store.pool != volume.pool);
        let inherits_from_elsewhere = || {
            let holders = self
                .all_sources(volume)
                .into_iter()
                .filter_map(|source| source.volume);
            !self.are_pools_of(volume, &holders.map(|holder| holder.pool).collect())
        };
        self.has(OldFeature::Protection)
            && (is_leaving_store || takes_base_along && inherits_from_elsewhere())
    }
}

impl ClusterState {
    /// Like [`ClusterMap::sources`], but leaves out a store that has no block of `volume`.
    pub fn sources<'a>(&'a self, volume: &'a Volume) -> impl Iterator<Item = Source<'a>> {
        let shares_nothing = self.shared_bytes(volume.id) == Some(0);
        let sources = self.map.sources(volume);
        sources.filter(move |source| source.role == SourceRole::Base || !shares_nothing)
    }

    /// Like [`ClusterMap::all_sources`], with [`Self::sources`].
    #[must_use]
    pub fn all_sources<'a>(&'a self, volume: &'a Volume) -> Vec<Source<'a>> {
        follow(volume, |volume| self.sources(volume))
    }

    /// Returns the size of the volume's blocks in a store, by its last root. It is 0 only if there is no such block.
    pub fn shared_bytes(&self, id: VolumeId) -> Option<u64> {
        Some(self.layouts.get(&id)?.usage?.published.shared_bytes)
    }
}

fn follow<'a, I: Iterator<Item = Source<'a>>>(
    volume: &'a Volume,
    sources: impl Fn(&'a Volume) -> I,
) -> Vec<Source<'a>> {
    let mut all: Vec<Source<'a>> = Vec::new();
    let mut pending = vec![volume];
    while let Some(reader) = pending.pop() {
        for source in sources(reader) {
            if all
                .iter()
                .all(|known| known.snapshot.volume != source.snapshot.volume)
            {
                all.push(source);
                pending.extend(source.volume);
            }
        }
    }
    all
}
