//! The reservation by which callers of `ok_to_stop` take turns.

use std::collections::BTreeSet;
use std::time::Duration;

use schemars::JsonSchema;
use serde::Serialize;
use weft_metadata::client::ClientError;
use weft_proto::id::NodeId;
use weft_state::stops::{StopCommand, StopReservation};
use weft_state::{ClusterMap, Refusal, Reply};

use crate::node::node_named;
use crate::{Client, Error, ErrorKind, Result, StopVerdict, format_duration, validate, view};

/// The cluster's reservation to stop nodes.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, JsonSchema)]
pub struct StopReservationInfo {
    /// The name that its caller gave.
    pub holder: Option<String>,
    /// Names of the nodes.
    pub nodes: Vec<String>,
    /// When it expires, in seconds since 1970. Time without a leader does not count, so it may last longer.
    pub until: u64,
}

/// The result of ending a reservation.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, JsonSchema)]
pub struct StopRelease {
    /// Whether one has ended.
    pub changed: bool,
}

impl StopReservationInfo {
    fn of(map: &ClusterMap) -> Option<Self> {
        map.reserved_stop().map(|held| Self {
            holder: held.holder.clone(),
            nodes: held.nodes.keys().map(|id| view::node_name(map, *id)).collect(),
            until: held.until,
        })
    }
}

impl Client {
    /// For how long a stop is reserved unless the caller chooses.
    pub const STOP_RESERVATION_DEFAULT: Duration = Duration::from_secs(30 * 60);

    /// Does [`Self::ok_to_stop`], and is `ok` only if the caller now also holds the cluster's one reservation.
    ///
    /// A named `holder` keeps it until it expires or is released, and renews it by calling again with the same nodes,
    /// whatever the verdict. Without a name it also ends when all the nodes have started again.
    ///
    /// # Errors
    /// `Invalid` for a malformed holder or duration.
    pub async fn reserve_stop(
        &self,
        names: &[String],
        holder: Option<&str>,
        duration: Duration,
    ) -> Result<StopVerdict> {
        if let Some(holder) = holder {
            validate::name("holder", holder)?;
        }
        if !StopReservation::SECONDS.contains(&duration.as_secs()) {
            let duration = format_duration(duration);
            return Err(Error::invalid(format!(
                "a reservation of {duration} is invalid: use 5s to 1d"
            )));
        }
        let verdict = self.try_to_reserve(names, holder, duration.as_secs()).await;
        StopVerdict::unless_unknown(names, verdict)
    }

    async fn try_to_reserve(
        &self,
        names: &[String],
        holder: Option<&str>,
        seconds: u64,
    ) -> Result<StopVerdict> {
        let map = self.map_without_volumes().await?;
        let nodes = names.iter().map(|name| Ok(node_named(&map, name)?.id));
        let nodes: BTreeSet<NodeId> = nodes.collect::<Result<_>>()?;
        let is_renewal = map.reserved_stop().is_some_and(|held| {
            holder.is_some() && held.holder.as_deref() == holder && held.nodes.keys().eq(&nodes)
        });
        // Checked first, so that a caller whose nodes cannot stop does not block other callers.
        if !is_renewal {
            let verdict = self.ok_to_stop(names).await?;
            if !verdict.ok {
                return Ok(verdict);
            }
        }
        let request = rand::random_range(1..1 << 53);
        let until = self.cluster_time().await? + seconds;
        let reserve = StopCommand::Reserve {
            holder: holder.map(str::to_owned),
            request,
            nodes,
            seconds,
            until,
        };
        match self.metadata.propose(reserve.into()).await {
            Err(ClientError::Refused(Refusal::Conflict(reason))) => {
                return Ok(StopVerdict::no(names, reason.into()));
            }
            result => self.explain(result).await?,
        };
        // The former holder may have stopped its nodes since the first check.
        let mut verdict = self.ok_to_stop(names).await;
        let is_ok = verdict.as_ref().is_ok_and(|verdict| verdict.ok);
        if !is_ok && !is_renewal {
            self.propose(StopCommand::Release { request }.into()).await?;
        } else if let Ok(verdict) = &mut verdict {
            verdict.reserved_until = Some(until);
        }
        verdict
    }

    /// Ends the reservation: any for `None`, and otherwise only that of `holder`.
    pub async fn release_stop(&self, holder: Option<&str>) -> Result<StopRelease> {
        let mut holder = holder.map(str::to_owned);
        loop {
            let map = self.map_without_volumes().await?;
            let is_meant = |held: &&StopReservation| holder.is_none() || held.holder == holder;
            let Some(held) = map.reserved_stop().filter(is_meant) else {
                return Ok(StopRelease { changed: false });
            };
            let release = StopCommand::Release {
                request: held.request,
            };
            let changed = self.propose(release.into()).await? != Reply::Unchanged;
            // A named holder may have renewed it meanwhile.
            holder.clone_from(&held.holder);
            if changed || holder.is_none() {
                return Ok(StopRelease { changed });
            }
        }
    }

    /// Returns the reservation that is in force.
    pub async fn stop_reservation(&self) -> Result<Option<StopReservationInfo>> {
        Ok(StopReservationInfo::of(&self.map_without_volumes().await?))
    }

    /// Explains why a reservation stands against stopping `nodes`, if one does.
    pub(crate) async fn reserved_against(
        &self,
        map: &ClusterMap,
        nodes: &BTreeSet<NodeId>,
    ) -> Result<Option<String>> {
        let is_other = |held: &&StopReservation| !nodes.iter().all(|node| held.nodes.contains_key(node));
        let Some(held) = map.reserved_stop().filter(is_other) else {
            return Ok(None);
        };
        let left = Duration::from_secs(held.until.saturating_sub(self.cluster_time().await?).max(1));
        Ok(Some(format!(
            "{}, for about {} more; `weft node unreserve` ends that",
            map.describe_stop(held),
            format_duration(left)
        )))
    }
}

impl StopVerdict {
    fn no(nodes: &[String], reason: String) -> Self {
        Self {
            reasons: vec![reason],
            ..Self::undecided(nodes)
        }
    }

    /// Turns a cluster that does not reply into a verdict against the stop.
    pub(crate) fn unless_unknown(nodes: &[String], verdict: Result<Self>) -> Result<Self> {
        match verdict {
            Err(error) if error.kind() == ErrorKind::Unreachable => Ok(Self::no(
                nodes,
                format!("the cluster's state is unknown: {error}"),
            )),
            verdict => verdict,
        }
    }
}
