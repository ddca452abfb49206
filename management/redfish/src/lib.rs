//! Redfish and Swordfish under `/redfish/v1` (`docs/operating/redfish.md`).
//!
//! Every resource is a view of the cluster's state, read with the caller's credential. The service stores nothing but
//! sessions, so all agents serve the same resources.
//!
//! | Redfish | Weft | module |
//! |---|---|---|
//! | Storage, StoragePool, StorageController | the cluster, a pool, a node | `storage` |
//! | Volume | a volume or a snapshot | `volumes` |
//! | Chassis, Drive | a node or an external target, a drive | `chassis` |
//! | Endpoint, Connection | a node or a host, a host's access to a volume | `fabric` |

mod chassis;
mod fabric;
mod resource;
mod service;
mod storage;
mod volumes;

use std::sync::Arc;

use axum::Router;
use axum::extract::{Request, State};
use axum::http::{HeaderValue, Method, StatusCode, header};
use axum::response::Response;
use axum::routing::any;
use weft_api::{Authenticator, Caller, Failure, Remote, request};

use resource::{Reply, Result};

/// The service's root.
const ROOT: &str = "/redfish/v1";

/// Redfish has a property for one option of the cluster's advice. Operations keep their `weft` commands.
struct Properties;

impl weft_message::Terms for Properties {
    fn step(&self, _: &weft_message::Step) -> Option<String> {
        None
    }

    fn option(&self, name: &str, _: Option<&str>) -> Option<String> {
        (name == "ec").then(|| "`Oem.Weft.ErasureCode`".to_owned())
    }
}

/// A request whose caller is known.
struct Call {
    authenticator: Arc<Authenticator>,
    caller: Caller,
    body: axum::body::Bytes,
}

/// Returns the routes. They have the same needs as [`weft_api::routes`].
pub fn routes(authenticator: Arc<Authenticator>) -> Router {
    request::register_counters("redfish");
    let paths = ["/redfish", "/redfish/", "/redfish/{*rest}"];
    let routes = paths
        .into_iter()
        .fold(Router::new(), |routes, path| routes.route(path, any(handle)));
    routes.with_state(authenticator)
}

async fn handle(State(authenticator): State<Arc<Authenticator>>, request: Request) -> Response {
    let path = request.uri().path().to_owned();
    let segments: Vec<&str> = path.split('/').filter(|part| !part.is_empty()).skip(1).collect();
    let mut response = match serve(authenticator, &segments, request).await {
        Ok(reply) => reply.respond(),
        Err(failure) => resource::error_response(&failure.in_terms_of(&Properties)),
    };
    let headers = response.headers_mut();
    headers.insert("odata-version", HeaderValue::from_static("4.0"));
    headers.insert(header::ALLOW, HeaderValue::from_static(methods(&segments)));
    request::finish("redfish", response)
}

/// Returns the methods of the resource at a path below `/redfish`.
fn methods(path: &[&str]) -> &'static str {
    match path {
        [_, "Storage", _, "Volumes", _, "Actions", _] => "POST",
        [_, "Storage", _, "Volumes", _] => "GET, HEAD, PATCH, DELETE",
        [_, "Storage", _, "Volumes"]
        | [_, "Storage", _, "StoragePools", _, "AllocatedVolumes"]
        | [_, "Fabrics", _, "Endpoints" | "Connections"]
        | [_, "SessionService", "Sessions"] => "GET, HEAD, POST",
        [_, "Fabrics", _, "Endpoints" | "Connections", _] | [_, "SessionService", "Sessions", _] => {
            "GET, HEAD, DELETE"
        }
        _ => "GET, HEAD",
    }
}

async fn serve(authenticator: Arc<Authenticator>, path: &[&str], request: Request) -> Result<Reply> {
    let method = match request.method() {
        &Method::HEAD => Method::GET,
        other => other.clone(),
    };
    if !methods(path).split(", ").any(|allowed| allowed == method) {
        return Err(Failure::new(
            StatusCode::METHOD_NOT_ALLOWED,
            format!("this resource has no method {method}"),
        ));
    }
    let options = request.uri().query().unwrap_or_default().split('&');
    if options
        .into_iter()
        .any(|option| option.starts_with('$') || option.starts_with("%24"))
    {
        return Err(Failure::new(
            StatusCode::NOT_IMPLEMENTED,
            "query options such as $expand are not supported",
        ));
    }
    if let Some(reply) = service::public(path) {
        return Ok(reply);
    }
    if (&method, path) == (&Method::POST, &["v1", "SessionService", "Sessions"]) {
        let from = request.extensions().get::<Remote>().copied();
        return service::sign_in(&authenticator, from, &request::read_body(request).await?);
    }
    let caller = authenticator.authenticate(&request)?;
    let call = Call {
        authenticator,
        caller,
        body: request::read_body(request).await?,
    };
    let path: Vec<String> = path.iter().map(|part| (*part).replace("%7E", "~")).collect();
    request::run(|| async move {
        dispatch(
            &call,
            method.as_str(),
            &Vec::from_iter(path.iter().map(String::as_str)),
        )
        .await
    })
    .await
}

async fn dispatch(call: &Call, method: &str, path: &[&str]) -> Result<Reply> {
    match path {
        ["v1", "SessionService", rest @ ..] => service::sessions(call, method, rest),
        ["v1", "Storage", "Weft", "Volumes", rest @ ..] => volumes::serve(call, method, rest).await,
        ["v1", "Storage", rest @ ..] => storage::serve(call, method, rest).await,
        ["v1", "Chassis", rest @ ..] => chassis::serve(call, rest).await,
        ["v1", "Fabrics", rest @ ..] => fabric::serve(call, method, rest).await,
        _ => Err(resource::not_found()),
    }
}
