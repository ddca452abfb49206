//! The repository's memory of damaged objects: an empty file for each, until a backup has stored the object again.

use std::collections::{HashMap, HashSet};

use futures_util::{Stream, StreamExt as _, stream};
use object_store::path::Path;

use crate::codec::Id;
use crate::page::Page;
use crate::{Entry, Error, Repository, Result};

const DAMAGED: &str = "damaged";

pub(crate) fn mark_path(id: Id) -> Path {
    Path::from_iter([DAMAGED, &hex::encode(id.0)])
}

impl Repository {
    pub(crate) async fn marked(&self) -> Result<HashSet<Id>> {
        let ids = self
            .store
            .files(&DAMAGED.into(), |file| {
                Id::parse(&file.name).filter(|_| !file.is_withdrawn())
            })
            .await?;
        Ok(ids.into_iter().collect())
    }

    pub(crate) async fn mark(&self, id: Id) -> Result<()> {
        self.store.write(&mark_path(id), Vec::new()).await
    }

    /// Marks the object `id` if `read` has found it damaged, and the repository can be written.
    pub(crate) async fn remembering<T>(&self, id: Id, read: impl Future<Output = Result<T>>) -> Result<T> {
        let result = read.await;
        if matches!(result, Err(Error::Damaged { .. })) {
            let _ = self.mark(id).await;
        }
        result
    }

    /// Reads each index page of `entries` once. A damaged one is `None`.
    pub(crate) fn pages_of<'a>(
        &self,
        entries: impl Iterator<Item = &'a Entry>,
    ) -> impl Stream<Item = Result<(Id, Option<Page>)>> {
        let ids: HashSet<Id> = entries
            .flat_map(|entry| &entry.manifest)
            .flat_map(|manifest| manifest.pages.values().copied())
            .collect();
        let read = move |id| async move {
            match self.get_page(Some(id)).await {
                Err(Error::Damaged { .. }) => Ok((id, None)),
                page => Ok((id, Some(page?))),
            }
        };
        stream::iter(ids).map(read).buffer_unordered(self.store.depth())
    }

    /// Sets [`Entry::has_damaged_object`] by what earlier commands have found.
    pub async fn recall_damage(&self, entries: &mut [Entry]) -> Result<()> {
        let marked = self.marked().await?;
        if !marked.is_empty() {
            self.find_damage(entries, |id| marked.contains(id)).await?;
        }
        Ok(())
    }

    /// Flags the entries with a damaged page, or with another object that `is_damaged`. Returns those objects.
    pub(crate) async fn find_damage(
        &self,
        entries: &mut [Entry],
        is_damaged: impl Fn(&Id) -> bool,
    ) -> Result<HashSet<Id>> {
        let mut by_page = HashMap::new();
        let mut pages = self.pages_of(entries.iter());
        while let Some((id, page)) = pages.next().await.transpose()? {
            let damaged = page.map_or(vec![id], |page| {
                page.objects()
                    .map(|object| object.id)
                    .filter(&is_damaged)
                    .collect()
            });
            by_page.extend((!damaged.is_empty()).then_some((id, damaged)));
        }
        drop(pages);
        for entry in entries {
            let mut pages = entry.manifest.iter().flat_map(|manifest| manifest.pages.values());
            entry.has_damaged_object = pages.any(|id| by_page.contains_key(id));
        }
        Ok(by_page.into_values().flatten().collect())
    }
}
