//! Which drives a pool takes, by their class (`docs/design/tiers.md`).

use std::collections::BTreeSet;

use weft_message::message;
use weft_placement::DriveClass;
use weft_proto::id::{DriveId, PoolId};
use weft_proto::media::Media;

use crate::map::{Drive, DriveState, Pool};
use crate::replay::OldFeature;
use crate::{ClusterMap, ClusterState, Refusal, Reply, invalid};

impl Pool {
    /// Whether the pool's bands may lie on drives of `class`.
    #[must_use]
    pub fn takes(&self, class: DriveClass) -> bool {
        if self.is_zoned || class == DriveClass::Zoned {
            return self.is_zoned && class == DriveClass::Zoned;
        }
        let is_excluded = class.stored() == DriveClass::Qlc
            && self
                .rotational
                .is_some_and(|rotational| rotational != (class == DriveClass::Hdd));
        self.classes.contains(&class.stored()) && !is_excluded
    }

    /// Whether the pool's bands may lie on `drive`.
    #[must_use]
    pub fn uses(&self, drive: &Drive) -> bool {
        self.takes(drive.media().class)
    }

    /// Returns the classes that it takes.
    #[must_use]
    pub fn drive_classes(&self) -> BTreeSet<DriveClass> {
        DriveClass::BY_SPEED
            .into_iter()
            .filter(|class| self.takes(*class))
            .collect()
    }

    /// Whether the two pools compete for the same drives.
    pub fn shares_drives_with(&self, other: &Self) -> bool {
        DriveClass::BY_SPEED
            .into_iter()
            .any(|class| self.takes(class) && other.takes(class))
    }

    pub(crate) fn set_classes(&mut self, classes: &BTreeSet<DriveClass>) {
        let has_hdd = classes.contains(&DriveClass::Hdd);
        self.classes = classes.iter().map(|class| class.stored()).collect();
        self.is_zoned = classes.contains(&DriveClass::Zoned);
        let has_qlc = classes.contains(&DriveClass::Qlc);
        // Beside `zoned`, either of the two is a mistake, which this keeps visible.
        self.rotational = (has_hdd != has_qlc || self.is_zoned && has_hdd).then_some(has_hdd);
    }
}

/// Lists `classes` as the command line takes them.
#[must_use]
pub fn format_classes(classes: &BTreeSet<DriveClass>) -> String {
    Vec::from_iter(classes.iter().map(ToString::to_string)).join(",")
}

impl ClusterMap {
    /// Returns the drives that no pool takes.
    pub fn unused_drives(&self) -> impl Iterator<Item = &Drive> {
        let drives = self
            .drives
            .values()
            .filter(|drive| drive.state != DriveState::Removed);
        drives.filter(|drive| !self.pools.is_empty() && !self.pools.values().any(|pool| pool.uses(drive)))
    }
}

impl ClusterState {
    /// Call it before a drive of `class` is added. A pool in use whose drives are all faster stops taking that class, since
    /// each stripe would wait for the new drive.
    pub(crate) fn keep_out_slower_class(&mut self, class: DriveClass) {
        let map = &self.map;
        let is_affected = |pool: &&Pool| {
            let slowest = map.installed_drives(pool).map(|drive| drive.media().class).max();
            !pool.has_named_classes
                && pool.takes(class)
                && slowest.is_some_and(|slowest| slowest < class)
                && map.users_of(pool).next().is_some()
        };
        let pools = map.pools.values().filter(|_| map.has(OldFeature::Tiers));
        for id in Vec::from_iter(pools.filter(is_affected).map(|pool| pool.id)) {
            self.map.pools.entry(id).and_modify(|pool| {
                let mut classes = pool.drive_classes();
                classes.retain(|other| *other < class);
                pool.set_classes(&classes);
            });
        }
    }

    pub(crate) fn set_pool_classes(
        &mut self,
        id: PoolId,
        classes: &BTreeSet<DriveClass>,
    ) -> Result<Reply, Refusal> {
        if classes.is_empty() {
            return Err(invalid("classes", "at least one"));
        }
        let old = self.map.pools.get(&id).ok_or(Refusal::NoSuchPool(id))?;
        let mut new = old.clone();
        new.set_classes(classes);
        new.has_named_classes = true;
        if new == *old {
            return Ok(Reply::Unchanged);
        }
        new.check_only_zoned()?;
        self.map.check_zoned_change(old, &new)?;
        self.map.check_tiers_with(&new)?;
        if self.map.installed_drives(old).any(|drive| !new.uses(drive)) {
            self.check_classes_fit(old, &new)?;
        }
        let users = Vec::from_iter(self.map.users_of(old).map(|(volume, _)| volume.id));
        self.map.pools.insert(id, new);
        for volume in users {
            self.recount_spread(volume);
        }
        Ok(self.reply_to_change(true))
    }

    pub(crate) fn set_media(&mut self, id: DriveId, media: Media) -> Result<Reply, Refusal> {
        let drive = self.present_drive(id)?;
        let old = drive.media();
        if old == media {
            return Ok(Reply::Unchanged);
        }
        if (media.class == DriveClass::Zoned) != drive.zones.is_some() {
            return Err(invalid(
                "class",
                "`zoned` for a drive with zones, and for no other",
            ));
        }
        let mut pools = self
            .map
            .pools
            .values()
            .filter(|pool| self.map.users_of(pool).next().is_some());
        if self.used_mib(id) > 0
            && let Some(pool) = pools.find(|pool| pool.takes(old.class) && !pool.takes(media.class))
        {
            return Err(Refusal::Conflict(message!(
                "drive {0} holds data, and pool {1} takes no drives of class {2}; add that class with `weft pool set {1} \
                 --class`, or run `weft drive drain {0}` first",
                drive.name,
                pool.name,
                media.class
            )));
        }
        if let Some(drive) = self.drive_mut(id) {
            drive.class = media.class.stored();
            drive.is_rotational = media.class == DriveClass::Hdd;
            drive.indirection_unit = media.unit;
        }
        let spread = self
            .map
            .volumes
            .values()
            .filter(|volume| volume.tiers.is_spread());
        for volume in Vec::from_iter(spread.map(|volume| volume.id)) {
            self.recount_spread(volume);
        }
        Ok(self.reply_to_change(true))
    }
}
