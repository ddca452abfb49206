//! One operation of the REST API. Its handler's types give both its decoding and its part of the OpenAPI document.

use std::collections::BTreeMap;
use std::sync::Arc;

use axum::Router;
use axum::body::Body;
use axum::extract::rejection::RawPathParamsRejection;
use axum::extract::{RawPathParams, Request};
use axum::http::{HeaderValue, Method, StatusCode, header};
use axum::response::{IntoResponse as _, Response};
use axum::routing::{MethodFilter, on};
use futures_util::future::LocalBoxFuture;
use schemars::{JsonSchema, Schema, SchemaGenerator};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use weft_client::Client;

use crate::failure::Result;
use crate::request::{self, json_response};
use crate::tasks::Task;
use crate::{Caller, Failure, PREFIX, Service};

/// Most warnings of one response. Proxies limit the size of headers.
const WARNINGS_MAX: usize = 10;

/// A request whose caller is known.
pub(crate) struct Call {
    pub(crate) service: Arc<Service>,
    pub(crate) caller: Caller,
    pub(crate) operation: Arc<Operation>,
    parameters: BTreeMap<String, String>,
    /// The body of an upload, with its length.
    pub(crate) upload: Option<(Body, Option<u64>)>,
}

impl Call {
    pub(crate) fn client(&self) -> &Client {
        &self.caller.client
    }

    /// Returns the value of `{name}` in the path, or `None` if the operation has no such parameter.
    pub(crate) fn optional(&self, name: &str) -> Option<&str> {
        self.parameters.get(name).map(String::as_str)
    }
}

impl std::ops::Index<&str> for Call {
    type Output = str;

    /// Returns the value of `{name}` in the path.
    fn index(&self, name: &str) -> &str {
        &self.parameters[name]
    }
}

/// No input.
#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub(crate) struct Nothing {}

/// What a successful response has.
pub(crate) enum Content {
    Nothing,
    Json(Schema),
    Image,
}

/// The result of a handler.
pub(crate) trait Reply: 'static {
    /// Its statuses, with their meanings.
    const STATUSES: &[(u16, &str)] = &[(200, "Success.")];

    fn content(generator: &mut SchemaGenerator) -> Content;

    fn respond(self) -> Response;
}

/// A result with the status 200.
pub(crate) struct Json<T>(pub(crate) T);

impl<T: Serialize + JsonSchema + 'static> Reply for Json<T> {
    fn content(generator: &mut SchemaGenerator) -> Content {
        Content::Json(generator.subschema_for::<T>())
    }

    fn respond(self) -> Response {
        json_response(StatusCode::OK, &self.0)
    }
}

/// A reply with the header `Weft-Warning` for each warning of a change.
pub(crate) struct Warned<R> {
    pub(crate) reply: R,
    pub(crate) warnings: Vec<String>,
}

impl<R: Reply> Reply for Warned<R> {
    const STATUSES: &[(u16, &str)] = R::STATUSES;

    fn content(generator: &mut SchemaGenerator) -> Content {
        R::content(generator)
    }

    fn respond(self) -> Response {
        let mut response = self.reply.respond();
        for warning in self.warnings.iter().take(WARNINGS_MAX) {
            let value = HeaderValue::try_from(warning.escape_default().to_string());
            let value = value.expect("escaped text has only printable ASCII");
            response.headers_mut().append("weft-warning", value);
        }
        response
    }
}

/// An object that exists as it was asked for.
pub(crate) struct Created<T> {
    pub(crate) object: T,
    pub(crate) existed: bool,
}

impl<T: Serialize + JsonSchema + 'static> Reply for Created<T> {
    const STATUSES: &[(u16, &str)] = &[(201, "It was created."), (200, "It existed with these settings.")];

    fn content(generator: &mut SchemaGenerator) -> Content {
        Json::<T>::content(generator)
    }

    fn respond(self) -> Response {
        json_response(
            if self.existed {
                StatusCode::OK
            } else {
                StatusCode::CREATED
            },
            &self.object,
        )
    }
}

impl Reply for Task {
    const STATUSES: &[(u16, &str)] = &[(
        202,
        "The work has begun. The header Location has the URL of its task.",
    )];

    fn content(generator: &mut SchemaGenerator) -> Content {
        Json::<Self>::content(generator)
    }

    fn respond(self) -> Response {
        let location = [(header::LOCATION, format!("{PREFIX}/tasks/{}", self.id))];
        (location, json_response(StatusCode::ACCEPTED, &self)).into_response()
    }
}

impl Reply for () {
    const STATUSES: &[(u16, &str)] = &[(204, "Success.")];

    fn content(_: &mut SchemaGenerator) -> Content {
        Content::Nothing
    }

    fn respond(self) -> Response {
        StatusCode::NO_CONTENT.into_response()
    }
}

/// Where an operation's input comes from.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Input {
    Query,
    Json,
    /// From the query; the body is an image.
    Upload,
}

type Handler = Box<dyn Fn(Call, &[u8]) -> Result<LocalBoxFuture<'static, Result<Response>>> + Send + Sync>;

pub(crate) struct Operation {
    pub(crate) method: Method,
    /// Without [`PREFIX`].
    pub(crate) path: &'static str,
    pub(crate) id: &'static str,
    pub(crate) summary: &'static str,
    /// The `weft` commands that do the same.
    pub(crate) commands: &'static [&'static str],
    pub(crate) input: Input,
    pub(crate) input_schema: fn(&mut SchemaGenerator) -> Schema,
    pub(crate) statuses: &'static [(u16, &'static str)],
    pub(crate) content: fn(&mut SchemaGenerator) -> Content,
    handler: Handler,
}

impl Operation {
    /// `route` is a method and a path, as in `GET /volumes/{volume}`.
    pub(crate) fn new<I: DeserializeOwned + JsonSchema + 'static, R: Reply>(
        route: &'static str,
        id: &'static str,
        commands: &'static [&'static str],
        summary: &'static str,
        handler: impl AsyncFn(Call, I) -> Result<R> + Copy + Send + Sync + 'static,
    ) -> Self {
        let (method, path) = route.split_once(' ').expect("a method and a path");
        let input = match method {
            "GET" | "DELETE" => Input::Query,
            "PUT" if path.ends_with("/image") => Input::Upload,
            _ => Input::Json,
        };
        Self {
            method: method.parse().expect("a method"),
            path,
            id,
            summary,
            commands,
            input,
            input_schema: I::json_schema,
            statuses: R::STATUSES,
            content: R::content,
            handler: Box::new(move |call, bytes| {
                let input = match input {
                    Input::Json => request::decode_json(bytes)?,
                    Input::Query | Input::Upload => request::decode_query(bytes)?,
                };
                Ok(Box::pin(async move { Ok(handler(call, input).await?.respond()) }))
            }),
        }
    }

    pub(crate) fn add_to(self, routes: Router, service: &Arc<Service>) -> Router {
        let method = MethodFilter::try_from(self.method.clone()).expect("a standard method");
        let (path, operation, service) = (
            format!("{PREFIX}{}", self.path),
            Arc::new(self),
            Arc::clone(service),
        );
        let serve = async move |parameters: Result<RawPathParams, RawPathParamsRejection>,
                                request: Request| {
            let served = operation.serve(service, parameters.ok(), request).await;
            request::finish("rest", served.unwrap_or_else(Failure::into_response))
        };
        routes.route(&path, on(method, serve))
    }

    async fn serve(
        self: Arc<Self>,
        service: Arc<Service>,
        parameters: Option<RawPathParams>,
        request: Request,
    ) -> Result<Response> {
        let caller = service.authenticator.authenticate(&request)?;
        let parameters = parameters.ok_or_else(|| Failure::not_found("the path is not UTF-8"))?;
        let parameters = parameters
            .iter()
            .map(|(name, value)| (name.to_owned(), value.to_owned()))
            .collect();
        let mut call = Call {
            service,
            caller,
            operation: Arc::clone(&self),
            parameters,
            upload: None,
        };
        let (parts, body) = request.into_parts();
        let query = parts.uri.query().unwrap_or_default().as_bytes().to_vec();
        let input = match self.input {
            Input::Json if !query.is_empty() => {
                return Err(Failure::bad_request(
                    "this operation takes a JSON body, and no query",
                ));
            }
            Input::Json => request::read(&parts.headers, body).await?.to_vec(),
            Input::Query => query,
            Input::Upload => {
                let length = parts.headers.get(header::CONTENT_LENGTH);
                call.upload = Some((body, length.and_then(|length| length.to_str().ok()?.parse().ok())));
                query
            }
        };
        request::run(|| async move {
            let handled = (self.handler)(call, &input)?.await;
            handled.map_err(|failure| failure.of_request(&self))
        })
        .await
    }
}
