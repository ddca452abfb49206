//! How an agent reaches drives: the one of its server past the target's reservations, others by calls to their agents.
//! The reservations and what is done with them are the real ones, at either end.

use std::rc::Rc;

use futures_util::FutureExt as _;
use futures_util::future::LocalBoxFuture;
use weft_block::Device;
use weft_incarnation::fabric::FENCE_TIMEOUT;
use weft_incarnation::local_drive::LocalTransport;
use weft_incarnation::transport::{DriveTransport, FenceError, ReservationKey, ReservationReport};
use weft_volume::testing::lossy::lossy_channel;

use super::drive::RemoteDrive;

type Fenced<T> = LocalBoxFuture<'static, Result<T, FenceError>>;

/// The drive of the agent's own server.
pub(super) struct OwnDrive {
    pub(super) transport: LocalTransport,
    /// Says who sends, for those who watch.
    pub(super) device: Device,
}

impl DriveTransport for OwnDrive {
    fn device(&self) -> Option<Device> {
        Some(Rc::clone(&self.device))
    }

    fn register(&self, own: ReservationKey) -> Fenced<()> {
        self.transport.register(own)
    }

    fn report(&self) -> Fenced<ReservationReport> {
        self.transport.report()
    }

    fn preempt_and_abort(&self, own: ReservationKey, victim: ReservationKey) -> Fenced<()> {
        self.transport.preempt_and_abort(own, victim)
    }

    fn unknown_writes_ended(&self) -> LocalBoxFuture<'static, bool> {
        self.transport.unknown_writes_ended()
    }
}

/// The drive of another server.
pub(super) struct OtherDrive(pub(super) Rc<RemoteDrive>);

impl OtherDrive {
    /// Has `command` done where the drive is, after a reconnect if one is needed. The completion says whether it is
    /// reached.
    fn there<T: 'static>(&self, command: impl FnOnce(LocalTransport) -> Fenced<T> + 'static) -> Fenced<T> {
        let drive = Rc::clone(&self.0);
        let (giver, completion) = lossy_channel();
        self.0.process.spawn(async move {
            drive.connect(FENCE_TIMEOUT).await;
            let Some(association) = drive.association() else {
                return giver.give(Err(FenceError::Unreachable));
            };
            let (host, thread) = (drive.host, drive.serving_thread());
            let called = drive.call(association, FENCE_TIMEOUT, move |local| {
                let namespace = local.on_thread(thread).clone();
                command(LocalTransport { namespace, host })
            });
            let result = called.await.unwrap_or(Err(FenceError::Unreachable));
            drive.set_responds(!matches!(result, Err(FenceError::Unreachable)));
            giver.give(result);
        });
        completion.boxed_local()
    }
}

impl DriveTransport for OtherDrive {
    fn device(&self) -> Option<Device> {
        self.0.is_connected().then(|| Rc::clone(&self.0) as Device)
    }

    fn register(&self, own: ReservationKey) -> Fenced<()> {
        self.there(move |transport| transport.register(own))
    }

    fn report(&self) -> Fenced<ReservationReport> {
        self.there(|transport| transport.report())
    }

    fn preempt_and_abort(&self, own: ReservationKey, victim: ReservationKey) -> Fenced<()> {
        self.there(move |transport| transport.preempt_and_abort(own, victim))
    }

    /// As the initiator's `confirm_association`.
    fn unknown_writes_ended(&self) -> LocalBoxFuture<'static, bool> {
        let Some(association) = self.0.association() else {
            return async { false }.boxed_local();
        };
        let (drive, report) = (Rc::clone(&self.0), self.report());
        async move { report.await.is_ok() && drive.association() == Some(association) }.boxed_local()
    }
}
