//! A private file that gets its name only when it is complete.
//!
//! The file is anonymous (`O_TMPFILE`) where the file system allows it. Otherwise it has a hidden name, and its writer
//! holds a lock on it. The next writer in the directory removes hidden files that are not locked.

use std::fs::{self, File};
use std::io;
use std::os::fd::AsRawFd as _;
use std::path::{Path, PathBuf};

use rustix::fs::{AtFlags, CWD, Mode, OFlags};
use tempfile::{Builder, TempPath};

const PREFIX: &str = ".weft-export-";
const SUFFIX: &str = ".partial";

pub(crate) fn exists_error() -> io::Error {
    io::Error::new(
        io::ErrorKind::AlreadyExists,
        "it exists; choose another name, or overwrite it with --force",
    )
}

pub(crate) struct PendingFile {
    file: File,
    hidden: Option<TempPath>,
    path: PathBuf,
}

impl PendingFile {
    pub(crate) fn create(path: &Path, bytes: u64) -> io::Result<Self> {
        remove_leftovers(directory_of(path));
        let flags = OFlags::TMPFILE | OFlags::WRONLY | OFlags::CLOEXEC;
        match rustix::fs::open(directory_of(path), flags, Mode::RUSR | Mode::WUSR).map(File::from) {
            Ok(file) if descriptor_path(&file).exists() => Self::new(file, None, path, bytes),
            _ => Self::create_hidden(path, bytes),
        }
    }

    pub(crate) fn create_hidden(path: &Path, bytes: u64) -> io::Result<Self> {
        let created = hidden_names().tempfile_in(directory_of(path));
        // The error would name the hidden file.
        let (file, hidden) = created.map_err(|error| error.kind())?.into_parts();
        Self::new(file, Some(hidden), path, bytes)
    }

    fn new(file: File, hidden: Option<TempPath>, path: &Path, bytes: u64) -> io::Result<Self> {
        // On a file system without locks, `remove_leftovers` cannot lock the file either.
        let _ = file.try_lock();
        file.set_len(bytes)?;
        Ok(Self {
            file,
            hidden,
            path: path.to_owned(),
        })
    }

    pub(crate) fn file(&self) -> &File {
        &self.file
    }

    /// Makes the file durable under its name.
    pub(crate) fn publish(mut self, overwrite: bool) -> io::Result<()> {
        self.file.sync_all()?;
        let directory = directory_of(&self.path);
        match self.hidden.take() {
            Some(hidden) if overwrite => hidden.persist(&self.path)?,
            Some(hidden) => rename_to_new(hidden, &self.path)?,
            None => match self.link(&self.path) {
                Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {
                    if !overwrite {
                        return Err(exists_error());
                    }
                    // Only a rename replaces a file atomically.
                    hidden_names()
                        .make_in(directory, |hidden| self.link(hidden))?
                        .persist(&self.path)?;
                }
                result => result?,
            },
        }
        File::open(directory)?.sync_all()
    }

    fn link(&self, path: &Path) -> io::Result<()> {
        rustix::fs::linkat(
            CWD,
            descriptor_path(&self.file),
            CWD,
            path,
            AtFlags::SYMLINK_FOLLOW,
        )?;
        Ok(())
    }
}

fn rename_to_new(hidden: TempPath, path: &Path) -> io::Result<()> {
    let Err(failure) = hidden.persist_noclobber(path) else {
        return Ok(());
    };
    if failure.error.kind() == io::ErrorKind::AlreadyExists || path.try_exists()? {
        return Err(exists_error());
    }
    // Some file systems have neither `RENAME_NOREPLACE` nor hard links.
    Ok(failure.path.persist(path)?)
}

fn hidden_names() -> Builder<'static, 'static> {
    let mut builder = Builder::new();
    builder.prefix(PREFIX).suffix(SUFFIX);
    builder
}

fn descriptor_path(file: &File) -> PathBuf {
    format!("/proc/self/fd/{}", file.as_raw_fd()).into()
}

fn directory_of(path: &Path) -> &Path {
    path.parent()
        .filter(|parent| !parent.as_os_str().is_empty())
        .unwrap_or(Path::new("."))
}

fn remove_leftovers(directory: &Path) {
    for entry in fs::read_dir(directory).into_iter().flatten().flatten() {
        let name = entry.file_name();
        if name
            .to_str()
            .is_some_and(|name| name.starts_with(PREFIX) && name.ends_with(SUFFIX))
        {
            // The file may be in use, or belong to another user.
            let _ = remove_if_unlocked(&entry.path());
        }
    }
}

fn remove_if_unlocked(path: &Path) -> io::Result<()> {
    let metadata = path.symlink_metadata()?;
    // The writer of an empty file may not have taken its lock yet.
    if metadata.is_file() && metadata.len() > 0 {
        // NFS grants an exclusive lock only on a file that is open for writing.
        let flags = OFlags::WRONLY | OFlags::NOFOLLOW | OFlags::NONBLOCK | OFlags::CLOEXEC;
        File::from(rustix::fs::open(path, flags, Mode::empty())?).try_lock()?;
        fs::remove_file(path)?;
    }
    Ok(())
}
