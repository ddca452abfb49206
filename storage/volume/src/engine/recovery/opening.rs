//! A handle to an engine that is being opened, for a caller that may cancel the open and must know what it wrote.

use std::rc::Rc;
use std::time::Duration;

use futures_util::FutureExt as _;
use futures_util::future::LocalBoxFuture;
use weft_proto::band::{ChunkAddress, EpochGrant};
use weft_proto::id::StripeNumber;

use super::open;
use crate::engine::shared::{Core, State};
use crate::engine::{Engine, checkpoint, compaction};
use crate::error::VolumeError;
use crate::scheduler::Class;
use crate::seams::Seams;
use crate::settings::{Description, Settings, VolumeIdentity};

/// One attempt of [`Engine::open`]. The future of [`Self::open`] may be dropped at any time; this handle still knows
/// which writes it submitted.
#[derive(Clone)]
pub struct Opening {
    engine: Engine,
    grant: EpochGrant,
}

impl Opening {
    /// Prepares to open a volume. Performs no I/O.
    #[must_use]
    pub fn new(seams: Seams, settings: Settings, identity: VolumeIdentity, grant: EpochGrant) -> Self {
        let core = Core::new(seams, settings, identity, &grant);
        Self {
            engine: Engine(core),
            grant,
        }
    }

    /// Does [`Engine::describe`] before the first root is written.
    pub fn describe(&self, description: Description) {
        self.engine.describe(description);
    }

    /// Opens the volume as [`Engine::open`] describes. Call it at most once.
    pub fn open(&self) -> LocalBoxFuture<'_, Result<Engine, VolumeError>> {
        self.open_now().boxed_local()
    }

    async fn open_now(&self) -> Result<Engine, VolumeError> {
        let core: &Rc<Core> = &self.engine.0;
        let opened = open(core, self.grant.clone()).await;
        let opened = match core.check_running() {
            // An abort makes the steps of an opening fail in many ways.
            Err(VolumeError::Closed) => Err(VolumeError::Closed),
            running => opened.and(running),
        };
        match opened {
            Ok(()) => {
                core.start_serving();
                start_background_tasks(core);
                Ok(self.engine.clone())
            }
            Err(error) => {
                core.stop(State::Closed);
                Err(error)
            }
        }
    }

    pub(in crate::engine) fn core(&self) -> &Rc<Core> {
        &self.engine.0
    }

    /// Does the work of [`Self::open`], but does not start to serve.
    pub(in crate::engine) async fn load(&self) -> Result<(), VolumeError> {
        open(self.core(), self.grant.clone()).await
    }

    /// Whether a stripe of the epoch may be on a drive. If not, a failed attempt may be retried with the same grant.
    /// Otherwise only a new epoch can open the volume, since stripe numbers and sequences are assigned once.
    #[must_use]
    pub fn has_written(&self) -> bool {
        self.engine.0.write.last_stripe() > StripeNumber(0)
    }

    /// Returns [`Engine::may_write`], whether or not the engine has opened.
    #[must_use]
    pub fn may_write(&self, chunk: ChunkAddress) -> bool {
        self.engine.may_write(chunk)
    }

    /// Returns [`Engine::has_stopped_writing`], whether or not the engine has opened.
    #[must_use]
    pub fn has_stopped_writing(&self) -> bool {
        self.engine.has_stopped_writing()
    }

    /// Does [`Engine::abort`], whether or not the engine has opened.
    pub fn abort(&self) {
        self.engine.abort();
    }

    /// Does [`Engine::abort_and_drain`], whether or not the engine has opened. [`Self::open`] must no longer be polled.
    pub async fn abort_and_drain(&self, limit: Duration) -> Vec<ChunkAddress> {
        self.engine.abort_and_drain(limit).await
    }
}

fn start_background_tasks(core: &Rc<Core>) {
    core.spawn_with(|core| async move { checkpoint::checkpoint_loop(&core).await });
    core.spawn_with(|core| async move {
        core.scheduler
            .run(Class::Compaction, compaction::compaction_loop(&core))
            .await
    });
    if core.has_fast_tier() {
        core.spawn_with(|core| async move {
            core.scheduler
                .run(Class::Destaging, compaction::destage_loop(Rc::clone(&core)))
                .await
        });
    }
    core.spawn_with(crate::engine::space::accounting::accounting_loop);
    crate::engine::salvage::start_evacuation(core);
}
