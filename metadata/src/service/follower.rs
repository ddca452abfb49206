//! Chooses what one caller of `Watch` is sent next: the whole map, a delta, or its node's part of either.

use std::sync::Arc;
use std::time::Duration;

use tokio::task::spawn_blocking;
use tokio::time::{Instant, sleep_until};
use weft_proto::grpc::metadata::WatchRequest;
use weft_proto::grpc::metadata::watch_reply::Result as Message;
use weft_proto::id::{MapVersion, NodeId};
use weft_state::delta::{NodeView, ViewUpdate};
use weft_state::security::Role;

use crate::envelope::{self, Kind};
use crate::store::{Shared, Update};

/// A node is told of new versions at this interval even if they do not concern it, since it may wait for one.
const VERSION_INTERVAL: Duration = Duration::from_secs(1);

pub(super) struct Follower {
    version: MapVersion,
    role: Option<Role>,
    accepts_deltas: bool,
    node: Option<NodeId>,
    /// Once the caller has only its node's part of the map.
    view: Option<NodeView>,
    version_due: Instant,
}

impl Follower {
    pub(super) fn new(request: &WatchRequest, role: Option<Role>) -> Self {
        // A role sees a part of the map, which deltas do not describe.
        let accepts_deltas = request.accepts_deltas && role.is_none();
        Self {
            version: MapVersion(request.have_version),
            role,
            accepts_deltas,
            node: (accepts_deltas && request.node != 0).then_some(NodeId(request.node)),
            view: None,
            version_due: Instant::now(),
        }
    }

    /// Completes when [`Self::next`] has a message although the map has not changed.
    pub(super) async fn version_is_due(&self) {
        match self.view.as_ref().is_some_and(NodeView::lags) {
            true => sleep_until(self.version_due).await,
            false => std::future::pending().await,
        }
    }

    /// Returns the next message. `None` if there is none yet, and while the runtime shuts down.
    pub(super) async fn next(&mut self, shared: &Shared) -> Option<Message> {
        if let Some(view) = &mut self.view {
            match shared.view_update(view, Instant::now() >= self.version_due) {
                ViewUpdate::None => return None,
                ViewUpdate::Delta(delta) => {
                    self.version_due = Instant::now() + VERSION_INTERVAL;
                    return Some(Message::Delta(envelope::seal(Kind::DELTA, &delta)));
                }
                ViewUpdate::Outdated => {}
            }
        }
        let map = Arc::clone(&shared.watch_map().borrow());
        if let Some(node) = self
            .node
            .filter(|_| self.view.is_some() || map.names_presenting_nodes())
        {
            let (view, sealed) = spawn_blocking(move || {
                let (view, part) = NodeView::new(node, &map);
                (view, envelope::seal(Kind::MAP, &part))
            })
            .await
            .ok()?;
            self.view = Some(view);
            return Some(Message::Map(sealed));
        }
        drop(map);
        let whole = match shared.map_update(self.version, self.accepts_deltas)? {
            Update::Delta(version, sealed) => {
                self.version = version;
                return Some(Message::Delta(sealed));
            }
            Update::Whole(whole) => whole,
        };
        self.version = whole.map.version;
        let role = self.role.clone();
        let seal = move || match &role {
            Some(role) => envelope::seal(Kind::MAP, &(*whole.map).clone().as_seen_by(role)),
            None => whole.sealed().to_vec(),
        };
        spawn_blocking(seal).await.ok().map(Message::Map)
    }
}
