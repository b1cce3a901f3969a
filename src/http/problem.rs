//! Error responses in the `application/problem+json` format (RFC 9457).

use axum::http::{HeaderName, HeaderValue, StatusCode, header};
use axum::response::{IntoResponse, Response};
use serde_json::{Map, Value};

use outboxd_core::event::envelope::EnvelopeError;
use outboxd_core::sqlite::error::{StoreError, chain};

/// An error response.
#[derive(Clone, Debug, PartialEq)]
pub(super) struct Problem {
    pub(super) status: StatusCode,
    detail: String,
    /// Extension members, in addition to `type`, `title`, `status` and `detail`.
    members: Map<String, Value>,
    headers: Vec<(HeaderName, HeaderValue)>,
}

impl Problem {
    pub(super) fn new(status: StatusCode, detail: impl Into<String>) -> Self {
        Self { status, detail: detail.into(), members: Map::new(), headers: Vec::new() }
    }

    /// Adds an extension member, unless its value is null.
    pub(super) fn with(mut self, name: &str, value: impl Into<Value>) -> Self {
        let value: Value = value.into();
        if !value.is_null() {
            self.members.insert(name.to_owned(), value);
        }
        self
    }

    pub(super) fn header(mut self, name: HeaderName, value: HeaderValue) -> Self {
        self.headers.push((name, value));
        self
    }

    /// Adds a `Retry-After` header.
    pub(super) fn retry_after(self, seconds: u16) -> Self {
        self.header(header::RETRY_AFTER, HeaderValue::from(seconds))
    }

    /// Returns the problem document.
    pub(super) fn to_json(&self) -> Map<String, Value> {
        let mut document = Map::new();
        document.insert("type".into(), "about:blank".into());
        document.insert("title".into(), self.status.canonical_reason().unwrap_or("error").into());
        document.insert("status".into(), self.status.as_u16().into());
        document.insert("detail".into(), self.detail.clone().into());
        document.extend(self.members.clone());
        document
    }

    /// Maps a database error to a response: 503 if it is transient, 404 or 409 if the request caused it, and 500
    /// otherwise.
    pub(super) fn from_store_error(error: &StoreError) -> Self {
        let text = chain(error);
        match error {
            StoreError::Busy(_) | StoreError::Full(_) | StoreError::Io(_) | StoreError::Crashed(_) => {
                Self::new(StatusCode::SERVICE_UNAVAILABLE, format!("{text}; nothing was written")).retry_after(1)
            }
            StoreError::Maintenance { .. } => Self::new(StatusCode::SERVICE_UNAVAILABLE, text).retry_after(5),
            StoreError::Refused(_) | StoreError::Conflict(_) | StoreError::Constraint(_) => {
                Self::new(StatusCode::CONFLICT, text)
            }
            StoreError::NotFound(_) => Self::new(StatusCode::NOT_FOUND, text),
            StoreError::Corrupt(_)
            | StoreError::ReadOnly(_)
            | StoreError::Denied(_)
            | StoreError::NoAccess { .. }
            | StoreError::Sqlite(_)
            | StoreError::NoFile { .. }
            | StoreError::NotADatabase { .. }
            | StoreError::Replaced { .. }
            | StoreError::SyncFailed { .. }
            | StoreError::Unsuitable { .. }
            | StoreError::NoTables { .. }
            | StoreError::Classic { .. }
            | StoreError::Foreign { .. }
            | StoreError::Older { .. }
            | StoreError::Newer { .. } => Self::new(StatusCode::INTERNAL_SERVER_ERROR, text),
        }
    }

    /// Maps an invalid event to a response.
    pub(super) fn from_invalid_event(fault: &EnvelopeError) -> Self {
        let (status, pointer) = match fault {
            EnvelopeError::NotJson(_) => (StatusCode::BAD_REQUEST, None),
            EnvelopeError::Invalid { pointer, .. } => (StatusCode::UNPROCESSABLE_ENTITY, Some(pointer)),
            EnvelopeError::TooMany => (StatusCode::PAYLOAD_TOO_LARGE, None),
            EnvelopeError::TooLarge { pointer, .. } => (StatusCode::PAYLOAD_TOO_LARGE, Some(pointer)),
        };
        Self::new(status, fault.to_string()).with("pointer", pointer.cloned())
    }
}

/// Returns a 400 response.
pub(super) fn bad_request(detail: impl Into<String>) -> Problem {
    Problem::new(StatusCode::BAD_REQUEST, detail)
}

impl IntoResponse for Problem {
    fn into_response(self) -> Response {
        let body = format!("{}\n", Value::Object(self.to_json()));
        let mut response = (self.status, [(header::CONTENT_TYPE, "application/problem+json")], body).into_response();
        response.headers_mut().extend(self.headers);
        response
    }
}
