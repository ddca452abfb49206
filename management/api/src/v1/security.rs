//! Certificates, credentials, join tokens, sessions, and the cluster key.

use std::time::Duration;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use weft_client::WorkKind;
use weft_client::values::CREDENTIAL_LIFETIME_SECONDS;
use weft_client::{CredentialInfo, FIRST_ADMINISTRATOR, RoleSpec, SecurityChange, TokenInfo};
use weft_security::Credential;

use super::Force;
use crate::Failure;
use crate::failure::Result;
use crate::operation::{Call, Json, Nothing, Operation};
use crate::paging::Paging;
use crate::tasks::work;
use crate::values::{Bounded, LabelSelector, Lifetime, Name};

pub(super) fn operations() -> Vec<Operation> {
    vec![
        Operation::new(
            "GET /security",
            "getSecurity",
            &["security status"],
            "How secure the cluster is",
            async |call, _: Nothing| Ok(Json(call.client().security_status().await?)),
        ),
        Operation::new(
            "PATCH /security",
            "changeSecurity",
            &["security set"],
            "Change security settings",
            async |call, given: SecurityPatch| {
                let change = SecurityChange {
                    node_lifetime: given.node_lifetime_seconds.map(Bounded::seconds),
                    require_host_secrets: given.require_host_secrets,
                    private_metrics: given.private_metrics,
                    programs_updated: given.programs_updated,
                };
                Ok(Json(call.client().change_security(change).await?))
            },
        ),
        Operation::new(
            "POST /security/enable",
            "enableSecurity",
            &["security enable"],
            "Begin to make the cluster secure, and return its first credential; null if that has begun before",
            async |call, given: Enable| {
                let administrator = given
                    .administrator
                    .as_ref()
                    .map_or(FIRST_ADMINISTRATOR, |name| &name.0);
                Ok(Json(
                    call.client()
                        .enable_security(administrator)
                        .await?
                        .as_ref()
                        .map(Secrets::of),
                ))
            },
        ),
        Operation::new(
            "POST /security/rotate",
            "rotateAuthority",
            &["security rotate"],
            "Replace the certificate authority",
            async |call, _: Nothing| Ok(Json(call.client().rotate_authority().await?)),
        ),
        Operation::new(
            "GET /security/authority",
            "getAuthority",
            &["security authority"],
            "The certificate of the authority",
            async |call, _: Nothing| {
                Ok(Json(Authority {
                    pem: call.client().authority_certificate().await?,
                }))
            },
        ),
        Operation::new(
            "GET /credentials",
            "listCredentials",
            &["credential list"],
            "List credentials",
            async |call, paging: Paging| {
                Ok(paging.of(call.client().credentials().await?, |credential| {
                    credential.name.clone()
                }))
            },
        ),
        Operation::new(
            "POST /credentials",
            "createCredential",
            &["credential create"],
            "Create a credential; its key is not shown again",
            create_credential,
        ),
        Operation::new(
            "PATCH /credentials/{credential}",
            "changeCredential",
            &["credential set"],
            "Replace the volumes that a second site may replicate with its credential",
            async |call, patch: CredentialPatch| {
                let volumes = replicated(patch.volumes, patch.selector);
                Ok(Json(
                    call.client()
                        .set_credential_volumes(&call["credential"], &volumes)
                        .await?,
                ))
            },
        ),
        Operation::new(
            "DELETE /credentials/{credential}",
            "revokeCredential",
            &["credential revoke"],
            "Revoke a credential",
            async |call, _: Nothing| Ok(Json(call.client().revoke_credential(&call["credential"]).await?)),
        ),
        Operation::new(
            "GET /join-tokens",
            "listJoinTokens",
            &["token list"],
            "List the tokens with which nodes join",
            async |call, paging: Paging| {
                Ok(paging.of(call.client().tokens().await?, |token| token.id.clone()))
            },
        ),
        Operation::new(
            "POST /join-tokens",
            "createJoinToken",
            &["token create"],
            "Create a token with which one node can join",
            async |call, given: NewToken| {
                let lifetime = given
                    .lifetime_seconds
                    .map_or(Duration::from_secs(3600), Bounded::seconds);
                let (info, token) = call.client().create_token(lifetime).await?;
                Ok(Json(CreatedToken {
                    info,
                    token: token.reveal(),
                }))
            },
        ),
        Operation::new(
            "DELETE /join-tokens/{id}",
            "revokeJoinToken",
            &["token revoke"],
            "Revoke a join token",
            async |call, _: Nothing| Ok(Json(call.client().revoke_token(&call["id"]).await?)),
        ),
        Operation::new(
            "GET /caller",
            "getCaller",
            &[],
            "Who makes this request",
            async |call, _: Nothing| {
                Ok(Json(CallerInfo {
                    credential: call.caller.name().map(str::to_owned),
                    role: call.caller.role_label,
                }))
            },
        ),
        Operation::new(
            "POST /sessions",
            "openSession",
            &[],
            "Exchange a credential's token for one that only this agent knows, and forgets after 30 idle minutes",
            async |call, _: Nothing| {
                let (session, token) = call
                    .service
                    .authenticator
                    .sessions
                    .open(call.caller.name(), call.caller.key.clone());
                Ok(Json(Session {
                    id: session.id,
                    token,
                }))
            },
        ),
        Operation::new(
            "DELETE /sessions/{id}",
            "closeSession",
            &[],
            "End a session",
            async |call, _: Nothing| {
                let was_open = call.service.authenticator.sign_out(&call.caller, &call["id"]);
                was_open
                    .then_some(())
                    .ok_or_else(|| Failure::not_found("there is no such session"))
            },
        ),
        Operation::new(
            "GET /keys",
            "getKeys",
            &["key status"],
            "The cluster keys of encrypted volumes, by their IDs",
            async |call, _: Nothing| Ok(Json(call.client().key_status().await?)),
        ),
        Operation::new(
            "POST /keys/rotate",
            "rotateKey",
            &["key rotate"],
            "Wrap all volume keys with the nodes' first key; with force without the nodes that have none",
            async |call, given: Force| {
                call.client().rotate_key(given.force).await?;
                work::task(WorkKind::RotateKey, call.client(), "cluster").await
            },
        ),
    ]
}

/// The secret part of a credential, in two forms.
#[derive(Serialize, JsonSchema)]
pub(super) struct Secrets {
    /// The bearer token for this API.
    token: String,
    /// The file for the command line.
    pem: String,
}

impl Secrets {
    pub(super) fn of(credential: &Credential) -> Self {
        Self {
            token: credential.key().to_token(),
            pem: credential.to_pem(),
        }
    }
}

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
struct SecurityPatch {
    /// The lifetime of nodes' certificates.
    node_lifetime_seconds: Option<Lifetime>,
    /// Whether hosts without a secret are refused.
    require_host_secrets: Option<bool>,
    /// Whether other machines need a credential for the agents' metrics.
    private_metrics: Option<bool>,
    /// Confirms that all programs have the certificate of the authority that signs now, so that older ones can be dropped.
    #[serde(default)]
    programs_updated: bool,
}

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
struct Enable {
    /// The name of the first credential. Default: `admin`.
    administrator: Option<Name>,
}

#[derive(Serialize, JsonSchema)]
struct Authority {
    pem: String,
}

#[derive(Serialize, JsonSchema)]
struct CallerInfo {
    /// The name of its credential; `None` in an open cluster.
    credential: Option<String>,
    /// The role of that credential.
    role: Option<&'static str>,
}

#[derive(Serialize, JsonSchema)]
struct Session {
    id: String,
    /// A bearer token.
    token: String,
}

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
struct NewToken {
    /// Default: an hour.
    lifetime_seconds: Option<Lifetime>,
}

#[derive(Serialize, JsonSchema)]
struct CreatedToken {
    #[serde(flatten)]
    info: TokenInfo,
    /// It is not shown again.
    token: String,
}

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
struct NewCredential {
    name: Name,
    role: crate::values::RoleName,
    /// The pools of a volume operator.
    #[serde(default)]
    pools: Vec<Name>,
    /// The volumes that a second site may replicate.
    #[serde(default)]
    volumes: Vec<Name>,
    /// The labels of further such volumes.
    selector: Option<LabelSelector>,
    /// Default: 365 days.
    lifetime_seconds: Option<Lifetime>,
    /// Whether its use extends it. Default: true.
    renews: Option<bool>,
}

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
struct CredentialPatch {
    /// The volumes that the second site may replicate.
    #[serde(default)]
    volumes: Vec<Name>,
    /// The labels of further such volumes. Default: none.
    selector: Option<LabelSelector>,
}

fn replicated(volumes: Vec<Name>, selector: Option<LabelSelector>) -> weft_client::ReplicatedVolumes {
    weft_client::ReplicatedVolumes {
        names: volumes.into_iter().map(|name| name.0).collect(),
        selector: selector.map(|selector| selector.0),
    }
}

#[derive(Serialize, JsonSchema)]
struct CreatedCredential {
    #[serde(flatten)]
    info: CredentialInfo,
    #[serde(flatten)]
    secrets: Secrets,
}

async fn create_credential(call: Call, new: NewCredential) -> Result<Json<CreatedCredential>> {
    let volumes = replicated(new.volumes, new.selector);
    if matches!(new.role.0, RoleSpec::Replication(_)) == volumes.is_empty() {
        return Err(Failure::invalid(
            "the role replication needs `volumes` or `selector`, and no other role has any",
        ));
    }
    let role = match (new.role.0, new.pools.is_empty()) {
        (RoleSpec::Replication(_), true) => RoleSpec::Replication(volumes),
        (RoleSpec::VolumeOperator(_), false) => {
            RoleSpec::VolumeOperator(new.pools.into_iter().map(|pool| pool.0).collect())
        }
        (RoleSpec::VolumeOperator(_), true) | (_, false) => {
            return Err(Failure::invalid(
                "a volume operator needs `pools`, and no other role has any",
            ));
        }
        (role, true) => role,
    };
    let lifetime = Duration::from_secs(
        new.lifetime_seconds
            .map_or(CREDENTIAL_LIFETIME_SECONDS, |seconds| seconds.0),
    );
    let (info, credential) = call
        .client()
        .create_credential(&new.name.0, &role, lifetime, new.renews.unwrap_or(true))
        .await?;
    Ok(Json(CreatedCredential {
        info,
        secrets: Secrets::of(&credential),
    }))
}
