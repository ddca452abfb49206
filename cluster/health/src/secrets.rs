//! The checks of the secrets of hosts and external targets.

use std::collections::BTreeSet;

use weft_message::{Message, Step, message};
use weft_state::ClusterMap;
use weft_state::hosts::HostKind;
use weft_state::map::DriveState;
use weft_state::secrets::{Holder, Kind, list};

use super::check::{Code, Severity};
use super::findings::Findings;

pub(crate) fn check(map: &ClusterMap, found: &mut Findings) {
    for (holder, status) in &map.secrets {
        let (noun, name) = holder.noun_and_name();
        // A command names an external target by one of its drives.
        let argument = match holder {
            Holder::Host(host) => host.to_string(),
            Holder::Target { .. } => {
                let drives = map
                    .drives
                    .values()
                    .filter(|drive| drive.state != DriveState::Removed);
                let mut drives =
                    drives.filter(|drive| Holder::of_drive(&drive.home).as_ref() == Some(holder));
                drives
                    .next()
                    .map_or_else(|| "DRIVE".to_owned(), |drive| drive.name.clone())
            }
        };
        let command = match holder {
            Holder::Host(_) => "host",
            Holder::Target { .. } => "drive",
        };
        if !status.lost.is_empty() {
            let files = status.lost.iter().map(|kind| match kind {
                Kind::Host => "dhchap-secret-file",
                Kind::Controller => "dhchap-ctrl-secret-file",
                Kind::TlsPsk => "tls-key-file",
            });
            let import = files.fold(
                Step::new(&format!("{command} secret import"), &argument),
                |step, file| step.with_option(file, Some("FILE")),
            );
            let import = Message::from(import);
            let action = match holder {
                Holder::Host(host) if map.is_managed(holder) => map.how_to_add_secret(host),
                Holder::Host(host) if map.can_readmit(host) && !map.requires_host_secrets => {
                    message!("run `weft host readmit`")
                }
                Holder::Host(_) if map.requires_host_secrets => {
                    message!("store the secrets again with {import}")
                }
                _ => {
                    message!(
                        "store the secrets again with {import}, or drop them with `weft {command} secret remove {argument}`, which leaves no proof"
                    )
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
        if status.exposed_at.is_some() {
            let action = match holder {
                Holder::Host(host)
                    if status.required.kinds == [Kind::Host].into()
                        && !map.is_managed(holder)
                        && map.volumes_of(host).next().is_some() =>
                {
                    map.how_to_secure(host)
                }
                Holder::Host(host) if map.is_managed(holder) => message!(
                    "run `weft {command} secret rotate {argument}`, then {}, then run `weft {command} secret finish {argument}`",
                    map.how_to_add_secret(host)
                ),
                Holder::Host(_) => message!(
                    "run `weft {command} secret rotate {argument}`, give the host the new secrets, then run `weft {command} secret finish {argument}`"
                ),
                Holder::Target { .. } => message!(
                    "run `weft {command} secret import {argument} --rotate --dhchap-secret-file FILE`, give the target the new secrets, then run `weft {command} secret finish {argument}`"
                ),
            };
            found.add(Code::SecretExposed, Severity::Warning, &name, "", &action);
        }
        if !status.rotating.is_empty() {
            let action = message!(
                "give the {noun} the new secrets, then run `weft {command} secret finish {argument}`"
            );
            found.add(Code::SecretRotating, Severity::Note, &name, "", &action);
        }
    }
    if let Some(key) = map
        .cluster_key
        .as_ref()
        .filter(|_| map.cluster_key == map.exposed_cluster_key)
    {
        let action = message!("give every node a new first cluster key, then run `weft key rotate`");
        found.add(
            Code::SecretExposed,
            Severity::Warning,
            &format!("cluster key {key}"),
            "",
            action,
        );
    }
    // In an open cluster a secret protects nothing, which `cluster_open` reports.
    if !map.security.is_open() {
        check_hosts(map, found);
    }
}

fn check_hosts(map: &ClusterMap, found: &mut Findings) {
    let readmitted = map
        .hosts
        .iter()
        .filter(|(host, record)| record.is_readmitted && !map.has_secrets(host));
    for (host, _) in readmitted {
        found.add(
            Code::HostReadmitted,
            Severity::Warning,
            &host.to_string(),
            "",
            map.how_to_secure(host),
        );
    }
    let mut listed = BTreeSet::new();
    for (host, volume) in map
        .hosts_without_secret()
        .filter(|(host, _)| map.requires_host_secrets || map.lacks_proof(host))
        .filter(|(host, _)| listed.insert(*host))
    {
        let mut action = map.how_to_add_secret(host);
        let (code, mut severity) = match map.host_kind(host) {
            HostKind::Adapter(_) => (Code::AdapterWithoutSecret, Severity::Warning),
            _ if map.issues_proofs() => {
                action = map.how_to_secure(host);
                let is_declined = map.hosts.get(host).is_some_and(|record| record.is_declined);
                (
                    Code::HostWithoutSecret,
                    if is_declined {
                        Severity::Note
                    } else {
                        Severity::Warning
                    },
                )
            }
            _ => {
                action += &message!(
                    ", and give the host that secret before the host next reconnects; the host needs a kernel with NVMe authentication"
                );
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
