//! The metadata service as an incarnation asks it.

use std::time::Duration;

use futures_util::future::LocalBoxFuture;
use weft_proto::band::{Band, EpochGrant, Replacement};
use weft_proto::id::{IncarnationId, VolumeId};
use weft_state::command::BandRequest;
use weft_state::command::ReplacementRequest;
use weft_state::healing::{Fills, QuarantinedChunk};
use weft_state::{Command, Refusal, Reply};
use weft_volume::seams::Env;

use crate::time::sleep;

/// Between two attempts while there is no leader.
pub(crate) const RETRY: Duration = Duration::from_millis(50);

/// Why there is not what was asked for.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum MetadataError {
    /// The state rejects it.
    #[error(transparent)]
    Refused(#[from] Refusal),
    /// No reply, or none that can be read, and why. The outcome is unknown, and the same question may be asked again.
    #[error("{0}")]
    NoReply(String),
}

/// A reply of the service.
pub type ReplyFuture<T> = LocalBoxFuture<'static, Result<T, MetadataError>>;

/// See the module.
pub trait Metadata {
    /// Proposes a command; returns once it is committed and applied.
    fn propose(&self, command: Command) -> ReplyFuture<Reply>;
    /// Asks for fresh bands, wherever placement puts them. May return fewer than asked for.
    fn grant_bands(&self, request: BandRequest) -> ReplyFuture<Vec<Band>>;
    /// Asks for a fresh chunk to rebuild a column into, wherever placement puts it.
    fn grant_replacement(&self, request: ReplacementRequest) -> ReplyFuture<Replacement>;
    /// What the owner of the volume's new epoch needs; `None` unless the volume is recovering.
    fn epoch_grant(&self, volume: VolumeId) -> ReplyFuture<Option<EpochGrant>>;
    /// The volume's bands as they are now; `None` if there is no such volume.
    fn bands(&self, volume: VolumeId) -> ReplyFuture<Option<Vec<Band>>>;
    /// Returns how full and how busy the cluster is. Without it nothing is rebalanced or released from quarantine.
    fn load(&self) -> ReplyFuture<ClusterLoad> {
        unsupported()
    }
    /// Returns the chunks in quarantine that wait for the writes of `incarnation`, by a linearizable read.
    fn quarantined(&self, _incarnation: IncarnationId) -> ReplyFuture<Vec<QuarantinedChunk>> {
        unsupported()
    }
}

fn unsupported<T: 'static>() -> ReplyFuture<T> {
    let error = MetadataError::NoReply("this metadata service does not support the request".into());
    Box::pin(std::future::ready(Err(error)))
}

/// How full and how busy the cluster is.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ClusterLoad {
    /// How full each drive is.
    pub fills: Fills,
    /// Some chunk is in quarantine.
    pub has_quarantine: bool,
    /// The hosts of some volume are busy.
    pub hosts_active: bool,
}

/// Asks until there is a reply.
pub(crate) async fn insist<T>(env: &dyn Env, ask: impl Fn() -> ReplyFuture<T>) -> Result<T, Refusal> {
    loop {
        match ask().await {
            Ok(reply) => return Ok(reply),
            Err(MetadataError::Refused(refusal)) => return Err(refusal),
            Err(error) => {
                tracing::debug!(%error, "metadata request failed; retrying");
                sleep(env, RETRY).await;
            }
        }
    }
}
