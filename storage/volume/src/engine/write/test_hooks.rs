//! Access to the streams for the engine's tests, which set up states that hosts reach only by chance.

use std::rc::Rc;

use weft_proto::band::BandPurpose;

use super::WriteState;
use super::band_prefetch::{open_ready_band, retire_band};
use super::head::HeadId;
use crate::band::BandState;
use crate::engine::shared::Core;

/// Opens the stream's next ready band. Returns `false` if none can take stripes.
pub(crate) fn open_ready(core: &Rc<Core>, purpose: BandPurpose) -> bool {
    open_ready_band(core, core.write.head(HeadId::of(purpose)), 0)
}

/// Ends the stream's current band as if it were full.
pub(crate) fn retire(core: &Rc<Core>, purpose: BandPurpose) {
    retire_band(core, core.write.head(HeadId::of(purpose)));
}

impl WriteState {
    pub(crate) fn current_band(&self, purpose: BandPurpose) -> Option<Rc<BandState>> {
        self.head(HeadId::of(purpose)).current.borrow().clone()
    }

    pub(crate) fn narrow_band(&self) -> Option<Rc<BandState>> {
        self.head(HeadId::Narrow).current.borrow().clone()
    }

    pub(crate) fn ready_host_bands(&self) -> Vec<Rc<BandState>> {
        self.head(HeadId::Host).ready.borrow().iter().cloned().collect()
    }

    pub(crate) fn forget_ready_bands(&self) {
        self.heads.iter().for_each(|head| drop(head.ready.take()));
    }

    pub(crate) fn host_stripes_in_flight(&self) -> usize {
        self.host.in_flight.get()
    }

    pub(crate) fn is_host_refused_space(&self) -> bool {
        self.head(HeadId::Host).no_space.get()
    }
}
