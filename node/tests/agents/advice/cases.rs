//! The advice that is followed without agents. A row has a test's name, the finding, the world, the cause and the steps.
//!
//! `weft join`, `weft drive add` and `weft upgrade finish` need agents, so `Do` has their effect on the state.

use weft_health::Code;
use weft_proto::id::{DriveId, MapVersion, NodeId, VolumeId};
use weft_proto::space::Stall;
use weft_state::admission::SpaceCommand;
use weft_state::healing::HealCommand;
use weft_state::map::DriveClass;
use weft_state::map::DriveCondition::{Slow, Unreachable};
use weft_state::map::DriveState::{Failed, Offline};
use weft_state::model::GapCommand;
use weft_state::notifications::{Channel, HealthUpdate, NotifyCommand, Severity};
use weft_state::rule::PlacementCommand;
use weft_state::secrets::{Held, Holder, Kind, Requirement, SecretStatus};
use weft_state::services::replication::Replica;
use weft_state::services::{
    BackupCommand, BackupOutcome, BackupSchedule, BackupScope, DedupCommand, Retention, ServiceCommand,
};
use weft_state::shutdown::ShutdownCommand;
use weft_state::{Command, Level};

use super::steps::Step::{self, Do, LeavesNote, Next, Run, RunWith, See, Watch};
use super::steps::follow;
use super::world::{DAY, POOL, VOLUME, World, ec};
use crate::common::HOSTNQN;

macro_rules! cases {
    ($($name:ident: $code:ident, $world:expr, $cause:expr, $steps:expr;)*) => {
        pub(super) const CODES: &[Code] = &[$(Code::$code),*];
        $(
            #[test]
            fn $name() {
                follow(Code::$code, $world, $cause, &$steps);
            }
        )*
    };
}

const JOIN: Step = Do("`weft join`", World::join);
const ADD_DRIVES: Step = Do("`weft drive add`", World::add_drives);
const REPLACE_DRIVE_3: Step = Do("`weft drive add`", |w| w.add_drive(3));
const WATCH: Step = Watch("rebuild watch");

cases! {
    // Nodes. In `six`, node 4 holds data and node 6 holds none.
    node_down_without_a_spare: NodeDown, three(), |w| w.kill(3), [JOIN, Run("node out"), Next, Run("node remove")];
    node_out_without_a_spare: NodeDown, three(), |w| { w.kill(3); w.mark_out(3) }, [JOIN, Next, Run("node remove")];
    node_down_with_a_spare: NodeDown, six(), |w| w.kill(4), [Run("node out"), Run("node remove")];
    node_out_with_a_spare: NodeDown, six(), |w| { w.kill(4); w.mark_out(4); w.pause() }, [WATCH, Run("node remove")];
    node_down_without_data: NodeDown, six(), |w| w.kill(6), [Run("node remove")];
    node_down_in_maintenance: NodeDown, six(), |w| { w.start_maintenance(4); w.kill(4) },
        [Do("start the agent on node-4", |w| w.start(4)), Run("node maintenance stop")];
    node_out_with_needed_data: NodeDown, World::new(3, 1), lose_two_nodes,
        [Run("node in"), Do("start the agent on node-3", |w| w.start(3)), Next, JOIN, Next, Run("node remove")];
    node_maintenance: NodeMaintenance, three(), |w| w.start_maintenance(3), [Run("node maintenance stop")];
    node_flapping: NodeFlapping, six(), |w| (0..3).for_each(|_| { w.kill(6); w.start(6) }),
        [See("events"), RunWith("cluster set --stall-timeout", "20s"), Run("node maintenance stop")];
    agent_starved: AgentStarved, three(), |w| w.observation = Some(|report| report.agent.stalls.count = 3),
        [RunWith("cluster set --stall-timeout", "20s"), Do("move workloads away", |w| w.observation = None)];
    cluster_shut_down: ClusterShutDown, three(), |w| w.apply(ShutdownCommand::Begin), [Run("cluster resume")];

    // Voters.
    too_few_voters_on_two_servers: TooFewVoters, two(), |_| (), [Run("cluster set --voters 1")];
    too_few_voters_on_four_servers: TooFewVoters, four(), |w| w.apply(Command::SetVoters { voters: 5 }),
        [Run("cluster set --voters 3")];
    no_tiebreaker_is_accepted: NoTiebreaker, two(), |_| (), [Run("cluster set --voters 1")];
    no_tiebreaker_gets_a_witness: NoTiebreaker, two(), |_| (),
        [Do("`weft join`", World::join_without_drives), RunWith("node witness", "node-3")];
    no_failover_without_a_witness: NoFailover, two(), World::add_drives,
        [Do("keep three voters running", World::join_without_drives), RunWith("node witness", "node-3")];
    no_failover_with_one_voter: NoFailover, three(), |w| w.apply(Command::SetVoters { voters: 1 }),
        [Run("cluster set --voters 3")];
    no_failover_with_one_drive_each: NoFailover, two(), add_witness, [Do("add drives until 2 are left", World::add_drives)];
    no_failover_with_all_parity: NoFailover, World::new(1, 2),
        |w| w.apply(PlacementCommand::SetMinParity { pool: weft_proto::id::PoolId(1), parity: 2 }),
        [Run("pool set default --min-parity")];

    // Drives.
    drive_failed_with_a_spare: DriveFailed, six(), |w| { w.set_state(4, Failed); w.pause() }, [WATCH, Run("drive remove")];
    drive_failed_without_a_spare: DriveFailed, three(), |w| w.set_state(3, Failed), [REPLACE_DRIVE_3, Next, Run("drive remove")];
    drive_failed_without_data: DriveFailed, six(), |w| w.set_state(6, Failed), [Run("drive remove")];
    drive_absent_with_a_spare: DriveAbsent, six(), |w| w.set_state(4, Offline), [Run("drive out"), Run("drive remove")];
    drive_absent_without_a_spare: DriveAbsent, three(), |w| w.set_state(3, Offline),
        [REPLACE_DRIVE_3, Run("drive out"), Next, Run("drive remove")];
    drive_unreachable: DriveUnreachable, six(), |w| w.set_condition(4, Unreachable), [Run("drive out"), Run("drive remove")];
    drive_slow_with_a_spare: DriveSlow, six(), |w| w.set_condition(4, Slow), [Run("drive drain"), Run("drive remove")];
    drive_slow_without_a_spare: DriveSlow, three(), |w| w.set_condition(3, Slow),
        [REPLACE_DRIVE_3, Run("drive drain"), Run("drive remove")];
    drive_slow_during_its_drain: DriveSlow, six(), |w| { w.set_condition(4, Slow); w.drain(4); w.pause() },
        [WATCH, Run("drive remove")];
    drive_slow_after_its_drain: DriveSlow, six(), |w| { w.set_condition(4, Slow); w.drain(4) }, [Run("drive remove")];
    drive_errors: DriveErrors, six(), |w| w.heal(HealCommand::RecordDriveErrors { drive: DriveId(4), total: 51 }),
        [Run("drive drain"), Run("drive remove")];
    drive_smart: DriveSmart, six(),
        |w| w.observation = Some(|report| report.drives.smart_warnings = [(DriveId(4), "worn out".into())].into()),
        [Run("drive drain"), Run("drive remove")];
    drive_read_only: DriveReadOnly, six(), |w| w.observation = Some(|report| report.drives.refusing = [DriveId(4)].into()),
        [Run("drive drain"), Run("drive remove")];
    drive_out_is_used_again: DriveOut, six(), |w| w.mark_out(4), [Run("drive in")];
    drive_out_is_removed: DriveOut, six(), |w| w.mark_out(4), [Run("drive remove")];
    drive_draining: DriveDraining, six(), |w| { w.drain(4); w.pause() }, [WATCH];
    drive_drained: DriveDrained, six(), |w| w.drain(4), [Run("drive remove")];
    drive_unused_gets_a_pool: DriveUnused, three(), add_hard_disk, [RunWith("pool create", "slow")];
    drive_unused_joins_a_pool: DriveUnused, three(), add_hard_disk, [RunWith("pool set", "default tlc,hdd")];
    drive_unused_gets_a_zoned_pool: DriveUnused, six(), add_zoned_drives, [RunWith("pool create", "archive default")];

    // Redundancy.
    volume_degraded_by_a_node: VolumeDegraded, six(), |w| w.kill(4), [Run("node out")];
    volume_degraded_by_a_drive: VolumeDegraded, six(), |w| w.set_state(4, Offline), [Run("drive out")];
    volume_degraded_during_the_rebuild: VolumeDegraded, six(), |w| { w.set_state(4, Failed); w.pause() }, [WATCH];
    volume_critical_with_a_spare: VolumeCritical, four(), |w| w.kill(3), [Run("node out")];
    volume_critical_without_a_spare: VolumeCritical, three(), |w| w.kill(3), [JOIN, Next, Run("node out")];
    volume_unavailable: VolumeUnavailable, three(),
        |w| w.observation = Some(|report| report.volumes.values_mut().for_each(|volume| volume.leased = false)),
        [See("volume show"), Do("bring back the nodes and drives", |w| w.observation = None)];
    volume_lost: VolumeLost, World::new(3, 1), lose_two_nodes, [Do("reconnect", |w| w.start(3)), Run("drive in")];
    healing_blocked: HealingBlocked, three(), |w| w.set_state(3, Failed), [REPLACE_DRIVE_3];
    shared_domain: SharedDomain, World::crowded(Level::MAX), |w| { w.join(); w.pause() }, [WATCH];
    no_server_to_spare: NoServerToSpare, World::crowded(Level::MAX), |_| (), [RunWith("volume set v --ec", "1+1")];
    protection_gap_was_declined: ProtectionGap, four(),
        |w| { let volume = clone_stronger(w); w.apply(ServiceCommand::CancelFlatten { volume }) }, [Run("volume flatten")];
    protection_gap_is_closing: ProtectionGap, four(), start_closing_a_gap, [Watch("volume flatten c --wait")];
    protection_gap_is_accepted: ProtectionGap, four(), start_closing_a_gap, [Run("volume flatten c --cancel"), LeavesNote];

    // Scrubs.
    scrub_overdue: ScrubOverdue, three(), |w| w.start_scrub(8 * DAY), [See("scrub status"), Run("scrub start")];
    data_damaged: DataDamaged, three(), |w| { w.damaged_shards = 1; w.start_scrub(0) },
        [Do("restore the unreadable blocks", |w| w.damaged_shards = 0), Run("scrub start")];
    volume_unverified: VolumeUnverified, three(), |w| { w.volume_mut().scrub.is_unverified = true; w.start_scrub(0); w.pause() },
        [Watch("scrub status")];

    // Capacity.
    pool_full_gets_drives: PoolFull, three(), |w| w.fill_until(Code::PoolFull), [ADD_DRIVES];
    pool_full_by_its_quota: PoolFull, three(), |w| { set_quota(w); w.fill_until(Code::PoolFull) },
        [RunWith("pool set default --quota", "1GiB")];
    pool_full_of_trash: PoolFull, three(), fill_the_trash, [Run("trash purge")];
    pool_nearly_full: PoolNearlyFull, three(), |w| { w.snapshot(0); w.fill_until(Code::PoolNearlyFull) },
        [See("snapshot list"), ADD_DRIVES];
    pool_full_soon: PoolFullSoon, three(), grow_fast, [ADD_DRIVES];
    pool_overcommitted: PoolOvercommitted, three(), |_| (), [ADD_DRIVES];
    pool_overcommitted_by_its_quota: PoolOvercommitted, three(), |w| { w.add_drives(); set_quota(w) },
        [RunWith("pool set default --quota", "8GiB")];
    pool_geometry: PoolGeometry, three(), |w| w.apply(Command::SetPoolGeometry { pool: POOL, geometry: ec(4, 2) }),
        [Run("pool set default --ec")];
    writes_wait_for_space: WritesWaitForSpace, three(),
        |w| { w.fill_until(Code::PoolNearlyFull); w.apply(SpaceCommand::SetStall { pool: POOL, stall: Stall::Waiting }) },
        [ADD_DRIVES];
    no_spare_domain: NoSpareDomain, three(), |_| (), [Run("pool set default --rebuild-room")];
    rebuild_room_used_gets_drives: RebuildRoomUsed, four(), |w| w.fill_until(Code::RebuildRoomUsed), [ADD_DRIVES];
    rebuild_room_used_is_accepted: RebuildRoomUsed, four(), |w| w.fill_until(Code::RebuildRoomUsed),
        [Run("pool set default --rebuild-room")];
    outage_capacity_gets_drives: OutageCapacity, three(), |w| w.fill_until(Code::OutageCapacity), [ADD_DRIVES];
    outage_capacity_is_accepted: OutageCapacity, three(), |w| w.fill_until(Code::OutageCapacity),
        [Run("pool set default --rebuild-room"), LeavesNote];
    too_many_bands: TooManyBands, three(), claim_too_many_bands, [See("snapshot list"), Do("trim data", World::resume)];
    copy_stalled_gets_drives: CopyStalled, three(), flatten_into_a_full_pool, [ADD_DRIVES];
    copy_stalled_is_cancelled: CopyStalled, three(), flatten_into_a_full_pool, [Run("volume flatten")];
    copy_stalled_is_deleted: CopyStalled, three(), |w| w.create_volume("image.importing"), [Run("volume delete")];

    // Notifications.
    receiver_failing: ReceiverFailing, World::at(Level::MAX, 2, 1), add_failing_receiver, [Run("notify remove")];

    // Shares.
    share_nearly_full: ShareNearlyFull, World::at(Level::MAX, 2, 1), World::create_share, [RunWith("share resize", "400MiB")];

    // De-duplication.
    shared_overcommitted: SharedOvercommitted, three(), |w| { turn_dedup_on(w); w.shared_bytes = 3 << 30 }, [ADD_DRIVES];
    dedup_stalled_without_a_store: DedupStalled, three(), |w| { turn_dedup_on(w); w.fill_until(Code::PoolFull) }, [ADD_DRIVES];
    dedup_stalled_in_a_pass: DedupStalled, three(), run_a_pass_in_a_full_pool, [ADD_DRIVES, Run("dedup start")];

    // Backups, replication and secrets.
    backup_overdue: BackupOverdue, three(), miss_a_backup,
        [See("backup schedule list"), Do("check that node-2 can write to the repository", store_a_backup)];
    volume_in_doubt: VolumeInDoubt, three(),
        |w| { w.replicate(None, false); w.volume_mut().services.labels.insert("in-doubt".into(), "salvage".into()); },
        [Run("volume set")];
    backups_stopped: BackupsStopped, three(), lose_the_schedule, [Run("backup schedule remove")];
    replication_behind_and_paused: ReplicationBehind, three(), |w| w.replicate(Some(Replica::default()), true),
        [Run("replication resume")];
    replication_behind_and_slow: ReplicationBehind, three(), |w| { w.replicate(Some(Replica::default()), false); w.pause() },
        [See("replication status"), Do("more bandwidth", World::resume)];
    replication_point_old: ReplicationPointOld, three(), |w| w.replicate(None, false), [Run("replication delete")];
    secret_lost_is_dropped: SecretLost, three(), lose_a_host_secret, [Run("host secret remove")];
}

fn two() -> World {
    World::new(1, 1)
}

fn three() -> World {
    World::new(2, 1)
}

fn four() -> World {
    three().with_spares(1)
}

fn six() -> World {
    World::new(2, 2).with_spares(2)
}

fn lose_two_nodes(world: &mut World) {
    for node in [3, 4] {
        world.kill(node);
        world.mark_out(node);
    }
}

fn add_witness(world: &mut World) {
    world.join_without_drives();
    world.apply(PlacementCommand::SetWitness {
        node: NodeId(3),
        witness: true,
    });
}

fn add_hard_disk(world: &mut World) {
    world.add_drive_of(1, DriveClass::Hdd, 1024);
}

/// Also makes the pool large enough to be the fast pool of the zoned drives.
fn add_zoned_drives(world: &mut World) {
    world.add_drives();
    (1..=6).for_each(|node| world.add_drive_of(node, DriveClass::Zoned, 100 << 10));
}

/// Creates a clone with more parity than its base, in a pool that has room for a copy.
fn clone_stronger(world: &mut World) -> VolumeId {
    world.add_drives();
    world.create_clone(ec(2, 2))
}

fn start_closing_a_gap(world: &mut World) {
    let clone = clone_stronger(world);
    world.apply(GapCommand::Flatten(clone));
    world.pause();
}

fn set_quota(world: &mut World) {
    world.apply(SpaceCommand::SetQuota {
        pool: POOL,
        bytes: 256 << 20,
    });
}

fn fill_the_trash(world: &mut World) {
    world.apply(ServiceCommand::SetTrashPeriod {
        pool: POOL,
        seconds: DAY,
    });
    world.create_volume("old");
    world.fill_until(Code::PoolFull);
    world.apply(ServiceCommand::Trash {
        volume: world.map().volume_named("old").unwrap().id,
        at: world.leader.time,
    });
}

/// Makes the volume's data need half a million bands like its one band. Granting those bands would take minutes.
fn claim_too_many_bands(world: &mut World) {
    let layout = world.leader.state.layouts.get_mut(&VOLUME).unwrap();
    layout.usage.as_mut().unwrap().published.live_bytes *= 500_000;
    world.pause();
}

fn flatten_into_a_full_pool(world: &mut World) {
    let volume = world.create_clone(ec(2, 1));
    world.fill_until(Code::PoolFull);
    world.apply(ServiceCommand::Flatten { volume });
}

fn turn_dedup_on(world: &mut World) {
    world.apply(DedupCommand::SetPool {
        pool: POOL,
        is_on: true,
    });
}

fn run_a_pass_in_a_full_pool(world: &mut World) {
    let start = |pass| DedupCommand::Start {
        pool: POOL,
        pass,
        at: 0,
    };
    turn_dedup_on(world);
    world.apply(start(1));
    world.fill_until(Code::PoolFull);
    world.apply(start(2));
}

fn miss_a_backup(world: &mut World) {
    let schedule = BackupSchedule {
        every_seconds: 3600,
        retention: Retention {
            keep: 1,
            ..Retention::default()
        },
        verify_every_seconds: 0,
        ..BackupSchedule::default()
    };
    world.apply(BackupCommand::Set {
        scope: BackupScope::Volume(VOLUME),
        repository: "nas".into(),
        schedule: Some(schedule),
    });
    world.apply(BackupCommand::Track {
        time: world.leader.time - DAY,
    });
    world.apply(BackupCommand::Assign {
        repository: "nas".into(),
        runner: Some(NodeId(2)),
    });
}

fn lose_the_schedule(world: &mut World) {
    miss_a_backup(world);
    let volume = world.leader.state.map.volumes.get_mut(&VOLUME).unwrap();
    let mut stored = serde_json::to_value(&volume.services).unwrap();
    stored["backup_schedules"] = serde_json::json!({});
    volume.services = serde_json::from_value(stored).unwrap();
    world.apply(BackupCommand::Track {
        time: world.leader.time,
    });
}

fn store_a_backup(world: &mut World) {
    world.apply(BackupCommand::Record {
        repository: "nas".into(),
        runner: NodeId(2),
        outcome: BackupOutcome::Stored(VOLUME, Ok(world.leader.time)),
    });
}

/// Leaves what a recovery leaves: the requirement of a secret, without the secret.
fn lose_a_host_secret(world: &mut World) {
    let status = SecretStatus {
        required: Requirement {
            kinds: [Kind::Host].into(),
            dh_group: 0,
        },
        lost: [Kind::Host].into(),
        rotating: Default::default(),
        version: MapVersion(1),
        withdrawn_at: None,
        exposed_at: None,
    };
    let holder = Holder::Host(HOSTNQN.parse().unwrap());
    let held = Held {
        current: Default::default(),
        previous: Default::default(),
        version: status.version,
    };
    world.leader.state.map.secrets.insert(holder.clone(), status);
    world.leader.state.secrets.insert(holder, held);
}

/// Records three days in which the pool has grown so fast that it lasts ten more.
fn grow_fast(world: &mut World) {
    world.raise_level(Level::MAX);
    let state = &world.leader.state;
    let free_bytes = state
        .pool_capacity(&state.map.pools[&POOL], &Default::default())
        .free_bytes;
    for day in 0..3 {
        let time = weft_client::unix_now() - (3 - day) * DAY;
        world.apply(NotifyCommand::Update(Box::new(HealthUpdate {
            revision: day,
            usage: Some((time, [(POOL, day * free_bytes / 10)].into())),
            ..HealthUpdate::default()
        })));
    }
}

fn add_failing_receiver(world: &mut World) {
    world.apply(NotifyCommand::Add {
        name: "chat".to_owned(),
        channel: Channel::Webhook(weft_state::secrets::Secret::new("http://127.0.0.1:1".to_owned())),
        shown: String::new(),
        min_severity: Severity::Warning,
    });
    world.apply(NotifyCommand::Failed {
        name: "chat".to_owned(),
        reason: "refused".to_owned(),
    });
}
