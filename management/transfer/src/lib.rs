//! Moves the contents of volumes in and out of a cluster, for the command line and the management API: [`image`] files,
//! raw streams ([`import`], [`export`]), Ceph's [`diff`]s, [`backup`]s, and replication between two clusters.
//!
//! Nothing is left half done under its final name, except an [`update`], whose volume then admits no host. The futures are not `Send`.

pub mod backup;
mod data_checksum;
pub mod diff;
pub mod export;
pub mod image;
pub mod import;
mod pacer;
pub mod replication;
pub mod update;

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use futures_util::future::LocalBoxFuture;
use weft_client::{Client, Error, ErrorKind, Result};

/// Learns how a transfer is going.
pub trait Observer {
    /// The transfer has reached `position` of `total` bytes.
    fn progress(&self, position: u64, total: Option<u64>);

    /// The user should know of `message`.
    fn note(&self, message: &str);

    /// Completes when the transfer should stop and remove what it has started.
    fn interrupted(&self) -> LocalBoxFuture<'_, ()> {
        Box::pin(std::future::pending())
    }
}

/// The observer of a transfer that no user watches.
pub struct Log;

impl Observer for Log {
    fn progress(&self, _: u64, _: Option<u64>) {}

    fn note(&self, message: &str) {
        tracing::info!("{message}");
    }
}

async fn unless_interrupted<T>(observer: &dyn Observer, work: impl Future<Output = Result<T>>) -> Result<T> {
    tokio::select! {
        biased;
        () = observer.interrupted() => Err(Error::new(ErrorKind::Other, "interrupted")),
        result = work => result,
    }
}

/// Returns the cluster's time as a part of a name, such as `20270109T223000.123Z`.
async fn time_for_names(client: &Client) -> Result<String> {
    #[expect(
        clippy::disallowed_methods,
        reason = "it only tells the names of one second apart"
    )]
    let nanoseconds = SystemTime::now()
        .duration_since(UNIX_EPOCH)
        .unwrap_or_default()
        .subsec_nanos();
    let now = UNIX_EPOCH + Duration::new(client.cluster_time().await?, nanoseconds);
    Ok(humantime::format_rfc3339_millis(now)
        .to_string()
        .replace(['-', ':'], ""))
}

/// Reads or writes in flight.
const DEPTH: usize = 8;
