//! The log and the metrics of calls.
//!
//! A log line has the method, the IDs of its objects and the result. Requests are never printed, because they have
//! secrets and mount options.

use std::time::Instant;

use metrics::{counter, gauge, histogram};
use tonic::{Code, Request, Status};
use weft_message::shorten;

use crate::proto::controller_server::Controller;
use crate::proto::group_controller_server::GroupController;
use crate::proto::identity_server::Identity;
use crate::proto::node_server::Node;
use crate::proto::snapshot_metadata_server::SnapshotMetadata;
use crate::proto::*;
use crate::request::Reply;

weft_proto::metrics! {
    CALLS = "weft_csi_calls_total", Counter, "calls", ["method", "code"],
        "Calls that this CSI driver has finished, by gRPC status code. Only CSI drivers export this metric.";
    CALL_SECONDS = "weft_csi_call_seconds", Histogram, "seconds", ["method"],
        "Duration of this CSI driver's calls.";
    IN_FLIGHT = "weft_csi_calls_in_flight", Gauge, "calls", ["method"],
        "Calls of this CSI driver for which a caller is waiting.";
    pub(crate) READY = "weft_csi_ready", Gauge, "", [],
        "1 if this CSI driver was ready when it was last probed, and otherwise 0.";
}

/// A service whose calls are logged and counted.
pub(crate) struct Observed<S>(pub(crate) S);

/// Whether a call changes something. Kubernetes polls the others, so their successes are logged only at the debug
/// level.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Effect {
    Changes,
    Reads,
}

/// A call in flight. It is recorded when it is dropped, which also happens if the caller goes away.
struct Call {
    method: &'static str,
    effect: Effect,
    objects: String,
    started: Instant,
    result: Result<(), Status>,
}

impl Call {
    fn start(method: &'static str, effect: Effect, objects: &[(&str, &str)]) -> Self {
        let objects = Vec::from_iter(objects.iter().map(|(field, id)| format!(" {field}={id:?}"))).concat();
        let objects = shorten(&objects);
        gauge!(IN_FLIGHT, "method" => method).increment(1);
        tracing::debug!("{method} has started{objects}");
        Self {
            method,
            effect,
            objects,
            started: Instant::now(),
            result: Err(Status::cancelled("the caller has timed out or gone")),
        }
    }

    fn finish<T>(mut self, reply: Reply<T>) -> Reply<T> {
        // A caller cannot read a status that repeats a very long ID.
        let reply = reply.map_err(|error| Status::new(error.code(), shorten(error.message())));
        self.result = reply.as_ref().map(drop).map_err(Status::clone);
        reply
    }
}

impl Drop for Call {
    fn drop(&mut self) {
        let Self { method, objects, .. } = &*self;
        let elapsed = self.started.elapsed();
        let code = self.result.as_ref().map_or_else(Status::code, |()| Code::Ok);
        gauge!(IN_FLIGHT, "method" => *method).decrement(1);
        counter!(CALLS, "method" => *method, "code" => format!("{code:?}")).increment(1);
        histogram!(CALL_SECONDS, "method" => *method).record(elapsed);
        let ms = elapsed.as_millis();
        match &self.result {
            Err(error) => tracing::warn!(ms, ?code, error = error.message(), "{method} has failed{objects}"),
            Ok(()) if self.effect == Effect::Changes => tracing::info!(ms, "{method} has succeeded{objects}"),
            Ok(()) => tracing::debug!(ms, "{method} has succeeded{objects}"),
        }
    }
}

/// Implements a service for [`Observed`]. Each method lists the fields of its request that are logged.
macro_rules! observe {
    ($service:ident $(with $($stream:ident),*)?: $(
        $name:literal $effect:ident $method:ident($request:ty $(, $field:ident)*) -> $reply:ty;
    )*) => {
        #[tonic::async_trait]
        impl<S: $service> $service for Observed<S> {
            $($(type $stream = S::$stream;)*)?

            $(async fn $method(&self, request: Request<$request>) -> Reply<$reply> {
                let objects = [$((stringify!($field), request.get_ref().$field.as_str())),*];
                let call = Call::start($name, Effect::$effect, &objects);
                call.finish(self.0.$method(request).await)
            })*
        }
    };
}

observe! { Identity:
    "GetPluginInfo" Reads get_plugin_info(Empty) -> PluginInfo;
    "GetPluginCapabilities" Reads get_plugin_capabilities(Empty) -> PluginCapabilities;
    "Probe" Reads probe(Empty) -> ProbeResponse;
}

observe! { Controller:
    "CreateVolume" Changes create_volume(CreateVolumeRequest, name) -> CreateVolumeResponse;
    "DeleteVolume" Changes delete_volume(VolumeRequest, volume_id) -> Empty;
    "ControllerPublishVolume" Changes
        controller_publish_volume(ControllerPublishRequest, volume_id, node_id) -> ControllerPublishResponse;
    "ControllerUnpublishVolume" Changes
        controller_unpublish_volume(ControllerUnpublishRequest, volume_id, node_id) -> Empty;
    "ValidateVolumeCapabilities" Reads
        validate_volume_capabilities(ValidateRequest, volume_id) -> ValidateResponse;
    "ListVolumes" Reads list_volumes(ListVolumesRequest) -> ListVolumesResponse;
    "GetCapacity" Reads get_capacity(GetCapacityRequest) -> GetCapacityResponse;
    "ControllerGetCapabilities" Reads controller_get_capabilities(Empty) -> Capabilities;
    "CreateSnapshot" Changes create_snapshot(CreateSnapshotRequest, source_volume_id, name) -> SnapshotEntry;
    "DeleteSnapshot" Changes delete_snapshot(SnapshotSource, snapshot_id) -> Empty;
    "ListSnapshots" Reads list_snapshots(ListSnapshotsRequest) -> ListSnapshotsResponse;
    "ControllerExpandVolume" Changes
        controller_expand_volume(ControllerExpandRequest, volume_id) -> ControllerExpandResponse;
    "ControllerGetVolume" Reads controller_get_volume(VolumeRequest, volume_id) -> VolumeEntry;
    "ControllerModifyVolume" Changes controller_modify_volume(ModifyRequest, volume_id) -> Empty;
}

observe! { GroupController:
    "GroupControllerGetCapabilities" Reads group_controller_get_capabilities(Empty) -> Capabilities;
    "CreateVolumeGroupSnapshot" Changes
        create_volume_group_snapshot(CreateGroupSnapshotRequest, name) -> GroupSnapshotResponse;
    "DeleteVolumeGroupSnapshot" Changes
        delete_volume_group_snapshot(GroupSnapshotRequest, group_snapshot_id) -> Empty;
    "GetVolumeGroupSnapshot" Reads
        get_volume_group_snapshot(GroupSnapshotRequest, group_snapshot_id) -> GroupSnapshotResponse;
}

observe! { SnapshotMetadata with GetMetadataAllocatedStream, GetMetadataDeltaStream:
    "GetMetadataAllocated" Reads
        get_metadata_allocated(AllocatedBlocksRequest, snapshot_id) -> S::GetMetadataAllocatedStream;
    "GetMetadataDelta" Reads
        get_metadata_delta(ChangedBlocksRequest, base_snapshot_id, target_snapshot_id) -> S::GetMetadataDeltaStream;
}

observe! { Node:
    "NodeStageVolume" Changes node_stage_volume(NodeStageRequest, volume_id) -> Empty;
    "NodeUnstageVolume" Changes node_unstage_volume(PathRequest, volume_id) -> Empty;
    "NodePublishVolume" Changes node_publish_volume(NodePublishRequest, volume_id, target_path) -> Empty;
    "NodeUnpublishVolume" Changes node_unpublish_volume(PathRequest, volume_id, path) -> Empty;
    "NodeGetVolumeStats" Reads node_get_volume_stats(PathRequest, volume_id) -> VolumeStats;
    "NodeExpandVolume" Changes node_expand_volume(NodeExpandRequest, volume_id) -> NodeExpandResponse;
    "NodeGetCapabilities" Reads node_get_capabilities(Empty) -> Capabilities;
    "NodeGetInfo" Reads node_get_info(Empty) -> NodeInfo;
}
