//! Who may make which gRPC call. The listener checks the method, and each service what the request says.

use std::net::SocketAddr;

use tonic::metadata::MetadataValue;
use tonic::{Code, Request, Status};
use weft_security::{Access, Denial, Peer, denials};
use weft_state::security::Role;

/// The header of a refusal that has its [`Denial::reason`].
const REASON_HEADER: &str = "weft-denial";

/// All that the credential of a second site may call, besides the service that renews certificates.
const SECOND_SITE_METHODS: [&str; 4] = [
    "/weft.metadata.v1.Metadata/Propose",
    "/weft.metadata.v1.Metadata/Query",
    "/weft.admin.v1.Data/ListPoint",
    "/weft.admin.v1.Data/ReadPoint",
];

/// Checks that `access` may call the method at `path` at all. Nobody with a certificate may call an unknown one.
pub fn check_method(path: &str, access: &Access) -> Result<(), Denial> {
    let (service, method) = path.rsplit_once('/').unwrap_or_default();
    let may: fn(&Peer) -> bool = match (service, method) {
        ("/weft.metadata.v1.Security", "Call") => return Ok(()),
        _ if access.replicated().is_some() && !SECOND_SITE_METHODS.contains(&path) => |_| false,
        ("/weft.metadata.v1.Metadata", "Propose" | "Query" | "Watch")
        | ("/weft.admin.v1.Admin", "Inspect") => |_| true,
        ("/weft.metadata.v1.Metadata" | "/weft.metadata.v1.Raft" | "/weft.metadata.v1.Admission", _) => {
            |peer| peer.node().is_some()
        }
        ("/weft.admin.v1.Admin", "AttachGuest" | "DetachGuest") => {
            |peer| matches!(peer.role(), Some(Role::Administrator | Role::VolumeOperator(_)))
        }
        (
            "/weft.admin.v1.Data",
            "ListChanges" | "CountSnapshots" | "ListKeys" | "ShowFilters" | "HashProgram",
        ) => |_| true,
        // The owner checks that a node runs the volume's backups, or that the volume takes part in de-duplication. A runner
        // needs keys and filters for the replicas that it creates.
        (
            "/weft.admin.v1.Data",
            "Read" | "ListBlocks" | "HashBlocks" | "ReadBlocks" | "NewVolumeKey" | "CheckFilter",
        ) => |peer| {
            peer.node().is_some()
                || matches!(peer.role(), Some(Role::Administrator | Role::VolumeOperator(_)))
        },
        // The owner checks that the node runs the replica's cycle.
        ("/weft.admin.v1.Data", "WriteReplica") => |peer| peer.node().is_some(),
        ("/weft.admin.v1.Data", "ListPoint" | "ReadPoint") => {
            |peer| peer.replicated().is_some() || is_administrator(peer)
        }
        ("/weft.admin.v1.Data", "ShowPeer") => is_administrator,
        ("/weft.admin.v1.Data", "Write") => {
            |peer| matches!(peer.role(), Some(Role::Administrator | Role::VolumeOperator(_)))
        }
        ("/weft.admin.v1.Admin", _) => is_administrator,
        _ => |_| false,
    };
    let method: String = method
        .chars()
        .filter(char::is_ascii_alphanumeric)
        .take(32)
        .collect();
    access.require_call(may, format!("call {method}"))
}

pub(crate) fn is_administrator(peer: &Peer) -> bool {
    peer.role() == Some(&Role::Administrator)
}

/// Logs and counts a refusal, and returns it as the caller gets it.
#[must_use]
pub fn refuse(from: Option<SocketAddr>, denial: &Denial) -> Status {
    denials::record(
        "control",
        from.map(|from| from.to_string()).unwrap_or_default(),
        denial,
    );
    let code = match denial {
        Denial::NotKnownYet => Code::Unavailable,
        Denial::Forbidden(_) | Denial::ForbiddenCall { .. } | Denial::WrongName(_) => Code::PermissionDenied,
        _ => Code::Unauthenticated,
    };
    let message = match denial {
        Denial::ForbiddenCall { peer, .. } => format!("{peer} may not make this request"),
        _ => denial.to_string(),
    };
    let mut status = Status::new(code, message);
    let reason = MetadataValue::from_static(denial.reason());
    status.metadata_mut().insert(REASON_HEADER, reason);
    status
}

/// Returns the [`Denial::reason`] if `status` is a refusal that a repetition would meet again.
#[must_use]
pub fn denial_reason(status: &Status) -> Option<&str> {
    let reason = status.metadata().get(REASON_HEADER)?.to_str().ok();
    reason.filter(|_| status.code() != Code::Unavailable)
}

/// Who has sent a request, and from where.
#[derive(Clone, Debug)]
pub struct Origin {
    /// As the listener has found. [`Access::Open`] on a server that checks nothing.
    pub access: Access,
    address: Option<SocketAddr>,
}

impl Origin {
    /// Returns the sender of `request`.
    #[must_use]
    pub fn of<T>(request: &Request<T>) -> Self {
        Self {
            access: request.extensions().get().cloned().unwrap_or(Access::Open),
            address: request.remote_addr(),
        }
    }

    /// As [`refuse`].
    #[must_use]
    pub fn refuse(&self, denial: &Denial) -> Status {
        refuse(self.address, denial)
    }

    /// Checks that the sender `may` do `what`.
    ///
    /// # Errors
    /// The refusal, which has been logged and counted.
    pub fn require(&self, may: impl FnOnce(&Peer) -> bool, what: &str) -> Result<(), Status> {
        self.access
            .require(may, what)
            .map_err(|denial| self.refuse(&denial))
    }

    /// Checks that the sender is the node of the Raft member `member`.
    pub(crate) fn require_member(&self, member: u64) -> Result<(), Status> {
        let checked = self.access.require_node(weft_state::map::node_of(member));
        checked.map_err(|denial| self.refuse(&denial))
    }
}
