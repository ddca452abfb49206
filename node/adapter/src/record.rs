//! What an adapter keeps in its data directory (`docs/format/adapter.md`).

use std::fs::{File, TryLockError};
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, bail, ensure};
use serde::{Deserialize, Serialize};
use weft_block::DeviceInfo;
pub use weft_client::adapter_protocol::{Protocol, Record};
use weft_common::state_file;
use weft_initiator::qpair::TRANSFER_BYTES_MAX;
use weft_proto::id::HostId;

const FILE: &str = "adapter.json";
const FORMAT: u32 = 1;

/// Longest name of an adapter.
const NAME_BYTES_MAX: usize = 64;

/// Returns what guests are told until a path is up.
pub(super) fn device_info(record: &Record) -> anyhow::Result<DeviceInfo> {
    ensure!(
        matches!(record.block_bytes, 512 | 4096),
        "volume {} has blocks of {} bytes",
        record.volume,
        record.block_bytes
    );
    Ok(DeviceInfo {
        block_bytes: record.block_bytes,
        blocks: record.size_bytes / u64::from(record.block_bytes),
        transfer_bytes_max: TRANSFER_BYTES_MAX,
        volatile_write_cache: false,
        deallocated_reads_zero: true,
    })
}

/// What an adapter's host identities derive from.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Identity {
    pub(super) name: String,
    pub(super) id: HostId,
}

/// The contents of the file.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct State {
    format: u32,
    #[serde(flatten)]
    pub(super) identity: Identity,
    pub(super) attachments: Vec<Record>,
}

impl State {
    pub(super) fn new(identity: Identity, attachments: Vec<Record>) -> Self {
        Self {
            format: FORMAT,
            identity,
            attachments,
        }
    }
}

/// A data directory, which one adapter at a time has locked.
pub(super) struct DataDir {
    path: PathBuf,
    directory: File,
    writing: tokio::sync::Mutex<()>,
}

impl DataDir {
    pub(super) fn open(path: &Path) -> anyhow::Result<Self> {
        let directory = std::fs::create_dir_all(path).and_then(|()| File::open(path));
        let directory = directory.with_context(|| format!("cannot use --data-dir {}", path.display()))?;
        Ok(Self {
            path: path.to_owned(),
            directory,
            writing: tokio::sync::Mutex::default(),
        })
    }

    fn lock(&self) -> anyhow::Result<()> {
        let shown = self.path.display();
        match self.directory.try_lock() {
            Ok(()) => Ok(()),
            Err(TryLockError::WouldBlock) => {
                bail!("another adapter uses {shown}; give this one its own --data-dir")
            }
            Err(TryLockError::Error(error)) => Err(error).with_context(|| format!("lock {shown}")),
        }
    }

    /// Locks it once the predecessor has exited.
    pub(super) async fn wait_for_lock(&self) -> anyhow::Result<()> {
        for _ in 0..1000 {
            if self.lock().is_ok() {
                break;
            }
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
        self.lock()
    }

    /// Returns the state, which is a new one at the first start.
    pub(super) fn lock_and_read(&self, name: Option<&str>) -> anyhow::Result<State> {
        self.lock()?;
        let file = self.path.join(FILE);
        let Some(json) = state_file::read::<serde_json::Value>(&file)? else {
            let host = std::fs::read_to_string("/proc/sys/kernel/hostname").unwrap_or_default();
            let name = name.unwrap_or(host.trim()).to_owned();
            weft_client::validate::name("adapter name", &name).context("give the adapter a --name")?;
            ensure!(
                name.len() <= NAME_BYTES_MAX,
                "adapter name {name} is longer than {NAME_BYTES_MAX} bytes; give a shorter --name"
            );
            return Ok(State::new(
                Identity {
                    name,
                    id: HostId(rand::random()),
                },
                Vec::new(),
            ));
        };
        let shown = file.display();
        ensure!(
            json["format"] == FORMAT,
            "{shown} has format {}; use the release of Weft that wrote it",
            json["format"]
        );
        let state: State = serde_json::from_value(json).with_context(|| format!("read {shown}"))?;
        let known = &state.identity.name;
        ensure!(
            name.is_none_or(|name| name == known),
            "the adapter of {shown} is named {known}, which cannot change; leave --name out"
        );
        Ok(state)
    }

    /// Stores what `state` returns when the earlier writes have ended.
    pub(super) async fn write(
        &self,
        state: impl Future<Output = anyhow::Result<State>>,
    ) -> anyhow::Result<()> {
        let _writing = self.writing.lock().await;
        self.lock()?;
        let file = self.path.join(FILE);
        let json = serde_json::to_vec_pretty(&state.await?)?;
        tokio::task::spawn_blocking(move || state_file::write(&file, &json)).await?
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_data_directory_of_format_1_opens_and_a_newer_one_is_refused() {
        let (directory, text) = (
            tempfile::tempdir().unwrap(),
            include_str!("../../../testing/fixtures/adapter-1/adapter.json"),
        );
        let read = |text: &str, name| {
            std::fs::write(directory.path().join(FILE), text).unwrap();
            DataDir::open(directory.path())
                .unwrap()
                .lock_and_read(name)
                .map_err(|error| error.to_string())
        };
        let protocols: Vec<_> = read(text, None)
            .unwrap()
            .attachments
            .iter()
            .map(|record| record.protocol)
            .collect();
        assert_eq!(protocols, [Protocol::VfioUser, Protocol::VhostUser]);
        weft_message::assert_says!(read(text, Some("other")).unwrap_err(), "cannot change");
        weft_message::assert_says!(read(r#"{"format":2}"#, None).unwrap_err(), "has format 2");
    }
}
