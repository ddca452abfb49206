//! The checks that health consists of, and their codes.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use weft_message::{Message, Part, message};
pub use weft_state::notifications::Severity;

/// Most names in [`Check::subjects`].
pub const SUBJECTS_MAX: usize = 100;
/// Most names in a message.
pub(crate) const NAMED_MAX: usize = 5;

/// One finding, about one or more volumes, drives, nodes or pools.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Check {
    /// A [`Code::label`], or a code of a later release.
    pub code: String,
    /// How much it matters.
    pub severity: Severity,
    /// What was found, with the first few names.
    pub message: String,
    /// What to do. Its commands name the first subject.
    pub action: String,
    /// The action as data, which a front end renders in its own terms.
    #[serde(default)]
    pub advice: Vec<Part>,
    /// The message without the names.
    #[serde(default)]
    pub summary: String,
    /// What was found about each of the first few subjects. An entry may be empty.
    #[serde(default)]
    pub details: Vec<String>,
    /// Names of the affected objects, at most [`SUBJECTS_MAX`].
    #[serde(default)]
    pub subjects: Vec<String>,
    /// Number of affected objects.
    #[serde(default)]
    pub count: usize,
    /// The codes of the checks of which this check is only a consequence. Their actions remove this finding too.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub causes: Vec<String>,
}

impl Check {
    /// Returns a check without subjects.
    #[must_use]
    pub fn new(code: &str, severity: Severity, message: &str, action: &Message) -> Self {
        Self {
            code: code.to_owned(),
            severity,
            message: message.to_owned(),
            action: action.as_str().to_owned(),
            advice: action.parts().to_vec(),
            summary: message.to_owned(),
            details: Vec::new(),
            subjects: Vec::new(),
            count: 1,
            causes: Vec::new(),
        }
    }

    /// Returns the subjects, or one empty name for a check of the whole cluster.
    pub(crate) fn named_subjects(&self) -> impl Iterator<Item = &str> {
        let names = self.subjects.iter().map(String::as_str);
        names.chain(self.subjects.is_empty().then_some(""))
    }

    /// Whether the check has more subjects than it lists.
    pub(crate) fn is_truncated(&self) -> bool {
        self.count > SUBJECTS_MAX
    }

    /// Returns the message with only one of the subjects.
    pub(crate) fn about(&self, subject: &str) -> String {
        let mut details = self.subjects.iter().zip(&self.details);
        match details.find(|(name, detail)| *name == subject && !detail.is_empty()) {
            _ if subject.is_empty() => self.message.clone(),
            Some((_, detail)) => format!("{}: {subject} ({detail})", self.summary),
            None => format!("{}: {subject}", self.summary),
        }
    }

    /// Returns the check for a cluster whose leader cannot be found.
    #[must_use]
    pub fn no_leader() -> Self {
        let action =
            message!("start the agents of the voters that are down, or repair the network between them");
        Self::new(
            Code::NoLeader.label(),
            Severity::Error,
            Code::NoLeader.summary(),
            &action,
        )
    }
}

macro_rules! codes {
    ($($name:ident = $label:literal, $summary:literal;)*) => {
        /// The checks of this release, in the order in which those of one severity are listed.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
        pub enum Code {
            $(#[doc = $summary] $name,)*
        }

        impl Code {
            /// All of them.
            pub const ALL: &[Self] = &[$(Self::$name),*];

            /// Returns the stable name in JSON and metrics.
            #[must_use]
            pub fn label(self) -> &'static str {
                match self {
                    $(Self::$name => $label,)*
                }
            }

            /// Returns the start of the check's message.
            pub(super) fn summary(self) -> &'static str {
                match self {
                    $(Self::$name => $summary,)*
                }
            }
        }
    };
}

codes! {
    NoLeader = "no_leader", "the cluster has no leader, so volumes can neither fail over nor get more space";
    MetadataOutdated = "metadata_outdated", "the metadata is older than the drives, so no volume is served; newer data was found on";
    VolumeLost = "volume_lost", "volumes with lost data";
    VolumeUnavailable = "volume_unavailable", "unavailable volumes";
    VolumeLocked = "volume_locked", "encrypted volumes whose owner lacks the key";
    BaseUnavailable = "base_unavailable", "clones that cannot read their base";
    DataDamaged = "data_damaged", "volumes with damage that could not be repaired";
    BlocksLost = "blocks_lost", "salvaged volumes with blocks that read as errors";
    SecretLost = "secret_lost", "hosts and external targets whose secrets were lost in a recovery";
    VolumeCritical = "volume_critical", "critical volumes, with no failure to spare";
    VolumeDegraded = "volume_degraded", "degraded volumes";
    SharedDomain = "shared_domain", "volumes with too many shards of a stripe in one failure domain";
    HealingBlocked = "healing_blocked", "volumes whose data cannot move";
    RoomDown = "room_down", "rooms that are down or cut off";
    NodeDown = "node_down", "nodes that are down";
    DriveFailed = "drive_failed", "failed drives";
    DriveAbsent = "drive_absent", "drives that their node cannot find";
    DriveLeftOut = "drive_left_out", "devices that their node refuses to use";
    DriveOutdated = "drive_outdated", "drives that lack recent writes";
    DriveUnreachable = "drive_unreachable", "unreachable drives";
    DrivePathDown = "drive_path_down", "drives that some nodes cannot reach";
    DriveReadOnly = "drive_read_only", "drives that refuse writes";
    DriveSlow = "drive_slow", "slow drives";
    DriveErrors = "drive_errors", "drives beyond their error budget";
    DriveSmart = "drive_smart", "drives whose SMART data has a warning";
    DriveOut = "drive_out", "working drives that are marked out";
    DriveDraining = "drive_draining", "drives that are being drained";
    DriveDrained = "drive_drained", "drained drives, ready for removal";
    NodeMaintenance = "node_maintenance", "nodes in maintenance, whose absence starts no rebuild";
    AgentNotReporting = "agent_not_reporting", "nodes that send no health reports";
    RaftStopped = "raft_stopped", "nodes that cannot persist the cluster's metadata";
    VoterDown = "voter_down", "voters that are down";
    VoterLagging = "voter_lagging", "voters that lag behind the leader";
    NoVoterToSpare = "no_voter_to_spare", "the cluster loses its leader if one more of these voters fails";
    TooFewVoters = "too_few_voters", "the cluster has fewer voters than configured";
    DataDirFull = "data_dir_full", "nodes whose data directory is full";
    DataDirNearlyFull = "data_dir_nearly_full", "nodes whose data directory is nearly full";
    PoolFull = "pool_full", "full pools, in which writes of new data fail with Capacity Exceeded";
    PoolNearlyFull = "pool_nearly_full", "nearly full pools";
    PoolFullSoon = "pool_full_soon", "pools that will be full within about two weeks";
    PoolOvercommitted = "pool_overcommitted", "pools that are smaller than their volumes";
    PoolGeometry = "pool_geometry", "pools whose default erasure code does not fit";
    QuarantineLarge = "quarantine_large", "pools with much space in quarantine";
    VolumeUnverified = "volume_unverified", "recovered volumes that are not verified yet";
    ScrubOverdue = "scrub_overdue", "volumes whose scrub is overdue";
    KeyMissing = "key_missing", "nodes that lack a cluster key, and could not serve an encrypted volume";
    VolumeInDoubt = "volume_in_doubt", "volumes that may lack writes, and whose other copies are therefore kept";
    WritesLost = "writes_lost", "volumes to which a machine's cached writes have failed unnoticed";
    ScheduleStalled = "schedule_stalled", "volumes whose schedule takes no snapshots";
    ClusterOpen = "cluster_open", "anybody who reaches these nodes can read and delete all data";
    SecurityUnfinished = "security_unfinished", "the cluster is still open, because it waits for these nodes";
    CertificateExpiring = "certificate_expiring", "nodes whose certificate expires soon";
    CredentialExpiring = "credential_expiring", "credentials that expire soon";
    AuthorityExposed = "authority_exposed", "a removed node may have the key of an authority that cannot be rotated";
    SecretRotating = "secret_rotating", "hosts and external targets whose former secrets are still valid";
    SecretExposed = "secret_exposed", "secrets and keys that a removed node or a revoked credential has known";
    MixedVersions = "mixed_versions", "the agents run different versions";
    UpgradeUnfinished = "upgrade_unfinished", "the upgrade is not finished";
    TaskFailed = "task_failed", "agents in which a vital task has failed";
    NoServerToSpare = "no_server_to_spare", "volumes that lose data if one server is lost";
    NoFailover = "no_failover", "volumes that may stop while one server is down";
    NoRoomToSpare = "no_room_to_spare", "volumes that would stop without one of the two rooms";
    RebuildRoomUsed = "rebuild_room_used", "pools whose data has taken the room for a rebuild";
    NoSpareDomain = "no_spare_domain", "pools that cannot rebuild a lost failure domain until it is replaced";
    OutageCapacity = "outage_capacity", "pools in which even overwrites can run out of space during an outage";
    WritesWaitForSpace = "writes_wait_for_space", "pools in which writes wait for compaction";
    CopyStalled = "copy_stalled", "volumes whose flattening, import or restore makes no progress";
    TooManyBands = "too_many_bands", "volumes that are near the largest number of bands";
    ClockSkew = "clock_skew", "nodes whose clock differs from the cluster time";
    NodeUnreachable = "node_unreachable", "nodes that are up, and whose data port most other nodes cannot use";
    NodeFlapping = "node_flapping", "nodes that are flapping, and get no volumes for a while";
    LinkFault = "link_fault", "faulty network links";
    KeyNotStored = "key_not_stored", "nodes that have a needed cluster key only in memory, and would lose it in a restart";
    RepositoryFailing = "repository_failing", "backup repositories that cannot be opened or pruned";
    BackupFailed = "backup_failed", "volumes whose last scheduled backup has failed";
    BackupOverdue = "backup_overdue", "volumes whose scheduled backup is overdue";
    BackupsStopped = "backups_stopped", "volumes that had scheduled backups, and have no schedule now";
    BackupDamaged = "backup_damaged", "volumes whose backups fail their verification";
    AdapterWithoutSecret = "adapter_without_secret", "attachments of adapters without a secret, whose name any machine can claim";
    HostReadmitted = "host_readmitted", "hosts that prove only their addresses since a recovery has lost their secrets";
    HostWithoutSecret = "host_without_secret", "attached hosts without a secret, whose name any machine can claim";
    DriveUnused = "drive_unused", "drives that no pool takes";
    DriveClassRefused = "drive_class_refused", "drives that keep another class than their configuration names";
    DriveUnreserved = "drive_unreserved", "LUNs that other servers can write";
    DriveDiskShared = "drive_disk_shared", "drives that lie on the same disk as another drive";
    DriveArrayShared = "drive_array_shared", "iSCSI LUNs whose array also has drives of another server";
    FastPoolDown = "fast_pool_down", "fast pools that take no writes";
    FastPoolSmall = "fast_pool_small", "fast pools that are too small for the pools behind them";
    ZonesShort = "zones_short", "zoned pools whose drives allow too few open zones for their volumes";
    RdmaFault = "rdma_fault", "nodes that need RDMA and cannot use it fully";
    StoreUnavailable = "store_unavailable", "volumes that cannot read their shared blocks";
    SharedOvercommitted = "shared_overcommitted", "pools that have no room for overwrites of all shared blocks";
    DedupStalled = "dedup_stalled", "volumes and pools whose de-duplication makes no progress";
    FilterFailed = "filter_failed", "volumes that are not served, because their owner cannot run a filter";
    FilterMissing = "filter_missing", "nodes that cannot run a filter, and could not serve a volume that has it";
    ProtectionGap = "protection_gap", "volumes whose data is not yet as their settings promise";
    AgentStarved = "agent_starved", "agents that are starved of CPU or memory";
    SystemDiskStalled = "system_disk_stalled", "nodes whose disk does not complete writes to the data directory";
    ClusterShutDown = "cluster_shut_down", "the cluster is shut down, and serves no volume until these servers have started again";
    NoWorkingMajority = "no_working_majority", "volumes can neither fail over nor get more space, because these voters do not work";
    ReplicationFailing = "replication_failing", "replications that do not work";
    ReplicationBehind = "replication_behind", "replications that have missed a recovery point";
    ReplicationPointOld = "replication_point_old", "replications whose other site has stopped copying";
    ShareUnavailable = "share_unavailable", "shares that are not served";
    ShareImpaired = "share_impaired", "shares that are served, and have a fault";
    ShareWithoutStandby = "share_without_standby", "shares that no other node could take over";
    ShareNearlyFull = "share_nearly_full", "shares whose file system is nearly full";
    AdapterDown = "adapter_down", "managed adapters that do not accept connections";
    ReceiverFailing = "receiver_failing", "receivers that cannot be notified";
    NoTiebreaker = "no_tiebreaker", "the cluster has two servers and no witness, so no volume fails over if this voter fails";
}

impl Code {
    /// The checks whose action may name a `weft` command. A test must follow the advice of each
    /// (`node/tests/agents/advice.rs`), and debug builds panic if another check names a command.
    pub const WITH_COMMANDS: &[Self] = &[
        Self::MetadataOutdated,
        Self::VolumeLost,
        Self::VolumeUnavailable,
        Self::VolumeLocked,
        Self::DataDamaged,
        Self::BlocksLost,
        Self::VolumeInDoubt,
        Self::SecretLost,
        Self::VolumeCritical,
        Self::VolumeDegraded,
        Self::SharedDomain,
        Self::HealingBlocked,
        Self::NodeDown,
        Self::DriveFailed,
        Self::DriveAbsent,
        Self::DriveOutdated,
        Self::DriveUnreachable,
        Self::DriveReadOnly,
        Self::DriveSlow,
        Self::DriveErrors,
        Self::DriveSmart,
        Self::DriveOut,
        Self::DriveDraining,
        Self::DriveDrained,
        Self::NodeMaintenance,
        Self::TooFewVoters,
        Self::PoolFull,
        Self::PoolNearlyFull,
        Self::PoolFullSoon,
        Self::PoolOvercommitted,
        Self::PoolGeometry,
        Self::VolumeUnverified,
        Self::ScrubOverdue,
        Self::KeyMissing,
        Self::ClusterOpen,
        Self::SecurityUnfinished,
        Self::CredentialExpiring,
        Self::AuthorityExposed,
        Self::SecretRotating,
        Self::SecretExposed,
        Self::UpgradeUnfinished,
        Self::NoServerToSpare,
        Self::NoFailover,
        Self::RebuildRoomUsed,
        Self::NoSpareDomain,
        Self::OutageCapacity,
        Self::WritesWaitForSpace,
        Self::CopyStalled,
        Self::TooManyBands,
        Self::NodeFlapping,
        Self::KeyNotStored,
        Self::BackupOverdue,
        Self::BackupsStopped,
        Self::BackupDamaged,
        Self::AdapterWithoutSecret,
        Self::HostReadmitted,
        Self::HostWithoutSecret,
        Self::DriveUnused,
        Self::SharedOvercommitted,
        Self::DedupStalled,
        Self::FilterFailed,
        Self::ProtectionGap,
        Self::AgentStarved,
        Self::ClusterShutDown,
        Self::ReplicationFailing,
        Self::ReplicationBehind,
        Self::ReplicationPointOld,
        Self::ShareNearlyFull,
        Self::AdapterDown,
        Self::ReceiverFailing,
        Self::NoTiebreaker,
    ];
}

/// Lists the first few of `names`.
pub(crate) fn list<'a>(names: impl IntoIterator<Item = &'a str>) -> String {
    let mut names = names.into_iter();
    let listed = names.by_ref().take(NAMED_MAX).collect::<Vec<_>>().join(", ");
    match names.count() {
        0 => listed,
        more => format!("{listed} and {more} more"),
    }
}

/// Formats a duration in its largest unit of which it has two.
pub(crate) fn format_seconds(seconds: u64) -> String {
    let units = [(86_400, "days"), (3600, "h"), (60, "min")];
    let (size, unit) = units
        .into_iter()
        .find(|(size, _)| seconds >= 2 * size)
        .unwrap_or((1, "s"));
    format!("{} {unit}", seconds / size)
}
