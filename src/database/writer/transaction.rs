//! One transaction of the writer, from the wait for the lock to the checkpoint. It runs on a blocking thread.

use std::ops::Range;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use rusqlite::{Connection, Transaction};

use super::job_kind::SyncPoint;
use super::{Job, QueuedJob};
use crate::database::commit_watcher::data_version;
use crate::database::pool::Store;
use crate::database::wal_watcher::{MuteGuard, WalWatcher};
use crate::limits;
use crate::telemetry::heartbeat::Heartbeat;
use crate::telemetry::metrics::WriteLockHolder;
use outboxd_event::Seq;
use outboxd_store::outbox::generation::highest_seq;
use outboxd_store::sqlite::error::{Result, Step, StoreError};
use outboxd_store::sqlite::statements::CachedStatements;
use outboxd_store::sqlite::wal::{self, WalCommit};
use outboxd_store::sqlite::writes::WriteGuard;
use outboxd_store::sqlite::writes::contention::Contention;
use outboxd_store::sqlite::writes::inbox_gaps::InboxLoad;

/// The result of one transaction.
#[derive(Default)]
pub(super) struct TransactionResult {
    /// The jobs that are still to be run.
    pub(super) remaining: Vec<QueuedJob>,
    pub(super) data_version: Option<i64>,
    /// How long the write lock was held.
    pub(super) hold_time: Duration,
    pub(super) holder: Option<WriteLockHolder>,
    /// When the lock was held, if that was for an inbox.
    pub(super) inbox_work: Option<(Range<Instant>, InboxLoad)>,
    /// The hold time plus the time returned by [`checkpoint`].
    pub(super) cost: Duration,
    /// Whether changed rows were committed.
    pub(super) wrote: bool,
    /// Set if the database could not be written or can no longer be trusted.
    pub(super) fault: Option<StoreError>,
}

/// How a transaction ended, unless it failed.
enum Ending {
    /// Holds `None` if nothing was written.
    Committed(Option<WalCommit>),
    /// Rolled back, because another process has begun a transaction that the commit would make fail.
    Yielded,
}

/// Runs the jobs of `batch` in one transaction. An error means that it could not begin, and leaves `batch` untouched.
pub(super) fn run_transaction(
    conn: &Connection,
    store: &Store,
    batch: &Mutex<Vec<QueuedJob>>,
    sync_point: SyncPoint,
    heartbeat: &Heartbeat,
) -> Result<TransactionResult> {
    let tx = begin(conn, store, heartbeat)?;
    let jobs = std::mem::take(&mut *batch.lock());
    let is_relay_internal = jobs.iter().all(|entry| entry.kind.is_relay_internal());
    let wal_before = store.holders().header();
    store.writes().observe_commits(wal_before.commits);
    let own_write = OwnWrite::begin(&tx, store, is_relay_internal);

    let changes_before = tx.total_changes();
    let mut waiting = jobs.into_iter();
    let (mut ran, job_result) = run_jobs(&tx, &mut waiting, own_write.started, heartbeat);
    let changes = tx.total_changes() - changes_before;
    // After an error, the transaction is dropped here. That rolls it back and releases the lock.
    let ending = job_result.and_then(|()| commit_or_yield(tx, store, &ran, changes));
    if matches!(ending, Ok(Ending::Committed(Some(_)))) && ran.iter().all(|entry| entry.kind.is_expendable()) {
        store.expendable_commits().record(wal_before);
    }
    let mut result = own_write.finish(conn, &ending, &ran, changes);

    match ending {
        Ok(Ending::Yielded) => result.remaining = ran,
        // One job caused the failure, but it is unknown which: deferred constraints are checked at commit, and
        // `RAISE(ROLLBACK)` undoes the other jobs too.
        Err(error) if ran.len() > 1 && database_fault(&error).is_none() => {
            ran.iter_mut().for_each(|entry| entry.run_alone = true);
            result.remaining = ran;
        }
        Err(error) => result.reply(store, ran, Err(error)),
        Ok(Ending::Committed(logged)) => {
            let synced = if sync_point == SyncPoint::BeforeReply && changes > 0 { store.sync_wal() } else { Ok(()) };
            result.wrote = synced.is_ok() && changes > 0;
            result.reply(store, ran, synced);
            // Checkpoint after replying, so that the relay can publish its rows and read the next ones in the meantime.
            if let Some(logged) = logged.filter(|_| result.fault.is_none())
                && logged.pages >= checkpoint_threshold(store, result.inbox_work.is_some())
            {
                result.cost += checkpoint(conn, store, logged.pages, is_relay_internal);
            }
        }
    }
    result.remaining.extend(waiting);
    Ok(result)
}

/// Waits for the write lock. After a timeout the wait stays on record, because the writer tries again.
fn begin<'a>(conn: &'a Connection, store: &Store, heartbeat: &Heartbeat) -> Result<Transaction<'a>> {
    store.ensure_single_wal()?;
    store.writes().start_lock_wait();
    let tx = store.yielder().begin_reporting(conn, || heartbeat.expect_within(store.busy_timeout() + limits::STALL));
    if !matches!(tx, Err(StoreError::Busy(_))) {
        store.writes().end_lock_wait();
    }
    tx
}

/// Runs jobs until none is `waiting`, or the lock has been held for [`limits::WRITER_HOLD`]. Returns the jobs that ran,
/// and an error if the transaction is lost.
fn run_jobs(
    tx: &Transaction<'_>,
    waiting: &mut std::vec::IntoIter<QueuedJob>,
    locked_at: Instant,
    heartbeat: &Heartbeat,
) -> (Vec<QueuedJob>, Result<()>) {
    let mut ran = Vec::with_capacity(waiting.len());
    let mut result = Ok(());
    while let Some(mut entry) = waiting.next() {
        heartbeat.beat();
        if entry.job.is_abandoned() {
            continue;
        }
        let is_only = ran.is_empty() && waiting.len() == 0;
        let needs_savepoint = !is_only && !entry.kind.skips_savepoint();
        result = if needs_savepoint { run_in_savepoint(tx, &mut *entry.job) } else { entry.job.run(tx) };
        ran.push(entry);
        if result.is_err() || locked_at.elapsed() >= limits::WRITER_HOLD {
            break;
        }
    }
    heartbeat.beat();
    (ran, result)
}

/// Ends the transaction, and releases the lock.
fn commit_or_yield(tx: Transaction<'_>, store: &Store, ran: &[QueuedJob], changes: u64) -> Result<Ending> {
    // Inbox handlers are user code and may be slow, so they are repeated only for a known deferred writer.
    let is_repeatable =
        store.yielder().has_deferred_writer() || ran.iter().all(|entry| entry.kind.holder() != WriteLockHolder::inbox);
    if changes > 0 && is_repeatable && !store.yielder().may_commit(&tx)? {
        return Ok(Ending::Yielded);
    }
    // The wait for the lock may have been long enough for another file to take the database's name.
    store.ensure_not_replaced()?;
    wal::commit_without_checkpoint(tx).map(Ending::Committed)
}

/// Announces a transaction to the parts of the daemon that distinguish its writes from those of other processes.
struct OwnWrite<'a> {
    store: &'a Store,
    writing: WriteGuard<'a>,
    mute_guard: Option<MuteGuard<'a>>,
    started: Instant,
    data_version: Option<i64>,
    /// The newest event before the transaction. It is read only for the relay's own transactions.
    last_seq: Option<Seq>,
}

impl<'a> OwnWrite<'a> {
    fn begin(tx: &Transaction<'_>, store: &'a Store, is_relay_internal: bool) -> Self {
        // We hold the write lock, so no other process's write can be missed while the watcher is muted.
        let mute_guard = if is_relay_internal { store.wal_watcher().and_then(WalWatcher::mute) } else { None };
        Self {
            store,
            writing: store.writes().begin(mute_guard.is_none()),
            mute_guard,
            started: Instant::now(),
            data_version: data_version(tx).ok(),
            last_seq: if is_relay_internal { highest_seq(tx).ok() } else { None },
        }
    }

    /// Records the transaction after the lock was released, and returns its measurements.
    fn finish(self, conn: &Connection, ending: &Result<Ending>, ran: &[QueuedJob], changes: u64) -> TransactionResult {
        let store = self.store;
        let logged = if let Ok(Ending::Committed(logged)) = ending { *logged } else { None };
        let hold_time = logged.map_or_else(Instant::now, |logged| logged.released) - self.started;
        let holder = lock_holder(ran);
        self.writing.finish(store.holders().header().commits);
        if !matches!(ending, Ok(Ending::Yielded)) {
            store.yielder().finish();
            if holder == Some(WriteLockHolder::relay) {
                store.writes().record_hold(changes, hold_time);
            }
            if let Some(last_seq) = self.last_seq {
                store.writes().record_progress(changes, last_seq);
            }
        }
        if let Some(mute_guard) = self.mute_guard {
            let has_other_commit = || data_version(conn).ok() != self.data_version;
            // A trigger of the application may have inserted events during our transaction.
            let has_new_events = || highest_seq(conn).ok() != self.last_seq;
            mute_guard.unmute(|| store.holders().is_writing() || has_other_commit() || has_new_events());
        }
        let inbox_load = ran.iter().filter_map(|entry| entry.kind.inbox_load()).max();
        let inbox_work = inbox_load.map(|load| (self.started..self.started + hold_time, load));
        TransactionResult {
            data_version: self.data_version,
            hold_time,
            cost: hold_time,
            holder,
            inbox_work,
            ..Default::default()
        }
    }
}

impl TransactionResult {
    /// Sends the final `outcome` to the callers of the jobs that ran.
    fn reply(&mut self, store: &Store, ran: Vec<QueuedJob>, outcome: Result<()>) {
        self.fault = outcome.as_ref().err().and_then(database_fault);
        finish_jobs(ran, &outcome);
        store.wal_growth().check();
    }
}

/// Returns the size of the WAL, in pages, at which a commit is followed by a checkpoint.
fn checkpoint_threshold(store: &Store, is_inbox: bool) -> i32 {
    let writes = store.writes();
    let is_contended =
        if is_inbox { writes.contention() == Contention::Frequent } else { writes.has_external_writer() };
    if is_contended { wal::CHECKPOINT_PAGES } else { wal::CHECKPOINT_PAGES_UNCONTENDED }
}

/// Checkpoints a WAL of this many `pages`, unless checkpoints are off. Returns the time that counts towards the next
/// gap.
///
/// A relay that drains a backlog fills the WAL faster than the application does. It therefore pins a snapshot to keep
/// the application from checkpointing, syncs the checkpointed pages itself, and slows down on a slow disk. A relay that
/// barely keeps up with the application only checkpoints.
pub(super) fn checkpoint(conn: &Connection, store: &Store, pages: i32, is_relay_internal: bool) -> Duration {
    if !store.checkpoints_enabled() {
        return Duration::ZERO;
    }
    if !(is_relay_internal && store.writes().outruns_external_writer()) {
        store.pinned_snapshot().release();
        wal::checkpoint(conn);
        return Duration::ZERO;
    }
    let started = Instant::now();
    if store.pinned_snapshot().pin(pages) {
        wal::checkpoint(conn);
        store.sync_database_file();
        // Renew the pin, because a slow disk may have used up most of its timeout.
        store.pinned_snapshot().pin(pages);
    }
    started.elapsed()
}

/// Returns the component on whose behalf a transaction held the lock, or `None` if no job ran.
fn lock_holder(ran: &[QueuedJob]) -> Option<WriteLockHolder> {
    let mut holders = ran.iter().map(|entry| entry.kind.holder());
    let first = holders.next()?;
    Some(if holders.all(|other| other == first) { first } else { WriteLockHolder::several })
}

/// Returns `error` if it is a fault of the database rather than of the job.
fn database_fault(error: &StoreError) -> Option<StoreError> {
    (error.is_outage() || error.is_fatal()).then(|| error.clone())
}

/// Runs a job in a savepoint, so that its failure does not affect the other jobs.
///
/// An error means that the whole transaction is lost: the disk is full, I/O failed, or a statement rolled back more
/// than itself.
fn run_in_savepoint(tx: &Transaction<'_>, job: &mut dyn Job) -> Result<()> {
    let sql = |text| tx.execute_cached(text, []).step("use a savepoint");
    sql("SAVEPOINT job")?;
    if let Err(error) = job.run(tx) {
        // On a full disk SQLite has already rolled back the transaction, including the savepoint.
        if let Some(fault) = database_fault(&error) {
            return Err(fault);
        }
        sql("ROLLBACK TO job")?;
    }
    sql("RELEASE job")?;
    Ok(())
}

pub(super) fn finish_jobs(batch: Vec<QueuedJob>, result: &Result<()>) {
    for entry in batch {
        entry.job.finish(result);
    }
}
