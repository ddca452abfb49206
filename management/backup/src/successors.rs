//! Checks that a backup is good before an older one is deleted in its favour.
//!
//! Only the chunks in which the two differ are read. Damage in a shared chunk affects the older backup too.

use std::collections::HashSet;

use futures_util::future::{try_join, try_join_all};
use futures_util::{StreamExt as _, TryStreamExt as _, stream};

use crate::codec::Id;
use crate::{Entry, Error, Manifest, Repository, Result};

impl Repository {
    /// Returns the damaged chunks that the next backup after each of `chosen` has in place of that one's. `read` has the
    /// fingerprints of the chunks that have been read.
    pub(crate) async fn damage_in_successors(
        &self,
        entries: &[Entry],
        chosen: &[&Entry],
        read: &mut HashSet<u64>,
    ) -> Result<Vec<Id>> {
        let deleted: HashSet<_> = chosen.iter().map(|entry| entry.path()).collect();
        let staying = Vec::from_iter(
            entries
                .iter()
                .filter(|entry| entry.is_intact() && !deleted.contains(&entry.path())),
        );
        let mut damaged = Vec::new();
        for old in chosen.iter().filter(|entry| entry.is_intact()) {
            let later = staying.iter().filter(|other| {
                other.volume_uuid() == old.volume_uuid() && other.sequence() >= old.sequence()
            });
            let next = later
                .min_by_key(|other| other.sequence())
                .and_then(|next| next.manifest.as_ref());
            if let Some((old, next)) = old.manifest.as_ref().zip(next) {
                damaged.extend(self.damage_in_difference(old, next, read).await?);
            }
        }
        Ok(damaged)
    }

    async fn damage_in_difference(
        &self,
        old: &Manifest,
        new: &Manifest,
        read: &mut HashSet<u64>,
    ) -> Result<Vec<Id>> {
        let changed = Vec::from_iter(
            new.pages
                .iter()
                .filter(|(number, id)| old.pages.get(number) != Some(id)),
        );
        let mut damaged = Vec::new();
        for group in changed.chunks(self.store.depth()) {
            let pages = group.iter().map(|(number, id)| {
                try_join(
                    self.get_page(old.pages.get(number).copied()),
                    self.get_page(Some(**id)),
                )
            });
            let pairs = try_join_all(pages)
                .await?
                .into_iter()
                .flat_map(|(old, new)| old.into_iter().zip(new));
            let unread =
                pairs.filter(|(old, new)| new != old && *new != Id::ZEROES && read.insert(new.fingerprint()));
            let check = async |(_, id)| match self.get_chunk(id).await {
                Err(Error::Damaged { .. }) => Ok(vec![id]),
                result => result.map(|_| Vec::new()),
            };
            damaged.extend(
                stream::iter(unread)
                    .map(check)
                    .buffer_unordered(self.store.depth())
                    .try_concat()
                    .await?,
            );
        }
        Ok(damaged)
    }
}
