//! The cluster as a storage subsystem, with its pools and controllers.

use serde_json::{Value, json};
use weft_client::Client;
use weft_client::values::HealthStatus;

use crate::resource::{Reply, Result, collection, identifier, link, links, not_found, resource, status};
use crate::{Call, ROOT, chassis, fabric, volumes};

pub(crate) const STORAGE: &str = "/redfish/v1/Storage/Weft";
pub(crate) const POOLS: &str = "/redfish/v1/Storage/Weft/StoragePools";
const CONTROLLERS: &str = "/redfish/v1/Storage/Weft/Controllers";

pub(crate) async fn serve(call: &Call, method: &str, path: &[&str]) -> Result<Reply> {
    let client = &call.caller.client;
    Ok(match (method, path) {
        (_, []) => collection("Storage", &format!("{ROOT}/Storage"), [STORAGE.to_owned()]),
        (_, ["Weft"]) => Reply::Resource(storage(client).await?),
        (_, ["Weft", "StoragePools"]) => {
            let pools = client.pools().await?.into_iter();
            collection(
                "StoragePool",
                POOLS,
                pools.map(|pool| format!("{POOLS}/{}", pool.info.name)),
            )
        }
        (_, ["Weft", "StoragePools", name]) => Reply::Resource(pool(client, name).await?),
        ("POST", ["Weft", "StoragePools", name, "AllocatedVolumes"]) => {
            volumes::create(call, Some(name)).await?
        }
        (_, ["Weft", "StoragePools", name, "AllocatedVolumes"]) => {
            client.pool(name).await?;
            collection(
                "Volume",
                &format!("{POOLS}/{name}/AllocatedVolumes"),
                volumes::paths(client, Some(name)).await?,
            )
        }
        (_, ["Weft", "Controllers"]) => {
            let nodes = client.nodes().await?.into_iter();
            collection(
                "StorageController",
                CONTROLLERS,
                nodes.map(|node| format!("{CONTROLLERS}/{}", node.info.name)),
            )
        }
        (_, ["Weft", "Controllers", name]) => Reply::Resource(controller(client, name).await?),
        _ => return Err(not_found()),
    })
}

async fn storage(client: &Client) -> Result<Value> {
    let (cluster, drives) = (client.outline().await?, client.drives().await?);
    let health = match client.health().await.status {
        HealthStatus::Ok => "OK",
        HealthStatus::Warning => "Warning",
        HealthStatus::Error => "Critical",
    };
    Ok(resource(
        "Storage",
        STORAGE,
        &cluster.name,
        json!({
            "Status": status("Enabled", health),
            "Identifiers": [identifier("UUID", cluster.id)],
            "Controllers": link(CONTROLLERS),
            "StoragePools": link(POOLS),
            "Volumes": link(volumes::VOLUMES),
            "Drives@odata.count": drives.len(),
            "Drives": links(drives.iter().map(|drive| chassis::drive_path(&drive.info))),
        }),
    ))
}

async fn pool(client: &Client, name: &str) -> Result<Value> {
    let (info, capacity) = (client.pool(name).await?.info, client.pool_capacity(name).await?);
    let (total, free) = (capacity.usable_bytes, capacity.free_for_hosts_bytes);
    let path = format!("{POOLS}/{name}");
    Ok(resource(
        "StoragePool",
        &path,
        name,
        json!({
            "Description": match info.shards_per_domain {
                1 => format!("Erasure code {}, with each shard on another {}", info.ec, info.domain),
                shards => format!("Erasure code {}, with at most {shards} shards on each {}", info.ec, info.domain),
            },
            "Status": status("Enabled", if info.low_space || capacity.too_few_domains.is_some() { "Warning" } else { "OK" }),
            "Capacity": { "IsThinProvisioned": true, "Data": { "AllocatedBytes": total, "ConsumedBytes": total.saturating_sub(free) } },
            "RemainingCapacityPercent": (u128::from(free) * 100).checked_div(total.into()).map_or(0, |share| share.min(100) as u8),
            "SupportedProvisioningPolicies": ["Thin"],
            "CompressionEnabled": !info.compression.is_off(),
            "AllocatedVolumes": link(format!("{path}/AllocatedVolumes")),
            "Links": { "OwningStorageResource": link(STORAGE) },
        }),
    ))
}

async fn controller(client: &Client, name: &str) -> Result<Value> {
    let node = client.outline().await?.nodes.remove(name).ok_or_else(not_found)?;
    Ok(resource(
        "StorageController",
        &format!("{CONTROLLERS}/{name}"),
        name,
        json!({
            "Status": chassis::node_status(node.is_up),
            "Model": "Weft agent",
            "SupportedControllerProtocols": ["NVMeOverFabrics"],
            "NVMeControllerProperties": { "ControllerType": "IO" },
            "Links": { "Endpoints": [link(fabric::node_endpoint_path(name))] },
        }),
    ))
}
