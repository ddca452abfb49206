//! Repositories over time: damage, retention, killed commands and other programs' files.

use std::collections::BTreeSet;
use std::os::unix::fs::PermissionsExt as _;

use weft_state::services::{BackupRules, BackupSchedule, Retention};

use super::*;

pub(super) fn volume_with(image: impl IntoIterator<Item = (u64, u64)>) -> Volume {
    Volume {
        snapshots: vec![image.into_iter().collect()],
        ..Volume::default()
    }
}

pub(super) async fn damaged(repository: &Repository) -> u64 {
    let found = repository
        .verify(&repository.list(None).await.unwrap(), |_| ())
        .await
        .unwrap();
    found.iter().map(|backup| backup.damaged).sum()
}

#[tokio::test]
async fn the_next_backup_repairs_what_verify_or_prune_has_found() {
    let (_directory, location, repository) = repository(&[]).await;
    let mut volume = volume_with([(3, 5), (2000, 6)]);
    volume.back_up(&repository, false).await.unwrap();
    for path in objects(&location) {
        for is_verified in [true, false] {
            if is_verified {
                fs::write(&path, vec![1; path.metadata().unwrap().len() as usize]).unwrap();
                assert!(damaged(&repository).await > 0);
            } else {
                fs::write(&path, []).unwrap();
                let _refused_for_a_page = repository.prune(|_| Ok(Vec::new()), false).await;
            }
            let mut entries = repository.list(None).await.unwrap();
            repository.recall_damage(&mut entries).await.unwrap();
            assert!(!entries.iter().any(Entry::is_intact));
            volume.snapshots.push(volume.snapshots[0].clone());
            volume.back_up(&repository, false).await.unwrap();
            assert!(repository.marked().await.unwrap().is_empty());
            assert_eq!(damaged(&repository).await, 0);
        }
    }
}

#[tokio::test]
async fn a_full_backup_resumes() {
    let (_directory, _, repository) = repository(&[]).await;
    let volume = volume_with([(1, 1), (2, 2), (1500, 3)]);
    volume.fails_at.set(Some(1500));
    assert!(volume.back_up(&repository, true).await.is_err());
    volume.fails_at.set(None);
    volume.transfers.set(0);
    let manifest = volume.back_up(&repository, true).await.unwrap();
    assert_eq!(volume.transfers.get(), 1);
    assert_eq!(
        volume.restore(&repository, &manifest).await.unwrap(),
        volume.snapshots[0]
    );
}

#[tokio::test]
async fn retention_follows_the_calendar_and_survives_wrong_clocks() {
    let (_directory, _, repository) = repository(&[]).await;
    volume_with([]).back_up(&repository, false).await.unwrap();
    let template = repository.list(None).await.unwrap().remove(0);
    // One for each day from Friday, 1 January 2027, to 9 February.
    let mut entries = Vec::from_iter((1..=40).map(|day| {
        let mut entry = template.clone();
        let description = &mut entry.manifest.as_mut().unwrap().description;
        description.snapshot_number = day;
        description.created_at = 1_798_761_600 + (day - 1) * 86_400;
        entry
    }));
    let kept = |entries: &[Entry], rules: &str| {
        let rules: Retention = serde_json::from_str(rules).unwrap();
        let gone = expired(&Vec::from_iter(entries), &rules, 1_798_761_600 + 39 * 86_400);
        Vec::from_iter((1..=40).filter(|day| gone.iter().all(|entry| entry.sequence().unwrap()[1] != *day)))
    };
    assert_eq!(
        kept(&entries, r#"{"keep_daily": 2, "keep_weekly": 4}"#),
        [24, 31, 38, 39, 40]
    );
    assert_eq!(kept(&entries, r#"{"keep_monthly": 9}"#), [31, 40]);
    assert_eq!(kept(&entries, r#"{"keep_within_seconds": 172800}"#), [38, 39, 40]);
    let mut jumped = entries.clone();
    jumped[39].manifest.as_mut().unwrap().description.created_at *= 2;
    assert_eq!(kept(&jumped, r#"{"keep_within_seconds": 86400}"#), [39, 40]);
    for (hour, entry) in (0..).zip(&mut jumped) {
        entry.manifest.as_mut().unwrap().origin = Some(Origin {
            cluster: "c".into(),
            cluster_id: "1".into(),
            generation: 0,
            is_scheduled: true,
            uptime: hour * 3600,
            rules: Default::default(),
        });
    }
    assert_eq!(kept(&jumped, r#"{"keep_within_seconds": 7200}"#), [38, 39, 40]);
    entries[0].manifest.as_mut().unwrap().description.created_at = u64::MAX;
    entries[1].manifest.as_mut().unwrap().description.volume_uuid = [9; 16];
    entries[39].has_damaged_object = true;
    entries[38].is_complete = false;
    assert_eq!(kept(&entries, r#"{"keep": 2}"#), [2, 37, 38, 39, 40]);
}

#[tokio::test]
async fn a_backup_expires_only_under_a_schedule_that_may_have_taken_it() {
    let (_directory, _, repository) = repository(&[]).await;
    volume_with([]).back_up(&repository, false).await.unwrap();
    let template = repository.list(None).await.unwrap().remove(0);
    let rules = |keep: u32| -> BackupRules {
        let schedule = BackupSchedule {
            every_seconds: 60,
            retention: Retention {
                keep,
                ..Retention::default()
            },
            verify_every_seconds: 0,
            ..BackupSchedule::default()
        };
        serde_json::from_value(serde_json::json!({ format!("pool:{keep}"): schedule })).unwrap()
    };
    // Each backup is given by the `keep` that it records, from the oldest on. They are `pause` seconds apart.
    // The present schedule keeps 2, and another 9.
    let gone_after = |pause: u64, recorded: &[Option<u32>]| {
        let entries = Vec::from_iter((1..).zip(recorded).map(|(number, keep)| {
            let mut entry = template.clone();
            let manifest = entry.manifest.as_mut().unwrap();
            manifest.description.snapshot_number = number;
            manifest.description.created_at = number * pause;
            manifest.origin = Some(Origin {
                cluster: "c".into(),
                cluster_id: "1".into(),
                generation: 0,
                is_scheduled: true,
                uptime: number * pause,
                rules: keep.map(rules).unwrap_or_default(),
            });
            entry
        }));
        let retention_under = |recorded: &BackupRules| Retention {
            keep: if *recorded == rules(9) { 9 } else { 2 },
            keep_daily: u32::from(*recorded == rules(3)),
            ..Retention::default()
        };
        let gone =
            expired_under_own_rules(&Vec::from_iter(&entries), &rules(9), retention_under, 100 * pause);
        BTreeSet::from_iter(gone.iter().map(|entry| entry.sequence().unwrap()[1]))
    };
    let gone = |recorded: &[Option<u32>]| gone_after(60, recorded);
    let [short, long, detour] = [Some(2), Some(9), Some(1)];
    let with_detour = [short, detour, detour, detour];
    assert_eq!(
        gone_after(5, &with_detour),
        [2].into(),
        "the first backup is not two minutes old"
    );
    assert_eq!(gone(&with_detour), [1, 2].into());
    let daily = Some(3);
    assert_eq!(
        gone(&[daily, short, short, short]),
        [2].into(),
        "no other rule's backup stands for the day"
    );
    assert_eq!(gone(&[long, long, short, short, short]), [3].into());
    assert_eq!(gone(&[None, None, long, short, short]), [].into());
    assert_eq!(gone(&[None, None, short]), [1].into());
    assert_eq!(gone(&[None, None, None]), [].into());
    assert_eq!(gone(&[None, None, None, short, short, short]), [4].into());
}

#[tokio::test]
async fn a_prune_deletes_what_killed_commands_have_left_and_no_foreign_file() {
    let directory = tempfile::tempdir().unwrap();
    let root = directory.path();
    fs::create_dir(root.join("System Volume Information")).unwrap();
    let location = Location::Directory(root.into());
    let repository = Repository::open_or_create(&location, &[]).await.unwrap();
    assert!(repository.is_new() && !Repository::open_or_create(&location, &[]).await.unwrap().is_new());
    volume_with([(1, 1)]).back_up(&repository, false).await.unwrap();
    let object = objects(&location).remove(0);
    assert_eq!(object.metadata().unwrap().permissions().mode() & 0o007, 0);
    let find_lock = async |_: &_| {
        Ok(fs::read_dir(root.join("locks"))
            .unwrap()
            .next()
            .unwrap()
            .unwrap()
            .path())
    };
    let lock = repository.locked(Holder::Prune, find_lock).await.unwrap();
    let left = [
        lock,
        root.join("backups/v/s1#1"),
        format!("{}#7", object.display()).into(),
    ];
    let foreign = [
        "backups/Thumbs.db",
        "backups/v/._s0",
        "backups/v/s0 (1)",
        "backups/v/Icon\r",
        "locks/.DS_Store",
        "objects/x",
    ]
    .map(|name| root.join(name));
    left.iter()
        .chain(&foreign)
        .for_each(|path| fs::write(path, "x").unwrap());
    assert_eq!(
        repository
            .prune(|all| Ok(all.iter().collect()), false)
            .await
            .unwrap()
            .deleted
            .len(),
        1
    );
    assert!(foreign.iter().all(|path| path.exists()) && !left.iter().any(|path| path.exists()));
}

#[tokio::test]
async fn nothing_is_written_below_an_empty_mount_point() {
    let (directory, location, repository) = repository(&[]).await;
    fs::rename(location.to_string(), directory.path().join("unmounted")).unwrap();
    fs::create_dir(location.to_string()).unwrap();
    let error = volume_with([(1, 1)])
        .back_up(&repository, false)
        .await
        .unwrap_err();
    weft_message::assert_says!(error, "mounted");
    assert_eq!(fs::read_dir(location.to_string()).unwrap().count(), 0);
}

#[test]
fn the_locations_of_other_tools_are_refused_without_their_passwords() {
    for text in [
        "s3:host/bucket",
        "nas:/export",
        "me@nas:repo",
        r"\\nas\share",
        "//no-such-nas/share",
        "s3://id:hunter2@b",
    ] {
        assert!(
            !text
                .parse::<Location>()
                .unwrap_err()
                .to_string()
                .contains("hunter2")
        );
    }
    assert!("./a:b".parse::<Location>().is_ok());
}

#[tokio::test]
async fn a_prune_stops_at_a_link_whose_target_is_away() {
    let (directory, location, repository) = repository(&[]).await;
    volume_with([(1, 1)]).back_up(&repository, false).await.unwrap();
    for (index, name) in ["backups/v/s0", "backups/v", "backups"].iter().enumerate() {
        fs::rename(
            format!("{location}/{name}"),
            directory.path().join(index.to_string()),
        )
        .unwrap();
        std::os::unix::fs::symlink("away", format!("{location}/{name}")).unwrap();
        assert!(repository.prune(|_| Ok(Vec::new()), false).await.is_err());
    }
    assert_eq!(objects(&location).len(), 2);
}

#[tokio::test]
async fn retention_keeps_the_last_good_backup_without_a_verification() {
    let (_directory, location, repository) = repository(&[]).await;
    let mut volume = Volume::default();
    for image in [
        [(1, 1), (2, 2)],
        [(1, 1), (2, 3)],
        [(1, 4), (2, 3)],
        [(1, 4), (2, 5)],
    ] {
        volume.snapshots.push(image.into());
        volume.back_up(&repository, false).await.unwrap();
    }
    let chunk = repository::object_path(codec::Codec::new(None).id(&data(4)));
    fs::write(format!("{location}/{chunk}"), "cut").unwrap();
    let rules = Retention {
        keep: 1,
        ..Retention::default()
    };
    let pruned = repository
        .expire(|all| Ok(expired(&Vec::from_iter(all), &rules, 0)), false)
        .await
        .unwrap();
    assert_eq!(
        Vec::from_iter(pruned.deleted.iter().map(|backup| &backup.name)),
        ["s0"]
    );
}

#[tokio::test]
async fn a_backup_notices_that_inherited_objects_were_removed() {
    let (_directory, location, repository) = repository(&[]).await;
    let mut volume = volume_with([(1, 1), (2, 2)]);
    volume.back_up(&repository, false).await.unwrap();
    for path in objects(&location) {
        fs::remove_file(&path).unwrap();
        volume.snapshots.push(volume.snapshots[0].clone());
        volume.back_up(&repository, false).await.unwrap();
        assert!(path.exists());
    }
}

#[tokio::test]
async fn no_prune_starts_during_a_restore() {
    struct Pruner<'a>(&'a Repository);
    impl Sink for Pruner<'_> {
        async fn write(&self, _: u64, _: Vec<u8>) -> Result<()> {
            self.0
                .prune(|all| Ok(all.iter().collect()), false)
                .await
                .map(drop)
        }
    }
    let (_directory, _, repository) = repository(&[]).await;
    let manifest = volume_with([(1, 1)]).back_up(&repository, false).await.unwrap();
    assert!(
        repository
            .restore_from(&manifest, &Pruner(&repository), 0)
            .await
            .unwrap_err()
            .is_locked()
    );
}
