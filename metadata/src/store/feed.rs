//! The versions of the cluster map for those who watch it. Each delta, and each whole map, is encoded once for all of them.

use std::collections::VecDeque;
use std::sync::{Arc, OnceLock};

use weft_proto::id::MapVersion;
use weft_state::ClusterMap;
use weft_state::delta::{Changed, MapDelta, MapVersions};

use crate::envelope::{self, Kind};

/// Bytes of deltas that are kept: some 10,000 changes of one volume each. A watcher that is further behind gets the whole map.
const DELTA_BYTES_MAX: usize = 16 << 20;

/// What takes a watcher to a later version.
#[derive(Debug)]
pub(crate) enum Update {
    Delta(MapVersion, Vec<u8>),
    Whole(Arc<WholeMap>),
}

/// One version of the map.
#[derive(Debug)]
pub(crate) struct WholeMap {
    pub(crate) map: Arc<ClusterMap>,
    sealed: OnceLock<Vec<u8>>,
}

impl WholeMap {
    /// It takes long for a large map, so call it on a thread that may block.
    pub(crate) fn sealed(&self) -> &[u8] {
        self.sealed.get_or_init(|| envelope::seal(Kind::MAP, &*self.map))
    }
}

#[derive(Debug)]
pub(super) struct Feed {
    versions: MapVersions,
    /// Consecutive: from which version, to which, and the envelope.
    deltas: VecDeque<(MapVersion, MapVersion, Box<[u8]>)>,
    delta_bytes: usize,
    whole: Option<Arc<WholeMap>>,
}

impl Feed {
    pub(super) fn versions(&self) -> &MapVersions {
        &self.versions
    }

    pub(super) fn new(map: Arc<ClusterMap>) -> Self {
        Self {
            versions: MapVersions::new(map),
            deltas: VecDeque::new(),
            delta_bytes: 0,
            whole: None,
        }
    }

    /// Goes on to `map`, of which only `changed` drives and volumes differ. Returns the copy to share, if it is newer.
    pub(super) fn advance(&mut self, map: &ClusterMap, changed: &Changed) -> Option<Arc<ClusterMap>> {
        let from = self.versions.current().version;
        if map.version <= from {
            return None;
        }
        let delta = MapDelta::new(self.versions.current(), map, changed);
        // A copy, because the encoder's buffer is up to twice as large, and mimalloc shrinks such a buffer in place.
        let sealed = Box::<[u8]>::from(envelope::seal(Kind::DELTA, &delta).as_slice());
        self.delta_bytes += sealed.len();
        self.deltas.push_back((from, map.version, sealed));
        while self.delta_bytes > DELTA_BYTES_MAX
            && let Some((_, _, oldest)) = self.deltas.pop_front()
        {
            self.delta_bytes -= oldest.len();
        }
        self.whole = None;
        self.versions.advance(delta).ok()
    }

    /// Returns the next update for a watcher that has `version`, if there is one.
    pub(super) fn after(&mut self, version: MapVersion, accepts_deltas: bool) -> Option<Update> {
        let map = self.versions.current();
        if map.version <= version {
            return None;
        }
        let next = self
            .deltas
            .binary_search_by_key(&version, |(from, ..)| *from)
            .ok();
        if let Some(index) = next.filter(|_| accepts_deltas && version.0 > 0) {
            let (_, to, sealed) = &self.deltas[index];
            return Some(Update::Delta(*to, sealed.to_vec()));
        }
        let whole = self.whole.get_or_insert_with(|| {
            Arc::new(WholeMap {
                map: Arc::clone(map),
                sealed: OnceLock::new(),
            })
        });
        Some(Update::Whole(Arc::clone(whole)))
    }
}
