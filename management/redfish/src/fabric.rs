//! The NVMe/TCP fabric: endpoints of nodes and hosts, and a connection for each host that may use a volume.
//!
//! Weft knows a host only by its NQN. So the ID of its endpoint is that NQN in base64url, and needs no record.

use std::collections::BTreeSet;
use std::net::SocketAddr;

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use serde::Deserialize;
use serde_json::{Value, json};
use weft_api::Failure;
use weft_api::request::decode_json;
use weft_client::values::Network;
use weft_client::{Authentication, Client, HostSpec, parse};
use weft_proto::nqn::Nqn;

use crate::resource::{
    Link, Reply, Result, collection, identifier, link, links, member_id, not_found, resource, status,
};
use crate::volumes::{self, VOLUMES};
use crate::{Call, ROOT, chassis};

const FABRIC: &str = "/redfish/v1/Fabrics/NVMeoF";
const ENDPOINTS: &str = "/redfish/v1/Fabrics/NVMeoF/Endpoints";
const CONNECTIONS: &str = "/redfish/v1/Fabrics/NVMeoF/Connections";

pub(crate) fn node_endpoint_path(node: &str) -> String {
    format!("{ENDPOINTS}/node~{node}")
}

fn host_id(host: &Nqn) -> String {
    format!("host~{}", URL_SAFE_NO_PAD.encode(host.as_str()))
}

fn host_of(id: &str) -> Result<Nqn> {
    let text = id
        .strip_prefix("host~")
        .and_then(|encoded| String::from_utf8(URL_SAFE_NO_PAD.decode(encoded).ok()?).ok());
    text.and_then(|text| text.parse().ok()).ok_or_else(not_found)
}

/// A host's access to the volume or snapshot with this ID.
#[derive(PartialEq, Eq)]
struct Connection {
    volume: String,
    host: Nqn,
}

impl Connection {
    async fn all(client: &Client) -> Result<Vec<Self>> {
        let of_host = |access: weft_client::HostAccess| {
            access.volumes.into_iter().map(move |name| Self {
                volume: name.replace('@', "~"),
                host: access.host.clone(),
            })
        };
        Ok(client.hosts().await?.into_iter().flat_map(of_host).collect())
    }

    fn path(&self) -> String {
        format!("{CONNECTIONS}/{}~{}", self.volume, host_id(&self.host))
    }

    async fn describe(&self, client: &Client) -> Result<Value> {
        let (name, snapshot) = volumes::split(&self.volume);
        let nodes = client.presenting_nodes(name).await?;
        Ok(resource(
            "Connection",
            &self.path(),
            &format!("{} to {}", self.host, self.volume),
            json!({
                "ConnectionType": "Storage",
                "VolumeInfo": [{
                    "AccessCapabilities": if snapshot.is_some() { json!(["Read"]) } else { json!(["Read", "Write"]) },
                    "Volume": link(format!("{VOLUMES}/{}", self.volume)),
                }],
                "Links": {
                    "InitiatorEndpoints": [link(format!("{ENDPOINTS}/{}", host_id(&self.host)))],
                    "TargetEndpoints": links(nodes.iter().map(|node| node_endpoint_path(node))),
                },
            }),
        ))
    }
}

pub(crate) async fn serve(call: &Call, method: &str, path: &[&str]) -> Result<Reply> {
    let client = &call.caller.client;
    match (method, path) {
        (_, []) => Ok(collection(
            "Fabric",
            &format!("{ROOT}/Fabrics"),
            [FABRIC.to_owned()],
        )),
        (_, ["NVMeoF"]) => Ok(Reply::Resource(resource(
            "Fabric",
            FABRIC,
            "NVMe over TCP",
            json!({
                "FabricType": "NVMeOverFabrics",
                "Endpoints": link(ENDPOINTS),
                "Connections": link(CONNECTIONS),
            }),
        ))),
        ("POST", ["NVMeoF", "Endpoints"]) => new_endpoint(call).await,
        (_, ["NVMeoF", "Endpoints"]) => {
            let nodes = client
                .nodes()
                .await?
                .into_iter()
                .map(|node| node_endpoint_path(&node.info.name));
            let hosts = client
                .hosts()
                .await?
                .into_iter()
                .map(|access| format!("{ENDPOINTS}/{}", host_id(&access.host)));
            Ok(collection(
                "Endpoint",
                ENDPOINTS,
                nodes.chain(hosts).collect::<BTreeSet<_>>(),
            ))
        }
        (_, ["NVMeoF", "Endpoints", id]) => match (method, id.strip_prefix("node~")) {
            ("DELETE", Some(_)) => Err(Failure::conflict(
                "the endpoint of a node goes when that node is removed",
            )),
            (_, Some(node)) => node_endpoint(client, node).await.map(Reply::Resource),
            ("DELETE", None) => match connections_of(client, &host_of(id)?).await?.first() {
                Some(connection) => Err(Failure::conflict(format!(
                    "the endpoint is in use; delete {connection} first"
                ))),
                None => Ok(Reply::Deleted),
            },
            (_, None) => host_endpoint(client, &host_of(id)?).await.map(Reply::Resource),
        },
        ("POST", ["NVMeoF", "Connections"]) => connect(call).await,
        (_, ["NVMeoF", "Connections"]) => Ok(collection(
            "Connection",
            CONNECTIONS,
            Connection::all(client).await?.iter().map(Connection::path),
        )),
        (_, ["NVMeoF", "Connections", id]) => {
            let (all, path) = (Connection::all(client).await?, format!("{CONNECTIONS}/{id}"));
            let found = all
                .iter()
                .find(|connection| connection.path() == path)
                .ok_or_else(not_found)?;
            match (method, volumes::split(&found.volume)) {
                ("DELETE", (volume, Some(snapshot))) => {
                    client
                        .detach_snapshot(volume, snapshot, found.host.as_str())
                        .await?
                }
                ("DELETE", (volume, None)) => client.detach_host(volume, found.host.as_str()).await?,
                _ => return found.describe(client).await.map(Reply::Resource),
            };
            Ok(Reply::Deleted)
        }
        _ => Err(not_found()),
    }
}

async fn connections_of(client: &Client, host: &Nqn) -> Result<Vec<String>> {
    let all = Connection::all(client).await?;
    Ok(all
        .iter()
        .filter(|connection| connection.host == *host)
        .map(Connection::path)
        .collect())
}

async fn node_endpoint(client: &Client, name: &str) -> Result<Value> {
    let node = client.outline().await?.nodes.remove(name).ok_or_else(not_found)?;
    let transport = node.nvme_address.parse().ok().map(|address: SocketAddr| {
        let family = if address.is_ipv4() {
            "IPv4Address"
        } else {
            "IPv6Address"
        };
        json!({ "TransportProtocol": "TCP", family: { "Address": address.ip() }, "Port": address.port() })
    });
    Ok(resource(
        "Endpoint",
        &node_endpoint_path(name),
        name,
        json!({
            "Status": chassis::node_status(node.is_up),
            "EndpointProtocol": "NVMeOverFabrics",
            "ConnectedEntities": [{ "EntityType": "StorageSubsystem", "EntityRole": "Target" }],
            "IPTransportDetails": Vec::from_iter(transport),
        }),
    ))
}

async fn host_endpoint(client: &Client, host: &Nqn) -> Result<Value> {
    Ok(resource(
        "Endpoint",
        &format!("{ENDPOINTS}/{}", host_id(host)),
        &host.to_string(),
        json!({
            "Status": status("Enabled", "OK"),
            "EndpointProtocol": "NVMeOverFabrics",
            "Identifiers": [identifier("NQN", host)],
            "ConnectedEntities": [{ "EntityType": "StorageInitiator", "EntityRole": "Initiator" }],
            "Links": { "Connections": links(connections_of(client, host).await?) },
        }),
    ))
}

async fn new_endpoint(call: &Call) -> Result<Reply> {
    let new: Value = decode_json(&call.body)?;
    // Clients put the NQN on the endpoint, or on its entity.
    let lists = [&new["Identifiers"], &new["ConnectedEntities"][0]["Identifiers"]];
    let mut identifiers = lists.into_iter().filter_map(Value::as_array).flatten();
    let found = identifiers
        .find(|identifier| identifier["DurableNameFormat"] == "NQN")
        .and_then(|identifier| identifier["DurableName"].as_str());
    let host = found
        .ok_or_else(|| Failure::bad_request("Identifiers needs an entry with the DurableNameFormat NQN"))?;
    host_endpoint(
        &call.caller.client,
        &parse::nqn(host).map_err(Failure::bad_request)?,
    )
    .await
    .map(Reply::Created)
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct NewConnection {
    volume_info: Vec<Access>,
    links: NewLinks,
    #[serde(default)]
    oem: Oem,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
struct Oem {
    weft: ChosenProof,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
struct ChosenProof {
    from: Vec<Network>,
    no_authentication: bool,
    shared: bool,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Access {
    volume: Link,
    access_capabilities: Option<Vec<String>>,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct NewLinks {
    initiator_endpoints: Vec<Link>,
}

async fn connect(call: &Call) -> Result<Reply> {
    let (client, new): (_, NewConnection) = (&call.caller.client, decode_json(&call.body)?);
    let ([access], [endpoint]) = (&new.volume_info[..], &new.links.initiator_endpoints[..]) else {
        return Err(Failure::bad_request(
            "a connection has one volume and one initiator endpoint; create one for each pair",
        ));
    };
    let connection = Connection {
        volume: member_id(VOLUMES, &access.volume.path)?.to_owned(),
        host: host_of(member_id(ENDPOINTS, &endpoint.path)?)?,
    };
    let existed = Connection::all(client).await?.contains(&connection);
    let may_write = access
        .access_capabilities
        .as_ref()
        .map(|wanted| wanted.iter().any(|right| right == "Write"));
    let chosen = Authentication::chosen(new.oem.weft.from, new.oem.weft.no_authentication);
    let spec = HostSpec {
        authentication: chosen
            .map_err(|_| Failure::bad_request("Oem.Weft has either From or NoAuthentication"))?,
        shared: Some(new.oem.weft.shared),
        ..HostSpec::from(&connection.host)
    };
    let attached = match (volumes::split(&connection.volume), may_write) {
        ((volume, None), None | Some(true)) => client.attach_host(volume, spec).await?,
        ((volume, Some(snapshot)), None | Some(false)) => {
            client.attach_host(&format!("{volume}@{snapshot}"), spec).await?
        }
        _ => {
            return Err(Failure::bad_request(
                "AccessCapabilities: a volume is attached with Read and Write, and a snapshot with Read",
            ));
        }
    };
    let mut described = connection.describe(client).await?;
    // The schema has no readable property for a secret.
    if !attached.secrets.is_empty() {
        described["Oem"] = json!({ "Weft": { "Commands": attached.commands } });
    }
    Ok(Reply::ensured(described, existed))
}
