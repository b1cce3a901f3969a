//! The checkpointer actor, which keeps an idle database file complete, keeps the WAL small and monitors the disk.
//!
//! Once commits have stopped, it checkpoints the WAL, so that a copy of the file has all of them. The
//! [policy](super::policy::FilePolicy) says how soon, and whether the WAL is emptied too.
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

use crate::database::disk_monitor::DiskMonitor;
use crate::database::policy::IdleCheckpoint;
use crate::database::writer::JobKind;
use crate::database::{ActorResult, DatabaseContext};
use crate::limits;
use crate::telemetry::log_repeats;
use outboxd_store::sqlite::error::chain;
use outboxd_store::sqlite::wal::TruncateResult;
use outboxd_store::sqlite::wal::idle::{Commits, IdleDetector};

/// Messages handled by the [`Checkpointer`].
pub(crate) enum CheckpointerMsg {
    /// The periodic check is due.
    Tick,
    /// The WAL is large and has grown.
    WalGrew,
}

/// The checkpointer actor.
pub(crate) struct Checkpointer;

/// The state of the [`Checkpointer`].
pub(crate) struct CheckpointerState {
    context: DatabaseContext,
    next_tick: tokio::time::Instant,
    /// When the ticks last did more than check for idleness.
    monitored_at: Instant,
    idle: IdleDetector,
    /// The task that sends the next message. It is aborted when the actor stops.
    timer: JoinSet<()>,
    /// The WAL size in the last warning, or 0 if there is no active warning.
    logged_wal_bytes: u64,
    disks: DiskMonitor,
}

/// The shortest interval between two checks of the WAL's size and the disk.
const MONITOR_INTERVAL: Duration = Duration::from_secs(1);
/// How long a probe write waits for another process's lock. The probe is retried on the next tick.
const PROBE_TIMEOUT: Duration = Duration::from_secs(5);

impl Actor for Checkpointer {
    type Msg = CheckpointerMsg;
    type State = CheckpointerState;
    type Arguments = DatabaseContext;

    async fn pre_start(
        &self,
        myself: ActorRef<CheckpointerMsg>,
        context: DatabaseContext,
    ) -> ActorResult<CheckpointerState> {
        let mut state = CheckpointerState {
            monitored_at: Instant::now(),
            next_tick: next_tick(&context),
            context,
            idle: IdleDetector::default(),
            timer: JoinSet::new(),
            logged_wal_bytes: 0,
            disks: DiskMonitor::default(),
        };
        state.schedule(myself);
        Ok(state)
    }

    async fn handle(
        &self,
        myself: ActorRef<CheckpointerMsg>,
        message: CheckpointerMsg,
        state: &mut CheckpointerState,
    ) -> ActorResult {
        let is_in_place = state.context.store.ensure_not_replaced().is_ok();
        match message {
            CheckpointerMsg::Tick => {
                log_repeats::flush(false);
                if is_in_place && !state.context.store.has_separate_wal().await {
                    state.checkpoint_if_idle().await;
                    state.monitor().await;
                }
                state.next_tick = next_tick(&state.context);
            }
            CheckpointerMsg::WalGrew => {
                if is_in_place && !state.context.store.pause_for_wal_restart().await {
                    state.truncate_large_wal().await;
                }
                state.context.store.wal_growth().mark_handled();
            }
        }
        state.schedule(myself);
        Ok(())
    }
}

fn next_tick(context: &DatabaseContext) -> tokio::time::Instant {
    tokio::time::Instant::now() + context.policy.checkpoint_interval
}

impl CheckpointerState {
    /// Schedules the next message: a tick, or `WalGrew` if the WAL grows first.
    fn schedule(&mut self, myself: ActorRef<CheckpointerMsg>) {
        let store = self.context.store.clone();
        let next_tick = self.next_tick;
        self.timer = JoinSet::new();
        self.timer.spawn(async move {
            let message = tokio::select! {
                biased;
                () = tokio::time::sleep_until(next_tick) => CheckpointerMsg::Tick,
                () = store.wal_growth().exceeded(), if store.checkpoints_enabled() => CheckpointerMsg::WalGrew,
            };
            let _ = myself.cast(message);
        });
    }

    /// While there is nothing to do, this costs one read of the WAL index.
    async fn checkpoint_if_idle(&mut self) {
        let store = &self.context.store;
        let tenant = self.context.shared_status.tenant();
        let header = store.holders().header();
        let commits = Commits { count: header.commits, last_external: store.writes().last_external_commit() };
        if !store.checkpoints_enabled() || !self.idle.is_idle(commits) {
            return;
        }
        let result = match self.context.policy.idle_checkpoint {
            IdleCheckpoint::EmptyWal if header.frames > 0 => store.empty_wal().await,
            IdleCheckpoint::CopyFrames if !header.is_checkpointed() => store.checkpoint().await,
            IdleCheckpoint::EmptyWal | IdleCheckpoint::CopyFrames => Ok(()),
        };
        if let Err(error) = result {
            // The writer and the readers hit the same error and report it.
            tracing::debug!(tenant, error = %chain(&error), "cannot checkpoint the WAL");
        }
    }

    async fn monitor(&mut self) {
        if self.monitored_at.elapsed() >= MONITOR_INTERVAL {
            self.monitored_at = Instant::now();
            self.probe_writability().await;
            self.truncate_large_wal().await;
            self.disks.tick(&self.context).await;
        }
    }

    /// Makes a probe write if the database was unwritable or the disk is nearly full.
    ///
    /// The application's writes may be failing while the daemon has nothing to write. The writer reports the result of
    /// the probe, whether it fails or succeeds.
    async fn probe_writability(&self) {
        if self.context.shared_status.update(|status| status.problems.unwritable.is_some())
            || self.context.store.is_disk_nearly_full()
        {
            // On a full disk the WAL is the only file we can shrink. Recording results then needs no new space.
            let _ = self.context.store.truncate_wal().await;
            let probe = self.context.writer.write(JobKind::Operate, outboxd_store::schema::probe_write);
            let _ = tokio::time::timeout(PROBE_TIMEOUT, probe).await;
        }
    }

    async fn truncate_large_wal(&mut self) {
        let bytes = self.context.store.wal_bytes();
        if bytes <= limits::WAL_TRUNCATE_BYTES && self.logged_wal_bytes == 0 {
            return;
        }
        let tenant = self.context.shared_status.tenant();
        match self.context.store.truncate_wal().await {
            Ok(TruncateResult::BlockedByReader) => self.report_blocking_reader(bytes),
            Ok(TruncateResult::Truncated) => {
                if std::mem::take(&mut self.logged_wal_bytes) > 0 {
                    self.context.shared_status.update(|status| status.problems.wal_kept = None);
                    tracing::info!(tenant, bytes, "the WAL was checkpointed and truncated");
                }
            }
            Ok(TruncateResult::Disabled) if self.context.store.is_yielding_to_replicator() => self.check_replicator(),
            Ok(TruncateResult::Busy | TruncateResult::Disabled) => {}
            // The writer and the readers hit the same error and report it.
            Err(error) => tracing::debug!(tenant, error = %chain(&error), "cannot checkpoint the WAL"),
        }
    }

    /// Reports a WAL that the process to which checkpoints are left does not checkpoint.
    fn check_replicator(&mut self) {
        let used = self.context.store.holders().header().bytes();
        if used <= limits::WAL_WARN_BYTES {
            self.logged_wal_bytes = 0;
            self.context.shared_status.update(|status| status.problems.wal_kept = None);
            return;
        }
        let text = format!(
            "database.checkpoint = \"off\" leaves the outbox's WAL ({} MiB) to another process that has the file open; \
             remove the setting, unless that process is a replicator",
            used >> 20
        );
        if std::mem::replace(&mut self.logged_wal_bytes, used) == 0 {
            tracing::warn!("{text}");
        }
        self.context.shared_status.update(|status| status.problems.wal_kept = Some(text));
    }

    fn report_blocking_reader(&mut self, bytes: u64) {
        if bytes <= limits::WAL_WARN_BYTES {
            return;
        }
        let by = self.context.store.holders().reader().unwrap_or_else(|| "a long-running reader".into());
        let mib = bytes >> 20;
        let text = format!("{by} holds an old snapshot, which keeps the WAL from being truncated (now {mib} MiB)");
        self.context.shared_status.update(|status| status.problems.wal_kept = Some(text));
        if bytes >= self.logged_wal_bytes.saturating_mul(2) {
            self.logged_wal_bytes = bytes;
            let tenant = self.context.shared_status.tenant();
            tracing::warn!(tenant, by, bytes, "the WAL keeps growing until a reader releases its old snapshot");
        }
    }
}
