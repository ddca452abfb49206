//! Holds no more bands than needed in a pool that is low on space, and no fewer.
//!
//! A relocation frees nothing until all its copies and a root are written. If many volumes each got a part of the bands
//! that they need, none could finish. So a relocation gets its bands first.

use std::rc::Rc;
use std::time::Duration;

use weft_proto::band::{BandPurpose, ChunkSize, Tier};

use super::band_prefetch::{next_chunk_size, obtain_bands, retire_band, return_bands};
use super::head::{Head, HeadId};
use super::segment::Route;
use crate::band::BandState;
use crate::engine::health;
use crate::engine::shared::Core;
use crate::error::VolumeError;
use crate::seams::DirectoryError;

/// Blocks for the run and the root that follow a relocation in a small volume.
const ROOT_BLOCKS: u64 = 24;

/// A head that has opened no band for this long needs none ahead.
const SLOW_AFTER: Duration = Duration::from_secs(2);

/// Room in a head's bands, until it is dropped.
pub(crate) struct Reservation<'a> {
    core: &'a Rc<Core>,
    head: &'a Head,
    blocks: u64,
}

impl Drop for Reservation<'_> {
    fn drop(&mut self) {
        self.head.promised_blocks.update(|blocks| blocks - self.blocks);
        if self.head.bands().any(|band| band.is_zoned()) && self.core.is_serving() {
            return_ready(self.core, self.head);
        }
    }
}

/// Gets the bands for `live` copies in advance, if the copies could otherwise take too much of the pool's reserve. That
/// risk exists while the pool collects garbage, and when the source of the copies frees no space in the pool.
pub(crate) async fn reserve_for_copies(
    core: &Rc<Core>,
    live: u64,
    route: Route,
) -> Result<Reservation<'_>, VolumeError> {
    let head = core.write.head(if core.has_fast_tier() {
        route.head()
    } else {
        HeadId::Internal
    });
    let promised = &head.promised_blocks;
    let (purpose, is_needed) = match route {
        Route::Compacted => (BandPurpose::Relocation, core.space.is_collecting()),
        Route::Inbound => (BandPurpose::User, head.id.purpose() != BandPurpose::User),
    };
    if live == 0 || !is_needed || core.space.pressure().is_none() {
        return Ok(Reservation {
            core,
            head,
            blocks: 0,
        });
    }
    let blocks = live + live / 32 + ROOT_BLOCKS;
    loop {
        let changed = core.changed.changed();
        core.check_serving()?;
        let room: u64 = head.bands().map(|band| room_in(core, &band)).sum();
        let lacking = (promised.get() + blocks).saturating_sub(room);
        if lacking == 0 {
            promised.update(|promised| promised + blocks);
            return Ok(Reservation { core, head, blocks });
        }
        // Further bands would be on the same offline drives.
        if head.no_space.get() || head.ready.borrow().iter().any(|band| room_in(core, band) == 0) {
            return_ready(core, head);
            return Err(DirectoryError::NoSpace.into());
        }
        if head.requesting.replace(true) {
            changed.await;
            continue;
        }
        let geometry = core.write.granted_geometry().unwrap_or(head.geometry);
        let request = async |size: ChunkSize| {
            let (stripe_blocks, stripe_rows) = geometry.full_stripe();
            let count = lacking.div_ceil(u64::from(size.rows()) * stripe_blocks / stripe_rows);
            obtain_bands(core, head, purpose, size, count as u32).await
        };
        let size = next_chunk_size(core, head);
        let mut result = request(size).await;
        if result == Err(DirectoryError::NoSpace) && size != ChunkSize::Mib1 {
            result = request(ChunkSize::Mib1).await;
        }
        head.requesting.set(false);
        core.changed.notify();
        core.write.wake();
        if let Err(error) = result {
            return_ready(core, head);
            if route == Route::Inbound {
                core.space.request();
                core.compaction.wake();
            }
            return Err(core.check_epoch_ended(&error).unwrap_or(error.into()));
        }
    }
}

/// Returns the blocks that still fit into `band`, in full stripes on its drives in service.
fn room_in(core: &Core, band: &BandState) -> u64 {
    let (skipped, _) = health::excluded_columns(core, band);
    let mut geometry = band.geometry;
    geometry.k = geometry.k.saturating_sub(skipped.count());
    if geometry.k == 0 {
        return 0;
    }
    let (blocks, rows) = geometry.full_stripe();
    u64::from(band.writer.borrow().rows_left(geometry.n(), skipped)) * blocks / rows
}

pub(super) fn is_slow(core: &Core, head: &Head) -> bool {
    core.deps.env.now() >= head.opened_at.get().after(SLOW_AFTER)
}

/// Gives the pool of `tier` the unopened bands that nothing is about to use. If hosts are `stalled`, it also seals a large host band
/// that is hardly written, so that compaction can reclaim the rest of it. The pool keeps no room for the
/// narrow head, so a slow one gives its band up in any case.
pub(crate) fn return_idle_bands(core: &Rc<Core>, tier: Tier, stalled: bool) {
    for head in core.write.heads.iter().rev().filter(|head| head.tier == tier) {
        if !head.id.purpose().is_for_hosts() {
            return_ready(core, head);
        } else if is_slow(core, head) && core.write.stream_of(head).is_idle() {
            return_ready(core, head);
            let is_large = head.bands().any(|band| band.rows > ChunkSize::Mib1.rows());
            if stalled && is_large || head.id == HeadId::Narrow {
                retire_band(core, head);
            }
        }
    }
}

/// Returns the unopened bands of `head`, unless it is about to use them.
pub(super) fn return_ready(core: &Rc<Core>, head: &Head) {
    // A head without an open band is about to open one, or the lease rests on it.
    let has_open_band = head.current.borrow().is_some()
        || head.id != HeadId::Internal && core.write.head(HeadId::Internal).current.borrow().is_some();
    if has_open_band
        && (core.write.stream_of(head).is_idle() || head.bands().all(|band| band.is_zoned()))
        && core
            .write
            .heads
            .iter()
            .all(|other| other.promised_blocks.get() == 0)
        && !head.ready.borrow().is_empty()
    {
        let unused = Vec::from_iter(head.ready.take().iter().map(|band| band.id));
        head.returned.update(|count| count + unused.len() as u32);
        core.lease.invalidate();
        core.spawn_with(|core| async move { return_bands(&core, unused).await });
    }
}
