//! Who may use a volume: NVMe/TCP hosts, and guests of agents.

use std::collections::BTreeSet;
use std::path::PathBuf;

use schemars::JsonSchema;
use serde::Deserialize;
use weft_client::values::Network;
use weft_client::{Authentication, GuestAttachment, GuestSpec, HostSpec};
use weft_proto::tcp::Digests;

use crate::Failure;
use crate::failure::Result;
use crate::operation::{Call, Json, Nothing, Operation};
use crate::paging::Paging;
use crate::values::{HostNqn, Name};

pub(super) fn operations() -> Vec<Operation> {
    vec![
        Operation::new(
            "GET /hosts",
            "listHosts",
            &["host list"],
            "List hosts and the volumes that each may use",
            async |call, paging: Paging| {
                Ok(paging.of(call.client().hosts().await?, |access| {
                    access.host.as_str().to_owned()
                }))
            },
        ),
        Operation::new(
            "PUT /hosts/{host}/addresses",
            "bindHost",
            &["host secure"],
            "Bind an attached host to its addresses instead of a secret, without an interruption",
            async |call, given: Addresses| {
                let host = weft_client::parse::nqn(&call["host"]).map_err(weft_client::Error::invalid)?;
                Ok(Json(
                    call.client().bind_host(&host, networks(&given.from)?).await?,
                ))
            },
        ),
        Operation::new(
            "POST /readmit-hosts",
            "readmitHosts",
            &["host readmit"],
            "Let the hosts whose secrets were lost in a recovery connect again, from their former addresses",
            async |call, _: Nothing| Ok(Json(call.client().readmit_hosts().await?)),
        ),
        Operation::new(
            "POST /volumes/{volume}/hosts",
            "attachHost",
            &["volume attach"],
            "Let a host use a volume, and say how it connects",
            async |call, new: NewHost| {
                Ok(Json(
                    call.client().attach_host(&call["volume"], new.spec()?).await?,
                ))
            },
        ),
        Operation::new(
            "GET /volumes/{volume}/hosts/{host}",
            "getAttachment",
            &["volume attach"],
            "Say again how an attached host connects",
            async |call, _: Nothing| {
                Ok(Json(
                    call.client()
                        .host_attachment(&call["volume"], &call["host"])
                        .await?,
                ))
            },
        ),
        Operation::new(
            "DELETE /volumes/{volume}/hosts/{host}",
            "detachHost",
            &["volume detach"],
            "Take a volume from a host, and close its connections",
            async |call, _: Nothing| {
                Ok(Json(
                    call.client().detach_host(&call["volume"], &call["host"]).await?,
                ))
            },
        ),
        Operation::new(
            "POST /volumes/{volume}/snapshots/{snapshot}/hosts",
            "attachSnapshot",
            &["volume attach"],
            "Let a host read a snapshot",
            async |call, new: NewHost| {
                let name = format!("{}@{}", &call["volume"], &call["snapshot"]);
                Ok(Json(call.client().attach_host(&name, new.spec()?).await?))
            },
        ),
        Operation::new(
            "DELETE /volumes/{volume}/snapshots/{snapshot}/hosts/{host}",
            "detachSnapshot",
            &["volume detach"],
            "Take a snapshot from a host",
            async |call, _: Nothing| {
                Ok(Json(
                    call.client()
                        .detach_snapshot(&call["volume"], &call["snapshot"], &call["host"])
                        .await?,
                ))
            },
        ),
        Operation::new(
            "POST /volumes/{volume}/guests",
            "attachGuest",
            &["volume attach"],
            "Have a node's agent present a volume on a vfio-user socket",
            attach_guest,
        ),
        Operation::new(
            "DELETE /volumes/{volume}/guests/{node}",
            "detachGuest",
            &["volume detach"],
            "Remove that socket",
            async |call, given: Socket| {
                let agent = call.client().node_info(&call["node"]).await?.control_address;
                Ok(Json(
                    call.client()
                        .detach_guest(&call["volume"], &given.socket, Some(&agent))
                        .await?,
                ))
            },
        ),
    ]
}

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
struct NewHost {
    /// The host's NQN.
    host: HostNqn,
    /// In a secure cluster, bind the host to these IP addresses or networks instead of giving it a secret.
    #[serde(default)]
    from: Vec<String>,
    /// In a secure cluster, give the host neither a secret nor addresses, so that any machine can claim its NQN.
    #[serde(default)]
    no_authentication: bool,
    /// Attach even if another host or guest may write the volume. Only for cluster file systems, failover clusters and live
    /// migrations.
    shared: Option<bool>,
    /// Leave the data digest out of the host's commands, as a hypervisor needs.
    #[serde(default)]
    no_data_digest: bool,
}

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
struct Addresses {
    /// The host's IP addresses or networks.
    from: Vec<String>,
}

fn networks(texts: &[String]) -> Result<BTreeSet<Network>> {
    texts
        .iter()
        .map(|text| text.parse().map_err(Failure::invalid))
        .collect()
}

impl NewHost {
    fn spec(&self) -> Result<HostSpec> {
        let chosen = Authentication::chosen(networks(&self.from)?, self.no_authentication);
        Ok(HostSpec {
            authentication: chosen
                .map_err(|_| Failure::invalid("give either `from` or `no_authentication`"))?,
            shared: self.shared,
            digests: if self.no_data_digest {
                Digests::HEADER
            } else {
                Digests::ALL
            },
            ..HostSpec::from(&self.host.0)
        })
    }
}

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub(super) struct Socket {
    /// The absolute path of the socket.
    pub(super) socket: PathBuf,
}

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
struct NewGuest {
    /// The node of the virtual machine.
    node: Name,
    /// The absolute path of the socket to create there.
    socket: PathBuf,
    /// Map the doorbells into the guest. The agent then polls them, which occupies a CPU core.
    #[serde(default)]
    map_doorbells: bool,
    /// Attach even if another host or guest may write the volume. Only for cluster file systems.
    #[serde(default)]
    shared: bool,
}

async fn attach_guest(call: Call, new: NewGuest) -> Result<Json<GuestAttachment>> {
    let mut spec = GuestSpec::new(new.socket);
    spec.agent = Some(call.client().node_info(&new.node.0).await?.control_address);
    (spec.map_doorbells, spec.shared) = (new.map_doorbells, new.shared);
    Ok(Json(call.client().attach_guest(&call["volume"], &spec).await?))
}
