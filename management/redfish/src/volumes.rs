//! Volumes and snapshots. A snapshot is a read-only volume with the ID `VOLUME~SNAPSHOT`.

use serde::Deserialize;
use serde_json::{Value, json};
use weft_api::Failure;
use weft_api::request::decode_json;
use weft_client::values::VolumeHealth;
use weft_client::{Client, VolumeChange, VolumeDetails, VolumeSpec, VolumeState, parse, validate};
use weft_proto::compression::Compression;
use weft_proto::id::DriveUuid;
use weft_proto::units::MIB;

use crate::Call;
use crate::resource::{
    Link, Reply, Result, collection, identifier, link, links, member_id, not_found, resource, status,
};
use crate::storage::POOLS;

pub(crate) const VOLUMES: &str = "/redfish/v1/Storage/Weft/Volumes";
const SNAPSHOT_ACTION: &str = "Volume.CreateReplicaTarget";

/// Returns the names of the volume and the snapshot. No name has a `~`, and URLs need not escape it.
pub(crate) fn split(id: &str) -> (&str, Option<&str>) {
    id.split_once('~')
        .map_or((id, None), |(volume, snapshot)| (volume, Some(snapshot)))
}

/// Returns the paths of the volumes and snapshots of a pool, or for `None` of all.
pub(crate) async fn paths(client: &Client, pool: Option<&str>) -> Result<Vec<String>> {
    let mut paths = Vec::new();
    for volume in client.records(None).await? {
        if volume.is_listed && pool.is_none_or(|pool| pool == volume.pool) {
            let path = format!("{VOLUMES}/{}", volume.name);
            paths.push(path.clone());
            paths.extend(
                volume
                    .snapshots
                    .iter()
                    .map(|snapshot| format!("{path}~{}", snapshot.name)),
            );
        }
    }
    Ok(paths)
}

pub(crate) async fn serve(call: &Call, method: &str, path: &[&str]) -> Result<Reply> {
    let client = &call.caller.client;
    match (method, path) {
        ("POST", []) => create(call, None).await,
        (_, []) => Ok(collection("Volume", VOLUMES, paths(client, None).await?)),
        ("PATCH", [id]) => change(call, id).await,
        ("DELETE", [id]) => {
            match split(id) {
                (volume, Some(snapshot)) => drop(client.delete_snapshot(volume, snapshot, false).await?),
                (volume, None) => drop(client.delete_volume(volume, false).await?),
            }
            Ok(Reply::Deleted)
        }
        (_, [id]) => describe(client, id).await.map(Reply::Resource),
        (_, [id, "Actions", SNAPSHOT_ACTION]) => take_snapshot(call, id).await,
        _ => Err(not_found()),
    }
}

async fn describe(client: &Client, id: &str) -> Result<Value> {
    describe_details(client, id, &client.volume(split(id).0).await?).await
}

async fn describe_details(client: &Client, id: &str, details: &VolumeDetails) -> Result<Value> {
    let (name, snapshot) = split(id);
    let path = format!("{VOLUMES}/{id}");
    let info = &details.info;
    let snapshots = client.record(name).await?.ok_or_else(not_found)?.snapshots;
    let state = match info.state {
        VolumeState::Serving => "Enabled",
        VolumeState::Unowned | VolumeState::Recovering => "Starting",
        _ => "UnavailableOffline",
    };
    let health = match info.health {
        Some(VolumeHealth::Healthy) => "OK",
        Some(VolumeHealth::Degraded) => "Warning",
        _ => "Critical",
    };
    let mut fields = json!({
        "Status": status(state, health),
        "BlockSizeBytes": info.block_bytes,
        "ProvisioningPolicy": "Thin",
        "Encrypted": info.encrypted,
        "Compressed": !info.compression.is_off(),
        "NVMeNamespaceProperties": { "NamespaceId": "0x1", "IsShareable": true },
        "Links": { "ProvidingStoragePool": link(format!("{POOLS}/{}", info.pool)) },
    });
    if let Some(snapshot) = snapshot {
        let found = snapshots
            .iter()
            .find(|found| found.name == snapshot)
            .ok_or_else(not_found)?;
        let subnqn = found.subnqn.as_ref().ok_or_else(not_found)?;
        let taken =
            std::time::UNIX_EPOCH + std::time::Duration::from_secs(found.created_at.min(u32::MAX.into()));
        fields["CapacityBytes"] = found.size_bytes.into();
        fields["AccessCapabilities"] = json!(["Read"]);
        fields["Identifiers"] = json!([
            identifier("UUID", DriveUuid(found.uuid)),
            identifier("NQN", subnqn)
        ]);
        fields["ReplicaInfo"] = json!({
            "ReplicaType": "Snapshot",
            "ReplicaRole": "Target",
            "SourceReplica": link(format!("{VOLUMES}/{name}")),
            "WhenActivated": humantime::format_rfc3339_seconds(taken).to_string(),
        });
        return Ok(resource("Volume", &path, snapshot, fields));
    }
    fields["Description"] = format!("Erasure code {}", info.ec).into();
    fields["CapacityBytes"] = info.size_bytes.into();
    fields["Capacity"] = json!({ "IsThinProvisioned": true, "Data": { "ProvisionedBytes": info.size_bytes, "ConsumedBytes": info.stored_bytes } });
    fields["AccessCapabilities"] = json!(["Read", "Write"]);
    fields["Identifiers"] = json!([identifier("UUID", &info.uuid), identifier("NQN", &info.subnqn)]);
    fields["ReplicaTargets"] = links(
        snapshots
            .iter()
            .map(|snapshot| format!("{path}~{}", snapshot.name)),
    )
    .into();
    fields["Actions"] = json!({ format!("#{SNAPSHOT_ACTION}"): {
        "target": format!("{path}/Actions/{SNAPSHOT_ACTION}"),
        "ReplicaType@Redfish.AllowableValues": ["Snapshot"],
    } });
    Ok(resource("Volume", &path, name, fields))
}

/// Redfish lets a service give more capacity than was asked for.
fn whole_mib(bytes: u64) -> Result<u64> {
    let rounded = bytes.checked_next_multiple_of(MIB).filter(|bytes| *bytes > 0);
    rounded.ok_or_else(|| Failure::bad_request(format!("CapacityBytes: {bytes} is out of range")))
}

fn checked_name(field: &str, name: &str) -> Result<()> {
    validate::name(field, name).map_err(|error| Failure::bad_request(error.message()))
}

/// Other properties are ignored, as Redfish allows.
#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct NewVolume {
    name: String,
    capacity_bytes: u64,
    block_size_bytes: Option<u32>,
    #[serde(default)]
    encrypted: bool,
    compressed: Option<bool>,
    #[serde(default)]
    links: NewLinks,
    #[serde(default)]
    oem: Value,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "PascalCase")]
struct NewLinks {
    providing_storage_pool: Option<Link>,
}

fn codec(is_compressed: bool) -> Compression {
    if is_compressed {
        Compression::Lz4
    } else {
        Compression::Off
    }
}

pub(crate) async fn create(call: &Call, pool: Option<&str>) -> Result<Reply> {
    let new: NewVolume = decode_json(&call.body)?;
    checked_name("Name", &new.name)?;
    let mut spec = VolumeSpec::new(&new.name, whole_mib(new.capacity_bytes)?);
    let linked = new
        .links
        .providing_storage_pool
        .as_ref()
        .map(|pool| member_id(POOLS, &pool.path))
        .transpose()?;
    spec.options.pool = pool.or(linked).map(str::to_owned);
    spec.options.block_bytes = new.block_size_bytes;
    validate::block_size(spec.block_bytes()).map_err(|error| Failure::bad_request(error.message()))?;
    let geometry = new.oem["Weft"]["ErasureCode"]
        .as_str()
        .map(parse::volume_geometry);
    spec.options.geometry = geometry.transpose().map_err(Failure::bad_request)?;
    (spec.options.encrypt, spec.options.compression) = (new.encrypted, new.compressed.map(codec));
    let existed = call
        .caller
        .client
        .create_volume_if_not_exists(&spec)
        .await?
        .existed;
    Ok(Reply::ensured(
        describe(&call.caller.client, &new.name).await?,
        existed,
    ))
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase", deny_unknown_fields)]
struct Change {
    capacity_bytes: Option<u64>,
    compressed: Option<bool>,
}

async fn change(call: &Call, id: &str) -> Result<Reply> {
    let client = &call.caller.client;
    let given: Change = decode_json(&call.body)?;
    if split(id).1.is_some() {
        return Err(Failure::conflict("a snapshot never changes"));
    }
    let mut change = VolumeChange {
        size_bytes: given.capacity_bytes.map(whole_mib).transpose()?,
        ..VolumeChange::default()
    };
    // A volume that is compressed already keeps its codec.
    if let Some(wanted) = given.compressed
        && wanted == client.volume(id).await?.info.compression.is_off()
    {
        change.compression = Some(codec(wanted));
    }
    let changed = client.change_volume(id, &change).await?;
    let details = client.volume_after(&changed).await?;
    describe_details(client, &details.info.name, &details)
        .await
        .map(Reply::Resource)
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct NewReplica {
    replica_type: String,
    volume_name: String,
}

async fn take_snapshot(call: &Call, id: &str) -> Result<Reply> {
    let (client, new): (_, NewReplica) = (&call.caller.client, decode_json(&call.body)?);
    if new.replica_type != "Snapshot" {
        return Err(Failure::bad_request(format!(
            "ReplicaType `{}` is not supported; use Snapshot",
            new.replica_type
        )));
    }
    checked_name("VolumeName", &new.volume_name)?;
    let (_, existed) = client
        .create_snapshots_if_not_exist(&[id], &new.volume_name)
        .await?;
    Ok(Reply::ensured(
        describe(client, &format!("{id}~{}", new.volume_name)).await?,
        existed,
    ))
}
