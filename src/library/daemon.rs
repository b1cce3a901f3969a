//! The public API for embedding the daemon in another program.

use std::error::Error as StdError;
use std::path::PathBuf;
use std::time::Duration;

use rusqlite::Transaction;

use crate::config::{self, LoadOptions};
use crate::daemon::RunOptions;
use crate::daemon::embedded::{self, EmbeddedDaemon};
use crate::exit::Exit;
use crate::library::inbound::{self, Inbound};
use outboxd_inbox::handlers::Handlers;
use outboxd_store::suggest;

/// The same default as in `outboxd run`.
const DEFAULT_GRACE: Duration = Duration::from_secs(20);

/// A running outboxd daemon embedded in your process.
///
/// The daemon publishes the events that your transactions commit and applies inbound events. It runs on its own
/// threads, so it can be used from both synchronous and asynchronous programs.
///
/// It behaves like `outboxd run` and takes the same configuration. Commands such as `outboxd status` and `outboxd
/// events list` work with it, and a second daemon on the same database becomes a standby. It logs to your program's
/// `tracing` subscriber and does not install signal handlers.
///
/// If a symbolic link in `database.path` is pointed at another file, the daemon delivers the old file's events and
/// stops. [`status`](Self::status) then returns [`Error::Ended`], and your program has to start a new daemon.
///
/// Dropping a `Daemon` stops it like [`stop`](Self::stop), blocking until it has shut down.
///
/// # Examples
///
/// ```no_run
/// let outboxd = outboxd::Daemon::builder()
///     .config(r#"
///         database.path = "app.db"
///         nats.urls = ["nats://127.0.0.1:4222"]
///     "#)
///     .start()?;
///
/// // Run your application.
///
/// println!("{} events are pending", outboxd.status()?.pending);
/// outboxd.stop()?;
/// # Ok::<(), outboxd::Error>(())
/// ```
///
/// To post the events to an HTTP endpoint instead, without a broker:
///
/// ```no_run
/// let outboxd = outboxd::Daemon::builder()
///     .config(r#"
///         database.path = "app.db"
///         nats.enabled = false
///
///         [[webhook]]
///         name = "billing"
///         url = "https://billing.example.com/events"
///     "#)
///     .start()?;
/// # Ok::<(), outboxd::Error>(())
/// ```
#[derive(Debug)]
pub struct Daemon(Option<EmbeddedDaemon>);

/// Configures and starts a [`Daemon`]. Created by [`Daemon::builder`].
#[derive(Clone, Debug)]
#[must_use = "the daemon does not run until `start` is called"]
pub struct Builder {
    options: RunOptions,
}

/// An error returned by [`Daemon`], [`Builder`] or [`init`](crate::init).
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// The configuration is invalid. The message lists every problem, one per line.
    #[error("{0}")]
    Config(String),
    /// The database cannot be used. The message explains how to fix it.
    #[error("{0}")]
    Database(String),
    /// The daemon failed to start, or has stopped because of a fatal error or a moved symbolic link.
    #[error("{0}")]
    Ended(String),
    /// The daemon stopped, but the grace period expired with work still in flight. Nothing is lost: the work is resumed
    /// on the next start.
    #[error("the grace period expired with work still in flight; it will be resumed on the next start")]
    Forced,
}

/// A snapshot of the daemon's state and backlog, returned by [`Daemon::status`].
#[derive(Clone, Debug, PartialEq)]
#[non_exhaustive]
pub struct Status {
    /// One of `running`, `paused`, `draining` and `halted`.
    pub state: String,
    /// Whether the daemon is connected to NATS and able to publish. Always false with `nats.enabled = false`.
    pub is_connected: bool,
    /// The number of events that have not been published yet.
    pub pending: u64,
    /// The number of events that have failed permanently. By default, later events of their aggregates are blocked
    /// until an operator retries or discards them.
    pub failed: u64,
    /// The number of published events that are still in the table. This count may be up to 60 seconds old.
    pub published: u64,
    /// How long the oldest event that is due has been waiting.
    pub oldest_pending_age: Duration,
    /// The complete status, as printed by `outboxd status --json`.
    pub json: String,
}

impl Daemon {
    /// Returns a builder with the default configuration.
    pub fn builder() -> Builder {
        let load = LoadOptions { text: Some(String::new()), ..LoadOptions::default() };
        Builder { options: RunOptions { grace: DEFAULT_GRACE, load, handlers: Handlers::default() } }
    }

    /// Returns the current status.
    ///
    /// # Errors
    ///
    /// Returns [`Error::Database`] if the database cannot be read, and [`Error::Ended`] if the daemon has stopped.
    pub fn status(&self) -> Result<Status, Error> {
        let status = self.0.as_ref().map_or(Ok(None), EmbeddedDaemon::status).map_err(Error::Database)?;
        let status = status.ok_or_else(|| Error::Ended("the daemon has stopped; see its log for the reason".into()))?;
        Ok(Status {
            state: status.state.to_string(),
            is_connected: status.nats.connected,
            pending: status.outbox.counts.pending,
            failed: status.outbox.counts.failed,
            published: status.outbox.published,
            oldest_pending_age: Duration::from_secs_f64(status.outbox.counts.oldest_pending_age_seconds.max(0.0)),
            json: serde_json::json!(status).to_string(),
        })
    }

    /// Shuts the daemon down gracefully and blocks until it has stopped.
    ///
    /// Work in flight has the [grace period](Builder::grace) to finish.
    ///
    /// # Errors
    ///
    /// Returns [`Error::Forced`] if the grace period expired, and [`Error::Ended`] if the daemon had already stopped
    /// because of an error.
    pub fn stop(mut self) -> Result<(), Error> {
        match self.0.take().map_or(Exit::Ok, EmbeddedDaemon::stop) {
            Exit::Ok => Ok(()),
            Exit::Failure => Err(Error::Forced),
            exit => Err(Error::Ended(format!(
                "the daemon had already stopped with exit code {}; see its log for the reason",
                exit.code()
            ))),
        }
    }
}

impl Drop for Daemon {
    fn drop(&mut self) {
        self.0.take().map(EmbeddedDaemon::stop);
    }
}

impl Builder {
    /// Sets the configuration from a TOML string with the same keys as `config.toml`.
    ///
    /// Omitted keys have their default values, and relative paths are resolved against the current directory. The `log`
    /// section has no effect, and environment variables are not read.
    pub fn config(mut self, toml: impl Into<String>) -> Self {
        self.options.load = LoadOptions { text: Some(toml.into()), ..LoadOptions::default() };
        self
    }

    /// Loads the configuration from a file, which `outboxd reload` reads again.
    pub fn config_file(mut self, path: impl Into<PathBuf>) -> Self {
        self.options.load = LoadOptions { path: Some(path.into()), ..LoadOptions::default() };
        self
    }

    /// Registers a handler for inbound events. Requires `inbox.enabled = true`.
    ///
    /// `event_type` is an exact type, a prefix followed by `*`, or `*` alone to match every type.
    ///
    /// The handler runs in the transaction that records the event as processed, and the message is acknowledged after
    /// the commit. Its changes therefore take effect exactly once, however often the event is delivered. The events of
    /// an aggregate are handled in stream order.
    ///
    /// The handler must not commit or roll back. It holds the write lock, so it should be fast, and its statements are
    /// interrupted after 3 seconds. If outboxd rolls the transaction back, for example to yield to another process, the
    /// handler is called again, so it should have no side effects outside the transaction.
    ///
    /// If the handler returns an error or panics, its changes are rolled back. A missing table, a locked database or a
    /// full disk is retried indefinitely. Any other error counts against the event, which becomes a dead letter after
    /// `inbox.max_deliver` attempts. `outboxd inbox list` shows dead letters with their errors.
    ///
    /// # Examples
    ///
    /// ```no_run
    /// # #[derive(serde::Deserialize)] struct Order { customer: String, cents: i64 }
    /// outboxd::Daemon::builder()
    ///     .config("inbox.enabled = true")
    ///     .on("order.placed", |tx, event| {
    ///         let order: Order = event.data()?;
    ///         tx.execute("UPDATE sales SET cents = cents + ?2 WHERE customer = ?1", (order.customer, order.cents))?;
    ///         Ok(())
    ///     })
    ///     .start()?;
    /// # Ok::<(), outboxd::Error>(())
    /// ```
    pub fn on<F>(mut self, event_type: &str, apply: F) -> Self
    where
        F: Fn(&Transaction<'_>, &Inbound<'_>) -> Result<(), Box<dyn StdError + Send + Sync>> + Send + Sync + 'static,
    {
        self.options.handlers =
            self.options.handlers.on(event_type, move |tx, event| inbound::call_handler(&apply, tx, event));
        self
    }

    /// Sets how long a shutdown waits for work in flight. Defaults to 20 seconds.
    pub fn grace(mut self, grace: Duration) -> Self {
        self.options.grace = grace;
        self
    }

    /// Starts the daemon and returns once it is running.
    ///
    /// This waits for the database to be opened, but not for a connection to NATS or to a webhook.
    ///
    /// # Errors
    ///
    /// Returns [`Error::Config`] if the configuration is invalid, and [`Error::Ended`] if the daemon cannot start, for
    /// example because the tables have not been created with [`init`](crate::init).
    pub fn start(self) -> Result<Daemon, Error> {
        let mut options = self.options;
        options.load.has_custom_handlers = !options.handlers.is_empty();
        let loaded = config::load(&options.load).map_err(|problems| Error::Config(problems.to_string()))?;
        if options.load.has_custom_handlers && !loaded.config.inboxes().any(|inbox| inbox.enabled) {
            return Err(Error::Config("handlers are registered, but inbox.enabled is false".into()));
        }
        if let Some(handler) = options.handlers.unreachable() {
            return Err(Error::Config(handler.to_string()));
        }
        if let Some(pattern) = loaded.config.tenant_pattern() {
            return Err(Error::Config(format!(
                "an embedded daemon serves one file, but database.path is the pattern {pattern}; name one tenant's \
                 file, or serve them all with `{run}`",
                run = suggest!(Run)
            )));
        }
        // Closing the application's file would release the locks that the host's own connections have on it.
        if loaded.config.capture.database.is_some() {
            let run = suggest!(Run);
            return Err(Error::Config(format!(
                "capture.database needs a process of its own; remove it, or use `{run}`"
            )));
        }
        embedded::start(loaded, options).map(|inside| Daemon(Some(inside))).map_err(Error::Ended)
    }
}
