//! The whole daemon as a part of another program.

use std::error::Error as StdError;
use std::path::PathBuf;
use std::time::Duration;

use rusqlite::Transaction;

use crate::config::{self, LoadOptions};
use crate::daemon::RunOptions;
use crate::daemon::inside::{self, Inside};
use crate::library::inbound::{self, Inbound};
use outboxd_core::inbox::handlers::Handlers;

/// As `outboxd run` has it.
const GRACE: Duration = Duration::from_secs(20);

/// outboxd inside of your process: it publishes what your transactions commit, and applies what comes in.
///
/// It lives on threads of its own and works from any program, asynchronous or not. It is the daemon that `outboxd run`
/// starts, with the same configuration: the command line (`outboxd status`, `outboxd events list`) reaches it too, and a
/// second one on the same database stands by. What it has to say goes to the `tracing` subscriber of your program;
/// signals stay yours.
///
/// Dropping it stops it as [`stop`](Self::stop) does.
///
/// ```no_run
/// let outboxd = outboxd::Daemon::builder()
///     .config(r#"
///         database.path = "app.db"
///         nats.urls = ["nats://127.0.0.1:4222"]
///     "#)
///     .start()?;
///
/// // your program
///
/// println!("{} events wait", outboxd.status()?.pending);
/// outboxd.stop()?;
/// # Ok::<(), outboxd::Error>(())
/// ```
#[derive(Debug)]
pub struct Daemon(Option<Inside>);

/// How a [`Daemon`] is started.
#[derive(Clone, Debug)]
#[must_use = "nothing runs before `start`"]
pub struct Builder {
    options: RunOptions,
}

/// Why something about the daemon did not work.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// Everything that is wrong with the configuration, one problem a line.
    #[error("{0}")]
    Config(String),
    /// The database cannot be used; the text says what to do.
    #[error("{0}")]
    Database(String),
    /// The daemon could not start, or has ended by itself.
    #[error("{0}")]
    Ended(String),
    /// It stopped, but not everything in flight was settled within the grace time. Nothing is lost: the next start takes over.
    #[error("not everything in flight was settled within the grace time; the next start takes it over")]
    Forced,
}

/// What the daemon does and what waits.
#[derive(Clone, Debug, PartialEq)]
#[non_exhaustive]
pub struct Status {
    /// `running`, `paused`, `draining` or `halted`.
    pub state: String,
    /// Whether events can be published now.
    pub is_connected: bool,
    /// Events that are not in JetStream yet.
    pub pending: u64,
    /// Events that were given up; later ones of their aggregates wait for an operator.
    pub failed: u64,
    /// Published events that are still in the table; up to 60 s old.
    pub published: u64,
    /// How long the oldest event that is due has waited.
    pub oldest_pending_age: Duration,
    /// All that `outboxd status --json` shows, as JSON.
    pub json: String,
}

impl Daemon {
    /// Starts with the defaults of every key.
    pub fn builder() -> Builder {
        let load = LoadOptions { text: Some(String::new()), ..LoadOptions::default() };
        Builder { options: RunOptions { grace: GRACE, load, handlers: Handlers::default() } }
    }

    /// What it does now.
    ///
    /// # Errors
    /// [`Error::Database`] where the file cannot be read, [`Error::Ended`] where the daemon has given up.
    pub fn status(&self) -> Result<Status, Error> {
        let status = self.0.as_ref().map_or(Ok(None), Inside::status).map_err(Error::Database)?;
        let status = status.ok_or_else(|| Error::Ended("the daemon has ended; its last log line says why".into()))?;
        Ok(Status {
            state: status.state.clone(),
            is_connected: status.nats.connected,
            pending: status.outbox.counts.pending,
            failed: status.outbox.counts.failed,
            published: status.outbox.published,
            oldest_pending_age: Duration::from_secs_f64(status.outbox.counts.oldest_pending_age_seconds.max(0.0)),
            json: serde_json::json!(status).to_string(),
        })
    }

    /// Settles what is in flight, within the grace time, and ends. Blocks until then.
    ///
    /// # Errors
    /// [`Error::Forced`], or [`Error::Ended`] where it had ended before.
    pub fn stop(mut self) -> Result<(), Error> {
        match self.0.take().map_or(0, Inside::stop) {
            0 => Ok(()),
            1 => Err(Error::Forced),
            code => Err(Error::Ended(format!("the daemon had ended by itself, with code {code}; its log says why"))),
        }
    }
}

impl Drop for Daemon {
    fn drop(&mut self) {
        self.0.take().map(Inside::stop);
    }
}

impl Builder {
    /// The configuration as TOML, with the keys of `config.toml`; what it does not name has its default. Relative paths
    /// are relative to the current directory. `log` has no effect, and no environment variable is read.
    pub fn config(mut self, toml: impl Into<String>) -> Self {
        self.options.load = LoadOptions { text: Some(toml.into()), ..LoadOptions::default() };
        self
    }

    /// The configuration in a file; `outboxd reload` reads it again.
    pub fn config_file(mut self, path: impl Into<PathBuf>) -> Self {
        self.options.load = LoadOptions { path: Some(path.into()), ..LoadOptions::default() };
        self
    }

    /// Applies inbound events of this type: an exact one, a prefix with `*`, or `*`. It needs `inbox.enabled = true`.
    ///
    /// `apply` runs in the transaction that records the event, so that its effect happens once, however often the event is
    /// delivered; the ack follows the commit. It gets the events of an aggregate in the order of the stream. It holds the
    /// write lock while it runs, so it has to be quick (its statements are stopped after 3 s), and must neither commit nor
    /// roll back. If outboxd rolls the transaction back, for example to yield to another process, `apply` is called again.
    ///
    /// After an error nothing of what it wrote remains. A table that is missing, a locked database or a full disk are waited
    /// for; any other error is the event's own, which is tried again `inbox.max_deliver` times and then a dead letter with
    /// its reason (`outboxd inbox list`).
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
        self.options.handlers = self.options.handlers.on(event_type, move |tx, event| inbound::call(&apply, tx, event));
        self
    }

    /// How long a stop may take. Without it 20 s.
    pub fn grace(mut self, grace: Duration) -> Self {
        self.options.grace = grace;
        self
    }

    /// Starts it and returns once it runs, which takes as long as opening the database. NATS may come later.
    ///
    /// # Errors
    /// [`Error::Config`]; [`Error::Ended`] where it cannot start, a database without tables for instance
    /// ([`init`](crate::init) makes them).
    pub fn start(self) -> Result<Daemon, Error> {
        let mut options = self.options;
        options.load.brings_handlers = !options.handlers.is_empty();
        let loaded = config::load(&options.load).map_err(|problems| Error::Config(problems.to_string()))?;
        if options.load.brings_handlers && !loaded.config.inboxes().any(|inbox| inbox.enabled) {
            return Err(Error::Config("there are handlers, but inbox.enabled is false".into()));
        }
        inside::start(loaded, options).map(|inside| Daemon(Some(inside))).map_err(Error::Ended)
    }
}
