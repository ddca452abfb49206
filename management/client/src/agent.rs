//! Calls to the admin service of one agent, and the live state that it reports.

use std::error::Error as _;
use std::time::Duration;

use tonic::Code;
use tonic::transport::{Channel, Endpoint};
use weft_message::message;
use weft_metadata::access::denial_reason;
use weft_metadata::client::reason;
use weft_metadata::transport;
use weft_proto::grpc::admin::admin_client::AdminClient;
use weft_proto::grpc::admin::{InspectRequest, StateParts};
use weft_security::Identity;

use crate::{AgentState, Client, Error, ErrorKind, Result, validate};

/// Timeout for connecting to an agent, and for its replies to HTTP/2 pings.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);

/// Timeout for reading an agent's live state.
const INSPECT_TIMEOUT: Duration = Duration::from_secs(2);

/// Added to that timeout for each volume that the state may describe. Guessed: a hundred times what a volume takes.
const TIMEOUT_PER_VOLUME: Duration = Duration::from_millis(1);

/// Largest state of an agent. A volume takes some 1.4 KiB of the whole state, and one agent may own all volumes.
pub(crate) const STATE_BYTES_MAX: usize = 2048 * weft_state::map::VOLUMES_MAX;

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

impl Client {
    /// Reads the live state of the agent at a control address, without its volumes. Needs no leader.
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
        self.inspect(&node.control_address).await.ok()?.caller()
    }

    /// Connects to the admin service of the agent at `address`.
    pub(crate) async fn admin(&self, address: &str) -> Result<AdminClient<Channel>> {
        connect(address, self.identity()).await
    }

    /// Reads the live state of the agent at `address`, without the parts that may be large.
    pub(crate) async fn inspect(&self, address: &str) -> Result<AgentState> {
        self.inspect_parts(address, StateParts::default(), 0).await
    }

    /// Reads the live state of the agent at `address` with its guests.
    pub(crate) async fn inspect_guests(&self, address: &str) -> Result<AgentState> {
        let parts = StateParts {
            guests: true,
            ..StateParts::default()
        };
        self.inspect_parts(address, parts, 0).await
    }

    /// Reads `parts` of the live state of the agent at `address`, which may describe up to `volumes` volumes.
    pub(crate) async fn inspect_parts(
        &self,
        address: &str,
        parts: StateParts,
        volumes: usize,
    ) -> Result<AgentState> {
        let timeout = INSPECT_TIMEOUT + TIMEOUT_PER_VOLUME * volumes as u32;
        inspect_within(address, self.identity(), parts, timeout).await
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

/// Like `inspect`, with a long timeout, for a caller whose next step depends on the reply.
pub(crate) async fn inspect_patiently(address: &str, identity: &Identity) -> Result<AgentState> {
    inspect_within(address, identity, StateParts::default(), PATIENT_TIMEOUT).await
}

async fn inspect_within(
    address: &str,
    identity: &Identity,
    parts: StateParts,
    timeout: Duration,
) -> Result<AgentState> {
    let request = async {
        let result = connect(address, identity)
            .await?
            .max_decoding_message_size(STATE_BYTES_MAX)
            .inspect(InspectRequest {
                parts: Some(parts),
                ..InspectRequest::default()
            })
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
    use super::*;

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
            assert_eq!(error.kind(), kind);
            weft_message::assert_says!(error.message(), "^why$");
        }
    }
}
