//! Claims that are shares: what the controller tells a node, and what the node does with that.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use tonic::Status;
use weft_client::{Client, VolumeRecord};
use weft_host::mounts;
use weft_proto::nqn::Nqn;
use weft_share::{Claim, Claims};

use crate::request::{Result, Usage, failed, invalid, status};
use crate::{names, proof};

/// The keys of a share's publish context. It has no subsystem, so a node of an earlier release refuses it.
const UUID: &str = "share";
const PORT: &str = "sharePort";
const NODE_ADDRESS: &str = "nodeAddress";
const AGENTS: &str = "agents";

/// The pause after a failure to follow the shares.
const RETRY: Duration = Duration::from_secs(5);

/// Checks that `volume` can be used as `usage` asks.
pub(crate) fn check_usage(volume: &VolumeRecord, usage: &Usage) -> Result<()> {
    let name = &volume.name;
    if volume.is_share && usage.filesystem.is_none() {
        return Err(invalid(format!(
            "{name} is a shared file system; use volumeMode Filesystem"
        )));
    }
    if !volume.is_share && usage.needs_share() {
        return Err(invalid(format!(
            "two nodes would corrupt the file system of {name}; use ReadWriteOnce, or copy its files into a new ReadWriteMany claim"
        )));
    }
    Ok(())
}

/// Lets the node with the ID `node` mount the share `id`, and returns the publish context.
pub(crate) async fn publish(
    client: &Client,
    id: &str,
    node: &Nqn,
    usage: &Usage,
) -> Result<BTreeMap<String, String>> {
    let address = proof::address_of(node).ok_or_else(|| {
        Status::failed_precondition(format!(
            "node {} has stated no IPv4 address, which a ReadWriteMany file system needs; upgrade its driver, and give it --node-address",
            node.plain()
        ))
    })?;
    let mut published = client
        .publish_share(id, node, address, usage.is_read_only)
        .await
        .map_err(status)?;
    // The same for each call.
    published
        .agents
        .sort_by_cached_key(|agent| names::base(&format!("{id} {agent}")));
    let agents = Vec::from_iter(
        published
            .agents
            .iter()
            .take(weft_host::PATHS_MAX)
            .map(ToString::to_string),
    );
    let context = [
        (UUID, published.uuid),
        (PORT, published.port.to_string()),
        (NODE_ADDRESS, address.to_string()),
        (AGENTS, agents.join(",")),
    ];
    Ok(context.map(|(key, value)| (key.to_owned(), value)).into())
}

/// Returns the share that a publish context describes, or `None` for the context of a volume.
pub(crate) fn claim_of(context: &BTreeMap<String, String>) -> Result<Option<Claim>> {
    let Some(uuid) = context.get(UUID) else {
        return Ok(None);
    };
    let parse = || {
        let agents = context.get(AGENTS)?.split(',').map(|agent| agent.parse().ok());
        Some(Claim {
            uuid: uuid.clone(),
            own_address: context.get(NODE_ADDRESS)?.parse().ok()?,
            port: context.get(PORT)?.parse().ok()?,
            agents: agents.collect::<Option<_>>()?,
            server: None,
        })
    };
    let malformed = || invalid("the publish context is not that of ControllerPublishVolume");
    parse().ok_or_else(malformed).map(Some)
}

/// Shows the share that is mounted at `staging` to a pod.
pub(crate) fn show(id: &str, staging: &Path, target: &Path, usage: &Usage) -> Result<()> {
    // Otherwise the pod would write to the node's own disk.
    if !mounts::is_mount_point(staging).map_err(failed)? {
        return Err(Status::failed_precondition(format!(
            "volume {id:?} is not staged at {staging:?}"
        )));
    }
    if mounts::is_mount_point(target).map_err(failed)? {
        return Ok(());
    }
    mounts::bind(staging, target, usage.is_read_only).map_err(failed)
}

/// Follows the staged shares from server to server, also those that an earlier process has staged.
pub(crate) async fn keep_following(claims: Arc<Claims>) -> Infallible {
    let mut logged = String::new();
    let mut round = 0_usize;
    loop {
        round = round.wrapping_add(1);
        let claims = Arc::clone(&claims);
        let followed = tokio::task::spawn_blocking(move || claims.follow(round)).await;
        let pause = followed
            .map_err(anyhow::Error::from)
            .flatten()
            .unwrap_or_else(|error| {
                let error = format!("{error:#}");
                if error != logged {
                    tracing::warn!("this node cannot use ReadWriteMany file systems: {error}");
                    logged = error;
                }
                RETRY
            });
        tokio::time::sleep(pause).await;
    }
}
