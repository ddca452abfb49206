//! The metadata service as an incarnation asks it.

use std::time::Duration;

use futures_util::future::LocalBoxFuture;
use weft_proto::band::{Band, EpochGrant, Replacement};
use weft_proto::id::VolumeId;
use weft_state::command::ReplacementRequest;
use weft_state::propose::BandRequest;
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
    /// No answer, or none that can be read, and why. The outcome is unknown, and the same question may be asked again.
    #[error("{0}")]
    Unanswered(String),
}

/// An answer of the service.
pub type Answer<T> = LocalBoxFuture<'static, Result<T, MetadataError>>;

/// See the module.
pub trait Metadata {
    /// Proposes a command; answers once it is committed and applied.
    fn propose(&self, command: Command) -> Answer<Reply>;
    /// Asks for fresh bands, wherever placement puts them. May answer fewer than asked for.
    fn grant_bands(&self, request: BandRequest) -> Answer<Vec<Band>>;
    /// Asks for a fresh chunk to rebuild a column into, wherever placement puts it.
    fn grant_replacement(&self, request: ReplacementRequest) -> Answer<Replacement>;
    /// What the owner of the volume's new epoch needs; `None` unless the volume is recovering.
    fn epoch_grant(&self, volume: VolumeId) -> Answer<Option<EpochGrant>>;
    /// The volume's bands as they are now; `None` if there is no such volume.
    fn bands(&self, volume: VolumeId) -> Answer<Option<Vec<Band>>>;
}

/// Asks until there is an answer.
pub(crate) async fn insist<T>(env: &dyn Env, ask: impl Fn() -> Answer<T>) -> Result<T, Refusal> {
    loop {
        match ask().await {
            Ok(answer) => return Ok(answer),
            Err(MetadataError::Refused(refusal)) => return Err(refusal),
            Err(error) => {
                tracing::debug!(%error, "metadata request failed; retrying");
                sleep(env, RETRY).await;
            }
        }
    }
}
