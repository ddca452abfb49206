//! The commands for drives, their health and their space.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};
use weft_proto::band::{ChunkAddress, ChunkSize};
use weft_proto::id::{BandId, DriveId, IncarnationId, NodeId, VolumeId};
use weft_proto::media::{Array, Media};

use crate::map::policy::PolicySetting;
use crate::map::{DriveCondition, Origin};

/// A change of a drive that an agent has found.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum DriveCommand {
    /// Asks to serve a drive, and marks it online. A drive of another node moves, unless that node may be serving it.
    Claim {
        /// The drive.
        drive: DriveId,
        /// The drive's node in the agent's map. The agent has discarded its reservation table if that is another node.
        from: NodeId,
        /// The agent that has the drive open.
        by: IncarnationId,
    },
    /// States that an agent does not serve a drive. Without effect if the drive has moved to another node.
    Release {
        /// The drive.
        drive: DriveId,
        /// Whether it has failed. Otherwise it is expected back.
        failed: bool,
        /// The agent.
        by: IncarnationId,
    },
    /// Extends the chunk area. Both copies of the label state the new end already.
    Grow {
        /// The drive.
        drive: DriveId,
        /// The new end, in MiB. A lower one changes nothing.
        end_mib: u32,
    },
    /// Records a write mark that is durable on the drive. Replies [`crate::Reply::WriteMark`].
    RecordWriteMark {
        /// The drive.
        drive: DriveId,
        /// A lower mark than the recorded one changes nothing, so 0 only asks.
        mark: u64,
    },
    /// States that a drive has lost writes, and starts a scrub of every volume that has chunks on it.
    SetOutdated {
        /// The drive.
        drive: DriveId,
        /// The proposer's clock, in seconds since 1970.
        at: u64,
    },
    /// Asks whether a takeover may trust what it has found without some drives. Changes nothing, and replies
    /// [`crate::Reply::AwaitedBand`].
    CheckRecovery {
        /// The volume that is being recovered.
        volume: VolumeId,
        /// The drives that the scan could not read.
        unread: BTreeSet<DriveId>,
    },
    /// Asks the same for a rebuild. Level 5.
    CheckRebuild {
        /// The volume of the band.
        volume: VolumeId,
        /// The band that was scanned.
        band: BandId,
        /// The drives that the scan could not read.
        unread: BTreeSet<DriveId>,
    },
    /// Changes the class or the indirection unit, unless a pool would lose a drive with data. Level 7.
    SetMedia {
        /// The drive.
        drive: DriveId,
        /// What its agent has found, or has been told.
        media: Media,
    },
    /// Records the array that a drive lies in. Level 7.
    SetArray {
        /// The drive.
        drive: DriveId,
        /// `None` if it is no LUN.
        array: Option<Array>,
    },
    /// Puts chunks into quarantine that were free at the previous such command that found none. Level 7.
    BeginDeallocation {
        /// The drive.
        drive: DriveId,
        /// Who deallocates them.
        by: IncarnationId,
        /// Their total size, at most.
        max_mib: u64,
    },
    /// Frees chunks whose deallocation has succeeded. Level 7.
    FinishDeallocation {
        /// Who has deallocated them.
        by: IncarnationId,
        /// As in [`crate::Reply::Deallocation`].
        chunks: Vec<QuarantinedChunk>,
    },
}

/// A change of the state that self-healing acts on.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum HealCommand {
    /// Marks drives out, so that their chunks are rebuilt now, or in again.
    SetOut {
        /// The drives.
        drives: BTreeSet<DriveId>,
        /// `true` marks the drives out, and `false` marks them in.
        out: bool,
        /// Whether the leader or an operator decides. The leader cannot override an operator.
        by: Origin,
    },
    /// Starts or cancels the drain of drives. A drain is refused without a spare failure domain and enough free space.
    /// Cancelling an automatic drain also resets the drive's error count.
    SetDraining {
        /// The drives.
        drives: BTreeSet<DriveId>,
        /// `true` starts the drain, and `false` cancels it.
        draining: bool,
        /// Whether the leader or an operator decides. The leader cannot override an operator.
        by: Origin,
    },
    /// Starts or cancels an operator's drain of a node: all its drives, and the volumes that it owns.
    SetNodeDraining {
        /// The node.
        node: NodeId,
        /// `true` starts the drain, and `false` cancels it.
        draining: bool,
    },
    /// Starts, extends or ends a node's maintenance.
    SetMaintenance {
        /// The node.
        node: NodeId,
        /// The end of the maintenance, in seconds since 1970. `None` ends the maintenance now.
        until: Option<u64>,
    },
    /// Ends a node's maintenance, unless the maintenance has been extended since the leader saw it expire.
    ExpireMaintenance {
        /// The node.
        node: NodeId,
        /// The leader's clock, in seconds since 1970.
        now: u64,
    },
    /// Records a drive's condition, as the agents that use the drive experience it.
    SetCondition {
        /// The drive.
        drive: DriveId,
        /// The leader's conclusion.
        condition: DriveCondition,
    },
    /// Raises a drive's error count. The command carries the total, so that a repetition changes nothing.
    RecordDriveErrors {
        /// The drive.
        drive: DriveId,
        /// The count in the proposer's map, plus the errors that the proposer has found since.
        total: u64,
    },
    /// Changes one setting of the policy.
    SetPolicy {
        /// The setting.
        setting: PolicySetting,
        /// The setting's new value. Switches take 0 and 1.
        value: u64,
    },
    /// Frees chunks in quarantine. Their writer is live, and has proved that none of its writes can still reach the chunks.
    ReleaseQuarantine {
        /// The writer.
        incarnation: IncarnationId,
        /// The chunks, as [`crate::ClusterState::quarantined`] listed them before the proof.
        chunks: Vec<QuarantinedChunk>,
    },
}

/// One stay of a chunk in quarantine.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct QuarantinedChunk {
    /// The chunk.
    pub chunk: ChunkAddress,
    /// See [`Quarantined::ticket`](crate::layout::Quarantined::ticket).
    pub ticket: u64,
}

/// Chunks that are in quarantine until they are deallocated.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Deallocation {
    /// The drive needs this [grant mark](weft_proto::band::GrantMark) first. Older metadata may have data in these chunks.
    pub serial: u64,
    /// At least one.
    pub chunks: Vec<(QuarantinedChunk, ChunkSize)>,
}

/// A step in the renewal of a drive's scan set.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[expect(missing_docs, reason = "the variants describe their fields")]
pub enum ScanSetCommand {
    /// Asks for a new set, after [`crate::Refusal::AwaitsScanSet`].
    Request { drive: DriveId, needed_mib: u64 },
    /// Makes a set with `spare_mib` of free space for each chunk size. Replies [`crate::Reply::ScanSet`].
    Prepare { drive: DriveId, spare_mib: u64 },
    /// States which set the drive has, or 0. If that is not the expected one, grants wait for a new one.
    Confirm { drive: DriveId, number: u64 },
}
