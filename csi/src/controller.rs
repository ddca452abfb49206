//! The controller service.

use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard, PoisonError};

use tonic::{Code, Request, Response, Status};
use weft_client::values::{Holder, SecretChange, SecretSet};
use weft_client::{Authentication, Client, HostSpec, VolumeRecord};
use weft_message::Reason;
use weft_proto::fabrics::TransportType;
use weft_proto::nqn::Nqn;
use weft_proto::units::MIB;

use crate::parameters::Parameters;
use crate::proof;
use crate::proto::controller_server::Controller;
use crate::proto::*;
use crate::request::{
    self, ADDRESSES, Busy, EXAMINED, RDMA_ADDRESSES, RECOVER, Reply, Result, SUBNQN, Sizes, Usage, invalid,
    page, required, status, status_with, unless_gone,
};
use crate::{deletion, inspection, names, shares, snapshots, volumes};

const CAPABILITIES: [i32; 13] = [
    1,  // CREATE_DELETE_VOLUME
    2,  // PUBLISH_UNPUBLISH_VOLUME
    3,  // LIST_VOLUMES
    4,  // GET_CAPACITY
    5,  // CREATE_DELETE_SNAPSHOT
    6,  // LIST_SNAPSHOTS
    7,  // CLONE_VOLUME
    9,  // EXPAND_VOLUME
    10, // LIST_VOLUMES_PUBLISHED_NODES
    11, // VOLUME_CONDITION
    12, // GET_VOLUME
    13, // SINGLE_NODE_MULTI_WRITER
    14, // MODIFY_VOLUME
];

pub(crate) struct ControllerService {
    client: Client,
    busy: Busy,
    transport: TransportType,
    /// The last ID of each node that has a volume under its plain name. Kubernetes publishes a volume again if a list
    /// lacks its node's ID, which fills this after a restart.
    ids: Mutex<BTreeMap<Nqn, Nqn>>,
}

impl ControllerService {
    pub(crate) fn new(client: Client, busy: Busy, transport: TransportType) -> Self {
        Self {
            client,
            busy,
            transport,
            ids: Mutex::default(),
        }
    }

    fn ids(&self) -> MutexGuard<'_, BTreeMap<Nqn, Nqn>> {
        self.ids.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn entry(&self, details: &weft_client::VolumeDetails) -> VolumeEntry {
        volumes::entry(details, &self.ids())
    }

    async fn volume(&self, id: &str) -> Result<VolumeRecord> {
        volumes::read(&self.client, id).await
    }

    /// Stores the secrets that a host lacks. Those that it has stay, because an administrator may be rotating them.
    async fn store_secrets(&self, host: &Nqn, mut secrets: SecretSet) -> weft_client::Result<()> {
        let holder = Holder::Host(host.clone());
        let had = self.client.secret_summary(&holder).await?;
        secrets.retain(|kind, _| !had.kinds.contains(kind) || had.lost.contains(kind));
        if !secrets.is_empty() {
            self.client
                .change_secrets(
                    &holder,
                    SecretChange::Set {
                        secrets,
                        replace: false,
                        dh_group: None,
                    },
                )
                .await?;
        }
        Ok(())
    }
}

#[tonic::async_trait]
impl Controller for ControllerService {
    async fn controller_get_capabilities(&self, _: Request<Empty>) -> Reply<Capabilities> {
        request::capabilities(&CAPABILITIES)
    }

    async fn create_volume(&self, request: Request<CreateVolumeRequest>) -> Reply<CreateVolumeResponse> {
        let request = request.into_inner();
        let name = names::of_request(required("name", &request.name)?);
        let _claim = self.busy.claim(&name)?;
        let volume = Some(volumes::create(&self.client, &name, request).await?);
        Ok(Response::new(CreateVolumeResponse { volume }))
    }

    async fn delete_volume(&self, request: Request<VolumeRequest>) -> Reply<Empty> {
        let id = required("volume_id", &request.get_ref().volume_id)?;
        let _claim = self.busy.claim(id)?;
        deletion::delete(&self.client, id)
            .await
            .map(|()| Response::new(Empty {}))
    }

    async fn controller_publish_volume(
        &self,
        request: Request<ControllerPublishRequest>,
    ) -> Reply<ControllerPublishResponse> {
        let request = request.get_ref();
        let (id, node) = (
            required("volume_id", &request.volume_id)?,
            required("node_id", &request.node_id)?,
        );
        let (usage, secrets) = (
            Usage::of(request.volume_capability.as_ref())?,
            request::host_secrets(&request.secrets)?,
        );
        let _claim = self.busy.claim(id)?;
        let volume = &self.volume(id).await?;
        let node =
            names::host_of_id(node).ok_or_else(|| Status::not_found(format!("node {node:?} not found")))?;
        shares::check_usage(volume, &usage)?;
        if volume.is_share {
            let publish_context = shares::publish(&self.client, id, &node, &usage).await?;
            return Ok(Response::new(ControllerPublishResponse { publish_context }));
        }
        let plain = node.plain();
        // The node stays with a name that it is connected by, or for which an administrator keeps secrets.
        let is_plain = node == plain
            || volume.allowed_hosts.contains(&plain)
            || !secrets.is_empty()
            || !self.client.can_issue_proof(&plain).await.map_err(status)?;
        self.store_secrets(&plain, secrets).await.map_err(status)?;
        let host = if is_plain { plain.clone() } else { node.clone() };
        self.ids().insert(plain.clone(), node);
        self.client
            .check_transport(id, &host, self.transport)
            .await
            .map_err(status)?;
        self.client.check_served(&volume.subnqn).await.map_err(status)?;
        let mut publish_context = BTreeMap::new();
        if usage.filesystem.is_some() {
            if !usage.is_read_only && inspection::mark_if_blank(&self.client, volume).await? {
                publish_context.insert(EXAMINED.to_owned(), "true".to_owned());
            }
            if usage.shares_recovered_filesystem() && inspection::needs_recovery(&self.client, id).await? {
                if let Some(other) = volume.allowed_hosts.iter().find(|other| other.plain() != plain) {
                    return Err(Status::failed_precondition(format!(
                        "volume {id} has synced files in its journal; other nodes can read it when {other} \
                         has replayed that, or is detached"
                    )));
                }
                publish_context.insert(RECOVER.to_owned(), "true".to_owned());
            }
        }
        let spec = HostSpec {
            authentication: if is_plain {
                Authentication::Unchanged
            } else {
                proof::authentication(&host)
            },
            shared: Some(usage.is_multi_node && !publish_context.contains_key(RECOVER)),
            ..HostSpec::from(&host)
        };
        let attached = self.client.attach_host(id, spec).await;
        let attached = attached.map_err(status)?.over(self.transport);
        if !is_plain {
            proof::add_to_context(&attached, &mut publish_context)?;
        }
        // The same for each call, whichever node owns the volume.
        let mut addresses = attached.addresses;
        addresses.sort_by_cached_key(|address| names::base(&format!("{id} {address}")));
        let addresses: Vec<String> = addresses
            .iter()
            .take(weft_host::PATHS_MAX)
            .map(ToString::to_string)
            .collect();
        publish_context.insert(SUBNQN.to_owned(), attached.subnqn.into());
        let key = if self.transport.is_tcp() {
            ADDRESSES
        } else {
            RDMA_ADDRESSES
        };
        publish_context.insert(key.to_owned(), addresses.join(","));
        Ok(Response::new(ControllerPublishResponse { publish_context }))
    }

    async fn controller_unpublish_volume(
        &self,
        request: Request<ControllerUnpublishRequest>,
    ) -> Reply<Empty> {
        let ControllerUnpublishRequest { volume_id, node_id } = request.get_ref();
        let _claim = self.busy.claim(required("volume_id", volume_id)?)?;
        let volume = self.client.record(volume_id).await.map_err(status)?;
        let hosts = volume.iter().flat_map(|volume| &volume.allowed_hosts);
        // Without a node it means all of them, but not the hosts that others have attached.
        let node = names::host_of_id(node_id).map(|node| node.plain());
        let is_meant = |host: &&Nqn| {
            names::host_of_id(host.as_str()).is_some() && (node_id.is_empty() || Some(host.plain()) == node)
        };
        if volume.as_ref().is_some_and(|volume| volume.is_share) {
            unless_gone(
                self.client
                    .unpublish_share(volume_id, |node| is_meant(&node))
                    .await,
            )?;
            return Ok(Response::new(Empty {}));
        }
        for host in hosts.filter(is_meant).collect::<Vec<_>>() {
            unless_gone(self.client.detach_host(volume_id, host.as_str()).await)?;
        }
        self.client.confirm_detachments(volume_id).await.map_err(status)?;
        Ok(Response::new(Empty {}))
    }

    async fn validate_volume_capabilities(
        &self,
        request: Request<ValidateRequest>,
    ) -> Reply<ValidateResponse> {
        let ValidateRequest {
            volume_id,
            volume_capabilities,
        } = request.into_inner();
        required("volume_id", &volume_id)?;
        if volume_capabilities.is_empty() {
            return Err(invalid("the volume capabilities are missing"));
        }
        let volume = self.volume(&volume_id).await?;
        let check = |capability| shares::check_usage(&volume, &Usage::of(Some(capability))?);
        Ok(Response::new(
            match volume_capabilities.iter().try_for_each(check) {
                Ok(()) => ValidateResponse {
                    confirmed: Some(Confirmed { volume_capabilities }),
                    message: String::new(),
                },
                Err(refusal) => ValidateResponse {
                    confirmed: None,
                    message: refusal.message().to_owned(),
                },
            },
        ))
    }

    async fn list_volumes(&self, request: Request<ListVolumesRequest>) -> Reply<ListVolumesResponse> {
        let request = request.get_ref();
        // One more volume than the page holds shows whether another page follows.
        let limit = usize::try_from(request.max_entries)
            .ok()
            .filter(|count| *count > 0);
        let all = volumes::list(
            &self.client,
            request::page_start(&request.starting_token),
            limit.map(|count| count + 1),
        )
        .await?;
        let (found, next_token) = page(
            all,
            |details| details.info.name.clone(),
            request.max_entries,
            &request.starting_token,
        )?;
        Ok(Response::new(ListVolumesResponse {
            entries: found.iter().map(|details| self.entry(details)).collect(),
            next_token,
        }))
    }

    async fn controller_get_volume(&self, request: Request<VolumeRequest>) -> Reply<VolumeEntry> {
        let volume = self
            .volume(required("volume_id", &request.get_ref().volume_id)?)
            .await?;
        Ok(Response::new(
            self.entry(&self.client.volume(&volume.name).await.map_err(status)?),
        ))
    }

    async fn get_capacity(&self, request: Request<GetCapacityRequest>) -> Reply<GetCapacityResponse> {
        let request = request.get_ref();
        let options = Parameters::parse(&request.parameters, &Default::default())?.options;
        let pool = match self
            .client
            .pool_capacity(options.pool.as_deref().unwrap_or("default"))
            .await
        {
            Err(error) if error.kind() == weft_client::ErrorKind::NotFound => None,
            found => Some(found.map_err(status)?),
        };
        let pool = pool.filter(|_| Usage::check_all(&request.volume_capabilities).is_ok());
        let available = pool.map_or(0, |pool| {
            let (assumed, wanted) = (pool.capacity_ec, options.geometry.unwrap_or(pool.ec));
            // The pool's figure assumes the least efficient code of its volumes, which this one may become.
            let share = (
                u64::from(wanted.k) * u64::from(assumed.n()),
                u64::from(wanted.n()) * u64::from(assumed.k),
            );
            let fits = pool.domains >= u32::from(wanted.n());
            if fits {
                pool.free_for_hosts_bytes / share.1 * share.0.min(share.1)
            } else {
                0
            }
        });
        Ok(Response::new(GetCapacityResponse {
            available_capacity: available as i64,
            minimum_volume_size: Some(Int64Value { value: MIB as i64 }),
        }))
    }

    async fn controller_expand_volume(
        &self,
        request: Request<ControllerExpandRequest>,
    ) -> Reply<ControllerExpandResponse> {
        let request = request.get_ref();
        let id = required("volume_id", &request.volume_id)?;
        let sizes = Sizes::of(Some(
            request
                .capacity_range
                .ok_or_else(|| invalid("the capacity range is missing"))?,
        ))?;
        let _claim = self.busy.claim(id)?;
        let volume = self.volume(id).await?;
        let before = volume.size_bytes;
        let size = if before >= *sizes.0.start() {
            before
        } else {
            sizes.smallest(before)?
        };
        if size > before {
            self.client
                .resize_volume(id, size)
                .await
                .map_err(|error| match error.reason() {
                    // The resizer takes this code for final, and retries the other codes.
                    Reason::TooLarge { .. } => status_with(Code::OutOfRange)(error),
                    _ => status(error),
                })?;
        }
        // A raw device needs the node too, because a loop device does not follow by itself. A share grows on its server alone.
        Ok(Response::new(ControllerExpandResponse {
            capacity_bytes: size as i64,
            node_expansion_required: !volume.is_share,
        }))
    }

    async fn controller_modify_volume(&self, request: Request<ModifyRequest>) -> Reply<Empty> {
        let request = request.get_ref();
        let id = required("volume_id", &request.volume_id)?;
        let _claim = self.busy.claim(id)?;
        self.volume(id).await?;
        let parameters = Parameters::parse(&Default::default(), &request.mutable_parameters)?;
        volumes::change(&self.client, id, &parameters)
            .await
            .map(|()| Response::new(Empty {}))
    }

    async fn create_snapshot(&self, request: Request<CreateSnapshotRequest>) -> Reply<SnapshotEntry> {
        let request = request.get_ref();
        let (name, volume) = (
            names::of_request(required("name", &request.name)?),
            required("source_volume_id", &request.source_volume_id)?,
        );
        let _claims = (self.busy.claim(volume)?, self.busy.claim(&format!("@{name}"))?);
        snapshots::create(&self.client, volume, &name)
            .await
            .map(Response::new)
    }

    async fn delete_snapshot(&self, request: Request<SnapshotSource>) -> Reply<Empty> {
        let id = required("snapshot_id", &request.get_ref().snapshot_id)?;
        if id
            .split_once('@')
            .is_some_and(|(_, name)| name.starts_with(names::GROUP_PREFIX))
        {
            return Err(invalid(format!(
                "snapshot {id:?} is part of a group; delete the group"
            )));
        }
        let _claim = self.busy.claim(id)?;
        snapshots::delete(&self.client, &[id])
            .await
            .map(|()| Response::new(Empty {}))
    }

    async fn list_snapshots(&self, request: Request<ListSnapshotsRequest>) -> Reply<ListSnapshotsResponse> {
        let request = request.get_ref();
        let named = [&request.snapshot_id, &request.source_volume_id]
            .into_iter()
            .find(|id| !id.is_empty());
        let scope = named.map(|id| snapshots::scope([id.as_str()]));
        let volumes = self.client.records(scope.as_ref()).await.map_err(status)?;
        let matches = |wanted: &String, own: &String| wanted.is_empty() || wanted == own;
        let mut all: Vec<Snapshot> = snapshots::all(&volumes).map(snapshots::describe).collect();
        all.retain(|own| {
            matches(&request.snapshot_id, &own.snapshot_id)
                && matches(&request.source_volume_id, &own.source_volume_id)
        });
        let (found, next_token) = page(
            all,
            |snapshot| snapshot.snapshot_id.clone(),
            request.max_entries,
            &request.starting_token,
        )?;
        let entries = found
            .into_iter()
            .map(|snapshot| SnapshotEntry {
                snapshot: Some(snapshot),
            })
            .collect();
        Ok(Response::new(ListSnapshotsResponse { entries, next_token }))
    }
}
