//! One incarnation, from the command that starts it to its end.

use std::net::TcpListener;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, bail, ensure};
use tokio::sync::{mpsc, watch};
use weft_incarnation::fabric::IncarnationIdentity;
use weft_metadata::client::{ClientError, MetadataClient};
use weft_proto::id::{HostId, IncarnationId, NodeId};
use weft_state::Command;
use weft_state::command::{NewNode, Refusal, Reply};
use weft_state::map::ClusterMap;

use crate::agent::data::thread::DataThread;
use crate::agent::data::{Member, MemberOptions, Plane, draw_key};

/// What is needed to start an incarnation.
pub(super) struct MemberStart {
    pub(super) client: MetadataClient,
    pub(super) node: NodeId,
    pub(super) new_node: NewNode,
    pub(super) data_dir: std::path::PathBuf,
    pub(super) nvme: TcpListener,
    pub(super) discovery: TcpListener,
    pub(super) engine: crate::config::EngineConfig,
    pub(super) fabric: crate::config::FabricConfig,
    pub(super) data: DataThread<Plane>,
}

impl MemberStart {
    /// Starts the incarnation and returns when it has been fenced or declared dead.
    pub(super) async fn run(self, ended: &mpsc::Sender<anyhow::Result<()>>) -> anyhow::Result<()> {
        let map = insist(|| self.client.map())
            .await
            .context("read the cluster map")?;
        let cluster = map.cluster.clone().context("the cluster has no identity")?;
        let node = map.nodes.get(&self.node).with_context(|| {
            format!(
                "node {} is not in the cluster any more; remove its data_dir and join again",
                self.node
            )
        })?;
        ensure!(
            node.name == self.new_node.name,
            "name = \"{}\": this data_dir belongs to node {}; a node keeps its name",
            self.new_node.name,
            node.name
        );
        let update = Command::UpdateNode {
            node: self.node,
            update: self.new_node.clone(),
        };
        insist(|| self.client.propose(update.clone()))
            .await
            .context("update the node's addresses")?;
        let (host_id, key) = (HostId(rand::random()), draw_key());
        let start = Command::StartIncarnation {
            node: self.node,
            host_id,
            key: key.0,
        };
        let reply = insist(|| self.client.propose(start.clone()))
            .await
            .context("start an incarnation")?;
        let Reply::Incarnation(incarnation) = reply else {
            bail!("a new incarnation was answered with something else than its number");
        };
        tracing::info!(node = %self.node, %incarnation, "incarnation started");
        let mut live = self.client.session(incarnation);
        let map = tokio::select! {
            map = self.follow_map(incarnation) => map?,
            // Whoever died before a drive knew of it is forgotten at once, and comes in no map.
            _ = live.wait_for(|live| !*live) => {
                tracing::error!(%incarnation, "the leader has declared this incarnation dead before it began");
                return Ok(());
            }
        };
        let options = MemberOptions {
            cluster,
            node: self.node,
            node_name: self.new_node.name,
            identity: IncarnationIdentity {
                incarnation,
                host_id,
                key,
            },
            client: self.client.clone(),
            map,
            data_dir: self.data_dir,
            nvme: self.nvme,
            discovery: self.discovery,
            engine: self.engine,
            keep_alive: Duration::from_millis(self.fabric.keep_alive_ms),
        };
        let ended = ended.clone();
        self.data
            .call(async move |plane| {
                let early = plane.drives.borrow().clone();
                let member = Member::start(options, Rc::clone(&plane.drives)).await?;
                *plane.member.borrow_mut() = Some(member.clone());
                // Those that were opened meanwhile. Whatever is opened from now on finds the member.
                let mut late = plane.drives.borrow().clone();
                late.retain(|drive| early.iter().all(|known| !Rc::ptr_eq(known, drive)));
                for drive in late {
                    member.take_in(drive).await;
                }
                tokio::task::spawn_local(async move {
                    member.wait_until_fenced().await;
                    let _ = ended.send(Ok(())).await;
                });
                anyhow::Ok(())
            })
            .await??;
        // The session ends only with the runtime.
        let _ = live.wait_for(|live| !*live).await;
        tracing::error!(%incarnation, "the leader has declared this incarnation dead");
        Ok(())
    }

    /// The cluster map from the version that knows this incarnation on.
    async fn follow_map(
        &self,
        incarnation: IncarnationId,
    ) -> anyhow::Result<watch::Receiver<Arc<ClusterMap>>> {
        let mut map = self.client.watch();
        map.wait_for(|map| map.incarnations.contains_key(&incarnation))
            .await
            .context("follow the cluster map")?;
        Ok(map)
    }
}

/// Asks until there is an answer, and says once why there is none: each request takes its time before it gives up.
async fn insist<T, F>(ask: impl Fn() -> F) -> Result<T, Refusal>
where
    F: Future<Output = Result<T, ClientError>>,
{
    let mut told = false;
    loop {
        match ask().await {
            Ok(answer) => return Ok(answer),
            Err(ClientError::Refused(refusal)) => return Err(refusal),
            Err(error) => {
                if !std::mem::replace(&mut told, true) {
                    tracing::warn!("this agent starts once the metadata service has a leader: {error}");
                }
                tokio::time::sleep(Duration::from_millis(50)).await;
            }
        }
    }
}
