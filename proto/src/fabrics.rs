//! NVMe over Fabrics: Connect, properties, Disconnect and the discovery log page.
//!
//! Wire layout and the checks that a command can fail on its own. Which controller a Connect makes, and who may,
//! is decided in `target`.
//!
//! NVM Express Base Specification 2.0, "Fabrics Command Set" and "Discovery Service".

pub mod command;
pub mod discovery;
pub mod property;
pub mod rdma;

use std::fmt;

use serde::{Deserialize, Serialize};

/// An NVMe transport that carries capsules.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum TransportType {
    /// NVMe/TCP.
    #[default]
    Tcp,
    /// NVMe over RDMA: RoCE, InfiniBand or iWARP.
    Rdma,
}

impl TransportType {
    /// Whether it is TCP, which stored data does not name.
    #[must_use]
    pub fn is_tcp(&self) -> bool {
        *self == Self::Tcp
    }
}

/// As `nvme connect -t` takes it.
impl fmt::Display for TransportType {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(match self {
            Self::Tcp => "tcp",
            Self::Rdma => "rdma",
        })
    }
}
