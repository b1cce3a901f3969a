//! The composition root: pools, broker, actors, signals, the service manager, the exit code. Owns clock and chance.
//!
//! A start: configuration (by the caller) -> the owner of the database instead of root -> database -> broker (never waited
//! for) -> actors -> admin -> READY. The end: an orderly stop ([`shutdown`]), a stop that was forced, or a part that cannot go
//! on.

mod captures;
mod database;
mod inboxes;
pub mod inside;
mod maintenance;
mod parts;
mod pause;
mod reload;
pub mod rewound;
pub mod root;
mod schema_repair;
mod shutdown;
mod start;
mod twin;
mod user;

use std::ops::ControlFlow;
use std::sync::Arc;
use std::time::Duration;

use tokio::runtime::{Builder, Handle};
use tokio::sync::{mpsc, watch};
use tokio::task::JoinHandle;
use tokio::time::MissedTickBehavior;
use tokio_util::sync::CancellationToken;

use crate::admin::{Control, Services};
use crate::config::{Http, LoadOptions, Loaded};
use crate::database::current::CurrentStore;
use crate::nats::JetStream;
use crate::ports::Clock;
use crate::signals::{Signal, Signals};
use crate::telemetry::board::State;
use crate::telemetry::logging::Logging;
use crate::telemetry::notify::Notifier;
use crate::telemetry::progress::Heart;
use crate::telemetry::{repeats, trace};
use database::Database;
use outboxd_core::event::Millis;
use outboxd_core::inbox::handlers::Handlers;
use outboxd_core::maintenance::lock::{self, SharedLock};
use outboxd_core::sqlite::error::{StoreError, chain};
pub use parts::{broker_settings, keep};
use start::store_failure;
use user::User;

/// Longest turn of the main loop: a reload, which connects to NATS and waits for its answers.
const TURN: Duration = Duration::from_secs(60);

/// How the daemon is started.
#[derive(Clone, Debug)]
pub struct RunOptions {
    /// Longest orderly stop.
    pub grace: Duration,
    /// How the configuration was found: a reload looks again in the same way.
    pub load: LoadOptions,
    /// Handlers of inbound events that the program brings along, for every inbox.
    pub handlers: Handlers,
}

/// Exit codes of the daemon; `docs/codes.md` says what they mean.
mod exit {
    pub(super) const OK: u8 = 0;
    pub(super) const FORCED: u8 = 1;
    pub(super) const UNAVAILABLE: u8 = 69;
    pub(super) const INTERNAL: u8 = 70;
    pub(super) const CONFIGURATION: u8 = 78;
}

/// The wall clock of this machine.
#[derive(Debug)]
pub struct SystemClock;

impl Clock for SystemClock {
    fn now(&self) -> Millis {
        let since = std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH).unwrap_or_default();
        Millis::try_from(since.as_millis()).unwrap_or(Millis::MAX)
    }
}

/// Runs the daemon until it is told to stop; the exit code of the process.
///
/// The log must be set up by the caller, who hands it in so that a reload can change its level.
pub fn run(loaded: Loaded, options: RunOptions, logging: Option<Logging>) -> u8 {
    // where the system gives them to everybody, small events would live in pages of 2 MiB: three times the memory
    if let Err(error) = rustix::thread::disable_transparent_huge_pages(true) {
        tracing::debug!(%error, "huge pages stay as the system has them");
    }
    // before anything makes a thread
    let user = match User::of_database(&loaded.config) {
        Ok(user) => user,
        Err(error) => {
            let what = "cannot go on as the owner of the database; start outboxd as that user";
            return fail(exit::UNAVAILABLE, what, &error).code;
        }
    };
    if let Err(error) = trace::start(&loaded.config.log.otlp, &loaded.config.source) {
        return fail(exit::CONFIGURATION, "log.otlp cannot be used", &error).code;
    }
    let threads = work_threads(&loaded);
    let daemon = async |work| {
        // before anything slow: a signal during the start is not lost
        let signals = Signals::install().map_err(|error| fail(exit::INTERNAL, "cannot take signals over", &error))?;
        let around = Surroundings { signals, notifier: Notifier::from_env(), logging, user, work };
        Ok(Daemon::start(loaded, options, around).await?.live().await)
    };
    let code = in_runtimes(threads, daemon).unwrap_or_else(|failure: Failure| failure.code);
    trace::stop();
    repeats::tell(true);
    code
}

/// Threads of the runtime on which events are moved. A second one only pays where two publishers work: with every event that
/// comes by itself each of them would wake the other.
fn work_threads(loaded: &Loaded) -> usize {
    parts::crew(&loaded.config).publishers.min(2)
}

/// Runs the daemon on two runtimes with threads of their own. Events are moved on the one that it is given. Signals, the
/// watchdog, HTTP and the socket are served on the other, so that a loop that hangs cannot silence them.
fn in_runtimes<T>(threads: usize, daemon: impl AsyncFnOnce(Handle) -> Result<T, Failure>) -> Result<T, Failure> {
    let runtime = |threads: usize, name: &str| {
        let built = Builder::new_multi_thread().worker_threads(threads).thread_name(name).enable_all().build();
        built.map_err(|error| fail(exit::INTERNAL, "cannot start a runtime", &error))
    };
    let (work, around) = (runtime(threads, "outboxd-work")?, runtime(1, "outboxd")?);
    let done = around.block_on(daemon(work.handle().clone()));
    // a worker that still waits for a foreign lock must not hold the exit up
    work.shutdown_timeout(Duration::from_millis(200));
    around.shutdown_timeout(Duration::from_millis(200));
    done
}

/// What is outside of the daemon: a process of its own, or the program that it is a part of.
struct Surroundings {
    signals: Signals,
    notifier: Notifier,
    logging: Option<Logging>,
    user: User,
    /// The runtime on which events are moved.
    work: Handle,
}

/// A start that failed; the log has said why.
struct Failure {
    code: u8,
    why: String,
}

fn fail(code: u8, what: &str, error: &dyn std::fmt::Display) -> Failure {
    tracing::error!(%error, "{what}");
    Failure { code, why: format!("{what}: {error}") }
}

/// A running daemon.
struct Daemon {
    loaded: Loaded,
    options: RunOptions,
    logging: Option<Logging>,
    user: User,
    generation: u64,
    broker: Arc<JetStream>,
    database: Database,
    /// The store of `database` for the admin side; empty during maintenance.
    store: CurrentStore,
    /// Held while the database is open.
    maintenance_lock: Option<SharedLock>,
    /// The runtime of the actors.
    work: Handle,
    signals: Signals,
    control: mpsc::Receiver<Control>,
    services: Services,
    http: JoinHandle<()>,
    http_rules: watch::Sender<Http>,
    stop_admin: CancellationToken,
    notifier: Notifier,
    /// Of the main loop, which takes signals and orders.
    heart: Heart,
}

impl Daemon {
    /// The main loop.
    async fn live(mut self) -> u8 {
        let mut maintenance_poll = tokio::time::interval(maintenance::POLL);
        maintenance_poll.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            self.heart.rest();
            tokio::select! {
                biased;
                signal = self.signals.next() => match signal {
                    Signal::Reload => {
                        self.heart.beat();
                        self.reload().await;
                    }
                    Signal::Stop => return self.stop().await,
                    Signal::StopNow => return exit::FORCED,
                },
                error = self.database.store.failed() => {
                    return if error.is_damage() { self.halt(&error).await } else { self.give_up(&error).await };
                }
                () = self.database.tree.given_up() => {
                    tracing::error!("a part of the daemon crashed too often; the service manager starts it again");
                    return exit::INTERNAL;
                }
                Some(control) = self.control.recv() => {
                    self.heart.beat();
                    self.control(control).await;
                }
                _ = maintenance_poll.tick() => {
                    if let Err(StoreError::Maintenance { pid }) = lock::check(self.database.store.path()) {
                        self.heart.beat();
                        if let ControlFlow::Break(code) = self.yield_to_maintenance(pid).await {
                            return code;
                        }
                    }
                }
            }
        }
    }

    async fn control(&mut self, control: Control) {
        match control {
            Control::Reload { reply } => {
                // the asker may have hung up: the result is in status and log all the same
                let _ = reply.send(self.reload().await);
            }
            Control::PauseChanged => self.database.pause.notify_one(),
            Control::InboxChanged => self.database.tree.inbox_changed(),
        }
    }

    /// Another file stands where the database was, or none, or the disk fails: nothing more is settled or released, the
    /// process ends, and the next one opens what is there then.
    async fn give_up(self, error: &StoreError) -> u8 {
        self.database.tree.stop(true).await;
        tracing::error!(error = %chain(error), "the database cannot be used any more; stopping");
        self.notifier.stopping("the database cannot be used any more");
        exit::UNAVAILABLE
    }

    /// The file is damaged: nothing is published from it or written to it any more. The process stays, so that it is
    /// neither started again and again nor taken for healthy; a person restores the file and starts it again.
    async fn halt(mut self, error: &StoreError) -> u8 {
        const TELL: Duration = Duration::from_secs(600);
        self.database.tree.stop(true).await;
        self.broker.close();
        self.services.board.loops().forget();
        self.services.board.write(|facts| {
            facts.state = State::Halted;
            facts.last_error = chain(error);
            facts.database.unwritable = chain(error);
        });
        let deaf = "the database is damaged and the daemon halted: restore a backup, then restart it";
        let mut again = tokio::time::interval(TELL);
        again.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            tokio::select! {
                biased;
                _ = again.tick() => {
                    tracing::error!(error = %chain(error), "halted: nothing is published or written until the database is restored and the daemon restarted");
                }
                signal = self.signals.next() => match signal {
                    Signal::Reload => tracing::error!(why = deaf, "reload rejected"),
                    Signal::Stop | Signal::StopNow => {
                        self.notifier.stopping("stopping");
                        return exit::FORCED;
                    }
                },
                Some(control) = self.control.recv() => if let Control::Reload { reply } = control {
                    // the asker may have hung up
                    let _ = reply.send(reload::rejected(&self.services.board, deaf));
                },
            }
        }
    }
}
