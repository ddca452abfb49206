//! Access to the contents of a volume or a snapshot through the volume's owner: reads, writes and changed ranges.

use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use schemars::JsonSchema;
use serde::Serialize;
use tokio::time::Instant;
use tonic::transport::Channel;
use weft_message::message;
use weft_proto::contents::is_zero;
use weft_proto::grpc::admin::data_client::DataClient;
use weft_proto::grpc::admin::{ListChangesRequest, Range, ReadRequest, WriteRequest};
use weft_proto::id::{SnapshotId, VolumeId};
use weft_state::Scope;
use weft_state::map::Volume;
use weft_state::services::Snapshot;

use crate::lease::{Loss, Renewer};
use crate::snapshot::Reference;
use crate::{Client, Error, ErrorKind, Result, agent};

/// The maximum length of one read or write.
pub const CHUNK_BYTES: u64 = 1 << 20;

/// How long a call is retried while the volume is not served. This is enough for several failovers.
const SERVICE_TIMEOUT: Duration = Duration::from_secs(60);
const RETRY_PAUSE: Duration = Duration::from_millis(50);

/// A range of bytes in a volume.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, JsonSchema)]
pub struct ByteRange {
    /// The start of the range, a multiple of 4096.
    pub offset: u64,
    /// The length of the range, a multiple of 4096.
    pub length: u64,
}

fn on_the_wire(ranges: &[ByteRange]) -> Vec<Range> {
    Vec::from_iter(
        ranges
            .iter()
            .map(|&ByteRange { offset, length }| Range { offset, length }),
    )
}

/// An open volume or snapshot. When the volume's owner changes, calls go to the new owner.
#[derive(Clone, Debug)]
pub struct Contents {
    client: Client,
    /// `VOLUME` or `VOLUME@SNAPSHOT`, for messages.
    name: String,
    pub(crate) volume: VolumeId,
    snapshot: Option<SnapshotId>,
    size_bytes: u64,
    owner: Arc<Mutex<Option<OwnerConnection>>>,
    /// Set when the lease on which the calls depend is lost. Every call fails from then on.
    loss: Loss,
    /// The `Filling::writer` that allows writes to an unfinished volume, or 0.
    pub(crate) writer: u64,
}

/// The owner's control address, and the connection to the owner.
type OwnerConnection = (String, DataClient<Channel>);

impl Client {
    /// Opens `VOLUME` or `VOLUME@SNAPSHOT`.
    pub async fn contents(&self, name: &str) -> Result<Contents> {
        let map = self.map_with(name).await?;
        let (volume, snapshot) = Reference::parse(name)?.resolve(&map)?;
        self.check_bases(&map, volume).await?;
        Ok(Contents::new(
            self,
            volume,
            snapshot.map(|id| (id, &volume.services.snapshots[&id])),
        ))
    }

    /// Opens `VOLUME@SNAPSHOT`, which must still be the snapshot with this UUID.
    ///
    /// # Errors
    /// `NotFound` if the snapshot was deleted, even if another snapshot has its name now.
    pub async fn contents_by_uuid(&self, name: &str, uuid: [u8; 16]) -> Result<Contents> {
        let (contents, map) = (self.contents(name).await?, self.map_with(name).await?);
        let found = map.snapshots().find(|(_, _, snapshot)| snapshot.uuid == uuid);
        match found
            .is_some_and(|(volume, id, _)| (volume.id, Some(id)) == (contents.volume, contents.snapshot))
        {
            true => Ok(contents),
            false => Err(Error::new(
                ErrorKind::NotFound,
                format!("{name} has been deleted"),
            )),
        }
    }

    /// Connects to the data service of the agent at `address`.
    pub(crate) async fn data(&self, address: &str) -> Result<DataClient<Channel>> {
        Ok(DataClient::new(
            agent::channel_over(self.link, address, self.identity()).await?,
        ))
    }
}

impl Contents {
    pub(crate) fn new(client: &Client, volume: &Volume, snapshot: Option<(SnapshotId, &Snapshot)>) -> Self {
        Self {
            client: client.clone(),
            name: snapshot.map_or(volume.name.clone(), |(_, snapshot)| {
                format!("{}@{}", volume.name, snapshot.name)
            }),
            volume: volume.id,
            snapshot: snapshot.map(|(id, _)| id),
            size_bytes: snapshot.map_or(volume.size_bytes, |(_, snapshot)| snapshot.size_bytes),
            owner: Arc::default(),
            loss: Loss::default(),
            writer: 0,
        }
    }

    /// Makes all calls fail once `lease` is lost, and sets `writer`. Changes nothing without a lease.
    pub(crate) fn under(self, lease: Option<&Renewer>, writer: u64) -> Self {
        match lease {
            Some(lease) => Self {
                loss: Arc::clone(&lease.loss),
                writer,
                ..self
            },
            None => self,
        }
    }

    /// Returns the volume's ID, which a rename does not change.
    #[must_use]
    pub fn volume_id(&self) -> VolumeId {
        self.volume
    }

    /// Returns the size that the volume or snapshot had when it was opened.
    #[must_use]
    pub fn size_bytes(&self) -> u64 {
        self.size_bytes
    }

    /// Returns one page of ranges from `offset` on, and the offset of the next page if there is one. With `since`, the
    /// ranges are those written or trimmed since that snapshot. Without `since`, they are all ranges that may hold data.
    ///
    /// # Errors
    /// `Invalid` if `since` is not a snapshot of this volume.
    pub async fn changes(&self, since: Option<&Self>, offset: u64) -> Result<(Vec<ByteRange>, Option<u64>)> {
        if let Some(since) = since.filter(|since| since.volume != self.volume || since.snapshot.is_none()) {
            return Err(Error::invalid(format!(
                "{} is no snapshot of the volume of {}",
                since.name, self.name
            )));
        }
        let request = ListChangesRequest {
            volume_id: self.volume.0,
            since: since.and_then(|since| since.snapshot).map_or(0, |id| id.0),
            until: self.snapshot.map_or(0, |id| id.0),
            offset,
        };
        let reply = self
            .call(|mut owner| async move { owner.list_changes(request).await })
            .await?;
        let ranges = reply.ranges.iter().map(|range| ByteRange {
            offset: range.offset,
            length: range.length,
        });
        Ok((ranges.collect(), reply.next_offset))
    }

    /// Whether anything was written or trimmed since the snapshot `since`.
    pub(crate) async fn differs_from(&self, since: &Self) -> Result<bool> {
        let mut next = Some(0);
        while let Some(offset) = next {
            let ranges;
            (ranges, next) = self.changes(Some(since), offset).await?;
            if !ranges.is_empty() {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Whether any byte from `offset` on is not zero, inherited blocks included. Reads only ranges that may hold data,
    /// and stops at the first data found, so the cost does not depend on the volume's size.
    pub async fn has_data(&self, offset: u64) -> Result<bool> {
        let mut next = Some(offset);
        while let Some(from) = next {
            let ranges;
            (ranges, next) = self.changes(None, from).await?;
            for range in ranges {
                let end = self.size_bytes.min(range.offset + range.length);
                for offset in (range.offset.max(from)..end).step_by(CHUNK_BYTES as usize) {
                    let length = CHUNK_BYTES.min(end - offset);
                    let data = self.read(ByteRange { offset, length }).await?;
                    if !is_zero(&data) {
                        return Ok(true);
                    }
                }
            }
        }
        Ok(false)
    }

    /// Reads at most [`CHUNK_BYTES`].
    ///
    /// # Errors
    /// `Refused` if the volume is locked. `Other` if data is lost.
    pub async fn read(&self, range: ByteRange) -> Result<Vec<u8>> {
        self.read_ranges(range, Vec::new()).await
    }

    /// Reads `ranges`, which add up to at most [`CHUNK_BYTES`], and returns their contents one after the other. The cluster
    /// must be at level 9: an older owner would read another range.
    pub async fn read_scattered(&self, ranges: &[ByteRange]) -> Result<Vec<u8>> {
        let length = ranges.iter().map(|range| range.length).sum();
        self.read_ranges(ByteRange { offset: 0, length }, on_the_wire(ranges))
            .await
    }

    async fn read_ranges(&self, range: ByteRange, scattered: Vec<Range>) -> Result<Vec<u8>> {
        let request = ReadRequest {
            volume_id: self.volume.0,
            snapshot: self.snapshot.map_or(0, |id| id.0),
            offset: range.offset,
            length: range.length,
            accepts_zeroes: true,
            scattered,
        };
        let request = &request;
        let read = |mut owner: DataClient<Channel>| async move {
            let reply = owner.read(request.clone()).await?.into_inner();
            let contents = reply.into_contents(range.offset, range.length as usize);
            contents
                .map(tonic::Response::new)
                .ok_or_else(|| tonic::Status::unavailable("the data has arrived damaged"))
        };
        self.call(read).await
    }

    /// Writes at most [`CHUNK_BYTES`] to a volume that has no hosts. Write each range only once: an earlier attempt of a
    /// retried write may still take effect later.
    ///
    /// # Errors
    /// `Refused` for a snapshot, for a volume that is attached or locked, or if the pool is full.
    pub async fn write(&self, offset: u64, data: Vec<u8>) -> Result<()> {
        self.write_ranges(offset, Vec::new(), data).await
    }

    /// Like [`Self::write`], for `data` that fills `ranges` one after the other. The cluster must be at level 9: an older owner
    /// would write another range.
    pub async fn write_scattered(&self, ranges: &[ByteRange], data: Vec<u8>) -> Result<()> {
        self.write_ranges(0, on_the_wire(ranges), data).await
    }

    async fn write_ranges(&self, offset: u64, scattered: Vec<Range>, data: Vec<u8>) -> Result<()> {
        if self.snapshot.is_some() {
            return Err(Error::refused(format!(
                "{} is a snapshot, and never changes",
                self.name
            )));
        }
        let mut request = WriteRequest {
            volume_id: self.volume.0,
            offset,
            crc32c: None,
            data,
            writer: self.writer,
            scattered,
        };
        request.crc32c = Some(request.checksum());
        let write = |mut owner: DataClient<Channel>| {
            let request = request.clone();
            async move { owner.write(request).await }
        };
        self.call(write).await.map(drop)
    }

    /// Calls the volume's owner, and retries while the owner is unreachable or does not serve the volume.
    pub(crate) async fn call<T, F>(&self, call: impl Fn(DataClient<Channel>) -> F) -> Result<T>
    where
        F: Future<Output = Result<tonic::Response<T>, tonic::Status>>,
    {
        let deadline = Instant::now() + SERVICE_TIMEOUT.max(self.client.timeout);
        let mut lost = Box::pin(self.client.until_lost(std::slice::from_ref(&self.volume)));
        loop {
            if let Some(error) = self.loss.get() {
                return Err(error.clone());
            }
            let attempt = async {
                let (address, owner) = self.owner().await?;
                agent::reply(&address, call(owner).await)
            };
            let attempt = async {
                tokio::select! {
                    result = attempt => result,
                    error = &mut lost => Err(error),
                }
            };
            let error = match tokio::time::timeout_at(deadline, attempt).await {
                Ok(Err(error)) if error.kind() == ErrorKind::Unreachable => error,
                Ok(result) => return result,
                Err(_) => Error::unreachable("its owner does not reply"),
            };
            self.known_owner().take();
            if Instant::now() + RETRY_PAUSE >= deadline {
                let message = message!("{} was not served for a minute: {}", self.name, error.message());
                return Err(Error::unreachable(message).with_hint(message!("see `weft health`")));
            }
            tokio::time::sleep(RETRY_PAUSE).await;
        }
    }

    fn known_owner(&self) -> std::sync::MutexGuard<'_, Option<(String, DataClient<Channel>)>> {
        self.owner.lock().unwrap_or_else(PoisonError::into_inner)
    }

    async fn owner(&self) -> Result<(String, DataClient<Channel>)> {
        if let Some(known) = self.known_owner().clone() {
            return Ok(known);
        }
        let map = self.client.map_of(&Scope::of([self.volume])).await?;
        let volume = map.existing_volumes().find(|volume| volume.id == self.volume);
        let volume = volume.filter(|volume| {
            self.snapshot
                .is_none_or(|id| volume.services.snapshots.contains_key(&id))
        });
        let volume = volume
            .ok_or_else(|| Error::new(ErrorKind::NotFound, format!("{} has been deleted", self.name)))?;
        // An owner cannot tell a writer that was replaced from one that it has yet to learn of, so it only says "not yet".
        if self.writer != 0 && volume.services.filling.is_none() {
            volume.check_updated_by(self.writer)?;
        }
        let node = volume.phase.owner().and_then(|owner| map.nodes.get(&owner.node));
        let address = &node
            .ok_or_else(|| Error::unreachable("it has no owner"))?
            .control_address;
        let owner = (address.clone(), self.client.data(address).await?);
        *self.known_owner() = Some(owner.clone());
        Ok(owner)
    }
}
