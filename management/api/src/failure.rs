//! Why a request has failed, and the HTTP status of each kind of error.

use axum::http::{HeaderValue, StatusCode, header};
use axum::response::{IntoResponse, Response};
use schemars::JsonSchema;
use serde::Serialize;
use weft_client::{Error, ErrorData, ErrorKind};
use weft_message::{Message, Reason, Terms};

use crate::PREFIX;
use crate::operation::Operation;
use crate::terms::Fields;

/// The result of an operation.
pub(crate) type Result<T, E = Failure> = std::result::Result<T, E>;

/// A request that has failed.
#[derive(Clone, Debug, Serialize, JsonSchema)]
pub struct Failure {
    /// What went wrong. The wording may change between releases.
    pub error: String,
    /// The way out, in terms of fields and requests.
    pub hint: Option<String>,
    /// The HTTP status.
    #[serde(serialize_with = "as_number")]
    #[schemars(with = "u16")]
    pub status: StatusCode,
    /// The cause and the advice.
    #[serde(flatten)]
    pub data: Box<ErrorData>,
    #[serde(skip)]
    source: Box<Error>,
}

fn as_number<S: serde::Serializer>(status: &StatusCode, serializer: S) -> Result<S::Ok, S::Error> {
    serializer.serialize_u16(status.as_u16())
}

impl Failure {
    /// Creates a failure whose cause follows from `status`, unless `message` has one.
    pub fn new(status: StatusCode, message: impl Into<Message>) -> Self {
        let message = message.into();
        let reason = message.reason().cloned().unwrap_or(match status {
            StatusCode::UNAUTHORIZED => Reason::Unauthenticated,
            StatusCode::FORBIDDEN => Reason::Forbidden { command: None },
            StatusCode::NOT_FOUND => Reason::NotFound {
                noun: None,
                name: None,
            },
            StatusCode::CONFLICT => Reason::Refused,
            StatusCode::TOO_MANY_REQUESTS => Reason::Busy,
            StatusCode::SERVICE_UNAVAILABLE => Reason::Unreachable,
            _ if status.is_client_error() => Reason::Invalid,
            _ => Reason::Failed,
        });
        Self::of(status, Error::new(ErrorKind::Other, message).because(reason))
    }

    /// Gives `error` another status than that of its kind.
    pub(crate) fn of(status: StatusCode, error: Error) -> Self {
        let (statement, advice) = error.statement_and_advice();
        Self {
            error: statement.to_string(),
            hint: Some(advice.to_string()).filter(|hint| !hint.is_empty()),
            status,
            data: Box::new(error.data()),
            source: Box::new(error),
        }
    }

    /// The request is malformed.
    pub fn bad_request(message: impl Into<Message>) -> Self {
        Self::new(StatusCode::BAD_REQUEST, message)
    }

    /// The object that the request names does not exist.
    pub fn not_found(message: impl Into<Message>) -> Self {
        Self::new(StatusCode::NOT_FOUND, message)
    }

    /// Each field of the request is well-formed, but the fields do not fit together.
    pub fn invalid(message: impl Into<Message>) -> Self {
        Error::invalid(message).into()
    }

    /// The request is well-formed, but contradicts the cluster's state.
    pub fn conflict(message: impl Into<Message>) -> Self {
        Self::new(StatusCode::CONFLICT, message)
    }

    /// Renders the failure in an interface's own `terms`, and leaves out advice that its callers cannot follow.
    #[must_use]
    pub fn in_terms_of(self, terms: &dyn Terms) -> Self {
        let (statement, advice) = self.source.statement_and_advice();
        Self {
            error: statement.statement_in(terms),
            hint: Some(advice.advice_in(terms)).filter(|hint| !hint.is_empty()),
            ..self
        }
    }

    /// Renders the failure of a request for `operation`, which a denial then names.
    pub(crate) fn of_request(self, operation: &Operation) -> Self {
        let spelling = format!("{} {PREFIX}{}", operation.method, operation.path);
        let error = self
            .source
            .of_request(operation.commands.first().copied(), &spelling);
        Self::of(self.status, error).in_terms_of(&Fields(operation.input_schema))
    }

    /// Adds the headers that belong to the status.
    pub fn add_headers(&self, response: &mut Response) {
        let (name, value) = match self.status {
            // Not Basic, for which a browser would open a dialogue of its own over the console's.
            StatusCode::UNAUTHORIZED => (header::WWW_AUTHENTICATE, "Bearer realm=\"Weft\""),
            StatusCode::TOO_MANY_REQUESTS | StatusCode::SERVICE_UNAVAILABLE => (header::RETRY_AFTER, "1"),
            _ => return,
        };
        response
            .headers_mut()
            .insert(name, HeaderValue::from_static(value));
    }
}

impl From<Error> for Failure {
    fn from(error: Error) -> Self {
        let status = match error.kind() {
            _ if error.is_denial() => StatusCode::FORBIDDEN,
            ErrorKind::NotFound => StatusCode::NOT_FOUND,
            // Each value was checked by itself when it was decoded, so what is still invalid is a contradiction.
            ErrorKind::Invalid | ErrorKind::Refused => StatusCode::CONFLICT,
            ErrorKind::Unreachable => StatusCode::SERVICE_UNAVAILABLE,
            ErrorKind::Other => StatusCode::INTERNAL_SERVER_ERROR,
        };
        Self::of(status, error)
    }
}

impl IntoResponse for Failure {
    fn into_response(self) -> Response {
        let mut response = crate::request::json_response(self.status, &self);
        self.add_headers(&mut response);
        response
    }
}
