//! Calls the data service of the agents that own other volumes.

use std::cell::RefCell;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt as _;
use futures_util::future::LocalBoxFuture;
use tonic::transport::{Channel, Endpoint};
use tonic::{Response, Status};
use weft_buffer::Bytes;
use weft_incarnation::published::Published;
use weft_proto::grpc::admin::data_client::DataClient;
use weft_proto::grpc::admin::{BlockVersion, BlocksRequest, ListBlocksRequest, ListChangesRequest};
use weft_proto::id::VolumeId;
use weft_proto::units::{Lba, LbaRange};
use weft_security::Identity;
use weft_state::ClusterMap;
use weft_state::services::Base;
use weft_volume::dedup::{BlockPage, Blocks, ListedBlock, Place, Version};
use weft_volume::map::Changes;

use super::BLOCK;

/// Time for an owner to list one page, or to read a few MiB as background work.
const CALL_TIMEOUT: Duration = Duration::from_secs(30);

/// The way to the owners of volumes.
pub(in crate::data) struct Owners {
    map: Rc<Published<Arc<ClusterMap>>>,
    security: Identity,
    /// The address and the connection of the last call that has succeeded. Most calls go where the one before them went.
    last: RefCell<Option<(String, DataClient<Channel>)>>,
}

impl Owners {
    pub(in crate::data) fn new(map: Rc<Published<Arc<ClusterMap>>>, security: Identity) -> Rc<Self> {
        Rc::new(Self {
            map,
            security,
            last: RefCell::default(),
        })
    }

    pub(super) fn blocks(self: &Rc<Self>, volume: VolumeId) -> Rc<dyn Blocks> {
        Rc::new(RemoteBlocks {
            owners: Rc::clone(self),
            volume,
        })
    }

    /// Returns a page of the blocks in which two snapshots may differ, or without `since` of those that may have data.
    pub(super) fn changes(
        self: &Rc<Self>,
        since: Option<&Base>,
        until: &Base,
        from: Lba,
    ) -> LocalBoxFuture<'static, Option<Changes>> {
        if self.map.borrow().base(until).is_none() {
            return std::future::ready(None).boxed_local();
        }
        let request = ListChangesRequest {
            volume_id: until.volume.0,
            since: since.map_or(0, |since| since.snapshot.0),
            until: until.snapshot.0,
            offset: from.0 * BLOCK,
        };
        let reply = Rc::clone(self).call(until.volume, async move |mut owner| {
            owner.list_changes(request).await
        });
        async move {
            let reply = reply.await?;
            let ranges = reply.ranges.iter().map(|range| LbaRange {
                start: Lba(range.offset / BLOCK),
                count: range.length / BLOCK,
            });
            Some(Changes {
                ranges: ranges.collect(),
                next: reply.next_offset.map(|offset| Lba(offset / BLOCK)),
            })
        }
        .boxed_local()
    }

    /// Makes one attempt of a call to the owner of `volume`.
    async fn call<T>(
        self: Rc<Self>,
        volume: VolumeId,
        call: impl AsyncFnOnce(DataClient<Channel>) -> Result<Response<T>, Status>,
    ) -> Option<T> {
        let address = {
            let map = self.map.borrow();
            map.nodes
                .get(&map.volumes.get(&volume)?.phase.owner()?.node)?
                .control_address
                .clone()
        };
        let attempt = async {
            let owner = self.connect(&address).await?;
            let reply = call(owner.clone()).await;
            let reply = reply.inspect_err(|error| tracing::debug!(%volume, %error, "the volume's owner did not list or read its blocks"));
            Some((owner, reply.ok()?.into_inner()))
        };
        let (owner, reply) = tokio::time::timeout(CALL_TIMEOUT, attempt)
            .await
            .ok()
            .flatten()
            .unzip();
        self.last.replace(owner.map(|owner| (address, owner)));
        reply
    }

    async fn connect(&self, address: &str) -> Option<DataClient<Channel>> {
        let last = self.last.borrow().clone();
        if let Some((_, owner)) = last.filter(|(known, _)| known == address) {
            return Some(owner);
        }
        let endpoint = Endpoint::from_shared(format!("http://{address}")).ok()?;
        let channel = weft_metadata::transport::connect(&endpoint, &self.security).await;
        channel.ok().map(DataClient::new)
    }
}

struct RemoteBlocks {
    owners: Rc<Owners>,
    volume: VolumeId,
}

impl RemoteBlocks {
    fn request(&self, versions: Vec<Version>) -> BlocksRequest {
        let blocks = versions.into_iter().map(|version| {
            let [block, epoch, counter] = version.numbers();
            BlockVersion {
                block,
                epoch,
                counter,
            }
        });
        BlocksRequest {
            volume_id: self.volume.0,
            blocks: blocks.collect(),
        }
    }
}

impl Blocks for RemoteBlocks {
    fn list(&self, from: Lba) -> LocalBoxFuture<'static, Option<BlockPage>> {
        let request = ListBlocksRequest {
            volume_id: self.volume.0,
            first_block: from.0,
        };
        let reply = Rc::clone(&self.owners).call(self.volume, async move |mut owner| {
            owner.list_blocks(request).await
        });
        async move {
            let reply = reply.await?;
            let blocks = reply.blocks.iter().filter_map(|listed| {
                let BlockVersion {
                    block,
                    epoch,
                    counter,
                } = listed.version?;
                let own = Place::Own {
                    stored_bytes: listed.stored_bytes,
                };
                Some(ListedBlock {
                    version: Version::from_numbers([block, epoch, counter]),
                    place: listed.store_block.map_or(own, |block| Place::Store(Lba(block))),
                })
            });
            Some(BlockPage {
                blocks: blocks.collect(),
                next: reply.next_block.map(Lba),
            })
        }
        .boxed_local()
    }

    fn fingerprints(&self, versions: Vec<Version>) -> LocalBoxFuture<'static, Option<Vec<u64>>> {
        let request = self.request(versions);
        let reply = Rc::clone(&self.owners).call(self.volume, async move |mut owner| {
            owner.hash_blocks(request).await
        });
        reply.map(|reply| Some(reply?.fingerprints)).boxed_local()
    }

    fn read(&self, versions: Vec<Version>) -> LocalBoxFuture<'static, Option<Vec<Bytes>>> {
        let request = self.request(versions);
        let reply = Rc::clone(&self.owners).call(self.volume, async move |mut owner| {
            owner.read_blocks(request).await
        });
        reply
            .map(|reply| Some(reply?.contents.into_iter().map(Bytes::from).collect()))
            .boxed_local()
    }
}
