//! The gRPC service for the contents of the volumes that this agent serves, and for its cluster keys.

mod replication;

use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use futures_util::stream::{self, StreamExt as _, TryStreamExt as _};
use tokio::sync::Semaphore;
use tonic::{Request, Response, Status};
use weft_block::{BlockError, Device, Durability};
use weft_common::data_thread::DataThread;
use weft_encryption::VolumeKey;
use weft_metadata::access::Origin;
use weft_proto::contents::is_zero;
use weft_proto::dedup::{CONTENTS_MAX, FINGERPRINTS_MAX};
use weft_proto::filter::FilterSpec;
use weft_proto::grpc::admin::data_server::Data;
use weft_proto::grpc::admin::{
    BlockVersion, BlocksRequest, CheckFilterReply, CheckFilterRequest, CountSnapshotsReply,
    CountSnapshotsRequest, Extents, HashBlocksReply, HashProgramReply, HashProgramRequest, ListBlocksReply,
    ListBlocksRequest, ListChangesReply, ListChangesRequest, ListKeysReply, ListKeysRequest, ListPointReply,
    ListPointRequest, ListedBlock, NewVolumeKeyReply, NewVolumeKeyRequest, Range, ReadBlocksReply,
    ReadPointRequest, ReadReply, ReadRequest, ShowFiltersReply, ShowFiltersRequest, ShowPeerReply,
    ShowPeerRequest, WriteReplicaRequest, WriteReply, WriteRequest,
};
use weft_proto::id::{SnapshotId, VolumeId};
use weft_proto::replication::data_ranges;
use weft_proto::units::{BLOCK_BYTES, Lba, LbaRange, format_bytes};
use weft_security::Access;
use weft_state::map::Volume;
use weft_state::model::{Kind, Operation};
use weft_state::security::Role;
use weft_volume::dedup::{self, Blocks, Place, Version};
use weft_volume::engine::{Engine, TRANSFER_BYTES_MAX};
use weft_volume::error::VolumeError;
use weft_volume::scheduler::Class;

use super::reload::LiveConfig;
use crate::cluster_keys::ClusterKeys;
use crate::data::{DataThreadState, Shard};
use crate::filters::{self, VolumeFilters};

const BLOCK: u64 = BLOCK_BYTES as u64;

/// Calls that an agent works on at once. Each holds up to a MiB, and some read much of a map.
const CALLS_MAX: usize = 64;

/// The ranges that one call reads at once.
const READS_MAX: usize = 8;

/// Time after which `CountSnapshots` starts on no further snapshot.
const COUNT_TIME: Duration = Duration::from_secs(2);

#[derive(Clone)]
pub(super) struct DataService {
    data: DataThread<DataThreadState>,
    keys: Arc<ClusterKeys>,
    config: LiveConfig,
    calls: Arc<Semaphore>,
    point_calls: Arc<Semaphore>,
    writes: Arc<replication::WritesInFlight>,
}

impl DataService {
    pub(super) fn new(data: DataThread<DataThreadState>, keys: Arc<ClusterKeys>, config: LiveConfig) -> Self {
        Self {
            data,
            keys,
            config,
            calls: Arc::new(Semaphore::new(CALLS_MAX)),
            point_calls: Arc::new(Semaphore::new(replication::POINT_CALLS_MAX)),
            writes: Arc::default(),
        }
    }

    fn admit(&self) -> Result<tokio::sync::OwnedSemaphorePermit, Status> {
        let permit = Arc::clone(&self.calls).try_acquire_owned();
        permit.map_err(|_| {
            Status::unavailable(format!("the agent is working on {CALLS_MAX} such calls already"))
        })
    }

    /// Runs `work` on the data thread, if the volume is served here and the caller may use it.
    async fn on_volume<T: Send + 'static, F: Future<Output = Result<T, Status>> + 'static>(
        &self,
        origin: Origin,
        volume: u64,
        work: impl FnOnce(Engine, &Volume) -> Result<F, Status> + Send + 'static,
    ) -> Result<Response<T>, Status> {
        self.on_shard(origin, volume, |_, engine, volume| work(engine, volume))
            .await
    }

    /// Does [`Self::on_volume`] for the blocks that de-duplication works on. A node gets only those of a store and its members.
    async fn on_blocks<T: Send + 'static>(
        &self,
        origin: Origin,
        volume: u64,
        work: impl AsyncFnOnce(Rc<dyn Blocks>) -> Option<T> + Send + 'static,
    ) -> Result<Response<T>, Status> {
        let is_node = matches!(&origin.access, Access::Peer(peer) if peer.node().is_some());
        let start = move |shard: &Shard, _, volume: &Volume| {
            let name = volume.name.clone();
            if volume.services.is_encrypted() {
                return Err(Status::failed_precondition(format!(
                    "volume {name} is encrypted, and shares no blocks"
                )));
            }
            let takes_part = volume.kind() == Kind::Store || volume.services.sharing.joined().is_some();
            let blocks = shard
                .ownership
                .blocks(volume.id)
                .filter(|_| takes_part || !is_node);
            Ok(async move {
                let unavailable =
                    || Status::unavailable(format!("the blocks of volume {name} cannot be read now"));
                work(blocks.ok_or_else(unavailable)?)
                    .await
                    .ok_or_else(unavailable)
            })
        };
        self.on_shard(origin, volume, start).await
    }

    async fn on_shard<T: Send + 'static, F: Future<Output = Result<T, Status>> + 'static>(
        &self,
        origin: Origin,
        volume: u64,
        work: impl FnOnce(&Shard, Engine, &Volume) -> Result<F, Status> + Send + 'static,
    ) -> Result<Response<T>, Status> {
        let (permit, id) = (self.admit()?, VolumeId(volume));
        let not_here = move || Status::unavailable(format!("volume {id} is not served here"));
        let shards = self
            .data
            .call(async |state| Some(state.data_plane.borrow().as_ref()?.shards().clone()));
        let shards = shards.await.ok().flatten().ok_or_else(not_here)?;
        let done = shards
            .of_volume(id)
            .ok_or_else(not_here)?
            .call(async move |shard| {
                // The work goes on when its caller has gone.
                let _permit = permit;
                let (engine, map) = shard.engine(id).ok_or_else(not_here)?;
                let volume = map.volumes.get(&id).ok_or_else(not_here)?;
                if let Some(granted) = origin.access.replicated() {
                    origin.require(
                        |_| granted.covers(volume),
                        "read a volume that its credential does not name",
                    )?;
                } else if let Some(Role::VolumeOperator(pools)) = origin.access.role() {
                    origin.require(|_| pools.contains(&volume.pool), "use a volume outside its pools")?;
                }
                work(&shard, engine, volume)?.await
            });
        done.await
            .map_err(|stopped| Status::unavailable(stopped.to_string()))?
            .map(Response::new)
    }

    /// Checks that a caller which is a node backs `volume` up. The owner has taken that backup's snapshot, so its map is
    /// new enough.
    async fn check_runner(&self, origin: &Origin, volume: VolumeId) -> Result<(), Status> {
        let Access::Peer(peer) = &origin.access else {
            return Ok(());
        };
        let Some(node) = peer.node() else { return Ok(()) };
        let map = self
            .data
            .call(async |state| Some(state.data_plane.borrow().as_ref()?.map()));
        let map = map
            .await
            .ok()
            .flatten()
            .ok_or_else(|| Status::unavailable("this agent is starting"))?;
        let found = map.volumes.get(&volume);
        if found.is_none()
            && map
                .repositories
                .values()
                .any(|status| status.runner == Some(node))
        {
            return Err(Status::unavailable(format!("volume {volume} is not served here")));
        }
        origin.require(
            |_| found.is_some_and(|volume| map.is_runner_of(node, volume)),
            "read a volume that it does not back up",
        )
    }
}

fn snapshot(id: u64) -> Option<SnapshotId> {
    (id != 0).then_some(SnapshotId(id))
}

fn blocks(offset: u64, length: u64) -> Result<LbaRange, Status> {
    if !(offset | length).is_multiple_of(BLOCK) || length > TRANSFER_BYTES_MAX.into() {
        let message = format!("{length} bytes at {offset}: use multiples of 4096, and at most 1 MiB");
        return Err(Status::invalid_argument(message));
    }
    Ok(LbaRange {
        start: Lba(offset / BLOCK),
        count: length / BLOCK,
    })
}

fn versions(request: &BlocksRequest, most: usize) -> Result<Vec<Version>, Status> {
    if request.blocks.len() > most {
        return Err(Status::invalid_argument(format!(
            "{} blocks: name at most {most}",
            request.blocks.len()
        )));
    }
    let versions = request.blocks.iter();
    Ok(versions
        .map(|one| Version::from_numbers([one.block, one.epoch, one.counter]))
        .collect())
}

fn listed(listed: &dedup::ListedBlock) -> ListedBlock {
    let [block, epoch, counter] = listed.version.numbers();
    let (store_block, stored_bytes) = match listed.place {
        Place::Own { stored_bytes } => (None, stored_bytes),
        Place::Store(lba) => (Some(lba.0), 0),
    };
    ListedBlock {
        version: Some(BlockVersion {
            block,
            epoch,
            counter,
        }),
        store_block,
        stored_bytes,
    }
}

/// Checks that the engine has its key, and the contents that the map gives the volume.
fn check_readable(engine: &Engine, volume: &Volume) -> Result<(), Status> {
    if engine.is_locked() {
        let key = volume.services.own_key().map_or("", |key| &key.cluster_key);
        let name = &volume.name;
        return Err(Status::failed_precondition(format!(
            "volume {name} is encrypted, and its owner lacks cluster key {key}; see `weft key status`"
        )));
    }
    match volume.services.pending_revert() {
        Some(_) => Err(Status::unavailable(format!(
            "volume {} is being reverted",
            volume.name
        ))),
        None => Ok(()),
    }
}

/// Returns the volume's filters, if it has any. Fails unless they run.
fn running_filters(shard: &Shard, volume: &Volume) -> Result<Option<Rc<VolumeFilters>>, Status> {
    let filters = shard.filters(volume.id);
    match filters.as_ref().and_then(|filters| filters.retry()) {
        Some(error) => Err(Status::failed_precondition(format!(
            "volume {} is not served: {error}",
            volume.name
        ))),
        None => Ok(filters),
    }
}

/// Returns the volume's live contents, above its filters.
fn live_device(shard: &Shard, engine: &Engine, volume: &Volume) -> Result<Device, Status> {
    let filters = running_filters(shard, volume)?;
    Ok(filters::above(filters.as_ref(), Rc::new(engine.clone()), false))
}

fn of_block_error(error: BlockError) -> Status {
    match error {
        BlockError::Unrecovered { start } => Status::data_loss(match start.0.checked_mul(BLOCK) {
            Some(offset) => format!("the data at {} is lost; see `weft health`", format_bytes(offset)),
            // An owner of an older release states the address of a map block.
            None => "part of the volume's page map is lost; see `weft health`".to_owned(),
        }),
        BlockError::WriteProtected => Status::failed_precondition("a filter of the volume refuses the write"),
        BlockError::CapacityExceeded => Status::failed_precondition(VolumeError::PoolFull.to_string()),
        // Also a range beyond the end: this agent may not know of a resize yet.
        error => Status::unavailable(error.to_string()),
    }
}

#[tonic::async_trait]
impl Data for DataService {
    async fn list_changes(
        &self,
        request: Request<ListChangesRequest>,
    ) -> Result<Response<ListChangesReply>, Status> {
        let (origin, request) = (Origin::of(&request), request.into_inner());
        let list = async move |engine: Engine, from: Lba| {
            let changes = engine
                .changes(snapshot(request.since), snapshot(request.until), from)
                .await;
            let changes = changes.map_err(|error| Status::unavailable(error.to_string()))?;
            let ranges = changes.ranges.iter().map(|range| Range {
                offset: range.start.0 * BLOCK,
                length: range.count * BLOCK,
            });
            Ok(ListChangesReply {
                ranges: ranges.collect(),
                next_offset: changes.next.map(|next| next.0 * BLOCK),
            })
        };
        let from = blocks(request.offset, 0)?.start;
        self.on_volume(origin, request.volume_id, move |engine, _| {
            Ok(async move { list(engine, from).await })
        })
        .await
    }

    async fn count_snapshots(
        &self,
        request: Request<CountSnapshotsRequest>,
    ) -> Result<Response<CountSnapshotsReply>, Status> {
        let deleted =
            std::collections::BTreeSet::from_iter(request.get_ref().deleted.iter().copied().map(SnapshotId));
        let count = |engine: Engine, _: &Volume| {
            Ok(async move {
                let (started, mut reply) = (std::time::Instant::now(), CountSnapshotsReply::default());
                if !deleted.is_empty() {
                    let freed = engine.freed_bytes(deleted).await;
                    reply.freed_bytes = Some(freed.map_err(|error| Status::unavailable(error.to_string()))?);
                    return Ok(reply);
                }
                // The oldest is usually the largest.
                for id in engine
                    .snapshots()
                    .into_keys()
                    .rev()
                    .take_while(|_| started.elapsed() < COUNT_TIME)
                {
                    reply
                        .exclusive_bytes
                        .extend(engine.exclusive_bytes(id).await.map(|bytes| (id.0, bytes)));
                }
                Ok(reply)
            })
        };
        self.on_volume(Origin::of(&request), request.get_ref().volume_id, count)
            .await
    }

    async fn read(&self, request: Request<ReadRequest>) -> Result<Response<ReadReply>, Status> {
        let (origin, request) = (Origin::of(&request), request.into_inner());
        let range = blocks(request.offset, request.length)?;
        let scattered = data_ranges(&request.scattered).map_err(Status::invalid_argument)?;
        self.check_runner(&origin, VolumeId(request.volume_id)).await?;
        let read = move |shard: &Shard, engine: Engine, volume: &Volume| {
            check_readable(&engine, volume)?;
            let device: Device = match snapshot(request.snapshot) {
                None if !volume.services.kind().allows(Operation::Read) => {
                    let message = format!(
                        "volume {} may be half copied; read one of its snapshots",
                        volume.name
                    );
                    return Err(Status::failed_precondition(message));
                }
                None => Rc::new(engine.clone()),
                Some(id) => {
                    let found = volume.services.snapshots.get(&id);
                    let found = found
                        .ok_or_else(|| Status::unavailable(format!("snapshot {id} is not known here")))?;
                    engine.snapshot_device(id, found.size_bytes)
                }
            };
            let device = filters::above(
                running_filters(shard, volume)?.as_ref(),
                device,
                request.snapshot != 0,
            );
            Ok(async move {
                let read = async |range: LbaRange| {
                    let read = async { device.read(range).await };
                    let read = engine.in_background(Class::Transfer, range.count as usize, read);
                    read.await.map_err(of_block_error)
                };
                let reply = |contents: &[u8]| ReadReply::of(request.offset, contents, request.accepts_zeroes);
                if scattered.is_empty() {
                    return Ok(reply(&read(range).await?));
                }
                let mut reads = stream::iter(scattered).map(read).buffered(READS_MAX);
                let mut contents = Vec::new();
                while let Some(part) = reads.try_next().await? {
                    contents.extend_from_slice(&part);
                }
                Ok(reply(&contents))
            })
        };
        self.on_shard(origin, request.volume_id, read).await
    }

    async fn write(&self, request: Request<WriteRequest>) -> Result<Response<WriteReply>, Status> {
        let (origin, request) = (Origin::of(&request), request.into_inner());
        let range = blocks(request.offset, request.data.len() as u64)?;
        if request.crc32c.is_some_and(|crc| crc != request.checksum()) {
            tracing::warn!(
                volume = request.volume_id,
                "the data of a write has arrived damaged; check the network"
            );
            return Err(Status::unavailable("the data has arrived damaged"));
        }
        let mut ranges = data_ranges(&request.scattered).map_err(Status::invalid_argument)?;
        ranges.extend(Some(range).filter(|range| range.count > 0 && request.scattered.is_empty()));
        if ranges.iter().map(|range| range.count).sum::<u64>() != range.count {
            return Err(Status::invalid_argument(
                "the data has another length than its ranges",
            ));
        }
        let in_flight = Arc::clone(&self.writes);
        let write = move |shard: &Shard, engine: Engine, volume: &Volume| {
            check_readable(&engine, volume)?;
            if !volume.services.kind().allows(Operation::Write) {
                return Err(Status::failed_precondition(format!(
                    "only Weft writes to {}",
                    volume.name
                )));
            }
            // So a write that was delayed on its way cannot land on a host's data.
            if !volume.allowed_hosts.is_empty() {
                return Err(Status::failed_precondition(format!(
                    "volume {} is attached",
                    volume.name
                )));
            }
            // This agent's map may lag. A writer that was replaced learns of that from its lease.
            // The write of a replaced writer could land on a block after its comparison.
            if volume.services.writer() != Some(request.writer).filter(|writer| *writer != 0)
                || in_flight.has_other_writer(volume.id, request.writer)
            {
                return Err(Status::unavailable(format!(
                    "volume {} has another writer",
                    volume.name
                )));
            }
            let device = live_device(shard, &engine, volume)?;
            let deallocates = |data: &[u8]| volume.services.update.is_some() && is_zero(data);
            if range.count > 0 && !deallocates(&request.data) {
                engine
                    .check_room_for_copy()
                    .map_err(|error| Status::failed_precondition(error.to_string()))?;
            }
            let mut rest = weft_buffer::Bytes::from(request.data);
            let submit = |range: LbaRange| {
                let data = rest.split_to((range.count * BLOCK) as usize);
                if deallocates(&data) {
                    device.write_zeroes(range, true, Durability::Durable)
                } else {
                    device.write(range.start, &[data], Durability::Durable)
                }
            };
            let written = futures_util::future::join_all(ranges.into_iter().map(submit));
            let running = in_flight.begin(volume.id, request.writer);
            Ok(async move {
                written
                    .await
                    .into_iter()
                    .try_for_each(|result| result.map_err(of_block_error))?;
                drop(running);
                engine
                    .account_for_copy()
                    .await
                    .map_err(|error| Status::unavailable(error.to_string()))?;
                Ok(WriteReply {})
            })
        };
        self.on_shard(origin, request.volume_id, write).await
    }

    async fn list_point(
        &self,
        request: Request<ListPointRequest>,
    ) -> Result<Response<ListPointReply>, Status> {
        self.list_differences(request).await
    }

    async fn read_point(&self, request: Request<ReadPointRequest>) -> Result<Response<Extents>, Status> {
        self.read_extents(request).await
    }

    async fn write_replica(
        &self,
        request: Request<WriteReplicaRequest>,
    ) -> Result<Response<WriteReply>, Status> {
        self.write_extents(request).await
    }

    async fn show_peer(&self, request: Request<ShowPeerRequest>) -> Result<Response<ShowPeerReply>, Status> {
        self.describe_peer(request).await
    }

    async fn list_blocks(
        &self,
        request: Request<ListBlocksRequest>,
    ) -> Result<Response<ListBlocksReply>, Status> {
        let ListBlocksRequest {
            volume_id,
            first_block,
        } = *request.get_ref();
        let list = async move |blocks: Rc<dyn Blocks>| {
            let page = blocks.list(Lba(first_block)).await?;
            Some(ListBlocksReply {
                blocks: page.blocks.iter().map(listed).collect(),
                next_block: page.next.map(|next| next.0),
            })
        };
        self.on_blocks(Origin::of(&request), volume_id, list).await
    }

    async fn hash_blocks(
        &self,
        request: Request<BlocksRequest>,
    ) -> Result<Response<HashBlocksReply>, Status> {
        let versions = versions(request.get_ref(), FINGERPRINTS_MAX)?;
        let hash = async move |blocks: Rc<dyn Blocks>| {
            let fingerprints = blocks.fingerprints(versions).await?;
            Some(HashBlocksReply { fingerprints })
        };
        self.on_blocks(Origin::of(&request), request.get_ref().volume_id, hash)
            .await
    }

    async fn read_blocks(
        &self,
        request: Request<BlocksRequest>,
    ) -> Result<Response<ReadBlocksReply>, Status> {
        let versions = versions(request.get_ref(), CONTENTS_MAX)?;
        let read = async move |blocks: Rc<dyn Blocks>| {
            let contents = blocks
                .read(versions)
                .await?
                .iter()
                .map(|block| block.to_vec())
                .collect();
            Some(ReadBlocksReply { contents })
        };
        self.on_blocks(Origin::of(&request), request.get_ref().volume_id, read)
            .await
    }

    async fn check_filter(
        &self,
        request: Request<CheckFilterRequest>,
    ) -> Result<Response<CheckFilterReply>, Status> {
        let request = request.into_inner();
        let mut spec: FilterSpec = request.filter.parse().map_err(Status::invalid_argument)?;
        spec.version = Some(request.version);
        let permit = self.admit()?;
        // A filter that panics on these parameters fails only this call.
        let created = tokio::task::spawn_blocking(move || {
            let _permit = permit;
            filters::create(&request.volume, &spec).map(drop)
        });
        let created = created
            .await
            .map_err(|error| Status::failed_precondition(error.to_string()))?;
        created.map_err(Status::failed_precondition)?;
        Ok(Response::new(CheckFilterReply {}))
    }

    async fn show_filters(
        &self,
        request: Request<ShowFiltersRequest>,
    ) -> Result<Response<ShowFiltersReply>, Status> {
        let show = |shard: &Shard, _, volume: &Volume| {
            let values = running_filters(shard, volume)?
                .map(|filters| filters.status())
                .unwrap_or_default();
            Ok(async move { Ok(ShowFiltersReply { values }) })
        };
        self.on_shard(Origin::of(&request), request.get_ref().volume_id, show)
            .await
    }

    async fn hash_program(
        &self,
        _: Request<HashProgramRequest>,
    ) -> Result<Response<HashProgramReply>, Status> {
        let permit = self.admit()?;
        let hashed = tokio::task::spawn_blocking(move || {
            let _permit = permit;
            weft_common::process::running_digest()
        });
        let sha256 = hashed
            .await
            .map_err(|error| Status::internal(error.to_string()))??;
        Ok(Response::new(HashProgramReply { sha256 }))
    }

    async fn list_keys(&self, _: Request<ListKeysRequest>) -> Result<Response<ListKeysReply>, Status> {
        let (ids, error) = match self.keys.load_in_turn().await {
            Ok(ids) => (ids, String::new()),
            Err(error) => (Vec::new(), format!("{error:#}")),
        };
        Ok(Response::new(ListKeysReply { ids, error }))
    }

    async fn new_volume_key(
        &self,
        request: Request<NewVolumeKeyRequest>,
    ) -> Result<Response<NewVolumeKeyReply>, Status> {
        let request = request.into_inner();
        let keys = self.keys.clone();
        let checked = tokio::task::spawn_blocking(move || keys.check_private()).await;
        checked
            .map_err(|error| Status::internal(error.to_string()))?
            .map_err(|error| Status::failed_precondition(format!("{error:#}")))?;
        let uuid = request
            .uuid
            .try_into()
            .map_err(|_| Status::invalid_argument("a UUID has 16 bytes"))?;
        let mut key = self.keys.get(&request.cluster_key);
        if key.is_none() {
            let ids = self.keys.load_in_turn().await;
            let ids = ids.map_err(|error| Status::failed_precondition(format!("{error:#}")))?;
            let id = ids
                .iter()
                .find(|id| request.cluster_key.is_empty() || **id == request.cluster_key);
            key = id.and_then(|id| self.keys.get(id));
        }
        let lacks = || Status::failed_precondition(format!("it lacks cluster key {}", request.cluster_key));
        let key = key.ok_or_else(lacks)?.wrap(&VolumeKey::generate(), uuid);
        Ok(Response::new(NewVolumeKeyReply {
            cluster_key: key.cluster_key,
            wrapped: key.wrapped,
        }))
    }
}
