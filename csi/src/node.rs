//! The node service. Staging connects a volume and mounts its file system; publishing shows that, or the device, to a pod.

use std::convert::Infallible;
use std::os::unix::fs::FileTypeExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use tonic::{Request, Response, Status};
use weft_client::values::{Kind, Network};
use weft_host::{Host, Repairer, Target, check, filesystem, loop_device, mounts, trim};
use weft_proto::fabrics::TransportType;
use weft_proto::tcp::Digests;
use weft_share::Claims;

use crate::proof::{Access, NodeIdentity};
use crate::proto::node_server::Node;
use crate::proto::*;
use crate::request::{
    self, ADDRESSES, Busy, RDMA_ADDRESSES, Reply, Result, SUBNQN, Sizes, Usage, failed, invalid, required,
};
use crate::{names, shares, staging};

const CAPABILITIES: [i32; 5] = [
    1, // STAGE_UNSTAGE_VOLUME
    2, // GET_VOLUME_STATS
    3, // EXPAND_VOLUME
    4, // VOLUME_CONDITION
    5, // SINGLE_NODE_MULTI_WRITER
];

/// The pause after a repair of paths that has panicked.
const REPAIR_RETRY: Duration = Duration::from_secs(60);

pub(crate) struct NodeService {
    digests: Option<Digests>,
    identity: NodeIdentity,
    host: Arc<Host>,
    claims: Arc<Claims>,
    busy: Busy,
}

fn absolute(field: &str, path: &str) -> Result<PathBuf> {
    let path = Path::new(required(field, path)?);
    path.is_absolute()
        .then(|| path.to_owned())
        .ok_or_else(|| invalid(format!("{field} is not absolute")))
}

fn is_device(path: &Path) -> bool {
    path.metadata()
        .is_ok_and(|found| found.file_type().is_block_device())
}

/// Whether `path` is mounted, and shows `device`, a read-only view of it, or its file system.
fn shows(path: &Path, device: &Path) -> Result<bool> {
    let mut own = loop_device::over(device).into_iter().chain([device.to_owned()]);
    let shown = mounts::device_number(path).ok();
    Ok(mounts::is_mount_point(path).map_err(failed)?
        && own.any(|own| shown.is_some() && mounts::device_number(&own).ok() == shown))
}

/// Returns the device of the volume that is staged or published at `path`.
fn device_at(host: &Host, id: &str, path: &Path) -> Result<PathBuf> {
    match host.device(id) {
        Some(device) if shows(path, &device)? => Ok(device),
        _ => Err(Status::not_found(format!(
            "volume {id:?} is not mounted at {path:?}"
        ))),
    }
}

impl NodeService {
    pub(crate) fn new(
        name: &str,
        host: Arc<Host>,
        key_file: &Path,
        mut addresses: Vec<Network>,
        share_address: Option<std::net::Ipv4Addr>,
        digests: Option<Digests>,
    ) -> anyhow::Result<Self> {
        anyhow::ensure!(!name.is_empty(), "the node's name is empty");
        let is_bound = !host.can_authenticate(TransportType::Tcp);
        if is_bound && addresses.is_empty() {
            addresses = weft_security::machine::addresses()?
                .into_iter()
                .map(Network::from)
                .collect();
            addresses.sort();
        }
        Ok(Self {
            identity: NodeIdentity::load(
                names::host(name),
                key_file,
                is_bound.then_some(addresses),
                share_address,
            )?,
            claims: Arc::new(Claims::open(host.directory())?),
            host,
            digests,
            busy: Busy::default(),
        })
    }

    pub(crate) fn claims(&self) -> Arc<Claims> {
        Arc::clone(&self.claims)
    }

    /// Returns the node's shares if the volume `id` is staged as one.
    fn as_share(&self, id: &str) -> Option<Arc<Claims>> {
        self.claims.has(id).then(|| self.claims())
    }

    /// Runs blocking `work` on a volume. The claim lasts as long as the work, even if the caller gives up.
    async fn work_on<T: Send + 'static>(
        &self,
        claim: &str,
        id: &str,
        work: impl FnOnce(&Host, &str) -> Result<T> + Send + 'static,
    ) -> Reply<T> {
        let (claim, host, id) = (self.busy.claim(claim)?, Arc::clone(&self.host), id.to_owned());
        let done = tokio::task::spawn_blocking(move || (work(&host, &id), claim).0).await;
        done.map_err(failed)?.map(Response::new)
    }

    fn target(&self, request: &NodeStageRequest, usage: &Usage) -> Result<Target> {
        let malformed = || invalid("the publish context is not that of ControllerPublishVolume");
        let value = |key| request.publish_context.get(key).ok_or_else(malformed);
        let (transport, addresses) = match value(RDMA_ADDRESSES) {
            Ok(addresses) => (TransportType::Rdma, addresses),
            Err(_) => (TransportType::Tcp, value(ADDRESSES)?),
        };
        let addresses: std::result::Result<_, _> = addresses.split(',').map(str::parse).collect();
        let given = request::host_secrets(&request.secrets)?;
        let Access { host, mut secrets } = self.identity.access(&request.publish_context)?;
        // The secrets of a StorageClass are those of the plain name.
        if host == host.plain() {
            secrets.extend(
                given
                    .iter()
                    .map(|(kind, secret)| (*kind, secret.expose().to_owned())),
            );
        }
        let secret = |kind| secrets.get(&kind).cloned();
        Ok(Target {
            subnqn: value(SUBNQN)?.parse().map_err(|_| malformed())?,
            host,
            addresses: addresses.map_err(|_| malformed())?,
            transport,
            dhchap_secret: secret(Kind::Host),
            dhchap_ctrl_secret: secret(Kind::Controller),
            io_queues: None,
            is_read_only: false,
            digests: self.digests,
            is_raw: usage.filesystem.is_none(),
        })
    }
}

/// Keeps the paths of all staged volumes in step with the cluster, also those that an earlier process has staged.
pub(crate) async fn keep_repairing(host: Arc<Host>) -> Infallible {
    let mut repairer = Repairer::default();
    loop {
        let host = Arc::clone(&host);
        let pass = tokio::task::spawn_blocking(move || (repairer.run(&host, None), repairer)).await;
        let interval;
        (interval, repairer) = pass.unwrap_or_else(|_| (REPAIR_RETRY, Repairer::default()));
        tokio::time::sleep(interval).await;
    }
}

/// Trims the staged file systems, each once a day.
pub(crate) async fn keep_trimming(host: Arc<Host>) -> Infallible {
    loop {
        let host = Arc::clone(&host);
        let _ = tokio::task::spawn_blocking(move || trim::start_due(&host, None)).await;
        tokio::time::sleep(trim::CHECK_INTERVAL).await;
    }
}

fn stage(
    host: &Host,
    id: &str,
    target: &Target,
    path: &Path,
    usage: &Usage,
    context: staging::Context,
) -> Result<()> {
    let device = host.connect(id, target).map_err(failed)?;
    for address in host.missing_paths(id) {
        tracing::warn!(volume = id, %address, "a path is down; it is added when its node can be reached");
    }
    let Some((wanted, options)) = &usage.filesystem else {
        return Ok(());
    };
    let is_read_only = usage.is_read_only || filesystem::has_option(options, "ro");
    let volume = staging::Volume {
        id,
        device: &device,
        usage,
        context,
    };
    let kind = if mounts::is_mount_point(path).map_err(failed)? {
        if !shows(path, &device)? {
            return Err(Status::already_exists(format!("{path:?} has another mount")));
        }
        check_alive(id, path)?;
        if mounts::is_read_only(path).map_err(failed)? != is_read_only {
            return Err(Status::already_exists(format!("{path:?} has another mount")));
        }
        let found = filesystem::probe(&device)
            .map_err(failed)?
            .unwrap_or_else(|| wanted.clone());
        if !wanted.is_empty() && found != *wanted {
            return Err(Status::already_exists(format!(
                "volume {id} is staged as {found}"
            )));
        }
        found
    } else {
        let kind = volume.find_or_create_filesystem(wanted)?;
        host.note_mount_options(id, &options.join(",")).map_err(failed)?;
        volume.check_and_mount(path, &kind, options, is_read_only)?;
        kind
    };
    // A clone may be larger than its source.
    if !is_read_only && filesystem::TYPES.contains(&&*kind) {
        filesystem::grow(&device, path).map_err(failed)?;
    }
    Ok(())
}

fn check_alive(id: &str, path: &Path) -> Result<()> {
    match check::failure(path).map_err(failed)? {
        Some(failure) => Err(Status::failed_precondition(format!("volume {id}: {failure}"))),
        None => Ok(()),
    }
}

fn publish(host: &Host, id: &str, staging: &Path, target: &Path, usage: &Usage) -> Result<()> {
    let unstaged = || Status::failed_precondition(format!("volume {id:?} is not staged at {staging:?}"));
    let device = host.device(id).ok_or_else(unstaged)?;
    if usage.is_exclusive {
        if let Some(other) = host.last_user(id).filter(|other| other != target)
            && shows(&other, &device)?
        {
            return Err(Status::failed_precondition(format!(
                "volume {id:?} is for one pod, and is published at {other:?}"
            )));
        }
        host.set_last_user(id, target).map_err(failed)?;
    }
    let source = match usage.filesystem {
        // Otherwise the pod would write to the node's own disk.
        Some(_) if !shows(staging, &device)? => return Err(unstaged()),
        Some(_) => check_alive(id, staging).map(|()| staging.to_owned())?,
        None if usage.is_read_only => loop_device::read_only_view(&device).map_err(failed)?,
        None => device,
    };
    let read_only = usage.filesystem.is_some()
        && (usage.is_read_only || mounts::is_read_only(staging).map_err(failed)?);
    if !mounts::is_mount_point(target).map_err(failed)? {
        return mounts::bind(&source, target, read_only).map_err(failed);
    }
    let is_same = mounts::device_number(target).ok() == mounts::device_number(&source).ok()
        && is_device(target) == is_device(&source);
    match is_same
        && (usage.filesystem.is_none() || mounts::is_read_only(target).map_err(failed)? == read_only)
    {
        true => Ok(()),
        false => Err(Status::already_exists(format!("{target:?} has another mount"))),
    }
}

fn filesystem_usage(path: &Path) -> Result<Vec<VolumeUsage>> {
    let usage = |unit: Unit, [total, free, available]: [u64; 3]| VolumeUsage {
        total: total as i64,
        used: total.saturating_sub(free) as i64,
        available: available as i64,
        unit: unit.into(),
    };
    let found = rustix::fs::statvfs(path).map_err(failed)?;
    let bytes = [found.f_blocks, found.f_bfree, found.f_bavail].map(|blocks| blocks * found.f_frsize);
    Ok(vec![
        usage(Unit::Bytes, bytes),
        usage(Unit::Inodes, [found.f_files, found.f_ffree, found.f_favail]),
    ])
}

fn share_statistics(claims: &Claims, id: &str, path: &Path) -> Result<VolumeStats> {
    if !mounts::is_mount_point(path).map_err(failed)? {
        return Err(Status::not_found(format!(
            "volume {id:?} is not mounted at {path:?}"
        )));
    }
    let problem = claims.problem(id);
    Ok(VolumeStats {
        // The question would wait for the server.
        usage: if problem.is_some() {
            Vec::new()
        } else {
            filesystem_usage(path)?
        },
        volume_condition: Some(VolumeCondition {
            abnormal: problem.is_some(),
            message: problem.unwrap_or_else(|| "the share is mounted".to_owned()),
        }),
    })
}

fn statistics(host: &Host, id: &str, path: &Path) -> Result<VolumeStats> {
    let device = device_at(host, id, path)?;
    let failure = if is_device(path) {
        None
    } else {
        check::failure(path).map_err(failed)?
    };
    let is_dead = failure.is_some();
    let problems = Vec::from_iter(
        [failure.or_else(|| check::damage(&device)), host.problem(id)]
            .into_iter()
            .flatten(),
    );
    let condition = VolumeCondition {
        abnormal: !problems.is_empty(),
        message: if problems.is_empty() {
            "the volume is connected".to_owned()
        } else {
            problems.join("; ")
        },
    };
    let usage = if is_device(path) {
        let total = mounts::device_bytes(&device).map_err(failed)? as i64;
        vec![VolumeUsage {
            total,
            unit: Unit::Bytes.into(),
            ..VolumeUsage::default()
        }]
    } else {
        match filesystem_usage(path) {
            // An error would keep the condition from the caller.
            Err(_) if is_dead => Vec::new(),
            found => found?,
        }
    };
    Ok(VolumeStats {
        usage,
        volume_condition: Some(condition),
    })
}

#[tonic::async_trait]
impl Node for NodeService {
    async fn node_get_capabilities(&self, _: Request<Empty>) -> Reply<Capabilities> {
        request::capabilities(&CAPABILITIES)
    }

    async fn node_get_info(&self, _: Request<Empty>) -> Reply<NodeInfo> {
        Ok(Response::new(NodeInfo {
            node_id: self.identity.id().as_str().to_owned(),
        }))
    }

    async fn node_stage_volume(&self, request: Request<NodeStageRequest>) -> Reply<Empty> {
        let request = request.get_ref();
        let (id, path) = (
            required("volume_id", &request.volume_id)?,
            absolute("staging_target_path", &request.staging_target_path)?,
        );
        let usage = Usage::of(request.volume_capability.as_ref())?;
        if let Some(claim) = shares::claim_of(&request.publish_context)? {
            let (_, mut options) = usage
                .filesystem
                .ok_or_else(|| invalid("a share is not a block device"))?;
            options.extend(usage.is_read_only.then(|| "ro".to_owned()));
            let claims = self.claims();
            let stage = move |_: &Host, id: &str| {
                claims
                    .stage(id, claim, &path, &options)
                    .map(|()| Empty {})
                    .map_err(failed)
            };
            return self.work_on(id, id, stage).await;
        }
        let target = self.target(request, &usage)?;
        let context = staging::Context::of(&request.publish_context);
        self.work_on(id, id, move |host, id| {
            stage(host, id, &target, &path, &usage, context).map(|()| Empty {})
        })
        .await
    }

    async fn node_unstage_volume(&self, request: Request<PathRequest>) -> Reply<Empty> {
        let request = request.get_ref();
        let (id, path) = (
            required("volume_id", &request.volume_id)?,
            absolute("staging_target_path", &request.path)?,
        );
        let share = self.as_share(id);
        let unstage = move |host: &Host, id: &str| {
            if let Some(claims) = share {
                return claims.unstage(id, &path).map(|()| Empty {});
            }
            let _paused = trim::pause(host, id);
            mounts::unmount(&path)?;
            if let Some(device) = host.device(id) {
                let views = loop_device::over(&device);
                anyhow::ensure!(
                    !views
                        .iter()
                        .chain([&device])
                        .any(|device| mounts::is_bound(device)),
                    "{} is still published; unpublish it first",
                    device.display()
                );
                loop_device::remove_all(&device)?;
            }
            host.disconnect(id).map(|()| Empty {})
        };
        self.work_on(id, id, move |host, id| unstage(host, id).map_err(failed))
            .await
    }

    async fn node_publish_volume(&self, request: Request<NodePublishRequest>) -> Reply<Empty> {
        let request = request.get_ref();
        let (id, target) = (
            required("volume_id", &request.volume_id)?,
            absolute("target_path", &request.target_path)?,
        );
        let mut usage = Usage::of(request.volume_capability.as_ref())?;
        usage.is_read_only |= request.readonly;
        let staging = absolute("staging_target_path", &request.staging_target_path);
        let staging = staging.map_err(|missing| Status::failed_precondition(missing.message()))?;
        let is_share = self.claims.has(id);
        self.work_on(id, id, move |host, id| {
            if is_share {
                return shares::show(id, &staging, &target, &usage).map(|()| Empty {});
            }
            publish(host, id, &staging, &target, &usage).map(|()| Empty {})
        })
        .await
    }

    async fn node_unpublish_volume(&self, request: Request<PathRequest>) -> Reply<Empty> {
        let request = request.get_ref();
        let (id, target) = (
            required("volume_id", &request.volume_id)?,
            absolute("target_path", &request.path)?,
        );
        let unpublish = move |_: &Host, _: &str| {
            mounts::unmount(&target)
                .and_then(|()| mounts::remove(&target))
                .map_err(failed)
        };
        self.work_on(id, id, move |host, id| unpublish(host, id).map(|()| Empty {}))
            .await
    }

    async fn node_get_volume_stats(&self, request: Request<PathRequest>) -> Reply<VolumeStats> {
        let request = request.get_ref();
        let (id, path) = (
            required("volume_id", &request.volume_id)?,
            PathBuf::from(required("volume_path", &request.path)?),
        );
        // It changes nothing, so it keeps only its like away, which would pile up behind a volume that hangs.
        let share = self.as_share(id);
        self.work_on(
            &format!("{id} at {}", request.path),
            id,
            move |host, id| match share {
                Some(claims) => share_statistics(&claims, id, &path),
                None => statistics(host, id, &path),
            },
        )
        .await
    }

    async fn node_expand_volume(&self, request: Request<NodeExpandRequest>) -> Reply<NodeExpandResponse> {
        let request = request.get_ref();
        let (id, path) = (
            required("volume_id", &request.volume_id)?,
            PathBuf::from(required("volume_path", &request.volume_path)?),
        );
        let (least, staging) = (
            *Sizes::of(request.capacity_range)?.0.start(),
            PathBuf::from(&request.staging_target_path),
        );
        let expand = move |host: &Host, id: &str| {
            let device = device_at(host, id, &path)?;
            let size = host.grow(id, least).map_err(failed)?;
            loop_device::resize_all(&device).map_err(failed)?;
            if !is_device(&path) {
                // The pod's own mount may be read-only.
                filesystem::grow(
                    &device,
                    if shows(&staging, &device)? {
                        &staging
                    } else {
                        &path
                    },
                )
                .map_err(failed)?;
            }
            Ok(NodeExpandResponse {
                capacity_bytes: size as i64,
            })
        };
        self.work_on(id, id, expand).await
    }
}
