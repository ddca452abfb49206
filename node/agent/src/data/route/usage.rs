//! How much data a volume holds, for Identify Namespace. Only its owner knows.

use std::cell::Cell;
use std::rc::Rc;
use std::time::{Duration, Instant};

use weft_block::{BlockDevice as _, BlockError, Extended, Io, Response};
use weft_initiator::Controller;

use super::{Route, Served, Slot, now};

/// For how long a result is reused. Hosts identify a namespace several times in a row, on every path.
const LIFETIME: Duration = Duration::from_secs(1);

/// The last result in bytes, and its time.
#[derive(Default)]
pub(super) struct Usage(Cell<Option<(Instant, u64)>>);

impl Usage {
    fn recent(&self) -> Option<Io<Response>> {
        let (_, bytes) = self.0.get().filter(|(at, _)| now() - *at < LIFETIME)?;
        Some(Io::ready(Ok(Response::UsedBytes(bytes))))
    }

    fn record(&self, response: Response) -> Response {
        if let Response::UsedBytes(bytes) = response {
            self.0.set(Some((now(), bytes)));
        }
        response
    }
}

impl Slot {
    /// Asks the local engine.
    pub(super) fn local_usage(self: &Rc<Self>) -> Io<Response> {
        let Served::Here(engine) = self.served() else {
            return Io::ready(Err(BlockError::NotReady));
        };
        self.usage.recent().unwrap_or_else(|| {
            let (slot, asked) = (Rc::clone(self), engine.extended(&Extended::Usage));
            Io::running(async move { Ok(slot.usage.record(asked.await?)) })
        })
    }
}

impl Route {
    /// Asks the owner. Most paths of a host carry no I/O, so no association is kept for this.
    pub(super) fn usage(self: &Rc<Self>) -> Io<Response> {
        let Served::By(owner) = self.slot.served() else {
            return self.slot.local_usage();
        };
        let route = Rc::clone(self);
        let ask = async move {
            let response = match route.connected_to(&owner) {
                Some(namespace) => namespace.extended(&Extended::Usage).await?,
                None => {
                    let controller = Controller::connect(route.options(owner))
                        .await
                        .or(Err(BlockError::NotReady))?;
                    let identity = controller
                        .identify_namespace(1)
                        .await
                        .or(Err(BlockError::NotReady))?;
                    Response::UsedBytes(
                        identity
                            .nuse
                            .get()
                            .saturating_mul(route.slot.info.get().block_bytes.into()),
                    )
                }
            };
            Ok(route.slot.usage.record(response))
        };
        self.slot.usage.recent().unwrap_or_else(|| Io::running(ask))
    }
}
