//! What the agent knows of this machine's share service.

use std::time::Instant;

use weft_client::{Finding, Verdict};
use weft_state::shares::ShareService;

use super::Inspector;

/// The state of the connection to the share service.
#[derive(Default)]
pub(super) struct Link {
    is_connected: bool,
    report: Option<ShareService>,
    /// When the agent sent the last report that the leader has accepted.
    pub(super) accepted_at: Option<Instant>,
}

impl Link {
    /// Returns the service's part of the agent's report.
    pub(super) fn report(&self, is_stopping: bool) -> Option<ShareService> {
        let mut report = self.report.clone()?;
        report.offer.is_stopping |= is_stopping;
        Some(report)
    }
}

/// Stands for the one service that is connected. Dropping it ends the service's reports.
pub(crate) struct Connected(Inspector);

impl Drop for Connected {
    fn drop(&mut self) {
        let link = &mut self.0.control().share_link;
        link.is_connected = false;
        link.report = None;
    }
}

impl Inspector {
    /// Returns `None` if a service is connected already.
    pub(crate) fn claim_share_service(&self) -> Option<Connected> {
        let was_connected = std::mem::replace(&mut self.control().share_link.is_connected, true);
        (!was_connected).then(|| Connected(self.clone()))
    }

    pub(crate) fn set_share_service(&self, report: ShareService) {
        self.control().share_link.report = Some(report);
    }

    pub(crate) fn has_share_service(&self) -> bool {
        self.control().share_link.is_connected
    }

    pub(crate) fn is_share_service_stopping(&self) -> bool {
        let report = &self.control().share_link.report;
        report.as_ref().is_some_and(|report| report.offer.is_stopping)
    }

    /// Returns the doctor's findings about shares. A server without the service has one only if the cluster has shares.
    pub(crate) fn examine_shares(&self) -> Vec<Finding> {
        let has_shares = self.latest_map().is_some_and(|map| map.shares().next().is_some());
        let verdict = if has_shares {
            Verdict::Warning
        } else {
            Verdict::Note
        };
        let offer = self
            .control()
            .share_link
            .report
            .as_ref()
            .map(|report| report.offer.clone());
        let finding = |message: &str| Finding::ok("shares", message);
        let Some(offer) = offer else {
            let missing = finding("the share service does not run, so this server takes no share");
            return Vec::from_iter(has_shares.then(|| {
                missing.judged(
                    Verdict::Note,
                    "run `systemctl unmask weft-share` and `systemctl start weft-share`",
                )
            }));
        };
        let mut found = vec![match &offer.problem {
            Some(problem) => finding(problem).judged(verdict, "the share service tries again by itself"),
            None => finding("the share service has NFS-Ganesha and its other programs"),
        }];
        found.extend(offer.rival.map(|rival| {
            let action = "run `systemctl mask --now nfs-ganesha nfs-server`, unless this server needs them";
            finding(&rival).judged(Verdict::Warning, action)
        }));
        found
    }

    pub(crate) fn report_accepted_at(&self) -> Option<Instant> {
        self.control().share_link.accepted_at
    }
}
