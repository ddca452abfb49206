//! The commands that stop nodes or change their fitness.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};
use weft_proto::id::{IncarnationId, NodeId};

use crate::level::Level;

/// The description of a node that is added or updated.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NewNode {
    /// The node's name, unique in the cluster.
    pub name: String,
    /// The failure domain above the node, if any.
    pub rack: Option<String>,
    /// The agent's gRPC address, `host:port`.
    pub control_address: String,
    /// The agent's NVMe/TCP address, `host:port`.
    pub nvme_address: String,
    /// A number drawn with the data directory, which reveals a node that has lost the directory:
    /// [`member`](crate::map::member).
    #[serde(default)]
    pub data_dir: u32,
    /// The highest level that the agent supports.
    #[serde(default)]
    pub max_level: Level,
}

/// A change of a node's [`crate::fitness::Fitness`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[expect(missing_docs, reason = "the names of the fields say it all")]
pub enum FitnessCommand {
    /// Records the leader's conclusion from the agents' reports.
    SetUnreachable { node: NodeId, is_unreachable: bool },
    /// Clears the penalty, unless it has changed since the leader saw it.
    ClearPenalty { node: NodeId, penalty: u32 },
    /// An agent is about to exit because it was told to.
    AnnounceStop { incarnation: IncarnationId },
}

/// A change of the reservation.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[expect(missing_docs, reason = "as in `StopReservation`")]
pub enum StopCommand {
    /// Takes the reservation, or renews it for the same holder and nodes.
    Reserve {
        holder: Option<String>,
        request: u64,
        nodes: BTreeSet<NodeId>,
        seconds: u64,
        until: u64,
    },
    /// Ends the reservation, unless another request has taken or renewed it since.
    Release { request: u64 },
}

/// Begins or ends a shutdown.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ShutdownCommand {
    /// Begins a shutdown. During a shutdown it changes nothing, unless all nodes have started again, and must now stop once more.
    Begin,
    /// Ends the shutdown.
    Resume {
        /// The leader names the [`crate::shutdown::Shutdown::first_incarnation`] that it has decided on. An operator names none.
        decided_on: Option<IncarnationId>,
    },
}
