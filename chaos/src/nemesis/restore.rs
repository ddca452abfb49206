//! A drive that is restored from an image of itself.

use std::path::Path;
use std::process::Command;

use anyhow::{Context as _, ensure};
use weft_node::local_cluster::Agents;

/// Takes an image of the drive of `node`, while its agent runs.
pub(super) fn back_up(agents: &Agents, node: usize) -> anyhow::Result<()> {
    let drive = &agents.list[node].config.drives[0].path;
    copy(drive, &drive.with_extension("backup"))
}

/// Kills the agent of `node`, and puts the image in its drive's place.
pub(super) fn restore(agents: &mut Agents, node: usize) -> anyhow::Result<()> {
    agents.kill(node)?;
    let drive = &agents.list[node].config.drives[0].path;
    // The lock is free when the agent's last write has ended.
    let locked = std::fs::File::open(drive)?;
    locked.lock()?;
    copy(&drive.with_extension("backup"), drive)
}

/// Waits until the cluster has noticed the restored drive, and has repaired it.
pub(super) fn await_repair(agents: &Agents) -> anyhow::Result<()> {
    agents.wait_until("the restored drive is noticed and repaired", |agents| {
        let events = agents.weft_ok(&["events", "--json", "--limit", "8000"]);
        events.is_ok_and(|events| events.contains("drive_outdated") && events.contains("drive_verified"))
    })
}

fn copy(from: &Path, to: &Path) -> anyhow::Result<()> {
    let copied = Command::new("cp")
        .arg("--sparse=always")
        .args([from, to])
        .status();
    let status = copied.context("run cp")?;
    ensure!(
        status.success(),
        "copy {} to {}: {status}",
        from.display(),
        to.display()
    );
    Ok(())
}
