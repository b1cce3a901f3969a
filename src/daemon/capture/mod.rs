//! The daemon's work for the captures of one database.
//!
//! | Module | Work |
//! |---|---|
//! | [`exclusions`] | Removes excluded columns from pending events, starting before the relay starts |
//! | [`declared`] | Applies the declared inline captures, starting before the database is reported as running |
//! | [`monitors`] | Runs the [`inline`] monitor and the schema repair, which follow the application's migrations |
//! | [`baseline`] | Follows the events of inline captures, and compares their tables. The [`inline`] monitor calls it. |
//! | [`external`] | Runs the log reader of an external capture |
//! | [`first_pass`] | Delays the message that the daemon has started until an external capture has begun |
//! | [`known_outboxes`] | Remembers the outbox of an external capture, so that a later start does not leave it behind |
//! | [`stream_backfill`] | Sends a table's existing rows to a stream that lacks them |

mod baseline;
pub(super) mod declared;
pub(super) mod erasures;
pub(super) mod exclusions;
pub(super) mod external;
pub(super) mod first_pass;
mod inline;
pub(super) mod known_outboxes;
mod monitors;
mod stream_backfill;

use tokio::sync::watch;
use tokio::task::JoinSet;

use crate::config::Config;
use crate::database::{DatabaseContext, LeaderStatus};
use crate::ports::ConnectionState;
use external::LogCapture;
use monitors::Monitors;
use outboxd_store::sqlite::error::StoreError;

/// A handle to the background work of the captures, which stops when the handle is dropped.
pub(super) struct CaptureTasks {
    context: DatabaseContext,
    pub(super) monitors: Monitors,
    /// Present in the external setup.
    external: Option<LogCapture>,
    backfill: JoinSet<()>,
}

impl CaptureTasks {
    /// Returns a handle with nothing running.
    pub(super) fn new(context: DatabaseContext, config: &Config) -> Self {
        let monitors = Monitors::new(context.clone(), &config.capture);
        Self { context, monitors, external: None, backfill: JoinSet::new() }
    }

    /// Starts all tasks, and waits a few seconds at most for an external capture to begin.
    ///
    /// `connection` is the state of the relay's connection to NATS, if the relay has one.
    pub(super) async fn start(
        &mut self,
        config: &Config,
        leadership: watch::Receiver<LeaderStatus>,
        connection: Option<watch::Receiver<ConnectionState>>,
    ) -> Result<(), StoreError> {
        if config.capture.backfill
            && let Some(connection) = connection
        {
            self.backfill.spawn(stream_backfill::run(self.context.clone(), leadership.clone(), connection));
        }
        self.monitors.start(None);
        self.external = LogCapture::start(&self.context, config, leadership).await?;
        Ok(())
    }

    pub(super) fn reconfigure(&self, config: &Config) {
        self.monitors.reconfigure(&config.capture);
        if let Some(external) = &self.external {
            external.reconfigure(config, &self.context.shared_status);
        }
    }

    /// Asks the external capture to stop. The future completes when the application's file is closed.
    pub(super) fn stop_external(&mut self) -> impl Future<Output = ()> + use<> {
        let closed = self.external.as_mut().map(LogCapture::stop);
        async move {
            if let Some(closed) = closed {
                closed.await;
            }
        }
    }

    pub(super) async fn stop(&mut self) {
        self.stop_external().await;
        self.monitors.stop().await;
        self.backfill.shutdown().await;
    }
}
