//! The REST API and the web console of an agent (`docs/operating/api.md`, `docs/design/management.md`).
//!
//! Each operation is a call of [`weft_client`] with the caller's own credential. So the cluster checks roles as it does
//! for the command line, and this crate has no rights of its own but for the agent's backup repositories.
//!
//! - [`Authenticator`] turns a request's headers into a [`Caller`]. Redfish uses it too.
//! - `v1` lists the operations. `operation` serves each, and `openapi` describes them from the same types.
//! - `tasks` follows long work. `console` serves the files of the directory `console`.
//! - `wording` replaces the flags in the cluster's messages with fields.
//!
//! The routes need a `LocalRuntime`, and a [`Remote`] in each request's extensions. This crate opens no socket.

mod access;
mod authorization;
mod console;
mod failure;
mod openapi;
mod operation;
mod paging;
pub mod request;
mod sessions;
mod tasks;
mod terms;
mod v1;
mod values;

use std::collections::BTreeMap;
use std::sync::Arc;

use axum::Router;
use axum::http::{StatusCode, header};
use axum::routing::get;
use weft_transfer::backup::Backups;

pub use access::{Authenticator, Caller, Remote};
pub use failure::Failure;
pub use sessions::{SESSION_IDLE, SessionInfo};

weft_proto::metrics! {
    REQUESTS = "weft_api_requests_total", Counter, "requests", ["interface", "status"],
        "Requests to the management listener, by interface (rest, redfish) and class of status (2xx, 4xx, 5xx).";
}

/// What the paths of the REST API begin with.
const PREFIX: &str = "/api/v1";

/// Returns a backup repository with its keys, or why it cannot be used. It may read files.
pub type OpenBackups = Box<dyn Fn() -> weft_client::Result<Backups> + Send + Sync>;

/// Returns the agent's backup repositories by name, which a reload of its configuration changes.
pub type Repositories = Box<dyn Fn() -> BTreeMap<String, OpenBackups> + Send + Sync>;

/// What all requests share.
struct Service {
    authenticator: Arc<Authenticator>,
    repositories: Repositories,
    jobs: tasks::Jobs,
}

/// Returns the routes of the REST API and the console.
pub fn routes(authenticator: Arc<Authenticator>, repositories: Repositories) -> Router {
    request::register_counters("rest");
    let service = Arc::new(Service {
        authenticator,
        repositories,
        jobs: tasks::Jobs::default(),
    });
    let document = async || {
        (
            [(header::CONTENT_TYPE, "application/json")],
            openapi_document().to_string(),
        )
    };
    let unknown = async || {
        Failure::new(
            StatusCode::NOT_FOUND,
            format!("there is nothing at this path; see {PREFIX}/openapi.json"),
        )
    };
    let wrong_method = async || {
        Failure::new(
            StatusCode::METHOD_NOT_ALLOWED,
            "this path does not have this method; see the header Allow",
        )
    };
    v1::operations()
        .into_iter()
        .fold(console::routes(), |routes, operation| {
            operation.add_to(routes, &service)
        })
        .route(&format!("{PREFIX}/openapi.json"), get(document))
        .method_not_allowed_fallback(wrong_method)
        .fallback(unknown)
}

/// Returns the OpenAPI document of the REST API.
#[must_use]
pub fn openapi_document() -> serde_json::Value {
    openapi::document(&v1::operations())
}
