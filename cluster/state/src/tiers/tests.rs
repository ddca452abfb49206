//! Pools that choose their drives, fast pools, and moves.

use std::collections::BTreeSet;

use weft_placement::DomainLevel;
use weft_proto::band::{Band, BandPurpose, ChunkSize, DriveClass, Geometry, Tier};
use weft_proto::id::{DriveId, DriveUuid, IncarnationId, NodeId, PoolId, VolumeId};
use weft_proto::media::Media;

use crate::bands::BandPage;
use crate::command::BandRequest;
use crate::command::pools::TierCommand;
use crate::command::{DriveCommand, NewDrive, NewPool};
use crate::leader::propose::propose_bands;
use crate::map::pool::FastPool;
use crate::map::volume::VolumeTiers;
use crate::map::{DriveCondition, DriveHome, DriveState};
use crate::tests::led::Led;
use crate::tests::{Checked, geometry};
use crate::{Command, Refusal, Reply};

const SLOW: PoolId = PoolId(1);
const FAST: PoolId = PoolId(2);

impl Checked {
    /// Gives each of the three nodes a further drive.
    pub(crate) fn add_drives_of(&mut self, class: DriveClass, mib: u32) {
        for node in 1..=3 {
            let id = self.state.next.drive;
            self.accept(Command::AddDrive(NewDrive {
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
        }
        (1..=3).for_each(|incarnation| self.register(IncarnationId(incarnation)));
    }

    pub(crate) fn band_in(&mut self, volume: VolumeId, tier: Tier) -> Band {
        let request = BandRequest {
            volume,
            epoch: self.state.map.volumes[&volume].epoch,
            request: 1000 + self.state.next.band,
            purpose: BandPurpose::User,
            tier,
            chunk_size: ChunkSize::Mib1,
            count: 1,
            patient: false,
        };
        match self.accept(propose_bands(&self.state, &request).unwrap()) {
            Reply::Bands(mut bands) => bands.remove(0),
            reply => panic!("{reply:?}"),
        }
    }

    /// Starts the epoch that `volume` waits for, on its owner's node, and returns the band of its root.
    fn reopen(&mut self, volume: VolumeId) -> Band {
        assert!(self.state.map.awaits_epoch(&self.state.map.volumes[&volume]));
        let former = self.state.map.nodes[&NodeId(1)].incarnation.unwrap();
        let incarnation = self.start(NodeId(1));
        self.register(incarnation);
        self.fence(
            former,
            &Vec::from_iter(self.state.map.drives.keys().map(|drive| drive.0)),
        );
        self.begin(volume, 1).unwrap();
        let recovered = self.state.epoch_grant(volume, BandPage::ALL).unwrap().recover;
        let band = self.band_in(volume, Tier::Capacity);
        self.accept(Command::FinishTakeover {
            update: self.root(volume, band.id, &[]),
            recovered,
            ended_at: weft_proto::id::StripeNumber(7),
        });
        band
    }

    fn classes_of(&self, band: &Band) -> Vec<DriveClass> {
        band.columns
            .iter()
            .map(|chunk| self.state.map.drives[&chunk.drive].media().class)
            .collect()
    }

    fn expect_conflict(&mut self, command: impl Into<Command>, text: &str) {
        let refusal = self.refuse(command.into()).to_string();
        weft_message::assert_says!(refusal, text);
    }
}

fn create(name: &str, class: DriveClass, geometry: Geometry) -> Command {
    let new = NewPool {
        name: name.into(),
        geometry,
        domain: DomainLevel::Node,
        classes: BTreeSet::from([class]),
    };
    TierCommand::CreatePool {
        new,
        shards_per_domain: 1,
        fast_pool: None,
    }
    .into()
}

fn set_fast(pool: PoolId, fast: Option<PoolId>, may_be_weaker: bool) -> Command {
    let fast_pool = fast.map(|pool| FastPool { pool, may_be_weaker });
    TierCommand::SetFastPool { pool, fast_pool }.into()
}

/// Returns a served volume of 2+1 on TLC, with the band of its root, beside a pool of 1+1 on SCM.
fn two_pools() -> (Checked, VolumeId, Band) {
    let mut cluster = Checked::cluster(3, 512, geometry(2, 1));
    let volume = cluster.volume("v");
    let band = cluster.serve(volume, 1);
    cluster.add_drives_of(DriveClass::Scm, 256);
    cluster.accept(create("fast", DriveClass::Scm, geometry(1, 1)));
    (cluster, volume, band)
}

#[test]
fn a_pool_in_use_keeps_out_slower_drives_until_they_are_named() {
    let (mut cluster, ..) = two_pools();
    let pool = cluster.state.map.pools.get_mut(&SLOW).unwrap();
    pool.classes.insert(DriveClass::Qlc);
    cluster.state.map.version.0 += 1;
    cluster.add_drives_of(DriveClass::Hdd, 256);
    assert_eq!(
        cluster.state.map.pools[&SLOW].drive_classes(),
        [DriveClass::Tlc, DriveClass::Qlc].into()
    );
    assert_eq!(cluster.state.map.unused_drives().count(), 3);
    let classes = [DriveClass::Tlc, DriveClass::Hdd].into();
    cluster.accept(TierCommand::SetClasses { pool: SLOW, classes }.into());
    assert_eq!(cluster.state.map.unused_drives().count(), 0);
    assert!(!cluster.state.map.pools[&SLOW].takes(DriveClass::Qlc));
}

#[test]
fn a_drive_with_data_cannot_leave_its_pool_by_a_new_class() {
    let (mut cluster, ..) = two_pools();
    let set = |drive| {
        Command::Drive(DriveCommand::SetMedia {
            drive: DriveId(drive),
            media: Media::LARGE_QLC,
        })
    };
    cluster.expect_conflict(set(1), "holds data, and pool pool takes no drives of class qlc");
    cluster.accept(set(4));
    assert_eq!(cluster.state.map.drives[&DriveId(4)].media(), Media::LARGE_QLC);
}

#[test]
fn a_drive_that_only_the_fast_pool_needs_is_no_last_copy() {
    let (mut cluster, ..) = two_pools();
    cluster.accept(Command::DeletePool { pool: FAST });
    cluster.accept(create("fast", DriveClass::Scm, geometry(1, 2)));
    cluster.accept(set_fast(SLOW, Some(PoolId(3)), false));
    let mut led = Led::new(cluster);
    led.run(4, &|node, report| {
        report.drives.used.extend((1..=6).map(DriveId));
        report
            .drives
            .unreachable
            .extend((node != 1).then_some(DriveId(4)));
    });
    let condition = led.cluster.state.map.drives[&DriveId(4)].condition;
    assert_eq!(condition, DriveCondition::Unreachable);
}

#[test]
fn a_fast_pool_is_faster_as_safe_and_the_only_other_tier() {
    let (mut cluster, volume, _) = two_pools();
    cluster.expect_conflict(set_fast(SLOW, Some(SLOW), false), "cannot be its own fast pool");
    cluster.expect_conflict(set_fast(FAST, Some(SLOW), false), "must be faster");
    cluster.accept(Command::SetGeometry {
        volume,
        geometry: geometry(1, 2),
    });
    cluster.expect_conflict(set_fast(SLOW, Some(FAST), false), "--allow-weaker-fast-pool");
    cluster.accept(set_fast(SLOW, Some(FAST), true));
    cluster.expect_conflict(Command::DeletePool { pool: FAST }, "--no-fast-pool");
    cluster.add_drives_of(DriveClass::Hdd, 256);
    cluster.accept(create("disks", DriveClass::Hdd, geometry(2, 1)));
    cluster.expect_conflict(set_fast(PoolId(3), Some(SLOW), false), "at most two tiers");
}

#[test]
fn a_fast_pool_comes_and_goes_with_an_epoch_and_is_kept_until_it_is_empty() {
    let (mut cluster, volume, _) = two_pools();
    cluster.accept(set_fast(SLOW, Some(FAST), false));
    cluster.reopen(volume);
    let fast = cluster.band_in(volume, Tier::Fast);
    assert_eq!(cluster.classes_of(&fast), [DriveClass::Scm; 2]);
    assert_eq!(cluster.state.layouts[&volume].spread.fast_mib, 2);

    cluster.accept(set_fast(SLOW, None, false));
    cluster.expect_conflict(Command::DeletePool { pool: FAST }, "is moving to or from");
    let root = cluster.reopen(volume);
    assert!(cluster.state.map.volumes[&volume].tiers.is_displaced);
    cluster.accept(Command::PublishRoot {
        update: cluster.root(volume, root.id, &[fast.id]),
    });
    assert_eq!(cluster.state.map.volumes[&volume].tiers, VolumeTiers::default());
    cluster.accept(Command::DeletePool { pool: FAST });
}

#[test]
fn a_move_ends_with_the_last_band_in_the_former_pool_and_can_be_cancelled_until_then() {
    let (mut cluster, volume, first) = two_pools();
    let start = Command::from(TierCommand::MoveVolume {
        volume,
        pool: FAST,
        geometry: None,
    });
    let cancel = Command::from(TierCommand::CancelMove { volume });
    cluster.accept(start.clone());
    cluster.accept(cancel.clone());
    assert!(
        !cluster
            .state
            .map
            .awaits_epoch(&cluster.state.map.volumes[&volume])
    );

    cluster.accept(start.clone());
    let moved = cluster.reopen(volume);
    assert_eq!(cluster.classes_of(&moved), [DriveClass::Scm; 2]);
    cluster.expect_conflict(Command::DeletePool { pool: SLOW }, "is moving to or from");
    cluster.accept(cancel.clone());
    assert_eq!(cluster.accept(cancel.clone()), Reply::Unchanged);
    let back = cluster.reopen(volume);
    assert_eq!(cluster.classes_of(&back), [DriveClass::Tlc; 3]);

    cluster.accept(start);
    let root = cluster.reopen(volume);
    cluster.accept(Command::PublishRoot {
        update: cluster.root(volume, root.id, &[first.id, back.id]),
    });
    assert_eq!(cluster.accept(cancel), Reply::Unchanged);
    cluster.accept(Command::DeletePool { pool: SLOW });
}

#[test]
fn a_move_needs_the_width_and_the_room() {
    let (mut cluster, volume, _) = two_pools();
    let to_fast = |geometry| {
        Command::from(TierCommand::MoveVolume {
            volume,
            pool: FAST,
            geometry,
        })
    };
    assert!(matches!(
        cluster.refuse(to_fast(Some(geometry(4, 2)))),
        Refusal::TooFewDomains { .. }
    ));
    (0..28).for_each(|_| _ = cluster.grant(volume, BandPurpose::Internal, ChunkSize::Mib8));
    let refusal = cluster.refuse(to_fast(None));
    assert!(matches!(refusal, Refusal::WouldNotFit { .. }), "{refusal:?}");
}

#[test]
fn an_epoch_gets_no_fast_tier_while_the_fast_pool_takes_no_writes() {
    let (mut cluster, volume, _) = two_pools();
    cluster.accept(set_fast(SLOW, Some(FAST), false));
    cluster.reopen(volume);
    let mut map = cluster.state.map.clone();
    let mut lose = |drive| {
        map.drives.get_mut(&DriveId(drive)).unwrap().state = DriveState::Failed;
        let volume = &map.volumes[&volume];
        (
            map.next_fast_tier(volume).is_some(),
            map.only_next_epoch_can_write(volume),
        )
    };
    assert_eq!(lose(4), (true, false));
    assert_eq!(lose(5), (false, true));
    assert_eq!(lose(1), (false, true));
    assert_eq!(lose(2), (false, false), "a takeover would not help");
}
