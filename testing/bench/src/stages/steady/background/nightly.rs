//! The nightly scan of a volume of which a fifth is overwritten at random each day.

use std::time::Instant;

use weft_proto::units::MIB;

use super::super::figures::{DEEP_WRITES, LARGE_READS};
use super::Reading;
use crate::fixture::aged::Aged;
use crate::measure::statistics::estimate;
use crate::report::Goal;

/// Returns the rate of the third night's scan, divided by that of the fresh volume.
pub(super) fn measure(cluster: &mut Aged) -> anyhow::Result<Reading> {
    // The pool must hold the data, the days' writes and a rewrite of everything without getting low on space.
    let bytes = cluster.sizes.used * 3 / 4 / MIB * MIB;
    cluster.fill(bytes)?;
    let fresh = (0..3).map(|_| scan(cluster, bytes));
    let fresh = estimate(&fresh.collect::<anyhow::Result<Vec<_>>>()?).median;
    for _ in 0..2 {
        cluster.part_of_pass(DEEP_WRITES, bytes, 5)?;
        scan(cluster, bytes)?;
    }
    cluster.wait_for_defragmentation()?;
    cluster.part_of_pass(DEEP_WRITES, bytes, 5)?;
    cluster.wait_for_defragmentation()?;
    Ok(Reading {
        name: "nightly scan ÷ fresh".to_owned(),
        unit: "×",
        goal: Goal::ValueAtLeast(0.8),
        value: scan(cluster, bytes)? / fresh,
    })
}

/// Reads `bytes` once in order, and returns the rate.
fn scan(cluster: &mut Aged, bytes: u64) -> anyhow::Result<f64> {
    let started = Instant::now();
    cluster.pass(LARGE_READS, bytes)?;
    Ok(bytes as f64 / started.elapsed().as_secs_f64())
}
