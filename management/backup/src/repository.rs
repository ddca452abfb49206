//! A repository: its key, its objects and its manifests.

use std::sync::Arc;

use object_store::path::Path;
use serde::{Deserialize, Serialize};
use tokio::sync::{OnceCell, watch};
use weft_encryption::{ClusterKey, VolumeKey};
use weft_message::message;
use weft_state::services::WrappedKey;

use crate::codec::{Codec, Id};
use crate::foreign::is_foreign;
use crate::page::{ENCODED_BYTES_MAX, Object, Page};
use crate::store::{Store, blocking};
use crate::{BackupName, Error, Location, Manifest, Result};

/// A repository has this format until it gets its first pack.
const FORMAT_OF_CHUNKS: u32 = 1;
/// Release 0.3.0 refuses this format. Its prune would delete the packs.
const FORMAT_OF_PACKS: u32 = 2;

pub(crate) const HEAD: &str = "weft-repository.json";
const HEAD_BYTES_MAX: usize = 4096;
pub(crate) const OBJECTS: &str = "objects";
pub(crate) const COMPLETE: &str = "backups";
pub(crate) const PARTIAL: &str = "partial";

/// Several times the manifest of the largest volume.
const MANIFEST_BYTES_MAX: usize = 32 << 20;

/// The one object that is never encrypted.
#[derive(Clone, Serialize, Deserialize)]
struct Head {
    format: u32,
    #[serde(with = "hex")]
    id: [u8; 16],
    key: Option<WrappedKey>,
}

impl Head {
    fn encode(&self) -> Vec<u8> {
        serde_json::to_vec(self).expect("it has only strings as keys")
    }
}

/// An open repository.
pub struct Repository {
    pub(crate) store: Store,
    codec: Arc<Codec>,
    head: Head,
    /// Set once the stored head is known to allow packs.
    allows_packs: OnceCell<()>,
    is_new: bool,
    pub(crate) forgets_missing: bool,
    /// Has a receiver for each lock of this process that is not deleted yet.
    pub(crate) locks: watch::Sender<()>,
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
        Self::open_store(Store::open(location, false).await?, location, keys).await
    }

    /// Does [`Self::open`], and first makes the repository if `location` is empty. The first of `keys` then encrypts it.
    ///
    /// # Errors
    /// `Refused` if `location` holds anything else, or its server has no conditional writes.
    pub async fn open_or_create(location: &Location, keys: &[ClusterKey]) -> Result<Self> {
        let store = Store::open(location, true).await?;
        let id: [u8; 16] = rand::random();
        if store.length(&HEAD.into()).await?.is_none() {
            store.check_mounted()?;
            let names = store.names(&Path::default()).await?;
            // Another command may have created it just now.
            if let Some(name) = names
                .iter()
                .find(|name| !name.starts_with(HEAD) && !is_foreign(name))
                && store.length(&HEAD.into()).await?.is_none()
            {
                return Err(Error::Refused(message!(
                    "{location} has `{}` and no {HEAD}; choose an empty place, or put that file back if it was lost",
                    name.escape_debug()
                )));
            }
            // With this name, the probe of another command does not count as a foreign file.
            let probe = format!("{HEAD}.probe-{}", hex::encode(id));
            store.check_conditional_writes(location, probe.into()).await?;
            let key = keys.first().map(|key| key.wrap(&VolumeKey::generate(), id));
            let format = FORMAT_OF_CHUNKS;
            store
                .write_new(&HEAD.into(), Head { format, id, key }.encode())
                .await?;
        }
        let opened = Self::open_store(store, location, keys).await?;
        Ok(Self {
            is_new: opened.head.id == id,
            ..opened
        })
    }

    async fn open_store(store: Store, location: &Location, keys: &[ClusterKey]) -> Result<Self> {
        let path = HEAD.into();
        let bytes = store
            .read(&path, HEAD_BYTES_MAX)
            .await?
            .ok_or_else(|| location.has_no_repository())?;
        let json: serde_json::Value = serde_json::from_slice(&bytes).unwrap_or_default();
        if let Some(format) = json["format"].as_u64().filter(|format| {
            ![FORMAT_OF_CHUNKS, FORMAT_OF_PACKS]
                .map(u64::from)
                .contains(format)
        }) {
            return Err(Error::Refused(message!(
                "{location} has format {format}; use a newer release of Weft"
            )));
        }
        let head: Head = serde_json::from_value(json).map_err(|_| Error::damaged(&path, "is malformed"))?;
        let key = match &head.key {
            None if keys.is_empty() => None,
            None => {
                return Err(Error::Refused(message!(
                    "{location} is not encrypted; leave out --key-file, or use a new repository"
                )));
            }
            Some(wrapped) => {
                let id = &wrapped.cluster_key;
                let key = keys.iter().find(|key| key.id() == id);
                let key = key.ok_or_else(|| {
                    Error::Refused(message!(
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
        Ok(Self {
            store,
            codec,
            head,
            allows_packs: OnceCell::new(),
            is_new: false,
            forgets_missing: false,
            locks: watch::Sender::new(()),
        })
    }

    /// Sets whether a prune gives up the backups whose manifests are missing, and frees their data.
    #[must_use]
    pub fn forgetting_missing(self, forgets_missing: bool) -> Self {
        Self {
            forgets_missing,
            ..self
        }
    }

    /// Whether [`Self::open_or_create`] has created it.
    #[must_use]
    pub fn is_new(&self) -> bool {
        self.is_new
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
    pub(crate) async fn with_codec<T: Send + 'static>(
        &self,
        work: impl FnOnce(&Codec) -> T + Send + 'static,
    ) -> T {
        let codec = Arc::clone(&self.codec);
        blocking(move || work(&codec)).await
    }

    /// Checks that the disk is still mounted or the bucket still there. Otherwise every object would look damaged.
    async fn check_present(&self) -> Result<()> {
        match self.store.read(&HEAD.into(), HEAD_BYTES_MAX).await {
            Ok(None) | Err(Error::Damaged { .. }) => Err(Error::Directory(message!(
                "the repository has gone away; check its disk or bucket, and run the command again"
            ))),
            read => read.map(drop),
        }
    }

    /// Raises the repository's format, before its first pack is stored.
    pub(crate) async fn allow_packs(&self) -> Result<()> {
        let raise = async || {
            if self.head.format == FORMAT_OF_PACKS {
                return Ok(());
            }
            self.check_present().await?;
            let head = Head {
                format: FORMAT_OF_PACKS,
                ..self.head.clone()
            };
            self.store.write(&HEAD.into(), head.encode()).await
        };
        self.allows_packs.get_or_try_init(raise).await.copied()
    }

    /// Reads an object of at most `bytes_max`, which is damaged unless `parse` accepts it.
    async fn get<T: Send + 'static>(
        &self,
        id: Id,
        bytes_max: usize,
        parse: impl FnOnce(Vec<u8>) -> Option<T> + Send + 'static,
    ) -> Result<T> {
        let path = object_path(id);
        let stored = self.store.read(&path, 2 * bytes_max).await;
        let stored = stored.and_then(|stored| stored.ok_or_else(|| Error::damaged(&path, "is missing")));
        if matches!(stored, Err(Error::Damaged { .. })) {
            self.check_present().await?;
        }
        let stored = stored?;
        self.with_codec(move |codec| codec.decode(id, stored, bytes_max).and_then(parse))
            .await
            .ok_or_else(|| Error::damaged(&path, "does not match its checksum"))
    }

    pub(crate) async fn get_object(&self, Object { id, bytes }: Object) -> Result<Vec<u8>> {
        self.get(id, bytes, move |plain| (plain.len() == bytes).then_some(plain))
            .await
    }

    /// Reads an index page. `None` stands for one of zeroes.
    pub(crate) async fn get_page(&self, id: Option<Id>) -> Result<Page> {
        match id {
            Some(id) => self.get(id, ENCODED_BYTES_MAX, |plain| Page::parse(&plain)).await,
            None => Ok(Page::default()),
        }
    }

    pub(crate) fn encode_manifest(&self, manifest: &Manifest) -> Vec<u8> {
        let json = serde_json::to_vec(manifest).expect("it has only strings as keys");
        [&self.codec.id(&json).0[..], &self.codec.encode(&json)].concat()
    }

    pub(crate) async fn put_manifest(&self, directory: &str, manifest: &Manifest) -> Result<()> {
        self.store
            .write(
                &manifest.description.name.path(directory),
                self.encode_manifest(manifest),
            )
            .await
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
            // On exFAT and SMB, volumes whose names differ only in case share a directory.
            let is_in_place = description
                .name
                .to_string()
                .eq_ignore_ascii_case(&name.to_string())
                && (directory == PARTIAL || *done_bytes == description.size_bytes);
            is_in_place.then_some(manifest)
        };
        let stored = self.store.read(&path, MANIFEST_BYTES_MAX).await?;
        stored
            .map(|stored| decode(stored).ok_or_else(|| Error::damaged(&path, "does not match its checksum")))
            .transpose()
    }
}
