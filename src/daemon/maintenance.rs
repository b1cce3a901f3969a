//! Closes the database for `outboxd maintenance`, a program with a separate WAL or a restore, and opens it again.
//!
//! The actors and the store are stopped and later restarted. The NATS connection, HTTP, the control socket and the
//! watchdog keep running. If the `maintenance` command was killed, the daemon completes the interrupted work before it
//! opens the store.

use std::ops::ControlFlow;
use std::path::{Path, PathBuf};
use std::pin::pin;
use std::time::Duration;

use tokio_util::sync::CancellationToken;

use crate::config::{Checkpoint, Config};
use crate::control::ControlMsg;
use crate::daemon::database::{Database, Destinations};
use crate::daemon::shutdown::locked_out;
use crate::daemon::start::{commit_source, file_policy, reload_before_takeover, store_failure};
use crate::daemon::{Daemon, StartError, fail, reload};
use crate::database::DatabaseContext;
use crate::database::pool::{Store, StoreOptions};
use crate::exit::Exit;
use crate::limits;
use crate::signals::Signal;
use crate::telemetry::shared_status::{DatabasePhase, SharedDatabaseStatus};
use outboxd_admin::maintenance;
use outboxd_admin::maintenance::lock::{self, SharedLock};
use outboxd_admin::maintenance::session::{Maintenance, Observer};
use outboxd_store::sqlite::connection::ConnectionSettings;
use outboxd_store::sqlite::error::{StoreError, chain};
use outboxd_store::sqlite::{closed_file, permissions};
use outboxd_tenants as tenants;

/// Interval between two checks for a maintenance request.
pub(super) const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// Interval between two attempts to open a database that maintenance left unusable.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// Interval between two checks for the end of a copy over the database.
const COPY_POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Opens the store, after finishing an interrupted maintenance. The lock must be held until the store is closed.
///
/// # Errors
/// [`StoreError::Maintenance`] during maintenance, and those of [`Store::open`].
pub(super) async fn open(
    path: &Path,
    config: &Config,
    existing: Option<rusqlite::Connection>,
) -> Result<(Store, Option<SharedLock>), StoreError> {
    // Beside an application's file, "off" is usually meant for a replicator of that file. No application checkpoints ours.
    let yields_to_replicator = config.database.checkpoint == Checkpoint::Off && config.capture.database.is_some();
    let options = StoreOptions {
        yields_to_replicator,
        path: path.to_owned(),
        busy_timeout: config.database.busy_timeout,
        readers: config.database.readers,
        truncate_timeout: match config.database.checkpoint {
            Checkpoint::Truncate => Some(Duration::from_millis(50)),
            Checkpoint::Passive => Some(limits::WRITER_HOLD),
            Checkpoint::Off if yields_to_replicator => Some(limits::WRITER_HOLD),
            Checkpoint::Off => None,
        },
        single_connection_time: if config.tenant.is_some() { limits::BRIEF_OPENING } else { Duration::ZERO },
    };
    let settings = ConnectionSettings {
        busy_timeout: options.busy_timeout,
        autocheckpoint: config.database.checkpoint != Checkpoint::Off,
    };
    // A tenant's file has been inspected.
    if config.tenant.is_none() {
        let path = path.to_owned();
        let checked = tokio::task::spawn_blocking(move || lock::check_before_creating(&path, &settings)).await;
        checked.map_err(|error| StoreError::Crashed(format!("while opening the database: {error}")))??;
    }
    let lock = match SharedLock::acquire(path) {
        Err(error @ StoreError::Maintenance { .. }) => return Err(error),
        other => other,
    };
    tenants::check_maintenance(config.configured_path())?;
    if maintenance::session::is_unfinished(path) {
        finish(Maintenance {
            database: path.to_owned(),
            settings,
            source: config.source.clone(),
            actor: "outboxd".into(),
        })
        .await?;
        tracing::info!(tenant = config.tenant.as_deref(), "finished an interrupted maintenance");
    }
    let store = Store::open_with(&options, existing).await?;
    // While the application keeps the WAL open, SQLite can write in a read-only directory. The leader cannot create its
    // lock file there, and would publish nothing.
    if lock.is_err()
        && let Some(why) = permissions::diagnose_permissions(store.path())
    {
        store.close().await;
        return Err(StoreError::NoAccess { why });
    }
    let tenant = config.tenant.as_deref();
    for note in store.notes() {
        match tenant {
            None => tracing::warn!("{note}"),
            // The notes of a tenant's file would be repeated for every file and every opening.
            Some(tenant) => tracing::debug!(tenant, "{note}"),
        }
    }
    // The daemon can work without the lock. `maintenance` notices the relay's lock and refuses to run.
    let lock = lock.inspect_err(|error| {
        let error = chain(error);
        tracing::warn!(tenant, %error, "cannot take the maintenance lock, so `outboxd maintenance` will not work");
    });
    Ok((store, lock.ok()))
}

/// Finishes an interrupted maintenance on a blocking thread, which stops when this future is dropped.
async fn finish(maintenance: Maintenance) -> Result<(), StoreError> {
    let observer = RecoveryObserver { database: maintenance.database.clone(), dropped: CancellationToken::new() };
    let _guard = observer.dropped.clone().drop_guard();
    let finished = tokio::task::spawn_blocking(move || maintenance.finish(&observer)).await;
    finished.map_err(|error| StoreError::Crashed(format!("while finishing a maintenance: {error}")))??;
    Ok(())
}

struct RecoveryObserver {
    database: PathBuf,
    dropped: CancellationToken,
}

impl Observer for RecoveryObserver {
    fn info(&self, message: &str) {
        tracing::info!("{message}");
    }

    fn warn(&self, message: &str) {
        tracing::warn!("{message}");
    }

    /// The next `maintenance` does not wait for the recovery, but finishes the work itself.
    fn check(&self) -> Result<(), StoreError> {
        if self.dropped.is_cancelled() {
            return Err(StoreError::Maintenance { pid: None });
        }
        lock::check(&self.database)
    }
}

/// Why the daemon has closed the database.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Closure {
    Maintenance,
    SeparateWal,
    Overwritten,
}

/// Waits for maintenance to finish and opens the store.
///
/// Errors other than corruption are retried, because the database may still become usable: the command started by a
/// killed `outboxd maintenance` may still be running, or the operator may run `db init`. A database that is gone after
/// a finished maintenance is an error, as it is at startup.
async fn reopen(
    path: &Path,
    config: &Config,
    shared_status: &SharedDatabaseStatus,
    closure: Closure,
) -> Result<(Store, Option<SharedLock>), StartError> {
    loop {
        while closure == Closure::Overwritten && closed_file::is_being_overwritten(path) {
            tokio::time::sleep(COPY_POLL_INTERVAL).await;
        }
        let delay = match open(path, config, None).await {
            Ok(opened) => return Ok(opened),
            Err(StoreError::Maintenance { .. }) => limits::PROBE_INTERVAL,
            Err(error) if error.is_corruption() => return Err(store_failure(error)),
            Err(error @ StoreError::NoFile { .. }) if !maintenance::session::is_unfinished(path) && !path.exists() => {
                return Err(store_failure(error));
            }
            Err(error) => {
                let why = chain(&error);
                let previous = shared_status.update(|status| status.problems.unwritable.replace(why.clone()));
                if previous.as_ref() != Some(&why) {
                    tracing::error!(error = why, "cannot open the database again; retrying");
                }
                // A stale WAL must be set aside before the program returns with the right mount.
                if matches!(error, StoreError::SeparateWal { .. }) { POLL_INTERVAL } else { RETRY_INTERVAL }
            }
        };
        tokio::time::sleep(delay).await;
    }
}

impl Daemon {
    /// Closes the database, waits for maintenance to finish and resumes. Breaks with an exit code if the daemon must
    /// exit. The external capture must have stopped.
    pub(super) async fn yield_to_maintenance(&mut self, pid: Option<i32>) -> ControlFlow<Exit> {
        tracing::info!(requested_by = pid, "closing the database for maintenance");
        self.database.status.update(|status| status.phase = DatabasePhase::Maintenance);
        self.store.set(Err(StoreError::Maintenance { pid: None }));
        let Some(is_drained) = self.drain().await else { return ControlFlow::Continue(()) };
        if !is_drained {
            tracing::warn!("some delivery results were not recorded; their events will be recovered after maintenance");
        }
        self.close(is_drained, DatabasePhase::Maintenance).await;
        self.resume_when_possible(Closure::Maintenance).await?;
        tracing::info!("resumed after maintenance");
        ControlFlow::Continue(())
    }

    /// Like [`Self::yield_to_maintenance`], for a program with a separate WAL. No further result is recorded.
    pub(super) async fn yield_to_separate_wal(&mut self) -> ControlFlow<Exit> {
        let error = StoreError::SeparateWal { path: self.database.store.path().to_owned() };
        let why = chain(&error);
        tracing::error!(error = why, "closing the database; nothing is published or written meanwhile");
        self.store.set(Err(error));
        self.close(false, DatabasePhase::Starting).await;
        self.database.status.update(|status| status.problems.unwritable = Some(why));
        self.resume_when_possible(Closure::SeparateWal).await?;
        tracing::info!("opened the database again");
        ControlFlow::Continue(())
    }

    /// Drops everything that the actors know about a database that was overwritten, and starts them again when the copy is
    /// complete. Their takeover compares the file with the stream.
    pub(super) async fn follow_restore(&mut self, error: StoreError) -> ControlFlow<Exit> {
        let why = format!("{}; waiting until the file is complete", chain(&error));
        tracing::warn!("{why}");
        self.store.set(Err(error));
        self.close(false, DatabasePhase::Starting).await;
        self.database.status.update(|status| status.problems.unwritable = Some(why));
        self.resume_when_possible(Closure::Overwritten).await?;
        tracing::info!("opened the restored database");
        ControlFlow::Continue(())
    }

    /// Waits until the database can be opened. A request for a reload is refused meanwhile.
    async fn resume_when_possible(&mut self, closure: Closure) -> ControlFlow<Exit> {
        let refusal = match closure {
            Closure::Maintenance => "maintenance is in progress; reload when it has finished",
            Closure::SeparateWal | Closure::Overwritten => {
                "the database is closed; reload when the daemon has opened it again"
            }
        };
        let shared_status = self.database.status.clone();
        let path = self.database.store.path().to_owned();
        // The copies of root-only files were made for the initial configuration and do not apply after a reload.
        let config = if self.generation == 1 {
            self.user.with_readable_files(&self.loaded.config)
        } else {
            self.loaded.config.clone()
        };
        let mut reopening = pin!(reopen(&path, &config, &shared_status, closure));
        let mut wants_reload = false;
        let opened = loop {
            tokio::select! {
                biased;
                signal = self.signals.next() => match signal {
                    Signal::Reload => wants_reload = true,
                    Signal::Stop | Signal::StopNow => return ControlFlow::Break(self.stop_closed().await),
                },
                Some(control) = self.control.recv() => if let ControlMsg::Reload { reply } = control {
                    let _ = reply.send(reload::rejected(&self.services.process_status, refusal));
                },
                opened = &mut reopening => break opened,
            }
        };
        self.heartbeat.beat();
        let resumed = match opened {
            Ok((store, lock)) => self.resume(store, lock, config.clone()).await,
            Err(failure) => Err(failure),
        };
        if let Err(failure) = resumed {
            self.notifier.stopping(&failure.message);
            return ControlFlow::Break(failure.code);
        }
        if wants_reload {
            self.reload().await;
        }
        ControlFlow::Continue(())
    }

    /// Drains the work in flight and returns whether all results were recorded, or `None` if the daemon is asked to
    /// stop.
    async fn drain(&mut self) -> Option<bool> {
        let Database { store, actors, .. } = &self.database;
        let drain = async {
            self.services.database.ingest.wait_idle().await;
            actors.drain().await;
        };
        tokio::select! {
            biased;
            () = self.signals.stop_requested() => None,
            drained = tokio::time::timeout(self.options.grace.min(lock::RELEASE_TIMEOUT / 2), drain) => Some(drained.is_ok()),
            _ = locked_out(store) => Some(false),
            _ = store.fatal_error() => Some(false),
        }
    }

    async fn close(&mut self, is_drained: bool, phase: DatabasePhase) {
        self.database.close(!is_drained).await;
        self.maintenance_lock = None;
        self.database.status.reset(phase);
        self.heartbeat.set_idle();
        tracing::info!("the database is closed");
    }

    async fn resume(&mut self, store: Store, lock: Option<SharedLock>, config: Config) -> Result<(), StartError> {
        let services = &self.services;
        services.database.status.update(|status| status.problems.unwritable = None);
        self.maintenance_lock = lock;
        self.store.set(Ok(store.clone()));
        let writer = services.database.writer.clone();
        let clock = services.clock.clone();
        let context = DatabaseContext {
            store,
            writer,
            clock,
            shared_status: services.database.status.clone(),
            metrics: services.metrics.clone(),
            policy: file_policy(&config, &self.signals),
        };
        let handlers = self.options.handlers.clone();
        let destinations = Destinations { broker: self.broker.clone(), endpoints: self.webhooks.endpoints() };
        let reload = reload_before_takeover(services.control.clone());
        let commits = commit_source(&self.signals);
        let started =
            self.work.spawn(Database::start(context, config, handlers, destinations, reload, Some(commits))).await;
        let mut database =
            started.map_err(|error| fail(Exit::Internal, "cannot start the daemon's internal tasks", &error))??;
        if database.source != self.database.source {
            database.close(true).await;
            return Err(fail(
                Exit::Unavailable,
                "the database was replaced by one with a different source",
                &database.source,
            ));
        }
        database.inboxes.keep_subscribers_of(&self.database.inboxes);
        self.database = database;
        Ok(())
    }

    /// Stops a daemon that has nothing in flight.
    async fn stop_closed(&mut self) -> Exit {
        self.notifier.stopping("stopping");
        self.stop_serving(Exit::Ok).await;
        self.finish_shutdown(Exit::Ok)
    }
}
