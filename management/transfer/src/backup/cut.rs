//! Cuts: the volumes that one schedule covers get their snapshots at one point in time, and are then backed up one by one.

use weft_client::Result;
use weft_proto::id::{SnapshotId, VolumeId};
use weft_state::map::{Phase, Volume};
use weft_state::services::{GROUP_VOLUMES_MAX, Purpose, Snapshot};

use super::create::prefix_of;
use super::scheduled::Work;

/// Returns the snapshots of `volume` that are parts of cuts for the repository with this `prefix`, from the oldest on.
pub(super) fn cuts<'a>(
    volume: &'a Volume,
    prefix: &str,
) -> impl DoubleEndedIterator<Item = (SnapshotId, &'a Snapshot)> {
    let snapshots = volume
        .services
        .snapshots
        .iter()
        .map(|(id, snapshot)| (*id, snapshot));
    snapshots.filter(move |(_, one)| {
        one.group.is_some()
            && one.is_ready()
            && one.purpose() == Purpose::Backup
            && one.name.starts_with(prefix)
    })
}

/// Joins the groups that share a key, and returns the members of each.
fn connected<T>(members: impl Iterator<Item = (T, Vec<String>)>) -> Vec<Vec<T>> {
    let mut groups: Vec<(Vec<T>, Vec<String>)> = Vec::new();
    for (member, mut keys) in members {
        let mut joined = Vec::new();
        let own = keys.clone();
        for (mut others, theirs) in
            groups.extract_if(.., |(_, theirs)| own.iter().any(|key| theirs.contains(key)))
        {
            others.append(&mut joined);
            joined = others;
            keys.extend(theirs.into_iter().filter(|key| !own.contains(key)));
        }
        joined.push(member);
        groups.push((joined, keys));
    }
    groups.into_iter().map(|(members, _)| members).collect()
}

/// Whether a snapshot of `volume` can be expected to succeed at once.
pub(super) fn is_ready(volume: &Volume) -> bool {
    matches!(volume.phase, Phase::Serving { .. }) && !volume.services.is_in_flux()
}

impl Work {
    /// Returns the groups of volumes that need a cut for the present interval. If a pool has too many volumes for one cut,
    /// those of a selector stay together, and then those with neighbouring names.
    pub(super) fn uncut_groups(&self) -> Vec<Vec<&Volume>> {
        let prefix = prefix_of(&self.repository);
        let uncut = self
            .assignment
            .volumes(&self.map)
            .filter(|(volume, schedule, status)| {
                let mut times = cuts(volume, &prefix)
                    .map(|(_, cut)| cut.created_at)
                    .chain(status.last_at);
                !times.any(|time| schedule.is_current(time, self.now))
            });
        let mut uncut = Vec::from_iter(uncut.map(|(volume, ..)| volume));
        uncut.sort_by_key(|volume| &volume.name);
        let rules = |volume: &Volume| self.map.backup_rules(volume, &self.assignment.name);
        let mut groups = Vec::new();
        for all in connected(
            uncut
                .into_iter()
                .map(|volume| (volume, rules(volume).shared_by(""))),
        ) {
            let selections = connected(
                all.into_iter()
                    .map(|volume| (volume, rules(volume).shared_by("selector:"))),
            );
            let mut open = Vec::new();
            for part in selections
                .iter()
                .flat_map(|selection| selection.chunks(GROUP_VOLUMES_MAX))
            {
                if open.len() + part.len() > GROUP_VOLUMES_MAX {
                    groups.push(std::mem::take(&mut open));
                }
                open.extend(part);
            }
            groups.push(open);
        }
        groups.retain(|group| group.len() > 1);
        groups
    }

    /// Returns the cuts of `volume` that are newer than its last backup.
    fn unstored<'a>(
        &self,
        volume: &'a Volume,
        prefix: &'a str,
    ) -> impl Iterator<Item = (SnapshotId, &'a Snapshot)> {
        let status = volume.services.backups.get(&self.assignment.name);
        let last_at = status.and_then(|status| status.last_at);
        cuts(volume, prefix).filter(move |(_, cut)| Some(cut.created_at) > last_at)
    }

    /// Returns the members of `group` that wait until the others have stored the last cut, or `None` if the next cut is due.
    /// The group does not wait for a volume that fails, nor for a first backup that `is_running`, which may take days.
    pub(super) fn ahead(
        &self,
        group: &[&Volume],
        is_running: impl Fn(VolumeId) -> bool,
    ) -> Option<Vec<VolumeId>> {
        let prefix = prefix_of(&self.repository);
        let (behind, ahead): (Vec<&Volume>, _) = group
            .iter()
            .partition(|volume| self.unstored(volume, &prefix).next().is_some());
        let is_awaited = |volume: &&Volume| {
            let status = volume.services.backups.get(&self.assignment.name);
            let is_first = status.is_none_or(|status| status.last_at.is_none());
            let has_failed = status.is_some_and(|status| status.error.is_some());
            is_ready(volume) && !has_failed && !(is_first && is_running(volume.id))
        };
        let waiting = ahead.iter().map(|volume| volume.id);
        behind.iter().any(is_awaited).then(|| waiting.collect())
    }

    /// Remembers why `volumes` have missed their cut, or with `None` that they have not.
    pub(super) fn note_cut(&self, volumes: &[&Volume], failure: Option<impl ToString>) {
        let mut left_out = self.assignment.left_out.borrow_mut();
        for volume in volumes {
            match &failure {
                Some(failure) => left_out.insert(volume.id, failure.to_string()),
                None => left_out.remove(&volume.id),
            };
        }
    }

    /// Takes the snapshots of `group`.
    pub(super) async fn cut(&self, group: &[&Volume]) -> Result<()> {
        let client = &self.assignment.client;
        let prefix = prefix_of(&self.repository);
        for volume in group {
            let unused = self
                .unstored(volume, &prefix)
                .filter(|(_, cut)| cut.holds.is_empty());
            // Cuts would pile up on a volume whose backups are slow. The first may belong to an interrupted backup.
            for (id, _) in unused.skip(1) {
                client.retire_snapshot(volume.id, id).await?;
            }
        }
        let name = prefix + &crate::time_for_names(client).await?;
        let ids = Vec::from_iter(group.iter().map(|volume| volume.id));
        client.cut_for_backups(&ids, &name).await
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_volume_with_two_schedules_joins_their_groups() {
        let members = [(1, "a"), (2, "b"), (3, ""), (4, "c"), (5, "a b"), (6, "")];
        let keyed =
            members.map(|(member, keys)| (member, keys.split_whitespace().map(str::to_owned).collect()));
        assert_eq!(
            connected(keyed.into_iter()),
            [vec![3], vec![4], vec![2, 1, 5], vec![6]]
        );
    }
}
