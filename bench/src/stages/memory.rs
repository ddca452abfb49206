//! `weft bench memory`: what a page map takes of memory when a volume was written in single blocks all over, beside
//! 0.05 % of the volume, and whether the cache setting bounds it.
//!
//! The map alone, in a process of its own for each cache setting, so that what the process takes is the map's. It is
//! filled as an engine fills it: a checkpoint for each log budget, with its merges. Then it is asked for blocks all
//! over until the cache is full. Its blocks lie in a file in memory that is not part of the process. They are lent out
//! of receive buffers, since that is where the map's blocks come from when drives are remote.
//!
//! A map of a whole TiB takes too long to make: what it would take is what the largest one took, and what was added by
//! its last quarter for each further byte. The engine's own lists of bands are not in it.

use std::process::{Child, Command, Stdio};

use anyhow::{Context as _, ensure};
use weft_proto::units::{BLOCK_BYTES, MIB};

use crate::Node;
use crate::fixture::page_map::Filled;
use crate::report::{Goal, Heading, Row};
use crate::runner::{Output, Plan};

/// Of the smaller cache. The larger one is an agent's.
const SMALL_CACHE_MIB: usize = 16;

/// Blocks of a map that a TiB is reckoned from, at least: its last quarter adds more than a process moves by itself.
const RECKONED_FROM: u64 = 1 << 23;

/// Blocks of the volume with `--quick`. Three quarters of it have more records than the larger cache has room for.
const BLOCKS: u64 = 1 << 21;

const TIB: f64 = (1u64 << 40) as f64;

/// Of the capacity.
const SHARE_MAX: f64 = 0.0005;

/// Drive bytes of a random 4 KiB write at depth, about: of a log budget, the rest are other bytes.
const DRIVE_BYTES_A_BLOCK: u64 = 6500;

/// Measures the memory of maps.
///
/// # Errors
/// A process cannot be started, or does not do its work.
pub(crate) fn run(node: &Node, plan: &Plan, output: &mut Output) -> anyhow::Result<()> {
    let blocks = BLOCKS * plan.scale;
    let checkpoint_blocks = u64::from(node.log_budget_mib) * MIB / DRIVE_BYTES_A_BLOCK;
    // At once: they only compete for time, which does not matter here.
    let children = [SMALL_CACHE_MIB, node.cache_mib as usize]
        .map(|cache_mib| start(blocks, cache_mib, checkpoint_blocks));
    let mut grown = Vec::new();
    for (child, cache_mib) in children
        .into_iter()
        .zip([SMALL_CACHE_MIB, node.cache_mib as usize])
    {
        let filled = finish(child?)?;
        let [most, whole] = &filled[..] else {
            anyhow::bail!("a map of {} samples", filled.len());
        };
        output.note(format!(
            "memory, cache {cache_mib} MiB: {:.0} GiB mapped, {:.1} MiB in the process ({:.1} when three quarters were); by the map's \
             own account {:.1} MiB of cache and {} records that no run has; {} runs of {:.0} MiB on drives",
            gib(whole.blocks),
            mib(whole.resident_bytes),
            mib(most.resident_bytes),
            mib(whole.cache_bytes),
            whole.records_in_memory,
            whole.runs,
            mib(whole.map_bytes),
        ));
        grown.push((most.clone(), whole.clone()));
    }
    let [(_, small), (most, whole)] = &grown[..] else {
        anyhow::bail!("two maps");
    };
    let heading = |workload: String, unit, floor_is, goal| Heading {
        stage: "memory",
        workload,
        unit,
        floor_is,
        goal: Some(goal),
        processes: 1,
        drive_kind: "memory",
    };
    if blocks >= RECKONED_FROM {
        let mapped = (whole.blocks * BLOCK_BYTES as u64) as f64;
        let per_byte = whole.resident_bytes.saturating_sub(most.resident_bytes) as f64 / (mapped / 4.0);
        let of_a_tib = whole.resident_bytes as f64 + per_byte * (TIB - mapped).max(0.0);
        output.row(Row::counted(
            heading(
                format!("1 TiB mapped at random 4 KiB, cache {} MiB", node.cache_mib),
                "MiB",
                "nothing",
                Goal::ValueAtMost(SHARE_MAX * TIB / MIB as f64),
            ),
            of_a_tib / MIB as f64,
            0.0,
        ));
    } else {
        output.note(format!(
            "memory: a TiB is not reckoned from {:.0} GiB, whose last quarter adds less than a process moves by itself; without \
             --quick it is",
            gib(blocks)
        ));
    }
    let setting = (node.cache_mib as usize - SMALL_CACHE_MIB) as f64;
    output.row(Row::counted(
        heading(
            format!(
                "each MiB of cache from {SMALL_CACHE_MIB} to {} MiB",
                node.cache_mib
            ),
            "MiB",
            "the setting",
            Goal::RatioAtMost(1.25),
        ),
        (mib(whole.resident_bytes) - mib(small.resident_bytes)) / setting,
        1.0,
    ));
    Ok(())
}

fn mib(bytes: u64) -> f64 {
    bytes as f64 / MIB as f64
}

fn gib(blocks: u64) -> f64 {
    blocks as f64 / (1 << 18) as f64
}

fn start(blocks: u64, cache_mib: usize, checkpoint_blocks: u64) -> anyhow::Result<Child> {
    Command::new(std::env::current_exe()?)
        .arg("bench-map")
        .args([
            blocks.to_string(),
            cache_mib.to_string(),
            checkpoint_blocks.to_string(),
        ])
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .spawn()
        .context("cannot start a process with a map")
}

fn finish(child: Child) -> anyhow::Result<Vec<Filled>> {
    let output = child.wait_with_output()?;
    ensure!(
        output.status.success(),
        "a process with a map ended with {}",
        output.status
    );
    Ok(serde_json::from_slice(&output.stdout)?)
}
