//! Keeps each LUN, and each array, to one server (`docs/design/drives.md`, "iSCSI LUNs").

use std::time::Duration;

use anyhow::{Context as _, bail, ensure};
use weft_block::drive::Reserved;
use weft_block::label::{self, LabelError};
use weft_message::message;
use weft_proto::id::{ClusterId, NodeId};
use weft_state::ClusterMap;
use weft_state::map::DriveHome;

use super::claims::describe_home;
use super::local::{LocalDrive, Retry};

/// The longest time that labelling a LUN without reservations may take, from the first read to the last write. Guessed.
const LABEL_WINDOW: Duration = Duration::from_secs(3);

/// A server, as the holder of reservations.
#[derive(Clone, Copy)]
pub(super) struct Holder<'a> {
    pub(super) cluster: ClusterId,
    pub(super) node: &'a str,
}

impl Holder<'_> {
    /// It must never change: a server finds its reservations by it after a reboot. FNV-1a.
    fn key(self) -> u64 {
        let bytes = self.cluster.0.iter().chain(self.node.as_bytes());
        bytes.fold(0xcbf2_9ce4_8422_2325, |hash, byte| {
            (hash ^ u64::from(*byte)).wrapping_mul(0x100_0000_01b3)
        }) | 1
    }
}

impl LocalDrive {
    /// Reserves a LUN for `holder`, once after it was opened. With `former`, which may be any other node, it takes the LUN from
    /// its present holder.
    ///
    /// # Errors
    /// Another server has it, or the target cannot be reached.
    pub(super) async fn reserve_lun(&self, holder: Holder<'_>, former: Option<&str>) -> anyhow::Result<()> {
        let Some(array) = self.drive.array().filter(|_| !self.is_reserved.get()) else {
            return Ok(());
        };
        let path = self.drive.path().display();
        let former = former.map(|node| Holder { node, ..holder }.key());
        match self
            .drive
            .reserve(holder.key(), former)
            .await
            .inspect_err(|_| self.retry.set(Retry::Later))
            .with_context(|| format!("reserve {path}"))?
        {
            Reserved::Held => {}
            Reserved::HeldWithoutAbort => tracing::warn!(
                drive = %path,
                "the array has no Preempt and Abort; only its handling of a lost session ends earlier commands"
            ),
            Reserved::ByAnother if !self.may_be_taken(holder.cluster).await => bail!(
                "{path} is a LUN of {} that holds data, and another server has reserved it; if that server no longer uses it, \
                 clear the reservation with `sg_persist`",
                array.target
            ),
            Reserved::ByAnother => bail!(message!(
                "{path} is a LUN of {} that another server has reserved; if that no longer uses it, take it with `weft drive \
                 add --force`",
                array.target
            )),
            Reserved::Unsupported => self.is_unreservable.set(true),
        }
        self.is_reserved.set(true);
        Ok(())
    }

    /// Prepares a LUN for its label as a drive of `node`. One that is another node's drive is left to its claim.
    ///
    /// # Errors
    /// As for [`Self::reserve_lun`], or another node has a LUN of the same array.
    pub(super) async fn take_new_lun(
        &self,
        map: &ClusterMap,
        node: NodeId,
        holder: Holder<'_>,
        force: bool,
    ) -> anyhow::Result<()> {
        let Some(array) = self.drive.array() else {
            return Ok(());
        };
        let home = DriveHome::Node(node);
        let known = weft_client::view::drives(map).find(|drive| Some(drive.uuid) == self.uuid());
        if known.is_some_and(|known| known.home != home) {
            return Ok(());
        }
        if let Some(other) = map.lun_elsewhere(array, &home).filter(|_| known.is_none()) {
            bail!(
                "{} is a LUN of {}, and drive {} of {} lies in the same array; they would fail together, so attach all \
                 LUNs of an array to one server",
                self.path.display(),
                array.target,
                other.name,
                describe_home(map, other)
            );
        }
        let takes = force && self.may_be_taken(holder.cluster).await;
        self.reserve_lun(holder, takes.then_some(holder.node)).await?;
        self.expect_reserved(known.is_some())
    }

    /// Whether another server could write the LUN, and no operator has accepted that.
    pub(super) fn lacks_reservation(&self) -> bool {
        self.is_unreservable.get() && !self.entry.allow_unreserved
    }

    /// Refuses a LUN that lacks a reservation, unless it `is_known` as a drive of the cluster.
    pub(super) fn expect_reserved(&self, is_known: bool) -> anyhow::Result<()> {
        ensure!(
            is_known || !self.lacks_reservation(),
            message!(
                "{} is a LUN that cannot be reserved, so another server could overwrite it; use a whole iSCSI LUN without multipath on \
             a target with SCSI reservations, or let the array admit only this server and run `weft drive add --allow-unreserved`",
                self.path.display()
            )
        );
        Ok(())
    }

    /// Checks that a LUN without reservations keeps the label that took `elapsed` to check and write.
    ///
    /// Every server that has found the LUN without this label finishes its writes within [`LABEL_WINDOW`], or fails here. So
    /// after that time all servers read the same label, and only its writer goes on (Fischer's mutual exclusion).
    ///
    /// # Errors
    /// Another server has labelled the LUN, the labelling was too slow, or the LUN cannot be read.
    pub(super) async fn confirm_label(&self, elapsed: Duration) -> anyhow::Result<()> {
        if !self.is_unreservable.get() {
            return Ok(());
        }
        let path = self.path.display();
        ensure!(
            elapsed < LABEL_WINDOW,
            "drive {path} cannot be reserved, and took {elapsed:.1?} to write its label, so it may have overwritten the label \
             of another server; make sure that no other server has added this LUN, and try again"
        );
        tokio::time::sleep(LABEL_WINDOW).await;
        let current = label::read(&self.device()).await;
        match &current {
            Ok(found) if self.uuid() == Some(found.label.drive_uuid) => Ok(()),
            Err(error @ LabelError::Io(_)) => Err(error.clone()).with_context(|| format!("drive {path}")),
            _ => {
                *self.label.borrow_mut() = current;
                Err(self.labelled_meanwhile())
            }
        }
    }

    /// Whether `--force` may take the LUN from another holder. A reserved LUN with data from elsewhere counts as in use.
    async fn may_be_taken(&self, cluster: ClusterId) -> bool {
        self.has_label_of(cluster) || self.is_blank().await
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_key_of_a_server_stays_the_same() {
        let key = |node| {
            Holder {
                cluster: ClusterId([7; 16]),
                node,
            }
            .key()
        };
        assert_eq!(
            [key("n1"), key("n2")],
            [0x814c_66d8_697f_38f1, 0x814c_69d8_697f_3e09]
        );
    }
}
