//! The adapters that administrators manage over the network (`docs/design/adapter.md`). Level 7.
//!
//! The map only says where they are. Their attachments are in their own data directories.

use weft_message::message;
use weft_proto::id::NodeId;

use crate::map::NodeState;
use crate::{ClusterMap, ClusterState, Refusal, Reply, invalid, names};

pub use crate::map::hosts::ManagedAdapter;

/// Most managed adapters of a cluster.
pub const ADAPTERS_MAX: usize = 4096;

/// Longest address: a DNS name and a port.
const ADDRESS_BYTES_MAX: usize = 260;

impl ClusterMap {
    /// Returns each managed adapter with its name and the nodes that probe its address. Two nodes probe each adapter, so that a
    /// node's own network fault raises no warning about adapters.
    pub fn probed_adapters(&self) -> impl Iterator<Item = (&String, &ManagedAdapter, Vec<NodeId>)> {
        let nodes = self
            .nodes
            .values()
            .filter(|node| node.state == NodeState::Up && !node.witness);
        let nodes = Vec::from_iter(nodes.map(|node| node.id));
        self.adapters
            .iter()
            .enumerate()
            .map(move |(index, (name, adapter))| {
                let probers = (index..index + nodes.len().min(2)).map(|index| nodes[index % nodes.len()]);
                (name, adapter, probers.collect())
            })
    }
}

impl ClusterState {
    pub(crate) fn set_adapter(
        &mut self,
        name: String,
        adapter: Option<ManagedAdapter>,
    ) -> Result<Reply, Refusal> {
        let Some(adapter) = adapter else {
            let was_known = self.map.adapters.remove(&name).is_some();
            return Ok(self.reply_to_change(was_known));
        };
        for name in std::iter::once(&name).chain(&adapter.credential) {
            names::check(self.map.level, "name", name)?;
        }
        if adapter.address.len() > ADDRESS_BYTES_MAX
            || !adapter.address.bytes().all(|byte| byte.is_ascii_graphic())
        {
            return Err(invalid("address", "HOST:PORT"));
        }
        let conflict = match self.map.adapters.get(&name) {
            Some(known) if known.id != adapter.id => message!(
                "another adapter is named {name}, at {}; if that one is gone, run `weft adapter remove {name}` first",
                known.address
            ),
            None if self.map.adapters.len() >= ADAPTERS_MAX => {
                message!("the cluster has {ADAPTERS_MAX} managed adapters, the most it can have; remove one")
            }
            known => {
                let has_changed = known != Some(&adapter);
                self.map.adapters.insert(name, adapter);
                return Ok(self.reply_to_change(has_changed));
            }
        };
        Err(Refusal::Conflict(conflict))
    }
}
