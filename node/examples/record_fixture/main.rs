//! Records what a `weft` binary stores, as the archives in `testing/fixtures/`. It drives the binary from outside, so it works
//! with any release. `testing/fixtures/README.md` says when and how to run it.

mod access;
mod cluster;
#[path = "../../tests/agents/fixtures/contents.rs"]
mod contents;
mod raft;
mod replication;
mod shares;
mod transfers;

use std::fs::{self, File};
use std::path::{Path, PathBuf};

use clap::Parser;
use flate2::Compression;
use flate2::write::GzEncoder;

#[derive(Parser)]
struct Args {
    /// The binary whose stored data is recorded.
    weft: PathBuf,
    /// The level of the clusters that it creates. The archives go into `testing/fixtures/level-LEVEL`.
    level: u8,
}

fn main() -> anyhow::Result<()> {
    let Args { weft, level } = Args::parse();
    let output = Path::new(env!("CARGO_MANIFEST_DIR")).join(format!("../testing/fixtures/level-{level}"));
    anyhow::ensure!(
        !output.exists(),
        "{} exists, and a released fixture never changes",
        output.display()
    );
    let (cluster, raft) = (tempfile::tempdir()?, tempfile::tempdir()?);
    // Outside the range from which other local clusters choose.
    let subnet = [127, 63, level];
    let runtime = tokio::runtime::LocalRuntime::new()?;
    runtime.block_on(cluster::record(&weft, cluster.path(), subnet))?;
    let metadata = runtime.block_on(raft::record(&weft, raft.path(), subnet))?;
    fs::create_dir_all(&output)?;
    archive(cluster.path(), &output.join("cluster.tar.gz"))?;
    archive(&metadata, &output.join("raft.tar.gz"))
}

fn archive(directory: &Path, path: &Path) -> anyhow::Result<()> {
    let mut archive = tar::Builder::new(GzEncoder::new(File::create(path)?, Compression::best()));
    archive.mode(tar::HeaderMode::Deterministic);
    archive.append_dir_all(".", directory)?;
    archive.into_inner()?.finish()?;
    println!("{}: {} bytes", path.display(), fs::metadata(path)?.len());
    Ok(())
}
