//! Tests of the checks, on a cluster that is built by commands and whose agents report truthfully.

mod voters;

use std::collections::BTreeSet;

use weft_message::assert_says;
use weft_proto::band::{Band, BandPurpose, ChunkSize, Geometry};
use weft_proto::id::{BandId, DriveId, Epoch, IncarnationId, NodeId, PoolId, VolumeId};
use weft_proto::units::MIB;

use super::{Checked, geometry};
use crate::capacity::PoolCapacity;
use crate::command::history::VolumeHealth;
use crate::health::voters::ENTRIES_BEHIND_MAX;
use crate::health::{
    Check, CheckGroup, ClusterHealth, Code, HealthStatus, RaftView, Severity, assess, assess_agent,
};
use crate::layout::Quarantined;
use crate::map::hosts::ManagedAdapter;
use crate::map::scrub::{ScrubPass, ScrubProgress};
use crate::map::{Drive, DriveCondition, DriveState, NodeState, Origin, Phase, Volume};
use crate::redundancy::MissingDrives;
use crate::report::links::{Link, LinkFault, Port, Symptom};
use crate::report::{
    AgentReport, AgentStatus, Blocked, IoRates, Reports, VolumeReport, collect_host_commands,
};
use crate::{Command, Level, Reply};

const NOW: u64 = 1_800_000_000;
const DAY: u64 = 86_400;
const OWNER: NodeId = NodeId(1);

/// Nodes with one drive each, and the volume `v` of 1 GiB, which node 1 serves from the first drives.
struct Cluster {
    checked: Checked,
    volume: VolumeId,
    reports: Reports,
    raft: RaftView,
}

impl Cluster {
    fn new(nodes: u32, drive_mib: u32, geometry: Geometry) -> Self {
        let mut checked = Checked::cluster(nodes, drive_mib, geometry);
        let volume = checked.volume("v");
        checked.serve(volume, OWNER.0);
        let mut cluster = Self {
            checked,
            volume,
            reports: Reports::new(),
            raft: RaftView {
                voters: (1..=nodes.min(3)).map(NodeId).collect(),
                ..RaftView::default()
            },
        };
        cluster.report();
        cluster
    }

    /// Six nodes, and 2+2 on the first four.
    fn roomy() -> Self {
        Self::new(6, 4096, geometry(2, 2))
    }

    fn bands(&self) -> Vec<&Band> {
        let records = self.checked.state.layouts[&self.volume].bands.values();
        records.map(|record| &record.band).collect()
    }

    /// Every node that is up reports what the state says now.
    fn report(&mut self) {
        let map = &self.checked.state.map;
        let missing = MissingDrives::of(map);
        let mut reports = Reports::new();
        for node in map.nodes.values().filter(|node| node.state == NodeState::Up) {
            let mut report = AgentReport::new(node.incarnation.unwrap());
            report.agent = AgentStatus {
                version: "1.0".into(),
                max_level: Level::MAX,
                data_dir_free_bytes: Some(10 << 30),
                clock: Some(NOW),
                ..AgentStatus::default()
            };
            report.missing_drives = missing.missing.clone();
            for volume in map.owned_by(report.incarnation) {
                let reported = VolumeReport {
                    epoch: Some(volume.epoch),
                    leased: true,
                    redundancy: missing.assess(volume.geometry, self.bands()),
                    ..VolumeReport::default()
                };
                report.volumes.insert(volume.id, reported);
            }
            reports.insert(node.id, report);
        }
        self.reports = reports;
    }

    fn kill(&mut self, node: u64) {
        let incarnation = IncarnationId(node);
        self.checked.accept(Command::MarkDead { incarnation });
        self.reports.remove(&NodeId(node as u32));
    }

    fn drive(&mut self, id: u32) -> &mut Drive {
        self.checked.state.map.drives.get_mut(&DriveId(id)).unwrap()
    }

    fn volume(&mut self) -> &mut Volume {
        self.checked.state.any_volume_mut(self.volume).unwrap()
    }

    fn agent(&mut self, node: u32) -> &mut AgentReport {
        self.reports.get_mut(&NodeId(node)).unwrap()
    }

    fn reported(&mut self) -> &mut VolumeReport {
        let volume = self.volume;
        self.agent(OWNER.0).volumes.get_mut(&volume).unwrap()
    }

    fn health(&self) -> ClusterHealth {
        assess(&self.checked.state, &self.reports, &self.raft, NOW)
    }

    fn redundancy(&self) -> (VolumeHealth, u8) {
        let status = self.health().volumes[&self.volume];
        (status.health, status.failures_to_spare)
    }

    fn codes(&self) -> Vec<String> {
        self.health().checks.into_iter().map(|check| check.code).collect()
    }

    #[track_caller]
    fn check(&self, code: Code) -> Check {
        let mut checks = self.health().checks.into_iter();
        let check = checks.find(|check| check.code == code.label());
        check.unwrap_or_else(|| panic!("no {code:?} in {:?}", self.codes()))
    }

    fn capacity(&self) -> PoolCapacity {
        self.health().pools[&PoolId(1)]
    }

    /// Grants bands for host writes until `percent` of the pool is used, or none is granted.
    fn fill(&mut self, percent: u8) {
        while self.capacity().used_percent < percent {
            let reply = self
                .checked
                .grant(self.volume, BandPurpose::User, ChunkSize::Mib1);
            if !matches!(reply, Reply::Bands(_)) {
                return;
            }
        }
    }
}

#[test]
fn a_fresh_cluster_is_ok_without_any_check() {
    let cluster = Cluster::roomy();
    assert_eq!(cluster.codes(), [""; 0]);
    assert_eq!(cluster.health().status, HealthStatus::Ok);
    assert_eq!(cluster.redundancy(), (VolumeHealth::Healthy, 2));
}

#[test]
fn thin_volumes_a_wide_default_and_a_small_cluster_are_only_notes() {
    let mut cluster = Cluster::new(2, 128, geometry(1, 1));
    cluster.raft.voters = BTreeSet::from([OWNER]);
    cluster.checked.accept(Command::SetVoters { voters: 1 });
    cluster
        .checked
        .state
        .map
        .pools
        .get_mut(&PoolId(1))
        .unwrap()
        .geometry = geometry(4, 2);
    assert_eq!(
        cluster.codes(),
        ["pool_overcommitted", "pool_geometry", "no_failover"]
    );
    assert_eq!(cluster.health().status, HealthStatus::Ok);
    assert_says!(
        cluster.check(Code::PoolGeometry).action,
        "`weft pool set pool --ec 1+1`"
    );
}

#[test]
fn a_node_that_is_down_earns_no_advice_of_a_narrower_code() {
    let mut cluster = Cluster::new(3, 4096, geometry(2, 1));
    cluster.kill(3);
    assert_eq!(cluster.health().status, HealthStatus::Warning);
    assert!(!format!("{:?}", cluster.health().checks).contains("--ec"));
}

#[test]
fn one_dead_server_is_one_cause_with_one_step() {
    let mut cluster = Cluster::new(3, 4096, geometry(2, 1));
    cluster.kill(3);
    cluster.report();
    let step = |cluster: &Cluster, consequences: &[&str]| {
        let checks = cluster.health().checks;
        let mut groups = CheckGroup::of(&checks);
        groups.retain(|group| group.severity() > Severity::Note);
        let codes = Vec::from_iter(groups[0].consequences.iter().map(|check| &check.code));
        assert_eq!(
            (groups.len(), &*groups[0].cause.code),
            (1, "node_down"),
            "{groups:#?}"
        );
        assert_eq!(codes, consequences);
        groups[0].cause.action.clone()
    };
    let action = step(&cluster, &["volume_critical", "voter_down", "no_voter_to_spare"]);
    assert_says!(action, "^stop no other node; start the agent on node-3");
    assert!(action.find("`weft join`").unwrap() < action.find("`weft node out node-3`").unwrap());
    assert_says!(cluster.check(Code::VolumeCritical).action, "! out ");

    cluster.drive(3).out = Some(Origin::Operator);
    cluster.reported().healing.blocked = Some(Blocked::NoSpareDomain);
    let action = step(
        &cluster,
        &[
            "volume_critical",
            "healing_blocked",
            "voter_down",
            "no_voter_to_spare",
        ],
    );
    assert_says!(action, "`weft join`", "!node out");
}

#[test]
fn a_node_whose_data_is_needed_earns_no_advice_to_give_it_up() {
    let mut cluster = Cluster::roomy();
    [6, 4, 3].into_iter().for_each(|node| cluster.kill(node));
    assert_says!(cluster.check(Code::NodeDown).action, "`weft node out node-3`");
    cluster.kill(2);
    let action = cluster.check(Code::NodeDown).action;
    assert_says!(action, "do not erase", "!`weft");
    let checks = cluster.health().checks;
    let first = CheckGroup::of(&checks).remove(0);
    assert_eq!(
        (&*first.cause.code, first.severity()),
        ("node_down", Severity::Error)
    );
}

#[test]
fn a_consequence_names_the_cause_of_its_own_drives() {
    let mut cluster = Cluster::roomy();
    cluster.kill(6);
    cluster.drive(4).state = DriveState::Failed;
    assert_eq!(cluster.check(Code::VolumeDegraded).causes, ["drive_failed"]);
    cluster.kill(3);
    assert_eq!(
        cluster.check(Code::VolumeCritical).causes,
        ["node_down", "drive_failed"]
    );
    assert!(cluster.check(Code::NodeDown).causes.is_empty());
}

#[test]
fn the_advice_for_a_link_fits_its_symptom() {
    for (symptom, advice) in [
        (
            Symptom::Refused,
            "the agent on node-3 does not listen at host:4420",
        ),
        (
            Symptom::NoConnection,
            "check the cables, the routes and the firewalls",
        ),
        (Symptom::NoReply, "the agent on node-3 hangs"),
        (Symptom::LargeFramesLost, "set one MTU"),
    ] {
        let mut cluster = Cluster::roomy();
        let fault = LinkFault {
            port: Port::Data,
            address: "host:4420".into(),
            symptom,
        };
        let link = Link {
            faults: vec![fault],
            is_down: true,
        };
        cluster.agent(2).links.insert(NodeId(3), link);
        cluster.agent(2).drives.unreachable = [DriveId(3)].into();
        assert_says!(cluster.check(Code::LinkFault).action, format!("^{advice}"));
        assert_eq!(cluster.check(Code::DrivePathDown).causes, ["link_fault"]);
        cluster.kill(3);
        assert_says!(cluster.check(Code::NodeDown).action, advice);
    }
}

#[test]
fn an_adapter_is_down_if_both_probing_nodes_say_so() {
    let mut cluster = Cluster::roomy();
    let adapter = ManagedAdapter {
        address: "compute:7430".into(),
        id: weft_proto::id::HostId([1; 16]),
        credential: None,
    };
    cluster
        .checked
        .state
        .map
        .adapters
        .insert("compute".into(), adapter);
    for (node, expected) in [(1, HealthStatus::Ok), (2, HealthStatus::Warning)] {
        cluster.agent(node).agent.silent_adapters = [("compute".into(), Symptom::Refused)].into();
        assert_eq!(cluster.health().status, expected);
    }
    assert_says!(cluster.check(Code::AdapterDown).action, "^start adapter compute");
}

#[test]
fn two_servers_without_a_witness_are_a_warning_until_the_operator_accepts_one_voter() {
    let mut cluster = Cluster::new(2, 4096, geometry(1, 1));
    cluster.raft.voters = BTreeSet::from([OWNER]);
    assert_eq!(cluster.health().status, HealthStatus::Warning);
    assert_eq!(cluster.check(Code::NoTiebreaker).subjects, ["node-1"]);
    assert_eq!(cluster.check(Code::NoFailover).causes, ["no_tiebreaker"]);
    cluster.checked.accept(Command::SetVoters { voters: 1 });
    assert_eq!(cluster.health().status, HealthStatus::Ok);
}

#[test]
fn drives_on_one_disk_and_unreserved_luns_keep_serving_with_a_finding() {
    let mut cluster = Cluster::roomy();
    let drives = &mut cluster.agent(1).drives;
    drives.on_one_disk = [(DriveId(1), DriveId(2))].into();
    drives.unreserved = [DriveId(1)].into();
    assert_eq!(cluster.codes(), ["drive_unreserved", "drive_disk_shared"]);
}

#[test]
fn a_drive_that_only_the_owner_misses_earns_no_advice_to_take_it_out() {
    let mut cluster = Cluster::new(3, 4096, geometry(2, 1));
    cluster.drive(3).condition = DriveCondition::Unreachable;
    cluster.report();
    cluster.drive(3).condition = cluster.drive(2).condition;
    let action = cluster.check(Code::VolumeCritical).action;
    assert_says!(action, "links", "! out ");
}

#[test]
fn each_loss_shows_before_the_owner_reports_it_and_afterwards() {
    let mut cluster = Cluster::roomy();
    for (node, code, expected) in [
        (4, Code::VolumeDegraded, (VolumeHealth::Degraded, 1)),
        (3, Code::VolumeCritical, (VolumeHealth::Critical, 0)),
        (2, Code::VolumeUnavailable, (VolumeHealth::Unavailable, 0)),
    ] {
        cluster.kill(node);
        assert_eq!(cluster.redundancy(), expected, "with a stale report");
        cluster.report();
        assert_eq!(cluster.redundancy(), expected);
        assert_says!(cluster.check(code).message, format!("drive-{node}"));
    }
    for drive in 2..=4 {
        cluster.drive(drive).state = DriveState::Failed;
    }
    cluster.report();
    assert_eq!(cluster.health().checks[0].code, "volume_lost");
    assert_eq!(cluster.health().status, HealthStatus::Error);
    assert_eq!(cluster.health().missing_drives, (2..=4).map(DriveId).collect());
}

#[test]
fn a_current_report_knows_better_which_bands_hold_live_data() {
    let mut cluster = Cluster::roomy();
    cluster.kill(4);
    cluster.report();
    cluster.reported().redundancy = MissingDrives::default().assess(geometry(2, 2), []);
    assert_eq!(cluster.redundancy(), (VolumeHealth::Healthy, 2));
    cluster.reported().epoch = Some(Epoch(0));
    assert_eq!(cluster.redundancy(), (VolumeHealth::Degraded, 1));
}

#[test]
fn a_leader_without_reports_is_not_ok_and_reads_the_directory() {
    let mut cluster = Cluster::roomy();
    cluster.reports.clear();
    assert_eq!(cluster.codes(), ["agent_not_reporting"]);
    assert_eq!(cluster.health().status, HealthStatus::Warning);
    let check = cluster.check(Code::AgentNotReporting);
    assert_says!(check.message, "node-5 and 1 more$");
    assert_eq!((check.count, check.subjects.len()), (6, 6));
    cluster.kill(4);
    assert_eq!(cluster.redundancy(), (VolumeHealth::Degraded, 1));
    assert_eq!(cluster.health().volumes[&cluster.volume].stored_bytes, None);
}

#[test]
fn a_volume_without_a_lease_or_an_owner_is_unavailable() {
    let mut cluster = Cluster::roomy();
    cluster.reported().leased = false;
    assert_eq!(cluster.redundancy(), (VolumeHealth::Unavailable, 0));
    cluster.kill(1);
    assert_eq!(
        cluster.redundancy().0,
        VolumeHealth::Degraded,
        "a normal failover"
    );
    let volume = cluster.volume;
    cluster.agent(2).unserved.insert(volume);
    assert_eq!(cluster.redundancy(), (VolumeHealth::Unavailable, 0));
    assert_says!(cluster.check(Code::VolumeUnavailable).message, "node-1 is down");
    cluster.volume().phase = Phase::Deleting { owner: None };
    assert!(cluster.health().volumes.is_empty());
}

#[test]
fn a_takeover_that_cannot_finish_names_its_own_cause() {
    let mut cluster = Cluster::new(4, 64, geometry(2, 1));
    let volume = cluster.volume;
    cluster.kill(1);
    let incarnation = cluster.checked.start(OWNER);
    cluster.checked.register(incarnation);
    cluster.checked.begin(volume, 2).unwrap();
    cluster.report();
    cluster.agent(2).unserved.insert(volume);
    let check = cluster.check(Code::VolumeUnavailable);
    assert_says!(check.action, "^the log of the agent on node-2");

    for drive in 1..=4 {
        let chunks = cluster.checked.state.chunks_mut(DriveId(drive)).unwrap();
        while chunks.space.allocate(ChunkSize::Mib1).is_some() {}
    }
    cluster.checked.state.update_sums();
    let check = cluster.check(Code::VolumeUnavailable);
    assert!(check.causes.is_empty(), "{check:?}");
    assert_says!(check.message, "no free band");
}

#[test]
fn a_partial_scrub_shows_its_damage_and_waits_for_the_drives() {
    let mut cluster = Cluster::roomy();
    cluster.volume().scrub.partial = pass(NOW - 8 * DAY, 2);
    assert_says!(cluster.check(Code::DataDamaged).message, "damaged shards: 2");
    assert_says!(cluster.check(Code::ScrubOverdue).action, "^bring back or rebuild");
}

#[test]
fn a_volume_without_parity_is_healthy_with_nothing_to_spare() {
    let mut cluster = Cluster::roomy();
    let geometry = Geometry::with_optional_parity(4, 0).unwrap();
    cluster.volume().geometry = geometry;
    let layout = cluster.checked.state.layouts.get_mut(&cluster.volume).unwrap();
    for record in layout.bands.values_mut() {
        record.band.geometry = geometry;
    }
    cluster.checked.state.shapes = Default::default();
    cluster.report();
    assert_eq!(cluster.redundancy(), (VolumeHealth::Healthy, 0));
    assert_eq!(cluster.health().status, HealthStatus::Ok);
    cluster.kill(4);
    assert_eq!(cluster.redundancy(), (VolumeHealth::Unavailable, 0));
}

#[test]
fn a_report_from_before_a_change_of_drives_does_not_count_as_a_plan() {
    let mut cluster = Cluster::roomy();
    let is_unplanned = |cluster: &Cluster| cluster.health().recovery.progress.is_unplanned;
    cluster.drive(6).state = DriveState::Offline;
    assert!(!is_unplanned(&cluster), "an older release reports no drives");
    cluster.reported().staying_drives = Some(cluster.checked.state.map.staying_drives_hash());
    assert!(!is_unplanned(&cluster));
    cluster.drive(6).state = DriveState::Online;
    assert!(is_unplanned(&cluster));
    cluster.reported().staying_drives = Some(cluster.checked.state.map.staying_drives_hash());
    assert!(!is_unplanned(&cluster));
    cluster.drive(6).end_mib += 1024;
    assert!(is_unplanned(&cluster));
}

#[test]
fn missing_chunks_wait_until_their_drive_is_out_and_a_blocked_rebuild_says_what_to_add() {
    let mut cluster = Cluster::new(4, 4096, geometry(2, 2));
    cluster.kill(4);
    cluster.report();
    let recovery = cluster.health().recovery;
    assert_eq!(
        (recovery.waiting_bytes, recovery.progress.rebuild_bytes),
        (MIB, 0)
    );
    cluster.drive(4).out = Some(Origin::Automatic);
    let recovery = cluster.health().recovery;
    assert_eq!(
        (recovery.waiting_bytes, recovery.progress.rebuild_bytes),
        (0, MIB)
    );
    assert_says!(cluster.check(Code::VolumeDegraded).action, "weft rebuild watch");
    cluster.reported().healing.blocked = Some(Blocked::NoSpareDomain);
    let check = cluster.check(Code::HealingBlocked);
    assert_says!(check.message, "2+2 needs 4 failure domains, and 3 are usable");
    assert_says!(check.action, "add a node with drives");
    cluster.reported().healing.blocked = Some(Blocked::NoSpace);
    assert_says!(cluster.check(Code::HealingBlocked).action, "add drives");
    cluster.reported().healing.blocked = Some(Blocked::Damaged);
    assert_eq!(cluster.check(Code::DataDamaged).severity, Severity::Error);
}

fn pass(started_at: u64, unrepaired: u64) -> Option<ScrubPass> {
    Some(ScrubPass {
        number: 1,
        started_at,
        by: Origin::Automatic,
        end: BandId(9),
        progress: ScrubProgress {
            unrepaired,
            ..ScrubProgress::default()
        },
    })
}

#[test]
fn each_fault_raises_its_check_and_no_other() {
    use Severity::{Error, Note, Warning};
    type Fault = fn(&mut Cluster);
    // Drive 6 holds no chunk.
    let faults: [(Code, Severity, &str, Fault); 23] = [
        (Code::NodeDown, Warning, "node-6", |c| c.kill(6)),
        (Code::DriveFailed, Warning, "drive-6", |c| {
            c.drive(6).state = DriveState::Failed
        }),
        (Code::DriveAbsent, Warning, "drive-6", |c| {
            c.drive(6).state = DriveState::Offline
        }),
        (Code::DriveUnreachable, Warning, "drive-6", |c| {
            c.drive(6).condition = DriveCondition::Unreachable
        }),
        (Code::DrivePathDown, Warning, "drive-6", |c| {
            c.agent(2).drives.unreachable = [DriveId(6)].into()
        }),
        (Code::DriveReadOnly, Warning, "drive-1", |c| {
            c.agent(2).drives.refusing = [DriveId(1)].into()
        }),
        (Code::DriveSlow, Warning, "drive-1", |c| {
            c.drive(1).condition = DriveCondition::Slow
        }),
        (Code::DriveErrors, Warning, "drive-1", |c| c.drive(1).errors = 51),
        (Code::DriveOut, Warning, "drive-6", |c| {
            c.drive(6).out = Some(Origin::Operator)
        }),
        (Code::DriveDraining, Note, "drive-1", |c| {
            c.drive(1).draining = Some(Origin::Operator)
        }),
        (Code::DriveDrained, Note, "drive-6", |c| {
            c.drive(6).draining = Some(Origin::Operator)
        }),
        (Code::NodeMaintenance, Warning, "node-1", |c| {
            c.checked
                .state
                .map
                .nodes
                .get_mut(&OWNER)
                .unwrap()
                .maintenance_until = Some(NOW + 600);
        }),
        (Code::RaftStopped, Warning, "node-6", |c| {
            c.agent(6).agent.raft_error = Some("no space".into())
        }),
        (Code::TooFewVoters, Warning, "1 of 3", |c| {
            c.raft.voters = [OWNER].into()
        }),
        (Code::TaskFailed, Warning, "node-2", |c| {
            c.agent(2).agent.failed_task = Some("healer: panic".into())
        }),
        (Code::DataDirFull, Error, "node-2", |c| {
            c.agent(2).agent.data_dir_free_bytes = Some(0)
        }),
        (Code::DataDirNearlyFull, Warning, "node-2", |c| {
            c.agent(2).agent.data_dir_free_bytes = Some(100 * MIB)
        }),
        (Code::QuarantineLarge, Warning, "pool", |c| {
            let chunks = c.checked.state.chunks_mut(DriveId(6)).unwrap();
            let (size, writer) = (ChunkSize::Mib64, IncarnationId(1));
            for ticket in 1..=20 {
                let offset = chunks.space.allocate(size).unwrap();
                chunks
                    .quarantine
                    .insert(offset, Quarantined { size, writer, ticket });
            }
        }),
        (Code::ScrubOverdue, Warning, "v", |c| {
            c.volume().scrub.last = pass(NOW - 8 * DAY, 0)
        }),
        (Code::VolumeUnverified, Warning, "v", |c| {
            c.volume().scrub.is_unverified = true
        }),
        (Code::DataDamaged, Error, "v", |c| {
            c.volume().scrub.running = pass(NOW, 1)
        }),
        (Code::MixedVersions, Warning, "0.9", |c| {
            c.agent(2).agent.version = "0.9".into()
        }),
        (Code::UpgradeUnfinished, Warning, "level 8", |c| {
            c.checked.state.map.level = Level::FLOOR
        }),
    ];
    for (code, severity, subject, fault) in faults {
        let mut cluster = Cluster::roomy();
        fault(&mut cluster);
        let mut expected = vec![code.label()];
        expected.extend((code == Code::TooFewVoters).then_some("no_failover"));
        assert_eq!(cluster.codes(), expected);
        let check = cluster.check(code);
        assert_eq!((check.severity, check.subjects[0].as_str()), (severity, subject));
        assert!(!check.action.is_empty(), "{check:?}");
        assert_says!(check.message, subject);
    }
}

#[test]
fn a_scrub_is_not_overdue_within_its_period_or_when_scrubs_are_off() {
    let mut cluster = Cluster::roomy();
    cluster.volume().scrub.last = pass(NOW - 7 * DAY, 0);
    assert_eq!(cluster.codes(), [""; 0]);
    cluster.volume().scrub.last = pass(NOW - 70 * DAY, 0);
    cluster.checked.state.map.policy.scrub_period_seconds = 0;
    assert_eq!(cluster.codes(), [""; 0]);
}

#[test]
fn a_voter_that_is_down_lags_or_cannot_persist_is_none_to_spare() {
    type Fault = fn(&mut Cluster);
    let faults: [(Code, Fault); 3] = [
        (Code::VoterDown, |c| c.kill(3)),
        (Code::VoterLagging, |c| {
            c.raft.entries_behind = [(NodeId(3), ENTRIES_BEHIND_MAX + 1)].into()
        }),
        (Code::RaftStopped, |c| {
            c.agent(3).agent.raft_error = Some("no space".into())
        }),
    ];
    for (code, fault) in faults {
        let mut cluster = Cluster::roomy();
        fault(&mut cluster);
        assert_eq!(cluster.check(code).subjects, ["node-3"]);
        assert_eq!(cluster.check(Code::NoVoterToSpare).subjects, ["node-1", "node-2"]);
        cluster.raft.voters.extend([NodeId(4), NodeId(5)]);
        assert!(!cluster.codes().contains(&"no_voter_to_spare".to_owned()));
    }
}

#[test]
fn a_filling_pool_is_overcommitted_then_nearly_full_then_full() {
    let mut cluster = Cluster::new(3, 128, geometry(2, 1));
    let empty = cluster.capacity();
    // 384 MiB raw, less the reserve and the open bands, a third for parity, and a tenth of the rest.
    assert_eq!(empty.total_bytes / MIB, 190);
    assert_eq!(cluster.check(Code::PoolOvercommitted).severity, Severity::Note);
    let of_fill = |cluster: &Cluster| {
        Vec::from_iter(
            cluster
                .codes()
                .into_iter()
                .filter(|code| code.starts_with("pool_")),
        )
    };
    cluster.fill(70);
    assert_eq!(of_fill(&cluster), ["pool_overcommitted"]);
    assert_eq!(cluster.health().status, HealthStatus::Warning);
    cluster.fill(85);
    assert_eq!(of_fill(&cluster), ["pool_nearly_full", "pool_overcommitted"]);
    // A little more than the stated capacity is admitted.
    cluster.fill(101);
    assert_eq!(of_fill(&cluster), ["pool_full", "pool_overcommitted"]);
    assert_eq!(cluster.capacity().free_bytes, 0);

    // The same bands, but mostly garbage.
    cluster.reported().allocated_bytes = cluster.bands().len() as u64 * 3 * MIB;
    cluster.reported().stored_bytes = 50 * MIB;
    assert_eq!(cluster.health().status, HealthStatus::Ok);
    let free = cluster.capacity().free_bytes;
    assert!(free.abs_diff(empty.total_bytes - 50 * MIB) < 2 * MIB, "{free}");

    // A report from before bands were freed.
    cluster.reported().allocated_bytes += 60 * MIB;
    assert_eq!(cluster.capacity().free_bytes, free);
}

#[test]
fn capacity_follows_the_volumes_code_and_the_narrow_bands_of_an_outage() {
    let mut cluster = Cluster::new(3, 4096, geometry(2, 1));
    let whole = cluster.capacity().free_bytes as f64;
    cluster.volume().geometry = geometry(1, 2);
    assert!((cluster.capacity().free_bytes as f64 / whole - 0.5).abs() < 0.02);
    cluster.volume().geometry = geometry(2, 1);
    cluster.kill(3);
    assert!((cluster.capacity().free_bytes as f64 / whole - 0.5).abs() < 0.02);
    cluster.kill(2);
    let capacity = cluster.capacity();
    assert_eq!((capacity.free_bytes, capacity.full), (0, false));
    cluster.reported().stored_bytes = MIB;
    assert!(!cluster.codes().iter().any(|code| code.starts_with("pool_")));
}

#[test]
fn an_agent_alone_knows_its_own_volumes() {
    let mut cluster = Cluster::roomy();
    cluster.kill(4);
    cluster.report();
    let alone = |node| assess_agent(&cluster.checked.state.map, node, &cluster.reports[&node], NOW);
    let codes = |node| {
        alone(node)
            .checks
            .into_iter()
            .map(|check| check.code)
            .collect::<Vec<_>>()
    };
    assert_eq!(codes(OWNER), ["volume_degraded", "node_down"]);
    assert_eq!(codes(NodeId(2)), ["node_down"]);
    assert!(alone(NodeId(2)).volumes.is_empty());
}

#[test]
fn latencies_are_weighted_by_commands() {
    let reads = |reads_per_second, read_latency_micros| IoRates {
        reads_per_second,
        read_latency_micros,
        ..IoRates::default()
    };
    assert_eq!(IoRates::total([reads(90, 100), reads(10, 1100)]), reads(100, 200));
}

#[test]
fn host_commands_of_the_present_epoch_are_collected_by_node() {
    let mut cluster = Cluster::roomy();
    let (volume, epoch) = (cluster.volume, cluster.volume().epoch);
    cluster.agent(2).host_commands.insert(volume, (epoch, 7));
    cluster.agent(3).host_commands.insert(volume, (Epoch(0), 9));
    collect_host_commands(&mut cluster.reports);
    assert_eq!(cluster.reported().commands_by_node, [(NodeId(2), 7)].into());
}

#[test]
fn a_volume_operator_learns_the_health_of_its_own_volumes() {
    let mut cluster = Cluster::roomy();
    (2..=4).for_each(|node| cluster.kill(node));
    cluster.report();
    let seen_from = |pool| {
        let mut health = cluster.health();
        health.restrict_to(&cluster.checked.state.map, &[PoolId(pool)].into());
        let codes = Vec::from_iter(health.checks.into_iter().map(|check| check.code));
        (health.status, codes.join(" "))
    };
    assert_eq!(
        seen_from(1),
        (HealthStatus::Error, "volume_unavailable".to_owned())
    );
    assert_eq!(seen_from(2), (HealthStatus::Ok, String::new()));
}
