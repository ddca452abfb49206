//! The events of shares.

use crate::ClusterMap;
use crate::map::share::Share;

/// Returns the kind and the predicate of each event that leads from `old` to `new`.
pub(super) fn changes(
    map: &ClusterMap,
    old: Option<&Share>,
    new: Option<&Share>,
) -> Vec<(&'static str, String)> {
    let mut events = Vec::new();
    let Some((old, new)) = old.zip(new) else {
        return events;
    };
    if let Some(address) = new.address.filter(|_| old.address != new.address) {
        events.push(("share_changed", format!("has the address {address}")));
    }
    if old.is_stopped != new.is_stopped {
        let state = if new.is_stopped { "stopped" } else { "started" };
        events.push(("share_changed", format!("was {state}")));
    }
    for (network, client) in &new.clients {
        if old.clients.get(network) != Some(client) {
            let access = if client.is_read_only { "read" } else { "write" };
            let root = if client.trusts_root { ", also as root" } else { "" };
            events.push((
                "client_allowed",
                format!("now allows {network} to {access}{root}"),
            ));
        }
    }
    for network in old
        .clients
        .keys()
        .filter(|network| !new.clients.contains_key(network))
    {
        events.push(("client_denied", format!("no longer allows {network}")));
    }
    if let Some(server) = new.server.filter(|_| old.generation != new.generation) {
        let name = map
            .nodes
            .get(&server)
            .map_or(server.to_string(), |node| node.name.clone());
        let how = match old.server {
            None => "is served by",
            Some(_) if old.successor == new.server => "was moved to",
            Some(_) => "has failed over to",
        };
        events.push(("share_moved", format!("{how} {name}")));
    }
    events
}
