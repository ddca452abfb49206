//! `out`, `in` and `drain`, for drives and for nodes.

use clap::Args;
use serde::Serialize;
use weft_client::{DrainProgress, Marked, Target, format_count};

use super::options::{ConsentArgs, warn};
use super::wait::{Progress, Wait, WaitArgs};
use super::{Result, Session};

/// `weft drive drain …` and `weft node drain …`
#[derive(Clone, Copy, Debug, Args)]
pub(crate) struct DrainArgs {
    #[command(flatten)]
    pub(crate) wait: WaitArgs,
    /// Cancel the drain.
    #[arg(long, conflicts_with_all = ["wait", "timeout"])]
    pub(crate) cancel: bool,
    #[command(flatten)]
    pub(crate) consent: ConsentArgs,
}

/// The result of `drain`.
#[derive(Serialize)]
struct Drain {
    #[serde(flatten)]
    started: Marked,
    #[serde(flatten)]
    progress: DrainProgress,
}

impl Session {
    pub(super) async fn mark_out(&self, target: Target<'_>) -> Result<()> {
        self.output.one(&self.client.mark_out(target).await?, |marked| {
            if marked.drives.is_empty() {
                return format!("{target} has no drives, so there is nothing to rebuild\n");
            }
            let rebuild = match &marked.blocked {
                Some(spare) => format!("its data cannot all be rebuilt yet; {spare}"),
                None => {
                    "its data is rebuilt on other drives; follow that with `weft rebuild watch`".to_owned()
                }
            };
            format!(
                "{target} is {}: {rebuild}. To undo this, run `weft {} in {}`\n",
                if marked.changed { "out" } else { "already out" },
                target.noun(),
                target.name()
            )
        });
        Ok(())
    }

    pub(super) async fn mark_in(&self, target: Target<'_>) -> Result<()> {
        self.output.one(&self.client.mark_in(target).await?, |marked| {
            let mut text = format!("{target} is {}\n", if marked.changed { "in" } else { "already in" });
            if !marked.drives_down.is_empty() {
                text += &format!(
                    "not in service: {}; the data of a failed drive is still rebuilt, and that of an absent one after \
                     the rebuild delay\n",
                    marked.drives_down.join(", ")
                );
            }
            text
        });
        Ok(())
    }

    pub(super) async fn drain(&self, target: Target<'_>, args: DrainArgs) -> Result<()> {
        let (client, noun, name) = (&self.client, target.noun(), target.name());
        if args.cancel {
            self.output.one(&client.cancel_drain(target).await?, |marked| {
                match marked.changed {
                    true => format!("the drain of {target} is cancelled\n"),
                    false => format!("{target} is not being drained\n"),
                }
            });
            return Ok(());
        }
        let started = args.consent.client(client).drain(target).await?;
        warn(&started.warnings);
        self.output.note(&format!("draining {target}\n"));
        if !started.drives_down.is_empty() {
            self.output.note(&format!(
                "not in service: {}; that data is rebuilt from the other drives\n",
                started.drives_down.join(", ")
            ));
        }
        let progress = if args.wait.wait {
            self.wait_for_drain(target, args).await?
        } else {
            client.drain_progress(target).await?
        };
        self.output
            .one(&Drain { started, progress }, |drain| match drain.progress.done {
                true => format!("{target} is drained; remove it with `weft {noun} remove {name}`\n"),
                false => format!("`weft {noun} drain {name} --wait` waits until it can be removed\n"),
            });
        Ok(())
    }

    async fn wait_for_drain(&self, target: Target<'_>, args: DrainArgs) -> Result<DrainProgress> {
        let mut wait = Wait::start(self.output, &format!("the drain of {target}"), args.wait.timeout)?;
        loop {
            let progress = wait
                .poll(async || self.client.drain_progress(target).await)
                .await?;
            if progress.done {
                return Ok(progress);
            }
            let owned = progress.volumes.len();
            let volumes = (owned > 0).then(|| format!("{} to hand over", format_count(owned, "volume")));
            wait.show(
                Progress::bytes(progress.remaining_bytes)
                    .detail(volumes)
                    .blocked(progress.blocked),
            );
        }
    }
}
