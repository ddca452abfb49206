//! What `weft recover` does with drives, on the data thread: describes, scans and reads them, and stamps them with the new
//! generation.

use std::collections::BTreeMap;
use std::rc::Rc;

use anyhow::{Context as _, bail};
use weft_block::Device;
use weft_block::drive::names;
use weft_block::label::marks::{self, Slot};
use weft_block::label::{self, Label};
use weft_client::view;
use weft_common::config::DriveConfig;
use weft_common::secrets::chap_keys;
use weft_initiator::{Controller, Keyring};
use weft_proto::band::GrantMark;
use weft_proto::id::{DriveId, DriveUuid};
use weft_state::map::{Cluster, DriveHome};
use weft_state::recovery::CatalogDrive;
use weft_state::secrets::SecretSet;

use super::catalog::catalog_in;
use super::external::{self, Target};
use super::finder::{Contents, Found};
use super::local::{LocalDrive, cluster_name, given_name};
use crate::data::DataThreadState;
use crate::recover::protocol::{DriveReport, LabelReport, UnlistedDevice};

/// An external drive that is open for reading.
pub(crate) struct SurveyedExternal {
    label: Label,
    device: Device,
    target: Target,
    _controller: Rc<Controller>,
}

impl DataThreadState {
    /// Describes the local drives of the node called `node`. Those of `configs` that the agent has left out are opened for
    /// this: outdated metadata does not know the drives that were added after it.
    pub(crate) async fn describe_drives(&self, node: &str, configs: &[DriveConfig]) -> Vec<DriveReport> {
        self.reopened.take();
        let mut reports = Vec::new();
        for config in configs {
            let drive = match self.drive(&config.path) {
                Ok(drive) => Ok(drive),
                Err(_) => LocalDrive::open(config, given_name(config))
                    .await
                    .inspect(|drive| self.reopened.borrow_mut().push(Rc::clone(drive))),
            };
            let label = async {
                let drive = drive?;
                let found = label::read(&drive.device()).await?;
                drive.expect_no_foreign_data()?;
                // A recovery writes the label, and the session that had the LUN may be gone.
                drive
                    .reserve_lun(
                        super::luns::Holder {
                            cluster: found.label.cluster,
                            node,
                        },
                        None,
                    )
                    .await?;
                describe(&drive.device(), &found.label, drive.drive.zones()).await
            };
            let label = label.await;
            reports.push(DriveReport {
                location: config.path.display().to_string(),
                name: cluster_name(node, &given_name(config)),
                label: label.map_err(|error| format!("{error:#}")),
            });
        }
        reports
    }

    /// Fails if an open drive has the label of a secure cluster.
    pub(crate) fn expect_no_secure_label(&self) -> anyhow::Result<()> {
        let (drives, reopened) = (self.drives.borrow(), self.reopened.borrow());
        drives
            .iter()
            .chain(reopened.iter())
            .try_for_each(|drive| drive.expect_no_secure_label())
    }

    /// Returns the labelled block devices to which none of `configs` leads. Call it after [`Self::describe_drives`]. A server that
    /// has only drive files is not searched.
    pub(crate) async fn unlisted_devices(&self, configs: &[DriveConfig]) -> Vec<UnlistedDevice> {
        let mut has_devices = configs.is_empty();
        let mut listed = Vec::new();
        for config in configs {
            has_devices |= self.finder.names_device(&config.path).await;
            listed.extend(self.finder.probe(&config.path).await.identity);
        }
        listed.extend(self.drives.borrow().iter().map(|drive| drive.drive.identity()));
        let unlisted = |found: Found| match found.contents {
            Contents::Drive {
                cluster,
                uuid,
                write_mark,
            } if !listed.contains(&found.identity) => Some(UnlistedDevice {
                path: names::stable(&found.device).display().to_string(),
                cluster,
                uuid,
                write_mark,
            }),
            _ => None,
        };
        let found = self.finder.search(has_devices).await;
        found.into_iter().filter_map(unlisted).collect()
    }

    /// Opens an external drive for reading, with the host NQN of the node called `node`.
    pub(crate) async fn open_external(
        &self,
        drive: &CatalogDrive,
        cluster: &Cluster,
        node: &str,
        secrets: &SecretSet,
    ) -> anyhow::Result<LabelReport> {
        let DriveHome::External {
            address,
            subnqn,
            nsid,
            ..
        } = &drive.home
        else {
            bail!("drive {} is not external", drive.name);
        };
        let target = Target {
            address: tokio::net::lookup_host(address)
                .await?
                .next()
                .with_context(|| format!("`{address}` has no address"))?,
            rdma: weft_rdma::Verbs::for_transport(drive.home.transport()),
            subnqn: subnqn.clone(),
            nsid: *nsid,
            hostnqn: view::node_host_nqn(cluster.id, node),
            keyring: Some(Keyring::fixed(Vec::from_iter(chap_keys(secrets)))),
        };
        let (controller, device) = external::open_for_recovery(&target, drive.uuid, None).await?;
        let label = label::read(&device).await?.label;
        let report = describe(&device, &label, None).await?;
        let mut surveyed = self.surveyed.borrow_mut();
        surveyed.retain(|known| known.label.drive_uuid != drive.uuid);
        surveyed.push(SurveyedExternal {
            label,
            device,
            target,
            _controller: controller,
        });
        Ok(report)
    }

    /// Returns the open drive `uuid`, local or external, and its label.
    pub(crate) fn surveyed_drive(&self, uuid: DriveUuid) -> anyhow::Result<(Device, Label)> {
        let (drives, reopened) = (self.drives.borrow(), self.reopened.borrow());
        let local = drives
            .iter()
            .chain(reopened.iter())
            .filter_map(|drive| Some((drive.device(), drive.label.borrow().clone().ok()?.label)));
        let surveyed = self.surveyed.borrow();
        let external = surveyed
            .iter()
            .map(|drive| (drive.device.clone(), drive.label.clone()));
        let found = local.chain(external).find(|(_, label)| label.drive_uuid == uuid);
        found.with_context(|| format!("drive {uuid} is no longer open"))
    }

    /// Stamps those of the drives `ids` that are open here with the generation of `cluster`, so that older metadata
    /// notices that it is outdated. Every host of an external drive is fenced first.
    pub(crate) async fn stamp_drives(
        &self,
        cluster: &Cluster,
        ids: &BTreeMap<DriveUuid, DriveId>,
    ) -> anyhow::Result<()> {
        let mark = GrantMark {
            generation: cluster.generation,
            serial: 0,
        };
        // The others would keep the agent from joining. The operator can add them afterwards.
        let takes_part = |drive: &Rc<LocalDrive>| drive.uuid().is_some_and(|uuid| ids.contains_key(&uuid));
        self.drives.borrow_mut().append(&mut self.reopened.take());
        self.drives.borrow_mut().retain(takes_part);
        let drives = self.drives.borrow().clone();
        for drive in drives {
            let Some(id) = drive.uuid().and_then(|uuid| ids.get(&uuid)) else {
                continue;
            };
            let stamp = |label: &mut Label| {
                label.cluster_generation = Some(cluster.generation);
                label.drive = Some(*id);
            };
            drive.change_label(stamp).await?;
            let written = marks::write(&drive.device(), cluster.id, Slot::RECOVERY, mark).await;
            written.with_context(|| format!("drive {}", drive.path.display()))?;
        }
        for drive in self.surveyed.take() {
            let uuid = drive.label.drive_uuid;
            if !ids.contains_key(&uuid) {
                continue;
            }
            let context = || format!("external drive at {}", drive.target.address);
            let opened = external::open_for_recovery(&drive.target, uuid, Some(cluster)).await;
            let (controller, device) = opened.with_context(context)?;
            marks::write(&device, cluster.id, Slot::RECOVERY, mark)
                .await
                .with_context(context)?;
            controller.disconnect().await;
        }
        Ok(())
    }
}

async fn describe(
    device: &Device,
    label: &Label,
    zones: Option<weft_proto::media::Zones>,
) -> anyhow::Result<LabelReport> {
    let mark = marks::read(device, label.cluster).await?;
    let generation = label
        .cluster_generation
        .max(mark.map(|mark| mark.generation))
        .unwrap_or(0);
    // An interrupted recovery has begun a generation without granting anything.
    let is_unused = mark
        == Some(GrantMark {
            generation,
            serial: 0,
        });
    let scan_set = label::scan_set::read(device, label.drive_uuid).await?;
    let info = device.info();
    Ok(LabelReport {
        cluster: label.cluster,
        key: label.key.0,
        uuid: label.drive_uuid,
        id: label.drive,
        write_mark: label::write_mark::read(device).await.unwrap_or(0),
        class: label.class,
        zones,
        area_mib: label.chunks_start_mib..label.chunks_end_mib,
        generation,
        scan_set: scan_set.filter(|set| set.generation >= generation.saturating_sub(is_unused.into())),
        catalog: catalog_in(label),
        block_bytes: info.block_bytes,
        blocks: info.blocks,
        transfer_bytes_max: info.transfer_bytes_max,
    })
}
