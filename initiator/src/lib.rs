//! NVMe-oF host: what reaches namespaces of other machines, ours or anybody's.
//!
//! ```text
//!   RemoteDrive   Multipath        reconnect for ever; one path, or several by ANA
//!         │          │
//!        Namespace (block contract)
//!             │
//!         Controller                Connect, properties, Identify, logs, reservations
//!             │
//!        Association                the queues of one controller, keep alive, events
//!             │
//!        Connection                 a socket or an RDMA endpoint, and its task: one batch per iteration
//!             │
//!          qpair                    commands and their slots, above the wire of each transport
//! ```
//!
//! Everything lives on one `LocalRuntime`; nothing is `Send`.
//!
//! Architecture invariant: this crate knows no stripe, no volume and no cluster. It assumes nothing of a target that
//! the specification does not promise, and treats silence as Unknown.

mod association;
mod connection;
mod controller;
pub mod dial;
mod discovery;
mod keyring;
mod metrics;
mod multipath;
mod namespace;
mod options;
mod path;
pub mod qpair;
mod remote_drive;
mod reservation;
mod status;

pub use association::Events;
pub use controller::{Controller, ControllerInfo};
pub use discovery::{DiscoverError, discover, discover_over};
pub use keyring::Keyring;
pub use metrics::METRICS;
pub use multipath::{Multipath, MultipathOptions, PathStatus};
pub use namespace::Namespace;
pub use options::{AdminError, ConnectError, ConnectOptions, HostIdentity};
pub use path::{DisconnectReason, PathState};
pub use qpair::CloseReason;
pub use remote_drive::RemoteDrive;
pub use reservation::ReservationError;
