//! Imports and exports of image files. The files block, so each step runs on a thread that the process does not wait for:
//! a pipe may block for ever.

use std::path::Path;

use schemars::JsonSchema;
use serde::Serialize;
use weft_client::{Client, Error, ErrorKind, Result, VolumeOptions};
use weft_image::{Input, Opening, Options, Reader, Summary, Writer};
use weft_message::{Message, Reason, message};

use crate::data_checksum::DataChecksum;
use crate::export::{self, Export, Sink};
use crate::import::{self, BATCH_CHUNKS, Image, Import};
use crate::update::{Update, Updated, check_block_size};
use crate::{Observer, unless_interrupted};

/// An image that is to become a volume.
pub struct ImageSource {
    /// What messages call it.
    pub label: String,
    /// Its bytes.
    pub input: Input,
    /// How they are decoded and checked.
    pub options: Options,
    /// The block size that hosts will see. Default: that of its partition table, or 512.
    pub block_bytes: Option<u32>,
}

/// A volume that was imported.
#[derive(Clone, Debug, Serialize, JsonSchema)]
pub struct Imported {
    /// The volume's name.
    pub volume: String,
    /// Its size.
    pub bytes: u64,
    /// The size of its blocks.
    pub block_bytes: u32,
    /// The format of the image.
    pub format: String,
    /// The length of the image.
    pub image_bytes: u64,
    /// The SHA-256 of the image, unless it was declined or the image has more than 8 GiB of holes.
    pub sha256: Option<String>,
    /// A checksum of the disk's data, unless it was declined. An export of the same data has the same one.
    pub data_checksum: Option<String>,
    /// What is doubtful about the image.
    pub warnings: Vec<Message>,
    /// What has changed, if an existing volume was updated.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub update: Option<Updated>,
}

/// The volume that an image goes to.
enum Destination<'a> {
    New(Box<Import<'a>>),
    Existing(Box<Update>),
}

impl Destination<'_> {
    async fn write(&mut self, chunks: Vec<(u64, Vec<u8>)>, end: u64) -> Result<()> {
        match self {
            Self::New(import) => import.write(chunks, end).await,
            Self::Existing(update) => update.write(chunks, end).await,
        }
    }

    /// Returns the volume's size, and what an update has done.
    async fn finish(&mut self, bytes: u64) -> Result<(u64, Option<Updated>)> {
        Ok(match self {
            Self::New(import) => (import.finish(bytes).await?, None),
            Self::Existing(update) => {
                let updated = update.finish_disk(bytes).await?;
                (update.size_bytes(), Some(updated))
            }
        })
    }
}

async fn on_thread<T: Send + 'static, E: From<std::io::Error> + Send + 'static>(
    work: impl FnOnce() -> Result<T, E> + Send + 'static,
) -> Result<T, E> {
    let (sender, receiver) = tokio::sync::oneshot::channel();
    std::thread::Builder::new().spawn(move || drop(sender.send(work())))?;
    receiver.await.map_err(std::io::Error::other)?
}

pub(crate) async fn read<T: Send + 'static>(
    label: &str,
    work: impl FnOnce() -> Result<T, weft_image::Error> + Send + 'static,
) -> Result<T> {
    let result = on_thread(move || Ok(work()))
        .await
        .unwrap_or_else(|error| Err(weft_image::Error::Io(error)));
    result.map_err(|error| match error {
        weft_image::Error::Refused(problem) => Error::refused(message!("{label} {problem}")),
        weft_image::Error::Io(error) => error
            .downcast()
            .unwrap_or_else(|error| Error::new(ErrorKind::Other, format!("cannot read {label}: {error}"))),
    })
}

/// Creates the volume `name` from an image. Nothing is left if that fails.
///
/// # Errors
/// `Refused` if the name is taken, or the image is damaged, incomplete, too large or in a format that was not named.
pub async fn import(
    client: &Client,
    name: &str,
    source: ImageSource,
    options: &VolumeOptions,
    observer: &impl Observer,
) -> Result<Imported> {
    import::check_name(client, name).await?;
    import_into(client, name, source, Some(options), observer).await
}

/// Gives the volume `name` the contents of an image, and writes only the blocks that differ.
///
/// # Errors
/// As [`import`], and `Refused` if the volume is attached.
pub async fn update(
    client: &Client,
    name: &str,
    source: ImageSource,
    observer: &impl Observer,
) -> Result<Imported> {
    client.updatable_volume(name).await?;
    import_into(client, name, source, None, observer).await
}

/// Creates a volume with `options`, and without them updates the volume.
async fn import_into(
    client: &Client,
    name: &str,
    source: ImageSource,
    options: Option<&VolumeOptions>,
    observer: &impl Observer,
) -> Result<Imported> {
    let label = &source.label;
    let is_forced = source.options.force;
    let checksum = (!source.options.no_checksum).then(DataChecksum::default);
    let start = move || Opening::start(source.input, source.options);
    let opening = unless_interrupted(observer, read(label, start)).await?;
    let mut image = Image {
        label: label.clone(),
        bytes: opening.disk_bytes(),
        block_bytes: source.block_bytes.unwrap_or(512),
        force: true,
    };
    // Refuse what the header already shows, because unpacking a container can take hours.
    if let Some(options) = options {
        client
            .check_volume_spec(&import::volume_spec(name, &image, options)?)
            .await?;
    }
    let reader = unless_interrupted(observer, read(label, move || opening.finish())).await?;
    if !reader.notices_truncation() && !is_forced {
        return Err(Error::refused(format!(
            "{label} does not say how long it is, so it would look complete if its sender failed"
        ))
        .with_hint(message!(
            "give --length or --checksum, or use --force to take whatever arrives"
        )));
    }
    let mut block_bytes = source
        .block_bytes
        .or(reader.block_bytes())
        .unwrap_or(image.block_bytes);
    let mismatch = reader.block_bytes().filter(|found| *found != block_bytes).map(|found| {
        message!("the partition table is for blocks of {found} bytes, so hosts will not find it; import the image without --block-bytes")
    });
    image.block_bytes = block_bytes;
    let mut destination = if let Some(options) = options {
        Destination::New(Box::new(
            Import::begin_with(client, name, image, options, observer).await?,
        ))
    } else {
        let volume = client.updatable_volume(name).await?;
        block_bytes = reader.block_bytes().unwrap_or(volume.block_bytes);
        check_block_size(&volume, block_bytes)?;
        Destination::Existing(Box::new(Update::begin(client, name, "import").await?))
    };
    let filled = async {
        let copied = copy(&mut destination, reader, checksum, label, observer);
        let (summary, checksum) = unless_interrupted(observer, copied).await?;
        Ok((destination.finish(summary.disk_bytes).await?, summary, checksum))
    };
    match filled.await {
        Ok(((bytes, update), summary, data_checksum)) => Ok(Imported {
            update,
            volume: name.to_owned(),
            bytes,
            block_bytes,
            format: summary.format.to_string(),
            image_bytes: summary.image_bytes,
            sha256: summary.sha256,
            data_checksum,
            warnings: summary
                .warnings
                .iter()
                .map(|warning| message!("{label} {warning}"))
                .chain(mismatch)
                .collect(),
        }),
        Err(error) => {
            match destination {
                Destination::New(import) => import.abandon(observer).await,
                Destination::Existing(update) => update.abandon(observer).await,
            }
            Err(error)
        }
    }
}

async fn copy(
    destination: &mut Destination<'_>,
    mut reader: Reader,
    mut checksum: Option<DataChecksum>,
    label: &str,
    observer: &impl Observer,
) -> Result<(Summary, Option<String>)> {
    if let Destination::New(import) = destination {
        import.check_room(observer).await?;
    }
    let mut next = Some(Vec::<(u64, Vec<u8>)>::new());
    while let Some(chunks) = next {
        let end = chunks.last().map_or(0, |(at, _)| at + 1).max(reader.position());
        let reading = read(label, move || {
            let next = reader.next_chunks(BATCH_CHUNKS)?;
            if let Some((checksum, chunks)) = checksum.as_mut().zip(next.as_ref()) {
                checksum.update(chunks);
            }
            Ok((next, reader, checksum))
        });
        ((next, reader, checksum), ()) = tokio::try_join!(reading, destination.write(chunks, end))?;
        observer.progress(end, reader.disk_bytes());
    }
    let summary = read(label, move || reader.finish()).await?;
    Ok((summary, checksum.as_ref().map(DataChecksum::finish)))
}

/// An image that was written.
#[derive(Clone, Debug)]
pub struct Exported {
    /// Its length.
    pub bytes: u64,
    /// The size of the volume's blocks.
    pub block_bytes: u32,
    /// The SHA-256 of the image, unless the caller has declined it or the image has more than 8 GiB of holes.
    pub sha256: Option<String>,
    /// As in [`Imported`].
    pub data_checksum: Option<String>,
}

/// Runs `work`, which writes to `path`.
pub(crate) async fn write<T: Send + 'static>(
    path: &Path,
    work: impl FnOnce() -> std::io::Result<T> + Send + 'static,
) -> Result<T> {
    on_thread(work).await.map_err(|error| {
        let name = path.display().to_string();
        let failure = Error::new(ErrorKind::Other, format!("cannot write {name}: {error}"));
        match error.kind() {
            std::io::ErrorKind::AlreadyExists => failure.because(Reason::NameTaken { name }),
            _ => failure,
        }
    })
}

/// Where a raw image is written.
#[derive(Clone, Copy, Debug)]
pub struct ImageTarget<'a> {
    /// The file or the device. `-` is the standard output.
    pub path: &'a Path,
    /// Whether it may exist.
    pub overwrite: bool,
    /// Whether the checksums are left out.
    pub no_checksum: bool,
}

pub(crate) struct ImageFile<'a> {
    path: &'a Path,
    bytes: u64,
    writer: Option<Writer>,
    checksum: Option<DataChecksum>,
}

impl<'a> ImageFile<'a> {
    pub(crate) async fn create(
        ImageTarget {
            path,
            overwrite,
            no_checksum,
        }: ImageTarget<'a>,
        bytes: u64,
    ) -> Result<Self> {
        let owned = path.to_owned();
        let writer = write(path, move || {
            Writer::create(&owned, bytes, overwrite, no_checksum)
        })
        .await?;
        Ok(Self {
            path,
            bytes,
            writer: Some(writer),
            checksum: (!no_checksum).then(DataChecksum::default),
        })
    }

    pub(crate) async fn finish(mut self, block_bytes: u32) -> Result<Exported> {
        let writer = self.take();
        Ok(Exported {
            bytes: self.bytes,
            block_bytes,
            sha256: write(self.path, move || writer.finish()).await?,
            data_checksum: self.checksum.as_ref().map(DataChecksum::finish),
        })
    }

    fn take(&mut self) -> Writer {
        self.writer.take().expect("it is not used after a failure")
    }
}

impl Sink for ImageFile<'_> {
    async fn write(&mut self, parts: Vec<(u64, Vec<u8>)>) -> Result<()> {
        let mut writer = self.take();
        let mut checksum = self.checksum.take();
        let add = move || {
            parts.iter().try_for_each(|(at, data)| writer.write(*at, data))?;
            if let Some(checksum) = &mut checksum {
                checksum.update(&parts);
            }
            Ok((Some(writer), checksum))
        };
        (self.writer, self.checksum) = write(self.path, add).await?;
        Ok(())
    }
}

/// Writes `VOLUME` or `VOLUME@SNAPSHOT` as a raw image.
pub async fn export(
    client: &Client,
    source: &str,
    target: ImageTarget<'_>,
    observer: &impl Observer,
) -> Result<Exported> {
    let export = Export::new(client, source).await?;
    let work = async {
        let contents = export.open().await?;
        let mut file = ImageFile::create(target, contents.size_bytes()).await?;
        export::copy(&contents, &mut file, observer).await?;
        export.reader.confirm().await?;
        file.finish(export.block_bytes).await
    };
    let exported = unless_interrupted(observer, work).await;
    export.end().await;
    exported
}
