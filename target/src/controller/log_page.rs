//! Get Log Page.

use weft_proto::nvme::command::{GetLogPage, LogPageId};
use weft_proto::nvme::event::AsyncEvent;
use weft_proto::nvme::gather;
use weft_proto::nvme::identify::namespace_list;
use weft_proto::nvme::log::{
    AnaGroupDescriptor, AnaHeader, AnaLog, EFFECT_CONTENT_CHANGE, EFFECT_SUPPORTED, ErrorEntry, LIST_BYTES,
    commands_supported, firmware_slot, identifiers_supported,
};
use weft_proto::nvme::opcode::{AdminOpcode, NvmOpcode};
use weft_proto::nvme::status::Status;
use zerocopy::{FromZeros, IntoBytes};

use super::{Controller, Transport};
use crate::request::TRANSFER_BYTES_MAX;

/// The pages of a discovery controller, and of an I/O controller.
const DISCOVERY_PAGES: [LogPageId; 4] = [
    LogPageId::SUPPORTED,
    LogPageId::ERROR,
    LogPageId::FEATURES_SUPPORTED,
    LogPageId::DISCOVERY,
];
const PAGES: [LogPageId; 10] = [
    LogPageId::SUPPORTED,
    LogPageId::ERROR,
    LogPageId::SMART,
    LogPageId::FIRMWARE_SLOT,
    LogPageId::CHANGED_NAMESPACES,
    LogPageId::COMMANDS_SUPPORTED,
    LogPageId::ANA,
    LogPageId::FEATURES_SUPPORTED,
    LogPageId::MANAGEMENT_SUPPORTED,
    LogPageId::RESERVATION_NOTIFICATION,
];

impl Controller {
    pub(super) fn log_page(&self, request: &GetLogPage) -> Result<Vec<u8>, Status> {
        let invalid_field = Status::INVALID_FIELD.dnr();
        if request.bytes > u64::from(TRANSFER_BYTES_MAX) {
            return Err(invalid_field);
        }
        let (begins, mut page) = self.page(request)?;
        // Hosts that read a page in pieces retain the event until the last one.
        if !request.retain_event {
            self.events.borrow_mut().log_read(request.lid.0);
        }
        if request.lid == LogPageId::RESERVATION_NOTIFICATION && self.has_notification() {
            self.raise(AsyncEvent::RESERVATION_LOG);
        }
        let offset = usize::try_from(request.offset - begins).map_err(|_| invalid_field)?;
        if offset > page.len() {
            return Err(invalid_field);
        }
        page.drain(..offset);
        page.resize(request.bytes as usize, 0);
        Ok(page)
    }

    fn has_notification(&self) -> bool {
        let (page, _) = self.events.borrow_mut().reservation_notification(true);
        page.log_page_count.get() != 0
    }

    /// The page that is asked for, at least as far as it is, and at which of its bytes this begins.
    fn page(&self, request: &GetLogPage) -> Result<(u64, Vec<u8>), Status> {
        let unknown = Status::INVALID_LOG_PAGE.dnr();
        // Reading these two takes what they hold, so only a read from the start does.
        let retain = request.retain_event || request.offset > 0;
        let Some(subsystem) = self.subsystem() else {
            return match request.lid {
                LogPageId::DISCOVERY => {
                    let end = request.offset.saturating_add(request.bytes).div_ceil(1024);
                    let kib = (request.offset / 1024) as usize..end as usize;
                    let part = self.registry.discovery_log(&self.association.hostnqn, kib);
                    Ok((request.offset & !1023, part.ok_or(Status::INVALID_FIELD.dnr())?))
                }
                LogPageId::ERROR => Ok((0, ErrorEntry::new_zeroed().as_bytes().to_vec())),
                LogPageId::SUPPORTED => Ok((0, identifiers_supported(DISCOVERY_PAGES.map(|page| page.0)))),
                LogPageId::FEATURES_SUPPORTED => Ok((0, identifiers_supported(self.features_supported()))),
                _ => Err(unknown),
            };
        };
        let whole = match request.lid {
            LogPageId::SUPPORTED => identifiers_supported(PAGES.map(|page| page.0)),
            LogPageId::FEATURES_SUPPORTED => identifiers_supported(self.features_supported()),
            LogPageId::MANAGEMENT_SUPPORTED => vec![0; LIST_BYTES],
            LogPageId::ERROR => subsystem.health.error_page(),
            LogPageId::SMART => subsystem.health.smart_page(),
            LogPageId::FIRMWARE_SLOT => {
                let mut revision = [b' '; 8];
                weft_proto::nvme::identify::fill_field(&mut revision, &self.registry.config().firmware, b' ');
                firmware_slot(&revision)
            }
            LogPageId::CHANGED_NAMESPACES => {
                namespace_list(self.events.borrow_mut().changed_namespaces(retain).into_iter())
            }
            LogPageId::COMMANDS_SUPPORTED => {
                self.effects(subsystem.has_drives(), subsystem.has_shared_volumes())
            }
            LogPageId::ANA => {
                let log = subsystem.ana_log(request.lsp & AnaLog::GROUPS_ONLY != 0);
                let mut page = log.to_bytes();
                // Some hosts read the longest page there could be, in pieces: there is no offset past its end.
                let groups = self.registry.config().ana_group_max as usize;
                let nsids = subsystem.config.namespaces_max as usize;
                let descriptors = groups * size_of::<AnaGroupDescriptor>() + nsids * size_of::<u32>();
                page.resize(size_of::<AnaHeader>() + descriptors, 0);
                page
            }
            LogPageId::RESERVATION_NOTIFICATION => {
                let (page, _) = self.events.borrow_mut().reservation_notification(retain);
                page.as_bytes().to_vec()
            }
            _ => return Err(unknown),
        };
        Ok((0, whole))
    }

    fn effects(&self, has_drives: bool, has_volumes: bool) -> Vec<u8> {
        const SUPPORTED: u32 = EFFECT_SUPPORTED;
        const WRITES: u32 = EFFECT_SUPPORTED | EFFECT_CONTENT_CHANGE;
        let mut admin = vec![
            AdminOpcode::GET_LOG_PAGE,
            AdminOpcode::IDENTIFY,
            AdminOpcode::ABORT,
            AdminOpcode::SET_FEATURES,
            AdminOpcode::GET_FEATURES,
            AdminOpcode::ASYNC_EVENT_REQUEST,
        ];
        match self.transport {
            Transport::Fabrics(_) => admin.push(AdminOpcode::KEEP_ALIVE),
            Transport::Memory { doorbell_buffer } => {
                admin.extend([
                    AdminOpcode::CREATE_SUBMISSION_QUEUE,
                    AdminOpcode::DELETE_SUBMISSION_QUEUE,
                    AdminOpcode::CREATE_COMPLETION_QUEUE,
                    AdminOpcode::DELETE_COMPLETION_QUEUE,
                ]);
                admin.extend(doorbell_buffer.then_some(AdminOpcode::DOORBELL_BUFFER_CONFIG));
            }
        }
        let mut io = vec![
            (NvmOpcode::FLUSH, SUPPORTED),
            (NvmOpcode::WRITE, WRITES),
            (NvmOpcode::READ, SUPPORTED),
            (NvmOpcode::COMPARE, SUPPORTED),
            (NvmOpcode::WRITE_ZEROES, WRITES),
            (NvmOpcode::DATASET_MANAGEMENT, WRITES),
            (NvmOpcode::VERIFY, SUPPORTED),
        ];
        io.extend(has_volumes.then_some((NvmOpcode::COPY, WRITES)));
        io.extend(self.offers_gather_read().then_some((gather::OPCODE, SUPPORTED)));
        if has_drives || has_volumes {
            io.extend([
                (NvmOpcode::RESERVATION_REGISTER, SUPPORTED),
                (NvmOpcode::RESERVATION_REPORT, SUPPORTED),
                (NvmOpcode::RESERVATION_ACQUIRE, SUPPORTED),
                (NvmOpcode::RESERVATION_RELEASE, SUPPORTED),
            ]);
        }
        let admin: Vec<_> = admin.iter().map(|opcode| (opcode.0, SUPPORTED)).collect();
        let io: Vec<_> = io.iter().map(|(opcode, effects)| (opcode.0, *effects)).collect();
        commands_supported(&admin, &io)
    }
}
