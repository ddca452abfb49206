//! The contents of volumes as raw images, streamed in the body of a request or a response.

use axum::body::{Body, BodyDataStream, Bytes};
use axum::http::{StatusCode, header};
use axum::response::{IntoResponse as _, Response};
use futures_util::StreamExt as _;
use schemars::{JsonSchema, SchemaGenerator};
use serde::{Deserialize, Serialize};
use sha2::{Digest as _, Sha256};
use tokio::sync::{Semaphore, SemaphorePermit, mpsc, oneshot};
use weft_client::{CHUNK_BYTES, Error, VolumeOptions};
use weft_transfer::Observer;
use weft_transfer::export::{self, Export, Sink};
use weft_transfer::import::{BATCH_CHUNKS, Image, Import, Source};

use super::volumes::with_volume_options;
use crate::Failure;
use crate::failure::Result;
use crate::operation::{Call, Content, Json, Nothing, Operation, Reply};
use crate::request::BODY_TIMEOUT;
use crate::values::BlockSize;

/// Images that one agent transfers at once. An import holds two batches in memory.
const TRANSFERS_MAX: usize = 4;

pub(super) fn operations() -> Vec<Operation> {
    vec![
        Operation::new(
            "PUT /volumes/{volume}/image",
            "importVolume",
            &["volume import"],
            "Create a volume from a raw image",
            import,
        ),
        Operation::new(
            "GET /volumes/{volume}/image",
            "exportVolume",
            &["volume export"],
            "A volume as a raw image; if it is attached, from a temporary snapshot",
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

/// Has no client to tell.
struct Log;

impl Observer for Log {
    fn progress(&self, _: u64, _: Option<u64>) {}

    fn note(&self, message: &str) {
        tracing::warn!("{message}");
    }
}

with_volume_options!(
    struct NewImage {
        /// The logical block size that hosts see. Default: 512, which most images of operating systems need.
        block_bytes: Option<BlockSize>,
        /// Import the bytes as they are, even if they look like a qcow2, VMDK or VHDX file.
        #[serde(default)]
        force: bool,
    }
);

#[derive(Serialize, JsonSchema)]
struct Imported {
    /// The volume's name.
    volume: String,
    /// Its size.
    bytes: u64,
    /// The length of the image.
    image_bytes: u64,
    /// The SHA-256 of the image.
    sha256: String,
}

struct Upload {
    body: futures_util::stream::Fuse<BodyDataStream>,
    /// What has arrived beyond the last chunk.
    rest: Bytes,
    hash: Sha256,
    bytes: u64,
}

impl Source for Upload {
    async fn next_batch(&mut self) -> weft_client::Result<Vec<Vec<u8>>> {
        let (mut batch, mut chunk) = (Vec::new(), Vec::new());
        while batch.len() < BATCH_CHUNKS {
            if self.rest.is_empty() {
                self.rest = match tokio::time::timeout(BODY_TIMEOUT, self.body.next()).await {
                    Ok(None) => break,
                    Ok(Some(Ok(part))) => part,
                    Ok(Some(Err(_))) | Err(_) => {
                        return Err(Error::refused("the upload has stalled or broken off"));
                    }
                };
                self.hash.update(&self.rest);
                self.bytes += self.rest.len() as u64;
            }
            chunk.extend_from_slice(
                &self
                    .rest
                    .split_to(self.rest.len().min(CHUNK_BYTES as usize - chunk.len())),
            );
            if chunk.len() == CHUNK_BYTES as usize {
                batch.push(std::mem::take(&mut chunk));
            }
        }
        if !chunk.is_empty() {
            chunk.resize(CHUNK_BYTES as usize, 0);
            batch.push(chunk);
        }
        Ok(batch)
    }
}

async fn import(mut call: Call, new: NewImage) -> Result<Json<Imported>> {
    let ((body, bytes), _slot) = (
        call.upload.take().expect("the operation is an upload"),
        transfer_slot()?,
    );
    let image = Image {
        label: "the image".to_owned(),
        bytes,
        block_bytes: new.block_bytes.as_ref().map_or(512, |bytes| bytes.0),
        force: new.force,
    };
    let mut import = Import::begin(call.client(), &call["volume"], image, &new.options()).await?;
    let mut upload = Upload {
        body: body.into_data_stream().fuse(),
        rest: Bytes::new(),
        hash: Sha256::new(),
        bytes: 0,
    };
    match import.fill(&mut upload, &Log).await {
        Ok(bytes) => Ok(Json(Imported {
            volume: call["volume"].to_owned(),
            bytes,
            image_bytes: upload.bytes,
            sha256: hex::encode(upload.hash.finalize()),
        })),
        Err(error) => {
            import.abandon(&Log).await;
            Err(error.into())
        }
    }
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
        export.end(&Log).await;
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
