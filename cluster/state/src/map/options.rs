//! The stored form of a volume's newer [settings](crate::settings).

use serde::{Deserialize, Serialize};

use crate::level::{Feature, Level};
use crate::replay::OldFeature;

/// How commands, the map, roots and backups store the settings that have no field there. `None` leaves a setting as it is.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct StoredOptions {
    /// [`crate::settings::VolumeOptions::no_flatten`]. Level 8.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub no_flatten: Option<bool>,
    /// [`crate::settings::VolumeOptions::guarantee`]. Level 9.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub guarantee: Option<bool>,
    /// [`crate::settings::VolumeOptions::room`]. Level 9.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub room: Option<String>,
    /// [`crate::settings::VolumeOptions::is_share`]. It never changes. Level 9.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub share: bool,
}

impl StoredOptions {
    /// Returns the level that a cluster needs to store these settings.
    #[must_use]
    pub fn level(&self) -> Level {
        let Self {
            no_flatten,
            guarantee,
            room,
            share,
        } = self;
        let levels = [
            no_flatten.map(|_| OldFeature::Protection.level()),
            guarantee.map(|_| Feature::Guarantees.level()),
            room.as_ref().map(|_| Feature::Outages.level()),
            share.then(|| Feature::Shares.level()),
        ];
        levels.into_iter().flatten().max().unwrap_or_default()
    }

    /// Overrides the settings that are set in `chosen`.
    pub fn overlay(&mut self, chosen: &Self) {
        let Self {
            no_flatten,
            guarantee,
            room,
            share: _,
        } = chosen.clone();
        self.no_flatten = no_flatten.or(self.no_flatten);
        self.guarantee = guarantee.or(self.guarantee);
        self.room = room.or(self.room.take());
    }

    /// Whether no setting is set.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        *self == Self::default()
    }
}
