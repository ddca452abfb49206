//! Renews a [`Lease`] in the background, and ends it when its holder is dropped.

use std::sync::{Arc, OnceLock};

use tokio::sync::oneshot;
use tokio::task::JoinHandle;
use weft_state::Command;
use weft_state::services::Lease;

use crate::{Client, Error, ErrorKind, Result};

/// Why a lease has ended early, once it has.
pub(crate) type Loss = Arc<OnceLock<Error>>;

#[derive(Debug)]
pub(crate) struct Renewer {
    stop: oneshot::Sender<()>,
    task: JoinHandle<Result<()>>,
    pub(crate) loss: Loss,
}

impl Renewer {
    pub(crate) fn start(
        client: &Client,
        renewal: impl Fn() -> Command + Send + 'static,
        end: Command,
    ) -> Self {
        let (stop, mut stopped) = oneshot::channel();
        let loss = Loss::default();
        let client = client.clone();
        let lost = Arc::clone(&loss);
        let task = tokio::spawn(async move {
            while tokio::time::timeout(Lease::RENEWAL, &mut stopped).await.is_err() {
                let command = renewal();
                // No lease expires without a leader.
                if let Err(error) = client.propose(command).await
                    && error.kind() != ErrorKind::Unreachable
                {
                    let _ = lost.set(error);
                }
            }
            client.propose(end).await.map(drop)
        });
        Self { stop, task, loss }
    }

    /// Ends the lease, and waits for that.
    pub(crate) async fn end(self) -> Result<()> {
        drop(self.stop);
        self.task
            .await
            .map_err(|error| Error::new(ErrorKind::Other, error.to_string()))?
    }
}
