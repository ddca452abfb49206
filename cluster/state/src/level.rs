//! Cluster levels, which let agents of two releases run side by side.
//!
//! Every command, field, format and rule of `apply` belongs to a level, and is used only once the cluster has reached that
//! level. Below that level a newer release therefore behaves exactly like the older release, also when replaying a log. Only
//! [`crate::Command::RaiseLevel`] raises the level, and the level never falls. Agents serve from [`Level::FLOOR`] on.
//! `docs/design/upgrades.md` has the rules for adding a level.

use std::fmt;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::refusal::Refusal;

/// A set of commands, formats and rules that all agents of a cluster understand. Absent from stored data, it is 0.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize, JsonSchema,
)]
#[serde(transparent)]
pub struct Level(pub u32);

impl Level {
    /// The cluster closes the gaps between the promised and the achieved protection of volumes, and lowers protection only
    /// with an operator's consent.
    pub(crate) const PROTECTION: Self = Self(8);
    /// The safe way is the default: every host of a secure cluster proves who it is.
    pub(crate) const SAFE_DEFAULTS: Self = Self(9);
    /// The lowest level at which agents serve, which is the previous release's highest. Lower levels are only replayed.
    pub const FLOOR: Self = Self::PROTECTION;
    /// The highest level that this release supports.
    pub const MAX: Self = Self::SAFE_DEFAULTS;

    /// Whether a cluster at this level may use `feature`.
    #[must_use]
    pub fn supports(self, feature: Feature) -> bool {
        self >= feature.level()
    }

    /// Checks that a cluster at this level may use `feature`.
    pub fn require(self, feature: Feature) -> Result<(), Refusal> {
        self.require_level(feature.level())
    }

    pub(crate) fn require_level(self, needed: Self) -> Result<(), Refusal> {
        if self < needed {
            return Err(Refusal::NeedsLevel {
                needed,
                current: self,
            });
        }
        Ok(())
    }
}

/// Declares an enum from a table of levels and the features that each introduces.
macro_rules! features {
    (
        $(#[$about:meta])+ $visibility:vis enum $name:ident;
        $($level:ident { $($(#[$doc:meta])+ $feature:ident,)+ })+
    ) => {
        $(#[$about])+
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        $visibility enum $name {
            $($($(#[$doc])+ $feature,)+)+
        }

        impl $name {
            #[cfg(test)]
            pub(crate) const ALL: &[Self] = &[$($(Self::$feature,)+)+];

            /// The lowest level that has this feature.
            #[must_use]
            $visibility const fn level(self) -> Level {
                match self {
                    $($(Self::$feature)|+ => Level::$level,)+
                }
            }
        }
    };
}
pub(crate) use features;

features! {
    /// A behaviour or format that a cluster gets only when its upgrade is finished. Code asks for the feature, never for
    /// the level.
    pub enum Feature;

    SAFE_DEFAULTS {
        /// A host gets its secret, or is bound to its addresses, when it is attached. Only roots record what hosts have to
        /// prove, so their number has no limit.
        HostProofs,
        /// The map records the secrets that a removed node has known.
        ExposedSecrets,
        /// A cluster can require a credential for its metrics.
        PrivateMetrics,
        /// A node's certificate names the node's addresses.
        CertifiedAddresses,
        /// A volume remembers the repositories to which it was backed up, until an administrator removes that schedule.
        ExpectedBackups,
        /// A site that has been promoted by force tells the other site.
        ContestedPrimaries,
        /// A volume has one writer unless it is shared, and the guests of each node have their own name.
        OneWriter,
        /// Volumes with guaranteed space.
        Guarantees,
        /// A volume that may have lost writes is labelled, and automatic steps then keep its other copies.
        Doubts,
        /// Only a salvage ends the wait for a drive that may hold a volume's last writes.
        GivenUpDrives,
        /// A member that is not served can leave its replication, and a recovered volume keeps its snapshots in the trash.
        UnservedMembers,
        /// The move of a replica or of a deleted volume needs consent for the retention that it would lose in a later role.
        ConsentForLaterRoles,
        /// A cluster has at most [`VOLUMES_MAX`](crate::map::VOLUMES_MAX) volumes.
        VolumeLimit,
        /// Roots and deltas of the map do not repeat the snapshots that have not changed.
        SnapshotChanges,
        /// During an outage new bands of any pool share servers and racks, and then have less parity.
        Outages,
        /// The history has the findings of health, and receivers are told of them.
        Notifications,
        /// An increment of a backup stores only the changed blocks.
        BlockIncrements,
        /// A schedule of backups has a time of day, and a limit on its rate.
        BackupTimes,
        /// An import or a restore changes a volume in place.
        Updates,
        /// A replication and its credential follow a selector.
        ReplicationSelectors,
        /// A volume can be a share, which one server at a time exports over NFS.
        Shares,
    }
}

impl fmt::Display for Level {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}
