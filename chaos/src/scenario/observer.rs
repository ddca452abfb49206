//! Blocking queries of the metadata service, over connections that stay open.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{SocketAddr, ToSocketAddrs as _};
use std::time::Duration;

use anyhow::{Context as _, ensure};
use tokio::runtime::Runtime;
use weft_client::{Client, view};
use weft_health::ClusterHealth;
use weft_metadata::{MetadataClient, Status};
use weft_proto::id::DriveId;
use weft_proto::units::MIB;
use weft_security::Identity;
use weft_state::ClusterMap;
use weft_state::capacity::PoolCapacity;

/// A connection to one cluster. It learns the addresses of all nodes from each map.
pub(super) struct Observer {
    pub(super) client: Client,
    metadata: MetadataClient,
    runtime: Runtime,
}

impl Observer {
    /// Each query searches for a leader for up to `timeout`.
    pub(super) fn new(addresses: &[String], identity: Identity, timeout: Duration) -> anyhow::Result<Self> {
        let mut runtime = tokio::runtime::Builder::new_multi_thread();
        let runtime = runtime.worker_threads(1).enable_all().build()?;
        let _context = runtime.enter();
        Ok(Self {
            client: Client::new(addresses)?.with_identity(identity.clone()),
            metadata: MetadataClient::new(addresses)
                .with_identity(identity)
                .with_deadline(timeout),
            runtime,
        })
    }

    pub(super) fn block_on<T>(&self, future: impl Future<Output = T>) -> T {
        self.runtime.block_on(future)
    }

    pub(super) fn map(&self) -> anyhow::Result<ClusterMap> {
        self.block_on(self.metadata.map()).context("read the cluster map")
    }

    pub(super) fn status(&self) -> anyhow::Result<Status> {
        self.block_on(self.metadata.status())
            .context("read the drives' usage")
    }

    pub(super) fn health(&self) -> anyhow::Result<ClusterHealth> {
        self.block_on(self.metadata.health())
            .context("read the cluster's health")
    }

    /// Returns the capacity of the first pool.
    pub(super) fn capacity(&self) -> anyhow::Result<PoolCapacity> {
        self.health()?
            .pools
            .into_values()
            .next()
            .context("the cluster has no pool")
    }

    /// Returns the bytes of chunks on each drive, without those in quarantine.
    pub(super) fn chunk_bytes(&self) -> anyhow::Result<BTreeMap<DriveId, u64>> {
        let drives = self.status()?.drives.into_iter();
        let used = drives.map(|(id, usage)| (id, (usage.allocated_mib - usage.quarantined_mib) * MIB));
        Ok(used.collect())
    }

    /// Returns the bytes of the chunks in the bands of all volumes.
    pub(super) fn band_bytes(&self) -> anyhow::Result<u64> {
        let mut bytes = 0;
        for volume in self.map()?.volumes.keys() {
            for band in self.block_on(self.metadata.bands(*volume))?.unwrap_or_default() {
                bytes += band.chunk_size.bytes() * u64::from(band.geometry.n());
            }
        }
        Ok(bytes)
    }

    /// Returns the bytes of chunks on `drives`.
    pub(super) fn chunk_bytes_on(&self, drives: &BTreeSet<DriveId>) -> anyhow::Result<u64> {
        let all = self.chunk_bytes()?;
        Ok(drives.iter().filter_map(|drive| all.get(drive)).sum())
    }

    /// Checks in the band directory, without relying on the cluster's health, that no band has two columns on a node.
    pub(super) fn check_placement(&self) -> anyhow::Result<()> {
        let map = self.map()?;
        for volume in map.volumes.values() {
            for band in self.block_on(self.metadata.bands(volume.id))?.unwrap_or_default() {
                let drives = band
                    .columns
                    .iter()
                    .filter_map(|chunk| map.drives.get(&chunk.drive));
                let homes: BTreeSet<_> = drives.map(|drive| map.home(drive)).collect();
                ensure!(
                    homes.len() == band.columns.len(),
                    "a band of volume {} has two columns on one node: {band:?}",
                    volume.name
                );
            }
        }
        Ok(())
    }
}

/// Returns the NVMe/TCP addresses of the nodes that are up.
pub(super) fn paths(map: &ClusterMap) -> Vec<SocketAddr> {
    let up = map
        .nodes
        .values()
        .filter(|node| view::node_is_up(node) && !node.witness);
    up.filter_map(|node| node.nvme_address.to_socket_addrs().ok()?.next())
        .collect()
}
