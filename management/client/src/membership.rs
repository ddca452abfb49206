//! Creating a cluster, and joining a node to a cluster.

use std::time::Duration;

use schemars::JsonSchema;
use serde::Serialize;
use tonic::transport::Channel;
use weft_message::message;
use weft_proto::grpc::admin::admin_client::AdminClient;
use weft_proto::grpc::admin::{InitRequest, JoinRequest};
use weft_proto::id::NodeId;
use weft_security::{Credential, JoinToken, Key};
use weft_state::security::TrustList;

use crate::{Client, Error, ErrorKind, IN_NO_CLUSTER, Result, agent, validate};

/// The lifetime of the join token that `Client::join` creates for an administrator.
const JOIN_TIMEOUT: Duration = Duration::from_secs(600);

/// The identity of an agent that has created or joined a cluster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, JsonSchema)]
pub struct Membership {
    /// The cluster's ID.
    pub cluster: String,
    /// The ID of the agent's node.
    #[schemars(with = "u32")]
    pub node: NodeId,
    /// Whether the agent was in this cluster before the request.
    pub already_member: bool,
}

/// The settings of a cluster to create.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct InitSpec<'a> {
    /// The cluster's name.
    pub name: &'a str,
    /// The number of Raft voters to aim for: 1, 3 or 5. With `None` a new cluster has three, and `if_not_exists` accepts any.
    pub voters: Option<u32>,
    /// Overwrite drives that hold data.
    pub force: bool,
    /// Succeed without a change if the agent is already in a cluster of this name.
    pub if_not_exists: bool,
    /// Whether the cluster requires certificates. With `None` a new cluster does, and `if_not_exists` accepts an open one.
    pub secure: Option<bool>,
    /// The name of a secure cluster's first credential.
    pub administrator: &'a str,
}

impl<'a> InitSpec<'a> {
    /// Returns the settings of a secure cluster with three voters.
    #[must_use]
    pub fn new(name: &'a str) -> Self {
        Self {
            name,
            voters: None,
            force: false,
            if_not_exists: false,
            secure: None,
            administrator: crate::FIRST_ADMINISTRATOR,
        }
    }
}

impl Client {
    /// Creates a cluster from the agent at the control address `agent` and the drives in its configuration. Also returns
    /// the credential of the first administrator, if the cluster is secure and new.
    ///
    /// # Errors
    /// `Invalid` for a malformed argument. `Refused` if the agent is in a cluster or does not obey this client, or if a
    /// drive is unusable or not empty.
    pub async fn init(&self, agent: &str, spec: InitSpec<'_>) -> Result<(Membership, Option<Credential>)> {
        validate::address(agent)?;
        validate::cluster_name(spec.name)?;
        let voters = spec.voters.unwrap_or(3);
        validate::voters(voters)?;
        validate::name("administrator's name", spec.administrator)?;
        // TLS also keeps the request from reaching a release that would ignore the key and create an open cluster.
        let (mut admin, key) = match self.admin_of_new_agent(agent, spec.secure != Some(false)).await {
            Ok(admin) => (admin, (spec.secure != Some(false)).then(Key::generate)),
            Err(_) if spec.secure.is_none() && self.is_in_open_cluster(agent).await => {
                (self.admin_of_new_agent(agent, false).await?, None)
            }
            Err(error) => return Err(error),
        };
        let request = InitRequest {
            cluster_name: spec.name.to_owned(),
            voters,
            force: spec.force,
            if_not_exists: spec.if_not_exists,
            administrator_key: key.as_ref().map(|key| key.public().0).unwrap_or_default(),
            administrator_name: spec.administrator.to_owned(),
        };
        let reply = agent::reply(agent, admin.init(request).await)?;
        if reply.already_member {
            self.at([agent])?.check_existing(spec).await?;
        }
        let mut credential = None;
        if let Some(key) = key.filter(|_| !reply.already_member) {
            let trust = serde_json::from_str::<TrustList>(&reply.trust_list).unwrap_or_default();
            credential
                .insert(Credential::from_trust_list(&key, &trust)?)
                .addresses = Some([agent.to_owned()].into());
        }
        let membership = Membership {
            cluster: reply.cluster_id,
            node: NodeId(reply.node_id),
            already_member: reply.already_member,
        };
        Ok((membership, credential))
    }

    /// Checks that this client's cluster has the settings that `spec` names.
    async fn check_existing(&self, spec: InitSpec<'_>) -> Result<()> {
        if spec.voters.is_none() && spec.secure != Some(false) {
            return Ok(());
        }
        let map = self.map_without_volumes().await?;
        let name = spec.name;
        if spec.secure == Some(false) && !map.security.is_open() {
            return Err(Error::refused(format!("cluster {name} exists, and is secure"))
                .with_hint(message!("leave out --open")));
        }
        let own = map.cluster.map(|cluster| u32::from(cluster.settings.voters));
        match spec.voters.zip(own).filter(|(wanted, own)| wanted != own) {
            Some((wanted, own)) => Err(Error::refused(format!(
                "cluster {name} exists, and its number of voters is {own}"
            ))
            .with_hint(message!("change that with `weft cluster set --voters {wanted}`"))),
            None => Ok(()),
        }
    }

    /// Checks that this client can connect to the agent at `agent`, which may be in no cluster.
    ///
    /// # Errors
    /// `Refused` if the agent is in no cluster and would not obey this client. [`Error::reason`] says whether
    /// a bootstrap secret would help.
    pub async fn check_new_agent(&self, agent: &str) -> Result<()> {
        self.admin_of_new_agent(agent, false).await.map(drop)
    }

    async fn is_in_open_cluster(&self, agent: &str) -> bool {
        let state = agent::inspect_patiently(agent, &self.identity_for_any_agent()).await;
        state.is_ok_and(|state| state.state() != Some(IN_NO_CLUSTER))
    }

    pub(crate) async fn admin_of_new_agent(
        &self,
        agent: &str,
        needs_tls: bool,
    ) -> Result<AdminClient<Channel>> {
        if !needs_tls {
            return agent::connect(agent, &self.identity_for_any_agent()).await;
        }
        let error = match agent::connect(agent, &self.bootstrap_identity(false)).await {
            Err(error) if !error.is_denial() => error,
            connected => return connected,
        };
        // The agent's reply explains the problem better than a failed handshake does.
        match agent::inspect_patiently(agent, &self.bootstrap_identity(true)).await {
            Err(denied) if denied.is_denial() => Err(denied),
            Ok(state) if state.state() != Some(IN_NO_CLUSTER) => {
                let message = format!("the agent at {agent} is in an open cluster");
                Err(Error::refused(message)
                    .with_hint(message!("`weft security enable` makes that one secure")))
            }
            _ => Err(error),
        }
    }

    /// Adds the agent at the control address `agent`, and the drives in its configuration, to this client's cluster. An
    /// agent that is already a member only learns this client's addresses. In a secure cluster the client must be an
    /// administrator.
    pub async fn join(&self, agent: &str, force: bool) -> Result<Membership> {
        validate::address(agent)?;
        // An agent that does not reply may be new, and so gets a token. If the agent is not new, the token expires unused.
        let may_be_new = async || match agent::inspect_patiently(agent, &self.identity_for_any_agent()).await
        {
            Ok(state) => state.state() == Some(IN_NO_CLUSTER),
            Err(error) => error.kind() == ErrorKind::Unreachable,
        };
        if !self.identity().dials_tls()
            || !may_be_new().await
            || self.map_without_volumes().await?.security.is_open()
        {
            return self.send_join(agent, force, None).await;
        }
        let (_, token) = self.create_token(JOIN_TIMEOUT).await?;
        let joined = self.send_join(agent, force, Some(&token)).await;
        if joined.is_err() {
            let _ = self.revoke_token(&token.id()).await;
        }
        joined
    }

    /// Like [`Client::join`], for a client that has a join token instead of a credential.
    pub async fn join_with_token(&self, agent: &str, force: bool, token: &JoinToken) -> Result<Membership> {
        validate::address(agent)?;
        self.send_join(agent, force, Some(token)).await
    }

    async fn send_join(&self, agent: &str, force: bool, token: Option<&JoinToken>) -> Result<Membership> {
        let request = JoinRequest {
            members: self.seeds.clone(),
            force,
            token: token.map(JoinToken::reveal).unwrap_or_default(),
        };
        let mut admin = self.admin_of_new_agent(agent, token.is_some()).await?;
        let reply = agent::reply(agent, admin.join(request).await)?;
        Ok(Membership {
            cluster: reply.cluster_id,
            node: NodeId(reply.node_id),
            already_member: reply.already_member,
        })
    }
}
