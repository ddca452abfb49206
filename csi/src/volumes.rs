//! Creating, changing and listing volumes.

use tonic::{Code, Status};
use weft_client::values::VolumeHealth;
use weft_client::{Client, ProtectionInfo, VolumeDetails, VolumeRecord, VolumeSpec, VolumeState};
use weft_host::{filesystem, format};
use weft_message::Reason;

use crate::parameters::{Parameters, claim_labels};
use crate::proto::{self, ContentSource, CreateVolumeRequest, VolumeCondition, VolumeEntry, VolumeStatus};
use crate::request::{Result, Sizes, Usage, invalid, status, status_with};
use crate::{inspection, names, shares, snapshots};

/// The size of a volume whose request names none.
const DEFAULT_BYTES: u64 = 1 << 30;

fn named<'a>(volumes: &'a [VolumeRecord], name: &str) -> Option<&'a VolumeRecord> {
    volumes.iter().find(|volume| volume.name == name)
}

pub(crate) fn find<'a>(volumes: &'a [VolumeRecord], id: &str) -> Result<&'a VolumeRecord> {
    let found =
        named(volumes, id).filter(|volume| volume.is_provisioned && names::before_deletion(id).is_none());
    found.ok_or_else(|| Status::not_found(format!("volume {id:?} not found")))
}

pub(crate) async fn read(client: &Client, id: &str) -> Result<VolumeRecord> {
    find(client.record(id).await.map_err(status)?.as_slice(), id).cloned()
}

/// Returns the volumes that Kubernetes may know, and whose names follow `after`: at least `limit`, if there are as many.
pub(crate) async fn list(
    client: &Client,
    mut after: Option<String>,
    limit: Option<usize>,
) -> Result<Vec<VolumeDetails>> {
    let (mut found, limit) = (Vec::new(), limit.unwrap_or(usize::MAX));
    loop {
        let page = client.volume_page(None, after, limit).await.map_err(status)?;
        after = page
            .last()
            .filter(|_| page.len() == limit)
            .map(|last| last.info.name.clone());
        let is_known = |details: &VolumeDetails| {
            details.is_provisioned() && names::before_deletion(&details.info.name).is_none()
        };
        found.extend(page.into_iter().filter(is_known));
        if after.is_none() || found.len() >= limit {
            return Ok(found);
        }
    }
}

/// Returns the volume, and the snapshot if there is one, that a new volume starts as.
fn source<'a>(volumes: &'a [VolumeRecord], source: &ContentSource) -> Result<(&'a str, Option<&'a str>)> {
    match (&source.snapshot, &source.volume) {
        (Some(source), None) => {
            let found = snapshots::find(volumes, &source.snapshot_id);
            let snapshot = found
                .ok_or_else(|| Status::not_found(format!("snapshot {:?} not found", source.snapshot_id)))?;
            Ok((&snapshot.volume, Some(&snapshot.name)))
        }
        (None, Some(source)) => Ok((&find(volumes, &source.volume_id)?.name, None)),
        _ => Err(invalid("the content source is neither a snapshot nor a volume")),
    }
}

/// Refuses a claim whose file system could never be mounted, and returns those of `sizes` that have room for it.
fn mountable_sizes(usages: &[Usage], sizes: &Sizes, has_source: bool) -> Result<Sizes> {
    if !has_source
        && usages
            .iter()
            .all(|usage| usage.is_read_only && usage.filesystem.is_some())
    {
        return Err(invalid(
            "a new read-only volume would never get a file system; give the claim a data source, or \
             ReadWriteOnce",
        ));
    }
    let mut least = *sizes.0.start();
    let most = *sizes.0.end();
    for (kind, _) in usages.iter().filter_map(|usage| usage.filesystem.as_ref()) {
        let kind = if usages.iter().any(Usage::needs_share) {
            "xfs"
        } else if kind.is_empty() {
            filesystem::TYPES[0]
        } else {
            kind
        };
        let needed = format::bytes_min(kind);
        if needed > most {
            return Err(Status::out_of_range(format!(
                "{kind} needs {} MiB, and the limit is {most} bytes; raise the limit",
                needed >> 20
            )));
        }
        least = least.max(needed);
    }
    Ok(Sizes(least..=most))
}

/// Refuses a claim for another type of file system than that of `VOLUME` or `VOLUME@SNAPSHOT`.
async fn check_source_type(client: &Client, usages: &[Usage], source: &str) -> Result<()> {
    let wanted = usages.iter().filter_map(|usage| usage.filesystem.as_ref());
    for (kind, _) in wanted.filter(|(kind, _)| !kind.is_empty()) {
        if let Some(found) = inspection::filesystem_type(client, source).await?
            && found != kind
        {
            return Err(invalid(format!(
                "the source {source} holds {found}, not {kind}; use a StorageClass with the fstype {found}"
            )));
        }
    }
    Ok(())
}

/// The provisioner waits for minutes after `InvalidArgument`, so that code is only for requests that can never succeed.
fn creation_status(error: weft_client::Error, exists: bool) -> Status {
    let refused = match error.reason() {
        _ if exists => Code::AlreadyExists,
        Reason::NoRoom { .. } | Reason::TooFewDomains { .. } => Code::ResourceExhausted,
        Reason::TooLarge { .. } => Code::OutOfRange,
        _ => Code::FailedPrecondition,
    };
    match status_with(refused)(error) {
        // The pool is missing. The specification keeps `NotFound` for the source, which the caller has found already.
        missing if missing.code() == Code::NotFound => Status::failed_precondition(missing.message()),
        other => other,
    }
}

pub(crate) async fn create(
    client: &Client,
    name: &str,
    request: CreateVolumeRequest,
) -> Result<proto::Volume> {
    if request.volume_capabilities.is_empty() {
        return Err(invalid("the volume capabilities are missing"));
    }
    let usages = request
        .volume_capabilities
        .iter()
        .map(|capability| Usage::of(Some(capability)));
    let usages = usages.collect::<Result<Vec<_>>>()?;
    let parameters = Parameters::parse(&request.parameters, &request.mutable_parameters)?;
    let requested = Sizes::of(request.capacity_range)?;
    let sizes = mountable_sizes(&usages, &requested, request.volume_content_source.is_some())?;
    let given = request.volume_content_source.iter().flat_map(|given| {
        let snapshot = given.snapshot.iter().map(|source| source.snapshot_id.as_str());
        snapshot.chain(given.volume.iter().map(|source| source.volume_id.as_str()))
    });
    let scope = snapshots::scope(given.chain([name]));
    let volumes = client.records(Some(&scope)).await.map_err(status)?;
    let source = request
        .volume_content_source
        .as_ref()
        .map(|given| source(&volumes, given))
        .transpose()?;
    if named(&volumes, &names::kept(name)).is_some() {
        return Err(Status::already_exists(format!(
            "a deleted volume {name} still has snapshots; delete them, or use another name"
        )));
    }
    let existing = named(&volumes, name);
    let mut spec = match source {
        Some((volume, snapshot)) => {
            // The source of a snapshot may be a deleted volume that is kept for its snapshots.
            let original = named(&volumes, volume);
            if let Some(original) = original {
                usages
                    .iter()
                    .try_for_each(|usage| shares::check_usage(original, usage))?;
            }
            if existing.is_none() && original.is_none_or(|original| !original.is_share) {
                let contents = snapshot.map_or(volume.to_owned(), |snapshot| format!("{volume}@{snapshot}"));
                check_source_type(client, &usages, &contents).await?;
            }
            client
                .clone_spec(volume, snapshot, name)
                .await
                .map_err(status_with(if existing.is_some() {
                    Code::AlreadyExists
                } else {
                    Code::FailedPrecondition
                }))?
        }
        None if *requested.0.start() == 0 => {
            VolumeSpec::new(name, DEFAULT_BYTES.min(*sizes.0.end() >> 20 << 20))
        }
        None => VolumeSpec::new(name, 0),
    };
    spec.options.overlay(&parameters.options);
    spec.options.is_share |= usages.iter().any(Usage::needs_share);
    if parameters.options.geometry.is_none() && source.is_some() {
        client.raise_to_pool_parity(&mut spec).await.map_err(status)?;
    }
    if existing.is_some() {
        // An operator may have changed them since the first request.
        spec.options.labels.clear();
    } else {
        spec.options.labels.extend(claim_labels(&request.parameters));
    }
    // A file system or a partition table on the source depends on its block size.
    spec.options.block_bytes = Some(
        parameters
            .block_bytes
            .filter(|_| source.is_none())
            .unwrap_or(spec.block_bytes()),
    );
    spec.options.size_bytes = Some(
        match existing
            .map(|volume| volume.size_bytes)
            .filter(|size| requested.0.contains(size))
        {
            Some(size) => size,
            None => sizes.smallest(spec.size_bytes())?,
        },
    );
    let ensured = match source {
        Some((volume, Some(snapshot))) => client.clone_volume_if_not_exists(volume, snapshot, &spec).await,
        Some((volume, None)) => client.clone_live_volume(volume, &names::base(name), &spec).await,
        None => client.create_volume_if_not_exists(&spec).await,
    };
    ensured.map_err(|error| creation_status(error, existing.is_some()))?;
    change(client, name, &parameters).await.map_err(|error| {
        let cause = error.message();
        let message = format!("volume {name} exists, but may lack its limits; repeat the request: {cause}");
        Status::new(error.code(), message)
    })?;
    Ok(proto::Volume {
        capacity_bytes: spec.size_bytes() as i64,
        volume_id: name.to_owned(),
        content_source: request.volume_content_source,
    })
}

/// Gives a volume the limits and the compression of `parameters`.
pub(crate) async fn change(client: &Client, id: &str, parameters: &Parameters) -> Result<()> {
    let change = parameters.change_from(&read(client, id).await?);
    client.change_volume(id, &change).await.map(drop).map_err(status)
}

/// `ids` has the IDs of nodes by their plain names.
pub(crate) fn entry(
    details: &VolumeDetails,
    ids: &std::collections::BTreeMap<weft_proto::nqn::Nqn, weft_proto::nqn::Nqn>,
) -> VolumeEntry {
    let info = &details.info;
    let health = info.health.unwrap_or(VolumeHealth::Unavailable);
    let hosts = info
        .allowed_hosts
        .iter()
        .chain(details.volume.share_nodes())
        .filter_map(|host| names::host_of_id(host.as_str()))
        .map(|host| ids.get(&host).cloned().unwrap_or(host));
    let protection = info.protection.as_ref();
    let is_damaged = protection.is_some_and(|protection| protection.damaged);
    let fault = match protection.and_then(ProtectionInfo::risk) {
        _ if is_damaged => Some("some of its blocks cannot be read"),
        risk => risk.map(|gap| gap.message.as_str()),
    };
    let remark = fault.map(|fault| format!("; {fault}")).unwrap_or_default();
    VolumeEntry {
        volume: Some(proto::Volume {
            capacity_bytes: info.size_bytes as i64,
            volume_id: info.name.clone(),
            content_source: None,
        }),
        status: Some(VolumeStatus {
            published_node_ids: hosts.map(String::from).collect(),
            volume_condition: Some(VolumeCondition {
                abnormal: info.state != VolumeState::Serving
                    || health != VolumeHealth::Healthy
                    || fault.is_some(),
                message: format!("the volume is {} and {}{remark}", info.state, health.label()),
            }),
        }),
    }
}
