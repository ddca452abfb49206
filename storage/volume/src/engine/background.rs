//! Connects the engine's drive commands to the thread's [scheduler](crate::scheduler).

use std::pin::pin;
use std::rc::Rc;
use std::time::Duration;

use futures_util::future::{Either, select};
use weft_block::priority;
use weft_proto::band::Tier;
use weft_proto::units::BLOCK_BYTES;

use super::shared::Core;
use super::write::Delivery;
use super::{Engine, compaction};
use crate::scheduler::{Class, Need, Step, Turn};

/// The most rows of a small step: one shard of a full stripe at k = 4.
pub(super) const STEP_ROWS: u32 = 33;

impl Engine {
    /// Runs `work`, which handles about `blocks`, as one step of background work. Its reads of drives yield to hosts.
    pub async fn in_background<T>(&self, class: Class, blocks: usize, work: impl Future<Output = T>) -> T {
        let core = &self.0;
        let bytes = (blocks * BLOCK_BYTES) as u64;
        core.scheduler.run_step(&*core.deps.env, class, bytes, work).await
    }
}

fn need_of(core: &Core, class: Class) -> Need {
    match class {
        // A planned move waits for the work to end, and hosts wait for the move.
        _ if !core.is_serving() => Need::Urgent,
        Class::Compaction => compaction::need(core, Tier::Capacity),
        Class::Destaging => compaction::need(core, Tier::Fast),
        // A relocation holds room that compaction needs.
        Class::Healing if compaction::lacks_space(core, Tier::Capacity) => Need::Urgent,
        Class::Healing | Class::Transfer | Class::Dedup | Class::Scrub => Need::Normal,
    }
}

/// Whether the caller is background work that has to keep its commands small, and send one at a time.
#[inline]
pub(super) fn has_small_steps(core: &Core) -> bool {
    core.scheduler.current().is_some_and(|class| {
        core.scheduler
            .has_small_steps(class, need_of(core, class), core.deps.env.now())
    })
}

/// Waits until the caller may start a drive command. Returns `None` at once unless the caller is background work.
pub(crate) async fn turn(core: &Core) -> Option<Turn<'_>> {
    let class = core.scheduler.current()?;
    // Boxed, because the futures of hosts' reads contain this one.
    Some(Box::pin(wait_for_turn(core, class)).await)
}

async fn wait_for_turn(core: &Core, class: Class) -> Turn<'_> {
    loop {
        let need = need_of(core, class);
        let need_changes = async {
            while need_of(core, class) == need {
                match class {
                    Class::Compaction | Class::Destaging => core.compaction.woken().await,
                    _ => core.sleep(core.settings.retry).await,
                }
            }
        };
        let turn = pin!(core.scheduler.turn(&core.deps.env, class, need));
        if let Either::Left((turn, _)) = select(turn, pin!(need_changes)).await {
            return turn;
        }
    }
}

/// Whether the commands of `turn` yield to hosts at their drives.
#[inline]
pub(super) fn yields(turn: Option<&Turn<'_>>) -> bool {
    turn.is_some_and(|turn| turn.yields)
}

/// Returns the timeout of a command that may otherwise take `limit`. One that `yields` may first wait at its drive.
#[inline]
pub(super) fn timeout(yields: bool, limit: Duration) -> Duration {
    if yields { limit + priority::HOLD_MAX } else { limit }
}

/// Returns how the stripes of a write in `turn` go to the drives.
pub(super) fn delivery(turn: Option<&Turn<'_>>) -> Delivery {
    if yields(turn) {
        Delivery::Yielding
    } else {
        Delivery::Direct
    }
}

/// Starts a drive command within `turn`.
#[inline]
pub(super) fn start<T>(turn: Option<&Turn<'_>>, command: impl FnOnce() -> T) -> T {
    let _marked = yields(turn).then(priority::Background::begin);
    command()
}

/// Waits until the operator's rates allow another step of a rebuild or a scrub.
pub(super) async fn step(core: &Core) -> Step<'_> {
    core.scheduler.step(&*core.deps.env).await
}

/// Returns `work` with the caller's class, for a task of its own.
pub(super) fn inherit<F: Future>(core: &Core, work: F) -> impl Future<Output = F::Output> + use<F> {
    let (scheduler, class) = (Rc::clone(&core.scheduler), core.scheduler.current());
    async move { scheduler.run_as(class, work).await }
}
