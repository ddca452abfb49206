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
    /// Verify volumes now. With --wait, exits with 1 if damage is found that cannot be repaired.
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

const HEADER: [&str; 6] = [
    "VOLUME",
    "LAST PASS STARTED",
    "VERIFIED",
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
                    return self.report_scrub(&self.wait_for_scrub(&started, wait.timeout).await?);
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
            let mut volumes = wait.poll(async || self.client.scrub_status(&[]).await).await?;
            volumes.retain(|volume| passes.contains_key(&volume.id));
            let is_left = |volume: &&ScrubStatus| {
                volume
                    .scrub
                    .last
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
                        "{} of {} verified",
                        volumes.len() - left.len(),
                        format_count(volumes.len(), "volume")
                    )))
                    .blocked(ownerless.map(|volume| format!("volume {} waits for an owner", volume.volume))),
            );
        }
    }

    fn report_scrub(&self, volumes: &[ScrubStatus]) -> Result<()> {
        self.output.rows(&HEADER, volumes, row);
        let is_damaged =
            |volume: &&ScrubStatus| volume.scrub.last.is_some_and(|last| last.progress.unrepaired > 0);
        let damaged: Vec<&str> = volumes
            .iter()
            .filter(is_damaged)
            .map(|volume| volume.volume.as_str())
            .collect();
        if damaged.is_empty() {
            return Ok(());
        }
        eprintln!(
            "weft: damage remains unrepaired in {}; see `weft health`",
            damaged.join(", ")
        );
        Err(Failure::Verdict(Exit::Failed.code()))
    }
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
    let last = status.scrub.last;
    let running = status.scrub.running.map(|pass| {
        let progress = pass.progress;
        let total = progress.verified_bytes + progress.remaining_bytes;
        let mut text = format!(
            "{} % since {}",
            progress.verified_bytes * 100 / total.max(1),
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
        or_dash(last.map(|pass| pass.progress.repaired)),
        or_dash(last.map(|pass| pass.progress.unrepaired)),
        or_dash(running),
    ]
}
