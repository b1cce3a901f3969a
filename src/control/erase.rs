//! Drives an erasure, for the command line and HTTP alike.
//!
//! The order of the steps makes it safe to interrupt: the database loses the payloads first, so that nothing can be
//! published again, and forgets where the messages are last.

mod deletions;
mod related;
mod removed_tenant;
mod report;

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use rusqlite::Connection;

use crate::control::operate::series::{FrontEnd, Series};
use crate::control::protocol::Request;
use crate::limits;
use crate::ports::{FoundMessages, MessageSearch, StreamEraser};
use outboxd_admin::dev;
use outboxd_admin::erase::reassigned::ReassignedRow;
use outboxd_admin::erase::{
    Aggregates, EraseProgress, EraseStep, ErasureScope, Inventory, Publications, Undelivered, empty_wal_beside_capture,
};
use outboxd_capture as capture;
use outboxd_capture::external::erase::emitted_rows::EmittedRows;
use outboxd_capture::external::erase::logged_rows::LoggedRows;
use outboxd_capture::inline::reconcile::{self, Uncommitted};
use outboxd_event::{AggregateName, Seq};
use outboxd_store::outbox::generation;
use outboxd_store::outbox::submit::SubjectRule;
use outboxd_store::sqlite::error::{StoreError, chain};
use outboxd_store::sqlite::orphaned_wal;
use outboxd_store::sqlite::wal::TruncateResult;
use related::Scope;
pub(crate) use removed_tenant::erase_removed_tenant;
pub use report::STREAM;
pub(crate) use report::{CHANGE_LOG, EMIT_TABLE, Erasure};
use report::{Failure, Remainder};

/// The items that a request carries. A transaction takes as many as it has time for.
const ROWS_PER_REQUEST: usize = 256;
const AGGREGATES_PER_REQUEST: usize = 16;

/// How often and how long to wait for the log reader, and for a moment at which nobody needs the WAL.
const ATTEMPTS: u32 = 40;
const RETRY_DELAY: Duration = Duration::from_millis(50);

/// What an erasure needs besides transactions.
pub(crate) trait EraseFrontEnd: FrontEnd {
    /// Runs `job` on a read connection.
    fn read<T: Send + 'static>(
        &mut self,
        job: impl FnOnce(&Connection) -> Result<T, StoreError> + Send + 'static,
    ) -> impl Future<Output = Result<T, Self::Error>> + Send;

    /// Tries once to empty the WAL.
    fn truncate_wal(&mut self) -> impl Future<Output = Result<TruncateResult, Self::Error>> + Send;
}

/// What an operator asks for.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct EraseOrder {
    aggregates: Arc<Aggregates>,
    reason: String,
    /// Whether to erase events that have not been delivered.
    pub force: bool,
    pub dry_run: bool,
    /// Whether to erase the captured rows that refer to the aggregates too.
    related: bool,
}

impl EraseOrder {
    /// # Errors
    /// Returns a message if there are no or too many aggregates, or the reason is blank or too long.
    pub(crate) fn new(
        aggregates: Vec<AggregateName>,
        reason: String,
        force: bool,
        dry_run: bool,
    ) -> Result<Self, String> {
        let most = limits::ERASE_AGGREGATES;
        let longest = limits::ERASE_REASON_CHARS;
        if !(1..=most).contains(&aggregates.len()) {
            return Err(format!("an erasure takes between 1 and {most} aggregates, not {}", aggregates.len()));
        }
        if reason.trim().is_empty() || reason.chars().count() > longest {
            return Err(format!("an erasure needs a reason for the audit log, of at most {longest} characters"));
        }
        Ok(Self {
            aggregates: Arc::new(aggregates.into_iter().map(|name| name.0).collect()),
            reason,
            force,
            dry_run,
            related: false,
        })
    }

    pub(crate) fn with_related(self, related: bool) -> Self {
        Self { related, ..self }
    }

    fn names(&self) -> Vec<AggregateName> {
        self.aggregates.iter().cloned().map(AggregateName).collect()
    }
}

/// How to reach the messages of a database.
#[derive(Clone)]
pub(crate) struct Publishing {
    pub subjects: Arc<SubjectRule>,
    pub streams: Arc<dyn StreamEraser>,
}

/// Erases aggregates. Nothing is changed in a dry run, or if the result has obstacles. `publishing` is `None` if NATS
/// is not enabled.
///
/// # Errors
/// Returns the first error of outboxd's own database. The erasure can be repeated.
pub(crate) async fn erase<F: EraseFrontEnd>(
    front: &mut F,
    order: &EraseOrder,
    publishing: Option<&Publishing>,
) -> Result<Erasure, F::Error> {
    let mut report = Erasure::new(&order.aggregates, order.dry_run);
    let Scope { aggregates, reassigned } = related::scope(front, order, publishing, &mut report).await?;
    let aggregates = Arc::new(aggregates);
    let order = &EraseOrder { aggregates: aggregates.clone(), ..order.clone() };
    if !report.failures.is_empty() && !order.dry_run {
        // The events that show which rows are related must stay for the next attempt.
        report.reassigned.clear();
        return Ok(report);
    }
    // The application's file comes first, so that a row which the reader takes from it meanwhile is seen in one of the two.
    let read = move |conn: &Connection| {
        let emitted = EmittedRows::read(conn, &aggregates);
        let logged = LoggedRows::read(conn, &aggregates);
        Ok((emitted, logged, Inventory::read(conn, &aggregates)?))
    };
    let (emitted, logged, mut inventory) = front.read(read).await?;
    let mut run = Run { front, transactions: Series::default(), order, reassigned: &reassigned, publishing, report };
    let logged = run.check_log(logged, &mut inventory);
    let emitted = run.check_emit_table(emitted, &mut inventory);
    for aggregate in &inventory.stale_copies {
        run.report.leave(Remainder::StaleCopy(aggregate.clone()));
    }
    if let Some(path) = run.front.read(dev::abandoned_store).await? {
        run.report.leave(Remainder::DevStore(path));
    }
    for wal in run.front.read(orphaned_wals).await? {
        run.report.leave(Remainder::OrphanedWal(wal));
    }
    let mut messages = run.search_streams(inventory.last_seq).await?;
    let was_delivered = inventory.undelivered.is_empty() && !inventory.has_undelivered_events;
    let read_back = run.find_last_deletions(&messages.found, &mut inventory).await?;
    add_unread(&messages.found, &mut inventory);
    if !inventory.deleted_rows.is_empty() {
        run.report.leave(Remainder::Keys(inventory.deleted_rows.len() as u64));
    }
    if !order.force {
        run.report.add_obstacles(&inventory.undelivered);
    }
    if order.dry_run || run.report.is_refused() {
        for (place, rows) in &inventory.rows {
            run.report.add_removed(place, rows.len() as u64);
        }
        run.report.add_removed("outbox", inventory.deletions.len() as u64);
        run.report.add_removed(CHANGE_LOG, logged.as_ref().map_or(0, |logged| logged.rows));
        run.report.add_removed(EMIT_TABLE, emitted.count());
        run.report.add_removed(STREAM, messages.found.iter().map(|found| found.messages.len() as u64).sum());
        run.note(messages.failures, messages.missing_streams);
        return Ok(run.finish(logged.as_ref()));
    }
    run.begin(inventory.last_seq).await?;
    run.snapshot_reassigned().await?;
    run.keep_deletions(&inventory.deletions, &read_back).await?;
    run.erase_rows(&inventory).await?;
    run.erase_emitted(emitted).await?;
    if !inventory.deleted_rows.is_empty() {
        run.await_deletions().await?;
    }
    if !was_delivered {
        // The relay may have published some of them until they were deleted.
        let earlier = std::mem::replace(&mut messages, run.search_streams(inventory.last_seq).await?);
        messages.include(earlier.found);
    }
    if run.delete_messages(messages).await {
        run.series(&inventory.events, ROWS_PER_REQUEST, |events| EraseStep::Prune { events }).await?;
    }
    if let Some(logged) = logged.as_ref().filter(|logged| logged.rows > 0) {
        run.prune_log(logged).await?;
    }
    run.empty_wal().await?;
    if !run.report.failures.is_empty() {
        run.series(&order.names(), AGGREGATES_PER_REQUEST, |aggregates| EraseStep::Unfinished { aggregates }).await?;
    }
    Ok(run.finish(logged.as_ref()))
}

/// Lists the WALs that were set aside from the paths of the database and of the application's file.
fn orphaned_wals(conn: &Connection) -> Result<Vec<PathBuf>, StoreError> {
    let application = capture::application_path(conn)?;
    let databases = [conn.path().map(Path::new), application.as_deref()];
    Ok(databases.into_iter().flatten().flat_map(orphaned_wal::of_database).collect())
}

/// Adds the messages that durable consumers are still owed, except those of rows whose deletion they will get.
fn add_unread(found: &[FoundMessages], inventory: &mut Inventory) {
    for ((aggregate, consumer), count) in found.iter().flat_map(|found| &found.unread) {
        if !inventory.deleted_rows.contains(aggregate) {
            let unread = (aggregate.clone(), Undelivered::AtConsumer(consumer.clone()));
            *inventory.undelivered.entry(unread).or_default() += count;
        }
    }
}

/// The result of searching every stream that the database has published to.
#[derive(Default)]
struct Messages {
    /// Those that may be deleted.
    found: Vec<FoundMessages>,
    failures: Vec<Failure>,
    missing_streams: Vec<String>,
}

impl Messages {
    /// Adds the result of an earlier search, which knew the rows that have been deleted since.
    fn include(&mut self, earlier: Vec<FoundMessages>) {
        for earlier in earlier {
            let is_same = |found: &&mut FoundMessages| {
                (&found.stream, &found.stream_created) == (&earlier.stream, &earlier.stream_created)
            };
            match self.found.iter_mut().find(is_same) {
                Some(found) => found.messages.extend(earlier.messages),
                None => self.found.push(earlier),
            }
        }
    }
}

struct Run<'a, F> {
    front: &'a mut F,
    transactions: Series,
    order: &'a EraseOrder,
    reassigned: &'a [ReassignedRow],
    publishing: Option<&'a Publishing>,
    report: Erasure,
}

impl<F: EraseFrontEnd> Run<'_, F> {
    /// Adds the unread changes of an external capture to the inventory.
    fn check_log(
        &mut self,
        logged: Result<Option<LoggedRows>, StoreError>,
        inventory: &mut Inventory,
    ) -> Option<LoggedRows> {
        let logged = logged.inspect_err(|error| self.report.fail(Failure::ChangeLog(chain(error)))).ok()??;
        let unread = logged.unread.iter().map(|(aggregate, rows)| ((aggregate.clone(), Undelivered::Change), *rows));
        inventory.undelivered.extend(unread);
        let deleted = logged.deleted.iter().map(|aggregate| ((aggregate.clone(), Undelivered::Deletion), 1));
        inventory.undelivered.extend(deleted);
        Some(logged)
    }

    /// Adds the rows of the emit table that have no event to the inventory.
    fn check_emit_table(&mut self, emitted: Result<EmittedRows, StoreError>, inventory: &mut Inventory) -> EmittedRows {
        let emitted =
            emitted.inspect_err(|error| self.report.fail(Failure::EmitTable(chain(error)))).unwrap_or_default();
        let unsent = emitted.unsent.iter().map(|(aggregate, rows)| ((aggregate.clone(), Undelivered::Emitted), *rows));
        inventory.undelivered.extend(unsent);
        emitted
    }

    async fn erase_emitted(&mut self, emitted: EmittedRows) -> Result<(), F::Error> {
        let rows = emitted.count();
        if rows == 0 {
            return Ok(());
        }
        let taken =
            self.series(&emitted.unsent_ids, ROWS_PER_REQUEST, |event_ids| EraseStep::Suppress { event_ids }).await?;
        if taken > 0 {
            self.report.fail(Failure::BeingDelivered { place: "outbox", rows: taken });
        }
        match self.front.read(move |conn| Ok(emitted.delete(conn))).await? {
            Ok(()) => self.report.add_removed(EMIT_TABLE, rows),
            Err(error) => self.report.fail(Failure::EmitTable(chain(&error))),
        }
        Ok(())
    }

    /// Finds the messages of the events up to `last_seq`, and of those that the database does not know.
    async fn search_streams(&mut self, last_seq: Seq) -> Result<Messages, F::Error> {
        let aggregates = self.order.aggregates.clone();
        let mut known = self.front.read(move |conn| Publications::read(conn, &aggregates)).await?;
        let mut streams = std::mem::take(&mut known.streams);
        let mut messages = Messages::default();
        if known.by_others > 0 {
            self.report.leave(Remainder::PublishedByOthers(known.by_others));
        }
        let Some(Publishing { subjects, streams: eraser }) = self.publishing else {
            if known.has_used_stream {
                messages.failures.extend(streams.into_keys().map(|stream| Failure::NatsDisabled { stream }));
            }
            return Ok(messages);
        };
        streams.entry(eraser.stream()).or_default();
        for (stream, recorded) in streams {
            let source = subjects.source.clone();
            let aggregates = self.order.aggregates.clone();
            let filters = known.filters(&aggregates, subjects);
            let former_sources = known.sources.iter().filter(|former| **former != source).cloned().collect();
            let search = MessageSearch {
                stream: stream.clone(),
                source,
                tenant: None,
                former_sources,
                aggregates,
                filters,
                recorded,
                erasures: None,
            };
            match eraser.find(search).await {
                Ok(Some(found)) => self.accept(found, &mut messages),
                Ok(None) if !known.is_possible => {}
                Err(error) if !known.is_possible => {
                    self.report.leave(Remainder::UnsearchedStream { stream, why: error.to_string() })
                }
                Ok(None) => messages.missing_streams.push(stream),
                Err(error) => messages.failures.push(Failure::Stream { stream, why: error.to_string() }),
            }
        }
        let newer = last_seq + 1..=self.front.read(generation::highest_seq).await?;
        for found in &mut messages.found {
            found.messages.retain(|_, seq| !newer.contains(seq));
        }
        Ok(messages)
    }

    fn accept(&mut self, mut found: FoundMessages, messages: &mut Messages) {
        let sources = Vec::from_iter(found.unrelated_sources.difference(&found.other_sources).cloned());
        if !sources.is_empty() {
            self.report.leave(Remainder::UnrelatedSources { stream: found.stream.clone(), sources });
        }
        for source in std::mem::take(&mut found.other_sources) {
            messages.failures.push(Failure::OtherSource { stream: found.stream.clone(), source });
        }
        match found.unknown_consumers.take() {
            Some(error) if !self.order.force && !found.messages.is_empty() => {
                messages.failures.push(Failure::UnknownConsumers { stream: found.stream, why: error.to_string() });
            }
            Some(_) | None => messages.found.push(found),
        }
    }

    async fn begin(&mut self, last_seq: Seq) -> Result<(), F::Error> {
        let EraseOrder { reason, force, .. } = self.order;
        let scope =
            self.publishing.map(|publishing| ErasureScope { source: publishing.subjects.source.clone(), last_seq });
        let begin =
            |aggregates| EraseStep::Begin { aggregates, reason: reason.clone(), force: *force, scope: scope.clone() };
        self.series(&self.order.names(), AGGREGATES_PER_REQUEST, begin).await?;
        // The baseline needs the events that are about to be erased, and must know the erasure if a restore loses it.
        if let Err(error) =
            self.front.read(|conn| Ok(reconcile::catch_up(conn, None).and_then(Uncommitted::commit))).await?
        {
            self.report.fail(Failure::Baseline(chain(&error)));
        }
        Ok(())
    }

    /// Runs before any event is erased, because a second attempt finds these rows only by their events.
    async fn snapshot_reassigned(&mut self) -> Result<(), F::Error> {
        self.series(self.reassigned, AGGREGATES_PER_REQUEST, |rows| EraseStep::Snapshot { rows }).await.map(drop)
    }

    async fn erase_rows(&mut self, inventory: &Inventory) -> Result<(), F::Error> {
        let force = self.order.force;
        for (place, rows) in &inventory.rows {
            let step = |rows| EraseStep::Rows { place: (*place).into(), rows, force };
            let kept = self.series(rows, ROWS_PER_REQUEST, step).await?;
            self.report.add_removed(place, rows.len() as u64 - kept);
            if kept > 0 {
                self.report.fail(Failure::BeingDelivered { place, rows: kept });
            }
        }
        Ok(())
    }

    /// Runs transactions until all items are handled, and returns how many have kept their data.
    async fn series<T: Clone + Sync>(
        &mut self,
        mut items: &[T],
        per_request: usize,
        step: impl Fn(Vec<T>) -> EraseStep + Send,
    ) -> Result<u64, F::Error> {
        let mut kept = 0;
        while !items.is_empty() {
            let request = Request::Erase { step: step(items[..items.len().min(per_request)].to_vec()) };
            let progress: EraseProgress = self.transactions.run_next(self.front, &request).await?;
            items = &items[progress.processed.clamp(1, items.len())..];
            kept += progress.kept as u64;
        }
        Ok(kept)
    }

    /// Returns whether no message is left.
    async fn delete_messages(&mut self, Messages { found, mut failures, missing_streams }: Messages) -> bool {
        for found in found.into_iter().filter(|found| !found.messages.is_empty()) {
            let Some(Publishing { streams: eraser, .. }) = self.publishing else { break };
            let stream = found.stream.clone();
            let deleted = eraser.delete(found).await;
            self.report.add_removed(STREAM, deleted.count);
            failures.extend(deleted.error.map(|error| Failure::Stream { stream, why: error.to_string() }));
        }
        let is_complete = failures.is_empty();
        self.note(failures, missing_streams);
        is_complete
    }

    fn note(&mut self, failures: Vec<Failure>, missing_streams: Vec<String>) {
        for failure in failures {
            self.report.fail(failure);
        }
        for stream in missing_streams {
            self.report.leave(Remainder::MissingStream(stream));
        }
    }

    async fn prune_log(&mut self, logged: &LoggedRows) -> Result<(), F::Error> {
        // Once they are read, they are events again.
        let attempts = if logged.unread.is_empty() { ATTEMPTS } else { 0 };
        let mut failure = Failure::UnreadLog(logged.path.clone());
        for _ in 0..attempts {
            let rows = logged.clone();
            match self.front.read(move |conn| Ok(rows.prune(conn))).await? {
                Ok(true) => {
                    self.report.add_removed(CHANGE_LOG, logged.rows);
                    return Ok(());
                }
                Ok(false) => F::rest(RETRY_DELAY).await,
                Err(error) => {
                    failure = Failure::ChangeLog(chain(&error));
                    break;
                }
            }
        }
        self.report.fail(failure);
        Ok(())
    }

    async fn empty_wal(&mut self) -> Result<(), F::Error> {
        for _ in 0..ATTEMPTS {
            match self.front.truncate_wal().await? {
                TruncateResult::Truncated => return Ok(()),
                TruncateResult::Disabled => {
                    self.report.leave(Remainder::ReplicatedWal);
                    return Ok(());
                }
                TruncateResult::BlockedByReader | TruncateResult::Busy => {}
            }
            if self.front.read(empty_wal_beside_capture).await? {
                return Ok(());
            }
            F::rest(RETRY_DELAY).await;
        }
        self.report.fail(Failure::Wal);
        Ok(())
    }

    fn finish(mut self, logged: Option<&LoggedRows>) -> Erasure {
        let reassigned = Aggregates::from_iter(self.reassigned.iter().map(|row| row.name.0.clone()));
        let living = logged.iter().flat_map(|logged| &logged.hashed);
        for aggregate in living.filter(|aggregate| !reassigned.contains(*aggregate)) {
            self.report.leave(Remainder::LiveRow(aggregate.clone()));
        }
        for aggregate_type in logged.iter().flat_map(|logged| &logged.renumbered) {
            self.report.leave(Remainder::Renumbered(aggregate_type.clone()));
        }
        if let Some(LoggedRows { path, inline_events: events @ 1.., .. }) = logged {
            self.report.leave(Remainder::InlineOutbox { application: path.clone(), events: *events });
        }
        self.report.leave(match logged {
            Some(logged) if logged.may_lack_locks => Remainder::UnlockedFreeSpace(logged.path.clone()),
            _ => Remainder::FreeSpace { application: logged.map(|logged| logged.path.clone()) },
        });
        if logged.is_some_and(|logged| logged.has_captured_rows) {
            self.report.leave(Remainder::Checksums);
        }
        self.report.leave(Remainder::Elsewhere);
        self.report.leave(Remainder::Identifiers);
        self.report
    }
}
