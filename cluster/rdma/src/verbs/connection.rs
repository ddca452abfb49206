//! A connection identifier (`rdma_cm_id`) of the RDMA connection manager, with an event channel of its own.

use std::ffi::CStr;
use std::net::SocketAddr;
use std::os::fd::{BorrowedFd, RawFd};
use std::task::{Context, Poll, ready};
use std::{io, ptr};

use rustix::net::SocketAddrAny;
use rustix::net::addr::SocketAddrStorage;
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;

use super::Unavailable;
use super::abi::{
    self, CmId, DeviceContext, EventChannel, Library, PS_TCP, check_created, check_errno, event,
};
use crate::endpoint::Rejected;

/// The time limit for resolving an address, and again for its route.
const RESOLVE_MS: i32 = 2000;

/// A lost packet is repeated after 4.096 µs × 2^15 = 134 ms, which a card may stretch fourfold. That is within a lease. The
/// default of Linux 6.1 is 2.1 s.
const ACK_TIMEOUT_EXPONENT: u8 = 15;

/// A file descriptor that rdma-core owns. It is registered with the runtime of the thread that polls it.
pub(super) struct Descriptor {
    fd: RawFd,
    registered: Option<AsyncFd<RawFd>>,
}

impl Descriptor {
    /// Makes `fd` non-blocking.
    ///
    /// # Safety
    /// `fd` must stay open until the `Descriptor` is dropped or has left its runtime.
    pub(super) unsafe fn new(fd: RawFd) -> io::Result<Self> {
        // SAFETY: the caller keeps `fd` open.
        rustix::io::ioctl_fionbio(unsafe { BorrowedFd::borrow_raw(fd) }, true)?;
        Ok(Self { fd, registered: None })
    }

    /// Calls `read` when the descriptor is readable, and returns the first result that is not `WouldBlock`.
    pub(super) fn poll_read<T>(
        &mut self,
        cx: &mut Context<'_>,
        mut read: impl FnMut() -> io::Result<T>,
    ) -> Poll<io::Result<T>> {
        let registered = match &mut self.registered {
            Some(registered) => registered,
            // SAFETY: the caller of `new` keeps the descriptor open.
            none => none.insert(unsafe { AsyncFd::register_with_interest(self.fd, Interest::READABLE) }?),
        };
        loop {
            if let Ok(result) = ready!(registered.poll_read_ready(cx))?.try_io(|_| read()) {
                return Poll::Ready(result);
            }
        }
    }

    pub(super) fn leave_runtime(&mut self) {
        self.registered = None;
    }
}

/// A copy of a connection manager event. The original has been acknowledged.
pub(super) struct Event {
    pub(super) kind: i32,
    status: i32,
    /// The identifier that the event concerns. For a connection request, this is a new identifier.
    pub(super) id: *mut CmId,
    pub(super) private_data: Vec<u8>,
    /// The number of RDMA Reads that the peer serves at once.
    pub(super) reads_max: u8,
}

pub(super) struct ConnectionId {
    pub(super) library: &'static Library,
    pub(super) id: *mut CmId,
    channel: *mut EventChannel,
    descriptor: Descriptor,
}

// SAFETY: rdma-core's objects are not tied to a thread, and this struct is the only owner of its identifier and channel.
unsafe impl Send for ConnectionId {}

impl ConnectionId {
    pub(super) fn new(library: &'static Library) -> io::Result<Self> {
        let mut created = Self::with_channel(library)?;
        // SAFETY: the channel is valid, and `id` is a valid location for the result.
        check_errno(unsafe {
            (library.rdma_create_id)(created.channel, &raw mut created.id, ptr::null_mut(), PS_TCP)
        })?;
        created.set_ack_timeout();
        Ok(created)
    }

    /// Moves the identifier of a connection request from the listener's event channel to a new channel. If that fails, the
    /// request is rejected with the private data `rejection`.
    ///
    /// # Safety
    /// `id` must come from an acknowledged request. This call takes ownership of `id`, even if it fails.
    pub(super) unsafe fn adopt(
        library: &'static Library,
        id: *mut CmId,
        rejection: &[u8],
    ) -> io::Result<Self> {
        // SAFETY: the caller has passed on its ownership of the identifier, and the rejection outlives the call.
        let mut adopted = Self::with_channel(library).inspect_err(|_| unsafe {
            (library.rdma_reject)(
                id,
                rejection.as_ptr(),
                u8::try_from(rejection.len()).unwrap_or(u8::MAX),
            );
            (library.rdma_destroy_id)(id);
        })?;
        adopted.id = id;
        // SAFETY: the identifier and the channel are valid, and every event of the identifier has been acknowledged.
        check_errno(unsafe { (library.rdma_migrate_id)(id, adopted.channel) })
            .inspect_err(|_| adopted.reject(rejection))?;
        adopted.set_ack_timeout();
        Ok(adopted)
    }

    fn set_ack_timeout(&mut self) {
        let mut exponent = ACK_TIMEOUT_EXPONENT;
        let value = (&raw mut exponent).cast();
        // SAFETY: the identifier is valid, and the option's value is one byte.
        let set = unsafe {
            (self.library.rdma_set_option)(self.id, abi::OPTION_ID, abi::OPTION_ID_ACK_TIMEOUT, value, 1)
        };
        if let Err(error) = check_errno(set) {
            tracing::debug!(%error, "cannot set the RDMA acknowledgement timeout");
        }
    }

    /// Checks that a target can work on the identifier's device, if an address has selected a device.
    pub(super) fn check_target_device(&self) -> Result<(), Unavailable> {
        // SAFETY: a context and its device live as long as the library.
        let transport = unsafe {
            self.device()
                .as_ref()
                .map(|context| (*context.device).transport_type)
        };
        transport.map_or(Ok(()), check_target_transport)
    }

    /// Rejects the connection request that this identifier stands for.
    pub(super) fn reject(&mut self, private_data: &[u8]) {
        let len = u8::try_from(private_data.len()).unwrap_or(u8::MAX);
        // SAFETY: the identifier is valid, and the private data outlives the call. If the call fails, the peer is rejected
        // without a reason when the identifier is destroyed.
        unsafe { (self.library.rdma_reject)(self.id, private_data.as_ptr(), len) };
    }

    fn with_channel(library: &'static Library) -> io::Result<Self> {
        // SAFETY: the channel is checked before it is used. `drop` leaves the runtime before it closes the descriptor.
        unsafe {
            let channel = check_created((library.rdma_create_event_channel)())?;
            let descriptor = Descriptor::new((*channel).fd);
            Ok(Self {
                library,
                id: ptr::null_mut(),
                channel,
                descriptor: descriptor.inspect_err(|_| (library.rdma_destroy_event_channel)(channel))?,
            })
        }
    }

    /// Returns the RDMA device, or null until binding or resolving an address has selected a device.
    pub(super) fn device(&self) -> *mut DeviceContext {
        // SAFETY: the identifier is valid.
        unsafe { (*self.id).verbs }
    }

    pub(super) fn local_address(&self) -> io::Result<SocketAddr> {
        // SAFETY: the identifier is valid, and the library has initialised its addresses.
        unsafe { socket_address(&raw const (*self.id).src_addr) }
    }

    pub(super) fn peer_address(&self) -> io::Result<SocketAddr> {
        // SAFETY: as in `local_address`.
        unsafe { socket_address(&raw const (*self.id).dst_addr) }
    }

    pub(super) fn bind(&mut self, address: SocketAddr) -> io::Result<()> {
        let address = SocketAddrAny::from(address);
        // SAFETY: the identifier is valid, and the address outlives the call.
        check_errno(unsafe { (self.library.rdma_bind_addr)(self.id, address.as_ptr()) })
    }

    pub(super) fn listen(&mut self, backlog: i32) -> io::Result<()> {
        // SAFETY: the identifier is valid.
        check_errno(unsafe { (self.library.rdma_listen)(self.id, backlog) })
    }

    pub(super) fn resolve_address(&mut self, address: SocketAddr) -> io::Result<()> {
        let address = SocketAddrAny::from(address);
        // SAFETY: the identifier is valid, and the address outlives the call. The source may be null.
        check_errno(unsafe {
            (self.library.rdma_resolve_addr)(self.id, ptr::null(), address.as_ptr(), RESOLVE_MS)
        })
    }

    pub(super) fn resolve_route(&mut self) -> io::Result<()> {
        // SAFETY: the identifier is valid.
        check_errno(unsafe { (self.library.rdma_resolve_route)(self.id, RESOLVE_MS) })
    }

    /// Asks the kernel for the next event. The error is `WouldBlock` if there is none.
    pub(super) fn try_event(&mut self) -> io::Result<Event> {
        // SAFETY: the channel is valid.
        unsafe { read_event(self.library, self.channel) }
    }

    pub(super) fn poll_event(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<Event>> {
        // SAFETY: the channel is valid.
        let read = || unsafe { read_event(self.library, self.channel) };
        self.descriptor.poll_read(cx, read)
    }

    /// Waits for the next event, and returns its private data. An event of a kind other than `expected` is an error.
    pub(super) fn poll_expected(&mut self, cx: &mut Context<'_>, expected: i32) -> Poll<io::Result<Vec<u8>>> {
        let event = ready!(self.poll_event(cx))?;
        if event.kind == expected {
            return Poll::Ready(Ok(event.private_data));
        }
        if event.kind == event::REJECTED {
            let private_data = event.private_data;
            return Poll::Ready(Err(Rejected { private_data }.into()));
        }
        // SAFETY: `rdma_event_str` returns a static string for any value.
        let name = unsafe { CStr::from_ptr((self.library.rdma_event_str)(event.kind)) }.to_string_lossy();
        let message = match event.status {
            ..0 => format!("{name}: {}", io::Error::from_raw_os_error(-event.status)),
            status => format!("{name}: status {status}"),
        };
        Poll::Ready(Err(io::Error::new(io::ErrorKind::HostUnreachable, message)))
    }

    pub(super) fn leave_runtime(&mut self) {
        self.descriptor.leave_runtime();
    }
}

impl Drop for ConnectionId {
    fn drop(&mut self) {
        self.leave_runtime();
        // SAFETY: `self` owns the identifier and the channel. Every event has been acknowledged, so neither call blocks.
        unsafe {
            if !self.id.is_null() {
                (self.library.rdma_destroy_id)(self.id);
            }
            (self.library.rdma_destroy_event_channel)(self.channel);
        }
    }
}

/// On iWARP, the buffer of an RDMA Read must allow remote writes. A target's memory allows no remote access.
fn check_target_transport(transport: i32) -> Result<(), Unavailable> {
    if transport == abi::TRANSPORT_IWARP {
        Err(Unavailable::Iwarp)
    } else {
        Ok(())
    }
}

/// Copies the next event and acknowledges it.
///
/// # Safety
/// The channel must be valid.
unsafe fn read_event(library: &Library, channel: *mut EventChannel) -> io::Result<Event> {
    let mut raw = ptr::null_mut();
    // SAFETY: an event and its private data are valid until they are acknowledged.
    unsafe {
        check_errno((library.rdma_get_cm_event)(channel, &raw mut raw))?;
        let conn = &(*raw).conn;
        let private_data = match conn.private_data.as_ref() {
            Some(_) => std::slice::from_raw_parts(conn.private_data, conn.private_data_len.into()).to_vec(),
            None => Vec::new(),
        };
        let event = Event {
            kind: (*raw).event,
            status: (*raw).status,
            id: (*raw).id,
            private_data,
            reads_max: conn.initiator_depth,
        };
        (library.rdma_ack_cm_event)(raw);
        Ok(event)
    }
}

/// # Safety
/// The storage must be initialised.
unsafe fn socket_address(storage: *const SocketAddrStorage) -> io::Result<SocketAddr> {
    // SAFETY: the caller's promise covers the whole storage.
    let address = unsafe { SocketAddrAny::read(storage, size_of::<SocketAddrStorage>() as u32) };
    Ok(SocketAddr::try_from(address)?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn iwarp_is_refused_by_name() {
        // InfiniBand and RoCE both have the transport type 0.
        assert_eq!(check_target_transport(0), Ok(()));
        assert!(
            check_target_transport(1)
                .unwrap_err()
                .to_string()
                .contains("iWARP")
        );
    }
}
