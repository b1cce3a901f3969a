//! The task that runs one opening of a tenant's file: it starts the actors, answers the runner, and closes the file.

use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use rusqlite::Connection;
use tokio::sync::{mpsc, oneshot, watch};
use tokio_util::sync::CancellationToken;

use super::destinations::TenantMemory;
use super::handover::Handover;
use super::inspector::Inspector;
use super::runner::RunnerMsg;
use super::settings::TenantSettings;
use crate::config::Config;
use crate::control::DatabaseServices;
use crate::control::ingest::Ingest;
use crate::control::tenants::TenantHandle;
use crate::daemon::database::{Database, Destinations};
use crate::daemon::maintenance;
use crate::daemon::shutdown::{locked_out, locked_out_for};
use crate::daemon::start::{configure_ingest, database_services};
use crate::daemon::webhooks::object_to_abandoning_stream;
use crate::database::DatabaseContext;
use crate::database::commit_watcher::{CommitSignal, CommitSource};
use crate::database::policy::FilePolicy;
use crate::database::pool::Store;
use crate::database::writer::Writer;
use crate::limits;
use crate::ports::Clock;
use crate::telemetry::metrics::Metrics;
use crate::telemetry::shared_status::{RelayRole, SharedDatabaseStatus};
use outboxd_admin::maintenance::lock::{self, SharedLock};
use outboxd_inbox::handlers::Handlers;
use outboxd_store::sqlite::claim::FileClaim;
use outboxd_store::sqlite::error::{StoreError, chain};
use outboxd_store::sqlite::wal;
use outboxd_tenants::identity;
use outboxd_tenants::types::{FileState, Inspection, Ownership, TenantName};

/// How long a close waits for operators' requests in progress.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(1);

/// How long a close waits for another process's write lock. Giving up means that webhook requests are repeated.
const LOCK_TIMEOUT: Duration = Duration::from_secs(10);

/// How long a close waits for the work in flight in all.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(lock::RELEASE_TIMEOUT.as_secs() / 2);

/// The baseline of a file's captures is updated at each close, and continuously once the file has been open for this long.
const LONG_OPENING: Duration = Duration::from_secs(5);

/// The reply to an operator's request for an open file.
pub(super) type HandleReply = oneshot::Sender<Result<TenantHandle, StoreError>>;

/// What the runner asks of an open file.
pub(super) enum Command {
    Inspect(Inspector),
    /// The receiver is dropped when the settings are in effect.
    Reconfigure(Arc<TenantSettings>, watch::Receiver<()>),
    /// Replies with a handle that owns the guard.
    Serve(HandleReply, Box<dyn Send + Sync>),
    Close,
}

/// The stages of the daemon's shutdown.
#[derive(Clone, Default)]
pub(super) struct Shutdown {
    pub(super) started: CancellationToken,
    /// The work in flight is abandoned.
    pub(super) forced: CancellationToken,
}

/// Everything that one opening needs.
pub(super) struct Opening {
    pub(super) name: TenantName,
    /// The state for which the scheduler has decided to open the file.
    pub(super) state: FileState,
    pub(super) settings: Arc<TenantSettings>,
    /// `--webhook` has turned NATS off.
    pub(super) is_nats_implicitly_disabled: bool,
    pub(super) destinations: Destinations,
    pub(super) history: TenantMemory,
    pub(super) handover: Handover,
    /// Each connection to a file with captured tables has many triggers to parse.
    pub(super) has_captures: bool,
    pub(super) commits: CommitSignal,
    pub(super) status: SharedDatabaseStatus,
    pub(super) metrics: Metrics,
    /// The process-wide admission control of HTTP.
    pub(super) ingest: Ingest,
    pub(super) clock: Arc<dyn Clock>,
    pub(super) shutdown: Shutdown,
    pub(super) runner: mpsc::UnboundedSender<RunnerMsg>,
}

impl Opening {
    /// Runs until the file is closed. Returns the error that prevented or ended its use.
    pub(super) async fn run(self, commands: &mut mpsc::UnboundedReceiver<Command>) -> Result<(), StoreError> {
        let config = self.settings.config_of(&self.name);
        let (claim, existing, _inspection_lock) = self.claim(&config.database.path).await?;
        let (store, maintenance_lock) = tokio::select! {
            opened = maintenance::open(&config.database.path, &config, existing) => opened?,
            () = self.shutdown.forced.cancelled() => return Ok(()),
        };
        let result = self.serve(&store, config, commands).await;
        let result = result.map_err(|error| store.root_cause(error));
        let may_checkpoint = !result.as_ref().is_err_and(StoreError::is_fatal);
        // After a backlog, the file has been open for long, and another inspection adds little to that.
        let is_worth_holding = self.has_captures || self.state.has_backlog;
        let holds_connection = is_worth_holding && result.is_ok() && !self.shutdown.started.is_cancelled();
        let handover = self.handover.clone();
        let hold = holds_connection.then_some(move |file| handover.put(file));
        store.close_cleanly(claim, maintenance_lock, may_checkpoint, hold).await;
        result
    }

    /// Claims the file. Also returns the connection and the maintenance lock that the inspection has left, if any.
    async fn claim(&self, path: &Path) -> Result<(FileClaim, Option<Connection>, Option<SharedLock>), StoreError> {
        if let Some(file) = self.handover.take().await {
            let path = path.to_owned();
            if let Ok(Some(held)) = tokio::task::spawn_blocking(move || file.into_connection(&path)).await {
                return Ok((held.claim, Some(held.conn), held.maintenance_lock));
            }
        }
        Ok((FileClaim::acquire(path)?, None, None))
    }

    async fn serve(
        &self,
        store: &Store,
        mut config: Config,
        commands: &mut mpsc::UnboundedReceiver<Command>,
    ) -> Result<(), StoreError> {
        if self.is_nats_implicitly_disabled
            && let Some(why) = object_to_abandoning_stream(store).await?
        {
            return Err(StoreError::Refused(why));
        }
        config.source = self.adopt(store).await?;
        let context = DatabaseContext {
            store: store.clone(),
            writer: Writer::default(),
            clock: self.clock.clone(),
            shared_status: self.status.clone(),
            metrics: self.metrics.clone(),
            policy: FilePolicy::OPEN_ON_DEMAND,
        };
        // A standby has nothing to reload: the daemon applies its configuration to all tenants.
        let reload = Arc::new(|| Box::pin(std::future::ready(())) as _);
        let handlers = Handlers::default();
        let destinations = self.destinations.clone();
        let started = Database::start(context.clone(), config.clone(), handlers, destinations, reload, None).await;
        let mut database = started.map_err(|error| StoreError::Crashed(error.message))?;
        let ingest = self.ingest.for_tenant(store.clone(), context.writer.clone());
        let services = database_services(&context, &database, store.clone().into(), &config, ingest);
        // Each request in progress holds a receiver.
        let requests = watch::Sender::new(());
        let result = self.answer(&mut database, &services, &requests, commands).await;
        let is_drained = result.is_ok() && self.drain(&database, &services, &requests).await;
        if is_drained {
            let history = self.history.clone();
            // If this fails, the next opening compares the file with the stream again.
            let _ = store.read(move |conn| history.marker.record(conn)).await;
        }
        database.stop(!is_drained).await;
        result
    }

    /// Stores the tenant's name in the file if it is not there yet, and returns the source.
    async fn adopt(&self, store: &Store) -> Result<String, StoreError> {
        let name = self.name.clone();
        let state = self.state.clone();
        let history = self.history.clone();
        let may_checkpoint = self.settings.inspect.checkpoints;
        let file = store.clone();
        // The writer actor has not started, so its connection is free.
        let source = store
            .with_writer(move |conn| {
                file.ensure_not_replaced()?;
                let source = identity::adopt(conn, &name, &state)?;
                // A file that is renamed without its WAL right after its first event must not get another source.
                if conn.total_changes() > 0 && may_checkpoint {
                    file.ensure_not_replaced()?;
                    wal::checkpoint(conn);
                }
                if state.ownership == Ownership::Unpublished {
                    history.marker.record_new_source(conn)?;
                }
                Ok(source)
            })
            .await?;
        if let Ownership::Moved { from } = &self.state.ownership {
            let tenant = &*self.name;
            let from = from.as_deref();
            tracing::info!(tenant, from, source, "the file was renamed or moved in, and keeps its source");
        }
        Ok(source)
    }

    /// Handles commands until the file has to be closed.
    async fn answer(
        &self,
        database: &mut Database,
        services: &DatabaseServices,
        requests: &watch::Sender<()>,
        commands: &mut mpsc::UnboundedReceiver<Command>,
    ) -> Result<(), StoreError> {
        let opened_at = Instant::now();
        // The watcher has a connection of its own. If that is costly, it waits until an inspection finds a further event.
        let mut needs_watcher = self.state.is_shared && !self.has_captures;
        loop {
            if needs_watcher {
                let commits = CommitSource::Signal(self.commits.clone());
                database.watch_commits(commits, self.settings.config.database.watch).await?;
            }
            let command = tokio::select! {
                biased;
                error = database.store.fatal_error() => return Err(error),
                () = database.actors.stopped() => {
                    return Err(StoreError::Crashed("internal tasks crashed too often".into()));
                }
                command = commands.recv() => command.unwrap_or(Command::Close),
            };
            match command {
                Command::Inspect(inspector) => {
                    database.store.ensure_not_replaced()?;
                    let memory = inspector.memory.clone();
                    let findings = inspector.inspect_open(&database.store).await?;
                    needs_watcher |= opened_at.elapsed() > limits::BRIEF_OPENING
                        || matches!(&findings.inspection, Inspection::Ready(now) if now.last_seq != self.state.last_seq);
                    if let Some(settled) = memory.due_repair(self.clock.now()) {
                        database.captures.monitors.start(Some(settled));
                    } else if self.has_captures && opened_at.elapsed() > LONG_OPENING {
                        database.captures.monitors.start(None);
                    }
                    let _ = self.runner.send(RunnerMsg::Inspected(self.name.clone(), Box::new(findings)));
                }
                Command::Reconfigure(settings, _unapplied) => {
                    let config = settings.config_of(&self.name);
                    database.reconfigure_actors(&config).await;
                    configure_ingest(&services.ingest, &config, &database.source);
                }
                Command::Serve(reply, guard) => {
                    needs_watcher = true;
                    let guard = Box::new((guard, requests.subscribe()));
                    // The client may have disconnected.
                    let _ = reply.send(Ok(TenantHandle { database: services.clone(), _guard: guard }));
                }
                Command::Close => return Ok(()),
            }
        }
    }

    /// Finishes the work in flight, and returns whether all results were recorded.
    async fn drain(&self, database: &Database, services: &DatabaseServices, requests: &watch::Sender<()>) -> bool {
        let store = &database.store;
        let tenant = &*self.name;
        let drain = async {
            let _ = tokio::time::timeout(REQUEST_TIMEOUT, requests.closed()).await;
            services.ingest.close().await;
            database.captures.monitors.finish_update().await;
            database.actors.drain().await;
        };
        // Only a leader can have results to record.
        let is_leader = self.status.update(|status| status.relay_role == RelayRole::Active);
        let locked_at_shutdown = async {
            self.shutdown.started.cancelled().await;
            locked_out(store).await
        };
        let why = tokio::select! {
            biased;
            () = drain => return true,
            () = self.shutdown.forced.cancelled() => return false,
            error = store.fatal_error() => chain(&error),
            by = locked_out_for(store, if is_leader { LOCK_TIMEOUT } else { Duration::from_millis(100) }) => {
                format!("{by} holds the write lock")
            }
            by = locked_at_shutdown => format!("{by} holds the write lock"),
            () = tokio::time::sleep(DRAIN_TIMEOUT) => "the requests in flight did not finish in time".into(),
        };
        if is_leader {
            tracing::warn!(
                tenant,
                why,
                "closing the file early; events in flight will be recovered when it is opened again"
            );
        }
        false
    }
}
