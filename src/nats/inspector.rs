//! A read-only NATS connection for CLI commands.

use async_nats::{Client, ServerInfo};

use crate::config::Nats;
use crate::nats::api::{Api, RequestError};
use crate::nats::connect::{self, ClientEvents, DialError};

/// A connection for inspecting the server and its streams. It does not reconnect.
pub(crate) struct Inspector {
    pub(super) client: Client,
    pub(super) nats: Nats,
    pub(super) events: ClientEvents,
}

/// The stream could not be read. Holds a message for the user.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum StreamReadError {
    /// The server is reachable and does not serve the read, so waiting would not help.
    #[error("{0}")]
    Refused(String),
    /// The link is down, or the stream has no leader. A later attempt may succeed.
    #[error("{0}")]
    Unanswered(String),
}

impl StreamReadError {
    /// Classifies `cause`, which `message` describes.
    pub(super) fn new(cause: &RequestError, message: String) -> Self {
        if cause.is_refusal() { Self::Refused(message) } else { Self::Unanswered(message) }
    }

    pub(super) fn disconnected() -> Self {
        Self::Unanswered("the connection was lost".into())
    }
}

impl From<RequestError> for StreamReadError {
    fn from(error: RequestError) -> Self {
        Self::new(&error, format!("the stream cannot be read: {error}"))
    }
}

impl Inspector {
    /// Connects to the first address that responds.
    pub(crate) async fn connect(nats: &Nats) -> Result<Self, DialError> {
        let (client, events) = connect::dial(nats, "outboxd (command)").await?;
        Ok(Self { client, nats: nats.clone(), events })
    }

    pub(super) fn api_of(&self, domain: &str, stream: &str) -> Api {
        Api::new(self.client.clone(), &self.events, domain, stream)
    }

    /// Returns the INFO of the connected server.
    pub(crate) fn server_info(&self) -> ServerInfo {
        self.client.server_info()
    }

    /// Returns whether the server has reported a permissions violation on this connection.
    pub(crate) fn has_permission_errors(&self) -> bool {
        self.events.permission_errors.any()
    }
}
