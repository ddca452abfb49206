//! What a snapshot needs of the write path: holding new writes back, and waiting for those below its cut.

use std::rc::Rc;

use weft_proto::id::Sequence;

use super::admission::admit;
use super::work::{Target, Work};
use crate::engine::base::INHERITED;
use crate::engine::shared::Core;
use crate::error::VolumeError;

/// Keeps the work of later host commands out of the queue, until [`release`].
pub(crate) fn hold(core: &Core) {
    let earlier = core.write.held.replace(Some(Vec::new()));
    assert!(earlier.is_none(), "one hold at a time");
}

/// Queues the work that was held, in its order.
pub(crate) fn release(core: &Rc<Core>) {
    for work in core.write.held.take().into_iter().flatten() {
        admit(core, work);
    }
    core.changed.notify();
}

/// Queues the work of a host command, or holds it.
#[inline]
pub(super) fn enqueue_or_hold(core: &Rc<Core>, work: Work) {
    match &mut *core.write.held.borrow_mut() {
        Some(held) => held.push(work),
        None => admit(core, work),
    }
}

/// Waits until every host write with a sequence below `cut` is visible or has failed.
pub(crate) async fn wait_for_writes_below(core: &Core, cut: Sequence) -> Result<(), VolumeError> {
    let is_below = |work: &Work| match work {
        Work::Block(block) => {
            matches!(block.target, Target::Host(_))
                && block.sequence.epoch != INHERITED
                && block.sequence < cut
        }
        Work::Zeroes(zeroes) => zeroes.sequence < cut,
    };
    let mut last_stripe = None;
    loop {
        let changed = core.changed.changed();
        core.check_running()?;
        let streams = [&core.write.host, &core.write.internal];
        let is_queued = streams
            .iter()
            .any(|stream| stream.queue.borrow().iter().any(is_below))
            || core.write.preparation.any(is_below)
            || core.write.unadmitted.borrow().iter().any(is_below)
            || core.write.held.borrow().iter().flatten().any(is_below);
        // All of them are in stripes then. One that is abandoned stays open until its work is written again.
        if !is_queued && *last_stripe.get_or_insert(core.write.last_stripe()) <= core.write.closed_through() {
            return Ok(());
        }
        core.changed_or_retry(changed).await;
    }
}
