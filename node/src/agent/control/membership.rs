//! How an agent becomes a member: of a new cluster, or of an existing one.

use std::collections::BTreeSet;

use anyhow::{Context as _, bail, ensure};
use weft_metadata::client::MetadataClient;
use weft_metadata::service::{self, MetadataService, ServiceError};
use weft_proto::band::Geometry;
use weft_proto::grpc::admin::{InitReply, InitRequest, JoinReply, JoinRequest};
use weft_proto::id::{ClusterId, HostId, NodeId};
use weft_state::Command;
use weft_state::command::{NewPool, Refusal, Reply};
use weft_state::map::{Cluster, DomainLevel, DriveClass, Settings};

use super::identity::NodeIdentity;
use super::{LEADER_WAIT, Life, METADATA, Membership, propose};
use crate::agent::data::draw_key;

/// The first node of a cluster is always the first number.
const FIRST: NodeId = NodeId(1);

/// The pool every cluster begins with.
const DEFAULT_POOL: &str = "default";

impl Life {
    /// Makes a new cluster.
    pub(super) async fn init(&mut self, request: InitRequest) -> anyhow::Result<InitReply> {
        self.expect_no_member()?;
        crate::config::check_name("cluster name", &request.cluster_name)?;
        ensure!(
            matches!(request.voters, 1 | 3 | 5),
            "voters is {}, expected 1, 3 or 5",
            request.voters
        );
        let service = self.start_metadata(None, FIRST, 0).await?;
        let (identity, client) = match self.begin_cluster(&service, request).await {
            Ok(begun) => begun,
            Err(error) => {
                // Whoever tries again finds the metadata service's files free, and goes on from there.
                self.serve_control(None)?;
                let is_begun = service.is_initialized().await.unwrap_or(true);
                service.shutdown().await;
                if !is_begun {
                    // Nothing was promised in them, and this agent may join another cluster instead.
                    let unused = self.data_dir.join(METADATA);
                    tokio::task::spawn_blocking(move || std::fs::remove_dir_all(unused)).await??;
                }
                return Err(error);
            }
        };
        let reply = InitReply {
            cluster_id: identity.cluster.to_string(),
            node_id: identity.node.0,
        };
        self.start_member(Membership {
            identity,
            client,
            service: Some(service),
        })
        .await?;
        Ok(reply)
    }

    /// Makes a cluster of this node, or finishes one whose making was interrupted.
    async fn begin_cluster(
        &mut self,
        service: &MetadataService,
        request: InitRequest,
    ) -> anyhow::Result<(NodeIdentity, MetadataClient)> {
        let InitRequest {
            cluster_name,
            voters,
            force,
        } = request;
        let mut cluster = draw_cluster(cluster_name.clone(), u8::try_from(voters)?);
        let is_begun = service.is_initialized().await?;
        if !is_begun {
            self.check_drives(&cluster, force).await?;
        }
        let first = self.new_node(0);
        let begun = service.bootstrap(cluster.clone(), first.clone()).await;
        if let Err(ServiceError::Refused(Refusal::AlreadyInitialised(_))) = begun {
            let known = service.local_map().borrow().cluster.clone();
            cluster = known.context("the metadata service has no cluster")?;
            ensure!(
                cluster.name == cluster_name,
                "an interrupted `weft init` has begun cluster `{}` here: finish it by that name, or remove data_dir {} first",
                cluster.name,
                self.config.data_dir.display()
            );
            service
                .bootstrap(cluster.clone(), first)
                .await
                .context("finish the metadata service")?;
        } else {
            begun.context("begin the metadata service")?;
        }
        if is_begun {
            self.check_drives(&cluster, force).await?;
        }
        self.serve_control(Some(service))?;
        let identity = NodeIdentity {
            cluster: cluster.id,
            node: FIRST,
            data_dir: 0,
            members: vec![self.control_address()],
        };
        let client = self.client(&identity, Some(service));
        let geometry = Geometry::new(4, 2).expect("a supported geometry");
        let classes = BTreeSet::from(DriveClass::ALL);
        let pool = NewPool {
            name: DEFAULT_POOL.to_owned(),
            geometry,
            domain: DomainLevel::Node,
            classes,
        };
        propose(&client, Command::CreatePool(pool)).await?;
        self.label_drives(&client, &cluster, FIRST, force).await?;
        self.data_dir.write_identity(&identity).await?;
        Ok((identity, client))
    }

    /// Takes part in an existing cluster from now on.
    pub(super) async fn join(&mut self, request: JoinRequest) -> anyhow::Result<JoinReply> {
        self.expect_no_member()?;
        ensure!(!request.members.is_empty(), "no member to join was named");
        // Its log would be taken for a part of the other cluster's.
        ensure!(
            !service::has_log(&self.data_dir.join(METADATA)),
            "an interrupted `weft init` has begun a cluster here: to join another one, stop this agent, remove data_dir {} and start it again",
            self.config.data_dir.display()
        );
        let client = MetadataClient::new(request.members.clone());
        let map = client
            .clone()
            .with_deadline(LEADER_WAIT)
            .map()
            .await
            .with_context(|| format!("ask {}", request.members.join(", ")))?;
        let cluster = map
            .cluster
            .clone()
            .context("that cluster has not been initialised")?;
        if let Some(known) = map.node_named(&self.config.name)
            && known.control_address != self.control_address()
        {
            bail!(
                "a server called `{}` is in the cluster already, at {}: give this one another `name` in its configuration",
                known.name,
                known.control_address
            );
        }
        self.check_drives(&cluster, request.force).await?;
        // Whoever had this name before has lost it, if anybody had: its votes and promises are not this one's.
        let data_dir = draw_data_dir();
        let Reply::Node(node) = propose(&client, Command::AddNode(self.new_node(data_dir))).await? else {
            bail!("the cluster answered the new node with something else than its number");
        };
        self.label_drives(&client, &cluster, node, request.force).await?;
        // As they were named first: it was there that they could be reached.
        let mut members = request.members;
        members.extend(map.nodes.values().map(|node| node.control_address.clone()));
        let identity = NodeIdentity {
            cluster: cluster.id,
            node,
            data_dir,
            members,
        };
        self.data_dir.write_identity(&identity).await?;
        self.become_member(identity).await?;
        Ok(JoinReply {
            cluster_id: cluster.id.to_string(),
            node_id: node.0,
        })
    }

    fn expect_no_member(&self) -> anyhow::Result<()> {
        if let Some(membership) = &self.membership {
            bail!(
                "this agent is node {} of cluster {} already; to use it elsewhere, stop it and remove its data_dir {}",
                membership.identity.node,
                membership.identity.cluster,
                self.config.data_dir.display()
            );
        }
        Ok(())
    }
}

/// The number of a data folder, and so of its member of the metadata service.
pub(super) fn draw_data_dir() -> u32 {
    rand::random::<u32>().max(1)
}

/// The identity of a new cluster.
fn draw_cluster(name: String, voters: u8) -> Cluster {
    Cluster {
        id: ClusterId(rand::random()),
        name,
        authentication_key: rand::random(),
        fencing_host_id: HostId(rand::random()),
        fencing_key: draw_key().0,
        settings: Settings {
            voters,
            ..Settings::default()
        },
    }
}
