//! The fabrics of the data threads after the first. Each reaches the drives itself, under the incarnation's one Host
//! Identifier, and uses a drive while the first thread trusts it. Registrations, lease checks, fences and grant marks are
//! left to the first thread.

use std::collections::BTreeSet;
use std::rc::{Rc, Weak};
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::{mpsc, oneshot};
use weft_proto::id::DriveId;
use weft_volume::seams::{Env, Timestamp};

use super::{Confirmation, Entry, Fabric, IncarnationIdentity, LEASE_CHECK};
use crate::marks::{Checks, Marks, note_grant};
use crate::transport::{DriveTransport, FenceError, ReservationKey};

/// What another thread needs to make a [`Fabric::follower`].
#[derive(Clone, Debug)]
pub struct FabricLink {
    identity: IncarnationIdentity,
    began: Timestamp,
    phase: Duration,
    checks: Arc<Checks>,
    requests: mpsc::UnboundedSender<Request>,
}

/// What a follower has the first thread do.
#[derive(Debug)]
pub(crate) enum Request {
    Fence(DriveId, ReservationKey, oneshot::Sender<Result<(), FenceError>>),
    NoteGrant {
        serial: u64,
        drives: Vec<DriveId>,
        needed: usize,
        done: oneshot::Sender<()>,
    },
    Want(BTreeSet<DriveId>),
    GiveUp,
}

impl Fabric {
    /// Starts to serve the requests of followers that are made with the result.
    pub fn link(self: &Rc<Self>) -> FabricLink {
        let (requests, mut received) = mpsc::unbounded_channel();
        let fabric = Rc::downgrade(self);
        self.env.spawn(Box::pin(async move {
            while let Some((request, this)) = received.recv().await.zip(fabric.upgrade()) {
                Rc::clone(&this.env).spawn(Box::pin(this.serve_request(request)));
            }
        }));
        FabricLink {
            identity: self.identity,
            began: self.began,
            phase: self.phase,
            checks: self.marks.checks(),
            requests,
        }
    }

    async fn serve_request(self: Rc<Self>, request: Request) {
        match request {
            Request::Fence(drive, victim, reply) => _ = reply.send(self.fence(drive, victim).await),
            Request::NoteGrant {
                serial,
                drives,
                needed,
                done,
            } => {
                note_grant(&self, serial, &drives, needed).await;
                _ = done.send(());
            }
            Request::Want(drives) => self.want(drives),
            Request::GiveUp => self.give_up(),
        }
    }

    /// Returns a fabric without drives. `env` must have the same clock as the first thread's.
    pub fn follower(link: FabricLink, env: Rc<dyn Env>) -> Rc<Self> {
        let marks = Marks::new(Rc::clone(&env), link.began, link.checks);
        Self::with_parts(
            link.identity,
            env,
            link.began,
            link.phase,
            marks,
            Some(link.requests),
        )
    }

    /// Adds a drive to a follower. `confirmation` is what [`Self::add`] has returned on the first thread.
    pub fn add_confirmed(
        self: &Rc<Self>,
        drive: DriveId,
        transport: Rc<dyn DriveTransport>,
        confirmation: Arc<Confirmation>,
    ) {
        let entry = Rc::new(Entry::new(transport, confirmation, false));
        let task = Self::keep_connected(Rc::downgrade(self), Rc::downgrade(&entry));
        self.entries.borrow_mut().insert(drive, entry);
        self.env.spawn(Box::pin(task));
    }

    /// Notes each new connection to a target that may have restarted. The drive is used again only when a check of the
    /// first thread has succeeded that was sent later, and so has reached the same life of the target.
    async fn keep_connected(fabric: Weak<Self>, entry: Weak<Entry>) {
        while let Some((this, entry)) = fabric.upgrade().zip(entry.upgrade()) {
            let transport = &entry.transport;
            let is_new = || entry.connection.get() != transport.connection_number();
            if (transport.device().is_none() || is_new())
                && this.in_time(transport.report()).await.is_ok()
                && is_new()
            {
                entry.connection.set(transport.connection_number());
                entry.connected_at.set(Some(this.env.now()));
            }
            let next = this.env.sleep_until(this.next_multiple(LEASE_CHECK));
            drop((this, entry));
            next.await;
        }
    }

    /// Sends a follower's request, and returns whether this is a follower.
    pub(crate) fn delegate(&self, request: impl FnOnce() -> Request) -> bool {
        // Without the first thread the incarnation has ended, and the request fails with its reply channel.
        self.first.as_ref().map(|first| first.send(request())).is_some()
    }
}
