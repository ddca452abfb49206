//! The table `[limits]`: what NVMe/TCP peers may use.

use std::time::Duration;

use anyhow::ensure;
use serde::{Deserialize, Serialize};
use weft_target::Limits;

/// Limits for the hosts and unauthenticated peers of this node. Each NVMe queue is one connection.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct LimitsConfig {
    /// Connections of one host, over all volumes.
    pub host_connections: usize,
    /// Controllers of one host for one volume.
    pub host_controllers: usize,
    /// I/O queues of a host's controller.
    pub host_io_queues: usize,
    /// Data of one host's commands and replies, in MiB.
    pub host_in_flight_mib: usize,
    /// Connections that have not passed their Connect and authentication, and discovery controllers.
    pub unauthenticated_connections: usize,
    /// Those of them that come from one IP address.
    pub address_connections: usize,
    /// Data of all unauthenticated connections, in MiB.
    pub unauthenticated_in_flight_mib: usize,
    /// Time for TLS, the Connect and authentication, in milliseconds.
    pub handshake_timeout_ms: usize,
}

impl Default for LimitsConfig {
    fn default() -> Self {
        let limits = Limits::default();
        Self {
            host_connections: limits.host_connections,
            host_controllers: limits.host_controllers,
            host_io_queues: limits.host_io_queues.into(),
            host_in_flight_mib: limits.host_bytes >> 20,
            unauthenticated_connections: limits.unauthenticated_connections,
            address_connections: limits.address_connections,
            unauthenticated_in_flight_mib: limits.unauthenticated_bytes >> 20,
            handshake_timeout_ms: limits.handshake_timeout.as_millis() as usize,
        }
    }
}

impl LimitsConfig {
    /// The most I/O queues that a controller can be allowed.
    pub const IO_QUEUES_MAX: u16 = 1024;

    pub(super) const KEYS: &[&str] = &[
        "host_connections",
        "host_controllers",
        "host_io_queues",
        "host_in_flight_mib",
        "unauthenticated_connections",
        "address_connections",
        "unauthenticated_in_flight_mib",
        "handshake_timeout_ms",
    ];

    pub(super) fn check(&self) -> anyhow::Result<()> {
        const MOST: usize = 1 << 20;
        // A Linux host needs all queues of a controller open at once.
        let controller = self.host_io_queues.min(Limits::NARROW_IO_QUEUES.into()) + 1;
        for (key, value, least, most) in [
            (
                "host_io_queues",
                self.host_io_queues,
                1,
                Self::IO_QUEUES_MAX.into(),
            ),
            ("host_connections", self.host_connections, controller, MOST),
            ("host_controllers", self.host_controllers, 1, 511),
            ("host_in_flight_mib", self.host_in_flight_mib, 1, MOST),
            (
                "unauthenticated_connections",
                self.unauthenticated_connections,
                controller,
                MOST,
            ),
            ("address_connections", self.address_connections, controller, MOST),
            (
                "unauthenticated_in_flight_mib",
                self.unauthenticated_in_flight_mib,
                1,
                MOST,
            ),
            ("handshake_timeout_ms", self.handshake_timeout_ms, 1000, 600_000),
        ] {
            ensure!(
                (least..=most).contains(&value),
                "limits.{key} is {value}, expected {least} to {most}"
            );
        }
        Ok(())
    }

    /// The limits for this node's target.
    pub fn limits(&self) -> Limits {
        Limits {
            host_connections: self.host_connections,
            host_controllers: self.host_controllers,
            host_io_queues: self.host_io_queues.try_into().unwrap_or(u16::MAX),
            host_bytes: self.host_in_flight_mib << 20,
            unauthenticated_connections: self.unauthenticated_connections,
            address_connections: self.address_connections,
            unauthenticated_bytes: self.unauthenticated_in_flight_mib << 20,
            handshake_timeout: Duration::from_millis(self.handshake_timeout_ms as u64),
            ..Limits::default()
        }
    }
}

#[cfg(test)]
mod tests {
    use crate::config::Config;

    #[test]
    fn limits_that_no_controller_fits_into_are_refused() {
        let parse = |keys: &str| Config::parse(&format!("name = 'n'\ndata_dir = '/x'\n[limits]\n{keys}"));
        assert_eq!(parse("").unwrap().limits.limits(), weft_target::Limits::default());
        weft_message::assert_says!(
            parse("host_connections = 16").unwrap_err(),
            "^limits.host_connections is 16, expected 17 to 1048576$"
        );
        parse("host_connections = 5\nhost_io_queues = 4").unwrap();
    }
}
