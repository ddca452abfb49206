//! The registry of what this node presents to hosts: subsystems, namespaces, allowed hosts, and the discovery log.
//!
//! Each data thread has one registry, which all its listeners and connections share. The registry's owner (the agent)
//! changes it at run time, and the hosts concerned learn of a change through an asynchronous event.
//!
//! The registry opens no socket, and does not decide which node owns a volume.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::ops::Range;
use std::rc::{Rc, Weak};
use std::time::Duration;

use tokio::sync::watch;
use weft_proto::fabrics::TransportType;
use weft_proto::fabrics::discovery::{DiscoveryEntry, DiscoveryHeader};
use weft_proto::id::HostId;
use weft_proto::nqn::Nqn;
use weft_proto::nvme::event::AsyncEvent;
use weft_proto::nvme::log::{AnaGroup, AnaLog, AnaState};
use zerocopy::IntoBytes as _;

use crate::admission::Admission;
use crate::authenticate::{Authenticator, Requirement};
use crate::controller::Controller;
use crate::health::Health;
use crate::namespace::{AnaGroupState, Association, Namespace, NamespaceConfig, Profile, Source};
use crate::outstanding::{Outstanding, VOLUME_DROPPED_MAX};
use crate::refusals::Refusals;
use crate::reservation::table::Notice;

/// Values for a discovery log entry: Transport Requirements, and the Security Type of TCP.
const TREQ_SECURE_CHANNEL_REQUIRED: u8 = 1;
const SECTYPE_TLS13: u8 = 2;

/// Limits and identity of this node's controllers.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RegistryConfig {
    /// The first controller ID that this node assigns in each subsystem. Nodes that present the same subsystem need ranges
    /// that do not overlap.
    pub cntlid_min: u16,
    /// The last controller ID, at most `0xffef`. The size of the range limits a subsystem's controllers on this node.
    pub cntlid_max: u16,
    /// Most I/O queues of a controller.
    pub io_queues_max: u16,
    /// Most entries of a queue, 2 to 1024.
    pub queue_entries_max: u16,
    /// The highest ANA group ID, which is also the number of groups. A host sizes its ANA log by this number.
    pub ana_group_max: u32,
    /// Firmware revision that hosts are shown, at most 8 bytes.
    pub firmware: String,
    /// Command Quiesce Time, in whole milliseconds: how long after a host has lost an association its commands may still
    /// start. Only devices that forward commands to other nodes need such a time; this crate itself needs none.
    pub command_quiesce: Duration,
    /// Whether fused Compare and Write is offered for [`Source::PerAssociation`] namespaces. A pair is atomic only among the
    /// commands of this registry, so this must be off if other nodes present the same namespaces. The setting does not
    /// affect a [`Profile::SharedVolume`].
    pub fused_per_association: bool,
    /// Whether a later write may overtake an earlier write in a [`Source::PerAssociation`] device, as in a device that
    /// retries. A host that reconnects then waits for all commands of its dropped connections.
    pub devices_reorder: bool,
}

impl Default for RegistryConfig {
    fn default() -> Self {
        Self {
            cntlid_min: 1,
            cntlid_max: 0xffef,
            io_queues_max: 16,
            queue_entries_max: 128,
            ana_group_max: 1024,
            firmware: env!("CARGO_PKG_VERSION").to_owned(),
            command_quiesce: Duration::ZERO,
            fused_per_association: true,
            devices_reorder: false,
        }
    }
}

/// Which hosts a subsystem or a discovery record is for.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum AllowedHosts {
    /// Every host.
    Any,
    /// Only the listed hosts. An empty list allows no host.
    List(BTreeSet<Nqn>),
}

impl AllowedHosts {
    /// Whether `hostnqn` is allowed.
    #[must_use]
    pub fn contains(&self, hostnqn: &Nqn) -> bool {
        match self {
            Self::Any => true,
            Self::List(hosts) => hosts.contains(hostnqn),
        }
    }
}

/// The configuration of a subsystem.
#[derive(Clone, Debug)]
pub struct SubsystemConfig {
    /// The subsystem's NQN.
    pub nqn: Nqn,
    /// Serial number, at most 20 bytes. It must be the same on every node that presents the subsystem.
    pub serial: String,
    /// Model number, at most 40 bytes. It must be the same on every node that presents the subsystem.
    pub model: String,
    /// The hosts that may connect.
    pub hosts: AllowedHosts,
    /// The highest NSID, which is also the most namespaces. At most 1024.
    pub namespaces_max: u32,
    /// Whether the controllers advertise that any command counts as a Keep Alive (TBKAS). With TBKAS, Linux before 6.5
    /// checks for traffic too seldom, and is silent for up to its whole timeout. So only subsystems for agents advertise it.
    pub traffic_keeps_alive: bool,
}

/// An entry of the discovery log.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DiscoveryRecord {
    /// The subsystem.
    pub subnqn: Nqn,
    /// The address at which a node presents the subsystem.
    pub address: SocketAddr,
    /// The transport that reaches the address.
    pub transport: TransportType,
    /// The port ID, which is the same for one node in all records.
    pub portid: u16,
    /// The hosts that are shown the record.
    pub hosts: AllowedHosts,
}

/// Why a change of the registry was refused. Each of these errors is a mistake of the caller.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum RegistryError {
    /// The subsystem already exists.
    #[error("subsystem {0} already exists")]
    SubsystemExists(Nqn),
    /// No such subsystem.
    #[error("no subsystem {0}")]
    NoSuchSubsystem(Nqn),
    /// The namespace already exists.
    #[error("namespace {nsid} of {subnqn} already exists")]
    NamespaceExists {
        /// Subsystem.
        subnqn: Nqn,
        /// Namespace.
        nsid: u32,
    },
    /// No such namespace.
    #[error("no namespace {nsid} in {subnqn}")]
    NoSuchNamespace {
        /// Subsystem.
        subnqn: Nqn,
        /// Namespace.
        nsid: u32,
    },
    /// An NSID, an ANA group ID or a number of namespaces is 0 or above its limit.
    #[error("{what} {value} is out of range (1 to {max})")]
    OutOfRange {
        /// The name of the value.
        what: &'static str,
        /// The value that was given.
        value: u32,
        /// The highest valid value.
        max: u32,
    },
}

/// A subsystem has used all controller IDs that this node may assign.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the subsystem has reached its limit of {most} controllers on this node")]
pub(crate) struct NoCntlid {
    most: usize,
}

/// The subsystems, namespaces and discovery log that this node presents.
pub struct Registry {
    config: RegistryConfig,
    subsystems: RefCell<BTreeMap<Nqn, Rc<Subsystem>>>,
    discovery: RefCell<Discovery>,
    /// The controllers by subsystem (including the discovery subsystem) and controller ID. IDs are unique only within a
    /// subsystem, so a host that exhausts the IDs of one subsystem takes none from another.
    controllers: RefCell<BTreeMap<(Nqn, u16), Rc<Controller>>>,
    cntlid_last: Cell<u16>,
    authenticator: RefCell<Option<Rc<dyn Authenticator>>>,
    pub(crate) refusals: Refusals,
    pub(crate) admission: Rc<Admission>,
    shutdown: watch::Sender<bool>,
}

#[derive(Default)]
struct Discovery {
    genctr: u64,
    /// The log lists the groups in the order of their keys. None is empty.
    groups: BTreeMap<u64, Vec<DiscoveryRecord>>,
    first_ports: BTreeMap<Nqn, u16>,
}

/// A subsystem, with its namespaces and ANA groups.
pub(crate) struct Subsystem {
    pub(crate) config: SubsystemConfig,
    hosts: RefCell<AllowedHosts>,
    /// The first and last controller ID, if they differ from the registry's.
    cntlids: Cell<Option<(u16, u16)>>,
    pub(crate) namespaces: RefCell<BTreeMap<u32, Rc<Namespace>>>,
    ana_groups: RefCell<BTreeMap<u32, Rc<AnaGroupState>>>,
    ana_change_count: Cell<u64>,
    outstanding: RefCell<BTreeMap<(Nqn, HostId), Rc<Outstanding>>>,
    devices_reorder: bool,
    pub(crate) health: Rc<Health>,
}

impl Registry {
    /// Returns an empty registry.
    ///
    /// # Panics
    /// If a limit in the configuration is out of range.
    #[must_use]
    pub fn new(config: RegistryConfig) -> Rc<Self> {
        assert!(
            config.cntlid_min >= 1 && config.cntlid_min <= config.cntlid_max,
            "an empty range of cntlids"
        );
        assert!(config.cntlid_max <= 0xffef, "cntlids above 0xffef are reserved");
        assert!(
            (2..=1024).contains(&config.queue_entries_max),
            "queues of 2 to 1024 entries"
        );
        assert!(
            config.io_queues_max >= 1 && config.ana_group_max >= 1,
            "at least one queue and one group"
        );
        Rc::new(Self {
            cntlid_last: Cell::new(config.cntlid_max),
            config,
            subsystems: RefCell::default(),
            discovery: RefCell::default(),
            controllers: RefCell::default(),
            authenticator: RefCell::default(),
            refusals: Refusals::default(),
            admission: Rc::default(),
            shutdown: watch::Sender::new(false),
        })
    }

    /// Returns the configuration.
    #[must_use]
    pub fn config(&self) -> &RegistryConfig {
        &self.config
    }

    /// Sets the authenticator, which decides which hosts have to authenticate. By default no host has to. Connected queues
    /// are not affected.
    pub fn set_authenticator(&self, authenticator: Rc<dyn Authenticator>) {
        self.authenticator.replace(Some(authenticator));
    }

    pub(crate) fn authenticator(&self) -> Option<Rc<dyn Authenticator>> {
        self.authenticator.borrow().clone()
    }

    pub(crate) fn requirement(&self, subnqn: &Nqn, hostnqn: &Nqn) -> Requirement {
        self.authenticator().map_or(Requirement::None, |authenticator| {
            authenticator.requirement(subnqn, hostnqn)
        })
    }

    /// Presents a subsystem.
    pub fn add_subsystem(&self, config: SubsystemConfig) -> Result<(), RegistryError> {
        if !(1..=1024).contains(&config.namespaces_max) {
            return Err(RegistryError::OutOfRange {
                what: "number of namespaces",
                value: config.namespaces_max,
                max: 1024,
            });
        }
        let mut subsystems = self.subsystems.borrow_mut();
        if subsystems.contains_key(&config.nqn) {
            return Err(RegistryError::SubsystemExists(config.nqn));
        }
        let subsystem = Subsystem {
            hosts: RefCell::new(config.hosts.clone()),
            cntlids: Cell::new(None),
            namespaces: RefCell::default(),
            ana_groups: RefCell::default(),
            ana_change_count: Cell::new(0),
            outstanding: RefCell::default(),
            devices_reorder: self.config.devices_reorder,
            health: Rc::new(Health::new()),
            config,
        };
        subsystems.insert(subsystem.config.nqn.clone(), Rc::new(subsystem));
        Ok(())
    }

    /// Withdraws a subsystem and drops its associations.
    pub fn remove_subsystem(&self, subnqn: &Nqn) -> Result<(), RegistryError> {
        let removed = self.subsystems.borrow_mut().remove(subnqn);
        let removed = removed.ok_or_else(|| RegistryError::NoSuchSubsystem(subnqn.clone()))?;
        for controller in self.controllers_of(&removed) {
            controller.close("subsystem removed");
        }
        Ok(())
    }

    /// Changes which hosts may connect, and drops the associations of hosts that are no longer allowed.
    pub fn set_hosts(&self, subnqn: &Nqn, hosts: AllowedHosts) -> Result<(), RegistryError> {
        let subsystem = self.expect_subsystem(subnqn)?;
        subsystem.hosts.replace(hosts);
        for controller in self.controllers_of(&subsystem) {
            if !subsystem
                .hosts
                .borrow()
                .contains(&controller.association().hostnqn)
            {
                controller.close("host removed");
            }
        }
        Ok(())
    }

    /// Ends each association of a host that has proved a secret or a TLS key which is no longer valid.
    pub fn check_proofs(&self, hostnqn: &Nqn) {
        let mut of_host = Vec::from_iter(self.controllers.borrow().values().cloned());
        of_host.retain(|controller| controller.association().hostnqn == *hostnqn);
        of_host.iter().for_each(|controller| controller.check_proofs());
    }

    /// Sets the range of IDs for the new controllers of one subsystem, in place of the range in [`RegistryConfig`].
    pub fn set_cntlids(&self, subnqn: &Nqn, first: u16, last: u16) -> Result<(), RegistryError> {
        self.expect_subsystem(subnqn)?.cntlids.set(Some((first, last)));
        Ok(())
    }

    /// Whether the subsystem is presented, and the host may connect to it.
    #[must_use]
    pub fn allows(&self, subnqn: &Nqn, hostnqn: &Nqn) -> bool {
        self.subsystem(subnqn)
            .is_some_and(|subsystem| subsystem.allows(hostnqn))
    }

    /// Presents a namespace, and notifies the hosts.
    pub fn add_namespace(
        self: &Rc<Self>,
        subnqn: &Nqn,
        config: NamespaceConfig,
    ) -> Result<(), RegistryError> {
        let subsystem = self.expect_subsystem(subnqn)?;
        let NamespaceConfig {
            nsid,
            uuid,
            ana_group,
            ana_state,
            source,
        } = config;
        in_range("NSID", nsid, subsystem.config.namespaces_max)?;
        in_range("ANA group", ana_group, self.config.ana_group_max)?;
        if subsystem.namespaces.borrow().contains_key(&nsid) {
            return Err(RegistryError::NamespaceExists {
                subnqn: subnqn.clone(),
                nsid,
            });
        }
        if let Source::Reserved(reserved) = &source {
            self.subscribe(reserved, &subsystem, nsid);
        }
        let ana = Rc::clone(
            subsystem
                .ana_groups
                .borrow_mut()
                .entry(ana_group)
                .or_insert_with(|| {
                    Rc::new(AnaGroupState {
                        state: Cell::new(ana_state),
                        change_count: Cell::new(0),
                    })
                }),
        );
        let namespace = Namespace {
            nsid,
            uuid,
            ana_group,
            ana,
            offers_fused: self.config().fused_per_association || matches!(source, Source::Reserved(_)),
            source,
            fused: Default::default(),
            is_write_protected: Cell::new(false),
            profile: Cell::default(),
            used_bytes: Cell::new(None),
            health: Rc::clone(&subsystem.health),
        };
        subsystem.namespaces.borrow_mut().insert(nsid, Rc::new(namespace));
        self.namespace_event(&subsystem, nsid);
        Ok(())
    }

    /// Withdraws a namespace, and notifies the hosts. Commands in execution finish, except those that the device forwards to
    /// another node, whose outcome is unknown.
    pub fn remove_namespace(&self, subnqn: &Nqn, nsid: u32) -> Result<(), RegistryError> {
        let subsystem = self.expect_subsystem(subnqn)?;
        let removed = subsystem.namespaces.borrow_mut().remove(&nsid);
        let removed = removed.ok_or_else(|| RegistryError::NoSuchNamespace {
            subnqn: subnqn.clone(),
            nsid,
        })?;
        let is_another = |left: &Rc<Namespace>| left.ana_group != removed.ana_group;
        if subsystem.namespaces.borrow().values().all(is_another) {
            subsystem.ana_groups.borrow_mut().remove(&removed.ana_group);
        }
        for controller in self.controllers_of(&subsystem) {
            controller.forget_namespace(nsid);
        }
        self.namespace_event(&subsystem, nsid);
        Ok(())
    }

    /// Notifies the hosts that a namespace's device has changed its size.
    pub fn namespace_resized(&self, subnqn: &Nqn, nsid: u32) -> Result<(), RegistryError> {
        let subsystem = self.expect_subsystem(subnqn)?;
        self.expect_namespace(&subsystem, nsid)?;
        self.namespace_event(&subsystem, nsid);
        Ok(())
    }

    /// Reports a namespace as write protected, so that hosts use it read-only. The device itself must refuse the writes.
    pub fn set_write_protected(&self, subnqn: &Nqn, nsid: u32) -> Result<(), RegistryError> {
        let subsystem = self.expect_subsystem(subnqn)?;
        self.expect_namespace(&subsystem, nsid)?
            .is_write_protected
            .set(true);
        self.namespace_event(&subsystem, nsid);
        Ok(())
    }

    /// Sets the features that a namespace's device offers. Connected hosts may learn of them only when they reconnect.
    pub fn set_profile(&self, subnqn: &Nqn, nsid: u32, profile: Profile) -> Result<(), RegistryError> {
        let subsystem = self.expect_subsystem(subnqn)?;
        if self.expect_namespace(&subsystem, nsid)?.profile.replace(profile) != profile {
            self.namespace_event(&subsystem, nsid);
        }
        Ok(())
    }

    /// Passes a reservation notice on to the controllers of its host.
    pub fn notify(&self, subnqn: &Nqn, nsid: u32, notice: Notice) {
        for controller in self
            .subsystem(subnqn)
            .iter()
            .flat_map(|subsystem| self.controllers_of(subsystem))
        {
            if controller.association().hostid == notice.host {
                controller.reservation_notice(nsid, notice.kind);
            }
        }
    }

    /// Sets the ANA state of the group that a namespace belongs to, and notifies the hosts if the state changes.
    pub fn set_ana_state(&self, subnqn: &Nqn, nsid: u32, state: AnaState) -> Result<(), RegistryError> {
        let subsystem = self.expect_subsystem(subnqn)?;
        let namespace = self.expect_namespace(&subsystem, nsid)?;
        if namespace.ana.state.replace(state) == state {
            return Ok(());
        }
        namespace
            .ana
            .change_count
            .set(namespace.ana.change_count.get() + 1);
        subsystem
            .ana_change_count
            .set(subsystem.ana_change_count.get() + 1);
        for controller in self.controllers_of(&subsystem) {
            controller.raise(AsyncEvent::ANA_CHANGE);
        }
        Ok(())
    }

    /// Replaces some groups of records in the discovery log, and notifies the hosts of the discovery subsystem if the log
    /// changes. The caller chooses the groups' keys, and keeps the records of a subsystem in one group.
    pub fn set_discovery(&self, groups: impl IntoIterator<Item = (u64, Vec<DiscoveryRecord>)>) {
        {
            let discovery = &mut *self.discovery.borrow_mut();
            let mut has_changed = false;
            for (key, records) in groups {
                let former = discovery.groups.remove(&key).unwrap_or_default();
                if former != records {
                    has_changed = true;
                    let listed = BTreeSet::from_iter(records.iter().map(|record| &record.subnqn));
                    for gone in former.iter().filter(|record| !listed.contains(&record.subnqn)) {
                        discovery.first_ports.remove(&gone.subnqn);
                    }
                }
                if !records.is_empty() {
                    discovery.groups.insert(key, records);
                }
            }
            if !has_changed {
                return;
            }
            discovery.genctr += 1;
        }
        for controller in self.all_controllers() {
            if controller.is_discovery() {
                controller.raise(AsyncEvent::DISCOVERY_CHANGE);
            }
        }
    }

    /// Lists this port of a subsystem before its other ports in the discovery log. Hosts get no event for a new order.
    pub fn list_port_first(&self, subnqn: &Nqn, portid: u16) {
        let mut discovery = self.discovery.borrow_mut();
        if discovery.first_ports.insert(subnqn.clone(), portid) != Some(portid) {
            discovery.genctr += 1;
        }
    }

    /// Returns every association, including those with the discovery subsystem.
    #[must_use]
    pub fn associations(&self) -> Vec<Association> {
        self.all_controllers()
            .iter()
            .map(|controller| controller.association().clone())
            .collect()
    }

    /// Ends every `serve` of this registry: no more connections are accepted, commands in execution finish and their
    /// completions are sent, and then the connections close.
    pub fn shutdown(&self) {
        self.shutdown.send_replace(true);
    }

    pub(crate) fn shutdown_receiver(&self) -> watch::Receiver<bool> {
        self.shutdown.subscribe()
    }

    pub(crate) fn subsystem(&self, subnqn: &Nqn) -> Option<Rc<Subsystem>> {
        self.subsystems.borrow().get(subnqn).cloned()
    }

    /// Returns the range `kib` of the discovery log as `hostnqn` sees it. The header and each record take one KiB. Only that
    /// range is built, because hosts read the log in small parts, and a host with many volumes on many nodes has thousands
    /// of records. Returns `None` if the range starts past the end of the log.
    pub(crate) fn discovery_log(&self, hostnqn: &Nqn, kib: Range<usize>) -> Option<Vec<u8>> {
        let discovery = self.discovery.borrow();
        let shown = discovery
            .groups
            .values()
            .flatten()
            .filter(|record| record.hosts.contains(hostnqn));
        let requires_tls = self
            .authenticator()
            .is_some_and(|known| known.requires_tls(hostnqn));
        // RDMA has no TLS.
        let shown = shown.filter(|record| !requires_tls || record.transport == TransportType::Tcp);
        let mut shown: Vec<&DiscoveryRecord> = shown.collect();
        for ports in shown.chunk_by_mut(|a, b| a.subnqn == b.subnqn) {
            let first = discovery.first_ports.get(&ports[0].subnqn);
            ports.sort_by_key(|record| Some(&record.portid) != first);
        }
        let mut part = Vec::new();
        if kib.start == 0 {
            let header = DiscoveryHeader::new(discovery.genctr, shown.len() as u64);
            part.extend_from_slice(header.as_bytes());
        }
        let end = kib.end.saturating_sub(1).min(shown.len());
        for record in shown.get(kib.start.saturating_sub(1)..end)? {
            let mut entry = match record.transport {
                TransportType::Tcp => DiscoveryEntry::tcp(&record.subnqn, record.address, record.portid),
                TransportType::Rdma => DiscoveryEntry::rdma(&record.subnqn, record.address, record.portid),
            };
            if requires_tls {
                (entry.treq, entry.tsas[0]) = (TREQ_SECURE_CHANNEL_REQUIRED, SECTYPE_TLS13);
            }
            part.extend_from_slice(entry.as_bytes());
        }
        Some(part)
    }

    /// Returns a controller ID that is free in a subsystem. IDs are assigned round robin, so the latest ID is reused last.
    pub(crate) fn free_cntlid(&self, subnqn: &Nqn) -> Result<u16, NoCntlid> {
        let mut found = self.next_cntlid(subnqn);
        if found.is_err() && *subnqn == Nqn::discovery() {
            self.admission.evict_discovery_controller();
            found = self.next_cntlid(subnqn);
        }
        found
    }

    fn next_cntlid(&self, subnqn: &Nqn) -> Result<u16, NoCntlid> {
        let own = self
            .subsystem(subnqn)
            .and_then(|subsystem| subsystem.cntlids.get());
        let (min, max) = own.unwrap_or((self.config.cntlid_min, self.config.cntlid_max));
        let controllers = self.controllers.borrow();
        let taken = controllers.range((subnqn.clone(), min)..=(subnqn.clone(), max));
        let taken: BTreeSet<u16> = taken.map(|((_, cntlid), _)| *cntlid).collect();
        let last = self.cntlid_last.get();
        let after = last.saturating_add(1).max(min)..=max;
        let cntlid = after
            .chain(min..=last.min(max))
            .find(|cntlid| !taken.contains(cntlid));
        let cntlid = cntlid.ok_or(NoCntlid { most: taken.len() })?;
        self.cntlid_last.set(cntlid);
        Ok(cntlid)
    }

    pub(crate) fn insert_controller(&self, controller: Rc<Controller>) {
        let Association {
            subsystem, cntlid, ..
        } = controller.association();
        let key = (subsystem.clone(), *cntlid);
        self.controllers.borrow_mut().insert(key, controller);
    }

    pub(crate) fn remove_controller(&self, association: &Association) {
        let key = (association.subsystem.clone(), association.cntlid);
        self.controllers.borrow_mut().remove(&key);
    }

    pub(crate) fn controller(&self, subnqn: &Nqn, cntlid: u16) -> Option<Rc<Controller>> {
        self.controllers.borrow().get(&(subnqn.clone(), cntlid)).cloned()
    }

    fn all_controllers(&self) -> Vec<Rc<Controller>> {
        self.controllers.borrow().values().cloned().collect()
    }

    pub(crate) fn controllers_of(&self, subsystem: &Rc<Subsystem>) -> Vec<Rc<Controller>> {
        let (controllers, nqn) = (self.controllers.borrow(), &subsystem.config.nqn);
        let named = controllers.range((nqn.clone(), 0)..=(nqn.clone(), u16::MAX));
        let named = named.map(|(_, controller)| controller);
        named
            .filter(|controller| controller.is_of(subsystem))
            .cloned()
            .collect()
    }

    /// Ends every association of a host with `subsystem`.
    pub(crate) fn close_associations(&self, subsystem: &Rc<Subsystem>, hostnqn: &Nqn, hostid: HostId) {
        for controller in self.controllers_of(subsystem) {
            let association = controller.association();
            if association.hostid == hostid && association.hostnqn == *hostnqn {
                controller.close("the host has connected again");
            }
        }
    }

    fn namespace_event(&self, subsystem: &Rc<Subsystem>, nsid: u32) {
        for controller in self.controllers_of(subsystem) {
            controller.namespace_changed(nsid);
        }
    }

    fn expect_subsystem(&self, subnqn: &Nqn) -> Result<Rc<Subsystem>, RegistryError> {
        self.subsystem(subnqn)
            .ok_or_else(|| RegistryError::NoSuchSubsystem(subnqn.clone()))
    }

    fn expect_namespace(&self, subsystem: &Subsystem, nsid: u32) -> Result<Rc<Namespace>, RegistryError> {
        let namespace = subsystem.namespaces.borrow().get(&nsid).cloned();
        namespace.ok_or_else(|| RegistryError::NoSuchNamespace {
            subnqn: subsystem.config.nqn.clone(),
            nsid,
        })
    }

    /// Passes reservation notices on to the controllers of the hosts concerned, as long as the namespace is
    /// presented.
    fn subscribe(
        self: &Rc<Self>,
        reserved: &crate::reservation::ReservedNamespace,
        subsystem: &Rc<Subsystem>,
        nsid: u32,
    ) {
        let registry: Weak<Self> = Rc::downgrade(self);
        let subsystem = Rc::downgrade(subsystem);
        reserved.subscribe(move |notice: Notice| {
            let (Some(registry), Some(subsystem)) = (registry.upgrade(), subsystem.upgrade()) else {
                return false;
            };
            if !subsystem.namespaces.borrow().contains_key(&nsid) {
                return false;
            }
            registry.notify(&subsystem.config.nqn, nsid, notice);
            true
        });
    }
}

impl Subsystem {
    pub(crate) fn allows(&self, hostnqn: &Nqn) -> bool {
        self.hosts.borrow().contains(hostnqn)
    }

    /// Whether the subsystem presents a drive, which may execute a host's writes in any order.
    pub(crate) fn has_drives(&self) -> bool {
        let namespaces = self.namespaces.borrow();
        namespaces
            .values()
            .any(|namespace| matches!(namespace.source, Source::Reserved(_)))
    }

    /// Whether the subsystem presents a [`Profile::SharedVolume`].
    pub(crate) fn has_shared_volumes(&self) -> bool {
        let namespaces = self.namespaces.borrow();
        namespaces
            .values()
            .any(|namespace| namespace.profile.get() == Profile::SharedVolume)
    }

    /// Whether a host may have only one association with the subsystem.
    pub(crate) fn is_single_path(&self) -> bool {
        let namespaces = self.namespaces.borrow();
        namespaces
            .values()
            .any(|namespace| matches!(&namespace.source, Source::Reserved(drive) if drive.is_single_path()))
    }

    /// Returns how many commands of a host's dropped connections may still be in flight when its next Connect completes. A
    /// volume executes writes in their order of arrival, whichever connection they came by, so it only needs a bound on
    /// their number.
    pub(crate) fn dropped_max(&self) -> usize {
        if self.has_drives() || self.devices_reorder {
            0
        } else {
            VOLUME_DROPPED_MAX
        }
    }

    /// Returns the count of commands that a host's dropped connections still have in devices.
    pub(crate) fn outstanding(&self, hostnqn: &Nqn, hostid: HostId) -> Rc<Outstanding> {
        let mut all = self.outstanding.borrow_mut();
        // Hosts come and go with fresh identifiers, so forget the hosts that have neither connections nor commands.
        all.retain(|_, outstanding| Rc::strong_count(outstanding) > 1 || outstanding.dropped() > 0);
        Rc::clone(all.entry((hostnqn.clone(), hostid)).or_default())
    }

    /// Returns the subsystem's ANA log page on this node.
    pub(crate) fn ana_log(&self, groups_only: bool) -> AnaLog {
        let namespaces = self.namespaces.borrow();
        let groups = self.ana_groups.borrow();
        let groups = groups
            .iter()
            .map(|(&anagrpid, group)| AnaGroup {
                anagrpid,
                change_count: group.change_count.get(),
                state: group.state.get(),
                nsids: namespaces
                    .values()
                    .filter(|namespace| !groups_only && namespace.ana_group == anagrpid)
                    .map(|namespace| namespace.nsid)
                    .collect(),
            })
            .collect();
        AnaLog {
            change_count: self.ana_change_count.get(),
            groups,
        }
    }
}

fn in_range(what: &'static str, value: u32, max: u32) -> Result<(), RegistryError> {
    if (1..=max).contains(&value) {
        Ok(())
    } else {
        Err(RegistryError::OutOfRange { what, value, max })
    }
}
