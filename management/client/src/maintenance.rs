//! Planned downtime of nodes: whether they can be stopped now, and holding rebuilds back while they are down.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures_util::future::join_all;
use schemars::JsonSchema;
use serde::Serialize;
use weft_health::ClusterHealth;
use weft_proto::band::Band;
use weft_proto::grpc::admin::StateParts;
use weft_proto::id::{DriveId, NodeId};
use weft_state::capacity::Forecast;
use weft_state::healing::HealCommand;
use weft_state::map::{DomainLevel, Drive, DriveHome, Phase, Pool, Volume};
use weft_state::model::Need;
use weft_state::redundancy::MissingDrives;
use weft_state::shares::Share;
use weft_state::{ClusterMap, Command};

use crate::agent_state::AgentState;
use crate::node::node_named;
use crate::{Client, Error, Result, format_bytes, format_count, format_duration, quorum, view};

/// The longest maintenance. It has an end, so that a forgotten one does not hold rebuilds back for ever.
pub const MAINTENANCE_MAX: Duration = Duration::from_secs(7 * 24 * 60 * 60);

/// A node whose maintenance was started or stopped.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, JsonSchema)]
pub struct Maintenance {
    /// Its name.
    pub node: String,
    /// The end of its maintenance, in seconds since 1970; `None` if it is not in maintenance.
    pub maintenance_until: Option<u64>,
    /// Whether the operation changed anything.
    pub changed: bool,
}

/// Whether some nodes can be stopped together now.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, JsonSchema)]
pub struct StopVerdict {
    /// Whether every volume stays readable and writable, no key is lost, and the Raft group keeps its majority.
    pub ok: bool,
    /// Names of the nodes.
    pub nodes: Vec<String>,
    /// Why not; empty if `ok`.
    pub reasons: Vec<String>,
    /// Consequences that do not affect the verdict.
    pub warnings: Vec<String>,
    /// When the caller's reservation expires, in seconds since 1970, if it holds one.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub reserved_until: Option<u64>,
}

impl StopVerdict {
    pub(crate) fn undecided(nodes: &[String]) -> Self {
        Self {
            ok: false,
            nodes: nodes.to_vec(),
            reasons: Vec::new(),
            warnings: Vec::new(),
            reserved_until: None,
        }
    }
}

impl Client {
    /// Starts or extends a node's maintenance: for `duration` from now, its absence starts no rebuild.
    ///
    /// # Errors
    /// `Invalid` unless the duration is between a second and [`MAINTENANCE_MAX`]. Without `force`, `Refused` if the node is up and
    /// [may not stop](Self::ok_to_stop).
    pub async fn start_maintenance(
        &self,
        name: &str,
        duration: Duration,
        force: bool,
    ) -> Result<Maintenance> {
        if !(Duration::from_secs(1)..=MAINTENANCE_MAX).contains(&duration) {
            return Err(Error::invalid(format!(
                "a maintenance of {} is invalid: use 1s to {}",
                format_duration(duration),
                format_duration(MAINTENANCE_MAX)
            )));
        }
        let map = self.map_without_volumes().await?;
        let node = node_named(&map, name)?;
        if !force && view::node_is_up(node) {
            // A node in maintenance may stop at any time.
            let others = map.nodes.values().filter(|other| {
                other.id != node.id && other.maintenance_until.is_some() && view::node_is_up(other)
            });
            let mut names = Vec::from_iter(others.map(|other| other.name.clone()));
            let beside = if names.is_empty() {
                String::new()
            } else {
                format!(", beside the maintenance of {}", names.join(", "))
            };
            names.push(name.to_owned());
            let verdict = self.ok_to_stop(&names).await?;
            if !verdict.ok {
                let reasons = verdict.reasons.join("; ");
                return Err(
                    Error::refused(format!("node {name} may not stop now{beside}: {reasons}")).with_hint(
                        weft_message::message!("remove the cause, or accept the outage with --force"),
                    ),
                );
            }
        }
        self.set_maintenance(name, Some(duration)).await
    }

    /// Ends a node's maintenance.
    pub async fn stop_maintenance(&self, name: &str) -> Result<Maintenance> {
        self.set_maintenance(name, None).await
    }

    async fn set_maintenance(&self, name: &str, duration: Option<Duration>) -> Result<Maintenance> {
        let node = node_named(&self.map_without_volumes().await?, name)?.id;
        let now = self.cluster_time().await?;
        let until = duration.map(|duration| now + duration.as_secs());
        let command = Command::Heal(HealCommand::SetMaintenance { node, until });
        Ok(Maintenance {
            node: name.to_owned(),
            maintenance_until: until,
            changed: self.propose_all(vec![command]).await?,
        })
    }

    /// Checks whether the named nodes can be stopped together, given what is missing now. If the state is unknown, for
    /// example because there is no leader, they cannot. Nor can they while the stop of other nodes is reserved.
    pub async fn ok_to_stop(&self, names: &[String]) -> Result<StopVerdict> {
        StopVerdict::unless_unknown(names, self.assess_stop(names).await)
    }

    async fn assess_stop(&self, names: &[String]) -> Result<StopVerdict> {
        let mut verdict = StopVerdict::undecided(names);
        let map = self.map().await?;
        let stopped = verdict.nodes.iter().map(|name| Ok(node_named(&map, name)?.id));
        let stopped: BTreeSet<NodeId> = stopped.collect::<Result<_>>()?;
        if map
            .shutdown
            .iter()
            .any(|shutdown| shutdown.awaited_nodes(&map).next().is_some())
        {
            verdict.ok = true;
            return Ok(verdict);
        }
        verdict
            .reasons
            .extend(self.reserved_against(&map, &stopped).await?);
        // The map lags a failure by seconds, so every agent is asked.
        let up = map.nodes.values().filter(|node| view::node_is_up(node));
        let parts = StateParts {
            health: false,
            ..crate::WHOLE_STATE
        };
        let probes = up.map(|node| async {
            let state = self.inspect_parts(&node.control_address, parts.clone(), map.volumes.len());
            (node.id, state.await)
        });
        let mut agents = BTreeMap::new();
        for (node, state) in join_all(probes).await {
            match state {
                Ok(state) => agents.extend([(node, state)]),
                Err(error) if error.kind() == crate::ErrorKind::Unreachable => {}
                // An agent whose reply cannot be read is not absent.
                Err(error) => return Err(error),
            }
        }
        for (node, agent) in agents.iter().filter(|(node, _)| stopped.contains(node)) {
            let node = view::node_name(&map, *node);
            let guests = agent.guests().into_keys();
            verdict.warnings.extend(guests.map(|volume| {
                format!("a virtual machine on {node} uses volume {volume} through vfio-user, and would lose that drive")
            }));
        }
        let outage = Outage::new(&map, &stopped, agents);
        let status = self.voter_status().await?;
        verdict
            .reasons
            .extend(quorum::shortfall(&map, &status, &outage.absent));
        let health = self.assessment().await?;
        verdict.warnings.extend(
            map.pools
                .values()
                .filter_map(|pool| outage.shortage(pool, &health)),
        );
        verdict.reasons.extend(outage.stranded_shares(&stopped, &health));
        let key_holders = self.key_holders(&map).await;
        for (id, holders) in &key_holders {
            let lacking = stopped
                .iter()
                .filter(|node| !holders.contains(node) && !outage.is_down(**node));
            verdict
                .warnings
                .extend(lacking.filter(|node| !map.is_witness(**node)).map(|node| {
                    let node = view::node_name(&map, *node);
                    format!(
                        "node {node} does not find key {id} in its key source, and would start without it"
                    )
                }));
        }
        for volume in map.existing_volumes() {
            let bands = self.explain(self.metadata.bands(volume.id).await).await?;
            let is_locked = health
                .volumes
                .get(&volume.id)
                .is_some_and(|status| status.is_locked);
            let harm = bands.and_then(|bands| {
                outage
                    .harm(volume, &bands)
                    .or_else(|| outage.doubt(volume, &bands))
            });
            verdict
                .reasons
                .extend(harm.or_else(|| outage.unmet_need(volume, is_locked, &key_holders)));
        }
        verdict.ok = verdict.reasons.is_empty();
        Ok(verdict)
    }
}

/// The cluster as it would be after stopping some nodes.
pub(crate) struct Outage<'a> {
    map: &'a ClusterMap,
    /// The agents that replied.
    agents: BTreeMap<NodeId, AgentState>,
    /// The nodes to stop, and those that are down, starting, stopping or silent.
    absent: BTreeSet<NodeId>,
    /// The drives that an engine of the other nodes excludes, as after a restart of their server, and those that refuse writes.
    failing: BTreeSet<DriveId>,
}

impl<'a> Outage<'a> {
    pub(crate) fn new(
        map: &'a ClusterMap,
        stopped: &BTreeSet<NodeId>,
        agents: BTreeMap<NodeId, AgentState>,
    ) -> Self {
        let serves = |agent: &AgentState| agent.incarnation().is_some() && !agent.is_stopping();
        let nodes = map.nodes.keys().copied();
        let absent = nodes.filter(|node| stopped.contains(node) || !agents.get(node).is_some_and(serves));
        let absent: BTreeSet<NodeId> = absent.collect();
        let staying = agents.iter().filter(|(node, _)| !absent.contains(node));
        let failing = staying.flat_map(|(_, agent)| agent.failing_drives());
        Self {
            map,
            failing: failing
                .chain(agents.values().flat_map(AgentState::refusing_drives))
                .collect(),
            absent,
            agents,
        }
    }

    /// Names the shares that a `stopped` node serves, and that no remaining node could take.
    fn stranded_shares(&self, stopped: &BTreeSet<NodeId>, health: &ClusterHealth) -> Vec<String> {
        let is_stranded = |(volume, share): &(&Volume, &Share)| {
            let can_take = |(node, offer): (&NodeId, _)| {
                !self.absent.contains(node) && self.map.share_obstacle(share, *node, Some(offer)).is_none()
            };
            health
                .shares
                .statuses
                .get(&volume.id)
                .is_some_and(|status| status.is_serving)
                && share.server.is_some_and(|server| stopped.contains(&server))
                && (self.map.is_too_full_to_mount(volume) || !health.shares.offers.iter().any(can_take))
        };
        let stranded = self.map.shares().filter(is_stranded);
        stranded
            .map(|(volume, _)| {
                let is_full = self.map.is_too_full_to_mount(volume);
                let reason = if is_full { ", because its pool is full" } else { "" };
                format!("share {} would have no server{reason}", volume.name)
            })
            .collect()
    }

    /// Warns if the data of `pool` would not fit the drives that are left.
    fn shortage(&self, pool: &Pool, health: &ClusterHealth) -> Option<String> {
        let stored = |volume: &Volume| {
            health
                .volumes
                .get(&volume.id)
                .and_then(|status| status.stored_bytes)
                .unwrap_or(0)
        };
        let forecast = Forecast::new(self.map, pool, stored);
        let is_absent =
            |drive: &&Drive| matches!(drive.home, DriveHome::Node(node) if self.absent.contains(&node));
        let fitting = forecast.without(
            &view::drives(self.map)
                .filter(is_absent)
                .map(|drive| drive.id)
                .collect(),
        )?;
        (fitting < forecast.stored_bytes()).then(|| {
            format!(
                "pool {} stores {}, and the drives that are left hold {}: in a long outage even overwrites can fail \
                 with Capacity Exceeded",
                pool.name,
                format_bytes(forecast.stored_bytes()),
                format_bytes(fitting)
            )
        })
    }

    /// Explains why `volume` would not be readable and writable, if that is so.
    pub(crate) fn harm(&self, volume: &Volume, bands: &[Band]) -> Option<String> {
        let (map, name) = (self.map, &volume.name);
        let owner = match volume.phase {
            Phase::Deleting { .. } => return None,
            Phase::Serving { owner } => Some(owner.node),
            Phase::Unowned | Phase::Recovering { .. } => None,
        };
        let report = owner.and_then(|owner| self.agents.get(&owner)?.volume(volume.id));
        let Some(owner) = owner.filter(|_| report.is_some_and(|report| report.leased == Some(true))) else {
            return Some(format!("volume {name} does not serve I/O now"));
        };
        if !map
            .nodes
            .values()
            .any(|node| volume.is_presented_by(node) && !self.absent.contains(&node.id))
        {
            return Some(format!("no node would present volume {name}"));
        }
        let missing = MissingDrives {
            missing: self.missing_drives(owner),
            gone: BTreeSet::new(),
        };
        if let Some(band) = bands.iter().find(|band| missing.count(band) > band.geometry.m) {
            let columns = band
                .columns
                .iter()
                .filter(|chunk| missing.missing.contains(&chunk.drive));
            let drives = columns.filter_map(|chunk| map.drives.get(&chunk.drive));
            let drives: Vec<&str> = drives.map(|drive| drive.name.as_str()).collect();
            return Some(format!(
                "volume {name} would be unreadable: some of its data can spare {} and would be without {}",
                format_count(band.geometry.m, "drive"),
                drives.join(", ")
            ));
        }
        map.present_and_next_tiers(volume)
            .into_iter()
            .filter(|(pool, _)| !map.can_bypass(volume, pool))
            .find_map(|(pool, geometry)| {
                let is_usable = |drive: &&Drive| pool.uses(drive) && !missing.missing.contains(&drive.id);
                let usable = map.spread(pool, view::drives(map).filter(is_usable));
                let terms = map.rule_for(volume, pool).last_terms(geometry);
                let (limit, needed) = (terms.limit, terms.columns_min());
                let left = usable.columns(limit);
                let unit = match limit.shards {
                    1 if limit.level == DomainLevel::Drive => "drives".to_owned(),
                    1 => "failure domains".to_owned(),
                    shards => format!("drives, counting at most {shards} in each {},", limit.level),
                };
                (left < needed).then(|| {
                    format!(
                        "volume {name} would not be writable: it needs {needed} {unit} and would have {left}"
                    )
                })
            })
    }

    fn is_down(&self, node: NodeId) -> bool {
        !self.agents.contains_key(&node)
    }

    /// Explains why the redundancy of `volume` is unknown, if the outage takes some of its shards. After a recovery from the
    /// drives any shard may be missing, until a scrub has read them all.
    fn doubt(&self, volume: &Volume, bands: &[Band]) -> Option<String> {
        let is_taken = |drive: &Drive| {
            self.map.in_service(drive)
                && matches!(drive.home, DriveHome::Node(node) if self.absent.contains(&node))
        };
        let mut chunks = bands.iter().flat_map(|band| &band.columns);
        (volume.scrub.is_unverified && chunks.any(|chunk| self.map.drives.get(&chunk.drive).is_some_and(is_taken)))
            .then(|| {
                format!(
                    "volume {} was recovered, and may lack shards until its scrub has finished; see `weft scrub status`",
                    volume.name
                )
            })
    }

    /// Explains which key or filter of `volume` no remaining node would have. A key that agents have only in memory does not
    /// count, since each restart loses a copy. No stop makes things worse for a volume whose key no agent has at all.
    fn unmet_need(
        &self,
        volume: &Volume,
        is_locked: bool,
        key_holders: &BTreeMap<&str, BTreeSet<NodeId>>,
    ) -> Option<String> {
        let name = &volume.name;
        let nodes = self.map.nodes.values().filter(|node| !node.witness);
        let mut remaining = Vec::from_iter(nodes.filter(|node| !self.absent.contains(&node.id)));
        volume.needs().find_map(|need| match need {
            Need::Key(id) => {
                let holders = key_holders.get(id)?;
                remaining.retain(|node| holders.contains(&node.id));
                (remaining.is_empty() && !(is_locked && holders.is_empty())).then(|| {
                    format!(
                        "volume {name} needs key {id}, which no remaining node finds in its key source, so a restart may \
                         lose the key for good; see `weft key status`"
                    )
                })
            }
            Need::Filter(filter) => {
                let is_runnable = self.map.nodes.values().any(|node| node.has_filter(filter));
                remaining.retain(|node| node.has_filter(filter));
                (remaining.is_empty() && is_runnable).then(|| {
                    format!(
                        "volume {name} needs filter {}, which no remaining node could run for it; see `weft filter list`",
                        filter.title()
                    )
                })
            }
        })
    }

    /// Returns the drives that a volume of `owner` could not use. If its owner stops, any other node may take it over.
    fn missing_drives(&self, owner: NodeId) -> BTreeSet<DriveId> {
        let may_own = |node: &NodeId| {
            !self.absent.contains(node)
                && (*node == owner || self.absent.contains(&owner) && !self.map.is_witness(*node))
        };
        let is_missing = |drive: &&Drive| {
            let mut users = self.agents.iter().filter(|(node, _)| may_own(node));
            !self.map.in_service(drive)
                || self.map.is_outdated(drive)
                || self.failing.contains(&drive.id)
                || matches!(drive.home, DriveHome::Node(node) if self.absent.contains(&node))
                || users.any(|(_, agent)| !agent.drive(drive.id).is_some_and(|drive| drive.reachable))
        };
        self.map
            .drives
            .values()
            .filter(is_missing)
            .map(|drive| drive.id)
            .collect()
    }
}
