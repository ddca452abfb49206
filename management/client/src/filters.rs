//! The filters that nodes provide and that volumes use (`docs/operating/filters.md`).

use std::collections::{BTreeMap, BTreeSet};

use futures_util::future::join_all;
use schemars::JsonSchema;
use serde::Serialize;
use tokio::time::{Instant, sleep};
use weft_message::message;
use weft_proto::filter::{self, FilterId, FilterSpec};
use weft_proto::grpc::admin::{self, CheckFilterRequest, ShowFiltersRequest};
use weft_state::ClusterMap;
use weft_state::command::NewVolume;
use weft_state::map::{Node, Volume};

use crate::volume::volume_named;
use crate::{Client, Error, ErrorKind, Result, VolumeSpec, agent, format_names, poll_interval, view};

/// The most nodes that are asked whether a filter accepts its parameters.
const NODES_ASKED_MAX: usize = 16;

/// One version of a filter that a node or a volume has.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, JsonSchema)]
pub struct FilterInfo {
    /// Its name.
    pub name: String,
    /// Its version.
    pub version: u32,
    /// The nodes that have the filter.
    pub nodes: Vec<String>,
    /// The nodes that lack the filter, without witnesses.
    pub missing_on: Vec<String>,
    /// The volumes that use the filter.
    pub volumes: Vec<String>,
}

/// One filter of a volume.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, JsonSchema)]
pub struct VolumeFilter {
    /// Its name.
    pub name: String,
    /// The version with which the volume was created.
    pub version: Option<u32>,
    /// Its parameters.
    pub parameters: BTreeMap<String, String>,
    /// The filter's report, which starts again with each owner.
    pub status: Vec<FilterValue>,
}

/// One line of a filter's report.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, JsonSchema)]
pub struct FilterValue {
    /// The subject of the value.
    pub name: String,
    /// The value.
    pub value: String,
}

fn ids_of(volume: &Volume) -> impl Iterator<Item = FilterId> {
    volume.services.filters.iter().filter_map(|filter| {
        let name = filter.name.clone();
        filter.version.map(|version| FilterId { name, version })
    })
}

impl Client {
    /// Lists the filters that nodes or volumes have.
    pub async fn filters(&self) -> Result<Vec<FilterInfo>> {
        let map = self.map().await?;
        let of_nodes = map.nodes.values().flat_map(|node| node.filters.iter().cloned());
        let all: BTreeSet<_> = of_nodes.chain(map.existing_volumes().flat_map(ids_of)).collect();
        let describe = |id: FilterId| {
            let nodes = |has_it: bool| {
                let owners = map.nodes.values().filter(|node| !node.witness);
                let chosen = owners.filter(|node| node.filters.contains(&id) == has_it);
                chosen.map(|node| node.name.clone()).collect()
            };
            let volumes = map
                .existing_volumes()
                .filter(|volume| ids_of(volume).any(|own| own == id));
            FilterInfo {
                name: id.name.clone(),
                version: id.version,
                nodes: nodes(true),
                missing_on: nodes(false),
                volumes: volumes.map(|volume| volume.name.clone()).collect(),
            }
        };
        Ok(all.into_iter().map(describe).collect())
    }

    /// Returns a volume's filters with their status reports. The filter nearest to the host comes first.
    ///
    /// # Errors
    /// `Unreachable` if the volume has filters and is not served. `Refused` if the volume's owner cannot run the filters.
    pub async fn volume_filters(&self, name: &str) -> Result<Vec<VolumeFilter>> {
        let map = self.map_with(name).await?;
        let volume = volume_named(&map, name)?;
        if volume.services.filters.is_empty() {
            return Ok(Vec::new());
        }
        let started = Instant::now();
        let values = loop {
            match self.filter_values(name).await {
                Err(error) if error.kind() == ErrorKind::Unreachable && started.elapsed() < self.timeout => {
                    sleep(poll_interval(started.elapsed())).await;
                }
                result => break result?,
            }
        };
        let describe = |spec: &FilterSpec| {
            let own = values.iter().filter(|value| value.filter == spec.name).cloned();
            VolumeFilter {
                name: spec.name.clone(),
                version: spec.version,
                parameters: spec.parameters.clone(),
                status: own
                    .map(|own| FilterValue {
                        name: own.name,
                        value: own.value,
                    })
                    .collect(),
            }
        };
        Ok(volume.services.filters.iter().map(describe).collect())
    }

    async fn filter_values(&self, name: &str) -> Result<Vec<admin::FilterValue>> {
        let map = self.map_with(name).await?;
        let volume = volume_named(&map, name)?;
        let unserved = || {
            Error::unreachable(format!("volume {name} is not served"))
                .with_hint(message!("see `weft health`"))
        };
        let owner = volume.phase.owner().and_then(|owner| map.nodes.get(&owner.node));
        let address = &owner.ok_or_else(unserved)?.control_address;
        let request = ShowFiltersRequest {
            volume_id: volume.id.0,
        };
        match agent::reply(address, self.data(address).await?.show_filters(request).await) {
            Err(error) if error.kind() == ErrorKind::Unreachable => Err(unserved()),
            reply => Ok(reply?.values),
        }
    }

    /// Calls [`VolumeSpec::resolve`], and asks the nodes that have the volume's filters to check the filters' parameters.
    pub(crate) async fn new_volume(&self, map: &ClusterMap, spec: &VolumeSpec) -> Result<NewVolume> {
        let new = spec.resolve(map)?;
        for filter in &new.filters {
            let nodes = map
                .nodes
                .values()
                .filter(|node| view::node_is_up(node) && node.has_filter(filter));
            let checks = nodes
                .take(NODES_ASKED_MAX)
                .map(|node| self.check_filter(node, &new.name, filter));
            let results = join_all(checks).await;
            let is_accepted = results.iter().any(Result::is_ok);
            let mut errors = results.into_iter().filter_map(Result::err);
            if let Some(error) = errors.find(|error| !is_accepted || error.kind() != ErrorKind::Unreachable) {
                return Err(error);
            }
            if !is_accepted {
                return Err(Error::refused(format!(
                    "every node with filter {} is down",
                    filter.title()
                )));
            }
        }
        Ok(new)
    }

    pub(crate) async fn check_filter(&self, node: &Node, volume: &str, filter: &FilterSpec) -> Result<()> {
        let request = CheckFilterRequest {
            volume: volume.to_owned(),
            filter: filter.to_string(),
            version: filter.version.unwrap_or_default(),
        };
        let address = &node.control_address;
        let reply = agent::reply(address, self.data(address).await?.check_filter(request).await);
        reply
            .map(drop)
            .map_err(|error| Error::new(error.kind(), message!("node {}: {}", node.name, error.message())))
    }
}

/// Gives each filter without a version the version that most nodes have. The newest version wins a tie.
pub(crate) fn resolve(map: &ClusterMap, filters: &[FilterSpec]) -> Result<Vec<FilterSpec>> {
    filter::check(filters).map_err(Error::invalid)?;
    let known = || {
        map.nodes
            .values()
            .filter(|node| !node.witness)
            .flat_map(|node| &node.filters)
    };
    let with_version = |filter: &FilterSpec| {
        let mut nodes_by_version: BTreeMap<u32, usize> = BTreeMap::new();
        for id in known().filter(|id| filter.is_served_by(id)) {
            *nodes_by_version.entry(id.version).or_default() += 1;
        }
        let Some((version, _)) = nodes_by_version.into_iter().max_by_key(|(_, nodes)| *nodes) else {
            let names = Vec::from_iter(BTreeSet::from_iter(known().map(|id| id.name.clone())));
            let others = if names.is_empty() {
                "none".to_owned()
            } else {
                format_names(&names)
            };
            let message = format!("no node has filter {}; their filters: {others}", filter.title());
            return Err(Error::refused(message).with_hint("run a program that has it as the nodes' agent"));
        };
        Ok(FilterSpec {
            version: Some(version),
            ..filter.clone()
        })
    };
    filters.iter().map(with_version).collect()
}
