//! A command's connection: it looks at server and stream, and changes nothing.

use std::sync::Arc;

use async_nats::{Client, ServerInfo};

use crate::config::Nats;
use crate::nats::api::{Api, ApiFault};
use crate::nats::connect::{self, Denials, DialError};
use crate::nats::reader::Reader;

/// A connection that was made once and is not made again.
pub struct Inspector {
    pub(super) client: Client,
    pub(super) nats: Nats,
    pub(super) denials: Denials,
}

/// The stream could not be read: a reason for people.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct NotRead(pub String);

impl From<ApiFault> for NotRead {
    fn from(fault: ApiFault) -> Self {
        Self(format!("the stream cannot be read: {fault}"))
    }
}

impl Inspector {
    /// Connects to the first address that answers.
    pub async fn connect(nats: &Nats) -> Result<Self, DialError> {
        let (client, events) = connect::dial(nats, "outboxd (command)").await?;
        Ok(Self { client, nats: nats.clone(), denials: events.denials })
    }

    /// What the connected server says of itself.
    pub fn server(&self) -> ServerInfo {
        self.client.server_info()
    }

    /// A reader of a stream, or `None` if there is no such stream.
    pub(super) async fn reader(&self, stream: &str, domain: &str) -> Result<Option<Reader>, NotRead> {
        let api = Arc::new(Api::new(self.client.clone(), self.denials.clone(), domain, stream));
        let info = api.find().await.map_err(|fault| NotRead(format!("stream {stream}: {fault}")))?;
        Ok(info.map(|info| Reader::new(api, self.nats.clone(), info)))
    }

    /// Whether the server has refused something to the user of this connection.
    pub fn is_denied(&self) -> bool {
        self.denials.any()
    }
}
