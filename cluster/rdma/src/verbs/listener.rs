//! A listener of the connection manager. It binds again when its device or address has changed.

use std::io;
use std::net::SocketAddr;
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use tokio::time::Sleep;

use super::abi::{Library, event};
use super::connection::ConnectionId;
use super::endpoint::VerbsEndpoint;
use crate::endpoint::{Incoming, Listener};

/// Connection requests that may wait. A host makes one for each of its CPUs.
const BACKLOG: i32 = 1024;

/// The pause between two attempts to bind again.
const REBIND_PAUSE: Duration = Duration::from_secs(1);

enum State {
    Listening(ConnectionId),
    Unbound(Pin<Box<Sleep>>),
}

pub(super) struct VerbsListener {
    library: &'static Library,
    address: SocketAddr,
    state: State,
    /// The private data that rejects a request which the caller has not replied to.
    rejection: Vec<u8>,
}

fn listen(library: &'static Library, address: SocketAddr) -> io::Result<ConnectionId> {
    let mut id = ConnectionId::new(library)?;
    id.bind(address)?;
    id.listen(BACKLOG)?;
    Ok(id)
}

impl VerbsListener {
    pub(super) fn bind(library: &'static Library, address: SocketAddr) -> io::Result<Self> {
        let id = listen(library, address)?;
        Ok(Self {
            library,
            address: SocketAddr::new(address.ip(), id.local_address()?.port()),
            state: State::Listening(id),
            rejection: Vec::new(),
        })
    }

    fn unbind(&mut self) {
        self.state = State::Unbound(Box::pin(tokio::time::sleep(REBIND_PAUSE)));
    }
}

impl Drop for VerbsListener {
    /// Rejects the requests that wait. The kernel would reject them without a reason.
    fn drop(&mut self) {
        let State::Listening(listening) = &mut self.state else {
            return;
        };
        while let Ok(event) = listening.try_event() {
            if event.kind != event::CONNECT_REQUEST {
                continue;
            }
            // SAFETY: as in `poll_request`.
            let adopted = unsafe { ConnectionId::adopt(self.library, event.id, &self.rejection) };
            if let Ok(mut id) = adopted {
                id.reject(&self.rejection);
            }
        }
    }
}

impl Listener for VerbsListener {
    fn address(&self) -> SocketAddr {
        self.address
    }

    fn set_default_rejection(&mut self, private_data: &[u8]) {
        self.rejection = private_data.to_vec();
    }

    fn poll_request(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<Incoming>> {
        loop {
            match &mut self.state {
                State::Listening(id) => {
                    let event = ready!(id.poll_event(cx))?;
                    if event.kind != event::CONNECT_REQUEST {
                        tracing::warn!(address = %self.address, "the RDMA device was removed or changed; binding again");
                        self.unbind();
                        continue;
                    }
                    // SAFETY: the identifier is that of an acknowledged request, and is not used here again.
                    let id = unsafe { ConnectionId::adopt(self.library, event.id, &self.rejection) }?;
                    // A listener on all addresses learns the device only now.
                    let peer = id
                        .check_target_device()
                        .map_err(io::Error::other)
                        .and_then(|()| id.peer_address());
                    let endpoint = VerbsEndpoint::new(id, event.reads_max, Some(self.rejection.clone()));
                    return Poll::Ready(Ok(Incoming {
                        peer: peer?,
                        endpoint: Box::new(endpoint),
                        private_data: event.private_data,
                    }));
                }
                State::Unbound(pause) => {
                    ready!(pause.as_mut().poll(cx));
                    match listen(self.library, self.address) {
                        Ok(id) => {
                            tracing::info!(address = %self.address, "listening for RDMA again");
                            self.state = State::Listening(id);
                        }
                        Err(_) => self.unbind(),
                    }
                }
            }
        }
    }
}
