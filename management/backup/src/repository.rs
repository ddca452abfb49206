//! A repository: its key, its objects and its manifests.

use std::sync::Arc;

use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use object_store::path::Path;
use object_store::{ObjectStore, ObjectStoreExt as _, PutMode};
use serde::{Deserialize, Serialize};
use weft_encryption::{ClusterKey, VolumeKey};
use weft_state::services::WrappedKey;

use crate::codec::{Codec, Id};
use crate::error::if_exists;
use crate::manifest::{PAGE_CHUNKS, Page};
use crate::{BackupName, CHUNK_BYTES, DEPTH, Error, Location, Manifest, Result};

const FORMAT: u32 = 1;
const HEAD: &str = "weft-repository.json";
pub(crate) const OBJECTS: &str = "objects";
pub(crate) const COMPLETE: &str = "backups";
pub(crate) const PARTIAL: &str = "partial";

/// Several times the manifest of the largest volume.
const MANIFEST_BYTES_MAX: usize = 32 << 20;

/// The one object that is never encrypted.
#[derive(Serialize, Deserialize)]
struct Head {
    format: u32,
    #[serde(with = "hex")]
    id: [u8; 16],
    key: Option<WrappedKey>,
}

/// An open repository.
pub struct Repository {
    pub(crate) store: Arc<dyn ObjectStore>,
    codec: Arc<Codec>,
    head: Head,
}

/// A backup as [`Repository::list`] finds it.
#[derive(Clone, Debug)]
pub struct Entry {
    /// Its name.
    pub name: BackupName,
    /// It can be restored. Otherwise it is being made, or was interrupted.
    pub is_complete: bool,
    /// `None` if that is damaged.
    pub manifest: Option<Manifest>,
}

impl Entry {
    pub(crate) fn path(&self) -> Path {
        self.name.path(if self.is_complete { COMPLETE } else { PARTIAL })
    }
}

pub(crate) fn object_path(id: Id) -> Path {
    let name = hex::encode(id.0);
    Path::from_iter([OBJECTS, &name[..2], &name])
}

impl Repository {
    /// Opens a repository with one of `keys`, or without any.
    ///
    /// # Errors
    /// `NotFound` if there is none. `Refused` if it needs another key, or none.
    pub async fn open(location: &Location, keys: &[ClusterKey]) -> Result<Self> {
        Self::open_store(location.open(false)?, location, keys).await
    }

    /// Does [`Self::open`], and first makes the repository if `location` is empty. The first of `keys` then encrypts it.
    ///
    /// # Errors
    /// `Refused` if `location` holds anything else.
    pub async fn open_or_create(location: &Location, keys: &[ClusterKey]) -> Result<Self> {
        let store = location.open(true)?;
        if if_exists(store.head(&HEAD.into()).await)?.is_none() {
            let found = store.list_with_delimiter(None).await?;
            let mut names = found
                .objects
                .into_iter()
                .map(|object| object.location)
                .chain(found.common_prefixes);
            if let Some(name) = names.find(|name| ![HEAD, "lost+found"].contains(&name.as_ref())) {
                return Err(Error::Refused(format!(
                    "{location} has {name} and no {HEAD}; choose an empty place"
                )));
            }
            let id = rand::random();
            let key = keys.first().map(|key| key.wrap(&VolumeKey::generate(), id));
            let head = serde_json::to_vec(&Head {
                format: FORMAT,
                id,
                key,
            })
            .expect("it has only strings as keys");
            match store
                .put_opts(&HEAD.into(), head.into(), PutMode::Create.into())
                .await
            {
                Ok(_) | Err(object_store::Error::AlreadyExists { .. }) => {}
                Err(error) => return Err(error.into()),
            }
        }
        Self::open_store(store, location, keys).await
    }

    async fn open_store(
        store: Arc<dyn ObjectStore>,
        location: &Location,
        keys: &[ClusterKey],
    ) -> Result<Self> {
        let path = HEAD.into();
        let bytes = read(&*store, &path, 4096)
            .await?
            .ok_or_else(|| location.has_no_repository())?;
        let json: serde_json::Value = serde_json::from_slice(&bytes).unwrap_or_default();
        if let Some(format) = json["format"]
            .as_u64()
            .filter(|format| *format != u64::from(FORMAT))
        {
            return Err(Error::Refused(format!(
                "{location} has format {format}; use a newer release of Weft"
            )));
        }
        let head: Head = serde_json::from_value(json).map_err(|_| Error::damaged(&path, "is malformed"))?;
        let key = match &head.key {
            None if keys.is_empty() => None,
            None => {
                return Err(Error::Refused(format!(
                    "{location} is not encrypted; leave out --key-file, or use a new repository"
                )));
            }
            Some(wrapped) => {
                let id = &wrapped.cluster_key;
                let key = keys.iter().find(|key| key.id() == id);
                let key = key.ok_or_else(|| {
                    Error::Refused(format!(
                        "{location} is encrypted; give the key {id} with --key-file"
                    ))
                })?;
                Some(
                    key.unwrap(wrapped, head.id)
                        .map_err(|_| Error::damaged(&path, "has a key that does not unwrap"))?,
                )
            }
        };
        let codec = Arc::new(Codec::new(key.as_ref()));
        Ok(Self { store, codec, head })
    }

    /// Returns eight hexadecimal digits that tell it from other repositories.
    #[must_use]
    pub fn short_id(&self) -> String {
        hex::encode(&self.head.id[..4])
    }

    /// Whether it has a key.
    #[must_use]
    pub fn is_encrypted(&self) -> bool {
        self.head.key.is_some()
    }

    /// Runs the codec on another thread, so that several cores work on a backup.
    async fn with_codec<T: Send + 'static>(&self, work: impl FnOnce(&Codec) -> T + Send + 'static) -> T {
        let codec = Arc::clone(&self.codec);
        let done = tokio::task::spawn_blocking(move || work(&codec)).await;
        done.unwrap_or_else(|error| std::panic::resume_unwind(error.into_panic()))
    }

    /// Stores an object, unless it exists and `overwrite` is not set. Returns its ID, and the bytes that were stored.
    pub(crate) async fn put_object(&self, plain: Vec<u8>, overwrite: bool) -> Result<(Id, u64)> {
        if plain.iter().all(|byte| *byte == 0) {
            return Ok((Id::ZEROES, 0));
        }
        let (id, plain) = self.with_codec(move |codec| (codec.id(&plain), plain)).await;
        let path = object_path(id);
        if !overwrite && if_exists(self.store.head(&path).await)?.is_some() {
            return Ok((id, 0));
        }
        let stored = self.with_codec(move |codec| codec.encode(&plain)).await;
        let bytes = stored.len() as u64;
        self.store.put(&path, stored.into()).await?;
        Ok((id, bytes))
    }

    async fn get_object(&self, id: Id, bytes: usize) -> Result<Vec<u8>> {
        let path = object_path(id);
        let stored = read(&*self.store, &path, 2 * bytes)
            .await?
            .ok_or_else(|| Error::damaged(&path, "is missing"))?;
        let plain = self
            .with_codec(move |codec| codec.decode(id, stored, bytes))
            .await;
        plain
            .filter(|plain| plain.len() == bytes)
            .ok_or_else(|| Error::damaged(&path, "does not match its checksum"))
    }

    pub(crate) async fn get_chunk(&self, id: Id) -> Result<Vec<u8>> {
        self.get_object(id, CHUNK_BYTES as usize).await
    }

    /// Reads an index page. `None` stands for one of zeroes.
    pub(crate) async fn get_page(&self, id: Option<Id>) -> Result<Page> {
        let Some(id) = id else {
            return Ok(vec![Id::ZEROES; PAGE_CHUNKS as usize]);
        };
        let bytes = self
            .get_object(id, PAGE_CHUNKS as usize * size_of::<Id>())
            .await?;
        Ok(bytes.as_chunks().0.iter().copied().map(Id).collect())
    }

    pub(crate) async fn put_manifest(
        &self,
        directory: &str,
        manifest: &Manifest,
        mode: PutMode,
    ) -> Result<()> {
        let json = serde_json::to_vec(manifest).expect("it has only strings as keys");
        let stored = [&self.codec.id(&json).0[..], &self.codec.encode(&json)].concat();
        let path = manifest.description.name.path(directory);
        self.store.put_opts(&path, stored.into(), mode.into()).await?;
        Ok(())
    }

    pub(crate) async fn get_manifest(&self, directory: &str, name: &BackupName) -> Result<Option<Manifest>> {
        let path = name.path(directory);
        let decode = |stored: Vec<u8>| {
            let (id, stored) = stored.split_first_chunk()?;
            let manifest =
                Manifest::parse(&self.codec.decode(Id(*id), stored.to_vec(), MANIFEST_BYTES_MAX)?)?;
            let Manifest {
                description,
                done_bytes,
                ..
            } = &manifest;
            let is_in_place =
                description.name == *name && (directory == PARTIAL || *done_bytes == description.size_bytes);
            is_in_place.then_some(manifest)
        };
        let stored = read(&*self.store, &path, MANIFEST_BYTES_MAX).await?;
        stored
            .map(|stored| decode(stored).ok_or_else(|| Error::damaged(&path, "does not match its checksum")))
            .transpose()
    }

    /// Lists the backups of a volume, or for `None` of all, by volume and from the oldest to the newest.
    ///
    /// # Errors
    /// The store fails. Damage is no error here.
    pub async fn list(&self, volume: Option<&str>) -> Result<Vec<Entry>> {
        let mut entries = Vec::new();
        // In this order a backup that is completed meanwhile is found at least once.
        for directory in [PARTIAL, COMPLETE] {
            let prefix = Path::from_iter([directory].into_iter().chain(volume));
            let found: Vec<_> = self.store.list(Some(&prefix)).try_collect().await?;
            let names = found.iter().filter_map(|object| {
                let (volume, name) = object.location.as_ref().split_once('/')?.1.split_once('/')?;
                let (volume, name) = (volume.to_owned(), name.to_owned());
                Some(BackupName { volume, name })
            });
            let read = async |name: BackupName| {
                let manifest = match self.get_manifest(directory, &name).await {
                    Ok(None) => return Ok(None),
                    Err(Error::Damaged { .. }) => None,
                    found => found?,
                };
                let is_complete = directory == COMPLETE;
                Ok::<_, Error>(Some(Entry {
                    name,
                    is_complete,
                    manifest,
                }))
            };
            let read: Vec<Option<Entry>> = stream::iter(names)
                .map(read)
                .buffered(DEPTH)
                .try_collect()
                .await?;
            entries.extend(read.into_iter().flatten());
        }
        let age = |entry: &Entry| {
            let description = &entry.manifest.as_ref()?.description;
            Some((description.created_at, description.snapshot_number))
        };
        entries.sort_by_key(|entry| (entry.name.volume.clone(), age(entry), entry.name.name.clone()));
        Ok(entries)
    }
}

/// Reads an object, if it exists.
async fn read(store: &dyn ObjectStore, path: &Path, bytes_max: usize) -> Result<Option<Vec<u8>>> {
    match if_exists(store.get(path).await)? {
        Some(found) if found.meta.size > bytes_max as u64 => Err(Error::damaged(path, "is too large")),
        Some(found) => Ok(Some(found.bytes().await?.into())),
        None => Ok(None),
    }
}
