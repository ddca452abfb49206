//! The first step of a pass: lists the blocks of the store and of its volumes, and gets their fingerprints.
//!
//! The *catalog* keeps the fingerprints for the next pass, so each version of a block is read once.

use std::rc::Rc;

use futures_util::future::try_join_all;
use weft_proto::dedup::FINGERPRINTS_MAX;
use weft_proto::units::{BLOCK_BYTES, Lba};

use super::{Fingerprints, Outcome, PRESENT, Pass, STORE, USED, Uses, ask};
use crate::dedup::list::{Reader, Writer};
use crate::dedup::sort::Sorter;
use crate::dedup::workspace::{CATALOGS, HEADER, Workspace};
use crate::dedup::{Blocks, Place, Version};
use crate::error::VolumeError;

/// The catalog of the last pass. Each row has a volume, a [`Version`] and its fingerprint, and they ascend.
struct Known {
    rows: Reader<5>,
    next: Option<[u64; 5]>,
}

impl Known {
    async fn open(mut rows: Reader<5>) -> Result<Self, VolumeError> {
        let next = rows.next().await?;
        Ok(Self { rows, next })
    }

    /// Returns the fingerprint of a block behind those of earlier calls, or 0.
    async fn fingerprint(&mut self, volume: u64, version: Version) -> Result<u64, VolumeError> {
        let [lba, epoch, counter] = version.numbers();
        let wanted = [volume, lba, epoch, counter];
        while let Some([key @ .., fingerprint]) = self.next {
            if key >= wanted {
                return Ok(if key == wanted { fingerprint } else { 0 });
            }
            self.next = self.rows.next().await?;
        }
        Ok(0)
    }
}

impl Pass<'_> {
    fn sources(&self) -> impl Iterator<Item = (u64, &Rc<dyn Blocks>)> {
        let members = self.members.iter().map(|(volume, blocks)| (volume.0, blocks));
        [(STORE, &self.own)].into_iter().chain(members)
    }

    /// Notes the uses of the store, writes the new catalog, and returns the fingerprints of all blocks that are not shared.
    pub(super) async fn scan<'a>(
        &self,
        workspace: &'a Workspace<'a>,
        uses: &mut Uses<'a>,
        outcome: &mut Outcome,
    ) -> Result<Fingerprints<'a>, VolumeError> {
        let header = workspace.reader::<1>(HEADER.start).next().await?;
        let old = usize::from(header == Some([1]));
        let new = 1 - old;
        workspace.clear(&CATALOGS[new..=new]).await?;
        let mut known = Known::open(workspace.reader(CATALOGS[old].start)).await?;
        let mut catalog = Writer::new(workspace, CATALOGS[new].start);
        let mut sorter = Sorter::new(workspace);
        for (volume, blocks) in self.sources() {
            let mut next = Some(Lba(0));
            let mut is_readable = true;
            while let Some(from) = next {
                let Some((own, behind)) = self.list_page(workspace, volume, blocks, from, uses).await? else {
                    break;
                };
                let mut fingerprints = Vec::with_capacity(own.len());
                for version in &own {
                    fingerprints.push(known.fingerprint(volume, *version).await?);
                }
                // Each further page would wait as long.
                if is_readable {
                    let hashed = hash_unknown(workspace, &**blocks, &own, &mut fingerprints).await?;
                    is_readable = hashed.is_some();
                    outcome.hashed_blocks += hashed.unwrap_or(0);
                }
                for (version, fingerprint) in own.iter().zip(fingerprints).filter(|(_, found)| *found != 0) {
                    let [lba, epoch, counter] = version.numbers();
                    catalog.push([volume, lba, epoch, counter, fingerprint]).await?;
                    sorter.push([fingerprint, volume, lba, epoch, counter]).await?;
                }
                next = behind;
            }
            outcome.absent_volumes += u32::from(next.is_some() || !is_readable);
        }
        catalog.finish().await?;
        let mut header = Writer::new(workspace, HEADER.start);
        header.push([new as u64]).await?;
        header.finish().await?;
        workspace.clear(&CATALOGS[old..=old]).await?;
        Ok(sorter)
    }

    /// Only notes the uses of the store, and drops both catalogs.
    pub(super) async fn list_uses<'a>(
        &self,
        workspace: &'a Workspace<'a>,
        uses: &mut Uses<'a>,
        outcome: &mut Outcome,
    ) -> Result<(), VolumeError> {
        workspace.clear(&CATALOGS).await?;
        for (volume, blocks) in self.sources() {
            let mut next = Some(Lba(0));
            while let Some(from) = next
                && let Some((_, behind)) = self.list_page(workspace, volume, blocks, from, uses).await?
            {
                next = behind;
            }
            outcome.absent_volumes += u32::from(next.is_some());
        }
        Ok(())
    }

    /// Notes the uses in one page of a volume. Returns its blocks that are not shared, and where the next page begins.
    async fn list_page<'a>(
        &self,
        workspace: &'a Workspace<'a>,
        volume: u64,
        blocks: &Rc<dyn Blocks>,
        from: Lba,
        uses: &mut Uses<'a>,
    ) -> Result<Option<(Vec<Version>, Option<Lba>)>, VolumeError> {
        let Some(page) = ask(workspace, || blocks.list(from)).await? else {
            // Without the list of the store, its blocks could be taken for free.
            return if volume == STORE {
                Err(VolumeError::StoreUnavailable)
            } else {
                Ok(None)
            };
        };
        let mut own = Vec::new();
        for block in &page.blocks {
            match block.place {
                Place::Store(store_lba) => uses.push([store_lba.0, USED]).await?,
                Place::Own { .. } => own.push(block.version),
            }
            if volume == STORE {
                uses.push([block.version.lba.0, PRESENT]).await?;
            }
        }
        if volume != STORE {
            self.done_bytes
                .update(|done| done + (page.blocks.len() * BLOCK_BYTES) as u64);
        }
        Ok(Some((own, page.next)))
    }
}

/// Fills in the `fingerprints` that are 0. Returns how many those are, or `None` if the owner does not give them all.
async fn hash_unknown(
    workspace: &Workspace<'_>,
    blocks: &dyn Blocks,
    versions: &[Version],
    fingerprints: &mut [u64],
) -> Result<Option<u64>, VolumeError> {
    let unknown = Vec::from_iter((0..versions.len()).filter(|index| fingerprints[*index] == 0));
    let calls = unknown.chunks(FINGERPRINTS_MAX).map(|indexes| {
        ask(workspace, move || {
            blocks.fingerprints(indexes.iter().map(|index| versions[*index]).collect())
        })
    });
    for (indexes, reply) in unknown.chunks(FINGERPRINTS_MAX).zip(try_join_all(calls).await?) {
        let Some(reply) = reply else {
            return Ok(None);
        };
        for (index, fingerprint) in indexes.iter().zip(reply) {
            fingerprints[*index] = fingerprint;
        }
    }
    Ok(Some(unknown.len() as u64))
}
