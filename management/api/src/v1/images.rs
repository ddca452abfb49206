//! The contents of volumes as raw images, streamed in the body of a request or a response.

use std::io;

use axum::body::{Body, Bytes};
use axum::http::{StatusCode, header};
use axum::response::{IntoResponse as _, Response};
use futures_util::StreamExt as _;
use schemars::{JsonSchema, SchemaGenerator};
use serde::Deserialize;
use tokio::sync::{Semaphore, SemaphorePermit, mpsc, oneshot};
use weft_client::{CHUNK_BYTES, Error, VolumeOptions};
use weft_image::{Input, Options};
use weft_transfer::Log;
use weft_transfer::export::{self, Export, Sink};
use weft_transfer::image::{self, ImageSource, Imported};

use super::volumes::with_volume_options;
use crate::Failure;
use crate::failure::Result;
use crate::operation::{Call, Content, Json, Nothing, Operation, Reply};
use crate::request::BODY_TIMEOUT;
use crate::terms::Fields;
use crate::values::{BlockSize, Checksum, ImageFormat};

/// Images that one agent transfers at once. An import holds two batches in memory.
const TRANSFERS_MAX: usize = 4;

pub(super) fn operations() -> Vec<Operation> {
    vec![
        Operation::new(
            "PUT /volumes/{volume}/image",
            "importVolume",
            &["volume import"],
            "Create or update a volume from a raw image, which may be packed",
            import,
        ),
        Operation::new(
            "GET /volumes/{volume}/image",
            "exportVolume",
            &["volume export"],
            "A volume as a raw image, from a temporary snapshot",
            export,
        ),
        Operation::new(
            "GET /volumes/{volume}/snapshots/{snapshot}/image",
            "exportSnapshot",
            &["volume export"],
            "A snapshot as a raw image",
            export,
        ),
    ]
}

fn transfer_slot() -> Result<SemaphorePermit<'static>> {
    static SLOTS: Semaphore = Semaphore::const_new(TRANSFERS_MAX);
    let busy = |_| {
        Failure::new(
            StatusCode::TOO_MANY_REQUESTS,
            format!("this agent transfers {TRANSFERS_MAX} images; wait, or use another agent"),
        )
    };
    SLOTS.try_acquire().map_err(busy)
}

with_volume_options!(
    struct NewImage {
        /// The logical block size that hosts see. Default: that of the image's partition table, otherwise 512.
        block_bytes: Option<BlockSize>,
        /// How the image is packed. Convert qcow2 and VMDK first, or use `weft volume import`.
        format: Option<ImageFormat>,
        /// What the uploaded bytes are verified against.
        checksum: Option<Checksum>,
        /// Import the bytes as they are, even if they look like another format or an incomplete disk.
        #[serde(default)]
        force: bool,
        /// Change the existing volume, which must be detached. Its former contents stay as a snapshot.
        #[serde(default)]
        update: bool,
    }
);

/// The body of a request, for a thread that blocks.
struct Upload {
    parts: mpsc::Receiver<io::Result<Bytes>>,
    rest: Bytes,
}

impl Upload {
    fn start(body: Body) -> Self {
        let (sender, parts) = mpsc::channel(4);
        let mut body = body.into_data_stream();
        tokio::task::spawn_local(async move {
            loop {
                let part = match tokio::time::timeout(BODY_TIMEOUT, body.next()).await {
                    Ok(None) => return,
                    Ok(Some(Ok(part))) => Ok(part),
                    Ok(Some(Err(_))) | Err(_) => break,
                };
                if sender.send(part).await.is_err() {
                    return;
                }
            }
            // For every later read too, so that none takes it for the end.
            let broken = || io::Error::other(Error::refused("the upload has stalled or broken off"));
            while sender.send(Err(broken())).await.is_ok() {}
        });
        Self {
            parts,
            rest: Bytes::new(),
        }
    }
}

impl io::Read for Upload {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        while self.rest.is_empty()
            && let Some(part) = self.parts.blocking_recv()
        {
            self.rest = part?;
        }
        let count = self.rest.len().min(buffer.len());
        buffer[..count].copy_from_slice(&self.rest.split_to(count));
        Ok(count)
    }
}

async fn import(mut call: Call, new: NewImage) -> Result<Json<Imported>> {
    let volume = new.options()?;
    if new.update && (volume != VolumeOptions::default() || new.block_bytes.is_some()) {
        return Err(Failure::invalid(
            "with `update` the volume keeps its settings; leave out those of a new volume",
        ));
    }
    let _slot = transfer_slot()?;
    let (body, bytes) = call.upload.take().expect("the operation is an upload");
    // Without a scratch directory, since an upload must not fill the agent's disk.
    let mut options = Options::default();
    options.format = new.format.as_ref().map(|format| format.0);
    options.checksum = new.checksum.clone().map(|checksum| checksum.0);
    options.force = new.force;
    let source = ImageSource {
        label: "the image".to_owned(),
        input: Input::Stream(Box::new(Upload::start(body)), bytes),
        options,
        block_bytes: new.block_bytes.as_ref().map(|bytes| bytes.0),
    };
    let mut imported = if new.update {
        image::update(call.client(), &call["volume"], source, &Log).await?
    } else {
        image::import(call.client(), &call["volume"], source, &volume, &Log).await?
    };
    for warning in &mut imported.warnings {
        *warning = warning.statement_in(&Fields(call.operation.input_schema)).into();
    }
    Ok(Json(imported))
}

/// A response whose body is still being read from the volume. If that fails it ends short of its length.
struct Download {
    bytes: u64,
    parts: mpsc::Receiver<Bytes>,
}

impl Reply for Download {
    fn content(_: &mut SchemaGenerator) -> Content {
        Content::Image
    }

    fn respond(mut self) -> Response {
        let headers = [
            (header::CONTENT_TYPE, "application/octet-stream".to_owned()),
            (header::CONTENT_LENGTH, self.bytes.to_string()),
        ];
        let parts = futures_util::stream::poll_fn(move |cx| self.parts.poll_recv(cx));
        (
            headers,
            Body::from_stream(parts.map(Ok::<_, std::convert::Infallible>)),
        )
            .into_response()
    }
}

struct Sender {
    parts: mpsc::Sender<Bytes>,
    position: u64,
    zeroes: Bytes,
}

impl Sender {
    async fn send(&mut self, part: Bytes) -> weft_client::Result<()> {
        self.position += part.len() as u64;
        let sent = self.parts.send_timeout(part, BODY_TIMEOUT).await;
        sent.map_err(|_| Error::refused("the download has stalled or broken off"))
    }
}

impl Sink for Sender {
    async fn write(&mut self, parts: Vec<(u64, Vec<u8>)>) -> weft_client::Result<()> {
        for (offset, data) in parts {
            while self.position < offset {
                self.send(
                    self.zeroes
                        .slice(..CHUNK_BYTES.min(offset - self.position) as usize),
                )
                .await?;
            }
            if !data.is_empty() {
                self.send(data.into()).await?;
            }
        }
        Ok(())
    }
}

async fn export(call: Call, _: Nothing) -> Result<Download> {
    let (slot, (started, has_started)) = (transfer_slot()?, oneshot::channel());
    let mut started = Some(started);
    let copy = async move {
        let name = super::snapshots::reference(&call)?;
        let (export, _slot) = (Export::new(call.client(), &name).await?, slot);
        let copied = async {
            let contents = export.open().await?;
            // The owner checks the caller's role and the volume's key here, while a status can still say so.
            contents
                .read(weft_client::ByteRange {
                    offset: 0,
                    length: 4096,
                })
                .await?;
            let (sender, parts) = mpsc::channel(2);
            started.take().map(|started| {
                started.send(Download {
                    bytes: contents.size_bytes(),
                    parts,
                })
            });
            let mut sink = Sender {
                parts: sender,
                position: 0,
                zeroes: vec![0; CHUNK_BYTES as usize].into(),
            };
            let copied = export::copy(&contents, &mut sink, &Log).await;
            copied.inspect_err(|error| tracing::warn!(%error, "the export of {name} has ended early"))
        };
        let copied = copied.await;
        export.end().await;
        Ok::<_, Failure>(copied?)
    };
    let copy = tokio::task::spawn_local(copy);
    match has_started.await {
        Ok(download) => Ok(download),
        Err(_) => Err(copy.await.ok().and_then(Result::err).unwrap_or_else(|| {
            Failure::new(
                StatusCode::INTERNAL_SERVER_ERROR,
                "the export has failed; see the agent's log",
            )
        })),
    }
}
