//! A controller's state, for the process that takes a guest over.

use serde::{Deserialize, Serialize};
use weft_proto::fabrics::property::{Configuration, ControllerStatus};

use super::Controller;
use super::event::Events;
use super::feature::Features;

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct ControllerImage {
    pub(crate) cntlid: u16,
    cc: u32,
    csts: u32,
    features: Features,
    events: Events,
}

impl Controller {
    pub(crate) fn image(&self) -> ControllerImage {
        ControllerImage {
            cntlid: self.association.cntlid,
            cc: self.cc.get().0,
            csts: self.csts.get().0,
            features: self.features.borrow().clone(),
            events: self.events.borrow().clone(),
        }
    }

    /// Continues a controller of another process. This one is new, and has the image's identifier.
    pub(crate) fn restore(&self, image: &ControllerImage) {
        self.cc.set(Configuration(image.cc));
        self.csts.set(ControllerStatus(image.csts));
        self.features.replace(image.features.clone());
        self.events.replace(image.events.clone());
    }
}
