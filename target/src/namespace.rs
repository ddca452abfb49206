//! Namespaces as a subsystem presents them, and as one association has them open.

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
    /// The host's name.
    pub hostnqn: Nqn,
    /// The host's identifier, which reservations know it by.
    pub hostid: HostId,
    /// The controller.
    pub cntlid: u16,
    /// The subsystem.
    pub subsystem: Nqn,
    /// Keep Alive Timeout that was accepted; `None` if the host asked for none.
    pub kato: Option<Duration>,
}

/// Makes the device of one association, which is told of each command when it arrived.
pub type DeviceFactory = Rc<dyn Fn(&Association, &Arrival) -> Device>;

/// Where a namespace's blocks are.
#[derive(Clone)]
pub enum Source {
    /// A device under reservations, shared by all hosts: a drive.
    Reserved(ReservedNamespace),
    /// A device made once per association, without reservations of ours: a volume, which a non-owner forwards with
    /// that host's identity. Ownership that moves is the device's own affair; it stays open.
    PerAssociation(DeviceFactory),
}

/// What the device of a [`Source::PerAssociation`] offers besides reads and writes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum Profile {
    /// Nothing.
    #[default]
    Plain,
    /// It is thinly provisioned and answers [`Extended::Usage`]. A write within an aligned 4 KiB is atomic.
    Volume,
    /// Also every other [`Extended`] command: reservations, which always persist, Compare and Write, and Copy.
    SharedVolume,
}

/// What a namespace is.
#[derive(Clone)]
pub struct NamespaceConfig {
    /// The same on every node that presents it.
    pub nsid: u32,
    /// The same on every node that presents it.
    pub uuid: [u8; 16],
    /// ANA group, 1 and up.
    pub ana_group: u32,
    /// State of the group where this is its first namespace; otherwise the group's stays.
    pub ana_state: AnaState,
    /// Where the blocks are.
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
    /// Whether it accepts fused Compare and Write.
    pub(crate) offers_fused: bool,
    pub(crate) fused: crate::fused::FusedGate,
    pub(crate) is_write_protected: Cell<bool>,
    pub(crate) profile: Cell<Profile>,
    /// The last answer to [`Extended::Usage`].
    pub(crate) used_bytes: Cell<Option<u64>>,
    /// Of its subsystem.
    pub(crate) health: Rc<Health>,
}

/// A namespace as one association has it open.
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

    /// The association has ended: its device is let go of now, and not with the last command that is under way.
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

    /// Whether its device executes reservation commands, Compare and Write, and Copy.
    pub(crate) fn is_shared_volume(&self) -> bool {
        self.namespace.profile.get() == Profile::SharedVolume
    }

    /// Admits one command, of which the first part has just arrived.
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

/// What a command was admitted to when it arrived. There is one in each command: it is kept small.
#[derive(Clone)]
pub(crate) struct Admitted {
    pub(crate) open: Rc<OpenNamespace>,
    /// [`HostNamespace::generation`] of a drive.
    generation: u64,
}

impl Admitted {
    /// The namespace for the command, all of which had arrived at `arrived`.
    pub(crate) fn at(&self, arrived: Instant) -> CommandDevice<'_> {
        CommandDevice {
            open: &self.open,
            generation: self.generation,
            arrived,
        }
    }
}

/// A namespace for the operations of one command.
#[derive(Clone, Copy)]
pub(crate) struct CommandDevice<'a> {
    pub(crate) open: &'a OpenNamespace,
    generation: u64,
    arrived: Instant,
}

/// A device of one association.
pub(crate) struct AssociationDevice {
    device: RefCell<Device>,
    /// How the device is told when a command arrived.
    arrival: Arrival,
    kato: Option<Duration>,
}

/// In place of the device of an association that has ended: nothing is begun any more.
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

/// What one command may do it with.
enum Access {
    Reserved(Admission),
    Plain(Device),
}

impl CommandDevice<'_> {
    /// Begins an operation.
    fn access(&self) -> Access {
        match &self.open.backend {
            Backend::Reserved(reserved) => Access::Reserved(reserved.admitted_in(self.generation)),
            Backend::Plain(plain) => {
                plain.arrival.set(self.arrived);
                Access::Plain(Rc::clone(&plain.device.borrow()))
            }
        }
    }

    /// Whether the command has waited for others until its host may have given it up ([`crate::silence`]): nothing of
    /// it may begin any more. A drive needs no such limit, since who may not change it any more is fenced there.
    pub(crate) fn is_late(&self) -> bool {
        match &self.open.backend {
            Backend::Reserved(_) => false,
            Backend::Plain(plain) => plain.kato.is_some_and(|kato| self.arrived.elapsed() >= kato / 4),
        }
    }

    /// Whether its host ever gives a path up. A guest has no other one, and waits.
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

    /// `None` for a drive, which reads into one buffer anyway.
    pub(crate) fn read_segments(&self, range: LbaRange) -> Option<Io<List<Bytes>>> {
        match self.access() {
            Access::Reserved(_) => None,
            Access::Plain(device) => Some(device.read_segments(range)),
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
