//! The RDMA network of this machine, through rdma-core.

#![allow(
    unsafe_code,
    reason = "calls into rdma-core, and memory that a card reads and writes"
)]

mod abi;
mod connection;
mod endpoint;
mod invalidation;
mod listener;
mod memory;

use std::future::poll_fn;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use futures_util::FutureExt as _;
use futures_util::future::LocalBoxFuture;
use rustix::process::{Resource, getrlimit};
use rustix::thread::{CapabilitySet, capabilities};
use weft_proto::fabrics::TransportType;

use self::abi::{Library, event};
use self::connection::ConnectionId;
use self::endpoint::VerbsEndpoint;
use self::listener::VerbsListener;
use crate::endpoint::{Endpoint, Fabric, Listener};

/// The least limit of locked memory that is accepted: enough for about 80 queues of hosts, and as much for nodes.
const LOCKED_BYTES_MIN: u64 = 256 << 20;

/// Why RDMA cannot be used on this machine, and what to do about it.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Unavailable {
    /// rdma-core is not installed.
    #[error("cannot load librdmacm ({0}); install rdma-core (on Debian: librdmacm1 and ibverbs-providers)")]
    Library(String),
    /// The connection manager finds no device, or cannot be opened.
    #[error(
        "no RDMA device can be opened ({0}); check `rdma link`, load the module rdma_ucm, and allow access to \
         /dev/infiniband"
    )]
    Device(String),
    /// The address belongs to no RDMA device.
    #[error("no RDMA device has the address {0}; `rdma link` shows the network interfaces that have one")]
    Address(IpAddr),
    /// The device speaks iWARP.
    #[error(
        "the RDMA device uses iWARP, and Weft serves only RoCE and InfiniBand; switch the card to RoCE, or use TCP"
    )]
    Iwarp,
    /// The process may lock only so many bytes.
    #[error(
        "the limit of locked memory is {} KiB, and RDMA needs at least {} MiB; set LimitMEMLOCK=infinity in the unit, \
         run `ulimit -l unlimited`, or grant CAP_IPC_LOCK",
        .0 >> 10,
        LOCKED_BYTES_MIN >> 20
    )]
    LockedMemory(u64),
    /// More than half of this limit of locked memory is in use.
    #[error(
        "half of the {} MiB of locked memory are in use, so hosts get no more RDMA queues; set LimitMEMLOCK=infinity in \
         the unit, or connect with fewer queues",
        .0 >> 20
    )]
    HalfLocked(u64),
}

/// The machine's RDMA devices. The library is loaded at the first use.
#[derive(Clone, Copy, Debug, Default)]
pub struct Verbs;

impl Verbs {
    /// Returns the machine's RDMA network if `transport` needs it.
    #[must_use]
    pub fn for_transport(transport: TransportType) -> Option<Arc<dyn Fabric>> {
        match transport {
            TransportType::Tcp => None,
            TransportType::Rdma => Some(Arc::new(Self)),
        }
    }

    /// Checks that this process can use RDMA, and that it can listen at `address` if one is given.
    pub fn check(address: Option<IpAddr>) -> Result<(), Unavailable> {
        let library = Library::get()?;
        let device = |error: io::Error| Unavailable::Device(error.to_string());
        let mut id = ConnectionId::new(library).map_err(device)?;
        if let Some(address) = address.filter(|address| !address.is_unspecified())
            && (id.bind(SocketAddr::new(address, 0)).is_err() || id.device().is_null())
        {
            return Err(Unavailable::Address(address));
        }
        id.check_target_device()?;
        match locked_bytes_max() {
            Some(limit) if limit < LOCKED_BYTES_MIN => Err(Unavailable::LockedMemory(limit)),
            _ => Ok(()),
        }
    }

    /// Checks that a host may have another queue. Half of a finite limit of locked memory is kept for the queues between
    /// nodes, which register more as their load grows.
    pub fn check_room_for_hosts() -> Result<(), Unavailable> {
        room_for_hosts(memory::registered_bytes(), locked_bytes_max())
    }
}

fn locked_bytes_max() -> Option<u64> {
    let is_exempt = capabilities(None).is_ok_and(|own| own.effective.contains(CapabilitySet::IPC_LOCK));
    getrlimit(Resource::Memlock).current.filter(|_| !is_exempt)
}

fn room_for_hosts(registered_bytes: u64, limit: Option<u64>) -> Result<(), Unavailable> {
    let exceeded = limit.filter(|limit| registered_bytes > limit / 2);
    exceeded.map_or(Ok(()), |limit| Err(Unavailable::HalfLocked(limit)))
}

impl Fabric for Verbs {
    fn listen(&self, address: SocketAddr) -> io::Result<Box<dyn Listener>> {
        Self::check(Some(address.ip())).map_err(io::Error::other)?;
        let library = Library::get().map_err(io::Error::other)?;
        Ok(Box::new(VerbsListener::bind(library, address)?))
    }

    fn resolve(&self, address: SocketAddr) -> LocalBoxFuture<'static, io::Result<Box<dyn Endpoint>>> {
        async move {
            let mut id = ConnectionId::new(Library::get().map_err(io::Error::other)?)?;
            id.resolve_address(address)?;
            poll_fn(|cx| id.poll_expected(cx, event::ADDR_RESOLVED)).await?;
            id.resolve_route()?;
            poll_fn(|cx| id.poll_expected(cx, event::ROUTE_RESOLVED)).await?;
            let endpoint: Box<dyn Endpoint> = Box::new(VerbsEndpoint::new(id, 0, None));
            Ok(endpoint)
        }
        .boxed_local()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hosts_get_half_of_a_finite_limit() {
        assert_eq!(room_for_hosts(u64::MAX, None), Ok(()));
        assert_eq!(room_for_hosts(128, Some(256)), Ok(()));
        assert_eq!(room_for_hosts(129, Some(256)), Err(Unavailable::HalfLocked(256)));
    }
}
