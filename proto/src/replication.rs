//! The limits of the calls that carry a replication's data.

/// The most ranges of zeroes in one write to a replica.
pub const ZERO_RANGES_MAX: usize = 4096;
