//! The secrets of hosts and of external targets.

use schemars::JsonSchema;
use serde::Deserialize;
use weft_auth::Hash;
use weft_client::values::{Holder, Kind, Kinds, SecretChange, SecretSet};
use weft_client::{RevealedSecrets, SecretSummary, parse, parse_secret};
use weft_proto::nqn::Nqn;

use crate::Failure;
use crate::failure::Result;
use crate::operation::{Call, Json, Nothing, Operation};
use crate::paging::Paging;
use crate::values::{DhGroup, HashName};

const KINDS: [Kind; 3] = [Kind::Host, Kind::Controller, Kind::TlsPsk];

pub(super) fn operations() -> Vec<Operation> {
    let show =
        async |call: Call, _: Nothing| Ok(Json(call.client().reveal_secrets(&holder(&call).await?).await?));
    let finish = async |call: Call, _: Nothing| change(&call, SecretChange::FinishRotation).await;
    let cancel = async |call: Call, _: Nothing| change(&call, SecretChange::CancelRotation).await;
    vec![
        Operation::new(
            "GET /secrets",
            "listSecrets",
            &["host secret list", "drive secret list"],
            "List the hosts and external targets that have secrets",
            async |call, paging: Paging| {
                Ok(paging.of(call.client().secret_holders().await?, |holder| {
                    format!("{} {}", holder.nqn, holder.address.as_deref().unwrap_or_default())
                }))
            },
        ),
        Operation::new(
            "GET /agent-hosts",
            "listAgentHosts",
            &["drive secret hosts"],
            "List the host NQNs that an external target has to allow",
            async |call, paging: Paging| {
                Ok(paging.of(call.client().agent_hosts().await?, |agent| agent.node.clone()))
            },
        ),
        Operation::new(
            "GET /hosts/{host}/secrets",
            "getHostSecrets",
            &["host secret show"],
            "A host's secrets",
            show,
        ),
        Operation::new(
            "POST /hosts/{host}/secrets/generate",
            "generateHostSecrets",
            &["host secret generate"],
            "Draw the secrets that a host lacks",
            generate,
        ),
        Operation::new(
            "POST /hosts/{host}/secrets/import",
            "importHostSecrets",
            &["host secret import"],
            "Store a host's secrets",
            import,
        ),
        Operation::new(
            "POST /hosts/{host}/secrets/rotate",
            "rotateHostSecrets",
            &["host secret rotate"],
            "Draw new secrets; the former ones stay valid",
            async |call, _: Nothing| Ok(Json(call.client().rotate_secrets(&host(&call)?).await?)),
        ),
        Operation::new(
            "POST /hosts/{host}/secrets/finish",
            "finishHostRotation",
            &["host secret finish"],
            "End a rotation with the new secrets",
            finish,
        ),
        Operation::new(
            "POST /hosts/{host}/secrets/cancel",
            "cancelHostRotation",
            &["host secret cancel"],
            "End a rotation with the former secrets",
            cancel,
        ),
        Operation::new(
            "DELETE /hosts/{host}/secrets",
            "removeHostSecrets",
            &["host secret remove"],
            "Remove the chosen secrets of a host, or all",
            remove,
        ),
        Operation::new(
            "GET /drives/{drive}/secrets",
            "getDriveSecrets",
            &["drive secret show"],
            "The secrets of an external drive's target",
            show,
        ),
        Operation::new(
            "POST /drives/{drive}/secrets/import",
            "importDriveSecrets",
            &["drive secret import"],
            "Store the secrets of an external drive's target",
            import,
        ),
        Operation::new(
            "POST /drives/{drive}/secrets/finish",
            "finishDriveRotation",
            &["drive secret finish"],
            "End a rotation with the new secrets",
            finish,
        ),
        Operation::new(
            "POST /drives/{drive}/secrets/cancel",
            "cancelDriveRotation",
            &["drive secret cancel"],
            "End a rotation with the former secrets",
            cancel,
        ),
        Operation::new(
            "DELETE /drives/{drive}/secrets",
            "removeDriveSecrets",
            &["drive secret remove"],
            "Remove the chosen secrets of a target, or all",
            remove,
        ),
    ]
}

fn host(call: &Call) -> Result<Nqn> {
    parse::nqn(&call["host"]).map_err(Failure::not_found)
}

async fn holder(call: &Call) -> Result<Holder> {
    match call.optional("drive") {
        Some(drive) => Ok(call.client().target_of_drive(drive).await?),
        None => host(call).map(Holder::Host),
    }
}

async fn change(call: &Call, change: SecretChange) -> Result<Json<SecretSummary>> {
    Ok(Json(
        call.client().change_secrets(&holder(call).await?, change).await?,
    ))
}

pub(super) fn chap_secrets(
    host: Option<String>,
    controller: Option<String>,
    tls: Option<String>,
) -> Result<SecretSet> {
    let given = KINDS
        .into_iter()
        .zip([host, controller, tls])
        .filter_map(|(kind, text)| Some((kind, text?)));
    given
        .map(|(kind, text)| Ok((kind, parse_secret(kind, &text)?)))
        .collect()
}

fn chosen(flags: [bool; 3]) -> Kinds {
    KINDS
        .into_iter()
        .zip(flags)
        .filter_map(|(kind, is_chosen)| is_chosen.then_some(kind))
        .collect()
}

#[derive(Default, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, default)]
struct Generate {
    /// A DH-HMAC-CHAP host secret. This is the default.
    dhchap: bool,
    /// That and a controller secret.
    mutual: bool,
    /// A TLS pre-shared key.
    tls: bool,
    /// The hash function of DH-HMAC-CHAP secrets. Default: `sha256`.
    hash: Option<HashName>,
    /// The weakest group that the host may use.
    dh_group: Option<DhGroup>,
}

async fn generate(call: Call, given: Generate) -> Result<Json<RevealedSecrets>> {
    let kinds = chosen([
        given.dhchap || given.mutual || !given.tls,
        given.mutual,
        given.tls,
    ]);
    let (hash, group) = (
        given.hash.map_or(Hash::Sha256, |hash| hash.0),
        given.dh_group.map(|group| group.0),
    );
    Ok(Json(
        call.client()
            .generate_secrets(&host(&call)?, &kinds, hash, group)
            .await?,
    ))
}

#[derive(Default, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, default)]
struct Import {
    /// The DH-HMAC-CHAP host secret.
    dhchap_secret: Option<String>,
    /// The controller secret, for mutual authentication.
    dhchap_ctrl_secret: Option<String>,
    /// A host's TLS pre-shared key.
    tls_key: Option<String>,
    /// The weakest group that a host may use.
    dh_group: Option<DhGroup>,
    /// Replace existing secrets, and keep them valid until the rotation is finished.
    rotate: bool,
    /// Replace existing secrets, which become invalid at once.
    replace: bool,
}

async fn import(call: Call, given: Import) -> Result<Json<SecretSummary>> {
    let secrets = chap_secrets(given.dhchap_secret, given.dhchap_ctrl_secret, given.tls_key)?;
    let (replace, dh_group) = (given.replace, given.dh_group.map(|group| group.0 as u8));
    match given.rotate {
        true if replace || dh_group.is_some() => Err(Failure::invalid(
            "`rotate` cannot be combined with `replace` or `dh_group`",
        )),
        true => change(&call, SecretChange::Rotate(secrets)).await,
        false => {
            change(
                &call,
                SecretChange::Set {
                    secrets,
                    replace,
                    dh_group,
                },
            )
            .await
        }
    }
}

#[derive(Default, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, default)]
struct Remove {
    /// Both DH-HMAC-CHAP secrets.
    dhchap: bool,
    /// The controller secret.
    mutual: bool,
    /// The TLS pre-shared key.
    tls: bool,
}

async fn remove(call: Call, Remove { dhchap, mutual, tls }: Remove) -> Result<Json<SecretSummary>> {
    let kinds = Some(chosen([dhchap, dhchap || mutual, tls])).filter(|kinds| !kinds.is_empty());
    change(&call, SecretChange::Remove(kinds.unwrap_or(KINDS.into()))).await
}
