//! Compares a table with the stored hashes of its rows, one chunk at a time.
//!
//! The first pass reads the table in key order and finds the rows that are new or differ. Every row of the table then has
//! a hash, so if there are as many hashes as rows, none was deleted. Otherwise a second pass looks up each hash's row.
//!
//! A chunk only nominates rows. The transaction that writes it applies the log up to the same snapshot first, and then
//! decides.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;

use rusqlite::{CachedStatement, Connection, OptionalExtension, params_from_iter};
use serde::{Deserialize, Serialize};

use super::changes::{BATCH_BYTES, BATCH_ROWS, Changes};
use super::event::EventKind;
use super::layout::{Layout, logged_columns};
use super::row::{self, Row};
use super::store::{Record, State};
use crate::capture::markers::Scan;
use crate::capture::plan::{TriggerPlan, column};
use crate::capture::{cursor, table};
use crate::sqlite::error::{Result, Step, StoreError};
use crate::sqlite::journal::Journal;
use crate::sqlite::sql_text::quote;
use crate::sqlite::sql_value::OwnedValue;
use crate::sqlite::statements::CachedStatements;

const STEP: &str = "compare a captured table";

/// The most rows that one chunk examines.
pub(crate) const CHUNK_ROWS: usize = 5_000;

/// The most rows that are counted in rollback mode. SQLite counts in one step, for which the application's commits wait.
const MAX_COUNTED_ROWS: u64 = 100_000;

/// An unfinished comparison.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct Comparison {
    pub(super) pass: Pass,
    /// The event for a row without a hash. There is none when a table is first captured without a backfill.
    pub(super) unknown: Option<EventKind>,
    /// The event for a row whose hash differs.
    pub(super) differing: EventKind,
    /// The event for every row, in a backfill.
    pub(super) backfill: Option<EventKind>,
    /// Every row also gets an event of this resync.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) resync: Option<Scan>,
    /// False if the table is compared only because another part of the schema has changed.
    pub(crate) is_urgent: bool,
    /// Such a comparison follows this one.
    pub(super) is_repeated: bool,
    pub(super) findings: Findings,
}

/// What a comparison is reading, and the last row that it has read.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Pass {
    /// Like `Hashes`, before the table is read. The ids of a former key end before the new ones begin.
    FormerKeys(Vec<u8>),
    Table(Vec<OwnedValue>),
    Hashes(Vec<u8>),
}

/// What a comparison has found.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Findings {
    /// The rows of the table that were read.
    pub rows: u64,
    pub created: u64,
    pub updated: u64,
    pub deleted: u64,
    pub snapshots: u64,
    /// The rows that cannot have events, because their key is NULL.
    pub without_key: u64,
}

impl Findings {
    pub fn events(&self) -> u64 {
        self.created + self.updated + self.deleted + self.snapshots
    }

    pub(super) fn count(&mut self, kind: EventKind) {
        *match kind {
            EventKind::Created => &mut self.created,
            EventKind::Updated => &mut self.updated,
            EventKind::Deleted => &mut self.deleted,
            EventKind::Snapshot => &mut self.snapshots,
        } += 1;
    }
}

impl Comparison {
    /// Returns the comparison after a gap.
    pub(super) fn new() -> Self {
        Self {
            pass: Pass::Table(Vec::new()),
            unknown: Some(EventKind::Created),
            differing: EventKind::Updated,
            backfill: None,
            resync: None,
            is_urgent: true,
            is_repeated: false,
            findings: Findings::default(),
        }
    }

    pub(super) fn in_background() -> Self {
        Self { is_urgent: false, ..Self::new() }
    }

    /// Returns whether a row without a hash may be one that the table had when it was first captured.
    pub(super) fn is_baseline(&self) -> bool {
        self.unknown != Some(EventKind::Created)
    }

    /// Returns the comparison that does the work of both this one and the `unfinished` one. `has_gap` is true if changes
    /// were certainly not logged.
    pub(super) fn including(self, unfinished: Option<&Self>, has_gap: bool) -> Self {
        let Some(unfinished) = unfinished else { return self };
        if !self.is_urgent {
            return Self { is_repeated: true, ..unfinished.clone() };
        }
        Self {
            pass: if matches!(unfinished.pass, Pass::FormerKeys(_)) { Pass::FormerKeys(Vec::new()) } else { self.pass },
            // A row that was created in the gap cannot be distinguished from one that was there before.
            unknown: unfinished.unknown.or(has_gap.then_some(EventKind::Snapshot)),
            differing: if unfinished.differing == EventKind::Snapshot { EventKind::Snapshot } else { self.differing },
            backfill: self.backfill.or(unfinished.backfill),
            resync: self.resync.or_else(|| unfinished.resync.clone()),
            findings: Findings { rows: 0, ..unfinished.findings },
            ..self
        }
    }
}

/// What one step of a comparison has read.
#[derive(Debug)]
pub(crate) struct Chunk {
    pub(super) capture: i64,
    pub(super) layout: Arc<Layout>,
    /// Rows of the table that may need an event.
    pub(super) rows: Vec<Row>,
    /// Rows that have a hash and are not in the table. They have only their key.
    pub(super) gone: Vec<(Arc<Layout>, Row)>,
    pub(crate) examined: usize,
    pub(super) end: ChunkEnd,
}

#[derive(Debug)]
pub(super) enum ChunkEnd {
    /// The comparison goes on here.
    Next(Pass),
    /// The table has been read. It has this many rows with a key, if they were counted, and this many without one.
    Table {
        rows: Option<i64>,
        without_key: i64,
    },
    Finished,
}

impl Chunk {
    pub(crate) fn is_empty(&self) -> bool {
        self.rows.is_empty() && self.gone.is_empty()
    }
}

/// Looks up the hashes of one capture.
///
/// The order of most keys is that of their ids, at least in long runs, so a lookup also reads the hashes that follow. It
/// reads more of them if the previous ones were used.
struct StoredHashes<'a> {
    select: CachedStatement<'a>,
    capture: i64,
    /// Consecutive ids with their hashes, and how many of them were used.
    window: Vec<(Vec<u8>, i64)>,
    hits: usize,
}

impl<'a> StoredHashes<'a> {
    const MAX_WINDOW: usize = 128;

    fn new(own: &'a Connection, capture: i64) -> rusqlite::Result<Self> {
        const SELECT: &str = "SELECT id, hash FROM outboxd_log_rows WHERE capture = ?1 AND id >= ?2 ORDER BY id";
        Ok(Self { select: own.prepare_cached(SELECT)?, capture, window: Vec::new(), hits: 0 })
    }

    fn get(&mut self, id: &[u8]) -> rusqlite::Result<Option<i64>> {
        if let Ok(index) = self.window.binary_search_by(|(known, _)| known[..].cmp(id)) {
            self.hits += 1;
            return Ok(Some(self.window[index].1));
        }
        let size = Self::MAX_WINDOW.min(2 + 2 * self.hits);
        let read = |row: &rusqlite::Row<'_>| Ok((row.get_ref(0)?.as_bytes()?.to_vec(), row.get(1)?));
        let following = self.select.query_map((self.capture, row::text(id)), read)?;
        self.window = following.take(size).collect::<rusqlite::Result<_>>()?;
        self.hits = 0;
        Ok(self.window.first().filter(|(known, _)| known == id).map(|(_, hash)| *hash))
    }
}

/// The queries that read one table.
#[derive(Debug)]
pub(crate) struct Scanner {
    plan: TriggerPlan,
    /// The columns of the cursor follow the logged ones.
    select: String,
    find: String,
}

impl Scanner {
    /// The table must be as it was when the record was made.
    pub(crate) fn of(conn: &Connection, record: &Record) -> Result<Self> {
        Self::new(conn, table::trigger_plan(conn, &record.table, &record.spec)?)
    }

    /// # Errors
    /// [`StoreError::Refused`] if the table needs a function or collation that only the application has.
    pub(super) fn new(conn: &Connection, plan: TriggerPlan) -> Result<Self> {
        let cursor = cursor::cursor_columns(&plan).into_iter().map(|(column, _)| column);
        let columns = Vec::from_iter(logged_columns(&plan).into_iter().map(|name| column("x", name)).chain(cursor));
        let select = format!("SELECT {} FROM {} AS x", columns.join(", "), quote(&plan.table));
        let parameters = Vec::from_iter((1..=plan.key.len()).map(|i| format!("?{i}")));
        let find = format!("SELECT {} {}", plan.key_of("x").join(", "), plan.row(&parameters));
        let scanner = Self { plan, select, find };
        for sql in [&scanner.scan(&[]), &scanner.find] {
            if let Err(error) = conn.prepare(sql) {
                return Err(match cursor::missing_definition(&error) {
                    Some(reason) => StoreError::Refused(format!(
                        "only the application can read its rows ({reason}); exclude the column that needs it, or choose \
                         another key"
                    )),
                    None => StoreError::classify(STEP, error),
                });
            }
        }
        Ok(scanner)
    }

    fn scan(&self, after: &[OwnedValue]) -> String {
        format!("{} {} {}", self.select, cursor::where_after(&self.plan, after), cursor::order_by(&self.plan))
    }

    /// Reads the next chunk of the comparison of `capture`, of at most `limit` rows. `changes` are the rest of the log in
    /// the snapshot of `application`, and `own` does not have them yet.
    pub(crate) fn read(
        &self,
        application: &Connection,
        own: &Connection,
        state: &State,
        capture: i64,
        changes: &Changes,
        limit: usize,
    ) -> Result<Chunk> {
        let layout = state.records.get(&capture).and_then(|record| state.layouts.get(&record.layout));
        let (Some(layout), Some(comparison)) = (layout, state.comparison(capture)) else {
            return Err(StoreError::Conflict("the comparison has ended".into()));
        };
        let mut chunk = Chunk {
            capture,
            layout: layout.clone(),
            rows: Vec::new(),
            gone: Vec::new(),
            examined: 0,
            end: ChunkEnd::Finished,
        };
        let _snapshot = own.unchecked_transaction().step(STEP)?;
        chunk.end = match &comparison.pass {
            Pass::Table(after) => {
                let of_table =
                    changes.changes.iter().filter(|change| change.layout.aggregate_type() == layout.aggregate_type());
                let changed = of_table.map(|change| &change.row.id[..]).collect();
                match self.read_table(application, own, (comparison, after), &changed, limit, &mut chunk).step(STEP)? {
                    Some(last) => ChunkEnd::Next(Pass::Table(last)),
                    None => {
                        let is_large = comparison.findings.rows > MAX_COUNTED_ROWS;
                        let would_block = is_large && Journal::of(application)? == Journal::Rollback;
                        self.count(application, !would_block).step(STEP)?
                    }
                }
            }
            Pass::FormerKeys(after) => {
                let last = self.read_hashes(application, own, &state.layouts, after, limit, &mut chunk).step(STEP)?;
                ChunkEnd::Next(last.map_or(Pass::Table(Vec::new()), Pass::FormerKeys))
            }
            Pass::Hashes(after) => {
                let last = self.read_hashes(application, own, &state.layouts, after, limit, &mut chunk).step(STEP)?;
                last.map_or(ChunkEnd::Finished, |last| ChunkEnd::Next(Pass::Hashes(last)))
            }
        };
        Ok(chunk)
    }

    /// Returns the cursor after the chunk, or `None` at the end of the table.
    fn read_table(
        &self,
        application: &Connection,
        own: &Connection,
        (comparison, after): (&Comparison, &[OwnedValue]),
        changed: &HashSet<&[u8]>,
        limit: usize,
        chunk: &mut Chunk,
    ) -> rusqlite::Result<Option<Vec<OwnedValue>>> {
        let layout = chunk.layout.clone();
        let mut known = StoredHashes::new(own, chunk.capture)?;
        let mut statement = application.prepare_cached(&self.scan(after))?;
        let mut rows = statement.query(params_from_iter(after))?;
        let mut id = Vec::new();
        let mut bytes = 0;
        let mut events = 0;
        while let Some(found) = rows.next()? {
            let values = |count| (0..count).map(|index| found.get_ref_unwrap(index));
            row::write_id(values(layout.key_len()), &mut id);
            let hash = row::hash(
                layout
                    .seeds
                    .iter()
                    .copied()
                    .zip(values(layout.width()).inspect(|value| bytes += value.as_bytes().map_or(0, <[u8]>::len))),
            );
            let stored = known.get(&id)?;
            let is_certain = comparison.backfill.is_none() && comparison.resync.is_none() && !changed.contains(&id[..]);
            if stored != Some(hash) || !is_certain {
                let needs_event = stored.is_some() || comparison.unknown.is_some() || !is_certain;
                let kept = if needs_event { layout.width() } else { layout.key_len() };
                events += usize::from(needs_event);
                chunk.rows.push(Row { id: id.clone(), hash, values: values(kept).map(OwnedValue::from).collect() });
            }
            chunk.examined += 1;
            if chunk.examined >= limit || events >= BATCH_ROWS || bytes >= BATCH_BYTES {
                let cursor = layout.width()..found.as_ref().column_count();
                return cursor.map(|index| found.get(index)).collect::<rusqlite::Result<_>>().map(Some);
            }
        }
        Ok(None)
    }

    fn count(&self, conn: &Connection, counts_all: bool) -> rusqlite::Result<ChunkEnd> {
        let count = |condition: &str| {
            conn.fetch_one(&format!("SELECT count(*) FROM {} AS x{condition}", quote(&self.plan.table)), [], |row| {
                row.get::<_, i64>(0)
            })
        };
        let nullable = self.plan.key.iter().filter(|key| key.is_nullable);
        let is_null = Vec::from_iter(nullable.map(|key| format!("{} IS NULL", column("x", &key.name))));
        let without_key = if is_null.is_empty() { 0 } else { count(&format!(" WHERE {}", is_null.join(" OR ")))? };
        let rows = if counts_all { Some(count("")? - without_key) } else { None };
        Ok(ChunkEnd::Table { rows, without_key })
    }

    /// Returns the last id of the chunk, or `None` after the last hash.
    fn read_hashes(
        &self,
        application: &Connection,
        own: &Connection,
        layouts: &HashMap<i64, Arc<Layout>>,
        after: &[u8],
        limit: usize,
        chunk: &mut Chunk,
    ) -> rusqlite::Result<Option<Vec<u8>>> {
        const HASHES: &str = "SELECT id, key, layout FROM outboxd_log_rows WHERE capture = ?1 AND id > ?2 ORDER BY id";
        let mut statement = own.prepare_cached(HASHES)?;
        let mut find = application.prepare_cached(&self.find)?;
        let mut rows = statement.query((chunk.capture, row::text(after)))?;
        let mut found_id = Vec::new();
        while let Some(known) = rows.next()? {
            let id = known.get_ref(0)?.as_bytes()?;
            let key = row::decode_key(id, known.get_ref(1)?.as_bytes()?).unwrap_or_default();
            // The columns of the key may have other types by now.
            let has_id = |found: &rusqlite::Row<'_>| {
                Ok(row::write_id((0..key.len()).map(|index| found.get_ref_unwrap(index)), &mut found_id)
                    && found_id == id)
            };
            if key.len() != self.plan.key.len()
                || find.query_row(params_from_iter(&key), has_id).optional()? != Some(true)
            {
                let layout = layouts.get(&known.get(2)?).unwrap_or(&chunk.layout).clone();
                chunk.gone.push((layout, Row { id: id.into(), hash: 0, values: key }));
            }
            chunk.examined += 1;
            if chunk.examined >= limit || chunk.gone.len() >= BATCH_ROWS {
                return Ok(Some(id.into()));
            }
        }
        Ok(None)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::schema::ddl;

    #[test]
    fn stored_hashes_are_found_in_any_order() {
        // Two captures have the same ids, and every seventh is missing.
        const FILL: &str = "WITH RECURSIVE n (i) AS (SELECT 0 UNION ALL SELECT i + 1 FROM n WHERE i < 1999)
            INSERT INTO outboxd_log_rows SELECT column1, i, i * column1, 0, x'' FROM n, (VALUES (1), (2)) WHERE i % 7";
        let conn = Connection::open_in_memory().unwrap();
        conn.execute_batch(&format!("{}; {FILL}", ddl::LOG_TABLES[2].sql)).unwrap();
        let mut hashes = StoredHashes::new(&conn, 1).unwrap();
        let scattered = (0..2_100).map(|i| i * 811 % 2_100);
        for i in (0..2_100).chain((0..2_100).rev()).chain(scattered).chain([9_999]) {
            let expected = (i < 2_000 && i % 7 != 0).then_some(i);
            assert_eq!(hashes.get(i.to_string().as_bytes()).unwrap(), expected, "{i}");
        }
    }
}
