//! The record of the drives that a recovery did not find, which lets a later recovery use their data
//! (`docs/design/recovery.md`, "Drives that return").

use weft_proto::id::{DriveId, DriveUuid};

use crate::ClusterMap;
use crate::map::cluster::Absence;
use crate::map::{Drive, DriveState};

/// What a label says about its drive's identity.
#[derive(Clone, Copy, Debug)]
pub struct DriveIdentity {
    /// The drive's UUID.
    pub uuid: DriveUuid,
    /// The drive's ID, if the label has an ID.
    pub id: Option<DriveId>,
    /// The generation of the label's catalog, if the label has a catalog.
    pub generation: Option<u64>,
}

impl Absence {
    /// Returns the ID under which the recovery restored `drive` as failed.
    #[must_use]
    pub fn id_of(&self, drive: DriveIdentity) -> Option<DriveId> {
        self.drives.iter().find_map(|(id, uuid)| {
            let is_same = uuid.map_or(drive.id == Some(*id), |uuid| uuid == drive.uuid);
            is_same.then_some(*id)
        })
    }

    /// Whether the recovery lacked `drive`, which is no drive of the present cluster. Servers that ran alone may have added
    /// drives that the recovery did not know of.
    #[must_use]
    pub fn lacked(&self, drive: DriveIdentity) -> bool {
        let is_older = drive.generation.is_some_and(|last| last < self.generation);
        self.id_of(drive).is_some() || is_older && !self.unknown.is_empty()
    }
}

impl ClusterMap {
    fn absences(&self) -> impl Iterator<Item = &Absence> {
        self.cluster.iter().flat_map(|cluster| &cluster.absences)
    }

    /// Returns the absences whose drives may hold the only copy of some data: the recovery had losses, or another drive has
    /// gone out of service before the absent drives were rebuilt.
    fn awaited_absences(&self) -> impl Iterator<Item = &Absence> {
        let lacks_data = |drive: &&Drive| {
            drive.state != DriveState::Removed && !drive.is_evacuated && !self.in_service(drive)
        };
        self.absences().filter(move |absence| {
            let mut lacking = self.drives.values().filter(lacks_data);
            let was_absent = |drive: &Drive| absence.drives.contains_key(&drive.id);
            absence.has_losses() || lacking.clone().any(was_absent) && !lacking.all(was_absent)
        })
    }

    /// Whether a recovery did not find `drive`. Only another recovery can use the data of such a drive.
    #[must_use]
    pub fn was_absent_at_recovery(&self, drive: DriveId) -> bool {
        self.absences().any(|absence| absence.drives.contains_key(&drive))
    }

    /// Whether drives that a recovery did not find may hold data that the cluster lacks.
    #[must_use]
    pub fn awaits_absent_drives(&self) -> bool {
        self.awaited_absences().next().is_some()
    }

    /// Whether `drive`, which has a label of this cluster, is among the drives of [`Self::awaits_absent_drives`].
    #[must_use]
    pub fn awaits_drive(&self, drive: DriveIdentity) -> bool {
        self.drives.values().all(|known| known.uuid != drive.uuid)
            && self.awaited_absences().any(|absence| absence.lacked(drive))
    }
}
