//! The writer: every write transaction of the daemon, one after the other.
//!
//! Group commit: the first job of a batch makes the writer send itself `Commit` behind everything that is queued then,
//! so all jobs ahead of it join one `BEGIN IMMEDIATE` transaction. A job is answered
//! after the commit, never before. A transaction is closed once it has held the lock for [`limits::WRITER_HOLD`]; the
//! rest follows in the next one. Where a job takes the whole transaction with it, or leaves what only the commit refuses,
//! all of them are run again, each in a transaction of its own: so nobody gets the error of another, and a job has to be one
//! that can be run again. A lock held by another process is waited out, for ever, and costs nobody anything.
//! Where other processes write, the writer leaves gaps, so that they are not starved by us. It also yields to their open
//! read transactions, which may be about to write: it waits before it begins, and rolls back and runs the jobs again if one
//! starts before the commit (see [`Yielder`](outboxd_core::sqlite::writes::yielder::Yielder)).
//!
//! Its callers (publishers, consumer, janitor, command line) have one or two jobs each at a time; the open edges pass a
//! gate before they get here. The writer calls nobody.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use ractor::{Actor, ActorRef};
use rusqlite::{Connection, Transaction};
use tokio::sync::oneshot;
use tokio::task::AbortHandle;

use crate::database::ear::Ear;
use crate::database::pool::Store;
use crate::database::watch::data_version;
use crate::database::{ActorResult, Slot};
use crate::limits;
use crate::ports::Clock;
use crate::telemetry::board::Board;
use crate::telemetry::metrics::{Holder, Metrics};
use crate::telemetry::progress::Heart;
use outboxd_core::outbox::mark::highest;
use outboxd_core::relay::jobs::Follows;
use outboxd_core::sqlite::connection::{self, Synchronous};
use outboxd_core::sqlite::error::{Result, Step, StoreError};
use outboxd_core::sqlite::statements::Statements;
use outboxd_core::sqlite::wal;
use outboxd_core::sqlite::writes::Writes;

mod kind;
mod trouble;

use kind::Due;
pub use kind::{Durability, Kind};
use trouble::Trouble;

trait Job: Send {
    /// Runs inside of the transaction; after an error what it did has to be rolled back.
    fn run(&mut self, tx: &Transaction<'_>) -> Result<()>;
    /// Nobody waits for it any more.
    fn is_abandoned(&self) -> bool;
    /// Answers; `committed` is the fate of the transaction.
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
        let fate = result.as_ref().map(|_| ()).map_err(StoreError::clone);
        self.result = Some(result);
        fate
    }

    fn is_abandoned(&self) -> bool {
        self.reply.is_closed()
    }

    fn finish(self: Box<Self>, committed: &Result<()>) {
        let Self { work, result, reply } = *self;
        // what goes with the job is free once it is answered
        drop(work);
        let answer = match (committed, result) {
            (Ok(()), Some(result)) | (Err(_), Some(result @ Err(_))) => result,
            (Err(error), _) => Err(error.clone()),
            (Ok(()), None) => Err(StoreError::Crashed("the job was not run".into())),
        };
        // the asker may be gone: then nobody needs the answer
        let _ = reply.send(answer);
    }
}

/// Messages of the writer.
pub enum WriterMsg {
    /// A job to be done in the next transaction.
    Write(Entry),
    /// Everything queued ahead of this joins one transaction.
    Commit,
    /// Another durability from now on.
    Adopt(Durability),
}

/// A job on its way to the writer.
pub struct Entry {
    kind: Kind,
    job: Box<dyn Job>,
    /// A transaction that it was part of was lost by one of its jobs: it is run again by itself.
    is_alone: bool,
}

/// The jobs of one transaction. They stay there where it cannot begin.
type Batch = Mutex<Vec<Entry>>;

/// The way to the writer.
pub type Writer = Slot<WriterMsg>;

impl Writer {
    /// Runs `job` in the next transaction and answers after its commit. A job that fails is rolled back alone. It may be run
    /// more than once: what it did before in the database is undone then.
    ///
    /// # Errors
    /// What the job answers; what the commit answers; [`StoreError::Crashed`] where the writer is gone.
    pub async fn write<T, F>(&self, kind: Kind, job: F) -> Result<T>
    where
        T: Send + 'static,
        F: FnMut(&Transaction<'_>) -> Result<T> + Send + 'static,
    {
        let (reply, answer) = oneshot::channel();
        let job = Box::new(TypedJob { work: job, result: None, reply });
        // where nobody writes the job is dropped, and the sender of its answer with it
        self.cast(WriterMsg::Write(Entry { kind, job, is_alone: false }));
        answer.await.unwrap_or_else(|_| Err(StoreError::Crashed("the writer has stopped".into())))
    }
}

/// What the writer is made of.
#[derive(Clone)]
pub struct WriterArgs {
    pub store: Store,
    pub board: Board,
    pub metrics: Metrics,
    pub clock: Arc<dyn Clock>,
    pub durability: Durability,
}

/// The actor; see the module.
pub struct WriterActor;

/// State of the writer.
pub struct WriterState {
    args: WriterArgs,
    queue: Vec<Entry>,
    /// The `Commit` that is on its way: when it is due, and its timer where it waits for company or a gap.
    coming: Option<(Instant, Option<AbortHandle>)>,
    /// With others writing, the lock has been left alone long enough at this instant.
    free_at: Instant,
    level: Option<Synchronous>,
    data_version: Option<i64>,
    /// End of the last transaction.
    last_at: Instant,
    /// Moving average of the time for which transactions that sync under the lock hold it.
    sync_hold: Duration,
    trouble: Trouble,
    /// Beats on the worker thread too, between the steps of a transaction.
    heart: Arc<Heart>,
}

impl Actor for WriterActor {
    type Msg = WriterMsg;
    type State = WriterState;
    type Arguments = WriterArgs;

    async fn pre_start(&self, _: ActorRef<WriterMsg>, args: WriterArgs) -> ActorResult<WriterState> {
        let heart = Arc::new(args.board.loops().register("writer", limits::STALL));
        heart.rest();
        Ok(WriterState {
            args,
            queue: Vec::new(),
            coming: None,
            free_at: Instant::now(),
            level: None,
            data_version: None,
            last_at: Instant::now(),
            sync_hold: Duration::ZERO,
            trouble: Trouble::default(),
            heart,
        })
    }

    async fn handle(&self, myself: ActorRef<WriterMsg>, message: WriterMsg, state: &mut WriterState) -> ActorResult {
        match message {
            WriterMsg::Write(entry) => state.take_in(entry, &myself),
            WriterMsg::Commit => state.commit_all().await,
            WriterMsg::Adopt(durability) => state.args.durability = durability,
        }
        Ok(())
    }

    async fn post_stop(&self, _: ActorRef<WriterMsg>, state: &mut WriterState) -> ActorResult {
        // draining: no `Commit` could follow what came last, or waited for company
        state.commit_all().await;
        // a clean stop is no loop that is gone
        state.heart.retire();
        Ok(())
    }
}

/// What one transaction did.
struct Done {
    left: Vec<Entry>,
    data_version: Option<i64>,
    /// How long the lock was held, and for whom.
    hold: Duration,
    holder: Option<Holder>,
    /// The hold, and what [`mind_log`] adds to it.
    cost: Duration,
    /// Rows were changed, and that is committed.
    wrote: bool,
    /// The file could not be written, or cannot be trusted any more.
    fault: Option<StoreError>,
}

/// Beside another writer settlements are small, and there are many: they wait for company at most so long, and for the gap.
const BRIEF_COMPANY: Duration = Duration::from_millis(8);
/// Gap after a transaction beside another writer, as a multiple of its cost: the lock is ours at most a sixth of the time.
const GAP: f64 = 5.0;
const LONGEST_GAP: Duration = Duration::from_millis(50);
/// Gaps that urgent jobs may owe: so a single event is leased at once, and a backlog is not.
const CREDIT: Duration = Duration::from_millis(30);

impl WriterState {
    /// Queues a job, and sends the `Commit` that takes it, unless one is on its way that comes early enough.
    fn take_in(&mut self, entry: Entry, myself: &ActorRef<WriterMsg>) {
        let wait = self.gap(entry.kind).max(self.spacing(entry.kind));
        self.queue.push(entry);
        let due = Instant::now() + wait;
        if self.coming.as_ref().is_some_and(|(at, _)| *at <= due) {
            return;
        }
        if let Some((_, Some(too_late))) = self.coming.take() {
            too_late.abort();
        }
        let timer = if wait.is_zero() {
            // refused while the writer drains: then `post_stop` commits
            let _ = myself.cast(WriterMsg::Commit);
            None
        } else {
            Some(myself.send_after(wait, || WriterMsg::Commit).abort_handle())
        };
        self.coming = Some((due, timer));
    }

    /// How long the next transaction is put off: for company, and because the lock is still to be left to others.
    fn gap(&self, kind: Kind) -> Duration {
        let is_beside = self.others_write();
        let owed = if is_beside { self.free_at.saturating_duration_since(Instant::now()) } else { Duration::ZERO };
        match kind.patience() {
            // no company comes: the other parts wait for this one
            _ if kind == Kind::Settle(Follows::Part) => owed.min(LONGEST_GAP),
            _ if kind == Kind::Settle(Follows::Nothing) && !is_beside => Duration::ZERO,
            patience if !is_beside => patience,
            Duration::ZERO => owed.saturating_sub(CREDIT),
            _ => owed.clamp(BRIEF_COMPANY, LONGEST_GAP),
        }
    }

    /// What is left of [`Kind::spacing`].
    fn spacing(&self, kind: Kind) -> Duration {
        let applies = self.others_write() && self.args.store.yielder().has_deferred_writer();
        if applies { kind.spacing(self.sync_hold).saturating_sub(self.last_at.elapsed()) } else { Duration::ZERO }
    }

    fn others_write(&self) -> bool {
        self.args.store.writes().others_write()
    }

    async fn commit_all(&mut self) {
        self.coming = None;
        let mut batch = std::mem::take(&mut self.queue);
        while !batch.is_empty() {
            batch = self.commit(batch).await;
        }
        self.heart.rest();
    }

    async fn commit(&mut self, mut batch: Vec<Entry>) -> Vec<Entry> {
        // a job that has to be alone waits until those before it are done, and is then the whole batch
        let alone = batch.iter().position(|entry| entry.is_alone);
        let next = batch.split_off(alone.map_or(batch.len(), |alone| alone.max(1)));
        // old rows go in a transaction of their own: it waits for no disk, and makes nobody else's longer
        let only_prunes = batch.iter().all(|entry| entry.kind == Kind::Prune);
        let (batch, mut later): (Vec<_>, Vec<_>) =
            batch.into_iter().partition(|entry| only_prunes || entry.kind != Kind::Prune);
        later.extend(next);
        let durability = self.args.durability;
        let due = batch.iter().map(|entry| durability.of(entry.kind)).max().unwrap_or(Due::Later);
        let level = if due == Due::Commit { Synchronous::Full } else { Synchronous::Normal };
        // it is known again after a transaction
        let is_new_level = self.level.take() != Some(level);
        // waiting for another process is no standstill
        self.heart.wait(self.args.store.busy_timeout() + limits::STALL);
        // the batch outlives a transaction that cannot begin
        let kept = Arc::new(Mutex::new(batch));
        let (theirs, heart, store) = (kept.clone(), self.heart.clone(), self.args.store.clone());
        let job = move |conn: &mut Connection| -> Result<Done> {
            if is_new_level {
                // cannot be changed inside of a transaction
                connection::set_synchronous(conn, level)?;
            }
            transaction(conn, &store, &theirs, due, &heart)
        };
        let outcome = match self.args.store.assert_in_place() {
            Ok(()) => self.args.store.with_writer(job).await,
            Err(error) => Err(error),
        };
        match outcome {
            Ok(mut done) => {
                self.level = Some(level);
                if due == Due::Commit && done.wrote {
                    self.sync_hold = (self.sync_hold * 3 + done.hold) / 4;
                }
                done.left.extend(later);
                self.after(done).await
            }
            Err(error) => {
                let mut left = self.refuse(take(&kept), error);
                left.extend(later);
                left
            }
        }
    }

    /// Tells what a transaction did, and leaves the lock to others for a while. Answers the jobs that are left.
    async fn after(&mut self, done: Done) -> Vec<Entry> {
        let WriterArgs { store, board, metrics, clock, .. } = &self.args;
        if let Some(holder) = done.holder {
            metrics.lock_held(holder, done.hold);
        }
        match &done.fault {
            Some(fault) if fault.is_fatal() => store.note(fault),
            Some(fault) => self.trouble.refused(fault, store, board, clock.now()),
            None => self.trouble.over(board, done.wrote),
        }
        let before = std::mem::replace(&mut self.data_version, done.data_version);
        let is_foreign = before.is_some() && before != done.data_version;
        // a commit from before a long pause of ours says nothing of now; the watch on the log tells of later ones
        if is_foreign && !store.writes().was_cut() && self.last_at.elapsed() < Writes::LATELY {
            store.writes().note_others();
        }
        self.last_at = Instant::now();
        if self.others_write() {
            let now = Instant::now();
            self.free_at = self.free_at.max(now) + done.cost.mul_f64(GAP).min(LONGEST_GAP);
            if !done.left.is_empty() {
                // a gap at least as long as the hold before the rest
                tokio::time::sleep(done.hold).await;
            }
        }
        done.left
    }

    /// No transaction could begin: the jobs wait for the lock, or are answered with the error, so that their owners decide.
    fn refuse(&mut self, batch: Vec<Entry>, error: StoreError) -> Vec<Entry> {
        let WriterArgs { store, board, clock, .. } = &self.args;
        if matches!(error, StoreError::Busy(_)) {
            self.trouble.locked(store, board, clock.now());
            return batch;
        }
        // the next connection may be another one
        self.data_version = None;
        if error.is_outage() {
            self.trouble.refused(&error, store, board, clock.now());
        }
        finish(batch, &Err(error));
        Vec::new()
    }
}

fn take(batch: &Batch) -> Vec<Entry> {
    std::mem::take(&mut *batch.lock().unwrap_or_else(PoisonError::into_inner))
}

/// One transaction, on a worker thread. An error says that it could not begin, and leaves the batch where it is.
fn transaction(conn: &Connection, store: &Store, batch: &Batch, due: Due, heart: &Heart) -> Result<Done> {
    store.writes().wait_for_lock();
    let begun = store.yielder().begin_reporting(conn, || heart.wait(store.busy_timeout() + limits::STALL));
    if !matches!(begun, Err(StoreError::Busy(_))) {
        store.writes().lock_was_free();
    }
    let begun = begun?;
    // only now: what cannot begin leaves the batch to the caller
    let batch = take(batch);
    // nobody else can write now
    let is_relays = batch.iter().all(|entry| entry.kind.is_relays());
    let closed = store.ear().filter(|_| is_relays).map(Ear::close);
    let writing = store.writes().begin(closed.is_none());
    let started = Instant::now();
    let changes_before = begun.total_changes();
    let version = data_version(&begun).ok();
    let end = if is_relays { highest(&begun).ok() } else { None };
    let (mut ran, mut rest) = (Vec::with_capacity(batch.len()), batch.into_iter());
    let mut fate = Ok(());
    while let Some(mut entry) = rest.next() {
        heart.beat();
        if entry.job.is_abandoned() {
            continue;
        }
        // a savepoint copies every page that it changes. A job that is alone does without, and so do the relay's, which
        // hardly ever fail. If one does, it takes the whole transaction with it
        let is_only = ran.is_empty() && rest.len() == 0;
        fate = if is_only || is_relays { entry.job.run(&begun) } else { in_savepoint(&begun, &mut *entry.job) };
        ran.push(entry);
        if fate.is_err() || started.elapsed() >= limits::WRITER_HOLD {
            break;
        }
    }
    let mut left: Vec<Entry> = rest.collect();
    heart.beat();
    let changes = begun.total_changes() - changes_before;
    // handlers of the inbox are the user's code and may be slow, so they are repeated only for a known deferred writer
    let is_repeatable =
        store.yielder().has_deferred_writer() || ran.iter().all(|entry| entry.kind.holder() != Holder::inbox);
    let may_commit =
        fate.and_then(|()| if changes > 0 && is_repeatable { store.yielder().may_commit(&begun) } else { Ok(true) });
    let has_yielded = matches!(may_commit, Ok(false));
    // after an error, or to yield, the transaction is dropped here: that rolls it back, and frees the lock
    let fate = may_commit.and_then(|may_commit| if may_commit { wal::commit_only(begun) } else { Ok(None) });
    let logged = fate.as_ref().ok().copied().flatten();
    let hold = logged.map_or_else(Instant::now, |logged| logged.released) - started;
    let holder = holder(&ran);
    drop(writing);
    if !has_yielded {
        store.yielder().finish();
        if holder == Some(Holder::relay) {
            store.writes().note_hold(changes, hold);
        }
        if let Some(end) = end {
            store.writes().note_progress(changes, end);
        }
    }
    if let Some(closed) = closed {
        // a trigger of the application may have written events in ours
        let has_more = || end != highest(conn).ok();
        closed.open(|| store.holders().is_writing() || data_version(conn).ok() != version || has_more());
    }
    // one of them did it: a deferred constraint is checked by the commit, and RAISE(ROLLBACK) undoes the others too
    let has_culprit = ran.len() > 1 && matches!(&fate, Err(error) if fault_of(error).is_none());
    if has_culprit || has_yielded {
        ran.iter_mut().for_each(|entry| entry.is_alone |= has_culprit);
        ran.append(&mut left);
        return Ok(Done { left: ran, data_version: version, hold, cost: hold, holder, wrote: false, fault: None });
    }
    let fate = fate.and_then(|_| if due == Due::Answer && changes > 0 { store.sync_log() } else { Ok(()) });
    let (wrote, fault) = (fate.is_ok() && changes > 0, fate.as_ref().err().and_then(fault_of));
    finish(ran, &fate);
    // only now, so that the relay sends its rows and reads the next ones meanwhile
    let pages = logged.filter(|_| fault.is_none()).map_or(0, |logged| logged.pages);
    store.log_growth().check();
    let cost = hold + mind_log(conn, store, pages, is_relays);
    Ok(Done { left, data_version: version, hold, cost, holder, wrote, fault })
}

/// Writes a log of so many pages back, if it is long. Answers the time of it that counts like a hold of the lock.
///
/// A drain fills the log faster than the application does. So it has the anchor keep the application from writing it back, syncs
/// what it has written back itself, and goes slower on a slow disk. A relay that hardly keeps up with the application only writes back.
fn mind_log(conn: &Connection, store: &Store, pages: i32, is_relays: bool) -> Duration {
    let enough = if store.writes().others_write() { wal::PAGES } else { wal::PAGES_ALONE };
    if pages < enough || !store.minds_log() {
        return Duration::ZERO;
    }
    if !(is_relays && store.writes().outruns_others()) {
        store.anchor().let_go();
        wal::write_back(conn);
        return Duration::ZERO;
    }
    let begun = Instant::now();
    if store.anchor().hold(pages) {
        wal::write_back(conn);
        store.sync_body();
        // on a slow disk that has used much of the anchor's time
        store.anchor().hold(pages);
    }
    begun.elapsed()
}

/// For whom a transaction held the lock; `None` where there was no job.
fn holder(ran: &[Entry]) -> Option<Holder> {
    let mut holders = ran.iter().map(|entry| entry.kind.holder());
    let first = holders.next()?;
    Some(if holders.all(|other| other == first) { first } else { Holder::several })
}

/// The error, where it is the file's and not the job's.
fn fault_of(error: &StoreError) -> Option<StoreError> {
    (error.is_outage() || error.is_fatal()).then(|| error.clone())
}

/// A job that fails is rolled back alone; an error here means that the whole transaction is lost (disk full, input and
/// output, or a statement that rolls back more than itself).
fn in_savepoint(tx: &Transaction<'_>, job: &mut dyn Job) -> Result<()> {
    let sql = |text| tx.change(text, []).step("use a savepoint");
    sql("SAVEPOINT job")?;
    if let Err(error) = job.run(tx) {
        // where the disk is full SQLite has rolled everything back by itself, the savepoint with it
        if let Some(fault) = fault_of(&error) {
            return Err(fault);
        }
        sql("ROLLBACK TO job")?;
    }
    sql("RELEASE job")?;
    Ok(())
}

fn finish(batch: Vec<Entry>, fate: &Result<()>) {
    for entry in batch {
        entry.job.finish(fate);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::daemon::SystemClock;
    use crate::database::pool::StoreOptions;
    use outboxd_core::schema;

    async fn store() -> (tempfile::TempDir, Store) {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("a.db");
        schema::init(&path, "test", false).unwrap();
        (dir, Store::open(&StoreOptions::new(path)).await.unwrap())
    }

    /// Fills the log, and sends the size of the database at the instant of its answer.
    struct Filling(Store, oneshot::Sender<u64>);

    const FILLED: u64 = 4_096 * wal::PAGES_ALONE as u64;

    fn size(store: &Store) -> u64 {
        store.path().metadata().unwrap().len()
    }

    impl Job for Filling {
        fn run(&mut self, tx: &Transaction<'_>) -> Result<()> {
            Ok(tx.execute_batch(&format!("CREATE TABLE t (a); INSERT INTO t VALUES (zeroblob({FILLED}))"))?)
        }

        fn is_abandoned(&self) -> bool {
            false
        }

        fn finish(self: Box<Self>, _: &Result<()>) {
            self.1.send(size(&self.0)).unwrap();
        }
    }

    /// Runs a [`Filling`]; what its transaction did, and the size that it sent.
    async fn fill(store: &Store, kind: Kind) -> (Done, u64) {
        let ((reply, size), theirs) = (oneshot::channel(), store.clone());
        let batch = Mutex::new(vec![Entry { kind, job: Box::new(Filling(store.clone(), reply)), is_alone: false }]);
        let heart = Board::default().loops().register("writer", limits::STALL);
        let done = store.with_writer(move |conn| transaction(conn, &theirs, &batch, Due::Later, &heart)).await;
        (done.unwrap(), size.await.unwrap())
    }

    #[tokio::test]
    async fn a_job_is_answered_before_the_log_is_written_back() {
        let (_dir, store) = store().await;
        let (done, size_at_answer) = fill(&store, Kind::Lease).await;
        assert!(size_at_answer < FILLED && size(&store) > FILLED);
        assert_eq!(done.cost, done.hold, "nobody else writes");
    }

    #[tokio::test]
    async fn only_a_relay_that_outruns_others_gives_way_for_writing_back() {
        for (kind, outruns, gives_way) in
            [(Kind::Lease, true, true), (Kind::Lease, false, false), (Kind::Apply, true, false)]
        {
            let (_dir, store) = store().await;
            store.writes().note_progress(100, 0);
            store.writes().note_progress(0, if outruns { 0 } else { 100 });
            let others_write = async {
                loop {
                    store.writes().note_others();
                    tokio::time::sleep(Writes::LATELY / 100).await;
                }
            };
            let done = tokio::select! {
                biased;
                () = others_write => unreachable!(),
                (done, _) = fill(&store, kind) => done,
            };
            assert_eq!(done.cost > done.hold, gives_way, "{kind:?}, outruns: {outruns}");
        }
    }

    #[tokio::test]
    async fn only_a_drain_beside_others_holds_the_log() {
        let (_dir, store) = store().await;
        let conn = Connection::open(store.path()).unwrap();
        conn.execute_batch("PRAGMA busy_timeout = 0; CREATE TABLE t (a)").unwrap();
        store.writes().note_progress(100, 0);
        for is_relays in [true, false] {
            store.writes().note_others();
            mind_log(&conn, &store, wal::PAGES_ALONE, is_relays);
            let is_busy: bool = conn.query_row("PRAGMA wal_checkpoint(TRUNCATE)", [], |row| row.get(0)).unwrap();
            assert_eq!(is_busy, is_relays);
        }
    }

    #[tokio::test]
    async fn what_waits_for_company_is_committed_when_the_writer_ends() {
        let (_dir, store) = store().await;
        let args = WriterArgs {
            store,
            board: Board::default(),
            metrics: Metrics::new(),
            clock: Arc::new(SystemClock),
            durability: Durability { settle: Synchronous::Full, barrier: true },
        };
        let (actor, task) = Actor::spawn(None, WriterActor, args).await.unwrap();
        let writer = Writer::default();
        writer.seat(actor.clone());
        let job = |tx: &Transaction<'_>| Ok(tx.execute("DELETE FROM processed_events", [])?);
        let (answer, drained) = tokio::join!(writer.write(Kind::Prune, job), async { actor.drain() });
        drained.unwrap();
        assert_eq!(answer.unwrap(), 0);
        task.await.unwrap();
    }
}
