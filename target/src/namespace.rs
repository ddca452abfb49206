//! Namespaces: their configuration in a subsystem, and their open state in one association.

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::time::{Duration, Instant};

use weft_block::{BlockDevice, BlockError, Device, DeviceInfo, Durability, Extended, Io, Response};
use weft_buffer::{Bytes, List};
use weft_proto::id::HostId;
use weft_proto::nqn::Nqn;
use weft_proto::nvme::log::AnaState;
use weft_proto::units::{Lba, LbaRange};

use crate::arrival::Arrival;
use crate::health::Health;
use crate::reservation::ReservedNamespace;
use crate::reservation::namespace::{Admission, HostNamespace};

/// A host's association with a subsystem: one controller.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Association {
    /// The host's NQN.
    pub hostnqn: Nqn,
    /// The Host Identifier, by which reservations identify the host.
    pub hostid: HostId,
    /// The controller ID.
    pub cntlid: u16,
    /// The subsystem's NQN.
    pub subsystem: Nqn,
    /// The Keep Alive Timeout that the controller has accepted. `None` if the host asked for no timeout.
    pub kato: Option<Duration>,
}

/// Creates the device of one association. Through the `Arrival`, the device learns when each command arrived.
pub type DeviceFactory = Rc<dyn Fn(&Association, &Arrival) -> Device>;

/// The device that holds a namespace's blocks.
#[derive(Clone)]
pub enum Source {
    /// A drive: one device under reservations, which all hosts share.
    Reserved(ReservedNamespace),
    /// A volume: a device that is created for each association, so that a node other than the owner can forward commands
    /// with that host's identity. The target applies no reservations to it. The device stays open when the volume's owner
    /// changes.
    PerAssociation(DeviceFactory),
}

/// What the device of a [`Source::PerAssociation`] offers besides reads and writes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum Profile {
    /// No further features.
    #[default]
    Plain,
    /// The device is thinly provisioned and supports [`Extended::Usage`]. A write within an aligned 4 KiB is atomic.
    Volume,
    /// Like `Volume`, with every other [`Extended`] command: reservations, which always persist, Compare and Write, and
    /// Copy.
    SharedVolume,
}

/// The configuration of a namespace.
#[derive(Clone)]
pub struct NamespaceConfig {
    /// The NSID, which must be the same on every node that presents the namespace.
    pub nsid: u32,
    /// The UUID, which must be the same on every node that presents the namespace.
    pub uuid: [u8; 16],
    /// The ANA group ID, from 1.
    pub ana_group: u32,
    /// The initial state of the ANA group, if this is the group's first namespace. Otherwise the group keeps its state.
    pub ana_state: AnaState,
    /// The device that holds the blocks.
    pub source: Source,
}

/// The state of an ANA group on this node, shared by its namespaces.
#[derive(Debug)]
pub(crate) struct AnaGroupState {
    pub(crate) state: Cell<AnaState>,
    pub(crate) change_count: Cell<u64>,
}

/// A namespace of a subsystem.
pub(crate) struct Namespace {
    pub(crate) nsid: u32,
    pub(crate) uuid: [u8; 16],
    pub(crate) ana_group: u32,
    pub(crate) ana: Rc<AnaGroupState>,
    pub(crate) source: Source,
    /// Whether the namespace accepts fused Compare and Write.
    pub(crate) offers_fused: bool,
    pub(crate) fused: crate::fused::FusedGate,
    pub(crate) is_write_protected: Cell<bool>,
    pub(crate) profile: Cell<Profile>,
    /// The last result of [`Extended::Usage`].
    pub(crate) used_bytes: Cell<Option<u64>>,
    /// The health log of the namespace's subsystem.
    pub(crate) health: Rc<Health>,
}

/// A namespace that one association has opened.
pub(crate) struct OpenNamespace {
    pub(crate) namespace: Rc<Namespace>,
    pub(crate) backend: Backend,
}

pub(crate) enum Backend {
    Reserved(HostNamespace),
    Plain(AssociationDevice),
}

impl OpenNamespace {
    pub(crate) fn open(namespace: Rc<Namespace>, association: &Association) -> Self {
        let backend = match &namespace.source {
            Source::Reserved(reserved) => Backend::Reserved(reserved.of_host(association.hostid)),
            Source::PerAssociation(factory) => {
                let now = Instant::now();
                let arrival = Arrival::new(now);
                Backend::Plain(AssociationDevice {
                    device: RefCell::new(factory(association, &arrival)),
                    arrival,
                    kato: association.kato,
                })
            }
        };
        Self { namespace, backend }
    }

    pub(crate) fn info(&self) -> DeviceInfo {
        match &self.backend {
            Backend::Reserved(reserved) => reserved.parts().0.info(),
            Backend::Plain(plain) => plain.device.borrow().info(),
        }
    }

    /// Drops the device of an association that has ended, without waiting for the last command in flight.
    pub(crate) fn close(&self) {
        if let Backend::Plain(plain) = &self.backend {
            let closed = Rc::new(Closed(self.info()));
            plain.device.replace(closed);
        }
    }

    pub(crate) fn reserved(&self) -> Option<(&ReservedNamespace, HostId)> {
        match &self.backend {
            Backend::Reserved(reserved) => Some(reserved.parts()),
            Backend::Plain(_) => None,
        }
    }

    /// Whether the namespace's device executes reservation commands, Compare and Write, and Copy.
    pub(crate) fn is_shared_volume(&self) -> bool {
        self.namespace.profile.get() == Profile::SharedVolume
    }

    /// Admits a command whose first part has just arrived.
    pub(crate) fn admit(self: &Rc<Self>) -> Admitted {
        Admitted {
            generation: match &self.backend {
                Backend::Reserved(reserved) => reserved.generation(),
                Backend::Plain(_) => 0,
            },
            open: Rc::clone(self),
        }
    }
}

/// The namespace that a command was admitted to when it arrived. Every command has an `Admitted`, so the type is kept small.
#[derive(Clone)]
pub(crate) struct Admitted {
    pub(crate) open: Rc<OpenNamespace>,
    /// For a drive, the [`HostNamespace::generation`] at the time of admission.
    generation: u64,
}

impl Admitted {
    /// Returns the device for the command, which had arrived completely at `arrived`.
    pub(crate) fn at(&self, arrived: Instant) -> CommandDevice<'_> {
        CommandDevice {
            open: &self.open,
            generation: self.generation,
            arrived,
        }
    }
}

/// The device through which one command performs its operations.
#[derive(Clone, Copy)]
pub(crate) struct CommandDevice<'a> {
    pub(crate) open: &'a OpenNamespace,
    generation: u64,
    arrived: Instant,
}

/// The device of one association.
pub(crate) struct AssociationDevice {
    device: RefCell<Device>,
    /// Tells the device when the current command arrived.
    arrival: Arrival,
    kato: Option<Duration>,
}

/// Replaces the device of an association that has ended, and refuses every further operation.
struct Closed(DeviceInfo);

impl BlockDevice for Closed {
    fn info(&self) -> DeviceInfo {
        self.0
    }

    fn read(&self, _: LbaRange) -> Io<Bytes> {
        Io::ready(Err(BlockError::NotReady))
    }

    fn write(&self, _: Lba, _: &[Bytes], _: Durability) -> Io<()> {
        Io::ready(Err(BlockError::NotReady))
    }

    fn write_zeroes(&self, _: LbaRange, _: bool, _: Durability) -> Io<()> {
        Io::ready(Err(BlockError::NotReady))
    }

    fn deallocate(&self, _: Vec<LbaRange>) -> Io<()> {
        Io::ready(Err(BlockError::NotReady))
    }

    fn flush(&self) -> Io<()> {
        Io::ready(Err(BlockError::NotReady))
    }

    fn extended(&self, _: &Extended) -> Io<Response> {
        Io::ready(Err(BlockError::NotReady))
    }
}

/// The handle through which a command submits one operation.
enum Access {
    Reserved(Admission),
    Plain(Device),
}

impl CommandDevice<'_> {
    /// Returns the handle for the next operation, and tells a volume's device when the command arrived.
    fn access(&self) -> Access {
        match &self.open.backend {
            Backend::Reserved(reserved) => Access::Reserved(reserved.admitted_in(self.generation)),
            Backend::Plain(plain) => {
                plain.arrival.set(self.arrived);
                Access::Plain(Rc::clone(&plain.device.borrow()))
            }
        }
    }

    /// Whether the command has waited for other commands so long that its host may have abandoned it ([`crate::silence`]).
    /// None of its operations may start then. A drive needs no such limit, because its reservations fence the hosts that may
    /// not write.
    pub(crate) fn is_late(&self) -> bool {
        match &self.open.backend {
            Backend::Reserved(_) => false,
            Backend::Plain(plain) => plain.kato.is_some_and(|kato| self.arrived.elapsed() >= kato / 4),
        }
    }

    /// Whether the command's host may ever abandon this path. A guest has no other path, and waits indefinitely.
    pub(crate) fn gives_up(&self) -> bool {
        match &self.open.backend {
            Backend::Reserved(_) => true,
            Backend::Plain(plain) => plain.kato.is_some(),
        }
    }

    /// Whether a Preempt and Abort has ended the command.
    pub(crate) fn is_aborted(&self) -> bool {
        match &self.open.backend {
            Backend::Reserved(reserved) => reserved.admitted_in(self.generation).is_aborted(),
            Backend::Plain(_) => false,
        }
    }

    pub(crate) fn read(&self, range: LbaRange) -> Io<Bytes> {
        match self.access() {
            Access::Reserved(admission) => admission.read(range),
            Access::Plain(device) => device.read(range),
        }
    }

    /// Returns `None` for a drive, which reads into one buffer anyway.
    pub(crate) fn read_segments(&self, range: LbaRange) -> Option<Io<List<Bytes>>> {
        match self.access() {
            Access::Reserved(_) => None,
            Access::Plain(device) => Some(device.read_segments(range)),
        }
    }

    /// Returns the command's access to a drive, or `None` if the namespace is not a drive.
    pub(crate) fn drive(&self) -> Option<Admission> {
        match self.access() {
            Access::Reserved(admission) => Some(admission),
            Access::Plain(_) => None,
        }
    }

    pub(crate) fn write(&self, start: Lba, data: &[Bytes], durability: Durability) -> Io<()> {
        match self.access() {
            Access::Reserved(admission) => admission.write(start, data, durability),
            Access::Plain(device) => device.write(start, data, durability),
        }
    }

    pub(crate) fn write_zeroes(&self, range: LbaRange, deallocate: bool, durability: Durability) -> Io<()> {
        match self.access() {
            Access::Reserved(admission) => admission.write_zeroes(range, deallocate, durability),
            Access::Plain(device) => device.write_zeroes(range, deallocate, durability),
        }
    }

    pub(crate) fn deallocate(&self, ranges: Vec<LbaRange>) -> Io<()> {
        match self.access() {
            Access::Reserved(admission) => admission.deallocate(ranges),
            Access::Plain(device) => device.deallocate(ranges),
        }
    }

    pub(crate) fn extended(&self, command: &Extended) -> Io<Response> {
        match self.access() {
            Access::Reserved(_) => Io::ready(Ok(Response::Unsupported)),
            Access::Plain(device) => device.extended(command),
        }
    }

    pub(crate) fn flush(&self) -> Io<()> {
        match self.access() {
            Access::Reserved(admission) => admission.flush(),
            Access::Plain(device) => device.flush(),
        }
    }
}
