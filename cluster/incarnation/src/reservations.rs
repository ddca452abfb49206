//! Keeps the reservations that hosts hold on a volume in the metadata service.

use std::cell::Cell;
use std::rc::Rc;

use futures_util::future::LocalBoxFuture;
use weft_block::Device;
use weft_proto::deliberate::{Bug, planted};
use weft_proto::id::{Epoch, VolumeId};
use weft_proto::nvme::reservation::table::{Notice, ReservationTable};
use weft_state::services::{REGISTRANTS_MAX, ServiceCommand};
use weft_state::{ClusterMap, Command};
use weft_volume::engine::Engine;
use weft_volume::gate::{Gate, Store};
use weft_volume::seams::Env;

use crate::metadata::{Metadata, insist};

/// Returns the gate in front of `device`, which leads to the `engine` that has begun to serve `volume`. `map` has named
/// the engine's epoch, so it holds every change of earlier ones.
#[must_use]
pub fn gate(
    map: &ClusterMap,
    volume: VolumeId,
    engine: &Engine,
    device: Device,
    metadata: Rc<dyn Metadata>,
    env: Rc<dyn Env>,
) -> Gate {
    let known = map
        .volumes
        .get(&volume)
        .map(|found| found.services.reservations.clone());
    let known = known.unwrap_or_default();
    let store = RaftStore {
        volume,
        epoch: engine.epoch(),
        serial: Cell::new(known.serial),
        first: if planted(Bug::TakeoverForgetsReservations) {
            ReservationTable::new()
        } else {
            known.table
        },
        metadata,
        env: Rc::clone(&env),
    };
    let engine = engine.clone();
    Gate::new(device, env, store, move || engine.stats().logical_bytes)
}

struct RaftStore {
    volume: VolumeId,
    epoch: Epoch,
    serial: Cell<u64>,
    first: ReservationTable,
    metadata: Rc<dyn Metadata>,
    env: Rc<dyn Env>,
}

impl Store for RaftStore {
    fn table(&self) -> ReservationTable {
        self.first.clone()
    }

    fn registrants_max(&self) -> usize {
        REGISTRANTS_MAX
    }

    fn commit(&self, table: ReservationTable, notices: Vec<Notice>) -> LocalBoxFuture<'_, bool> {
        self.serial.update(|serial| serial + 1);
        let (volume, epoch, serial) = (self.volume, self.epoch, self.serial.get());
        let command = Command::from(ServiceCommand::SetReservations {
            volume,
            epoch,
            serial,
            table,
            notices,
        });
        Box::pin(async move {
            let reply = insist(&*self.env, || self.metadata.propose(command.clone())).await;
            reply.inspect_err(|refusal| tracing::warn!(%volume, %refusal, "cannot store a host's reservation; the host will retry")).is_ok()
        })
    }
}
