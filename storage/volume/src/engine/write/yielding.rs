//! Writes a stripe of background work, whose shards hosts may overtake (`docs/design/scheduler.md`).
//!
//! The relocation has waited for its turn before it queued the blocks. So an open stripe waits only for drives.

use std::rc::Rc;

use weft_block::priority::Background;

use super::encoding::{Encoding, Shard};
use super::in_flight::{InFlightStripe, Outcome, await_writes, finish_stripe, send_shards};
use super::shard_writes::ShardWrites;
use super::work::Delivery;
use crate::engine::shared::Core;

/// Writes all shards of `stripe`, and completes or abandons the stripe. The shards after one that has failed are not sent,
/// which a recovery cannot tell from writes that were lost.
pub(super) async fn write(core: Rc<Core>, stripe: InFlightStripe, encoding: Encoding) {
    let mut writes = ShardWrites::with_capacity(encoding.data().len());
    let mut send = async |shards: &[Shard], waits: bool| {
        // A stopped engine may already have reported which chunks it wrote to.
        if core.is_stopped() || writes.is_empty() && stripe.has_lost_column(&core) {
            return false;
        }
        let mark = Background::begin();
        send_shards(&core, &stripe, shards, &mut writes);
        drop(mark);
        !waits || await_writes(&core, &stripe, &mut writes).await.is_complete
    };
    let is_complete = if stripe.delivery() == Delivery::ShardByShard {
        let mut send_each = async |shards: &[Shard]| {
            for shard in shards.chunks(1) {
                if !send(shard, true).await {
                    return false;
                }
            }
            true
        };
        send_each(encoding.data()).await && send_each(&encoding.parity()).await
    } else {
        send(encoding.data(), false).await && send(&encoding.parity(), true).await
    };
    finish_stripe(&core, stripe, writes, &Outcome::untimed(is_complete));
}
