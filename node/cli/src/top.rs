//! `weft top`.

use std::time::Duration;

use clap::Args;
use console::Term;
use serde::Serialize;
use weft_client::{ClusterStatus, DriveInfo, NodeInfo, VolumeInfo, format_bytes};
use weft_common::signals::Signals;
use weft_state::report::IoRates;

use super::output::{self, or_dash, table};
use super::{Result, Session};

/// `weft top`
#[derive(Clone, Copy, Debug, Args)]
pub(crate) struct TopArgs {
    /// Time between two updates.
    #[arg(long, value_name = "DURATION", default_value = "2s", value_parser = weft_client::parse::duration)]
    pub(crate) interval: Duration,
    /// End after this many updates. With --json, each update is one line.
    #[arg(long, value_parser = clap::value_parser!(u64).range(1..))]
    pub(crate) count: Option<u64>,
}

/// One update.
#[derive(Serialize)]
struct Sample {
    status: ClusterStatus,
    nodes: Vec<NodeInfo>,
    drives: Vec<DriveInfo>,
    /// The busiest first.
    volumes: Vec<VolumeInfo>,
}

/// The terminal's alternate screen, which keeps what was there before.
struct Screen(Term);

impl Screen {
    fn enter() -> Self {
        output::print_all("\x1b[?1049h\x1b[?25l");
        Self(Term::stdout())
    }

    /// Overwrites the lines in place, which does not flicker. The two tables share the height that the status leaves.
    fn show(&self, parts: &[String]) {
        let (height, width) = self.0.size();
        let (mut left, mut frame) = (usize::from(height).saturating_sub(1), "\x1b[H".to_owned());
        for (index, part) in parts.iter().enumerate() {
            let share = if index == 1 { left / 2 } else { left };
            let lines = part.lines().take(share.saturating_sub(1)).chain([""]).take(share);
            for (number, line) in lines.enumerate() {
                let style = if index > 0 && number == 0 { "\x1b[1m" } else { "" };
                frame += &format!(
                    "{style}{}\x1b[0m\x1b[K\n",
                    console::truncate_str(line, usize::from(width).saturating_sub(1), "…")
                );
                left -= 1;
            }
        }
        output::print_all(&(frame + "\x1b[J"));
    }
}

impl Drop for Screen {
    fn drop(&mut self) {
        output::print_all("\x1b[?25h\x1b[?1049l");
    }
}

impl Session {
    async fn sample(&self) -> weft_client::Result<Sample> {
        let client = &self.client;
        let status = client.overview().await.map_err(|no_leader| no_leader.error)?;
        let (nodes, drives, volumes) = tokio::try_join!(client.nodes(), client.drives(), client.volumes())?;
        let mut volumes: Vec<VolumeInfo> = volumes.into_iter().map(|volume| volume.info).collect();
        volumes.sort_by_key(|volume| {
            std::cmp::Reverse(volume.io.map(|io| io.reads_per_second + io.writes_per_second))
        });
        Ok(Sample {
            status,
            nodes: nodes.into_iter().map(|node| node.info).collect(),
            drives: drives.into_iter().map(|drive| drive.info).collect(),
            volumes,
        })
    }

    pub(super) async fn top(&self, args: TopArgs) -> Result<()> {
        let mut signals = Signals::listen()?;
        let watch = async {
            let mut sample = Ok(self.sample().await?);
            let screen =
                (!self.output.json && args.count.is_none() && Term::stdout().is_term()).then(Screen::enter);
            for shown in 1.. {
                // An outage is what the operator is watching for, so only the first failure ends the command.
                let parts = sample
                    .as_ref()
                    .map_or_else(|error: &weft_client::Error| vec![format!("{error}\n")], parts);
                match (&screen, &sample) {
                    (Some(screen), _) => screen.show(&parts),
                    (None, Ok(sample)) => self.output.one(sample, |_| parts.join("\n") + "\n"),
                    (None, Err(error)) => self
                        .output
                        .one(&serde_json::json!({ "error": error.to_string() }), |_| {
                            parts.concat()
                        }),
                }
                if args.count == Some(shown) || output::is_closed() {
                    break;
                }
                tokio::time::sleep(args.interval).await;
                sample = self.sample().await;
            }
            Ok(())
        };
        tokio::select! {
            _ = signals.next() => Ok(()),
            result = watch => result,
        }
    }
}

fn io_cells(io: Option<IoRates>) -> [String; 5] {
    let millis =
        |commands, micros: u64| or_dash((commands > 0).then(|| format!("{:.2}", micros as f64 / 1000.0)));
    let Some(io) = io else {
        return std::array::from_fn(|_| "-".to_owned());
    };
    [
        io.reads_per_second.to_string(),
        io.writes_per_second.to_string(),
        format!(
            "{}/s",
            format_bytes(io.read_bytes_per_second + io.write_bytes_per_second)
        ),
        millis(io.reads_per_second, io.read_latency_micros),
        millis(io.writes_per_second, io.write_latency_micros),
    ]
}

/// Returns the status, the nodes and the volumes as text.
fn parts(sample: &Sample) -> Vec<String> {
    let header =
        |first: &[&'static str]| [first, &["READS/s", "WRITES/s", "RATE", "READ ms", "WRITE ms"]].concat();
    let node_row = |node: &NodeInfo| {
        let drives = sample
            .drives
            .iter()
            .filter(|drive| drive.node.as_ref() == Some(&node.name));
        let (used, size) = drives.fold((0, 0), |(used, size), drive| {
            (used + drive.allocated_bytes, size + drive.size_bytes)
        });
        let owned = sample
            .volumes
            .iter()
            .filter(|volume| volume.owner.as_ref() == Some(&node.name));
        let fill = or_dash((size > 0).then(|| format!("{:.0} %", 100.0 * used as f64 / size as f64)));
        let cells = [
            node.name.clone(),
            node.state.to_string(),
            fill,
            node.volumes.to_string(),
        ];
        cells
            .into_iter()
            .chain(io_cells(Some(IoRates::total(
                owned.filter_map(|volume| volume.io),
            ))))
            .collect()
    };
    let volume_row = |volume: &VolumeInfo| {
        let cells = [
            volume.name.clone(),
            or_dash(volume.health.map(|health| health.label())),
            or_dash(volume.owner.as_ref()),
        ];
        cells.into_iter().chain(io_cells(volume.io)).collect()
    };
    vec![
        super::status::status_text(&sample.status),
        table(
            &header(&["NODE", "STATE", "FILL", "VOLUMES"]),
            &sample.nodes.iter().map(node_row).collect::<Vec<_>>(),
        ),
        table(
            &header(&["VOLUME", "HEALTH", "OWNER"]),
            &sample.volumes.iter().map(volume_row).collect::<Vec<_>>(),
        ),
    ]
}
