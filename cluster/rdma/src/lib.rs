//! Reliable RDMA connections, as NVMe over RDMA needs them.
//!
//! - [`Fabric`], [`Listener`] and [`Endpoint`] are the operations of the connection manager and of verbs;
//! - [`Verbs`] implements them with rdma-core, which is loaded at run time, and `model` in memory;
//! - [`Queue`] adds registered buffers and batching, for both target and initiator.
//!
//! Architecture invariant: this crate knows no NVMe command. An endpoint owns its registered memory and frees it only
//! after its queue pair is destroyed, so a card never reaches memory that has another use.

mod endpoint;
mod metrics;
#[cfg(any(test, feature = "testing"))]
pub mod model;
mod queue;
mod verbs;

pub use endpoint::{
    Access, Completion, Endpoint, Fabric, Incoming, Listener, Operation, Region, Rejected, Remote, Span, Work,
};
pub use metrics::METRICS;
pub use queue::{Queue, Shape};
pub use verbs::{Unavailable, Verbs};
