//! The compression of a volume, and the default of a pool.

use serde::Serialize;
use weft_proto::compression::Compression;

use crate::{Client, PoolChange, Result, VolumeChange};

/// A volume's compression after a change.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[non_exhaustive]
pub struct ChangedCompression {
    /// Its name.
    pub volume: String,
    /// The codec of new writes.
    pub compression: Compression,
}

impl Client {
    /// Sets the codec of a volume's later writes. Data that is stored stays as it is.
    pub async fn set_volume_compression(
        &self,
        name: &str,
        compression: Compression,
    ) -> Result<ChangedCompression> {
        let change = VolumeChange {
            compression: Some(compression),
            ..VolumeChange::default()
        };
        self.change_volume(name, &change).await?;
        Ok(ChangedCompression {
            volume: name.to_owned(),
            compression,
        })
    }

    /// Sets the compression of the volumes that are created in a pool from now on.
    pub async fn set_pool_compression(&self, pool: &str, compression: Compression) -> Result<()> {
        let change = PoolChange {
            compression: Some(compression),
            ..PoolChange::default()
        };
        self.change_pool(pool, &change).await.map(drop)
    }
}
