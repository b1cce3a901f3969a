//! The composition root, which wires up the database, the destinations, the actors, signals and the service manager.
//!
//! [`run`] is the entry point. It also supplies the clock and the random number generator, and chooses the exit code.
//!
//! Startup takes a configuration that the caller has loaded and proceeds in this order:
//!
//! 1. If running as root, switch to the user who owns the database.
//! 2. Build the HTTP clients of the webhooks, bind the control socket, and open the database.
//! 3. Start connecting to NATS if it is enabled, without waiting for the connection.
//! 4. Start the actors.
//! 5. Start HTTP, and answer requests on the control socket.
//! 6. Send `READY=1` to the service manager.
//! 7. Log that the daemon has started, once an external capture has finished its first pass.
//!
//! With a file per tenant, [`tenants`] opens the files and starts their actors as they have work.
//!
//! The daemon exits after a graceful shutdown ([`shutdown`]), a forced stop, an unrecoverable failure, or a
//! deploy that has moved a symbolic link ([`moved_link`]).

mod broker;
mod capture;
mod database;
mod duplicate_source;
pub(crate) mod embedded;
mod erased_messages;
mod gate;
mod inboxes;
mod maintenance;
mod moved_link;
mod pause;
mod privileges;
mod reload;
mod resolved_path;
pub(crate) mod restore_check;
mod schema_repair;
mod settings;
mod shutdown;
mod start;
pub mod supervisor;
mod tenants;
mod webhooks;

use std::ops::ControlFlow;
use std::pin::pin;
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::{Fuse, FusedFuture};
use tokio::runtime::{Builder, Handle};
use tokio::sync::{mpsc, watch};
use tokio::task::JoinHandle;
use tokio::time::MissedTickBehavior;
use tokio_util::sync::CancellationToken;

use crate::config::{Http, LoadOptions, LoadedConfig};
use crate::control::{ControlMsg, Services};
use crate::database::current_store::CurrentStore;
use crate::exit::Exit;
use crate::ports::Clock;
use crate::signals::{Signal, Signals};
use crate::telemetry::heartbeat::Heartbeat;
use crate::telemetry::logging::LogHandle;
use crate::telemetry::sd_notify::Notifier;
use crate::telemetry::shared_status::DatabasePhase;
use crate::telemetry::{log_repeats, trace};
use broker::BrokerLink;
pub(crate) use capture::external::check_flags as check_capture_flags;
pub(crate) use capture::known_outboxes::KnownOutboxes;
use database::Database;
use outboxd_admin::maintenance::lock::{self, SharedLock};
use outboxd_event::Millis;
use outboxd_inbox::handlers::Handlers;
use outboxd_store::sqlite::error::{StoreError, chain};
use outboxd_tenants::scheduler::INSPECTIONS;
use privileges::DaemonUser;
pub(crate) use privileges::{configured_files, deciding_path};
pub(crate) use resolved_path::ResolvedPath;
pub(crate) use settings::{broker_settings, retention_policy};
use start::store_failure;
use webhooks::WebhookClients;

/// The longest that one iteration of the main loop may take. The slowest is a reload, which waits for NATS.
const MAIN_LOOP_TIMEOUT: Duration = Duration::from_secs(60);

/// Options for starting the daemon.
#[derive(Clone, Debug)]
pub(crate) struct RunOptions {
    /// The time limit for a graceful shutdown.
    pub grace: Duration,
    /// How the configuration was located. A reload uses the same options.
    pub load: LoadOptions,
    /// Handlers for inbound events supplied by the embedding program. They apply to every inbox.
    pub handlers: Handlers,
}

/// The system clock.
#[derive(Debug)]
pub struct SystemClock;

impl Clock for SystemClock {
    fn now(&self) -> Millis {
        let since = std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH).unwrap_or_default();
        Millis::try_from(since.as_millis()).unwrap_or(Millis::MAX)
    }
}

/// Runs the daemon until it stops, and returns the process exit code.
///
/// The caller initializes logging and passes the handle so that a reload can change the level.
pub(crate) fn run(loaded: LoadedConfig, options: RunOptions, logging: Option<LogHandle>) -> Exit {
    crate::platform::disable_huge_pages();
    // The user must be switched before any thread is spawned.
    let user = match DaemonUser::drop_privileges(&loaded.config) {
        Ok(user) => user,
        Err(error) => {
            let what = "cannot switch to the owner of the database; start outboxd as that user";
            return fail(Exit::Unavailable, what, &error).code;
        }
    };
    if let Err(error) = trace::start(&loaded.config.log.otlp, &loaded.config.source) {
        return fail(Exit::Config, "cannot export traces to log.otlp", &error).code;
    }
    let threads = work_threads(&loaded);
    let daemon = async |work| {
        // Install the handlers before any slow step, so that a signal during startup is not lost.
        let signals =
            Signals::install().map_err(|error| fail(Exit::Internal, "cannot install signal handlers", &error))?;
        let environment = Environment { signals, notifier: Notifier::from_env(), logging, user, work };
        Ok(match loaded.config.tenant_pattern() {
            Some(pattern) => Daemon::start_tenants(pattern, loaded, options, environment)?.run_tenants().await,
            None => Daemon::start(loaded, options, environment).await?.run().await,
        })
    };
    let code = run_on_runtimes(threads, daemon).unwrap_or_else(|failure: StartError| failure.code);
    trace::stop();
    log_repeats::flush(true);
    code
}

/// The numbers of threads of a runtime.
#[derive(Clone, Copy)]
struct Threads {
    workers: usize,
    max_blocking: usize,
}

/// Tokio's default limit on blocking threads.
const MAX_BLOCKING_THREADS: usize = 512;

/// How long a blocking thread waits for another job before it exits.
///
/// The allocators keep part of what a thread has freed until it exits, such as the memory of a closed connection. Idle
/// threads take jobs in turn, so with Tokio's default, the check for maintenance alone would keep up to 40 of them alive.
/// With this value, the check keeps one.
const THREAD_KEEP_ALIVE: Duration = maintenance::POLL_INTERVAL.saturating_add(Duration::from_millis(50));

/// Returns the numbers of threads for the work runtime.
fn work_threads(loaded: &LoadedConfig) -> Threads {
    let config = &loaded.config;
    if config.tenant_pattern().is_some() {
        // On a busy machine, Tokio starts threads faster than idle ones wake up, and each keeps memory. This leaves
        // enough for inspections and readers if the writer of every open file waits for a lock.
        return Threads { workers: 2, max_blocking: config.tenants.max_active + 2 * INSPECTIONS };
    }
    // A second worker pays off only with two or more publishers. Otherwise they would wake each other for every event.
    Threads { workers: settings::publisher_counts(config).publishers.min(2), max_blocking: MAX_BLOCKING_THREADS }
}

/// Runs `daemon` with two runtimes, each with its own threads.
///
/// Events are processed on the work runtime, whose handle `daemon` receives. Signals, the watchdog, HTTP and the
/// control socket run on the other one, so that a stuck loop cannot block them.
fn run_on_runtimes<T>(
    threads: Threads,
    daemon: impl AsyncFnOnce(Handle) -> Result<T, StartError>,
) -> Result<T, StartError> {
    let runtime = |threads: Threads, name: &str| {
        let mut builder = Builder::new_multi_thread();
        builder.worker_threads(threads.workers).max_blocking_threads(threads.max_blocking);
        builder.thread_keep_alive(THREAD_KEEP_ALIVE);
        let built = builder.thread_name(name).enable_all().build();
        built.map_err(|error| fail(Exit::Internal, "cannot start a runtime", &error))
    };
    let work = runtime(threads, "outboxd-work")?;
    let control = runtime(Threads { workers: 1, max_blocking: MAX_BLOCKING_THREADS }, "outboxd")?;
    let result = control.block_on(daemon(work.handle().clone()));
    // A worker that is still waiting for another process's lock must not delay the exit.
    work.shutdown_timeout(Duration::from_millis(200));
    control.shutdown_timeout(Duration::from_millis(200));
    result
}

/// What the daemon needs from its host, which is either its own process or an embedding program.
struct Environment {
    signals: Signals,
    notifier: Notifier,
    logging: Option<LogHandle>,
    user: DaemonUser,
    /// The runtime that processes events.
    work: Handle,
}

/// A startup failure that has already been logged.
struct StartError {
    code: Exit,
    message: String,
}

fn fail(code: Exit, what: &str, error: &dyn std::fmt::Display) -> StartError {
    tracing::error!(%error, "{what}");
    StartError { code, message: format!("{what}: {error}") }
}

/// A running daemon, which serves one [`Database`] or [`tenants::Tenants`].
struct Daemon<D = Database> {
    loaded: LoadedConfig,
    options: RunOptions,
    logging: Option<LogHandle>,
    user: DaemonUser,
    generation: u64,
    broker: BrokerLink,
    webhooks: WebhookClients,
    database: D,
    /// The store of `database`, shared with HTTP and the control socket. Empty during maintenance, and for
    /// tenants.
    store: CurrentStore,
    /// Held while the database is open.
    maintenance_lock: Option<SharedLock>,
    /// The runtime of the actors.
    work: Handle,
    signals: Signals,
    control: mpsc::Receiver<ControlMsg>,
    services: Services,
    http: JoinHandle<()>,
    http_settings: watch::Sender<Http>,
    stop_listeners: CancellationToken,
    notifier: Notifier,
    /// The heartbeat of the main loop.
    heartbeat: Heartbeat,
}

impl Daemon {
    /// Runs the main loop, which handles signals and control messages, and returns the exit code.
    async fn run(mut self) -> Exit {
        let mut maintenance_poll = tokio::time::interval(maintenance::POLL_INTERVAL);
        maintenance_poll.set_missed_tick_behavior(MissedTickBehavior::Delay);
        // A maintenance first waits for the capture, whose step can outlast the request. All other work goes on meanwhile.
        let mut capture_stopped = pin!(Fuse::terminated());
        loop {
            self.heartbeat.set_idle();
            tokio::select! {
                biased;
                signal = self.signals.next() => match signal {
                    Signal::Reload => drop(self.reload().await),
                    Signal::Stop => return self.stop().await,
                    Signal::StopNow => return Exit::Failure,
                },
                error = self.database.store.fatal_error() => {
                    // The checkpoint of a separate WAL can make the database look corrupt or replaced.
                    let has_separate_wal =
                        matches!(error, StoreError::SeparateWal { .. }) || self.database.store.has_separate_wal().await;
                    self.heartbeat.beat();
                    let resumed = match error {
                        _ if has_separate_wal => self.yield_to_separate_wal().await,
                        StoreError::Overwritten { .. } => self.follow_restore(error).await,
                        _ if error.is_corruption() => return self.halt(&error).await,
                        _ => return self.abort(&error).await,
                    };
                    if let ControlFlow::Break(code) = resumed {
                        return code;
                    }
                }
                () = self.database.actors.stopped() => {
                    tracing::error!(
                        "internal tasks crashed too often; exiting so that the service manager can restart the daemon"
                    );
                    return Exit::Internal;
                }
                Some(control) = self.control.recv() => {
                    self.heartbeat.beat();
                    self.handle_control(control).await;
                }
                _ = maintenance_poll.tick(), if capture_stopped.is_terminated() => {
                    if let Err(StoreError::Maintenance { pid }) = lock::check(self.database.store.path()) {
                        let stopped = self.database.captures.stop_external();
                        capture_stopped.set(stopped.map(move |()| pid).fuse());
                    } else if let Some(new) = self.check_configured_path() {
                        return self.leave_old_file(&new).await;
                    }
                }
                pid = &mut capture_stopped => {
                    self.heartbeat.beat();
                    if let ControlFlow::Break(code) = self.yield_to_maintenance(pid).await {
                        return code;
                    }
                }
            }
        }
    }

    async fn handle_control(&mut self, control: ControlMsg) {
        match control {
            ControlMsg::Reload { reply } => {
                // The client may have disconnected. The result is also in the status and the log.
                let _ = reply.send(self.reload().await);
            }
            ControlMsg::PauseChanged => self.database.on_pause_changed(),
            ControlMsg::InboxChanged => self.database.actors.inbox_changed(),
        }
    }

    /// Exits because the database file was replaced or removed, or the disk is failing.
    ///
    /// No further results are recorded and no leases are released. The next process opens whatever file is there.
    async fn abort(self, error: &StoreError) -> Exit {
        self.database.actors.stop(true).await;
        tracing::error!(error = %chain(error), "the database is no longer usable; stopping");
        self.notifier.stopping("the database is no longer usable");
        Exit::Unavailable
    }

    /// Stops all publishing and writing because the database is corrupt.
    ///
    /// The process stays up in the `halted` state, so that it is neither restarted in a loop nor mistaken for healthy.
    /// An operator must restore the database and restart the daemon.
    async fn halt(mut self, error: &StoreError) -> Exit {
        const LOG_INTERVAL: Duration = Duration::from_secs(600);
        self.database.actors.stop(true).await;
        self.broker.close();
        self.heartbeat.deregister();
        self.database.status.loops().clear();
        self.database.status.update(|status| {
            status.phase = DatabasePhase::Halted;
            status.last_error = Some(chain(error));
            status.problems.unwritable = Some(chain(error));
        });
        let reason = "the daemon has halted because the database is damaged; restore a backup, then restart it";
        let mut reminder = tokio::time::interval(LOG_INTERVAL);
        reminder.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            tokio::select! {
                biased;
                _ = reminder.tick() => {
                    tracing::error!(error = %chain(error), "halted: nothing is published or written until the database is restored and the daemon restarted");
                }
                signal = self.signals.next() => match signal {
                    Signal::Reload => tracing::error!(why = reason, "reload rejected"),
                    Signal::Stop | Signal::StopNow => {
                        self.notifier.stopping("stopping");
                        return Exit::Failure;
                    }
                },
                Some(control) = self.control.recv() => if let ControlMsg::Reload { reply } = control {
                    // The client may have disconnected.
                    let _ = reply.send(reload::rejected(&self.services.process_status, reason));
                },
            }
        }
    }
}
