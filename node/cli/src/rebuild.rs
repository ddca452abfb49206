//! `weft rebuild`.

use std::time::Duration;

use clap::Subcommand;
use tokio::time::Instant;
use weft_client::{RebuildStatus, format_bytes, format_duration};
use weft_health::{Code, Severity};

use super::values::parse_duration;
use super::wait::{Progress, Wait};
use super::{Result, Session};

/// `weft rebuild …`
#[derive(Debug, Subcommand)]
pub(crate) enum RebuildCommand {
    /// Show what is left to move, and what the cluster waits for.
    Status,
    /// Show the progress, rate and time left until nothing is left to move. With --json, prints one object per line.
    Watch {
        /// End the watch after this time, such as 30m, with exit code 4. The work continues.
        #[arg(long, value_name = "DURATION", value_parser = parse_duration)]
        timeout: Option<Duration>,
    },
}

/// `watch` ends once nothing has been left for this long. The leader takes a moment to notice a failure, and owners to
/// plan their next moves.
const QUIET_TIME: Duration = Duration::from_secs(2);

impl Session {
    pub(super) async fn rebuild(&self, command: RebuildCommand) -> Result<()> {
        let status = match command {
            RebuildCommand::Status => self.client.rebuild_status().await?,
            RebuildCommand::Watch { timeout } => self.watch(timeout).await?,
        };
        // A copy that cannot start is no work in progress, and must not keep a watch from ending.
        let mut checks = self.client.health().await.checks.into_iter();
        let gaps = checks
            .find(|check| check.code == Code::ProtectionGap.label() && check.severity != Severity::Note);
        let is_rebalancing_off = status.done
            && self
                .client
                .map_without_volumes()
                .await
                .is_ok_and(|map| !map.policy.rebalance_data);
        self.output.one(&status, |status| {
            let lines = recovery_lines(status);
            if !lines.is_empty() {
                lines.join("\n") + "\n"
            } else if let Some(gaps) = &gaps {
                format!(
                    "nothing is being rebuilt or moved, but there are {}\nto do: {}\n",
                    gaps.message, gaps.action
                )
            } else if is_rebalancing_off {
                "nothing is left to rebuild or move\nrebalancing is off; `weft cluster set --rebalance-data on` turns it on\n".to_owned()
            } else {
                "nothing is left to rebuild or move\n".to_owned()
            }
        });
        Ok(())
    }

    async fn watch(&self, timeout: Option<Duration>) -> Result<RebuildStatus> {
        let mut wait = Wait::start(self.output, "the rebuild", timeout)?;
        // A wrong address is an error, whereas an outage during the watch is waited for.
        let mut status = wait.poll_once(self.client.rebuild_status()).await?;
        let (mut printed, mut done_since) = (None, None);
        loop {
            if !status.done {
                done_since = None;
                if printed.as_ref() != Some(&status) {
                    self.output.one(&status, |_| String::new());
                }
                let reasons: Vec<String> = status.blocked.iter().chain(&status.waiting).cloned().collect();
                let progress = Progress::bytes(status.remaining_bytes).detail(kinds(&status));
                wait.show(progress.blocked((!reasons.is_empty()).then(|| reasons.join("\n"))));
                printed = Some(status);
            } else if done_since.get_or_insert_with(Instant::now).elapsed() >= QUIET_TIME {
                return Ok(status);
            }
            status = wait.poll(async || self.client.rebuild_status().await).await?;
        }
    }
}

/// Lists the remaining bytes by the reason for which they move.
fn kinds(status: &RebuildStatus) -> Option<String> {
    let kinds = [
        ("rebuild", status.rebuild_bytes),
        ("drain", status.drain_bytes),
        ("re-encode", status.reencode_bytes),
        ("rebalance", status.rebalance_bytes),
    ];
    let kinds = kinds.into_iter().filter(|(_, bytes)| *bytes > 0);
    let kinds: Vec<String> = kinds
        .map(|(kind, bytes)| format!("{} to {kind}", format_bytes(bytes)))
        .collect();
    (!kinds.is_empty()).then(|| kinds.join(", "))
}

/// Describes what is left; no lines if nothing is.
pub(super) fn recovery_lines(status: &RebuildStatus) -> Vec<String> {
    let mut lines = Vec::new();
    if let Some(mut line) = kinds(status) {
        if let Some(seconds) = status.seconds_left {
            let (rate, time) = (
                format_bytes(status.bytes_per_second),
                format_duration(Duration::from_secs(seconds)),
            );
            line += &format!("; {rate}/s, about {time} to go");
        }
        lines.push(line);
    }
    lines.extend(status.blocked.clone());
    lines.extend(status.waiting.iter().map(|waiting| match status.waiting_bytes {
        0 => waiting.clone(),
        bytes => format!("{} missing; {waiting}", format_bytes(bytes)),
    }));
    lines
}
