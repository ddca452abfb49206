//! Tests of reading and writing disk images.
#![cfg(test)]

mod containers;
mod damage;
mod detection;
mod diff;
mod inputs;
mod nbd;
mod partitions;
// The public API uses hidden files only on file systems without `O_TMPFILE`.
#[path = "../../src/pending_file.rs"]
mod pending_file;
mod support;
mod writer;
