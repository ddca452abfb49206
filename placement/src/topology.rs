//! The input of placement: the drives, their failure domains and their free space at one moment.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use weft_proto::band::{ChunkSize, DriveClass};
use weft_proto::id::{DriveId, NodeId};

/// The node or external target that a drive belongs to. All drives of one home can fail together.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Home {
    /// An agent's server.
    Node(NodeId),
    /// An external target, by name. At the node level, each external target is a failure domain of its own.
    #[serde(rename = "Box")]
    External(String),
}

/// The level at which the chunks of a band must not share a failure domain.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum DomainLevel {
    /// Distinct drives, spread over the nodes as evenly as possible. For clusters with few nodes.
    Drive,
    /// Distinct nodes or external targets. The default.
    Node,
    /// Distinct racks. A node or external target without a rack counts as a rack of its own.
    Rack,
}

impl std::fmt::Display for DomainLevel {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(match self {
            Self::Drive => "drive",
            Self::Node => "node",
            Self::Rack => "rack",
        })
    }
}

/// A failure domain: a set of drives that can fail together.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Domain {
    /// One drive.
    Drive(DriveId),
    /// One node or external target, with all its drives.
    Home(Home),
    /// One rack, with all its nodes and external targets.
    Rack(String),
}

/// Chunks that a drive can still take, by size. Each size is counted as if only that size were allocated.
///
/// Placement does not see the allocator's fragmentation, so free space is given as the chunks that fit, not as free MiB.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct FreeChunks {
    /// Free chunks of 1 MiB.
    pub mib1: u64,
    /// Free chunks of 8 MiB.
    pub mib8: u64,
    /// Free chunks of 64 MiB.
    pub mib64: u64,
    /// Free chunks of 1 GiB.
    pub gib1: u64,
}

impl FreeChunks {
    /// Returns the chunks that fit into `free_mib` of contiguous free space.
    #[must_use]
    pub fn unfragmented(free_mib: u64) -> Self {
        Self {
            mib1: free_mib,
            mib8: free_mib / 8,
            mib64: free_mib / 64,
            gib1: free_mib / 1024,
        }
    }

    /// Returns the number of free chunks of `size`.
    #[must_use]
    pub fn of(self, size: ChunkSize) -> u64 {
        match size {
            ChunkSize::Mib1 => self.mib1,
            ChunkSize::Mib8 => self.mib8,
            ChunkSize::Mib64 => self.mib64,
            ChunkSize::Gib1 => self.gib1,
        }
    }
}

/// A drive as placement sees it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Drive {
    /// The drive's ID.
    pub id: DriveId,
    /// The drive's node or external target.
    pub home: Home,
    /// The rack of the drive's home, if the operator has named a rack.
    pub rack: Option<String>,
    /// The drive's media class.
    pub class: DriveClass,
    /// The chunks that are neither allocated nor in quarantine.
    pub free_chunks: FreeChunks,
    /// Whether bands may be granted on the drive: the drive is online, and its home is up.
    pub in_service: bool,
    /// Whether the incarnation that requests the bands is registered on the drive.
    pub registered: bool,
    /// The number of registrations that the drive holds.
    pub registrants: u32,
    /// The most registrations that the drive accepts.
    pub registrants_max: u32,
}

impl Drive {
    /// Returns the drive's failure domain at `level`.
    #[must_use]
    pub fn domain(&self, level: DomainLevel) -> Domain {
        match (level, &self.rack) {
            (DomainLevel::Drive, _) => Domain::Drive(self.id),
            (DomainLevel::Rack, Some(rack)) => Domain::Rack(rack.clone()),
            (DomainLevel::Node, _) | (DomainLevel::Rack, None) => Domain::Home(self.home.clone()),
        }
    }
}

/// All drives of the cluster at one moment.
#[derive(Clone, Debug, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Topology {
    drives: BTreeMap<DriveId, Drive>,
}

impl Topology {
    /// Returns the topology of `drives`, whose order does not matter. If two drives have the same ID, the later drive is kept.
    #[must_use]
    pub fn new(drives: impl IntoIterator<Item = Drive>) -> Self {
        Self {
            drives: drives.into_iter().map(|drive| (drive.id, drive)).collect(),
        }
    }

    /// Returns the drive with this ID.
    #[must_use]
    pub fn drive(&self, id: DriveId) -> Option<&Drive> {
        self.drives.get(&id)
    }

    /// Returns all drives, ordered by ID.
    pub fn drives(&self) -> impl Iterator<Item = &Drive> {
        self.drives.values()
    }
}
