//! The writer actor, which runs all of the daemon's write transactions, one at a time.
//!
//! Callers submit a closure with [`Writer::write`] and get its result after the commit. The writer never calls other
//! actors. Its mailbox is unbounded, but each caller (publisher, consumer, retention worker, command line) has only one
//! or two jobs outstanding, and external requests must acquire a permit first.
//!
//! # Group commit
//!
//! The first job of a batch makes the writer send itself a `Commit` message. All jobs queued ahead of that message
//! share one `BEGIN IMMEDIATE` transaction. Once a transaction has held the lock for [`limits::WRITER_HOLD`], it is
//! committed and the remaining jobs go into the next one.
//!
//! If a job aborts the whole transaction, or violates a constraint that is only checked at commit, every job is run
//! again in a transaction of its own. No caller receives another job's error, but jobs must be safe to run again.
//!
//! # Other processes
//!
//! The writer waits indefinitely for a lock held by another process, and no job fails because of it. When other
//! processes write, it leaves gaps between its transactions so that they are not starved. It also yields to their open
//! read transactions, which may be about to write: it waits before it begins, and rolls back and runs the jobs again if
//! one starts before the commit (see [`Yielder`](outboxd_store::sqlite::writes::yielder::Yielder)).
//!
//! The jobs of inboxes have gaps of their own, the [`InboxGaps`], because their transactions are much longer. Other jobs
//! pass them meanwhile. Beside an application with deferred transactions, which fail whenever they meet our lock, the
//! inboxes leave both kinds of gaps.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use ractor::{Actor, ActorRef};
use rusqlite::{Connection, Transaction};
use tokio::sync::oneshot;
use tokio::task::AbortHandle;

use crate::database::policy::FilePolicy;
use crate::database::pool::Store;
use crate::database::{ActorResult, ActorSlot};
use crate::limits;
use crate::ports::Clock;
use crate::telemetry::heartbeat::Heartbeat;
use crate::telemetry::metrics::Metrics;
use crate::telemetry::shared_status::SharedDatabaseStatus;
use outboxd_relay::publisher::jobs::NextWrite;
use outboxd_store::sqlite::connection::{self, Synchronous};
use outboxd_store::sqlite::error::{Result, StoreError};
use outboxd_store::sqlite::writes::WriteTracker;
use outboxd_store::sqlite::writes::inbox_gaps::InboxGaps;
use outboxd_store::suggestion::Target;

mod job_kind;
mod stall;
mod transaction;

use job_kind::SyncPoint;
pub use job_kind::{Durability, JobKind};
use stall::StallReporter;
use transaction::{TransactionResult, finish_jobs, run_transaction};

/// A type-erased write job.
trait Job: Send {
    /// Runs the job inside the transaction. After an error, the caller must roll back the job's changes.
    fn run(&mut self, tx: &Transaction<'_>) -> Result<()>;
    /// Returns whether the caller has stopped waiting for the result.
    fn is_abandoned(&self) -> bool;
    /// Replies to the caller. `committed` is the result of the transaction.
    fn finish(self: Box<Self>, committed: &Result<()>);
}

struct TypedJob<T, F> {
    work: F,
    result: Option<Result<T>>,
    reply: oneshot::Sender<Result<T>>,
}

impl<T: Send, F: FnMut(&Transaction<'_>) -> Result<T> + Send> Job for TypedJob<T, F> {
    fn run(&mut self, tx: &Transaction<'_>) -> Result<()> {
        let result = catch_unwind(AssertUnwindSafe(|| (self.work)(tx)));
        let result = result.unwrap_or_else(|panic| Err(StoreError::panicked(&*panic)));
        let status = result.as_ref().map(|_| ()).map_err(StoreError::clone);
        self.result = Some(result);
        status
    }

    fn is_abandoned(&self) -> bool {
        self.reply.is_closed()
    }

    fn finish(self: Box<Self>, committed: &Result<()>) {
        let Self { work, result, reply } = *self;
        // Release whatever the closure owns, such as a permit, before the caller sees the reply.
        drop(work);
        let result = match (committed, result) {
            (Ok(()), Some(result)) | (Err(_), Some(result @ Err(_))) => result,
            (Err(error), _) => Err(error.clone()),
            (Ok(()), None) => Err(StoreError::Crashed("the job was not run".into())),
        };
        // The caller may be gone, in which case the result is not needed.
        let _ = reply.send(result);
    }
}

/// Messages handled by the [`WriterActor`].
pub enum WriterMsg {
    /// Queues a job for the next transaction.
    Write(QueuedJob),
    /// Runs the jobs queued so far in one transaction.
    Commit,
    /// Replaces the durability settings.
    Reconfigure(Durability),
}

/// A job waiting for its transaction.
pub struct QueuedJob {
    kind: JobKind,
    job: Box<dyn Job>,
    /// Set after a shared transaction failed because of one of its jobs. The job is run again by itself.
    run_alone: bool,
}

/// A handle to the writer actor.
pub type Writer = ActorSlot<WriterMsg>;

impl Writer {
    /// Runs `job` in the next transaction, and returns its result after the commit.
    ///
    /// A job that fails is rolled back without affecting the others. A job may run more than once, in which case its
    /// earlier changes to the database have been rolled back.
    ///
    /// # Errors
    /// Returns the error of the job or of the commit, or [`StoreError::Crashed`] if the writer has stopped.
    pub async fn write<T, F>(&self, kind: JobKind, mut job: F) -> Result<T>
    where
        T: Send + 'static,
        F: FnMut(&Transaction<'_>) -> Result<T> + Send + 'static,
    {
        let (reply, response) = oneshot::channel();
        let target = Target::current();
        let work = move |tx: &Transaction<'_>| target.enter(|| job(tx));
        let job = Box::new(TypedJob { work, result: None, reply });
        // If no writer is running, the job is dropped together with its reply sender.
        self.cast(WriterMsg::Write(QueuedJob { kind, job, run_alone: false }));
        response.await.unwrap_or_else(|_| Err(StoreError::Crashed("the writer has stopped".into())))
    }
}

/// The arguments for starting a [`WriterActor`].
#[derive(Clone)]
pub struct WriterArgs {
    pub store: Store,
    pub shared_status: SharedDatabaseStatus,
    pub metrics: Metrics,
    pub clock: Arc<dyn Clock>,
    pub durability: Durability,
    pub policy: FilePolicy,
}

/// The writer actor. Use it through [`Writer`].
pub struct WriterActor;

/// The state of the [`WriterActor`].
pub struct WriterState {
    args: WriterArgs,
    queue: Vec<QueuedJob>,
    /// When the pending `Commit` is due, and its timer if it is delayed.
    scheduled_commit: Option<(Instant, Option<AbortHandle>)>,
    /// Until when the lock should be left to other writing processes.
    gap_ends_at: Instant,
    inbox_gaps: InboxGaps,
    synchronous: Option<Synchronous>,
    data_version: Option<i64>,
    /// The [`Store::reopenings`] at the last transaction. The two values above belong to one connection.
    reopenings: u64,
    /// When the last transaction ended.
    last_transaction_at: Instant,
    /// The moving average of the lock hold time of transactions that fsync under the lock.
    sync_hold: Duration,
    stall: StallReporter,
    /// Shared with the blocking thread, which beats between the steps of a transaction.
    heartbeat: Arc<Heartbeat>,
}

impl Actor for WriterActor {
    type Msg = WriterMsg;
    type State = WriterState;
    type Arguments = WriterArgs;

    async fn pre_start(&self, _: ActorRef<WriterMsg>, args: WriterArgs) -> ActorResult<WriterState> {
        Ok(WriterState::new(args))
    }

    async fn handle(&self, myself: ActorRef<WriterMsg>, message: WriterMsg, state: &mut WriterState) -> ActorResult {
        match message {
            WriterMsg::Write(entry) => state.enqueue(entry, &myself),
            WriterMsg::Commit => state.commit_due(&myself).await,
            WriterMsg::Reconfigure(durability) => state.args.durability = durability,
        }
        Ok(())
    }

    async fn post_stop(&self, _: ActorRef<WriterMsg>, state: &mut WriterState) -> ActorResult {
        // During a drain no `Commit` can be sent, so the last jobs and any delayed ones are still queued.
        while !state.queue.is_empty() {
            state.inbox_gaps = InboxGaps::default();
            state.commit_all().await;
        }
        // A clean stop must not be reported as a stuck loop.
        state.heartbeat.deregister();
        Ok(())
    }
}

/// The batching delay while another process writes, when results are recorded in many small jobs. The gap may extend
/// it.
const SHORT_BATCH_DELAY: Duration = Duration::from_millis(8);
/// The gap after a transaction while another process writes, as a multiple of the transaction's cost. The daemon holds
/// the lock at most a sixth of the time.
const GAP_FACTOR: f64 = 5.0;
const MAX_GAP: Duration = Duration::from_millis(50);
/// How much gap time urgent jobs may skip. This lets a single event be leased immediately, but not a backlog.
const GAP_CREDIT: Duration = Duration::from_millis(30);

impl WriterState {
    fn new(args: WriterArgs) -> Self {
        let heartbeat = Arc::new(args.shared_status.loops().register("writer", limits::STALL));
        heartbeat.set_idle();
        Self {
            args,
            queue: Vec::new(),
            scheduled_commit: None,
            gap_ends_at: Instant::now(),
            inbox_gaps: InboxGaps::default(),
            synchronous: None,
            data_version: None,
            reopenings: 0,
            last_transaction_at: Instant::now(),
            sync_hold: Duration::ZERO,
            stall: StallReporter::default(),
            heartbeat,
        }
    }

    /// Queues a job and schedules its `Commit`.
    fn enqueue(&mut self, entry: QueuedJob, myself: &ActorRef<WriterMsg>) {
        let wait = self.commit_delay(entry.kind).max(self.remaining_spacing(entry.kind));
        self.queue.push(entry);
        self.schedule_commit(wait, myself);
    }

    /// Schedules a `Commit`, unless one is already scheduled early enough.
    fn schedule_commit(&mut self, wait: Duration, myself: &ActorRef<WriterMsg>) {
        let due = Instant::now() + wait;
        if self.scheduled_commit.as_ref().is_some_and(|(at, _)| *at <= due) {
            return;
        }
        if let Some((_, Some(timer))) = self.scheduled_commit.take() {
            timer.abort();
        }
        let timer = if wait.is_zero() {
            // This fails during a drain, in which case `post_stop` commits.
            let _ = myself.cast(WriterMsg::Commit);
            None
        } else {
            Some(myself.send_after(wait, || WriterMsg::Commit).abort_handle())
        };
        self.scheduled_commit = Some((due, timer));
    }

    /// Returns how long to delay the commit of a job, for batching and to leave the lock to other processes.
    fn commit_delay(&self, kind: JobKind) -> Duration {
        if kind.inbox_load().is_some() && !self.has_deferred_writer() {
            return self.inbox_gaps.remaining(Instant::now());
        }
        let is_contended = self.has_other_writers();
        let gap =
            if is_contended { self.gap_ends_at.saturating_duration_since(Instant::now()) } else { Duration::ZERO };
        match kind.batch_delay() {
            // No other job will join, because the remaining parts wait for this one.
            _ if kind == JobKind::Record(NextWrite::Chunk) => gap.min(MAX_GAP),
            _ if kind == JobKind::Record(NextWrite::Nothing) && !is_contended => Duration::ZERO,
            delay if !is_contended => delay,
            Duration::ZERO => gap.saturating_sub(GAP_CREDIT),
            _ => gap.clamp(SHORT_BATCH_DELAY, MAX_GAP),
        }
    }

    /// Returns the time left of [`JobKind::spacing`] since the last transaction.
    fn remaining_spacing(&self, kind: JobKind) -> Duration {
        if self.has_deferred_writer() {
            kind.spacing(self.sync_hold).saturating_sub(self.last_transaction_at.elapsed())
        } else {
            Duration::ZERO
        }
    }

    fn sync_point(&self, kind: JobKind) -> SyncPoint {
        if kind == JobKind::Leadership && self.args.policy.defers_leadership_sync {
            return SyncPoint::Deferred;
        }
        self.args.durability.sync_point(kind)
    }

    fn has_other_writers(&self) -> bool {
        self.args.store.writes().has_external_writer()
    }

    fn has_deferred_writer(&self) -> bool {
        self.has_other_writers() && self.args.store.yielder().has_deferred_writer()
    }

    async fn commit_due(&mut self, myself: &ActorRef<WriterMsg>) {
        self.commit_all().await;
        if !self.queue.is_empty() {
            self.schedule_commit(self.inbox_gaps.remaining(Instant::now()), myself);
        }
    }

    /// Runs the queued jobs, except those of inboxes that have to leave a gap. They stay in the queue.
    async fn commit_all(&mut self) {
        self.scheduled_commit = None;
        let mut batch = std::mem::take(&mut self.queue);
        loop {
            // The jobs of inboxes keep their order, even if the gap ends meanwhile.
            let is_in_gap = !self.queue.is_empty() || !self.inbox_gaps.remaining(Instant::now()).is_zero();
            if is_in_gap {
                self.queue.extend(batch.extract_if(.., |entry| entry.kind.inbox_load().is_some()));
            }
            if batch.is_empty() {
                break;
            }
            batch = self.commit(batch).await;
        }
        self.heartbeat.set_idle();
    }

    /// Runs one transaction, and returns the jobs that are still to be run.
    async fn commit(&mut self, mut batch: Vec<QueuedJob>) -> Vec<QueuedJob> {
        // A job that must run alone waits for the jobs before it, and then forms a batch of its own.
        let alone = batch.iter().position(|entry| entry.run_alone);
        let next = batch.split_off(alone.map_or(batch.len(), |alone| alone.max(1)));
        // Retention gets its own transaction, which needs no fsync and does not lengthen that of other jobs.
        let only_prunes = batch.iter().all(|entry| entry.kind == JobKind::Prune);
        let (batch, mut later): (Vec<_>, Vec<_>) =
            batch.into_iter().partition(|entry| only_prunes || entry.kind != JobKind::Prune);
        later.extend(next);
        let sync_point = batch.iter().map(|entry| self.sync_point(entry.kind)).max().unwrap_or(SyncPoint::Deferred);
        let level = if sync_point == SyncPoint::AtCommit { Synchronous::Full } else { Synchronous::Normal };
        // The cached level is restored only if the transaction runs.
        let is_new_level = self.synchronous.take() != Some(level);
        // Waiting for another process's lock does not count as being stuck.
        self.heartbeat.expect_within(self.args.store.busy_timeout() + limits::STALL);
        // The batch is shared so that it survives a transaction that cannot begin.
        let shared = Arc::new(Mutex::new(batch));
        let job_batch = shared.clone();
        let heartbeat = self.heartbeat.clone();
        let store = self.args.store.clone();
        let reopenings = self.reopenings;
        let job = move |conn: &mut Connection| -> Result<TransactionResult> {
            if is_new_level || store.reopenings() != reopenings {
                // `PRAGMA synchronous` cannot be changed inside a transaction.
                connection::set_synchronous(conn, level)?;
            }
            run_transaction(conn, &store, &job_batch, sync_point, &heartbeat)
        };
        let result = match self.args.store.ensure_not_replaced() {
            Ok(()) => self.args.store.with_writer(job).await,
            Err(error) => Err(error),
        };
        self.reopenings = self.args.store.reopenings();
        if self.reopenings != reopenings {
            self.data_version = None;
        }
        match result {
            Ok(mut committed) => {
                self.synchronous = Some(level);
                if sync_point == SyncPoint::AtCommit && committed.wrote {
                    self.sync_hold = (self.sync_hold * 3 + committed.hold_time) / 4;
                }
                committed.remaining.extend(later);
                self.after_transaction(committed).await
            }
            Err(error) => {
                let batch = std::mem::take(&mut *shared.lock());
                let mut left = self.handle_begin_error(batch, error);
                left.extend(later);
                left
            }
        }
    }

    /// Reports the result of a transaction, extends the gap for other processes, and returns the remaining jobs.
    async fn after_transaction(&mut self, result: TransactionResult) -> Vec<QueuedJob> {
        let WriterArgs { store, shared_status, metrics, .. } = &self.args;
        if let Some(holder) = result.holder {
            metrics.lock_held(holder, result.hold_time);
        }
        if let Some((held, load)) = result.inbox_work.clone() {
            self.inbox_gaps.record(held, load, store.writes().contention(), || is_alone(store));
        }
        match &result.fault {
            Some(fault) if fault.is_fatal() => store.record_if_fatal(fault),
            Some(fault) => self.stall.report_unwritable(fault, store, shared_status),
            None => self.stall.report_recovered(shared_status, result.wrote),
        }
        let before = std::mem::replace(&mut self.data_version, result.data_version);
        let is_foreign = before.is_some() && before != result.data_version;
        // After a long idle period, the other process's commit may be old. The commit watcher reports recent ones.
        if is_foreign
            && !store.writes().take_truncated()
            && self.last_transaction_at.elapsed() < WriteTracker::EXTERNAL_WRITER_WINDOW
        {
            store.writes().record_external_commit();
        }
        self.last_transaction_at = Instant::now();
        let has_own_gap = result.inbox_work.is_some() && !self.has_deferred_writer();
        if self.has_other_writers() && !has_own_gap {
            let now = Instant::now();
            self.gap_ends_at = self.gap_ends_at.max(now) + result.cost.mul_f64(GAP_FACTOR).min(MAX_GAP);
            if !result.remaining.is_empty() {
                // Leave the lock free for at least as long as it was held before running the remaining jobs.
                tokio::time::sleep(result.hold_time).await;
            }
        }
        result.remaining
    }

    /// Handles a transaction that could not begin.
    ///
    /// If the database is locked, returns the jobs for another attempt. Otherwise fails them, so that their callers
    /// decide what to do.
    fn handle_begin_error(&mut self, batch: Vec<QueuedJob>, error: StoreError) -> Vec<QueuedJob> {
        let WriterArgs { store, shared_status, clock, .. } = &self.args;
        if matches!(error, StoreError::Busy(_)) {
            self.stall.report_locked(store, shared_status, clock.now());
            return batch;
        }
        // `data_version` is per connection, and the next connection may be a different one.
        self.data_version = None;
        if error.is_outage() {
            self.stall.report_unwritable(&error, store, shared_status);
        }
        finish_jobs(batch, &Err(error));
        Vec::new()
    }
}

/// Returns whether it is certain that nobody else has the database open.
fn is_alone(store: &Store) -> bool {
    !store.writes().is_embedded() && !store.is_open_elsewhere()
}

#[cfg(test)]
mod tests {
    use super::transaction::checkpoint;
    use super::*;
    use crate::daemon::SystemClock;
    use crate::database::commit_watcher::{self, CommitSource};
    use crate::database::pool::StoreOptions;
    use outboxd_store::sqlite::wal;
    use outboxd_store::sqlite::writes::contention::Contention;
    use outboxd_store::sqlite::writes::inbox_gaps::InboxLoad;

    async fn store() -> (tempfile::TempDir, Store) {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("a.db");
        outboxd_setup::init(&path, "test", false).unwrap();
        (dir, Store::open(&StoreOptions::new(path)).await.unwrap())
    }

    /// Runs the jobs in one transaction.
    async fn run(store: &Store, jobs: Vec<QueuedJob>) -> TransactionResult {
        let batch = Mutex::new(jobs);
        let job_store = store.clone();
        let heartbeat = SharedDatabaseStatus::default().loops().register("writer", limits::STALL);
        let run =
            move |conn: &mut Connection| run_transaction(conn, &job_store, &batch, SyncPoint::Deferred, &heartbeat);
        store.with_writer(run).await.unwrap()
    }

    /// A job that fills the WAL, and sends the size of the database file at the time of its reply.
    struct FillWalJob(Store, oneshot::Sender<u64>);

    const FILL_BYTES: u64 = 4_096 * wal::CHECKPOINT_PAGES_UNCONTENDED as u64;

    fn size(store: &Store) -> u64 {
        store.path().metadata().unwrap().len()
    }

    impl Job for FillWalJob {
        fn run(&mut self, tx: &Transaction<'_>) -> Result<()> {
            Ok(tx.execute_batch(&format!("CREATE TABLE t (a); INSERT INTO t VALUES (zeroblob({FILL_BYTES}))"))?)
        }

        fn is_abandoned(&self) -> bool {
            false
        }

        fn finish(self: Box<Self>, _: &Result<()>) {
            self.1.send(size(&self.0)).unwrap();
        }
    }

    /// Runs a [`FillWalJob`], and returns the result of its transaction and the size that it sent.
    async fn fill(store: &Store, kind: JobKind) -> (TransactionResult, u64) {
        let (reply, size) = oneshot::channel();
        let job = Box::new(FillWalJob(store.clone(), reply));
        let result = run(store, vec![QueuedJob { kind, job, run_alone: false }]).await;
        (result, size.await.unwrap())
    }

    #[tokio::test]
    async fn job_gets_its_reply_before_the_checkpoint() {
        let (_dir, store) = store().await;
        let (result, size_at_reply) = fill(&store, JobKind::Lease).await;
        assert!(size_at_reply < FILL_BYTES && size(&store) > FILL_BYTES);
        assert_eq!(result.cost, result.hold_time, "there is no other writer");
    }

    #[tokio::test]
    async fn batch_of_a_capture_shares_a_transaction_without_a_savepoint() {
        let (_dir, store) = store().await;
        let mut jobs = Vec::new();
        let mut responses = Vec::new();
        for kind in [JobKind::Capture, JobKind::Webhook] {
            let work = |tx: &Transaction<'_>| Ok(tx.execute_batch("ROLLBACK TO job").is_ok());
            let (reply, response) = oneshot::channel::<Result<bool>>();
            jobs.push(QueuedJob { kind, job: Box::new(TypedJob { work, result: None, reply }), run_alone: false });
            responses.push(response);
        }
        run(&store, jobs).await;
        let has_savepoint = responses.remove(0).await.unwrap().unwrap();
        assert!(!has_savepoint);
    }

    #[tokio::test]
    async fn nothing_is_committed_if_the_file_is_replaced_during_the_transaction() {
        let (dir, store) = store().await;
        let path = store.path().to_owned();
        let renamed = dir.path().join("b.db");
        let work = move |tx: &Transaction<'_>| {
            std::fs::rename(&path, &renamed).unwrap();
            Ok(tx.execute_batch("CREATE TABLE t (a)")?)
        };
        let (reply, response) = oneshot::channel::<Result<()>>();
        let job = Box::new(TypedJob { work, result: None, reply });
        let commits = store.holders().header().commits;
        run(&store, vec![QueuedJob { kind: JobKind::Operate, job, run_alone: false }]).await;
        assert!(matches!(response.await.unwrap(), Err(StoreError::Replaced { .. })));
        assert_eq!(store.holders().header().commits, commits);
    }

    #[tokio::test]
    async fn checkpoint_time_counts_only_when_the_relay_outruns_other_writers() {
        for (kind, outruns, expected) in
            [(JobKind::Lease, true, true), (JobKind::Lease, false, false), (JobKind::Apply, true, false)]
        {
            let (_dir, store) = store().await;
            store.writes().record_progress(100, 0);
            store.writes().record_progress(0, if outruns { 0 } else { 100 });
            let others_write = async {
                loop {
                    store.writes().record_external_commit();
                    tokio::time::sleep(WriteTracker::EXTERNAL_WRITER_WINDOW / 100).await;
                }
            };
            let result = tokio::select! {
                biased;
                () = others_write => unreachable!(),
                (result, _) = fill(&store, kind) => result,
            };
            assert_eq!(result.cost > result.hold_time, expected, "{kind:?}, outruns: {outruns}");
        }
    }

    #[tokio::test]
    async fn snapshot_is_pinned_only_for_a_drain_with_other_writers() {
        let (_dir, store) = store().await;
        let conn = Connection::open(store.path()).unwrap();
        conn.execute_batch("PRAGMA busy_timeout = 0; CREATE TABLE t (a)").unwrap();
        store.writes().record_progress(100, 0);
        for is_relay_internal in [true, false] {
            store.writes().record_external_commit();
            checkpoint(&conn, &store, wal::CHECKPOINT_PAGES_UNCONTENDED, is_relay_internal);
            let is_busy: bool = conn.query_row("PRAGMA wal_checkpoint(TRUNCATE)", [], |row| row.get(0)).unwrap();
            assert_eq!(is_busy, is_relay_internal);
        }
    }

    fn args(store: Store) -> WriterArgs {
        WriterArgs {
            store,
            shared_status: SharedDatabaseStatus::default(),
            metrics: Metrics::new(),
            clock: Arc::new(SystemClock),
            durability: Durability { record_results: Synchronous::Full, barrier: true },
            policy: FilePolicy::ALWAYS_OPEN,
        }
    }

    #[tokio::test]
    async fn only_the_jobs_of_inboxes_wait_for_the_end_of_their_gap() {
        use JobKind::{Apply, ApplyBacklog, ApplyFew, Enqueue, Lease, Operate, Retry};
        let (_dir, store) = store().await;
        let mut writer = WriterState::new(args(store));
        let now = Instant::now();
        let held = now..now + Duration::from_secs(3_600);
        writer.inbox_gaps.record(held, InboxLoad::Backlog, Contention::Occasional, || false);
        let ran = Arc::new(Mutex::new(Vec::new()));
        let mut responses = Vec::new();
        for kind in [ApplyBacklog, Lease, Retry, Enqueue, ApplyFew, Operate, Apply] {
            let ran = Arc::clone(&ran);
            let work = move |_: &Transaction<'_>| {
                ran.lock().push(kind);
                Ok(())
            };
            let (reply, response) = oneshot::channel();
            responses.push(response);
            writer.queue.push(QueuedJob {
                kind,
                job: Box::new(TypedJob { work, result: None, reply }),
                run_alone: false,
            });
        }
        writer.commit_all().await;
        assert_eq!(*ran.lock(), [Lease, Enqueue, Operate]);
        while !writer.queue.is_empty() {
            writer.inbox_gaps = InboxGaps::default();
            writer.commit_all().await;
        }
        assert_eq!(ran.lock()[3..], [ApplyBacklog, Retry, ApplyFew, Apply]);
    }

    #[tokio::test]
    async fn commit_of_another_process_makes_the_relay_leave_a_gap_but_not_an_inbox() {
        let (_dir, store) = store().await;
        let cost = Duration::from_millis(10);
        for is_inbox in [true, false] {
            let mut writer = WriterState::new(args(store.clone()));
            let gap_before = writer.gap_ends_at;
            let inbox_work = is_inbox.then(|| (gap_before..gap_before + cost, InboxLoad::Backlog));
            store.writes().record_external_commit();
            writer.after_transaction(TransactionResult { cost, inbox_work, ..Default::default() }).await;
            assert_eq!(writer.gap_ends_at == gap_before, is_inbox);
            assert_eq!(writer.commit_delay(JobKind::ApplyBacklog), Duration::ZERO);
        }
    }

    #[tokio::test]
    async fn embedded_daemon_is_never_alone() {
        let (_dir, store) = store().await;
        assert!(is_alone(&store));
        let _watcher = commit_watcher::spawn(&store, CommitSource::Embedded, false, |_| ()).unwrap();
        assert!(!is_alone(&store));
    }

    #[tokio::test]
    async fn delayed_jobs_are_committed_when_the_writer_stops() {
        let (_dir, store) = store().await;
        let (actor, task) = Actor::spawn(None, WriterActor, args(store)).await.unwrap();
        let writer = Writer::default();
        writer.set(actor.clone());
        let job = |tx: &Transaction<'_>| Ok(tx.execute("DELETE FROM processed_events", [])?);
        let (result, drained) = tokio::join!(writer.write(JobKind::Prune, job), async { actor.drain() });
        drained.unwrap();
        assert_eq!(result.unwrap(), 0);
        task.await.unwrap();
    }
}
