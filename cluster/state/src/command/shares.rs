//! The commands of shares.

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;

use serde::{Deserialize, Serialize};
use weft_proto::id::{NodeId, VolumeId};
use weft_proto::nqn::Nqn;

use super::hosts::Proof;
use crate::map::network::Network;
use crate::map::share::ShareClient;

/// A change of one share. Level 9.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ShareCommand {
    /// The share's volume.
    pub volume: VolumeId,
    /// The change.
    pub change: ShareChange,
}

/// What happens to a share. A change with a `generation` is refused once the share has another generation.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[expect(missing_docs, reason = "the fields' names say what they are")]
pub enum ShareChange {
    /// Sets the floating address.
    SetAddress(Ipv4Addr),
    /// Adds clients, or replaces their rights.
    Allow(BTreeMap<Network, ShareClient>),
    /// Removes clients.
    Deny(BTreeSet<Network>),
    /// Takes the share out of service, or back into service.
    SetStopped(bool),
    /// Asks the server to release the share to another node.
    Move { generation: u64, to: NodeId },
    /// Replaces the server without waiting for it. Only the leader proposes this change.
    Assign { generation: u64, to: Option<NodeId> },
    /// The server attaches the volume under a host NQN that it has never used, and so detaches any earlier host.
    Attach {
        generation: u64,
        host: Nqn,
        /// Ignored in an open cluster.
        proof: Proof,
    },
    /// The server has unmounted the volume.
    Release { generation: u64 },
}
