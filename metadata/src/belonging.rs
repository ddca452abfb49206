//! Which cluster a request is for: it says so, and a member of another one refuses it.
//!
//! An address outlives what was there. A server that was removed, or lost its disk, may begin a cluster of its own at
//! it: agents of its former one ask there for a leader while they have none, and members send it Raft's messages, for
//! the first member of every cluster has the same number.
//!
//! A request that names none is for whichever cluster is there: who is about to join one learns its identity from the
//! map.

use std::sync::Arc;

use tonic::metadata::AsciiMetadataValue;
use tonic::service::Interceptor;
use tonic::{Code, Request, Status};
use weft_proto::id::ClusterId;
use weft_state::map::Cluster;

use crate::store::Shared;

/// The header with the identity, as text.
const HEADER: &str = "weft-cluster";

/// How a request for another cluster is refused, and nothing else is.
pub(crate) const REFUSED: Code = Code::FailedPrecondition;

/// Names the cluster in every request of a client.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct For(pub(crate) Option<ClusterId>);

impl Interceptor for For {
    fn call(&mut self, mut request: Request<()>) -> Result<Request<()>, Status> {
        if let Some(id) = self.0 {
            let id = AsciiMetadataValue::try_from(id.to_string())
                .map_err(|error| Status::internal(error.to_string()))?;
            request.metadata_mut().insert(HEADER, id);
        }
        Ok(request)
    }
}

/// Whether a request is of somebody who has not seen a map yet, and knows no addresses but those that it was given.
pub(crate) fn is_of_a_stranger<T>(request: &Request<T>) -> bool {
    !request.metadata().contains_key(HEADER)
}

/// A member's own cluster, and its guard before the services.
#[derive(Clone, Debug)]
pub(crate) struct Own {
    /// As the node has it on record, which it has before the member knows any map.
    pub(crate) recorded: Option<ClusterId>,
    pub(crate) shared: Arc<Shared>,
}

impl Own {
    /// `None` until a first member has begun one.
    pub(crate) fn id(&self) -> Option<ClusterId> {
        let by_map = || {
            self.shared.read(|state| {
                state
                    .map
                    .cluster
                    .as_ref()
                    .map(|cluster| Cluster::group_id(cluster.id, cluster.generation))
            })
        };
        self.recorded.or_else(by_map)
    }
}

impl Interceptor for Own {
    fn call(&mut self, request: Request<()>) -> Result<Request<()>, Status> {
        if let (Some(own), Some(wanted)) = (self.id(), request.metadata().get(HEADER))
            && wanted.as_bytes() != own.to_string().as_bytes()
        {
            let wanted = wanted.to_str().unwrap_or("another");
            // The generations of one cluster differ only in the second half of the ID.
            let is_same_cluster = wanted
                .parse::<ClusterId>()
                .is_ok_and(|wanted| wanted.0[..8] == own.0[..8]);
            let message = if is_same_cluster {
                "`weft recover` has separated this member from the sender; stop the agent that was left out, move its \
                 data_dir away, start it and run `weft join`"
                    .to_owned()
            } else {
                format!("a member of cluster {own} is here, and none of {wanted}")
            };
            return Err(Status::new(REFUSED, message));
        }
        Ok(request)
    }
}
