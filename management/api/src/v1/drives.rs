//! Drives.

use std::path::PathBuf;

use schemars::JsonSchema;
use serde::Deserialize;
use tokio::time::Instant;
use weft_client::WorkKind;
use weft_client::{DriveInfo, DriveSource, DriveSpec, Target, poll_interval};
use weft_proto::media::IndirectionUnit;
use weft_transfer::Observer as _;

use super::Consent;
use super::secrets::chap_secrets;
use crate::Failure;
use crate::failure::Result;
use crate::operation::{Call, Created, Json, Nothing, Operation};
use crate::paging::Paging;
use crate::tasks::{Task, work};
use crate::values::{Bounded, Class, HostNqn, Name};

pub(super) fn operations() -> Vec<Operation> {
    vec![
        Operation::new(
            "GET /drives",
            "listDrives",
            &["drive list"],
            "List drives",
            async |call, paging: Paging| {
                let drives = call.client().drives().await?;
                Ok(paging.of(drives.into_iter().map(|drive| drive.info), |drive| {
                    drive.name.clone()
                }))
            },
        ),
        Operation::new(
            "POST /drives",
            "addDrive",
            &["drive add"],
            "Add a local drive, or a namespace of an external target",
            add,
        ),
        Operation::new(
            "GET /drives/{drive}",
            "getDrive",
            &["drive show"],
            "One drive",
            async |call, _: Nothing| Ok(Json(call.client().drive(&call["drive"]).await?.info)),
        ),
        Operation::new(
            "DELETE /drives/{drive}",
            "removeDrive",
            &["drive remove"],
            "Remove a drive that is drained or out",
            async |call, _: Nothing| Ok(Json(call.client().remove_drive(&call["drive"]).await?)),
        ),
        Operation::new(
            "POST /drives/{drive}/erase",
            "eraseDrive",
            &["drive remove"],
            "Remove a drive, and overwrite it with zeroes",
            erase,
        ),
        Operation::new(
            "POST /drives/{drive}/out",
            "markDriveOut",
            &["drive out"],
            "Rebuild a drive's data now",
            async |call, _: Nothing| Ok(Json(call.client().mark_out(Target::Drive(&call["drive"])).await?)),
        ),
        Operation::new(
            "POST /drives/{drive}/in",
            "markDriveIn",
            &["drive in"],
            "Use a drive again after it was out or drained",
            async |call, _: Nothing| Ok(Json(call.client().mark_in(Target::Drive(&call["drive"])).await?)),
        ),
        Operation::new(
            "POST /drives/{drive}/drain",
            "drainDrive",
            &["drive drain"],
            "Move all data off a drive",
            async |call, given: Consent| {
                let marked = given.client(&call).drain(Target::Drive(&call["drive"])).await?;
                work::started(WorkKind::DrainDrive, &call, &call["drive"], marked.warnings).await
            },
        ),
    ]
}

/// A local drive has `path`. An external one has `address`, `subnqn` and `nsid`.
#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
struct NewDrive {
    /// The node that has the local drive, or that tests the external one.
    node: Name,
    /// The absolute path of a block device or file on that node.
    path: Option<PathBuf>,
    /// The external target, as `HOST:PORT`.
    address: Option<String>,
    /// Whether the external target is reached over RDMA instead of TCP.
    #[serde(default)]
    rdma: bool,
    /// The subsystem NQN.
    subnqn: Option<HostNqn>,
    /// The namespace ID.
    nsid: Option<Bounded<1, 0xffff_fffe>>,
    /// The failure domain of an external drive. Default: the target's address.
    domain: Option<Name>,
    /// The DH-HMAC-CHAP host secret for the target.
    dhchap_secret: Option<String>,
    /// The controller secret, for mutual authentication.
    dhchap_ctrl_secret: Option<String>,
    /// The media class. Default: `hdd` if it rotates, and otherwise `tlc`.
    class: Option<Class>,
    /// Its indirection unit: a power of two. Default: the one that it states.
    indirection_unit_bytes:
        Option<Bounded<{ IndirectionUnit::BLOCK.bytes() }, { IndirectionUnit::MAX.bytes() }>>,
    /// Accept a LUN that cannot be reserved. Let its array admit only this server, because any other could overwrite it.
    #[serde(default)]
    allow_unreserved: bool,
    /// Overwrite a drive that is not empty. Destroys its data.
    #[serde(default)]
    force: bool,
}

async fn add(call: Call, new: NewDrive) -> Result<Created<DriveInfo>> {
    let client = call.client();
    let agent = client.node_info(&new.node.0).await?.control_address;
    let mut spec = DriveSpec::new(match (new.path, new.address, new.subnqn, new.nsid) {
        (Some(path), None, None, None) => DriveSource::Local { agent, path },
        (None, Some(address), Some(HostNqn(subnqn)), Some(nsid)) => DriveSource::external(
            Some(agent),
            address,
            subnqn,
            nsid.0 as u32,
            new.domain.map(|name| name.0),
        ),
        _ => {
            return Err(Failure::invalid(
                "give either `path`, or all of `address`, `subnqn` and `nsid`",
            ));
        }
    });
    let unit = new
        .indirection_unit_bytes
        .map(|bytes| IndirectionUnit::try_from(bytes.0));
    spec.indirection_unit = unit.transpose().map_err(Failure::invalid)?;
    spec.allow_unreserved = new.allow_unreserved;
    if new.rdma {
        spec.transport = weft_proto::fabrics::TransportType::Rdma;
    }
    spec.detects_class = new.class.is_none();
    spec.class = new.class.map_or(spec.class, |class| class.0);
    (spec.force, spec.secrets) = (
        new.force,
        chap_secrets(new.dhchap_secret, new.dhchap_ctrl_secret, None)?,
    );
    let before = client.outline().await?;
    let added = client.add_drive(&spec).await?;
    Ok(Created {
        existed: before.drives.contains(&added.drive),
        object: client.drive(&added.name).await?.info,
    })
}

#[derive(Debug, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
struct Erase {
    /// The drive's absolute path, if it has changed since the drive was in service.
    path: Option<PathBuf>,
}

async fn erase(call: Call, given: Erase) -> Result<Task> {
    let drive = call
        .client()
        .remove_drive_to_erase(&call["drive"], given.path.as_deref())
        .await?;
    call.service.jobs.start(
        &call,
        ("erase", &call["drive"]),
        &given,
        async move |client, progress| {
            let started = Instant::now();
            loop {
                let erasure = client.erase_drive(&drive).await?;
                if erasure.erased {
                    return Ok(erasure);
                }
                progress.progress(erasure.erased_bytes, Some(erasure.total_bytes));
                tokio::time::sleep(poll_interval(started.elapsed())).await;
            }
        },
    )
}
