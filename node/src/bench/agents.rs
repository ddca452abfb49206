//! A cluster of whole agents, as `weft demo` starts them: six processes with one drive file each, and 4+2 volumes that
//! belong to the first one.

use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context as _, ensure};
use futures_util::future::join_all;
use weft_metadata::client::MetadataClient;
use weft_proto::units::MIB;
use weft_state::map::Phase;
use weft_state::{ClusterMap, Command as Proposal};

use super::host::hostnqn;
use crate::config::{EngineConfig, FabricConfig};
use crate::local_cluster::{Agents, Options};

pub(super) const NODES: usize = 6;

/// Of a drive file, which is sparse: room for a few bands of each volume.
const DRIVE_BYTES: u64 = 4096 * MIB;
const VOLUME_BYTES: u64 = 1024 * MIB;

/// What is left to settle after the last volume was opened: first checkpoints, connections.
pub(super) const SETTLE: Duration = Duration::from_millis(1500);

/// How long a step of the set-up may take. Generous: a slow machine is not a failure.
pub(super) const PATIENCE: Duration = Duration::from_secs(120);

/// Starts the agents of `program` in `folder`, and forms their cluster. `before` is called with the index of each, and
/// the agent inherits the processors that this thread has then.
pub(super) fn start(
    program: &Path,
    folder: &Path,
    before: impl Fn(usize) -> anyhow::Result<()>,
) -> anyhow::Result<Agents> {
    let options = Options {
        program: program.to_owned(),
        keep: false,
        drives: 1,
        drive_bytes: DRIVE_BYTES,
        engine: EngineConfig::default(),
        fabric: FabricConfig::default(),
        first_address: None,
        namespaces: Vec::new(),
    };
    let mut agents = Agents::new(folder, options)?;
    for index in 0..NODES {
        before(index)?;
        agents.add()?;
    }
    agents.form(3)?;
    Ok(agents)
}

/// Creates volumes for the host of the benchmark: all at once, as many clients would.
pub(super) async fn create_volumes(
    client: &MetadataClient,
    agents: &Agents,
    count: usize,
) -> anyhow::Result<ClusterMap> {
    let map = client.map().await.context("read the cluster map")?;
    let owner = map
        .node_named(&agents.list[0].config.name)
        .context("the first node is a member")?
        .id;
    let proposals = (0..count)
        .map(|index| {
            let name = format!("v{index}");
            let hosts = [hostnqn()];
            let mut proposal =
                crate::cli::new_volume(&map, &name, "default", VOLUME_BYTES, None, 4096, hosts)?;
            if let Proposal::CreateVolume(volume) = &mut proposal {
                volume.preferred = Some(owner);
            }
            Ok(proposal)
        })
        .collect::<anyhow::Result<Vec<_>>>()?;
    for answer in join_all(proposals.into_iter().map(|proposal| client.propose(proposal))).await {
        answer.context("create a volume")?;
    }
    Ok(map)
}

/// The first map after `map` in which `count` volumes are served.
pub(super) async fn wait_until_served(
    client: &MetadataClient,
    mut map: ClusterMap,
    count: usize,
) -> anyhow::Result<ClusterMap> {
    let deadline = Instant::now() + PATIENCE;
    loop {
        // A map may be older than what was just proposed.
        if let Ok(newer) = client.map().await {
            map = newer;
        }
        let serving = map
            .volumes
            .values()
            .filter(|volume| matches!(volume.phase, Phase::Serving { .. }))
            .count();
        if serving == count {
            return Ok(map);
        }
        ensure!(
            Instant::now() < deadline,
            "{serving} of {count} volumes served after two minutes"
        );
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}
