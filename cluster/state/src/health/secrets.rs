//! The checks of the secrets of hosts and external targets.

use std::collections::BTreeSet;

use super::check::{Code, Findings, Severity};
use crate::ClusterMap;
use crate::hosts::HostKind;
use crate::secrets::{Holder, list};

pub(super) fn check(map: &ClusterMap, found: &mut Findings) {
    for (holder, status) in &map.secrets {
        let (_, name) = holder.noun_and_name();
        let command = match holder {
            Holder::Host(_) => "weft host secret",
            Holder::Target { .. } => "weft drive secret",
        };
        if !status.lost.is_empty() {
            let action = match holder {
                Holder::Host(host) if map.is_managed(holder) => map.how_to_add_secret(host),
                Holder::Host(_) if map.requires_host_secrets => {
                    format!("store them again with `{command} import`")
                }
                _ => {
                    format!("store them again with `{command} import`, or drop them with `{command} remove`")
                }
            };
            found.add(
                Code::SecretLost,
                Severity::Error,
                &name,
                &list(&status.lost),
                &action,
            );
        }
        if !status.rotating.is_empty() {
            let action = format!("give it the new secrets, then run `{command} finish`");
            found.add(Code::SecretRotating, Severity::Note, &name, "", &action);
        }
    }
    // In an open cluster a secret protects nothing, which `cluster_open` reports.
    if !map.security.is_open() {
        check_hosts(map, found);
    }
}

fn check_hosts(map: &ClusterMap, found: &mut Findings) {
    let mut listed = BTreeSet::new();
    for (host, volume) in map
        .hosts_without_secret()
        .filter(|(host, _)| listed.insert(*host))
    {
        let mut action = map.how_to_add_secret(host);
        let (code, mut severity) = match map.host_kind(host) {
            HostKind::Adapter(_) => (Code::AdapterWithoutSecret, Severity::Warning),
            _ => {
                action += ", and give the host that secret before it next reconnects";
                (Code::HostWithoutSecret, Severity::Note)
            }
        };
        // The agents refuse it.
        if map.requires_host_secrets {
            severity = Severity::Error;
        }
        let detail = format!("volume {}", volume.name);
        found.add(code, severity, &host.to_string(), &detail, &action);
    }
}
