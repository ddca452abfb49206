//! A request in progress, which lasts until its reply has ended.

use std::pin::Pin;
use std::task::{Context, Poll};

use axum::body::{Body, Bytes};
use axum::response::Response;
use http_body::{Frame, SizeHint};
use tokio::time::Instant;

use super::{SharedUsage, lock};

/// Keeps `call`, a [`Call`] and what belongs to it, until the body of `response` has ended.
pub(super) fn hold(call: impl Send + Unpin + 'static, response: Response) -> Response {
    response.map(|body| Body::new(Reply { body, _call: call }))
}

/// Keeps a connection from being idle until it is dropped.
pub(super) struct Call(SharedUsage);

impl Call {
    pub(super) fn start(usage: SharedUsage) -> Self {
        lock(&usage).requests += 1;
        Self(usage)
    }
}

impl Drop for Call {
    fn drop(&mut self) {
        let mut usage = lock(&self.0);
        usage.requests -= 1;
        usage.used_at = Some(Instant::now());
    }
}

/// The body of a reply, which keeps its call in progress.
struct Reply<C> {
    body: Body,
    _call: C,
}

impl<C: Unpin> http_body::Body for Reply<C> {
    type Data = Bytes;
    type Error = axum::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, axum::Error>>> {
        Pin::new(&mut self.body).poll_frame(cx)
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}
