//! The operator interface of a running daemon: status, operator commands and the control socket.
//!
//! The daemon builds one [`Services`] value at startup and shares it between the control socket and HTTP.

pub mod client;
pub(crate) mod dashboard_keys;
pub mod erase;
pub mod history;
pub(crate) mod ingest;
pub(crate) mod operate;
pub(crate) mod protocol;
pub(crate) mod rates;
pub mod server;
pub(crate) mod socket;
pub(crate) mod starting;
pub mod tenants;
pub(crate) mod timeline;
pub(crate) mod webhook_test;

use std::fmt;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use rusqlite::Transaction;
use serde::{Deserialize, Serialize};
use tokio::sync::{mpsc, oneshot, watch};

use crate::config::KeyChange;
use crate::database::writer::{JobKind, Writer};
use crate::exit::Exit;
use crate::limits;
use crate::ports::{Clock, StreamEraser};
use crate::status::document::Status;
use crate::status::snapshot::{Origin, Scope, Snapshot};
use crate::status::stats::{ReadCheck, StatsReader};
use crate::status::{activity, orphaned_wals, problems};
use crate::telemetry::metrics::Metrics;
use crate::telemetry::recent_log;
use crate::telemetry::request_log::{LoggedRequest, RequestFilter};
use crate::telemetry::shared_status::{LiveStatus, SharedDatabaseStatus, SharedProcessStatus, SharedStatus};
use operate::Outcome;
use outboxd_admin::reports::statistics::DatabaseStats;
use outboxd_capture::inline::sidecar;
use outboxd_event::Millis;
use outboxd_inbox::handlers::inboxes::Inboxes;
use outboxd_store::outbox::pause;
use outboxd_store::sqlite::error::StoreError;
use outboxd_store::suggestion::spelling::did_you_mean;
use protocol::Request;

/// An operator's write transaction. Its result becomes the body of the reply.
type OperatorJob = Box<dyn FnMut(&Transaction<'_>) -> Result<Outcome, StoreError> + Send>;

/// A message to the daemon's main loop.
///
/// Changes to outbox events need no message, because the WAL watcher detects them.
#[derive(Debug)]
pub(crate) enum ControlMsg {
    /// Reloads the configuration and replies with the result.
    Reload { reply: oneshot::Sender<ReloadResult> },
    /// The pause in `outboxd_meta` has changed. The WAL watcher also detects this, but the very next status should show
    /// it.
    PauseChanged,
    /// Dead letters were retried or discarded.
    InboxChanged,
}

/// The result of a reload.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ReloadResult {
    pub result: ReloadOutcome,
    /// The generation in effect after the reload.
    pub generation: u64,
    pub digest: String,
    /// A summary of the changes, or the reason for the rejection.
    pub message: String,
    pub changed: Vec<KeyChange>,
}

/// Whether a reload was applied.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum ReloadOutcome {
    /// The new configuration is in effect.
    Ok,
    /// The configuration is valid and equal to the running one.
    #[default]
    Unchanged,
    /// The running configuration remains in effect.
    Rejected,
}

impl ReloadOutcome {
    pub(crate) fn exit(self) -> Exit {
        if self == Self::Rejected { Exit::Config } else { Exit::Ok }
    }
}

impl fmt::Display for ReloadOutcome {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.serialize(f)
    }
}

/// The result of a liveness check.
///
/// A failed probe restarts the daemon, so problems that a restart cannot fix, such as those of NATS or the database,
/// are ignored.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Health {
    pub alive: bool,
    /// A description of what the daemon is doing or waiting for.
    pub doing: String,
    /// Descriptions of the loops that have exceeded their timeout.
    pub stuck: Vec<String>,
}

/// The parts of the daemon that request handlers use. Cheap to clone.
#[derive(Clone)]
pub(crate) struct Services {
    pub process_status: SharedProcessStatus,
    pub metrics: Metrics,
    pub clock: Arc<dyn Clock>,
    pub control: mpsc::Sender<ControlMsg>,
    pub keys: dashboard_keys::DashboardKeys,
    /// Sockets that were bound before the daemon dropped root privileges.
    pub sockets: socket::PreboundSockets,
    /// `None` if NATS is not enabled.
    pub streams: Option<Arc<dyn StreamEraser>>,
    /// With tenants, this represents all files together. See [`tenants::TenantServices::totals`].
    pub database: DatabaseServices,
    pub tenants: Option<tenants::TenantServices>,
}

/// The part of [`Services`] that belongs to one database. It stays valid when maintenance closes and reopens the
/// database. Cheap to clone.
#[derive(Clone)]
pub(crate) struct DatabaseServices {
    pub status: SharedDatabaseStatus,
    pub stats: StatsReader,
    pub read_check: ReadCheck,
    /// Used by commands from the control socket. HTTP writes go through `ingest`, which limits them.
    pub writer: Writer,
    pub ingest: ingest::Ingest,
    pub rates: rates::RateMeter,
    pub history: history::History,
    /// The current inbox handlers, which are needed to retry a dead letter.
    pub inboxes: watch::Receiver<Inboxes>,
}

impl Services {
    /// Returns the handles to the live status of the process and the database.
    pub(crate) fn shared_status(&self) -> SharedStatus {
        SharedStatus { process: self.process_status.clone(), database: self.database.status.clone() }
    }

    /// Reads the statistics, including the WALs that were set aside.
    pub(crate) async fn stats_for_status(&self) -> Result<DatabaseStats, StoreError> {
        let mut stats = (self.database.stats)().await?;
        let completed = tokio::task::spawn_blocking(move || {
            stats.orphaned_wals = orphaned_wals::list(Path::new(&*stats.path), stats.application.as_deref());
            stats
        });
        completed.await.map_err(|error| StoreError::Crashed(format!("while looking for WALs: {error}")))
    }

    /// Returns the current status of the daemon.
    pub(crate) async fn status(&self) -> Result<Status, StoreError> {
        let stats = self.stats_unless_corrupt().await?;
        Ok(self.view(Ok(&stats), Status::new))
    }

    /// Reads the statistics. Those of a corrupt database are meaningless, but a halted daemon must still report its state.
    pub(crate) async fn stats_unless_corrupt(&self) -> Result<DatabaseStats, StoreError> {
        match self.stats_for_status().await {
            Err(error) if error.is_corruption() => Ok(DatabaseStats::default()),
            read => read,
        }
    }

    /// Builds a view of the daemon, which has only the state in its memory if `stats` is an error.
    pub(crate) fn view<T>(&self, stats: Result<&DatabaseStats, &StoreError>, view: fn(&Snapshot<'_>) -> T) -> T {
        self.with_snapshot(&self.shared_status().snapshot(), stats, view)
    }

    /// Returns the metrics in the exposition format.
    pub(crate) fn scrape(&self, stats: Option<&DatabaseStats>) -> String {
        let now = self.clock.now();
        let shared_status = self.shared_status();
        let live = shared_status.snapshot();
        let of_tenants = self.tenants.as_ref().map(|tenants| tenants.table.count_problems(now)).unwrap_or_default();
        let gauges = |snapshot: &Snapshot<'_>| problems::gauges(snapshot, &of_tenants);
        let gauges = self.with_snapshot(&live, Ok(stats.unwrap_or(&DatabaseStats::default())), gauges);
        self.metrics.set_problems(&gauges);
        self.metrics.render_live(&live, shared_status.loop_statuses(), stats, now)
    }

    fn with_snapshot<T>(
        &self,
        live: &LiveStatus,
        stats: Result<&DatabaseStats, &StoreError>,
        view: impl FnOnce(&Snapshot<'_>) -> T,
    ) -> T {
        let now = self.clock.now();
        let unread = DatabaseStats::default();
        let tenants = self.tenants.as_ref().map(|tenants| tenants.table.status(now));
        view(&Snapshot {
            now,
            origin: Origin::Daemon(live),
            stats: stats.unwrap_or(&unread),
            stats_error: stats.err(),
            rates: self.database.rates.per_second(tokio::time::Instant::now(), self.metrics.totals()),
            stuck: &self.shared_status().stuck_loops(),
            scope: tenants.as_ref().map_or(Scope::Database, Scope::AllTenants),
        })
    }

    /// Returns the liveness reported by `/livez` and `status --check`.
    pub(crate) fn health(&self) -> Health {
        let status = self.shared_status();
        let stuck = Vec::from_iter(status.stuck_loops().iter().map(ToString::to_string));
        Health { alive: stuck.is_empty(), doing: activity::summary(&status.snapshot()), stuck }
    }

    /// Returns a webhook's latest requests, newest first.
    ///
    /// # Errors
    /// Returns [`StoreError::NotFound`] if the daemon has no such webhook.
    pub(crate) fn webhook_requests(
        &self,
        name: &str,
        filter: &RequestFilter,
    ) -> Result<Vec<LoggedRequest>, StoreError> {
        let logs = self.process_status.requests();
        logs.get(name).map(|log| log.list(filter)).ok_or_else(|| {
            let hint = did_you_mean(name, logs.names().iter().map(String::as_str));
            StoreError::NotFound(format!("the running daemon has no webhook named {name:?}{hint}"))
        })
    }

    /// Drops the recent requests and errors, which can quote a payload.
    pub(crate) fn forget_responses(&self) {
        self.process_status.requests().clear();
        recent_log::clear();
        self.database.status.update(|status| {
            status.last_error = None;
            for webhook in status.webhooks.values_mut() {
                webhook.last_response = None;
                webhook.last_error = None;
            }
        });
    }

    /// Builds the transaction for a request. It fails without writing if it starts after `expires_at`.
    pub(crate) fn job(&self, request: &Request, actor: &str, expires_at: Millis) -> OperatorJob {
        // Fetch the handlers for each job, because a reload may have changed them.
        let clock = self.clock.clone();
        let inboxes = self.database.inboxes.borrow().clone();
        let request = request.clone();
        let actor = actor.to_owned();
        Box::new(move |tx| {
            let now = clock.now();
            if now > expires_at {
                let why = "the request expired while it was queued; nothing was written";
                return Err(StoreError::Refused(why.into()));
            }
            operate::execute(tx, &request, &inboxes, &actor, now)
        })
    }

    /// Notifies the main loop of a completed request and, for a pause, waits until it has taken effect.
    pub(crate) async fn finish_request(&self, request: &Request, outcome: &mut Outcome) {
        // A lost notification is harmless: the change is stored in the database, which the daemon also reads at
        // startup.
        if let Some(control) = operate::notification(request)
            && tokio::time::timeout(Duration::from_secs(1), self.control.send(control)).await.is_err()
        {
            tracing::debug!("the daemon is busy; it will see the change at its next check");
        }
        if let Outcome::Paused(paused) = outcome {
            paused.obeyed = self.wait_for_pause(request).await;
        }
        if request.adds_or_removes_capture() {
            self.save_captures().await;
        }
    }

    /// Uses the writer's connection, because a reader would parse all triggers again for each added table.
    async fn save_captures(&self) {
        let save = |tx: &Transaction<'_>| {
            sidecar::save(tx);
            Ok(())
        };
        // The capture monitor also saves them, after each change of the schema.
        let _ = self.database.writer.write(JobKind::Operate, save).await;
    }

    /// Waits until every daemon on the database has paused. Returns `false` if that takes longer than
    /// [`limits::PAUSE_WAIT`].
    async fn wait_for_pause(&self, request: &Request) -> bool {
        let check = || {
            let request = request.clone();
            let now = self.clock.now();
            self.database.writer.write(JobKind::Operate, move |tx| operate::pause_has_taken_effect(tx, &request, now))
        };
        let paused = async {
            while !matches!(check().await, Ok(true)) {
                tokio::time::sleep(pause::POLL_INTERVAL).await;
            }
        };
        tokio::time::timeout(limits::PAUSE_WAIT, paused).await.is_ok()
    }
}
