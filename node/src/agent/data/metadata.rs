//! The metadata service as this agent's incarnation asks it: over gRPC.

use futures_util::FutureExt as _;
use weft_incarnation::metadata::{Answer, Metadata, MetadataError};
use weft_metadata::client::{ClientError, MetadataClient};
use weft_proto::band::{Band, EpochGrant, Replacement};
use weft_proto::id::VolumeId;
use weft_state::command::ReplacementRequest;
use weft_state::propose::BandRequest;
use weft_state::{Command, Reply};

/// See the module.
pub(super) struct OverGrpc(pub(super) MetadataClient);

impl OverGrpc {
    fn ask<T, F>(&self, question: impl FnOnce(MetadataClient) -> F) -> Answer<T>
    where
        F: Future<Output = Result<T, ClientError>> + 'static,
    {
        let answer = question(self.0.clone());
        async move { answer.await.map_err(outcome) }.boxed_local()
    }
}

fn outcome(error: ClientError) -> MetadataError {
    match error {
        ClientError::Refused(refusal) => MetadataError::Refused(refusal),
        error => MetadataError::Unanswered(error.to_string()),
    }
}

impl Metadata for OverGrpc {
    fn propose(&self, command: Command) -> Answer<Reply> {
        self.ask(|client| async move { client.propose(command).await })
    }

    fn grant_bands(&self, request: BandRequest) -> Answer<Vec<Band>> {
        self.ask(|client| async move { client.grant_bands(request).await })
    }

    fn grant_replacement(&self, request: ReplacementRequest) -> Answer<Replacement> {
        self.ask(|client| async move { client.grant_replacement(request).await })
    }

    fn epoch_grant(&self, volume: VolumeId) -> Answer<Option<EpochGrant>> {
        self.ask(|client| async move { client.epoch_grant(volume).await })
    }

    fn bands(&self, volume: VolumeId) -> Answer<Option<Vec<Band>>> {
        self.ask(|client| async move { client.bands(volume).await })
    }
}
