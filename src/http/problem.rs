//! Error responses in the `application/problem+json` format (RFC 9457).

use axum::http::{HeaderName, HeaderValue, StatusCode, header};
use axum::response::{IntoResponse, Response};
use schemars::JsonSchema;
use serde::Serialize;

use crate::http::response::json_line;
use outboxd_event::envelope::EnvelopeError;
use outboxd_store::sqlite::error::{StoreError, chain};

/// An error response.
#[derive(Clone, Debug, PartialEq)]
pub(super) struct Problem {
    pub(super) status: StatusCode,
    pub(super) document: Box<ProblemDocument>,
    headers: Vec<(HeaderName, HeaderValue)>,
}

/// An error, in the format of RFC 9457.
#[derive(Clone, Debug, Default, PartialEq, Serialize, JsonSchema)]
#[schemars(rename = "Problem")]
pub(super) struct ProblemDocument {
    /// Always `about:blank`.
    #[serde(rename = "type")]
    kind: &'static str,
    /// The name of the status code.
    title: &'static str,
    status: u16,
    /// What happened and what to do.
    pub(super) detail: String,
    /// The location in the body, as an RFC 6901 JSON pointer.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) pointer: Option<String>,
    /// The index in the array.
    #[serde(skip_serializing_if = "Option::is_none")]
    index: Option<usize>,
    /// The line in the stream.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(range(min = 1))]
    line: Option<u64>,
    /// If true, this line and all later ones were not accepted.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    ended: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    event_id: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    asset_id: Option<String>,
    /// The current version of the asset.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(range(min = 1))]
    version: Option<i64>,
}

impl Problem {
    pub(super) fn new(status: StatusCode, detail: impl Into<String>) -> Self {
        let document = ProblemDocument {
            kind: "about:blank",
            title: status.canonical_reason().unwrap_or("error"),
            status: status.as_u16(),
            detail: detail.into(),
            ..ProblemDocument::default()
        };
        Self { status, document: Box::new(document), headers: Vec::new() }
    }

    pub(super) fn at_pointer(mut self, pointer: impl Into<Option<String>>) -> Self {
        self.document.pointer = pointer.into();
        self
    }

    pub(super) fn at_index(mut self, index: impl Into<Option<usize>>) -> Self {
        self.document.index = index.into();
        self
    }

    pub(super) fn at_line(mut self, line: u64) -> Self {
        self.document.line = Some(line);
        self
    }

    /// Says that nothing from this line of a stream on was accepted.
    pub(super) fn ending_at_line(mut self, line: u64) -> Self {
        self.document.detail = format!("line {line} and later lines were not accepted: {}", self.document.detail);
        self.document.ended = true;
        self.at_line(line)
    }

    pub(super) fn for_event(mut self, event_id: &str) -> Self {
        self.document.event_id = Some(event_id.to_owned());
        self
    }

    /// Names an asset, and its current version if it exists.
    pub(super) fn for_asset(mut self, asset_id: &str, version: Option<i64>) -> Self {
        self.document.asset_id = Some(asset_id.to_owned());
        self.document.version = version;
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

    /// Maps a database error to a response: 503 if it is transient, 404 or 409 if the request caused it, and 500
    /// otherwise.
    pub(super) fn from_store_error(error: &StoreError) -> Self {
        let text = chain(error);
        match error {
            StoreError::Busy(_) | StoreError::Full(_) | StoreError::Io(_) | StoreError::Crashed(_) => {
                Self::new(StatusCode::SERVICE_UNAVAILABLE, format!("{text}; nothing was written")).retry_after(1)
            }
            StoreError::Maintenance { .. } | StoreError::SeparateWal { .. } | StoreError::LostLocks { .. } => {
                Self::new(StatusCode::SERVICE_UNAVAILABLE, text).retry_after(5)
            }
            StoreError::UnsupportedTable(_)
            | StoreError::InvalidCapture(_)
            | StoreError::RolledBack(_)
            | StoreError::UpdateIgnored { .. }
            | StoreError::Refused(_)
            | StoreError::Conflict(_)
            | StoreError::Constraint(_) => Self::new(StatusCode::CONFLICT, text),
            StoreError::NotFound(_) => Self::new(StatusCode::NOT_FOUND, text),
            StoreError::Corrupt(_)
            | StoreError::ReadOnly(_)
            | StoreError::Denied(_)
            | StoreError::NoAccess { .. }
            | StoreError::Sqlite(_)
            | StoreError::Unreadable(_)
            | StoreError::NoFile { .. }
            | StoreError::NotADatabase { .. }
            | StoreError::Overwritten { .. }
            | StoreError::Replaced { .. }
            | StoreError::SyncFailed { .. }
            | StoreError::Unsuitable { .. }
            | StoreError::NoTables { .. }
            | StoreError::Captured { .. }
            | StoreError::Classic { .. }
            | StoreError::Foreign { .. }
            | StoreError::HasEmitTable { .. }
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
        Self::new(status, fault.to_string()).at_pointer(pointer.cloned())
    }
}

/// Returns a 400 response.
pub(super) fn bad_request(detail: impl Into<String>) -> Problem {
    Problem::new(StatusCode::BAD_REQUEST, detail)
}

impl IntoResponse for Problem {
    fn into_response(self) -> Response {
        let body = json_line(&self.document);
        let mut response = (self.status, [(header::CONTENT_TYPE, "application/problem+json")], body).into_response();
        response.headers_mut().extend(self.headers);
        response
    }
}
