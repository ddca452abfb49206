//! Removing a drive and overwriting it with zeroes.

use std::path::Path;

use serde::Serialize;
use tonic::Code;
use weft_message::message;
use weft_proto::grpc::admin::EraseDriveRequest;
use weft_proto::id::DriveId;
use weft_state::Command;
use weft_state::map::{DriveHome, DriveState};

use crate::drive::drive_named;
use crate::{Client, Error, Result, agent, validate};

/// A drive that has been removed and can be erased.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RemovedDrive {
    id: DriveId,
    name: String,
    /// Control address of its node's agent.
    agent: String,
    /// Empty for the path at which the drive was last in service.
    path: String,
}

/// The progress of an erasure.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Erasure {
    /// The drive's name.
    #[serde(rename = "removed")]
    pub name: String,
    /// Whether the whole drive reads as zeroes.
    pub erased: bool,
    /// Bytes erased so far.
    pub erased_bytes: u64,
    /// The drive's size; 0 until the agent has opened it.
    pub total_bytes: u64,
    /// The drive's path on its server.
    pub path: String,
}

impl Client {
    /// Removes a drive, unless that has been done, after checking that its agent can be asked to erase it. `path` is
    /// the drive's present path, if it has changed since the drive was in service.
    ///
    /// # Errors
    /// `Invalid` for a malformed path. `Refused` if the drive holds data, is external, or its node has been removed.
    pub async fn remove_drive_to_erase(&self, name: &str, path: Option<&Path>) -> Result<RemovedDrive> {
        if let Some(path) = path.filter(|path| !path.is_absolute()) {
            return Err(Error::invalid(format!("path {} is not absolute", path.display())));
        }
        let path = path.map(validate::path).transpose()?.unwrap_or_default();
        let map = self.map_without_volumes().await?;
        let removed = map.drives.values().rfind(|drive| drive.name == name);
        let drive = drive_named(&map, name).or_else(|error| removed.ok_or(error))?;
        let DriveHome::Node(node) = drive.home else {
            return Err(Error::refused(format!(
                "drive {name} is external, and Weft does not erase external drives"
            ))
            .with_hint(message!(
                "run `weft drive remove {name}`, and erase it with its target's tools"
            )));
        };
        let node = map.nodes.get(&node).ok_or_else(|| {
            Error::refused(format!(
                "the node of drive {name} has been removed, so no agent can erase the drive"
            ))
        })?;
        if let Err(error) = agent::inspect_patiently(&node.control_address, self.identity()).await {
            let message = message!("drive {name} cannot be erased: {}", error.message());
            let hint = message!(
                "start the agent of {}, or run `weft drive remove {name}`, which erases nothing",
                node.name
            );
            return Err(Error::new(error.kind(), message).with_hint(hint));
        }
        let state = DriveState::Removed;
        self.propose(Command::SetDriveState {
            drive: drive.id,
            state,
        })
        .await?;
        Ok(RemovedDrive {
            id: drive.id,
            name: name.to_owned(),
            agent: node.control_address.clone(),
            path: path.to_owned(),
        })
    }

    /// Starts the erasure unless it is running, and returns its progress. The agent continues without the client. The
    /// call after a failed one starts again.
    ///
    /// # Errors
    /// `Refused` if the agent does not find the drive or cannot write to it.
    pub async fn erase_drive(&self, drive: &RemovedDrive) -> Result<Erasure> {
        let request = EraseDriveRequest {
            drive_id: drive.id.0,
            path: drive.path.clone(),
        };
        let reply = async {
            match self.admin(&drive.agent).await?.erase_drive(request).await {
                Err(status) if status.code() == Code::Unimplemented => Err(Error::refused(
                    "its agent runs a release that cannot erase drives",
                )),
                result => agent::reply(&drive.agent, result),
            }
        };
        let name = &drive.name;
        let reply = reply.await.map_err(|error| {
            let message = message!("drive {name} is removed, but not erased ({})", error.message());
            Error::new(error.kind(), message)
                .with_hint(message!("`weft drive remove {name} --erase` tries again"))
        })?;
        Ok(Erasure {
            name: name.clone(),
            erased: reply.done,
            erased_bytes: reply.erased_bytes,
            total_bytes: reply.total_bytes,
            path: reply.path,
        })
    }
}
