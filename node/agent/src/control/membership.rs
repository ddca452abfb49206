//! `weft init` and `weft join`: creating a cluster, and joining an existing one.

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::{Context as _, bail, ensure};
use weft_message::message;
use weft_metadata::client::{ClientError, MetadataClient};
use weft_metadata::service::{self, MetadataService, ServiceError};
use weft_proto::band::Geometry;
use weft_proto::grpc::admin::{InitReply, InitRequest, JoinReply, JoinRequest};
use weft_proto::id::{ClusterId, HostId, NodeId};
use weft_security::{Denial, Identity, JoinToken};
use weft_state::Command;
use weft_state::command::{NewPool, Refusal, Reply};
use weft_state::map::{Cluster, DomainLevel, Drive, DriveClass, DriveHome, DriveState, NodeState, Settings};
use weft_state::rule::PlacementCommand;
use weft_state::security::PublicKey;

use super::identity::NodeIdentity;
use super::{ControlPlane, LEADER_TIMEOUT, METADATA_DIR, Membership, propose};
use crate::data::random_reservation_key;

/// The ID of the node that creates a cluster.
pub(super) const FIRST_NODE: NodeId = NodeId(1);

/// The pool that is created with every cluster.
const DEFAULT_POOL: &str = "default";

/// How long a repeated `init` or `join` waits for a leader to confirm the membership. Several elections fit in.
const CONFIRM_TIMEOUT: Duration = Duration::from_secs(2);

/// How long `init` and `join` wait for the new node to serve. That usually takes less than a second.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(5);
const SETTLE_POLL_INTERVAL: Duration = Duration::from_millis(10);

impl ControlPlane {
    /// Creates a new cluster.
    pub(super) async fn init(&mut self, request: InitRequest) -> anyhow::Result<InitReply> {
        weft_common::config::check_name("cluster name", &request.cluster_name)?;
        ensure!(
            matches!(request.voters, 1 | 3 | 5),
            "voters is {}, expected 1, 3 or 5",
            request.voters
        );
        if let Some(membership) = &self.membership {
            return self.init_again(membership, &request).await;
        }
        let service = self.start_metadata(None, FIRST_NODE, 0).await?;
        let (identity, client) = match self.bootstrap_cluster(&service, request).await {
            Ok(bootstrapped) => bootstrapped,
            Err(error) => {
                self.load_security(false)?;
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
            already_member: false,
            trust_list: match self.security.trust_list() {
                Some(trust) => serde_json::to_string(&*trust)?,
                None => String::new(),
            },
        };
        self.start_incarnation(Membership {
            identity,
            client,
            service: Some(service),
        })
        .await?;
        self.wait_until_settled().await;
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
            administrator_key,
            administrator_name,
            if_not_exists: _,
        } = request;
        let administrator =
            (!administrator_key.is_empty()).then_some((administrator_name, PublicKey(administrator_key)));
        let mut cluster = new_cluster(cluster_name.clone(), u8::try_from(voters)?);
        let is_bootstrapped = service.is_initialized().await?;
        if !is_bootstrapped {
            self.check_drives(&cluster, administrator.is_none(), force)
                .await?;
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
            self.check_drives(&cluster, administrator.is_none(), force)
                .await?;
        }
        self.begin_security(service, administrator).await?;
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
        let create = PlacementCommand::CreateAutomaticPool(pool).into();
        service.commit(create).await?;
        self.label_drives(&client, &cluster, FIRST_NODE, force).await?;
        self.save_security(&self.security).await?;
        self.data_dir.write_identity(&identity).await?;
        Ok((identity, client))
    }

    /// Joins an existing cluster.
    pub(super) async fn join(&mut self, request: JoinRequest) -> anyhow::Result<JoinReply> {
        ensure!(
            !request.members.is_empty(),
            "no node to join was given; pass the control address of a node of the cluster"
        );
        if let Some(membership) = &self.membership {
            let confirmed = self.join_again(membership, &request.members).await?;
            self.persist_seeds().await?;
            return confirmed.context(
                "this agent has stored the addresses, but no leader confirms that it is still in the cluster; run `weft \
                 join` for the other servers whose addresses have changed, or start the voters, and repeat this command",
            );
        }
        // The leftover Raft log would be mistaken for a part of the other cluster's log.
        ensure!(
            !service::has_log(&self.data_dir.join(METADATA_DIR)),
            "an interrupted `weft init` has begun a cluster here: to join another one, stop this agent, \
             remove data_dir {} and start it again",
            self.config.data_dir.display()
        );
        let seeds = request.members.clone();
        let client_as = |identity| {
            MetadataClient::new(seeds.clone())
                .with_identity(identity)
                .with_deadline(LEADER_TIMEOUT)
        };
        let token: Option<JoinToken> = (!request.token.is_empty())
            .then(|| request.token.parse())
            .transpose()?;
        let client = client_as(token.as_ref().map(Identity::of_token).unwrap_or_default());
        let map = match token {
            Some(_) => client.map_for_joining().await,
            None => client.map().await,
        };
        if let (None, Err(ClientError::Denied { .. })) = (&token, &map) {
            bail!(message!(
                "the cluster is secure; run `weft join` with an administrator's credential, or with --token-file"
            ));
        }
        let map = map.with_context(|| format!("read the cluster map from {}", seeds.join(", ")))?;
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
        self.check_drives(&cluster, token.is_none(), request.force)
            .await?;
        self.expect_no_awaited_drive(&map, request.force).await?;
        // A new Raft member ID: if an earlier node had this name, its votes and acknowledgements are lost and must not
        // count for this one.
        let data_dir = random_data_dir_id();
        let (node, security) = match token {
            Some(_) => self.join_by_token(&client, self.new_node(data_dir)).await?,
            None => match propose(&client, Command::AddNode(self.new_node(data_dir))).await? {
                Reply::Node(node) => (node, Identity::default()),
                _ => bail!("unexpected metadata reply to adding the node"),
            },
        };
        self.label_drives(&client_as(security.clone()), &cluster, node, request.force)
            .await?;
        self.save_security(&security).await?;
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
        self.security.adopt(&security);
        self.start_cluster_services(identity).await?;
        self.wait_until_settled().await;
        Ok(JoinReply {
            cluster_id: cluster.id.to_string(),
            node_id: node.0,
            already_member: false,
        })
    }

    /// Waits until this new node serves its drives, and the cluster has the voters that it can have, so that the next
    /// `weft status` shows no fault. The node is a member whether or not that happens within [`SETTLE_TIMEOUT`].
    async fn wait_until_settled(&self) {
        let Some(Membership { identity, client, .. }) = &self.membership else {
            return;
        };
        let is_settled = async || {
            let map = self.inspector.served_map().await;
            let is_own = |drive: &&Drive| {
                drive.home == DriveHome::Node(identity.node) && drive.state == DriveState::Online
            };
            let voters = usize::from(map.cluster.as_ref()?.settings.voters);
            let can_have_voters =
                map.nodes.len() >= voters && map.nodes.values().all(|node| node.state == NodeState::Up);
            Some(
                map.drives
                    .values()
                    .filter(is_own)
                    .all(|drive| map.in_service(drive))
                    && (!can_have_voters || client.status().await.ok()?.voters.len() >= voters),
            )
        };
        let settled = async {
            while is_settled().await != Some(true) {
                tokio::time::sleep(SETTLE_POLL_INTERVAL).await;
            }
        };
        let _ = tokio::time::timeout(SETTLE_TIMEOUT, settled).await;
    }

    /// Handles `weft init` on an agent that is in a cluster. It changes nothing.
    async fn init_again(&self, membership: &Membership, request: &InitRequest) -> anyhow::Result<InitReply> {
        let NodeIdentity { cluster, node, .. } = membership.identity;
        let own = &self.config.name;
        ensure!(
            request.if_not_exists,
            message!(
                "this agent is already node {own} of cluster {cluster}; pass --if-not-exists to accept that. {}",
                self.how_to_leave()
            )
        );
        ensure!(
            request.administrator_key.is_empty() || self.security.phase() > weft_state::security::Phase::Open,
            message!(
                "this agent is already node {own} of the open cluster {cluster}; run `weft security enable`"
            )
        );
        self.confirm_membership(membership, CONFIRM_TIMEOUT).await?.ok();
        let local = membership.service.as_ref();
        let known = match local.and_then(|service| service.local_map().borrow().cluster.clone()) {
            Some(known) => Some(known),
            // Only Raft members have a map of their own.
            None => {
                let client = membership.client.clone().with_deadline(LEADER_TIMEOUT);
                client.map().await.context("read the cluster's name")?.cluster
            }
        };
        let name = known.context("the cluster map has no cluster ID")?.name;
        ensure!(
            name == request.cluster_name,
            "this agent is already node {own} of cluster `{name}`, not of `{}`. {}",
            request.cluster_name,
            self.how_to_leave()
        );
        Ok(InitReply {
            cluster_id: cluster.to_string(),
            node_id: node.0,
            already_member: true,
            trust_list: String::new(),
        })
    }

    /// Handles `weft join` on an agent that is in a cluster. If the seeds are in the same one, the agent learns them,
    /// which lets nodes find each other whose addresses have all changed. Returns `None` if no leader has replied.
    async fn join_again(
        &self,
        membership: &Membership,
        seeds: &[String],
    ) -> anyhow::Result<Option<JoinReply>> {
        let NodeIdentity { cluster, node, .. } = membership.identity;
        let own = &self.config.name;
        let mut seeds = seeds.to_vec();
        let is_confirmed = self
            .confirm_membership(membership, CONFIRM_TIMEOUT)
            .await?
            .is_ok();
        if !is_confirmed {
            // This agent's own reply would prove nothing.
            seeds.retain(|seed| *seed != self.control_address());
        }
        let client = membership.client.clone().with_deadline(LEADER_TIMEOUT);
        let added = if seeds.is_empty() {
            self.confirm_membership(membership, LEADER_TIMEOUT).await?
        } else {
            client.add_seeds(&seeds).await
        };
        match added {
            Err(ClientError::AnotherCluster { last }) => bail!(message!(
                "this agent is already node {own} of cluster {cluster}, and the request is for another one \
                 ({last}). {}",
                self.how_to_leave()
            )),
            added => added.with_context(|| {
                format!("this agent was node {own} of cluster {cluster}, but cannot reach that cluster")
            })?,
        }
        // The seeds may have led to a leader. If all addresses have changed, there is none until more nodes have joined.
        let is_confirmed = is_confirmed || self.confirm_membership(membership, LEADER_TIMEOUT).await?.is_ok();
        Ok(is_confirmed.then(|| JoinReply {
            cluster_id: cluster.to_string(),
            node_id: node.0,
            already_member: true,
        }))
    }

    /// Asks the leader whether this node is still in the cluster. The inner error says why no leader has replied.
    async fn confirm_membership(
        &self,
        membership: &Membership,
        timeout: Duration,
    ) -> anyhow::Result<Result<(), ClientError>> {
        let NodeIdentity { cluster, node, .. } = membership.identity;
        let client = membership.client.clone().with_deadline(timeout);
        let is_member = match client.map_without_volumes().await {
            Ok(map) => map.nodes.contains_key(&node),
            Err(ClientError::Denied { reason, .. }) if reason == Denial::Revoked.reason() => false,
            Err(error) => return Ok(Err(error)),
        };
        ensure!(
            is_member,
            "this agent was node {node} of cluster {cluster}, which has removed the node; to add the server again, stop \
             the agent, remove its data_dir {}, start the agent and run `weft join`",
            self.config.data_dir.display()
        );
        Ok(Ok(()))
    }

    fn how_to_leave(&self) -> String {
        format!(
            "To use it in another cluster, drain and remove the node, and then remove its data_dir {}",
            self.config.data_dir.display()
        )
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
        absences: Vec::new(),
        generation: 0,
        settings: Settings {
            voters,
            ..Settings::default()
        },
    }
}
