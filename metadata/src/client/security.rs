//! The calls about certificates, credentials and join tokens.

use futures_util::FutureExt as _;
use futures_util::future::BoxFuture;
use weft_proto::grpc::metadata as grpc;
use weft_proto::grpc::metadata::security_client::SecurityClient;
use weft_proto::id::NodeId;
use weft_state::ClusterMap;
use weft_state::command::NewNode;
use weft_state::security::{Grant, PublicKey, TrustList};

use super::{ClientError, MESSAGE_BYTES_MAX, MetadataClient, attempt, open};
use crate::envelope::{self, Kind};
use crate::wire::{SecurityReply, SecurityRequest};

type Result<T> = std::result::Result<T, ClientError>;

/// Each of these fails as [`MetadataClient::propose`] does, and returns the trust list as it is afterwards.
impl MetadataClient {
    /// Reads the trust list.
    pub async fn trust_list(&self) -> Result<TrustList> {
        self.change_trust(SecurityRequest::TrustList).await
    }

    /// Begins to make an open cluster secure, with the holder of `key` as its only administrator.
    pub async fn enable_security(&self, administrator: &str, key: PublicKey) -> Result<TrustList> {
        let administrator = administrator.to_owned();
        self.change_trust(SecurityRequest::Enable { administrator, key })
            .await
    }

    /// Registers a credential, and has its certificate signed.
    pub async fn add_credential(&self, name: &str, grant: Grant) -> Result<TrustList> {
        let name = name.to_owned();
        self.change_trust(SecurityRequest::AddCredential { name, grant })
            .await
    }

    /// Has a new certificate signed for this client's credential.
    pub async fn renew_credential(&self) -> Result<TrustList> {
        self.change_trust(SecurityRequest::Renew).await
    }

    /// Registers a join token.
    pub async fn add_token(&self, id: String, key: PublicKey, lifetime_seconds: u64) -> Result<TrustList> {
        let request = SecurityRequest::AddToken {
            id,
            key,
            lifetime_seconds,
        };
        self.change_trust(request).await
    }

    /// Replaces the authority with the number `current`.
    pub async fn rotate_authority(&self, current: u32) -> Result<TrustList> {
        self.change_trust(SecurityRequest::Rotate { current }).await
    }

    /// Reads the map, as the holder of an unused join token.
    pub async fn map_for_joining(&self) -> Result<ClusterMap> {
        match self.call_security(SecurityRequest::Invitation).await? {
            SecurityReply::Map(map) => Ok(*map),
            _ => Err(ClientError::Unexpected),
        }
    }

    /// Adds a node with `key`, as the holder of a join token.
    pub async fn join(&self, node: NewNode, key: PublicKey) -> Result<(NodeId, TrustList)> {
        match self.call_security(SecurityRequest::Join { node, key }).await? {
            SecurityReply::Joined(node, trust) => Ok((node, *trust)),
            _ => Err(ClientError::Unexpected),
        }
    }

    async fn change_trust(&self, request: SecurityRequest) -> Result<TrustList> {
        match self.call_security(request).await? {
            SecurityReply::TrustList(trust) => Ok(*trust),
            _ => Err(ClientError::Unexpected),
        }
    }

    fn call_security(&self, request: SecurityRequest) -> BoxFuture<'_, Result<SecurityReply>> {
        let proposal = envelope::seal(Kind::PROPOSAL, &request);
        let asked = self.ask_on(move |channel| {
            let proposal = proposal.clone();
            let request = self.claim.request(grpc::ProposeRequest { proposal });
            async move {
                let mut stub = SecurityClient::new(channel).max_decoding_message_size(MESSAGE_BYTES_MAX);
                let reply = stub.call(request).await?.into_inner();
                attempt(reply.result.map(|result| match result {
                    grpc::propose_reply::Result::Reply(sealed) => Ok((sealed, reply.messages)),
                    grpc::propose_reply::Result::Redirect(redirect) => Err(redirect),
                }))
            }
        });
        async move {
            let (sealed, messages) = asked.await?;
            let mut reply: SecurityReply = open(Kind::PROPOSAL, &sealed)?;
            crate::status::restore_all(reply.message_mut(), &messages);
            match reply {
                SecurityReply::Refused(refusal) => Err(refusal.into()),
                reply => Ok(reply),
            }
        }
        .boxed()
    }
}
