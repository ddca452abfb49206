//! Releases this incarnation's chunks from quarantine (`docs/design/rebuild.md`, "Leaving quarantine").
//!
//! The order matters. The chunks are listed first, so each was granted before the checks. Then no engine and no
//! deallocation may have a write outstanding or to come. Only after that is the drive asked about writes that completed with an unknown outcome.
//! Every data thread makes both checks, since each has engines and associations of its own.

use std::collections::BTreeMap;
use std::rc::Rc;

use futures_util::future::join_all;
use weft_proto::deliberate::{Bug, planted};
use weft_proto::id::DriveId;
use weft_state::Command;
use weft_state::healing::{HealCommand, QuarantinedChunk};

use crate::fabric::FENCE_TIMEOUT;
use crate::ownership::Ownership;
use crate::threads::Question;
use crate::time::within;

/// Returns those of `chunks` that no write of this data thread can reach any more.
async fn drained(
    ownership: &Ownership,
    drive: DriveId,
    mut chunks: Vec<QuarantinedChunk>,
) -> Vec<QuarantinedChunk> {
    let (parts, healer) = (ownership.parts(), ownership.healer());
    // Such a thread may not even be connected to the drive.
    if !healer.has_had_writers.get() {
        return chunks;
    }
    chunks.retain(|listed| {
        !healer.deallocating.may_write(listed.chunk)
            && !healer
                .writers
                .borrow()
                .iter()
                .any(|writer| writer.may_write(listed.chunk))
    });
    let proof = parts.fabric.unknown_writes_ended(drive);
    let is_proved = !chunks.is_empty() && within(&*parts.env, FENCE_TIMEOUT, proof).await == Some(true);
    if is_proved || planted(Bug::ReleaseWithoutProof) {
        chunks
    } else {
        Vec::new()
    }
}

/// Tells the other data threads which chunks are drained on this one, for as long as the incarnation lives.
pub(super) async fn serve_other_threads(ownership: Rc<Ownership>) {
    let Some(mut inbox) = ownership.parts().thread.take_inbox() else {
        return;
    };
    while let Some(Question { drive, chunks, reply }) = inbox.recv().await {
        let this = Rc::clone(&ownership);
        ownership.spawn(async move { _ = reply.send(drained(&this, drive, chunks).await) });
    }
}

/// Releases the chunks that no write can reach any more, and returns the drives that hold the others.
pub(super) async fn release(ownership: &Ownership) -> Vec<DriveId> {
    let parts = ownership.parts();
    let incarnation = parts.fabric.identity().incarnation;
    let mut by_drive: BTreeMap<DriveId, Vec<QuarantinedChunk>> = BTreeMap::new();
    for listed in parts.metadata.quarantined(incarnation).await.unwrap_or_default() {
        by_drive.entry(listed.chunk.drive).or_default().push(listed);
    }
    let map = ownership.map();
    let proofs = by_drive.iter().map(async |(drive, listed)| {
        if !map.drives.get(drive).is_some_and(|drive| map.in_service(drive)) {
            return Vec::new();
        }
        let chunks = drained(ownership, *drive, listed.clone()).await;
        if chunks.is_empty() || planted(Bug::ReleaseSkipsOtherThreads) {
            return chunks;
        }
        parts.thread.drained_on_others(*drive, chunks).await
    });
    let released = join_all(proofs).await;
    let held = by_drive
        .iter()
        .zip(&released)
        .filter(|((_, listed), released)| released.len() < listed.len());
    let held = held.map(|((drive, _), _)| *drive).collect();
    let chunks = released.concat();
    if !chunks.is_empty() {
        let count = chunks.len();
        match ownership
            .propose(Command::Heal(HealCommand::ReleaseQuarantine {
                incarnation,
                chunks,
            }))
            .await
        {
            Ok(_) => tracing::info!(
                chunks = count,
                "late writes have ended; their chunks have left quarantine"
            ),
            Err(refusal) => {
                tracing::warn!(%refusal, "the metadata service refused to release chunks from quarantine")
            }
        }
    }
    held
}
