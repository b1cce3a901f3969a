//! The transactions of the log reader on outboxd's own file.

use std::collections::HashMap;

use rusqlite::{CachedStatement, Connection, OptionalExtension, Transaction};

use super::erasure_guard::{ErasureGuard, Treatment};
use super::event::{Draft, EventWriter};
use super::keyless;
use crate::capture::common::declared::Survey;
use crate::capture::common::markers::Scan;
use crate::capture::external::changes::compare::{Chunk, ChunkEnd};
use crate::capture::external::changes::{Change, Changes, Operation};
use crate::capture::external::emit::intake::Intake;
use crate::capture::external::emit::removal::{Deletion, FinishedRows};
use crate::capture::external::log::layout::Layout;
use crate::capture::external::log::row::{self, Row};
use crate::capture::external::notice::Notice;
use crate::capture::external::plan::Revision;
use crate::capture::external::restore::restored::{self, DOUBTED};
use crate::capture::external::restore::returned;
use crate::capture::external::store::comparison::{Comparison, Findings, Pass, Priority, Purpose, Repair};
use crate::capture::external::store::event_kind::EventKind;
use crate::capture::external::store::verified::Verified;
use crate::capture::external::store::{self, Cursor, HiddenColumns, Record, Source, WRITE};
use crate::event::Millis;
use crate::outbox::versions::VersionCounters;
use crate::outbox::{reconcile, stored_ids};
use crate::schema;
use crate::sqlite::error::{Result, Step, StoreError};
use crate::sqlite::sql_value::OwnedValue;
use crate::sqlite::stamp::FileStamp;
use crate::sqlite::statements::CachedStatements;
use crate::sqlite::values::lossy;

/// The key in `outboxd_meta` of the [`verified_stamp`].
const STAMP_KEY: &str = "capture stamp";

const CHANGE_STEP: &str = "write the event of a change";

/// One transaction. It can be run again after a rollback.
#[derive(Debug)]
pub struct Job {
    /// The state from which the job was derived.
    cursor: Cursor,
    work: Work,
}

#[derive(Debug)]
pub(crate) enum Work {
    /// Creates the tables, and records the application's file.
    Begin(Source),
    /// Records that the application's file does not exist yet, so that all its tables will be new.
    ExpectFile,
    /// Turns changes and a chunk of a comparison into events. The time is that of the chunk.
    Batch(Box<Changes>, Option<Chunk>, Millis),
    /// Writes the events of what a round of a read-only capture has found at this time.
    Differences(Chunk, Millis),
    /// Records that such a round has compared these captures, each with the number of its rows without a key.
    EndRound(Vec<(i64, u64)>, Millis),
    /// Continues the version counters of an earlier capture: the aggregate type, and each id with its version.
    Versions(String, VersionCounters),
    Revise(Box<Revision>),
    /// Begins the verification of these captures. The stamp is that of the application's file, if any later write
    /// changes it.
    Verify(Vec<i64>, Option<FileStamp>),
    /// Sets the comparison of a capture aside, because its table cannot be read for this reason.
    Fail(i64, String),
    /// Records that rows of the emit table were deleted at this time.
    Forget(FinishedRows, Deletion, Millis),
    /// Has the emit table read from its start again.
    Rescan,
    /// Records that the application locks its file with a directory.
    RememberLockDirectory,
    /// Only brings the earlier transactions to disk.
    Sync,
}

impl Job {
    pub(crate) fn new(cursor: Cursor, work: Work) -> Self {
        Self { cursor, work }
    }

    /// Returns whether the commit must be on disk before the reader goes on. A batch that is lost is read again.
    pub fn must_sync(&self) -> bool {
        matches!(
            self.work,
            Work::Begin(_) | Work::ExpectFile | Work::Revise(_) | Work::RememberLockDirectory | Work::Sync
        )
    }

    /// # Errors
    /// [`StoreError::Conflict`] if another transaction has changed the state since the job was prepared.
    pub fn run(&self, tx: &Transaction<'_>) -> Result<Vec<Notice>> {
        if Cursor::read(tx)? != self.cursor {
            return Err(StoreError::Conflict("the state of the captures has changed".into()));
        }
        let mut cursor = Cursor { revision: self.cursor.revision + 1, ..self.cursor };
        let mut notices = Vec::new();
        match &self.work {
            Work::Begin(source) => {
                store::create_tables(tx)?;
                let has_same_path = Source::read(tx)?.is_some_and(|former| former.path == source.path);
                source.write(tx)?;
                // What was noted about a path that was never captured does not apply to another one.
                if cursor.position.is_none() && !has_same_path {
                    Survey::write(tx, None)?;
                }
                cursor.planned = cursor.revision;
                cursor.require_new_plan();
            }
            Work::ExpectFile => {
                Survey::write(tx, Some(&Survey::default()))?;
                cursor.planned = cursor.revision;
            }
            Work::Batch(changes, chunk, now) => {
                notices = keyless::record_changes(tx, changes, &mut cursor)?;
                let mut batch = Batch::new(tx, &changes.hidden).step(WRITE)?;
                notices.extend(batch.apply_all(changes, &mut cursor, *now)?);
                for documents in &changes.documents {
                    batch.write_documents(documents, *now, &cursor)?;
                }
                if let Some(chunk) = chunk {
                    notices.extend(batch.compare(chunk, *now, &mut cursor)?);
                }
                notices.extend(batch.finish(&mut cursor)?);
                for marks in &changes.marks {
                    marks.write(tx)?;
                }
                if !changes.valueless.is_empty() {
                    repair_valueless(tx, changes, &mut cursor)?;
                }
                stored_ids::expire(tx, *now)?;
                cursor.position = Some(changes.position);
                if changes.has_gap {
                    cursor.require_new_plan();
                }
            }
            Work::Differences(chunk, at) => notices = write_differences(tx, chunk, *at, &mut cursor)?,
            Work::EndRound(captures, at) => notices = end_round(tx, captures, *at, &mut cursor)?,
            Work::Versions(aggregate_type, counters) => {
                counters.write(tx, aggregate_type)?;
                reconcile::record_adoption(tx, aggregate_type, counters.total())?;
            }
            Work::Revise(revision) => {
                revision.write(tx)?;
                cursor.planned = cursor.revision;
                cursor.position = Some(revision.position);
                cursor.schema = revision.schema;
                cursor.lose_mark();
            }
            Work::Verify(captures, stamp) => {
                for capture in captures {
                    store::begin_comparison(tx, *capture, Purpose::Verification)?;
                }
                schema::meta_set_json(tx, STAMP_KEY, stamp.as_ref())?;
                cursor.lose_mark();
            }
            Work::Fail(capture, why) => {
                let stored = store::comparison(tx, *capture)?;
                let mut comparison = stored.unwrap_or_else(|| Comparison::begin(Purpose::Verification, None));
                comparison.failure = Some(why.clone());
                store::save_comparison(tx, *capture, Some(&comparison))?;
                notices.push(Notice::Unreadable { table: store::record(tx, *capture)?.label(), why: why.clone() });
            }
            Work::Forget(rows, deletion, now) => cursor.emitted = rows.forget(tx, *deletion, cursor.emitted, *now)?,
            Work::Rescan => cursor.lose_mark(),
            Work::RememberLockDirectory => crate::capture::external::application::remember_lock_directory(tx)?,
            Work::Sync => {}
        }
        cursor.write(tx)?;
        Ok(notices)
    }
}

fn write_differences(tx: &Transaction<'_>, chunk: &Chunk, at: Millis, cursor: &mut Cursor) -> Result<Vec<Notice>> {
    let has_null_key = matches!(chunk.end, ChunkEnd::Table { without_key: 1.., .. });
    if has_null_key && keyless::replace_unused_key(tx, chunk.capture, cursor)? {
        return Ok(Vec::new());
    }
    let hidden = HiddenColumns::new();
    let mut batch = Batch::new(tx, &hidden).step(WRITE)?;
    batch.write_differences(chunk, &mut Comparison::begin(Purpose::Verification, None), at, cursor)?;
    batch.finish(cursor)
}

/// Returns the [origin](Draft::origin) of the events that a transaction finds by comparison.
fn origin_of(cursor: &Cursor) -> u64 {
    let log = cursor.position.unwrap_or_default().log;
    row::digest(log.cast_unsigned(), &cursor.revision.to_le_bytes())
}

fn end_round(tx: &Transaction<'_>, captures: &[(i64, u64)], at: Millis, cursor: &mut Cursor) -> Result<Vec<Notice>> {
    let mut notices = Vec::new();
    for &(capture, without_key) in captures {
        let previous = Verified::read(tx, capture)?;
        if without_key > previous.without_key {
            keyless::replace_unused_key(tx, capture, cursor)?;
        }
        if without_key > 0 && previous.without_key == 0 {
            let findings = Findings { without_key, ..Findings::default() };
            notices.push(Notice::Compared { table: store::record(tx, capture)?.table, findings });
        }
        Verified { at: Some(at), without_key, ..previous }.write(tx, capture)?;
    }
    Ok(notices)
}

/// Compares the tables whose changes were logged without values, and has the triggers replaced by ones that find them.
fn repair_valueless(tx: &Transaction<'_>, changes: &Changes, cursor: &mut Cursor) -> Result<()> {
    for capture in &changes.valueless {
        store::begin_comparison(tx, *capture, Purpose::Repair(Repair { has_gap: true, ..Repair::default() }))?;
    }
    if let Some(source) = Source::read(tx)?.filter(|source| !source.has_long_names) {
        Source { has_long_names: true, ..source }.write(tx)?;
        cursor.planned = cursor.revision;
        cursor.require_new_plan();
    }
    Ok(())
}

/// Returns the stamp that the last [`Work::Verify`] has recorded.
pub(crate) fn verified_stamp(own: &Connection) -> Result<Option<FileStamp>> {
    Ok(schema::meta_get(own, STAMP_KEY)?.and_then(|json| serde_json::from_str(&json).ok()))
}

/// The hash that a row has had, and the layout with which it was made.
#[derive(Clone, Copy)]
struct Stored {
    hash: i64,
    layout: i64,
}

impl Stored {
    /// Returns whether `row` has changed since. An earlier release has hashed the values of virtual columns, whose reals
    /// this program may round or print differently.
    fn differs_from(self, row: &Row, layout: &Layout, is_conversion: bool) -> bool {
        if self.hash == row.hash {
            return false;
        }
        if !layout.has_virtual_columns() || self.hash == DOUBTED {
            return true;
        }
        let may_be_rounding = is_conversion && self.layout != layout.id && row.has_real();
        !may_be_rounding && self.hash != layout.hash_of_values(row.values.iter().map(OwnedValue::as_value))
    }
}

/// A capture during a batch.
#[derive(Clone, Copy)]
struct Target {
    id: i64,
    is_baseline: bool,
}

/// Writes the events and hashes of one transaction.
struct Batch<'a> {
    tx: &'a Transaction<'a>,
    events: EventWriter<'a>,
    erased: ErasureGuard<'a>,
    hidden: &'a HiddenColumns,
    find: CachedStatement<'a>,
    save: CachedStatement<'a>,
    delete: CachedStatement<'a>,
    /// By aggregate type. `None` for a capture that takes no changes.
    targets: HashMap<&'a str, Option<Target>>,
    /// By how much the number of hashes of each capture has grown.
    growth: HashMap<i64, i64>,
}

impl<'a> Batch<'a> {
    fn new(tx: &'a Transaction<'a>, hidden: &'a HiddenColumns) -> rusqlite::Result<Self> {
        const SAVE: &str = "INSERT INTO outboxd_log_rows (capture, id, hash, layout, key) VALUES (?1, ?2, ?3, ?4, ?5)
            ON CONFLICT DO UPDATE SET hash = excluded.hash, layout = excluded.layout, key = excluded.key";
        Ok(Self {
            tx,
            events: EventWriter::new(tx)?,
            erased: ErasureGuard::new(tx)?,
            hidden,
            find: tx.prepare_cached("SELECT hash, layout FROM outboxd_log_rows WHERE capture = ?1 AND id = ?2")?,
            save: tx.prepare_cached(SAVE)?,
            delete: tx.prepare_cached("DELETE FROM outboxd_log_rows WHERE capture = ?1 AND id = ?2")?,
            targets: HashMap::new(),
            growth: HashMap::new(),
        })
    }

    fn target(&mut self, aggregate_type: &'a str) -> Result<Option<Target>> {
        if let Some(target) = self.targets.get(aggregate_type) {
            return Ok(*target);
        }
        let target = match store::find(self.tx, aggregate_type)? {
            Some((id, comparison)) if store::record(self.tx, id)?.takes_changes() => {
                Some(Target { id, is_baseline: comparison.is_some_and(|comparison| comparison.is_baseline()) })
            }
            Some(_) | None => None,
        };
        self.targets.insert(aggregate_type, target);
        Ok(target)
    }

    fn hidden(&self, layout: &Layout) -> &'a [String] {
        self.hidden.get(layout.aggregate_type()).map_or(&[], Vec::as_slice)
    }

    /// Stores the hash of a row, and returns the previous one.
    fn remember(&mut self, capture: i64, layout: &Layout, row: &Row) -> Result<Option<Stored>> {
        let id = row::text(&row.id);
        let read = |row: &rusqlite::Row<'_>| Ok(Stored { hash: row.get(0)?, layout: row.get(1)? });
        let previous = self.find.query_row((capture, &id), read).optional().step(WRITE)?;
        if previous.is_none_or(|previous| previous.hash != row.hash) {
            let key = row::encode_key(&row.values[..layout.key_len()]);
            self.save.execute((capture, &id, row.hash, layout.id, key)).step(WRITE)?;
            *self.growth.entry(capture).or_default() += i64::from(previous.is_none());
        }
        Ok(previous)
    }

    /// Deletes the hash of a row, and returns whether it had one.
    fn forget(&mut self, capture: i64, row: &Row) -> Result<bool> {
        let was_known = self.delete.execute((capture, row::text(&row.id))).step(WRITE)? > 0;
        *self.growth.entry(capture).or_default() -= i64::from(was_known);
        Ok(was_known)
    }

    /// Writes the events of the changes and of the emit table's rows in their order. Returns the rows that it rejects.
    fn apply_all(&mut self, changes: &'a Changes, cursor: &mut Cursor, now: Millis) -> Result<Option<Notice>> {
        if !changes.emitted.has_news(cursor.emitted) {
            changes.changes.iter().try_for_each(|change| self.apply(change))?;
            self.events.flush().step(CHANGE_STEP)?;
            return Ok(None);
        }
        let mut intake = Intake::new(self.tx, &changes.emitted, now)?;
        for (index, change) in changes.changes.iter().enumerate() {
            if intake.has_rows_before(index) {
                self.events.flush().step(CHANGE_STEP)?;
                intake.take_before(index)?;
            }
            self.apply(change)?;
        }
        self.events.flush().step(CHANGE_STEP)?;
        let rejected = intake.finish()?;
        cursor.emitted = changes.emitted.mark;
        Ok(rejected.first().map(|first| Notice::Rejected { rows: rejected.len(), first: first.clone() }))
    }

    fn apply(&mut self, change: &'a Change) -> Result<()> {
        let Change { layout, operation, row, at, origin, headers, .. } = change;
        let Some(Target { id, is_baseline }) = self.target(layout.aggregate_type())? else { return Ok(()) };
        let kind = if *operation == Operation::Delete {
            self.forget(id, row)?;
            EventKind::Deleted
        } else {
            let is_update = *operation == Operation::Update;
            match self.remember(id, layout, row)? {
                Some(stored) if stored.hash == row.hash && layout.skips_unchanged() => return Ok(()),
                Some(_) => EventKind::Updated,
                None if is_baseline && (is_update || change.before.is_some()) => EventKind::Updated,
                None => EventKind::Created,
            }
        };
        let before = change.before.as_deref().filter(|_| kind == EventKind::Updated);
        let event = Draft {
            layout,
            hidden: self.hidden(layout),
            kind,
            row,
            before,
            at: *at,
            origin: *origin,
            headers: headers.as_deref(),
        };
        self.erased.write(&mut self.events, *operation, event)
    }

    /// Writes the events of a chunk and advances its comparison. Returns what that has found, if it is finished.
    fn compare(&mut self, chunk: &Chunk, at: Millis, cursor: &mut Cursor) -> Result<Option<Notice>> {
        let Chunk { capture, layout, .. } = chunk;
        let Some((_, Some(mut comparison))) = store::find(self.tx, layout.aggregate_type())? else { return Ok(None) };
        self.write_differences(chunk, &mut comparison, at, cursor)?;
        if let Some(pass) = self.next_pass(chunk, &mut comparison)? {
            comparison.pass = pass;
            store::save_comparison(self.tx, *capture, Some(&comparison))?;
            return Ok(None);
        }
        store::save_comparison(self.tx, *capture, comparison.successor().as_ref())?;
        if let Some(resync) = &comparison.resync {
            resync.finish(self.tx, layout.aggregate_type())?;
        }
        if comparison.backfill.is_some() {
            let record = Record { has_missed: false, ..store::record(self.tx, *capture)? };
            store::save_record(self.tx, Some(*capture), &record)?;
            restored::settle(self.tx, layout.aggregate_type())?;
            cursor.planned = cursor.revision;
        }
        let has_new_rows_without_key = comparison.findings.without_key > Verified::read(self.tx, *capture)?.without_key;
        if has_new_rows_without_key && !comparison.is_baseline() {
            keyless::replace_unused_key(self.tx, *capture, cursor)?;
        }
        self.record_result(chunk, &comparison, at)
    }

    /// Records that a comparison has finished, and returns what is worth reporting.
    fn record_result(&self, chunk: &Chunk, comparison: &Comparison, at: Millis) -> Result<Option<Notice>> {
        let capture = chunk.capture;
        let table = store::record(self.tx, capture)?.label();
        let findings = comparison.findings;
        let mut verified = Verified::read(self.tx, capture)?;
        let has_new_rows_without_key = findings.without_key > verified.without_key;
        verified.at = Some(at);
        verified.without_key = findings.without_key;
        let notice = match comparison.priority {
            Priority::Background if findings.events() > 0 && !chunk.is_read_only => {
                verified.unlogged += findings.events();
                Some(Notice::Unlogged { table, findings })
            }
            Priority::Background if !has_new_rows_without_key => None,
            Priority::Background | Priority::Urgent => Some(Notice::Compared { table, findings }),
        };
        verified.write(self.tx, capture)?;
        Ok(notice)
    }

    /// Writes the events of the stale documents that differ.
    fn write_documents(&mut self, chunk: &Chunk, at: Millis, cursor: &Cursor) -> Result<()> {
        let Chunk { capture, layout, .. } = chunk;
        let origin = row::digest(origin_of(cursor), b"stale");
        let comparison = store::comparison(self.tx, *capture)?;
        let is_baseline = comparison.as_ref().is_some_and(Comparison::is_baseline);
        let after_restore = comparison.as_ref().filter(|comparison| comparison.follows_restore);
        chunk.evaluations.write(self.tx, *capture).step(WRITE)?;
        self.write_deletions(chunk, at, origin)?;
        for row in &chunk.rows {
            let hash = self.remember(*capture, layout, row)?.map(|stored| stored.hash);
            let kind = match self.erased.check_document(chunk, row, hash, after_restore)? {
                Treatment::Withhold => continue,
                Treatment::Snapshot => EventKind::Snapshot,
                Treatment::Ordinary if hash.is_some() => EventKind::Updated,
                // The document may have existed before the query was declared.
                Treatment::Ordinary if is_baseline => EventKind::Snapshot,
                Treatment::Ordinary => EventKind::Created,
            };
            self.events.write(&Draft { layout, hidden: &[], kind, row, before: None, at, origin, headers: None })?;
        }
        self.events.flush().step(CHANGE_STEP)
    }

    /// Writes the events of the rows that are gone, and returns their number.
    fn write_deletions(&mut self, chunk: &Chunk, at: Millis, origin: u64) -> Result<u64> {
        let mut deleted = 0;
        for (former, row) in &chunk.gone {
            if self.forget(chunk.capture, row)? {
                // The image or the table's name may have changed since the row's last event.
                let layout = if former.has_key_of(&chunk.layout) { &chunk.layout } else { former };
                let kind = EventKind::Deleted;
                self.events.write(&Draft {
                    layout,
                    hidden: &[],
                    kind,
                    row,
                    before: None,
                    at,
                    origin,
                    headers: None,
                })?;
                deleted += 1;
            }
        }
        Ok(deleted)
    }

    fn write_differences(
        &mut self,
        chunk: &Chunk,
        comparison: &mut Comparison,
        at: Millis,
        cursor: &Cursor,
    ) -> Result<()> {
        const STEP: &str = "write the event of a row that differs";
        let Chunk { capture, layout, .. } = chunk;
        let origin = origin_of(cursor);
        if layout.is_query() {
            chunk.evaluations.write(self.tx, *capture).step(WRITE)?;
        }
        comparison.findings.deleted += self.write_deletions(chunk, at, origin)?;
        let resync_headers = comparison.resync.as_ref().map(Scan::headers);
        let mut appeared = Vec::new();
        for row in &chunk.rows {
            let stored = self.remember(*capture, layout, row)?;
            if stored.is_none() && !comparison.is_baseline() {
                appeared.push(lossy(&row.id).into_owned());
            }
            let differing = match stored {
                None => comparison.unknown,
                Some(stored) if stored.differs_from(row, layout, comparison.is_conversion) => {
                    Some(comparison.differing)
                }
                Some(_) => None,
            };
            let hash = stored.map(|stored| stored.hash);
            let has_new_columns = comparison.differing == EventKind::Snapshot;
            let treatment = if layout.is_query() {
                self.erased.check_document(chunk, row, hash, Some(comparison))?
            } else {
                self.erased.check(chunk, row, hash, has_new_columns)?
            };
            let differing = match treatment {
                Treatment::Ordinary => differing,
                Treatment::Snapshot => Some(EventKind::Snapshot),
                Treatment::Withhold => continue,
            };
            let hidden = self.hidden(layout);
            // No log reports this change, and its receivers may ignore the event of a backfill.
            if let Some(kind @ (EventKind::Created | EventKind::Updated)) = differing
                && (chunk.is_read_only || layout.is_query())
                && comparison.backfill.is_some_and(|backfill| backfill != kind)
            {
                let event = Draft {
                    layout,
                    hidden,
                    kind,
                    row,
                    before: None,
                    at,
                    origin: row::digest(origin, b"change"),
                    headers: None,
                };
                self.events.write(&event)?;
                comparison.findings.count(kind);
            }
            if let Some(kind) = comparison.backfill.or(differing) {
                let is_current_state = kind == EventKind::Snapshot || comparison.backfill.is_some();
                let before = if is_current_state { Some(&row.values[..]) } else { None };
                let event = Draft { layout, hidden, kind, row, before, at, origin, headers: None };
                self.events.write(&event)?;
                comparison.findings.count(kind);
            }
            // Webhooks skip this event, so it does not replace the one above.
            if let Some(resync) = &mut comparison.resync {
                let kind = EventKind::Snapshot;
                let before = Some(&row.values[..]);
                let headers = resync_headers.as_deref();
                let origin = row::digest(origin, resync.id.as_bytes());
                let event = Draft { layout, hidden, kind, row, before, at, origin, headers };
                self.events.write(&event)?;
                resync.end.rows += 1;
            }
        }
        self.events.flush().step(STEP)?;
        returned::record(self.tx, layout.aggregate_type(), &appeared)
    }

    /// Counts the rows of a chunk, and returns where its comparison goes on.
    fn next_pass(&mut self, chunk: &Chunk, comparison: &mut Comparison) -> Result<Option<Pass>> {
        if matches!(comparison.pass, Pass::Table(_)) {
            comparison.findings.rows += chunk.examined as u64;
            comparison.findings.without_key += chunk.shadowed;
        }
        Ok(match chunk.end {
            ChunkEnd::Next(ref pass) => Some(pass.clone()),
            ChunkEnd::Table { rows, without_key } => {
                // Two rows with one hash could make up for a hash without a row.
                let is_count_exact = comparison.findings.without_key == 0;
                comparison.findings.without_key += without_key.unsigned_abs();
                self.save_counts()?;
                let has_no_deletion = is_count_exact && rows == Some(store::known_rows(self.tx, chunk.capture)?);
                if has_no_deletion { None } else { Some(Pass::Hashes(Vec::new())) }
            }
            ChunkEnd::Finished => None,
        })
    }

    /// Stores what the batch has kept in memory.
    fn finish(mut self, cursor: &mut Cursor) -> Result<Vec<Notice>> {
        self.save_counts()?;
        self.events.screen.save(cursor)
    }

    fn save_counts(&mut self) -> Result<()> {
        const SQL: &str = "UPDATE outboxd_log_captures SET known_rows = known_rows + ?2 WHERE id = ?1";
        for (id, growth) in self.growth.drain().filter(|(_, growth)| *growth != 0) {
            self.tx.execute_cached(SQL, (id, growth)).step(WRITE)?;
        }
        Ok(())
    }
}
