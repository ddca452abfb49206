//! What agents that never restart take from their servers. Every round leaves the same volumes, so that has to level off.

use std::fs;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

use anyhow::{Context as _, ensure};
use weft_node::local_cluster::Agents;

use super::files_below;

/// The history of events is full after some 25 rounds, and the middle third must reach about that far.
pub(super) const ROUNDS_MIN: usize = 36;

/// The peak of the last third of a run may exceed that of the middle third by this factor; a guess. A steady leak from
/// nothing gives 1.5.
const GROWTH_MAX: f64 = 1.2;

const MIB: f64 = (1 << 20) as f64;

/// Returns a figure of an agent, given its directory in `/proc` and its data directory.
type Measure = fn(&Path, &Path) -> anyhow::Result<f64>;

const FIGURES: [(&str, Measure); 5] = [
    ("MiB of memory", |process, _| {
        Ok(status_value(process, "RssAnon:")? / 1024.0)
    }),
    ("threads", |process, _| status_value(process, "Threads:")),
    ("descriptors", |process, _| {
        Ok(fs::read_dir(process.join("fd"))?.count() as f64)
    }),
    ("KiB of Raft's snapshot", |_, data| {
        Ok(bytes_below(&data.join("metadata/snapshots")) / 1024.0)
    }),
    ("MiB in the data directory", |_, data| Ok(bytes_below(data) / MIB)),
];

fn status_value(process: &Path, key: &str) -> anyhow::Result<f64> {
    let status = fs::read_to_string(process.join("status"))?;
    let value = status
        .lines()
        .find_map(|line| line.strip_prefix(key)?.split_whitespace().next());
    Ok(value
        .with_context(|| format!("a process has no {key}"))?
        .parse()?)
}

fn bytes_below(directory: &Path) -> f64 {
    let files = files_below(directory);
    let blocks = files
        .iter()
        .filter_map(|file| Some(file.metadata().ok()?.blocks()));
    (blocks.sum::<u64>() * 512) as f64
}

/// The index of the data directory in [`FIGURES`].
const DATA_DIRECTORY: usize = 4;

#[derive(Default)]
pub(super) struct Footprint {
    /// For each of [`FIGURES`], its largest value among the agents after each round.
    series: [Vec<f64>; FIGURES.len()],
    /// The same during the present round, where that is watched.
    during: [f64; FIGURES.len()],
}

impl Footprint {
    /// Measures the data directories during a round. They rise and fall, so the ends of the rounds could miss their peaks.
    pub(super) fn watch(&mut self, agents: &Agents, nodes: usize) {
        let peak = &mut self.during[DATA_DIRECTORY];
        for agent in &agents.list[..nodes] {
            *peak = peak.max(bytes_below(&agent.config.data_dir) / MIB);
        }
    }

    /// Measures the first `nodes` agents, and returns the result as text.
    pub(super) fn measure(&mut self, agents: &Agents, nodes: usize) -> anyhow::Result<String> {
        let mut texts = Vec::new();
        let during = std::mem::take(&mut self.during);
        for (((name, measure), series), mut largest) in FIGURES.iter().zip(&mut self.series).zip(during) {
            for node in 0..nodes {
                let process = format!("/proc/{}", agents.process_id(node).context("an agent has ended")?);
                largest = largest.max(measure(Path::new(&process), &agents.list[node].config.data_dir)?);
            }
            series.push(largest);
            texts.push(format!("{largest:.0} {name}"));
        }
        Ok(texts.join(", "))
    }

    /// Returns the peaks of each third of the run as text, or an error if a figure still grows.
    pub(super) fn check(&self) -> anyhow::Result<String> {
        let mut texts = Vec::new();
        for ((name, _), series) in FIGURES.iter().zip(&self.series) {
            let [first, middle, last] = peaks(series);
            let text = format!("{first:.0}, {middle:.0} and {last:.0} {name}");
            ensure!(
                last <= middle * GROWTH_MAX,
                "an agent keeps growing: {text} in the thirds of the run"
            );
            texts.push(text);
        }
        Ok(texts.join("; "))
    }
}

fn peaks(series: &[f64]) -> [f64; 3] {
    [0, 1, 2].map(|third| {
        let part = &series[third * series.len() / 3..(third + 1) * series.len() / 3];
        part.iter().copied().fold(0.0, f64::max)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_leak_fails_and_a_log_that_is_purged_does_not() {
        let check = |value: fn(u32) -> u32| {
            let series = Vec::from_iter((0..30).map(|round| f64::from(value(round))));
            let series = FIGURES.map(|_| series.clone());
            Footprint {
                series,
                ..Footprint::default()
            }
            .check()
        };
        assert!(check(|round| 50 + 10 * (round % 7)).is_ok());
        assert!(check(|round| 10 * round.min(14)).is_ok());
        let error = check(|round| 50 + 5 * round).unwrap_err().to_string();
        assert!(error.contains("95, 145 and 195 MiB of memory"), "{error}");
    }
}
