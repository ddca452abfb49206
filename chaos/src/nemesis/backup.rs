//! Copies of a stopped agent's data directory.

use std::fs;
use std::os::unix::fs::FileTypeExt as _;
use std::path::{Path, PathBuf};

use anyhow::Context as _;

/// A copy of a data directory, stored beside it.
pub(super) struct Backup {
    data_dir: PathBuf,
    copy: PathBuf,
}

impl Backup {
    pub(super) fn take(data_dir: &Path) -> anyhow::Result<Self> {
        let copy = data_dir.with_extension("backup");
        copy_directory(data_dir, &copy).with_context(|| format!("back up {}", data_dir.display()))?;
        Ok(Self {
            data_dir: data_dir.to_owned(),
            copy,
        })
    }

    /// Replaces the data directory with the copy, which can be restored again later.
    pub(super) fn restore(&self) -> anyhow::Result<()> {
        fs::remove_dir_all(&self.data_dir)
            .and_then(|()| copy_directory(&self.copy, &self.data_dir))
            .with_context(|| format!("restore {}", self.data_dir.display()))
    }
}

fn copy_directory(from: &Path, to: &Path) -> std::io::Result<()> {
    fs::create_dir(to)?;
    for entry in fs::read_dir(from)? {
        let entry = entry?;
        let target = to.join(entry.file_name());
        // An agent makes its sockets anew at each start.
        let kind = entry.file_type()?;
        if kind.is_dir() {
            copy_directory(&entry.path(), &target)?;
        } else if !kind.is_socket() {
            fs::copy(entry.path(), target)?;
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_directory_with_a_socket_is_restored() {
        let root = tempfile::tempdir().unwrap();
        let data_dir = root.path().join("data");
        fs::create_dir(&data_dir).unwrap();
        fs::write(data_dir.join("log"), "old").unwrap();
        std::os::unix::net::UnixListener::bind(data_dir.join("socket")).unwrap();
        let backup = Backup::take(&data_dir).unwrap();
        fs::write(data_dir.join("log"), "new").unwrap();
        backup.restore().unwrap();
        assert_eq!(fs::read_to_string(data_dir.join("log")).unwrap(), "old");
    }
}
