//! A drive's entry in the cluster map: home, state and committed registrations.

use std::collections::{BTreeMap, BTreeSet};

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use weft_placement::DriveClass;
use weft_proto::fabrics::TransportType;
use weft_proto::id::{DriveId, DriveUuid, IncarnationId, NodeId, VolumeId};
use weft_proto::media::{Array, IndirectionUnit, Media, Zones};
use weft_proto::nqn::Nqn;

/// A drive and its registrations.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Drive {
    /// The drive's ID, which is never reused.
    pub id: DriveId,
    /// The UUID in the drive's label.
    pub uuid: DriveUuid,
    /// The drive's name, unique in the cluster.
    pub name: String,
    /// The node or external target that serves the drive.
    pub home: DriveHome,
    /// The drive's class, in the [stored](DriveClass::stored) form. [`Self::media`] returns the real class.
    pub class: DriveClass,
    /// Whether the real class is `hdd`. Level 7.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_rotational: bool,
    /// Segments and rebuilds write to the drive in whole multiples of this unit. Level 7.
    #[serde(default, skip_serializing_if = "IndirectionUnit::is_block")]
    pub indirection_unit: IndirectionUnit,
    /// The zones of a drive of the class `zoned`. Level 7.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub zones: Option<Zones>,
    /// The storage array of a drive that is a LUN. Level 7.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub array: Option<Box<Array>>,
    /// Where the chunk area begins, in MiB from the start of the namespace. Never 0: the label is there.
    pub start_mib: u32,
    /// Where the chunk area ends, exclusive, in MiB.
    pub end_mib: u32,
    /// Whether the drive serves, and so may get new bands.
    pub state: DriveState,
    /// The most registrants that the drive accepts, including the cluster's own registration.
    pub registrants_max: u32,
    /// The committed registrations. An entry is removed when its incarnation is gone.
    pub registrations: BTreeMap<IncarnationId, Registration>,
    /// How well the drive works for the agents that use it, as the leader concludes from their reports.
    #[serde(default)]
    pub condition: DriveCondition,
    /// Who has marked the drive out. The cluster no longer waits for such a drive, and rebuilds its chunks elsewhere.
    #[serde(default)]
    pub out: Option<Origin>,
    /// Who has started a drain, which moves the drive's chunks elsewhere.
    #[serde(default)]
    pub draining: Option<Origin>,
    /// The number of medium errors and checksum mismatches found on the drive.
    #[serde(default)]
    pub errors: u64,
    /// The volumes that have not finished a scrub since the drive lost writes.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub unverified_volumes: BTreeSet<VolumeId>,
    /// Whether the drive is leaving, is out of service and holds no data, so that only its removal is left. Set from
    /// level 7.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_evacuated: bool,
}

/// How a drive works for the agents that use it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum DriveCondition {
    /// No fault is reported.
    #[default]
    Normal,
    /// The drive is far slower than its peers. New bands avoid it.
    Slow,
    /// Most agents cannot connect to the drive, or its I/O fails or hangs. The drive is out of service.
    Unreachable,
}

/// Who made a decision. The leader never undoes an operator's decision.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum Origin {
    /// The leader, by the cluster's [`Policy`](crate::healing::Policy).
    Automatic,
    /// An operator.
    Operator,
}

impl Drive {
    /// Returns the drive's class and indirection unit.
    #[must_use]
    pub fn media(&self) -> Media {
        Media {
            class: self.class.with_media(self.is_rotational, self.zones),
            unit: self.indirection_unit,
        }
    }

    /// Whether the drive's chunks must move to other drives: the drive is out, draining, failed or removed.
    #[must_use]
    pub fn is_leaving(&self) -> bool {
        self.out.is_some()
            || self.draining.is_some()
            || matches!(self.state, DriveState::Failed | DriveState::Removed)
    }

    /// Size of the chunk area.
    #[must_use]
    pub fn capacity_mib(&self) -> u64 {
        u64::from(self.end_mib.saturating_sub(self.start_mib))
    }
}

/// The node or external target that serves a drive.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum DriveHome {
    /// An agent's server.
    Node(NodeId),
    /// An external NVMe-oF target, to which every agent connects directly.
    #[serde(rename = "ThirdParty")]
    External {
        /// `host:port` of the listener.
        address: String,
        /// The transport that reaches the target.
        #[serde(default, skip_serializing_if = "TransportType::is_tcp")]
        transport: TransportType,
        /// The subsystem.
        subnqn: Nqn,
        /// Namespace identifier (NSID).
        nsid: u32,
        /// The name of the failure domain, which the drives of one external target share.
        #[serde(rename = "box_name")]
        target_name: String,
    },
}

impl DriveHome {
    /// Returns the transport of an external target. The drives of nodes are known by their NVMe/TCP addresses.
    #[must_use]
    pub fn transport(&self) -> TransportType {
        match self {
            Self::Node(_) => TransportType::Tcp,
            Self::External { transport, .. } => *transport,
        }
    }
}

/// Whether a drive serves.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum DriveState {
    /// The drive is in service while its home is up and agents can reach it.
    Online,
    /// The drive is absent, and expected back.
    Offline,
    /// The medium, the reservation or the label is lost. No band is granted on a failed drive.
    Failed,
    /// An operator has removed the drive. This state is final.
    Removed,
}

impl std::fmt::Display for DriveState {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(match self {
            Self::Online => "online",
            Self::Offline => "offline",
            Self::Failed => "failed",
            Self::Removed => "removed",
        })
    }
}

/// The committed state of one incarnation's registration on one drive.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Registration {
    /// The incarnation has registered.
    Registered,
    /// The incarnation was fenced by Preempt and Abort, and never registers again.
    Fenced,
}
