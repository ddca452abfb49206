//! Bounds the calls that a credential of a lesser role has in progress on the control port, and their size.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, Weak};

use axum::body::{Body, to_bytes};
use axum::extract::Request;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tonic::Status;
use weft_security::Access;
use weft_state::security::Role;

use super::lock;

/// Calls of one credential that run at a time. Each may hold a copy of the map. Guessed.
const RUNNING_MAX: usize = 64;

/// Calls that run or wait. One that waits holds only its headers.
const ACCEPTED_MAX: usize = 1024;

/// The largest request: twice the largest body of the REST API.
const REQUEST_BYTES_MAX: usize = 128 << 10;

/// The method whose request also has up to 1 MiB of a volume's contents.
const WRITE: &str = "/weft.admin.v1.Data/Write";

/// The slots of the credentials that have calls, by name. A slot lives as long as one of its calls.
#[derive(Clone, Default)]
pub(super) struct Quotas(Arc<Mutex<BTreeMap<String, Weak<Semaphore>>>>);

impl Quotas {
    /// Waits for the turn of a lesser role's call, and reads its request. The permit lasts until the reply has ended.
    pub(super) async fn admit(
        &self,
        access: &Access,
        request: Request,
    ) -> Result<(Request, Option<OwnedSemaphorePermit>), Status> {
        let is_bounded = access.role().is_some_and(|role| *role != Role::Administrator);
        match access.credential_name().filter(|_| is_bounded) {
            Some(name) => {
                let permit = self.acquire(name).await?;
                Ok((read(request).await?, Some(permit)))
            }
            None => Ok((request, None)),
        }
    }

    async fn acquire(&self, name: &str) -> Result<OwnedSemaphorePermit, Status> {
        let slots = {
            let mut all = lock(&self.0);
            all.retain(|_, slots| slots.strong_count() > 0);
            let known = all.get(name).and_then(Weak::upgrade);
            let slots = known.unwrap_or_else(|| Arc::new(Semaphore::new(RUNNING_MAX)));
            all.insert(name.to_owned(), Arc::downgrade(&slots));
            slots
        };
        if Arc::strong_count(&slots) > ACCEPTED_MAX {
            return Err(Status::unavailable(format!(
                "credential `{name}` has {ACCEPTED_MAX} calls in progress at this agent; try again later"
            )));
        }
        Ok(slots
            .acquire_owned()
            .await
            .expect("the semaphore is never closed"))
    }
}

/// Reads a request whole. Credentials may call only methods that take one message.
async fn read(request: Request) -> Result<Request, Status> {
    let (parts, body) = request.into_parts();
    let contents = if parts.uri.path() == WRITE { 1 << 20 } else { 0 };
    let bytes = to_bytes(body, REQUEST_BYTES_MAX + contents)
        .await
        .map_err(|error| {
            Status::invalid_argument(format!(
                "cannot read the request, of which this role may send {} KiB: {error}",
                (REQUEST_BYTES_MAX + contents) >> 10
            ))
        })?;
    Ok(Request::from_parts(parts, Body::from(bytes)))
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;

    use super::*;

    #[tokio::test]
    async fn calls_beyond_the_limit_wait_and_then_are_refused_for_their_credential_alone() {
        let quotas = Quotas::default();
        let acquire = |name| Box::pin(tokio::task::unconstrained(quotas.acquire(name)));
        let mut running =
            Vec::from_iter((0..RUNNING_MAX).map(|_| acquire("a").now_or_never().unwrap().unwrap()));
        let mut waiting = Vec::from_iter((RUNNING_MAX..ACCEPTED_MAX).map(|_| acquire("a")));
        assert!(waiting.iter_mut().all(|call| call.now_or_never().is_none()));
        assert_eq!(acquire("a").await.unwrap_err().code(), tonic::Code::Unavailable);
        drop(acquire("b").await.unwrap());
        running.pop();
        drop(waiting.remove(0).await.unwrap());
    }

    #[tokio::test]
    async fn only_a_write_may_be_large() {
        let request = |path, bytes| Request::post(path).body(Body::from(vec![0; bytes])).unwrap();
        let propose = "/weft.metadata.v1.Metadata/Propose";
        read(request(propose, REQUEST_BYTES_MAX)).await.unwrap();
        let refusal = read(request(propose, REQUEST_BYTES_MAX + 1)).await.unwrap_err();
        weft_message::assert_says!(refusal.message(), "128 KiB");
        read(request(WRITE, (1 << 20) + 100)).await.unwrap();
        read(request(WRITE, 2 << 20)).await.unwrap_err();
    }
}
