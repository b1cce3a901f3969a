//! A second connection for reading stored messages.
//!
//! Direct gets and consumers deliver a message with its original header block, and the client disconnects if it cannot
//! parse one. That must not happen on the publishing connection.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Weak};

use tokio::sync::Mutex;

use crate::config::Nats;
use crate::nats::api::Api;
use crate::nats::connect;

/// The maximum number of connections that one reader opens.
const MAX_DIALS: usize = 32;

/// The connection shared by the readers of a stream. It closes when the last reader is dropped.
#[derive(Default)]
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
        *current = shared.upgrade().filter(|api| api.is_open());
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

pub(super) async fn dial(api: &Api, nats: &Nats) -> Option<Api> {
    let (client, events) = connect::dial(nats, "outboxd look-up").await.ok()?;
    // In another domain the same name can mean another stream.
    (client.server_info().domain == api.client.server_info().domain).then(|| api.with_client(client, &events))
}
