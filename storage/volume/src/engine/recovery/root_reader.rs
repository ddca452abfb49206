//! Reads roots that a scan of the drives has found, without a metadata service and without writing.

use std::rc::Rc;
use std::time::Duration;

use futures_util::FutureExt as _;
use futures_util::future::LocalBoxFuture;
use weft_proto::band::{Band, BandPurpose, ChunkSize, EpochGrant, Replacement, RootPointer, RootUpdate};
use weft_proto::id::{BandId, DriveId, Epoch, StripeNumber, VolumeId};

use super::read_root_head;
use crate::band::Phase;
use crate::engine::page_store;
use crate::engine::shared::{Core, State};
use crate::error::VolumeError;
use crate::map::{Root, RootHead};
use crate::seams::{Directory, DirectoryError, Drives, Env, Lease, Seams, Timestamp};
use crate::settings::{Settings, VolumeIdentity};

/// No host waits, and a drive that is given up may hold the only copy.
const READ_STALL: Duration = Duration::from_secs(60);

/// Reads the roots of one volume.
pub struct RootReader(Rc<Core>);

impl RootReader {
    /// Returns a reader of the roots in `bands`, which are all of one volume, or `None` if there are no bands.
    #[must_use]
    pub fn new(
        env: Rc<dyn Env>,
        drives: Rc<dyn Drives>,
        identity: VolumeIdentity,
        bands: Vec<Band>,
    ) -> Option<Self> {
        let first = bands.first()?;
        let grant = EpochGrant {
            layer: first.layer,
            ..EpochGrant::first(first.volume, 0, first.geometry)
        };
        let seams = Seams {
            env,
            drives,
            lease: Rc::new(Offline),
            directory: Rc::new(Offline),
        };
        let settings = Settings {
            read_stall: READ_STALL,
            ..Settings::default()
        };
        let core = Core::new(seams, settings, identity, &grant);
        for band in bands {
            core.add_band(None, band, Phase::Sealed);
        }
        Some(Self(core))
    }

    /// Reads the stripe of a root, reconstructing what is missing.
    pub fn head(&self, pointer: RootPointer) -> LocalBoxFuture<'_, Result<RootHead, VolumeError>> {
        read_root_head(&self.0, pointer).boxed_local()
    }

    /// Reads the rest of a root.
    pub fn load(&self, head: RootHead) -> LocalBoxFuture<'_, Result<Root, VolumeError>> {
        async move { Ok(head.load(&*page_store::for_engine(&self.0)).await?) }.boxed_local()
    }
}

impl Drop for RootReader {
    // Ends the tasks that probe drives.
    fn drop(&mut self) {
        self.0.stop(State::Closed);
    }
}

/// The lease and the metadata service of a cluster that is not running.
struct Offline;

type Refused<T> = LocalBoxFuture<'static, Result<T, DirectoryError>>;

fn unavailable<T: 'static>() -> Refused<T> {
    std::future::ready(Err(DirectoryError::Unavailable)).boxed_local()
}

impl Lease for Offline {
    fn confirmed_at(&self, _: DriveId) -> Option<Timestamp> {
        None
    }
}

impl Directory for Offline {
    fn grant_bands(&self, _: VolumeId, _: Epoch, _: ChunkSize, _: u32, _: BandPurpose) -> Refused<Vec<Band>> {
        unavailable()
    }

    fn publish_root(&self, _: RootUpdate) -> Refused<u64> {
        unavailable()
    }

    fn finish_takeover(&self, _: RootUpdate, _: Option<Epoch>, _: StripeNumber) -> Refused<u64> {
        unavailable()
    }

    fn bands(&self, _: VolumeId) -> Refused<Vec<Band>> {
        unavailable()
    }

    fn grant_replacement(&self, _: VolumeId, _: Epoch, _: BandId, _: u8, _: u64) -> Refused<Replacement> {
        unavailable()
    }

    fn install_replacement(&self, _: VolumeId, _: Epoch, _: Replacement, _: bool) -> Refused<Band> {
        unavailable()
    }

    fn return_replacement(&self, _: VolumeId, _: Epoch, _: Replacement, _: bool) -> Refused<()> {
        unavailable()
    }

    fn return_bands(&self, _: VolumeId, _: Epoch, _: Vec<BandId>) -> Refused<()> {
        unavailable()
    }
}
