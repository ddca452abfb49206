//! Gives this node's volumes their bases and their ciphers.

use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::LocalBoxFuture;
use tonic::transport::Endpoint;
use weft_block::{Device, Io};
use weft_buffer::Bytes;
use weft_encryption::{VolumeCipher, VolumeKey};
use weft_incarnation::base_cache::BaseCache;
use weft_incarnation::ownership::Resources;
use weft_incarnation::published::Published;
use weft_proto::grpc::admin::ListChangesRequest;
use weft_proto::grpc::admin::data_client::DataClient;
use weft_proto::units::{BLOCK_BYTES, Lba, LbaRange};
use weft_security::Identity;
use weft_state::ClusterMap;
use weft_state::map::Volume;
use weft_state::services::{self, WrappedKey};
use weft_volume::map::Changes;
use weft_volume::read_cache::ReadCache;
use weft_volume::seams::{Base, Cipher, Env};

use super::presenter::Presenter;
use crate::cluster_keys::ClusterKeys;

/// Time for the base's owner to list one page.
const LIST_TIMEOUT: Duration = Duration::from_secs(30);

const BLOCK: u64 = BLOCK_BYTES as u64;

pub(super) struct NodeResources {
    pub(super) presenter: Rc<Presenter>,
    pub(super) map: Rc<Published<Arc<ClusterMap>>>,
    pub(super) security: Identity,
    pub(super) keys: Arc<ClusterKeys>,
    pub(super) base_cache: Arc<BaseCache>,
    pub(super) read_cache: Option<Rc<ReadCache>>,
    pub(super) env: Rc<dyn Env>,
}

impl NodeResources {
    fn unwrap(&self, volume: &Volume) -> Option<VolumeKey> {
        let wrapped = volume.services.key.as_ref()?;
        let key = self.keys.get(&wrapped.cluster_key)?.unwrap(wrapped, volume.uuid);
        key.inspect_err(|error| tracing::debug!(volume = volume.name, %error, "volume stays locked"))
            .ok()
    }
}

impl Resources for NodeResources {
    fn base(&self, base: &services::Base) -> Option<Rc<dyn Base>> {
        self.map.borrow().base(base)?;
        let source = Rc::new(RoutedBase {
            base: *base,
            device: self.presenter.base_device(base)?,
            map: Rc::clone(&self.map),
            security: self.security.clone(),
        });
        Some(self.base_cache.open(base, source, Rc::clone(&self.env)))
    }

    fn cipher(&self, volume: &Volume) -> Option<Rc<dyn Cipher>> {
        Some(Rc::new(VolumeCipher::new(volume.id, &self.unwrap(volume)?)))
    }

    fn read_cache(&self) -> Option<Rc<ReadCache>> {
        self.read_cache.clone()
    }

    fn rewrap(&self, volume: &Volume, cluster_key: &str) -> Option<WrappedKey> {
        Some(
            self.keys
                .get(cluster_key)?
                .wrap(&self.unwrap(volume)?, volume.uuid),
        )
    }
}

/// A snapshot, read as a host of this node would read it: from the local engine, or from its owner.
struct RoutedBase {
    base: services::Base,
    device: Device,
    map: Rc<Published<Arc<ClusterMap>>>,
    security: Identity,
}

impl Base for RoutedBase {
    fn blocks(&self) -> u64 {
        self.base.size_bytes / BLOCK
    }

    fn read(&self, range: LbaRange) -> Io<Bytes> {
        let ratio = BLOCK / u64::from(self.device.info().block_bytes);
        self.device.read(LbaRange {
            start: Lba(range.start.0 * ratio),
            count: range.count * ratio,
        })
    }

    fn allocated(&self, from: Lba) -> LocalBoxFuture<'static, Option<Changes>> {
        let (map, security) = (self.map.borrow().clone(), self.security.clone());
        let request = ListChangesRequest {
            volume_id: self.base.volume.0,
            since: 0,
            until: self.base.snapshot.0,
            offset: from.0 * BLOCK,
        };
        let owner = map.base(&self.base).and_then(|(volume, _)| volume.phase.owner());
        let list = async move {
            let endpoint =
                Endpoint::from_shared(format!("http://{}", map.nodes.get(&owner?.node)?.control_address));
            let channel = weft_metadata::transport::connect(&endpoint.ok()?, &security)
                .await
                .ok()?;
            let reply = DataClient::new(channel).list_changes(request).await;
            let reply = reply
                .inspect_err(|error| tracing::debug!(%error, "cannot list the base's blocks"))
                .ok()?
                .into_inner();
            let ranges = reply.ranges.iter().map(|range| LbaRange {
                start: Lba(range.offset / BLOCK),
                count: range.length / BLOCK,
            });
            Some(Changes {
                ranges: ranges.collect(),
                next: reply.next_offset.map(|offset| Lba(offset / BLOCK)),
            })
        };
        Box::pin(async move { tokio::time::timeout(LIST_TIMEOUT, list).await.ok()? })
    }
}
