//! Pools that fill up, with owners that publish their usage.

use weft_placement::{DomainLevel, DriveClass};
use weft_proto::band::{BandPurpose, ChunkSize};
use weft_proto::id::{DriveId, DriveUuid, IncarnationId, NodeId, PoolId, VolumeId};
use weft_proto::space::{Admission, SpaceUsage};
use weft_proto::units::MIB;

use crate::capacity::{Forecast, PoolCapacity};
use crate::command::BandRequest;
use crate::command::pools::{SpaceCommand, TierCommand};
use crate::command::services::{NewSnapshot, ServiceCommand};
use crate::command::{NewDrive, NewPool, NewVolume};
use crate::leader::propose::propose_bands;
use crate::leader::propose::takeover_lacks_space;
use crate::map::options::StoredOptions;
use crate::map::pool::FastPool;
use crate::map::{DriveHome, DriveState};
use crate::model::purpose::Purpose;
use crate::report::Reports;
use crate::tests::{Checked, geometry, new_volume};
use crate::{Command, Level, Refusal, Reply};

const POOL: PoolId = PoolId(1);

/// Volumes of 2+1 on three servers.
struct Pool(Checked);

impl Pool {
    fn new(volumes: u8, drive_mib: u32) -> Self {
        Self::with_volumes_of(new_volume("v").size_bytes, volumes, drive_mib)
    }

    fn with_volumes_of(size_bytes: u64, volumes: u8, drive_mib: u32) -> Self {
        let mut pool = Self(Checked::cluster(3, drive_mib, geometry(2, 1)));
        for number in 1..=volumes {
            pool.0.accept(Command::CreateVolume(NewVolume {
                uuid: [number; 16],
                size_bytes,
                ..new_volume(&format!("v{number}"))
            }));
            pool.0.serve(VolumeId(number.into()), 1);
            pool.publish(VolumeId(number.into()), 0);
        }
        pool
    }

    fn volumes(&self) -> Vec<VolumeId> {
        self.0.state.map.volumes.keys().copied().collect()
    }

    fn admission(&self) -> Admission {
        self.0.state.map.pools[&POOL].pressure.admission
    }

    fn capacity(&self) -> PoolCapacity {
        self.0
            .state
            .pool_capacity(&self.0.state.map.pools[&POOL], &Reports::new())
    }

    fn grant(&mut self, volume: VolumeId, purpose: BandPurpose) -> bool {
        self.grant_of(ChunkSize::Mib1, volume, purpose).is_some()
    }

    /// Asks for a band of `chunk_size`, and returns the chunk size that was granted.
    fn grant_of(
        &mut self,
        chunk_size: ChunkSize,
        volume: VolumeId,
        purpose: BandPurpose,
    ) -> Option<ChunkSize> {
        let state = &mut self.0.state;
        let (epoch, request) = (state.map.volumes[&volume].epoch, (1 << 32) + state.next.band);
        let request = BandRequest {
            volume,
            epoch,
            request,
            purpose,
            chunk_size,
            count: 1,
            patient: false,
            tier: Default::default(),
        };
        let command = propose_bands(state, &request).ok()?;
        match state.apply(command) {
            Reply::Bands(bands) => Some(bands[0].chunk_size),
            _ => None,
        }
    }

    /// Publishes a root, by which `percent` of the volume's bands besides that of the root are live.
    fn publish(&mut self, volume: VolumeId, percent: u64) {
        let layout = &self.0.state.layouts[&volume];
        let live_bytes = (layout.held_mib() - 3) * MIB * percent / 100;
        let mut update = self.0.root(volume, layout.root.unwrap().band, &[]);
        let stored_bytes = geometry(2, 1).data_bytes(live_bytes);
        update.usage = Some(SpaceUsage {
            stored_bytes,
            live_bytes,
            open_bytes: 0,
            is_final: self.admission().is_closed(),
            shared_bytes: 0,
        });
        self.0
            .state
            .apply(Command::PublishRoot { update })
            .accepted()
            .unwrap();
    }

    /// Adds data to the volumes in turn, until the pool refuses it.
    fn fill(&mut self) {
        for volume in self.volumes().into_iter().cycle() {
            match self.admission() {
                Admission::Full => return,
                Admission::Counting => {}
                _ => assert!(self.grant(volume, BandPurpose::User), "{:?}", self.capacity()),
            }
            self.publish(volume, 100);
        }
    }
}

#[test]
fn the_stated_capacity_can_be_written_and_a_full_pool_has_room_for_overwrites_and_takeovers() {
    for volumes in [2, 200] {
        let mut pool = Pool::new(volumes, 2048);
        let stated = pool.capacity().free_bytes;
        pool.fill();
        let full = pool.capacity();
        assert!(
            full.full && (stated..stated / 10 * 11).contains(&full.stored_bytes),
            "{stated}, {full:?}"
        );
        let refusal = pool.0.refuse(Command::CreateVolume(NewVolume {
            uuid: [0; 16],
            ..new_volume("more")
        }));
        weft_message::assert_says!(refusal, "is full");
        let overwrites = std::iter::repeat_with(|| pool.grant(VolumeId(1), BandPurpose::Overdue))
            .take_while(|granted| *granted);
        assert!(overwrites.count() > 100);
        for volume in pool.volumes() {
            assert!(pool.grant(volume, BandPurpose::Internal));
        }
    }
}

#[test]
fn the_reserve_is_for_running_relocations_and_not_for_each_volume() {
    let reserve_mib = |volumes, level| {
        // Volumes of 1 GiB have bands of 24 MiB.
        let mut state = Pool::with_volumes_of(1 << 30, volumes, 100 << 10).0.state;
        state.map.level = level;
        state.ledger(&state.map.pools[&POOL]).reserve.internal_mib
    };
    let maps_mib = 1920;
    assert_eq!(reserve_mib(200, Level::SMALL_CLUSTERS), maps_mib + 200 * 4 * 24);
    assert_eq!(reserve_mib(200, Level::MAX), maps_mib + 201 * 3 + 3072);
    assert_eq!(reserve_mib(2, Level::MAX), maps_mib + 2 * 4 * 24);
}

#[test]
fn roots_of_all_volumes_at_once_leave_room_for_a_relocation_of_the_largest_band() {
    let mut pool = Pool::with_volumes_of(1 << 30, 20, 8 << 10);
    for size in [ChunkSize::Mib8, ChunkSize::Mib1] {
        while pool.grant_of(size, VolumeId(1), BandPurpose::Overdue).is_some() {}
    }
    for volume in pool.volumes() {
        let granted = pool.grant_of(ChunkSize::Mib8, volume, BandPurpose::Internal);
        assert_eq!(granted, Some(ChunkSize::Mib1));
    }
    for _ in 0..2 {
        let granted = pool.grant_of(ChunkSize::Mib8, VolumeId(1), BandPurpose::Relocation);
        assert_eq!(granted, Some(ChunkSize::Mib8));
    }
}

#[test]
fn a_pool_whose_bands_are_mostly_garbage_asks_all_volumes_to_collect() {
    let mut pool = Pool::new(2, 512);
    while pool.grant(VolumeId(1), BandPurpose::User) {
        pool.publish(VolumeId(1), 40);
    }
    let pressure = pool.0.state.map.pools[&POOL].pressure;
    assert!(
        pressure.is_short && (40..=50).contains(&pressure.collect_percent),
        "{pressure:?}"
    );
    assert_eq!(pressure.admission, Admission::Open);
    assert!(pool.capacity().free_bytes > pool.capacity().total_bytes / 2);
}

impl Pool {
    fn add_drive(&mut self, node: u32, mib: u32) -> DriveId {
        self.add_drive_of(DriveClass::Tlc, node, mib)
    }

    fn add_drive_of(&mut self, class: DriveClass, node: u32, mib: u32) -> DriveId {
        let id = self.0.state.next.drive;
        self.0.accept(Command::AddDrive(NewDrive {
            uuid: DriveUuid([id as u8; 16]),
            name: format!("drive-{id}"),
            home: DriveHome::Node(NodeId(node)),
            class,
            indirection_unit: Default::default(),
            start_mib: 1,
            end_mib: 1 + mib,
            registrants_max: 16,
            zones: None,
        }));
        self.0.register(IncarnationId(1));
        DriveId(id)
    }
}

#[test]
fn the_worst_outage_may_be_that_of_a_small_drive_in_the_smallest_server() {
    let mut pool = Pool::new(1, 400);
    for (node, mib) in [(1, 4000), (1, 4000), (1, 4000), (2, 4000), (2, 4000), (2, 4000)] {
        pool.add_drive(node, mib);
    }
    let small = pool.add_drive(3, 2000);
    let state = &pool.0.state;
    let forecast = Forecast::new(&state.map, &state.map.pools[&POOL], |_| 0);
    let without_small = forecast.without(&[small].into());
    assert!(without_small < Some(pool.capacity().total_bytes));
    assert!(pool.capacity().worst_outage_bytes <= without_small);
}

#[test]
fn a_move_that_frees_only_unreachable_space_leaves_the_reserve() {
    let mut pool = Pool::new(1, 400);
    let roomy = pool.add_drive(1, 4000);
    let volume = VolumeId(1);
    while pool.grant(volume, BandPurpose::Overdue) {}
    let state = &pool.0.state;
    let check =
        |source, target| state.check_room_for_chunk(&state.map.pools[&POOL], source, target, ChunkSize::Mib8);
    let emptiest = [DriveId(2), DriveId(3)]
        .into_iter()
        .max_by_key(|drive| state.chunks[drive].space.free_mib())
        .unwrap();
    assert!(check(roomy, emptiest).is_err());
    assert_eq!(check(emptiest, roomy), Ok(()));
}

#[test]
fn the_volumes_of_a_fast_pool_leave_room_for_the_pools_behind_it() {
    let mut pool = Pool::new(1, 400);
    let alone_bytes = pool.capacity().total_bytes;
    for node in 1..=3 {
        pool.add_drive_of(DriveClass::Qlc, node, 2000);
    }
    let new = NewPool {
        name: "bulk".into(),
        geometry: geometry(2, 1),
        domain: DomainLevel::Node,
        classes: [DriveClass::Qlc].into(),
    };
    let fast_pool = Some(FastPool {
        pool: POOL,
        may_be_weaker: false,
    });
    pool.0.accept(
        TierCommand::CreatePool {
            new,
            shards_per_domain: 1,
            fast_pool,
        }
        .into(),
    );
    let stated = pool.capacity().total_bytes;
    assert!(stated < alone_bytes * 9 / 10);
    pool.fill();
    assert!(pool.capacity().stored_bytes >= stated);
    pool.0.accept(Command::CreateVolume(NewVolume {
        pool: PoolId(2),
        uuid: [9; 16],
        ..new_volume("behind")
    }));
}

#[test]
fn a_quota_closes_a_pool_until_it_is_raised() {
    let mut pool = Pool::new(2, 2048);
    pool.0.accept(
        SpaceCommand::SetQuota {
            pool: POOL,
            bytes: 100 * MIB,
        }
        .into(),
    );
    assert_eq!(pool.capacity().free_bytes, 100 * MIB);
    assert_eq!(pool.capacity().free_for_copies_bytes, Some(95 * MIB));
    while !pool.admission().refuses_copies() {
        assert!(pool.grant(VolumeId(1), BandPurpose::User));
        pool.publish(VolumeId(1), 100);
    }
    assert_eq!(pool.admission(), Admission::HostsOnly);
    assert_eq!(pool.capacity().stored_bytes / MIB, 96);
    pool.fill();
    assert!((100 * MIB..104 * MIB).contains(&pool.capacity().stored_bytes));
    pool.0
        .accept(SpaceCommand::SetQuota { pool: POOL, bytes: 0 }.into());
    assert_eq!(pool.admission(), Admission::Open);
}

#[test]
fn a_takeover_lacks_space_while_the_pool_has_no_band() {
    let mut pool = Pool::new(2, 64);
    let [waiting, other] = [1, 2].map(VolumeId);
    while pool.grant(other, BandPurpose::Internal) {}
    let lacks_space = |pool: &Pool| {
        let state = &pool.0.state;
        takeover_lacks_space(state, &state.map.volumes[&waiting])
    };
    assert!(!lacks_space(&pool), "the volume is served");
    pool.0.start(NodeId(1));
    pool.0.begin(waiting, 2).unwrap();
    assert!(lacks_space(&pool));
    let band = *pool.0.state.layouts[&other].bands.keys().last().unwrap();
    let record = pool.0.state.layout_mut(other).bands.get_mut(&band).unwrap();
    record.drained = true;
    pool.0.state.free_band(other, band, &[]);
    pool.0.state.update_sums();
    assert!(!lacks_space(&pool));
}

impl Pool {
    fn guarantee(&mut self, volume: VolumeId, is_guaranteed: bool) -> Reply {
        let chosen = StoredOptions {
            guarantee: Some(is_guaranteed),
            ..StoredOptions::default()
        };
        self.0
            .state
            .apply(ServiceCommand::SetExtraOptions { volume, chosen }.into())
    }

    fn admission_of(&self, volume: VolumeId) -> Admission {
        let map = &self.0.state.map;
        map.pressure_on(&map.volumes[&volume], &map.pools[&POOL])
            .unwrap()
            .admission
    }

    /// Adds data to a volume until it has `bytes`, or is refused. Returns what it has.
    fn fill_one(&mut self, volume: VolumeId, bytes: u64) -> u64 {
        loop {
            let stored_bytes = self.0.state.layouts[&volume]
                .usage
                .unwrap()
                .published
                .stored_bytes;
            match self.admission_of(volume) {
                _ if stored_bytes >= bytes => return stored_bytes,
                Admission::Full => return stored_bytes,
                Admission::Counting => self
                    .volumes()
                    .into_iter()
                    .for_each(|each| self.publish(each, 100)),
                _ => assert!(self.grant(volume, BandPurpose::User), "{:?}", self.capacity()),
            }
            self.publish(volume, 100);
        }
    }

    fn snapshot(&mut self, volume: VolumeId, number: u8) -> Reply {
        let new = NewSnapshot {
            name: format!("s{number}"),
            volumes: [(volume, [100 + number; 16])].into(),
            at: 1,
            schedule: None,
        };
        self.0.state.apply(ServiceCommand::CreateSnapshot(new).into())
    }
}

#[track_caller]
fn expect_no_room(reply: &Reply, words: &str) {
    let Reply::Refused(Refusal::Conflict(message)) = reply else {
        panic!("{reply:?}")
    };
    assert!(matches!(
        message.reason(),
        Some(weft_message::Reason::NoRoom { .. })
    ));
    weft_message::assert_says!(message, words);
}

#[test]
fn a_guaranteed_volume_is_written_whole_in_a_pool_that_others_have_filled() {
    const SIZE: u64 = 1024 * MIB;
    let mut pool = Pool::with_volumes_of(SIZE, 2, 1024);
    let [kept, thin] = [1, 2].map(VolumeId);
    let before = pool.capacity();
    assert_eq!(pool.guarantee(kept, true), Reply::Applied);
    let after = pool.capacity();
    assert_eq!(after.guaranteed_bytes, SIZE);
    assert!(
        after.total_bytes.abs_diff(before.total_bytes) < SIZE / 100,
        "{after:?}"
    );
    expect_no_room(&pool.guarantee(thin, true), "no room to guarantee 1 GiB");
    let grow = Command::ResizeVolume {
        volume: kept,
        size_bytes: 2 * SIZE,
    };
    expect_no_room(&pool.0.state.apply(grow), "no room to guarantee");

    let taken = pool.fill_one(thin, u64::MAX);
    assert!(
        (after.free_bytes..after.free_bytes + SIZE / 16).contains(&taken),
        "{taken} {after:?}"
    );
    assert!(pool.fill_one(kept, SIZE) >= SIZE);
    assert!(pool.admission_of(thin).is_closed());
    expect_no_room(&pool.snapshot(kept, 1), "no room for a snapshot");
    pool.guarantee(kept, false);
    assert_eq!(pool.snapshot(kept, 1), Reply::Applied);
}

#[test]
fn a_guarantee_counts_against_the_quota_and_beside_snapshots() {
    const SIZE: u64 = 256 * MIB;
    let mut pool = Pool::with_volumes_of(SIZE, 2, 1024);
    let [kept, other] = [1, 2].map(VolumeId);
    pool.guarantee(kept, true);
    let stored_bytes = pool.fill_one(kept, SIZE / 2);
    assert_eq!(pool.capacity().guaranteed_bytes, SIZE - stored_bytes);
    assert_eq!(pool.snapshot(kept, 1), Reply::Applied);
    assert_eq!(pool.capacity().guaranteed_bytes, SIZE);
    let quota = SpaceCommand::SetQuota {
        pool: POOL,
        bytes: 2 * SIZE,
    };
    pool.0.accept(quota.into());
    expect_no_room(&pool.guarantee(other, true), "quota");
    assert!(pool.fill_one(other, u64::MAX) < SIZE / 2 + SIZE / 16);
    assert_eq!(pool.admission_of(kept), Admission::Open);
}

#[test]
fn a_snapshot_counts_what_a_guaranteed_volume_has_written_since_its_last_root() {
    const SIZE: u64 = 1024 * MIB;
    let mut pool = Pool::with_volumes_of(SIZE, 1, 1024);
    let volume = VolumeId(1);
    pool.guarantee(volume, true);
    assert_eq!(pool.snapshot(volume, 1), Reply::Applied);
    for _ in 0..SIZE / (2 * MIB) {
        assert!(pool.grant(volume, BandPurpose::User));
    }
    expect_no_room(&pool.snapshot(volume, 2), "no room for a snapshot");
}

#[test]
fn an_empty_snapshot_does_not_count_the_later_writes_twice() {
    const SIZE: u64 = 256 * MIB;
    let mut pool = Pool::with_volumes_of(SIZE, 1, 1024);
    let volume = VolumeId(1);
    pool.guarantee(volume, true);
    assert_eq!(pool.snapshot(volume, 1), Reply::Applied);
    let services = &mut pool.0.state.map.volumes.get_mut(&volume).unwrap().services;
    for snapshot in services.snapshots.values_mut() {
        snapshot.stored_bytes = Some(0);
    }
    let stored_bytes = pool.fill_one(volume, SIZE / 2);
    assert_eq!(pool.capacity().guaranteed_bytes, SIZE - stored_bytes);
}

#[test]
fn a_guaranteed_volume_gets_no_snapshot_while_the_room_is_unknown() {
    let mut pool = Pool::with_volumes_of(256 * MIB, 2, 1024);
    let [kept, other] = [1, 2].map(VolumeId);
    pool.guarantee(kept, true);
    pool.fill_one(kept, 64 * MIB);
    for drive in [1, 2].map(DriveId) {
        let state = DriveState::Failed;
        pool.0.accept(Command::SetDriveState { drive, state });
    }
    expect_no_room(&pool.snapshot(kept, 1), "no room for a snapshot");
    assert_eq!(pool.snapshot(other, 2), Reply::Applied);
}

#[test]
fn a_drain_leaves_room_for_guarantees_and_lost_drives_may_not() {
    let mut pool = Pool::with_volumes_of(2048 * MIB, 1, 1024);
    let added = [1, 2, 3].map(|node| pool.add_drive_of(DriveClass::Tlc, node, 1024));
    let drained = [added[0]].into();
    assert_eq!(pool.0.state.check_drain(&drained), Ok(()));
    assert_eq!(pool.guarantee(VolumeId(1), true), Reply::Applied);
    let refusal = pool.0.state.check_drain(&drained);
    assert!(matches!(refusal, Err(Refusal::WouldNotFit { .. })), "{refusal:?}");

    let holds = |pool: &Pool| pool.0.state.holds_guarantees(&pool.0.state.map.pools[&POOL]);
    assert!(holds(&pool));
    for drive in added {
        let state = DriveState::Failed;
        pool.0.accept(Command::SetDriveState { drive, state });
    }
    assert!(!holds(&pool));
}

#[test]
fn a_guaranteed_volume_gets_no_host_while_its_export_holds_the_room() {
    const SIZE: u64 = 1024 * MIB;
    let mut pool = Pool::with_volumes_of(SIZE, 1, 1024);
    let volume = VolumeId(1);
    assert_eq!(pool.snapshot(volume, 1), Reply::Applied);
    pool.fill_one(volume, SIZE);
    let exported = pool.0.state.map.volumes.get_mut(&volume).unwrap();
    exported.allowed_hosts.clear();
    exported.services.extra.guarantee = Some(true);
    let host = "nqn.2026-01.example:host".parse().unwrap();
    for snapshot in exported.services.snapshots.values_mut() {
        snapshot.set_purpose(Purpose::Temporary);
    }
    let mut exported = exported.clone();
    let refusal = pool.0.state.check_guarantee_for_host(&exported, &host);
    weft_message::assert_says!(refusal.unwrap_err(), "is being exported");
    exported.services.snapshots.clear();
    assert_eq!(pool.0.state.check_guarantee_for_host(&exported, &host), Ok(()));
}
