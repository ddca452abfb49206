//! The band that the next stripe goes to, and bands ahead of need.
//!
//! A stream asks for the next band when it opens its last one, so a write waits for metadata only when it is faster
//! than Raft. In a tight pool hosts ask when half of that is used, and compaction when it has none. A volume starts
//! with chunks of 1 MiB and grows, so a thousand small volumes stay small.

use std::rc::Rc;
use std::time::Duration;

use weft_proto::band::{BandPurpose, ChunkSize};
use weft_proto::id::BandId;

use super::Core;
use super::append::Stream;
use super::work::Work;
use crate::band::{BandState, Phase};
use crate::entry::ColumnSet;
use crate::seams::DirectoryError;
use crate::sync::within;

/// Bands of 1 MiB chunks before 8 MiB ones are asked for, and of those before 64 MiB ones: an eighth of what the
/// next size takes. Guessed.
const SMALL_BANDS: u32 = 8;

/// Bands that a stream holds unopened before it asks for no more, while what it has passes over drives: one that was
/// asked for ahead, and one that was granted since the drives went away. When they are used up, others are asked for.
const READY_MAX: usize = 2;

/// How long bands are kept of which too many drives are away. By then the cluster knows it too, and grants others.
const GIVEN_BACK_AFTER: Duration = Duration::from_secs(2);

/// What can be done with the stream's bands now.
pub(crate) enum NextBand {
    /// Append to this band, passing over these columns; longest transfer in blocks.
    Ready(Rc<BandState>, ColumnSet, u32),
    /// Wait: a band was asked for, the window is full, or too few columns are in service.
    Wait,
    /// The pool is full and nothing can be gained: work that needs space fails.
    Full,
}

impl Core {
    /// The band that the next stripe goes to, opening one if need be.
    pub(crate) fn next_band(self: &Rc<Self>, stream: &Stream) -> NextBand {
        loop {
            let current = stream.current.borrow().clone();
            let Some(band) = current else {
                if self.open_ready(stream, 0) {
                    continue;
                }
                return self.no_band(stream);
            };
            let (skipped, transfer) = self.service(&band);
            let healthy = band.geometry.n() - skipped.count();
            let needed = band.geometry.m + 1;
            if skipped == ColumnSet::NONE {
                stream.useless_since.set(None);
            } else {
                // Narrow stripes are costly: a band on other drives is better, if there is one. This runs for every
                // stripe, and what is granted may pass over as many: without a bound the whole pool would end up here.
                self.ask_for_better(stream);
                if self.open_ready(stream, healthy) {
                    continue;
                }
            }
            if healthy < needed {
                self.look_again(stream);
                return self.wait_for_band(stream, true);
            }
            let writer = band.writer.borrow();
            let rows_needed = 2;
            let rows_left = writer.rows_left(needed, skipped);
            if rows_left < rows_needed {
                drop(writer);
                if self.open_ready(stream, 0) {
                    continue;
                }
                self.retire(stream);
                continue;
            }
            if writer.room(needed, skipped).unwrap_or(0) < rows_needed {
                drop(writer);
                if stream.in_flight.get() > 0 {
                    return NextBand::Wait;
                }
                // Only abandoned stripes hold the window then. What they wait for is in this queue, or was diverted.
                let is_here = stream.queue.borrow().iter().any(Work::is_promised);
                if band.writer.borrow().has_open_stripes() && !is_here {
                    if self.open_ready(stream, 0) {
                        continue;
                    }
                    self.ask_for_bands(stream);
                    return self.wait_for_band(stream, true);
                }
                if !self.open_ready(stream, 0) {
                    self.retire(stream);
                }
                continue;
            }
            drop(writer);
            // Where none was asked for when this one was opened, in time for a search for space.
            let ahead = stream.purpose == BandPurpose::User && rows_left <= band.rows / 2;
            if ahead && stream.ready.borrow().is_empty() {
                self.ask_for_bands(stream);
            }
            stream.starved_since.set(None);
            self.seal_full();
            return NextBand::Ready(band, skipped, transfer.max(2));
        }
    }

    fn no_band(self: &Rc<Self>, stream: &Stream) -> NextBand {
        self.ask_for_better(stream);
        let awaits_drives = !stream.ready.borrow().is_empty();
        if awaits_drives {
            self.look_again(stream);
        }
        self.wait_for_band(stream, awaits_drives)
    }

    /// What becomes of work that no band takes now. With `is_held_up` there is one that will: it has lost too many drives,
    /// which may come back before the pool has space elsewhere, or stripes of it are being written again in another band.
    /// Then a search in vain is not the end.
    fn wait_for_band(&self, stream: &Stream, is_held_up: bool) -> NextBand {
        if stream.purpose != BandPurpose::User || !stream.no_space.get() {
            return NextBand::Wait;
        }
        let now = self.seams.env.now();
        let since = stream.starved_since.get().unwrap_or(now);
        stream.starved_since.set(Some(since));
        // An error that tells the host why is better than its own time-out, which does not.
        let too_long = now >= since.after(self.settings.space_wait);
        // Without a band for internal work, nothing can be compacted either.
        let stuck = self.internal.no_space.get() && self.internal.current.borrow().is_none();
        let is_hopeless = !is_held_up && (stuck || self.space.is_exhausted());
        // The search ends with the service, and a move is not to wait for what nobody looks for.
        if too_long || is_hopeless || self.is_leaving() {
            return NextBand::Full;
        }
        self.divert_promised(stream);
        NextBand::Wait
    }

    /// Columns of `band` whose drives are in service. A stripe takes more than m.
    fn in_service(&self, band: &BandState) -> u8 {
        band.geometry.n() - self.service(band).0.count()
    }

    /// Asks for a band on drives that are in service, unless enough are ready. Those may have been granted before
    /// anybody knew which drives are away: where none of them can be used they are given back, from time to time.
    fn ask_for_better(self: &Rc<Self>, stream: &Stream) {
        if stream.ready.borrow().len() >= READY_MAX {
            if stream
                .ready
                .borrow()
                .iter()
                .any(|band| self.in_service(band) > self.geometry.m)
            {
                stream.useless_since.set(None);
                return;
            }
            let now = self.seams.env.now();
            let since = stream.useless_since.get().unwrap_or(now);
            stream.useless_since.set(Some(since));
            if stream.asking.get() || now < since.after(GIVEN_BACK_AFTER) {
                return;
            }
            stream.useless_since.set(None);
            let useless = stream.ready.take();
            stream
                .given_back
                .set(stream.given_back.get() + useless.len() as u32);
            let core = Rc::clone(self);
            self.spawn(async move {
                core.return_bands(useless.iter().map(|band| band.id).collect())
                    .await
            });
        }
        self.ask_for_bands(stream);
    }

    /// Drives come back without a word to the engine: looks again in a moment. Also while a grant is awaited, which the
    /// metadata service may not answer for long.
    fn look_again(self: &Rc<Self>, stream: &Stream) {
        if stream.looking.replace(true) {
            return;
        }
        let core = Rc::clone(self);
        let purpose = stream.purpose;
        self.spawn(async move {
            core.sleep(core.settings.retry * 5).await;
            core.stream(purpose).looking.set(false);
            core.pump.notify();
        });
    }

    /// Whether stripes wait for drives to come back.
    pub(crate) fn lacks_columns(&self) -> bool {
        self.host.looking.get() || self.internal.looking.get()
    }

    /// Opens the ready band with the most columns in service, if it has more than `better_than` and takes stripes: the
    /// lease rests on what is open.
    pub(crate) fn open_ready(self: &Rc<Self>, stream: &Stream, better_than: u8) -> bool {
        let best = stream
            .ready
            .borrow()
            .iter()
            .enumerate()
            .map(|(index, band)| (self.in_service(band), index))
            .max_by_key(|(healthy, index)| (*healthy, std::cmp::Reverse(*index)));
        let Some((_, index)) = best.filter(|(healthy, _)| *healthy > better_than.max(self.geometry.m)) else {
            return false;
        };
        let Some(band) = stream.ready.borrow_mut().remove(index) else {
            return false;
        };
        band.phase.set(Phase::Open);
        stream.opened_at.set(self.seams.env.now());
        if let Some(former) = stream.current.replace(Some(band)) {
            self.seal(&former);
        }
        self.seal_full();
        // In a tight pool a band that is kept unused costs as much as if it were full: compaction waits for its next
        // one, and hosts ask for theirs when half of this one is used.
        if !self.space.tight.get() && stream.ready.borrow().is_empty() {
            self.ask_for_bands(stream);
        }
        true
    }

    /// Ends the stream's current band, in which there is no room. Without any other that takes appends it stays
    /// unsealed until there is one: the lease rests on unsealed bands, and reads are to go on while the pool or the
    /// metadata service grants nothing.
    pub(crate) fn retire(&self, stream: &Stream) {
        let Some(band) = stream.current.take() else {
            return;
        };
        if self.has_open_band() {
            self.seal(&band);
        } else {
            self.full_unsealed.borrow_mut().push(band);
        }
    }

    /// Seals the bands that [`Core::retire`] kept, now that another one takes appends.
    fn seal_full(&self) {
        for full in self.full_unsealed.take() {
            self.seal(&full);
        }
    }

    /// Whether a band is open that the lease can rest on.
    fn has_open_band(&self) -> bool {
        [&self.host, &self.internal].into_iter().any(|stream| {
            let current = stream.current.borrow();
            current
                .as_ref()
                .is_some_and(|band| self.in_service(band) > self.geometry.m)
        })
    }

    /// No more appends to `band`.
    fn seal(&self, band: &BandState) {
        debug_assert!(self.has_open_band(), "the lease has no band to rest on");
        tracing::debug!(volume = %self.volume, band = %band.id, "sealed");
        band.phase.set(Phase::Sealed);
        // The lease may rest on this band only while it is unsealed.
        self.lease_until.set(0);
        self.changed.notify();
        self.worth_compacting.notify();
    }

    /// Sees to it that a band will be ready. Asks at most once at a time.
    pub(crate) fn ask_for_bands(self: &Rc<Self>, stream: &Stream) {
        if self.is_over() || stream.asking.replace(true) {
            return;
        }
        let core = Rc::clone(self);
        let purpose = stream.purpose;
        self.spawn(async move {
            core.ask(purpose).await;
        });
    }

    async fn ask(self: &Rc<Self>, purpose: BandPurpose) {
        let stream = self.stream(purpose);
        let mut size = self.chunk_size(stream);
        loop {
            if self.is_over() {
                return;
            }
            let freed = self.space.freed.changed();
            let answer = self
                .seams
                .directory
                .grant_bands(self.volume, self.epoch, size, 1, purpose)
                .await;
            match answer {
                Ok(bands) => {
                    for band in bands {
                        self.counters.bands_granted.add(1);
                        stream.granted.set(stream.granted.get() + 1);
                        let band = self.add_band(band, Phase::Granted);
                        stream.ready.borrow_mut().push_back(band);
                    }
                    stream.no_space.set(false);
                    stream.starved_since.set(None);
                    self.space.hope();
                    break;
                }
                Err(error) if self.directory_error(&error).is_some() => return,
                Err(DirectoryError::NoSpace | DirectoryError::TooFewDomains { .. })
                    if size != ChunkSize::Mib1 =>
                {
                    size = match size {
                        ChunkSize::Mib64 => ChunkSize::Mib8,
                        ChunkSize::Mib8 | ChunkSize::Mib1 => ChunkSize::Mib1,
                    };
                    continue;
                }
                Err(error) => {
                    if error == DirectoryError::NoSpace {
                        stream.no_space.set(true);
                        // Searched already, and nothing was trimmed, granted or freed since.
                        if !self.space.is_exhausted() {
                            self.space.request();
                            self.worth_compacting.notify();
                        }
                    }
                    // The waiters look at what was learnt, then this is asked again: space comes back.
                    self.changed.notify();
                    self.pump.notify();
                    // At once when something was freed here; from time to time because others free something too.
                    let deadline = self.seams.env.now().after(self.settings.retry * 5);
                    let _ = within(&*self.seams.env, deadline, Box::pin(freed)).await;
                    if stream.queue.borrow().is_empty() {
                        // Space comes back without a word: who wants some later has the pool asked before he is
                        // refused.
                        stream.no_space.set(false);
                        stream.starved_since.set(None);
                        break;
                    }
                    // What has come back may be more than a small chunk would leave of it.
                    size = self.chunk_size(stream);
                }
            }
        }
        stream.asking.set(false);
        self.changed.notify();
        self.pump.notify();
    }

    fn chunk_size(&self, stream: &Stream) -> ChunkSize {
        let grown = match stream.granted.get() - stream.given_back.get() {
            0..SMALL_BANDS => ChunkSize::Mib1,
            granted if granted < 2 * SMALL_BANDS => ChunkSize::Mib8,
            _ => ChunkSize::Mib64,
        };
        let by_size = ChunkSize::for_volume(self.size_bytes.get(), self.geometry);
        grown.min(by_size).min(self.settings.chunk_size_max)
    }

    /// Gives back what was granted and never opened.
    pub(crate) async fn return_unused(self: &Rc<Self>) {
        let unused: Vec<BandId> = [&self.host, &self.internal]
            .into_iter()
            .flat_map(|stream| stream.ready.take())
            .map(|band| band.id)
            .collect();
        self.return_bands(unused).await;
    }

    async fn return_bands(&self, unused: Vec<BandId>) {
        if unused.is_empty() {
            return;
        }
        for band in &unused {
            self.bands.borrow_mut().remove(band);
        }
        let answer = self
            .seams
            .directory
            .return_bands(self.volume, self.epoch, unused)
            .await;
        if let Err(error) = answer {
            // They stay granted; the next owner frees them.
            self.directory_error(&error);
        }
    }
}
