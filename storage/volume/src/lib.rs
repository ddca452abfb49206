//! The log-structured, erasure-coded volume engine.
//!
//! [`engine`] is the life of one volume: writes, reads, checkpoints, recovery, compaction. [`map`] knows where each block
//! lies, and [`mod@format`] what stands on drives. [`seams`] is what they need from outside, and `testing` (behind
//! the feature of that name) a simulated world that provides it. [`memory_directory`] stands in for the metadata
//! service in benchmarks.
//!
//! Architecture invariant: the engine knows blocks, bands and epochs. It knows no NVMe, no socket and no
//! clock; see [`seams`].

// The fuzzer reads what is on drives. The engine it does not run, and would wait for it longest.
#![cfg_attr(fuzzing, allow(dead_code, unused_imports, reason = "used by the engine"))]

mod band;
#[cfg(not(fuzzing))]
pub mod dedup;
#[cfg(not(fuzzing))]
pub mod engine;
pub mod entry;
pub mod error;
pub mod format;
pub mod gate;
pub mod map;
pub mod memory_directory;
pub mod metrics;
pub mod qos;
pub mod read_cache;
pub mod scheduler;
pub mod seams;
pub mod settings;
mod stripes;
pub mod sub_block;
pub mod survey;
mod sync;
#[cfg(all(feature = "testing", not(fuzzing)))]
pub mod testing;
pub mod usage;
