//! Reads rows of the log as changes.
//!
//! A change can refer to earlier log rows of the same statement, which hold the old values of the changed row. The
//! earlier rows are looked up in the log and not kept in memory, so a batch can end at any row.
//!
//! | Module | Purpose |
//! |---|---|
//! | `compare` | Find the rows of a table that differ from their stored hashes |
//! | `rows` | Compare one row with its stored hash |
//! | `stale` | Find the documents of a query that logged changes have made stale |
//! | `documents` | Compare the stale documents, or all documents, with their stored hashes |
//! | `range_source` | Read a range of rows or documents, and look up an id, for a read-only capture |
//! | `inherited` | Read the keys in the log of an earlier outbox |

pub(crate) mod compare;
pub(crate) mod documents;
pub(crate) mod inherited;
pub(crate) mod range_source;
mod rows;
pub(crate) mod stale;

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::ops::ControlFlow;
use std::sync::Arc;

use rusqlite::Connection;

use super::emit::scan::{Emitted, Scan};
use super::log::emit_table::LOG_OP;
use super::log::layout::{self, Entry, Layout};
use super::log::row::{self, Row};
use super::log::{self, BATCH_BYTES, FIRST_VALUE, Position, STEP};
use super::store::{HiddenColumns, State};
use crate::common::plan::Image;
use compare::Chunk;
use outboxd_event::Millis;
use outboxd_store::sqlite::error::{Result, Step};
use outboxd_store::sqlite::sql_value::OwnedValue;
use stale::StaleDocuments;

const UNIX_EPOCH_DAY: f64 = 2_440_587.5;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Operation {
    /// The inserted row may have replaced a row with the same key.
    Insert,
    Update,
    Delete,
}

#[derive(Debug)]
pub(super) struct Change {
    pub(super) layout: Arc<Layout>,
    pub(super) operation: Operation,
    pub(super) row: Row,
    /// The previous values of the row, with `image = "both"`.
    pub(super) before: Option<Vec<OwnedValue>>,
    pub(super) at: Millis,
    /// Identifies the log row. The event id is derived from this number.
    pub(super) origin: u64,
    /// The `headers_json` of the event, if a table handler has made the change.
    pub(super) headers: Option<String>,
}

/// The changes in consecutive rows of the log.
#[derive(Debug, Default)]
pub(crate) struct Changes {
    pub(super) changes: Vec<Change>,
    /// The position of the last log row in the batch.
    pub(crate) position: Position,
    /// The total [size](log::size) of the log rows.
    pub(crate) bytes: usize,
    /// The rows of the emit table whose events belong between these changes.
    pub(crate) emitted: Emitted,
    /// The batch reaches the end of the log and the end of the emit table.
    pub(crate) is_complete: bool,
    /// A log row is missing, or was written by triggers whose layout the outbox does not know.
    pub(super) has_gap: bool,
    /// The logged columns that the events must omit.
    pub(crate) hidden: HiddenColumns,
    /// The captures whose triggers logged a placeholder for a column that exists. The affected changes are removed from
    /// the batch, and a comparison finds them instead.
    pub(super) valueless: BTreeSet<i64>,
    /// The changes to rows whose key is NULL, by the id of the layout.
    pub(super) keyless: BTreeMap<i64, KeylessRows>,
    /// The stale documents that have not been evaluated.
    pub(super) stale: Vec<StaleDocuments>,
    /// For each query, the stale documents that were evaluated in the same snapshot.
    pub(super) documents: Vec<Chunk>,
}

/// The changes to those rows of one table whose key is NULL.
#[derive(Debug)]
pub(super) struct KeylessRows {
    pub(super) layout: Arc<Layout>,
    /// The batch has an earlier change of the table, which gets an event.
    pub(super) follows_keyed_change: bool,
    pub(super) inserted: u64,
    pub(super) is_updated: bool,
    deleted: u64,
}

impl KeylessRows {
    /// Returns the number of rows with a NULL key after these changes, given the number `before` the changes.
    pub(super) fn apply_to(&self, before: u64) -> u64 {
        let most = (before + self.inserted).max(self.is_updated.into());
        most.saturating_sub(self.deleted)
    }
}

/// A row of the log.
struct Logged {
    seq: i64,
    at: f64,
    replaced: Vec<i64>,
    headers: Option<String>,
    values: Vec<OwnedValue>,
}

impl Logged {
    fn read(row: &rusqlite::Row<'_>, width: usize) -> rusqlite::Result<Self> {
        let note = row.get_ref(3)?.as_str().unwrap_or_default();
        let (replaced, headers) = match note.split_once(log::HEADERS) {
            Some((list, json)) => (list, Some(json.to_owned())),
            None => (note, None),
        };
        let replaced = replaced.split(',').filter_map(|seq| seq.parse().ok()).collect();
        let values = (FIRST_VALUE..FIRST_VALUE + width)
            .map_while(|index| row.get_ref(index).ok())
            .map(OwnedValue::from)
            .collect();
        Ok(Self { seq: row.get(0)?, at: row.get(2).unwrap_or(UNIX_EPOCH_DAY), replaced, headers, values })
    }

    fn key(&self, layout: &Layout) -> &[OwnedValue] {
        &self.values[..layout.key_len().min(self.values.len())]
    }
}

impl Change {
    /// Returns the approximate memory that the values of the change take.
    fn size(&self) -> usize {
        self.row.values.iter().chain(self.before.iter().flatten()).map(|value| row::size(value.as_value())).sum()
    }
}

fn to_millis(julian_day: f64) -> Millis {
    ((julian_day - UNIX_EPOCH_DAY) * 86_400_000.0).round() as Millis
}

fn op(row: &rusqlite::Row<'_>) -> i64 {
    row.get(1).unwrap_or(0)
}

impl Changes {
    /// Reads the next batch, of at most `limit` rows.
    pub(crate) fn read(
        conn: &Connection,
        layouts: &HashMap<i64, Arc<Layout>>,
        after: Position,
        limit: usize,
        mut emit_table: Scan<'_>,
    ) -> Result<Self> {
        let mut statement =
            conn.prepare_cached("SELECT * FROM outboxd_changes WHERE seq > ?1 ORDER BY seq").step(STEP)?;
        let mut rows = statement.query([after.seq]).step(STEP)?;
        let mut batch = Self { position: after, ..Self::default() };
        let mut count = 0;
        let mut bytes = 0;
        while let Some(row) = rows.next().step(STEP)? {
            if count == limit || bytes >= BATCH_BYTES {
                return Ok(Self { emitted: emit_table.finish(), ..batch });
            }
            let is_emitted = op(row) == LOG_OP;
            if is_emitted && batch.take_emitted(&mut emit_table, row)?.is_break() {
                return Ok(Self { emitted: emit_table.finish(), ..batch });
            }
            count += 1;
            batch.bytes += log::size(row);
            let seq = row.get(0).step(STEP)?;
            batch.has_gap |= seq != batch.position.seq + 1;
            batch.position = Position { seq, fingerprint: log::fingerprint(row), ..after };
            if is_emitted {
                continue;
            }
            let (id, entry) = layout::split(op(row));
            let (Some(layout), Some(entry)) = (layouts.get(&id), entry) else {
                batch.has_gap = true;
                continue;
            };
            if !matches!(entry, Entry::Conflicting | Entry::Saved) {
                let start = batch.changes.len();
                let logged = Logged::read(row, layout.width()).step(STEP)?;
                batch.add(conn, layout, entry, logged).step(STEP)?;
                bytes += batch.changes[start..].iter().map(Change::size).sum::<usize>();
            }
        }
        let is_complete = emit_table.take_rest(batch.changes.len())?;
        Ok(Self { is_complete, emitted: emit_table.finish(), ..batch })
    }

    /// Adds the emit table's row that the log row `logged` announces. Its event follows the changes that were read so
    /// far.
    fn take_emitted(&self, emit_table: &mut Scan<'_>, logged: &rusqlite::Row<'_>) -> Result<ControlFlow<()>> {
        let Ok(number) = logged.get(FIRST_VALUE) else { return Ok(ControlFlow::Continue(())) };
        let event_id = logged.get_ref(FIRST_VALUE + 1).step(STEP)?;
        let logged_at = logged.get(2).ok().map(to_millis);
        emit_table.take_logged(number, event_id, logged_at, self.changes.len())
    }

    /// Removes the changes that lack a value although no column has been dropped or renamed. `current_capture` returns
    /// the id of a layout's capture, if the table still has all columns of the layout.
    pub(super) fn remove_valueless(&mut self, current_capture: impl Fn(&Layout) -> Option<i64>) {
        let mut kept = 0;
        self.changes.retain(|change| {
            let lacks_value = change.row.values.iter().any(|value| row::is_absent(value.as_value()));
            let is_suspect = lacks_value && change.operation != Operation::Delete;
            let capture = if is_suspect { current_capture(&change.layout) } else { None };
            match capture {
                Some(_) => self.emitted.remove_change(kept),
                None => kept += 1,
            }
            self.valueless.extend(capture);
            capture.is_none()
        });
    }

    /// Looks up the names of the settings that were logged without their names.
    pub(super) fn look_up_names(&mut self, application: &Connection, state: &State) {
        let mut lookups = BTreeMap::new();
        for Change { layout, row, .. } in &mut self.changes {
            if let Some(lookup) = lookups.entry(layout.id).or_insert_with(|| state.name_lookup(layout)) {
                row.look_up_name(application, layout, lookup);
            }
        }
    }

    /// Returns the ids of the changed rows that have this aggregate type.
    pub(super) fn ids<'a>(&'a self, aggregate_type: &'a str) -> impl Iterator<Item = &'a [u8]> {
        let of_table = self.changes.iter().filter(move |change| change.layout.aggregate_type() == aggregate_type);
        of_table.map(|change| &change.row.id[..])
    }

    fn add_keyless(&mut self, layout: &Arc<Layout>, operation: Operation) {
        let rows = self.keyless.entry(layout.id).or_insert_with(|| KeylessRows {
            layout: layout.clone(),
            follows_keyed_change: self.changes.iter().any(|change| change.layout.id == layout.id),
            inserted: 0,
            is_updated: false,
            deleted: 0,
        });
        match operation {
            Operation::Insert => rows.inserted += 1,
            Operation::Update => rows.is_updated = true,
            Operation::Delete => rows.deleted += 1,
        }
    }

    /// Adds the changes that one row of the log describes.
    fn add(&mut self, conn: &Connection, layout: &Arc<Layout>, entry: Entry, logged: Logged) -> rusqlite::Result<()> {
        let at = to_millis(logged.at);
        let origin = (self.position.fingerprint ^ self.position.log).cast_unsigned();
        let headers = logged.headers.clone();
        let mut push = |operation, values, before| {
            let Some(row) = Row::new(layout, values) else { return self.add_keyless(layout, operation) };
            let headers = headers.clone();
            self.changes.push(Change { layout: layout.clone(), operation, row, before, at, origin, headers });
        };
        if entry == Entry::Deleted {
            let saved = find_saved(conn, layout, &logged)?;
            push(Operation::Delete, saved.unwrap_or_else(|| logged.key(layout).into()), None);
            return Ok(());
        }
        let mut before = None;
        for values in find_replaced(conn, layout, &logged)? {
            if values.starts_with(logged.key(layout)) {
                before = Some(values);
            } else {
                push(Operation::Delete, values, None);
            }
        }
        if entry == Entry::Updated && layout.image() == Image::Both {
            before = find_saved(conn, layout, &logged)?;
        }
        let operation = if entry == Entry::Updated { Operation::Update } else { Operation::Insert };
        push(operation, logged.values, before);
        Ok(())
    }
}

/// Returns the values that a row had before `change`. The same statement has logged the old values, so only log rows
/// with the same time are searched.
fn find_saved(conn: &Connection, layout: &Layout, change: &Logged) -> rusqlite::Result<Option<Vec<OwnedValue>>> {
    let mut statement = conn.prepare_cached("SELECT * FROM outboxd_changes WHERE seq < ?1 ORDER BY seq DESC")?;
    let mut rows = statement.query([change.seq])?;
    while let Some(row) = rows.next()?
        && row.get(2) == Ok(change.at)
    {
        if op(row) == layout.op(Entry::Saved) {
            let saved = Logged::read(row, layout.width())?;
            if saved.key(layout) == change.key(layout) {
                return Ok(Some(saved.values));
            }
        }
    }
    Ok(None)
}

/// A row that a change lists as replaced.
struct Conflict {
    /// The row's latest values, and the `seq` at which the row last conflicted.
    row: Logged,
    /// An earlier change has already deleted or replaced the row.
    is_reported: bool,
}

/// Returns the rows that `change` has replaced, each once and with its latest values.
///
/// The trigger lists every conflicting row that is gone. After a conflicting row was logged, a foreign key may have
/// updated the row, and a nested or an earlier statement may have removed it. This function therefore replays the log
/// from the first conflict up to `change`.
fn find_replaced(conn: &Connection, layout: &Layout, change: &Logged) -> rusqlite::Result<Vec<Vec<OwnedValue>>> {
    let Some(first) = change.replaced.iter().min() else { return Ok(Vec::new()) };
    let mut statement =
        conn.prepare_cached("SELECT * FROM outboxd_changes WHERE seq >= ?1 AND seq < ?2 ORDER BY seq")?;
    let mut rows = statement.query((first, change.seq))?;
    let mut conflicts = Vec::<Conflict>::new();
    while let Some(row) = rows.next()? {
        let (id, entry) = layout::split(op(row));
        if id != layout.id {
            continue;
        }
        let logged = Logged::read(row, layout.width())?;
        for conflict in &mut conflicts {
            conflict.is_reported |= logged.replaced.contains(&conflict.row.seq);
        }
        let earlier = conflicts.iter_mut().find(|conflict| conflict.row.key(layout) == logged.key(layout));
        match (earlier, entry) {
            (Some(conflict), Some(Entry::Deleted)) => conflict.is_reported = true,
            (Some(conflict), Some(Entry::Conflicting)) => *conflict = Conflict { row: logged, is_reported: false },
            (Some(conflict), _) => {
                conflict.row.values = logged.values;
                conflict.is_reported = false;
            }
            (None, _) if change.replaced.contains(&logged.seq) => {
                conflicts.push(Conflict { row: logged, is_reported: false })
            }
            (None, _) => {}
        }
    }
    Ok(conflicts.into_iter().filter(|conflict| !conflict.is_reported).map(|conflict| conflict.row.values).collect())
}
