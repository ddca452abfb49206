//! How an agent gets its first certificate: by beginning a secure cluster, or by joining one with a token.

use anyhow::Context as _;
use weft_message::message;
use weft_metadata::client::MetadataClient;
use weft_metadata::service::MetadataService;
use weft_proto::grpc::admin::JoinRequest;
use weft_proto::id::NodeId;
use weft_security::{BootstrapSecret, Credential, Identity, files};
use weft_state::command::NewNode;
use weft_state::security::{PublicKey, TrustList};

use super::ControlPlane;
use super::key_store::KeyStore;

impl ControlPlane {
    /// Sets whom the agent trusts when it starts.
    pub(super) fn load_security(&self, is_member: bool) -> anyhow::Result<()> {
        let stored = match is_member || self.recovery.is_under_way() {
            true => self.keys.load()?,
            false => None,
        };
        match stored {
            Some(stored) => self.security.adopt(&stored),
            None if is_member => self.security.set_open(),
            None => self.security.set_waiting(self.bootstrap_secret()?),
        }
        Ok(())
    }

    fn bootstrap_secret(&self) -> anyhow::Result<BootstrapSecret> {
        match &self.config.join.bootstrap_secret_file {
            Some(path) => BootstrapSecret::load(path).context("join.bootstrap_secret_file"),
            None => Ok(BootstrapSecret::none()),
        }
    }

    /// Makes the cluster that `service` has just begun secure if there is an `administrator`, and takes the result into
    /// use. Nothing is stored before [`Self::save_security`].
    pub(super) async fn begin_security(
        &self,
        service: &MetadataService,
        administrator: Option<(String, PublicKey)>,
    ) -> anyhow::Result<Option<TrustList>> {
        let issuer = service.issuer();
        let Some(administrator) = administrator else {
            anyhow::ensure!(
                issuer.trust_list().cluster.is_none(),
                message!(
                    "an interrupted `weft init` has begun a secure cluster here; run it again without --open"
                )
            );
            self.security.set_open();
            return Ok(None);
        };
        let key = self.keys.with(KeyStore::key).await?;
        let trust = issuer.secure_new_cluster(key.public(), administrator).await?;
        self.security
            .install(Credential::from_trust_list(&key, &trust)?, trust.clone());
        Ok(Some(trust))
    }

    pub(super) async fn save_security(&self, identity: &Identity) -> anyhow::Result<()> {
        let identity = identity.clone();
        self.keys.with(move |store| store.save(&identity)).await
    }

    /// Adds this node through `client`, which has a join token. Returns its ID and its new identity.
    pub(super) async fn join_by_token(
        &self,
        client: &MetadataClient,
        node: NewNode,
    ) -> anyhow::Result<(NodeId, Identity)> {
        let key = self.keys.with(KeyStore::key).await?;
        let (node, trust) = client.join(node, key.public()).await?;
        let identity = Identity::default();
        identity.install(Credential::from_trust_list(&key, &trust)?, trust);
        Ok((node, identity))
    }

    /// Joins the cluster that the configuration names, if the agent is in none.
    pub(super) async fn join_as_configured(&mut self) -> anyhow::Result<()> {
        let join = &self.config.join;
        let Some(path) = join.token_file.as_ref().filter(|_| self.membership.is_none()) else {
            return Ok(());
        };
        if self.recovery.is_under_way() {
            return Ok(());
        }
        let request = JoinRequest {
            members: join.cluster.clone(),
            force: false,
            token: String::from_utf8_lossy(&files::read(path)?).into_owned(),
        };
        anyhow::ensure!(!request.token.trim().is_empty(), "{} is empty", path.display());
        let joined = self.join(request).await?;
        tracing::info!(
            cluster = joined.cluster_id,
            node = joined.node_id,
            "joined with the configured token"
        );
        Ok(())
    }
}
