//! Creating a volume from a raw image. The volume is filled under a temporary name, and renamed when it is complete.

use futures_util::stream::{self, StreamExt as _, TryStreamExt as _};
use weft_client::{
    CHUNK_BYTES, Client, Error, Result, UnfinishedVolume, VolumeOptions, VolumeSpec, format_bytes, validate,
};
use weft_message::{Message, Reason, message};
use weft_proto::id::VolumeId;

use crate::{DEPTH, Log, Observer};

/// The number of chunks that a source should return in one batch. If the image's size is unknown, the volume grows by one
/// batch at a time.
pub const BATCH_CHUNKS: usize = 32;

/// The magic bytes and the names of the formats that users mistake for raw images.
const CONTAINERS: [(&[u8], &str); 3] = [(b"QFI\xfb", "qcow2"), (b"KDMV", "VMDK"), (b"vhdxfile", "VHDX")];

/// An image that is read from its start to its end.
#[expect(async_fn_in_trait, reason = "an import runs on one thread")]
pub trait Source {
    /// Returns the next chunks of [`CHUNK_BYTES`], or no chunks at the end of the image. The last chunk is padded with zeroes.
    async fn next_batch(&mut self) -> Result<Vec<Vec<u8>>>;
}

/// The properties of an image that are known before the image is read.
pub struct Image {
    /// The image's name in messages.
    pub label: String,
    /// The image's length; `None` for a stream.
    pub bytes: Option<u64>,
    /// The logical block size that hosts will see.
    pub block_bytes: u32,
    /// Whether to import the image as raw even if it looks like a qcow2, VMDK or VHDX file.
    pub force: bool,
}

/// An import that has created its volume. Call [`Import::abandon`] unless [`Import::fill`] succeeds.
pub struct Import<'a> {
    client: &'a Client,
    volume: UnfinishedVolume,
    image: Image,
    /// The volume's settings. `size_bytes` follows the volume as it grows.
    spec: VolumeSpec,
    may_grow: bool,
}

pub(crate) async fn check_name(client: &Client, name: &str) -> Result<()> {
    validate::name("volume name", name)?;
    if client.map_with(name).await?.volume_named(name).is_some() {
        return Err(Error::refused(format!(
            "volume {name} exists; an import creates a new volume, so choose another name"
        ))
        .because(Reason::NameTaken {
            name: name.to_owned(),
        }));
    }
    Ok(())
}

/// Returns the settings of the volume for `image`.
pub(crate) fn volume_spec(name: &str, image: &Image, options: &VolumeOptions) -> Result<VolumeSpec> {
    let needed = image
        .bytes
        .unwrap_or(0)
        .max(1)
        .checked_next_multiple_of(CHUNK_BYTES);
    let needed = needed.ok_or_else(|| Error::refused(format!("{} is too large", image.label)))?;
    if let Some(size) = options.size_bytes.filter(|size| *size < needed) {
        return Err(Error::refused(message!(
            "--size {} is less than the image's {}",
            format_bytes(size),
            format_bytes(needed)
        )));
    }
    let mut spec = VolumeSpec::new(name, needed);
    spec.options.block_bytes = Some(image.block_bytes);
    spec.options.overlay(options);
    Ok(spec)
}

fn temporary_name(name: &str) -> String {
    format!("{name:.100}.importing")
}

impl<'a> Import<'a> {
    /// Creates the volume under its temporary name.
    ///
    /// # Errors
    /// `Refused` if the name is taken, or the image is larger than the size in `options`.
    pub async fn begin(
        client: &'a Client,
        name: &'a str,
        image: Image,
        options: &VolumeOptions,
    ) -> Result<Self> {
        check_name(client, name).await?;
        Self::begin_with(client, name, image, options, &Log).await
    }

    pub(crate) async fn begin_with(
        client: &'a Client,
        name: &str,
        image: Image,
        options: &VolumeOptions,
        observer: &impl Observer,
    ) -> Result<Self> {
        let spec = volume_spec(name, &image, options)?;
        let volume = client
            .begin_filling(&spec, &temporary_name(name), None, |message| {
                observer.note(message)
            })
            .await?;
        Ok(Self {
            client,
            volume,
            image,
            spec,
            may_grow: options.size_bytes.is_none(),
        })
    }

    /// Copies the image, and gives the volume its final name. Returns the volume's size.
    ///
    /// # Errors
    /// `Refused` if the image is empty, too large or not raw.
    pub async fn fill(&mut self, source: &mut impl Source, observer: &impl Observer) -> Result<u64> {
        self.check_room(observer).await?;
        let mut batch = source.next_batch().await?;
        let head = batch.first().ok_or_else(|| self.refused("is empty"))?;
        if let Some((_, format)) = CONTAINERS
            .iter()
            .find(|(magic, _)| !self.image.force && head.starts_with(magic))
        {
            return Err(self.refused(format!(
                "is a {format} file; make it raw with `qemu-img convert -O raw`"
            )));
        }
        let mut offset = 0;
        while !batch.is_empty() {
            let end = offset + batch.len() as u64 * CHUNK_BYTES;
            let chunks = (offset..).step_by(CHUNK_BYTES as usize).zip(batch);
            // Read the next batch while the current batch is written.
            (batch, ()) = tokio::try_join!(source.next_batch(), self.write(chunks.collect(), end))?;
            offset = end;
            observer.progress(offset, self.image.bytes);
        }
        self.finish(offset).await
    }

    pub(crate) fn volume_id(&self) -> VolumeId {
        self.volume.contents().volume_id()
    }

    fn refused(&self, problem: impl Into<Message>) -> Error {
        Error::refused(message!("{} {}", self.image.label, problem.into()))
    }

    pub(crate) async fn check_room(&self, observer: &impl Observer) -> Result<()> {
        let warning = self
            .client
            .check_room_for_copy(self.spec.pool(), self.image.bytes.unwrap_or(0))
            .await?;
        warning.iter().for_each(|warning| observer.note(warning));
        Ok(())
    }

    async fn grow_to(&mut self, end: u64) -> Result<()> {
        if end > self.spec.size_bytes() && !self.may_grow {
            return Err(self.refused(&message!(
                "is larger than --size {}",
                format_bytes(self.spec.size_bytes())
            )));
        } else if end > self.spec.size_bytes() {
            self.spec.options.size_bytes = Some(end.next_multiple_of(CHUNK_BYTES));
            self.volume.grow(self.spec.size_bytes()).await?;
        }
        Ok(())
    }

    /// Writes `chunks`, each at its byte offset, and records that the image has been copied up to `end`.
    pub(crate) async fn write(&mut self, chunks: Vec<(u64, Vec<u8>)>, end: u64) -> Result<()> {
        self.grow_to(end).await?;
        let writes = stream::iter(chunks).map(|(at, data)| self.volume.write(at, data));
        writes.buffer_unordered(DEPTH).try_collect::<()>().await?;
        self.volume.set_done_bytes(end);
        Ok(())
    }

    /// Grows the volume to at least `end` bytes, and gives the volume its final name. Returns the volume's size.
    pub(crate) async fn finish(&mut self, end: u64) -> Result<u64> {
        self.grow_to(end).await?;
        self.volume.finish().await?;
        Ok(self.spec.size_bytes())
    }

    /// Deletes the incomplete volume.
    pub async fn abandon(self, observer: &impl Observer) {
        if self.volume.stop().await.is_err() {
            let left = temporary_name(&self.spec.name);
            observer.note(&format!(
                "the incomplete volume may be left; run `weft volume delete {left}`"
            ));
        }
    }
}
