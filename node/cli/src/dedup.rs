//! `weft dedup`.

use std::time::Duration;

use clap::Subcommand;
use weft_client::{DedupEstimate, DedupState, DedupStatus, format_bytes, format_count};
use weft_transfer::Observer as _;

use super::exit::Exit;
use super::output::{table, timestamp};
use super::wait::{Progress, Wait, WaitArgs};
use super::{Failure, Result, Session, meter};

/// `weft dedup …`
#[derive(Debug, Subcommand)]
pub(crate) enum DedupCommand {
    /// Read all data of a pool, and say what de-duplication would save. The command changes nothing.
    Estimate {
        /// Pool name.
        pool: String,
    },
    /// Run a pass now. Passes also run by themselves, every six hours.
    Start {
        /// Pool name. Default: each pool that has de-duplication turned on.
        pool: Option<String>,
        #[command(flatten)]
        wait: WaitArgs,
    },
    /// Show the savings, and the progress of passes and of copying back.
    Status {
        /// Pool name. Default: each pool that uses de-duplication.
        pool: Option<String>,
        #[command(flatten)]
        wait: WaitArgs,
    },
}

impl Session {
    pub(super) async fn dedup(&self, command: DedupCommand) -> Result<()> {
        let mut started = Vec::new();
        let (pool, wait) = match command {
            DedupCommand::Estimate { pool } => {
                let estimate = meter::watch(async |meter| {
                    self.client
                        .estimate_dedup(&pool, |done, total| meter.progress(done, total))
                        .await
                });
                self.output.one(&estimate.await?, estimate_text);
                return Ok(());
            }
            DedupCommand::Start { pool, wait } => {
                started = self.client.start_dedup(pool.as_deref()).await?;
                (pool, wait)
            }
            DedupCommand::Status { pool, wait } => (pool, wait),
        };
        let pools = if wait.wait {
            self.wait_for_dedup(pool.as_deref(), wait.timeout).await?
        } else {
            self.client.dedup_status(pool.as_deref()).await?
        };
        let is_on = |name: &&String| {
            pools
                .iter()
                .any(|status| status.pool == **name && status.state != DedupState::Off)
        };
        if let Some(name) = started.iter().find(|name| !is_on(name)) {
            let message = format!("de-duplication was turned off in pool {name} before the pass had ended");
            return Err(Failure::new(Exit::Refused, message));
        }
        self.output.one(&pools, |pools| status_text(pools));
        Ok(())
    }

    async fn wait_for_dedup(
        &self,
        pool: Option<&str>,
        timeout: Option<Duration>,
    ) -> Result<Vec<DedupStatus>> {
        let mut wait = Wait::start(self.output, "de-duplication", timeout)?;
        loop {
            let pools = wait.poll(async || self.client.dedup_status(pool).await).await?;
            let Some(first) = pools.iter().find(|pool| !pool.is_done()) else {
                return Ok(pools);
            };
            wait.show(
                Progress::bytes(pools.iter().map(|pool| pool.remaining_bytes).sum())
                    .detail(Some(format!("pool {}: {}", first.pool, activity(first))))
                    .blocked(pools.iter().find_map(|pool| pool.blocked.clone())),
            );
        }
    }
}

fn activity(status: &DedupStatus) -> String {
    match status.state {
        DedupState::Sharing | DedupState::CopyingBack if status.volumes_left > 0 => {
            format!(
                "{}, {} left",
                status.state,
                format_count(status.volumes_left, "volume")
            )
        }
        state => state.to_string(),
    }
}

fn left_out(pool: &str, encrypted_volumes: usize) -> String {
    match encrypted_volumes {
        0 => String::new(),
        count => format!(
            "pool {pool}: left out: {}\n",
            format_count(count, "encrypted volume")
        ),
    }
}

fn estimate_text(estimate: &DedupEstimate) -> String {
    let pool = &estimate.pool;
    let mut text = format!(
        "pool {pool}: de-duplication would save {}{} ({} %) of the {} in {}\n",
        if estimate.is_exact { "" } else { "about " },
        format_bytes(estimate.saving_bytes),
        u128::from(estimate.saving_bytes) * 100 / u128::from(estimate.stored_bytes.max(1)),
        format_bytes(estimate.stored_bytes),
        format_count(estimate.volumes, "volume")
    );
    if estimate.skipped_blocks > 0 {
        text += &format!(
            "blocks that were overwritten meanwhile or unreadable: {}\n",
            estimate.skipped_blocks
        );
    }
    text + &left_out(pool, estimate.encrypted_volumes)
}

fn status_text(pools: &[DedupStatus]) -> String {
    if pools.is_empty() {
        return "no pool uses de-duplication; `weft dedup estimate POOL` says what it would save\n"
            .to_owned();
    }
    let row = |status: &DedupStatus| {
        vec![
            status.pool.clone(),
            activity(status),
            status.volumes.to_string(),
            format_bytes(status.savings.shared_bytes),
            format_bytes(status.savings.store_bytes),
            format_bytes(status.savings.saved_bytes),
            status
                .last_pass
                .map_or_else(|| "never".to_owned(), |pass| timestamp(pass.started_at)),
        ]
    };
    let header = [
        "POOL",
        "STATE",
        "VOLUMES",
        "SHARED",
        "STORE",
        "SAVED",
        "LAST PASS STARTED",
    ];
    let mut text = table(&header, &Vec::from_iter(pools.iter().map(row)));
    for status in pools {
        let pool = &status.pool;
        text += &left_out(pool, status.encrypted_volumes);
        text.extend(
            status
                .blocked
                .iter()
                .map(|reason| format!("pool {pool}: {reason}\n")),
        );
        let last = status.last_pass.unwrap_or_default();
        if last.absent_volumes > 0 {
            let absent = format_count(last.absent_volumes as usize, "volume");
            text += &format!(
                "pool {pool}: {absent} did not respond to the last pass, which therefore freed nothing\n"
            );
        }
        if last.lacked_room {
            text +=
                &format!("pool {pool}: the last pass had no room to copy all duplicates into the store\n");
        }
    }
    text
}
