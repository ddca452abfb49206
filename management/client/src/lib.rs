//! Typed operations on a Weft cluster, for the command line and other front ends.
//!
//! A [`Client`] has one method for each operation. It validates the arguments, calls the metadata service or an agent,
//! and returns a typed result or an [`Error`]. It never prints, and its futures are `Send`.
//!
//! ```no_run
//! # async fn example() -> Result<(), Box<dyn std::error::Error>> {
//! use weft_client::{Client, VolumeSpec};
//! use weft_proto::nqn::Nqn;
//!
//! let client = Client::new(["10.0.0.1:7420", "10.0.0.2:7420"])?;
//! client.create_volume(&VolumeSpec::new("vm1", 100 << 30)).await?;
//! let host: Nqn = "nqn.2014-08.org.example:host1".parse()?;
//! let run_on_the_host = client.attach_host("vm1", &host).await?.commands;
//! # Ok(())
//! # }
//! ```
//!
//! A result serializes to what `weft --json` prints, so its serialized field names and values are an interface.
//! Fields marked `#[serde(skip)]` are available to Rust callers only.
//!
//! Each noun has a module with its types and an `impl Client` block: `cluster`, `node`, `drive`, `pool`, `volume`,
//! `host`, `guest` and `upgrade`. So has each part of self-healing, and each data service. Operations that start background work return at
//! once; another operation reads its progress, for the caller to poll. All share `client` (calls to the metadata service) and `agent` (calls to one agent).

mod adapter;
pub mod adapter_protocol;
mod agent;
mod agent_state;
mod backup_schedule;
mod client;
mod clone;
mod cluster;
mod compression;
mod contents;
mod copies;
mod credential_store;
mod credentials;
mod dedup;
mod disposal;
mod doctor;
pub mod doctor_protocol;
mod drain;
mod drive;
mod erase;
mod error;
mod events;
mod existing;
mod filters;
mod guest;
mod health;
mod holds;
mod host;
mod info;
mod keys;
mod lease;
pub mod libvirt;
mod maintenance;
mod membership;
mod node;
mod notify;
mod out;
mod owners;
pub mod parse;
mod peer_credential;
mod plan;
mod polling;
mod pool;
mod protection;
pub mod qemu;
mod qos;
mod quorum;
mod rebuild;
mod records;
mod reencode;
mod refusal;
mod replication;
mod rooms;
mod salvage;
mod scrape;
mod scrub;
mod secrets;
mod security;
mod selection;
mod serving;
mod settings;
mod shapes;
mod share;
pub mod share_protocol;
mod shutdown;
mod snapshot;
mod stop_reservation;
mod support;
mod text;
mod trash;
mod unfinished;
mod update;
mod upgrade;
pub mod validate;
pub mod values;
pub mod view;
mod volume;
mod volume_change;
mod withdrawal;
mod work;
mod writers;

pub use adapter::{
    AdapterAccess, AdapterAttachment, AdapterDetachment, AdapterHandle, AdapterInfo, AdapterSocket,
    AdapterSocketInfo, AdapterSpec, RemovedAdapter, local_node,
};
pub use agent_state::{AgentState, DriveConnection, IN_NO_CLUSTER, OwnedVolume, WHOLE_STATE};
pub use backup_schedule::{BackupScheduleInfo, BackupSubject};
pub use client::Client;
pub use clone::FlattenProgress;
pub use cluster::{ClusterStatus, PoolStatus, PoolTiers};
pub use contents::{ByteRange, CHUNK_BYTES, Contents};
pub use copies::Original;
pub use credential_store::CredentialStore;
pub use credentials::{CredentialInfo, ReplicatedVolumes, RoleSpec, TokenInfo};
pub use dedup::{DedupEstimate, DedupState, DedupStatus};
pub use doctor::{Diagnosis, DoctorOptions, Finding, Verdict};
pub use drain::{DrainProgress, Target};
pub use drive::{AddedDrive, DriveDetails, DriveFlag, DriveSource, DriveSpec, DriveStatus, DriveSummary};
pub use erase::{Erasure, RemovedDrive};
pub use error::{Error, ErrorData, ErrorKind, Result};
pub use events::{Event, EventPage, EventQuery};
pub use existing::EnsuredVolume;
pub use filters::{FilterInfo, FilterValue, VolumeFilter};
pub use guest::{GuestAttachment, GuestSpec};
pub use health::{ACCESS_DENIED, AgentHealth, HealthReport, NO_AGENT, NoLeader};
pub use holds::SnapshotReader;
pub use host::{
    Authentication, ConnectedHost, Detachment, HostAccess, HostAttachment, HostConnections, HostProof,
    HostSpec, ProofKind, Readmission, Securing, connect_lines, secret_variable,
};
pub use info::{DriveInfo, ExternalInfo, NodeInfo, PoolInfo, RegistrantInfo, VolumeInfo, ZonesInfo};
pub use keys::{KeyStatus, NodeKeys};
pub use maintenance::{MAINTENANCE_MAX, Maintenance, StopVerdict};
pub use membership::{InitSpec, Membership};
pub use node::{NodeDetails, NodeSummary, Removed};
pub use notify::{ReceiverSpec, ReceiverTest};
pub use out::Marked;
pub use peer_credential::PeerCredential;
pub use polling::poll_interval;
pub use pool::{
    ChangedPool, CreatedPool, DeletedPool, FastPoolSpec, PoolChange, PoolSpec, PoolSummary, PoolUsage,
};
pub use protection::{GapInfo, ProtectionInfo};
pub use qos::QosChange;
pub use rebuild::RebuildStatus;
pub use records::{NodeRecord, Outline, VolumeRecord};
pub use reencode::ReencodeProgress;
pub use replication::{
    Drill, EndedReplication, ForcedPromotion, PEER_MAY_BE_UP, RecoveryPoint, ReplicationChange,
    ReplicationInfo, ReplicationSpec, ReplicationState, counterparts,
};
pub use rooms::Stretch;
pub use salvage::{PendingSalvage, SalvageReport};
pub use scrape::{ScrapeAuthority, ScrapeTargets, adapter_job};
pub use scrub::{ScrubStatus, StartedScrub};
pub use secrets::{AgentHost, RevealedSecrets, SecretSummary, parse_secret};
pub use security::{FIRST_ADMINISTRATOR, NodeSecurity, SecurityChange, SecurityStatus};
pub use selection::SelectorScheduleInfo;
pub use settings::{ClusterSettings, SettingsChange};
pub use share::{PublishedShare, ShareAccess, ShareClientInfo, ShareInfo, ShareState};
pub use shutdown::{SHUTDOWN_GRACE, SHUTDOWN_GRACE_MAX, ShutdownOutcome};
pub use snapshot::{DeletedSnapshots, Reference, ScheduleInfo, SnapshotInfo};
pub use stop_reservation::{StopRelease, StopReservationInfo};
pub use support::{AgentDump, SupportBundle};
pub use text::{format_bytes, format_count, format_duration, format_names, unix_now};
pub use trash::TrashedVolume;
pub use unfinished::UnfinishedVolume;
pub use update::{Former, VolumeUpdate};
pub use upgrade::{FinishedUpgrade, NodeVersion, UpgradeStatus};
pub use volume::{
    DeletedVolume, MovedVolume, RenamedVolume, Salvaged, SizedVolume, UnpinnedVolume, VolumeDetails,
    VolumeSpec, VolumeState,
};
pub use volume_change::{ChangedVolume, VolumeChange};
pub use weft_message::{Message, Reason};
pub use weft_state::Scope;
pub use weft_state::model::{Cause, Closing, Strength};
pub use weft_state::settings::VolumeOptions;
pub use work::WorkKind;

#[cfg(test)]
mod tests;
