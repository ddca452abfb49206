//! Repositories that have lost manifests or other parts.

use weft_state::services::Retention;

use super::upkeep::{damaged, volume_with};
use super::*;

async fn keep(repository: &Repository, keep: u32) -> Result<Pruned> {
    let rules = Retention {
        keep,
        ..Retention::default()
    };
    repository
        .expire(|all| Ok(expired(&Vec::from_iter(all), &rules, 0)), false)
        .await
}

#[tokio::test]
async fn no_prune_frees_the_data_of_a_backup_whose_manifest_is_away() {
    let (directory, location, repository) = repository(&[]).await;
    let mut volume = volume_with([(1, 1)]);
    volume.back_up(&repository, false).await.unwrap();
    let [manifest, aside] = [
        format!("{location}/backups/v/s0").into(),
        directory.path().join("aside"),
    ];
    fs::rename(&manifest, &aside).unwrap();
    volume.snapshots.push([(1, 2)].into());
    volume.back_up(&repository, false).await.unwrap();
    for refused in [
        keep(&repository, 14).await,
        repository.prune(|_| Ok(Vec::new()), false).await,
    ] {
        weft_message::assert_says!(refused.unwrap_err(), "manifests of v@s0,");
    }
    fs::rename(&aside, &manifest).unwrap();
    assert_eq!(keep(&repository, 14).await.unwrap(), Pruned::default());
    assert_eq!(damaged(&repository).await, 0);

    fs::remove_file(&manifest).unwrap();
    let repository = repository.forgetting_missing(true);
    assert_eq!(keep(&repository, 14).await.unwrap().deleted[0].name, "s0");
    assert_eq!(objects(&location).len(), 2);
    assert_eq!(repository.list_with_missing(None).await.unwrap().1, []);
}

#[tokio::test]
async fn a_repository_without_a_roster_is_not_emptied_and_gets_one() {
    let (directory, location, repository) = repository(&[]).await;
    volume_with([(1, 1)]).back_up(&repository, false).await.unwrap();
    let roster = format!("{location}/weft-backups.txt");
    let [manifests, aside] = [
        format!("{location}/backups").into(),
        directory.path().join("aside"),
    ];
    fs::remove_file(&roster).unwrap();
    fs::rename(&manifests, &aside).unwrap();
    assert!(keep(&repository, 14).await.unwrap().obstacle.is_some());
    assert_eq!(objects(&location).len(), 2);
    fs::rename(&aside, &manifests).unwrap();
    assert_eq!(keep(&repository, 14).await.unwrap(), Pruned::default());
    assert_eq!(fs::read_to_string(roster).unwrap(), "v@s0\n");
}

#[tokio::test]
async fn a_prune_leaves_an_empty_object_that_a_backup_needs() {
    let (_directory, location, repository) = repository(&[]).await;
    volume_with([(1, 1)]).back_up(&repository, false).await.unwrap();
    let chunk = format!(
        "{location}/{}",
        repository::object_path(codec::Codec::new(None).id(&data(1)))
    );
    fs::write(&chunk, []).unwrap();
    assert_eq!(keep(&repository, 1).await.unwrap().damaged.len(), 1);
    assert!(fs::exists(chunk).unwrap());
}

#[tokio::test]
async fn no_rule_deletes_a_backup_of_unknown_age() {
    let (_directory, location, repository) = repository(&[]).await;
    let mut volume = volume_with([(1, 1)]);
    volume.back_up(&repository, false).await.unwrap();
    volume.snapshots.push([(1, 2)].into());
    volume.back_up(&repository, false).await.unwrap();
    fs::write(format!("{location}/backups/v/s1"), [7; 99]).unwrap();
    assert!(matches!(keep(&repository, 1).await, Err(Error::Refused(_))));
    assert_eq!(objects(&location).len(), 4);
}

#[tokio::test]
async fn a_leftover_record_of_progress_is_not_reported_as_a_deleted_backup() {
    let (_directory, location, repository) = repository(&[]).await;
    let mut volume = volume_with([(1, 1)]);
    volume.back_up(&repository, false).await.unwrap();
    volume.snapshots.push([(1, 2)].into());
    volume.back_up(&repository, false).await.unwrap();
    let record = format!("{location}/partial/v/s0");
    fs::copy(format!("{location}/backups/v/s0"), &record).unwrap();
    assert_eq!(keep(&repository, 14).await.unwrap(), Pruned::default());
    assert!(!fs::exists(record).unwrap());
}

#[tokio::test]
async fn a_restore_skips_damaged_and_unreadable_objects_but_not_a_repository_that_is_offline() {
    #[derive(Default)]
    struct Lenient {
        volume: Volume,
        skipped: RefCell<Vec<Range<u64>>>,
    }
    impl Sink for Lenient {
        async fn write(&self, offset: u64, bytes: Vec<u8>) -> Result<()> {
            self.volume.write(offset, bytes).await
        }

        fn skips(&self, range: Range<u64>) -> bool {
            let chunks = range.start / CHUNK_BYTES..range.end / CHUNK_BYTES;
            self.skipped.borrow_mut().push(chunks);
            true
        }
    }
    let (directory, location, repository) = repository(&[]).await;
    let volume = volume_with([(1, 1), (2, 2), (1500, 3), (2050, 4)]);
    let manifest = volume.back_up(&repository, false).await.unwrap();
    for id in [codec::Codec::new(None).id(&data(2)), manifest.pages[&2]] {
        fs::remove_file(format!("{location}/{}", repository::object_path(id))).unwrap();
    }
    // Reading the start of a process's memory fails with EIO, as a bad sector does.
    let page = format!("{location}/{}", repository::object_path(manifest.pages[&2]));
    std::os::unix::fs::symlink("/proc/self/mem", page).unwrap();
    let sink = Lenient::default();
    repository.restore_from(&manifest, &sink, 0).await.unwrap();
    assert_eq!(sink.volume.restored.take(), [(1, 1), (2, 0), (1500, 3)].into());
    let mut skipped = sink.skipped.take();
    skipped.sort_by_key(|range| range.start);
    assert_eq!(skipped, [2..3, 2048..CHUNKS]);

    fs::rename(location.to_string(), directory.path().join("unmounted")).unwrap();
    let error = repository.restore_from(&manifest, &sink, 0).await.unwrap_err();
    weft_message::assert_says!(error, "gone away");
    assert_eq!(sink.skipped.take(), []);
}
