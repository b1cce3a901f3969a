//! The operator interface of a running daemon: status, operator commands and the control socket.
//!
//! The daemon builds one [`Services`] value at startup and shares it between the control socket and HTTP.

pub mod client;
pub mod figures;
pub mod history;
pub mod http;
pub mod ingest;
pub mod keys;
pub mod operate;
pub mod protocol;
pub mod rates;
pub mod server;
pub mod socket;
pub mod status;
pub mod timeline;
pub mod trouble;

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use rusqlite::Transaction;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use tokio::sync::{mpsc, oneshot, watch};

use crate::config::Change;
use crate::database::writer::{Kind, Writer};
use crate::limits;
use crate::ports::Clock;
use crate::telemetry::board::Board;
use crate::telemetry::metrics::Metrics;
use crate::telemetry::notify::status_line;
use outboxd_core::event::Millis;
use outboxd_core::inbox::apply::Inboxes;
use outboxd_core::outbox::figures::Figures;
use outboxd_core::outbox::pause;
use outboxd_core::sqlite::error::{StoreError, chain};
use protocol::Request;
use status::Status;

/// An operator's write transaction. Its result becomes the body of the reply.
type Job = Box<dyn FnMut(&Transaction<'_>) -> Result<Value, StoreError> + Send>;

/// Reads the database statistics on a read connection.
pub type ReadFigures = Arc<dyn Fn() -> BoxFuture<'static, Result<Figures, StoreError>> + Send + Sync>;

/// A message to the daemon's main loop.
///
/// Changes to outbox events need no message, because the WAL watcher detects them.
#[derive(Debug)]
pub enum Control {
    /// Reloads the configuration and replies with the result.
    Reload { reply: oneshot::Sender<Reloaded> },
    /// The pause in `outboxd_meta` has changed. The WAL watcher also detects this, but the very next status should show
    /// it.
    PauseChanged,
    /// Dead letters were retried or discarded.
    InboxChanged,
}

/// The result of a reload.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Reloaded {
    /// "ok", "unchanged" or "rejected".
    pub result: String,
    /// The generation in effect after the reload.
    pub generation: u64,
    pub digest: String,
    /// A summary of the changes, or the reason for the rejection.
    pub message: String,
    pub changed: Vec<Change>,
}

/// The result of a liveness check.
///
/// A failed probe restarts the daemon, so problems that a restart cannot fix, such as those of NATS or the database,
/// are ignored.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Health {
    pub alive: bool,
    /// A description of what the daemon is doing or waiting for.
    pub doing: String,
    /// Descriptions of the loops that have exceeded their timeout.
    pub stuck: Vec<String>,
}

/// The parts of the daemon that request handlers use. Cheap to clone.
#[derive(Clone)]
pub struct Services {
    pub board: Board,
    pub metrics: Metrics,
    pub clock: Arc<dyn Clock>,
    pub figures: ReadFigures,
    /// Used by commands from the control socket. HTTP writes go through `ingest`, which limits them.
    pub writer: Writer,
    pub ingest: ingest::Ingest,
    pub control: mpsc::Sender<Control>,
    pub rates: rates::Meter,
    pub history: history::History,
    pub keys: keys::Keys,
    /// Sockets that were bound before the daemon dropped root privileges.
    pub sockets: socket::Held,
    /// The current inbox handlers, which are needed to retry a dead letter.
    pub inboxes: watch::Receiver<Inboxes>,
}

impl Services {
    /// Returns the current status of the daemon.
    pub async fn status(&self) -> Result<Status, StoreError> {
        let stats = match (self.figures)().await {
            // The statistics of a corrupt database are meaningless, but a halted daemon must still report its state.
            Err(error) if error.is_damage() => Figures::default(),
            read => read?,
        };
        Ok(self.status_with(&stats))
    }

    /// Returns a status for when the database cannot be read, with the in-memory state and `error` but no statistics.
    pub fn status_without_figures(&self, error: &StoreError) -> Status {
        let why = chain(error);
        let status = self.status_with(&Figures::default());
        Status { doing: format!("{}; statistics are unavailable: {why}", status.doing), last_error: why, ..status }
    }

    /// Returns the liveness reported by `/livez` and `status --check`.
    pub fn health(&self) -> Health {
        let stuck = self.stuck();
        Health { alive: stuck.is_empty(), doing: status_line(&self.board.read()), stuck }
    }

    fn stuck(&self) -> Vec<String> {
        self.board.loops().stuck().iter().map(ToString::to_string).collect()
    }

    fn status_with(&self, stats: &Figures) -> Status {
        let mut status = Status::running(&self.board.read(), stats, self.stuck(), self.clock.now());
        status.rates = self.rates.per_second(tokio::time::Instant::now(), self.metrics.totals());
        status
    }

    /// Builds the transaction for one part of a request. It fails without writing if it starts after `expires_at`.
    fn job(&self, part: &Request, actor: &str, expires_at: Millis) -> Job {
        // Fetch the handlers for each job, because a reload may have changed them.
        let (clock, inboxes) = (self.clock.clone(), self.inboxes.borrow().clone());
        let (request, actor) = (part.clone(), actor.to_owned());
        Box::new(move |tx| {
            let now = clock.now();
            if now > expires_at {
                let why = "the request expired while it was queued; nothing was written";
                return Err(StoreError::Refused(why.into()));
            }
            operate::perform(tx, &request, &inboxes, &actor, now)
        })
    }

    /// Notifies the main loop of a completed request and, for a pause, waits until it has taken effect.
    async fn conclude(&self, request: &Request, result: &mut Value) {
        // A lost notification is harmless: the change is stored in the database, which the daemon also reads at
        // startup.
        if let Some(control) = operate::news(request)
            && tokio::time::timeout(Duration::from_secs(1), self.control.send(control)).await.is_err()
        {
            tracing::debug!("the daemon is busy; it will see the change at its next check");
        }
        if matches!(request, Request::Pause { .. }) {
            result["obeyed"] = self.pause_is_obeyed().await.into();
        }
    }

    /// Waits until every daemon on the database has paused. Returns `false` if that takes longer than
    /// [`limits::PAUSE_WAIT`].
    async fn pause_is_obeyed(&self) -> bool {
        let obeyed = async {
            while !matches!(self.writer.write(Kind::Operate, |tx| pause::is_obeyed(tx)).await, Ok(true)) {
                tokio::time::sleep(pause::LOOK).await;
            }
        };
        tokio::time::timeout(limits::PAUSE_WAIT, obeyed).await.is_ok()
    }
}
