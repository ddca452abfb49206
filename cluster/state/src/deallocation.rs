//! Lends freed chunks to the agent that deallocates them on their drive (`docs/design/tiers.md`, "Deallocation"). Level 7.
//!
//! They are in quarantine meanwhile, with that agent as their writer. So a late Deallocate is handled as a late write is.

#[cfg(test)]
mod tests;

use weft_proto::band::ChunkAddress;
use weft_proto::id::{DriveId, IncarnationId};

use crate::Feature;
use crate::command::drives::QuarantinedChunk;
use crate::map::Drive;
use crate::map::DriveState;
use crate::replay::OldFeature;
use crate::space::DriveSpace;
use crate::{ClusterMap, ClusterState, Refusal, Reply};

pub use crate::command::drives::Deallocation;

/// A deallocation holds at most the drive's free space divided by this.
const FREE_DIVISOR: u64 = 32;

impl ClusterMap {
    /// Whether deallocation waits for the operator, because `weft recover` may have taken volumes for free space.
    #[must_use]
    pub fn is_deallocation_paused(&self) -> bool {
        let generation = self.cluster.as_ref().map_or(0, |cluster| cluster.generation);
        self.policy.deallocate_mib_per_second > 0 && self.deallocating_generation != generation
    }

    /// Whether freed space may be deallocated on `drive` now. A pool that is low on space reuses it at once.
    #[must_use]
    pub fn may_deallocate(&self, drive: &Drive) -> bool {
        self.has(OldFeature::Tiers)
            && self.policy.deallocate_mib_per_second > 0
            && !self.is_deallocation_paused()
            && self.outdated.is_none()
            && self.in_service(drive)
            && !drive.is_leaving()
            && !self.may_need_freed_chunks()
            && !self
                .pools
                .values()
                .any(|pool| pool.is_low_on_space && pool.uses(drive))
    }

    /// Whether a server with data is down. If it is gone for good, the chunks that were freed while the other servers were away
    /// may be all that `weft recover` has.
    fn may_need_freed_chunks(&self) -> bool {
        let mut drives = self
            .drives
            .values()
            .filter(|drive| drive.state != DriveState::Removed);
        self.supports(Feature::Outages) && drives.any(|drive| !drive.is_evacuated && !self.is_home_up(drive))
    }
}

impl ClusterState {
    /// Call it when the operator has set the rate. Returns whether that ends a pause.
    pub(crate) fn resume_deallocation(&mut self) -> bool {
        let generation = self.generation();
        std::mem::replace(&mut self.map.deallocating_generation, generation) != generation
    }

    pub(crate) fn begin_deallocation(
        &mut self,
        id: DriveId,
        by: IncarnationId,
        max_mib: u64,
    ) -> Result<Reply, Refusal> {
        let drive = self.present_drive(id)?;
        if !self.map.is_live(by) {
            return Err(Refusal::IncarnationIsDead(by));
        }
        let is_allowed = self.map.may_deallocate(drive) && drive.is_registered(by);
        let sweeps = self.map.has(OldFeature::DeallocationSweep);
        let has_work = |space: &DriveSpace| space.may_have_freed() || sweeps && space.needs_sweep();
        if !is_allowed || !self.chunks.get(&id).is_some_and(|chunks| has_work(&chunks.space)) {
            return Ok(Reply::Unchanged);
        }
        let space = &mut self.chunks_mut(id).ok_or(Refusal::NoSuchDrive(id))?.space;
        let max_mib = max_mib.max(space.zoned_size().map_or(0, |size| size.mib().into()));
        let taken = space.take_freed(max_mib.min(space.free_mib().div_ceil(FREE_DIVISOR)));
        if taken.is_empty() {
            if sweeps {
                space.sweep();
            }
            space.age_freed();
            return Ok(Reply::Applied);
        }
        let mut chunks = Vec::with_capacity(taken.len());
        for (offset_mib, size) in taken {
            let chunk = ChunkAddress {
                drive: id,
                offset_mib,
            };
            let ticket = self.next.quarantine;
            self.quarantine(chunk, size, by);
            chunks.push((QuarantinedChunk { chunk, ticket }, size));
        }
        self.next.band += 1;
        self.touched.map = true;
        self.note_grant(id);
        Ok(Reply::Deallocation(Deallocation {
            serial: self.last_serial(),
            chunks,
        }))
    }

    pub(crate) fn finish_deallocation(
        &mut self,
        by: IncarnationId,
        chunks: &[QuarantinedChunk],
    ) -> Result<Reply, Refusal> {
        let mut reply = Reply::Unchanged;
        for listed in chunks {
            let ChunkAddress { drive, offset_mib } = listed.chunk;
            let entry = self
                .chunks
                .get(&drive)
                .and_then(|chunks| chunks.quarantine.get(&offset_mib).copied());
            if self.release_quarantined(by, &[*listed])? == Reply::Applied
                && let Some((entry, chunks)) = entry.zip(self.chunks_mut(drive))
            {
                chunks.space.note_deallocated(offset_mib, entry.size);
                reply = Reply::Applied;
            }
        }
        Ok(reply)
    }
}
