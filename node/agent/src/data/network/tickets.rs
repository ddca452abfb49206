//! Tickets, by which a node that has proved itself over TLS is recognised in an RDMA connection request.
//!
//! A ticket is random, is valid for one request, and expires within seconds. So one that is seen on the network is of
//! no use afterwards.

use std::collections::HashMap;
use std::time::{Duration, Instant};

use weft_proto::fabrics::rdma::{Ticket, Token};

/// Longer than a node tries to connect.
const LIFETIME: Duration = Duration::from_secs(10);

struct Issued<P> {
    holder: P,
    proof: Token,
    expires: Instant,
}

/// The tickets that have been issued and not used, with their holders.
pub(super) struct Tickets<P>(HashMap<Token, Issued<P>>);

impl<P> Tickets<P> {
    pub(super) fn new() -> Self {
        Self(HashMap::new())
    }

    pub(super) fn issue(&mut self, holder: P, now: Instant) -> Ticket {
        self.0.retain(|_, issued| issued.expires > now);
        let ticket = Ticket {
            request: rand::random(),
            proof: rand::random(),
        };
        let issued = Issued {
            holder,
            proof: ticket.proof,
            expires: now + LIFETIME,
        };
        self.0.insert(ticket.request, issued);
        ticket
    }

    /// Uses up the ticket of a request, and returns its holder and the proof to reply with.
    pub(super) fn redeem(&mut self, request: Token, now: Instant) -> Option<(P, Token)> {
        let issued = self.0.remove(&request).filter(|issued| issued.expires > now)?;
        Some((issued.holder, issued.proof))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_ticket_names_its_holder_once_and_only_until_it_expires() {
        let mut tickets = Tickets::new();
        let now = Instant::now();
        let [used, late, _forgotten] = ["a", "b", "c"].map(|holder| tickets.issue(holder, now));
        assert_eq!(tickets.redeem(used.proof, now), None);
        assert_eq!(tickets.redeem(used.request, now), Some(("a", used.proof)));
        assert_eq!(tickets.redeem(used.request, now), None);
        assert_eq!(tickets.redeem(late.request, now + LIFETIME), None);
        tickets.issue("d", now + LIFETIME);
        assert_eq!(tickets.0.len(), 1);
    }
}
