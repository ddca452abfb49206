//! What a compressed volume stores for the files of the Rust toolchain, beside what the codec makes of the same blocks.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use tokio::runtime::LocalRuntime;
use weft_block::memory::MemoryDrive;
use weft_block::{BlockDevice as _, Durability};
use weft_buffer::Bytes;
use weft_proto::compression::Compression;
use weft_proto::units::{BLOCK_BYTES, Lba};
use weft_volume::settings::Settings;

use super::engine::{DEVICE_BYTES, GEOMETRY, VOLUME_BYTES};
use crate::Node;
use crate::fixture::world::World;
use crate::runner::Output;

/// The unit of the sample, and the size of a write.
const PIECE_BYTES: usize = 1 << 20;

fn toolchain() -> Option<PathBuf> {
    let printed = Command::new("rustc").args(["--print", "sysroot"]).output().ok()?;
    let path = String::from_utf8(printed.stdout).ok()?;
    printed.status.success().then(|| path.trim_end().into())
}

/// Adds the regular files below `directory`, each with its length.
fn list_files(directory: &Path, files: &mut Vec<(PathBuf, u64)>) -> std::io::Result<()> {
    for entry in fs::read_dir(directory)? {
        let entry = entry?;
        let found = entry.metadata()?;
        if found.is_dir() {
            list_files(&entry.path(), files)?;
        } else if found.is_file() {
            files.push((entry.path(), found.len()));
        }
    }
    Ok(())
}

/// Lays the files out as a file system would, each from the start of a block, and returns evenly spaced pieces that
/// fit the volume.
fn sample(directory: &Path) -> std::io::Result<Vec<Bytes>> {
    let mut files = Vec::new();
    list_files(directory, &mut files)?;
    files.sort();
    let total: u64 = files
        .iter()
        .map(|(_, length)| length.next_multiple_of(BLOCK_BYTES as u64))
        .sum();
    let every = total.div_ceil(VOLUME_BYTES).max(1);
    let (mut pieces, mut pending, mut passed) = (Vec::new(), Vec::new(), 0);
    for (path, _) in files {
        pending.extend(fs::read(path)?);
        pending.resize(pending.len().next_multiple_of(BLOCK_BYTES), 0);
        for piece in pending.chunks_exact(PIECE_BYTES) {
            pieces.extend((passed % every == 0).then(|| Bytes::copy_from_slice(piece)));
            passed += 1;
        }
        pending.drain(..pending.len() / PIECE_BYTES * PIECE_BYTES);
    }
    Ok(pieces)
}

/// Returns the bytes of the codec's output, at most a block for each block. Blocks of zeroes take none.
fn codec_bytes(compression: Compression, pieces: &[Bytes]) -> std::io::Result<u64> {
    let (mut zstd, mut sum) = (zstd::bulk::Compressor::new(1)?, 0);
    let blocks = pieces.iter().flat_map(|piece| piece.chunks(BLOCK_BYTES));
    for block in blocks.filter(|block| block.iter().any(|byte| *byte != 0)) {
        let length = match compression {
            Compression::Off => block.len(),
            Compression::Lz4 => lz4_flex::block::compress(block).len(),
            Compression::Zstd => zstd.compress(block)?.len(),
        };
        sum += length.min(BLOCK_BYTES) as u64;
    }
    Ok(sum)
}

/// Writes the sample with each codec, and notes the ratios.
pub(super) fn run(node: &Node, output: &mut Output) -> anyhow::Result<()> {
    let Some(directory) = toolchain() else {
        output.note("stored bytes were not measured: `rustc` is not installed".to_owned());
        return Ok(());
    };
    let pieces = sample(&directory)?;
    for compression in [Compression::Lz4, Compression::Zstd] {
        let devices = (0..GEOMETRY.n()).map(|_| MemoryDrive::preallocated(DEVICE_BYTES));
        let world = World::new((node.env)(), GEOMETRY, devices.collect());
        let stats = LocalRuntime::new()?.block_on(async {
            let settings = Settings {
                compression,
                ..Settings::default()
            };
            let engine = world.open(settings, VOLUME_BYTES).await?;
            for (lba, piece) in (0..).step_by(PIECE_BYTES / BLOCK_BYTES).zip(&pieces) {
                engine
                    .write(Lba(lba), std::slice::from_ref(piece), Durability::Durable)
                    .await?;
            }
            engine.checkpoint().await?;
            let stats = engine.stats();
            engine.abort();
            anyhow::Ok(stats)
        })?;
        let codec = codec_bytes(compression, &pieces)? as f64;
        output.note(format!(
            "{compression} makes {:.1} MiB of {} MiB of the Rust toolchain; the volume stores {:.3} times that with its \
             map (goal: 1.1), and its data shards take {:.3} times that with their padding",
            codec / PIECE_BYTES as f64,
            pieces.len(),
            stats.stored_bytes as f64 / codec,
            stats.drive_user_bytes as f64 / codec,
        ));
    }
    Ok(())
}
