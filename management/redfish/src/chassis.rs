//! Drives, each in the chassis of its node or of its external target.

use std::collections::BTreeSet;

use serde_json::{Value, json};
use weft_client::values::{DriveState, NodeState};
use weft_client::{DriveFlag, DriveInfo, DriveStatus};

use crate::Call;
use crate::resource::{Reply, Result, collection, identifier, link, not_found, resource, status};
use crate::storage::STORAGE;

const CHASSIS: &str = "/redfish/v1/Chassis";

fn chassis_id(drive: &DriveInfo) -> String {
    let external = || {
        format!(
            "external~{}",
            drive.external.as_ref().map_or("", |target| &target.domain)
        )
    };
    drive.node.clone().unwrap_or_else(external)
}

pub(crate) fn drive_path(drive: &DriveInfo) -> String {
    format!("{CHASSIS}/{}/Drives/{}", chassis_id(drive), drive.id)
}

pub(crate) fn node_status(is_up: bool) -> Value {
    if is_up {
        status("Enabled", "OK")
    } else {
        status("UnavailableOffline", "Critical")
    }
}

pub(crate) async fn serve(call: &Call, path: &[&str]) -> Result<Reply> {
    let (nodes, drives) = (
        call.caller.client.nodes().await?,
        call.caller.client.drives().await?,
    );
    let drives = drives.iter().map(|drive| &drive.info);
    let ids: BTreeSet<String> = nodes
        .iter()
        .map(|node| node.info.name.clone())
        .chain(drives.clone().map(chassis_id))
        .collect();
    let [id, rest @ ..] = path else {
        return Ok(collection(
            "Chassis",
            CHASSIS,
            ids.iter().map(|id| format!("{CHASSIS}/{id}")),
        ));
    };
    let (own, mut drives) = (
        format!("{CHASSIS}/{id}"),
        drives.filter(|drive| chassis_id(drive) == *id),
    );
    match rest {
        _ if !ids.contains(*id) => Err(not_found()),
        [] => {
            let node = nodes.iter().map(|node| &node.info).find(|node| node.name == *id);
            let is_up = node.map_or_else(|| drives.any(is_online), |node| node.state == NodeState::Up);
            Ok(Reply::Resource(resource(
                "Chassis",
                &own,
                id,
                json!({
                    "ChassisType": if node.is_some() { "Other" } else { "StorageEnclosure" },
                    "Status": node_status(is_up),
                    "Location": { "Placement": { "Rack": node.and_then(|node| node.rack.as_ref()) } },
                    "Drives": link(format!("{own}/Drives")),
                    "Links": { "Storage": [link(STORAGE)] },
                }),
            )))
        }
        ["Drives"] => Ok(collection(
            "Drive",
            &format!("{own}/Drives"),
            drives.map(drive_path),
        )),
        ["Drives", wanted] => {
            let found = drives
                .find(|drive| drive.id.to_string() == *wanted)
                .ok_or_else(not_found)?;
            Ok(Reply::Resource(drive(found, &own)))
        }
        _ => Err(not_found()),
    }
}

fn is_online(drive: &DriveInfo) -> bool {
    drive.state == DriveStatus::Recorded(DriveState::Online)
}

fn drive(info: &DriveInfo, chassis: &str) -> Value {
    let has = |flag| info.flags.contains(&flag);
    let status = match is_online(info) {
        false => node_status(false),
        true if has(DriveFlag::Out) || has(DriveFlag::Drained) => status("StandbyOffline", "OK"),
        true if has(DriveFlag::Slow) || info.errors > 0 => status("Enabled", "Warning"),
        true => node_status(true),
    };
    resource(
        "Drive",
        &drive_path(info),
        &info.name,
        json!({
            "Status": status,
            "CapacityBytes": info.size_bytes,
            "Identifiers": [identifier("UUID", info.uuid)],
            "Links": { "Chassis": link(chassis), "Storage": link(STORAGE) },
        }),
    )
}
