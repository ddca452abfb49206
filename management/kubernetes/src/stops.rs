//! Lets one node at a time be drained, or have its agent's pod replaced.

use std::collections::BTreeSet;
use std::time::Duration;

use weft_client::StopReservationInfo;

use crate::guards::Guards;
use crate::objects::Pod;
use crate::operator::{Cluster, Release, Report};
use crate::survey::{Agent, StorageNode, Survey};

/// How long a reservation outlives the operator. It covers a move of the operator's pod off a node that has died.
const RESERVATION: Duration = Duration::from_secs(15 * 60);

/// How often the reservation of a drain is renewed, and its verdict checked again.
const RENEWAL_SECONDS: u64 = 30;

#[derive(Clone, Copy)]
enum Purpose {
    Drain,
    Upgrade,
}

/// Deletes the outdated pods whose agents do not run or are in no cluster, and returns whether there were any. That
/// stops nothing, and it is how a broken image or setting is taken back.
pub(crate) async fn replace_idle(release: &Release, survey: &Survey) -> anyhow::Result<bool> {
    let is_idle = |pod: &&Pod| match survey.nodes.get(&pod.spec.node_name).map(|node| &node.agent) {
        Some(Agent::InNoCluster) => true,
        Some(Agent::Changing | Agent::Serving) => false,
        Some(Agent::Unknown(_)) | None => pod.is_waiting(),
    };
    let outdated = survey
        .pods
        .iter()
        .filter(|pod| survey.is_outdated(pod) && !pod.is_terminating());
    let idle = Vec::from_iter(outdated.filter(is_idle));
    for pod in &idle {
        release.api.delete::<Pod>(&pod.metadata).await?;
        tracing::info!(
            pod = pod.metadata.name,
            "replacing an outdated pod that serves nothing"
        );
    }
    Ok(!idle.is_empty())
}

/// Guards the members, and grants the next drain or else replaces the next outdated pod.
pub(crate) async fn take_turns(
    release: &Release,
    cluster: &Cluster,
    survey: &Survey,
    guards: &Guards<'_>,
    report: &mut Report,
) -> anyhow::Result<()> {
    let nodes = survey.nodes.iter().map(|(name, node)| (name.as_str(), node));
    let mut turns = Turns {
        cluster,
        survey,
        guards,
        members: nodes
            .filter(|(name, _)| cluster.outline.nodes.contains_key(*name))
            .collect(),
        reservation: None,
    };
    for (name, node) in &turns.members {
        if !node.is_cordoned {
            report.check(&format!("guard.{name}"), guards.guard(name).await);
        }
    }
    guards
        .retain(&BTreeSet::from_iter(turns.members.iter().map(|(name, _)| *name)))
        .await?;
    turns.reservation = cluster.client.stop_reservation().await?;
    turns.release_finished().await?;
    let drained = turns.grant_drain(report).await?;
    turns.replace_next(release, drained, report).await
}

struct Turns<'a> {
    cluster: &'a Cluster,
    survey: &'a Survey,
    guards: &'a Guards<'a>,
    /// The storage nodes that are in the cluster.
    members: Vec<(&'a str, &'a StorageNode)>,
    reservation: Option<StopReservationInfo>,
}

impl<'a> Turns<'a> {
    /// Returns the holder's name. It differs by node, so that two operators cannot share a reservation.
    fn holder(&self, purpose: Purpose, node: &str) -> String {
        let id = self.cluster.outline.nodes[node].id;
        match purpose {
            Purpose::Drain => format!("kubernetes-drain-{id}"),
            Purpose::Upgrade => format!("kubernetes-upgrade-{id}"),
        }
    }

    fn held(&self, purpose: Purpose, node: &str) -> Option<&StopReservationInfo> {
        let holder = Some(self.holder(purpose, node));
        self.reservation.as_ref().filter(|held| held.holder == holder)
    }

    fn is_outdated(&self, node: &StorageNode) -> bool {
        node.pod.as_ref().is_some_and(|pod| self.survey.is_outdated(pod))
    }

    /// Returns why `node` may not stop, or else holds the reservation for it.
    async fn reserve(&self, purpose: Purpose, node: &str) -> Option<String> {
        let client = &self.cluster.client;
        let names = [node.to_owned()];
        let holder = self.holder(purpose, node);
        let verdict = client.reserve_stop(&names, Some(&holder), RESERVATION).await;
        match verdict {
            Ok(verdict) if verdict.ok => None,
            Ok(verdict) => Some(summary(&verdict.reasons)),
            Err(error) => Some(error.to_string()),
        }
    }

    /// Releases the operator's reservation once its node serves again.
    async fn release_finished(&mut self) -> anyhow::Result<()> {
        let serving = self.members.iter().filter(|(_, node)| node.is_serving());
        let mut finished = serving.filter_map(|(name, node)| {
            let is_back = !node.is_cordoned && self.guards.is_guarded(name);
            let drain = self.held(Purpose::Drain, name).filter(|_| is_back);
            drain.or(self
                .held(Purpose::Upgrade, name)
                .filter(|_| !self.is_outdated(node)))
        });
        if let Some(held) = finished.next() {
            self.cluster.client.release_stop(held.holder.as_deref()).await?;
            self.reservation = None;
        }
        Ok(())
    }

    /// Lifts the guard of at most one cordoned node, which it returns, and guards the others.
    async fn grant_drain(&self, report: &mut Report) -> anyhow::Result<Option<&'a str>> {
        let cordoned = self.members.iter().filter(|(_, node)| node.is_cordoned);
        let mut cordoned = Vec::from_iter(cordoned.map(|(name, _)| *name));
        // A drain that was granted goes on first.
        cordoned.sort_by_key(|name| {
            (
                self.held(Purpose::Drain, name).is_none(),
                self.guards.has_budget(name),
            )
        });
        let mut granted = None;
        for name in cordoned {
            let refusal = match granted {
                Some(other) => Some(format!("{other} is being drained; uncordon it when it is back")),
                None if self.is_freshly_granted(name).await => None,
                None => self.reserve(Purpose::Drain, name).await,
            };
            let topic = format!("drain.{name}");
            if let Some(reason) = refusal {
                self.guards.guard(name).await?;
                report.note(&topic, format!("waits: {reason}"));
            } else {
                self.guards.lift(name).await?;
                granted = Some(name);
                report.note(&topic, "granted until the node is uncordoned");
            }
        }
        Ok(granted)
    }

    async fn is_freshly_granted(&self, node: &str) -> bool {
        let Some(held) = self
            .held(Purpose::Drain, node)
            .filter(|_| !self.guards.has_budget(node))
        else {
            return false;
        };
        let now = self.cluster.client.cluster_time().await;
        now.is_ok_and(|now| (now + RESERVATION.as_secs()).abs_diff(held.until) < RENEWAL_SECONDS)
    }

    async fn replace_next(
        &self,
        release: &Release,
        drained: Option<&str>,
        report: &mut Report,
    ) -> anyhow::Result<()> {
        let outdated = Vec::from_iter(self.members.iter().filter(|(_, node)| self.is_outdated(node)));
        // First one that was reserved before, then one that does not serve anyway.
        let order = |(name, node): &&&(&str, &StorageNode)| {
            (self.held(Purpose::Upgrade, name).is_none(), node.is_serving())
        };
        let Some((name, node)) = outdated.iter().min_by_key(order) else {
            return Ok(());
        };
        // Even if the volumes could spare more nodes: a new pod that does not serve must end the upgrade.
        let is_replaced =
            |own: &StorageNode| own.is_terminating() || !self.is_outdated(own) && !own.is_serving();
        let awaited = self.members.iter().find(|(_, own)| is_replaced(own));
        let refusal = match (awaited, drained) {
            (Some((other, _)), _) => Some(format!("the agent of {other} does not serve yet")),
            (None, Some(other)) => Some(format!("{other} is being drained; uncordon it when it is back")),
            (None, None) => self.reserve(Purpose::Upgrade, name).await,
        };
        let left = weft_client::format_count(outdated.len(), "outdated pod");
        if let Some(reason) = refusal {
            report.note("upgrade", format!("{left}; waits: {reason}"));
            // Left by a pass that ended early. It would keep out the drain of the node that needs repair.
            if let Some(held) = self.held(Purpose::Upgrade, name).filter(|_| node.is_serving()) {
                self.cluster.client.release_stop(held.holder.as_deref()).await?;
            }
            return Ok(());
        }
        let pod = node.pod.as_ref().expect("an outdated pod");
        release.api.delete::<Pod>(&pod.metadata).await?;
        report.note("upgrade", format!("{left}; replacing that of {name}"));
        Ok(())
    }
}

/// Shortens a verdict, which has a reason for each volume. A ConfigMap holds 1 MiB.
fn summary(reasons: &[String]) -> String {
    const SHOWN: usize = 3;
    let shown = reasons[..reasons.len().min(SHOWN)].join("; ");
    match reasons.len().saturating_sub(SHOWN) {
        0 => shown,
        more => format!("{shown}; and {more} more"),
    }
}
