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
        })
    }

    fn unbind(&mut self) {
        self.state = State::Unbound(Box::pin(tokio::time::sleep(REBIND_PAUSE)));
    }
}

impl Listener for VerbsListener {
    fn address(&self) -> SocketAddr {
        self.address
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
                    let id = unsafe { ConnectionId::adopt(self.library, event.id) }?;
                    return Poll::Ready(Ok(Incoming {
                        peer: id.peer_address()?,
                        endpoint: Box::new(VerbsEndpoint::new(id, event.reads_max)),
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
