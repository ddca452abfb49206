//! The connections to drives, replaced and erased drives, on real agents.

mod erasing;
mod fence_retry;
mod no_parity;
mod replacement;
mod slow_link;

use serde_json::Value;
use weft_node::local_cluster::Agents;

/// A drive's entry in `weft drive list`, or null.
fn listed(agents: &Agents, name: &str) -> Value {
    let drives = agents.weft_json(&["drive", "list"]).unwrap_or_default();
    let mut drives = drives
        .as_array()
        .into_iter()
        .flatten()
        .map(|drive| &drive["info"]);
    drives
        .find(|drive| drive["name"] == name)
        .cloned()
        .unwrap_or_default()
}

fn wait_for_state(agents: &Agents, name: &str, state: &str) {
    agents
        .wait_until(&format!("{name} is {state}"), |agents| {
            listed(agents, name)["state"] == state
        })
        .unwrap();
}
