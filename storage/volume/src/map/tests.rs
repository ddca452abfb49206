//! The page map as a whole, over a store in memory.

mod ancestors;
mod bytes;
mod garbage;
mod large;
mod memory;
mod model;
mod shared_tables;

use weft_proto::id::Sequence;

use super::{MapError, MergeProgress, PageMap};

/// Merges all runs into one.
async fn merge_all(map: &PageMap, floor: Sequence) -> Result<(), MapError> {
    loop {
        while map.merge_step(usize::MAX, floor).await? != MergeProgress::Idle {}
        if map.begin_whole_merge(floor).await? {
            break;
        }
    }
    while map.merge_step(usize::MAX, floor).await? != MergeProgress::Idle {}
    Ok(())
}
