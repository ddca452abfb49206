//! Why a request has failed, and the HTTP status of each kind of error.

use axum::http::{HeaderValue, StatusCode, header};
use axum::response::{IntoResponse, Response};
use schemars::JsonSchema;
use serde::Serialize;
use weft_client::ErrorKind;
use weft_proto::nqn::escape;

use crate::wording::{self, FieldOf, Fields};

/// The result of an operation.
pub(crate) type Result<T, E = Failure> = std::result::Result<T, E>;

/// A request that has failed.
#[derive(Clone, Debug, Serialize, JsonSchema)]
pub struct Failure {
    /// What went wrong. The wording may change between releases.
    pub error: String,
    /// The way out, in terms of fields, requests and `weft` commands.
    pub hint: Option<String>,
    /// The HTTP status.
    #[serde(serialize_with = "as_number")]
    #[schemars(with = "u16")]
    pub status: StatusCode,
}

fn as_number<S: serde::Serializer>(status: &StatusCode, serializer: S) -> Result<S::Ok, S::Error> {
    serializer.serialize_u16(status.as_u16())
}

impl Failure {
    /// Control characters in `message` are escaped.
    pub fn new(status: StatusCode, message: impl AsRef<str>) -> Self {
        Self {
            error: escape(message.as_ref()),
            hint: None,
            status,
        }
    }

    /// The request is malformed.
    pub fn bad_request(message: impl AsRef<str>) -> Self {
        Self::new(StatusCode::BAD_REQUEST, message)
    }

    /// The object that the request names does not exist.
    pub fn not_found(message: impl AsRef<str>) -> Self {
        Self::new(StatusCode::NOT_FOUND, message)
    }

    /// The request is well-formed, but contradicts itself or the cluster's state.
    pub fn conflict(message: impl AsRef<str>) -> Self {
        Self::new(StatusCode::CONFLICT, message)
    }

    /// Replaces the command line's flags with an interface's own fields, and leaves out advice that needs any other
    /// flag. `fields` has each flag without its dashes, and its field.
    #[must_use]
    pub fn with_field_names(self, fields: &[(&str, &str)]) -> Self {
        self.reworded(&|flag, _| {
            let found = fields.iter().find(|(known, _)| *known == flag);
            found.map(|(_, field)| (*field).to_owned())
        })
    }

    /// Does [`Self::with_field_names`] for an operation of the REST API.
    pub(crate) fn in_terms_of(self, fields: Fields) -> Self {
        self.reworded(&|flag, value| fields.name(flag, value))
    }

    fn reworded(self, field_of: FieldOf<'_>) -> Self {
        Self {
            error: wording::message(&self.error, field_of),
            hint: self.hint.and_then(|hint| wording::hint(&hint, field_of)),
            status: self.status,
        }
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

impl From<weft_client::Error> for Failure {
    fn from(error: weft_client::Error) -> Self {
        let status = match error.kind() {
            _ if error.is_denial() => StatusCode::FORBIDDEN,
            ErrorKind::NotFound => StatusCode::NOT_FOUND,
            // Each value was checked by itself when it was decoded, so what is still invalid is a contradiction.
            ErrorKind::Invalid | ErrorKind::Refused => StatusCode::CONFLICT,
            ErrorKind::Unreachable => StatusCode::SERVICE_UNAVAILABLE,
            ErrorKind::Other => StatusCode::INTERNAL_SERVER_ERROR,
        };
        Self {
            error: error.message().to_owned(),
            hint: error.hint().map(str::to_owned),
            status,
        }
    }
}

impl IntoResponse for Failure {
    fn into_response(self) -> Response {
        let mut response = crate::request::json_response(self.status, &self);
        self.add_headers(&mut response);
        response
    }
}
