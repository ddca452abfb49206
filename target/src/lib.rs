//! NVMe controllers presented to hosts and peers over TCP and RDMA, and to guests over vfio-user; virtio disks over vhost-user.
//!
//! ```text
//!  transport ─ connection ─ qpair (no I/O, no clock) ─┬─ controller (admin queue)
//!                                                     └─ io ─ namespace ─┬─ reservation ─ device   (a drive)
//!                                                                        └─ device of an association (a volume)
//! ```
//!
//! - [`Registry`]: what is presented, to whom, in which ANA state; changed at run time by its owner;
//! - [`serve`]: connections on a listener; [`vfio_user`]: the same controllers as PCI Express functions of guests;
//! - [`vhost_user`]: a device as a virtio disk, for guests that migrate;
//! - [`authenticate`]: DH-HMAC-CHAP, with secrets that the registry's owner supplies;
//! - [`reservation`]: NVMe reservations over a device, with or without a socket;
//! - [`qpair`]: the queue pair's state machine; [`silence`]: what the words of a host are worth that was not heard for
//!   long; [`arrival`]: how old a command is when its device gets it;
//! - [`status`]: the one mapping of errors to NVMe statuses; [`metrics`]: the one list of metrics.
//!
//! Architecture invariant: this crate never learns what a stripe is. A namespace is a range of blocks.
//!
//! What it promises besides the specifications: no ghost writes (a dropped connection's commands on a drive are done
//! before the same host's next connection executes any; a volume has an order of its own), and a Preempt and Abort that
//! completes only when nothing of the preempted host is in execution. What it does not do: TLS, namespace
//! management, metadata and protection information.
//!
//! A target runs on one `LocalRuntime`. A volume's `SharedReservations` are shared with other threads.

pub mod accept;
mod admission;
pub mod arrival;
pub mod authenticate;
mod connect;
mod connection;
mod controller;
mod fused;
mod guest;
mod guest_peer;
mod health;
mod io;
pub mod metrics;
mod namespace;
mod outstanding;
mod proof;
pub mod qpair;
mod refusals;
mod registry;
mod request;
pub mod reservation;
mod running_set;
pub mod same_kernel;
mod serve;
pub mod silence;
pub mod status;
pub mod vfio_user;
pub mod vhost_user;

pub use admission::Limits;
pub use guest::files::Files;
pub use namespace::{Association, DeviceFactory, NamespaceConfig, Profile, Source};
pub use registry::{AllowedHosts, DiscoveryRecord, Registry, RegistryConfig, RegistryError, SubsystemConfig};
pub use serve::serve;

/// An error and its causes as one line.
pub(crate) fn error_chain(error: &dyn std::error::Error) -> String {
    let mut line = error.to_string();
    let mut source = error.source();
    while let Some(cause) = source {
        line = format!("{line}: {cause}");
        source = cause.source();
    }
    line
}
