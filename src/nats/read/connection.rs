//! A second connection for reading stored messages.
//!
//! Direct gets and consumers deliver a message with its original header block, and the client disconnects if it cannot
//! parse one. That must not happen on the publishing connection.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use async_nats::connection::State;
use tokio::sync::Mutex;

use crate::config::Nats;
use crate::nats::api::{Api, RequestError};
use crate::nats::connect;

/// How often a pending read checks that its connection is still open.
const CHECK_INTERVAL: Duration = Duration::from_millis(20);

/// The maximum number of connections that one reader opens.
const MAX_DIALS: usize = 32;

/// The connection shared by the readers of a stream. It closes when the last reader is dropped.
#[derive(Debug, Default)]
pub(super) struct SharedConnection(Mutex<Weak<Api>>);

/// One reader's reference to the shared connection, which is opened on first use and replaced when it breaks.
#[derive(Default)]
pub(super) struct ReadConnection {
    current: Mutex<Option<Arc<Api>>>,
    dials: AtomicUsize,
}

impl ReadConnection {
    /// Returns the connection, or `None` if none can be opened, for example because of the account's connection limit.
    pub(super) async fn get(&self, pool: &SharedConnection, api: &Api, nats: &Nats) -> Option<Arc<Api>> {
        let mut current = self.current.lock().await;
        let mut shared = pool.0.lock().await;
        *current = shared.upgrade().filter(|api| is_open(api));
        if current.is_none() && self.dials.fetch_add(1, Ordering::Relaxed) < MAX_DIALS {
            *current = dial(api, nats).await.map(Arc::new);
            match &*current {
                Some(new) => *shared = Arc::downgrade(new),
                None => self.dials.store(MAX_DIALS, Ordering::Relaxed),
            }
        }
        current.clone()
    }
}

async fn dial(api: &Api, nats: &Nats) -> Option<Api> {
    let (client, events) = connect::dial(nats, "outboxd look-up").await.ok()?;
    // In another domain the same name can mean another stream.
    (client.server_info().domain == api.client.server_info().domain)
        .then(|| api.with_client(client, events.permission_errors))
}

fn is_open(api: &Api) -> bool {
    api.client.connection_state() != State::Disconnected
}

/// Runs a read, and fails it as soon as its connection breaks instead of waiting for a timeout.
pub(super) async fn while_open<T>(
    api: &Api,
    read: impl Future<Output = Result<T, RequestError>>,
) -> Result<T, RequestError> {
    let broken = async {
        while is_open(api) {
            tokio::time::sleep(CHECK_INTERVAL).await;
        }
    };
    tokio::select! {
        biased;
        result = read => result,
        () = broken => {
            Err(RequestError::Disconnected { what: "reading the stream", detail: "possibly because of unparsable headers".into() })
        }
    }
}
