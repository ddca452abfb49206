//! Notifications to systemd, as sd_notify(3) describes them. Without a service manager they do nothing.

use std::os::linux::net::SocketAddrExt as _;
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::net::{SocketAddr, UnixDatagram};
use std::time::Duration;

/// Sends an assignment such as `READY=1`. The variables stay set, because the agent may execute itself again.
pub fn notify(state: &str) {
    let Some(path) = std::env::var_os("NOTIFY_SOCKET") else {
        return;
    };
    let address = match path.as_bytes().strip_prefix(b"@") {
        Some(name) => SocketAddr::from_abstract_name(name),
        None => SocketAddr::from_pathname(&path),
    };
    let sent = address.and_then(|address| {
        let socket = UnixDatagram::unbound()?;
        // The caller's thread also serves Raft or guests.
        socket.set_write_timeout(Some(Duration::from_millis(100)))?;
        socket.send_to_addr(state.as_bytes(), &address)
    });
    if let Err(error) = sent {
        tracing::error!(%error, state, "cannot notify the service manager; it may stop this process");
    }
}

/// Feeds the service's watchdog, if it has one, for as long as `is_alive` completes with `true`.
///
/// `WATCHDOG_PID` is not compared: an adapter's successor inherits that of its predecessor, and systemd ignores any
/// process but the main one.
pub async fn feed_watchdog<F: Future<Output = bool>>(is_alive: impl Fn() -> F) {
    let micros = std::env::var("WATCHDOG_USEC")
        .ok()
        .and_then(|text| text.parse().ok());
    let Some(timeout) = micros.filter(|micros| *micros > 0).map(Duration::from_micros) else {
        return;
    };
    while is_alive().await {
        notify("WATCHDOG=1");
        tokio::time::sleep(timeout / 4).await;
    }
}
