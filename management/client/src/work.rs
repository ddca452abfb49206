//! The background work that is in progress, for lists of tasks.

use std::collections::BTreeSet;

use weft_state::Scope;
use weft_state::scope::{Listing, Page};

use crate::{Client, Result, view};

/// Work that the cluster does for an operator, and whose progress any agent can compute.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WorkKind {
    /// The drain of a node.
    DrainNode,
    /// The drain of a drive.
    DrainDrive,
    /// The flattening of a clone.
    Flatten,
    /// The change of a volume's erasure code.
    Reencode,
    /// The move of a volume to another pool.
    PoolMove,
    /// The scrub of a volume.
    Scrub,
    /// The rotation of the cluster key. Its subject is `cluster`.
    RotateKey,
    /// The de-duplication of a pool.
    Dedup,
}

impl Client {
    /// Returns the names of the first `limit` objects after the name `after`, on which work of this `kind` is in progress.
    pub async fn work_in_progress(
        &self,
        kind: WorkKind,
        after: Option<&str>,
        limit: usize,
    ) -> Result<Vec<String>> {
        let page = |listing| Page {
            listing,
            after: after.map(str::to_owned),
            limit,
        };
        let mut names = match kind {
            WorkKind::Flatten => self.listed(page(Listing::Flattening)).await?,
            WorkKind::Reencode => self.listed(page(Listing::Reencoding)).await?,
            WorkKind::PoolMove => self.listed(page(Listing::Moving)).await?,
            WorkKind::Scrub => self.listed(page(Listing::Scrubbing)).await?,
            WorkKind::DrainNode => {
                let nodes = self.map_without_volumes().await?.nodes.into_values();
                nodes.filter(|node| node.draining).map(|node| node.name).collect()
            }
            WorkKind::DrainDrive => {
                let map = self.map_without_volumes().await?;
                let draining = view::drives(&map).filter(|drive| drive.draining.is_some());
                draining.map(|drive| drive.name.clone()).collect()
            }
            WorkKind::RotateKey => {
                Vec::from_iter((!self.is_key_rotated().await?).then(|| "cluster".to_owned()))
            }
            WorkKind::Dedup if self.listed(Page::first(Listing::Stores)).await?.is_empty() => Vec::new(),
            WorkKind::Dedup => {
                let pools = self.dedup_status(None).await?.into_iter();
                pools
                    .filter(|pool| !pool.is_done())
                    .map(|pool| pool.pool)
                    .collect()
            }
        };
        names.retain(|name| after.is_none_or(|after| **name > *after));
        names.sort();
        names.truncate(limit);
        Ok(names)
    }

    /// Whether no volume needs another cluster key than the current one.
    pub async fn is_key_rotated(&self) -> Result<bool> {
        Ok(self.listed(Page::first(Listing::FormerKey)).await?.is_empty())
    }

    async fn listed(&self, page: Page) -> Result<Vec<String>> {
        let map = self.map_of(&Scope::of_page(page.clone())).await?;
        let mut reencoding = BTreeSet::new();
        if page.listing == Listing::Reencoding && !map.volumes.is_empty() {
            let verdicts = self.assessment_for(&map).await?.protection;
            let verdicts = verdicts.iter().filter(|(_, verdict)| verdict.is_reencoding());
            reencoding.extend(verdicts.map(|(id, _)| *id));
        }
        let listed = page.select(&map, map.volumes.values(), &reencoding);
        Ok(listed.into_iter().map(|volume| volume.name.clone()).collect())
    }
}
