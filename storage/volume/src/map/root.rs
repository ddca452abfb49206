//! The root: what a volume's owner records with every checkpoint, enough to open the volume from drives alone.
//!
//! This module is the meaning; [`super::root_format`] is the layout, and [`super::root_stripe`] takes it to a stripe
//! and back.

use std::collections::BTreeMap;

use weft_proto::band::{Band, Geometry};
use weft_proto::id::{BandId, ClusterId, Epoch, LayerId, StripeNumber, VolumeId};

use crate::entry::MapEntry;

use super::block::{FormatError, MapIdentity};
use super::{LayerTable, MapRoot};

/// What a root says of a band's life. A freed band is not listed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum RootBandState {
    /// Granted, not known to hold anything.
    Granted,
    /// Appended to.
    Open,
    /// Never appended to again.
    Sealed,
}

/// A band as a root lists it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RootBand {
    /// As granted, with the chunks it had when the root was written.
    pub band: Band,
    /// When the root's changes were frozen.
    pub state: RootBandState,
    /// Every stripe that starts before this row is in the root's runs: a scan starts here.
    pub append_row: u32,
    /// Its place among the volume's bands in the order in which they were opened, by which its age is judged.
    pub order: u64,
}

/// Everything a root holds.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Root {
    /// The cluster.
    pub cluster: ClusterId,
    /// The volume.
    pub volume: VolumeId,
    /// Its name.
    pub name: String,
    /// Its size in bytes.
    pub size_bytes: u64,
    /// The layer whose map this is.
    pub layer: LayerId,
    /// The layer stack, top first.
    pub layers: Vec<LayerId>,
    /// k and m asked of new bands.
    pub geometry: Geometry,
    /// The epoch that wrote it.
    pub epoch: Epoch,
    /// The version it is published as.
    pub root_version: u64,
    /// No block of this epoch in the root has this counter or a higher one.
    pub counter_next: u64,
    /// The number of the first stripe after the capture. Roots of version 3 may state a lower one.
    pub stripe_next: StripeNumber,
    /// H: every stripe of this epoch up to it was complete or completely re-appended.
    pub complete: StripeNumber,
    /// Where earlier epochs ended.
    pub ended: Vec<(Epoch, StripeNumber)>,
    /// The bands, in ascending order.
    pub bands: Vec<RootBand>,
    /// The page map's runs.
    pub map: MapRoot,
    /// The root is written by a takeover, before its epoch is committed. Always false in version 3.
    pub first_of_epoch: bool,
    /// Extension sections by tag. A reader refuses an odd tag that it does not know, and ignores an even one.
    pub extensions: BTreeMap<u16, Vec<u8>>,
}

impl Root {
    /// The tag of the volume's record, which is opaque to the engine.
    pub const VOLUME_RECORD: u16 = 2;
    /// The tag of an empty section which says that the hosts' blocks are encrypted.
    pub const ENCRYPTED: u16 = 21;
    /// The tag of an empty section which says that some bands have chunks of 1 GiB.
    pub const LARGE_CHUNKS: u16 = 25;
    /// The tag of a section which says that the map may have [references](super::Reference), and names their snapshot.
    pub const STORE: u16 = 27;

    /// The odd tags that this release knows.
    pub(crate) const REQUIRED_TAGS: &[u16] = &[
        crate::format::salvage::SALVAGE_TAG,
        super::LAYERS_TAG,
        Self::ENCRYPTED,
        super::SAVINGS_TAG,
        Self::LARGE_CHUNKS,
        Self::STORE,
    ];

    /// What it says of a band.
    pub(crate) fn listed(&self, band: BandId) -> Option<&RootBand> {
        let index = self.bands.binary_search_by_key(&band, |listed| listed.band.id);
        index.ok().map(|index| &self.bands[index])
    }

    /// Returns its layers.
    ///
    /// # Errors
    /// Their section is malformed.
    pub fn layer_table(&self) -> Result<LayerTable, FormatError> {
        match self.extensions.get(&super::LAYERS_TAG) {
            Some(section) => LayerTable::parse(section, self.map.runs.len()),
            None => Ok(LayerTable::flat(self.map.runs.len())),
        }
    }

    /// The identity its map blocks carry.
    #[must_use]
    pub fn identity(&self) -> MapIdentity {
        MapIdentity {
            volume: self.volume,
            layer: self.layer,
        }
    }
}

/// Where the body of a spilled root lies.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Spilled {
    /// The run number the table blocks are written under.
    pub(crate) run: u32,
    /// Of the table blocks, in order.
    pub(crate) places: Vec<MapEntry>,
    /// The bands they lie in, as far as the root knew them.
    pub(crate) bands: Vec<RootBand>,
}
