//! Tests of the planner and the rebalancer. The simulator runs them with engines and faults.

mod separation;

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::time::Duration;

use weft_proto::band::{Band, ChunkAddress, ChunkSize, Geometry};
use weft_proto::id::{
    BandId, ClusterId, DriveId, DriveUuid, Epoch, HostId, IncarnationId, LayerId, NodeId, PoolId, VolumeId,
};
use weft_state::command::{NewDrive, NewNode, NewPool, NewVolume};
use weft_state::healing::{DriveFill, Fills, emptiest_target};
use weft_state::map::{Cluster, DomainLevel, DriveClass, DriveHome, DriveState, Origin, Presentation};
use weft_state::redundancy::{Domains, MissingDrives};
use weft_state::report::Blocked;
use weft_state::{ClusterMap, ClusterState, Command, Level};
use weft_volume::seams::Timestamp;
use weft_volume::testing::rng::Rng;
use weft_volume::usage::BandUsage;

use super::plan::{Action, Plan, PoolViews, Reason, Situation, plan};
use super::rebalance::{Balance, Trigger};

const OWNER: IncarnationId = IncarnationId(1);
const MIB: u64 = 1 << 20;

/// A map with one drive on each node, and a volume of 2+2.
pub(crate) fn map(nodes: u32) -> ClusterMap {
    let mut state = ClusterState::default();
    let mut apply = |command| drop(state.apply(command).accepted().unwrap());
    apply(Command::Init(Cluster {
        id: ClusterId([1; 16]),
        name: "test".into(),
        authentication_key: [2; 32],
        fencing_host_id: HostId([3; 16]),
        fencing_key: 4,
        absences: Vec::new(),
        generation: 0,
        settings: Default::default(),
    }));
    apply(Command::RaiseLevel {
        level: Level::MAX,
        supported_by: BTreeSet::new(),
    });
    for node in (1..=nodes).map(NodeId) {
        let (name, address, max_level) = (node.to_string(), format!("127.0.0.1:{}", node.0), Level::MAX);
        apply(Command::AddNode(NewNode {
            name: name.clone(),
            rack: None,
            control_address: address.clone(),
            nvme_address: address,
            data_dir: 0,
            max_level,
        }));
        apply(Command::StartIncarnation {
            node,
            host_id: HostId([node.0 as u8; 16]),
            key: node.0.into(),
            max_level,
        });
        apply(Command::AddDrive(NewDrive {
            uuid: DriveUuid([node.0 as u8; 16]),
            name,
            home: DriveHome::Node(node),
            class: DriveClass::Tlc,
            start_mib: 1,
            end_mib: 4097,
            registrants_max: 16,
            indirection_unit: Default::default(),
            zones: None,
        }));
        apply(Command::RecordRegistrations {
            incarnation: OWNER,
            drives: [DriveId(node.0)].into(),
        });
    }
    apply(Command::CreatePool(NewPool {
        name: "pool".into(),
        geometry: Geometry { k: 2, m: 2 },
        domain: DomainLevel::Node,
        classes: [DriveClass::Tlc].into(),
    }));
    apply(Command::CreateVolume(NewVolume {
        name: "v".into(),
        pool: PoolId(1),
        size_bytes: 1 << 30,
        block_bytes: 4096,
        geometry: None,
        uuid: [1; 16],
        subnqn: "nqn.2026-01.example:v".parse().unwrap(),
        allowed_hosts: BTreeSet::new(),
        presentation: Presentation::All,
        preferred: None,
        compression: Default::default(),
        labels: Default::default(),
        filters: Default::default(),
        extra: Default::default(),
    }));
    state.map
}

/// A full, sealed band with two parity columns.
fn band(id: u64, drives: &[u32]) -> BandUsage {
    let chunk = |drive: &u32| ChunkAddress {
        drive: DriveId(*drive),
        offset_mib: id as u32,
    };
    let k = drives.len() as u8 - 2;
    let band = Band {
        id: BandId(id),
        volume: VolumeId(1),
        layer: LayerId(1),
        epoch: Epoch(1),
        geometry: Geometry { k, m: 2 },
        chunk_size: ChunkSize::Mib1,
        window_rows: 256,
        version: 0,
        columns: drives.iter().map(chunk).collect(),
    };
    BandUsage {
        band: Rc::new(band),
        sealed: true,
        holds_data: true,
        holds_map: false,
        live_blocks: 240 * u64::from(k),
    }
}

fn set_state(map: &mut ClusterMap, drive: u32, state: DriveState) {
    map.drives.get_mut(&DriveId(drive)).unwrap().state = state;
}

fn planned(map: &ClusterMap, bands: &[BandUsage], widens: bool) -> Plan {
    let missing = &MissingDrives::of(map);
    let mut pools = PoolViews::new(map, missing);
    let situation = Situation {
        view: pools.of(&map.pools[&PoolId(1)]),
        now: Timestamp(0),
        map,
        pool: &map.pools[&PoolId(1)],
        volume: &map.volumes[&VolumeId(1)],
        geometry: map.volumes[&VolumeId(1)].geometry,
        displaced: &Default::default(),
        missing,
        history: &BTreeMap::new(),
        widens,
    };
    plan(&situation, bands)
}

fn tasks(plan: &Plan) -> Vec<(u64, Reason, Action)> {
    plan.tasks
        .iter()
        .map(|task| (task.band.0, task.reason, task.action))
        .collect()
}

#[test]
fn the_most_exposed_band_comes_first_and_an_absent_drive_causes_no_copy() {
    let mut map = map(8);
    set_state(&mut map, 2, DriveState::Offline);
    let bands = [
        band(1, &[3, 5, 6, 7]),
        band(2, &[4, 5, 1, 6]),
        band(3, &[2, 4, 5, 6]),
        band(4, &[2, 1, 5, 6]),
    ];
    assert_eq!(planned(&map, &bands, false).progress.remaining_bytes(), 0);
    set_state(&mut map, 1, DriveState::Failed);
    map.drives.get_mut(&DriveId(3)).unwrap().draining = Some(Origin::Operator);
    let plan = planned(&map, &bands, false);
    let expected = [
        (4, Reason::Rebuild, Action::Replace(1)),
        (2, Reason::Rebuild, Action::Replace(2)),
        (1, Reason::Drain, Action::Replace(0)),
    ];
    assert_eq!(tasks(&plan), expected);
    assert_eq!(
        (plan.progress.rebuild_bytes, plan.progress.drain_bytes),
        (2 * MIB, MIB)
    );
}

#[test]
fn a_column_that_shares_its_failure_domain_lowers_the_redundancy_and_is_moved() {
    let bands = [band(1, &[1, 2, 3, 4]), band(2, &[1, 2, 4])];
    for nodes in [4, 5] {
        let mut map = map(nodes);
        map.drives.get_mut(&DriveId(3)).unwrap().home = DriveHome::Node(NodeId(1));
        let (missing, layout) = (MissingDrives::of(&map), bands.iter().map(|usage| &*usage.band));
        let mut redundancy = missing.assess(Geometry { k: 2, m: 2 }, layout.clone());
        Domains::of(&map, &map.pools[&PoolId(1)], &missing).assess(&missing, layout, &mut redundancy);
        assert_eq!(redundancy.failures_to_spare, 1);
        assert_eq!(redundancy.shared_drives, [DriveId(1), DriveId(3)].into());

        let plan = planned(&map, &bands, false);
        assert_eq!(plan.progress.rebalance_bytes, MIB);
        match nodes {
            // Three servers have drives, so only a narrower band keeps the limit.
            4 => assert_eq!(tasks(&plan), [(1, Reason::Separate, Action::Relocate)]),
            _ => assert_eq!(tasks(&plan), [(1, Reason::Separate, Action::Replace(2))]),
        }
    }
}

#[test]
fn a_drive_that_may_return_is_not_rebuilt_from_outdated_ones() {
    let (mut map, bands) = (map(5), [band(1, &[1, 2, 3, 4])]);
    set_state(&mut map, 1, DriveState::Offline);
    for drive in [2, 3] {
        map.drives.get_mut(&DriveId(drive)).unwrap().unverified_volumes = [VolumeId(1)].into();
    }
    for (level, by, count) in [
        (Level::FLOOR, Origin::Automatic, 0),
        (Level::FLOOR, Origin::Operator, 1),
        (Level::MAX, Origin::Operator, 0),
    ] {
        map.level = level;
        map.drives.get_mut(&DriveId(1)).unwrap().out = Some(by);
        assert_eq!(planned(&map, &bands, false).tasks.len(), count);
    }
}

#[test]
fn without_a_spare_domain_full_bands_wait_and_the_others_still_leave() {
    let mut map = map(4);
    set_state(&mut map, 1, DriveState::Failed);
    let on_all = |id| band(id, &[1, 2, 3, 4]);
    let bands = [
        on_all(1),
        BandUsage {
            live_blocks: 100,
            ..on_all(2)
        },
        BandUsage {
            sealed: false,
            ..on_all(3)
        },
        BandUsage {
            holds_data: false,
            live_blocks: 0,
            ..on_all(4)
        },
    ];
    let plan = planned(&map, &bands, false);
    assert_eq!(tasks(&plan), [(2, Reason::Rebuild, Action::Relocate)]);
    assert_eq!(
        (plan.to_seal, plan.to_free),
        ([BandId(3)].into(), vec![BandId(4)])
    );
    assert_eq!(plan.progress.blocked, Some(Blocked::NoSpareDomain));
}

#[test]
fn a_band_beyond_repair_does_not_hold_up_the_others() {
    let mut map = map(8);
    for drive in 1..=3 {
        set_state(&mut map, drive, DriveState::Failed);
    }
    let plan = planned(&map, &[band(1, &[1, 2, 3, 4]), band(2, &[4, 5, 6, 1])], false);
    assert_eq!(tasks(&plan), [(2, Reason::Rebuild, Action::Replace(3))]);
    assert_eq!(plan.progress.blocked, Some(Blocked::TooManyMissing));
}

#[test]
fn bands_of_a_former_geometry_are_re_encoded_at_once_and_narrow_ones_later() {
    let mut map = map(4);
    let narrow = [band(1, &[1, 2, 3])];
    let reencode = [(1, Reason::Reencode, Action::Relocate)];
    assert_eq!(tasks(&planned(&map, &narrow, false)), []);
    assert_eq!(tasks(&planned(&map, &narrow, true)), reencode);
    map.volumes.get_mut(&VolumeId(1)).unwrap().geometry_since = Some(Epoch(2));
    assert_eq!(tasks(&planned(&map, &narrow, false)), reencode);
    set_state(&mut map, 4, DriveState::Offline);
    assert_eq!(
        planned(&map, &narrow, false).progress.blocked,
        Some(Blocked::NoSpareDomain)
    );
}

fn fills(map: &ClusterMap, bands: &[BandUsage]) -> Fills {
    let columns = || bands.iter().flat_map(|usage| &usage.band.columns);
    let fill = |drive: &weft_state::map::Drive| DriveFill {
        capacity_mib: drive.capacity_mib(),
        allocated_mib: columns().filter(|chunk| chunk.drive == drive.id).count() as u64,
    };
    map.drives.values().map(|drive| (drive.id, fill(drive))).collect()
}

#[test]
fn new_drives_get_their_share_with_hardly_more_moves_than_needed() {
    for (seed, old, new) in [(1, 4, 1), (2, 5, 1), (3, 6, 3), (4, 9, 2)] {
        let (mut rng, map) = (Rng::new(seed), map(old + new));
        let pool = &map.pools[&PoolId(1)];
        let mut drives: Vec<u32> = (1..=old).collect();
        let random_band = |id| {
            rng.shuffle(&mut drives);
            band(id, &drives[..4])
        };
        let mut bands: Vec<BandUsage> = (1..=400).map(random_band).collect();
        let mean = 1600.0 / f64::from(old + new);
        let least: f64 = fills(&map, &bands)
            .values()
            .map(|fill| (mean - fill.allocated_mib as f64).max(0.0))
            .sum();
        let mut moved = 0;
        loop {
            let mut balance = Balance::of(&map, pool, &fills(&map, &bands)).unwrap();
            let batch = balance.batch(1, 1);
            let moves = bands
                .iter()
                .filter_map(|usage| balance.plan_move(&map, pool, OWNER, usage));
            let moves: Vec<_> = moves.take(batch).collect();
            if moves.is_empty() {
                break;
            }
            for task in moves {
                let (index, Action::Replace(column)) = (task.band.0 as usize - 1, task.action) else {
                    panic!("{task:?}");
                };
                let target = emptiest_target(
                    &map,
                    &fills(&map, &bands),
                    pool,
                    &bands[index].band,
                    column,
                    OWNER,
                );
                Rc::make_mut(&mut bands[index].band).columns[usize::from(column)].drive = target.unwrap();
                moved += 1;
            }
        }
        let fills = fills(&map, &bands);
        assert!(
            fills
                .values()
                .all(|fill| (fill.allocated_mib as f64 / mean - 1.0).abs() <= 0.05),
            "seed {seed}: {fills:?}"
        );
        assert!(
            f64::from(moved) <= 1.1 * least,
            "seed {seed}: {moved} moves for {least}"
        );
    }
}

#[test]
fn rebalancing_starts_at_once_for_a_new_drive_and_otherwise_when_a_difference_lasts() {
    let mut map = map(4);
    let balance = |map: &ClusterMap, last| {
        let fill = |allocated_mib| DriveFill {
            capacity_mib: 4096,
            allocated_mib,
        };
        let fills = (1..).map(DriveId).zip([100, 100, 100, last].map(fill)).collect();
        Balance::of(map, &map.pools[&PoolId(1)], &fills)
    };
    let starts = |last, seconds| {
        let (mut trigger, balance) = (Trigger::default(), balance(&map, last).unwrap());
        trigger.update(Timestamp(0), &balance, false);
        trigger.update(Timestamp(0).after(Duration::from_secs(seconds)), &balance, false)
    };
    assert_eq!(
        [starts(0, 0), starts(90, 59), starts(90, 60), starts(96, 3600)],
        [true, false, true, false]
    );
    let starts_after_change =
        |last| Trigger::default().update(Timestamp(0), &balance(&map, last).unwrap(), true);
    assert_eq!([90, 96].map(starts_after_change), [true, false]);
    set_state(&mut map, 1, DriveState::Offline);
    let mut trigger = Trigger::default();
    let paused = balance(&map, 0).unwrap();
    assert!(paused.is_uneven());
    for seconds in [0, 3600] {
        assert!(!trigger.update(Timestamp(0).after(Duration::from_secs(seconds)), &paused, true));
    }
}

#[test]
fn a_restart_is_no_lasting_change_of_the_drives() {
    let (mut map, changes) = (map(5), super::rebalance::DriveChanges::default());
    let mut after = |state| {
        set_state(&mut map, 1, state);
        changes.follow(&map);
        changes.was_last_lasting()
    };
    let [online, offline, failed] = [DriveState::Online, DriveState::Offline, DriveState::Failed];
    assert_eq!(
        [online, offline, online, failed, failed].map(&mut after),
        [false, false, false, true, true]
    );
}
