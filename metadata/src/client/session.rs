//! An incarnation's session with the leader: heartbeats, by which it counts as alive, and the search for who leads.

use std::pin::pin;
use std::time::Duration;

use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use tokio::sync::watch;
use tokio::time::Instant;
use weft_proto::grpc::metadata as grpc;
use weft_proto::id::IncarnationId;
use weft_state::Level;
use weft_state::leader::HEARTBEAT;

use super::{MetadataClient, PAUSE};

/// Until a leader counts as gone for a session, and until a session counts as not begun. Both together stay below the
/// second that a new leader gives sessions to come: else a leader that hangs would take live agents with it.
pub(super) const SESSION_SILENCE: Duration = Duration::from_millis(600);
const SESSION_ATTEMPT: Duration = Duration::from_millis(300);
const _: () = assert!(
    SESSION_SILENCE.as_millis() + SESSION_ATTEMPT.as_millis() < weft_state::leader::SILENCE.as_millis()
);
/// Pauses in which a session that looks for its leader asks everybody.
const SEARCH: usize = 6;
const _: () = assert!(
    SESSION_SILENCE.as_millis() + SEARCH as u128 * PAUSE.as_millis()
        < weft_state::leader::SILENCE.as_millis()
);

/// A session that a leader has answered.
pub(super) struct Session {
    address: String,
    heartbeat: grpc::Heartbeat,
    beats: tokio::sync::mpsc::Sender<grpc::Heartbeat>,
    replies: tonic::Streaming<grpc::HeartbeatReply>,
    /// Whether its incarnation has not been declared dead.
    is_live: bool,
}

impl MetadataClient {
    /// Begins a session with whoever leads. While nobody is held to, who is silent is not waited for: the next ones are asked
    /// a moment later, since several servers may have failed at once, and a new leader waits for a second.
    pub(super) async fn begin_session(&self, incarnation: IncarnationId) -> Session {
        let mut attempts = FuturesUnordered::new();
        loop {
            for _ in 0..self.breadth() {
                attempts.push(self.try_session(incarnation));
            }
            let mut pause = pin!(tokio::time::sleep(PAUSE));
            loop {
                tokio::select! {
                    Some(begun) = attempts.next() => if let Some(session) = begun {
                        return session;
                    },
                    () = &mut pause => break,
                }
            }
        }
    }

    /// How many members are asked at once for a session. Only voters know who leads, and there may be many others: all
    /// have been asked after [`SEARCH`] pauses, well within the second that a new leader gives sessions to come.
    fn breadth(&self) -> usize {
        let peers = self.lock();
        match peers.leader {
            Some(_) => 1,
            None => peers.addresses.len().div_ceil(SEARCH).max(1),
        }
    }

    /// Asks one member for a session; it has begun with the first answer.
    async fn try_session(&self, incarnation: IncarnationId) -> Option<Session> {
        let (address, mut stub) = self.pick()?;
        let (beats, received) = tokio::sync::mpsc::channel(4);
        let heartbeat = grpc::Heartbeat {
            incarnation: incarnation.0,
            max_level: Level::MAX.0,
        };
        // The first heartbeat goes with the request: the leader answers only when it has one.
        let _ = beats.try_send(heartbeat);
        let outbound = tokio_stream::wrappers::ReceiverStream::new(received);
        let first = async {
            let mut replies = stub.session(outbound).await?.into_inner();
            let reply = replies.message().await?;
            Ok::<_, tonic::Status>((replies, reply))
        };
        let Ok(Ok((replies, reply))) = tokio::time::timeout(SESSION_ATTEMPT, first).await else {
            self.failed(&address);
            return None;
        };
        let is_live = self.heard(&address, reply)?.live;
        Some(Session {
            address,
            heartbeat,
            beats,
            replies,
            is_live,
        })
    }

    /// What a member has answered to a heartbeat, if that member leads.
    fn heard(&self, address: &str, reply: Option<grpc::HeartbeatReply>) -> Option<grpc::HeartbeatAck> {
        use grpc::heartbeat_reply::Result::{Ack, Redirect};
        match reply.and_then(|reply| reply.result) {
            Some(Ack(ack)) => {
                self.leads(address);
                Some(ack)
            }
            Some(Redirect(redirect)) => {
                self.redirected(address, redirect.leader_address);
                None
            }
            None => {
                self.failed(address);
                None
            }
        }
    }

    /// Keeps one session, until it breaks.
    pub(super) async fn beat(&self, session: Session, live: &watch::Sender<bool>) {
        let Session {
            address,
            heartbeat,
            beats,
            mut replies,
            mut is_live,
        } = session;
        let mut due = Instant::now();
        let mut answered = Instant::now();
        while is_live {
            tokio::select! {
                () = tokio::time::sleep_until(due) => {
                    due = Instant::now() + HEARTBEAT;
                    // A leader that answers none of several heartbeats is not there any more.
                    let full = beats.try_send(heartbeat).is_err();
                    if full || answered.elapsed() > SESSION_SILENCE {
                        return self.failed(&address);
                    }
                }
                message = replies.message() => {
                    let Some(ack) = self.heard(&address, message.unwrap_or_default()) else {
                        return;
                    };
                    is_live = ack.live;
                    answered = Instant::now();
                    due = next_heartbeat(due, answered, ack);
                }
            }
        }
        live.send_replace(false);
    }
}

/// When to send the heartbeat that is `due`, after `ack` has come `now`: in the leader's round, unless that is later. An
/// answer that was long on its way must not make its leader wait.
fn next_heartbeat(due: Instant, now: Instant, ack: grpc::HeartbeatAck) -> Instant {
    match ack.next_round_us {
        0 => due,
        micros => due.min(now + Duration::from_micros(micros.into())),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_leader_may_bring_a_heartbeat_forward_and_never_put_it_off() {
        let now = Instant::now();
        let after = |ms| now + Duration::from_millis(ms);
        let asked_in = |next_round_us| {
            let ack = grpc::HeartbeatAck {
                next_round_us,
                ..grpc::HeartbeatAck::default()
            };
            next_heartbeat(after(150), now, ack)
        };
        assert_eq!(asked_in(30_000), after(30));
        assert_eq!(asked_in(199_000), after(150));
        assert_eq!(asked_in(u32::MAX), after(150));
        assert_eq!(asked_in(0), after(150), "a leader without a wish");
    }
}
