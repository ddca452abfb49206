//! Checks that a backup is good before an older one is deleted in its favour.
//!
//! Only the objects in which the two differ are read. Damage in a shared object affects the older backup too.

use std::collections::HashSet;

use futures_util::future::{try_join, try_join_all};
use futures_util::{StreamExt as _, TryStreamExt as _, stream};

use crate::codec::Id;
use crate::page::Object;
use crate::{Entry, Error, Manifest, Repository, Result};

impl Repository {
    /// Returns the damaged objects that the next backup after each of `chosen` has in place of that one's. `read` has the
    /// fingerprints of the objects that have been read.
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
            let mut unread = Vec::new();
            for (old, new) in try_join_all(pages).await? {
                let old = HashSet::<Object>::from_iter(old.objects());
                let added = new.objects().filter(|object| !old.contains(object));
                unread.extend(added.filter(|object| read.insert(object.id.fingerprint())));
            }
            let check = async |object: Object| match self.get_object(object).await {
                Err(Error::Damaged { .. }) => Ok(vec![object.id]),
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
