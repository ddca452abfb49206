//! The blocks of a store's member, which may be deleted during a pass.

use std::rc::Rc;
use std::sync::Arc;

use futures_util::FutureExt as _;
use futures_util::future::{LocalBoxFuture, ready};
use weft_buffer::Bytes;
use weft_proto::id::VolumeId;
use weft_proto::units::Lba;
use weft_state::ClusterMap;
use weft_state::model::Operation;
use weft_volume::dedup::{BlockPage, Blocks, Version};

use crate::published::Published;

/// Replies for a deleted volume that it has no blocks. The pass would otherwise wait for an owner, and then free nothing.
pub(super) struct UntilDeleted {
    pub(super) blocks: Rc<dyn Blocks>,
    pub(super) volume: VolumeId,
    pub(super) map: Rc<Published<Arc<ClusterMap>>>,
}

impl UntilDeleted {
    /// A partial map has all members of the stores that its node owns. A store's former owner can no longer free a block.
    fn is_deleted(&self) -> bool {
        let map = self.map.borrow();
        map.volumes
            .get(&self.volume)
            .is_none_or(|volume| !volume.allows(Operation::Maintain))
    }
}

impl Blocks for UntilDeleted {
    fn list(&self, from: Lba) -> LocalBoxFuture<'static, Option<BlockPage>> {
        if self.is_deleted() {
            return ready(Some(BlockPage::default())).boxed_local();
        }
        self.blocks.list(from)
    }

    fn fingerprints(&self, versions: Vec<Version>) -> LocalBoxFuture<'static, Option<Vec<u64>>> {
        if self.is_deleted() {
            return ready(Some(vec![0; versions.len()])).boxed_local();
        }
        self.blocks.fingerprints(versions)
    }

    fn read(&self, versions: Vec<Version>) -> LocalBoxFuture<'static, Option<Vec<Bytes>>> {
        if self.is_deleted() {
            return ready(Some(vec![Bytes::new(); versions.len()])).boxed_local();
        }
        self.blocks.read(versions)
    }
}

#[cfg(test)]
mod tests {
    use weft_state::map::Phase;

    use super::*;

    struct Silent;

    impl Blocks for Silent {
        fn list(&self, _: Lba) -> LocalBoxFuture<'static, Option<BlockPage>> {
            ready(None).boxed_local()
        }

        fn fingerprints(&self, _: Vec<Version>) -> LocalBoxFuture<'static, Option<Vec<u64>>> {
            ready(None).boxed_local()
        }

        fn read(&self, _: Vec<Version>) -> LocalBoxFuture<'static, Option<Vec<Bytes>>> {
            ready(None).boxed_local()
        }
    }

    #[test]
    fn only_a_deleted_volume_counts_as_empty() {
        let mut map = crate::healing::tests::map(4);
        let volume = *map.volumes.keys().next().unwrap();
        let replies = |map: &ClusterMap| {
            let map = Published::new(Arc::new(map.clone()));
            let member = UntilDeleted {
                blocks: Rc::new(Silent),
                volume,
                map,
            };
            let versions = vec![Version::from_numbers([1, 1, 1])];
            (
                member.list(Lba(0)).now_or_never().unwrap(),
                member.fingerprints(versions.clone()).now_or_never().unwrap(),
                member.read(versions).now_or_never().unwrap(),
            )
        };
        assert_eq!(replies(&map), (None, None, None));
        let empty = (
            Some(BlockPage::default()),
            Some(vec![0]),
            Some(vec![Bytes::new()]),
        );
        map.volumes.get_mut(&volume).unwrap().phase = Phase::Deleting { owner: None };
        assert_eq!(replies(&map), empty);
        map.volumes.clear();
        assert_eq!(replies(&map), empty);
    }
}
