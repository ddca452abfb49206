//! Labels, and the schedules that select by them.

use weft_proto::id::VolumeId;

use super::serving;
use crate::command::recovery::Catalog;
use crate::command::security::Role;
use crate::command::services::{BackupCommand, BackupScope, LabelCommand, ServiceCommand as C};
use crate::labels::{LABELS_MAX, Selector};
use crate::map::schedules::{BackupSchedule, Retention};
use crate::services::selections::SELECTED_SCHEDULES_MAX;
use crate::tests::{Checked, new_volume};
use crate::{Command, Reply};

fn labelled() -> (Checked, VolumeId, VolumeId) {
    let (mut cluster, a, b) = serving();
    cluster.accept(label(a, "tier", Some("gold")));
    (cluster, a, b)
}

fn selector(text: &str) -> Selector {
    text.parse().unwrap()
}

fn label(volume: VolumeId, key: &str, value: Option<&str>) -> Command {
    let changes = [(key.to_owned(), value.map(str::to_owned))].into();
    LabelCommand::Change { volume, changes }.into()
}

fn hourly(selected: &str, keep: u32) -> Command {
    LabelCommand::SetSnapshots {
        selector: selector(selected),
        every_seconds: 3600,
        keep,
    }
    .into()
}

fn kept(cluster: &Checked, volume: VolumeId) -> Option<u32> {
    Some(cluster.services(volume).schedules.get(&3600)?.keep)
}

#[test]
fn a_schedule_follows_the_labels_of_present_and_later_volumes() {
    let (mut cluster, a, b) = labelled();
    cluster.accept(hourly("tier=gold", 3));
    assert_eq!([a, b].map(|volume| kept(&cluster, volume)), [Some(3), None]);
    cluster.accept(label(b, "tier", Some("gold")));
    cluster.accept(label(a, "tier", None));
    assert_eq!([a, b].map(|volume| kept(&cluster, volume)), [None, Some(3)]);
    let mut new = new_volume("later");
    new.labels.insert("tier".into(), "gold".into());
    let Reply::Volume(later) = cluster.accept(Command::CreateVolume(new)) else {
        panic!("no volume")
    };
    assert_eq!(kept(&cluster, later), Some(3));
    let catalog = Catalog::of(&cluster.state.map, None).unwrap();
    assert_eq!(catalog.selections, cluster.state.map.selections);
    cluster.accept(hourly("tier=gold", 0));
    assert_eq!([b, later].map(|volume| kept(&cluster, volume)), [None, None]);
    assert!(cluster.state.map.selections.is_empty());
}

#[test]
fn a_volumes_own_schedule_goes_first_and_then_the_one_that_keeps_most() {
    let (mut cluster, volume, _) = labelled();
    let own = |keep| {
        Command::from(C::SetSchedule {
            volume,
            every_seconds: 3600,
            keep,
        })
    };
    cluster.accept(hourly("tier=gold", 3));
    cluster.accept(hourly("tier", 5));
    assert_eq!(cluster.accept(own(0)), Reply::Unchanged);
    assert_eq!(kept(&cluster, volume), Some(5));
    cluster.accept(own(2));
    cluster.accept(hourly("tier", 0));
    assert_eq!(kept(&cluster, volume), Some(2));
    cluster.accept(own(0));
    assert_eq!(kept(&cluster, volume), Some(3));
}

#[test]
fn a_label_cannot_shorten_the_backups_of_its_pool() {
    let (mut cluster, a, b) = labelled();
    let schedule = |every_seconds, keep| BackupSchedule {
        every_seconds,
        retention: Retention {
            keep,
            ..Retention::default()
        },
        verify_every_seconds: 0,
        ..BackupSchedule::default()
    };
    let repository = "offsite".to_owned();
    let of_pool = BackupCommand::Set {
        scope: BackupScope::Pool(cluster.state.map.volumes[&a].pool),
        repository: repository.clone(),
        schedule: Some(schedule(86_400, 7)),
    };
    cluster.accept(of_pool.into());
    let selected = LabelCommand::SetBackups {
        selector: selector("tier=gold"),
        repository: repository.clone(),
        schedule: Some(schedule(3600, 2)),
    };
    cluster.accept(selected.into());
    let map = &cluster.state.map;
    let [combined, plain] = [a, b].map(|volume| map.backup_schedules(&map.volumes[&volume])[&repository]);
    assert_eq!(plain, schedule(86_400, 7));
    assert_eq!(
        (combined.every_seconds, combined.retention.keep_within_seconds),
        (3600, 7 * 86_400)
    );
}

#[test]
fn a_volume_keeps_the_retention_of_a_selector_that_it_has_left() {
    let (mut cluster, volume, _) = labelled();
    let repository = "offsite".to_owned();
    let set = |selected, keep: Option<u32>| {
        Command::from(LabelCommand::SetBackups {
            selector: selector(selected),
            repository: repository.clone(),
            schedule: keep.map(|keep| BackupSchedule {
                every_seconds: 3600,
                retention: Retention {
                    keep,
                    ..Retention::default()
                },
                verify_every_seconds: 0,
                ..BackupSchedule::default()
            }),
        })
    };
    let kept = |cluster: &Checked| {
        let map = &cluster.state.map;
        let schedules = map.backup_schedules(&map.volumes[&volume]);
        schedules.get(&repository).map(|schedule| schedule.retention.keep)
    };
    cluster.accept(set("tier=gold", Some(100)));
    cluster.accept(set("tier=scratch", Some(1)));
    cluster.accept(label(volume, "tier", None));
    assert_eq!(kept(&cluster), None);
    cluster.accept(label(volume, "tier", Some("scratch")));
    assert_eq!(kept(&cluster), Some(100));
    cluster.accept(set("tier=gold", None));
    assert_eq!(kept(&cluster), Some(1));
}

#[test]
fn labels_and_selectors_have_limits_and_rights() {
    let (mut cluster, volume, _) = labelled();
    for number in 1..LABELS_MAX {
        cluster.accept(label(volume, &format!("k{number}"), Some("")));
    }
    cluster.refuses(label(volume, "more", Some("")), "can have 16 labels");
    cluster.refuses(
        label(volume, "tier", Some("a b")),
        "`a b` is not the value of a label",
    );
    for number in 0..SELECTED_SCHEDULES_MAX {
        cluster.accept(hourly(&format!("team={number}"), 1));
    }
    cluster.refuses(hourly("tier", 1), "64 schedules already");
    let map = &cluster.state.map;
    let operator = Role::VolumeOperator([map.volumes[&volume].pool].into());
    assert!(map.role_may(&operator, &label(volume, "tier", None)));
    assert!(!map.role_may(&operator, &hourly("tier", 1)));
    assert!(map.clone().as_seen_by(&operator).selections.is_empty());
}
