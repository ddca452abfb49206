//! The group controller service: snapshots of several volumes at one point. The ID of a group is the name of its snapshots.

use std::collections::BTreeSet;

use tonic::{Request, Response, Status};
use weft_client::values::GROUP_VOLUMES_MAX;
use weft_client::{Client, Scope};

use crate::proto::group_controller_server::GroupController;
use crate::proto::{
    Capabilities, CreateGroupSnapshotRequest, Empty, GroupSnapshot, GroupSnapshotRequest,
    GroupSnapshotResponse, Snapshot,
};
use crate::request::{self, Busy, Reply, Result, invalid, required, status};
use crate::{names, snapshots, volumes};

const CREATE_DELETE_GET_VOLUME_GROUP_SNAPSHOT: i32 = 1;

pub(crate) struct GroupService {
    pub(crate) client: Client,
    /// Shared with the controller service.
    pub(crate) busy: Busy,
}

impl GroupService {
    async fn members(&self, id: &str) -> Result<Vec<Snapshot>> {
        let scope = Scope::default().and_snapshot(id);
        let volumes = self.client.records(Some(&scope)).await.map_err(status)?;
        let all = snapshots::all(&volumes).map(snapshots::describe);
        Ok(all.filter(|snapshot| snapshot.group_snapshot_id == id).collect())
    }

    /// Returns the members that are left. A deletion that was interrupted has removed some that the request names.
    async fn named_members(&self, request: &GroupSnapshotRequest) -> Result<Vec<Snapshot>> {
        let id = required("group_snapshot_id", &request.group_snapshot_id)?;
        let members = self.members(id).await?;
        let named = &request.snapshot_ids;
        let missing = members.iter().find(|member| !named.contains(&member.snapshot_id));
        match missing.filter(|_| !named.is_empty()) {
            Some(member) => Err(invalid(format!(
                "the request lacks snapshot {} of its group",
                member.snapshot_id
            ))),
            None => Ok(members),
        }
    }
}

fn reply(snapshots: Vec<Snapshot>) -> Option<Response<GroupSnapshotResponse>> {
    let first = snapshots.first()?;
    let group = GroupSnapshot {
        group_snapshot_id: first.group_snapshot_id.clone(),
        creation_time: first.creation_time,
        ready_to_use: snapshots.iter().all(|snapshot| snapshot.ready_to_use),
        snapshots,
    };
    Some(Response::new(GroupSnapshotResponse {
        group_snapshot: Some(group),
    }))
}

#[tonic::async_trait]
impl GroupController for GroupService {
    async fn group_controller_get_capabilities(&self, _: Request<Empty>) -> Reply<Capabilities> {
        request::capabilities(&[CREATE_DELETE_GET_VOLUME_GROUP_SNAPSHOT])
    }

    async fn create_volume_group_snapshot(
        &self,
        request: Request<CreateGroupSnapshotRequest>,
    ) -> Reply<GroupSnapshotResponse> {
        let request = request.get_ref();
        let id = names::group(required("name", &request.name)?);
        let sources = BTreeSet::from_iter(&request.source_volume_ids);
        if !(1..=GROUP_VOLUMES_MAX).contains(&sources.len()) {
            return Err(invalid(format!(
                "a group has 1 to {GROUP_VOLUMES_MAX} volumes, not {}",
                sources.len()
            )));
        }
        let claimed = sources
            .iter()
            .map(|volume| volume.to_string())
            .chain([format!("@{id}")]);
        let _claims = claimed
            .map(|name| self.busy.claim(&name))
            .collect::<Result<Vec<_>>>()?;
        let mut members = self.members(&id).await?;
        if members.is_empty() {
            let scope = snapshots::scope(sources.iter().map(|id| id.as_str()));
            let known = self.client.records(Some(&scope)).await.map_err(status)?;
            sources
                .iter()
                .try_for_each(|volume| volumes::find(&known, volume).map(drop))?;
            let names = Vec::from_iter(sources.iter().copied());
            self.client
                .create_snapshots_if_not_exist(&names, &id)
                .await
                .map_err(status)?;
            members = self.members(&id).await?;
        } else if BTreeSet::from_iter(members.iter().map(|member| &member.source_volume_id)) != sources {
            return Err(Status::already_exists(format!(
                "group snapshot {id} exists, of other volumes"
            )));
        }
        // A reply tells the caller that the volumes are cut, and the cluster may still give such a group up.
        let is_taken = members.iter().all(|member| member.ready_to_use);
        reply(members)
            .filter(|_| is_taken)
            .ok_or_else(|| Status::aborted(format!("group snapshot {id} is still being taken")))
    }

    async fn delete_volume_group_snapshot(&self, request: Request<GroupSnapshotRequest>) -> Reply<Empty> {
        let request = request.get_ref();
        let _claim = self.busy.claim(&format!("@{}", request.group_snapshot_id))?;
        let members = self.named_members(request).await?;
        let ids = Vec::from_iter(members.iter().map(|member| member.snapshot_id.as_str()));
        snapshots::delete(&self.client, &ids).await?;
        Ok(Response::new(Empty {}))
    }

    async fn get_volume_group_snapshot(
        &self,
        request: Request<GroupSnapshotRequest>,
    ) -> Reply<GroupSnapshotResponse> {
        let request = request.get_ref();
        let members = self.named_members(request).await?;
        let is_member = |id: &&String| members.iter().any(|member| member.snapshot_id == **id);
        if let Some(id) = request
            .snapshot_ids
            .iter()
            .find(|id| !members.is_empty() && !is_member(id))
        {
            return Err(invalid(format!("the group has no snapshot {id:?}")));
        }
        reply(members).ok_or_else(|| {
            Status::not_found(format!(
                "group snapshot {:?} not found",
                request.group_snapshot_id
            ))
        })
    }
}
