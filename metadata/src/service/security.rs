//! The gRPC service for certificates, credentials and join tokens.

use tonic::{Request, Response, Status};
use weft_proto::grpc::metadata as grpc;
use weft_security::{Access, Denial, unix_now};
use weft_state::events::Actor;
use weft_state::security::{Phase, Role, SecurityCommand, TrustList, check_lifetime};
use weft_state::{ClusterState, Refusal, Reply};

use super::issuer::Issuer;
use super::{ClientService, ServiceError, rights};
use crate::access::{Origin, is_administrator};
use crate::actor::Caller;
use crate::envelope::{self, Kind};
use crate::wire::{SecurityReply, SecurityRequest};

/// The largest request. Callers without a certificate reach this service.
pub(super) const REQUEST_BYTES_MAX: usize = 16 << 10;

/// `is_final` says that `state` is the leader's. Another member may not have heard of a token yet.
fn check(
    state: &ClusterState,
    access: &Access,
    request: &SecurityRequest,
    is_final: bool,
) -> Result<(), Denial> {
    let trust = &state.security.trust;
    match (request, access) {
        (SecurityRequest::Invitation | SecurityRequest::Join { .. }, Access::Stranger(key, _)) => {
            // The node that has used a token may repeat its request. Nobody may read the map with it again.
            let is_join = matches!(request, SecurityRequest::Join { .. });
            let token = trust.token(key, unix_now());
            match token.is_some_and(|(_, token)| is_join || token.used_by.is_none()) || !is_final {
                true => Ok(()),
                false => Err(Denial::WrongSecret(
                    "the join token is unknown, used or expired; get a new one with `weft token create`"
                        .into(),
                )),
            }
        }
        (SecurityRequest::Invitation | SecurityRequest::Join { .. }, _) => {
            Err(Denial::WrongSecret("joining needs a token".into()))
        }
        (SecurityRequest::TrustList, Access::ExpiredNode(_)) => Ok(()),
        (SecurityRequest::TrustList | SecurityRequest::Enable { .. }, Access::Open) => {
            rights::check_caller(state, access)
        }
        // An open cluster refuses these itself, and says what to do.
        (_, Access::Open) if trust.phase == Phase::Open => Ok(()),
        (_, Access::Open) => Err(Denial::NoCertificate),
        (SecurityRequest::TrustList, _) => {
            rights::check_caller(state, access).and(access.require(|_| true, ""))
        }
        (SecurityRequest::Renew, _) => {
            rights::check_caller(state, access)?;
            access.require(|peer| peer.role().is_some(), "renew a credential")
        }
        _ => {
            rights::check_caller(state, access)?;
            access.require(is_administrator, "manage credentials, tokens or the authority")
        }
    }
}

/// A volume operator sees only its own credential.
fn visible(mut trust: TrustList, access: &Access) -> TrustList {
    if let Some(Role::VolumeOperator(_)) = access.role() {
        trust
            .credentials
            .retain(|name, _| Some(name.as_str()) == access.credential_name());
        trust.tokens.clear();
    }
    trust
}

impl Issuer {
    async fn perform(
        &self,
        request: SecurityRequest,
        access: &Access,
        actor: Option<Actor>,
    ) -> Result<SecurityReply, ServiceError> {
        let trust = match request {
            SecurityRequest::TrustList => self.trust_list(),
            SecurityRequest::Enable { administrator, key } => {
                self.enable((administrator, key), None, actor).await?
            }
            SecurityRequest::AddCredential { name, grant } => {
                self.commit(SecurityCommand::AddCredential { name, grant }, actor)
                    .await?;
                self.certify_due().await?
            }
            SecurityRequest::Renew => {
                self.renew(access.credential_name().unwrap_or_default(), actor)
                    .await?
            }
            SecurityRequest::AddToken {
                id,
                key,
                lifetime_seconds,
            } => {
                check_lifetime(lifetime_seconds)?;
                let expires_at = unix_now() + lifetime_seconds;
                self.commit(SecurityCommand::AddToken { id, key, expires_at }, actor)
                    .await?;
                self.trust_list()
            }
            SecurityRequest::Rotate { current } => self.rotate(current.min(u32::MAX - 1), actor).await?,
            SecurityRequest::Invitation => {
                let map = self.shared.read(|state| state.map.clone());
                return Ok(SecurityReply::Map(Box::new(map)));
            }
            SecurityRequest::Join { node, key } => {
                let Access::Stranger(token, _) = access.clone() else {
                    return Err(Refusal::NotInitialised.into());
                };
                let now = unix_now();
                let joined = self
                    .commit(
                        SecurityCommand::Join {
                            token,
                            node,
                            key,
                            now,
                        },
                        None,
                    )
                    .await?;
                let Reply::Node(node) = joined else {
                    return Err(ServiceError::Raft("unexpected reply to a join".to_owned()));
                };
                return Ok(SecurityReply::Joined(node, Box::new(self.certify_due().await?)));
            }
        };
        Ok(SecurityReply::TrustList(Box::new(visible(trust, access))))
    }
}

#[tonic::async_trait]
impl grpc::security_server::Security for ClientService {
    async fn call(
        &self,
        request: Request<grpc::ProposeRequest>,
    ) -> Result<Response<grpc::ProposeReply>, Status> {
        let (origin, hearsay) = (Origin::of(&request), self.hearsay(&request));
        let actor = Caller::of(&request).operator();
        let request: SecurityRequest = envelope::open(Kind::PROPOSAL, &request.into_inner().proposal)
            .map_err(|error| Status::invalid_argument(error.to_string()))?;
        let checked = |is_final| {
            let checked = self
                .shared
                .read(|state| check(state, &origin.access, &request, is_final));
            checked.map_err(|denial| origin.refuse(&denial))
        };
        checked(false)?;
        let mut messages = Vec::new();
        let result = match self.ensure_leader().await {
            Err(redirected) => grpc::propose_reply::Result::Redirect(self.redirect(redirected, hearsay)),
            Ok(()) => {
                checked(true)?;
                let issuer = Issuer {
                    raft: self.raft.clone(),
                    shared: self.shared.clone(),
                };
                let mut reply = match issuer.perform(request, &origin.access, actor).await {
                    Ok(reply) => reply,
                    Err(ServiceError::Refused(refusal)) => SecurityReply::Refused(refusal),
                    Err(error) => return Err(Status::unavailable(error.to_string())),
                };
                messages = crate::status::encode_all(reply.message_mut());
                grpc::propose_reply::Result::Reply(envelope::seal(Kind::PROPOSAL, &reply))
            }
        };
        Ok(Response::new(grpc::ProposeReply {
            result: Some(result),
            messages,
        }))
    }
}
