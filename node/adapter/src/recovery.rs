//! Recovers from a failed task. An exit would take the NVMe drives of all guests away, so the adapter passes them on to a
//! new process of the same binary.

use std::rc::Rc;
use std::time::Duration;

use anyhow::anyhow;
use tokio::time::sleep;
use weft_common::config::GuestsConfig;
use weft_common::process::running_binary;
use weft_common::supervisor;

use super::attachment::Attachment;
use super::{Adapter, handover};

/// Interval between two checks for attachments whose task has ended.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Pause after a hand-over that has failed; a guess. Each attempt can pause the guests for five seconds.
const RETRY_INTERVAL: Duration = Duration::from_secs(60);

/// Completes only if the adapter has to exit, with the reason.
pub(super) async fn run(adapter: &Rc<Adapter>) -> anyhow::Error {
    let mut replaced = std::pin::pin!(replace_process(adapter));
    loop {
        tokio::select! {
            error = &mut replaced => return error,
            () = sleep(POLL_INTERVAL) => {
                let sockets = adapter.sockets.clone();
                if let Err(error) = adapter.workers.each(move |one| replace_if_failed(one, &sockets)).await {
                    return error;
                }
            }
        }
    }
}

/// The state of such an attachment's guest cannot be trusted, and its commands would never drain for a hand-over.
fn replace_if_failed(attachment: &mut Rc<Attachment>, sockets: &GuestsConfig) {
    if !attachment.has_failed() {
        return;
    }
    let volume = attachment.record().volume;
    match attachment.replacement(sockets) {
        Ok(replacement) => {
            tracing::error!(volume, "attachment has failed; its guest has to connect again");
            *attachment = replacement;
        }
        Err(error) => tracing::error!(volume, "cannot restart the attachment; will retry: {error:#}"),
    }
}

/// Whether `predicate` holds for an attachment, or a thread cannot say.
async fn may_hold(adapter: &Adapter, predicate: fn(&Attachment) -> bool) -> bool {
    let results = adapter
        .workers
        .each(move |attachment| predicate(attachment))
        .await;
    results.ok().is_none_or(|results| results.contains(&true))
}

async fn replace_process(adapter: &Rc<Adapter>) -> anyhow::Error {
    let failure = supervisor::restart_due().await;
    loop {
        // The hand-over would pause all guests, and then be refused.
        while may_hold(adapter, |attachment| {
            attachment.has_failed() || attachment.is_restarting()
        })
        .await
        {
            sleep(POLL_INTERVAL).await;
        }
        match handover::start_successor(adapter, &running_binary()) {
            // This process exits if the successor takes over.
            Ok(successor) => drop(successor.await),
            Err(error) => tracing::error!("{error:#}"),
        }
        if !may_hold(adapter, Attachment::has_nvme_guest).await {
            return anyhow!("a vital task has failed ({failure}); start the adapter again");
        }
        tracing::error!(failure, "cannot pass the guests on to a new process; will retry");
        sleep(RETRY_INTERVAL).await;
    }
}
