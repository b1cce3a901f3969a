//! Graceful shutdown.
//!
//! Shutdown is an async function rather than a message, so that it never waits behind a busy handler. It follows the
//! data flow:
//!
//! 1. HTTP stops accepting events. Accepted requests are committed and answered.
//! 2. The consumers stop pulling and the publishers stop leasing. The webhooks start no more requests.
//! 3. Requests in flight are acknowledged or time out.
//! 4. Results are recorded and the leases of unsent events are released.
//! 5. The writer commits its queue.
//! 6. The connections are closed.
//!
//! A second signal or the end of the grace period stops the daemon immediately. Its leases then expire or are taken
//! over by the next leader.

use std::pin::pin;
use std::time::{Duration, Instant};

use crate::control::ControlMsg;
use crate::daemon::{Daemon, exit, reload};
use crate::database::pool::Store;
use crate::signals::Signal;

use outboxd_core::sqlite::error::chain;

/// The time limit for sending the last HTTP responses.
pub(super) const HTTP_DRAIN_TIMEOUT: Duration = Duration::from_secs(2);

/// The time limit for the final checkpoint.
const CHECKPOINT_TIMEOUT: Duration = Duration::from_secs(1);

/// How long shutdown waits for another process's lock. With the remaining steps, the daemon exits within two seconds.
const LOCK_TIMEOUT: Duration = Duration::from_millis(1_500);

impl Daemon {
    /// Shuts down gracefully and returns the exit code.
    pub(super) async fn stop(mut self) -> u8 {
        let grace = self.options.grace;
        self.services.process_status.update(|status| status.is_draining = true);
        self.notifier.stopping("draining");
        self.notifier.extend_timeout(grace.saturating_add(Duration::from_secs(5)));
        tracing::info!(grace_s = grace.as_secs(), "stopping: waiting for events in flight");
        self.broker.drain();
        let mut drain = pin!(async {
            self.services.database.ingest.close().await;
            self.database.actors.drain().await;
        });
        let mut deadline = pin!(tokio::time::sleep(grace));
        let mut locked = pin!(locked_out(&self.database.store));
        let code = loop {
            tokio::select! {
                () = &mut drain => break exit::OK,
                () = &mut deadline => {
                    tracing::warn!("the grace period ended with events in flight; the next leader will recover them");
                    break exit::FORCED;
                }
                Some(control) = self.control.recv() => {
                    // The other messages announce changes in the database, which the next start reads anyway.
                    if let ControlMsg::Reload { reply } = control {
                        let _ = reply.send(reload::reject_while_stopping(&self.services.process_status, self.services.clock.now()));
                    }
                }
                by = &mut locked => {
                    tracing::warn!(by, "the database is still locked; events in flight will be recovered at the next start");
                    break exit::FORCED;
                }
                error = self.database.store.fatal_error() => {
                    tracing::error!(error = %chain(&error), "the database is no longer usable; stopping immediately");
                    break exit::FORCED;
                }
                signal = self.signals.next() => match signal {
                    Signal::Reload => drop(reload::reject_while_stopping(&self.services.process_status, self.services.clock.now())),
                    Signal::Stop | Signal::StopNow => {
                        tracing::warn!("received another stop request; stopping immediately");
                        break exit::FORCED;
                    }
                },
            }
        };
        self.stop_listeners.cancel();
        // Give HTTP clients a moment to read their last responses.
        if code == exit::OK && tokio::time::timeout(HTTP_DRAIN_TIMEOUT, &mut self.http).await.is_err() {
            tracing::debug!("closed HTTP connections that were still active");
        }
        if code == exit::OK {
            // After a checkpoint the main file holds the whole database, so it can be copied while nothing is running.
            let _ = tokio::time::timeout(CHECKPOINT_TIMEOUT, self.database.store.truncate_wal()).await;
        }
        self.database.actors.stop(code != exit::OK).await;
        self.broker.close();
        tracing::info!(code, "stopped");
        code
    }
}

/// Completes when another process has blocked the writer for [`LOCK_TIMEOUT`] since this call, and returns a
/// description of that process.
///
/// No results can be recorded in that state, and nothing is lost by giving up.
pub(super) async fn locked_out(store: &Store) -> String {
    const POLL_INTERVAL: Duration = Duration::from_millis(50);
    let started = Instant::now();
    while store.writes().waiting_since().is_none_or(|since| since.max(started).elapsed() < LOCK_TIMEOUT) {
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    store.holders().writer().unwrap_or_else(|| "another process".into())
}
