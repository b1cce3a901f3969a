//! The retention worker, an actor that deletes expired rows without holding the write lock for long.
//!
//! Each step scans one chunk of one table and deletes its expired rows through the writer. After a scan the worker
//! pauses for as long as that took, within limits, and after a transaction for as long as the [`Pacer`] says. It waits
//! [`ROUND_INTERVAL`] between rounds. It does not delay shutdown: a drain stops it after the current step.
//!
//! Rows deleted while the system clock is wrongly set ahead cannot be recovered, so expiry uses [`RetentionClock`].
//!
//! The file of a tenant is usually open for milliseconds. There a round starts only when the [`schedule`] calls for
//! one, and nothing is written otherwise.

use std::sync::Arc;
use std::time::{Duration, Instant};

use ractor::{Actor, ActorRef};

use crate::database::policy::RetentionRounds;
use crate::database::writer::JobKind;
use crate::database::{ActorResult, DatabaseContext, baseline};
use outboxd_admin::maintenance::retention::clock::{ProcessTime, RetentionClock};
use outboxd_admin::maintenance::retention::{self, DeleteResult, RetentionClass, schedule};
use outboxd_event::Millis;
use outboxd_store::sqlite::error::{StoreError, chain};
use outboxd_store::sqlite::writes::pacer::Pacer;

/// The retention period of each class of rows, in the order in which they are scanned. Zero keeps rows forever.
pub(crate) type RetentionPeriods = [(RetentionClass, Duration); 4];

/// Messages handled by the [`RetentionWorker`].
#[derive(Debug)]
pub(crate) enum RetentionMsg {
    /// Runs the next step.
    Sweep,
    /// Replaces the retention periods.
    Reconfigure(RetentionPeriods),
}

/// How often the trusted time is saved in the database for the next start.
const SAVE_TIME_INTERVAL: Duration = Duration::from_secs(3_600);

/// The state of the [`RetentionWorker`], including its position in the current round.
pub(crate) struct RetentionWorkerState {
    context: DatabaseContext,
    periods: RetentionPeriods,
    /// `None` until the first scan.
    clock: Option<RetentionClock>,
    /// When the trusted time was last saved.
    time_saved_at: Instant,
    /// The trusted time of the scheduled round in progress.
    scheduled_round: Option<Millis>,
    /// The table being scanned, as an index into [`RetentionPeriods`].
    class_index: usize,
    cursor: i64,
    kept: KeptRows,
    pacer: Pacer,
    error_logged: bool,
}

/// The retention worker actor.
pub(crate) struct RetentionWorker;

/// The pause between rounds.
const ROUND_INTERVAL: Duration = Duration::from_secs(60);
const INITIAL_DELAY: Duration = Duration::from_secs(5);
/// The delay before the schedule is first read, which lets the events go first, and the delay between reads.
const SCHEDULE_INITIAL_DELAY: Duration = Duration::from_millis(50);
const SCHEDULE_POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Rows scanned in one step.
const SCAN_ROWS: usize = 1_000;
/// The bounds of the pause after a scan, which limits the worker's share of the CPU and the disk.
const MIN_SCAN_PAUSE: Duration = Duration::from_millis(5);
const MAX_SCAN_PAUSE: Duration = Duration::from_millis(100);

/// Lets rounds skip many old events that cannot be deleted: those that are queued or have failed at a webhook, that
/// another relay has published, or that the application references.
///
/// Such events can stay for years, and reading them every minute would be wasted. Rows among them that become deletable
/// wait for the next full round.
#[derive(Debug)]
struct KeptRows {
    /// How many were found since the last full round began, and the last of them.
    rows: usize,
    last: i64,
    full_round_at: Instant,
}

impl KeptRows {
    /// Fewer rows are scanned in every round.
    const MIN_ROWS: usize = 10 * SCAN_ROWS;
    const FULL_ROUND_INTERVAL: Duration = Duration::from_secs(3_600);

    fn new(now: Instant) -> Self {
        Self { rows: 0, last: 0, full_round_at: now }
    }

    fn record(&mut self, kept: &[i64]) {
        self.rows += kept.len();
        self.last = kept.last().map_or(self.last, |last| self.last.max(*last));
    }

    /// Returns the cursor at which a new round starts to scan the outbox.
    fn start_round(&mut self, now: Instant) -> i64 {
        if self.rows < Self::MIN_ROWS || now.duration_since(self.full_round_at) >= Self::FULL_ROUND_INTERVAL {
            *self = Self::new(now);
        }
        self.last
    }
}

impl Actor for RetentionWorker {
    type Msg = RetentionMsg;
    type State = RetentionWorkerState;
    type Arguments = (DatabaseContext, RetentionPeriods);

    async fn pre_start(
        &self,
        myself: ActorRef<RetentionMsg>,
        (context, periods): (DatabaseContext, RetentionPeriods),
    ) -> ActorResult<RetentionWorkerState> {
        let delay = match context.policy.retention_rounds {
            RetentionRounds::Periodic => INITIAL_DELAY,
            RetentionRounds::Scheduled => SCHEDULE_INITIAL_DELAY,
        };
        myself.send_after(delay, || RetentionMsg::Sweep);
        Ok(RetentionWorkerState {
            context,
            periods,
            clock: None,
            time_saved_at: Instant::now(),
            scheduled_round: None,
            class_index: 0,
            cursor: 0,
            kept: KeptRows::new(Instant::now()),
            pacer: Pacer::default(),
            error_logged: false,
        })
    }

    async fn handle(
        &self,
        myself: ActorRef<RetentionMsg>,
        message: RetentionMsg,
        state: &mut RetentionWorkerState,
    ) -> ActorResult {
        match message {
            RetentionMsg::Sweep => {
                let pause = state.step().await;
                myself.send_after(pause, || RetentionMsg::Sweep);
            }
            RetentionMsg::Reconfigure(keep) => state.periods = keep,
        }
        Ok(())
    }
}

impl RetentionWorkerState {
    /// Processes one chunk, and returns the delay before the next step.
    async fn step(&mut self) -> Duration {
        let table = self.periods.get(self.class_index).map(|(class, _)| class.table());
        match self.try_step().await {
            Ok(delay) => {
                self.error_logged = false;
                delay
            }
            // The writer is stopping, or has crashed and that is already logged. The next round continues.
            Err(StoreError::Crashed(_)) => ROUND_INTERVAL,
            Err(error) => {
                if !std::mem::replace(&mut self.error_logged, true) {
                    let tenant = self.context.shared_status.tenant();
                    tracing::error!(tenant, table, error = %chain(&error), "cannot delete expired rows; retrying");
                }
                ROUND_INTERVAL
            }
        }
    }

    async fn try_step(&mut self) -> Result<Duration, StoreError> {
        if self.context.policy.retention_rounds == RetentionRounds::Scheduled && self.scheduled_round.is_none() {
            return self.begin_scheduled_round().await;
        }
        let Some((class, period)) = self.periods.get(self.class_index).copied() else {
            self.class_index = 0;
            self.cursor = 0;
            return self.end_round().await;
        };
        if period.is_zero() {
            self.next_class();
            return Ok(Duration::ZERO);
        }
        if !self.prune(class, Millis::try_from(period.as_millis()).unwrap_or(Millis::MAX / 2)).await? {
            self.next_class();
        }
        Ok(MIN_SCAN_PAUSE)
    }

    /// Returns whether the schedule calls for a round. If the file cannot be read, its inspection says why.
    async fn is_round_due(&self, time: ProcessTime) -> bool {
        let periods = self.periods;
        matches!(
            self.context.store.read(move |conn| schedule::next_round(conn, &periods, true, time)).await,
            Ok(Some(0))
        )
    }

    async fn begin_scheduled_round(&mut self) -> Result<Duration, StoreError> {
        let time = ProcessTime::read(self.context.clock.now());
        if !self.is_round_due(time).await {
            return Ok(SCHEDULE_POLL_INTERVAL);
        }
        let trusted = self.context.writer.write(JobKind::Prune, move |tx| schedule::begin_round(tx, time)).await?;
        self.scheduled_round = Some(trusted);
        Ok(Duration::ZERO)
    }

    async fn end_round(&mut self) -> Result<Duration, StoreError> {
        let Some(trusted) = self.scheduled_round.take() else { return Ok(ROUND_INTERVAL) };
        if self.is_round_due(ProcessTime::read(self.context.clock.now())).await {
            self.context.writer.write(JobKind::Prune, move |tx| schedule::record_leftovers(tx, trusted)).await?;
        }
        Ok(SCHEDULE_INITIAL_DELAY)
    }

    /// Returns the time of the [`RetentionClock`], and saves it periodically.
    async fn trusted_now(&mut self) -> Result<Millis, StoreError> {
        if let Some(trusted) = self.scheduled_round {
            return Ok(trusted);
        }
        let DatabaseContext { writer, clock, .. } = &self.context;
        let wall = clock.now();
        let now = Instant::now();
        let trusted = self.clock.as_mut().map(|calendar| calendar.now(wall, now));
        if let Some(trusted) = trusted
            && now.duration_since(self.time_saved_at) < SAVE_TIME_INTERVAL
        {
            return Ok(trusted);
        }
        let earlier = writer.write(JobKind::Prune, move |tx| retention::record_start(tx, wall, trusted)).await?;
        self.time_saved_at = now;
        Ok(trusted.unwrap_or_else(|| self.clock.insert(RetentionClock::new(wall, earlier, now)).now(wall, now)))
    }

    /// Deletes the rows older than `period_ms` from the next chunk of the table. Returns whether more chunks remain.
    async fn prune(&mut self, class: RetentionClass, period_ms: Millis) -> Result<bool, StoreError> {
        if class == RetentionClass::Published && self.cursor == 0 {
            self.cursor = self.kept.start_round(Instant::now());
        }
        let before = self.trusted_now().await? - period_ms;
        let after = self.cursor;
        let started = Instant::now();
        let DatabaseContext { store, writer, metrics, shared_status, .. } = &self.context;
        let expired = store
            .read_for_monitoring(move |conn| retention::find_expired(conn, class, before, after, SCAN_ROWS))
            .await?;
        tokio::time::sleep(started.elapsed().clamp(MIN_SCAN_PAUSE, MAX_SCAN_PAUSE)).await;
        if class == RetentionClass::Published && !expired.ids.is_empty() {
            baseline::catch_up(store, MAX_SCAN_PAUSE).await;
        }
        let ids = Arc::new(expired.ids);
        let mut done = 0;
        let mut ready = 0;
        let mut limit = usize::MAX;
        while done < ids.len() {
            if ready == done {
                let job_ids = ids.clone();
                let read = move |conn: &rusqlite::Connection| retention::prefetch(conn, class, &job_ids[done..]);
                ready += store.read_for_monitoring(read).await?;
            }
            let job_ids = ids.clone();
            let started = Instant::now();
            let end = done + limit.min(ready - done);
            let job = move |tx: &rusqlite::Transaction<'_>| retention::delete(tx, class, &job_ids[done..end]);
            let removed = match writer.write(JobKind::Prune, job).await {
                Err(StoreError::Constraint(_)) => DeleteResult::commit_rejected(&mut limit, end - done),
                removed => {
                    limit = limit.saturating_mul(2);
                    removed?
                }
            };
            if class == RetentionClass::Published && removed.deleted == 0 {
                self.kept.record(&ids[done..done + removed.processed]);
            }
            done += removed.processed;
            metrics.pruned(class.table(), removed.deleted as u64);
            if removed.deleted > 0 {
                shared_status.record_progress();
            }
            tokio::time::sleep(self.pacer.pause_after(started.elapsed())).await;
        }
        self.kept.record(&expired.kept);
        self.cursor = expired.cursor;
        Ok(expired.more)
    }

    fn next_class(&mut self) {
        self.class_index += 1;
        self.cursor = 0;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn long_webhook_backlog_is_scanned_once_an_hour() {
        let start = Instant::now();
        let after = |minutes: u64| start + Duration::from_secs(minutes * 60);
        let mut backlog = KeptRows::new(start);
        backlog.record(&[3, 4]);
        assert_eq!(backlog.start_round(after(1)), 0, "a short backlog is not skipped");
        backlog.record(&Vec::from_iter(1..=20_000));
        backlog.record(&[]);
        assert_eq!(backlog.start_round(after(2)), 20_000);
        backlog.record(&[20_500]);
        assert_eq!(backlog.start_round(after(60)), 20_500);
        assert_eq!((backlog.start_round(after(61)), backlog.start_round(after(62))), (0, 0));
    }
}
