//! What is needed to find a fault in a cluster, without its secrets.

use std::collections::BTreeMap;
use std::time::Duration;

use futures_util::{StreamExt as _, stream};
use schemars::JsonSchema;
use serde::Serialize;
use serde_json::Value;
use weft_proto::grpc::admin::InspectRequest;
use weft_state::events::EVENTS_MAX;

use crate::{AgentState, Client, DoctorOptions, Error, EventQuery, Result, agent};

/// Time for one agent to send its state and its log.
const AGENT_TIMEOUT: Duration = Duration::from_secs(15);

/// Time for all checks of `weft doctor`.
const DOCTOR_TIMEOUT: Duration = Duration::from_secs(30);

/// Agents that are asked at once.
const CONCURRENCY: usize = 32;

/// The logs of all agents together are cut to this size.
const LOG_BYTES_MAX: usize = 64 << 20;

/// What the text forms of secrets begin with. Weft logs none, but an error may quote one that was given in the wrong place.
const SECRET_PREFIXES: [&str; 4] = ["DHHC-1:", "NVMeTLSkey-1:", "weft_key_", "weft-join-1."];

/// The state of a cluster and of its agents. Its contents may change from one release to the next.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, JsonSchema)]
pub struct SupportBundle {
    /// The results of `status`, `health`, `events`, `versions`, `doctor` and the lists of objects, by name.
    pub cluster: BTreeMap<String, Value>,
    /// By the name of their node, or by their address if they are in no cluster.
    pub agents: BTreeMap<String, AgentDump>,
    /// What could not be collected, and why.
    pub missing: BTreeMap<String, String>,
}

/// One agent in a [`SupportBundle`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, JsonSchema)]
pub struct AgentDump {
    /// Its live state, with its version; `null` if it hangs.
    pub state: Value,
    /// The last lines that it has logged since its start.
    pub log: Vec<String>,
}

impl Client {
    /// Collects a support bundle. It needs no leader, and lists what it could not get.
    ///
    /// # Errors
    /// The caller is no administrator, or no agent replies.
    pub async fn support_bundle(&self) -> Result<SupportBundle> {
        let mut bundle = SupportBundle::default();
        let mut nodes = BTreeMap::new();
        match self.overview().await {
            Ok(status) => {
                bundle.add("status", Ok(status));
                nodes = self.add_cluster(&mut bundle).await;
            }
            Err(no_leader) => {
                bundle.add("health", Ok(&no_leader.health));
                bundle.add::<()>("status", Err(no_leader.error));
            }
        }
        if nodes.is_empty() {
            nodes = self.known_agents().await;
        }
        // The doctor runs beside the dumps and asks only the nodes, so that a silent address costs one timeout at most.
        let doctor = self.at(nodes.values())?;
        let options = DoctorOptions {
            skips_bandwidth: true,
            ..DoctorOptions::default()
        };
        let diagnosis = tokio::time::timeout(DOCTOR_TIMEOUT, doctor.doctor(&options));
        let share = LOG_BYTES_MAX / nodes.len().max(1);
        let asked = nodes
            .into_iter()
            .map(|(name, address)| async move { (name, self.dump(&address, share).await) });
        let dumps = stream::iter(Vec::from_iter(asked)).buffer_unordered(CONCURRENCY);
        let (dumps, diagnosis) = tokio::join!(dumps.collect::<BTreeMap<_, _>>(), diagnosis);
        let mut errors = Vec::new();
        for (name, dump) in dumps {
            match dump {
                Ok(dump) if dump.log.is_empty() => {
                    let reason = "its release keeps none; use `journalctl -u weft` on its server";
                    bundle.missing.insert(format!("log of {name}"), reason.to_owned());
                    bundle.agents.insert(name, dump);
                }
                Ok(dump) => drop(bundle.agents.insert(name, dump)),
                Err(error) => {
                    bundle
                        .missing
                        .insert(format!("agent {name}"), redacted(&error.to_string()));
                    errors.push(error);
                }
            }
        }
        if let Some(error) = errors
            .into_iter()
            .max_by_key(Error::is_denial)
            .filter(|_| bundle.agents.is_empty())
        {
            return Err(error);
        }
        let too_slow = |_| Error::unreachable("it did not end in time; run `weft doctor --json`");
        bundle.add("doctor", diagnosis.map_err(too_slow).flatten());
        Ok(bundle)
    }

    /// Adds what the leader knows, and returns the nodes' control addresses by name.
    async fn add_cluster(&self, bundle: &mut SupportBundle) -> BTreeMap<String, String> {
        let client = self.clone().with_timeout(AGENT_TIMEOUT.min(self.timeout));
        bundle.add("health", Ok(client.health().await));
        bundle.add(
            "events",
            client
                .events(&EventQuery::latest(EVENTS_MAX))
                .await
                .map(|page| page.events),
        );
        bundle.add("versions", client.upgrade_status().await);
        bundle.add("settings", client.settings().await);
        bundle.add("rebuild", client.rebuild_status().await);
        bundle.add("backup-schedules", client.backup_schedules(None).await);
        // Only `info`: the entries of the map have wrapped keys.
        let drives = client.drives().await;
        bundle.add(
            "drives",
            drives.map(|all| Vec::from_iter(all.into_iter().map(|drive| drive.info))),
        );
        let pools = client.pools().await;
        bundle.add(
            "pools",
            pools.map(|all| Vec::from_iter(all.into_iter().map(|pool| pool.info))),
        );
        let volumes = client.volumes().await;
        bundle.add(
            "volumes",
            volumes.map(|all| Vec::from_iter(all.into_iter().map(|volume| volume.info))),
        );
        let nodes = client
            .nodes()
            .await
            .map(|all| Vec::from_iter(all.into_iter().map(|node| node.info)));
        let addresses = nodes
            .iter()
            .flatten()
            .map(|node| (node.name.clone(), node.control_address.clone()));
        let addresses = addresses.collect();
        bundle.add("nodes", nodes);
        addresses
    }

    /// Returns the members that the given agents know of, and those of the given agents that know of none.
    async fn known_agents(&self) -> BTreeMap<String, String> {
        let asked = self.seeds.iter().map(|address| self.inspect(address));
        let states = futures_util::future::join_all(asked).await;
        let mut known = BTreeMap::from_iter(states.iter().flatten().flat_map(AgentState::nodes));
        for (address, state) in self.seeds.iter().zip(&states) {
            let is_member = state.as_ref().is_ok_and(|state| !state.nodes().is_empty());
            if !is_member && !known.values().any(|member| member == address) {
                known.insert(address.clone(), address.clone());
            }
        }
        known
    }

    async fn dump(&self, address: &str, log_bytes: usize) -> Result<AgentDump> {
        let request = async {
            let mut admin = agent::connect(address, self.identity())
                .await?
                .max_decoding_message_size(LOG_BYTES_MAX + agent::STATE_BYTES_MAX);
            agent::reply(
                address,
                admin
                    .inspect(InspectRequest {
                        log: true,
                        ..Default::default()
                    })
                    .await,
            )
        };
        let timed_out = |_| {
            Error::unreachable(format!(
                "{address} did not reply within {} s",
                AGENT_TIMEOUT.as_secs()
            ))
        };
        let reply = tokio::time::timeout(AGENT_TIMEOUT, request)
            .await
            .map_err(timed_out)??;
        let mut bytes = 0;
        let newest = reply.log.iter().rev().take_while(|line| {
            bytes += line.len();
            bytes <= log_bytes
        });
        let mut log = Vec::from_iter(newest.map(|line| redacted(line)));
        log.reverse();
        let mut state = serde_json::from_str(&reply.json).unwrap_or_default();
        redact(&mut state);
        Ok(AgentDump { state, log })
    }
}

impl SupportBundle {
    fn add<T: Serialize>(&mut self, name: &str, result: Result<T>) {
        let value = result.map_err(|error| error.to_string());
        match value.and_then(|value| serde_json::to_value(value).map_err(|error| error.to_string())) {
            Ok(mut value) => {
                redact(&mut value);
                self.cluster.insert(name.to_owned(), value);
            }
            Err(problem) => drop(self.missing.insert(name.to_owned(), redacted(&problem))),
        }
    }
}

fn redact(value: &mut Value) {
    match value {
        Value::String(text) => *text = redacted(text),
        Value::Array(items) => items.iter_mut().for_each(redact),
        Value::Object(fields) => fields.values_mut().for_each(redact),
        _ => {}
    }
}

/// Removes what looks like a secret, and the user, password and query of URLs.
fn redacted(text: &str) -> String {
    let ends_word = |c: char| c.is_whitespace() || "\"'`".contains(c);
    let words = text.split_inclusive(ends_word).map(|part| {
        let word = part.trim_end_matches(ends_word);
        let end = &part[word.len()..];
        if let Some(start) = SECRET_PREFIXES
            .iter()
            .filter_map(|prefix| word.find(prefix))
            .min()
        {
            return format!("{}[removed]{end}", &word[..start]);
        }
        let Some((scheme, rest)) = word.split_once("://") else {
            return part.to_owned();
        };
        let location = rest.split_once('?').map_or(rest, |(location, _)| location);
        let location = location
            .rsplit_once('@')
            .map_or(location, |(_, location)| location);
        format!("{scheme}://{location}{end}")
    });
    words.collect()
}

#[cfg(test)]
mod tests {
    use super::redacted;

    #[test]
    fn secrets_are_removed_and_the_rest_stays() {
        for (text, expected) in [
            ("volume  db@s is `fine`\n", "volume  db@s is `fine`\n"),
            ("`DHHC-1:00:ab/c=:` is no NQN", "`[removed]` is no NQN"),
            (
                "token=weft_key_a-b key=\"NVMeTLSkey-1:01:x:\"",
                "token=[removed] key=\"[removed]\"",
            ),
            (
                "GET https://me:p/w@s3.example/b?X-Amz-Signature=1 failed",
                "GET https://s3.example/b failed",
            ),
        ] {
            assert_eq!(redacted(text), expected);
        }
    }
}
