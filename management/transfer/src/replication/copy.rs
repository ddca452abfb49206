//! Copies the differences of a cycle, volume by volume, and records the progress.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::convert::Infallible;
use std::time::Duration;

use futures_util::stream::{self, TryStreamExt as _};
use tokio::time::Instant;
use weft_client::{CHUNK_BYTES, Contents, Error, ErrorKind, Result, format_bytes};
use weft_proto::grpc::admin::{Extents, Range};
use weft_proto::id::{PoolId, VolumeId};
use weft_proto::replication::{Batch, Page, bytes_of};
use weft_state::map::Volume;
use weft_state::services::replication::{Cycle, Group, ReplicationCommand};

use super::Link;
use super::window::BATCHES_MAX;
use crate::pacer::Pacer;

/// The interval at which the progress is committed. An interrupted cycle repeats about this much work.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(3);

/// A shorter cycle does not count what is left.
const COUNT_AFTER: Duration = Duration::from_secs(1);

/// One volume's part of a cycle.
pub(super) struct Member {
    id: VolumeId,
    source: Contents,
    replica: Contents,
    /// As it was when this runner started to copy.
    cycle: Cycle,
    /// The size of the target, which the replica may exceed.
    target_bytes: u64,
    /// A full copy over an earlier point writes only the blocks that differ.
    skips_equal: bool,
    done_offset: Cell<u64>,
    copied_bytes: Cell<u64>,
    /// The data from `cycle.done_offset` on, once it is counted.
    total_bytes: Cell<Option<u64>>,
}

impl Member {
    pub(super) fn new(
        volume: &Volume,
        source: Contents,
        replica: Contents,
        cycle: Cycle,
        target_bytes: u64,
    ) -> Self {
        Self {
            id: volume.id,
            skips_equal: cycle.base.is_none() && !volume.services.snapshots.is_empty(),
            source,
            replica,
            cycle,
            target_bytes,
            done_offset: Cell::new(cycle.done_offset),
            copied_bytes: Cell::new(0),
            total_bytes: Cell::new(None),
        }
    }

    async fn page(&self, offset: u64) -> Result<Page> {
        let size_bytes = self.replica.size_bytes();
        let reply = self
            .source
            .list_point(self.cycle.base, self.cycle.target, offset)
            .await?;
        let is_last = reply.next_offset.is_none();
        let malformed = || Error::new(ErrorKind::Other, "the peer has sent a malformed list of changes");
        let mut page = Page::new(reply, offset, size_bytes).ok_or_else(malformed)?;
        if is_last && self.cycle.base.is_none() && self.target_bytes < size_bytes {
            page.add_zeroes(Range {
                offset: self.target_bytes,
                length: size_bytes - self.target_bytes,
            });
        }
        Ok(page)
    }

    async fn count(&self) -> Result<()> {
        let mut total = 0;
        let mut next = Some(self.cycle.done_offset).filter(|offset| *offset < self.target_bytes);
        while let Some(offset) = next {
            let reply = self
                .source
                .list_point(self.cycle.base, self.cycle.target, offset)
                .await?;
            total = bytes_of(&reply.data).saturating_add(total);
            next = reply.next_offset.filter(|next| *next > offset);
        }
        self.total_bytes.set(Some(total));
        Ok(())
    }

    fn left_bytes(&self) -> Option<u64> {
        if self.done_offset.get() >= self.replica.size_bytes() {
            return Some(0);
        }
        let total = self.total_bytes.get().or(self.cycle.left_bytes)?;
        Some(total.saturating_sub(self.copied_bytes.get()))
    }
}

/// The copy of one cycle.
pub(super) struct Transfer<'a> {
    link: &'a Link,
    group: &'a Group<'a>,
    members: Vec<Member>,
    writer: u64,
    /// When the limit on bandwidth allows the next read.
    pacer: Pacer,
    /// The source has replied that it cannot read the target.
    pub(super) is_unreadable: Cell<bool>,
}

impl<'a> Transfer<'a> {
    pub(super) fn new(link: &'a Link, group: &'a Group<'a>, members: Vec<Member>, writer: u64) -> Self {
        Self {
            link,
            group,
            members,
            writer,
            pacer: Pacer::default(),
            is_unreadable: Cell::new(false),
        }
    }

    /// Returns once every member equals the target.
    pub(super) async fn run(&self) -> Result<()> {
        self.check_room().await?;
        let started = Instant::now();
        let copy = async {
            for member in &self.members {
                self.copy(member).await?;
            }
            Ok(())
        };
        let count = async {
            tokio::time::sleep(COUNT_AFTER).await;
            for member in &self.members {
                // The copy makes the same calls, and reports their errors.
                let _ = member.count().await;
            }
            self.check_room().await?;
            std::future::pending::<Result<Infallible>>().await
        };
        let copied = tokio::select! {
            copied = copy => copied,
            Err(error) = count => Err(error),
            Err(error) = self.record_regularly() => return Err(error),
        };
        if self.copied_bytes() == 0 {
            return copied;
        }
        let recorded = self.record(self.copied_bytes(), started.elapsed()).await;
        copied.and(recorded)
    }

    /// Refuses counted data that is sure not to fit. It would only take the room of other replications.
    async fn check_room(&self) -> Result<()> {
        let mut needs: BTreeMap<PoolId, (&Volume, u64)> = BTreeMap::new();
        for (member, volume) in self.members.iter().zip(&self.group.members) {
            let is_stored_as_is = !member.skips_equal && volume.services.compression.is_off();
            if let Some(bytes) = member.left_bytes().filter(|bytes| is_stored_as_is && *bytes > 0) {
                needs.entry(volume.pool).or_insert((volume, 0)).1 += bytes;
            }
        }
        for (volume, bytes) in needs.into_values() {
            let own = &self.link.own;
            let room = own.room_for_copies(volume).await;
            if let Some(room) = room.filter(|room| *room < bytes) {
                return Err(Error::refused(format!(
                    "{} are left to copy, and the pool of {} has room for {}; add drives, delete data, or compress the replicas",
                    format_bytes(bytes),
                    volume.name,
                    format_bytes(room)
                )));
            }
        }
        Ok(())
    }

    /// Names the site and the volume at which a read has failed.
    fn of_source(&self, member: &Member, error: &Error) -> Error {
        self.is_unreadable
            .update(|known| known || error.kind() == ErrorKind::Other);
        let volume = self.group.members.iter().find(|volume| volume.id == member.id);
        let name = volume.map_or("", |volume| &volume.name);
        let message = format!(
            "the source of {name} at peer {}: {}",
            self.link.peer,
            error.message()
        );
        Error::new(error.kind(), message)
    }

    fn copied_bytes(&self) -> u64 {
        self.members.iter().map(|member| member.copied_bytes.get()).sum()
    }

    async fn record(&self, bytes: u64, time: Duration) -> Result<()> {
        let progress = |member: &Member| (member.id, (member.done_offset.get(), member.left_bytes()));
        let command = ReplicationCommand::Progress {
            group: self.group.name().to_owned(),
            writer: self.writer,
            members: self.members.iter().map(progress).collect(),
            bytes_per_second: (bytes as f64 / time.as_secs_f64()) as u64,
        };
        self.link.own.propose_replication(command).await
    }

    /// Returns only if the cycle has been replaced.
    async fn record_regularly(&self) -> Result<Infallible> {
        loop {
            let started = Instant::now();
            let before = self.copied_bytes();
            tokio::time::sleep(PROGRESS_INTERVAL).await;
            if let Err(error) = self.record(self.copied_bytes() - before, started.elapsed()).await
                && error.kind() != ErrorKind::Unreachable
            {
                return Err(error);
            }
        }
    }

    async fn copy(&self, member: &Member) -> Result<()> {
        let next_page = |offset: u64| async move {
            if offset >= member.replica.size_bytes() {
                return Ok(None);
            }
            let page = member
                .page(offset)
                .await
                .map_err(|error| self.of_source(member, &error))?;
            let end = page.end().expect("a new page has its end");
            Ok::<_, Error>(Some((stream::iter(page.map(Ok::<_, Error>)), end)))
        };
        let has_connection = Cell::new(false);
        let start = |batch: Batch| {
            let is_first = !has_connection.replace(true);
            async move {
                // Otherwise each batch of the window would open its own connection to the owner.
                if is_first && !batch.data.is_empty() {
                    member
                        .replica
                        .write_replica(self.writer, Extents::default(), false)
                        .await?;
                }
                Ok(self.transfer(member, batch))
            }
        };
        let batches = stream::try_unfold(member.cycle.done_offset, next_page).try_flatten();
        let mut done = std::pin::pin!(batches.and_then(start).try_buffered(BATCHES_MAX));
        while let Some((offset, bytes)) = done.try_next().await? {
            member.done_offset.set(offset);
            member.copied_bytes.set(member.copied_bytes.get() + bytes);
        }
        Ok(())
    }

    /// Returns the batch's `done_offset` and the length of its data.
    async fn transfer(&self, member: &Member, batch: Batch) -> Result<(u64, u64)> {
        let bytes = bytes_of(&batch.data);
        if !batch.zeroes.is_empty() {
            let zeroes = Extents {
                zeroes: batch.zeroes,
                ..Extents::default()
            };
            member.replica.write_replica(self.writer, zeroes, false).await?;
        }
        if bytes > 0 {
            self.pacer
                .wait(bytes, self.group.plan().max_bytes_per_second)
                .await;
            let slot = self.link.window.slot().await;
            let extents = member.source.read_point(member.cycle.target, batch.data).await;
            let extents = extents.map_err(|error| self.of_source(member, &error))?;
            if bytes_of(&extents.ranges).saturating_add(bytes_of(&extents.zeroes)) != bytes {
                return Err(Error::new(ErrorKind::Other, "the peer has sent a short read"));
            }
            let is_large = extents.data.len() as u64 >= CHUNK_BYTES / 2;
            member
                .replica
                .write_replica(self.writer, extents, member.skips_equal)
                .await?;
            slot.complete(is_large);
        }
        Ok((batch.done_offset, bytes))
    }
}
