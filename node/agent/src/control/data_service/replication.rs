//! The calls of replication: a source lists and reads its points, and a replica takes the runner's writes.

use std::sync::{Arc, Mutex, PoisonError, Weak};

use futures_util::future::join_all;
use futures_util::stream::{self, StreamExt as _, TryStreamExt as _};
use tonic::{Request, Response, Status};
use weft_block::Durability;
use weft_buffer::Bytes;
use weft_metadata::access::Origin;
use weft_proto::grpc::admin::{
    Extents, ListPointReply, ListPointRequest, Range, ReadPointRequest, ShowPeerReply, ShowPeerRequest,
    WriteReplicaRequest, WriteReply,
};
use weft_proto::id::{SnapshotId, VolumeId};
use weft_proto::replication::{WrittenBlocks, data_ranges};
use weft_proto::units::{BLOCK_BYTES, Lba, LbaRange};
use weft_security::Access;
use weft_state::map::Volume;
use weft_state::services::replication::PointId;
use weft_volume::engine::Engine;
use weft_volume::scheduler::Class;

use super::{
    BLOCK, DataService, READS_MAX, blocks, check_readable, live_device, of_block_error, running_filters,
};
use crate::data::Shard;
use crate::filters;

/// The calls for points that an agent works on at once. Other such calls wait, so that a second site neither takes the drives
/// from hosts nor uses up the calls of backups. Guessed.
pub(super) const POINT_CALLS_MAX: usize = 4;

/// The volume and the writer of each write through this service that has not ended.
#[derive(Default)]
pub(super) struct WritesInFlight(Mutex<Vec<Weak<(VolumeId, u64)>>>);

impl WritesInFlight {
    /// The write counts until the result is dropped.
    pub(super) fn begin(&self, volume: VolumeId, writer: u64) -> Arc<(VolumeId, u64)> {
        let write = Arc::new((volume, writer));
        let mut all = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        all.retain(|other| other.strong_count() > 0);
        all.push(Arc::downgrade(&write));
        write
    }

    pub(super) fn has_other_writer(&self, volume: VolumeId, writer: u64) -> bool {
        let all = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let mut writes = all.iter().filter_map(Weak::upgrade);
        writes.any(|write| write.0 == volume && write.1 != writer)
    }
}

/// Returns the snapshot of a point, and its size in bytes.
fn point(volume: &Volume, id: u64) -> Result<(SnapshotId, u64), Status> {
    let found = volume.services.ready_point(PointId(id));
    // This agent's map may lag.
    let missing = || Status::unavailable(format!("volume {} has no {}", volume.name, PointId(id)));
    found
        .map(|(id, snapshot)| (id, snapshot.size_bytes))
        .ok_or_else(missing)
}

fn check_private(access: &Access, volume: &Volume) -> Result<(), Status> {
    if volume.services.is_encrypted() && !matches!(access, Access::Peer(_)) {
        return Err(Status::failed_precondition(format!(
            "volume {} is encrypted, and travels only between secure clusters",
            volume.name
        )));
    }
    Ok(())
}

/// Converts the part of `ranges` that lies below `end`, which counts bytes.
fn below(ranges: &[LbaRange], end: u64) -> Vec<Range> {
    let within = ranges.iter().take_while(|range| range.start.0 * BLOCK < end);
    let convert = |range: &LbaRange| Range {
        offset: range.start.0 * BLOCK,
        length: (range.count * BLOCK).min(end - range.start.0 * BLOCK),
    };
    within.map(convert).collect()
}

/// Adds the blocks of `data` at `start` to `extents`, a block of zeroes without its contents.
fn append(extents: &mut Extents, start: Lba, data: &[u8]) {
    for (lba, block) in (start.0..).zip(data.chunks(BLOCK_BYTES)) {
        let ranges = if weft_proto::contents::is_zero(block) {
            &mut extents.zeroes
        } else {
            extents.data.extend_from_slice(block);
            &mut extents.ranges
        };
        match ranges
            .last_mut()
            .filter(|last| last.offset + last.length == lba * BLOCK)
        {
            Some(last) => last.length += BLOCK,
            None => ranges.push(Range {
                offset: lba * BLOCK,
                length: BLOCK,
            }),
        }
    }
}

impl DataService {
    pub(super) async fn list_differences(
        &self,
        request: Request<ListPointRequest>,
    ) -> Result<Response<ListPointReply>, Status> {
        let origin = Origin::of(&request);
        let request = request.into_inner();
        let from = blocks(request.offset, 0)?.start;
        let turn = self.point_turn().await;
        let list = move |engine: Engine, volume: &Volume| {
            let (until, size_bytes) = point(volume, request.until)?;
            let since = (request.since != 0)
                .then(|| point(volume, request.since))
                .transpose()?;
            Ok(async move {
                let _turn = turn;
                let page = engine.differences(since.map(|(id, _)| id), until, from).await;
                let page = page.map_err(|error| Status::unavailable(error.to_string()))?;
                Ok(ListPointReply {
                    data: below(&page.data.ranges, size_bytes),
                    zeroes: below(&page.zeroes, size_bytes),
                    next_offset: page
                        .data
                        .next
                        .map(|next| next.0 * BLOCK)
                        .filter(|next| *next < size_bytes),
                })
            })
        };
        self.on_volume(origin, request.volume_id, list).await
    }

    async fn point_turn(&self) -> tokio::sync::OwnedSemaphorePermit {
        let turn = Arc::clone(&self.point_calls).acquire_owned();
        turn.await.expect("the semaphore is never closed")
    }

    pub(super) async fn read_extents(
        &self,
        request: Request<ReadPointRequest>,
    ) -> Result<Response<Extents>, Status> {
        let origin = Origin::of(&request);
        let request = request.into_inner();
        let ranges = data_ranges(&request.ranges).map_err(Status::invalid_argument)?;
        let access = origin.access.clone();
        let turn = self.point_turn().await;
        let read = move |shard: &Shard, engine: Engine, volume: &Volume| {
            check_private(&access, volume)?;
            check_readable(&engine, volume)?;
            let (id, size_bytes) = point(volume, request.point)?;
            let device = engine.snapshot_device(id, size_bytes);
            let device = filters::above(running_filters(shard, volume)?.as_ref(), device, true);
            Ok(async move {
                let _turn = turn;
                let mut extents = Extents::default();
                extents.data.reserve(
                    ranges
                        .iter()
                        .map(|range| range.count as usize * BLOCK_BYTES)
                        .sum(),
                );
                let mut reads = stream::iter(&ranges)
                    .map(|range| {
                        let read = async { device.read(*range).await };
                        engine.in_background(Class::Transfer, range.count as usize, read)
                    })
                    .buffered(READS_MAX);
                for range in &ranges {
                    let data = reads.try_next().await.map_err(of_block_error)?;
                    append(&mut extents, range.start, &data.expect("each range has a read"));
                }
                Ok(extents)
            })
        };
        self.on_shard(origin, request.volume_id, read).await
    }

    /// Returns `extents` without the blocks that the replica has. A range that cannot be read stays, and so is repaired.
    async fn differing(
        &self,
        origin: Origin,
        volume: u64,
        writer: u64,
        extents: Extents,
    ) -> Result<Extents, Status> {
        let ranges = WrittenBlocks::of(&extents)
            .map_err(Status::invalid_argument)?
            .data;
        let access = origin.access.clone();
        let writes = Arc::clone(&self.writes);
        let compare = move |shard: &Shard, engine: Engine, volume: &Volume| {
            check_private(&access, volume)?;
            check_readable(&engine, volume)?;
            check_writer(shard, &access, volume, writer)?;
            // The write of a replaced runner could land on a block after its comparison.
            if writes.has_other_writer(volume.id, writer) {
                return Err(Status::unavailable(format!(
                    "volume {} has another writer",
                    volume.name
                )));
            }
            let device = live_device(shard, &engine, volume)?;
            Ok(async move {
                let present = join_all(ranges.iter().map(|range| device.read(*range))).await;
                let mut differing = Extents {
                    zeroes: extents.zeroes,
                    ..Extents::default()
                };
                let mut blocks = extents.data.chunks(BLOCK_BYTES);
                for (range, present) in ranges.iter().zip(&present) {
                    let mut present = present.iter().flat_map(|data| data.chunks(BLOCK_BYTES));
                    for (lba, block) in (range.start.0..range.start.0 + range.count).zip(&mut blocks) {
                        if present.next() != Some(block) {
                            append(&mut differing, Lba(lba), block);
                        }
                    }
                }
                Ok(differing)
            })
        };
        Ok(self.on_shard(origin, volume, compare).await?.into_inner())
    }

    pub(super) async fn write_extents(
        &self,
        request: Request<WriteReplicaRequest>,
    ) -> Result<Response<WriteReply>, Status> {
        let origin = Origin::of(&request);
        let WriteReplicaRequest {
            volume_id,
            writer,
            extents,
            skips_equal,
        } = request.into_inner();
        let mut extents = extents.unwrap_or_default();
        if skips_equal {
            extents = self.differing(origin.clone(), volume_id, writer, extents).await?;
        }
        let in_flight = Arc::clone(&self.writes);
        let WrittenBlocks { data: ranges, zeroes } =
            WrittenBlocks::of(&extents).map_err(Status::invalid_argument)?;
        let access = origin.access.clone();
        let write = move |shard: &Shard, engine: Engine, volume: &Volume| {
            check_private(&access, volume)?;
            check_readable(&engine, volume)?;
            check_writer(shard, &access, volume, writer)?;
            if !ranges.is_empty() {
                engine
                    .check_room_for_copy()
                    .map_err(|error| Status::failed_precondition(error.to_string()))?;
            }
            // The writes get their sequences in the same step as the check of the writer.
            let device = live_device(shard, &engine, volume)?;
            let running = in_flight.begin(volume.id, writer);
            let data = Bytes::from(extents.data);
            let mut start = 0;
            let mut writes = Vec::from_iter((!zeroes.is_empty()).then(|| device.deallocate(zeroes)));
            for range in ranges {
                let end = start + range.count as usize * BLOCK_BYTES;
                writes.push(device.write(range.start, &[data.slice(start..end)], Durability::Durable));
                start = end;
            }
            Ok(async move {
                let results = join_all(writes).await;
                drop(running);
                results
                    .into_iter()
                    .try_for_each(|result| result.map_err(of_block_error))?;
                engine
                    .account_for_copy()
                    .await
                    .map_err(|error| Status::unavailable(error.to_string()))?;
                Ok(WriteReply {})
            })
        };
        self.on_shard(origin, volume_id, write).await
    }

    pub(super) async fn describe_peer(
        &self,
        request: Request<ShowPeerRequest>,
    ) -> Result<Response<ShowPeerReply>, Status> {
        let ShowPeerRequest { peer: name, scope } = request.into_inner();
        let scope = (!scope.is_empty()).then(|| serde_json::from_slice::<weft_state::Scope>(&scope));
        let scope = scope
            .transpose()
            .map_err(|error| Status::invalid_argument(error.to_string()))?;
        let peer = self
            .config
            .borrow()
            .peers
            .iter()
            .find(|peer| peer.name == name)
            .cloned();
        let peer = peer.ok_or_else(|| Status::not_found("this agent has no such peer"))?;
        let data_dir = self.config.borrow().data_dir.clone();
        let permit = self.admit()?;
        // The peer's map may be large, and this thread sends Raft's heartbeats.
        let described = tokio::task::spawn_blocking(move || {
            let _permit = permit;
            let runtime = tokio::runtime::Builder::new_current_thread()
                .enable_all()
                .build()?;
            let site = runtime.block_on(async { peer.client(&data_dir)?.site(scope.as_ref()).await });
            let site = site.map_err(|error| {
                let mut status = Status::failed_precondition(format!("peer {name}: {}", error.message()));
                if error.kind() != weft_client::ErrorKind::Unreachable {
                    let flag = tonic::metadata::MetadataValue::from_static("true");
                    status.metadata_mut().insert(weft_client::PEER_MAY_BE_UP, flag);
                }
                status
            })?;
            serde_json::to_vec(&site).map_err(|error| Status::internal(error.to_string()))
        });
        let site = described
            .await
            .map_err(|error| Status::internal(error.to_string()))??;
        Ok(Response::new(ShowPeerReply { site }))
    }
}

/// Checks that the caller runs the replica's present cycle. The refusal is transient, because this agent's map may lag. A
/// runner that was replaced learns of that when it records its progress.
fn check_writer(shard: &Shard, access: &Access, volume: &Volume, writer: u64) -> Result<(), Status> {
    let record = volume.services.replication.as_ref();
    let runner = shard
        .engine(volume.id)
        .and_then(|(_, map)| map.replication_runner(record?));
    let is_runner = match access {
        Access::Peer(peer) => peer.node().is_some() && peer.node() == runner,
        _ => true,
    };
    if writer == 0 || !is_runner || volume.services.cycle().is_none_or(|cycle| cycle.writer != writer) {
        return Err(Status::unavailable(format!(
            "volume {} has another writer",
            volume.name
        )));
    }
    Ok(())
}
