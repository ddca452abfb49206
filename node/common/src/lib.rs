//! What the agent, the adapter and the command line share: the configuration, data threads, listeners, the metrics recorder,
//! signals, systemd, the supervision of tasks, state files, guests' sockets, and TLS with pre-shared keys.

pub mod affinity;
pub mod config;
pub mod data_thread;
pub mod guest_socket;
pub mod identify;
pub mod listener;
pub mod metrics;
pub mod process;
pub mod psk_stream;
pub mod recent_log;
pub mod reload;
pub mod resident;
pub mod secrets;
pub mod signals;
pub mod state_file;
pub mod supervisor;
pub mod systemd;
mod version;

pub use version::{set_version, version};
