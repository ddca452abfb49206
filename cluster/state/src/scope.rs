//! The volumes that a client asks for, so that a call on one volume does not pay for all of them.
//!
//! A scope travels beside its query. A leader of 0.3.0 ignores it, so a client may always get more than it has asked for.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};
use weft_proto::id::VolumeId;
use weft_proto::nqn::Nqn;

use crate::labels::Selector;
use crate::map::Volume;
use crate::map::hosts::Holder;
use crate::model::{Need, Operation};
use crate::{ClusterMap, ClusterState};

/// The volumes of a host that a scope takes. Two show whether the host has any besides a given one.
const VOLUMES_PER_HOST: usize = 2;

/// Chooses volumes. Each comes with the members of its replication, and with the volumes that it reads from.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Scope {
    /// Volumes that have one of these names, had it before their deletion, or get it when they are finished.
    pub names: BTreeSet<String>,
    /// Volumes with these IDs. A wait needs them, since a volume may be renamed meanwhile.
    pub ids: BTreeSet<VolumeId>,
    /// Volumes with these UUIDs, and the replicas of such volumes.
    pub uuids: BTreeSet<[u8; 16]>,
    /// Volumes that are, or have a snapshot that is, one of these subsystems.
    pub subsystems: BTreeSet<Nqn>,
    /// Volumes that have a snapshot with one of these names.
    pub snapshots: BTreeSet<String>,
    /// The members of these replications.
    pub replications: BTreeSet<String>,
    /// What these hosts have to prove, with two volumes of each.
    pub hosts: BTreeSet<Nqn>,
    /// Whether all volumes of `hosts` come, and not only two of each.
    pub has_all_of_hosts: bool,
    /// One page of a list.
    pub page: Option<Page>,
    /// Whether the clones of the chosen volumes come too, and their clones.
    pub has_clones: bool,
    /// Whether health has the capacity of the pools.
    pub has_pools: bool,
    /// If set, the volumes of a map need have no snapshot with another name.
    pub only_snapshot: Option<String>,
}

/// The first volumes of a list that follow a name.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Page {
    /// The list.
    pub listing: Listing,
    /// The page has only later names.
    pub after: Option<String>,
    /// The most volumes of the page.
    pub limit: usize,
}

/// A list of volumes, in the order of their names.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Listing {
    /// The volumes that users see, with these labels.
    Volumes(Option<Selector>),
    /// The clones that are being flattened.
    Flattening,
    /// The volumes that are moving to another pool.
    Moving,
    /// The volumes that have data in a former erasure code.
    Reencoding,
    /// The volumes that are being scrubbed.
    Scrubbing,
    /// The volumes that need another cluster key than the current one.
    FormerKey,
    /// The stores of shared blocks.
    Stores,
    /// The members of all replications.
    Replicated,
    /// The shares that users see. Level 9.
    Shares,
}

impl Page {
    /// Returns the page that tells whether a list has any volume.
    #[must_use]
    pub fn first(listing: Listing) -> Self {
        Self {
            listing,
            after: None,
            limit: 1,
        }
    }

    /// Returns the page's volumes among `candidates`. The map does not tell which volumes are `reencoding`.
    pub fn select<'a>(
        &self,
        map: &ClusterMap,
        candidates: impl Iterator<Item = &'a Volume>,
        reencoding: &BTreeSet<VolumeId>,
    ) -> Vec<&'a Volume> {
        let is_former =
            |need: Need<'_>| matches!(need, Need::Key(id) if map.cluster_key.as_deref() != Some(id));
        let is_listed = |volume: &Volume| match &self.listing {
            Listing::Volumes(selector) => {
                let mut selectors = selector.iter();
                volume.allows(Operation::List) && selectors.all(|one| one.matches(&volume.services.labels))
            }
            Listing::Replicated => volume.services.replication.is_some(),
            Listing::Shares => volume.share().is_some() && volume.allows(Operation::List),
            _ if !volume.allows(Operation::Maintain) => false,
            Listing::Flattening => volume.is_flattening(),
            Listing::Moving => volume.tiers.is_displaced || volume.tiers.next_pool.is_some(),
            Listing::Reencoding => volume.next_geometry.is_some() || reencoding.contains(&volume.id),
            Listing::Scrubbing => volume.scrub.running.is_some(),
            Listing::Stores => volume.is_store(),
            Listing::FormerKey => volume.needs().any(is_former),
        };
        let is_later = |volume: &Volume| self.after.as_ref().is_none_or(|after| volume.name > *after);
        let mut listed = Vec::from_iter(candidates.filter(|volume| is_later(volume) && is_listed(volume)));
        if self.limit < listed.len() {
            listed.select_nth_unstable_by_key(self.limit, |volume| &volume.name);
            listed.truncate(self.limit);
        }
        listed.sort_unstable_by_key(|volume| &volume.name);
        listed
    }
}

impl Scope {
    /// Chooses the volume that `VOLUME` or `VOLUME@SNAPSHOT` names.
    #[must_use]
    pub fn named(name: &str) -> Self {
        Self::default().and_named(name)
    }

    /// Chooses volumes by their IDs.
    pub fn of(ids: impl IntoIterator<Item = VolumeId>) -> Self {
        Self {
            ids: ids.into_iter().collect(),
            ..Self::default()
        }
    }

    /// Chooses the volume with this UUID.
    #[must_use]
    pub fn of_uuid(uuid: [u8; 16]) -> Self {
        Self {
            uuids: [uuid].into(),
            ..Self::default()
        }
    }

    /// Chooses the volume that a subsystem belongs to.
    #[must_use]
    pub fn of_subsystem(subnqn: &Nqn) -> Self {
        Self {
            subsystems: [subnqn.clone()].into(),
            ..Self::default()
        }
    }

    /// Chooses the members of a replication.
    #[must_use]
    pub fn of_replication(name: &str) -> Self {
        Self {
            replications: [name.to_owned()].into(),
            ..Self::default()
        }
    }

    /// Chooses all volumes of `host`, and what it has to prove.
    #[must_use]
    pub fn of_host(host: &Nqn) -> Self {
        Self {
            has_all_of_hosts: true,
            ..Self::default().and_host(host)
        }
    }

    /// Chooses a whole list.
    #[must_use]
    pub fn of_list(listing: Listing) -> Self {
        Self::of_page(Page {
            limit: usize::MAX,
            ..Page::first(listing)
        })
    }

    /// Chooses a page of a list.
    #[must_use]
    pub fn of_page(page: Page) -> Self {
        Self {
            page: Some(page),
            ..Self::default()
        }
    }

    /// Also chooses the volume that `VOLUME` or `VOLUME@SNAPSHOT` names.
    #[must_use]
    pub fn and_named(mut self, name: &str) -> Self {
        let volume = name.split_once('@').map_or(name, |(volume, _)| volume);
        self.names.insert(volume.to_owned());
        self
    }

    /// Also chooses the volumes that have a snapshot called `name`.
    #[must_use]
    pub fn and_snapshot(mut self, name: &str) -> Self {
        self.snapshots.insert(name.to_owned());
        self
    }

    /// Also chooses what `host` has to prove.
    #[must_use]
    pub fn and_host(mut self, host: &Nqn) -> Self {
        self.hosts.insert(host.clone());
        self
    }

    /// Also chooses the clones.
    #[must_use]
    pub fn and_clones(mut self) -> Self {
        self.has_clones = true;
        self
    }

    /// Leaves out the volumes' snapshots that are not called `name`, which can be a thousand.
    #[must_use]
    pub fn with_only_snapshot(mut self, name: &str) -> Self {
        self.only_snapshot = Some(name.to_owned());
        self
    }

    fn copy_of(&self, volume: &Volume) -> Volume {
        let mut copy = volume.clone();
        if let Some(name) = &self.only_snapshot {
            let snapshots = &mut copy.services.snapshots;
            snapshots.retain(|_, snapshot| snapshot.name == *name);
        }
        copy
    }

    fn names_directly(&self, map: &ClusterMap, volume: &Volume) -> bool {
        let mut snapshots = volume.services.snapshots.values();
        let cluster = map.cluster.as_ref().filter(|_| !self.subsystems.is_empty());
        self.ids.contains(&volume.id)
            || volume.names().iter().any(|name| self.names.contains(*name))
            || self.uuids.contains(&volume.uuid)
            || self.uuids.contains(&volume.lineage())
            || self.subsystems.contains(&volume.subnqn)
            || snapshots.any(|snapshot| {
                self.snapshots.contains(&snapshot.name)
                    || cluster.is_some_and(|cluster| self.subsystems.contains(&snapshot.subnqn(cluster.id)))
            })
    }
}

impl ClusterState {
    /// Returns the volumes that `scope` names directly, and perhaps others. Only a search for snapshots visits all volumes.
    fn candidates<'a>(&'a self, scope: &Scope) -> impl Iterator<Item = &'a Volume> {
        let seeks_snapshots = !scope.snapshots.is_empty() || !scope.subsystems.is_empty();
        let all = self.map.volumes.values().take_while(move |_| seeks_snapshots);
        all.chain(scope.ids.iter().filter_map(|id| self.map.volumes.get(id)))
            .chain(scope.names.iter().flat_map(|name| self.volumes_with(name)))
            .chain(scope.uuids.iter().flat_map(|uuid| self.volumes_with(uuid)))
    }

    /// Returns the volumes of `scope`. Pages and hosts count only the volumes that are `visible` to the caller.
    pub fn volumes_in(&self, scope: &Scope, is_visible: impl Fn(&Volume) -> bool) -> Vec<&Volume> {
        let map = &self.map;
        let visible = || map.volumes.values().filter(|volume| is_visible(volume));
        let named = self
            .candidates(scope)
            .filter(|volume| scope.names_directly(map, volume));
        let mut chosen = BTreeMap::from_iter(named.filter(|volume| is_visible(volume)).map(with_id));
        if let Some(page) = &scope.page {
            let reencoding = if page.listing == Listing::Reencoding {
                self.reencoding_volumes()
            } else {
                BTreeSet::new()
            };
            chosen.extend(page.select(map, visible(), &reencoding).into_iter().map(with_id));
        }
        let groups = chosen
            .values()
            .filter_map(|volume| volume.services.replication.as_ref());
        let groups = BTreeSet::from_iter(groups.map(|record| &record.group).chain(&scope.replications));
        if !groups.is_empty() {
            let members = map.volumes.values().filter(|volume| {
                let record = volume.services.replication.as_ref();
                record.is_some_and(|record| groups.contains(&record.group))
            });
            chosen.extend(members.map(with_id));
        }
        if scope.has_clones {
            // A base is older than its clones, so one pass finds the clones of clones too.
            for volume in map.volumes.values() {
                if volume
                    .services
                    .cloned_from()
                    .is_some_and(|base| chosen.contains_key(&base.volume))
                {
                    chosen.insert(volume.id, volume);
                }
            }
        }
        let per_host = if scope.has_all_of_hosts {
            usize::MAX
        } else {
            VOLUMES_PER_HOST
        };
        for host in &scope.hosts {
            let own = visible().filter(|volume| volume.has_host(host));
            chosen.extend(own.take(per_host).map(with_id));
        }
        let mut readers = Vec::from_iter(chosen.values().copied());
        while let Some(reader) = readers.pop() {
            let sources = map.sources(reader).map(|source| source.snapshot.volume);
            for source in sources.chain(reader.services.sharing.store) {
                if let Some(source) = map.volumes.get(&source)
                    && chosen.insert(source.id, source).is_none()
                {
                    readers.push(source);
                }
            }
        }
        chosen.into_values().collect()
    }

    /// Returns the map with only the volumes of `scope`, and with the hosts of those volumes.
    pub fn excerpt(&self, scope: &Scope, is_visible: impl Fn(&Volume) -> bool) -> ClusterMap {
        let map = &self.map;
        let volumes = self.volumes_in(scope, is_visible);
        let hosts = volumes.iter().flat_map(|volume| volume.all_hosts());
        let hosts = BTreeSet::from_iter(hosts.chain(&scope.hosts));
        let secrets = map.secrets.iter().filter(|(holder, _)| match holder {
            Holder::Host(host) => hosts.contains(host),
            Holder::Target { .. } => true,
        });
        let records = hosts.iter().filter_map(|host| map.hosts.get_key_value(*host));
        ClusterMap {
            nodes: map.nodes.clone(),
            incarnations: map.incarnations.clone(),
            drives: map.drives.clone(),
            adapters: map.adapters.clone(),
            secrets: secrets.map(cloned).collect(),
            hosts: records.map(cloned).collect(),
            volumes: volumes
                .iter()
                .map(|volume| (volume.id, scope.copy_of(volume)))
                .collect(),
            is_partial: true,
            ..map.head()
        }
    }
}

fn with_id(volume: &Volume) -> (VolumeId, &Volume) {
    (volume.id, volume)
}

fn cloned<K: Clone, V: Clone>((key, value): (&K, &V)) -> (K, V) {
    (key.clone(), value.clone())
}
