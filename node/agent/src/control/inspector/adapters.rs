//! Probes the management addresses of this node's share of the managed adapters, so that health can name a dead adapter.
//! Also asks this server's own adapter for its guests, so that the agents' scrape job covers them.

use std::collections::BTreeMap;
use std::time::Duration;

use futures_util::{StreamExt as _, stream};
use weft_client::AdapterHandle;
use weft_client::adapter_protocol::Request;
use weft_proto::id::NodeId;
use weft_state::ClusterMap;
use weft_state::fitness::Symptom;

use super::Inspector;
use crate::control::links::connect;

/// The pause between two rounds. An adapter is reported after two rounds, so that its restart raises no warning.
const ROUND_INTERVAL: Duration = Duration::from_secs(5);
/// The timeout of a connection. TCP repeats a lost SYN after one second, and again after three.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(4);
/// The most probes at once.
const PROBES_MAX: usize = 64;

impl Inspector {
    pub(super) async fn watch_own_adapter(self) {
        let adapter = AdapterHandle::local(&self.config.borrow().guests.adapter_socket);
        loop {
            let status = tokio::time::timeout(CONNECT_TIMEOUT, adapter.call(Request::Status)).await;
            let status = status.ok().and_then(Result::ok);
            self.control().guests_without_path = status.map(|status| status.guests_without_path());
            tokio::time::sleep(ROUND_INTERVAL).await;
        }
    }

    pub(super) async fn probe_adapters(self) {
        let mut last = BTreeMap::new();
        loop {
            tokio::time::sleep(ROUND_INTERVAL).await;
            let Some(sample) = self.control().current_sample() else {
                continue;
            };
            let silent = probe(&sample.map, sample.node).await;
            let mut twice = silent.clone();
            twice.retain(|name, _| last.contains_key(name));
            self.control().silent_adapters = twice;
            last = silent;
        }
    }
}

/// Returns the adapters to which the node `own` cannot connect.
async fn probe(map: &ClusterMap, own: NodeId) -> BTreeMap<String, Symptom> {
    let adapters = map
        .probed_adapters()
        .filter(|(.., probers)| probers.contains(&own));
    let addresses =
        Vec::from_iter(adapters.map(|(name, adapter, _)| (name.clone(), adapter.address.clone())));
    let probes = stream::iter(addresses).map(|(name, address)| async move {
        // No name under `.invalid` exists, so no name server needs to be asked (RFC 6761).
        if address.contains(".invalid:") {
            return Some((name, Symptom::NoConnection));
        }
        Some((name, connect(&address, CONNECT_TIMEOUT).await.err()?))
    });
    let found: Vec<_> = probes.buffer_unordered(PROBES_MAX).collect().await;
    found.into_iter().flatten().collect()
}
