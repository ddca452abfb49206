//! Reading any part of a backup, which fetches only the objects of that part.

use std::collections::{HashMap, HashSet, VecDeque};
use std::ops::Range;
use std::rc::Rc;

use futures_util::future::try_join_all;

use crate::pack::{self, BLOCK_BYTES};
use crate::page::{CHUNK_BLOCKS, Object, PAGE_BYTES, Page};
use crate::repository::object_path;
use crate::{Error, Manifest, Repository, Result};

/// The objects and the pages that stay in memory, with at most a MiB each.
const OBJECTS_KEPT: usize = 256;
const PAGES_KEPT: usize = 64;

/// The values that were used last, the newest first.
struct Recent<K, V>(VecDeque<(K, Rc<V>)>);

impl<K: PartialEq, V> Recent<K, V> {
    fn take(&mut self, key: &K) -> Option<Rc<V>> {
        let index = self.0.iter().position(|(known, _)| known == key)?;
        self.0.remove(index).map(|(_, value)| value)
    }

    fn put(&mut self, key: K, value: Rc<V>, capacity: usize) {
        self.0.push_front((key, value));
        self.0.truncate(capacity);
    }
}

/// Reads one backup. It takes no lock, so its reads fail once a prune has deleted the backup.
pub struct Reader {
    repository: Repository,
    manifest: Manifest,
    pages: Recent<u64, Page>,
    objects: Recent<Object, Vec<u8>>,
}

impl Reader {
    /// Starts with empty caches.
    #[must_use]
    pub fn new(repository: Repository, manifest: Manifest) -> Self {
        Self {
            repository,
            manifest,
            pages: Recent(VecDeque::new()),
            objects: Recent(VecDeque::new()),
        }
    }

    /// Reads a range whose ends are multiples of 4096.
    ///
    /// # Errors
    /// `Damaged` if an object of that range is.
    pub async fn read(&mut self, Range { mut start, end }: Range<u64>) -> Result<Vec<u8>> {
        let mut data = Vec::new();
        while start < end {
            let number = start / PAGE_BYTES;
            let page = match self.pages.take(&number) {
                Some(page) => page,
                None => Rc::new(
                    self.repository
                        .get_page(self.manifest.pages.get(&number).copied())
                        .await?,
                ),
            };
            self.pages.put(number, Rc::clone(&page), PAGES_KEPT);
            let block_at =
                |offset: u64| (offset - number * PAGE_BYTES).min(PAGE_BYTES) as usize / BLOCK_BYTES;
            self.read_blocks(&page, block_at(start)..block_at(end), &mut data)
                .await?;
            start = (number + 1) * PAGE_BYTES;
        }
        Ok(data)
    }

    async fn read_blocks(&mut self, page: &Page, blocks: Range<usize>, data: &mut Vec<u8>) -> Result<()> {
        let holder = |block: usize| match page.pack_of(block) {
            Some(index) => Some(page.pack(index)),
            None => page.chunk(block / CHUNK_BLOCKS),
        };
        let needed = HashSet::<Object>::from_iter(blocks.clone().filter_map(holder));
        let needed = Vec::from_iter(
            needed
                .into_iter()
                .map(|object| (object, self.objects.take(&object))),
        );
        let repository = &self.repository;
        let fetch = async |(object, known): (Object, Option<Rc<Vec<u8>>>)| match known {
            Some(contents) => Ok::<_, Error>((object, contents)),
            None => Ok((object, Rc::new(repository.get_object(object).await?))),
        };
        let objects = HashMap::<_, _>::from_iter(try_join_all(needed.into_iter().map(fetch)).await?);
        for block in blocks {
            let Some(object) = holder(block) else {
                data.resize(data.len() + BLOCK_BYTES, 0);
                continue;
            };
            let contents = &objects[&object];
            let found = match page.pack_of(block) {
                Some(_) => {
                    pack::blocks(contents).find_map(|(number, data)| (number == block).then_some(data))
                }
                None => contents.chunks(BLOCK_BYTES).nth(block % CHUNK_BLOCKS),
            };
            data.extend(found.ok_or_else(|| Error::damaged(&object_path(object.id), "lacks a block"))?);
        }
        for (object, contents) in objects {
            self.objects.put(object, contents, OBJECTS_KEPT);
        }
        Ok(())
    }
}
