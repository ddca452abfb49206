//! The receiving side of a connection: which commands an agent submits, and which it refuses as stale.
//!
//! It stands in for `target/src/connection.rs` and uses the product's keep-alive timer. A host that abandoned a
//! connection has retried its commands on another path, so commands that are still in the socket must not take effect.
//! `docs/design/multipath.md` has the rules.

use std::pin::pin;
use std::rc::Rc;
use std::time::Duration;

use futures_util::future::select;
use weft_block::BlockError;
use weft_buffer::Bytes;
use weft_proto::id::IncarnationId;
use weft_target::silence::{Heard, Silence};
use weft_volume::seams::Timestamp;

use super::agent::Agent;
use super::connection::{Request, Socket};
use super::process::timestamp;
use super::route::Routes;

/// The peer of a connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Kind {
    /// A host, whose commands may be forwarded.
    Host,
    /// An agent that forwards for a host.
    Forwarder,
}

impl Agent {
    /// Accepts a connection. Returns the ID of the accepting process.
    pub(super) fn accept(self: &Rc<Self>, socket: &Rc<Socket>, kind: Kind, kato: Duration) -> IncarnationId {
        self.ends.add_socket(socket);
        self.process
            .spawn(Rc::clone(self).serve_connection(Rc::clone(socket), kind, kato));
        self.process.id
    }

    async fn serve_connection(self: Rc<Self>, socket: Rc<Socket>, kind: Kind, kato: Duration) {
        let routes = (kind == Kind::Host).then(|| Routes::new(Some(kato)));
        let now = || self.process.instant();
        let keep_alive = Silence::new(Some(kato), now());
        let mut drained = keep_alive.read_empty();
        let mut readable = socket.news.subscribe();
        'open: loop {
            drop(readable.borrow_and_update());
            let requests = socket.read();
            if requests.is_empty() {
                if socket.is_reset() {
                    break;
                }
                drained = keep_alive.read_empty();
                let expiry = keep_alive.deadline().map_or(Timestamp(u64::MAX), timestamp);
                let expiry = pin!(self.process.sleep_until(expiry));
                select(pin!(readable.changed()), expiry).await;
                // An expired timer ends the association even if the socket has data by now.
                if keep_alive.deadline().is_some_and(|deadline| deadline <= now()) {
                    break;
                }
                continue;
            }
            let arrived = now();
            let mut freshness = keep_alive.hear(arrived, drained);
            let is_closed = requests
                .iter()
                .any(|(request, _)| matches!(request, Request::End));
            if freshness == Heard::InTime && (is_closed || socket.is_reset()) {
                freshness = Heard::Late;
            }
            for (request, reply) in requests {
                let result = match (request, freshness) {
                    (_, Heard::Expired) | (Request::End, _) => break 'open,
                    (Request::KeepAlive, _) => Ok(Bytes::new()),
                    (Request::Command(command), Heard::InTime) => {
                        // Submitted here and not in the task, so that commands start in the order they were read.
                        let in_flight = match &routes {
                            Some(routes) => self.submit(routes, command, arrived),
                            None => self.submit_forwarded(&command),
                        };
                        let (agent, socket) = (Rc::clone(&self), Rc::clone(&socket));
                        self.process.spawn(async move {
                            let result = in_flight.await;
                            agent.cluster.reply_on(&socket, &agent.process, reply, result);
                        });
                        continue;
                    }
                    (Request::Command(_), Heard::Late) => Err(BlockError::NotReady),
                };
                self.cluster.reply_on(&socket, &self.process, reply, result);
            }
        }
        self.cluster.close_socket(&socket, self.node);
        if let Some(routes) = routes {
            routes.close();
        }
    }
}
