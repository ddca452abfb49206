//! A repository in a directory, which may be a share of a NAS or a USB disk.
//!
//! `object_store` has a store for directories too. It needs hard links, makes files readable for all, fails on the names of
//! other programs' files, and recreates the repository's path after the disk is unmounted.

use std::collections::BTreeSet;
use std::fs::{self, DirBuilder, Permissions};
use std::io::{self, ErrorKind, Read as _, Write as _};
use std::os::unix::fs::{DirBuilderExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use object_store::path::Path as Key;
use rustix::io::Errno;
use tempfile::TempPath;
use weft_message::message;

use super::{File, blocking, mounts};
use crate::foreign::is_foreign;
use crate::repository::{HEAD, OBJECTS};
use crate::{Error, Result};

/// A file that a prune deletes first, so that it can write its lock on a full disk.
pub(super) const RESERVE: &str = "reserve";
const RESERVE_BYTES: usize = 128 << 10;

pub(crate) struct Directory {
    root: PathBuf,
    /// The permissions of new directories. A group that may write to the root shares the repository.
    mode: u32,
}

fn if_exists<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    match result {
        Err(error) if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory) => Ok(None),
        result => result.map(Some),
    }
}

/// Does [`if_exists`], but a link whose target is away is an error: a prune must not conclude that there are no backups.
fn if_present<T>(path: &Path, result: io::Result<T>) -> io::Result<Option<T>> {
    let is_own = || !is_foreign(&path.file_name().unwrap_or_default().to_string_lossy());
    match result {
        Err(error) if error.kind() == ErrorKind::NotFound && path.is_symlink() && is_own() => Err(error),
        result => if_exists(result),
    }
}

fn explain(verb: &str, path: &Path, error: &io::Error) -> Error {
    let remedy = match error.kind() {
        ErrorKind::StorageFull | ErrorKind::QuotaExceeded => {
            message!("; make room with `weft backup prune`, and the next backup resumes")
        }
        ErrorKind::ReadOnlyFilesystem => {
            message!("; mount it for writing, and for an agent add it to ReadWritePaths of its unit")
        }
        ErrorKind::PermissionDenied => message!("; run the command as the user who owns the repository"),
        ErrorKind::NotFound => message!("; check that its disk is mounted"),
        _ => message!(""),
    };
    Error::Directory(message!("cannot {verb} {}: {error}{remedy}", path.display()))
}

impl Directory {
    pub(super) fn open(root: PathBuf, create: bool) -> Result<Option<Self>> {
        if create && !root.is_dir() {
            mounts::check(&root)?;
            if let Err(error) = DirBuilder::new().mode(0o700).create(&root)
                && !root.is_dir()
            {
                return Err(Error::Invalid(
                    explain("create the directory", &root, &error).to_string().into(),
                ));
            }
        }
        let found = if_exists(root.metadata()).map_err(|error| explain("open", &root, &error))?;
        Ok(found.filter(fs::Metadata::is_dir).map(|found| {
            let is_shared = found.permissions().mode() & 0o020 != 0;
            Self {
                root,
                mode: if is_shared { 0o770 } else { 0o700 },
            }
        }))
    }

    pub(super) fn root(&self) -> &Path {
        &self.root
    }

    /// Runs `work` with the path of `key` on a blocking thread.
    pub(super) async fn run<T: Send + 'static>(
        self: &Arc<Self>,
        verb: &'static str,
        key: &Key,
        work: impl FnOnce(&Self, &Path) -> io::Result<T> + Send + 'static,
    ) -> Result<T> {
        let this = Arc::clone(self);
        let path = self.root.join(key.as_ref());
        blocking(move || work(&this, &path).map_err(|error| explain(verb, &path, &error))).await
    }

    fn create_directory(&self, path: &Path) -> io::Result<()> {
        if path.is_dir() {
            return Ok(());
        }
        // The disk may have been unmounted.
        self.root.join(HEAD).metadata()?;
        self.create_directory(parent(path))?;
        match DirBuilder::new().mode(self.mode).create(path) {
            Err(error) if error.kind() != ErrorKind::AlreadyExists => return Err(error),
            Err(_) => {}
            Ok(()) => self.share(path, 0o070),
        }
        sync_directory(parent(path))
    }

    /// Gives the group of a shared repository the rights that the umask has withheld.
    fn share(&self, path: &Path, rights: u32) {
        if self.mode & rights != 0 {
            // Some network file systems have fixed modes.
            let add = |found: fs::Metadata| Permissions::from_mode(found.permissions().mode() | rights);
            let _ = path
                .metadata()
                .and_then(|found| fs::set_permissions(path, add(found)));
        }
    }

    fn stage(&self, path: &Path, bytes: &[u8]) -> io::Result<TempPath> {
        self.create_directory(parent(path))?;
        let mut name = path.file_name().unwrap_or_default().to_owned();
        name.push(format!("#{}", rand::random::<u64>()));
        let staged = tempfile::Builder::new()
            .prefix(&name)
            .rand_bytes(0)
            .permissions(Permissions::from_mode(self.mode & 0o666))
            .tempfile_in(parent(path));
        // The library's errors would name the temporary file.
        let (mut file, staged) = staged.map_err(|error| error.kind())?.into_parts();
        self.share(&staged, 0o060);
        file.write_all(bytes)?;
        file.sync_all()?;
        Ok(staged)
    }

    pub(super) fn write(&self, path: &Path, bytes: &[u8]) -> io::Result<()> {
        self.stage(path, bytes)?.persist(path)?;
        sync_directory(parent(path))
    }

    pub(super) fn write_new(&self, path: &Path, bytes: &[u8]) -> io::Result<()> {
        if let Err(failed) = self.stage(path, bytes)?.persist_noclobber(path)
            && !path.try_exists()?
        {
            // The file system has neither RENAME_NOREPLACE nor hard links.
            failed.path.persist(path)?;
        }
        sync_directory(parent(path))
    }

    /// The deletions are durable, so that no manifest returns after a power failure without its objects.
    pub(super) fn delete(&self, keys: &[Key]) -> io::Result<()> {
        let mut changed = BTreeSet::new();
        for path in keys.iter().map(|key| self.root.join(key.as_ref())) {
            changed.extend(if_exists(fs::remove_file(&path))?.map(|()| parent(&path).to_owned()));
        }
        changed.iter().try_for_each(|directory| sync_directory(directory))
    }

    /// Renews the reserve, and closes the objects of an earlier release to other users.
    pub(super) fn prepare(&self) -> io::Result<()> {
        let reserve = self.root.join(RESERVE);
        if !reserve.exists() && self.root.join(HEAD).exists() {
            // Zeroes would take no space on a file system that compresses.
            let mut bytes = vec![0_u8; RESERVE_BYTES];
            rand::fill(&mut bytes[..]);
            self.write(&reserve, &bytes)?;
        }
        let objects = self.root.join(OBJECTS);
        let mode = objects.metadata()?.permissions().mode();
        if mode & 0o007 != 0 {
            fs::set_permissions(objects, Permissions::from_mode(mode & !0o007))?;
        }
        Ok(())
    }
}

fn parent(path: &Path) -> &Path {
    path.parent().expect("a path below the root")
}

fn sync_directory(path: &Path) -> io::Result<()> {
    match fs::File::open(path)?.sync_all() {
        // SMB and some FUSE file systems cannot sync a directory.
        Err(error) if matches!(error.kind(), ErrorKind::InvalidInput | ErrorKind::Unsupported) => Ok(()),
        result => result,
    }
}

pub(super) fn read(path: &Path, bytes_max: usize) -> io::Result<Option<Vec<u8>>> {
    let Some(file) = if_exists(fs::File::open(path))? else {
        return Ok(None);
    };
    let mut bytes = Vec::with_capacity(bytes_max.min(file.metadata()?.len() as usize));
    file.take(bytes_max as u64).read_to_end(&mut bytes)?;
    Ok(Some(bytes))
}

/// Whether a read has failed for a bad sector or a wrong checksum of the file system.
pub(super) fn is_media_error(error: &io::Error) -> bool {
    matches!(
        Errno::from_io_error(error),
        Some(Errno::IO | Errno::BADMSG | Errno::UCLEAN)
    )
}

pub(super) fn length(path: &Path) -> io::Result<Option<u64>> {
    Ok(if_exists(path.metadata())?.map(|found| found.len()))
}

pub(super) fn names(path: &Path) -> io::Result<Vec<String>> {
    let entries = if_present(path, fs::read_dir(path))?.into_iter().flatten();
    entries
        .map(|entry| Ok(entry?.file_name().to_string_lossy().into_owned()))
        .collect()
}

pub(super) fn files<T>(path: &Path, keep: fn(File) -> Option<T>) -> io::Result<Vec<T>> {
    let mut kept = Vec::new();
    for entry in if_present(path, fs::read_dir(path))?.into_iter().flatten() {
        let entry = entry?;
        if let Ok(name) = entry.file_name().into_string()
            && let Some(found) =
                if_present(&entry.path(), entry.path().metadata())?.filter(fs::Metadata::is_file)
        {
            kept.extend(keep(File {
                name,
                bytes: found.len(),
                modified: found.modified()?,
            }));
        }
    }
    Ok(kept)
}
