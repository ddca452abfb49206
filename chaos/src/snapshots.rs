//! An operator who takes, clones, checks and deletes snapshots while the faults last.
//!
//! What a snapshot holds enters the history as reads that lasted as long as the command that took it. Its clone, and the
//! snapshot itself some seconds later, must hold the same. A command that fails ends its round.

use std::time::Duration;

use rand::rngs::SmallRng;
use rand::{Rng as _, SeedableRng as _};
use weft_client::{ByteRange, CHUNK_BYTES, Client};
use weft_security::Identity;

use crate::clients::{VOLUME_BYTES, Volume, Watch};
use crate::history::{Action, BLOCK_BYTES, Block, Outcome, Record, observe};

/// The operator's number in the history.
const CLIENT: u16 = 999;

const CLONE: &str = "chaos-clone";

/// Time for which a snapshot is kept, and the pause between two rounds.
const PAUSE: Duration = Duration::from_secs(2);

/// What the operator has found.
#[derive(Debug, Default)]
pub struct Findings {
    /// The reads of the snapshots.
    pub history: Vec<Record>,
    /// Rounds in which a snapshot and its clone were compared.
    pub checked: u64,
    /// What differed.
    pub failures: Vec<String>,
}

/// Works until `watch` stops the clients.
pub fn run(
    addresses: Vec<String>,
    identity: Identity,
    volumes: &[Volume],
    seed: u64,
    watch: &Watch,
) -> anyhow::Result<Findings> {
    let (mut random, mut findings) = (SmallRng::seed_from_u64(seed), Findings::default());
    tokio::runtime::LocalRuntime::new()?.block_on(async {
        let client = &Client::new(addresses)?.with_identity(identity);
        for round in (0_u64..).take_while(|_| !watch.stopped()) {
            let volume = &volumes[random.random_range(0..volumes.len())];
            // The hosts' commands meet at the start of a volume.
            let offsets = [
                0,
                random.random_range(1..VOLUME_BYTES / CHUNK_BYTES) * CHUNK_BYTES,
            ];
            let name = format!("s{round}");
            if let Err(error) = findings.check(client, volume, &name, offsets, watch).await {
                eprintln!(
                    "{:9.3} s  gave up snapshot {name}: {error}",
                    watch.began.elapsed().as_secs_f64()
                );
            }
            // The next round deletes what is left.
            let _ = delete_all(client).await;
            tokio::time::sleep(PAUSE).await;
        }
        Ok(findings)
    })
}

async fn read(client: &Client, name: &str, offsets: [u64; 2]) -> weft_client::Result<Vec<Vec<u8>>> {
    let (contents, mut chunks) = (client.contents(name).await?, Vec::new());
    for offset in offsets {
        let length = CHUNK_BYTES;
        chunks.push(contents.read(ByteRange { offset, length }).await?);
    }
    Ok(chunks)
}

async fn delete_all(client: &Client) -> weft_client::Result<()> {
    if client.map().await?.volume_named(CLONE).is_some() {
        client.delete_volume(CLONE, true).await?;
    }
    for snapshot in client.snapshots(None).await? {
        client
            .delete_snapshot(&snapshot.volume, &snapshot.name, true)
            .await?;
    }
    Ok(())
}

impl Findings {
    async fn check(
        &mut self,
        client: &Client,
        volume: &Volume,
        name: &str,
        offsets: [u64; 2],
        watch: &Watch,
    ) -> weft_client::Result<()> {
        let invoked_ns = watch.now_ns();
        client.create_snapshots(&[&volume.name], name).await?;
        let (completed_ns, snapshot) = (watch.now_ns(), format!("{}@{name}", volume.name));
        let first = read(client, &snapshot, offsets).await?;
        for (offset, chunk) in offsets.iter().zip(&first) {
            for (lba, bytes) in ((offset / BLOCK_BYTES as u64) as u32..).zip(chunk.chunks(BLOCK_BYTES)) {
                let block = Block {
                    volume: volume.index,
                    lba,
                };
                self.history.push(Record {
                    block,
                    client: CLIENT,
                    action: Action::Read,
                    outcome: Outcome::Ok,
                    value: observe(block, bytes),
                    invoked_ns,
                    completed_ns,
                });
            }
        }
        let spec = client.clone_spec(&volume.name, Some(name), CLONE).await?;
        client.clone_volume(&volume.name, name, &spec).await?;
        tokio::time::sleep(PAUSE).await;
        for source in [CLONE, &snapshot] {
            if read(client, source, offsets).await? != first {
                self.failures
                    .push(format!("{source} differs from what {snapshot} held at first"));
            }
        }
        self.checked += 1;
        Ok(())
    }
}
