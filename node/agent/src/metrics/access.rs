//! Who may read the metrics, which name volumes.

use std::sync::Arc;

use axum::Router;
use axum::extract::connect_info::ConnectInfo;
use axum::extract::{Request, State};
use axum::http::{StatusCode, header};
use axum::middleware::{self, Next};
use axum::response::{IntoResponse as _, Response};
use weft_api::Authenticator;
use weft_common::config::MetricsSecurity;
use weft_common::listener::http::{HttpPeer, Policy, node_tls};
use weft_security::{Denial, Identity, denials};
use weft_state::security::Role;

/// The rules of the metrics port.
#[derive(Clone)]
pub(super) struct Port {
    pub(super) security: MetricsSecurity,
    pub(super) identity: Identity,
    /// Checks tokens, and renews the credentials that are in use.
    pub(super) tokens: Arc<Authenticator>,
}

impl Policy for Port {
    const PORT: &str = "metrics";

    fn tls(&self) -> Option<Arc<rustls::ServerConfig>> {
        node_tls(&self.identity)
    }

    fn requires_tls(&self) -> Option<&'static str> {
        matches!(self.security, MetricsSecurity::Tls | MetricsSecurity::Credential)
            .then_some("metrics_security")
    }
}

impl Port {
    /// Applies the rules to the routes that `routes` has so far.
    pub(super) fn guard(&self, routes: Router) -> Router {
        routes.layer(middleware::from_fn_with_state(self.clone(), authorize))
    }

    fn check(&self, scraper: &HttpPeer, authorization: Option<&str>) -> Result<(), Denial> {
        let needs_credential = match self.security {
            MetricsSecurity::None | MetricsSecurity::Tls => false,
            MetricsSecurity::Credential => true,
            MetricsSecurity::Auto => {
                !scraper.local.ip().to_canonical().is_loopback()
                    && self
                        .identity
                        .trust_list()
                        .is_some_and(|trust| trust.has_private_metrics)
            }
        };
        let authorization = authorization.filter(|_| scraper.has_tls);
        // Also where no token is needed, so that the token does not expire while it is in use.
        let token_role = authorization.map(|text| self.tokens.role_of(text));
        if !needs_credential {
            return Ok(());
        }
        let role = match token_role {
            Some(role) => Some(role?),
            None if scraper.chain.is_empty() => return Err(Denial::NoCertificate),
            None => self.identity.authenticate(Some(&scraper.chain))?.role().cloned(),
        };
        match role {
            Some(Role::Administrator | Role::ReadOnly) => Ok(()),
            Some(Role::VolumeOperator(_)) | None => Err(Denial::Forbidden(
                "this credential may not read metrics; use a read-only credential".to_owned(),
            )),
        }
    }
}

/// Runs for each request, because Prometheus keeps its connection for as long as it can.
async fn authorize(
    State(port): State<Port>,
    ConnectInfo(scraper): ConnectInfo<HttpPeer>,
    request: Request,
    next: Next,
) -> Response {
    let authorization = request.headers().get(header::AUTHORIZATION);
    let Err(denial) = port.check(&scraper, authorization.and_then(|value| value.to_str().ok())) else {
        return next.run(request).await;
    };
    denials::record(Port::PORT, scraper.address, &denial);
    let body =
        format!("{denial}\n`weft metrics scrape-job` prints a job for Prometheus, with HTTPS and a token\n");
    // On a new connection the client presents its latest certificate.
    (StatusCode::FORBIDDEN, [(header::CONNECTION, "close")], body).into_response()
}
