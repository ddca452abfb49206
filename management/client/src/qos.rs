//! The limits and the weight of a volume.

use serde::Serialize;
use weft_state::services::{Qos, ServiceCommand};

use crate::volume::volume_named;
use crate::{Client, Error, Result};

/// A volume's limits and weight after a change.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[non_exhaustive]
pub struct ChangedQos {
    /// Its name.
    pub volume: String,
    /// The values.
    pub qos: Qos,
}

impl Client {
    /// Changes some of a volume's limits. They hold at once, over all paths.
    ///
    /// # Errors
    /// `Invalid` for a value out of range.
    pub async fn set_volume_qos(
        &self,
        name: &str,
        change: impl FnOnce(&mut Qos) + Send,
    ) -> Result<ChangedQos> {
        let map = self.map().await?;
        let found = volume_named(&map, name)?;
        let (volume, mut qos) = (found.id, found.services.qos);
        change(&mut qos);
        qos.check()
            .map_err(|refusal| Error::invalid(refusal.to_string()))?;
        self.propose(ServiceCommand::SetQos { volume, qos }.into())
            .await?;
        Ok(ChangedQos {
            volume: name.to_owned(),
            qos,
        })
    }
}
