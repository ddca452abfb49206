//! The two ends of a share on a Linux machine (`docs/design/shares.md`). All of it blocks, and needs root.
//!
//! - [`Service`] is `weft share serve`. It mounts the shares that the leader has given to this node, and runs NFS-Ganesha for each.
//! - [`Claims`] is the part of the CSI node service that mounts shares, and follows them from server to server.
//!
//! Neither has a credential. The service talks to the agent of its machine, and a node reads the agents' discovery log.

mod agent;
mod claims;
mod disk;
mod exposure;
mod ganesha;
mod netfilter;
mod peers;
mod requirements;
mod service;
mod session;

pub use claims::{Claim, Claims};
pub use service::{Options, Service};

use std::sync::{Mutex, MutexGuard, PoisonError};

/// Locks a mutex whose value stays usable after another thread's panic.
fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
