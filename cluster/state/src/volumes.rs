//! Volumes as an operator changes them.

use std::collections::BTreeSet;

use weft_message::message;
use weft_proto::band::{ChunkAddress, ChunkSize, Geometry};
use weft_proto::id::{Epoch, LayerId, NodeId, VolumeId};
use weft_proto::units::BLOCK_BYTES;

use crate::command::NewVolume;
use crate::constants::VOLUMES_MAX;
use crate::labels::check;
use crate::layout::VolumeLayout;
use crate::map::scrub::ScrubState;
use crate::map::{Drive, DriveState, Origin, Phase, Pool, Volume};
use crate::model::record::Services;
use crate::model::{Kind, Operation};
use crate::pools::check_pool_geometry;
use crate::refusal::conflict;
use crate::replay::OldFeature;
use crate::services::check_new_filters;
use crate::{ClusterMap, ClusterState, Feature, Refusal, Reply, invalid, names};

impl ClusterMap {
    /// Returns how many columns of `geometry` a new volume can have in `pool`. It is refused unless that is all of them.
    #[must_use]
    pub fn widest_new_volume(&self, pool: &Pool, geometry: Geometry) -> usize {
        let width = usize::from(geometry.n());
        // Drives that are expected back count, so that a volume can be created while a server is down.
        let is_expected_back = |drive: &Drive| {
            self.has(OldFeature::PlacementRules)
                && drive.out == Some(Origin::Automatic)
                && drive.draining.is_none()
                && drive.state != DriveState::Failed
        };
        let drives = self
            .installed_drives(pool)
            .filter(|drive| !drive.is_leaving() || is_expected_back(drive));
        // One domain for each column settles it, however large the cluster is.
        let mut domains = BTreeSet::new();
        let drives = drives.take_while(|drive| {
            domains.insert(self.domain(drive, pool.domain));
            domains.len() <= width
        });
        self.rule(pool)
            .widest(geometry.m, self.spread(pool, drives))
            .min(width)
    }

    /// Checks that a volume of `geometry` may have this size.
    pub fn check_volume_size(&self, size_bytes: u64, geometry: Geometry) -> Result<(), Refusal> {
        if size_bytes == 0 || !size_bytes.is_multiple_of(BLOCK_BYTES as u64) {
            return Err(invalid("size_bytes", "whole blocks of 4096 bytes, at least one"));
        }
        let by_settings = self
            .cluster
            .as_ref()
            .map_or(u64::MAX, |cluster| cluster.settings.volume_bytes_max);
        let band_bytes = u64::from(geometry.k) * ChunkSize::Mib64.bytes();
        let max_bytes = by_settings.min(self.constants.volume_bands_max * band_bytes);
        if size_bytes > max_bytes {
            return Err(Refusal::VolumeTooLarge {
                geometry,
                size_bytes,
                max_bytes,
            });
        }
        Ok(())
    }
}

impl ClusterState {
    pub(super) fn create_volume(&mut self, new: NewVolume) -> Result<Reply, Refusal> {
        if let Some(known) = self.created_by(&new).filter(|_| self.map.has(OldFeature::Rename)) {
            return Ok(Reply::Volume(known));
        }
        let named = self.volumes_with(&new.name).find(|known| known.name == new.name);
        if let Some(known) = named {
            return if known.uuid == new.uuid {
                Ok(Reply::Volume(known.id))
            } else {
                Err(Refusal::NameTaken(new.name))
            };
        }
        names::check(self.map.level, "name", &new.name)?;
        if self.map.volumes.len() >= VOLUMES_MAX && self.map.supports(Feature::VolumeLimit) {
            return Err(Refusal::Conflict(message!(
                "the cluster has {VOLUMES_MAX} volumes, which is the most it can have; delete some, or see `weft trash list`"
            )));
        }
        if !matches!(new.block_bytes, 512 | 4096) {
            return Err(invalid("block_bytes", "512 or 4096"));
        }
        let pool = self
            .map
            .pools
            .get(&new.pool)
            .ok_or(Refusal::NoSuchPool(new.pool))?;
        let geometry = new.geometry.unwrap_or(pool.geometry);
        let mut services = Services::default();
        services.set_compression(new.compression.unwrap_or(pool.compression));
        check(&new.labels).map_err(conflict)?;
        services.labels.clone_from(&new.labels);
        check_new_filters(&new.filters)?;
        services.filters.clone_from(&new.filters);
        new.extra.check()?;
        services.extra = new.extra.clone();
        services.share = new.extra.share.then(Box::default);
        if new.extra.share && !new.allowed_hosts.is_empty() {
            return Err(invalid("share", "no hosts"));
        }
        let services = self.map.with_selected_schedules(services);
        self.check_geometry(geometry)?;
        self.check_size(new.size_bytes, geometry)?;
        let subnqn = self.choose_subnqn(&new)?;
        if let Some(node) = new.preferred {
            self.check_node_known(node)?;
            self.map.check_no_witness(node)?;
        }
        self.check_presentation(&new.presentation)?;
        for host in &new.allowed_hosts {
            self.map.check_new_host(host, new.pool)?;
        }
        let widest = self.map.widest_new_volume(pool, geometry);
        if widest < usize::from(geometry.n()) {
            return Err(too_few_domains(widest, geometry));
        }
        self.map.check_fast_parity(pool, geometry)?;
        self.map.check_zones_for(pool, None, geometry)?;
        self.check_room_for_volume(pool, geometry)?;
        if new.extra.guarantee == Some(true) {
            self.check_guarantee(pool, &new.name, geometry, new.size_bytes)?;
        }
        if let Some(fast) = pool.fast_pool.and_then(|fast| self.map.pools.get(&fast.pool)) {
            self.check_room_for_bands(fast, fast.geometry)?;
        }
        let id = VolumeId(self.next.volume);
        self.next.volume += 1;
        let layer = LayerId(self.next.layer);
        self.next.layer += 1;
        let NewVolume {
            name,
            pool,
            size_bytes,
            block_bytes,
            geometry: _,
            uuid,
            subnqn: _,
            allowed_hosts,
            presentation,
            preferred,
            compression: _,
            labels: _,
            filters: _,
            extra: _,
        } = new;
        self.will_change_volume(id);
        self.map.volumes.insert(
            id,
            Volume {
                id,
                name,
                pool,
                size_bytes,
                block_bytes,
                geometry,
                uuid,
                subnqn,
                allowed_hosts,
                presentation,
                slots: Default::default(),
                layer,
                epoch: Epoch(0),
                phase: Phase::Unowned,
                preferred,
                move_to: None,
                pinned: None,
                next_geometry: None,
                geometry_since: None,
                scrub: ScrubState::default(),
                salvage: Default::default(),
                withdrawal: None,
                services,
                tiers: Default::default(),
            },
        );
        self.present_new_volume(id);
        self.layouts.insert(id, VolumeLayout::default());
        self.touched.volumes.insert(id);
        self.map_changed();
        Ok(Reply::Volume(id))
    }

    pub(super) fn resize_volume(&mut self, id: VolumeId, size_bytes: u64) -> Result<Reply, Refusal> {
        let volume = self.volume_for(id, Operation::Write)?;
        for geometry in [volume.geometry].into_iter().chain(volume.next_geometry) {
            self.check_size(size_bytes, geometry)?;
        }
        self.check_changed_guarantee(
            volume,
            &Volume {
                size_bytes,
                ..volume.clone()
            },
        )?;
        let volume = self.volume_mut(id)?;
        if size_bytes < volume.size_bytes {
            return Err(Refusal::WouldShrink {
                size_bytes,
                current_bytes: volume.size_bytes,
            });
        }
        if size_bytes == volume.size_bytes {
            return Ok(Reply::Unchanged);
        }
        volume.size_bytes = size_bytes;
        self.map_changed();
        Ok(Reply::Applied)
    }

    pub(super) fn rename_volume(&mut self, id: VolumeId, name: String) -> Result<Reply, Refusal> {
        if self.volume(id)?.name == name {
            return Ok(Reply::Unchanged);
        }
        self.volume_for(id, Operation::Move)?;
        names::check(self.map.level, "name", &name)?;
        if self.map.volume_named(&name).is_some() {
            return Err(Refusal::NameTaken(name));
        }
        self.volume_mut(id)?.name = name;
        Ok(self.reply_to_change(true))
    }

    pub(super) fn delete_volume(&mut self, id: VolumeId) -> Result<Reply, Refusal> {
        if let Ok(volume) = self.volume(id) {
            self.map.check_no_clones(id, None)?;
            for snapshot in volume
                .services
                .snapshots
                .values()
                .filter(|snapshot| self.is_taken(snapshot))
            {
                snapshot.check_not_held(&volume.name)?;
            }
            self.abort_snapshots_of(id);
            self.hasten_pass(id);
        }
        let Some(volume) = self.any_volume_mut(id) else {
            return self.absent_volume(id);
        };
        match volume.phase {
            Phase::Deleting { .. } => return Ok(Reply::Unchanged),
            Phase::Unowned => self.forget_volume(id),
            Phase::Recovering { owner, .. } | Phase::Serving { owner } => {
                volume.phase = Phase::Deleting { owner: Some(owner) };
                volume.move_to = None;
            }
        }
        self.map_changed();
        Ok(Reply::Applied)
    }

    pub(super) fn finish_delete(
        &mut self,
        id: VolumeId,
        epoch: Epoch,
        in_doubt: Option<&[ChunkAddress]>,
    ) -> Result<Reply, Refusal> {
        let Some(volume) = self.map.volumes.get(&id) else {
            return self.absent_volume(id);
        };
        let Phase::Deleting { owner } = volume.phase else {
            return Err(Refusal::WrongPhase(id));
        };
        if epoch != volume.epoch {
            return Err(Refusal::Stale {
                epoch,
                current: volume.epoch,
            });
        }
        // Only the owner knows what has completed of all it ever sent, and only while it counts: from a dead one the
        // word may be of any age, and its chunks wait for its fencing.
        if let (Some(owner), Some(in_doubt)) = (owner, in_doubt)
            && self.map.is_live(owner.incarnation)
        {
            self.layout_mut(id).mark_drained(owner.epoch, in_doubt);
        }
        self.forget_volume(id);
        self.map_changed();
        Ok(Reply::Applied)
    }

    pub(super) fn request_move(&mut self, id: VolumeId, to: Option<NodeId>) -> Result<Reply, Refusal> {
        if let Some(node) = to {
            self.check_node_up(node)?;
            self.map.check_no_witness(node)?;
        }
        let presented = match to.filter(|_| self.map.names_presenting_nodes()) {
            Some(node) => self.present(id, node)?,
            None => Reply::Unchanged,
        };
        let volume = self.volume_mut(id)?;
        let already_there = volume.phase.owner().map(|owner| owner.node) == to;
        let wish = to.filter(|_| !already_there);
        if volume.move_to == wish {
            return Ok(presented);
        }
        volume.move_to = wish;
        self.map_changed();
        Ok(Reply::Applied)
    }

    pub(super) fn set_pin(&mut self, id: VolumeId, node: Option<NodeId>) -> Result<Reply, Refusal> {
        if let Some(node) = node {
            self.check_node_known(node)?;
            self.map.check_no_witness(node)?;
        }
        let changed = std::mem::replace(&mut self.volume_mut(id)?.pinned, node) != node;
        Ok(self.reply_to_change(changed))
    }

    pub(super) fn set_geometry(&mut self, id: VolumeId, geometry: Geometry) -> Result<Reply, Refusal> {
        self.check_geometry(geometry)?;
        let volume = self.volume(id)?;
        let next = (geometry != volume.geometry).then_some(geometry);
        if volume.next_geometry == next {
            return Ok(Reply::Unchanged);
        }
        let to = volume.next_placement().pool;
        let to = self.map.pools.get(&to).ok_or(Refusal::NoSuchPool(to))?;
        self.map.check_fast_parity(to, geometry)?;
        if volume.kind() == Kind::Store {
            self.check_store_geometry(volume, geometry)?;
        } else if volume.tiers.next_pool.is_some() {
            self.check_size(volume.size_bytes, geometry)?;
            self.check_move_fits(volume, to, geometry)?;
        } else if next.is_some() {
            self.check_size(volume.size_bytes, geometry)?;
            self.check_reencoding_fits(volume, geometry)?;
        }
        self.check_changed_guarantee(
            volume,
            &Volume {
                next_geometry: next,
                ..volume.clone()
            },
        )?;
        if geometry.m > volume.geometry.m {
            self.hasten_pass(id);
        }
        let volume = self.volume_mut(id)?;
        volume.next_geometry = next;
        if let Some(store) = &mut volume.services.store {
            store.survives = None;
        }
        Ok(self.reply_to_change(true))
    }

    /// Volumes may do without parity from level 2 on.
    pub(super) fn check_geometry(&self, geometry: Geometry) -> Result<(), Refusal> {
        let is_valid = Geometry::with_optional_parity(geometry.k, geometry.m).is_some();
        if is_valid && self.map.has(OldFeature::NoParity) {
            return Ok(());
        }
        check_pool_geometry(geometry)
    }

    /// A deletion that is asked for again has been done.
    fn absent_volume(&self, id: VolumeId) -> Result<Reply, Refusal> {
        if id.0 != 0 && id.0 < self.next.volume {
            Ok(Reply::Unchanged)
        } else {
            Err(Refusal::NoSuchVolume(id))
        }
    }

    fn forget_volume(&mut self, id: VolumeId) {
        let bands: Vec<_> = self
            .layouts
            .get(&id)
            .map(|layout| layout.bands.keys().copied().collect())
            .unwrap_or_default();
        for band in bands {
            self.free_band(id, band, &[]);
        }
        debug_assert!(
            self.layouts
                .get(&id)
                .is_none_or(|layout| layout.replacements.is_empty()),
            "a replacement goes with its band"
        );
        self.layouts.remove(&id);
        self.touched.volumes.insert(id);
        self.will_change_volume(id);
        let Some(volume) = self.map.volumes.remove(&id) else {
            return;
        };
        self.forget_hosts(volume.all_hosts());
        // No host has seen an unfinished volume.
        if self.map.has(OldFeature::UniqueNqns) && volume.services.kind() != Kind::Unfinished {
            self.retired_nqns.insert(&volume.subnqn);
        }
    }

    pub(super) fn check_size(&self, size_bytes: u64, geometry: Geometry) -> Result<(), Refusal> {
        self.map.check_volume_size(size_bytes, geometry)
    }

    pub(super) fn check_node_known(&self, node: NodeId) -> Result<(), Refusal> {
        match self.map.nodes.contains_key(&node) {
            true => Ok(()),
            false => Err(Refusal::NoSuchNode(node)),
        }
    }
}

/// The refusal that says what would fit: the same m, and as many data shards as there are domains for.
pub(crate) fn too_few_domains(available: usize, geometry: Geometry) -> Refusal {
    let available = u32::try_from(available).unwrap_or(u32::MAX);
    let k = u8::try_from(available)
        .unwrap_or(u8::MAX)
        .saturating_sub(geometry.m)
        .min(geometry.k);
    Refusal::TooFewDomains {
        available,
        needed: u32::from(geometry.n()),
        fits: Geometry::new(k, geometry.m),
    }
}
