//! Tracks the chunks outside the band table that this engine may still write to: those of rebuild attempts, and those
//! that a rebuild has replaced under an outstanding write. They may be in quarantine, and must not be released yet.

use std::cell::{Cell, RefCell};
use std::rc::Rc;

use weft_proto::band::ChunkAddress;

use crate::band::{BandState, Phase};
use crate::engine::shared::Core;

/// The chunks of past and present attempts.
#[derive(Default)]
pub(super) struct LateWrites {
    attempts: RefCell<Vec<Rc<AttemptWrites>>>,
    /// Replaced chunks, with the band and column under which their outstanding writes are counted.
    replaced: RefCell<Vec<(ChunkAddress, Rc<BandState>, u8)>>,
}

/// The writes of one attempt. The attempt may submit more for as long as it holds this.
#[derive(Default)]
pub(super) struct AttemptWrites {
    /// `None` until the grant has arrived. The chunk may be in quarantine by then.
    pub(super) chunk: Cell<Option<ChunkAddress>>,
    /// Writes without a completion. One whose future was dropped counts for ever.
    pub(super) outstanding: Cell<u32>,
}

impl LateWrites {
    /// Registers an attempt, before it requests its chunk.
    pub(super) fn start_attempt(&self) -> Rc<AttemptWrites> {
        self.forget_ended();
        let writes = Rc::<AttemptWrites>::default();
        self.attempts.borrow_mut().push(Rc::clone(&writes));
        writes
    }

    /// Registers the chunk of `column`, before its replacement is installed.
    pub(super) fn replacing(&self, band: &Rc<BandState>, column: u8) {
        let chunk = band
            .chunk(column)
            .filter(|_| !band.sent.is_column_drained(column));
        self.replaced
            .borrow_mut()
            .extend(chunk.map(|chunk| (chunk, Rc::clone(band), column)));
    }

    fn forget_ended(&self) {
        let mut attempts = self.attempts.borrow_mut();
        attempts.retain(|writes| Rc::strong_count(writes) > 1 || writes.outstanding.get() > 0);
        let mut replaced = self.replaced.borrow_mut();
        replaced.retain(|(_, band, column)| !band.sent.is_column_drained(*column));
    }
}

/// Whether a write to `chunk` is outstanding or may still be submitted.
pub(super) fn may_write(core: &Core, chunk: ChunkAddress) -> bool {
    let late = &core.rebuild.late_writes;
    late.forget_ended();
    let is_attempt = |writes: &Rc<AttemptWrites>| writes.chunk.get().is_none_or(|own| own == chunk);
    let is_in_band = |band: &Rc<BandState>| {
        let is_open = band.phase.get() != Phase::Sealed && !core.is_stopped();
        (is_open || !band.sent.is_drained()) && band.band.borrow().columns.contains(&chunk)
    };
    late.attempts.borrow().iter().any(is_attempt)
        || late.replaced.borrow().iter().any(|(old, ..)| *old == chunk)
        || core.bands.borrow().values().any(is_in_band)
}

/// Whether [`may_write`] is false for every chunk, now and later.
pub(super) fn have_ended(core: &Core) -> bool {
    let late = &core.rebuild.late_writes;
    late.forget_ended();
    core.is_stopped()
        && core.is_drained()
        && late.attempts.borrow().is_empty()
        && late.replaced.borrow().is_empty()
}
