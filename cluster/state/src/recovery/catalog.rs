//! What the drives hold of the cluster map, as JSON: a catalog in each label, and a record in each root.
//!
//! A later release may add fields, which this one ignores. It must not remove or redefine any.

use std::collections::BTreeMap;

use weft_proto::id::VolumeId;

use crate::command::recovery::{Catalog, CatalogDrive, CatalogNode, VolumeRecord};
use crate::map::hosts::{Holder, Requirement};
use crate::map::{DriveState, Pool, Volume};
use crate::model::Operation;
use crate::replay::OldFeature;
use crate::{ClusterMap, Feature};

impl Catalog {
    /// Returns the catalog of `map`, or `None` before `Init`. `last_volume` is that of an earlier catalog, if any.
    #[must_use]
    pub fn of(map: &ClusterMap, last_volume: Option<VolumeId>) -> Option<Self> {
        let nodes = map.nodes.values().map(|node| CatalogNode {
            id: node.id,
            name: node.name.clone(),
            rack: node.rack.clone(),
            control_address: node.control_address.clone(),
            nvme_address: node.nvme_address.clone(),
            witness: node.witness,
        });
        let drives = map
            .drives
            .values()
            .filter(|drive| drive.state != DriveState::Removed);
        let evacuated = drives.clone().filter(|drive| drive.is_evacuated);
        let drives = drives.map(|drive| CatalogDrive {
            id: drive.id,
            uuid: drive.uuid,
            name: drive.name.clone(),
            home: drive.home.clone(),
            class: drive.class,
            is_rotational: drive.is_rotational,
            indirection_unit: drive.indirection_unit,
            zones: drive.zones,
            start_mib: drive.start_mib,
            end_mib: drive.end_mib,
            registrants_max: drive.registrants_max,
        });
        let pools = map.pools.values().map(|pool| Pool {
            is_low_on_space: false,
            pressure: Default::default(),
            guaranteed_admission: Default::default(),
            ..pool.clone()
        });
        let existing = map
            .volumes
            .values()
            .filter(|volume| volume.allows(Operation::Maintain));
        let parity = existing
            .clone()
            .filter(|_| map.has(OldFeature::ScanSets))
            .map(|volume| {
                let tiers = map.present_and_next_tiers(volume).into_iter();
                (
                    volume.id,
                    tiers
                        .map(|(_, geometry)| geometry.m)
                        .fold(volume.geometry.m, u8::min),
                )
            });
        let moved = existing
            .clone()
            .filter(|volume| volume.tiers.was_moved || volume.tiers.next_pool.is_some());
        Some(Self {
            parity: parity.collect(),
            moved: moved
                .map(|volume| (volume.id, volume.next_placement().pool))
                .collect(),
            version: map.version,
            cluster: map.cluster.clone()?,
            nodes: nodes.collect(),
            drives: drives.collect(),
            evacuated: evacuated.map(|drive| drive.id).collect(),
            pools: pools.collect(),
            policy: map.policy,
            is_secure: !map.security.is_open(),
            constants: map.constants,
            volumes: existing.map(|volume| volume.id).collect(),
            is_partial: map.is_partial,
            last_volume: map
                .volumes
                .keys()
                .copied()
                .chain(last_volume)
                .max()
                .unwrap_or(VolumeId(0)),
            requires_host_secrets: map.requires_host_secrets,
            omits_hosts: map.supports(Feature::HostProofs),
            selections: map.selections.clone(),
            authentication: requirements(
                map,
                map.secrets
                    .keys()
                    .filter(|holder| map.is_in_catalog(holder))
                    .cloned(),
            ),
        })
    }
}

impl VolumeRecord {
    /// Returns the record of `volume`, with what `map` requires of its hosts.
    #[must_use]
    pub fn in_map(map: &ClusterMap, volume: &Volume) -> Self {
        let hosts = volume.all_hosts().cloned().map(Holder::Host);
        Self {
            authentication: requirements(map, hosts),
            hosts: volume
                .all_hosts()
                .filter_map(|host| Some((host.clone(), map.hosts.get(host)?.clone())))
                .collect(),
            ..Self::of(volume)
        }
    }
}

fn requirements(map: &ClusterMap, holders: impl Iterator<Item = Holder>) -> BTreeMap<Holder, Requirement> {
    let required = |holder| Some((map.secrets.get(&holder)?.required.clone(), holder));
    holders
        .filter_map(required)
        .map(|(required, holder)| (holder, required))
        .collect()
}
