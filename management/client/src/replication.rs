//! Replication between two clusters, as an operator sets it up and fails it over.

mod failover;
mod info;
mod link;
mod selection;

use std::collections::BTreeSet;
use std::time::Duration;

use weft_message::message;
use weft_proto::id::VolumeId;
use weft_state::labels::Selector;
use weft_state::map::Volume;
use weft_state::model::Operation;
use weft_state::scope::Listing;
use weft_state::services::replication::{Group, NewReplica, PlanChange, ReplicationCommand, Site};
use weft_state::settings::Derivation;
use weft_state::{ClusterMap, Feature, Scope};

pub use failover::{Drill, EndedReplication, ForcedPromotion};
pub use info::{RecoveryPoint, ReplicationInfo, ReplicationState};
pub use link::PEER_MAY_BE_UP;

use crate::{Client, Error, Original, Result, VolumeOptions, VolumeSpec, validate};

/// A new group of replicas.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ReplicationSpec {
    /// The group's name. Default: the name of the first replica.
    pub name: Option<String>,
    /// The peer's volumes, each as `VOLUME`, or as `VOLUME=NAME` for a replica with another name.
    pub volumes: Vec<String>,
    /// In place of `volumes`: the labels of the peer's volumes, which the group then follows. It needs a `name`.
    pub selector: Option<Selector>,
    /// The name of the peer in the agents' configuration.
    pub peer: String,
    /// The interval of the cycles.
    pub every: Duration,
    /// The limit on the group's data on the link, or 0 for none.
    pub max_bytes_per_second: u64,
    /// The replicas' pool, erasure code and compression. The other settings come from the sources.
    pub options: VolumeOptions,
}

impl ReplicationSpec {
    /// Returns a group of replicas without a limit on bandwidth.
    #[must_use]
    pub fn new(volumes: Vec<String>, peer: impl Into<String>, every: Duration) -> Self {
        Self {
            name: None,
            volumes,
            selector: None,
            peer: peer.into(),
            every,
            max_bytes_per_second: 0,
            options: VolumeOptions::default(),
        }
    }

    /// Returns the name of each source, and the name of its replica.
    fn names(&self) -> Result<Vec<(&str, &str)>> {
        let names = self.volumes.iter();
        let names = Vec::from_iter(names.map(|text| text.split_once('=').unwrap_or((text, text))));
        for (index, (source, replica)) in names.iter().enumerate() {
            validate::name("volume name", source)?;
            validate::name("volume name", replica)?;
            if names[..index]
                .iter()
                .any(|earlier| earlier.0 == *source || earlier.1 == *replica)
            {
                return Err(Error::invalid(format!(
                    "`{}` repeats a volume",
                    self.volumes[index]
                )));
            }
        }
        Ok(names)
    }

    /// Whether `replica`, from an interrupted attempt, is what this attempt would create for `source`.
    fn would_create(&self, map: &ClusterMap, source: &Volume, replica: &Volume) -> Result<bool> {
        let wanted = replica_of(&self.options, source, &replica.name, map)?.resolve(map)?;
        let pool = &map.pools[&wanted.pool];
        Ok(replica.lineage() == source.lineage()
            && wanted.pool == replica.pool
            && wanted.geometry.unwrap_or(map.geometry_for_new_volumes(pool)) == replica.geometry
            && wanted
                .compression
                .is_none_or(|wanted| Some(wanted) == VolumeOptions::of(map, replica).compression))
    }
}

/// Returns the replica `name` of `source`, with the pool, erasure code and compression that are `given`.
fn replica_of(given: &VolumeOptions, source: &Volume, name: &str, map: &ClusterMap) -> Result<VolumeSpec> {
    let mut options = VolumeOptions::of(&ClusterMap::default(), source).inherited(Derivation::Restore);
    let mut chosen = VolumeOptions::default();
    chosen.pool.clone_from(&given.pool);
    chosen.geometry = given.geometry;
    chosen.no_redundancy = given.no_redundancy;
    chosen.compression = given.compression;
    let original = Original {
        name: &format!("the peer's volume {}", source.name),
        pool: None,
        geometry: source.next_placement().geometry,
    };
    options.overlay(&original.place_copy(map, &chosen)?);
    Ok(VolumeSpec::with_options(name, options))
}

/// The settings of a group to change.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ReplicationChange {
    /// The name of the other site in the agents' configuration.
    pub peer: Option<String>,
    /// The interval of the cycles.
    pub every: Option<Duration>,
    /// The limit on the group's data on the link, or 0 for none.
    pub max_bytes_per_second: Option<u64>,
    /// Whether the cycles are stopped.
    pub paused: Option<bool>,
}

fn group_named<'a>(map: &'a ClusterMap, name: &str) -> Result<Group<'a>> {
    map.replication_group(name).ok_or_else(|| {
        let groups = map.replication_groups();
        let error = Error::missing("replication", name);
        let has_volume = |group: &&Group<'_>| group.members.iter().any(|member| member.name == name);
        match groups.iter().find(has_volume) {
            Some(group) => error.with_hint(format!("volume {name} is in replication {}", group.name())),
            None => error.with_hint(message!("see `weft replication status`")),
        }
    })
}

/// Chooses the other site's volumes that belong to the members of `group`.
#[must_use]
pub fn counterparts(group: &Group<'_>) -> Scope {
    Scope {
        uuids: group.members.iter().map(|member| member.lineage()).collect(),
        ..Scope::default()
    }
}

fn source_named<'a>(site: &'a Site, name: &str) -> Result<&'a Volume> {
    let found = site.volumes.iter().find(|volume| volume.name == name);
    found.ok_or_else(|| {
        Error::missing("volume", name).with_hint(message!(
            "the peer lacks it, or its credential does not name it; see `weft credential set` at that site"
        ))
    })
}

/// Chooses the members of a replication, and the volume that a mistaken caller may mean.
fn scope_of_group(name: &str) -> Scope {
    Scope::of_replication(name).and_named(name)
}

impl Client {
    async fn map_of_group(&self, name: &str) -> Result<ClusterMap> {
        self.map_of(&scope_of_group(name)).await
    }

    /// Creates a replica of each of a peer's volumes, and starts the first copy. Repeating the call completes a group whose
    /// creation was interrupted.
    ///
    /// # Errors
    /// As [`Client::create_volume`]. `NotFound` if no agent has the peer. `Refused` if the peer does not reply, a source has
    /// a replica, or a source is encrypted and a cluster is open. No replica is left then.
    pub async fn create_replication(&self, spec: &ReplicationSpec) -> Result<ReplicationInfo> {
        let spec = &self.with_selected_volumes(spec).await?;
        let names = spec.names()?;
        let first = names
            .first()
            .ok_or_else(|| Error::invalid("name at least one volume, or give a selector"))?;
        let name = spec.name.as_deref().unwrap_or(first.1);
        validate::name("replication name", name)?;
        let map = self.map_of_group(name).await?;
        let sources = Vec::from_iter(names.iter().map(|(source, _)| source));
        let site = self
            .peer_site(&map, &spec.peer, &crate::snapshot::scope_of(&sources))
            .await?;
        let unstarted = map.replication_group(name).filter(Group::is_unstarted);
        let earlier = unstarted.map(|group| group.members).unwrap_or_default();
        for own in &earlier {
            let source = names.iter().find(|(_, replica)| *replica == own.name);
            let source = source
                .map(|(source, _)| source_named(&site, source))
                .transpose()?;
            if !source.map_or(Ok(false), |source| spec.would_create(&map, source, own))? {
                return Err(Error::refused(format!(
                    "an interrupted command has created replica {}, which this one leaves out or gives other settings",
                    own.name
                ))
                .with_hint(message!("repeat that command, or run `weft replication delete {name}` first")));
            }
        }
        let mut replicas = Vec::new();
        for (source, replica) in &names {
            if earlier.iter().all(|own| own.name != *replica) {
                let source = source_named(&site, source)?;
                source.check_allows(Operation::Use)?;
                map.check_source(&site, source).map_err(Error::refused)?;
                replicas.push((source, replica_of(&spec.options, source, replica, &map)?));
            }
        }
        let mut added = Vec::new();
        let outcome = async {
            for (source, replica) in &replicas {
                let new = self
                    .new_replica(&map, name, &site, source, replica, spec.every.as_secs())
                    .await?;
                added.push(new.new.uuid);
                let add = ReplicationCommand::Add(Box::new(new));
                self.propose_volume(&map, replica, add.into()).await?;
            }
            let change = PlanChange {
                peer: Some(spec.peer.clone()),
                every_seconds: Some(spec.every.as_secs()),
                max_bytes_per_second: Some(spec.max_bytes_per_second),
                is_paused: None,
                selector: spec.selector.clone(),
            };
            self.propose_replication(ReplicationCommand::Set {
                group: name.to_owned(),
                change,
            })
            .await
        };
        if let Err(error) = outcome.await {
            // If this fails too, health names the group, which has no peer.
            let _ = self.remove_new_replicas(name, &added).await;
            return Err(error);
        }
        self.replication(name).await
    }

    /// Returns `spec` with the volumes that its selector selects now.
    async fn with_selected_volumes(&self, spec: &ReplicationSpec) -> Result<ReplicationSpec> {
        let mut spec = spec.clone();
        let Some(selector) = &spec.selector else {
            return Ok(spec);
        };
        if spec.name.is_none() || !spec.volumes.is_empty() {
            return Err(Error::invalid(
                "a replication with a selector needs a name, and takes no volumes",
            ));
        }
        let map = self.map_without_volumes().await?;
        let selected = Scope::of_list(Listing::Volumes(Some(selector.clone())));
        let site = self.peer_site(&map, &spec.peer, &selected).await?;
        if !site.level.min(map.level).supports(Feature::ReplicationSelectors) {
            return Err(Error::refused("a selector needs both sites at level 9")
                .with_hint(message!("run `weft upgrade finish` at both sites")));
        }
        spec.volumes = site
            .selected(selector)
            .map(|volume| volume.name.clone())
            .collect();
        if spec.volumes.is_empty() {
            return Err(
                Error::refused(format!("the peer shows no volume with the labels {selector}")).with_hint(
                    message!("label a volume there, and see `weft credential list` at that site"),
                ),
            );
        }
        Ok(spec)
    }

    async fn new_replica(
        &self,
        map: &ClusterMap,
        group: &str,
        site: &Site,
        source: &Volume,
        replica: &VolumeSpec,
        every_seconds: u64,
    ) -> Result<NewReplica> {
        let new = self.new_volume(map, replica).await?;
        let key = if replica.options.encrypt {
            Some(self.new_volume_key(map, new.uuid).await?)
        } else {
            None
        };
        Ok(NewReplica {
            new,
            key,
            group: group.to_owned(),
            lineage: source.lineage(),
            partner: site.cluster,
            every_seconds,
        })
    }

    async fn remove_new_replicas(&self, group: &str, uuids: &[[u8; 16]]) -> Result<()> {
        let map = self.map_of_group(group).await?;
        let added = map
            .existing_volumes()
            .filter(|volume| uuids.contains(&volume.uuid));
        let volumes: BTreeSet<VolumeId> = added.map(|volume| volume.id).collect();
        let remove = ReplicationCommand::Remove {
            group: group.to_owned(),
            volumes: volumes.clone(),
        };
        self.propose_replication(remove).await?;
        self.wait_until(Some(&Scope::of(volumes.iter().copied())), |map| {
            volumes.iter().all(|id| !map.volumes.contains_key(id))
        })
        .await
        .map(drop)
    }

    /// Lists the replications in which this cluster has the primaries or the replicas.
    pub async fn replications(&self) -> Result<Vec<ReplicationInfo>> {
        let map = self.map_of(&Scope::of_list(Listing::Replicated)).await?;
        let now = self.cluster_time().await?;
        let groups = map.replication_groups();
        Ok(groups
            .iter()
            .map(|group| ReplicationInfo::new(&map, group, now))
            .collect())
    }

    /// Returns the state of one replication.
    pub async fn replication(&self, name: &str) -> Result<ReplicationInfo> {
        let map = self.map_of_group(name).await?;
        let now = self.cluster_time().await?;
        Ok(ReplicationInfo::new(&map, &group_named(&map, name)?, now))
    }

    /// Changes the settings of a replication. A running cycle goes on with the new settings, and a paused cycle keeps
    /// the progress that was recorded.
    ///
    /// # Errors
    /// `Refused` for a value out of range, or for a peer that does not reply or is another cluster.
    pub async fn change_replication(
        &self,
        name: &str,
        change: &ReplicationChange,
    ) -> Result<ReplicationInfo> {
        let map = self.map_of_group(name).await?;
        let group = group_named(&map, name)?;
        if group.is_primary() && change.paused == Some(false) && !group.plan().is_paused {
            return Err(Error::refused(format!(
                "this site has the primary of {name}, and the other site runs the cycles; run the command there"
            )));
        }
        if let Some(peer) = &change.peer {
            let site = self.peer_site(&map, peer, &counterparts(&group)).await?;
            group.pair_with(&map, &site).map_err(Error::refused)?;
        }
        let change = PlanChange {
            peer: change.peer.clone(),
            every_seconds: change.every.map(|every| every.as_secs()),
            max_bytes_per_second: change.max_bytes_per_second,
            is_paused: change.paused,
            selector: None,
        };
        self.propose_replication(ReplicationCommand::Set {
            group: name.to_owned(),
            change,
        })
        .await?;
        self.replication(name).await
    }

    /// Requests a cycle whose point has every write that the source has acknowledged so far. With `is_full` the cycle copies
    /// all data. The cycle has ended once [`ReplicationInfo::answered_request`] reaches [`ReplicationInfo::last_request`] of
    /// the result.
    ///
    /// # Errors
    /// `Refused` for a primary, and for a replication that is paused or has no peer.
    pub async fn sync_replication(&self, name: &str, is_full: bool) -> Result<ReplicationInfo> {
        let request = group_named(&self.map_of_group(name).await?, name)?.requested() + 1;
        self.propose_replication(ReplicationCommand::Sync {
            group: name.to_owned(),
            request,
            is_full,
        })
        .await?;
        self.replication(name).await
    }
}
