//! A store is as safe as each volume whose blocks it has.

use weft_placement::{DomainLevel, DriveClass};
use weft_proto::band::{Geometry, Tier};
use weft_proto::id::VolumeId;
use weft_proto::space::SpaceUsage;
use weft_proto::units::MIB;

use super::{POOL, cluster, moved};
use crate::command::Command;
use crate::command::pools::TierCommand;
use crate::command::services::DedupCommand;
use crate::health::Code;
use crate::level::Level;
use crate::map::Origin;
use crate::map::pool::FastPool;
use crate::map::scrub::ScrubProgress;
use crate::model::gaps::{Cause, Closing};
use crate::model::record::PassResult;
use crate::tests::{Checked, geometry, new_volume};

impl Checked {
    fn start_pass(&mut self, pass: u64) -> VolumeId {
        let pool = POOL;
        let at = 0;
        self.accept(DedupCommand::Start { pool, pass, at }.into());
        self.state.map.store_of_pool(POOL).unwrap().id
    }

    fn has_joined(&self, volume: VolumeId) -> bool {
        self.state
            .map
            .joined_store(&self.state.map.volumes[&volume])
            .is_some()
    }

    fn may_give_blocks(&self, volume: VolumeId) -> bool {
        self.state.map.has_sound_store(&self.state.map.volumes[&volume])
    }

    fn is_pass_due(&self) -> bool {
        !self.state.map.due_services(60).is_empty()
    }
}

/// Returns a cluster with a member of `geometry` that shares a MiB, and its store.
fn sharing(level: Level, geometry: Geometry) -> (Checked, VolumeId, VolumeId) {
    let mut cluster = cluster(level);
    let member = cluster.served("member", geometry);
    cluster.accept(
        DedupCommand::SetPool {
            pool: POOL,
            is_on: true,
        }
        .into(),
    );
    let store = cluster.start_pass(1);
    cluster.begin(store, 1).unwrap();
    cluster.finish_opening(store);
    finish_pass(&mut cluster, store, 1);
    cluster.confirm(store);
    let volume = &cluster.state.map.volumes[&member];
    let hold = DedupCommand::Hold {
        volume: member,
        epoch: volume.epoch,
        serial: 1,
        snapshot: cluster.state.map.wanted_store_snapshot(volume).unwrap(),
    };
    cluster.accept(hold.into());
    cluster.lead();
    cluster.publish(member, MIB);
    (cluster, member, store)
}

fn finish_pass(cluster: &mut Checked, store: VolumeId, pass: u64) {
    let finish = DedupCommand::Finish {
        volume: store,
        epoch: cluster.state.map.volumes[&store].epoch,
        pass,
        result: PassResult::default(),
        uuid: [pass as u8; 16],
    };
    cluster.accept(finish.into());
}

#[test]
fn a_volume_joins_a_store_only_when_the_bands_of_the_store_have_its_parity() {
    let (mut cluster, scratch, store) = sharing(Level::MAX, geometry(2, 0));
    let db = cluster.served("db", geometry(2, 1));
    cluster.start_pass(2);
    finish_pass(&mut cluster, store, 2);
    cluster.next_epoch(store);
    cluster.lead();
    assert!(!cluster.has_joined(db) && cluster.may_give_blocks(scratch) && !cluster.is_pass_due());

    cluster.publish(store, 0);
    cluster.lead();
    assert!(cluster.is_pass_due());
    cluster.start_pass(3);
    assert!(cluster.may_give_blocks(db));
}

#[test]
fn below_level_8_a_volume_joins_by_the_code_that_the_store_will_have() {
    let (mut cluster, ..) = sharing(Level::SMALL_CLUSTERS, geometry(2, 0));
    let db = cluster.served("db", geometry(2, 1));
    cluster.start_pass(2);
    assert!(
        cluster.has_joined(db),
        "replicas of the state would diverge otherwise"
    );
}

#[test]
fn a_member_whose_parity_rises_gives_no_blocks_until_the_store_has_followed() {
    let (mut cluster, volume, store) = sharing(Level::MAX, geometry(2, 1));
    assert!(cluster.may_give_blocks(volume));
    let geometry = geometry(2, 2);
    cluster.accept(Command::SetGeometry { volume, geometry });
    assert!(!cluster.may_give_blocks(volume));
    cluster.next_epoch(volume);
    cluster.publish(volume, MIB);
    cluster.lead();
    cluster.next_epoch(store);
    cluster.lead();
    assert_eq!(cluster.gaps(volume), [(Cause::WeakerStore, Closing::BySource)]);
    assert!(!cluster.may_give_blocks(volume) && cluster.finding(Code::ProtectionGap).is_some());

    cluster.publish(store, 0);
    cluster.lead();
    assert!(cluster.may_give_blocks(volume) && cluster.gaps(volume).is_empty());
}

#[test]
fn a_member_leaves_a_store_that_has_no_room_for_more_parity() {
    let (mut cluster, volume, store) = sharing(Level::MAX, geometry(4, 1));
    let purpose = weft_proto::band::BandPurpose::Internal;
    for _ in 0..8 {
        cluster
            .grant(store, purpose, weft_proto::band::ChunkSize::Mib64)
            .accepted()
            .unwrap();
    }
    let mut update = cluster.root(store, cluster.state.layouts[&store].root.unwrap().band, &[]);
    update.usage = Some(SpaceUsage {
        stored_bytes: 1800 * MIB,
        live_bytes: 2250 * MIB,
        ..SpaceUsage::default()
    });
    cluster.accept(Command::PublishRoot { update });
    let geometry = geometry(1, 2);
    cluster.accept(Command::SetGeometry { volume, geometry });
    cluster.lead();
    assert!(!cluster.has_joined(volume));
    assert_eq!(cluster.gaps(volume)[1], (Cause::WeakerStore, Closing::Copying));
}

#[test]
fn a_move_is_unfinished_while_shared_blocks_lie_in_the_former_pool() {
    let (mut cluster, volume, _) = sharing(Level::MAX, geometry(2, 1));
    let pool = cluster.other_pool("other", geometry(2, 1), DomainLevel::Node, DriveClass::Tlc);
    cluster.accept(moved(volume, pool));
    assert_eq!(cluster.verdict(volume).pools, [POOL, pool].into());
    cluster.next_epoch(volume);
    assert_eq!(
        cluster.gaps(volume),
        [(Cause::StoreInOtherPool, Closing::Copying)]
    );
    assert_eq!(cluster.verdict(volume).pools, [POOL, pool].into());
    cluster.publish(volume, 0);
    assert_eq!(
        (cluster.gaps(volume), cluster.verdict(volume).pools),
        (vec![], [pool].into())
    );
}

#[test]
fn a_member_has_a_gap_while_its_store_has_bands_in_a_former_fast_pool() {
    let (mut cluster, volume, store) = sharing(Level::MAX, geometry(2, 1));
    cluster.add_drives_of(DriveClass::Scm, 256);
    let fast = cluster.other_pool("fast", geometry(1, 1), DomainLevel::Node, DriveClass::Scm);
    let fast_pool = FastPool {
        pool: fast,
        may_be_weaker: false,
    };
    for fast_pool in [Some(fast_pool), None] {
        cluster.accept(
            TierCommand::SetFastPool {
                pool: POOL,
                fast_pool,
            }
            .into(),
        );
        cluster.next_epoch(store);
        if fast_pool.is_some() {
            cluster.band_in(store, Tier::Fast);
        }
    }
    assert_eq!(
        cluster.gaps(volume),
        [(Cause::StoreInOtherPool, Closing::BySource)]
    );
    cluster.publish(store, 0);
    assert_eq!(cluster.gaps(volume), []);
}

#[test]
fn dropped_references_start_a_pass_once_the_pool_needs_space() {
    let (mut cluster, volume, _) = sharing(Level::MAX, geometry(2, 1));
    let is_due_under_pressure = |cluster: &Checked| {
        let mut map = cluster.state.map.clone();
        map.pools.get_mut(&POOL).unwrap().is_low_on_space = true;
        !map.due_services(60).is_empty()
    };
    assert!(!is_due_under_pressure(&cluster));
    cluster.publish(volume, MIB / 2);
    assert!(is_due_under_pressure(&cluster) && !cluster.is_pass_due());
}

#[test]
fn damage_in_a_store_reaches_the_clones_of_its_members() {
    let (mut cluster, member, store) = sharing(Level::MAX, geometry(2, 1));
    let clone = cluster.clone_as(member, new_volume("clone"), None);
    let volume = store;
    let pass = 1;
    let by = Origin::Operator;
    cluster.accept(Command::StartScrub {
        volume,
        pass,
        at: 0,
        by,
    });
    cluster.accept(Command::RecordScrub {
        volume,
        epoch: cluster.state.map.volumes[&store].epoch,
        pass,
        progress: ScrubProgress {
            unrepaired: 1,
            ..Default::default()
        },
        finished: true,
    });
    assert!(cluster.verdict(clone).is_damaged);
    let (_, message) = cluster.finding(Code::DataDamaged).unwrap();
    weft_message::assert_says!(message, "clone (may share damaged blocks");
}
