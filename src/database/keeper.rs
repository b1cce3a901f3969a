//! The checkpointer actor, which keeps the WAL small and monitors the disk.
//!
//! About once a second it truncates a large WAL, forecasts when the disk will be full, and probes a database that could
//! not be written, so that readiness is accurate even when nothing else writes. A fast-growing WAL cannot wait for the
//! next tick, so WAL growth also wakes it.
//!
//! Each warning is logged once, and again only if the condition has worsened. The tick also flushes the repeat counts
//! of other components' suppressed log lines.

use std::time::{Duration, Instant};

use ractor::{Actor, ActorRef};
use tokio::task::JoinSet;

use crate::database::writer::Kind;
use crate::database::{ActorResult, Tools};
use crate::limits;
use crate::telemetry::repeats;
use outboxd_core::event::Millis;
use outboxd_core::outbox::figures;
use outboxd_core::schema::upkeep;
use outboxd_core::sqlite::error::chain;
use outboxd_core::sqlite::outlook::Outlook;
use outboxd_core::sqlite::wal::Tidied;

/// Messages handled by the [`Checkpointer`].
pub enum KeeperMsg {
    /// The periodic check is due.
    Look,
    /// The WAL is large and has grown.
    LogGrew,
}

/// The checkpointer actor.
pub struct Keeper;

/// The state of the [`Checkpointer`].
pub struct KeeperState {
    tools: Tools,
    next_look: tokio::time::Instant,
    /// The task that sends the next message. It is aborted when the actor stops.
    timer: JoinSet<()>,
    /// The WAL size in the last warning, or 0 if there is no active warning.
    log_told: u64,
    outlook: Outlook,
    sampled: Option<Instant>,
    /// The time until the disk is full, as of the last warning.
    left_told: Option<Millis>,
}

const PACE: Duration = Duration::from_secs(1);
/// How often the free disk space is sampled.
const SAMPLE: Duration = Duration::from_secs(10);
/// How long a probe write waits for another process's lock. The probe is retried on the next tick.
const TRIAL: Duration = Duration::from_secs(5);

impl Actor for Keeper {
    type Msg = KeeperMsg;
    type State = KeeperState;
    type Arguments = Tools;

    async fn pre_start(&self, myself: ActorRef<KeeperMsg>, tools: Tools) -> ActorResult<KeeperState> {
        let (next_look, outlook) = (tokio::time::Instant::now() + PACE, Outlook::default());
        let mut state = KeeperState {
            tools,
            next_look,
            timer: JoinSet::new(),
            log_told: 0,
            outlook,
            sampled: None,
            left_told: None,
        };
        state.schedule(myself);
        Ok(state)
    }

    async fn handle(&self, myself: ActorRef<KeeperMsg>, message: KeeperMsg, state: &mut KeeperState) -> ActorResult {
        let is_in_place = state.tools.store.assert_in_place().is_ok();
        match message {
            KeeperMsg::Look => {
                repeats::tell(false);
                if is_in_place {
                    state.try_to_write().await;
                    state.tidy_log().await;
                    state.look_ahead().await;
                }
                state.next_look = tokio::time::Instant::now() + PACE;
            }
            KeeperMsg::LogGrew => {
                if is_in_place && !state.tools.store.let_log_restart().await {
                    state.tidy_log().await;
                }
                state.tools.store.log_growth().handled();
            }
        }
        state.schedule(myself);
        Ok(())
    }
}

impl KeeperState {
    /// Schedules the next message: a tick, or `WalGrew` if the WAL grows first.
    fn schedule(&mut self, myself: ActorRef<KeeperMsg>) {
        let (store, next_look) = (self.tools.store.clone(), self.next_look);
        self.timer = JoinSet::new();
        self.timer.spawn(async move {
            let message = tokio::select! {
                biased;
                () = tokio::time::sleep_until(next_look) => KeeperMsg::Look,
                () = store.log_growth().exceeded(), if store.minds_log() => KeeperMsg::LogGrew,
            };
            let _ = myself.cast(message);
        });
    }

    /// Makes a probe write if the database was unwritable or the disk is nearly full.
    ///
    /// The application's writes may be failing while the daemon has nothing to write. The writer reports the result of
    /// the probe, whether it fails or succeeds.
    async fn try_to_write(&self) {
        let free = figures::sizes(self.tools.store.path()).disk_free_bytes;
        if self.tools.board.read().unwritable_since > 0 || free.is_some_and(|free| free < limits::DISK_TIGHT) {
            // On a full disk the WAL is the only file we can shrink. Recording results then needs no new space.
            let _ = self.tools.store.tidy_log().await;
            let probe = self.tools.writer.write(Kind::Operate, upkeep::try_to_write);
            let _ = tokio::time::timeout(TRIAL, probe).await;
        }
    }

    async fn tidy_log(&mut self) {
        let bytes = self.tools.store.wal_bytes();
        if bytes <= limits::LOG_LARGE && self.log_told == 0 {
            return;
        }
        match self.tools.store.tidy_log().await {
            Ok(Tidied::Kept) => self.log_is_kept(bytes),
            Ok(Tidied::Cut) => {
                if std::mem::take(&mut self.log_told) > 0 {
                    self.tools.board.write(|status| status.database.wal_kept.clear());
                    tracing::info!(bytes, "the WAL was checkpointed and truncated");
                }
            }
            Ok(Tidied::Busy | Tidied::NotOurs) => {}
            // The writer and the readers hit the same error and report it.
            Err(error) => tracing::debug!(error = %chain(&error), "cannot checkpoint the WAL"),
        }
    }

    fn log_is_kept(&mut self, bytes: u64) {
        if bytes <= limits::LOG_ALARM {
            return;
        }
        let by = self.tools.store.holders().reader().unwrap_or_else(|| "a long-running reader".into());
        let mib = bytes >> 20;
        let text = format!("{by} holds an old snapshot, which keeps the WAL from being truncated (now {mib} MiB)");
        self.tools.board.write(|status| status.database.wal_kept = text);
        if bytes >= self.log_told.saturating_mul(2) {
            self.log_told = bytes;
            tracing::warn!(by, bytes, "the WAL keeps growing until a reader releases its old snapshot");
        }
    }

    async fn look_ahead(&mut self) {
        if self.sampled.is_some_and(|at| at.elapsed() < SAMPLE) {
            return;
        }
        self.sampled = Some(Instant::now());
        let path = self.tools.store.path().to_owned();
        let Ok(Some(left)) = self.tools.store.read(move |conn| figures::bytes_left(conn, &path)).await else { return };
        let now = self.tools.clock.now();
        self.outlook.note(now, left);
        let full_in = self.outlook.full_in();
        self.tools
            .board
            .write(|status| status.disk_full_at = full_in.map_or(0, |left| now.saturating_add(left).max(1)));
        let Some(full_in) = full_in.filter(|_| self.outlook.is_alarming()) else { return };
        if self.left_told.is_none_or(|logged| full_in <= logged / 2) {
            self.left_told = Some(full_in);
            let hours = full_in as f64 / 3_600_000.0;
            tracing::warn!(
                bytes_left = left,
                hours = (hours * 10.0).round() / 10.0,
                "the database's disk will fill up at the current rate"
            );
        }
    }
}
