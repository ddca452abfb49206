//! The snapshot metadata service: the ranges that a snapshot holds, or in which two snapshots differ.

use std::collections::VecDeque;

use futures_util::stream::{self, BoxStream, StreamExt as _};
use tonic::{Request, Response, Status};
use weft_client::{ByteRange, Client, Contents};
use weft_proto::units::BLOCK_BYTES;

use crate::proto::snapshot_metadata_server::SnapshotMetadata;
use crate::proto::{AllocatedBlocksRequest, BlockList, BlockRange, ChangedBlocksRequest};
use crate::request::{Reply, Result, invalid, required, status};
use crate::snapshots;

const VARIABLE_LENGTH: i32 = 2;

/// The most ranges in one message, which then has less than 100 kB.
const RANGES_MAX: usize = 4096;

type Lists = BoxStream<'static, Result<BlockList>>;

pub(crate) struct ChangedBlocksService {
    pub(crate) client: Client,
}

/// A stream's position in the differences between `base` and `target`.
struct Listing {
    base: Option<Contents>,
    target: Contents,
    ranges_max: usize,
    /// The ranges that have been listed and not sent.
    listed: VecDeque<BlockRange>,
    /// No further range may start below this offset.
    listed_end: u64,
    next_page: Option<u64>,
    has_sent: bool,
}

impl Listing {
    fn add(&mut self, range: ByteRange) {
        let start = range.offset.max(self.listed_end);
        let end = range
            .offset
            .saturating_add(range.length)
            .min(self.target.size_bytes());
        if start < end {
            self.listed_end = end;
            self.listed.push_back(BlockRange {
                byte_offset: start as i64,
                size_bytes: (end - start) as i64,
            });
        }
    }

    /// Returns the next message. A stream has at least one message, which tells the caller the volume's size.
    async fn next(mut self) -> Result<Option<(BlockList, Self)>> {
        while let Some(offset) = self.next_page.filter(|_| self.listed.is_empty()) {
            let page = self.target.changes(self.base.as_ref(), offset).await;
            let (ranges, next_page) = page.map_err(status)?;
            ranges.into_iter().for_each(|range| self.add(range));
            self.next_page = next_page.filter(|next| *next < self.target.size_bytes());
        }
        if self.listed.is_empty() && self.has_sent {
            return Ok(None);
        }
        self.has_sent = true;
        let count = self.listed.len().min(self.ranges_max);
        let list = BlockList {
            block_metadata_type: VARIABLE_LENGTH,
            volume_capacity_bytes: self.target.size_bytes() as i64,
            block_metadata: self.listed.drain(..count).collect(),
        };
        Ok(Some((list, self)))
    }
}

impl ChangedBlocksService {
    async fn open(&self, id: &str) -> Result<Contents> {
        let volumes = self
            .client
            .records(Some(&snapshots::scope([id])))
            .await
            .map_err(status)?;
        let found = snapshots::find(&volumes, id);
        let snapshot = found.ok_or_else(|| Status::not_found(format!("snapshot {id:?} not found")))?;
        let name = format!("{}@{}", snapshot.volume, snapshot.name);
        self.client
            .contents_by_uuid(&name, snapshot.uuid)
            .await
            .map_err(status)
    }

    async fn list(
        &self,
        base: Option<&str>,
        target: &str,
        starting_offset: i64,
        max_results: i32,
    ) -> Reply<Lists> {
        let ranges_max = match usize::try_from(max_results) {
            Ok(0) => RANGES_MAX,
            Ok(count) => count.min(RANGES_MAX),
            Err(_) => return Err(invalid(format!("max_results is {max_results}; use 0 or more"))),
        };
        let target = self.open(target).await?;
        let base = match base {
            Some(id) => Some(self.open(id).await?),
            None => None,
        };
        let size_bytes = target.size_bytes();
        let start = u64::try_from(starting_offset)
            .ok()
            .filter(|start| *start <= size_bytes);
        let start = start.ok_or_else(|| {
            Status::out_of_range(format!(
                "starting_offset is {starting_offset}; use 0 to {size_bytes}"
            ))
        })?;
        let listing = Listing {
            base,
            target,
            ranges_max,
            listed: VecDeque::new(),
            listed_end: start,
            next_page: Some(start - start % BLOCK_BYTES as u64),
            has_sent: false,
        };
        // The first page is read here, so that the log and the metrics show a call that cannot start.
        let (first, listing) = listing.next().await?.expect("a stream has a first message");
        let lists = stream::iter([Ok(first)]).chain(stream::try_unfold(listing, Listing::next));
        Ok(Response::new(lists.boxed()))
    }
}

#[tonic::async_trait]
impl SnapshotMetadata for ChangedBlocksService {
    type GetMetadataAllocatedStream = Lists;
    type GetMetadataDeltaStream = Lists;

    async fn get_metadata_allocated(&self, request: Request<AllocatedBlocksRequest>) -> Reply<Lists> {
        let request = request.get_ref();
        let id = required("snapshot_id", &request.snapshot_id)?;
        self.list(None, id, request.starting_offset, request.max_results)
            .await
    }

    async fn get_metadata_delta(&self, request: Request<ChangedBlocksRequest>) -> Reply<Lists> {
        let request = request.get_ref();
        let base = required("base_snapshot_id", &request.base_snapshot_id)?;
        let target = required("target_snapshot_id", &request.target_snapshot_id)?;
        self.list(Some(base), target, request.starting_offset, request.max_results)
            .await
    }
}
