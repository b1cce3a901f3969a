//! The orderly stop: an async function of the composition root, so that it never waits behind a busy handler.
//!
//! In the order of the data flow: nothing new is taken by HTTP, what was taken is committed and answered -> nothing new
//! is pulled or leased -> what is in flight is acked or times out -> verdicts are settled, unsent leases given back ->
//! the writer commits what it has -> the connections end. A second signal, or the end of the grace time, ends it at once;
//! leases then run out or are taken over by the lock.

use std::pin::pin;
use std::time::{Duration, Instant};

use crate::admin::Control;
use crate::daemon::{Daemon, exit, reload};
use crate::database::pool::Store;
use crate::signals::Signal;
use crate::telemetry::board::State;
use outboxd_core::sqlite::error::chain;

/// How long the last answers of HTTP may take.
pub(super) const ANSWERS: Duration = Duration::from_secs(2);

/// How long the write-ahead log may take to be written back at the end.
const LOG: Duration = Duration::from_secs(1);

/// How long a stop waits for a lock of another process. With what follows it has ended after two seconds.
const LOCKED: Duration = Duration::from_millis(1_500);

impl Daemon {
    pub(super) async fn stop(mut self) -> u8 {
        let grace = self.options.grace;
        self.services.board.write(|facts| facts.state = State::Draining);
        self.notifier.stopping("draining");
        self.notifier.extend(grace.saturating_add(Duration::from_secs(5)));
        tracing::info!(grace_s = grace.as_secs(), "stopping: what is in flight is settled first");
        self.broker.finish();
        let mut drain = pin!(async {
            self.services.ingest.close().await;
            self.database.tree.drain().await;
        });
        let mut deadline = pin!(tokio::time::sleep(grace));
        let mut locked = pin!(locked_out(&self.database.store));
        let code = loop {
            tokio::select! {
                () = &mut drain => break exit::OK,
                () = &mut deadline => {
                    tracing::warn!("not everything was settled within the grace time; its leases are taken over later");
                    break exit::FORCED;
                }
                Some(control) = self.control.recv() => {
                    // whatever else changed stands in the database, where the next start reads it
                    if let Control::Reload { reply } = control {
                        let _ = reply.send(reload::refuse(&self.services.board, self.services.clock.now()));
                    }
                }
                by = &mut locked => {
                    tracing::warn!(by, "the database stays locked: what was in flight is looked for at the next start");
                    break exit::FORCED;
                }
                error = self.database.store.failed() => {
                    tracing::error!(error = %chain(&error), "the database cannot be used any more; stopping at once");
                    break exit::FORCED;
                }
                signal = self.signals.next() => match signal {
                    Signal::Reload => drop(reload::refuse(&self.services.board, self.services.clock.now())),
                    Signal::Stop | Signal::StopNow => {
                        tracing::warn!("told to stop at once");
                        break exit::FORCED;
                    }
                },
            }
        };
        self.stop_admin.cancel();
        // the last answers go out; a client that does not take them is cut off
        if code == exit::OK && tokio::time::timeout(ANSWERS, &mut self.http).await.is_err() {
            tracing::debug!("clients of http were cut off");
        }
        if code == exit::OK {
            // the file alone is the whole database then, for whoever copies it while nothing runs
            let _ = tokio::time::timeout(LOG, self.database.store.tidy_log()).await;
        }
        self.database.tree.stop(code != exit::OK).await;
        self.broker.close();
        tracing::info!(code, "stopped");
        code
    }
}

/// Ends when another process has kept the writer from the lock for [`LOCKED`] of the stop: nothing can be settled, and
/// nothing is lost by not waiting for it. Answers who.
pub(super) async fn locked_out(store: &Store) -> String {
    const LOOK: Duration = Duration::from_millis(50);
    let began = Instant::now();
    while store.writes().waiting_since().is_none_or(|since| since.max(began).elapsed() < LOCKED) {
        tokio::time::sleep(LOOK).await;
    }
    store.holders().writer().unwrap_or_else(|| "another process".into())
}
