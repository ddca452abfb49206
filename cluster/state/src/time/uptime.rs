//! The committed uptime, and the periods that run by it.
//!
//! The committed value lags, so a period starts only with the next [`crate::Command::Tick`]. That also starts the periods which an
//! upgrade or a recovery finds.

use std::collections::BTreeMap;

use crate::map::security::Summary;
use crate::model::record::Services;
use crate::state::Violation;
use crate::state::trust::Security;
use crate::{ClusterState, Reply};

impl ClusterState {
    pub(crate) fn tick(&mut self, uptime: u64, time: u64) -> Reply {
        // A late tick of a former leader would start periods too early.
        if uptime < self.map.uptime {
            return Reply::Unchanged;
        }
        let mut has_changed = std::mem::replace(&mut self.map.uptime, uptime) != uptime;
        let unstarted = self
            .map
            .existing_volumes()
            .filter(|volume| volume.services.period_ends().any(|end| end.is_none()));
        for id in Vec::from_iter(unstarted.map(|volume| volume.id)) {
            if let Some(volume) = self.any_volume_mut(id) {
                volume.services.start_periods(rounded_up(uptime));
                has_changed = true;
            }
        }
        has_changed |= self.tick_stop(uptime, rounded_up(uptime));
        has_changed |= self.security.period_ends().any(|end| end.is_none());
        if self.security.tick(uptime, time) {
            let trust = &mut self.security.trust;
            trust.version += 1;
            self.map.security = Summary {
                phase: trust.phase,
                version: trust.version,
            };
        }
        self.reply_to_change(has_changed)
    }
}

/// A tick counts whole seconds, and a period must not gain the rest.
fn rounded_up(uptime: u64) -> u64 {
    uptime.saturating_add(1)
}

impl Services {
    /// Returns the uptime at which each period ends, or `None` for one that has not started.
    pub fn period_ends(&self) -> impl Iterator<Item = Option<u64>> {
        let snapshots = self.snapshots.values().filter_map(|snapshot| {
            let every = snapshot.schedule()?;
            Some(snapshot.retained_until(every, self.schedules.get(&every)?))
        });
        snapshots.chain(self.deletion().map(|trashed| trashed.retained_until()))
    }

    fn start_periods(&mut self, uptime: u64) {
        self.start_trash_period(uptime);
        // Snapshots from before an upgrade or a recovery are as old as their place in the schedule says.
        let mut ages: BTreeMap<u64, u64> = BTreeMap::new();
        for snapshot in self.snapshots.values_mut().rev() {
            let Some(every) = snapshot.schedule() else {
                continue;
            };
            let age = ages.entry(every).or_default();
            snapshot
                .uptime
                .get_or_insert(uptime.cast_signed().saturating_sub_unsigned(*age));
            *age = age.saturating_add(every);
        }
    }
}

impl Security {
    /// As [`Services::period_ends`].
    pub fn period_ends(&self) -> impl Iterator<Item = Option<u64>> {
        let credentials = self.trust.credentials.iter().filter_map(|(name, grant)| {
            let certificate = grant
                .holder
                .certificate
                .as_ref()
                .filter(|certificate| !certificate.has_ended)?;
            Some(self.deadlines.of_credential(name, certificate.expires_at))
        });
        credentials.chain(
            self.trust
                .tokens
                .keys()
                .map(|id| self.deadlines.tokens.get(id).copied()),
        )
    }

    /// Starts and ends the lifetimes of credentials and tokens. Returns whether the trust list has changed.
    fn tick(&mut self, uptime: u64, time: u64) -> bool {
        let before = std::mem::take(&mut self.deadlines);
        let end_of = |from: u64, to: u64| rounded_up(uptime).saturating_add(to.saturating_sub(from));
        let mut has_changed = false;
        for (name, grant) in &mut self.trust.credentials {
            let Some(certificate) = grant
                .holder
                .certificate
                .as_mut()
                .filter(|certificate| !certificate.has_ended)
            else {
                continue;
            };
            let expiry = certificate.expires_at;
            let deadline = before
                .of_credential(name, expiry)
                .unwrap_or(end_of(certificate.issued_at, expiry));
            if deadline <= uptime {
                certificate.has_ended = true;
                has_changed = true;
            } else {
                self.deadlines
                    .credentials
                    .insert(name.clone(), (expiry, deadline));
            }
        }
        self.trust.tokens.retain(|id, token| {
            let deadline = before
                .tokens
                .get(id)
                .copied()
                .unwrap_or(end_of(time, token.expires_at));
            let is_valid = deadline > uptime;
            self.deadlines
                .tokens
                .extend(is_valid.then(|| (id.clone(), deadline)));
            has_changed |= !is_valid;
            is_valid
        });
        has_changed
    }
}

/// The uptime never falls, and no period in the trash starts in the past.
pub(crate) fn trash_lasts_its_period(before: &ClusterState, after: &ClusterState) -> Vec<Violation> {
    let start = |state: &ClusterState, id| state.map.volumes.get(id)?.services.deletion()?.uptime;
    let early = after.map.volumes.keys().filter(|id| {
        start(after, *id).is_some_and(|new| Some(new) != start(before, *id) && new < before.map.uptime)
    });
    let has_fallen = after.map.uptime < before.map.uptime;
    early
        .map(|id| format!("the period of {id} in the trash starts in the past"))
        .chain(has_fallen.then(|| "the uptime has fallen".to_owned()))
        .collect()
}
