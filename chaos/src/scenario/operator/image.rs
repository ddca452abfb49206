//! What a volume should hold, and a host that reads and writes it.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use rand::rngs::SmallRng;
use rand::{Rng as _, RngCore as _, SeedableRng as _};
use weft_block::{BlockDevice as _, Durability};
use weft_initiator::{Multipath, MultipathOptions};
use weft_proto::nqn::Nqn;
use weft_proto::units::{BLOCK_BYTES, Lba, LbaRange};

use crate::clients::connect_options;
use crate::scenario::cluster::WAIT_LIMIT;

/// The host's number. The load does not use it.
pub(super) const HOST: u16 = 200;

const BLOCKS: u64 = 4096;
const READ_BLOCKS: u64 = 32;

/// Half of the blocks have one of so many contents, which de-duplication then shares.
const COMMON_SEEDS: u64 = 64;

/// The seed of each block that is not all zeroes.
#[derive(Clone, Debug, Default)]
pub(super) struct Image(pub(super) BTreeMap<u64, u64>);

fn block(seed: u64) -> Vec<u8> {
    let mut bytes = vec![0; BLOCK_BYTES];
    SmallRng::seed_from_u64(seed).fill_bytes(&mut bytes);
    bytes
}

impl Image {
    /// The first block stays empty, so that no image has a signature by chance.
    pub(super) fn draw(random: &mut SmallRng, blocks: usize) -> Self {
        let mut draw_block = |_| {
            let seeds = if random.random() { COMMON_SEEDS } else { u64::MAX };
            (random.random_range(1..BLOCKS), random.random_range(0..seeds))
        };
        Self((0..blocks).map(&mut draw_block).collect())
    }

    pub(super) fn bytes(&self) -> Vec<u8> {
        let mut bytes = vec![0; BLOCKS as usize * BLOCK_BYTES];
        for (lba, seed) in &self.0 {
            bytes[*lba as usize * BLOCK_BYTES..][..BLOCK_BYTES].copy_from_slice(&block(*seed));
        }
        bytes
    }
}

fn on_host<T>(
    paths: &[SocketAddr],
    subnqn: &Nqn,
    work: impl AsyncFnOnce(Multipath) -> anyhow::Result<T>,
) -> anyhow::Result<T> {
    let options = MultipathOptions {
        retry_timeout: WAIT_LIMIT,
        ..MultipathOptions::new(connect_options(HOST, paths[0], subnqn), paths.to_vec(), 1)
    };
    tokio::runtime::LocalRuntime::new()?.block_on(async { work(Multipath::connect(options).await?).await })
}

/// Writes the blocks of `changes`, each after the one before is acknowledged.
pub(super) fn write(paths: &[SocketAddr], subnqn: &Nqn, changes: &Image) -> anyhow::Result<()> {
    on_host(paths, subnqn, async |device| {
        for (lba, seed) in &changes.0 {
            device
                .write(Lba(*lba), &[block(*seed).into()], Durability::Durable)
                .await?;
            tokio::time::sleep(std::time::Duration::from_millis(30)).await;
        }
        Ok(())
    })
}

pub(super) fn read(paths: &[SocketAddr], subnqn: &Nqn) -> anyhow::Result<Vec<u8>> {
    on_host(paths, subnqn, async |device| {
        let mut bytes = Vec::new();
        for start in (0..BLOCKS).step_by(READ_BLOCKS as usize) {
            bytes.extend_from_slice(
                &device
                    .read(LbaRange {
                        start: Lba(start),
                        count: READ_BLOCKS,
                    })
                    .await?,
            );
        }
        Ok(bytes)
    })
}
