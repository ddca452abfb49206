//! Which backups a name stands for. Volumes of one name, in two clusters or one after the other, are told apart by their
//! UUIDs, and an operation that could hit the wrong one is refused.

use std::collections::BTreeMap;

use weft_backup::Entry;
use weft_client::{Error, Reference, Result};
use weft_message::{Message, message};
use weft_state::services::Retention;

/// Returns `CLUSTER/UUID` with eight digits of the volume's UUID, or only those for a backup of release 0.1.
pub(super) fn origin_of(entry: &Entry) -> Option<String> {
    let uuid = hex::encode(&entry.volume_uuid()?[..4]);
    Some(match &entry.manifest.as_ref()?.origin {
        Some(origin) => format!("{}/{uuid}", origin.cluster.escape_debug()),
        None => uuid,
    })
}

/// Whether `wanted` is the origin of `entry`, its cluster's name or ID, or the start of its volume's UUID.
fn has_origin(entry: &Entry, wanted: &str) -> bool {
    let Some(manifest) = &entry.manifest else {
        return false;
    };
    let digits = wanted
        .rsplit('/')
        .next()
        .unwrap_or_default()
        .replace('-', "")
        .to_ascii_lowercase();
    digits.len() >= 8 && hex::encode(manifest.description.volume_uuid).starts_with(&digits)
        || manifest
            .origin
            .as_ref()
            .is_some_and(|origin| origin.cluster == wanted || origin.cluster_id == wanted)
}

/// The backups that `VOLUME[@BACKUP]` and an origin name. Without either, all.
#[derive(Clone, Copy, Debug, Default)]
pub struct Choice<'a> {
    /// `VOLUME` or `VOLUME@BACKUP`.
    pub source: Option<Reference<'a>>,
    /// As `weft backup list` shows it, or only its cluster.
    pub origin: Option<&'a str>,
    /// Only the backups of snapshots that were taken up to this time, in seconds since 1970.
    pub until: Option<u64>,
}

impl Choice<'_> {
    /// Returns the chosen `entries`. They are at least one if anything is named.
    pub(super) fn among<'e>(
        &self,
        entries: impl Iterator<Item = &'e Entry>,
    ) -> weft_backup::Result<Vec<&'e Entry>> {
        let mut found = Vec::from_iter(entries);
        let missing = |what: String| {
            let reason = weft_message::Reason::NotFound {
                noun: Some("backup".into()),
                name: self.source.map(|Reference { volume, snapshot }| {
                    snapshot.map_or(volume.to_owned(), |name| format!("{volume}@{name}"))
                }),
            };
            weft_backup::Error::NotFound(
                message!("there is no backup {what}; see `weft backup list`").because(reason),
            )
        };
        if let Some(Reference { volume, snapshot }) = self.source {
            found.retain(|entry| {
                entry.name.volume == volume && snapshot.is_none_or(|name| entry.name.name == name)
            });
            if found.is_empty() {
                return Err(missing(snapshot.map_or(format!("of volume {volume}"), |name| {
                    format!("{volume}@{name}")
                })));
            }
        }
        if let Some(origin) = self.origin {
            let volumes = Vec::from_iter(
                found
                    .iter()
                    .filter(|entry| has_origin(entry, origin))
                    .map(|entry| entry.volume_uuid()),
            );
            found.retain(|entry| volumes.contains(&entry.volume_uuid()));
            if found.is_empty() {
                return Err(missing(format!("with the origin {origin}")));
            }
        }
        if let Some(until) = self.until {
            found.retain(|entry| {
                entry
                    .manifest
                    .as_ref()
                    .is_some_and(|manifest| manifest.description.created_at <= until)
            });
            if found.is_empty() {
                return Err(missing("that is as old as that".to_owned()));
            }
        }
        Ok(found)
    }

    /// Does [`Self::among`], and refuses a name that several volumes have had.
    pub(super) fn of_one_volume<'e>(
        &self,
        entries: impl Iterator<Item = &'e Entry>,
    ) -> weft_backup::Result<Vec<&'e Entry>> {
        let found = self.among(entries)?;
        let newest = BTreeMap::from_iter(
            found
                .iter()
                .filter_map(|entry| Some((entry.volume_uuid()?, *entry))),
        );
        let Some(source) = self.source.filter(|_| newest.len() > 1) else {
            return Ok(found);
        };
        let choices = newest.values().filter_map(|entry| {
            Some(message!(
                "--origin {} (newest: {})",
                origin_of(entry)?,
                entry.name
            ))
        });
        Err(weft_backup::Error::Refused(message!(
            "{} different volumes were called {}; name a backup, or add one of {}",
            newest.len(),
            source.volume,
            Message::join(choices, &", ".into())
        )))
    }
}

/// The backups that a prune deletes.
#[derive(Clone, Copy, Debug)]
pub struct Selection<'a> {
    choice: Choice<'a>,
    retention: Option<Retention>,
    pub(super) forgets_missing: bool,
}

impl<'a> Selection<'a> {
    /// Selects one backup, or all but the newest `keep` of one volume or of each. Without either it selects none.
    ///
    /// # Errors
    /// `Invalid` for a combination that could delete more than was meant.
    pub fn new(source: Option<Reference<'a>>, keep: Option<usize>) -> Result<Self> {
        let retention = keep.map(|keep| Retention {
            keep: keep.try_into().unwrap_or(u32::MAX),
            ..Retention::default()
        });
        Self::with_retention(
            Choice {
                source,
                ..Choice::default()
            },
            retention,
        )
    }

    /// Does [`Self::new`] with any rules. An empty retention selects all backups of the volume.
    pub fn with_retention(choice: Choice<'a>, retention: Option<Retention>) -> Result<Self> {
        Err(Error::invalid(
            match (choice.source.map(|source| source.snapshot), retention) {
                (Some(Some(_)), Some(_)) => message!("name one backup or give --keep, not both"),
                (Some(None), None) => {
                    message!("say how many of the volume's backups stay with --keep, or name one")
                }
                (None, Some(rules)) if rules.is_empty() => {
                    message!("--keep 0 would delete every backup; name a volume")
                }
                _ => {
                    return Ok(Self {
                        choice,
                        retention,
                        forgets_missing: false,
                    });
                }
            },
        ))
    }

    /// Sets whether the backups whose manifests are missing are selected too, whatever their volume.
    #[must_use]
    pub fn forgetting_missing(self, forgets_missing: bool) -> Self {
        Self {
            forgets_missing,
            ..self
        }
    }

    pub(super) fn has_rules(&self) -> bool {
        self.retention.is_some()
    }

    pub(super) fn among<'e>(&self, entries: &'e [Entry]) -> weft_backup::Result<Vec<&'e Entry>> {
        let named = self.choice.of_one_volume(entries.iter())?;
        Ok(match self.retention {
            None if self.choice.source.is_none() => Vec::new(),
            Some(rules) if !rules.is_empty() => weft_backup::expired(&named, &rules, weft_client::unix_now()),
            _ => named,
        })
    }
}
