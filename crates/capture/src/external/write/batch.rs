//! Writes the events and the row hashes of one transaction, for logged changes and for the chunks of comparisons.

use std::collections::HashMap;

use rusqlite::{CachedStatement, OptionalExtension, Transaction};

use super::erasure_guard::{ErasureGuard, Treatment};
use super::event::{Draft, EventWriter};
use super::keyless;
use crate::common::markers::Scan;
use crate::external::changes::compare::{Chunk, ChunkEnd};
use crate::external::changes::{Change, Changes, Operation};
use crate::external::emit::intake::Intake;
use crate::external::log::layout::Layout;
use crate::external::log::row::{self, Row};
use crate::external::notice::Notice;
use crate::external::restore::restored::{self, DOUBTED};
use crate::external::restore::returned;
use crate::external::store::comparison::{Comparison, Pass, Priority};
use crate::external::store::event_kind::EventKind;
use crate::external::store::verified::Verified;
use crate::external::store::{self, Cursor, HiddenColumns, Record, WRITE};
use outboxd_event::Millis;
use outboxd_store::sqlite::error::{Result, Step};
use outboxd_store::sqlite::sql_value::OwnedValue;
use outboxd_store::sqlite::statements::CachedStatements;
use outboxd_store::sqlite::values::lossy;

const CHANGE_STEP: &str = "write the event of a change";

/// Returns the [origin](Draft::origin) of the events that a transaction finds by comparison.
fn origin_of(cursor: &Cursor) -> u64 {
    let log = cursor.position.unwrap_or_default().log;
    row::digest(log.cast_unsigned(), &cursor.revision.to_le_bytes())
}

/// The stored hash of a row, and the id of the layout with which the hash was computed.
#[derive(Clone, Copy)]
struct StoredHash {
    hash: i64,
    layout: i64,
}

impl StoredHash {
    /// Returns whether `row` has changed since this hash was stored.
    ///
    /// An earlier release included the values of virtual columns in the hash, so a hash of that kind also counts as a
    /// match. This release may round or print the REAL values of such columns differently, so a mismatch during a
    /// conversion may be ignored.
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
pub(super) struct Batch<'a> {
    tx: &'a Transaction<'a>,
    events: EventWriter<'a>,
    erasure_guard: ErasureGuard<'a>,
    hidden: &'a HiddenColumns,
    find: CachedStatement<'a>,
    save: CachedStatement<'a>,
    delete: CachedStatement<'a>,
    /// The captures by aggregate type. `None` for a capture whose logged changes are ignored.
    targets: HashMap<&'a str, Option<Target>>,
    /// By how much the number of hashes of each capture has grown.
    growth: HashMap<i64, i64>,
}

impl<'a> Batch<'a> {
    pub(super) fn new(tx: &'a Transaction<'a>, hidden: &'a HiddenColumns) -> Result<Self> {
        const SAVE: &str = "INSERT INTO outboxd_log_rows (capture, id, hash, layout, key) VALUES (?1, ?2, ?3, ?4, ?5)
            ON CONFLICT DO UPDATE SET hash = excluded.hash, layout = excluded.layout, key = excluded.key";
        Ok(Self {
            tx,
            events: EventWriter::new(tx)?,
            erasure_guard: ErasureGuard::new(tx)?,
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

    /// Stores the hash of a row, and returns the previous hash.
    fn save_hash(&mut self, capture: i64, layout: &Layout, row: &Row) -> Result<Option<StoredHash>> {
        let id = row::text(&row.id);
        let read = |row: &rusqlite::Row<'_>| Ok(StoredHash { hash: row.get(0)?, layout: row.get(1)? });
        let previous = self.find.query_row((capture, &id), read).optional().step(WRITE)?;
        if previous.is_none_or(|previous| previous.hash != row.hash) {
            let key = row::encode_key(&row.values[..layout.key_len()]);
            self.save.execute((capture, &id, row.hash, layout.id, key)).step(WRITE)?;
            *self.growth.entry(capture).or_default() += i64::from(previous.is_none());
        }
        Ok(previous)
    }

    /// Deletes the hash of a row, and returns whether the row had a hash.
    fn delete_hash(&mut self, capture: i64, row: &Row) -> Result<bool> {
        let was_known = self.delete.execute((capture, row::text(&row.id))).step(WRITE)? > 0;
        *self.growth.entry(capture).or_default() -= i64::from(was_known);
        Ok(was_known)
    }

    /// Writes the events of the changes and of the emit table's rows, in the order of the log. Returns a notice if rows
    /// of the emit table were rejected.
    pub(super) fn apply_all(
        &mut self,
        changes: &'a Changes,
        cursor: &mut Cursor,
        now: Millis,
    ) -> Result<Option<Notice>> {
        if !changes.emitted.has_news(cursor.emit_mark) {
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
        cursor.emit_mark = changes.emitted.mark;
        Ok(rejected.first().map(|first| Notice::Rejected { rows: rejected.len(), first: first.clone() }))
    }

    fn apply(&mut self, change: &'a Change) -> Result<()> {
        let Change { layout, operation, row, at, origin, headers, .. } = change;
        let Some(Target { id, is_baseline }) = self.target(layout.aggregate_type())? else { return Ok(()) };
        let kind = if *operation == Operation::Delete {
            self.delete_hash(id, row)?;
            EventKind::Deleted
        } else {
            let is_update = *operation == Operation::Update;
            match self.save_hash(id, layout, row)? {
                Some(stored) if stored.hash == row.hash && layout.skips_unchanged() => return Ok(()),
                Some(_) => EventKind::Updated,
                None if is_baseline && (is_update || change.before.is_some()) => EventKind::Updated,
                None => EventKind::Created,
            }
        };
        let before = if kind == EventKind::Updated { change.before.as_deref() } else { None };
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
        self.erasure_guard.write(&mut self.events, *operation, event)
    }

    /// Writes the events of a chunk and advances the chunk's comparison. If the comparison has finished, may return a
    /// notice with its findings.
    pub(super) fn compare(&mut self, chunk: &Chunk, at: Millis, cursor: &mut Cursor) -> Result<Option<Notice>> {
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
            cursor.invalidate_cached_captures();
        }
        let has_new_rows_without_key = comparison.findings.without_key > Verified::read(self.tx, *capture)?.without_key;
        let is_key_replaced = has_new_rows_without_key
            && !comparison.is_baseline()
            && keyless::replace_unused_key(self.tx, *capture, cursor)?;
        self.record_result(chunk, &comparison, is_key_replaced, at)
    }

    /// Records that a comparison has finished. Returns a notice if the result is worth reporting.
    fn record_result(
        &self,
        chunk: &Chunk,
        comparison: &Comparison,
        is_key_replaced: bool,
        at: Millis,
    ) -> Result<Option<Notice>> {
        let capture = chunk.capture;
        let table = store::record(self.tx, capture)?.label();
        let mut findings = comparison.findings;
        let mut verified = Verified::read(self.tx, capture)?;
        let previously_without_key = std::mem::replace(&mut verified.without_key, findings.without_key);
        verified.at = Some(at);
        if is_key_replaced {
            // These rows get their events under the next key.
            findings.without_key = 0;
        }
        let notice = match comparison.priority {
            Priority::Background if findings.events() > 0 && !chunk.is_read_only => {
                verified.unlogged += findings.events();
                Some(Notice::Unlogged { table, findings })
            }
            Priority::Background if findings.without_key <= previously_without_key => None,
            Priority::Background | Priority::Urgent => Some(Notice::Compared { table, findings }),
        };
        verified.write(self.tx, capture)?;
        Ok(notice)
    }

    /// Writes the events of the stale documents that differ from their stored hashes.
    pub(super) fn write_documents(&mut self, chunk: &Chunk, at: Millis, cursor: &Cursor) -> Result<()> {
        let Chunk { capture, layout, .. } = chunk;
        let origin = row::digest(origin_of(cursor), b"stale");
        let comparison = store::comparison(self.tx, *capture)?;
        let is_baseline = comparison.as_ref().is_some_and(Comparison::is_baseline);
        let after_restore = comparison.as_ref().filter(|comparison| comparison.follows_restore);
        chunk.evaluations.write(self.tx, *capture).step(WRITE)?;
        self.write_deletions(chunk, at, origin)?;
        for row in &chunk.rows {
            let hash = self.save_hash(*capture, layout, row)?.map(|stored| stored.hash);
            let kind = match self.erasure_guard.check_document(chunk, row, hash, after_restore)? {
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
            if self.delete_hash(chunk.capture, row)? {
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

    /// Writes the events and the hashes of a chunk's rows, and counts the events in `comparison`.
    pub(super) fn write_differences(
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
            comparison.segment_entries =
                chunk.evaluations.write_in_comparison(self.tx, *capture, comparison.segment_entries).step(WRITE)?;
        }
        comparison.findings.deleted += self.write_deletions(chunk, at, origin)?;
        let resync_headers = comparison.resync.as_ref().map(Scan::headers);
        let mut appeared = Vec::new();
        for row in &chunk.rows {
            let stored = self.save_hash(*capture, layout, row)?;
            if stored.is_none() && !comparison.is_baseline() {
                appeared.push(lossy(&row.id).into_owned());
            }
            let differing = match stored {
                None => comparison.kind_if_new,
                Some(stored) if stored.differs_from(row, layout, comparison.is_conversion) => {
                    Some(comparison.kind_if_changed)
                }
                Some(_) => None,
            };
            let hash = stored.map(|stored| stored.hash);
            let has_new_columns = comparison.kind_if_changed == EventKind::Snapshot;
            let treatment = if layout.is_query() {
                self.erasure_guard.check_document(chunk, row, hash, Some(comparison))?
            } else {
                self.erasure_guard.check(chunk, row, hash, has_new_columns)?
            };
            let differing = match treatment {
                Treatment::Ordinary => differing,
                Treatment::Snapshot => Some(EventKind::Snapshot),
                Treatment::Withhold => continue,
            };
            let hidden = self.hidden(layout);
            // No logged change will produce an event for this difference, and receivers may ignore the event of a
            // backfill. The difference therefore gets its own event.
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
            // Webhooks skip the events of a resync, so this event is written in addition to the events above.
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

    /// Adds the rows of a chunk to the findings. Returns the pass with which the comparison continues, or `None` if the
    /// comparison has finished.
    fn next_pass(&mut self, chunk: &Chunk, comparison: &mut Comparison) -> Result<Option<Pass>> {
        if matches!(comparison.pass, Pass::Table(_)) {
            comparison.findings.rows += chunk.examined as u64;
            comparison.findings.without_key += chunk.shadowed;
        }
        Ok(match chunk.end {
            ChunkEnd::Next(ref pass) => Some(pass.clone()),
            ChunkEnd::Table { rows, without_key } => {
                // If two rows share an id, and therefore a hash, equal counts could hide a hash whose row was deleted.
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
    pub(super) fn finish(mut self, cursor: &mut Cursor) -> Result<Vec<Notice>> {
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
