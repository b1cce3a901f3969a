//! The NATS JetStream client. Implements [`crate::ports::Broker`], and is the only module that imports `async_nats`.
//! That library is only the transport. docs/design.md says why its `jetstream` module is not used.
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
//! | `api`, `permissions` | JetStream API requests, how long they wait, and the server's permission errors |
//! | `stream_setup` | creating the stream and validating its configuration |
//! | `publish` | publishing events and handling their acks |
//! | `consume` | the durable pull consumer of an inbox |
//! | `read` | reading stored messages for lookups, restores and `verify` |
//! | `erase` | finding and deleting the messages of aggregates |
//! | `inspector`, `diagnostics` | the read-only connection that CLI commands use |
//! | `timers` | every fixed duration of these modules |

mod api;
pub(crate) mod connect;
pub mod consume;
pub(crate) mod diagnostics;
pub mod erase;
pub(crate) mod inspector;
mod permissions;
pub mod publish;
pub mod read;
mod reconnect;
pub(crate) mod stream_setup;
mod timers;

use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_util::future::BoxFuture;
use parking_lot::Mutex;
use tokio::sync::{oneshot, watch};

use crate::config::{Nats, Stream};
use crate::nats::timers::RECONFIGURE_TIMEOUT;
use crate::ports::{
    Broker, Clock, CompletionSink, ConnectionState, LookupError, LookupRequest, LookupResponse, PublishRequest,
    PublishSender,
};

use publish::pipeline::Submission;
use publish::session::SessionCommand;
use publish::worker::{BrokerState, PublishWorker};
use read::ReadContext;
pub(crate) use stream_setup::{Severity, StreamFinding};

/// Returns whether a set of stream subjects covers every subject that the relay may publish to.
pub(crate) type SubjectCoverage = Arc<dyn Fn(&[String]) -> bool + Send + Sync>;

/// Returns whether publishing is paused, or `None` while that is not known yet.
pub type PauseProbe = Arc<dyn Fn() -> Option<bool> + Send + Sync>;

/// Settings of the publishing connection.
#[derive(Clone)]
pub struct PublishSettings {
    pub nats: Nats,
    pub stream: Stream,
    /// How long to wait for an ack before the result is reported as `Unknown`.
    pub ack_wait: Duration,
    /// Only used to check that the stream's duplicate window exceeds `lease + 2 x ack_wait`.
    pub lease: Duration,
    /// The subject template, for error messages.
    pub subject: String,
    pub covers_subjects: SubjectCoverage,
    /// Without a relay, the connection only creates the stream and serves erasures.
    pub has_relay: bool,
}

/// A new broker configuration was rejected, and the previous one remains in effect.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the new broker configuration does not work, keeping the previous one: {0}")]
pub struct ReconfigureError(pub String);

/// The JetStream broker. Dropping it closes the connection immediately and reports in-flight requests as unknown.
pub struct JetStream {
    shared: Arc<BrokerState>,
    worker: Mutex<PublishWorker>,
}

impl JetStream {
    /// Starts connecting in the background, retrying indefinitely. Fails only if the thread cannot be spawned.
    pub fn start(settings: PublishSettings, clock: Arc<dyn Clock>, pause: PauseProbe) -> std::io::Result<Self> {
        let shared = BrokerState::new(clock, pause, settings.has_relay);
        let thread = PublishWorker::start(&shared, Arc::new(settings), None)?;
        Ok(Self { shared, worker: Mutex::new(thread) })
    }

    /// Switches to new settings once they have connected and passed the stream check. The old connection finishes its
    /// in-flight requests. On error, nothing changes.
    ///
    /// During an outage there is no working connection to protect, so the settings are applied even if they fail.
    /// Otherwise events would be published with the old settings when the outage ends.
    pub async fn reconfigure(&self, settings: PublishSettings) -> Result<(), ReconfigureError> {
        let (takeover, mut receiver) = oneshot::channel();
        let settings = Arc::new(settings);
        let spawn_error = |error| ReconfigureError(format!("cannot start a thread: {error}"));
        let mut next = PublishWorker::start(&self.shared, settings.clone(), Some(takeover)).map_err(spawn_error)?;
        let result = match tokio::time::timeout(RECONFIGURE_TIMEOUT, &mut receiver).await {
            Ok(Ok(result)) => result,
            Ok(Err(_)) => Err("the connection was closed before the stream could be checked".into()),
            Err(_) => {
                // The new worker may have taken over since the channel was last polled.
                receiver.close();
                receiver.try_recv().unwrap_or_else(|_| Err(format!("no connection within {RECONFIGURE_TIMEOUT:?}")))
            }
        };
        if let Err(why) = result {
            if self.shared.connection_state.borrow().capabilities().is_some() {
                return Err(ReconfigureError(why));
            }
            tracing::warn!(target: "outboxd::nats", why, "the new configuration was applied, but it does not work yet");
            next = PublishWorker::start(&self.shared, settings, None).map_err(spawn_error)?;
        }
        // The new worker notifies us before it updates the connection state, and holds this lock until it has done
        // both.
        drop(self.shared.slot());
        let mut thread = self.worker.lock();
        std::mem::replace(&mut *thread, next).drain();
        Ok(())
    }

    /// Returns the stream configuration problems found by the latest check.
    pub fn findings(&self) -> Vec<StreamFinding> {
        self.shared.slot().findings.clone()
    }

    /// Returns the number of publish requests that have timed out since startup.
    pub fn ack_timeouts(&self) -> u64 {
        self.shared.slot().ack_timeouts
    }

    /// Slows backlogs down for a moment, because an urgent message is about to be published.
    pub(crate) fn throttle_backlogs(&self) {
        // Without a session, nothing is in flight.
        let _ = self.shared.send(SessionCommand::ThrottleBacklogs);
    }

    /// Replaces the connection of this generation, unless it has ended.
    pub(crate) fn reconnect_after_loss(&self, generation: u64) {
        let _ = self.shared.send(SessionCommand::Reconnect(generation));
    }

    /// Keeps later lookups from relying on the acks so far. Must be called before lost events are requeued.
    pub(crate) fn forget_acks(&self) {
        // The next session starts without acks.
        let _ = self.shared.send(SessionCommand::ForgetAcks);
    }

    /// Returns `stream.refill` of the connection that is in use.
    pub(crate) fn may_refill(&self) -> bool {
        self.shared.slot().may_refill
    }

    /// Returns how the stream differs from a key of `[stream]` that applies only when the stream is created.
    pub(crate) fn difference(&self, key: &str) -> Option<StreamFinding> {
        let slot = self.shared.slot();
        slot.differences.iter().find(|(name, _)| *name == key).map(|(_, difference)| difference.clone())
    }

    /// Returns the current connection settings.
    fn nats_config(&self) -> Nats {
        self.worker.lock().settings.nats.clone()
    }

    /// Returns the context for reading the stream over the current connection.
    async fn read_context(&self) -> Option<Arc<ReadContext>> {
        let (reply, response) = oneshot::channel();
        self.shared.send(SessionCommand::ReadContext(reply))?;
        response.await.ok()
    }

    /// Closes the connection once nothing is in flight, or after `ack_wait` at the latest.
    pub(crate) fn drain(&self) {
        self.worker.lock().drain();
    }

    /// Closes the connection immediately. Called at shutdown, when nothing is in flight.
    pub fn close(&self) {
        self.worker.lock().abort();
    }
}

impl Broker for JetStream {
    fn connection_state(&self) -> watch::Receiver<ConnectionState> {
        self.shared.connection_state.subscribe()
    }

    fn sender(&self, sink: CompletionSink) -> Box<dyn PublishSender> {
        Box::new(SessionSender { shared: self.shared.clone(), sink })
    }

    fn look_up(&self, requests: Vec<LookupRequest>) -> BoxFuture<'static, Result<LookupResponse, LookupError>> {
        let (reply, response) = oneshot::channel();
        let sent = self.shared.send(SessionCommand::LookUp(requests, reply));
        let failed_reads = self.worker.lock().failed_reads.clone();
        let connection = self.connection_state();
        let disconnected = move |_| {
            let outage = connection.borrow().outage().map(|outage| outage.reason);
            let cause = failed_reads.cause_of_disconnect(Instant::now()).or(outage);
            LookupError(cause.unwrap_or_else(|| "the connection was lost".into()))
        };
        Box::pin(async move {
            sent.ok_or_else(|| LookupError("not connected".into()))?;
            response.await.map_err(disconnected)?
        })
    }

    fn check_stream(&self) {
        // If the session has just ended, the next one checks the stream anyway.
        let _ = self.shared.send(SessionCommand::CheckStream);
    }
}

/// Forwards one publisher's requests to the current session.
struct SessionSender {
    shared: Arc<BrokerState>,
    sink: CompletionSink,
}

impl PublishSender for SessionSender {
    fn send(&mut self, generation: u64, requests: Vec<PublishRequest>) {
        if !requests.is_empty() {
            // If no session accepts the submission, dropping it reports its requests as not sent.
            let submission = Submission { sink: self.sink.clone(), requests: requests.into_iter() };
            let _ = self.shared.send(SessionCommand::Publish { generation, submission });
        }
    }

    fn latest_state(&self) -> Option<ConnectionState> {
        Some(self.shared.connection_state.borrow().clone())
    }
}
