//! What the share service of a node reports through its agent.

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;

use serde::{Deserialize, Serialize};
use weft_proto::id::VolumeId;

use crate::map::network::Network;

/// The report of one node's share service.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ShareService {
    /// Which shares the service can take.
    pub offer: ShareOffer,
    /// The shares that the service works on.
    pub shares: BTreeMap<VolumeId, ShareReport>,
}

/// Which shares a service can take.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ShareOffer {
    /// Why the service can take no share.
    pub problem: Option<String>,
    /// Says which other NFS server has the port of shares with a floating address.
    pub rival: Option<String>,
    /// The service or its agent is about to exit.
    pub is_stopping: bool,
    /// The networks of the machine's interfaces.
    pub networks: BTreeSet<Network>,
}

/// One share, as its server sees it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ShareReport {
    /// The generation that the report is about.
    pub generation: u64,
    /// Whether the NFS server replies to clients.
    pub is_serving: bool,
    /// Why the share is not served, unless it is only starting, or what else is wrong.
    pub problem: Option<String>,
    /// The clients for which the filter and the NFS server are configured, as a [digest](crate::shares::Share::clients_digest).
    pub clients_digest: u64,
    /// The machines that have a connection.
    pub connected: BTreeSet<Ipv4Addr>,
    /// The size of the file system.
    pub total_bytes: u64,
    /// The space that files and the file system itself take.
    pub used_bytes: u64,
    /// The size of the device when the file system was last grown.
    pub device_bytes: u64,
}
