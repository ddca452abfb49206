//! Follows the cluster map, as deltas from whoever leads.

use std::sync::Arc;

use tokio::sync::watch;
use weft_proto::grpc::metadata as grpc;
use weft_proto::id::NodeId;
use weft_state::ClusterMap;
use weft_state::delta::MapVersions;

use super::{MetadataClient, PAUSE, Stub};
use crate::envelope::{self, Kind};

impl MetadataClient {
    /// The map as it changes; version 0 until the first has come. Ends when the receiver and its clones are dropped.
    #[must_use]
    pub fn watch(&self) -> watch::Receiver<Arc<ClusterMap>> {
        self.watch_as(NodeId(0))
    }

    /// Like [`Self::watch`]. In a large cluster the map is [partial](ClusterMap::is_partial), with the volumes of `node`.
    #[must_use]
    pub fn watch_as(&self, node: NodeId) -> watch::Receiver<Arc<ClusterMap>> {
        let (sender, receiver) = watch::channel(Arc::new(ClusterMap::default()));
        let client = self.clone();
        self.spawn(async move {
            while !sender.is_closed() {
                tokio::select! {
                    () = sender.closed() => return,
                    () = client.follow(node, &sender) => {}
                }
                tokio::time::sleep(PAUSE).await;
            }
        });
        receiver
    }

    /// Follows the map of one leader, until it leads no more. It may not know that: cut off from the others, it hears
    /// of no change.
    async fn follow(&self, node: NodeId, sender: &watch::Sender<Arc<ClusterMap>>) {
        let Some((address, stub)) = self.pick() else {
            return;
        };
        tokio::select! {
            () = self.follow_at(&address, stub, node, sender) => {}
            () = self.another_leads(&address) => {}
        }
    }

    async fn follow_at(
        &self,
        address: &str,
        mut stub: Stub,
        node: NodeId,
        sender: &watch::Sender<Arc<ClusterMap>>,
    ) {
        let mut versions = MapVersions::new(Arc::clone(&sender.borrow()));
        let have = versions.current();
        let request = grpc::WatchRequest {
            // The deltas of the whole map do not continue a part of it.
            have_version: if have.is_partial { 0 } else { have.version.0 },
            accepts_deltas: true,
            node: node.0,
        };
        let mut stream = match tokio::time::timeout(self.attempt, stub.watch(request)).await {
            Ok(Ok(stream)) => stream.into_inner(),
            Ok(Err(_)) => return self.failed(address),
            Err(_) => return self.timed_out(address),
        };
        loop {
            let Ok(Some(grpc::WatchReply { result: Some(result) })) = stream.message().await else {
                return self.failed(address);
            };
            let map = match result {
                grpc::watch_reply::Result::Map(bytes) => envelope::open(Kind::MAP, &bytes)
                    .map(Arc::new)
                    .inspect(|map| versions = MapVersions::new(Arc::clone(map)))
                    .map_err(|error| error.to_string()),
                grpc::watch_reply::Result::Delta(bytes) => envelope::open(Kind::DELTA, &bytes)
                    .map_err(|error| error.to_string())
                    .and_then(|delta| versions.advance(delta).map_err(|gap| gap.to_string())),
                grpc::watch_reply::Result::Redirect(redirect) => {
                    self.redirected(address, redirect);
                    return;
                }
            };
            let map = match map {
                Ok(map) => map,
                Err(error) => {
                    tracing::error!(%error, %address, "the cluster map cannot be read");
                    return self.failed(address);
                }
            };
            self.leads(address);
            self.learn(&map);
            // A former leader may be behind what has been seen already.
            if map.version > sender.borrow().version {
                sender.send_replace(map);
            }
        }
    }
}
