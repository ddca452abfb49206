//! The cluster keys of encrypted volumes: who has which, and their rotation. No key ever reaches a client.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures_util::future::{join_all, try_join_all};
use schemars::JsonSchema;
use serde::Serialize;
use weft_message::message;
use weft_proto::grpc::admin::{ListKeysRequest, NewVolumeKeyRequest};
use weft_proto::id::NodeId;
use weft_state::ClusterMap;
use weft_state::map::Node;
use weft_state::services::{ServiceCommand, WrappedKey};

use crate::{Client, Error, ErrorKind, Result, agent, format_names, view};

/// Longer than an agent waits for its key command.
const LIST_TIMEOUT: Duration = Duration::from_secs(25);

/// The cluster keys, by their IDs.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, JsonSchema)]
pub struct KeyStatus {
    /// The key that wraps the keys of new volumes, once there is one.
    pub current: Option<String>,
    /// The keys that must not be removed, each with the volumes that need it.
    pub needed: BTreeMap<String, Vec<String>>,
    /// No volume needs another key than the current one.
    pub rotation_done: bool,
    /// What each node finds in its source now.
    pub nodes: Vec<NodeKeys>,
}

/// The keys in one node's source.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, JsonSchema)]
pub struct NodeKeys {
    /// Its name.
    pub node: String,
    /// In the order of the source.
    pub keys: Vec<String>,
    /// Why it has none.
    pub error: Option<String>,
}

impl Client {
    /// Has each node load its keys again, and says which are needed.
    pub async fn key_status(&self) -> Result<KeyStatus> {
        let map = self.map().await?;
        let nodes = join_all(map.nodes.values().map(|node| self.node_keys(node))).await;
        Ok(KeyStatus {
            nodes,
            ..needed(&map)
        })
    }

    /// Does [`Client::key_status`] without asking the nodes.
    pub async fn key_rotation(&self) -> Result<KeyStatus> {
        Ok(needed(&self.map().await?))
    }

    /// Returns, for each key that a volume needs, the nodes that find the key in their source and would have it after a
    /// restart. A node that does not reply has none.
    pub(crate) async fn key_holders<'a>(&self, map: &'a ClusterMap) -> BTreeMap<&'a str, BTreeSet<NodeId>> {
        let needed = map.needed_keys();
        let nodes = map
            .nodes
            .values()
            .filter(|node| !needed.is_empty() && view::node_is_up(node));
        let found = join_all(nodes.map(|node| async { (node.id, self.node_keys(node).await.keys) })).await;
        let holders = |id: &str| {
            let holders = found.iter().filter(|(_, keys)| keys.iter().any(|key| key == id));
            holders.map(|(node, _)| *node).collect()
        };
        needed.keys().map(|id| (*id, holders(id))).collect()
    }

    /// Checks that `node` is not the last that could unlock a volume, before it stops serving for good.
    pub(crate) async fn check_not_last_key_holder(&self, map: &ClusterMap, node: NodeId) -> Result<()> {
        let may_own = |other: &NodeId| *other != node && !map.is_witness(*other);
        for (id, holders) in self.key_holders(map).await {
            if holders.contains(&node) && !holders.iter().any(may_own) {
                let volumes = Vec::from_iter(map.needed_keys()[id].iter().map(|volume| volume.name.as_str()));
                return Err(Error::refused(format!(
                    "no other node that is up and owns volumes has key {id} in its key source, and {} cannot be read \
                     without it",
                    format_names(&volumes)
                ))
                .with_hint(message!("copy the key to the other nodes first; `weft key status` says what each finds")));
            }
        }
        Ok(())
    }

    async fn node_keys(&self, node: &Node) -> NodeKeys {
        let address = &node.control_address;
        let list = async {
            agent::reply(
                address,
                self.data(address).await?.list_keys(ListKeysRequest {}).await,
            )
        };
        let (keys, error) = match tokio::time::timeout(LIST_TIMEOUT, list).await {
            Ok(Ok(reply)) => (reply.ids, Some(reply.error).filter(|error| !error.is_empty())),
            Ok(Err(error)) => (Vec::new(), Some(error.message().to_string())),
            Err(_) => (Vec::new(), Some("it does not reply".to_owned())),
        };
        let node = node.name.clone();
        NodeKeys { node, keys, error }
    }

    /// Makes the first key of the nodes' sources the current one. The owners then wrap their volumes' keys with it, and
    /// rewrite no data.
    ///
    /// # Errors
    /// `Refused` unless every node has that key first, and if there is no new key. With `force`, nodes that list no keys are left out.
    pub async fn rotate_key(&self, force: bool) -> Result<KeyStatus> {
        // The advice below is of no use to a caller who may not rotate.
        let rotation = ServiceCommand::SetClusterKey { id: String::new() }.into();
        self.check_right(
            &self.map_without_volumes().await?,
            &rotation,
            "rotate the cluster key",
        )?;
        let nodes = self.key_status().await?.nodes;
        let asked = || nodes.iter().filter(|node| !(force && node.keys.is_empty()));
        if let Some(NodeKeys { node, error, .. }) = asked().find(|node| node.keys.is_empty()) {
            return Err(Error::refused(format!(
                "node {node} has no key, or cannot tell: {}",
                error.as_deref().unwrap_or_default()
            ))
            .with_hint(message!(
                "fix that first, or rotate without that node with --force"
            )));
        }
        let Some(id) = asked().find_map(|node| node.keys.first()) else {
            return Err(Error::refused("no node has a key").with_hint(message!("see `weft key status`")));
        };
        let others: Vec<String> = asked()
            .filter(|node| node.keys.first() != Some(id))
            .map(|node| node.node.clone())
            .collect();
        if !others.is_empty() {
            return Err(Error::refused(format!(
                "key {id} is not the first key of {}",
                format_names(&others)
            ))
            .with_hint("put the new key on the first line of every node's source, above the old one"));
        }
        check_is_new(&self.map().await?, id, &nodes)?;
        self.propose(ServiceCommand::SetClusterKey { id: id.clone() }.into())
            .await?;
        Ok(KeyStatus {
            nodes,
            ..self.key_rotation().await?
        })
    }

    /// Has `node` draw and wrap a key. Returns `None` if its agent has just died.
    async fn draw_key(&self, node: &Node, request: &NewVolumeKeyRequest) -> Result<Option<WrappedKey>> {
        let address = &node.control_address;
        let ask = async {
            agent::reply(
                address,
                self.data(address).await?.new_volume_key(request.clone()).await,
            )
        };
        let reply = tokio::time::timeout(LIST_TIMEOUT, ask).await;
        match reply.unwrap_or_else(|_| Err(Error::refused("its source of keys does not reply"))) {
            Ok(reply) => Ok(Some(WrappedKey {
                cluster_key: reply.cluster_key,
                wrapped: reply.wrapped,
            })),
            Err(error) if error.kind() == ErrorKind::Unreachable => Ok(None),
            Err(error) => Err(cannot_encrypt(node, &error)),
        }
    }

    /// Has an agent draw and wrap the key of a new volume. Every node that is up and could own the volume must have the
    /// cluster key, and keep it from other users.
    pub(crate) async fn new_volume_key(&self, map: &ClusterMap, uuid: [u8; 16]) -> Result<WrappedKey> {
        let mut request = NewVolumeKeyRequest {
            uuid: uuid.into(),
            cluster_key: map.cluster_key.clone().unwrap_or_default(),
        };
        let mut nodes = map
            .nodes
            .values()
            .filter(|node| view::node_is_up(node) && !node.witness);
        let key = loop {
            let node = nodes
                .next()
                .ok_or_else(|| Error::unreachable("no node that owns volumes replies"))?;
            if let Some(key) = self.draw_key(node, &request).await? {
                break key;
            }
        };
        request.cluster_key.clone_from(&key.cluster_key);
        try_join_all(Vec::from_iter(nodes.map(|node| self.draw_key(node, &request)))).await?;
        Ok(key)
    }
}

fn cannot_encrypt(node: &Node, error: &Error) -> Error {
    Error::new(
        error.kind(),
        message!("node {} cannot encrypt a volume: {}", node.name, error.message()),
    )
    .with_hint(message!(
        "every node needs the cluster key, in a private file; `weft key status` says what each finds"
    ))
}

/// Refuses a rotation to the current key, since its success would be the cue to delete that key. Repeating the command is
/// allowed while the rotation runs, and until the sources change.
fn check_is_new(map: &ClusterMap, first: &String, nodes: &[NodeKeys]) -> Result<()> {
    if map.cluster_key.as_ref() != Some(first) {
        return Ok(());
    }
    let needed = map.needed_keys();
    if needed.keys().any(|id| id != first) {
        return Ok(());
    }
    let keys = nodes.iter().flat_map(|node| &node.keys);
    let mut others = keys.filter(|id| *id != first).peekable();
    let is_repeated = others.peek().is_some();
    let hint = match others.find(|id| map.former_cluster_key.as_ref() != Some(*id)) {
        Some(id) => format!(
            "if {id} is a retired key, remove it; if it is the new one, move it to the first line of every node's source"
        ),
        None if is_repeated => return Ok(()),
        None => "put the new key on the first line of every node's source, above this one".to_owned(),
    };
    Err(Error::refused(format!(
        "nothing was rotated: the first key, {first}, is the current one and must stay"
    ))
    .with_hint(hint))
}

fn needed(map: &ClusterMap) -> KeyStatus {
    let needed = map.needed_keys();
    KeyStatus {
        current: map.cluster_key.clone(),
        rotation_done: needed.keys().all(|id| Some(*id) == map.cluster_key.as_deref()),
        needed: needed
            .into_iter()
            .map(|(id, volumes)| {
                (
                    id.to_owned(),
                    volumes.iter().map(|volume| volume.name.clone()).collect(),
                )
            })
            .collect(),
        nodes: Vec::new(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_rotation_that_runs_can_be_repeated_beside_a_retired_key() {
        let mut map = crate::tests::map();
        map.cluster_key = Some("new".to_owned());
        map.former_cluster_key = Some("former".to_owned());
        let nodes = [NodeKeys {
            node: "a".to_owned(),
            keys: ["new", "former", "retired"].map(str::to_owned).into(),
            error: None,
        }];
        let hint = check_is_new(&map, &nodes[0].keys[0], &nodes).unwrap_err();
        weft_message::assert_says!(hint, "if retired is a retired key, remove it");
        let services = serde_json::json!({ "key": { "cluster_key": "former", "wrapped": "" } });
        map.volumes.values_mut().next().unwrap().services = serde_json::from_value(services).unwrap();
        check_is_new(&map, &nodes[0].keys[0], &nodes).unwrap();
    }
}
