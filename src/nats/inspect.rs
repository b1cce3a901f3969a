//! A read-only NATS connection for CLI commands.

use async_nats::{Client, ServerInfo};

use crate::config::Nats;
use crate::nats::api::ApiFault;
use crate::nats::connect::{self, Denials, DialError};

/// A connection for inspecting the server and its streams. It does not reconnect.
pub struct Inspector {
    pub(super) client: Client,
    pub(super) nats: Nats,
    pub(super) denials: Denials,
}

/// The stream could not be read. Holds a message for the user.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct NotRead(pub String);

impl From<ApiFault> for NotRead {
    fn from(error: ApiFault) -> Self {
        Self(format!("the stream cannot be read: {error}"))
    }
}

impl Inspector {
    /// Connects to the first address that responds.
    pub async fn connect(nats: &Nats) -> Result<Self, DialError> {
        let (client, events) = connect::dial(nats, "outboxd (command)").await?;
        Ok(Self { client, nats: nats.clone(), denials: events.denials })
    }

    /// Returns the INFO of the connected server.
    pub fn server(&self) -> ServerInfo {
        self.client.server_info()
    }

    /// Returns whether the server has reported a permissions violation on this connection.
    pub fn is_denied(&self) -> bool {
        self.denials.any()
    }
}
