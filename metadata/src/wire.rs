//! What clients ask of the metadata service and its replies, inside the envelopes that gRPC carries.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use weft_health::ClusterHealth;
use weft_proto::band::{Band, EpochGrant};
use weft_proto::id::{DriveId, IncarnationId, MapVersion, NodeId, PoolId, VolumeId};
use weft_state::command::BandRequest;
use weft_state::command::{NewNode, Refusal, ReplacementRequest};
use weft_state::events::Event;
use weft_state::healing::QuarantinedChunk;
use weft_state::map::Volume;
use weft_state::model::Operation;
use weft_state::reserve::PoolSpace;
use weft_state::security::{Grant, PublicKey, TrustList};
use weft_state::{BandPage, ClusterMap, ClusterState, Command, Scope};

/// What a client proposes.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Proposed {
    /// As it is.
    Command(Box<Command>),
    /// Bands wherever the leader's placement puts them.
    Bands(BandRequest),
    /// A chunk for the rebuild of a column wherever the leader's placement puts it.
    Replacement(ReplacementRequest),
    /// The highest level that the leader supports, if every node has reported it.
    RaiseLevel,
}

/// A call of the security service. The leader signs what it needs.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum SecurityRequest {
    TrustList,
    Enable {
        administrator: String,
        key: PublicKey,
    },
    AddCredential {
        name: String,
        grant: Grant,
    },
    /// The caller's own credential.
    Renew,
    AddToken {
        id: String,
        key: PublicKey,
        lifetime_seconds: u64,
    },
    Rotate {
        current: u32,
    },
    /// The map, for a node that is about to join.
    Invitation,
    Join {
        node: NewNode,
        key: PublicKey,
    },
}

/// A reply of the security service.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum SecurityReply {
    TrustList(Box<TrustList>),
    Map(Box<ClusterMap>),
    Joined(NodeId, Box<TrustList>),
    Refused(Refusal),
}

impl SecurityReply {
    pub(crate) fn message_mut(&mut self) -> Option<&mut weft_message::Message> {
        match self {
            Self::Refused(refusal) => refusal.message_mut(),
            _ => None,
        }
    }
}

/// A linearizable read.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Query {
    /// The cluster map.
    Map,
    /// What the owner of the current epoch needs, with this page of the bands.
    EpochGrant(VolumeId, BandPage),
    /// A page of a volume's bands as they are now.
    Bands(VolumeId, BandPage),
    /// How the service and the space are.
    Status,
    /// The chunks in quarantine that this incarnation could release.
    Quarantined(IncarnationId),
    /// Up to `limit` events: those after this sequence number, or the latest.
    Events { after: Option<u64>, limit: u32 },
    /// The leader's assessment of the cluster.
    Health,
    /// The secrets of all hosts and external targets.
    HostSecrets,
    /// The secrets of a volume's hosts that the caller may read. Below level 9 a leader may return only those of adapters.
    #[serde(rename = "AdapterSecrets")]
    VolumeSecrets(VolumeId),
    /// The secrets that have changed in this version of the map or later. Level 9.
    SecretsSince(MapVersion),
    /// The receivers without their secrets, and the mutes. Level 9.
    Notifications,
}

impl Query {
    /// Returns the reply from `state`. The caller provides the two replies that need more than the state.
    #[cfg(not(fuzzing))]
    pub(crate) fn evaluate(
        self,
        state: &ClusterState,
        status: impl FnOnce() -> Status,
        health: impl FnOnce() -> ClusterHealth,
    ) -> QueryReply {
        match self {
            Self::Map => QueryReply::Map(Box::new(state.map.clone())),
            Self::EpochGrant(volume, page) => QueryReply::EpochGrant(state.epoch_grant(volume, page)),
            Self::Bands(volume, page) => QueryReply::Bands(state.bands(volume, page)),
            Self::Quarantined(writer) => QueryReply::Quarantined(state.quarantined(writer)),
            Self::Events { after, limit } => QueryReply::Events(state.history.list(after, limit as usize)),
            Self::HostSecrets => QueryReply::HostSecrets(state.secrets.clone()),
            Self::VolumeSecrets(volume) => QueryReply::HostSecrets(state.secrets_of_hosts(volume, None)),
            Self::SecretsSince(version) => {
                let changed = state.secrets.iter().filter(|(_, held)| held.version >= version);
                QueryReply::HostSecrets(
                    changed
                        .map(|(holder, held)| (holder.clone(), held.clone()))
                        .collect(),
                )
            }
            Self::Notifications => {
                QueryReply::Notifications(state.notifications().status(weft_security::unix_now()))
            }
            Self::Status => QueryReply::Status(Box::new(status())),
            Self::Health => QueryReply::Health(Box::new(health())),
        }
    }
}

/// A variation of a query. It travels beside the query, so that a leader of an older release ignores it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum QueryOption<'a> {
    None,
    Scoped(&'a Scope),
    ProbeVoters,
}

/// The replies to the queries, in the same order.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum QueryReply {
    /// To [`Query::Map`].
    Map(Box<ClusterMap>),
    /// To [`Query::EpochGrant`]; `None` unless the volume is recovering.
    EpochGrant(Option<EpochGrant>),
    /// To [`Query::Bands`]; `None` if there is no such volume.
    Bands(Option<Vec<Band>>),
    /// To [`Query::Status`].
    Status(Box<Status>),
    /// To [`Query::Quarantined`].
    Quarantined(Vec<QuarantinedChunk>),
    /// To [`Query::Events`].
    Events(Vec<Event>),
    /// To [`Query::Health`].
    Health(Box<ClusterHealth>),
    /// To the queries for secrets.
    HostSecrets(weft_state::secrets::Secrets),
    /// To [`Query::Notifications`].
    Notifications(weft_state::notifications::NotifyStatus),
}

/// The Raft group and the space, for people and for metrics.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Status {
    /// Who leads.
    pub leader: NodeId,
    /// Members that vote, by a membership that is committed: a minority of them can be spared.
    pub voters: Vec<NodeId>,
    /// Members that follow without a vote.
    pub learners: Vec<NodeId>,
    /// By drive.
    pub drives: BTreeMap<DriveId, DriveUsage>,
    /// By pool, over drives in service.
    pub pools: BTreeMap<PoolId, PoolSpace>,
    /// Whether any agent has reported busy hosts in the last seconds.
    #[serde(default)]
    pub hosts_active: bool,
    /// The cluster time, in seconds since 1970. A leader of an older release states none.
    #[serde(default)]
    pub time: Option<u64>,
    /// The bytes that each drive is written in a day, as far as agents report it.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub written_per_day: BTreeMap<DriveId, u64>,
    /// The path of each local drive on its server, as far as agents report it.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub devices: BTreeMap<DriveId, String>,
    /// The members that do not work, each with the reason. A leader of an older release names none.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub impaired_members: BTreeMap<NodeId, String>,
    /// The pairs of nodes of which the first does not reach the control port of the second.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub cut_links: Vec<(NodeId, NodeId)>,
    /// The volumes that the caller may see, if the query has a scope. A leader of an older release counts none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub volumes: Option<VolumeCounts>,
}

/// Numbers of volumes, so that a list of nodes or pools need not read the volumes.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct VolumeCounts {
    /// By owner, with the hidden volumes.
    pub by_node: BTreeMap<NodeId, usize>,
    /// By pool, without the hidden volumes.
    pub by_pool: BTreeMap<PoolId, usize>,
}

impl VolumeCounts {
    /// Counts `volumes`.
    pub fn of<'a>(volumes: impl Iterator<Item = &'a Volume>) -> Self {
        let mut counts = Self::default();
        for volume in volumes {
            if let Some(owner) = volume.phase.owner() {
                *counts.by_node.entry(owner.node).or_default() += 1;
            }
            if volume.allows(Operation::Count) {
                *counts.by_pool.entry(volume.pool).or_default() += 1;
            }
        }
        counts
    }
}

/// How full a drive is, in MiB.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DriveUsage {
    /// Chunk area.
    pub capacity_mib: u64,
    /// Taken, quarantined chunks included.
    pub allocated_mib: u64,
    /// Freed, and waiting for a fence.
    pub quarantined_mib: u64,
}

impl Status {
    /// The part that the state knows; the Raft group's is filled in by the service.
    pub(crate) fn of(state: &ClusterState) -> Self {
        let drives = state
            .chunks
            .iter()
            .map(|(id, chunks)| {
                let usage = DriveUsage {
                    capacity_mib: chunks.space.capacity_mib(),
                    allocated_mib: chunks.space.allocated_mib(),
                    quarantined_mib: chunks.quarantined_mib(),
                };
                (*id, usage)
            })
            .collect();
        let pools = state
            .map
            .pools
            .values()
            .map(|pool| (pool.id, state.pool_space(pool)))
            .collect();
        Self {
            leader: NodeId(0),
            voters: Vec::new(),
            learners: Vec::new(),
            drives,
            pools,
            hosts_active: false,
            time: None,
            written_per_day: Default::default(),
            devices: Default::default(),
            impaired_members: BTreeMap::new(),
            cut_links: Vec::new(),
            volumes: None,
        }
    }
}
