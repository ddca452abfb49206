//! `weft scrub`.

use std::collections::BTreeMap;
use std::time::Duration;

use clap::Subcommand;
use weft_client::{ScrubStatus, StartedScrub, format_bytes, format_count};

use super::exit::Exit;
use super::output::{or_dash, timestamp};
use super::wait::{Progress, Wait, WaitArgs};
use super::{Failure, Result, Session};

/// `weft scrub …`
#[derive(Debug, Subcommand)]
pub(crate) enum ScrubCommand {
    /// Verify volumes now. With --wait, exits with 1 if damage remains, or if missing drives leave data unverified.
    Start {
        /// Volume names. Their bases and stores are verified too. Default: all volumes.
        #[arg(value_name = "VOLUME")]
        volumes: Vec<String>,
        #[command(flatten)]
        wait: WaitArgs,
    },
    /// Show when each volume was last verified, what was found, and the passes in progress.
    Status {
        /// Volume names. Default: all volumes.
        #[arg(value_name = "VOLUME")]
        volumes: Vec<String>,
    },
}

const HEADER: [&str; 7] = [
    "VOLUME",
    "LAST PASS STARTED",
    "VERIFIED",
    "NOT VERIFIED",
    "REPAIRED",
    "UNREPAIRED",
    "IN PROGRESS",
];

impl Session {
    pub(super) async fn scrub(&self, command: ScrubCommand) -> Result<()> {
        match command {
            ScrubCommand::Status { volumes } => {
                self.output
                    .rows(&HEADER, &self.client.scrub_status(&volumes).await?, row);
            }
            ScrubCommand::Start { volumes, wait } => {
                let started = self.client.start_scrub(&volumes).await?;
                self.output.note(&started_text(&started));
                if wait.wait && !started.is_empty() {
                    let ended = self.wait_for_scrub(&started, wait.timeout).await?;
                    let is_gone = |scrub: &&StartedScrub| ended.iter().all(|status| status.id != scrub.id);
                    let mut named = started.iter().filter(|scrub| volumes.contains(&scrub.volume));
                    if let Some(gone) = named.find(is_gone) {
                        let message = format!("volume {} was deleted during the scrub", gone.volume);
                        return Err(Failure::new(Exit::NotFound, message));
                    }
                    if started.iter().any(|scrub| scrub.already_running) {
                        eprintln!(
                            "weft: warning: a pass that was already in progress does not cover data that was written after its \
                             start; repeat the command to verify that data"
                        );
                    }
                    return self.report_scrub(&ended);
                }
                self.output.one(&started, |started| match started.is_empty() {
                    true => String::new(),
                    false => "`weft scrub status` shows the progress and the results\n".to_owned(),
                });
            }
        }
        Ok(())
    }

    /// Waits for the passes, and returns the status of the volumes that have not been deleted meanwhile.
    async fn wait_for_scrub(
        &self,
        started: &[StartedScrub],
        timeout: Option<Duration>,
    ) -> Result<Vec<ScrubStatus>> {
        let passes: BTreeMap<_, _> = started.iter().map(|scrub| (scrub.id, scrub.pass)).collect();
        let mut wait = Wait::start(self.output, "the scrub", timeout)?;
        loop {
            let volumes = wait
                .poll(async || self.client.scrub_progress(started).await)
                .await?;
            let is_left = |volume: &&ScrubStatus| {
                volume
                    .scrub
                    .ended()
                    .is_none_or(|last| last.number < passes[&volume.id])
            };
            let left: Vec<&ScrubStatus> = volumes.iter().filter(is_left).collect();
            if left.is_empty() {
                return Ok(volumes);
            }
            let running = left.iter().filter_map(|volume| volume.scrub.running);
            let ownerless = left.iter().find(|volume| !volume.has_owner);
            wait.show(
                Progress::bytes(running.map(|pass| pass.progress.remaining_bytes).sum())
                    .detail(Some(format!(
                        "{} of {} done",
                        volumes.len() - left.len(),
                        format_count(volumes.len(), "volume")
                    )))
                    .blocked(ownerless.map(|volume| format!("volume {} waits for an owner", volume.volume))),
            );
        }
    }

    fn report_scrub(&self, volumes: &[ScrubStatus]) -> Result<()> {
        self.output.rows(&HEADER, volumes, row);
        let shortfalls = shortfalls(volumes);
        for shortfall in &shortfalls {
            eprintln!("weft: {shortfall}");
        }
        if shortfalls.is_empty() {
            return Ok(());
        }
        Err(Failure::Verdict(Exit::Failed.code()))
    }
}

/// Returns a message for each reason why the ended passes do not show `volumes` to be intact.
fn shortfalls(volumes: &[ScrubStatus]) -> Vec<String> {
    let names = |is_affected: fn(&ScrubStatus) -> bool| {
        let affected = volumes.iter().filter(|volume| is_affected(volume));
        let names = Vec::from_iter(affected.map(|volume| volume.volume.as_str()));
        (!names.is_empty()).then(|| names.join(", "))
    };
    let damaged = names(|volume| volume.scrub.unrepaired() + volume.scrub.postponed() > 0)
        .map(|names| format!("damage remains unrepaired in {names}; see `weft health`"));
    let partial = names(|volume| volume.scrub.partial.is_some()).map(|names| {
        format!(
            "missing drives leave part of {names} unverified; `weft health` names the drives, and the scrub continues when \
             they are back or rebuilt"
        )
    });
    damaged.into_iter().chain(partial).collect()
}

fn started_text(started: &[StartedScrub]) -> String {
    if started.is_empty() {
        return "there are no volumes to scrub\n".to_owned();
    }
    let mut text = format!("scrubbing {}", format_count(started.len(), "volume"));
    match started.iter().filter(|scrub| scrub.already_running).count() {
        0 => {}
        running => text += &format!("; already in progress: {running}"),
    }
    text + "\n"
}

fn row(status: &ScrubStatus) -> Vec<String> {
    let last = status.scrub.ended();
    let running = status.scrub.running.map(|pass| {
        let progress = pass.progress;
        let total = progress.total_bytes();
        let mut text = format!(
            "{} % since {}",
            (total - progress.remaining_bytes) * 100 / total.max(1),
            timestamp(pass.started_at)
        );
        if progress.repaired + progress.unrepaired > 0 {
            text += &format!(
                ", {} repaired, {} unrepaired",
                progress.repaired, progress.unrepaired
            );
        }
        text
    });
    vec![
        status.volume.clone(),
        last.map_or_else(|| "never".to_owned(), |pass| timestamp(pass.started_at)),
        or_dash(last.map(|pass| format_bytes(pass.progress.verified_bytes))),
        or_dash(last.map(|pass| format_bytes(pass.progress.unverified_bytes))),
        or_dash(last.map(|pass| pass.progress.repaired)),
        or_dash(last.map(|_| status.scrub.unrepaired() + status.scrub.postponed())),
        or_dash(running),
    ]
}
