//! `weft volume salvage`, and the lost ranges in `weft volume show`.

use std::io::IsTerminal as _;

use clap::Args;
use weft_client::{PendingSalvage, SalvageReport, format_bytes, format_count, format_names};
use weft_common::signals::Signals;
use weft_message::Message;
use weft_state::map::Volume;
use weft_state::salvage::Loss;

use super::exit::Exit;
use super::output::table;
use super::wait::Wait;
use super::{Failure, Result, Session};

/// `weft volume salvage …`
#[derive(Debug, Args)]
pub(crate) struct SalvageArgs {
    /// Volume name.
    pub(crate) name: String,
    /// Print what would be lost, and change nothing.
    #[arg(long, conflicts_with = "yes")]
    pub(crate) dry_run: bool,
    /// Do not ask for confirmation.
    #[arg(long)]
    pub(crate) yes: bool,
    /// State that this node, the volume's former owner, is powered off. Needed only if the command asks for this flag.
    #[arg(long, value_name = "NODE")]
    pub(crate) powered_off: Option<String>,
}

impl Session {
    pub(super) async fn salvage(&self, args: SalvageArgs) -> Result<()> {
        let Self { client, output, .. } = self;
        let (name, powered_off) = (&args.name, args.powered_off.as_deref());
        let pending = client.preview_salvage(name).await?;
        output.note(&format!(
            "reading the page map of volume {name} to find what is lost\n"
        ));
        let preview = self.await_salvage(&pending, "the dry run").await?;
        let is_store = client
            .map_with(name)
            .await?
            .volume_named(name)
            .is_some_and(Volume::is_store);
        output.note(&report_text(&preview, is_store));
        let obstacles = preview.obstacles(powered_off);
        if args.dry_run {
            for obstacle in obstacles {
                output.note(&format!("before the salvage can start: {obstacle}\n"));
            }
            output.one(&preview, |_| "nothing was changed\n".to_owned());
            return Ok(());
        }
        if !obstacles.is_empty() {
            return Err(Failure::new(
                Exit::Refused,
                Message::join(obstacles, &"; also, ".into()),
            ));
        }
        if !args.yes {
            self.confirm_salvage(name).await?;
        }
        let pending = client.start_salvage(&preview, powered_off).await?;
        output.note(&format!(
            "salvaging volume {name}; its hosts wait until it is open again\n"
        ));
        let report = self
            .await_salvage(&pending, &format!("the salvage of volume {name}"))
            .await?;
        output.one(&report, |report| {
            let lost = |report: &SalvageReport| Loss {
                dead_bands: 0,
                ..report.loss.clone()
            };
            let details = match lost(report) == lost(&preview) {
                true => String::new(),
                false => report_text(report, is_store),
            };
            if is_store {
                return format!("{details}volume {name} is salvaged\n");
            }
            format!(
                "{details}volume {name} is salvaged; `weft volume show {name}` shows its state, and lists what is lost\n\
                 check its file system, and restore the lost ranges from a backup\n"
            )
        });
        Ok(())
    }

    async fn await_salvage(&self, pending: &PendingSalvage, work: &str) -> Result<SalvageReport> {
        let mut wait = Wait::start(self.output, work, None)?;
        loop {
            if let Some(report) = wait
                .poll(async || self.client.salvage_result(pending).await)
                .await?
            {
                return Ok(report);
            }
        }
    }

    async fn confirm_salvage(&self, name: &str) -> Result<()> {
        let refused = |reason: &str| Failure::new(Exit::Refused, format!("{reason}; nothing was changed"));
        if self.output.json || !std::io::stdin().is_terminal() {
            return Err(refused(
                "a salvage cannot be undone, and needs --yes where it cannot ask",
            ));
        }
        // The wait for the preview has taken over SIGINT, and a thread that reads the terminal cannot be cancelled.
        let mut signals =
            Signals::listen().map_err(|error| Failure::new(Exit::Failed, format!("{error:#}")))?;
        eprint!("This cannot be undone, even if the drives return. Type the volume's name to go on: ");
        let (sender, typed) = tokio::sync::oneshot::channel();
        std::thread::spawn(move || sender.send(std::io::stdin().lines().next()));
        tokio::select! {
            signal = signals.next() => {
                Err(Failure::new(Exit::Interrupted, format!("interrupted by {signal}; nothing was changed")))
            }
            line = typed => match line {
                Ok(Some(Ok(line))) if line.trim() == name => Ok(()),
                _ => Err(refused("that is not the volume's name")),
            },
        }
    }
}

fn report_text(report: &SalvageReport, is_store: bool) -> String {
    let drives = match report.drives[..] {
        [] => String::new(),
        _ => format!("drives to give up: {}\n", format_names(&report.drives)),
    };
    let mut text = drives + &loss_text(&report.loss, is_store);
    if !report.outdated_drives.is_empty() && !report.drives.is_empty() {
        text += &format!(
            "warning: recent writes that are missing on {} are lost too. The scrub that follows counts their blocks\n",
            format_names(&report.outdated_drives)
        );
    }
    text
}

/// Returns what `weft volume show` says about a salvage: nothing, unless the volume has had one.
pub(super) fn salvage_text(volume: &Volume) -> String {
    let mut text = String::new();
    if volume.salvage.ordered().is_some() {
        text += "a salvage is in progress\n";
    }
    if let Some(loss) = &volume.salvage.loss {
        text += "the volume has been salvaged\n";
        text += &loss_text(loss, volume.is_store());
        if loss.dead_bands > 0 {
            let bands = format_count(loss.dead_bands, "band");
            text += &format!("the surviving blocks of {bands} are being copied to other drives\n");
        }
    }
    text
}

fn loss_text(loss: &Loss, is_store: bool) -> String {
    let mut text = match loss.lost_bytes {
        0 => "no block is known to be lost\n".to_owned(),
        // A store is sparse, and hosts do not know its offsets.
        _ if is_store => "shared blocks are lost. `weft health` names the volumes that may use them; read each of them in full \
                          to find its lost blocks\n"
            .to_owned(),
        bytes => {
            let rows = loss.lost_ranges.iter().map(|range| {
                vec![
                    range.offset.to_string(),
                    range.length.to_string(),
                    format_bytes(range.length),
                ]
            });
            let ranges = match loss.is_exact() {
                true => "these byte ranges",
                false => "parts of these byte ranges, which are joined because there are too many to list",
            };
            format!(
                "lost: {}. Reads fail in {ranges}, until the blocks are written or trimmed:\n{}",
                format_bytes(bytes),
                table(&["OFFSET", "LENGTH", "SIZE"], &rows.collect::<Vec<_>>())
            )
        }
    };
    if loss.recent_writes_may_be_missing {
        text += "warning: writes after the last checkpoint before the loss may have vanished without a trace. They \
                 cannot be listed, and their blocks read without an error as they were before\n";
    }
    text
}
