//! Keeps a volume from being used again after cached writes to it have failed, and no program was told.
//!
//! Linux reports such an error once, and a caller such as Proxmox only logs it. So the error becomes a label of the volume,
//! which every machine sees and an operator removes.

use std::fmt::Display;
use std::io;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, anyhow};
use sha2::{Digest as _, Sha256};
use weft_client::VolumeChange;
use weft_host::{Host, mounts, page_cache, users};
use weft_proto::nqn::Nqn;
use weft_state::ClusterMap;
use weft_state::Scope;
use weft_state::labels::LOST_WRITES;
use weft_state::map::Volume;

use super::identity::name_in_use;
use super::{ConnectionArgs, plain_nqn};
use crate::{Result, Session};

/// Returns the file that keeps the error until the cluster has the label.
fn note_file(connection: &ConnectionArgs, subnqn: &Nqn) -> PathBuf {
    let digest = Sha256::digest(subnqn.as_str());
    let number = u128::from_be_bytes(*digest.first_chunk().expect("it has 32 bytes"));
    connection.state_dir.join(format!("{number:032x}.lost"))
}

fn note(file: &Path) -> anyhow::Result<()> {
    std::fs::write(file, "")
        .with_context(|| format!("WRITES WERE LOST, and {} cannot be written", file.display()))
}

/// Returns the failure of a command that has found the `error` of a write to a device or a file system.
pub(super) fn report(place: impl Display, error: &io::Error) -> anyhow::Error {
    anyhow!(
        "WRITES WERE LOST: cached writes to {place} have failed ({error}), and their program may not have been told; see \
         whether the pool is full with `weft health`, and write the data again"
    )
}

fn volume_of<'a>(map: &'a ClusterMap, subnqn: &Nqn) -> Option<&'a Volume> {
    map.existing_volumes().find(|volume| volume.subnqn == *subnqn)
}

impl Session {
    /// Records that writes to a subsystem were lost. If the cluster cannot be told, this machine's next mount or mapping does.
    pub(super) async fn record_lost_writes(
        &self,
        host: &Host,
        connection: &ConnectionArgs,
        subnqn: &Nqn,
    ) -> Result<()> {
        let file = note_file(connection, subnqn);
        note(&file)?;
        let Ok(map) = self.client.map_of(&Scope::of_subsystem(subnqn)).await else {
            return Ok(());
        };
        let plain = plain_nqn(None)?;
        let own = host
            .name_of(subnqn)
            .and_then(|key| name_in_use(host, &key, &plain));
        // If another machine has taken the volume over, the writes were meant to fail.
        let is_taken_over = |volume: &Volume| {
            let hosts = &volume.allowed_hosts;
            !hosts.is_empty() && own.as_ref().is_some_and(|own| !hosts.contains(own))
        };
        let volume = volume_of(&map, subnqn).filter(|volume| !is_taken_over(volume));
        match volume {
            Some(volume) if self.label(volume).await.is_err() => Ok(()),
            _ => Ok(mounts::remove(&file)?),
        }
    }

    async fn label(&self, volume: &Volume) -> weft_client::Result<()> {
        let mut change = VolumeChange::default();
        change
            .labels
            .insert(LOST_WRITES.to_owned(), Some("true".to_owned()));
        self.client.change_volume(&volume.name, &change).await.map(drop)
    }

    /// Refuses a volume that has the label, or whose closed device on this machine has an error that nobody has received.
    pub(super) async fn check_no_lost_writes(
        &self,
        map: &ClusterMap,
        host: &Host,
        connection: &ConnectionArgs,
        subnqn: &Nqn,
    ) -> Result<()> {
        let Some(volume) = volume_of(map, subnqn) else {
            return Ok(());
        };
        let file = note_file(connection, subnqn);
        let device = host.name_of(subnqn).and_then(|key| host.device(&key));
        // The program that has the device open gets the error from its next sync.
        let closed = device.filter(|device| users::find(device).is_none());
        if closed.is_some_and(|device| page_cache::take_write_error(&device).is_some()) {
            note(&file)?;
        }
        if file.exists() {
            self.label(volume).await?;
            mounts::remove(&file)?;
        } else if !volume.services.labels.contains_key(LOST_WRITES) {
            return Ok(());
        }
        Err(weft_client::Error::from(volume.lost_writes()).into())
    }
}
