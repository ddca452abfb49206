//! The compression of a volume, and the default of a pool.

use serde::Serialize;
use weft_proto::compression::Compression;
use weft_state::services::ServiceCommand;

use crate::pool::pool_named;
use crate::volume::volume_named;
use crate::{Client, Result};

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
        let volume = volume_named(&self.map().await?, name)?.id;
        self.propose(ServiceCommand::SetCompression { volume, compression }.into())
            .await?;
        Ok(ChangedCompression {
            volume: name.to_owned(),
            compression,
        })
    }

    /// Sets the compression of the volumes that are created in a pool from now on.
    pub async fn set_pool_compression(&self, pool: &str, compression: Compression) -> Result<()> {
        let pool = pool_named(&self.map().await?, pool)?.id;
        self.propose(ServiceCommand::SetPoolCompression { pool, compression }.into())
            .await
            .map(drop)
    }
}
