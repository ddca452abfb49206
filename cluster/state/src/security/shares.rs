//! How callers share a limit, so that no caller can crowd out an administrator.

use std::collections::BTreeMap;

/// Returns how much of the limit `max` the roles below administrator may fill. The last eighth is left for administrators and
/// for the cluster's own work, such as scheduled backups.
#[must_use]
pub const fn lesser_share(max: usize) -> usize {
    max - max.div_ceil(8)
}

/// Chooses the entry that a full table drops: the oldest entry of the owner with the most entries. A busy caller then pushes
/// out only its own entries. `entries` has each entry's owner and key, oldest first.
pub fn oldest_of_busiest<Owner: Ord, Key>(entries: impl IntoIterator<Item = (Owner, Key)>) -> Option<Key> {
    let mut owners: BTreeMap<Owner, (usize, Key)> = BTreeMap::new();
    for (owner, key) in entries {
        let (count, _) = owners.entry(owner).or_insert((0, key));
        *count += 1;
    }
    let busiest = owners.into_values().max_by_key(|(count, _)| *count);
    busiest.map(|(_, oldest)| oldest)
}
