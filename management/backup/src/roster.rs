//! The roster: the names of the complete backups, in one file that is found without a listing.
//!
//! A prune frees what no listed backup needs. The roster tells it when the listing lacks a backup, as in a repository that
//! is half copied or on a faulty server.

use std::collections::BTreeSet;

use weft_message::message;

use crate::{BackupName, Entry, Error, Repository, Result};

pub(crate) const ROSTER: &str = "weft-backups.txt";

/// Enough for a million backups.
const ROSTER_BYTES_MAX: usize = 64 << 20;

/// Missing backups that a refusal names.
const NAMED_MAX: usize = 5;

impl Repository {
    /// A damaged roster counts as empty, and the next prune writes it again.
    async fn roster(&self) -> Result<BTreeSet<BackupName>> {
        let bytes = match self.store.read(&ROSTER.into(), ROSTER_BYTES_MAX).await {
            Err(Error::Damaged { .. }) => None,
            read => read?,
        };
        let text = String::from_utf8_lossy(bytes.as_deref().unwrap_or_default());
        let names = text.lines().filter_map(|line| line.split_once('@'));
        Ok(BTreeSet::from_iter(names.map(|(volume, name)| BackupName {
            volume: volume.to_owned(),
            name: name.to_owned(),
        })))
    }

    async fn write_roster(&self, names: &BTreeSet<BackupName>) -> Result<()> {
        let text = String::from_iter(names.iter().map(|name| format!("{name}\n")));
        self.store.write(&ROSTER.into(), text.into_bytes()).await
    }

    /// Adds a backup. Of two commands that do so at once, one may lose its line until the next prune.
    pub(crate) async fn add_to_roster(&self, name: &BackupName) -> Result<()> {
        let mut names = self.roster().await?;
        if names.insert(name.clone()) {
            self.write_roster(&names).await?;
        }
        Ok(())
    }

    /// Makes the roster name the complete ones among `entries`. A disk that is too full for it gets none.
    pub(crate) async fn reset_roster(&self, entries: &[&Entry]) -> Result<()> {
        let complete = entries.iter().filter(|entry| entry.is_complete);
        let names = BTreeSet::from_iter(complete.map(|entry| entry.name.clone()));
        if names != self.roster().await? && self.write_roster(&names).await.is_err() {
            self.store.delete(vec![ROSTER.into()]).await?;
        }
        Ok(())
    }

    /// Does [`Self::list`], and also returns the backups that it lacks although no prune has deleted them.
    pub async fn list_with_missing(&self, volume: Option<&str>) -> Result<(Vec<Entry>, Vec<BackupName>)> {
        let mut missing = self.roster().await?;
        let entries = self.list(volume).await?;
        for entry in entries.iter().filter(|entry| entry.is_complete) {
            missing.remove(&entry.name);
        }
        missing.retain(|name| volume.is_none_or(|volume| name.volume == volume));
        if !missing.is_empty() {
            // A prune may have run meanwhile.
            missing = &missing & &self.roster().await?;
        }
        Ok((entries, Vec::from_iter(missing)))
    }
}

/// Returns the refusal of a prune in a repository that lacks these backups.
pub(crate) fn refusal(missing: &[BackupName]) -> Error {
    let names = missing.iter().take(NAMED_MAX);
    let names = Vec::from_iter(names.map(|name| name.to_string().escape_debug().to_string()));
    let more = if missing.len() > NAMED_MAX {
        " and more"
    } else {
        ""
    };
    Error::Refused(message!(
        "the repository lacks the manifests of {}{more}, and a prune would destroy their data; put them back, or \
         give them up with `weft backup prune --forget-missing`",
        names.join(", ")
    ))
}
