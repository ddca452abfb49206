//! The uses of a backup that create no volume: an image, a restore in place, and reads of single parts.

use std::cell::RefCell;
use std::ops::Range;
use std::pin::pin;

use futures_util::StreamExt as _;
use weft_backup::{CHUNK_BYTES, Description, Entry, Manifest, Reader, Repository};
use weft_client::{ByteRange, Client, Error, Result};
use weft_message::message;

use super::restore::{joined, newest};
use super::{Backups, Choice, RestoreOptions, Restored, of_repository};
use crate::export::Sink as _;
use crate::image::{Exported, ImageFile, ImageTarget};
use crate::import::BATCH_CHUNKS;
use crate::update::{Update, check_block_size};
use crate::{Observer, unless_interrupted};

/// A complete backup, and its repository.
pub struct OpenBackup {
    repository: Repository,
    manifest: Manifest,
}

impl Backups {
    /// Opens the newest of the chosen backups.
    pub async fn open_backup(&self, choice: Choice<'_>, observer: &impl Observer) -> Result<OpenBackup> {
        let open = async {
            let repository = self.open().await?;
            let manifest = newest(&repository, choice).await?;
            Ok(OpenBackup { repository, manifest })
        };
        unless_interrupted(observer, open).await
    }
}

impl OpenBackup {
    /// Returns what the backup holds.
    #[must_use]
    pub fn description(&self) -> &Description {
        &self.manifest.description
    }

    /// Returns a reader of any part.
    #[must_use]
    pub fn into_reader(self) -> Reader {
        Reader::new(self.repository, self.manifest)
    }

    /// Gives `write` the chunks that may have data, in order, with the offset at which they end. Returns the ranges that
    /// `skips_damage` has left out.
    async fn copy(
        &self,
        skips_damage: bool,
        observer: &impl Observer,
        mut write: impl AsyncFnMut(Vec<(u64, Vec<u8>)>, u64) -> Result<()>,
    ) -> Result<Vec<ByteRange>> {
        let skipped = RefCell::new(Vec::new());
        let skips = |range: Range<u64>| {
            skipped.borrow_mut().extend(skips_damage.then_some(range));
            skips_damage
        };
        let copy = async {
            let mut batches = pin!(
                self.repository
                    .contents(&self.manifest, &skips)
                    .chunks(BATCH_CHUNKS)
            );
            while let Some(batch) = batches.next().await {
                let batch: Vec<_> = batch
                    .into_iter()
                    .collect::<Result<_, _>>()
                    .map_err(of_repository)?;
                let end = batch.last().map_or(0, |(offset, _)| offset + CHUNK_BYTES);
                write(batch, end).await?;
                observer.progress(end, Some(self.description().size_bytes));
            }
            Ok(())
        };
        let copied = unless_interrupted(observer, self.repository.without_prunes(copy)).await;
        self.repository.unlocked().await;
        copied.map(|()| joined(skipped.take()))
    }

    /// Writes the backup as a raw image. Also returns the damaged ranges, which `skip_damaged` turns into zeroes.
    pub async fn export(
        &self,
        target: ImageTarget<'_>,
        skip_damaged: bool,
        observer: &impl Observer,
    ) -> Result<(Exported, Vec<ByteRange>)> {
        let backup = self.description();
        let mut file = unless_interrupted(observer, ImageFile::create(target, backup.size_bytes)).await?;
        let skipped = self
            .copy(skip_damaged, observer, async |chunks, _| file.write(chunks).await)
            .await?;
        Ok((
            unless_interrupted(observer, file.finish(backup.block_bytes)).await?,
            skipped,
        ))
    }

    /// Gives the volume `name` the backup's contents, and keeps its former ones as a snapshot. Its settings stay.
    ///
    /// # Errors
    /// `Refused` if the volume is attached, has another block size, or would hold encrypted data as plaintext.
    pub async fn restore_into(
        &self,
        client: &Client,
        name: &str,
        how: RestoreOptions,
        observer: &impl Observer,
    ) -> Result<Restored> {
        let backup = self.description();
        let volume = client.updatable_volume(name).await?;
        check_block_size(&volume, backup.block_bytes)?;
        if backup.encrypted && !volume.services.is_encrypted() && !how.no_encrypt {
            return Err(Error::refused(message!(
                "backup {} is of an encrypted volume, and volume {name} is not encrypted; accept that with --no-encrypt",
                backup.name
            )));
        }
        let mut entry = [Entry {
            name: backup.name.clone(),
            is_complete: true,
            manifest: Some(self.manifest.clone()),
            has_damaged_object: false,
        }];
        self.repository
            .recall_damage(&mut entry)
            .await
            .map_err(of_repository)?;
        if !entry[0].is_intact() && !how.skip_damaged {
            return Err(Error::refused(message!(
                "backup {} is damaged; choose another one, or let its damaged parts become zeroes with --skip-damaged",
                backup.name
            )));
        }
        let mut update = Update::begin(client, name, "restore").await?;
        let work = async {
            update.grow_to(backup.size_bytes).await?;
            let write = async |chunks, end| update.write(chunks, end).await;
            let skipped = self.copy(how.skip_damaged, observer, write).await?;
            Ok((
                skipped,
                unless_interrupted(observer, update.finish_disk(backup.size_bytes)).await?,
            ))
        };
        let done: Result<_> = work.await;
        if done.is_err() {
            update.abandon(observer).await;
        }
        let (skipped, updated) = done?;
        Ok(Restored {
            volume: name.to_owned(),
            bytes: update.size_bytes(),
            backup: backup.name.to_string(),
            skipped,
            update: Some(updated),
        })
    }
}
