//! Grants that the engine never hears of are given back, and no others.

use std::time::Duration;

use weft_block::{BlockDevice as _, Durability};
use weft_buffer::Bytes;
use weft_proto::band::Geometry;
use weft_proto::id::{ClusterId, DriveId, VolumeId};
use weft_proto::units::{Lba, MIB};
use weft_volume::engine::Engine;
use weft_volume::error::VolumeError;
use weft_volume::format::header::HeaderKey;
use weft_volume::settings::{Settings, VolumeIdentity};
use weft_volume::testing::World;
use weft_volume::testing::cluster::{add_drives, take_over};
use weft_volume::testing::drive::{DriveSpec, Health};
use weft_volume::testing::metadata::MetadataSpec;

const VOLUME: VolumeId = VolumeId(1);

fn open(world: &std::rc::Rc<World>) -> (weft_volume::testing::cluster::Takeover, Engine) {
    add_drives(world, 3, &DriveSpec::new(128, 0));
    world.create_volume(VOLUME, 64 * MIB, Geometry { k: 1, m: 1 });
    let owner = take_over(world, VOLUME).unwrap();
    let identity = VolumeIdentity {
        cluster: ClusterId([9; 16]),
        key: HeaderKey([3; 32]),
        name: "v".into(),
    };
    let opening = Engine::open(
        owner.seams.clone(),
        Settings::default(),
        identity,
        owner.grant.clone(),
    );
    let engine = world.block_on(owner.incarnation, opening).unwrap().unwrap();
    (owner, engine)
}

/// The world reports a violation if a returned band is written, before or after.
#[test]
fn stray_bands_are_returned_while_other_grants_are_in_flight() {
    let mut returned = 0;
    for seed in 0..10 {
        let world = World::new(seed);
        let (owner, engine) = open(&world);
        world.configure_metadata(MetadataSpec {
            latency_us: (100, 20_000),
            unavailable_one_in: 3,
            ..MetadataSpec::default()
        });
        let writer = engine.clone();
        let writing = world.start(owner.incarnation, async move {
            for lba in (0..4096).step_by(64) {
                let data = [Bytes::from(vec![1; 64 * 4096])];
                writer.write(Lba(lba), &data, Durability::Cached).await.unwrap();
            }
        });
        let check = || {
            let engine = engine.clone();
            let check = async move { engine.return_stray_grants().await };
            world.block_on(owner.incarnation, check).unwrap().unwrap_or(0)
        };
        while !writing.is_done() {
            returned += check();
        }
        world.configure_metadata(MetadataSpec::default());
        world.run_for(Duration::from_secs(1)).unwrap();
        check();
        let known: Vec<_> = engine.band_usage().iter().map(|usage| usage.band.id).collect();
        let listed: Vec<_> = world.bands_of(VOLUME).iter().map(|band| band.id).collect();
        assert_eq!((known, world.violations()), (listed, Vec::new()), "seed {seed}");
    }
    assert!(returned > 0);
}

#[test]
fn a_chunk_that_a_refused_rebuild_was_granted_late_is_given_back() {
    let world = World::new(1);
    let (owner, engine) = open(&world);
    for lba in (0..1024).step_by(64) {
        let write = engine.write(Lba(lba), &[Bytes::from(vec![1; 64 * 4096])], Durability::Cached);
        world.block_on(owner.incarnation, write).unwrap().unwrap();
    }
    world.run_for(Duration::from_secs(1)).unwrap();
    let band = engine.sealed_bands().remove(0);
    let is_spare = |drive: &DriveId| band.columns.iter().all(|chunk| chunk.drive != *drive);
    let spare = (1..=3).map(DriveId).find(is_spare).unwrap();

    world.drive(spare).set_health(Health::Dead);
    let (rebuilder, id) = (engine.clone(), band.id);
    let refused = world.block_on(owner.incarnation, async move { rebuilder.rebuild(id, 0).await });
    let refused = refused.unwrap();
    assert!(matches!(refused, Err(VolumeError::Directory(_))), "{refused:?}");
    world.drive(spare).set_health(Health::Serving);
    let late_copy = owner
        .seams
        .directory
        .grant_replacement(VOLUME, engine.epoch(), id, 0, band.version);
    let stray = world.block_on(owner.incarnation, late_copy).unwrap().unwrap();

    let checker = engine.clone();
    let check = async move { checker.return_stray_grants().await };
    world.block_on(owner.incarnation, check).unwrap().unwrap();
    let install = owner
        .seams
        .directory
        .install_replacement(VOLUME, engine.epoch(), stray, false);
    let installed = world.block_on(owner.incarnation, install).unwrap();
    installed.expect_err("the attempt has ended");
}
