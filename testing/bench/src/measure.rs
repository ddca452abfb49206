//! Measurement: interleaved pairs, their statistics, latencies, stripe shapes and round trips.

pub(crate) mod latency;
pub(crate) mod neighbour;
pub(crate) mod pairs;
pub(crate) mod statistics;
pub(crate) mod stripes;
pub(crate) mod trips;
