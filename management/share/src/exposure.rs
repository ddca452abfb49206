//! What the network sees of this machine's shares: their floating addresses, and the packet filter before their ports.

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsStr;
use std::net::{Ipv4Addr, SocketAddrV4};
use std::time::{Duration, Instant};

use anyhow::{Context as _, ensure};
use ipnet::{IpNet, Ipv4Net};
use weft_host::tools;
use weft_proto::id::VolumeId;
use weft_state::hosts::Network;
use weft_state::shares::NFS_PORT;

use crate::netfilter::{replace_table, run_script};

const TABLE: &str = "weft_shares";

/// The kernel removes an address that was not renewed for this many seconds. So a service that hangs or was killed does not keep it.
const ADDRESS_SECONDS: u32 = 5;

const RENEWAL_INTERVAL: Duration = Duration::from_secs(1);

/// How often the filter is written again, since a reload of the machine's firewall may have removed it.
const FILTER_INTERVAL: Duration = Duration::from_secs(10);

/// A floating address on one of this machine's interfaces.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Floating {
    interface: String,
    /// It has the prefix of the interface's own address, and so is a secondary address. A client on this machine then connects
    /// from the interface's own address, which stays when the share moves.
    address: Ipv4Net,
}

fn interfaces() -> Vec<(String, Ipv4Net)> {
    let all = if_addrs::get_if_addrs().unwrap_or_default().into_iter();
    let usable = all.filter(|own| own.is_oper_up() && own.name != "lo");
    let networks = usable.filter_map(|own| match own.addr {
        if_addrs::IfAddr::V4(address) => Some((own.name, Ipv4Net::new(address.ip, address.prefixlen).ok()?)),
        if_addrs::IfAddr::V6(_) => None,
    });
    networks
        .filter(|(_, network)| (1..31).contains(&network.prefix_len()))
        .collect()
}

/// Returns the networks in which this machine can take a floating address.
pub(crate) fn networks() -> BTreeSet<Network> {
    interfaces()
        .into_iter()
        .map(|(_, network)| IpNet::V4(network).into())
        .collect()
}

/// Returns this machine's addresses.
pub(crate) fn addresses() -> BTreeSet<Ipv4Addr> {
    interfaces()
        .into_iter()
        .map(|(_, network)| network.addr())
        .collect()
}

impl Floating {
    /// Chooses the interface for `address`.
    pub(crate) fn new(address: Ipv4Addr) -> anyhow::Result<Self> {
        let near = interfaces()
            .into_iter()
            .filter(|(_, network)| network.contains(&address));
        let (interface, network) = near
            .max_by_key(|(_, network)| network.prefix_len())
            .with_context(|| format!("no interface is in the network of {address}"))?;
        ensure!(
            address != network.network() && address != network.broadcast(),
            "{address} stands for the whole network {}; give the share another address",
            network.trunc()
        );
        Ok(Self {
            // An address with a label is listed as `INTERFACE:LABEL`.
            interface: interface.split(':').next().unwrap_or_default().to_owned(),
            address: Ipv4Net::new(address, network.prefix_len())?,
        })
    }

    /// Checks that this machine does not have the address for another purpose. An address of a share has a lifetime.
    pub(crate) fn check_not_permanent(&self) -> anyhow::Result<()> {
        let address = self.address.addr().to_string();
        let found = tools::run(
            "ip",
            &[&"-oneline", &"address", &"show", &"permanent", &"to", &address],
        )?;
        ensure!(
            found.is_empty(),
            "this machine already has the address {address}; give the share another address"
        );
        Ok(())
    }

    /// Checks that no other machine replies for the address within `patience`. If `follows_server`, that server's address may expire first.
    pub(crate) fn check_unused(&self, patience: Duration, follows_server: bool) -> anyhow::Result<()> {
        let address = self.address.addr().to_string();
        // arping's own timeout is in whole seconds.
        let seconds = patience.as_secs_f32().to_string();
        let question: [&dyn AsRef<OsStr>; 8] = [
            &seconds,
            &"arping",
            &"-q",
            &"-D",
            &"-c1",
            &"-I",
            &self.interface,
            &address,
        ];
        let started = Instant::now();
        while tools::output("timeout", &question)?.status.code() == Some(1) {
            ensure!(
                follows_server && started.elapsed() < Duration::from_secs(u64::from(ADDRESS_SECONDS) + 1),
                "another machine has the address {address}; give the share another address"
            );
            std::thread::sleep(patience);
        }
        Ok(())
    }

    /// Tells the network that the address is here, for longer than a former server may still claim it.
    pub(crate) fn announce(&self) {
        let interface = self.interface.clone();
        let address = self.address.addr().to_string();
        std::thread::spawn(move || {
            // Each call takes a second, and fails once the share has left and the address is no longer this machine's.
            for _ in 0..ADDRESS_SECONDS + 2 {
                if tools::run(
                    "arping",
                    &[&"-q", &"-U", &"-c1", &"-w1", &"-I", &interface, &address],
                )
                .is_err()
                {
                    return;
                }
            }
        });
    }
}

/// How one share is exposed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Port {
    pub(crate) endpoint: SocketAddrV4,
    /// The address that this machine has for the share.
    pub(crate) floating: Option<Floating>,
    /// The machines that reach the port. Others get no reply, since an NFS client waits for seconds after a refusal.
    pub(crate) clients: Vec<Network>,
}

/// The ports of all shares.
#[derive(Default)]
pub(crate) struct Exposure {
    ports: BTreeMap<VolumeId, Port>,
    /// The filter that was last written, and when.
    filter: Option<(String, Instant)>,
    renewed_at: Option<Instant>,
}

impl Exposure {
    /// Exposes a share as `port` says. The filter comes before a new address, and goes after a former one.
    pub(crate) fn set(&mut self, id: VolumeId, port: Option<Port>) -> anyhow::Result<()> {
        let floating = |port: Option<&Port>| port.and_then(|port| port.floating.clone());
        let former = floating(self.ports.get(&id));
        let next = floating(port.as_ref());
        if let Some(Floating { interface, address }) = former.as_ref().filter(|_| former != next) {
            // The address may have expired already.
            let _ = run_script(
                "ip",
                &["-batch", "-"],
                &format!("address delete {address} dev {interface}\n"),
            );
        }
        match port {
            Some(port) => self.ports.insert(id, port),
            None => self.ports.remove(&id),
        };
        self.write_filter()?;
        if next.is_some() && former != next {
            self.renew_addresses()?;
        }
        Ok(())
    }

    /// Takes a share's address away, and lets no client in. The port stays filtered.
    pub(crate) fn close(&mut self, id: VolumeId) -> anyhow::Result<()> {
        let closed = self.ports.get(&id).map(|port| Port {
            endpoint: port.endpoint,
            floating: None,
            clients: Vec::new(),
        });
        self.set(id, closed)
    }

    /// Renews what is due.
    pub(crate) fn maintain(&mut self) -> anyhow::Result<()> {
        self.write_filter()?;
        if self.renewed_at.is_none_or(|at| at.elapsed() >= RENEWAL_INTERVAL) {
            self.renew_addresses()?;
        }
        Ok(())
    }

    fn renew_addresses(&mut self) -> anyhow::Result<()> {
        self.renewed_at = Some(Instant::now());
        let lines = self.ports.values().filter_map(|port| {
            let Floating { interface, address } = port.floating.as_ref()?;
            Some(format!("address replace {address} dev {interface} valid_lft {ADDRESS_SECONDS} preferred_lft {ADDRESS_SECONDS}\n"))
        });
        let script = String::from_iter(lines);
        if script.is_empty() {
            return Ok(());
        }
        run_script("ip", &["-force", "-batch", "-"], &script)
    }

    fn write_filter(&mut self) -> anyhow::Result<()> {
        let chains = filter(self.ports.values());
        let is_current = |(written, at): &(String, Instant)| {
            *written == chains && (chains.is_empty() || at.elapsed() < FILTER_INTERVAL)
        };
        if self.filter.as_ref().is_some_and(is_current) {
            return Ok(());
        }
        replace_table(TABLE, &chains)?;
        self.filter = Some((chains, Instant::now()));
        Ok(())
    }
}

/// Returns the chains that admit each port's clients; those of a claim only from privileged ports.
/// Root on this machine is admitted for the service's probes.
fn filter<'a>(ports: impl Iterator<Item = &'a Port>) -> String {
    let mut rules = String::new();
    for Port {
        endpoint, clients, ..
    } in ports
    {
        let target = format!("ip daddr {} tcp dport {}", endpoint.ip(), endpoint.port());
        // A set may have no intervals that overlap.
        let is_covered = |network: &&Network| {
            clients
                .iter()
                .any(|other| other != *network && other.covers(**network))
        };
        let sources = Network::list(clients.iter().filter(|network| !is_covered(network)));
        if !sources.is_empty() {
            // Proxmox VE connects from any port to see whether a storage is online. NFS-Ganesha refuses such a connection's calls.
            let from = if endpoint.port() == NFS_PORT {
                ""
            } else {
                "tcp sport < 1024"
            };
            rules += &format!("{target} {from} ip saddr {{ {sources} }} accept\n");
        }
        rules += &format!("{target} iif lo tcp sport < 600 accept\n{target} drop\n");
    }
    if rules.is_empty() {
        return rules;
    }
    format!("chain input {{\ntype filter hook input priority filter - 10\n{rules}}}\n")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_filter_names_no_network_twice_and_drops_the_rest() {
        let port = |clients: &[&str]| Port {
            endpoint: "10.0.0.50:2049".parse().unwrap(),
            floating: None,
            clients: clients.iter().map(|text| text.parse().unwrap()).collect(),
        };
        let open = filter([port(&["10.0.0.0/24", "10.0.0.7", "10.9.0.1"])].iter());
        assert!(open.contains("{ 10.0.0.0/24, 10.9.0.1 } accept"), "{open}");
        let closed = filter([port(&[])].iter());
        assert!(
            !closed.contains("saddr") && closed.contains("dport 2049 drop"),
            "{closed}"
        );
        assert_eq!(filter([].iter()), "");
    }
}
