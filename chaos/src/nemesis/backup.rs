//! Copies of a stopped agent's data directory.

use std::fs;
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
        if entry.file_type()?.is_dir() {
            copy_directory(&entry.path(), &target)?;
        } else {
            fs::copy(entry.path(), target)?;
        }
    }
    Ok(())
}
