//! Increments that store single blocks.

use futures_util::TryStreamExt as _;

use super::upkeep::damaged;
use super::*;
use crate::page::PAGE_BYTES;

/// The number that fills each block that is not all zeroes.
type Blocks = BTreeMap<u64, u64>;

/// The first block that the tests use, shortly before the end of an index page.
const FIRST: u64 = PAGE_BYTES / 4096 - 512;

#[derive(Default)]
struct Disk {
    snapshots: Vec<Blocks>,
    is_at_level_8: bool,
    /// Reads from this offset on fail.
    fails_at: Option<u64>,
}

impl Source for Disk {
    fn has_snapshot(&self, _: [u8; 16]) -> bool {
        true
    }

    async fn changes(&self, since: Option<[u8; 16]>, offset: u64) -> Result<(Vec<Range<u64>>, Option<u64>)> {
        let old = since.map(|uuid| &self.snapshots[usize::from(uuid[0])]);
        let new = self.snapshots.last().unwrap();
        let blocks = (offset / 4096).max(FIRST)..FIRST + 1024;
        let changed = blocks.filter(|block| old.and_then(|old| old.get(block)) != new.get(block));
        let ranges = Vec::from_iter(changed.take(50).map(|block| block * 4096..(block + 1) * 4096));
        let next = ranges.last().map(|last| last.end);
        Ok((ranges, next))
    }

    fn may_patch(&self) -> bool {
        !self.is_at_level_8
    }

    async fn read(&self, ranges: &[Range<u64>]) -> Result<Vec<u8>> {
        if self.fails_at.is_some_and(|offset| ranges[0].start >= offset) {
            return Err(Error::Volume("interrupted".into()));
        }
        let blocks = ranges
            .iter()
            .flat_map(|range| range.start / 4096..range.end / 4096);
        let number = |block| self.snapshots.last().unwrap().get(&block).copied().unwrap_or(0);
        Ok(Vec::from_iter(blocks.map(|block| number(block).to_le_bytes().repeat(512))).concat())
    }

    fn progress(&self, _: u64) {}
}

impl Disk {
    /// Takes a snapshot in which `changes` are made. The number 0 trims a block.
    fn change(&mut self, changes: impl IntoIterator<Item = (u64, u64)>) {
        let mut blocks = self.snapshots.last().cloned().unwrap_or_default();
        blocks.extend(changes.into_iter().map(|(block, number)| (FIRST + block, number)));
        blocks.retain(|_, number| *number != 0);
        self.snapshots.push(blocks);
    }

    async fn back_up(&self, repository: &Repository) -> Result<Manifest> {
        repository
            .create(description(self.snapshots.len() - 1), self, false)
            .await
    }
}

fn blocks_in(offset: u64, data: &[u8]) -> impl Iterator<Item = (u64, u64)> {
    let numbers = data.chunks(4096).map(|block| {
        assert!(block[8..] == block[..4088]);
        u64::from_le_bytes(block[..8].try_into().unwrap())
    });
    (offset / 4096..).zip(numbers).filter(|(_, number)| *number != 0)
}

async fn restored(
    repository: &Repository,
    manifest: &Manifest,
    skips: &dyn Fn(Range<u64>) -> bool,
) -> Result<Blocks> {
    let chunks: Vec<_> = repository.contents(manifest, skips).try_collect().await?;
    Ok(chunks
        .iter()
        .flat_map(|(offset, data)| blocks_in(*offset, data))
        .collect())
}

fn format_of(location: &Location) -> u64 {
    let head = fs::read(format!("{location}/weft-repository.json")).unwrap();
    serde_json::from_slice::<serde_json::Value>(&head).unwrap()["format"]
        .as_u64()
        .unwrap()
}

#[tokio::test]
async fn each_increment_restores_whatever_was_interrupted_or_pruned() {
    let keys = [ClusterKey::from_bytes(&[1; 32])];
    let (_directory, location, repository) = repository(&keys).await;
    let mut random = SmallRng::seed_from_u64(1);
    let mut disk = Disk::default();
    disk.change((0..700).map(|block| (block, block + 1)));
    for round in 0..40 {
        if round % 5 == 0 {
            disk.fails_at = Some(PAGE_BYTES);
            let _may_need_no_such_read = disk.back_up(&repository).await;
            disk.fails_at = None;
        }
        disk.is_at_level_8 = round % 17 == 16;
        disk.back_up(&repository).await.unwrap();
        if round > 3 {
            let index = random.random_range(0..4);
            let pruned = repository
                .expire(|all| Ok(vec![&all[index]]), false)
                .await
                .unwrap();
            assert_eq!(pruned.damaged, []);
        }
        for manifest in repository
            .list(None)
            .await
            .unwrap()
            .into_iter()
            .flat_map(|entry| entry.manifest)
        {
            let wanted = &disk.snapshots[manifest.description.snapshot_number as usize];
            assert_eq!(
                &restored(&repository, &manifest, &|_| false).await.unwrap(),
                wanted
            );
            let mut reader = Reader::new(Repository::open(&location, &keys).await.unwrap(), manifest);
            let part = FIRST + random.random_range(0..512)..FIRST + random.random_range(512..1100);
            let data = reader.read(part.start * 4096..part.end * 4096).await.unwrap();
            let wanted = wanted
                .range(part.clone())
                .map(|(block, number)| (*block, *number));
            assert!(blocks_in(part.start * 4096, &data).eq(wanted));
        }
        let count = [1, 3, 40, 200][random.random_range(0..4)];
        disk.change((0..count).map(|_| (random.random_range(0..1024), random.random_range(0..9))));
    }
    assert_eq!(damaged(&repository).await, 0);
    repository
        .prune(|all| Ok(all.iter().collect()), false)
        .await
        .unwrap();
    assert_eq!(objects(&location).len(), 0);
}

#[tokio::test]
async fn the_format_rises_only_with_the_first_pack() {
    let (_directory, location, repository) = repository(&[]).await;
    let mut disk = Disk::default();
    for (is_at_level_8, number, read_bytes, format) in [
        (false, 1, CHUNK_BYTES, 1),
        (true, 2, CHUNK_BYTES, 1),
        (false, 3, 4096, 2),
    ] {
        disk.is_at_level_8 = is_at_level_8;
        disk.change([(7, number)]);
        assert_eq!(disk.back_up(&repository).await.unwrap().read_bytes, read_bytes);
        assert_eq!(format_of(&location), format);
    }
}

#[tokio::test]
async fn a_damaged_pack_loses_only_its_blocks_and_the_next_backup_stores_them_again() {
    let (_directory, location, repository) = repository(&[]).await;
    let mut disk = Disk::default();
    disk.change([(1, 1), (2, 2)]);
    disk.back_up(&repository).await.unwrap();
    disk.change([(2, 3)]);
    let manifest = disk.back_up(&repository).await.unwrap();
    let page = repository.get_page(Some(manifest.pages[&0])).await.unwrap();
    fs::write(
        format!("{location}/{}", repository::object_path(page.pack(0).id)),
        [7; 99],
    )
    .unwrap();
    assert_eq!(damaged(&repository).await, 1);
    let strict = restored(&repository, &manifest, &|_| false).await;
    assert!(matches!(strict, Err(Error::Damaged { .. })));
    let lenient = restored(&repository, &manifest, &|range| range.end - range.start == 4096).await;
    assert_eq!(lenient.unwrap(), [(FIRST + 1, 1)].into());
    disk.change([]);
    assert_eq!(disk.back_up(&repository).await.unwrap().read_bytes, 4096);
    assert_eq!(damaged(&repository).await, 0);
}

#[tokio::test]
async fn a_repository_of_format_2_restores() {
    let fixtures = std::path::Path::new(env!("CARGO_MANIFEST_DIR")).join("../../testing/fixtures");
    let location = Location::Directory(fixtures.join("backup-2"));
    let keys = [ClusterKey::from_bytes(&[7; 32])];
    let mut disk = Disk::default();
    for changes in [[(1, 1), (600, 2)], [(1, 0), (2, 3)], [(3, 4), (1000, 5)]] {
        disk.change(changes);
        if std::env::var_os("WEFT_RECORD_FIXTURE").is_some() {
            disk.back_up(&Repository::open_or_create(&location, &keys).await.unwrap())
                .await
                .unwrap();
        }
    }
    let repository = Repository::open(&location, &keys).await.unwrap();
    let mut found = Vec::new();
    for entry in repository.list(None).await.unwrap() {
        found.push(
            restored(&repository, &entry.manifest.unwrap(), &|_| false)
                .await
                .unwrap(),
        );
    }
    assert_eq!((format_of(&location), found), (2, disk.snapshots));
}
