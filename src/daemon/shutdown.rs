//! Graceful shutdown.
//!
//! Shutdown is an async function rather than a message, so that it never waits behind a busy handler. It follows the
//! data flow:
//!
//! 1. An external capture finishes its step and closes the application's file.
//! 2. HTTP stops accepting events. Accepted requests are committed and answered.
//! 3. The consumers stop pulling and the publishers stop leasing. The webhooks start no more requests.
//! 4. Requests in flight are acknowledged or time out.
//! 5. Results are recorded and the leases of unsent events are released.
//! 6. The writer commits its queue.
//! 7. The connections are closed.
//!
//! A second signal or the end of the grace period stops the daemon immediately. Its leases then expire or are taken
//! over by the next leader.

use std::pin::pin;
use std::time::{Duration, Instant};

use futures_util::FutureExt;

use crate::control::ControlMsg;
use crate::daemon::{Daemon, reload};
use crate::database::baseline;
use crate::database::pool::Store;
use crate::exit::Exit;
use crate::signals::Signal;

use outboxd_store::sqlite::error::chain;

/// The time limit for sending the last HTTP responses.
const HTTP_DRAIN_TIMEOUT: Duration = Duration::from_secs(2);

/// The time for applying the last events to the baseline of the inline captures.
const BASELINE_BUDGET: Duration = Duration::from_millis(500);

/// The time limit for the final checkpoint.
const CHECKPOINT_TIMEOUT: Duration = Duration::from_secs(1);

/// How long shutdown waits for another process's lock. With the remaining steps, the daemon exits within two seconds.
const LOCK_TIMEOUT: Duration = Duration::from_millis(1_500);

impl Daemon {
    /// Shuts down gracefully and returns the exit code.
    pub(super) async fn stop(mut self) -> Exit {
        let began = Instant::now();
        let code = self.stop_work().await;
        let code = self.close_if_needed(code, began).await;
        self.finish_shutdown(code)
    }

    /// Drains and stops the actors and the listeners, and returns the exit code. The store stays open.
    pub(super) async fn stop_work(&mut self) -> Exit {
        self.begin_shutdown();
        let capture_stopped = self.database.captures.stop_external();
        let ingest = self.services.database.ingest.clone();
        let store = self.database.store.clone();
        let actors = self.database.actors.drain();
        let drain = async {
            capture_stopped.await;
            tokio::select! {
                () = ingest.close().then(|()| actors) => return Exit::Ok,
                by = locked_out(&store) => {
                    tracing::warn!(by, "the database is still locked; events in flight will be recovered at the next start");
                }
                error = store.fatal_error() => {
                    tracing::error!(error = %chain(&error), "the database is no longer usable; stopping immediately");
                }
            }
            Exit::Failure
        };
        let code = self.wait_for_drain(drain).await;
        self.database.captures.monitors.stop().await;
        self.stop_serving(code).await;
        if code == Exit::Ok {
            let _ = tokio::time::timeout(2 * BASELINE_BUDGET, baseline::catch_up(&store, BASELINE_BUDGET)).await;
            // After a checkpoint the main file holds the whole database, so it can be copied while nothing is running.
            let _ = tokio::time::timeout(CHECKPOINT_TIMEOUT, store.truncate_wal()).await;
        }
        self.database.actors.stop(code != Exit::Ok).await;
        code
    }

    /// Closes the database if the end of the process is not enough, and returns the final exit code. The grace period
    /// counts from `began`.
    pub(super) async fn close_if_needed(&mut self, code: Exit, began: Instant) -> Exit {
        // The end of a process closes its files, but an embedding program goes on.
        let is_embedded = !self.signals.is_from_process();
        // Our WAL must not be left beside a database that has a separate WAL.
        if code == Exit::Ok && is_embedded || self.database.store.has_separate_wal().await {
            let remaining = self.options.grace.saturating_sub(began.elapsed());
            if tokio::time::timeout(remaining, self.database.close(false)).await.is_err() {
                tracing::warn!("the grace period ended before the database was closed");
                return Exit::Failure;
            }
        }
        code
    }
}

impl<D> Daemon<D> {
    pub(super) fn begin_shutdown(&self) {
        let grace = self.options.grace;
        self.services.process_status.update(|status| status.is_draining = true);
        self.notifier.stopping("draining");
        self.notifier.extend_timeout(grace.saturating_add(Duration::from_secs(5)));
        tracing::info!(grace_s = grace.as_secs(), "stopping: waiting for events in flight");
        self.broker.drain();
    }

    /// Returns the exit code of `drain`, unless the grace period or a second signal ends it.
    pub(super) async fn wait_for_drain(&mut self, drain: impl Future<Output = Exit>) -> Exit {
        let mut drain = pin!(drain);
        let mut deadline = pin!(tokio::time::sleep(self.options.grace));
        let reject_reload = || reload::reject_while_stopping(&self.services.process_status, self.services.clock.now());
        loop {
            tokio::select! {
                code = &mut drain => return code,
                () = &mut deadline => {
                    tracing::warn!("the grace period ended with events in flight; the next leader will recover them");
                    return Exit::Failure;
                }
                Some(control) = self.control.recv() => {
                    // The other messages announce changes in the database, which the next start reads anyway.
                    if let ControlMsg::Reload { reply } = control {
                        let _ = reply.send(reject_reload());
                    }
                }
                signal = self.signals.next() => match signal {
                    Signal::Reload => drop(reject_reload()),
                    Signal::Stop | Signal::StopNow => {
                        tracing::warn!("received another stop request; stopping immediately");
                        return Exit::Failure;
                    }
                },
            }
        }
    }

    /// Closes the listeners. After a graceful shutdown, HTTP clients get a moment to read their last responses.
    pub(super) async fn stop_serving(&mut self, code: Exit) {
        self.stop_listeners.cancel();
        if code == Exit::Ok && tokio::time::timeout(HTTP_DRAIN_TIMEOUT, &mut self.http).await.is_err() {
            tracing::debug!("closed HTTP connections that were still active");
        }
    }

    pub(super) fn finish_shutdown(&self, code: Exit) -> Exit {
        self.broker.close();
        tracing::info!(code = code.code(), "stopped");
        code
    }
}

/// Completes when another process has blocked the writer for [`LOCK_TIMEOUT`] since this call, and returns a
/// description of that process.
///
/// No results can be recorded in that state, and nothing is lost by giving up.
pub(super) async fn locked_out(store: &Store) -> String {
    locked_out_for(store, LOCK_TIMEOUT).await
}

/// Like [`locked_out`], with another time limit.
pub(super) async fn locked_out_for(store: &Store, timeout: Duration) -> String {
    const POLL_INTERVAL: Duration = Duration::from_millis(50);
    let started = Instant::now();
    while store.writes().waiting_since().is_none_or(|since| since.max(started).elapsed() < timeout) {
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    store.holders().writer().unwrap_or_else(|| "another process".into())
}
