//! Derives events from the difference between two trust lists.

use super::Draft;
use crate::ClusterMap;
use crate::map::security::Phase;
use crate::state::trust::TrustList;

pub(super) fn between(before: &TrustList, after: &TrustList, map: &ClusterMap, unix_now: u64) -> Vec<Draft> {
    let mut drafts = Vec::new();
    let cluster = map.cluster.as_ref().map_or("", |cluster| &cluster.name);
    let mut add = |kind, noun, subject: &str, predicate: &str| {
        drafts.push(Draft::new(kind, noun, subject, predicate));
    };
    if before.phase != after.phase && after.phase == Phase::Required {
        add("security_enabled", "cluster", cluster, "requires certificates");
    } else if before.phase == Phase::Open {
        add("security_enabling", "cluster", cluster, "is being made secure");
    }
    if let (Some(old), Some(new)) = (before.authority(), after.authority()) {
        if old.number != new.number {
            let predicate = format!("has the new certificate authority {}", new.number);
            add("authority_rotated", "cluster", cluster, &predicate);
        }
        if before.programs_authority != after.programs_authority {
            let predicate = format!(
                "takes all programs to have authority {}",
                after.programs_authority
            );
            add("settings_changed", "cluster", cluster, &predicate);
        }
        if before.node_lifetime_seconds != after.node_lifetime_seconds {
            let predicate = format!("gives nodes certificates for {} s", after.node_lifetime_seconds);
            add("settings_changed", "cluster", cluster, &predicate);
        }
    }
    for (name, old) in &before.credentials {
        let new = after.credentials.get(name);
        match new.filter(|new| new.holder.key == old.holder.key) {
            None => add("credential_revoked", "credential", name, "was revoked"),
            Some(new) if old.replicable() != new.replicable() => {
                add(
                    "credential_changed",
                    "credential",
                    name,
                    "may now replicate other volumes",
                );
            }
            Some(new) if old.holder.certificate.is_some() && old != new => {
                add("credential_renewed", "credential", name, "was renewed");
            }
            Some(_) => {}
        }
    }
    for (name, new) in &after.credentials {
        let old = before.credentials.get(name);
        if old.is_none_or(|old| old.holder.key != new.holder.key) {
            let predicate = format!("was created with the role {}", new.role_label());
            add("credential_created", "credential", name, &predicate);
        }
    }
    for (id, old) in &before.tokens {
        if !after.tokens.contains_key(id) && old.used_by.is_none() && unix_now < old.expires_at {
            add("token_revoked", "join token", id, "was revoked");
        }
    }
    for (id, new) in &after.tokens {
        match (
            before.tokens.get(id),
            new.used_by.and_then(|node| map.nodes.get(&node)),
        ) {
            (None, _) => add("token_created", "join token", id, "was created"),
            (Some(old), Some(node)) if old.used_by.is_none() => {
                add(
                    "token_used",
                    "join token",
                    id,
                    &format!("was used by node {}", node.name),
                );
            }
            _ => {}
        }
    }
    for (node, old) in &before.nodes {
        if after.nodes.get(node).is_none_or(|new| new.key != old.key) {
            let name = map
                .nodes
                .get(node)
                .map_or_else(|| node.to_string(), |node| node.name.clone());
            add(
                "certificate_revoked",
                "node",
                &name,
                "can no longer use its former key",
            );
        }
    }
    drafts
}
