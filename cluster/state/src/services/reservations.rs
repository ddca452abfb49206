//! The NVMe reservations that hosts hold on a volume. Its owner applies the rules, and commits each result here before it
//! answers (`docs/design/shared-volumes.md`).

use std::collections::VecDeque;

use serde::{Deserialize, Serialize};
use weft_proto::id::VolumeId;
use weft_proto::nvme::reservation::table::{Notice, ReservationTable};

use super::conflict;
use crate::{ClusterState, Refusal, Reply, invalid};

/// Most registered hosts of a volume.
pub const REGISTRANTS_MAX: usize = 256;

/// Notices that are kept for the nodes that have not seen the latest maps.
const NOTICES_MAX: usize = 2 * REGISTRANTS_MAX;

/// Changes after which a notice is dropped.
const NOTICE_CHANGES: u64 = 16;

/// The reservations of one volume.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Reservations {
    /// Counts the changes of the table.
    pub serial: u64,
    /// Who is registered, and what is held.
    pub table: ReservationTable,
    /// What hosts are to be told of the latest changes, each with the serial of its change.
    pub notices: VecDeque<(u64, Notice)>,
}

impl Reservations {
    /// Whether no host has ever registered.
    #[must_use]
    pub fn is_unused(&self) -> bool {
        self.serial == 0
    }

    /// Returns the notices of the changes after `serial`.
    pub fn notices_after(&self, serial: u64) -> impl Iterator<Item = Notice> {
        let newer = self.notices.iter().filter(move |(of, _)| *of > serial);
        newer.map(|(_, notice)| *notice)
    }
}

impl ClusterState {
    pub(super) fn set_reservations(
        &mut self,
        id: VolumeId,
        serial: u64,
        table: ReservationTable,
        notices: Vec<Notice>,
    ) -> Result<Reply, Refusal> {
        if !table.is_consistent() || table.registrants().len().max(notices.len()) > REGISTRANTS_MAX {
            return Err(invalid(
                "reservations",
                "no sequence of commands leads to this table",
            ));
        }
        let known = &self.volume(id)?.services.reservations;
        // A repeated proposal, which may arrive after later ones.
        if serial <= known.serial {
            return Ok(self.reply_to_change(false));
        }
        if serial - 1 != known.serial {
            return Err(conflict(format!(
                "change {serial} of the reservations does not follow change {}",
                known.serial
            )));
        }
        let known = &mut self.volume_mut(id)?.services.reservations;
        (known.serial, known.table) = (serial, table);
        known.notices.retain(|(of, _)| serial - of < NOTICE_CHANGES);
        known
            .notices
            .extend(notices.into_iter().map(|notice| (serial, notice)));
        known
            .notices
            .drain(..known.notices.len().saturating_sub(NOTICES_MAX));
        Ok(self.reply_to_change(true))
    }
}
