//! Shares. Their snapshots, backups, limits and labels are those of the volume with the same name.

use schemars::JsonSchema;
use serde::Deserialize;
use weft_client::values::Network;
use weft_client::{ShareAccess, ShareInfo, VolumeSpec, parse};

use super::Force;
use crate::Failure;
use crate::failure::Result;
use crate::operation::{Call, Created, Json, Nothing, Operation};
use crate::paging::Paging;
use crate::values::{Codec, ErasureCode, Name, Size};

pub(super) fn operations() -> Vec<Operation> {
    vec![
        Operation::new(
            "GET /shares",
            "listShares",
            &["share list"],
            "List the shares",
            async |call, paging: Paging| {
                Ok(paging.of(call.client().shares().await?, |share| share.name.clone()))
            },
        ),
        Operation::new(
            "POST /shares",
            "createShare",
            &["share create"],
            "Create a share, and wait until it is served",
            create,
        ),
        Operation::new(
            "GET /shares/{share}",
            "getShare",
            &["share show"],
            "One share",
            async |call, _: Nothing| Ok(Json(call.client().share(&call["share"]).await?)),
        ),
        Operation::new(
            "DELETE /shares/{share}",
            "deleteShare",
            &["share delete"],
            "Stop and delete a share, unless machines are connected or it would lose snapshots",
            async |call, given: Force| {
                Ok(Json(
                    call.client().delete_share(&call["share"], given.force).await?,
                ))
            },
        ),
        Operation::new(
            "POST /shares/{share}/allow",
            "allowShareClients",
            &["share allow"],
            "Let machines mount a share, or change their rights",
            async |call, given: Allowed| {
                let access = access(&given.networks, given.read_only, given.trust_root)?;
                Ok(Json(
                    call.client().allow_share_clients(&call["share"], &access).await?,
                ))
            },
        ),
        Operation::new(
            "POST /shares/{share}/deny",
            "denyShareClients",
            &["share deny"],
            "Take addresses or networks off a share's list",
            async |call, given: Denied| {
                Ok(Json(
                    call.client()
                        .deny_share_clients(&call["share"], &networks(&given.networks)?)
                        .await?,
                ))
            },
        ),
        Operation::new(
            "POST /shares/{share}/address",
            "setShareAddress",
            &["share set"],
            "Give a share that is not served its floating address",
            async |call, given: Address| {
                let address = parse::share_address(&given.address).map_err(Failure::invalid)?;
                Ok(Json(
                    call.client().set_share_address(&call["share"], address).await?,
                ))
            },
        ),
        Operation::new(
            "POST /shares/{share}/resize",
            "resizeShare",
            &["share resize"],
            "Grow a share, and wait until its file system has grown",
            async |call, given: NewSize| {
                Ok(Json(
                    call.client()
                        .resize_share(&call["share"], given.size_bytes.0)
                        .await?,
                ))
            },
        ),
        Operation::new(
            "POST /shares/{share}/move",
            "moveShare",
            &["share move"],
            "Have another node serve a share",
            async |call, given: Move| Ok(Json(call.client().move_share(&call["share"], &given.to.0).await?)),
        ),
        Operation::new(
            "POST /shares/{share}/stop",
            "stopShare",
            &["share stop"],
            "Take a share out of service, unless machines are connected",
            async |call, given: Force| {
                Ok(Json(
                    call.client()
                        .set_share_stopped(&call["share"], true, given.force)
                        .await?,
                ))
            },
        ),
        Operation::new(
            "POST /shares/{share}/start",
            "startShare",
            &["share start"],
            "Put a stopped share back into service",
            async |call, _: Nothing| {
                Ok(Json(
                    call.client()
                        .set_share_stopped(&call["share"], false, false)
                        .await?,
                ))
            },
        ),
    ]
}

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
struct NewShare {
    /// The name of the share, and of its volume.
    name: Name,
    /// The size, at least 300 MiB.
    size_bytes: Size,
    /// An unused IPv4 address in a network of the servers. It moves with the share.
    address: String,
    /// The IPv4 addresses or networks that may mount the share.
    #[serde(default)]
    allow: Vec<String>,
    /// Let those machines only read.
    #[serde(default)]
    read_only: bool,
    /// Let the root user of those machines be root on the share, and not `nobody`.
    #[serde(default)]
    trust_root: bool,
    /// The pool's name. Default: `default`.
    pool: Option<Name>,
    /// The erasure code. Default: the pool's.
    ec: Option<ErasureCode>,
    /// Encrypt the share's data on the drives.
    #[serde(default)]
    encrypt: bool,
    /// The compression codec. Default: the pool's.
    compression: Option<Codec>,
    /// Set the share's whole size aside in its pool. Default: true.
    guarantee: Option<bool>,
}

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
struct Allowed {
    /// IPv4 addresses or networks, such as `10.0.0.7` or `10.0.0.0/24`.
    networks: Vec<String>,
    /// Let the machines only read.
    #[serde(default)]
    read_only: bool,
    /// Let the machines' root user be root on the share, and not `nobody`.
    #[serde(default)]
    trust_root: bool,
}

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
struct Denied {
    /// Entries of the share's list.
    networks: Vec<String>,
}

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
struct Address {
    /// An unused IPv4 address in a network of the servers.
    address: String,
}

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
struct NewSize {
    /// The new size. Shares cannot shrink.
    size_bytes: Size,
}

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
struct Move {
    /// The name of the node.
    to: Name,
}

fn networks(texts: &[String]) -> Result<Vec<Network>> {
    texts
        .iter()
        .map(|text| text.parse().map_err(|error: String| Failure::invalid(error)))
        .collect()
}

fn access(texts: &[String], read_only: bool, trust_root: bool) -> Result<ShareAccess> {
    Ok(ShareAccess {
        networks: networks(texts)?,
        read_only,
        trust_root,
    })
}

async fn create(call: Call, new: NewShare) -> Result<Created<ShareInfo>> {
    let address = parse::share_address(&new.address).map_err(Failure::invalid)?;
    let access = access(&new.allow, new.read_only, new.trust_root)?;
    let mut spec = VolumeSpec::new(new.name.0, new.size_bytes.0);
    spec.options.pool = new.pool.map(|pool| pool.0).or(spec.options.pool);
    spec.options.geometry = new.ec.map(|ec| ec.0);
    spec.options.encrypt = new.encrypt;
    spec.options.compression = new.compression.map(|codec| codec.0);
    spec.options.guarantee = new.guarantee;
    let (object, existed) = call.client().create_share(&spec, address, &access).await?;
    Ok(Created { object, existed })
}
