//! The demo's snapshot and clone.

use std::time::Instant;

use anyhow::{Context as _, ensure};
use weft_proto::units::Lba;

use super::{Demo, STEP_TIMEOUT, VOLUME, load};

const SNAPSHOT: &str = "golden";
const CLONE: &str = "demo-clone";

impl Demo<'_> {
    /// Reads the input from a clone of the volume, and writes over the clone's first block. Later steps show that the
    /// volume has kept its own.
    pub(super) async fn snapshot_and_clone(&mut self) -> anyhow::Result<()> {
        let client = self.client.clone().with_timeout(STEP_TIMEOUT);
        let started = Instant::now();
        client
            .create_snapshots(&[VOLUME], SNAPSHOT)
            .await
            .context("take a snapshot")?;
        self.report.snapshot_ms = started.elapsed().as_secs_f64() * 1e3;

        let started = Instant::now();
        let spec = client.clone_spec(VOLUME, Some(SNAPSHOT), CLONE).await?;
        client
            .clone_volume(VOLUME, SNAPSHOT, &spec)
            .await
            .context("clone the snapshot")?;
        self.report.clone_ms = started.elapsed().as_secs_f64() * 1e3;

        let host = self.connect_host(CLONE).await?;
        self.report.sha256_clone = self.read_through(&host).await?;
        ensure!(
            self.report.sha256_clone == self.load.sha256_written(),
            "the clone differs from the data written"
        );
        load::round_trip(&host.device(), Lba(0), 0x5a)
            .await
            .map_err(anyhow::Error::msg)?;
        drop(host);
        client
            .delete_volume(CLONE, true)
            .await
            .context("delete the clone")?;
        client
            .delete_snapshot(VOLUME, SNAPSHOT, false)
            .await
            .context("delete the snapshot")?;
        Ok(())
    }
}
