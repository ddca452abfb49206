//! The record of a share: a volume that one server at a time exports over NFS. Level 9.

use std::collections::BTreeMap;
use std::net::Ipv4Addr;

use serde::{Deserialize, Serialize};
use weft_proto::id::NodeId;
use weft_proto::nqn::Nqn;

use super::network::Network;
use crate::defaults::is_default;

/// How clients reach a share, and which node serves it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Share {
    /// The floating address, which moves with the share.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub address: Option<Ipv4Addr>,
    /// The port of a Kubernetes claim, which has no floating address. Each server uses it at the server's own address.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub port: Option<u16>,
    /// The machines that may mount the share.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub clients: BTreeMap<Network, ShareClient>,
    /// An operator has taken the share out of service.
    #[serde(skip_serializing_if = "is_default")]
    pub is_stopped: bool,
    /// Counts the changes of `server`, so that a delayed command changes nothing.
    #[serde(skip_serializing_if = "is_default")]
    pub generation: u64,
    /// The only node that may attach the volume.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub server: Option<NodeId>,
    /// The node that becomes the server when the present server has released the share.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub successor: Option<NodeId>,
}

impl Share {
    /// Returns the settings without the server, as a root records them.
    pub(crate) fn settings(&self) -> Self {
        Self {
            generation: 0,
            server: None,
            successor: None,
            ..self.clone()
        }
    }
}

/// What the machines of one address or network may do with a share.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ShareClient {
    /// The machines may only read.
    #[serde(skip_serializing_if = "is_default")]
    pub is_read_only: bool,
    /// The machines' root user is root on the share. Otherwise that user is `nobody`.
    #[serde(skip_serializing_if = "is_default")]
    pub trusts_root: bool,
    /// The ID of the Kubernetes node that has this address.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub node: Option<Nqn>,
}
