//! What a node does with a file system before it mounts it: the first format, the check, and the recovery.

use std::collections::BTreeMap;
use std::path::Path;

use tonic::Status;
use weft_host::format::{self, Finding};
use weft_host::{check, filesystem, mounts};

use crate::request::{EXAMINED, RECOVER, Result, Usage, failed};

/// What the controller has found when it attached the volume.
#[derive(Clone, Copy)]
pub(crate) struct Context {
    is_examined: bool,
    may_recover: bool,
}

impl Context {
    pub(crate) fn of(publish_context: &BTreeMap<String, String>) -> Self {
        Self {
            is_examined: publish_context.contains_key(EXAMINED),
            may_recover: publish_context.contains_key(RECOVER),
        }
    }
}

/// A volume that is connected and not mounted.
pub(crate) struct Volume<'a> {
    pub(crate) id: &'a str,
    pub(crate) device: &'a Path,
    pub(crate) usage: &'a Usage,
    pub(crate) context: Context,
}

impl Volume<'_> {
    fn refusal(&self, reason: &str) -> Status {
        Status::failed_precondition(format!("volume {} {reason}", self.id))
    }

    /// Returns the type of the file system. `wanted` is empty for any.
    pub(crate) fn find_or_create_filesystem(&self, wanted: &str) -> Result<String> {
        let has_data = match format::examine(self.device).map_err(failed)? {
            Finding::Content(found) if wanted.is_empty() || found == wanted => return Ok(found),
            Finding::Content(found) => return Err(self.refusal(&format!("holds {found}, not {wanted}"))),
            _ if self.usage.is_read_only => return Err(self.refusal("is read-only, and has no file system")),
            Finding::MarkedBlank => false,
            Finding::Unfinished => {
                let all = std::iter::once(0..mounts::device_bytes(self.device).map_err(failed)?);
                if let Some(offset) = format::find_later_data(self.device, all).map_err(failed)? {
                    return Err(self.refusal(&format::later_data_refusal(offset)));
                }
                false
            }
            Finding::Unknown => {
                self.context.is_examined || format::scan_for_data(self.device).map_err(failed)?
            }
        };
        if has_data {
            return Err(self.refusal(&format!(
                "holds data but no known file system, so it is not formatted; repair {} on this node with \
                 e2fsck or xfs_repair, or restore a snapshot",
                self.device.display()
            )));
        }
        let kind = if wanted.is_empty() {
            filesystem::TYPES[0]
        } else {
            wanted
        };
        tracing::info!(
            volume = self.id,
            kind,
            "formatting the volume, which holds no data"
        );
        format::run(self.device, kind).map_err(failed)?;
        Ok(kind.to_owned())
    }

    pub(crate) fn check_and_mount(
        &self,
        path: &Path,
        kind: &str,
        options: &[String],
        is_read_only: bool,
    ) -> Result<()> {
        if !is_read_only {
            check::before_writing(self.device, path, kind, options).map_err(failed)?;
        } else if self.usage.shares_recovered_filesystem()
            && check::needs_recovery(self.device).map_err(failed)?
        {
            if !self.context.may_recover {
                return Err(self.refusal(
                    "has synced files in its journal, which this node may not replay while others can read \
                     it; stop all its pods, and start them again when it is detached",
                ));
            }
            tracing::info!(
                volume = self.id,
                kind,
                "replaying the journal before other nodes are attached"
            );
            check::recover(self.device, path, kind, options).map_err(failed)?;
        }
        let mut options = options.to_vec();
        // Even a read-only mount writes to the journal, which two nodes must not do at once.
        options.extend(self.usage.is_multi_node.then(|| "norecovery".to_owned()));
        filesystem::mount(self.device, path, kind, &options, is_read_only).map_err(failed)
    }
}
