//! The compression of a volume, and the default of its pool.

use weft_proto::compression::Compression;
use weft_proto::id::{PoolId, VolumeId};

use crate::model::record::Services;
use crate::{ClusterState, Refusal, Reply};

impl Services {
    /// Returns whether that is a change.
    pub(crate) fn set_compression(&mut self, compression: Compression) -> bool {
        self.was_compressed |= !compression.is_off();
        std::mem::replace(&mut self.compression, compression) != compression
    }
}

impl ClusterState {
    pub(super) fn set_compression(
        &mut self,
        id: VolumeId,
        compression: Compression,
    ) -> Result<Reply, Refusal> {
        let changed = self.volume_mut(id)?.services.set_compression(compression);
        Ok(self.reply_to_change(changed))
    }

    pub(super) fn set_pool_compression(
        &mut self,
        id: PoolId,
        compression: Compression,
    ) -> Result<Reply, Refusal> {
        let pool = self.map.pools.get_mut(&id).ok_or(Refusal::NoSuchPool(id))?;
        let changed = std::mem::replace(&mut pool.compression, compression) != compression;
        Ok(self.reply_to_change(changed))
    }
}
