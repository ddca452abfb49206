//! An incarnation's session with the leader: the heartbeats that show the incarnation is alive, and the search for the leader.

use std::collections::BTreeSet;
use std::pin::pin;
use std::time::Duration;

use futures_util::future::{Fuse, FusedFuture as _};
use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt as _, StreamExt as _};
use tokio::sync::mpsc::error::TrySendError;
use tokio::sync::watch;
use tokio::time::Instant;
use weft_leader::HEARTBEAT;
use weft_proto::grpc::metadata as grpc;
use weft_proto::id::IncarnationId;
use weft_state::Level;
use weft_state::healing::SILENCE;

use super::{MetadataClient, PAUSE, Stub, stub};

/// After the leader has been silent this long, the agent searches for another leader. The session stays open meanwhile: the
/// leader may only be slow, and new connections would slow it further.
pub(super) const SESSION_SILENCE: Duration = Duration::from_millis(600);
/// After the leader has been silent this long, the session is closed. The keep-alive closes a dead connection much sooner.
const SESSION_TIMEOUT: Duration = Duration::from_secs(10);
/// The number of pauses within which a search for the leader asks every candidate.
const SEARCH: usize = 6;
const _: () = assert!(SESSION_SILENCE.as_millis() + SEARCH as u128 * PAUSE.as_millis() < SILENCE.as_millis());

/// The pause in a search that has gone on for longer than an election takes.
const LONG_PAUSE: Duration = Duration::from_millis(100);
const _: () = assert!(SEARCH as u128 * LONG_PAUSE.as_millis() < SILENCE.as_millis());

/// A session whose first heartbeat a leader has acknowledged.
pub(super) struct Session {
    address: String,
    heartbeat: grpc::Heartbeat,
    beats: tokio::sync::mpsc::Sender<grpc::Heartbeat>,
    replies: tonic::Streaming<grpc::HeartbeatReply>,
    /// `false` if the leader has reported that the session's incarnation was declared dead.
    is_live: bool,
}

impl MetadataClient {
    /// Returns the last of the leader's heartbeat rounds up to `deadline`, or `deadline` if no round is known.
    ///
    /// The thread wakes for its heartbeat in each round anyway, so other periodic work is cheapest at that time.
    #[must_use]
    pub fn round_before(&self, deadline: Instant) -> Instant {
        self.lock()
            .round
            .map_or(deadline, |round| round_before(round, deadline))
    }

    /// Finds the leader, and starts a session.
    ///
    /// The search does not wait for a silent node, but asks the next node after a pause: several servers may have failed at
    /// once, and a new leader waits only one second for sessions. Each node gets one attempt at a time, so that a slow
    /// leader does not get more work.
    pub(super) async fn begin_session(&self, incarnation: IncarnationId) -> Session {
        self.search(incarnation, BTreeSet::new()).await
    }

    /// Like [`Self::begin_session`], without asking the nodes in `pending`.
    async fn search(&self, incarnation: IncarnationId, mut pending: BTreeSet<String>) -> Session {
        let mut attempts = FuturesUnordered::new();
        let started = Instant::now();
        loop {
            for _ in 0..self.breadth() {
                if let Some((address, route)) = self.pick_route(&pending) {
                    pending.insert(address.clone());
                    attempts.push(async move {
                        let session = self.try_session(address.clone(), stub(route), incarnation).await;
                        session.ok_or(address)
                    });
                }
            }
            let pause = if started.elapsed() < SILENCE {
                PAUSE
            } else {
                LONG_PAUSE
            };
            let mut pause = pin!(tokio::time::sleep(pause));
            loop {
                tokio::select! {
                    Some(begun) = attempts.next() => match begun {
                        Ok(session) => return session,
                        Err(address) => _ = pending.remove(&address),
                    },
                    () = &mut pause => break,
                }
            }
        }
    }

    /// Returns how many nodes to ask at once for a session. All candidates have been asked after [`SEARCH`] pauses, well
    /// within the second that a new leader waits for sessions.
    fn breadth(&self) -> usize {
        let peers = self.lock();
        match peers.leader {
            Some(_) => 1,
            None => peers.candidates().div_ceil(SEARCH).max(1),
        }
    }

    /// Scales `timeout`, which suits a node timeout of one second, to the cluster's node timeout. A slow leader is then not
    /// mistaken for a failed leader.
    fn scaled(&self, timeout: Duration) -> Duration {
        timeout * self.lock().node_timeout_seconds.max(1)
    }

    /// Asks one member for a session. Returns the session once the member has acknowledged a heartbeat as the leader.
    async fn try_session(
        &self,
        address: String,
        mut stub: Stub,
        incarnation: IncarnationId,
    ) -> Option<Session> {
        let (beats, received) = tokio::sync::mpsc::channel(4);
        let heartbeat = grpc::Heartbeat {
            incarnation: incarnation.0,
            max_level: Level::MAX.0,
        };
        // Send the first heartbeat with the request, because the leader replies only to heartbeats.
        let _ = beats.try_send(heartbeat);
        let outbound = tokio_stream::wrappers::ReceiverStream::new(received);
        let first = async {
            let mut replies = stub.session(outbound).await?.into_inner();
            let reply = replies.message().await?;
            Ok::<_, tonic::Status>((replies, reply))
        };
        // Keep sending heartbeats while waiting: a slow leader must receive them even before its first reply.
        let keep_beating = async {
            let until = Instant::now() + self.scaled(SESSION_TIMEOUT);
            while Instant::now() < until {
                tokio::time::sleep(HEARTBEAT).await;
                let _ = beats.try_send(heartbeat);
            }
        };
        let outcome = tokio::select! {
            outcome = first => outcome.ok(),
            () = keep_beating => None,
        };
        let Some((replies, reply)) = outcome else {
            self.failed(&address);
            return None;
        };
        let names_voters = reply
            .as_ref()
            .is_some_and(|reply| !reply.voter_addresses.is_empty());
        let is_live = self.heard(&address, reply)?.live;
        if !names_voters {
            // A leader of an older release names no voters and would not report a change of voters, so forget the known voters.
            self.lock().voters.clear();
        }
        Some(Session {
            address,
            heartbeat,
            beats,
            replies,
            is_live,
        })
    }

    /// Records a member's reply to a heartbeat. Returns the acknowledgement, or `None` unless that member leads.
    fn heard(&self, address: &str, reply: Option<grpc::HeartbeatReply>) -> Option<grpc::HeartbeatAck> {
        use grpc::heartbeat_reply::Result::{Ack, Redirect};
        let reply = reply.unwrap_or_default();
        match reply.result {
            Some(Ack(ack)) => {
                if !reply.voter_addresses.is_empty() {
                    self.lock().voters = reply.voter_addresses.into_iter().collect();
                }
                self.lock().node_timeout_seconds = ack.node_timeout_seconds;
                let until_round = Duration::from_micros(ack.next_round_us.into());
                self.lock().round = (!until_round.is_zero()).then(|| Instant::now() + until_round);
                self.leads(address);
                Some(ack)
            }
            Some(Redirect(redirect)) => {
                self.redirected(address, redirect);
                None
            }
            None => {
                self.failed(address);
                None
            }
        }
    }

    /// Sends the heartbeats of one session until the session ends. Returns the next session if another leader was found
    /// while this session's leader was silent.
    pub(super) async fn beat(&self, session: Session, live: &watch::Sender<bool>) -> Option<Session> {
        let Session {
            address,
            heartbeat,
            beats,
            mut replies,
            mut is_live,
        } = session;
        let mut due = Instant::now();
        let mut replied_at = Instant::now();
        let mut search = pin!(Fuse::terminated());
        while is_live {
            tokio::select! {
                biased;
                message = replies.message() => {
                    let ack = self.heard(&address, message.unwrap_or_default())?;
                    is_live = ack.live;
                    replied_at = Instant::now();
                    due = next_heartbeat(due, replied_at, ack);
                    search.set(Fuse::terminated());
                }
                () = tokio::time::sleep_until(due) => {
                    due = Instant::now() + HEARTBEAT;
                    let is_closed = matches!(beats.try_send(heartbeat), Err(TrySendError::Closed(_)));
                    if is_closed || replied_at.elapsed() > self.scaled(SESSION_TIMEOUT) {
                        self.failed(&address);
                        return None;
                    }
                    if search.is_terminated() && replied_at.elapsed() > self.scaled(SESSION_SILENCE) {
                        self.timed_out(&address);
                        let incarnation = IncarnationId(heartbeat.incarnation);
                        search.set(self.search(incarnation, BTreeSet::from([address.clone()])).fuse());
                    }
                }
                next = &mut search => return Some(next),
            }
        }
        live.send_replace(false);
        None
    }
}

/// Returns when to send the next heartbeat, after `ack` has arrived at `now`: in the leader's next round, but no later than
/// `due`.
///
/// A delayed acknowledgement must not delay the heartbeat that the leader waits for.
fn next_heartbeat(due: Instant, now: Instant, ack: grpc::HeartbeatAck) -> Instant {
    match ack.next_round_us {
        0 => due,
        micros => due.min(now + Duration::from_micros(micros.into())),
    }
}

fn round_before(round: Instant, deadline: Instant) -> Instant {
    let past_round = deadline.duration_since(round).as_nanos() % HEARTBEAT.as_nanos();
    deadline - Duration::from_nanos(past_round as u64)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_deadline_moves_to_the_round_before_it_and_never_later() {
        let now = Instant::now();
        let after = |ms| now + Duration::from_millis(ms);
        for (deadline, due) in [(1000, 830), (1030, 1030), (1229, 1030), (10, 10)] {
            assert_eq!(round_before(after(30), after(deadline)), after(due));
        }
    }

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
