//! The incarnation's [`Metadata`] dependency, implemented over gRPC.

use futures_util::FutureExt as _;
use weft_incarnation::metadata::{ClusterLoad, Metadata, MetadataError, ReplyFuture};
use weft_metadata::DriveUsage;
use weft_metadata::client::{ClientError, MetadataClient};
use weft_proto::band::{Band, EpochGrant, Replacement};
use weft_proto::id::{IncarnationId, VolumeId};
use weft_state::command::BandRequest;
use weft_state::command::ReplacementRequest;
use weft_state::healing::{DriveFill, QuarantinedChunk};
use weft_state::{Command, Reply};

/// Adapts a [`MetadataClient`] to the [`Metadata`] trait.
pub(crate) struct GrpcMetadata(pub(crate) MetadataClient);

impl GrpcMetadata {
    fn call<T, F>(&self, request: impl FnOnce(MetadataClient) -> F) -> ReplyFuture<T>
    where
        F: Future<Output = Result<T, ClientError>> + 'static,
    {
        let reply = request(self.0.clone());
        async move { reply.await.map_err(metadata_error) }.boxed_local()
    }
}

fn metadata_error(error: ClientError) -> MetadataError {
    match error {
        ClientError::Refused(refusal) => MetadataError::Refused(refusal),
        error => MetadataError::NoReply(error.to_string()),
    }
}

impl Metadata for GrpcMetadata {
    fn propose(&self, command: Command) -> ReplyFuture<Reply> {
        self.call(|client| async move { client.propose(command).await })
    }

    fn grant_bands(&self, request: BandRequest) -> ReplyFuture<Vec<Band>> {
        self.call(|client| async move { client.grant_bands(request).await })
    }

    fn grant_replacement(&self, request: ReplacementRequest) -> ReplyFuture<Replacement> {
        self.call(|client| async move { client.grant_replacement(request).await })
    }

    fn epoch_grant(&self, volume: VolumeId) -> ReplyFuture<Option<EpochGrant>> {
        self.call(|client| async move { client.epoch_grant(volume).await })
    }

    fn bands(&self, volume: VolumeId) -> ReplyFuture<Option<Vec<Band>>> {
        self.call(|client| async move { client.bands(volume).await })
    }

    fn load(&self) -> ReplyFuture<ClusterLoad> {
        self.call(|client| async move {
            let status = client.status().await?;
            let fill = |usage: &DriveUsage| DriveFill {
                capacity_mib: usage.capacity_mib,
                allocated_mib: usage.allocated_mib,
            };
            Ok(ClusterLoad {
                fills: status
                    .drives
                    .iter()
                    .map(|(drive, usage)| (*drive, fill(usage)))
                    .collect(),
                has_quarantine: status.drives.values().any(|usage| usage.quarantined_mib > 0),
                hosts_active: status.hosts_active,
            })
        })
    }

    fn quarantined(&self, incarnation: IncarnationId) -> ReplyFuture<Vec<QuarantinedChunk>> {
        self.call(|client| async move { client.quarantined(incarnation).await })
    }
}
