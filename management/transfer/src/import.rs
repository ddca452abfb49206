//! Creating a volume from a raw image. It is filled under another name, and renamed when it is complete.

use futures_util::stream::{self, StreamExt as _, TryStreamExt as _};
use weft_client::{CHUNK_BYTES, Client, Error, Result, VolumeOptions, VolumeSpec, format_bytes, validate};
use weft_state::Feature;

use crate::{DEPTH, Observer, is_zero};

/// Chunks that a source should return at once. A volume of unknown size grows by as much.
pub const BATCH_CHUNKS: usize = 32;

/// The first bytes of the formats that are mistaken for raw images.
const CONTAINERS: [(&[u8], &str); 3] = [(b"QFI\xfb", "qcow2"), (b"KDMV", "VMDK"), (b"vhdxfile", "VHDX")];

/// An image that is read from its start to its end.
#[expect(async_fn_in_trait, reason = "an import runs on one thread")]
pub trait Source {
    /// Returns the next chunks of [`CHUNK_BYTES`], or none at the end. Zeroes complete the last one.
    async fn next_batch(&mut self) -> Result<Vec<Vec<u8>>>;
}

/// What is known about an image before it is read.
pub struct Image {
    /// What messages call it.
    pub label: String,
    /// Its length; `None` for a stream.
    pub bytes: Option<u64>,
    /// The logical block size that hosts will see.
    pub block_bytes: u32,
    /// Whether to take it as raw even if it looks like a qcow2, VMDK or VHDX file.
    pub force: bool,
}

/// An import that has created its volume. Call [`Import::abandon`] unless [`Import::fill`] succeeds.
pub struct Import<'a> {
    client: &'a Client,
    name: &'a str,
    image: Image,
    /// Of the volume under its temporary name.
    spec: VolumeSpec,
    may_grow: bool,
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
        validate::name("volume name", name)?;
        let needed = image
            .bytes
            .unwrap_or(0)
            .max(1)
            .checked_next_multiple_of(CHUNK_BYTES);
        let needed = needed.ok_or_else(|| Error::refused(format!("{} is too large", image.label)))?;
        if let Some(size) = options.size_bytes.filter(|size| *size < needed) {
            return Err(Error::refused(format!(
                "--size {} is less than the image's {}",
                format_bytes(size),
                format_bytes(needed)
            )));
        }
        let (map, partial) = (client.map().await?, format!("{name:.100}.importing"));
        if map.volume_named(name).is_some() {
            return Err(Error::refused(format!(
                "volume {name} exists; an import creates a new volume, so choose another name"
            )));
        }
        if map.volume_named(&partial).is_some() {
            return Err(Error::refused(format!(
                "volume {partial} exists, so another import is running or was killed; if so, run `weft volume delete {partial}`"
            )));
        }
        map.require(Feature::Contents)?;
        let mut spec = VolumeSpec::new(partial, needed);
        spec.block_bytes = image.block_bytes;
        spec.apply(options);
        client.create_volume(&spec).await?;
        Ok(Self {
            client,
            name,
            image,
            spec,
            may_grow: options.size_bytes.is_none(),
        })
    }

    /// Copies the image, and gives the volume its name. Returns the volume's size.
    ///
    /// # Errors
    /// `Refused` if the image is empty, too large or not raw.
    pub async fn fill(&mut self, source: &mut impl Source, observer: &impl Observer) -> Result<u64> {
        let Self {
            client, image, spec, ..
        } = self;
        if let Some(warning) = client
            .check_room_for_copy(&spec.pool, image.bytes.unwrap_or(0))
            .await?
        {
            observer.note(&warning);
        }
        let contents = client.contents(&spec.name).await?;
        let refused = |problem: String| Err(Error::refused(format!("{} {problem}", image.label)));
        let (mut offset, mut batch) = (0, source.next_batch().await?);
        let Some(head) = batch.first() else {
            return refused("is empty".to_owned());
        };
        if let Some((_, format)) = CONTAINERS
            .iter()
            .find(|(magic, _)| !image.force && head.starts_with(magic))
        {
            return refused(format!(
                "is a {format} file; make it raw with `qemu-img convert -O raw`"
            ));
        }
        while !batch.is_empty() {
            let end = offset + batch.len() as u64 * CHUNK_BYTES;
            if end > spec.size_bytes && !self.may_grow {
                return refused(format!("is larger than --size {}", format_bytes(spec.size_bytes)));
            } else if end > spec.size_bytes {
                spec.size_bytes = client.resize_volume(&spec.name, end).await?.bytes;
            }
            let chunks = (offset..).step_by(CHUNK_BYTES as usize).zip(batch);
            let writes = stream::iter(chunks.filter(|(_, data)| !is_zero(data)))
                .map(|(at, data)| contents.write(at, data))
                .buffer_unordered(DEPTH);
            // The next batch is read while this one is written.
            (batch, ()) = tokio::try_join!(source.next_batch(), writes.try_collect::<()>())?;
            offset = end;
            observer.progress(offset, image.bytes);
        }
        client.rename_volume(&spec.name, self.name).await?;
        Ok(spec.size_bytes)
    }

    /// Deletes the incomplete volume.
    pub async fn abandon(self, observer: &impl Observer) {
        let partial = &self.spec.name;
        if self.client.discard_volume(partial).await.is_err() {
            observer.note(&format!(
                "the incomplete volume may be left; run `weft volume delete {partial}`"
            ));
        }
    }
}
