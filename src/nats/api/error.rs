//! Why an API request has failed, and whether repeating it can help.

use crate::nats::permissions::PermissionError;
use crate::nats::timers::INFO_TIMEOUT;
use outboxd_event::jetstream::error_codes::{ApiError, STREAM_NOT_FOUND};

/// A failed API request. `what` names the request.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(in crate::nats) enum RequestError {
    /// The stream's leader responds neither to the request nor to `STREAM.INFO`.
    #[error("JetStream does not respond ({what}, waited {INFO_TIMEOUT:?})")]
    Timeout { what: &'static str },
    /// The stream's leader has responded to a later request, but not to this one.
    #[error("the response to {what} was lost")]
    Lost { what: &'static str },
    /// The request was lost several times in a row.
    #[error("JetStream does not respond to {what}, although it responds to other requests")]
    Dropped { what: &'static str },
    /// Status 503: nothing is subscribed to the API subject. `why` lists the likely causes.
    #[error("{why} ({what})")]
    NoResponders { what: &'static str, why: String },
    #[error("JetStream rejected {what}: {error}")]
    Rejected { what: &'static str, error: ApiError },
    #[error("{denied}")]
    Denied { denied: PermissionError },
    #[error("invalid JetStream response to {what}: {detail}")]
    InvalidResponse { what: &'static str, detail: String },
    #[error("the connection was lost ({what}: {detail})")]
    Disconnected { what: &'static str, detail: String },
    #[error("the stream has no leader at the moment")]
    NoLeader,
    /// A message does not get through, because of its size or a failing link. `why` names it, and the remedies.
    #[error("{why}")]
    Unreadable { why: String },
    /// Reading the stream stopped before it had a result.
    #[error("{why}")]
    Incomplete { why: String },
}

impl RequestError {
    /// Returns the JetStream `err_code` of a rejection, or 0 for other errors.
    pub(in crate::nats) fn code(&self) -> u32 {
        if let RequestError::Rejected { error, .. } = self { error.err_code } else { 0 }
    }

    /// Returns `true` if the server is reachable and does not serve the request, so that waiting would not help.
    ///
    /// Only after a refusal may a safety check be skipped. Any other error says nothing about the stream.
    pub(in crate::nats) fn is_refusal(&self) -> bool {
        match self {
            Self::Dropped { .. } | Self::Denied { .. } | Self::InvalidResponse { .. } | Self::Incomplete { .. } => true,
            Self::Rejected { error, .. } => !is_unavailable(error) && error.err_code != STREAM_NOT_FOUND,
            Self::Timeout { .. }
            | Self::Lost { .. }
            | Self::NoResponders { .. }
            | Self::Disconnected { .. }
            | Self::Unreadable { .. }
            | Self::NoLeader => false,
        }
    }
}

/// Returns `true` if the error describes the state of the server, such as an election or an overload.
pub(super) fn is_unavailable(error: &ApiError) -> bool {
    error.code >= 500 || error.code == 429
}

/// Maps a rejection with the "not found" code `missing` to `None`.
pub(in crate::nats) fn none_if_missing<T>(
    missing: u32,
    response: Result<T, RequestError>,
) -> Result<Option<T>, RequestError> {
    match response {
        Err(error) if error.code() == missing => Ok(None),
        response => response.map(Some),
    }
}
