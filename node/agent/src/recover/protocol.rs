//! The steps of a recovery, as the command and the agents exchange them. Both must be of the same release.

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

/// The most that one step scans. A step must not cut through a chunk.
pub(crate) const SCAN_MIB_MAX: u32 = ChunkSize::MAX.mib();

/// One step. Those before [`Step::Stop`] change nothing.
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
    /// Returns whether the medium still has these logical blocks, and their bytes.
    Read {
        drive: DriveUuid,
        start: u64,
        count: u64,
    },
    /// Takes the agent out of service. Returns whether it was serving.
    Stop,
    /// Moves the agent's metadata aside, and stamps its drives with the new generation.
    Prepare {
        cluster: Box<Cluster>,
        ids: Vec<(DriveUuid, DriveId)>,
    },
    /// Begins the new generation's Raft group.
    Begin {
        cluster: Box<Cluster>,
        /// The first administrator, if the generation is secure. The reply is the trust list then.
        administrator: Option<(String, PublicKey)>,
    },
    /// Puts the agent that began it into service.
    Start,
}

/// How far an agent is in a recovery.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Progress {
    Running,
    Stopped,
    /// It can join this generation.
    Prepared(u64),
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct AgentReport {
    pub(crate) version: String,
    /// As configured, without an ID.
    pub(crate) node: CatalogNode,
    pub(crate) progress: Progress,
    /// Its cluster has a leader and is not outdated. No drives are listed then.
    pub(crate) is_working: bool,
    /// Whether it has a certificate.
    pub(crate) is_secure: bool,
    /// Its time, in seconds since 1970.
    #[serde(default)]
    pub(crate) clock: u64,
    /// The last map that it knows.
    pub(crate) hint: Option<ClusterMap>,
    pub(crate) drives: Vec<DriveReport>,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct DriveReport {
    /// Its path, or the address of its target.
    pub(crate) location: String,
    /// The name that it would get as a new drive.
    pub(crate) name: String,
    /// Its label, or why it has none.
    pub(crate) label: Result<LabelReport, String>,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct LabelReport {
    pub(crate) cluster: ClusterId,
    pub(crate) key: [u8; 32],
    pub(crate) uuid: DriveUuid,
    pub(crate) id: Option<DriveId>,
    pub(crate) class: DriveClass,
    #[serde(default)]
    pub(crate) zones: Option<weft_proto::media::Zones>,
    pub(crate) area_mib: Range<u32>,
    pub(crate) generation: u64,
    pub(crate) catalog: Option<Catalog>,
    /// Its scan set, if that is of the last generation that has written to it.
    pub(crate) scan_set: Option<ScanSet>,
    pub(crate) block_bytes: u32,
    pub(crate) blocks: u64,
    pub(crate) transfer_bytes_max: u32,
}
