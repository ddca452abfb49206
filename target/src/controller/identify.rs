//! Identify: what a controller and its namespaces say of themselves.

use std::rc::Rc;
use std::time::{Duration, Instant};

use weft_block::{EXTENDED_BYTES_MAX, Extended, Response};
use weft_buffer::Bytes;
use weft_proto::fabrics::TransportType;
use weft_proto::nvme::NSID_ALL;
use weft_proto::nvme::command::Cns;
use weft_proto::nvme::feature::AsyncEventConfig;
use weft_proto::nvme::gather;
use weft_proto::nvme::identify::{
    IDENTIFY_BYTES, IdentifyController, IdentifyControllerNvm, IdentifyNamespace,
    IdentifyNamespaceIndependent, anacap, cmic, cntrltype, ctratt, fill_field, namespace_descriptors,
    namespace_list, oacs, oncs, rescap, sgls,
};
use weft_proto::nvme::status::Status;
use zerocopy::{FromZeros, IntoBytes};

use super::event::REQUESTS_MAX;
use super::{Controller, KEEP_ALIVE_GRANULARITY_100MS, PCI_VENDOR, Transport, VERSION};
use crate::health::{CRITICAL_KELVIN, ERRORS_MAX, WARNING_KELVIN};
use crate::namespace::{OpenNamespace, Profile};
use crate::qpair::CAPSULE_BYTES_MAX;
use crate::request::{Completion, TRANSFER_BYTES_MAX};

/// Seconds that a change of ANA state may take (ANATT). An unplanned takeover is done within two; hosts give up on a
/// path that stays in transition for longer.
const ANATT_SECONDS: u8 = 10;

/// CSI of the NVM command set, the only one here.
const CSI_NVM: u8 = 0;

/// How long an Identify waits for a volume's usage. It then reports the last one, so that hosts can connect to a volume
/// that nobody serves.
const USAGE_WAIT: Duration = Duration::from_millis(250);

/// Identify Namespace of a volume, with its present usage.
pub(super) async fn identify_volume(open: Rc<OpenNamespace>, cid: u16) -> Completion {
    let asked = open.admit().at(Instant::now()).extended(&Extended::Usage);
    if let Ok(Ok(Response::UsedBytes(bytes))) = tokio::time::timeout(USAGE_WAIT, asked).await {
        open.namespace.used_bytes.set(Some(bytes));
    }
    Completion::new(cid, Status::SUCCESS)
        .with_data([Bytes::copy_from_slice(identify_namespace(&open).as_bytes())])
}

impl Controller {
    /// Returns a namespace if it is a volume.
    pub(super) fn volume(&self, nsid: u32) -> Option<Rc<OpenNamespace>> {
        self.namespace(nsid)
            .filter(|open| open.namespace.profile.get() >= Profile::Volume)
    }

    /// Whether the controller announces Gather Read. The command reads only drives, and needs a capsule for its list.
    pub(super) fn offers_gather_read(&self) -> bool {
        matches!(self.transport, Transport::Fabrics(_))
            && self.subsystem().is_some_and(|subsystem| subsystem.has_drives())
    }

    pub(super) fn identify(&self, cns: Cns, csi: u8, nsid: u32) -> Result<Vec<u8>, Status> {
        let invalid_field = Status::INVALID_FIELD.dnr();
        let (cns, csi_matters) = match cns {
            Cns::NAMESPACE_CSI | Cns::CONTROLLER_CSI => (cns, true),
            Cns::ACTIVE_NAMESPACES_CSI => (Cns::ACTIVE_NAMESPACES, true),
            other => (other, false),
        };
        if csi_matters && csi != CSI_NVM {
            return Err(invalid_field);
        }
        if cns == Cns::CONTROLLER {
            return Ok(self.identify_controller().as_bytes().to_vec());
        }
        if self.is_discovery() {
            return Err(invalid_field);
        }
        match cns {
            Cns::NAMESPACE => {
                self.identify_if_active(nsid, |open| identify_namespace(open).as_bytes().to_vec())
            }
            Cns::NAMESPACE_INDEPENDENT => self.identify_if_active(nsid, |open| {
                identify_namespace_independent(open).as_bytes().to_vec()
            }),
            Cns::NAMESPACE_CSI => self.identify_if_active(nsid, |_| vec![0; IDENTIFY_BYTES]),
            Cns::CONTROLLER_CSI => {
                let mut limits = IdentifyControllerNvm::new_zeroed();
                limits.dmrl = u8::MAX;
                Ok(limits.as_bytes().to_vec())
            }
            Cns::ACTIVE_NAMESPACES => {
                if nsid >= NSID_ALL - 1 {
                    return Err(Status::INVALID_NAMESPACE.dnr());
                }
                let active = self.subsystem().map(|subsystem| {
                    namespace_list(
                        subsystem
                            .namespaces
                            .borrow()
                            .range(nsid + 1..)
                            .map(|(&nsid, _)| nsid),
                    )
                });
                active.ok_or(invalid_field)
            }
            Cns::NAMESPACE_DESCRIPTORS => {
                let open = self.namespace(nsid).ok_or(Status::INVALID_NAMESPACE.dnr())?;
                Ok(namespace_descriptors(&open.namespace.uuid))
            }
            Cns::COMMAND_SETS => {
                // One combination, of the NVM command set alone.
                let mut sets = vec![0; IDENTIFY_BYTES];
                sets[0] = 1;
                Ok(sets)
            }
            _ => Err(invalid_field),
        }
    }

    /// A structure of an active namespace; zeroes for one that could be, an error for one that could not.
    fn identify_if_active(
        &self,
        nsid: u32,
        structure: impl FnOnce(&OpenNamespace) -> Vec<u8>,
    ) -> Result<Vec<u8>, Status> {
        let nsid_max = self
            .subsystem()
            .map_or(0, |subsystem| subsystem.config.namespaces_max);
        match self.namespace(nsid) {
            Some(open) => Ok(structure(&open)),
            None if (1..=nsid_max).contains(&nsid) => Ok(vec![0; IDENTIFY_BYTES]),
            None => Err(Status::INVALID_NAMESPACE.dnr()),
        }
    }

    fn identify_controller(&self) -> IdentifyController {
        let config = self.registry.config();
        let mut data = IdentifyController::new_zeroed();
        // What any controller says.
        data.mdts = (TRANSFER_BYTES_MAX / 4096).ilog2() as u8;
        data.cntlid = self.association.cntlid.into();
        data.ver = VERSION.into();
        data.ctratt = ctratt::HOSTID_128.into();
        data.acl = 3;
        data.aerl = (REQUESTS_MAX - 1) as u8;
        // One slot of firmware, read only.
        data.frmw = 0b011;
        // Get Log Page takes offsets and long lengths; there is an effects page.
        data.lpa = 0b110;
        data.sqes = 0x66;
        data.cqes = 0x44;
        match self.transport {
            Transport::Fabrics(transport) => {
                let traffic = self
                    .subsystem()
                    .is_some_and(|subsystem| subsystem.config.traffic_keeps_alive);
                data.ctratt = (ctratt::HOSTID_128 | if traffic { ctratt::TBKAS } else { 0 }).into();
                data.kas = KEEP_ALIVE_GRANULARITY_100MS.into();
                data.maxcmd = config.queue_entries_max.into();
                data.cqt = u16::try_from(config.command_quiesce.as_millis())
                    .unwrap_or(u16::MAX)
                    .into();
                let (descriptor, capsule_bytes) = match transport {
                    TransportType::Tcp => (sgls::TRANSPORT, CAPSULE_BYTES_MAX),
                    TransportType::Rdma => (sgls::KEYED, crate::qpair::rdma::CAPSULE_BYTES_MAX),
                };
                data.sgls = (sgls::SUPPORTED | sgls::OFFSET | descriptor).into();
                let capsule_bytes = self.capsule_bytes_preferred.get().unwrap_or(capsule_bytes);
                data.ioccsz = ((64 + capsule_bytes) / 16).into();
                data.iorcsz = 1.into();
                data.msdbd = 1;
                data.ofcs = 1.into();
            }
            Transport::Memory { doorbell_buffer } => {
                // Linux then keeps commands above the controller while it resets it, and sends them again. Otherwise it takes
                // the drive away if they are not completed during a reset, as when a volume stands still.
                data.cmic = cmic::MULTI_CONTROLLER;
                data.vid = PCI_VENDOR.into();
                data.ssvid = PCI_VENDOR.into();
                if doorbell_buffer {
                    data.oacs = oacs::DOORBELL_BUFFER.into();
                }
                data.sgls = (sgls::SUPPORTED | sgls::LONGER).into();
            }
        }
        fill_field(&mut data.fr, &config.firmware, b' ');
        fill_field(&mut data.subnqn, self.association.subsystem.as_str(), 0);
        let Some(subsystem) = self.subsystem() else {
            data.cntrltype = cntrltype::DISCOVERY;
            data.oaes = AsyncEventConfig::DISCOVERY_CHANGE.into();
            fill_field(&mut data.sn, "discovery", b' ');
            fill_field(&mut data.mn, "Weft discovery", b' ');
            return data;
        };
        data.cntrltype = cntrltype::IO;
        fill_field(&mut data.sn, &subsystem.config.serial, b' ');
        fill_field(&mut data.mn, &subsystem.config.model, b' ');
        data.oaes = AsyncEventConfig::NAMESPACE_ATTRIBUTE.into();
        // A function in a machine is its only path to the subsystem, and has no access states.
        if matches!(self.transport, Transport::Fabrics(_)) {
            data.cmic = cmic::MULTI_PORT | cmic::MULTI_CONTROLLER | cmic::ANA;
            data.oaes = (AsyncEventConfig::NAMESPACE_ATTRIBUTE | AsyncEventConfig::ANA_CHANGE).into();
            data.anatt = ANATT_SECONDS;
            data.anacap = anacap::ALL_STATES | anacap::FIXED_GROUP;
            data.anagrpmax = config.ana_group_max.into();
            data.nanagrpid = config.ana_group_max.into();
        }
        data.nn = subsystem.config.namespaces_max.into();
        data.mnan = subsystem.config.namespaces_max.into();
        data.wctemp = WARNING_KELVIN.into();
        data.cctemp = CRITICAL_KELVIN.into();
        data.elpe = (ERRORS_MAX - 1) as u8;
        let (has_drives, has_volumes) = (subsystem.has_drives(), subsystem.has_shared_volumes());
        let reservations = if has_drives || has_volumes {
            oncs::RESERVATIONS
        } else {
            0
        };
        let copy = if has_volumes { oncs::COPY } else { 0 };
        data.oncs = (oncs::COMPARE
            | oncs::DATASET_MANAGEMENT
            | oncs::WRITE_ZEROES
            | oncs::VERIFY
            | reservations
            | copy)
            .into();
        if self.offers_gather_read() {
            gather::announce(&mut data);
        }
        // Source ranges of format 0.
        data.cdfs = u16::from(has_volumes).into();
        data.fuses = u16::from(config.fused_per_association || has_drives || has_volumes).into();
        // Bits 2:1 say 10b: Flush takes no NSID of all namespaces.
        data.vwc = u8::from(self.volatile_write_cache()) | 0b10 << 1;
        data
    }
}

fn identify_namespace(open: &OpenNamespace) -> IdentifyNamespace {
    let info = open.info();
    let mut data = IdentifyNamespace::new_zeroed();
    data.nsze = info.blocks.into();
    data.ncap = info.blocks.into();
    data.nuse = info.blocks.into();
    data.lbaf[0].lbads = info.block_bytes.ilog2() as u8;
    data.nmic = 1;
    data.nsattr = open.namespace.is_write_protected.get().into();
    data.rescap = reservation_capabilities(open);
    // Write Zeroes can deallocate; what deallocated blocks read as is the device's.
    data.dlfeat = 1 << 3 | u8::from(info.deallocated_reads_zero);
    data.nvmcap = u128::from(info.bytes()).to_le_bytes();
    data.anagrpid = open.namespace.ana_group.into();
    data.nguid = open.namespace.uuid;
    if info.block_bytes < 4096 {
        // The fabric's own block is 4 KiB: smaller or unaligned writes cost a merge (OPTPERF).
        let blocks_z = (4096 / info.block_bytes - 1) as u16;
        data.nsfeat = 1 << 4;
        data.npwg = blocks_z.into();
        data.npwa = blocks_z.into();
        data.npdg = blocks_z.into();
        data.npda = blocks_z.into();
        data.nows = blocks_z.into();
    }
    if open.namespace.profile.get() >= Profile::Volume {
        // Thinly provisioned (THINP), with atomic units of its own (NSABP).
        data.nsfeat |= 0b11;
        let used = open.namespace.used_bytes.get();
        data.nuse = used
            .map_or(info.blocks, |bytes| {
                (bytes / u64::from(info.block_bytes)).min(info.blocks)
            })
            .into();
        let blocks_z = ((4096 / info.block_bytes).max(1) as u16 - 1).into();
        (data.nawun, data.nawupf, data.nacwu) = (blocks_z, blocks_z, blocks_z);
        (data.nabsn, data.nabspf) = (blocks_z, blocks_z);
    }
    if open.is_shared_volume() {
        data.set_copy_limits((EXTENDED_BYTES_MAX / info.block_bytes) as u16);
    }
    data
}

fn identify_namespace_independent(open: &OpenNamespace) -> IdentifyNamespaceIndependent {
    let mut data = IdentifyNamespaceIndependent::new_zeroed();
    data.nmic = 1;
    data.nsattr = open.namespace.is_write_protected.get().into();
    data.rescap = reservation_capabilities(open);
    data.anagrpid = open.namespace.ana_group.into();
    data.nstat = 1;
    data
}

fn reservation_capabilities(open: &OpenNamespace) -> u8 {
    let can_persist = match open.reserved() {
        Some((drive, _)) => drive.can_persist(),
        None if open.is_shared_volume() => true,
        None => return 0,
    };
    rescap::ALL_TYPES | rescap::IEKEY_1_3 | if can_persist { rescap::PTPL } else { 0 }
}
