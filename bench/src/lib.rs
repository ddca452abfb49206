//! The benchmarks behind `weft bench`.
