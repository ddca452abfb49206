//! The volume that an import or a restore fills. It has a temporary name, and no host can attach it.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use weft_message::{Reason, message};
use weft_proto::contents::data_runs;
use weft_proto::filter;
use weft_state::map::Volume;
use weft_state::model::{Kind, Operation};
use weft_state::services::{FillCommand, Filling, Lease};
use weft_state::{ClusterMap, Command, Scope};

use crate::lease::Renewer;
use crate::pool::pool_named;
use crate::volume::volume_named;
use crate::{Client, Contents, Error, Result, VolumeSpec, format_bytes, view};

/// A writer that has not renewed its lease for this long gives way to the next attempt.
const WRITER_TIMEOUT: Duration = Duration::from_secs(2 * Lease::RENEWAL.as_secs() + 2);

/// Call [`Self::finish`] or [`Self::stop`].
#[derive(Debug)]
pub struct UnfinishedVolume {
    client: Client,
    /// As it was at the start.
    volume: Volume,
    contents: Contents,
    done_bytes: Arc<AtomicU64>,
    renewer: Renewer,
}

impl Client {
    /// Checks the settings and the size of `spec`, before slow work that precedes [`Client::begin_filling`].
    ///
    /// # Errors
    /// As [`VolumeSpec::resolve`]. `Refused` if the volume would be too large.
    pub async fn check_volume_spec(&self, spec: &VolumeSpec) -> Result<()> {
        let map = self.map_without_volumes().await?;
        spec.resolve(&map)?;
        let geometry = spec
            .options
            .geometry
            .unwrap_or(pool_named(&map, spec.pool())?.geometry);
        Ok(map.check_volume_size(spec.size_bytes(), geometry)?)
    }

    /// Creates the volume of `spec` under `temporary_name`, or resumes the one that has the same `source`. Leftovers of other
    /// attempts at that name are deleted. `note` learns of both.
    ///
    /// # Errors
    /// As [`Client::create_volume`]. `Refused` if another attempt is running, or the resumed one had other options.
    pub async fn begin_filling(
        &self,
        spec: &VolumeSpec,
        temporary_name: &str,
        source: Option<[u8; 16]>,
        note: impl Fn(&str),
    ) -> Result<UnfinishedVolume> {
        let map = self.map_with(&spec.name).await?;
        spec.resolve(&map)?;
        let writer = rand::random_range(1..1 << 53);
        for volume in map.existing_volumes() {
            let Some(filling) = volume
                .services
                .filling
                .as_ref()
                .filter(|filling| filling.name == spec.name)
            else {
                continue;
            };
            let is_resumed = source.is_some() && filling.source == source;
            if is_resumed {
                check_same_options(&map, volume, spec)?;
            }
            self.stop_writer(volume, filling, &note).await?;
            if filling.source.is_some() {
                // From here on no other client can finish it.
                self.propose(
                    FillCommand::Resume {
                        volume: volume.id,
                        writer,
                    }
                    .into(),
                )
                .await?;
            }
            if is_resumed {
                note(&format!("resuming the restore into volume {}", volume.name));
                return Ok(UnfinishedVolume::new(self, volume, writer));
            }
            note(&format!(
                "deleting volume {}, which an earlier attempt has left",
                volume.name
            ));
            if filling.source.is_some() {
                self.propose(Command::DeleteVolume { volume: volume.id }).await?;
            }
        }
        self.create_unfinished(spec, temporary_name, source, writer)
            .await?;
        Ok(UnfinishedVolume::new(
            self,
            volume_named(&self.map_with(temporary_name).await?, temporary_name)?,
            writer,
        ))
    }

    async fn stop_writer(&self, volume: &Volume, filling: &Filling, note: &impl Fn(&str)) -> Result<()> {
        if filling.writer == 0 {
            return Ok(());
        }
        note(&format!(
            "checking whether volume {} is still being written",
            volume.name
        ));
        let current = |map: &ClusterMap| {
            Some(
                map.existing_volumes()
                    .find(|other| other.id == volume.id)?
                    .services
                    .filling
                    .clone(),
            )
        };
        let is_unchanged = |map: &ClusterMap| current(map).flatten().as_ref() == Some(filling);
        self.clone()
            .with_timeout(WRITER_TIMEOUT)
            .wait_until(Some(&Scope::of([volume.id])), |map| !is_unchanged(map))
            .await?;
        let stop = FillCommand::Stop {
            volume: volume.id,
            writer: filling.writer,
            expired: Some(filling.lease),
        };
        self.propose(stop.into()).await?;
        if current(&self.map_of(&Scope::of([volume.id])).await?)
            .is_some_and(|now| now.is_none_or(|filling| filling.writer != 0))
        {
            let message = format!("another import or restore is creating volume {}", filling.name);
            let name = filling.name.clone();
            return Err(Error::refused(message)
                .because(Reason::NameTaken { name })
                .with_hint("choose another name"));
        }
        Ok(())
    }

    async fn create_unfinished(
        &self,
        spec: &VolumeSpec,
        temporary_name: &str,
        source: Option<[u8; 16]>,
        writer: u64,
    ) -> Result<()> {
        let is_settled = |map: &ClusterMap| {
            map.volume_named(temporary_name)
                .is_none_or(|left| left.allows(Operation::Maintain))
        };
        let (_, map) = self
            .wait_until(Some(&Scope::named(temporary_name)), is_settled)
            .await?;
        if map.volume_named(temporary_name).is_some() {
            return Err(Error::refused(message!(
                "volume {temporary_name} exists, so another attempt is running or was killed; if it was, run \
                 `weft volume delete {temporary_name}`"
            )));
        }
        let temporary_name = temporary_name.to_owned();
        let new = Box::new(self.new_volume(&map, spec).await?);
        let key = if spec.options.encrypt {
            Some(self.new_volume_key(&map, new.uuid).await?)
        } else {
            None
        };
        let begin = FillCommand::Begin {
            new,
            key,
            temporary_name,
            source,
            writer,
        };
        self.propose_volume(&map, spec, begin.into()).await.map(drop)
    }
}

fn check_same_options(map: &ClusterMap, volume: &Volume, spec: &VolumeSpec) -> Result<()> {
    let pool = pool_named(map, spec.pool())?;
    let geometry = volume.next_geometry.unwrap_or(volume.geometry);
    let compression = volume.services.compression;
    let former = if volume.pool != pool.id {
        message!("--pool {}", view::pool_name(map, volume.pool))
    } else if geometry != spec.options.geometry.unwrap_or(pool.geometry) {
        message!("--ec {geometry}")
    } else if volume.size_bytes != spec.size_bytes() {
        message!("a size of {}", format_bytes(volume.size_bytes))
    } else if compression != spec.options.compression.unwrap_or(pool.compression) {
        message!("--compression {compression}")
    } else if volume.services.labels != spec.options.labels {
        message!(
            "the labels `{}`",
            weft_state::labels::format(&volume.services.labels)
        )
    } else if filter::format(&volume.services.filters) != filter::format(&spec.options.filters) {
        message!("the filters `{}`", filter::format(&volume.services.filters))
    } else if volume.services.is_encrypted() != spec.options.encrypt {
        if spec.options.encrypt {
            "no encryption"
        } else {
            "encryption"
        }
        .into()
    } else {
        return Ok(());
    };
    Err(Error::refused(message!(
        "an interrupted restore had other options, namely {former}"
    ))
    .with_hint(message!(
        "repeat those to resume it, or run `weft volume delete {}`",
        volume.name
    )))
}

impl UnfinishedVolume {
    /// Does [`Contents::write`] without the zeroes of `data`, which the new volume has already.
    pub async fn write(&self, offset: u64, data: Vec<u8>) -> Result<()> {
        // A shorter gap costs less than another call and another stripe.
        let runs = data_runs(&data, 128 << 10);
        if runs.first().is_some_and(|run| run.len() == data.len()) {
            return self.contents.write(offset, data).await;
        }
        for run in runs {
            self.contents
                .write(offset + run.start as u64, data[run].to_vec())
                .await?;
        }
        Ok(())
    }

    fn new(client: &Client, volume: &Volume, writer: u64) -> Self {
        let filling = volume.services.filling.as_ref();
        let done_bytes = Arc::new(AtomicU64::new(filling.map_or(0, |filling| filling.done_bytes)));
        let renewer = {
            let volume = volume.id;
            let done = Arc::clone(&done_bytes);
            let renewal = move || {
                FillCommand::Renew {
                    volume,
                    writer,
                    done_bytes: done.load(Ordering::Relaxed),
                }
                .into()
            };
            Renewer::start(
                client,
                renewal,
                FillCommand::Stop {
                    volume,
                    writer,
                    expired: None,
                }
                .into(),
            )
        };
        Self {
            client: client.clone(),
            contents: Contents::new(client, volume, None).under(Some(&renewer), writer),
            volume: volume.clone(),
            done_bytes,
            renewer,
        }
    }

    /// Returns the handle through which it is written.
    #[must_use]
    pub fn contents(&self) -> &Contents {
        &self.contents
    }

    /// Returns the offset before which everything has been written.
    #[must_use]
    pub fn done_bytes(&self) -> u64 {
        self.done_bytes.load(Ordering::Relaxed)
    }

    /// Raises [`Self::done_bytes`]. The cluster learns of it within seconds.
    pub fn set_done_bytes(&self, offset: u64) {
        self.done_bytes.fetch_max(offset, Ordering::Relaxed);
    }

    /// Makes the volume larger.
    ///
    /// # Errors
    /// `Refused` above the largest size.
    pub async fn grow(&self, size_bytes: u64) -> Result<()> {
        self.client
            .propose(Command::ResizeVolume {
                volume: self.volume.id,
                size_bytes,
            })
            .await
            .map(drop)
    }

    /// Gives the volume its name.
    ///
    /// # Errors
    /// `Refused` if another volume has taken that name, or the lease was lost.
    pub async fn finish(&self) -> Result<()> {
        let finish = FillCommand::Finish {
            volume: self.volume.id,
            writer: self.contents.writer,
        };
        self.client.propose(finish.into()).await.map(drop)
    }

    /// Ends the attempt. The volume is deleted unless it can be resumed, which is the result.
    pub async fn stop(self) -> Result<bool> {
        let volume = self.volume.id;
        let progress = FillCommand::Renew {
            volume,
            writer: self.contents.writer,
            done_bytes: self.done_bytes(),
        };
        let _ = self.client.propose(progress.into()).await;
        self.renewer.end().await?;
        let is_settled = |map: &ClusterMap| {
            map.volumes
                .get(&volume)
                .is_none_or(|left| left.allows(Operation::Maintain))
        };
        let (_, map) = self
            .client
            .wait_until(Some(&Scope::of([volume])), is_settled)
            .await?;
        Ok(map
            .existing_volumes()
            .any(|left| left.id == volume && left.kind() == Kind::Unfinished))
    }
}
