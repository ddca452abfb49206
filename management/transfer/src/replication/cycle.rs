//! One attempt to bring a group up to date: asks the other site, takes a point there, and copies the point.

use std::rc::Rc;
use std::time::Duration;

use weft_client::{Client, Error, ErrorKind, Result};
use weft_message::message;
use weft_state::ClusterMap;
use weft_state::Scope;
use weft_state::services::replication::{
    Group, Outcome, POINT_GAP_SECONDS, Pairing, PointId, ReplicationCommand, Site, Step,
};

use super::Link;
use super::copy::{Member, Transfer};

/// How long an owner may take for a snapshot or a revert. This is enough for a failover.
const OWNER_TIMEOUT: Duration = Duration::from_secs(60);

/// How often a point is requested in one attempt. The other site aborts a group's snapshot if an owner is slow or changes,
/// and ignores a request that another snapshot has overtaken.
const TAKES_MAX: usize = 3;

/// How an attempt has ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Ending {
    /// The group has a new point of a primary.
    Copied,
    /// The other site has nothing to copy until its role changes.
    Idle,
    Failed,
}

pub(super) struct Attempt {
    link: Rc<Link>,
    name: String,
    /// The last request before this attempt asked the other site.
    request: u64,
    is_primary: bool,
    follows_selector: bool,
}

/// The state of both sites. The map is read first, so the site is at least as recent as every request in the map.
struct View {
    map: ClusterMap,
    site: Site,
}

impl View {
    fn pairing(&self, name: &str) -> Result<Pairing<'_>> {
        let group = self.map.replication_group(name).ok_or_else(|| replaced(name))?;
        group.pair_with(&self.map, &self.site).map_err(Error::refused)
    }
}

fn replaced(name: &str) -> Error {
    Error::refused(format!("the cycle of {name} has been replaced"))
}

/// Drops the hint, which is about this site's command line.
fn of_peer(peer: &str) -> impl Fn(Error) -> Error {
    move |error| Error::new(error.kind(), format!("peer {peer}: {}", error.message()))
}

impl Attempt {
    pub(super) fn new(link: Rc<Link>, group: &Group<'_>) -> Self {
        Self {
            link,
            name: group.name().to_owned(),
            request: group.requested(),
            is_primary: group.is_primary(),
            follows_selector: group.is_replica() && group.plan().selector.is_some(),
        }
    }

    pub(super) async fn run(self) -> Ending {
        let error = match self.follow().await {
            Ok(ending) => return ending,
            Err(error) => error,
        };
        // A primary only watches for a second primary. Health reports an absent site by the age of its point.
        let is_harmless = self.is_primary && error.kind() == ErrorKind::Unreachable;
        let outcome = if is_harmless {
            Outcome::Idle
        } else {
            Outcome::Failed(error.to_string().into())
        };
        let reported = async {
            let map = self.link.own.map_of(&Scope::of_replication(&self.name)).await?;
            let group = map
                .replication_group(&self.name)
                .ok_or_else(|| replaced(&self.name))?;
            self.report(&group, self.request, outcome).await
        };
        reported.await.unwrap_or(Ending::Failed)
    }

    /// Commits `outcome`, unless the map already says the same.
    async fn report(&self, group: &Group<'_>, request: u64, outcome: Outcome) -> Result<Ending> {
        let ending = if matches!(outcome, Outcome::Failed(_)) {
            Ending::Failed
        } else {
            Ending::Idle
        };
        if !group.has_recorded(request, &outcome) {
            if let Outcome::Failed(reason) = &outcome {
                tracing::warn!(
                    replication = self.name,
                    "the replication fails, and is retried: {reason}"
                );
            }
            let group = self.name.clone();
            self.link
                .own
                .propose_replication(ReplicationCommand::Report {
                    group,
                    request,
                    outcome,
                })
                .await?;
        }
        Ok(ending)
    }

    async fn fetch_view(&self, peer: &Client) -> Result<View> {
        let map = self.link.own.map_of(&Scope::of_replication(&self.name)).await?;
        let group = map.replication_group(&self.name);
        let site = peer
            .site(Some(
                &group.as_ref().map(weft_client::counterparts).unwrap_or_default(),
            ))
            .await
            .map_err(of_peer(&self.link.peer))?;
        Ok(View { map, site })
    }

    async fn follow(&self) -> Result<Ending> {
        let peer = (self.link.open)().map_err(of_peer(&self.link.peer))?;
        if self.follows_selector {
            self.link.own.follow_selector(&self.name, &peer).await?;
        }
        let mut has_copied = false;
        loop {
            let view = self.fetch_view(&peer).await?;
            let pairing = view.pairing(&self.name)?;
            let request = pairing.group.requested();
            match pairing.next_step() {
                Step::Report(outcome) => {
                    // Two primaries are a failure, so the next attempt repeats a notice that is lost.
                    if let Some(notice) = pairing.contest() {
                        let _ = peer.propose_replication(notice).await;
                    }
                    return self.report(&pairing.group, request, outcome).await;
                }
                Step::Copy(target) => {
                    let taken_at = self.local_time_of(&peer, &pairing, target).await?;
                    // A resumed cycle keeps its own request.
                    self.copy(&peer, &view, target, taken_at, request).await?;
                }
                Step::Take if has_copied => {
                    self.retire(&peer, &pairing).await?;
                    return Ok(Ending::Copied);
                }
                Step::Take => {
                    let (target, taken_at) = self.take(&peer, &pairing).await?;
                    self.copy(&peer, &self.fetch_view(&peer).await?, target, taken_at, request)
                        .await?;
                }
            }
            has_copied = true;
        }
    }

    /// Returns when the other site took `point`, by this cluster's clock.
    async fn local_time_of(&self, peer: &Client, pairing: &Pairing<'_>, point: PointId) -> Result<u64> {
        let mut snapshots = pairing
            .pairs
            .iter()
            .filter_map(|pair| pair.source.services.ready_point(point));
        let taken_at = snapshots.next().map_or(0, |(_, snapshot)| snapshot.created_at);
        let age = peer
            .cluster_time()
            .await
            .map_err(of_peer(&self.link.peer))?
            .saturating_sub(taken_at);
        Ok(self.link.own.cluster_time().await?.saturating_sub(age))
    }

    async fn retire(&self, peer: &Client, pairing: &Pairing<'_>) -> Result<()> {
        let Some(command) = pairing.retirement() else {
            return Ok(());
        };
        peer.propose_replication(command)
            .await
            .map_err(of_peer(&self.link.peer))
    }

    /// Waits until the owners at the other site have confirmed or aborted every point of the group.
    async fn settled_site(&self, peer: &Client, pairing: &Pairing<'_>) -> Result<Site> {
        let is_settled = |map: &ClusterMap| {
            let mut sources = pairing
                .pairs
                .iter()
                .filter_map(|pair| map.volumes.get(&pair.source.id));
            sources.all(|source| source.services.points().all(|(.., snapshot)| snapshot.is_ready()))
        };
        let map = peer
            .clone()
            .with_timeout(OWNER_TIMEOUT)
            .map_once(
                &Scope::of(pairing.pairs.iter().map(|pair| pair.source.id)),
                is_settled,
            )
            .await;
        let unserved = || {
            Error::refused(message!(
                "a volume does not complete its snapshot; see `weft health` at that site"
            ))
        };
        let site = map.and_then(|map| map.and_then(|map| map.as_site()).ok_or_else(unserved));
        site.map_err(of_peer(&self.link.peer))
    }

    /// Has the other site take a point, and returns the point with its time by this cluster's clock.
    async fn take(&self, peer: &Client, before: &Pairing<'_>) -> Result<(PointId, u64)> {
        let failed = of_peer(&self.link.peer);
        let mut last_taken_at = before.last_taken_at();
        for _ in 0..TAKES_MAX {
            let now = peer.cluster_time().await.map_err(&failed)?;
            let early = POINT_GAP_SECONDS.saturating_sub(last_taken_at.abs_diff(now));
            tokio::time::sleep(Duration::from_secs(early)).await;
            let view = View {
                map: self.link.own.map_of(&Scope::of_replication(&self.name)).await?,
                site: self.settled_site(peer, before).await?,
            };
            let pairing = view.pairing(&self.name)?;
            self.retire(peer, &pairing).await?;
            let point = PointId(rand::random_range(PointId::RANGE));
            let taken_at = self.link.own.cluster_time().await?;
            peer.propose_replication(pairing.take(point, rand::random(), now))
                .await
                .map_err(&failed)?;
            let site = self.settled_site(peer, before).await?;
            let after = pairing
                .group
                .pair_with(&view.map, &site)
                .map_err(Error::refused)?;
            last_taken_at = after.last_taken_at();
            if after.source_has(point) {
                return Ok((point, taken_at));
            }
        }
        Err(failed(Error::refused(message!(
            "the group's snapshot was aborted {TAKES_MAX} times, because an owner was slow; see `weft health` at that site, and {}",
            before.group.how_to_drop_primary()
        ))))
    }

    /// Waits until `is_done` holds for the group at this site.
    async fn wait_for_owners(&self, what: &str, is_done: impl Fn(&Group<'_>) -> bool) -> Result<ClusterMap> {
        let is_over = |map: &ClusterMap| {
            map.replication_group(&self.name)
                .is_none_or(|group| is_done(&group))
        };
        let map = self
            .link
            .own
            .clone()
            .with_timeout(OWNER_TIMEOUT)
            .map_once(&Scope::of_replication(&self.name), is_over)
            .await?;
        map.ok_or_else(|| {
            Error::refused(format!("a replica does not complete its {what}"))
                .with_hint(message!("see `weft health`"))
        })
    }

    /// Returns once `target` is the group's recovery point.
    async fn copy(
        &self,
        peer: &Client,
        view: &View,
        target: PointId,
        taken_at: u64,
        request: u64,
    ) -> Result<()> {
        let own = &self.link.own;
        let pairing = view.pairing(&self.name)?;
        let writer = rand::random_range(1..1 << 53);
        let deleted = || Error::refused(format!("the other site has deleted {target}"));
        own.propose_replication(
            pairing
                .begin(target, taken_at, request, writer)
                .map_err(Error::refused)?,
        )
        .await?;
        let is_reverted = |group: &Group<'_>| {
            group
                .members
                .iter()
                .all(|member| member.services.pending_revert().is_none())
        };
        let map = self.wait_for_owners("revert", is_reverted).await?;
        let mut members = Vec::new();
        for pair in &pairing.pairs {
            let replica = map
                .volumes
                .get(&pair.own.id)
                .ok_or_else(|| replaced(&self.name))?;
            let cycle = replica.services.cycle().filter(|cycle| cycle.writer == writer);
            let (_, snapshot) = pair.source.services.ready_point(target).ok_or_else(deleted)?;
            members.push(Member::new(
                replica,
                peer.cycle_contents(pair.source),
                own.cycle_contents(replica),
                cycle.ok_or_else(|| replaced(&self.name))?,
                snapshot.size_bytes,
            ));
        }
        let transfer = Transfer::new(&self.link, &pairing.group, members, writer);
        let copied = transfer.run().await;
        if transfer.is_unreadable.get() {
            // If this is lost, the next attempt fails in the same way.
            let _ = peer.propose_replication(pairing.give_up(target)).await;
        }
        copied?;
        own.propose_replication(pairing.finish(writer, rand::random()))
            .await?;
        let map = self
            .wait_for_owners("snapshot", |group| group.unsettled_member().is_none())
            .await?;
        let group = map
            .replication_group(&self.name)
            .filter(|group| !group.is_copying());
        if group
            .and_then(|group| group.recovery_point())
            .is_none_or(|(point, _)| point != target)
        {
            return Err(replaced(&self.name));
        }
        Ok(())
    }
}
