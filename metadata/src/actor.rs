//! How a client states who it is, for the history. It travels in gRPC headers, which a leader of an older release
//! ignores. It is a claim, which the name of the client's credential replaces if it has one.

use tonic::Request;
use tonic::metadata::{AsciiMetadataValue, BinaryMetadataValue};
use weft_security::Access;
use weft_state::Command;
use weft_state::events::{ACTOR_BYTES_MAX, Actor, MoveCause, Sender, Stamp};
use weft_state::security::Subject;

/// The actor in UTF-8.
const ACTOR_HEADER: &str = "weft-actor-bin";
/// Present if an agent proposes the command because it is stopping.
const SHUTDOWN_HEADER: &str = "weft-shutdown";
/// The actor of an operator's command from a client that states none.
const UNKNOWN: &str = "unknown";

/// What a client says about its proposals.
#[derive(Clone, Debug, Default)]
pub(crate) struct Claim {
    pub(crate) actor: Option<String>,
    pub(crate) is_shutdown: bool,
}

impl Claim {
    /// Returns a request that carries this claim.
    pub(crate) fn request<T>(&self, message: T) -> Request<T> {
        let mut request = Request::new(message);
        let headers = request.metadata_mut();
        if let Some(actor) = &self.actor {
            let actor = &actor[..actor.floor_char_boundary(ACTOR_BYTES_MAX)];
            headers.insert_bin(ACTOR_HEADER, BinaryMetadataValue::from_bytes(actor.as_bytes()));
        }
        if self.is_shutdown {
            headers.insert(SHUTDOWN_HEADER, AsciiMetadataValue::from_static("1"));
        }
        request
    }
}

/// The client of one request, as the leader sees it.
#[derive(Clone, Debug)]
pub(crate) struct Caller {
    claim: Claim,
    address: Option<String>,
}

impl Caller {
    pub(crate) fn of<T>(request: &Request<T>) -> Self {
        let headers = request.metadata();
        let stated = headers
            .get_bin(ACTOR_HEADER)
            .and_then(|value| value.to_bytes().ok());
        let actor = stated.map(|bytes| {
            String::from_utf8_lossy(&bytes)
                .trim()
                .chars()
                .take(ACTOR_BYTES_MAX)
                .collect()
        });
        let actor = actor.filter(|actor: &String| !actor.is_empty());
        let is_shutdown = headers.contains_key(SHUTDOWN_HEADER);
        let (actor, is_shutdown) = match request.extensions().get() {
            Some(Access::Peer(peer)) => match &peer.claims().subject {
                Subject::Credential(name) => (Some(name.clone()), false),
                // The node comes first, where a long claim cannot push it out.
                Subject::Node(node) => (actor.map(|actor| format!("node {node} for {actor}")), is_shutdown),
            },
            _ => (actor, is_shutdown),
        };
        Self {
            claim: Claim { actor, is_shutdown },
            address: request
                .remote_addr()
                .map(|peer| peer.ip().to_canonical().to_string()),
        }
    }

    /// Returns the actor of a request that only operators make.
    pub(crate) fn operator(&self) -> Option<Actor> {
        Some(Actor {
            name: self.claim.actor.clone().unwrap_or_else(|| UNKNOWN.to_owned()),
            address: self.address.clone(),
        })
    }

    /// Returns the stamp of `command`, proposed at `time`. `apply` makes its texts safe to print.
    pub(crate) fn stamp(&self, time: u64, command: &Command) -> Stamp {
        let Claim { actor, is_shutdown } = &self.claim;
        let is_operators = command.sender() == Some(Sender::Operator) && !is_shutdown;
        let name = actor.clone().or_else(|| is_operators.then(|| UNKNOWN.to_owned()));
        let address = self.address.clone();
        Stamp {
            time,
            actor: name.map(|name| Actor { name, address }),
            move_cause: match is_shutdown {
                true => MoveCause::Shutdown,
                false => MoveCause::Operator,
            },
            ..Stamp::default()
        }
    }
}
