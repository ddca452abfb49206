use std::collections::{BTreeMap, BTreeSet};

use weft_proto::band::{Band, BandPurpose, ChunkSize, GrantMark};
use weft_proto::id::{BandId, DriveId, Epoch, VolumeId};

use super::absence::DriveIdentity;
use crate::bands::BandPage;
use crate::command::recovery::{Catalog, RecoveryCommand, RestoredCluster, RestoredVolume, VolumeRecord};
use crate::map::cluster::Absence;
use crate::tests::Checked;
use crate::{ClusterMap, ClusterState, Command, Level, NextIds, Reply};

/// A cluster whose volume has had a band granted on drives 1 and 2.
fn serving() -> (Checked, VolumeId, Band) {
    let (mut cluster, volume, _) = Checked::serving();
    let band = cluster.band(volume);
    (cluster, volume, band)
}

fn check(drive: u32, generation: u64, serial: u64) -> Command {
    let marks = [(DriveId(drive), GrantMark { generation, serial })];
    Command::Recovery(RecoveryCommand::CheckMarks(marks.into()))
}

#[test]
fn a_newer_mark_stops_every_grant_and_every_deletion() {
    let (mut cluster, volume, band) = serving();
    assert_eq!(cluster.apply(check(1, 0, band.id.0)), Reply::Unchanged);
    assert_eq!(cluster.apply(check(1, 0, band.id.0 + 1)), Reply::Applied);
    assert_eq!(cluster.state.map.outdated.as_ref().unwrap().drive, "drive-1");
    let granted = cluster.grant(volume, BandPurpose::Internal, ChunkSize::Mib1);
    assert!(matches!(granted, Reply::Refused(_)), "{granted:?}");
    let update = cluster.root(volume, band.id, &[]);
    for command in [
        Command::PublishRoot { update },
        Command::DeleteVolume { volume },
        check(2, 0, 0),
    ] {
        let refusal = cluster.refuse(command).to_string();
        weft_message::assert_says!(refusal, "older than drive drive-1", "weft recover");
    }
}

#[test]
fn a_drive_that_comes_late_is_compared_with_its_own_grants() {
    let (mut cluster, volume, band) = serving();
    cluster.band(volume);
    cluster.band(volume);
    assert_eq!(cluster.apply(check(3, 0, band.id.0 + 1)), Reply::Applied);
}

#[test]
fn a_later_generation_outdates_the_state() {
    assert_eq!(serving().0.apply(check(1, 1, 0)), Reply::Applied);
}

/// Returns the commands that restore `old`, whose volume has its root in its first band.
fn restoring(old: &ClusterState, id: VolumeId) -> [RecoveryCommand; 3] {
    let (volume, layout) = (&old.map.volumes[&id], &old.layouts[&id]);
    let mut bands = old.bands(id, BandPage::ALL).unwrap();
    let cluster = RestoredCluster {
        catalog: Catalog::of(&old.map, None).unwrap(),
        missing: BTreeSet::from([DriveId(2)]),
        next: NextIds {
            band: 100,
            ..old.next
        },
    };
    let volume = RestoredVolume {
        id,
        name: volume.name.clone(),
        size_bytes: volume.size_bytes,
        geometry: volume.geometry,
        layer: volume.layer,
        record: VolumeRecord::of(volume),
        epoch: Epoch(50),
        root: layout.root.unwrap(),
        root_band: bands.remove(0),
        root_version: 1,
        ended: Vec::new(),
        doubt: None,
    };
    [
        RecoveryCommand::RestoreCluster(Box::new(cluster)),
        RecoveryCommand::RestoreVolume(Box::new(volume)),
        RecoveryCommand::RestoreBands(bands),
    ]
}

#[test]
fn a_new_generation_takes_the_layout_once_and_a_running_cluster_never() {
    let (mut cluster, volume, band) = serving();
    let old = cluster.state.clone();
    let commands = restoring(&old, volume).map(Command::Recovery);
    for command in commands.clone() {
        cluster.refuse(command);
    }
    cluster.state = ClusterState::default();
    let mut identity = old.map.cluster.clone().unwrap();
    identity.generation = 1;
    cluster.accept(Command::Init(identity));
    cluster.accept(Command::RaiseLevel {
        level: Level::MAX,
        supported_by: BTreeSet::new(),
    });
    for command in commands.clone() {
        assert_eq!(cluster.apply(command.clone()), Reply::Applied);
        assert_eq!(cluster.apply(command), Reply::Unchanged);
    }
    let overlapping = Band {
        id: BandId(99),
        ..band
    };
    cluster.refuse(Command::Recovery(RecoveryCommand::RestoreBands(vec![
        overlapping,
    ])));
    assert_eq!(
        cluster.apply(check(1, 0, u64::MAX)),
        Reply::Unchanged,
        "a former generation's mark"
    );

    cluster.start(weft_proto::id::NodeId(1));
    cluster.refuse(commands[2].clone());
    assert_eq!(cluster.begin(volume, 1), Ok(Epoch(51)));
    let grant = cluster.state.epoch_grant(volume, BandPage::ALL).unwrap();
    assert_eq!((grant.recover, grant.from_drives), (Some(Epoch(1)), true));
    assert_eq!(Some(grant.bands), old.bands(volume, BandPage::ALL));
    assert!(cluster.state.map.volumes[&volume].scrub.is_unverified);
}

#[test]
fn an_absent_drive_is_awaited_only_while_the_cluster_may_lack_its_data() {
    use weft_proto::id::DriveUuid;

    use crate::map::DriveState;

    let (cluster, volume, _) = serving();
    let mut map = cluster.state.map;
    let identity = |byte, generation| DriveIdentity {
        uuid: DriveUuid([byte; 16]),
        id: None,
        generation: Some(generation),
    };
    let absent = identity(0xa0, 0);
    let harmless = Absence {
        generation: 1,
        drives: [(DriveId(2), Some(absent.uuid))].into(),
        first_band: BandId(100),
        doubtful: BTreeMap::new(),
        lost: BTreeSet::new(),
        unknown: VolumeId(9)..VolumeId(9),
    };
    map.drives.get_mut(&DriveId(2)).unwrap().state = DriveState::Failed;
    let with = |map: &ClusterMap, absence: Absence| {
        let mut map = map.clone();
        map.cluster.as_mut().unwrap().absences = vec![absence];
        map
    };
    let rebuildable = with(&map, harmless.clone());
    assert!(!rebuildable.awaits_drive(absent));
    assert_eq!(
        [1, 2].map(|id| rebuildable.was_absent_at_recovery(DriveId(id))),
        [false, true]
    );

    let mut after_another_failure = rebuildable.clone();
    after_another_failure.drives.get_mut(&DriveId(1)).unwrap().state = DriveState::Failed;
    assert!(after_another_failure.awaits_drive(absent));

    let lost = Absence {
        lost: [volume].into(),
        ..harmless.clone()
    };
    let mut with_losses = with(&map, lost);
    assert!(with_losses.awaits_drive(absent) && !with_losses.awaits_drive(identity(0xa1, 0)));
    with_losses.drives.get_mut(&DriveId(3)).unwrap().uuid = absent.uuid;
    assert!(
        !with_losses.awaits_drive(absent),
        "it was added as an empty drive"
    );

    let unknown = Absence {
        unknown: VolumeId(2)..VolumeId(9),
        ..harmless
    };
    let left_behind = with(&map, unknown);
    assert_eq!(
        [0, 1].map(|generation| left_behind.awaits_drive(identity(0xa1, generation))),
        [true, false]
    );
}

#[test]
fn a_catalog_tells_deleted_volumes_from_newer_ones() {
    let (mut cluster, kept, _) = serving();
    let deleted = cluster.volume("deleted");
    let earlier = Catalog::of(&cluster.state.map, None).unwrap();
    cluster.state.map.volumes.remove(&deleted);
    let catalog = Catalog::of(&cluster.state.map, Some(earlier.last_volume)).unwrap();
    let verdicts = [kept, deleted, VolumeId(deleted.0 + 1)].map(|volume| catalog.has_deleted(volume));
    assert_eq!(verdicts, [false, true, false]);
}

#[test]
fn without_a_catalog_the_root_says_which_hosts_need_a_secret() {
    use crate::command::hosts::{Secret, SecretChange, SecretCommand};
    use crate::map::hosts::{Holder, Kind};

    let (mut cluster, volume, _) = serving();
    let raise = Command::RaiseLevel {
        level: Level::SECURITY,
        supported_by: cluster.state.map.incarnations.keys().copied().collect(),
    };
    cluster.accept(raise.clone());
    let host: weft_proto::nqn::Nqn = "nqn.host".parse().unwrap();
    let holder = Holder::Host(host.clone());
    cluster.accept(Command::AllowHost {
        volume,
        host,
        shared: None,
    });
    let [catalog, RecoveryCommand::RestoreVolume(mut root), _] = restoring(&cluster.state, volume) else {
        panic!("the second command restores the volume");
    };
    let change = SecretChange::Set {
        secrets: [(Kind::Host, Secret::new("DHHC-1:00:a:".into()))].into(),
        replace: false,
        dh_group: None,
    };
    cluster.accept(Command::Secret(SecretCommand {
        holder: holder.clone(),
        change,
    }));
    let old = std::mem::take(&mut cluster.state).map;
    root.record = VolumeRecord::in_map(&old, &old.volumes[&volume]);
    let mut identity = old.cluster.unwrap();
    identity.generation = 1;
    cluster.accept(Command::Init(identity));
    cluster.accept(raise);
    cluster.accept(Command::Recovery(catalog));
    assert!(cluster.state.map.secrets.is_empty());
    cluster.accept(Command::Recovery(RecoveryCommand::RestoreVolume(root)));
    assert_eq!(cluster.state.map.secrets[&holder].lost, [Kind::Host].into());
}
