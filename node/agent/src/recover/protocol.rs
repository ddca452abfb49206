//! The requests and replies that `weft recover` exchanges with the agents. Command and agents must be of the same release.

use std::ops::Range;

use serde::{Deserialize, Serialize};
use weft_proto::band::{ChunkSize, DriveClass};
use weft_proto::id::{ClusterId, DriveId, DriveUuid};
use weft_proto::scan_set::ScanSet;
use weft_state::ClusterMap;
use weft_state::map::Cluster;
use weft_state::recovery::{Catalog, CatalogDrive, CatalogNode};
use weft_state::secrets::SecretSet;
use weft_state::security::PublicKey;

/// The most MiB that one `Scan` step covers. The range of a step must not cut through a chunk.
pub(crate) const SCAN_MIB_MAX: u32 = ChunkSize::MAX.mib();

/// One request to an agent. The steps that are listed before [`Step::Stop`] change nothing.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum Step {
    /// Returns an [`AgentReport`].
    Survey,
    /// Opens an external drive for the steps that follow. Returns a [`LabelReport`].
    OpenExternal {
        drive: Box<CatalogDrive>,
        cluster: Box<Cluster>,
        secrets: SecretSet,
    },
    /// Returns the chunks in a part of a drive.
    Scan { drive: DriveUuid, mib: Range<u32> },
    /// Reads logical blocks. Returns `true` with the data, or `false` after an unrecovered read error.
    Read {
        drive: DriveUuid,
        start: u64,
        count: u64,
    },
    /// Takes the agent out of service. Returns whether the agent was serving, and so may have written to drives since the survey.
    Stop,
    /// Moves the agent's metadata aside, and stamps its drives with the new generation.
    Prepare {
        cluster: Box<Cluster>,
        ids: Vec<(DriveUuid, DriveId)>,
    },
    /// Creates the new generation's Raft group.
    Begin {
        cluster: Box<Cluster>,
        /// The first administrator's name and key, if the new generation is secure. The reply is then the trust list.
        administrator: Option<(String, PublicKey)>,
    },
    /// Puts the agent that performed `Begin` into service.
    Start,
}

/// An agent's stage in a recovery.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Progress {
    Running,
    Stopped,
    /// The agent is ready to join the cluster generation with this number.
    Prepared(u64),
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct AgentReport {
    pub(crate) version: String,
    /// The node as the agent's configuration describes it. The node ID is 0.
    pub(crate) node: CatalogNode,
    pub(crate) progress: Progress,
    /// The agent's cluster has a leader and is not outdated. `drives` is then empty, unless the cluster awaits absent drives.
    pub(crate) is_working: bool,
    /// Whether the agent has a trust list, as the agents of a secure cluster do.
    pub(crate) is_secure: bool,
    /// The agent's time of day, in seconds since 1970.
    #[serde(default)]
    pub(crate) clock: u64,
    /// The latest cluster map that the agent knows.
    pub(crate) hint: Option<ClusterMap>,
    pub(crate) drives: Vec<DriveReport>,
    #[serde(default)]
    pub(crate) unlisted: Vec<UnlistedDevice>,
}

/// A device that has a label, and to which no path of its server's configuration leads.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct UnlistedDevice {
    pub(crate) path: String,
    pub(crate) cluster: ClusterId,
    pub(crate) uuid: DriveUuid,
    pub(crate) write_mark: u64,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct DriveReport {
    /// The drive's path, or the address of its external target.
    pub(crate) location: String,
    /// The name that the drive would get if it were added as a new drive.
    pub(crate) name: String,
    /// The drive's label, or the reason why the drive has no usable label.
    pub(crate) label: Result<LabelReport, String>,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct LabelReport {
    pub(crate) cluster: ClusterId,
    pub(crate) key: [u8; 32],
    pub(crate) uuid: DriveUuid,
    pub(crate) id: Option<DriveId>,
    #[serde(default)]
    pub(crate) write_mark: u64,
    pub(crate) class: DriveClass,
    #[serde(default)]
    pub(crate) zones: Option<weft_proto::media::Zones>,
    pub(crate) area_mib: Range<u32>,
    pub(crate) generation: u64,
    pub(crate) catalog: Option<Catalog>,
    /// The drive's scan set. `None` unless the set belongs to the last generation that has written to the drive.
    pub(crate) scan_set: Option<ScanSet>,
    pub(crate) block_bytes: u32,
    pub(crate) blocks: u64,
    pub(crate) transfer_bytes_max: u32,
}
