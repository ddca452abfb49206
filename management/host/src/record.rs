//! The files that a [`Host`](crate::Host) keeps for a connected volume.

use std::fs::{self, File};
use std::io::{self, Write as _};
use std::net::SocketAddr;
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::PathBuf;

use anyhow::Context as _;
use weft_proto::nqn::Nqn;
use weft_proto::tcp::Digests;

use crate::mounts;

/// The file with the volume's subsystem NQN. The others have its name, with another extension.
pub(crate) struct Record(pub(crate) PathBuf);

impl Record {
    pub(crate) fn subnqn(&self) -> Option<Nqn> {
        fs::read_to_string(&self.0).ok()?.parse().ok()
    }

    /// Waits for others that change the volume's paths, and keeps them away until the file is dropped. Returns `None` if
    /// there is no record.
    pub(crate) fn lock(&self) -> anyhow::Result<Option<File>> {
        match File::open(&self.0).and_then(|file| file.lock().map(|()| file)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            locked => locked
                .map(Some)
                .with_context(|| format!("cannot lock {}", self.0.display())),
        }
    }

    /// Returns the paths that the volume should have.
    pub(crate) fn paths(&self) -> Vec<SocketAddr> {
        let text = fs::read_to_string(self.0.with_extension("paths")).unwrap_or_default();
        text.lines().filter_map(|line| line.parse().ok()).collect()
    }

    pub(crate) fn set_paths(&self, paths: &[SocketAddr]) -> anyhow::Result<()> {
        if self.paths() == paths {
            return Ok(());
        }
        let text: String = paths.iter().map(|address| format!("{address}\n")).collect();
        fs::write(self.0.with_extension("paths"), text).context("cannot record the volume's paths")
    }

    /// Returns the digests with which the volume was connected. All its paths have the same.
    pub(crate) fn digests(&self) -> Digests {
        let text = fs::read(self.0.with_extension("digests")).unwrap_or_default();
        serde_json::from_slice(&text).unwrap_or(Digests::NONE)
    }

    pub(crate) fn set_digests(&self, digests: Digests) -> anyhow::Result<()> {
        fs::write(self.0.with_extension("digests"), serde_json::to_vec(&digests)?)
            .context("cannot record the volume's digests")
    }

    /// Has the name under which the volume was connected. Release 0.1 did not write it.
    pub(crate) fn name_file(&self) -> PathBuf {
        self.0.with_extension("name")
    }

    /// Has the NQN with which the host has connected, which may have a key. Release 0.3 did not write it.
    pub(crate) fn host_file(&self) -> PathBuf {
        self.0.with_extension("host")
    }

    pub(crate) fn set_host(&self, host: &Nqn) -> anyhow::Result<()> {
        let file = File::options()
            .write(true)
            .create(true)
            .truncate(true)
            .mode(0o600)
            .open(self.host_file());
        file.and_then(|mut file| file.write_all(host.as_str().as_bytes()))
            .context("cannot record the host's name")
    }

    pub(crate) fn user_file(&self) -> PathBuf {
        self.0.with_extension("user")
    }

    pub(crate) fn options_file(&self) -> PathBuf {
        self.0.with_extension("options")
    }

    /// Has the time of the last trim as its own.
    pub(crate) fn trim_file(&self) -> PathBuf {
        self.0.with_extension("trimmed")
    }

    pub(crate) fn log_file(&self) -> PathBuf {
        self.0.with_extension("paths.log")
    }

    pub(crate) fn remove(&self) -> anyhow::Result<()> {
        for file in [
            self.name_file(),
            self.host_file(),
            self.user_file(),
            self.options_file(),
            self.log_file(),
            self.trim_file(),
            self.0.with_extension("paths"),
            self.0.with_extension("digests"),
        ] {
            mounts::remove(&file)?;
        }
        mounts::remove(&self.0)
    }
}
