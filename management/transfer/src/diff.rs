//! Imports and exports of the streams of Ceph's `rbd export-diff`.

use std::io::Read;
use std::path::Path;

use futures_util::stream::{self, StreamExt as _, TryStreamExt as _};
use serde::Serialize;
use weft_client::{Client, Error, Former, Reference, Result, VolumeOptions, format_bytes, validate};
use weft_image::diff::{Header, Patch, Reader, Writer};
use weft_message::{Reason, message};

use crate::export::{self, Export, Sink};
use crate::image::{read, write};
use crate::import::{self, Image, Import};
use crate::update::Update;
use crate::{DEPTH, Observer, unless_interrupted};

/// A stream that was imported or exported.
#[derive(Clone, Debug, Serialize)]
pub struct Diff {
    /// The volume's name.
    pub volume: String,
    /// The size of the stream's disk.
    pub bytes: u64,
    /// The snapshot to which the changes apply, unless the stream holds a whole disk.
    pub since: Option<String>,
    /// The snapshot that the changes lead to.
    pub snapshot: Option<String>,
}

impl Diff {
    fn new(volume: &str, header: Header) -> Self {
        Self {
            volume: volume.to_owned(),
            bytes: header.bytes,
            since: header.from,
            snapshot: header.to,
        }
    }
}

/// A stream that is to be imported.
pub struct DiffSource {
    /// What messages call it.
    pub label: String,
    /// Its bytes.
    pub input: Box<dyn Read + Send>,
    /// The block size that hosts will see in a new volume. Default: 512, as in Ceph.
    pub block_bytes: Option<u32>,
}

/// Gives each batch of `reader` to `apply`, while the next one is read.
async fn copy(
    mut reader: Reader,
    label: &str,
    observer: &impl Observer,
    mut apply: impl AsyncFnMut(Vec<Patch>) -> Result<()>,
) -> Result<()> {
    let bytes = reader.header().bytes;
    let mut batch = Vec::new();
    loop {
        let reading = read(label, move || Ok((reader.next_batch()?, reader)));
        ((batch, reader), ()) = tokio::try_join!(reading, apply(batch))?;
        match batch.first() {
            Some(first) => observer.progress(first.span().start, Some(bytes)),
            None => return Ok(()),
        }
    }
}

/// Creates the volume `name` from a stream of a whole disk, or applies a stream of changes to it. Then takes the snapshot
/// that the stream names.
///
/// # Errors
/// `Refused` if the stream is damaged or incomplete, or the volume does not equal the snapshot to which the changes apply.
pub async fn import(
    client: &Client,
    name: &str,
    DiffSource {
        label,
        input,
        block_bytes,
    }: DiffSource,
    options: &VolumeOptions,
    observer: &impl Observer,
) -> Result<Diff> {
    let reader = unless_interrupted(observer, read(&label, move || Reader::open(input))).await?;
    let header = reader.header().clone();
    for snapshot in header.from.iter().chain(&header.to) {
        validate::name("snapshot name", snapshot)?;
    }
    let id = if let Some(from) = &header.from {
        if *options != VolumeOptions::default() || block_bytes.is_some() {
            return Err(Error::invalid(format!(
                "{label} changes an existing volume; leave out the options for a new one"
            )));
        }
        check_applies(client, name, &header).await?;
        let mut update = Update::begin_at(client, name, Former::Existing(from)).await?;
        let work = async {
            update.grow_to(header.bytes).await?;
            let update = &update;
            // The disk may have shrunk by a part of a block.
            let last = header.bytes / 4096 * 4096..header.bytes.next_multiple_of(4096);
            if !last.is_empty() {
                update
                    .patch(last, |block| block[header.bytes as usize % 4096..].fill(0))
                    .await?;
            }
            let apply = async |batch: Vec<Patch>| {
                let patches =
                    stream::iter(&batch).map(|patch| update.patch(patch.span(), |data| patch.apply(data)));
                patches.buffer_unordered(DEPTH).try_collect::<()>().await
            };
            unless_interrupted(observer, copy(reader, &label, observer, apply)).await?;
            update.finish().await
        };
        let updated = work.await;
        if updated.is_err() {
            update.abandon(observer).await;
        }
        updated?;
        update.volume_id()
    } else {
        import::check_name(client, name).await?;
        let image = Image {
            label: label.clone(),
            bytes: Some(header.bytes),
            block_bytes: block_bytes.unwrap_or(512),
            force: true,
        };
        let mut import = Import::begin_with(client, name, image, options, observer).await?;
        if let Err(error) = fill(&mut import, reader, &label, observer).await {
            import.abandon(observer).await;
            return Err(error);
        }
        import.volume_id()
    };
    if let Some(to) = &header.to {
        client.snapshot_volumes(&[id], to).await?;
    }
    Ok(Diff::new(name, header))
}

async fn check_applies(client: &Client, name: &str, header: &Header) -> Result<()> {
    let volume = client.updatable_volume(name).await?;
    if let Some(to) = header
        .to
        .as_ref()
        .filter(|to| volume.services.snapshot_named(to).is_some())
    {
        let name = format!("{name}@{to}");
        let message = format!(
            "snapshot {name} exists, so these changes seem to be imported; go on with the next stream"
        );
        return Err(Error::refused(message).because(Reason::NameTaken { name }));
    }
    let since = header
        .from
        .as_ref()
        .and_then(|from| volume.services.snapshot_named(from));
    if since.is_some_and(|(_, since)| header.bytes < since.size_bytes) {
        let rest = client.contents(name).await?;
        if rest.has_data(header.bytes.next_multiple_of(4096)).await? {
            return Err(Error::refused(message!(
                "the disk has shrunk to {}, which a volume cannot; import the whole disk with --update, and take the stream's snapshot yourself",
                format_bytes(header.bytes)
            )));
        }
    }
    Ok(())
}

async fn fill(import: &mut Import<'_>, reader: Reader, label: &str, observer: &impl Observer) -> Result<()> {
    import.check_room(observer).await?;
    let bytes = reader.header().bytes;
    let apply = async |batch: Vec<Patch>| {
        let end = batch.last().map_or(0, |last| last.span().end);
        let parts = batch.into_iter().map(|patch| {
            let span = patch.span();
            let mut data = vec![0; (span.end - span.start) as usize];
            patch.apply(&mut data);
            (span.start, data)
        });
        import.write(parts.collect(), end).await
    };
    unless_interrupted(observer, copy(reader, label, observer, apply)).await?;
    import.finish(bytes).await.map(drop)
}

struct DiffFile<'a> {
    path: &'a Path,
    writer: Option<Writer>,
}

impl Sink for DiffFile<'_> {
    async fn write(&mut self, parts: Vec<(u64, Vec<u8>)>) -> Result<()> {
        let mut writer = self.writer.take().expect("it is not used after a failure");
        let add = move || {
            parts
                .iter()
                .try_for_each(|(at, data)| writer.write(*at, data))
                .map(|()| writer)
        };
        self.writer = Some(write(self.path, add).await?);
        Ok(())
    }
}

/// Writes to `path` the changes that lead from the snapshot `since`, or else from an empty disk, to `VOLUME[@SNAPSHOT]`.
pub async fn export(
    client: &Client,
    source: &str,
    since: Option<&str>,
    path: &Path,
    overwrite: bool,
    observer: &impl Observer,
) -> Result<Diff> {
    let Reference { volume, snapshot } = Reference::parse(source)?;
    let map = client.map_with(volume).await?;
    let (_, since_id) = Reference {
        volume,
        snapshot: since,
    }
    .resolve(&map)?;
    let export = Export::new(client, source).await?;
    let work = async {
        let contents = export.open().await?;
        let base = match since_id {
            Some(id) => Some(export.reader.open(id).await?),
            None => None,
        };
        let header = Header {
            from: since.map(str::to_owned),
            to: snapshot.map(str::to_owned),
            bytes: contents.size_bytes(),
        };
        let (owned_path, owned_header) = (path.to_owned(), header.clone());
        let writer = write(path, move || {
            Writer::create(&owned_path, &owned_header, overwrite)
        })
        .await?;
        let mut file = DiffFile {
            path,
            writer: Some(writer),
        };
        export::copy_changes(&contents, base.as_ref(), &mut file, observer).await?;
        export.reader.confirm().await?;
        write(path, move || file.writer.map_or(Ok(()), Writer::finish)).await?;
        Ok(Diff::new(volume, header))
    };
    let exported = unless_interrupted(observer, work).await;
    export.end().await;
    exported
}
