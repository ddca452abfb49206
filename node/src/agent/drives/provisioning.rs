//! This server's drives as the agent starts, and drives that come into the cluster: this server's, labelled, and third
//! parties', proven.

use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::time::Duration;

use anyhow::{Context as _, Error, bail, ensure};
use futures_util::future::join_all;
use weft_block::drive::DriveError;
use weft_metadata::client::{ClientError, MetadataClient};
use weft_proto::band::DriveClass;
use weft_proto::grpc::admin::{AddDriveReply, AddDriveRequest, add_drive_request};
use weft_proto::id::{DriveId, NodeId};
use weft_state::Command;
use weft_state::command::{NewDrive, Refusal, Reply};
use weft_state::map::{Cluster, DriveHome};

use super::local::{LocalDrive, cluster_name, metric_name, short_name};
use super::{external, persisted_drives};
use crate::agent::control::{LEADER_WAIT, Life};
use crate::agent::data::Plane;
use crate::config::DriveConfig;
use crate::view;

/// Registrants that a drive of ours takes: many more than a cluster has agents.
const REGISTRANTS_MAX: u32 = 1000;

/// How long a member waits for its drives at the start. One that answers later comes into service then.
const OPEN_WAIT: Duration = Duration::from_secs(5);

/// How long a drive that is added by command may take to open. Other orders wait meanwhile.
const ADD_WAIT: Duration = Duration::from_secs(15);

/// Between attempts to open a drive that is not there yet, or that somebody has locked: an agent that was killed does, for
/// as long as the drive takes for its last operation.
const OPEN_RETRY: Duration = Duration::from_secs(2);

/// A drive that the cluster has taken.
struct Added {
    drive: DriveId,
    /// In the cluster, which may have given it a number.
    name: String,
    bytes: u64,
}

impl Life {
    /// Opens and locks the drives of the configuration, and those that were added by command. One that cannot be opened
    /// is an error before the agent is a member, and a loss to be logged afterwards: the other drives of the server
    /// have to serve.
    pub(crate) async fn open_drives(&self) -> anyhow::Result<()> {
        let mut configs = self.config.drives.clone();
        for added in persisted_drives::read(&self.data_dir.join(persisted_drives::FILE))? {
            if configs.iter().all(|config| config.path != added.path) {
                configs.push(added);
            }
        }
        let is_member = self.data_dir.identity()?.is_some();
        let opened = self.data.call(async move |plane| {
            let paths: Vec<PathBuf> = configs.iter().map(|config| config.path.clone()).collect();
            let name = |path: &Path| metric_name(path, paths.iter().map(PathBuf::as_path));
            if is_member {
                let open = |config: DriveConfig| {
                    let name = name(&config.path);
                    // Nobody waits for one that is not there.
                    let is_there = config.path.exists();
                    let opening = tokio::task::spawn_local(open_for_member(Rc::clone(&plane), config, name));
                    is_there.then_some(opening)
                };
                let opening = join_all(configs.into_iter().filter_map(open));
                if tokio::time::timeout(OPEN_WAIT, opening).await.is_err() {
                    let is_open = |path: &&PathBuf| plane.drive(path).is_ok();
                    let silent: Vec<&PathBuf> = paths.iter().filter(|path| !is_open(path)).collect();
                    tracing::error!(
                        ?silent,
                        "these drives do not answer: this server starts without them"
                    );
                }
            } else {
                for config in &configs {
                    let drive = LocalDrive::open(config, name(&config.path)).await?;
                    plane.drives.borrow_mut().push(drive);
                }
            }
            Ok(())
        });
        opened.await?
    }

    pub(crate) async fn check_drives(&self, cluster: &Cluster, force: bool) -> anyhow::Result<()> {
        let cluster = cluster.clone();
        self.data
            .call(async move |plane| {
                let drives = plane.drives.borrow().clone();
                for drive in drives {
                    drive.check(&cluster, force).await?;
                }
                Ok(())
            })
            .await?
    }

    /// Labels the drives of the configuration and adds them to the cluster.
    pub(crate) async fn label_drives(
        &self,
        client: &MetadataClient,
        cluster: &Cluster,
        node: NodeId,
        force: bool,
    ) -> anyhow::Result<()> {
        let paths: Vec<PathBuf> = self
            .data
            .call(async move |plane| {
                let drives = plane.drives.borrow();
                drives.iter().map(|drive| drive.path.clone()).collect()
            })
            .await?;
        for path in paths {
            self.label_drive(client, cluster, node, path, force).await?;
        }
        Ok(())
    }

    async fn label_drive(
        &self,
        client: &MetadataClient,
        cluster: &Cluster,
        node: NodeId,
        path: PathBuf,
        force: bool,
    ) -> anyhow::Result<Added> {
        let cluster = cluster.clone();
        let (label, name, bytes) = self
            .data
            .call(async move |plane| {
                let drive = plane.drive(&path)?;
                let label = drive.label(&cluster, force).await?;
                anyhow::Ok((label, short_name(&drive.path), drive.bytes()))
            })
            .await??;
        let name = cluster_name(&self.config.name, &name);
        let new = NewDrive {
            uuid: label.drive_uuid,
            name,
            home: DriveHome::Node(node),
            class: label.class,
            start_mib: label.chunks_start_mib,
            end_mib: label.chunks_end_mib,
            registrants_max: REGISTRANTS_MAX,
        };
        // Its label learns the number when it comes into service, where the former one is still wanted.
        let (drive, name) = add_drive(client, new).await?;
        Ok(Added { drive, name, bytes })
    }

    pub(crate) async fn add_drive(&self, request: AddDriveRequest) -> anyhow::Result<AddDriveReply> {
        let membership = self
            .membership
            .as_ref()
            .context("this agent belongs to no cluster yet")?;
        let client = &membership.client;
        let map = client.map().await.context("read the cluster map")?;
        let cluster = map
            .cluster
            .clone()
            .context("the cluster has not been initialised")?;
        let class: DriveClass = request.class.parse().map_err(Error::msg)?;
        let Added { drive, name, bytes } = match request.source.context("no drive was named")? {
            add_drive_request::Source::Path(path) => {
                let config = DriveConfig {
                    path: path.into(),
                    class,
                };
                self.add_local_drive(client, &cluster, membership.identity.node, config, request.force)
                    .await?
            }
            add_drive_request::Source::ThirdParty(source) => {
                let host = weft_initiator::HostIdentity {
                    hostnqn: view::node_host_nqn(cluster.id, &self.config.name),
                    hostid: cluster.fencing_host_id,
                };
                let prove_cluster = cluster.clone();
                let force = request.force;
                let new = self
                    .data
                    .call(async move |_| {
                        external::prove(source, class, &map, &prove_cluster, host, force).await
                    })
                    .await??;
                let bytes = u64::from(new.end_mib - new.start_mib) << 20;
                let (drive, name) = add_drive(client, new).await?;
                Added { drive, name, bytes }
            }
        };
        Ok(AddDriveReply {
            drive_id: drive.0,
            name,
            bytes,
        })
    }

    /// Opens a drive of this server, labels it and brings it into service. One that the cluster does not take is let go
    /// of again.
    async fn add_local_drive(
        &self,
        client: &MetadataClient,
        cluster: &Cluster,
        node: NodeId,
        config: DriveConfig,
        force: bool,
    ) -> anyhow::Result<Added> {
        let path = config.path.clone();
        ensure!(path.is_absolute(), "{} is not an absolute path", path.display());
        let added = self
            .bring_into_service(client, cluster, node, config, force)
            .await;
        if added.is_err() {
            let closed = self.data.call(async move |plane| {
                let member = plane.member.borrow().clone();
                if !member.is_some_and(|member| member.serves_drive(&path)) {
                    plane.drives.borrow_mut().retain(|drive| drive.path != path);
                }
            });
            closed.await?;
        }
        added
    }

    async fn bring_into_service(
        &self,
        client: &MetadataClient,
        cluster: &Cluster,
        node: NodeId,
        config: DriveConfig,
        force: bool,
    ) -> anyhow::Result<Added> {
        let (check, path, recorded) = (cluster.clone(), config.path.clone(), config.clone());
        self.data
            .call(async move |plane| {
                let member = plane.member.borrow().clone();
                let in_service =
                    |path: &Path| member.as_ref().is_some_and(|member| member.serves_drive(path));
                ensure!(
                    !in_service(&config.path),
                    "drive {} is in service already",
                    config.path.display()
                );
                // What was opened at the start, and had no label then, is locked by this very agent.
                plane
                    .drives
                    .borrow_mut()
                    .retain(|drive| drive.path != config.path);
                let name = {
                    let open = plane.drives.borrow();
                    metric_name(&config.path, open.iter().map(|drive| drive.path.as_path()))
                };
                let path = config.path.clone();
                // Whoever gives up does not stop it: the drive may still have what it was asked for.
                let opening = tokio::task::spawn_local(async move {
                    let drive = LocalDrive::open(&config, name).await?;
                    drive.check(&check, force).await?;
                    anyhow::Ok(drive)
                });
                let opened = tokio::time::timeout(ADD_WAIT, opening).await;
                let opened = opened.with_context(|| format!("drive {} does not answer", path.display()))?;
                let drive = opened??;
                drive.expect_no_twin(&plane.drives)?;
                plane.drives.borrow_mut().push(drive);
                anyhow::Ok(())
            })
            .await??;
        let added = self
            .label_drive(client, cluster, node, path.clone(), force)
            .await?;
        // Before it serves: a drive that is missing after the next start would be missed.
        if self.config.drives.iter().all(|known| known.path != path) {
            let record = self.data_dir.join(persisted_drives::FILE);
            tokio::task::spawn_blocking(move || persisted_drives::add(&record, recorded)).await??;
        }
        let wanted = added.drive;
        self.data
            .call(async move |plane| {
                let member = plane
                    .member
                    .borrow()
                    .clone()
                    .context("the agent is starting; try again")?;
                member.wait_for_drive(wanted).await;
                member.add_local(plane.drive(&path)?).await
            })
            .await??;
        Ok(added)
    }
}

/// Opens a drive and brings it into service, whether the incarnation has begun by then or not.
async fn open_for_member(plane: Rc<Plane>, config: DriveConfig, name: String) {
    let is_open = || {
        plane
            .drives
            .borrow()
            .iter()
            .any(|drive| drive.path == config.path)
    };
    let mut is_reported = false;
    let drive = loop {
        match LocalDrive::open(&config, name.clone()).await {
            Ok(drive) => break drive,
            // By command, meanwhile.
            Err(_) if is_open() => return,
            Err(error) => {
                let may_come = match error.downcast_ref() {
                    Some(DriveError::Locked { .. }) => true,
                    // A server may start before its drives do.
                    Some(DriveError::Open { source, .. }) => source.kind() == ErrorKind::NotFound,
                    _ => false,
                };
                if !is_reported {
                    tracing::error!("drive {} left out: {error:#}", config.path.display());
                    weft_block::metrics::not_opened(&name);
                }
                if !may_come {
                    return;
                }
                is_reported = true;
                tokio::time::sleep(OPEN_RETRY).await;
            }
        }
    };
    plane.drives.borrow_mut().push(Rc::clone(&drive));
    let member = plane.member.borrow().clone();
    if let Some(member) = member {
        member.take_in(drive).await;
    }
}

/// Adds a drive, or finds the one that was added before a crash. Answers its name, too: where another drive has it, such
/// as the failed one whose place it has taken, it gets a number.
async fn add_drive(client: &MetadataClient, mut new: NewDrive) -> anyhow::Result<(DriveId, String)> {
    let client = client.clone().with_deadline(LEADER_WAIT);
    let name = new.name.clone();
    let mut number = 1;
    let drive = loop {
        match client.propose(Command::AddDrive(new.clone())).await {
            Ok(Reply::Drive(drive)) | Err(ClientError::Refused(Refusal::DriveKnown { drive, .. })) => {
                break drive;
            }
            Err(ClientError::Refused(Refusal::NameTaken(_))) => {
                number += 1;
                new.name = format!("{name}-{number}");
            }
            Ok(_) => return Err(ClientError::Unexpected.into()),
            Err(error) => return Err(error.into()),
        }
    };
    let name = expect_home(&client, drive, &new.home).await?;
    Ok((drive, name))
}

/// The name of a drive that is on record where it is now: everybody looks for it there, and goes on doing so when
/// somebody else has it.
async fn expect_home(client: &MetadataClient, drive: DriveId, home: &DriveHome) -> anyhow::Result<String> {
    let map = client.map().await.context("read the cluster map")?;
    let known = map
        .drives
        .get(&drive)
        .context("the drive was removed meanwhile")?;
    let there = match &known.home {
        there if there == home => return Ok(known.name.clone()),
        DriveHome::Node(node) => map
            .nodes
            .get(node)
            .map_or_else(|| node.to_string(), |node| format!("node {}", node.name)),
        DriveHome::ThirdParty { address, .. } => address.clone(),
    };
    bail!(
        "this is drive {} of {there}, where all nodes look for it: put it back, or give this server that one's name and addresses",
        known.name
    )
}
