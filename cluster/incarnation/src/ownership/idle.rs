//! Tells active volumes from idle ones. Periodic checks visit only the active volumes (`docs/design/idle.md`).
//!
//! A volume becomes active when its engine does something, when the map changes for it, or when a drive that its lease
//! rests on misses a check. It becomes idle in a step of the healer, once the checks have nothing left to do for it.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use weft_proto::id::{DriveId, VolumeId};
use weft_state::ClusterMap;
use weft_volume::engine::Engine;
use weft_volume::seams::{LEASE, LEASE_DRIFT, Lease as _, Timestamp};

use super::Ownership;
use crate::fabric::LEASE_CHECK;

/// A volume stays active for this long after its last activity. Every periodic check has seen the volume by then.
const IDLE_AFTER: Duration = Duration::from_secs(10);

/// The shortest time between two activities that are noted for one volume.
const WATCH_PAUSE: Duration = Duration::from_secs(1);

/// A drive has missed a check when its last confirmation is this old. The next check of leases then makes the volumes
/// active.
const CONFIRMATION_AGE_MAX: Duration = LEASE_CHECK.saturating_add(Duration::from_millis(150));
const _: () = assert!(2 * LEASE_CHECK.as_millis() < LEASE.as_millis() - LEASE_DRIFT.as_millis());

/// What engines hold of the node's bounds.
#[derive(Clone, Copy, Default)]
pub(super) struct Held {
    pub(super) log_bytes: u64,
    pub(super) cached_bytes: usize,
}

/// The served volumes of one thread. Each is in `active` or in `idle`.
#[derive(Default)]
pub(super) struct Idleness {
    /// Each engine with the time of its last known activity.
    active: RefCell<BTreeMap<VolumeId, (Engine, Timestamp)>>,
    idle: RefCell<BTreeMap<VolumeId, Held>>,
    /// The sum over `idle`.
    held: Cell<Held>,
    /// The drives on which the leases of idle volumes rest, or have rested.
    lease_drives: RefCell<BTreeSet<DriveId>>,
    /// See [`Ownership::take_recently_active`].
    became_idle: RefCell<BTreeSet<VolumeId>>,
    /// The map whose changes have been applied.
    followed: RefCell<Arc<ClusterMap>>,
}

impl Idleness {
    pub(super) fn active_count(&self) -> usize {
        self.active.borrow().len()
    }

    /// Whether there are volumes, and all are idle.
    pub(super) fn are_all_idle(&self) -> bool {
        self.active.borrow().is_empty() && !self.idle.borrow().is_empty()
    }

    /// Returns what the idle volumes held when they became idle. They hold no more now.
    pub(super) fn held(&self) -> Held {
        self.held.get()
    }

    /// Forgets a volume that is no longer served.
    pub(super) fn remove(&self, volume: VolumeId) {
        self.active.borrow_mut().remove(&volume);
        self.became_idle.borrow_mut().remove(&volume);
        self.remove_idle(volume);
    }

    fn remove_idle(&self, volume: VolumeId) {
        let mut idle = self.idle.borrow_mut();
        if let Some(held) = idle.remove(&volume) {
            self.held.update(|sum| Held {
                log_bytes: sum.log_bytes - held.log_bytes,
                cached_bytes: sum.cached_bytes - held.cached_bytes,
            });
        }
        if idle.is_empty() {
            self.lease_drives.borrow_mut().clear();
        }
    }
}

impl Ownership {
    /// Whether `volume` is served here, and its engine has done nothing for some seconds.
    #[must_use]
    pub fn is_idle(&self, volume: VolumeId) -> bool {
        self.idleness.idle.borrow().contains_key(&volume)
    }

    /// Notes an activity of `volume`, if it is served here.
    pub(crate) fn activate(&self, volume: VolumeId) {
        if let Some(engine) = self.engine(volume) {
            let entry = (engine, self.parts.env.now());
            self.idleness.active.borrow_mut().insert(volume, entry);
            self.idleness.remove_idle(volume);
        }
    }

    /// Notes the activities of the `engine` of `volume`. Never returns.
    pub(super) async fn watch_activity(&self, volume: VolumeId, engine: &Engine) {
        loop {
            // The engine may have been active during the pause.
            self.activate(volume);
            engine.next_activity().await;
            self.activate(volume);
            self.tick(WATCH_PAUSE).await;
        }
    }

    /// Makes every idle volume active.
    pub(crate) fn activate_all(&self) {
        let idle = Vec::from_iter(self.idleness.idle.borrow().keys().copied());
        for volume in idle {
            self.activate(volume);
        }
    }

    /// Returns the engines of the active volumes, among them all that the latest map has changed for.
    pub(crate) fn active_engines(&self) -> BTreeMap<VolumeId, Engine> {
        let map = self.map();
        let former = self.idleness.followed.replace(Arc::clone(&map));
        if !Arc::ptr_eq(&former, &map) && !self.engines.borrow().is_empty() {
            match former.changed_volumes(&map) {
                Some(volumes) => volumes.into_iter().for_each(|volume| self.activate(volume)),
                None => self.activate_all(),
            }
        }
        let active = self.idleness.active.borrow();
        active
            .iter()
            .map(|(volume, (engine, _))| (*volume, engine.clone()))
            .collect()
    }

    /// Like [`Self::active_engines`], with the volumes that have become idle since the last call. It is for the scrubber,
    /// whose steps may be further apart than [`IDLE_AFTER`].
    pub(crate) fn take_recently_active(&self) -> BTreeMap<VolumeId, Engine> {
        let mut engines = self.active_engines();
        let became_idle = self.idleness.became_idle.take().into_iter();
        engines.extend(became_idle.filter_map(|volume| Some((volume, self.engine(volume)?))));
        engines
    }

    /// Makes an active volume idle if that is due. `is_settled` says whether the healer is done with the volume, given the
    /// time of the volume's last activity.
    pub(crate) fn check_idleness(&self, volume: VolumeId, is_settled: impl FnOnce(Timestamp) -> bool) {
        let idleness = &self.idleness;
        let Some((engine, active_at)) = idleness.active.borrow().get(&volume).cloned() else {
            return;
        };
        if self.parts.env.now().since(active_at) < IDLE_AFTER || !is_settled(active_at) {
            return;
        }
        let Some(drives) = engine
            .lease_drives_if_idle()
            .filter(|drives| self.are_confirmed(drives))
        else {
            return;
        };
        let held = Held {
            log_bytes: engine.log_bytes(),
            cached_bytes: engine.cached_bytes(),
        };
        idleness.held.update(|sum| Held {
            log_bytes: sum.log_bytes + held.log_bytes,
            cached_bytes: sum.cached_bytes + held.cached_bytes,
        });
        idleness.active.borrow_mut().remove(&volume);
        idleness.idle.borrow_mut().insert(volume, held);
        idleness.became_idle.borrow_mut().insert(volume);
        idleness.lease_drives.borrow_mut().extend(drives);
    }

    /// Keeps the drives of the idle volumes' leases from resting, and makes the volumes active if one has missed a check.
    pub(super) fn check_idle_leases(&self) {
        let are_confirmed = self.are_confirmed(&self.idleness.lease_drives.borrow());
        if !are_confirmed {
            self.activate_all();
        }
    }

    fn are_confirmed(&self, drives: &BTreeSet<DriveId>) -> bool {
        let now = self.parts.env.now();
        drives.iter().all(|drive| {
            let confirmed_at = self.parts.fabric.confirmed_at(*drive);
            confirmed_at.is_some_and(|at| now.since(at) < CONFIRMATION_AGE_MAX)
        })
    }
}
