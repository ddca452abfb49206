//! Derives the events about secrets from two maps, which hold none of them.

use std::collections::BTreeSet;

use super::Draft;
use crate::ClusterMap;
use crate::map::hosts::{Kinds, SecretStatus};
use crate::map::network::Network;
use crate::secrets::list;

pub(super) fn between(before: &ClusterMap, after: &ClusterMap) -> Vec<Draft> {
    let holders: BTreeSet<_> = before.secrets.keys().chain(after.secrets.keys()).collect();
    let mut drafts = Vec::new();
    for (host, new) in &after.hosts {
        let old = before.hosts.get(host);
        let mut add =
            |kind, predicate: &str| drafts.push(Draft::new(kind, "host", &host.to_string(), predicate));
        if !new.from.is_empty() && old.is_none_or(|old| old.from != new.from) {
            add("host_bound", &format!("is bound to {}", Network::list(&new.from)));
        }
        if new.is_declined && old.is_none_or(|old| !old.is_declined) {
            add("host_unauthenticated", "may connect without a proof");
        }
    }
    for holder in holders {
        let (old, new) = (before.secrets.get(holder), after.secrets.get(holder));
        // A node's removal has its own event.
        if old.map(|status| status.version) != new.map(|status| status.version) {
            let ((noun, name), (kind, predicate)) = (holder.noun_and_name(), describe(old, new));
            drafts.push(Draft::new(kind, noun, &name, &predicate));
        }
    }
    drafts
}

fn describe(old: Option<&SecretStatus>, new: Option<&SecretStatus>) -> (&'static str, String) {
    let gained = |from, to, kinds: fn(&SecretStatus) -> Kinds| {
        let of = |status: Option<&SecretStatus>| status.map(kinds).unwrap_or_default();
        Some(list(&(&of(to) - &of(from)))).filter(|kinds| !kinds.is_empty())
    };
    let group = |status: Option<&SecretStatus>| status.map(|status| status.required.dh_group);
    if let Some(kinds) = gained(new, old, |status| status.required.kinds.clone()) {
        ("secret_removed", format!("no longer has: {kinds}"))
    } else if let Some(kinds) = gained(old, new, |status| status.lost.clone()) {
        (
            "secret_lost",
            format!("cannot connect until these are set again: {kinds}"),
        )
    } else if let Some(kinds) = gained(old, new, |status| &status.required.kinds - &status.lost) {
        ("secret_set", format!("was given: {kinds}"))
    } else if let Some(kinds) = gained(old, new, |status| status.rotating.clone()) {
        ("secret_rotation_started", format!("began to rotate: {kinds}"))
    } else if let Some(kinds) = gained(new, old, |status| status.rotating.clone()) {
        ("secret_rotation_ended", format!("ended the rotation of: {kinds}"))
    } else if group(old) != group(new) {
        ("secret_set", "was given another DH group".into())
    } else {
        ("secret_set", "had secrets replaced".into())
    }
}
