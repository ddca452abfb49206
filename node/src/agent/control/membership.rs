//! `weft init` and `weft join`: creating a cluster, and joining an existing one.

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
use super::{ControlPlane, LEADER_TIMEOUT, METADATA_DIR, Membership, propose};
use crate::agent::data::random_reservation_key;

/// The ID of the node that creates a cluster.
pub(super) const FIRST_NODE: NodeId = NodeId(1);

/// The pool that is created with every cluster.
const DEFAULT_POOL: &str = "default";

impl ControlPlane {
    /// Creates a new cluster.
    pub(super) async fn init(&mut self, request: InitRequest) -> anyhow::Result<InitReply> {
        self.expect_no_cluster()?;
        crate::config::check_name("cluster name", &request.cluster_name)?;
        ensure!(
            matches!(request.voters, 1 | 3 | 5),
            "voters is {}, expected 1, 3 or 5",
            request.voters
        );
        let service = self.start_metadata(None, FIRST_NODE, 0).await?;
        let (identity, client) = match self.bootstrap_cluster(&service, request).await {
            Ok(bootstrapped) => bootstrapped,
            Err(error) => {
                // Release the metadata service's files, so that a retry can continue from them.
                self.serve_control(None)?;
                let is_bootstrapped = service.is_initialized().await.unwrap_or(true);
                service.shutdown().await;
                if !is_bootstrapped {
                    // The files hold no Raft state yet. Remove them, so that this agent can join another cluster
                    // instead.
                    let unused = self.data_dir.join(METADATA_DIR);
                    tokio::task::spawn_blocking(move || std::fs::remove_dir_all(unused)).await??;
                }
                return Err(error);
            }
        };
        let reply = InitReply {
            cluster_id: identity.cluster.to_string(),
            node_id: identity.node.0,
        };
        self.start_incarnation(Membership {
            identity,
            client,
            service: Some(service),
        })
        .await?;
        Ok(reply)
    }

    /// Bootstraps a cluster on this node, or finishes an interrupted bootstrap.
    async fn bootstrap_cluster(
        &mut self,
        service: &MetadataService,
        request: InitRequest,
    ) -> anyhow::Result<(NodeIdentity, MetadataClient)> {
        let InitRequest {
            cluster_name,
            voters,
            force,
        } = request;
        let mut cluster = new_cluster(cluster_name.clone(), u8::try_from(voters)?);
        let is_bootstrapped = service.is_initialized().await?;
        if !is_bootstrapped {
            self.check_drives(&cluster, force).await?;
        }
        let first = self.new_node(0);
        let bootstrapped = service.bootstrap(cluster.clone(), first.clone()).await;
        if let Err(ServiceError::Refused(Refusal::AlreadyInitialised(_))) = bootstrapped {
            let known = service.local_map().borrow().cluster.clone();
            cluster = known.context("the metadata service has no cluster")?;
            ensure!(
                cluster.name == cluster_name,
                "an interrupted `weft init` has begun cluster `{}` here; run `weft init` again with that \
                 name, or remove data_dir {} first",
                cluster.name,
                self.config.data_dir.display()
            );
            service
                .bootstrap(cluster.clone(), first)
                .await
                .context("finish bootstrapping the metadata service")?;
        } else {
            bootstrapped.context("bootstrap the metadata service")?;
        }
        if is_bootstrapped {
            self.check_drives(&cluster, force).await?;
        }
        self.serve_control(Some(service))?;
        let identity = NodeIdentity {
            cluster: cluster.id,
            node: FIRST_NODE,
            data_dir: 0,
            members: vec![self.control_address()],
            generation: cluster.generation,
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
        self.label_drives(&client, &cluster, FIRST_NODE, force).await?;
        self.data_dir.write_identity(&identity).await?;
        Ok((identity, client))
    }

    /// Joins an existing cluster.
    pub(super) async fn join(&mut self, request: JoinRequest) -> anyhow::Result<JoinReply> {
        self.expect_no_cluster()?;
        ensure!(
            !request.members.is_empty(),
            "no node to join was given; pass the control address of a node of the cluster"
        );
        // The leftover Raft log would be mistaken for a part of the other cluster's log.
        ensure!(
            !service::has_log(&self.data_dir.join(METADATA_DIR)),
            "an interrupted `weft init` has begun a cluster here: to join another one, stop this agent, \
             remove data_dir {} and start it again",
            self.config.data_dir.display()
        );
        let client = MetadataClient::new(request.members.clone());
        let map = client
            .clone()
            .with_deadline(LEADER_TIMEOUT)
            .map()
            .await
            .with_context(|| format!("read the cluster map from {}", request.members.join(", ")))?;
        let cluster = map
            .cluster
            .clone()
            .context("the cluster to join has not been initialised; run `weft init` first")?;
        if let Some(known) = map.node_named(&self.config.name)
            && known.control_address != self.control_address()
        {
            bail!(
                "the cluster already has a node named `{}`, at {}; set another `name` in this agent's \
                 configuration",
                known.name,
                known.control_address
            );
        }
        self.check_drives(&cluster, request.force).await?;
        // A new Raft member ID: if an earlier node had this name, its votes and acknowledgements are lost and must not
        // count for this one.
        let data_dir = random_data_dir_id();
        let Reply::Node(node) = propose(&client, Command::AddNode(self.new_node(data_dir))).await? else {
            bail!("unexpected metadata reply to adding the node");
        };
        self.label_drives(&client, &cluster, node, request.force).await?;
        // The operator's seeds come first, since they are known to be reachable.
        let mut members = request.members;
        members.extend(map.nodes.values().map(|node| node.control_address.clone()));
        let identity = NodeIdentity {
            cluster: cluster.id,
            node,
            data_dir,
            members,
            generation: cluster.generation,
        };
        self.data_dir.write_identity(&identity).await?;
        self.start_cluster_services(identity).await?;
        Ok(JoinReply {
            cluster_id: cluster.id.to_string(),
            node_id: node.0,
        })
    }

    fn expect_no_cluster(&self) -> anyhow::Result<()> {
        if let Some(membership) = &self.membership {
            bail!(
                "this agent is already node {} of cluster {}; to use it elsewhere, stop it and remove its \
                 data_dir {}",
                membership.identity.node,
                membership.identity.cluster,
                self.config.data_dir.display()
            );
        }
        Ok(())
    }
}

/// A random nonzero ID for a data directory. It is part of the node's Raft member ID.
pub(super) fn random_data_dir_id() -> u32 {
    rand::random::<u32>().max(1)
}

/// Generates the ID and the keys of a new cluster.
fn new_cluster(name: String, voters: u8) -> Cluster {
    Cluster {
        id: ClusterId(rand::random()),
        name,
        authentication_key: rand::random(),
        fencing_host_id: HostId(rand::random()),
        fencing_key: random_reservation_key().0,
        generation: 0,
        settings: Settings {
            voters,
            ..Settings::default()
        },
    }
}
