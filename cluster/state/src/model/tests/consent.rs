//! Nothing lowers protection or retention unasked.

use weft_placement::{DomainLevel, DriveClass};
use weft_proto::id::NodeId;

use super::{POOL, cluster, described, moved};
use crate::command::drives::HealCommand;
use crate::command::pools::{PlacementCommand, TierCommand};
use crate::command::security::Role;
use crate::command::services::{BackupCommand, BackupScope, LabelCommand, NewSnapshot, ServiceCommand};
use crate::command::{Command, NewVolume, Reply};
use crate::level::Level;
use crate::map::replication::Replication;
use crate::map::schedules::{BackupSchedule, Retention};
use crate::model::kind::Kind;
use crate::model::purpose::Purpose;
use crate::tests::{Checked, geometry, new_volume};

impl Checked {
    /// Checks that `command` is refused with `text`, that the client foresees that, and that consent lets it through.
    #[track_caller]
    fn needs_consent(&mut self, command: Command, text: &str) {
        let refusal = self.refuse(command.clone()).to_string();
        weft_message::assert_says!(refusal, text, "--allow-less-protection");
        let foreseen = self.state.map.lowered_by([&command]);
        weft_message::assert_says!(
            Vec::from_iter(foreseen.iter().map(ToString::to_string)).join("\n"),
            text
        );
        assert_eq!(self.accept(command.with_consent(&self.state.map)), Reply::Applied);
    }

    fn schedule_backups(&mut self, scope: BackupScope, keep: Option<u32>) {
        let command = BackupCommand::Set {
            scope,
            repository: "nas".into(),
            schedule: keep.map(keeping),
        };
        self.accept(command.into());
    }
}

fn keeping(keep: u32) -> BackupSchedule {
    BackupSchedule {
        every_seconds: 3600,
        retention: Retention {
            keep,
            ..Retention::default()
        },
        verify_every_seconds: 0,
        ..BackupSchedule::default()
    }
}

#[test]
fn taking_parity_from_a_base_needs_consent_for_its_clones() {
    for level in [Level::SMALL_CLUSTERS, Level::MAX] {
        let mut cluster = cluster(level);
        let volume = cluster.served("base", geometry(2, 2));
        let clone = cluster.clone_as(volume, described("clone", geometry(2, 1)), None);
        let set = |m| Command::SetGeometry {
            volume,
            geometry: geometry(2, m),
        };
        cluster.accept(set(1));
        if level < Level::MAX {
            assert_eq!(
                cluster.state.map.lowered_by([&set(0)]).len(),
                1,
                "the client warns"
            );
            cluster.accept(set(0));
            continue;
        }
        cluster.needs_consent(
            set(0),
            "volume clone would survive no server and no drive, instead of 1 server",
        );
        cluster.lead();
        assert!(cluster.is_flattening(clone));
    }
}

#[test]
fn a_move_needs_consent_for_what_it_does_not_name() {
    let mut cluster = cluster(Level::MAX);
    let pool = cluster.other_pool("other", geometry(2, 1), DomainLevel::Node, DriveClass::Tlc);
    let [first, second] = ["first", "second"].map(|name| cluster.served(name, geometry(2, 2)));
    cluster.needs_consent(
        moved(first, pool),
        "volume first would survive 1 server or 1 drive, instead of 2",
    );
    let named = TierCommand::MoveVolume {
        volume: second,
        pool,
        geometry: Some(geometry(2, 1)),
    };
    cluster.accept(named.into());
}

#[test]
fn a_move_needs_consent_to_fewer_backups_or_a_shorter_trash() {
    let mut cluster = cluster(Level::MAX);
    let pool = cluster.other_pool("other", geometry(2, 1), DomainLevel::Node, DriveClass::Tlc);
    let [a, b, c, d] = ["a", "b", "c", "d"].map(|name| cluster.served(name, geometry(2, 1)));
    cluster.schedule_backups(BackupScope::Pool(POOL), Some(7));
    cluster.needs_consent(
        moved(a, pool),
        "volume a would get no more backups in repository nas",
    );
    cluster.schedule_backups(BackupScope::Pool(pool), Some(1));
    cluster.needs_consent(moved(b, pool), "keep 1 newest, instead of every 1h and 7 newest");
    cluster.schedule_backups(BackupScope::Pool(pool), Some(8));
    cluster.accept(moved(c, pool));
    cluster.accept(TierCommand::CancelMove { volume: c }.into());
    cluster.accept(
        ServiceCommand::SetTrashPeriod {
            pool: POOL,
            seconds: 86_400,
        }
        .into(),
    );
    cluster.needs_consent(
        moved(d, pool),
        "in the trash for 0s after a deletion, instead of 1d",
    );
}

#[test]
fn a_move_needs_consent_to_the_backups_of_a_later_role() {
    let mut cluster = cluster(Level::MAX);
    let pool = cluster.other_pool("other", geometry(2, 1), DomainLevel::Node, DriveClass::Tlc);
    let [replica, deleted] = ["replica", "deleted"].map(|name| cluster.served(name, geometry(2, 1)));
    cluster.schedule_backups(BackupScope::Pool(POOL), Some(7));
    cluster.accept(
        ServiceCommand::Trash {
            volume: deleted,
            at: 1,
        }
        .into(),
    );
    cluster.needs_consent(
        moved(deleted, pool),
        "would get no more backups in repository nas",
    );

    let mut map = cluster.state.map.clone();
    let mut record = Replication::new("replica", [1; 16], weft_proto::id::ClusterId([2; 16]), 60);
    record.replica = Some(Default::default());
    let volume = map.volumes.get_mut(&replica).unwrap();
    volume.services.replication = Some(Box::new(record));
    assert_eq!(volume.kind(), Kind::Replica);
    let lowered = map.lowered_by([&moved(replica, pool)]);
    weft_message::assert_says!(lowered[0].change, "^would get no more backups in repository nas$");
}

#[test]
fn a_looser_rule_needs_consent_for_the_clones_in_other_pools() {
    let mut cluster = cluster(Level::MAX);
    let pool = cluster.other_pool("other", geometry(2, 2), DomainLevel::Node, DriveClass::Tlc);
    let base = cluster.served("base", geometry(2, 2));
    let loosen = |shards| PlacementCommand::SetRule {
        pool: POOL,
        domain: None,
        shards_per_domain: Some(shards),
    };
    cluster.accept(loosen(2).into());
    cluster.accept(loosen(1).into());
    cluster.clone_as(
        base,
        NewVolume {
            pool,
            ..new_volume("clone")
        },
        None,
    );
    cluster.needs_consent(
        loosen(2).into(),
        "volume clone would survive 1 server or 2 drives",
    );
}

#[test]
fn drives_and_codes_that_cost_a_server_need_consent() {
    let mut cluster = cluster(Level::MAX);
    cluster.add_drives_of(DriveClass::Tlc, 1024);
    let pool = cluster.other_pool("drives", geometry(4, 1), DomainLevel::Drive, DriveClass::Tlc);
    let volume = cluster.created(Command::CreateVolume(NewVolume {
        pool,
        ..new_volume("v")
    }));
    let set = |k| Command::SetGeometry {
        volume,
        geometry: geometry(k, 1),
    };
    cluster.needs_consent(set(5), "1 drive but no server");
    cluster.accept(set(4));
    let drain = HealCommand::SetNodeDraining {
        node: NodeId(5),
        draining: true,
    };
    cluster.needs_consent(Command::Heal(drain), "1 drive but no server");
}

#[test]
fn refused_classes_leave_the_bands_where_they_count() {
    let mut cluster = cluster(Level::MAX);
    cluster.add_drives_of(DriveClass::Qlc, 1024);
    cluster.add_drives_of(DriveClass::Qlc, 1024);
    let pool = cluster.other_pool("drives", geometry(3, 1), DomainLevel::Drive, DriveClass::Tlc);
    cluster.created(Command::CreateVolume(NewVolume {
        pool,
        ..new_volume("v")
    }));
    let classes = [DriveClass::Qlc].into();
    cluster.needs_consent(
        TierCommand::SetClasses { pool, classes }.into(),
        "1 drive but no server",
    );
}

#[test]
fn consent_gives_no_right_and_wraps_no_other_command() {
    let mut cluster = cluster(Level::MAX);
    let volume = cluster.served("v", geometry(2, 1));
    let consented = |command| Command::Consented(Box::new(command));
    let operator = Role::VolumeOperator([POOL].into());
    assert!(
        !cluster
            .state
            .map
            .role_may(&operator, &consented(moved(volume, POOL)))
    );
    assert!(
        !cluster
            .state
            .map
            .node_may(NodeId(1), &consented(moved(volume, POOL)))
    );
    cluster.refuse(consented(Command::DeleteVolume { volume }));
    cluster.refuse(consented(consented(moved(volume, POOL))));
}

#[test]
fn a_backup_keeps_the_retention_under_which_it_was_taken() {
    let mut cluster = cluster(Level::MAX);
    let volume = cluster.served("v", geometry(2, 1));
    cluster.schedule_backups(BackupScope::Pool(POOL), Some(7));
    let rules = cluster
        .state
        .map
        .backup_rules(&cluster.state.map.volumes[&volume], "nas");
    let kept = |cluster: &Checked| {
        let map = &cluster.state.map;
        let repository = "nas".to_owned();
        let present = map.backup_schedules(&map.volumes[&volume])[&repository];
        map.retention_under(&rules, &map.volumes[&volume], "nas", present)
            .keep
    };
    cluster.schedule_backups(BackupScope::Pool(POOL), Some(5));
    assert_eq!(kept(&cluster), 5, "the operator has edited the backup's own rule");
    cluster.schedule_backups(BackupScope::Volume(volume), Some(1));
    assert_eq!(kept(&cluster), 5);
    cluster.schedule_backups(BackupScope::Pool(POOL), None);
    assert_eq!(kept(&cluster), 7, "a rule that is gone counts as it was recorded");
    cluster.schedule_backups(BackupScope::Volume(volume), Some(9));
    assert_eq!(kept(&cluster), 9);
}

#[test]
fn a_schedule_that_takes_over_deletes_no_snapshot_of_the_former_one() {
    let mut cluster = cluster(Level::MAX);
    let volume = cluster.served("v", geometry(2, 1));
    let every_seconds = 60;
    let own = |keep| {
        Command::from(ServiceCommand::SetSchedule {
            volume,
            every_seconds,
            keep,
        })
    };
    cluster.accept(own(10));
    for index in 1..=3_u8 {
        let new = NewSnapshot {
            name: format!("s{index}"),
            volumes: [(volume, [index; 16])].into(),
            at: index.into(),
            schedule: Some(every_seconds),
        };
        cluster.accept(ServiceCommand::CreateSnapshot(new).into());
        cluster.confirm(volume);
    }
    let selector = "tier!=test".parse().unwrap();
    cluster.accept(
        LabelCommand::SetSnapshots {
            selector,
            every_seconds,
            keep: 1,
        }
        .into(),
    );
    cluster.accept(own(0));
    let services = &cluster.state.map.volumes[&volume].services;
    assert_eq!(services.schedules[&every_seconds].keep, 1);
    assert!(
        services
            .snapshots
            .values()
            .all(|snapshot| snapshot.purpose() == Purpose::Released)
    );
}
