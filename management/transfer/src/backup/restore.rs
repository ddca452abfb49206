//! Restoring a backup: fills a volume that is named after the backup, and gives it its name at the end.

use serde::Serialize;
use weft_backup::Sink;
use weft_client::{
    Client, Contents, Error, Reference, Result, VolumeOptions, VolumeSpec, format_bytes, validate,
};
use weft_state::Feature;

use super::{Backups, named, of_repository, of_volume};
use crate::Observer;

/// A volume that was restored.
#[derive(Clone, Debug, Serialize)]
pub struct Restored {
    /// Its name.
    pub volume: String,
    /// Its size.
    pub bytes: u64,
    /// `VOLUME@BACKUP` that it has come from.
    pub backup: String,
}

struct NewVolume<'a> {
    contents: Contents,
    observer: &'a dyn Observer,
}

impl Sink for NewVolume<'_> {
    async fn write(&self, offset: u64, data: Vec<u8>) -> weft_backup::Result<()> {
        self.contents.write(offset, data).await.map_err(of_volume)?;
        self.observer.progress(offset, Some(self.contents.size_bytes()));
        Ok(())
    }
}

/// Returns the end of the last block that has been written.
async fn written_to(contents: &Contents) -> Result<u64> {
    let (mut end, mut next) = (0, Some(0));
    while let Some(offset) = next {
        let ranges;
        (ranges, next) = contents.changes(None, offset).await?;
        end = ranges.last().map_or(end, |last| last.offset + last.length);
    }
    Ok(end)
}

impl Backups {
    /// Creates the volume `name` from `VOLUME@BACKUP`, or from the newest backup of `VOLUME`, or resumes that. With
    /// `no_encrypt` it is not encrypted even if the original was.
    ///
    /// # Errors
    /// `Refused` if the name is taken, or the backup is damaged.
    pub async fn restore(
        &self,
        client: &Client,
        source: &str,
        name: &str,
        options: &VolumeOptions,
        no_encrypt: bool,
        observer: &impl Observer,
    ) -> Result<Restored> {
        validate::name("volume name", name)?;
        let (source, repository) = (Reference::parse(source)?, self.open().await?);
        let refused = |message: String| Err(Error::refused(message));
        let entries = repository
            .list(Some(source.volume))
            .await
            .map_err(of_repository)?;
        let chosen =
            named(entries.iter().filter(|entry| entry.is_complete), Some(source)).map_err(of_repository)?;
        // It could be the newest.
        if let Some(damaged) = chosen.iter().find(|entry| entry.manifest.is_none()) {
            return refused(format!("backup {} is damaged; name another one", damaged.name));
        }
        let manifest = chosen
            .last()
            .and_then(|entry| entry.manifest.as_ref())
            .expect("one that is not damaged");
        let (backup, map) = (&manifest.description, client.map().await?);
        if map.volume_named(name).is_some() {
            return refused(format!(
                "volume {name} exists; a restore creates a new volume, so choose another name"
            ));
        }
        let partial = format!(
            "{name:.100}.restoring-{:016x}",
            u128::from_be_bytes(backup.snapshot_uuid) as u64
        );
        let mut spec = VolumeSpec::new(&partial, backup.size_bytes);
        (spec.block_bytes, spec.encrypt) = (backup.block_bytes, backup.encrypted && !no_encrypt);
        spec.compression = Some(backup.compression).filter(|codec| !codec.is_off());
        spec.apply(options);
        if spec.size_bytes < backup.size_bytes {
            return refused(format!(
                "--size is less than the backup's {}",
                format_bytes(backup.size_bytes)
            ));
        }
        map.require(Feature::Contents)?;
        if let Some(warning) = client.check_room_for_copy(&spec.pool, backup.size_bytes).await? {
            observer.note(&warning);
        }
        match map.volume_named(&partial) {
            Some(known)
                if known.size_bytes != spec.size_bytes || known.services.key.is_some() != spec.encrypt =>
            {
                return refused(format!(
                    "an interrupted restore had other options; run `weft volume delete {partial}`"
                ));
            }
            Some(_) => observer.note(&format!("resuming the restore into volume {partial}")),
            None => drop(client.create_volume(&spec).await?),
        }
        let fill = async {
            let contents = client.contents(&partial).await?;
            let written_to = written_to(&contents).await?;
            let sink = NewVolume { contents, observer };
            repository
                .restore(manifest, &sink, written_to)
                .await
                .map_err(of_repository)?;
            client.rename_volume(&partial, name).await
        };
        fill.await.inspect_err(|_| {
            observer.note(&format!(
                "run the command again to resume, or `weft volume delete {partial}`"
            ));
        })?;
        Ok(Restored {
            volume: name.to_owned(),
            bytes: spec.size_bytes,
            backup: backup.name.to_string(),
        })
    }
}
