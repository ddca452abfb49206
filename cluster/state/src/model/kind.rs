//! What a volume is, and which operations each kind of volume allows.

use weft_message::{Reason, message};
use weft_proto::id::VolumeId;

use super::record::Services;
use crate::level::Feature;
use crate::map::{ClusterMap, Phase, Volume};
use crate::refusal::Refusal;
use crate::state::ClusterState;

/// What a volume is.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    /// A user's volume.
    User,
    /// The target of an import or a restore that has not finished.
    Unfinished,
    /// A deleted volume that can be restored, or that stays for its clones.
    Trashed,
    /// The shared blocks of a pool's volumes.
    Store,
    /// A user's or an unfinished volume whose owner is stopping, after which the volume is gone.
    Deleting,
    /// The same for a volume in the trash or a store.
    Purging,
    /// A volume that follows another site. Between two points its contents are half copied.
    Replica,
    /// A user's volume that another site follows.
    Primary,
    /// A user's volume that a server exports over NFS.
    Share,
    /// A share that another site follows.
    PrimaryShare,
}

/// What is done with a volume.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Operation {
    /// Showing the volume in lists of volumes.
    List,
    /// Counting the volume among the volumes of its pool and its cluster.
    Count,
    /// Showing the volume to an orchestrator, such as Kubernetes, as one that exists.
    Provision,
    /// Owning, healing and scrubbing the volume, and reporting its health.
    Maintain,
    /// Changing the volume's limits, labels or snapshots.
    Change,
    /// Renaming the volume, and moving it to another pool.
    Move,
    /// Having hosts, taking snapshots for the user, and reverting.
    Use,
    /// Attaching a host of the user's choice to the volume itself.
    Attach,
    /// Exporting the volume over NFS.
    Serve,
    /// Setting the address and the clients with which a share is served, now or after a promotion.
    Configure,
    /// Taking the temporary snapshot of an export or a backup.
    Export,
    /// Selecting the volume by its labels, and running schedules of snapshots and backups.
    Schedule,
    /// Sharing blocks through the pool's store.
    Share,
    /// Flattening the volume unasked, to close a gap in its protection.
    Flatten,
    /// Moving the volume to the trash.
    Trash,
    /// Restoring the volume from the trash, or purging it.
    Untrash,
    /// Reading the volume's live contents through the control plane.
    Read,
    /// Writing to the volume through the control plane, resizing it, and deleting it.
    Write,
    /// Taking part in a replication, at either site.
    Replicate,
    /// Retiring points at another site's request.
    Lead,
    /// Keeping the schedules that will run after a promotion or a return from the trash.
    KeepSchedules,
}

impl Kind {
    /// Whether a volume of this kind allows `operation`.
    #[must_use]
    #[rustfmt::skip]
    pub const fn allows(self, operation: Operation) -> bool {
        const Y: bool = true;
        const N: bool = false;
        let [user, unfinished, trashed, store, deleting, purging, replica, primary, share, primary_share] = match operation {
            Operation::List          => [Y, Y, N, N, Y, N, Y, Y, Y, Y],
            Operation::Count         => [Y, Y, Y, N, Y, N, Y, Y, Y, Y],
            Operation::Provision     => [Y, Y, N, N, N, N, Y, Y, Y, Y],
            Operation::Maintain      => [Y, Y, Y, Y, N, N, Y, Y, Y, Y],
            Operation::Change        => [Y, Y, Y, N, N, N, Y, Y, Y, Y],
            Operation::Read          => [Y, Y, Y, Y, N, N, N, Y, Y, Y],
            Operation::Write         => [Y, Y, Y, N, N, N, N, Y, Y, Y],
            Operation::Move          => [Y, N, Y, N, N, N, Y, Y, Y, Y],
            Operation::Use           => [Y, N, N, N, N, N, N, Y, Y, Y],
            Operation::Attach        => [Y, N, N, N, N, N, N, Y, N, N],
            Operation::Serve         => [N, N, N, N, N, N, N, N, Y, Y],
            Operation::Configure     => [N, N, N, N, N, N, Y, N, Y, Y],
            Operation::Export        => [Y, N, Y, N, N, N, N, Y, Y, Y],
            Operation::Schedule      => [Y, N, N, N, N, N, N, Y, Y, Y],
            Operation::Share         => [Y, N, Y, N, N, N, Y, Y, Y, Y],
            Operation::Flatten       => [Y, N, N, N, N, N, Y, Y, Y, Y],
            Operation::Trash         => [Y, N, N, N, N, N, N, Y, Y, Y],
            Operation::Untrash       => [N, N, Y, N, N, N, N, N, N, N],
            Operation::Replicate     => [Y, N, N, N, N, N, Y, Y, Y, Y],
            Operation::Lead          => [N, N, N, N, N, N, N, Y, N, Y],
            Operation::KeepSchedules => [Y, N, Y, N, N, N, Y, Y, Y, Y],
        };
        match self {
            Self::User => user,
            Self::Unfinished => unfinished,
            Self::Trashed => trashed,
            Self::Store => store,
            Self::Deleting => deleting,
            Self::Purging => purging,
            Self::Replica => replica,
            Self::Primary => primary,
            Self::Share => share,
            Self::PrimaryShare => primary_share,
        }
    }
}

impl Services {
    /// Returns the kind of the volume that has these services, as it was before any deletion started.
    #[must_use]
    pub fn kind(&self) -> Kind {
        if self.store.is_some() {
            Kind::Store
        } else if self.trashed.is_some() {
            Kind::Trashed
        } else if self.filling.is_some() {
            Kind::Unfinished
        } else if self.replica().is_some() {
            Kind::Replica
        } else {
            match (&self.replication, &self.share) {
                (Some(_), Some(_)) => Kind::PrimaryShare,
                (Some(_), None) => Kind::Primary,
                (None, Some(_)) => Kind::Share,
                (None, None) => Kind::User,
            }
        }
    }
}

impl Volume {
    /// Returns what the volume is.
    #[must_use]
    pub fn kind(&self) -> Kind {
        let kind = self.services.kind();
        match self.phase {
            Phase::Deleting { .. } if kind.allows(Operation::List) => Kind::Deleting,
            Phase::Deleting { .. } => Kind::Purging,
            Phase::Unowned | Phase::Recovering { .. } | Phase::Serving { .. } => kind,
        }
    }

    /// Whether the volume's kind allows `operation`.
    #[must_use]
    pub fn allows(&self, operation: Operation) -> bool {
        self.kind().allows(operation)
    }

    /// Says what an operator still has to do once the volume is called `new_name`, by a rename or by a return from the trash.
    #[must_use]
    pub fn after_rename(&self, new_name: &str) -> Option<String> {
        let name = self
            .services
            .deletion()
            .map_or(&self.name, |deletion| &deletion.name);
        (name != new_name && self.services.replication.is_some()).then(|| {
            format!(
                "the other site's copy of {name} keeps its name; rename that copy too, or a failover will find no volume {new_name}"
            )
        })
    }

    /// Checks that the volume may be deleted. A recovered replica that never opens has no other way out.
    pub fn check_deletable(&self, map: &ClusterMap) -> Result<(), Refusal> {
        if map.supports(Feature::UnservedMembers) && self.has_unchecked_points() {
            return Ok(());
        }
        self.check_allows(Operation::Write)
    }

    /// Checks that the volume's kind allows `operation`.
    pub fn check_allows(&self, operation: Operation) -> Result<(), Refusal> {
        if self.allows(operation) {
            return Ok(());
        }
        let name = &self.name;
        let refusal = match self.kind() {
            Kind::Deleting | Kind::Purging => return Err(Refusal::NoSuchVolume(self.id)),
            Kind::User
            | Kind::Unfinished
            | Kind::Replica
            | Kind::Primary
            | Kind::Share
            | Kind::PrimaryShare
                if operation == Operation::Untrash =>
            {
                message!("volume {name} is not in the trash")
            }
            Kind::Share | Kind::PrimaryShare if operation == Operation::Attach => message!(
                "{name} is a share, whose volume only its server uses; mount it as `weft share show {name}` says, or mount one of its snapshots"
            ),
            Kind::User | Kind::Primary | Kind::Share | Kind::PrimaryShare => {
                message!("volume {name} does not allow this operation")
            }
            Kind::Trashed => message!("volume {name} is in the trash; run `weft trash restore {name}` first"),
            Kind::Replica => {
                let group = self
                    .services
                    .replication
                    .as_ref()
                    .map_or(name, |record| &record.group);
                let leave = message!("run `weft replication delete {group} --volume {name} --force` first");
                let way_out = match operation {
                    Operation::Write => message!("change the volume at that site, or {leave}"),
                    Operation::Trash => leave,
                    _ => message!(
                        "use one of its snapshots, or run `weft replication drill {group}` or `weft replication promote {group}`"
                    ),
                };
                message!("volume {name} is a replica, which only the other site changes; {way_out}")
            }
            Kind::Store => message!(
                "{name} holds the shared blocks of its pool's volumes, and only Weft changes it; it goes after \
                 `weft pool set POOL --dedup off`"
            ),
            Kind::Unfinished => {
                let filling = self.services.filling.as_ref();
                let work = filling
                    .and_then(|filling| filling.source)
                    .map_or("import", |_| "restore");
                message!(
                    "volume {name} is the unfinished {work} of {}; let that finish, run it again, or delete the volume",
                    filling.map_or(name, |filling| &filling.name)
                )
            }
        };
        let volume = name.clone();
        Err(Refusal::Conflict(refusal.because(Reason::NotAllowed { volume })))
    }
}

impl ClusterMap {
    /// Returns the volumes whose kind allows `operation`.
    pub fn volumes_for(&self, operation: Operation) -> impl Iterator<Item = &Volume> + Clone {
        self.volumes
            .values()
            .filter(move |volume| volume.allows(operation))
    }
}

impl ClusterState {
    /// Returns the volume, if its kind allows `operation`.
    pub(crate) fn volume_for(&self, id: VolumeId, operation: Operation) -> Result<&Volume, Refusal> {
        let volume = self.volume(id)?;
        volume.check_allows(operation)?;
        Ok(volume)
    }

    /// Checks that users may change the volume.
    pub(crate) fn check_changeable(&self, id: VolumeId) -> Result<(), Refusal> {
        self.check_allows_unless_gone(id, Operation::Change)
    }

    /// Checks that the volume allows `operation`. A volume that is gone passes, since a repeated deletion must succeed.
    pub(crate) fn check_allows_unless_gone(&self, id: VolumeId, operation: Operation) -> Result<(), Refusal> {
        self.volume(id)
            .map_or(Ok(()), |volume| volume.check_allows(operation))
    }
}
