//! Backups of a volume in memory, to a directory.

mod increments;
mod manifests;
mod upkeep;

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::fs;
use std::ops::Range;

use rand::rngs::SmallRng;
use rand::{Rng as _, SeedableRng as _};
use weft_encryption::ClusterKey;
use weft_proto::band::Geometry;

use super::*;
use crate::lock::Holder;

/// The number that fills each chunk that is not all zeroes.
type Image = BTreeMap<u64, u64>;

const CHUNKS: u64 = 2100;

fn data(number: u64) -> Vec<u8> {
    number.to_le_bytes().repeat(CHUNK_BYTES as usize / 8)
}

/// The snapshots of a volume. The last is backed up.
#[derive(Default)]
struct Volume {
    snapshots: Vec<Image>,
    /// Reads or writes from this chunk on fail.
    fails_at: Cell<Option<u64>>,
    transfers: Cell<u64>,
    restored: RefCell<Image>,
    done_bytes: Cell<u64>,
}

impl Volume {
    fn transfer(&self, offset: u64) -> Result<u64> {
        self.transfers.update(|count| count + 1);
        let chunk = offset / CHUNK_BYTES;
        match self.fails_at.get().is_some_and(|first| chunk >= first) {
            true => Err(Error::Volume("interrupted".into())),
            false => Ok(chunk),
        }
    }

    async fn back_up(&self, repository: &Repository, full: bool) -> Result<Manifest> {
        repository
            .create(description(self.snapshots.len() - 1), self, full)
            .await
    }

    async fn restore(&self, repository: &Repository, manifest: &Manifest) -> Result<Image> {
        repository.write_chunks(manifest, self, 0).await?;
        Ok(self.restored.take())
    }
}

fn description(number: usize) -> Description {
    Description {
        name: BackupName {
            volume: "v".into(),
            name: format!("s{number}"),
        },
        volume_uuid: [1; 16],
        snapshot_uuid: [number as u8; 16],
        created_at: 1,
        snapshot_number: number as u64,
        size_bytes: CHUNKS * CHUNK_BYTES,
        block_bytes: 4096,
        geometry: Geometry { k: 2, m: 1 },
        pool: None,
        encrypted: false,
        compression: Default::default(),
        filters: Default::default(),
        labels: Default::default(),
        extra: Default::default(),
    }
}

impl Source for Volume {
    fn has_snapshot(&self, uuid: [u8; 16]) -> bool {
        usize::from(uuid[0]) < self.snapshots.len()
    }

    async fn changes(&self, since: Option<[u8; 16]>, offset: u64) -> Result<(Vec<Range<u64>>, Option<u64>)> {
        let (old, new) = (
            since.map(|uuid| &self.snapshots[usize::from(uuid[0])]),
            self.snapshots.last().unwrap(),
        );
        let chunks = offset.div_ceil(CHUNK_BYTES)..CHUNKS;
        let changed = chunks.filter(|chunk| old.and_then(|old| old.get(chunk)) != new.get(chunk));
        let ranges: Vec<_> = changed
            .take(70)
            .map(|chunk| chunk * CHUNK_BYTES + 4096..chunk * CHUNK_BYTES + 8192)
            .collect();
        let next = ranges.last().map(|last| last.end);
        Ok((ranges, next))
    }

    fn may_patch(&self) -> bool {
        false
    }

    async fn read(&self, ranges: &[Range<u64>]) -> Result<Vec<u8>> {
        let offset = ranges[0].start;
        Ok(data(
            *self
                .snapshots
                .last()
                .unwrap()
                .get(&self.transfer(offset)?)
                .unwrap_or(&0),
        ))
    }

    fn progress(&self, _: u64) {}
}

impl Sink for Volume {
    async fn write(&self, offset: u64, bytes: Vec<u8>) -> Result<()> {
        let number = u64::from_le_bytes(bytes[..8].try_into().unwrap());
        assert!(bytes == data(number));
        self.restored.borrow_mut().insert(self.transfer(offset)?, number);
        Ok(())
    }

    fn progress(&self, offset: u64) {
        self.done_bytes.set(offset);
    }
}

async fn repository(keys: &[ClusterKey]) -> (tempfile::TempDir, Location, Repository) {
    let directory = tempfile::tempdir().unwrap();
    let location = Location::Directory(directory.path().join("backups"));
    let repository = Repository::open_or_create(&location, keys).await.unwrap();
    (directory, location, repository)
}

fn objects(location: &Location) -> Vec<std::path::PathBuf> {
    let groups = fs::read_dir(format!("{location}/objects")).unwrap();
    groups
        .flat_map(|group| fs::read_dir(group.unwrap().path()).unwrap())
        .map(|file| file.unwrap().path())
        .collect()
}

#[tokio::test]
async fn each_backup_reads_only_changes_and_outlives_the_others() {
    let (_directory, location, repository) = repository(&[ClusterKey::from_bytes(&[1; 32])]).await;
    let (mut random, mut volume, mut image) = (SmallRng::seed_from_u64(1), Volume::default(), Image::new());
    for _ in 0..4 {
        for _ in 0..6 {
            image.insert(random.random_range(0..CHUNKS), random.random_range(1..20));
        }
        image.pop_first();
        volume.snapshots.push(image.clone());
        assert!(volume.back_up(&repository, false).await.unwrap().read_bytes <= 7 * CHUNK_BYTES);
    }
    for deleted in [1, 0, 1, 0] {
        for entry in repository.list(None).await.unwrap() {
            let manifest = entry.manifest.unwrap();
            let wanted = &volume.snapshots[manifest.description.snapshot_number as usize];
            assert_eq!(&volume.restore(&repository, &manifest).await.unwrap(), wanted);
        }
        let planned = repository
            .prune(|all| Ok(vec![&all[deleted]]), true)
            .await
            .unwrap();
        assert_eq!(
            repository
                .prune(|all| Ok(vec![&all[deleted]]), false)
                .await
                .unwrap(),
            planned
        );
    }
    assert_eq!(objects(&location), [] as [std::path::PathBuf; 0]);
}

#[tokio::test]
async fn an_interrupted_backup_and_an_interrupted_restore_go_on_where_they_were() {
    let (_directory, _, repository) = repository(&[]).await;
    let image: Image = (950..1050).map(|chunk| (chunk, chunk % 7 + 1)).collect();
    let volume = Volume {
        snapshots: vec![image.clone()],
        fails_at: Cell::new(Some(1030)),
        ..Volume::default()
    };
    assert!(volume.back_up(&repository, false).await.is_err());
    assert!(!repository.list(None).await.unwrap()[0].is_complete);
    repository.prune(|_| Ok(Vec::new()), false).await.unwrap();
    volume.fails_at.set(None);
    volume.transfers.set(0);
    let manifest = volume.back_up(&repository, false).await.unwrap();
    assert!(volume.transfers.get() <= 100 - 64);
    assert_eq!(repository.list(None).await.unwrap().len(), 1);

    volume.fails_at.set(Some(1027));
    assert!(volume.restore(&repository, &manifest).await.is_err());
    volume.fails_at.set(None);
    volume.transfers.set(0);
    repository
        .restore_from(&manifest, &volume, volume.done_bytes.get())
        .await
        .unwrap();
    assert_eq!(volume.restored.take(), image);
    assert!(volume.transfers.get() < 40);
}

#[tokio::test]
async fn damage_to_any_object_is_found_never_restored_and_repaired_by_a_full_backup() {
    for keys in [vec![], vec![ClusterKey::from_bytes(&[1; 32])]] {
        let (_directory, location, repository) = repository(&keys).await;
        let volume = Volume {
            snapshots: vec![Image::from([(3, 5), (2000, 6)])],
            ..Volume::default()
        };
        let manifest = volume.back_up(&repository, false).await.unwrap();
        let damaged = async || {
            repository
                .verify(&repository.list(None).await.unwrap(), |_| ())
                .await
                .unwrap()[0]
                .damaged
        };
        let paths = objects(&location);
        assert_eq!(paths.len(), 4);
        for (place, path) in paths.iter().enumerate() {
            match place % 2 {
                0 => fs::remove_file(path).unwrap(),
                _ => drop(fs::copy(&paths[0], path).unwrap()),
            }
            assert_eq!(damaged().await, 1);
            assert!(matches!(
                volume.restore(&repository, &manifest).await,
                Err(Error::Damaged { .. })
            ));
            volume.back_up(&repository, true).await.unwrap();
            assert_eq!(damaged().await, 0);
        }
        fs::write(format!("{location}/backups/v/s0"), [7; 99]).unwrap();
        assert_eq!(damaged().await, 1);
        assert!(matches!(
            repository.prune(|_| Ok(Vec::new()), false).await,
            Err(Error::Refused(_))
        ));
        assert_eq!(objects(&location).len(), 4);
    }
}

#[tokio::test]
#[expect(clippy::disallowed_methods, reason = "locks expire by the time of day")]
async fn a_prune_and_a_backup_exclude_each_other_until_a_lock_expires() {
    let (_directory, location, repository) = repository(&[]).await;
    let beside = async |first, second| {
        repository
            .locked(first, async |_| repository.locked(second, async |_| Ok(())).await)
            .await
    };
    assert!(beside(Holder::Backup, Holder::Backup).await.is_ok());
    assert!(
        beside(Holder::Backup, Holder::Prune).await.is_err()
            && beside(Holder::Prune, Holder::Backup).await.is_err()
    );
    let left = fs::File::create(format!("{location}/locks/killed.prune")).unwrap();
    assert!(beside(Holder::Backup, Holder::Backup).await.is_err());
    left.set_modified(std::time::SystemTime::now() - std::time::Duration::from_secs(601))
        .unwrap();
    assert!(beside(Holder::Backup, Holder::Backup).await.is_ok());
}

#[tokio::test]
async fn a_wrong_key_or_place_is_refused() {
    let key = |byte| ClusterKey::from_bytes(&[byte; 32]);
    let (directory, location, _) = repository(&[key(1)]).await;
    for keys in [vec![], vec![key(2)]] {
        let error = Repository::open_or_create(&location, &keys).await.err().unwrap();
        weft_message::assert_says!(error, key(1).id());
    }
    assert!(Repository::open(&location, &[key(2), key(1)]).await.is_ok());
    let parent = Location::Directory(directory.path().into());
    assert!(matches!(
        Repository::open_or_create(&parent, &[]).await,
        Err(Error::Refused(_))
    ));
    assert!(matches!(
        Repository::open(&parent, &[]).await,
        Err(Error::NotFound(_))
    ));
    assert_eq!(
        "S3://b/p/q/".parse::<Location>().unwrap().to_string(),
        "s3://b/p/q"
    );
    assert!(
        ["", "s3://", "s3://a@b/c", "s3://b/../c", "ftp://b"]
            .iter()
            .all(|text| text.parse::<Location>().is_err())
    );
}

/// The repositories of the fixture, each with its keys.
fn fixture() -> [(Location, Vec<ClusterKey>); 2] {
    let directory = std::path::Path::new(env!("CARGO_MANIFEST_DIR")).join("../../testing/fixtures/backup-1");
    [
        ("plain", vec![]),
        ("encrypted", vec![ClusterKey::from_bytes(&[7; 32])]),
    ]
    .map(|(name, keys)| (Location::Directory(directory.join(name)), keys))
}

fn fixture_images() -> [Image; 2] {
    [
        [(0, 1), (5, 2), (2050, 3)].into(),
        [(0, 1), (6, 4), (2050, 3)].into(),
    ]
}

async fn record_the_fixture() {
    for (location, keys) in fixture() {
        let repository = Repository::open_or_create(&location, &keys).await.unwrap();
        let mut volume = Volume::default();
        for image in fixture_images() {
            volume.snapshots.push(image);
            volume.back_up(&repository, false).await.unwrap();
        }
    }
}

#[tokio::test]
async fn repositories_of_format_1_restore() {
    if std::env::var_os("WEFT_RECORD_FIXTURE").is_some() {
        record_the_fixture().await;
    }
    for (location, keys) in fixture() {
        let repository = Repository::open(&location, &keys).await.unwrap();
        let mut images = Vec::new();
        for entry in repository.list(None).await.unwrap() {
            images.push(
                Volume::default()
                    .restore(&repository, &entry.manifest.unwrap())
                    .await
                    .unwrap(),
            );
        }
        assert_eq!(images, fixture_images());
    }
}
