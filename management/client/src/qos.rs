//! The limits and the weight of a volume.

use serde::Serialize;
use weft_state::services::{PartialQos, Qos};

use crate::volume::volume_named;
use crate::{Client, Result, VolumeChange};

/// The limits to change; `None` keeps a value.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct QosChange {
    /// [`Qos::max_iops`].
    pub max_iops: Option<u64>,
    /// [`Qos::max_bytes_per_second`].
    pub max_bytes_per_second: Option<u64>,
    /// [`Qos::burst_ms`].
    pub burst_ms: Option<u64>,
    /// [`Qos::weight`].
    pub weight: Option<u32>,
}

impl QosChange {
    /// Returns `qos` with the values that this change has.
    #[must_use]
    pub fn applied_to(&self, qos: Qos) -> Qos {
        let change = PartialQos {
            max_iops: self.max_iops,
            max_bytes_per_second: self.max_bytes_per_second,
            burst_ms: self.burst_ms,
            weight: self.weight,
        };
        change.applied_to(qos)
    }
}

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
        let mut qos = volume_named(&self.map().await?, name)?.services.qos;
        change(&mut qos);
        let change = VolumeChange {
            qos: QosChange {
                max_iops: Some(qos.max_iops),
                max_bytes_per_second: Some(qos.max_bytes_per_second),
                burst_ms: Some(qos.burst_ms),
                weight: Some(qos.weight),
            },
            ..VolumeChange::default()
        };
        self.change_volume(name, &change).await?;
        Ok(ChangedQos {
            volume: name.to_owned(),
            qos,
        })
    }
}
