//! Calls to the admin service of one agent, and the live state that it reports.

use std::collections::BTreeMap;
use std::error::Error as _;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use serde_json::Value;
use tonic::Code;
use tonic::transport::{Channel, Endpoint};
use weft_message::message;
use weft_metadata::access::denial_reason;
use weft_metadata::client::reason;
use weft_metadata::transport;
use weft_proto::grpc::admin::InspectRequest;
use weft_proto::grpc::admin::admin_client::AdminClient;
use weft_proto::id::{DriveId, VolumeId};
use weft_proto::nqn::Nqn;
use weft_security::Identity;
use weft_state::Level;
use weft_state::health::ClusterHealth;

use crate::{Client, Error, ErrorKind, Result, validate};

/// The [`AgentState::state`] of an agent that has neither created nor joined a cluster. Part of the admin protocol.
pub const IN_NO_CLUSTER: &str = "in no cluster";

/// Timeout for connecting to an agent, and for its replies to HTTP/2 pings.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);

/// Timeout for reading an agent's live state.
const INSPECT_TIMEOUT: Duration = Duration::from_secs(2);

/// Timeout for reading the state when a slow agent must not be mistaken for an absent agent. Exceeds the longest node timeout.
const PATIENT_TIMEOUT: Duration = Duration::from_secs(25);

/// On a slow link the reply to a ping waits behind the data in flight.
const DISTANT_PING_TIMEOUT: Duration = Duration::from_secs(30);

/// HTTP/2's window for a connection to another site. It exceeds what a runner has in flight, so it never limits the rate.
const DISTANT_WINDOW_BYTES: u32 = 64 << 20;

/// The network between a client and its cluster.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Link {
    Local,
    /// The cluster is at another site.
    Distant,
}

/// The live state of an agent.
///
/// The value serializes to the JSON tree that the agent sent, including fields of other Weft versions. The methods read
/// the fields that this version knows.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct AgentState(Value);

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
        self.0["state"].as_str()
    }

    /// The agent's incarnation, once it is serving.
    #[must_use]
    pub fn incarnation(&self) -> Option<&str> {
        self.0["incarnation"].as_str()
    }

    /// The agent's version and commit. `None` for an agent of the first release.
    #[must_use]
    pub fn version(&self) -> Option<&str> {
        self.0["version"].as_str()
    }

    /// The names of the backup repositories in the agent's configuration, if the caller may see them.
    pub(crate) fn repositories(&self) -> Option<impl Iterator<Item = &str>> {
        Some(
            self.0["repositories"]
                .as_array()?
                .iter()
                .filter_map(Value::as_str),
        )
    }

    /// The address at which the agent listens for metrics.
    pub(crate) fn metrics_listen(&self) -> Option<std::net::SocketAddr> {
        self.0["metrics_listen"].as_str()?.parse().ok()
    }

    /// The highest cluster level that the agent supports.
    #[must_use]
    pub fn max_level(&self) -> Level {
        Level::deserialize(&self.0["max_level"]).unwrap_or_default()
    }

    /// Whether the agent has been told to stop and is handing its work over.
    #[must_use]
    pub fn is_stopping(&self) -> bool {
        self.0["stopping"] == true
    }

    /// The version of the agent's latest map; `None` if the agent's release does not report the version.
    pub(crate) fn map_version(&self) -> Option<u64> {
        self.0["map_version"].as_u64()
    }

    /// Whether the agent's latest map says that the cluster is shut down.
    pub(crate) fn is_shut_down(&self) -> bool {
        self.0["shut_down"] == true
    }

    /// Why the agent cannot get its certificate, or cannot do its part of `weft security enable`.
    #[must_use]
    pub fn security_obstacle(&self) -> Option<&str> {
        self.0["security_obstacle"].as_str()
    }

    /// The agent's connection to `drive`; `None` if the agent does not know the drive.
    #[must_use]
    pub fn drive(&self, drive: DriveId) -> Option<DriveConnection> {
        let drive = self.0["drives"].get(drive.to_string())?;
        Some(DriveConnection {
            reachable: drive["reachable"] == true,
            since_confirmed: drive["confirmed_ms_ago"].as_u64().map(Duration::from_millis),
            registration: drive["standing"].as_str().unwrap_or_default().to_owned(),
        })
    }

    /// The state of `volume`; `None` unless this agent runs the volume's engine.
    #[must_use]
    pub fn volume(&self, volume: VolumeId) -> Option<OwnedVolume> {
        let volume = self.0["volumes"].get(volume.to_string())?;
        Some(OwnedVolume {
            live_bytes: volume["live_bytes"].as_u64(),
            allocated_bytes: volume["allocated_bytes"].as_u64(),
            leased: volume["leased"].as_bool(),
            suspect_drives: volume["drives_suspect"].as_u64(),
        })
    }

    /// The drives that any of this agent's engines avoids until the drive responds to a probe.
    pub(crate) fn failing_drives(&self) -> impl Iterator<Item = DriveId> {
        self.drives_of_engines("failing_drives")
    }

    /// The drives that have refused the last write of any of this agent's engines.
    pub(crate) fn refusing_drives(&self) -> impl Iterator<Item = DriveId> {
        self.drives_of_engines("refusing_drives")
    }

    fn drives_of_engines(&self, field: &'static str) -> impl Iterator<Item = DriveId> {
        let volumes = self.0["volumes"].as_object().into_iter().flatten();
        volumes.flat_map(move |(_, volume)| Vec::<DriveId>::deserialize(&volume[field]).unwrap_or_default())
    }

    /// The offset up to which this agent has flattened `volume`.
    pub(crate) fn flattened_bytes(&self, volume: VolumeId) -> u64 {
        self.0["volumes"][volume.to_string()]["flattened_bytes"]
            .as_u64()
            .unwrap_or(0)
    }

    /// Why this agent makes no progress with flattening `volume`.
    pub(crate) fn flatten_obstacle(&self, volume: VolumeId) -> Option<&str> {
        self.0["volumes"][volume.to_string()]["flatten_obstacle"].as_str()
    }

    /// The hosts and guests that are connected to `volume` through this agent; `None` if the agent does not report them.
    #[must_use]
    pub fn connected_hosts(&self, volume: VolumeId) -> Option<Vec<Nqn>> {
        match self.0.get("connected_hosts")?.get(volume.to_string()) {
            Some(hosts) => Vec::deserialize(hosts).ok(),
            None => Some(Vec::new()),
        }
    }

    /// The cluster's health as far as the agent knows it without a leader; `None` if the agent's release does not report it.
    #[must_use]
    pub fn health(&self) -> Option<ClusterHealth> {
        ClusterHealth::deserialize(&self.0["health"]).ok()
    }

    /// The socket paths of the guests on this agent's server, by volume name.
    #[must_use]
    pub fn guests(&self) -> BTreeMap<String, String> {
        BTreeMap::deserialize(&self.0["guests"]).unwrap_or_default()
    }

    /// The control addresses of all nodes, by name, from the agent's own copy of the map. Available without a leader.
    #[must_use]
    pub fn nodes(&self) -> BTreeMap<String, String> {
        BTreeMap::deserialize(&self.0["members"]).unwrap_or_default()
    }
}

impl Client {
    /// Reads the live state of the agent at a control address. Needs no leader.
    ///
    /// # Errors
    /// `Invalid` if the address is malformed.
    pub async fn inspect_agent(&self, address: &str) -> Result<AgentState> {
        validate::address(address)?;
        self.inspect(address).await
    }

    /// Returns the address from which a node of `map` sees this client connect, if one replies.
    pub async fn address_as_seen(&self, map: &weft_state::ClusterMap) -> Option<std::net::IpAddr> {
        let node = map.nodes.values().find(|node| crate::view::node_is_up(node))?;
        self.inspect(&node.control_address).await.ok()?.0["caller"]
            .as_str()?
            .parse()
            .ok()
    }

    /// Connects to the admin service of the agent at `address`.
    pub(crate) async fn admin(&self, address: &str) -> Result<AdminClient<Channel>> {
        connect(address, self.identity()).await
    }

    /// Reads the live state of the agent at `address`.
    pub(crate) async fn inspect(&self, address: &str) -> Result<AgentState> {
        inspect(address, self.identity()).await
    }
}

/// Connects to the admin service of the agent at `address`.
pub(crate) async fn connect(address: &str, identity: &Identity) -> Result<AdminClient<Channel>> {
    Ok(AdminClient::new(channel(address, identity).await?))
}

/// Connects to the control port of the agent at `address`.
pub(crate) async fn channel(address: &str, identity: &Identity) -> Result<Channel> {
    channel_over(Link::Local, address, identity).await
}

/// Like [`channel`], with the settings for `link`.
pub(crate) async fn channel_over(link: Link, address: &str, identity: &Identity) -> Result<Channel> {
    let endpoint = Endpoint::from_shared(format!("http://{address}"))
        .map_err(|error| Error::invalid(format!("agent address `{address}`: {}", root_cause(&error))))?
        .connect_timeout(CONNECT_TIMEOUT)
        // Requests have no deadline, because `join` waits for as long as there is no leader. Pings detect a peer that
        // hangs or speaks another protocol.
        .http2_keep_alive_interval(CONNECT_TIMEOUT)
        .keep_alive_timeout(CONNECT_TIMEOUT);
    let endpoint = match link {
        Link::Local => endpoint,
        Link::Distant => endpoint
            .keep_alive_timeout(DISTANT_PING_TIMEOUT)
            .initial_connection_window_size(DISTANT_WINDOW_BYTES),
    };
    transport::connect(&endpoint, identity).await.map_err(|error| {
        if let Some(denial) = transport::denial_in(&error) {
            return Error::not_admitted(address, denial);
        }
        Error::unreachable(format!(
            "cannot connect to the agent at {address} ({})",
            root_cause(&error)
        ))
        .with_hint(message!("check that `weft agent` is running there"))
    })
}

/// Reads the live state of the agent at `address`.
pub(crate) async fn inspect(address: &str, identity: &Identity) -> Result<AgentState> {
    inspect_within(address, identity, INSPECT_TIMEOUT).await
}

/// Like `inspect`, with a long timeout, for a caller whose next step depends on the reply.
pub(crate) async fn inspect_patiently(address: &str, identity: &Identity) -> Result<AgentState> {
    inspect_within(address, identity, PATIENT_TIMEOUT).await
}

async fn inspect_within(address: &str, identity: &Identity, timeout: Duration) -> Result<AgentState> {
    let request = async {
        let result = connect(address, identity)
            .await?
            .inspect(InspectRequest::default())
            .await;
        serde_json::from_str(&reply(address, result)?.json).map_err(|error| {
            let message = format!("the agent at {address} sent malformed state: {error}");
            Error::new(ErrorKind::Other, message)
        })
    };
    match tokio::time::timeout(timeout, request).await {
        Ok(result) => result,
        Err(_) => Err(Error::unreachable(format!(
            "the agent at {address} did not reply within {} s",
            timeout.as_secs()
        ))),
    }
}

/// Unwraps the reply of the agent at `address`, or classifies its gRPC status and keeps its message.
pub(crate) fn reply<T>(address: &str, result: Result<tonic::Response<T>, tonic::Status>) -> Result<T> {
    result.map(tonic::Response::into_inner).map_err(|status| {
        // Only a transport error has a source; a status sent by the agent has none.
        if status.source().is_some() {
            return Error::unreachable(format!("{address} {}", reason(&status)));
        }
        if let Some(reason) = denial_reason(&status) {
            return Error::denied(reason, status.message());
        }
        let kind = match status.code() {
            Code::NotFound => ErrorKind::NotFound,
            Code::FailedPrecondition | Code::AlreadyExists | Code::InvalidArgument => ErrorKind::Refused,
            Code::Unavailable | Code::DeadlineExceeded => ErrorKind::Unreachable,
            _ => ErrorKind::Other,
        };
        Error::new(kind, weft_metadata::status::message_of(&status))
    })
}

fn root_cause(mut error: &dyn std::error::Error) -> String {
    while let Some(source) = error.source() {
        error = source;
    }
    error.to_string()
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
        let agent = AgentState(tree.clone());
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
        let agent = AgentState(json!({ "state": "in no cluster" }));
        assert_eq!(agent.state(), Some(IN_NO_CLUSTER));
        assert!(agent.guests().is_empty() && agent.nodes().is_empty());
        assert_eq!(agent.volume(VolumeId(1)), None);
    }

    #[test]
    fn grpc_codes_map_to_error_kinds() {
        for (code, kind) in [
            (Code::NotFound, ErrorKind::NotFound),
            (Code::FailedPrecondition, ErrorKind::Refused),
            (Code::AlreadyExists, ErrorKind::Refused),
            (Code::InvalidArgument, ErrorKind::Refused),
            (Code::Unavailable, ErrorKind::Unreachable),
            (Code::DeadlineExceeded, ErrorKind::Unreachable),
            (Code::Internal, ErrorKind::Other),
        ] {
            let error = reply::<()>("a:1", Err(tonic::Status::new(code, "why"))).unwrap_err();
            assert_eq!((error.kind(), error.message().as_str()), (kind, "why"));
        }
    }
}
