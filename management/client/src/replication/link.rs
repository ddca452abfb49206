//! The calls that cross the link between two sites, and the other calls of a replication's runner.

use tonic::transport::Channel;
use weft_proto::grpc::admin::data_client::DataClient;
use weft_proto::grpc::admin::{
    Extents, ListPointReply, ListPointRequest, Range, ReadPointRequest, ShowPeerRequest, WriteReplicaRequest,
};
use weft_state::ClusterMap;
use weft_state::Scope;
use weft_state::map::Volume;
use weft_state::services::replication::{PointId, ReplicationCommand, Site};

use crate::{Client, Contents, Error, ErrorKind, Result, agent, validate, view};

/// The largest description of a site. An open cluster shows all its volumes.
const SITE_BYTES_MAX: usize = 64 << 20;

/// The gRPC metadata with which an agent marks a failure to read a peer that is not the peer's silence.
pub const PEER_MAY_BE_UP: &str = "weft-peer-may-be-up";

impl Client {
    /// Reads this client's cluster as a site, with at least the volumes of `scope`, or with all.
    pub async fn site(&self, scope: Option<&Scope>) -> Result<Site> {
        let site = self.read_map(scope).await?.as_site();
        site.ok_or_else(|| Error::refused("the cluster has not been created"))
    }

    /// Returns the data that copies may add to the pool of `volume`, if the leader knows that.
    pub async fn room_for_copies(&self, volume: &Volume) -> Option<u64> {
        let health = self.assessment_of_pools(&[]).await.ok()?;
        health.pools.get(&volume.pool)?.free_for_copies_bytes
    }

    /// Has an agent with `peer` in its configuration read that site, with at least the volumes of `scope`.
    pub(super) async fn peer_site(&self, map: &ClusterMap, peer: &str, scope: &Scope) -> Result<Site> {
        self.ask_peer(map, peer, scope).await?
    }

    /// Does [`Self::peer_site`], and asks the runner first. The inner error is that of a site that may be up.
    pub(super) async fn ask_peer(&self, map: &ClusterMap, peer: &str, scope: &Scope) -> Result<Result<Site>> {
        validate::name("peer name", peer)?;
        let mut nodes = Vec::from_iter(
            map.nodes
                .values()
                .filter(|node| view::node_is_up(node) && !node.witness),
        );
        nodes.sort_by_key(|node| map.peers.get(peer) != Some(&node.id));
        for node in nodes {
            let address = &node.control_address;
            let ask = async {
                let mut data = self
                    .data(address)
                    .await?
                    .max_decoding_message_size(SITE_BYTES_MAX);
                let request = ShowPeerRequest {
                    peer: peer.to_owned(),
                    scope: serde_json::to_vec(scope).expect("a scope has no maps"),
                };
                match data.show_peer(request).await {
                    Err(status) if status.metadata().contains_key(PEER_MAY_BE_UP) => {
                        Ok(agent::reply(address, Err(status)))
                    }
                    reply => agent::reply(address, reply).map(Ok),
                }
            };
            match ask.await {
                Ok(reply) => {
                    let malformed =
                        |error| Error::new(ErrorKind::Other, format!("node {}: {error}", node.name));
                    return Ok(reply.and_then(|reply| serde_json::from_slice(&reply.site).map_err(malformed)));
                }
                Err(error) if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::Unreachable) => {}
                Err(error) => return Err(error),
            }
        }
        Err(Error::missing("peer", peer)
            .with_detail("no node that is up has it")
            .with_hint("add it under [[peer]] to the agents' configuration, and reload the agents"))
    }

    /// Proposes a step of a replication.
    pub async fn propose_replication(&self, command: ReplicationCommand) -> Result<()> {
        self.propose(command.into()).await.map(drop)
    }

    /// Polls the map of `scope` until `condition` holds. Returns `None` at the client's timeout.
    pub async fn map_once(
        &self,
        scope: &Scope,
        condition: impl Fn(&ClusterMap) -> bool,
    ) -> Result<Option<ClusterMap>> {
        let (holds, map) = self.wait_until(Some(scope), condition).await?;
        Ok(holds.then_some(map))
    }

    /// Opens a volume for the calls of a cycle.
    #[must_use]
    pub fn cycle_contents(&self, volume: &Volume) -> Contents {
        Contents::new(self, volume, None)
    }
}

impl Contents {
    /// Lists a page of what turns the point `since`, or any contents for `None`, into the point `until`.
    pub async fn list_point(
        &self,
        since: Option<PointId>,
        until: PointId,
        offset: u64,
    ) -> Result<ListPointReply> {
        let request = ListPointRequest {
            volume_id: self.volume.0,
            since: since.map_or(0, |point| point.0),
            until: until.0,
            offset,
        };
        // A page has up to 4096 ranges for each layer between the points.
        let list = |owner: DataClient<Channel>| async move {
            owner
                .max_decoding_message_size(SITE_BYTES_MAX)
                .list_point(request)
                .await
        };
        self.call(list).await
    }

    /// Reads `ranges` of a point.
    pub async fn read_point(&self, point: PointId, ranges: Vec<Range>) -> Result<Extents> {
        let request = ReadPointRequest {
            volume_id: self.volume.0,
            point: point.0,
            ranges,
        };
        let read = |mut owner: DataClient<Channel>| {
            let request = request.clone();
            async move { owner.read_point(request).await }
        };
        self.call(read).await
    }

    /// Writes `extents` to a replica whose cycle has this `writer`. With `skips_equal` its owner compares the blocks first.
    pub async fn write_replica(&self, writer: u64, extents: Extents, skips_equal: bool) -> Result<()> {
        let request = WriteReplicaRequest {
            volume_id: self.volume.0,
            writer,
            extents: Some(extents),
            skips_equal,
        };
        let write = |mut owner: DataClient<Channel>| {
            let request = request.clone();
            async move { owner.write_replica(request).await }
        };
        self.call(write).await.map(drop)
    }
}
