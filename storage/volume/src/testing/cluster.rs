//! Simulates the work of `incarnation` around an engine: creates an incarnation and its seams, grants an epoch, and fences.

use std::collections::BTreeSet;
use std::rc::Rc;

use weft_proto::band::EpochGrant;
use weft_proto::id::{DriveId, IncarnationId, VolumeId};

use super::directory::SimDirectory;
use super::drive::{DriveSpec, SimDrives};
use super::lease::SimLease;
use super::world::{Stopped, World};
use crate::seams::Seams;

/// A new owner, ready to run an engine.
pub struct Takeover {
    /// The owner's incarnation.
    pub incarnation: IncarnationId,
    /// The epoch that the owner was granted.
    pub grant: EpochGrant,
    /// The seams for the owner's engine.
    pub seams: Seams,
    /// The owner's lease, so that a test can make it expire.
    pub lease: Rc<SimLease>,
    /// The drives on which every predecessor is fenced. The owner is cut off from all other drives.
    pub fenced: BTreeSet<DriveId>,
}

/// Returns the seams and the lease of `incarnation`.
#[must_use]
pub fn seams(world: &Rc<World>, incarnation: IncarnationId) -> (Seams, Rc<SimLease>) {
    let lease = SimLease::new(world, incarnation);
    let seams = Seams {
        env: world.env(incarnation),
        drives: SimDrives::new(world, incarnation),
        lease: Rc::<SimLease>::clone(&lease),
        directory: SimDirectory::new(world, incarnation),
    };
    (seams, lease)
}

/// Adds `count` drives of `spec`, each in a failure domain of its own, numbered from 1.
pub fn add_drives(world: &Rc<World>, count: u32, spec: &DriveSpec) {
    for number in 1..=count {
        let spec = DriveSpec {
            domain: number,
            ..spec.clone()
        };
        world.add_drive(DriveId(number), spec);
    }
}

/// Makes a new incarnation the owner of `volume`: grants an epoch, and fences the previous owners on every drive that
/// responds.
///
/// A drive that does not respond stays cut off from the new owner until [`readmit`].
pub fn take_over(world: &Rc<World>, volume: VolumeId) -> Result<Takeover, Stopped> {
    let incarnation = world.incarnation();
    let grant = world.begin_takeover(volume, incarnation);
    let mut fenced = BTreeSet::new();
    for drive in world.all_drives() {
        if fence_predecessors(world, volume, incarnation, drive.id())? {
            fenced.insert(drive.id());
        } else {
            drive.set_cut(incarnation, true);
        }
    }
    let (seams, lease) = seams(world, incarnation);
    Ok(Takeover {
        incarnation,
        grant,
        seams,
        lease,
        fenced,
    })
}

/// Fences the previous owners on a drive that has returned, and then lets `owner` reach the drive. Returns `false` if the
/// drive still does not respond.
pub fn readmit(
    world: &Rc<World>,
    volume: VolumeId,
    owner: IncarnationId,
    drive: DriveId,
) -> Result<bool, Stopped> {
    let fenced = fence_predecessors(world, volume, owner, drive)?;
    world.drive(drive).set_cut(owner, !fenced);
    Ok(fenced)
}

fn fence_predecessors(
    world: &Rc<World>,
    volume: VolumeId,
    owner: IncarnationId,
    drive: DriveId,
) -> Result<bool, Stopped> {
    let drive = world.drive(drive);
    let predecessors = world.superseded(volume);
    // Without a predecessor no command goes to the drive, so a dead drive is left for the engine to detect.
    for victim in predecessors.into_iter().filter(|victim| *victim != owner) {
        if drive.is_fenced(victim) {
            continue;
        }
        let fence = Rc::clone(&drive).fence(victim);
        if !world.block_on(owner, fence)? {
            return Ok(false);
        }
    }
    Ok(true)
}
