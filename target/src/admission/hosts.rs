//! The accounts of hosts that have passed any authentication that applies to them, by NQN.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::{Rc, Weak};

use weft_proto::nqn::Nqn;

use super::limits::{Exceeded, Limits};
use super::memory::Memory;
use super::pace::Pace;
use crate::registry::Subsystem;

/// The hosts that have connections, or writes of closed connections in a device.
#[derive(Default)]
pub(super) struct Hosts(RefCell<BTreeMap<Nqn, Host>>);

#[derive(Default)]
struct Host {
    connections: usize,
    /// By subsystem.
    controllers: BTreeMap<Nqn, usize>,
    pace: Rc<Pace>,
    /// Outlives the connections while their writes do, so that a reconnect does not renew the host's share.
    memory: Weak<Memory>,
}

/// Counts one queue against its host until it is dropped.
pub(super) struct HostQueue {
    hosts: Rc<Hosts>,
    hostnqn: Nqn,
    /// The subsystem, for an admin queue.
    controller_of: Option<Nqn>,
    pace: Rc<Pace>,
    memory: Rc<Memory>,
}

impl Subsystem {
    /// Whether this is a drive or an owner's subsystem. Their load is that of many hosts, and leases depend on them.
    pub(crate) fn serves_agents(&self) -> bool {
        self.config.traffic_keeps_alive
    }
}

impl Hosts {
    pub(super) fn connections(&self, hostnqn: &Nqn) -> usize {
        self.0.borrow().get(hostnqn).map_or(0, |host| host.connections)
    }

    pub(super) fn check(
        &self,
        limits: &Limits,
        hostnqn: &Nqn,
        subnqn: &Nqn,
        qid: u16,
    ) -> Result<(), Exceeded> {
        let hosts = self.0.borrow();
        let Some(host) = hosts.get(hostnqn) else {
            return Ok(());
        };
        let connections_max = limits.host_connections_max();
        if host.connections >= connections_max {
            return Err(Exceeded::HostConnections(connections_max));
        }
        if qid == 0 && host.controllers.get(subnqn) >= Some(&limits.host_controllers) {
            return Err(Exceeded::HostControllers(limits.host_controllers));
        }
        Ok(())
    }

    pub(super) fn add(self: &Rc<Self>, hostnqn: &Nqn, subnqn: &Nqn, qid: u16) -> HostQueue {
        let mut hosts = self.0.borrow_mut();
        if !hosts.contains_key(hostnqn) {
            hosts.retain(|_, host| host.memory.strong_count() > 0);
        }
        let host = hosts.entry(hostnqn.clone()).or_default();
        host.connections += 1;
        if qid == 0 {
            *host.controllers.entry(subnqn.clone()).or_default() += 1;
        }
        let memory = host.memory.upgrade().unwrap_or_default();
        host.memory = Rc::downgrade(&memory);
        HostQueue {
            hosts: Rc::clone(self),
            hostnqn: hostnqn.clone(),
            controller_of: (qid == 0).then(|| subnqn.clone()),
            pace: Rc::clone(&host.pace),
            memory,
        }
    }
}

impl HostQueue {
    pub(super) fn pace(&self) -> &Rc<Pace> {
        &self.pace
    }

    pub(super) fn memory(&self) -> &Rc<Memory> {
        &self.memory
    }
}

impl Drop for HostQueue {
    fn drop(&mut self) {
        let mut hosts = self.hosts.0.borrow_mut();
        let host = hosts
            .get_mut(&self.hostnqn)
            .expect("a host stays while it has a queue");
        host.connections -= 1;
        if let Some(subnqn) = &self.controller_of {
            let controllers = host
                .controllers
                .get_mut(subnqn)
                .expect("counted when it was added");
            *controllers -= 1;
            if *controllers == 0 {
                host.controllers.remove(subnqn);
            }
        }
    }
}
