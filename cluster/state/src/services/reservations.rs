//! The NVMe reservations that hosts hold on a volume. Its owner applies the rules, and commits each result here before it
//! responds (`docs/design/shared-volumes.md`).

use weft_proto::id::VolumeId;
use weft_proto::nvme::reservation::table::{Notice, ReservationTable};

use crate::refusal::conflict;
use crate::{ClusterState, Refusal, Reply, invalid};

/// Most registered hosts of a volume.
pub const REGISTRANTS_MAX: usize = 256;

/// Notices that are kept for the nodes that have not seen the latest maps.
const NOTICES_MAX: usize = 2 * REGISTRANTS_MAX;

/// Changes after which a notice is dropped.
const NOTICE_CHANGES: u64 = 16;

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
