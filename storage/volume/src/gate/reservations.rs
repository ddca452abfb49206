//! Reservation commands. A change is committed, then enforced, then drained, then completed; one at a time.

use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;

use weft_block::{BlockError, Io, Response};
use weft_proto::id::HostId;
use weft_proto::nvme::reservation::ReservationChange;
use weft_proto::nvme::reservation::table::Refused;

use super::Inner;
use crate::seams::Timestamp;
use crate::sync::detached;

/// Commands that may wait for their turn. Further ones are refused as not begun.
const QUEUED_MAX: u64 = 512;

/// Least time between two commits. Each one goes to every node.
const COMMIT_INTERVAL: Duration = Duration::from_millis(10);

/// The queue of commands that may change the table.
#[derive(Default)]
pub(super) struct Changes {
    pub(super) arrived: Cell<u64>,
    pub(super) ended: Cell<u64>,
    committed_at: Cell<Option<Timestamp>>,
    /// A commit has failed, so the stored table may differ from this one.
    is_in_doubt: Cell<bool>,
}

impl Inner {
    pub(super) fn report(self: &Rc<Self>) -> Io<Response> {
        let (gate, leased) = (Rc::clone(self), self.device.flush());
        Io::running(async move {
            leased.await?;
            let mut status = gate.table.borrow().status();
            status.ptpl = true;
            Ok(Response::Reservations(status))
        })
    }

    pub(super) fn reserve(self: &Rc<Self>, host: HostId, change: ReservationChange) -> Io<Response> {
        let turn = self.changes.arrived.get();
        if turn - self.changes.ended.get() >= QUEUED_MAX {
            return Io::ready(Err(BlockError::NotReady));
        }
        self.changes.arrived.set(turn + 1);
        let gate = Rc::clone(self);
        detached(&*self.env, async move {
            gate.until(|| gate.changes.ended.get() == turn).await;
            let outcome = gate.change(host, change).await;
            gate.changes.ended.set(turn + 1);
            gate.changed.notify();
            let outcome = outcome?;
            // Also after a conflict: a host that repeats the command takes "nobody has this key" for "fenced".
            if change.aborts() {
                gate.drain_unregistered().await;
            }
            // Without the lease the table may be outdated, and a successor may yet recover a write that has failed here.
            let leased = gate.device.flush().await;
            match outcome {
                Ok(()) => leased.map(|()| Response::Done).or(Err(BlockError::Unknown)),
                Err(Refused::Conflict) => leased.and(Err(BlockError::ReservationConflict)),
                Err(refused) => leased.map(|()| Response::Refused(refused)),
            }
        })
    }

    async fn change(
        &self,
        host: HostId,
        change: ReservationChange,
    ) -> Result<Result<(), Refused>, BlockError> {
        if self.changes.is_in_doubt.get() {
            return Err(BlockError::NotReady);
        }
        let mut table = self.table.borrow().clone();
        let effects = match table.apply(host, change) {
            Ok(_) if table.registrants().len() > self.store.registrants_max() => {
                return Ok(Err(Refused::Full));
            }
            Ok(_) if table == *self.table.borrow() => return Ok(Ok(())),
            Ok(effects) => effects,
            Err(refused) => return Ok(Err(refused)),
        };
        if let Some(last) = self.changes.committed_at.get() {
            self.env.sleep_until(last.after(COMMIT_INTERVAL)).await;
        }
        self.changes.committed_at.set(Some(self.env.now()));
        if !self.store.commit(table.clone(), effects.notices).await {
            self.changes.is_in_doubt.set(true);
            return Err(BlockError::Unknown);
        }
        self.table.replace(table);
        Ok(Ok(()))
    }

    /// Waits for the commands so far of the hosts that are not registered now.
    async fn drain_unregistered(&self) {
        let (arrived, registered) = (
            self.claims.borrow().arrived(),
            self.table.borrow().registrants().clone(),
        );
        self.until(|| {
            self.claims
                .borrow()
                .hosts_among(arrived)
                .all(|host| registered.contains_key(&host))
        })
        .await;
    }
}
