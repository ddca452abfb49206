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
async fn a_backup_outlives_the_loss_of_its_manifest_or_the_copy() {
    let (_directory, location, repository) = repository(&[]).await;
    let volume = volume_with([(1, 1), (2, 2)]);
    volume.back_up(&repository, false).await.unwrap();
    let remove = |folder: &str| fs::remove_dir_all(format!("{location}/{folder}")).unwrap();
    let overwrite = |folder: &str| fs::write(format!("{location}/{folder}/v/s0"), [7; 99]).unwrap();
    let faults: [(&dyn Fn(&str), &str, u64); 3] = [
        (&remove, "copies", 0),
        (&remove, "backups", 1),
        (&overwrite, "backups", 1),
    ];
    for (fault, folder, reported) in faults {
        fault(folder);
        assert_eq!(damaged(&repository).await, reported);
        let manifest = repository.list(None).await.unwrap().remove(0).manifest.unwrap();
        assert_eq!(keep(&repository, 1).await.unwrap(), Pruned::default());
        assert_eq!(
            volume.restore(&repository, &manifest).await.unwrap(),
            volume.snapshots[0]
        );
        assert_eq!(damaged(&repository).await, 0);
    }
}

#[tokio::test]
async fn no_rule_empties_a_repository_whose_manifests_are_all_away() {
    let (_directory, location, repository) = repository(&[]).await;
    volume_with([(1, 1)]).back_up(&repository, false).await.unwrap();
    for folder in ["backups", "copies"] {
        fs::remove_dir_all(format!("{location}/{folder}")).unwrap();
    }
    assert!(keep(&repository, 14).await.unwrap().obstacle.is_some());
    assert_eq!(objects(&location).len(), 2);
    repository.prune(|_| Ok(Vec::new()), false).await.unwrap();
    assert_eq!(objects(&location).len(), 0);
    assert_eq!(keep(&repository, 14).await.unwrap(), Pruned::default());
}

#[tokio::test]
async fn no_rule_deletes_a_backup_of_unknown_age() {
    let (_directory, location, repository) = repository(&[]).await;
    let mut volume = volume_with([(1, 1)]);
    volume.back_up(&repository, false).await.unwrap();
    volume.snapshots.push([(1, 2)].into());
    volume.back_up(&repository, false).await.unwrap();
    for folder in ["backups", "copies"] {
        fs::write(format!("{location}/{folder}/v/s1"), [7; 99]).unwrap();
    }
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
async fn a_restore_can_skip_a_damaged_chunk_and_a_damaged_page() {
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
    let (_directory, location, repository) = repository(&[]).await;
    let volume = volume_with([(1, 1), (2, 2), (1500, 3), (2050, 4)]);
    let manifest = volume.back_up(&repository, false).await.unwrap();
    for id in [codec::Codec::new(None).id(&data(2)), manifest.pages[&2]] {
        fs::remove_file(format!("{location}/{}", repository::object_path(id))).unwrap();
    }
    let sink = Lenient::default();
    repository.restore_from(&manifest, &sink, 0).await.unwrap();
    assert_eq!(sink.volume.restored.take(), [(1, 1), (1500, 3)].into());
    let mut skipped = sink.skipped.take();
    skipped.sort_by_key(|range| range.start);
    assert_eq!(skipped, [2..3, 2048..CHUNKS]);
}
