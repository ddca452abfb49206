//! The values and limits that requests take, and the plain enumerations that results have.
//!
//! Front ends depend on this crate alone, so this module is all that they see of the cluster's state.

pub use weft_health::HealthStatus;
pub use weft_state::admission::RebuildRoom;
pub use weft_state::events::EVENTS_MAX;
pub use weft_state::healing::PolicySetting;
pub use weft_state::hosts::{CSI_PREFIX, NETWORKS_MAX, Network};
pub use weft_state::labels::{self, Selector};
pub use weft_state::map::{DomainLevel, DriveState, NodeState};
pub use weft_state::redundancy::VolumeHealth;
pub use weft_state::secrets::{Holder, Kind, Kinds, SecretChange, SecretSet};
pub use weft_state::security::shares::{lesser_share, oldest_of_busiest};
pub use weft_state::security::{CREDENTIAL_LIFETIME_SECONDS, LIFETIME_SECONDS, Phase, Role};
pub use weft_state::services::replication::{BYTES_PER_SECOND, INTERVAL_SECONDS};
pub use weft_state::services::{BackupSchedule, GROUP_VOLUMES_MAX, Qos, Retention};

/// The most snapshots that a schedule keeps.
pub const SCHEDULE_KEEP_MAX: u64 = weft_state::services::Schedule::KEEP_MAX as u64;

/// For how many seconds a stop can be reserved.
pub const STOP_RESERVATION_SECONDS: std::ops::RangeInclusive<u64> =
    weft_state::stops::StopReservation::SECONDS;
pub use weft_state::notifications::{MUTE_SECONDS_MAX, Severity};
pub use weft_state::secrets::Secret;
pub use weft_state::shares::SHARE_BYTES_MIN;
