//! A second connection for stored messages.
//!
//! Direct gets and consumers deliver a message with the header block that its publisher sent, and the client drops its
//! connection over a block that it cannot parse. That must not be the connection that publishes.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use async_nats::connection::State;
use tokio::sync::Mutex;

use crate::config::Nats;
use crate::nats::api::{Api, ApiFault};
use crate::nats::connect;

/// How often a read that waits checks whether its connection is still open.
const CHECK: Duration = Duration::from_millis(20);

/// Connections that one reader opens at most.
const DIALS: usize = 32;

/// The connection that the readers of a stream share. It closes with the last of them.
#[derive(Debug, Default)]
pub(super) struct Pool(Mutex<Weak<Api>>);

/// One reader's hold on the connection, which is opened on first use and replaced when it breaks.
#[derive(Default)]
pub(super) struct Connection {
    held: Mutex<Option<Arc<Api>>>,
    dials: AtomicUsize,
}

impl Connection {
    /// Returns `None` if there is no second connection, for instance because the account allows no more.
    pub(super) async fn get(&self, pool: &Pool, api: &Api, nats: &Nats) -> Option<Arc<Api>> {
        let mut held = self.held.lock().await;
        let mut shared = pool.0.lock().await;
        *held = shared.upgrade().filter(|api| is_open(api));
        if held.is_none() && self.dials.fetch_add(1, Ordering::Relaxed) < DIALS {
            *held = dial(api, nats).await.map(Arc::new);
            match &*held {
                Some(new) => *shared = Arc::downgrade(new),
                None => self.dials.store(DIALS, Ordering::Relaxed),
            }
        }
        held.clone()
    }
}

async fn dial(api: &Api, nats: &Nats) -> Option<Api> {
    let (client, events) = connect::dial(nats, "outboxd look-up").await.ok()?;
    // In another domain the same name can mean another stream.
    (client.server_info().domain == api.client.server_info().domain).then(|| api.over(client, events.denials))
}

fn is_open(api: &Api) -> bool {
    api.client.connection_state() != State::Disconnected
}

/// Runs a read, and fails it as soon as its connection breaks instead of waiting for a timeout.
pub(super) async fn while_open<T>(api: &Api, read: impl Future<Output = Result<T, ApiFault>>) -> Result<T, ApiFault> {
    let broken = async {
        while is_open(api) {
            tokio::time::sleep(CHECK).await;
        }
    };
    tokio::select! {
        biased;
        result = read => result,
        () = broken => {
            Err(ApiFault::Lost { what: "reading the stream", detail: "perhaps over headers that cannot be parsed".into() })
        }
    }
}
