//! The management listener, `api_listen`: the REST API, the console and Redfish.
//!
//! It has a thread of its own, so that no request delays Raft's heartbeats.

use std::net::TcpListener;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use anyhow::Context as _;
use axum::extract::{ConnectInfo, Request};
use axum::middleware::map_request;
use rustls::ServerConfig;
use weft_api::{Authenticator, OpenBackups, Remote};
use weft_client::Client;
use weft_common::config::{ApiConfig, Config, RepositoryConfig};
use weft_common::listener::http::{self, HttpPeer, Policy};
use weft_common::listener::{BoundedListener, Limits};
use weft_common::supervisor;
use weft_security::Identity;
use weft_state::security::Phase;

use super::reload::LiveConfig;

/// A configured certificate is read again after this time, so that a renewal needs no restart.
const RELOAD_INTERVAL: Duration = Duration::from_secs(10);

struct Port {
    identity: Identity,
    config: ApiConfig,
    /// The configured certificate, and when its files were last read.
    certificate: Option<Mutex<(Arc<ServerConfig>, Instant)>>,
}

impl Policy for Port {
    const PORT: &str = "api";

    fn tls(&self) -> Option<Arc<ServerConfig>> {
        let Some(certificate) = &self.certificate else {
            return http::node_tls(&self.identity);
        };
        let (current, read_at) = &mut *certificate.lock().unwrap_or_else(PoisonError::into_inner);
        if read_at.elapsed() >= RELOAD_INTERVAL {
            *read_at = Instant::now();
            match self.config.load_certificate() {
                Ok(loaded) => *current = loaded?,
                Err(error) => tracing::warn!("the management listener keeps its certificate: {error:#}"),
            }
        }
        Some(Arc::clone(current))
    }

    fn requires_tls(&self) -> Option<&'static str> {
        match self.identity.phase() {
            _ if self.config.allow_plain_http => None,
            _ if self.certificate.is_some() => Some("api.certificate_file"),
            Phase::Required => Some("the cluster is secure"),
            _ => None,
        }
    }
}

/// Starts the listener, if it is configured.
pub(super) fn serve(config: &Config, live: LiveConfig, identity: &Identity) -> anyhow::Result<()> {
    let Some(address) = config.api_listen else {
        return Ok(());
    };
    let listener =
        TcpListener::bind(address).with_context(|| format!("api_listen = \"{address}\": cannot listen"))?;
    listener.set_nonblocking(true)?;
    let port = Port {
        identity: identity.clone(),
        config: config.api.clone(),
        certificate: config
            .api
            .load_certificate()?
            .map(|loaded| Mutex::new((loaded, Instant::now()))),
    };
    let control = config.control_address();
    let run = move || {
        tokio::runtime::LocalRuntime::new()?.block_on(supervisor::supervised("api-listener", async {
            let authenticator = Arc::new(Authenticator::new(port.identity.clone(), Client::new([control])?));
            let repositories = move || {
                let config = live.borrow();
                let all = config.api.repositories.iter();
                all.map(|repository| (repository.name.clone(), opener(repository.clone())))
                    .collect()
            };
            let routes = weft_api::routes(Arc::clone(&authenticator), Box::new(repositories));
            let routes = routes
                .merge(weft_redfish::routes(authenticator))
                .layer(map_request(add_remote));
            let listener =
                BoundedListener::new(vec![tokio::net::TcpListener::from_std(listener)?], Limits::API);
            http::serve(listener, port, routes).await;
            anyhow::Ok(())
        }))
    };
    let reported = || run().inspect_err(|error| supervisor::fail("api-listener", format!("{error:#}")));
    std::thread::Builder::new()
        .name("weft-api".to_owned())
        .stack_size(super::TRANSFER_STACK_BYTES)
        .spawn(reported)
        .context("start the management thread")?;
    Ok(())
}

async fn add_remote(ConnectInfo(peer): ConnectInfo<HttpPeer>, mut request: Request) -> Request {
    request.extensions_mut().insert(Remote {
        peer: peer.address,
        local: peer.local,
        has_tls: peer.has_tls,
    });
    request
}

fn opener(repository: RepositoryConfig) -> OpenBackups {
    Box::new(move || super::runners::configured(&repository))
}
