//! The levels up to [`Level::FLOOR`], and the migration that leaves them.
//!
//! No agent serves below the floor, but stored logs begin there, and must replay to the state that they had. So only `apply`
//! asks for an [`OldFeature`]. All other code takes these features for granted.

use crate::level::{Level, features};

impl Level {
    /// The first release, which does not know of levels.
    pub(crate) const INITIAL: Self = Self(0);
    /// Agents state their highest level, constants can be changed, and Raft's files and messages have envelope 2.
    pub(crate) const VERSIONED: Self = Self(1);
    /// The cluster heals itself: drives go out and drain, quarantine is released, volumes are scrubbed and re-encoded.
    pub(crate) const HEALING: Self = Self(2);
    /// The drives hold enough to notice outdated metadata and to recover without it. Drives move and grow, and volumes
    /// are renamed.
    pub(crate) const RECOVERY: Self = Self(3);
    /// The cluster can require certificates, and hosts can have secrets.
    pub(crate) const SECURITY: Self = Self(4);
    /// Volumes have data services: snapshots, clones, compression, encryption, limits and the trash. Their owners
    /// execute reservation commands, Compare and Write, and Copy.
    pub(crate) const SERVICES: Self = Self(5);
    /// Agents serve drives to several data threads of one peer. In large clusters they register with drives on demand, and
    /// each volume names the nodes that present it.
    pub(crate) const SCALE: Self = Self(6);
    /// Clusters of one to five servers: pools limit the shards on each server, and two servers survive the loss of either.
    pub(crate) const SMALL_CLUSTERS: Self = Self(7);

    /// Whether a cluster at this level has `feature`.
    pub(crate) fn has(self, feature: OldFeature) -> bool {
        self >= feature.level()
    }

    /// Whether Raft's files and messages have version 2 of the envelope.
    #[must_use]
    pub fn has_second_envelope(self) -> bool {
        self >= Self::VERSIONED
    }

    /// Whether every agent has recorded its incarnations in its data directory.
    #[must_use]
    pub fn has_recorded_incarnations(self) -> bool {
        self >= Self::RECOVERY
    }
}

features! {
    /// A rule of `apply` that began at or below the floor.
    pub(crate) enum OldFeature;

    VERSIONED {
        /// The constants of `apply` can be changed.
        Constants,
    }
    HEALING {
        /// Drives go out and drain, and owners rebuild their data, as the cluster's policy says.
        SelfHealing,
        /// Quarantined chunks have tickets, with which their writer releases them.
        QuarantineRelease,
        /// The state remembers aborted requests for replacement chunks.
        AbortedReplacements,
        /// A volume can have an erasure code without parity.
        NoParity,
        /// The cluster records events.
        History,
    }
    RECOVERY {
        /// Grants have serial numbers, which drives record so that outdated metadata is detected.
        GrantMarks,
        /// A node that is up cannot be claimed from another address.
        DuplicateNodeCheck,
        /// Names can have more than 64 bytes.
        LongNames,
        /// Volumes can be renamed, so a repeated creation is recognised by its UUID.
        Rename,
        /// A new volume does not get the NQN of a renamed or deleted volume.
        UniqueNqns,
        /// A host NQN with a control character or trailing white space is refused.
        HostNqnCheck,
    }
    SECURITY {
        /// The cluster has a trust list, and can require certificates.
        Certificates,
        /// Hosts and external targets can have secrets.
        HostSecrets,
    }
    SERVICES {
        /// A volume's entry in the map has the settings of its data services.
        DataServices,
    }
    SCALE {
        /// A cluster can have more nodes than there are ranges of controller IDs.
        ManyNodes,
        /// In a large cluster each volume names the nodes that present it.
        PresentingNodes,
        /// In a large cluster agents register only with the drives that they need.
        OnDemandRegistration,
    }
    SMALL_CLUSTERS {
        /// A failure domain can hold several shards, up to a limit. Pools on one or two servers get exposed bands.
        PlacementRules,
        /// A command can change only some of a volume's limits, so that concurrent changes of the other limits are kept.
        PartialQos,
        /// Roots carry their volume's usage, by which pools admit new data and collect garbage. Pools have quotas.
        SpaceAccounting,
        /// The leader commits the cluster's uptime, which also times the trash, retention and credentials.
        Uptime,
        /// Agents probe each other. Nodes that are unreachable or flap own no volumes, and the node timeout is a setting.
        Fitness,
        /// Drives have scan sets, so that a recovery reads only what no root covers.
        ScanSets,
        /// Readers and operators hold snapshots.
        Holds,
        /// The volume of an import or a restore is marked as unfinished, and records its progress.
        UnfinishedVolumes,
        /// The cluster makes backups by itself.
        BackupSchedules,
        /// The map names the cluster key that the last rotation has replaced.
        FormerClusterKey,
        /// An adapter's secrets are added and removed with its attachment, and a cluster can require secrets of all hosts.
        HostAccess,
        /// A volume operator cannot exceed the limits that an administrator has set for a volume.
        QosCeilings,
        /// An authority is dropped only after an administrator has confirmed that client programs have a newer authority.
        ProgramsAuthority,
        /// One caller at a time can reserve the stop of nodes.
        StopReservations,
        /// Volumes have labels, and schedules select by them.
        Labels,
        /// Drives have an indirection unit and the class `hdd`. Pools have fast pools, and volumes move between pools.
        Tiers,
        /// Nodes publish an address for RDMA, and external drives name their transport.
        Rdma,
        /// The volumes of a pool can share equal blocks.
        Dedup,
        /// Volumes have filters, and the map lists the filters that each node has.
        Filters,
        /// The map lists the adapters that are managed over the network.
        ManagedAdapters,
        /// A salvage marks the snapshots that may have lost blocks.
        SalvagedSnapshots,
    }
    PROTECTION {
        /// A clone that is stronger than its base is flattened, and only a store that is as strong takes a volume's blocks.
        /// A command that lowers a volume's protection or retention needs consent.
        Protection,
        /// A store records that its members have dropped shared blocks, so that a pool under pressure starts a pass.
        StoreGarbage,
        /// An owner can end an epoch without a write to a drive, and keep its incarnation.
        Surrender,
        /// The stall timeout can be set.
        StallTimeout,
        /// A volume's owner confirms that a host has lost its access, or a secret.
        Withdrawals,
        /// The whole cluster can be shut down.
        Shutdown,
        /// Deallocation also covers the space that was freed before deallocation first ran on a drive.
        DeallocationSweep,
        /// A pool reserves room for the relocations that run at once, and not for each volume.
        SharedReserve,
        /// The scan set of a small drive that is nearly full is the whole drive.
        WholeScanSets,
        /// Volumes are replicated between two clusters, and a credential can be limited to that.
        Replication,
        /// A scrub pass can end with data on missing drives unverified.
        PartialScrub,
        /// The owner of a salvaged volume names the snapshots that have lost blocks.
        DamagedSnapshots,
        /// A volume's pin, schedules and labels have authors, and administrators have a share of each limit.
        Authors,
        /// A full history drops the oldest event of the actor with the most events.
        FairHistory,
    }
}
