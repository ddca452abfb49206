//! The live state of an agent, as its `Inspect` call returns it.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use serde::{Deserialize, Serialize, Serializer};
use serde_json::Value;
use weft_health::ClusterHealth;
use weft_proto::grpc::admin::StateParts;
use weft_proto::id::{DriveId, VolumeId};
use weft_proto::nqn::Nqn;
use weft_state::Level;

/// The [`AgentState::state`] of an agent that has neither created nor joined a cluster. Part of the admin protocol.
pub const IN_NO_CLUSTER: &str = "in no cluster";

/// Asks for all that an agent knows, which grows with its volumes.
pub const WHOLE_STATE: StateParts = StateParts {
    all_volumes: true,
    volume_ids: Vec::new(),
    guests: true,
    drives: true,
    health: true,
};

/// The live state of an agent. It lacks the parts that were not asked for.
///
/// The value serializes to the JSON tree that the agent sent, including fields of other Weft versions.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
#[serde(try_from = "Value")]
pub struct AgentState {
    known: Box<Known>,
    tree: Value,
}

/// The fields that this version reads. Objects are keyed by their IDs, as those are displayed.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(default)]
struct Known {
    state: Option<String>,
    incarnation: Option<String>,
    version: Option<String>,
    max_level: Level,
    stopping: bool,
    repositories: Option<Vec<String>>,
    metrics_listen: Option<SocketAddr>,
    map_version: Option<u64>,
    shut_down: bool,
    security_obstacle: Option<String>,
    caller: Option<IpAddr>,
    members: BTreeMap<String, String>,
    drives: Option<BTreeMap<String, KnownDrive>>,
    volumes: BTreeMap<String, KnownVolume>,
    connected_hosts: Option<BTreeMap<String, Vec<Nqn>>>,
    guests: Option<BTreeMap<String, String>>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(default)]
struct KnownDrive {
    reachable: bool,
    confirmed_ms_ago: Option<u64>,
    standing: String,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(default)]
struct KnownVolume {
    live_bytes: Option<u64>,
    allocated_bytes: Option<u64>,
    leased: Option<bool>,
    drives_suspect: Option<u64>,
    failing_drives: Vec<DriveId>,
    refusing_drives: Vec<DriveId>,
    flattened_bytes: Option<u64>,
    flatten_obstacle: Option<String>,
}

impl TryFrom<Value> for AgentState {
    type Error = serde_json::Error;

    fn try_from(tree: Value) -> Result<Self, Self::Error> {
        let known = Deserialize::deserialize(&tree)?;
        Ok(Self { known, tree })
    }
}

impl Serialize for AgentState {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        self.tree.serialize(serializer)
    }
}

/// An agent's connection to one drive.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DriveConnection {
    /// Whether the agent is connected to the drive.
    pub reachable: bool,
    /// Time since the drive last confirmed the agent's registration; `None` if it never has.
    pub since_confirmed: Option<Duration>,
    /// State of the agent's reservation registration on the drive.
    pub registration: String,
}

/// A volume as its owner reports it. A field is `None` if the agent does not report it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct OwnedVolume {
    /// Bytes that hosts have written and not deallocated, plus the page map. An upper bound, without parity.
    pub live_bytes: Option<u64>,
    /// Bytes that the volume occupies on drives, including parity and garbage.
    pub allocated_bytes: Option<u64>,
    /// Whether the owner holds a lease. The lease is lost when too many drives are unreachable.
    pub leased: Option<bool>,
    /// Number of drives that the engine excludes as suspect.
    pub suspect_drives: Option<u64>,
}

impl AgentState {
    /// Why the agent is not serving: [`IN_NO_CLUSTER`] or `starting`.
    #[must_use]
    pub fn state(&self) -> Option<&str> {
        self.known.state.as_deref()
    }

    /// The agent's incarnation, once it is serving.
    #[must_use]
    pub fn incarnation(&self) -> Option<&str> {
        self.known.incarnation.as_deref()
    }

    /// The agent's version and commit. `None` for an agent of the first release.
    #[must_use]
    pub fn version(&self) -> Option<&str> {
        self.known.version.as_deref()
    }

    /// The names of the backup repositories in the agent's configuration, if the caller may see them.
    pub(crate) fn repositories(&self) -> Option<impl Iterator<Item = &str>> {
        Some(self.known.repositories.as_ref()?.iter().map(String::as_str))
    }

    /// The address at which the agent listens for metrics.
    pub(crate) fn metrics_listen(&self) -> Option<SocketAddr> {
        self.known.metrics_listen
    }

    /// The address from which the agent saw the request come.
    pub(crate) fn caller(&self) -> Option<IpAddr> {
        self.known.caller
    }

    /// The highest cluster level that the agent supports.
    #[must_use]
    pub fn max_level(&self) -> Level {
        self.known.max_level
    }

    /// Whether the agent has been told to stop and is handing its work over.
    #[must_use]
    pub fn is_stopping(&self) -> bool {
        self.known.stopping
    }

    /// The version of the agent's latest map.
    pub(crate) fn map_version(&self) -> Option<u64> {
        self.known.map_version
    }

    /// Whether the agent's latest map says that the cluster is shut down.
    pub(crate) fn is_shut_down(&self) -> bool {
        self.known.shut_down
    }

    /// Why the agent cannot get its certificate, or cannot do its part of `weft security enable`.
    #[must_use]
    pub fn security_obstacle(&self) -> Option<&str> {
        self.known.security_obstacle.as_deref()
    }

    /// The agent's connection to `drive`; `None` if the agent does not know the drive.
    #[must_use]
    pub fn drive(&self, drive: DriveId) -> Option<DriveConnection> {
        let drive = self.known.drives.as_ref()?.get(&drive.to_string())?;
        Some(DriveConnection {
            reachable: drive.reachable,
            since_confirmed: drive.confirmed_ms_ago.map(Duration::from_millis),
            registration: drive.standing.clone(),
        })
    }

    fn engine(&self, volume: VolumeId) -> Option<&KnownVolume> {
        self.known.volumes.get(&volume.to_string())
    }

    /// The state of `volume`; `None` unless this agent runs the volume's engine.
    #[must_use]
    pub fn volume(&self, volume: VolumeId) -> Option<OwnedVolume> {
        let engine = self.engine(volume)?;
        Some(OwnedVolume {
            live_bytes: engine.live_bytes,
            allocated_bytes: engine.allocated_bytes,
            leased: engine.leased,
            suspect_drives: engine.drives_suspect,
        })
    }

    /// The drives that any of this agent's engines avoids until the drive responds to a probe.
    pub(crate) fn failing_drives(&self) -> impl Iterator<Item = DriveId> {
        let engines = self.known.volumes.values();
        engines.flat_map(|engine| engine.failing_drives.iter().copied())
    }

    /// The drives that have refused the last write of any of this agent's engines.
    pub(crate) fn refusing_drives(&self) -> impl Iterator<Item = DriveId> {
        let engines = self.known.volumes.values();
        engines.flat_map(|engine| engine.refusing_drives.iter().copied())
    }

    /// The offset up to which this agent has flattened `volume`.
    pub(crate) fn flattened_bytes(&self, volume: VolumeId) -> u64 {
        let flattened = self.engine(volume).and_then(|engine| engine.flattened_bytes);
        flattened.unwrap_or(0)
    }

    /// Why this agent makes no progress with flattening `volume`.
    pub(crate) fn flatten_obstacle(&self, volume: VolumeId) -> Option<&str> {
        self.engine(volume)?.flatten_obstacle.as_deref()
    }

    /// The hosts and guests that are connected to `volume` through this agent; `None` if the agent does not report them.
    #[must_use]
    pub fn connected_hosts(&self, volume: VolumeId) -> Option<Vec<Nqn>> {
        let hosts = self.known.connected_hosts.as_ref()?.get(&volume.to_string());
        Some(hosts.cloned().unwrap_or_default())
    }

    /// The cluster's health as far as the agent knows it without a leader.
    #[must_use]
    pub fn health(&self) -> Option<ClusterHealth> {
        ClusterHealth::deserialize(&self.tree["health"]).ok()
    }

    /// The socket paths of the guests on this agent's server, by volume name.
    #[must_use]
    pub fn guests(&self) -> BTreeMap<String, String> {
        self.known.guests.clone().unwrap_or_default()
    }

    /// The control addresses of all nodes, by name, from the agent's own copy of the map. Available without a leader.
    #[must_use]
    pub fn nodes(&self) -> BTreeMap<String, String> {
        self.known.members.clone()
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn live_state_is_typed_and_keeps_unknown_fields() {
        let drive = json!({ "standing": "registered", "reachable": true, "confirmed_ms_ago": 40 });
        let tree = json!({
            "incarnation": "i7",
            "drives": { "d2": drive },
            "volumes": { "v1": { "leased": false, "live_bytes": 4096 } },
            "guests": { "disk": "/run/disk" },
            "members": { "n1": "127.0.0.1:7420" },
            "added_later": [1],
        });
        let agent = AgentState::try_from(tree.clone()).unwrap();
        assert_eq!((agent.state(), agent.incarnation()), (None, Some("i7")));
        let drive = DriveConnection {
            reachable: true,
            since_confirmed: Some(Duration::from_millis(40)),
            registration: "registered".to_owned(),
        };
        assert_eq!(
            (agent.drive(DriveId(2)), agent.drive(DriveId(3))),
            (Some(drive), None)
        );
        let volume = OwnedVolume {
            live_bytes: Some(4096),
            leased: Some(false),
            ..OwnedVolume::default()
        };
        assert_eq!(agent.volume(VolumeId(1)), Some(volume));
        assert_eq!(agent.guests()["disk"], "/run/disk");
        assert_eq!(agent.nodes()["n1"], "127.0.0.1:7420");
        assert_eq!(serde_json::to_value(&agent).unwrap(), tree);
    }

    #[test]
    fn an_agent_outside_a_cluster_reports_nothing_else() {
        let agent = AgentState::try_from(json!({ "state": "in no cluster" })).unwrap();
        assert_eq!(agent.state(), Some(IN_NO_CLUSTER));
        assert!(agent.guests().is_empty() && agent.nodes().is_empty());
        assert_eq!(agent.volume(VolumeId(1)), None);
    }
}
