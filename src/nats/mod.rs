//! The NATS JetStream client. Implements [`crate::ports::Broker`], and is the only module that imports `async_nats`.
//!
//! ```text
//!  publishers ──commands──▶ session (one connection, own runtime) ──▶ async_nats ──▶ nats-server
//!      ▲                       │
//!      └──── completions ──────┴──▶ connection state (watch channel)
//! ```
//!
//! | module | purpose |
//! |---|---|
//! | `connect`, `reconnect` | opening a connection, and replacing it when it is lost |
//! | `api`, `permissions` | JetStream API requests and the server's permission errors |
//! | `stream_setup` | creating the stream and validating its configuration |
//! | `publish` | publishing events and handling their acks |
//! | `consume` | the durable pull consumer of an inbox |
//! | `read` | reading stored messages for lookups, restores and `verify` |
//! | `inspector`, `diagnostics` | the read-only connection that CLI commands use |

mod answers;
mod api;
mod block;
pub mod connect;
mod connection;
pub mod consume;
mod consume_batches;
mod consume_plan;
mod consume_pull;
mod consume_session;
mod denied;
mod durable;
pub mod examine;
pub mod inspect;
mod link;
pub mod presence;
mod publish;
mod readback;
mod reader;
pub mod recall;
mod session;
mod standing;
pub mod topology;
pub mod witness;

use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use futures_util::future::BoxFuture;
use tokio::sync::{oneshot, watch};

use crate::config::{Nats, Stream};
use crate::ports::{Broker, Clock, Found, Link, Outlet, ReportSink, Shipment, Sought, Unreadable};

use link::{LinkThread, Shared};
use publish::Consignment;
use reader::ReadContext;
use session::Command;
pub use topology::{Finding, Severity};

/// Returns whether a set of stream subjects covers every subject that the relay may publish to.
pub type Covers = Arc<dyn Fn(&[String]) -> bool + Send + Sync>;

/// Settings of the publishing connection.
#[derive(Clone)]
pub struct Settings {
    pub nats: Nats,
    pub stream: Stream,
    /// How long to wait for an ack before the result is reported as `Unknown`.
    pub ack_wait: Duration,
    /// Only used to check that the stream's duplicate window exceeds `lease + 2 x ack_wait`.
    pub lease: Duration,
    /// The subject template, for error messages.
    pub subject: String,
    pub covers: Covers,
}

/// How long a new configuration may take to connect and check its stream.
const TAKE_OVER: Duration = Duration::from_secs(10);

/// A new broker configuration was rejected, and the previous one remains in effect.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the new broker configuration does not work, keeping the previous one: {0}")]
pub struct NotTaken(pub String);

/// The JetStream broker. Dropping it closes the connection immediately and reports in-flight requests as unknown.
pub struct JetStream {
    shared: Arc<Shared>,
    thread: Mutex<LinkThread>,
}

impl JetStream {
    /// Starts connecting in the background, retrying indefinitely. Fails only if the thread cannot be spawned.
    pub fn start(settings: Settings, clock: Arc<dyn Clock>) -> std::io::Result<Self> {
        let shared = Shared::new(clock);
        let thread = LinkThread::start(&shared, Arc::new(settings), None)?;
        Ok(Self { shared, thread: Mutex::new(thread) })
    }

    /// Switches to new settings once they have connected and passed the stream check. The old connection finishes its
    /// in-flight requests. On error, nothing changes.
    ///
    /// During an outage there is no working connection to protect, so the settings are applied even if they fail.
    /// Otherwise events would be published with the old settings when the outage ends.
    pub async fn reconfigure(&self, settings: Settings) -> Result<(), NotTaken> {
        let (takeover, mut receiver) = oneshot::channel();
        let settings = Arc::new(settings);
        let spawn_error = |error| NotTaken(format!("cannot start a thread: {error}"));
        let mut next = LinkThread::start(&self.shared, settings.clone(), Some(takeover)).map_err(spawn_error)?;
        let result = match tokio::time::timeout(TAKE_OVER, &mut receiver).await {
            Ok(Ok(result)) => result,
            Ok(Err(_)) => Err("the connection was closed before the stream could be checked".into()),
            Err(_) => {
                // The new worker may have taken over since the channel was last polled.
                receiver.close();
                receiver.try_recv().unwrap_or_else(|_| Err(format!("no connection within {TAKE_OVER:?}")))
            }
        };
        if let Err(why) = result {
            if self.shared.link.borrow().topology().is_some() {
                return Err(NotTaken(why));
            }
            tracing::warn!(target: "outboxd::nats", why, "the new configuration was applied, but it does not work yet");
            next = LinkThread::start(&self.shared, settings, None).map_err(spawn_error)?;
        }
        // The new worker notifies us before it updates the connection state, and holds this lock until it has done
        // both.
        drop(self.shared.slot());
        let mut thread = self.thread.lock().unwrap_or_else(PoisonError::into_inner);
        std::mem::replace(&mut *thread, next).retire();
        Ok(())
    }

    /// Returns the stream configuration problems found by the latest check.
    pub fn findings(&self) -> Vec<Finding> {
        self.shared.slot().findings.clone()
    }

    /// Returns the number of publish requests that have timed out since startup.
    pub fn expired(&self) -> u64 {
        self.shared.slot().expired
    }

    /// Returns the current connection settings.
    fn nats(&self) -> Nats {
        self.thread.lock().unwrap_or_else(PoisonError::into_inner).settings.nats.clone()
    }

    /// Returns the context for reading the stream over the current connection.
    async fn read_context(&self) -> Option<Arc<ReadContext>> {
        let (reply, response) = oneshot::channel();
        self.shared.send(Command::ReadContext(reply))?;
        response.await.ok()
    }

    /// Closes the connection once nothing is in flight, or after `ack_wait` at the latest.
    pub fn finish(&self) {
        self.thread.lock().unwrap_or_else(PoisonError::into_inner).retire();
    }

    /// Closes the connection immediately. Called at shutdown, when nothing is in flight.
    pub fn close(&self) {
        self.thread.lock().unwrap_or_else(PoisonError::into_inner).stop();
    }
}

impl Broker for JetStream {
    fn link(&self) -> watch::Receiver<Link> {
        self.shared.link.subscribe()
    }

    fn outlet(&self, sink: ReportSink) -> Box<dyn Outlet> {
        Box::new(SessionOutlet { shared: self.shared.clone(), sink })
    }

    fn look_up(&self, requests: Vec<Sought>) -> BoxFuture<'static, Result<Found, Unreadable>> {
        let (reply, response) = oneshot::channel();
        let sent = self.shared.send(Command::LookUp(requests, reply));
        Box::pin(async move {
            sent.ok_or_else(|| Unreadable("not connected".into()))?;
            response.await.unwrap_or_else(|_| Err(Unreadable("the connection was lost".into())))
        })
    }

    fn suspect(&self) {
        // If the session has just ended, the next one checks the stream anyway.
        let _ = self.shared.send(Command::Suspect);
    }
}

/// Forwards one publisher's requests to the current session.
struct SessionOutlet {
    shared: Arc<Shared>,
    sink: ReportSink,
}

impl Outlet for SessionOutlet {
    fn ship(&mut self, over: u64, shipments: Vec<Shipment>) {
        if !shipments.is_empty() {
            // If no session accepts the submission, dropping it reports its requests as not sent.
            let consignment = Consignment { sink: self.sink.clone(), shipments: shipments.into_iter() };
            let _ = self.shared.send(Command::Ship { over, consignment });
        }
    }
}
