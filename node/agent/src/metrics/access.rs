//! The metrics port with TLS, and the check of a scraper's credential.

use std::sync::Arc;

use axum::Router;
use axum::extract::connect_info::ConnectInfo;
use axum::extract::{Request, State};
use axum::http::{StatusCode, header};
use axum::middleware::{self, Next};
use axum::response::{IntoResponse as _, Response};
use weft_common::listener::http::{HttpPeer, Policy, node_tls};
use weft_security::{Denial, Identity, denials};
use weft_state::security::Role;

/// Requires TLS with the node's certificate.
pub(super) struct Port(pub(super) Identity);

impl Policy for Port {
    const PORT: &str = "metrics";

    fn tls(&self) -> Option<Arc<rustls::ServerConfig>> {
        node_tls(&self.0)
    }

    fn requires_tls(&self) -> Option<&'static str> {
        Some("metrics_security")
    }
}

/// Restricts the routes that `routes` has so far to administrators and read-only credentials. Needs a [`Port`].
pub(super) fn require_credential(routes: Router, identity: Identity) -> Router {
    routes.layer(middleware::from_fn_with_state(identity, authorize))
}

/// Runs for each request, because Prometheus keeps its connection for as long as it can.
async fn authorize(
    State(identity): State<Identity>,
    ConnectInfo(scraper): ConnectInfo<HttpPeer>,
    request: Request,
    next: Next,
) -> Response {
    let allowed = identity
        .authenticate(Some(&scraper.chain))
        .and_then(|peer| match peer.role() {
            Some(Role::Administrator | Role::ReadOnly) => Ok(()),
            Some(Role::VolumeOperator(_)) | None => Err(Denial::Forbidden(format!(
                "{peer} may not read metrics; use a read-only credential"
            ))),
        });
    match allowed {
        Ok(()) => next.run(request).await,
        Err(denial) => {
            denials::record(Port::PORT, scraper.address, &denial);
            // On a new connection the client presents its latest certificate.
            (
                StatusCode::FORBIDDEN,
                [(header::CONNECTION, "close")],
                format!("{denial}\n"),
            )
                .into_response()
        }
    }
}
