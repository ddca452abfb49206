//! Moves the contents of volumes in and out of a cluster, for the command line and the management API: [`image`] files,
//! raw streams ([`import`], [`export`]), [`backup`]s, and replication between two clusters.
//!
//! Nothing is left half done under its final name. The futures are not `Send`.

pub mod backup;
mod data_checksum;
pub mod export;
pub mod image;
pub mod import;
pub mod replication;

use futures_util::future::LocalBoxFuture;
use weft_client::{Error, ErrorKind, Result};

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

/// Reads or writes in flight.
const DEPTH: usize = 8;
