//! Reads rows of the log as changes.
//!
//! A change can refer to earlier rows of its statement, for the old values of a row. They are looked up in the log, so a
//! batch can end anywhere.

use std::collections::HashMap;
use std::sync::Arc;

use rusqlite::Connection;

use super::layout::{self, Entry, Layout};
use super::log::{self, FIRST_VALUE, Position, STEP};
use super::row::{self, Row, Value};
use crate::capture::Image;
use crate::event::Millis;
use crate::sqlite::error::{Result, Step};

/// The most log rows, and the most bytes of values, in one batch.
pub(crate) const BATCH_ROWS: usize = 1_000;
pub(super) const BATCH_BYTES: usize = 4 << 20;

const UNIX_EPOCH_DAY: f64 = 2_440_587.5;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Operation {
    /// The row may have replaced one with the same key.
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
    pub(super) before: Option<Vec<Value>>,
    pub(super) at: Millis,
    /// Identifies the log row.
    pub(super) origin: u64,
}

/// The changes in consecutive rows of the log.
#[derive(Debug, Default)]
pub(crate) struct Changes {
    pub(super) changes: Vec<Change>,
    /// The last of those rows.
    pub(crate) position: Position,
    /// They reach the end of the log.
    pub(crate) is_complete: bool,
    /// One of them is from triggers that the outbox does not know.
    pub(super) has_gap: bool,
}

/// A row of the log.
struct Logged {
    seq: i64,
    at: f64,
    replaced: Vec<i64>,
    values: Vec<Value>,
}

impl Logged {
    fn read(row: &rusqlite::Row<'_>, width: usize) -> rusqlite::Result<Self> {
        let replaced =
            row.get_ref(3)?.as_str().unwrap_or_default().split(',').filter_map(|seq| seq.parse().ok()).collect();
        let values =
            (FIRST_VALUE..FIRST_VALUE + width).map_while(|index| row.get_ref(index).ok()).map(Value::from).collect();
        Ok(Self { seq: row.get(0)?, at: row.get(2).unwrap_or(UNIX_EPOCH_DAY), replaced, values })
    }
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
    ) -> Result<Self> {
        let mut statement =
            conn.prepare_cached("SELECT * FROM outboxd_changes WHERE seq > ?1 ORDER BY seq").step(STEP)?;
        let mut rows = statement.query([after.seq]).step(STEP)?;
        let (mut batch, mut count, mut bytes) = (Self { position: after, ..Self::default() }, 0, 0);
        while let Some(row) = rows.next().step(STEP)? {
            if count == limit || bytes >= BATCH_BYTES {
                return Ok(batch);
            }
            count += 1;
            batch.position = Position { seq: row.get(0).step(STEP)?, fingerprint: log::fingerprint(row), ..after };
            let (id, entry) = layout::split(op(row));
            let (Some(layout), Some(entry)) = (layouts.get(&id), entry) else {
                batch.has_gap = true;
                continue;
            };
            if !matches!(entry, Entry::Conflicting | Entry::Saved) {
                let start = batch.changes.len();
                batch.add(conn, layout, entry, Logged::read(row, layout.width()).step(STEP)?).step(STEP)?;
                let values = batch.changes[start..]
                    .iter()
                    .flat_map(|change| change.row.values.iter().chain(change.before.iter().flatten()));
                bytes += values.map(|value| row::size(value.get())).sum::<usize>();
            }
        }
        Ok(Self { is_complete: true, ..batch })
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.changes.is_empty()
    }

    fn add(
        &mut self,
        conn: &Connection,
        layout: &Arc<Layout>,
        entry: Entry,
        mut logged: Logged,
    ) -> rusqlite::Result<()> {
        let at = ((logged.at - UNIX_EPOCH_DAY) * 86_400_000.0).round() as Millis;
        let origin = (self.position.fingerprint ^ self.position.log).cast_unsigned();
        let mut push = |operation, values, before| {
            // A row whose key is NULL has no events.
            let change = |row| Change { layout: layout.clone(), operation, row, before, at, origin };
            self.changes.extend(Row::new(layout, values).map(change));
        };
        let key = layout.key_len().min(logged.values.len());
        if entry == Entry::Deleted {
            let saved = find_saved(conn, layout, &logged)?;
            logged.values.truncate(key);
            push(Operation::Delete, saved.unwrap_or(logged.values), None);
            return Ok(());
        }
        let mut before = None;
        for values in find_replaced(conn, layout, &logged)? {
            if values[..key] == logged.values[..key] {
                before = Some(values);
            } else {
                push(Operation::Delete, values, None);
            }
        }
        if entry == Entry::Updated && layout.image() == Image::Both {
            before = find_saved(conn, layout, &logged)?;
        }
        push(if entry == Entry::Updated { Operation::Update } else { Operation::Insert }, logged.values, before);
        Ok(())
    }
}

/// Calls `visit` for the rows before `change` that its statement may have logged, latest first, until it returns false.
fn look_back(
    conn: &Connection,
    change: &Logged,
    mut visit: impl FnMut(&rusqlite::Row<'_>) -> rusqlite::Result<bool>,
) -> rusqlite::Result<()> {
    let mut statement = conn.prepare_cached("SELECT * FROM outboxd_changes WHERE seq < ?1 ORDER BY seq DESC")?;
    let mut rows = statement.query([change.seq])?;
    while let Some(row) = rows.next()?
        && row.get(2) == Ok(change.at)
        && visit(row)?
    {}
    Ok(())
}

/// Returns the values that a row had before `change`.
fn find_saved(conn: &Connection, layout: &Layout, change: &Logged) -> rusqlite::Result<Option<Vec<Value>>> {
    let mut found = None;
    look_back(conn, change, |row| {
        if op(row) == layout.op(Entry::Saved) {
            let saved = Logged::read(row, layout.width())?.values;
            found =
                saved.iter().take(layout.key_len()).eq(change.values.iter().take(layout.key_len())).then_some(saved);
        }
        Ok(found.is_none())
    })?;
    Ok(found)
}

/// Returns the rows that `change` has replaced, each once and with its latest values.
///
/// The trigger also lists a conflicting row whose deletion is in the log, with `recursive_triggers` or if an earlier
/// statement ran in the same millisecond. That row is left out.
fn find_replaced(conn: &Connection, layout: &Layout, change: &Logged) -> rusqlite::Result<Vec<Vec<Value>>> {
    let Some(first) = change.replaced.iter().min().copied() else { return Ok(Vec::new()) };
    let (mut replaced, mut settled) = (Vec::new(), Vec::new());
    look_back(conn, change, |row| {
        let seq: i64 = row.get(0)?;
        let is_listed = change.replaced.contains(&seq);
        if is_listed || op(row) == layout.op(Entry::Deleted) {
            let values = Logged::read(row, layout.width())?.values;
            let key = values[..layout.key_len().min(values.len())].to_vec();
            if is_listed && !settled.contains(&key) {
                replaced.push(values);
            }
            settled.push(key);
        }
        Ok(seq > first)
    })?;
    replaced.reverse();
    Ok(replaced)
}
