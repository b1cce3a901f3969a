//! NATS JetStream: the only directory that imports `async_nats`. Implements [`crate::ports::Broker`].
//!
//! ```text
//!  outlets ──Command──▶ session (one connection, own runtime) ──▶ async_nats ──▶ nats-server
//!     ▲                    │ flights, acks, looks at the stream
//!     └── grouped reports ─┘ link state ──▶ watch
//!  connection.rs  one connection after the other, for ever: for publishing, and for each inbox
//!  connect.rs     how one is made: addresses, credentials, TLS
//!  api.rs         requests to the JetStream API         durable.rs   those about a consumer
//!
//!  link.rs        who publishes now, and the state that everybody watches
//!  session.rs     what a connection that publishes does in a turn
//!  standing.rs    whether publishing works              topology.rs  the stream, made or judged
//!  publish.rs     what is on its way                    block.rs     the headers of a message, as one text
//!  answers.rs     what is done about the answers        denied.rs    what the server does not allow
//!  readback.rs    look before you send                  recall.rs    what the stream still knows of a source
//!  reader/        reads stored messages, for these two, the inbox and the commands
//!  presence.rs    whether another relay publishes under our source
//!
//!  consume*.rs    the inbox's side: a durable that is pulled from
//!  inspect.rs, witness.rs, examine.rs   for commands: what the server offers, whether the stream holds what the outbox
//!                 says, what is not as it should be
//! ```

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

use api::Api;
use link::{LinkThread, Shared};
use publish::Consignment;
use session::Command;
pub use topology::{Finding, Severity};

/// Whether a set of stream subjects covers everything that we may publish.
pub type Covers = Arc<dyn Fn(&[String]) -> bool + Send + Sync>;

/// What a link is made from.
#[derive(Clone)]
pub struct Settings {
    pub nats: Nats,
    pub stream: Stream,
    /// From the send to the report `Unknown`.
    pub ack_wait: Duration,
    /// Only judged: the stream's duplicate window must exceed `lease + 2 x ack_wait`.
    pub lease: Duration,
    /// The subjects of our events as a template, for messages.
    pub subject: String,
    pub covers: Covers,
}

/// Longest wait for a new configuration to connect and to see its stream.
const TAKE_OVER: Duration = Duration::from_secs(10);

/// Why a new configuration of the broker was not taken; the old one stays in force.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the new broker configuration does not work, the old one stays: {0}")]
pub struct NotTaken(pub String);

/// The broker. Dropped, it ends at once; what is in flight is reported as unknown.
pub struct JetStream {
    shared: Arc<Shared>,
    thread: Mutex<LinkThread>,
}

impl JetStream {
    /// Starts to connect, and never gives up. Fails only where no thread can be started.
    pub fn start(settings: Settings, clock: Arc<dyn Clock>) -> std::io::Result<Self> {
        let shared = Shared::new(clock);
        let thread = LinkThread::start(&shared, Arc::new(settings), None)?;
        Ok(Self { shared, thread: Mutex::new(thread) })
    }

    /// Connects with other settings and sees the stream first, then swaps; the old connection finishes what it has in
    /// flight. On an error nothing has changed. While publishing does not work anyway there is nothing to protect: then the
    /// settings are taken unseen, so that no event goes out by the old ones when the outage ends.
    pub async fn reconfigure(&self, settings: Settings) -> Result<(), NotTaken> {
        let (first, mut outcome) = oneshot::channel();
        let settings = Arc::new(settings);
        let no_thread = |error| NotTaken(format!("cannot start a thread: {error}"));
        let mut next = LinkThread::start(&self.shared, settings.clone(), Some(first)).map_err(no_thread)?;
        let result = match tokio::time::timeout(TAKE_OVER, &mut outcome).await {
            Ok(Ok(result)) => result,
            Ok(Err(_)) => Err("the connection ended before the stream was seen".into()),
            Err(_) => {
                // it may have taken over between the last look at the channel and now
                outcome.close();
                outcome.try_recv().unwrap_or_else(|_| Err(format!("no connection within {TAKE_OVER:?}")))
            }
        };
        if let Err(why) = result {
            if self.shared.link.borrow().topology().is_some() {
                return Err(NotTaken(why));
            }
            tracing::warn!(target: "outboxd::nats", why, "the new configuration is in force, but it does not work yet");
            next = LinkThread::start(&self.shared, settings, None).map_err(no_thread)?;
        }
        // it has told us first, and may still be telling the others: the slot is free when everybody sees it
        drop(self.shared.slot());
        let mut thread = self.thread.lock().unwrap_or_else(PoisonError::into_inner);
        std::mem::replace(&mut *thread, next).retire();
        Ok(())
    }

    /// What is not as it should be with the stream, as of the last look.
    pub fn findings(&self) -> Vec<Finding> {
        self.shared.slot().findings.clone()
    }

    /// Publishes without an answer within `ack_wait`, since the start.
    pub fn expired(&self) -> u64 {
        self.shared.slot().expired
    }

    /// How to connect, as the settings in force say.
    fn nats(&self) -> Nats {
        self.thread.lock().unwrap_or_else(PoisonError::into_inner).settings.nats.clone()
    }

    /// The API of the stream on the connection that is in use now.
    async fn api(&self) -> Option<Arc<Api>> {
        let (reply, answer) = oneshot::channel();
        self.shared.send(Command::Api(reply))?;
        answer.await.ok()
    }

    /// Ends the connection as soon as nothing is in flight, at the latest after `ack_wait`.
    pub fn finish(&self) {
        self.thread.lock().unwrap_or_else(PoisonError::into_inner).retire();
    }

    /// Ends the connection at once; for the end of the daemon, when nothing is in flight any more.
    pub fn close(&self) {
        self.thread.lock().unwrap_or_else(PoisonError::into_inner).stop();
    }
}

impl Broker for JetStream {
    fn link(&self) -> watch::Receiver<Link> {
        self.shared.link.subscribe()
    }

    fn outlet(&self, reports: ReportSink) -> Box<dyn Outlet> {
        Box::new(SessionOutlet { shared: self.shared.clone(), sink: reports })
    }

    fn look_up(&self, sought: Vec<Sought>) -> BoxFuture<'static, Result<Found, Unreadable>> {
        let (reply, answer) = oneshot::channel();
        let sent = self.shared.send(Command::LookUp(sought, reply));
        Box::pin(async move {
            sent.ok_or_else(|| Unreadable("not connected".into()))?;
            answer.await.unwrap_or_else(|_| Err(Unreadable("the connection was lost".into())))
        })
    }

    fn suspect(&self) {
        // a session that has just ended looks again with the next connection
        let _ = self.shared.send(Command::Suspect);
    }
}

/// One publisher's way to the session that is connected now.
struct SessionOutlet {
    shared: Arc<Shared>,
    sink: ReportSink,
}

impl Outlet for SessionOutlet {
    fn ship(&mut self, over: u64, shipments: Vec<Shipment>) {
        if !shipments.is_empty() {
            // a consignment that nobody takes reports itself as not sent when it is dropped
            let consignment = Consignment { sink: self.sink.clone(), shipments: shipments.into_iter() };
            let _ = self.shared.send(Command::Ship { over, consignment });
        }
    }
}
