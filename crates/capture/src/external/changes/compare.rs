//! Compares a table with the stored hashes of its rows, one chunk at a time.
//!
//! The first pass reads the table in key order and finds the rows that are new or differ. Every row of the table then
//! has a hash, so if there are as many hashes as rows, no row was deleted. Otherwise a second pass looks up the row of
//! each hash.
//!
//! A chunk only nominates rows, as candidates for an event. The transaction that writes the chunk first applies the log
//! up to the same snapshot, and then decides which of the rows still differ.
//!
//! A false difference would be published, so nothing relies on the order of an index unless its collation is BINARY.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;

use rusqlite::{CachedStatement, Connection, OptionalExtension, params_from_iter};

use super::Changes;
use super::rows::RowComparer;
use crate::common::plan::{TriggerPlan, column};
use crate::common::{cursor, table};
use crate::external::log::BATCH_ROWS;
use crate::external::log::layout::{Layout, logged_columns};
use crate::external::log::row::{self, Row};
use crate::external::log::triggers::sample_triggers;
use crate::external::store::comparison::{Comparison, Pass};
use crate::external::store::read_sets::Evaluations;
use crate::external::store::{Record, State};
use outboxd_store::sqlite::error::{Result, Step, StoreError};
use outboxd_store::sqlite::key_order::KeyOrder;
use outboxd_store::sqlite::sql_text::quote;
use outboxd_store::sqlite::sql_value::OwnedValue;
use outboxd_store::sqlite::statements::CachedStatements;

pub(super) const STEP: &str = "compare a captured table";

/// The most rows that one chunk examines.
pub(crate) const CHUNK_ROWS: usize = 5_000;

/// How much work one chunk may do.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ChunkSize {
    pub(crate) rows: usize,
    /// The row limit for a chunk whose query has to scan the whole table. Such a chunk would be no faster with fewer
    /// rows.
    pub(crate) rows_of_table_scan: usize,
    /// Whether the last chunk may count the table's rows. The count can make the second pass unnecessary, but SQLite
    /// counts in a single step that cannot be split into chunks.
    pub(crate) may_count: bool,
}

/// What one step of a comparison has read.
#[derive(Debug)]
pub(crate) struct Chunk {
    pub(crate) capture: i64,
    pub(crate) layout: Arc<Layout>,
    /// Rows of the table that may need an event.
    pub(crate) rows: Vec<Row>,
    /// Rows that have a hash but are not in the table, each with the layout of its hash. These rows hold only their
    /// key.
    pub(crate) gone: Vec<(Arc<Layout>, Row)>,
    /// How many rows or hashes were read.
    pub(crate) examined: usize,
    /// How many of the examined rows cannot have events, because another row has the same id.
    pub(crate) shadowed: u64,
    /// The capture is read-only, so a difference is an ordinary change and not a change that the triggers have missed.
    pub(crate) is_read_only: bool,
    pub(crate) end: ChunkEnd,
    /// Empty for a table.
    pub(crate) evaluations: Evaluations,
}

#[derive(Debug)]
pub(crate) enum ChunkEnd {
    /// The comparison continues with this pass.
    Next(Pass),
    /// The whole table has been read. `rows` is the number of rows with a key, if they were counted. `without_key` is
    /// the number of rows whose key is NULL.
    Table {
        rows: Option<i64>,
        without_key: i64,
    },
    Finished,
}

impl Chunk {
    pub(crate) fn new(capture: i64, layout: Arc<Layout>, is_read_only: bool) -> Self {
        Self {
            capture,
            layout,
            rows: Vec::new(),
            gone: Vec::new(),
            examined: 0,
            shadowed: 0,
            is_read_only,
            end: ChunkEnd::Finished,
            evaluations: Evaluations::default(),
        }
    }

    /// Returns an empty chunk of a capture.
    pub(crate) fn of(state: &State, capture: i64) -> Result<Self> {
        let layout = state.records.get(&capture).and_then(|record| state.layouts.get(&record.layout));
        let Some(layout) = layout else {
            return Err(StoreError::Conflict("the capture of the table ended during its comparison".into()));
        };
        Ok(Self::new(capture, layout.clone(), state.file.is_read_only()))
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.rows.is_empty() && self.gone.is_empty() && self.evaluations.faults.is_empty()
    }

    /// Looks up the names of the settings among the rows, if the rows lack their names.
    pub(super) fn look_up_names(&mut self, application: &Connection, state: &State) {
        if !self.rows.is_empty()
            && let Some(lookup) = state.name_lookup(&self.layout)
        {
            self.rows.iter_mut().for_each(|row| row.look_up_name(application, &self.layout, &lookup));
        }
    }
}

/// The queries that read one table.
#[derive(Debug)]
pub(crate) struct Scanner {
    pub(super) plan: TriggerPlan,
    order: KeyOrder,
    /// The result columns of a scan: the logged columns, followed by the columns of the scan's cursor.
    output: String,
    /// The query that looks up a row by its key.
    pub(super) find: String,
}

/// Returns the result columns for the values of a row.
pub(super) fn logged_output(plan: &TriggerPlan) -> String {
    Vec::from_iter(logged_columns(plan).into_iter().map(|name| column("x", name))).join(", ")
}

/// Returns the FROM and WHERE clauses for the row whose key is the parameters.
pub(super) fn row_by_key(plan: &TriggerPlan) -> String {
    plan.row(&Vec::from_iter((1..=plan.key.len()).map(|i| format!("?{i}"))))
}

impl Scanner {
    /// The table's schema must be unchanged since the record was made.
    pub(crate) fn of(conn: &Connection, record: &Record) -> Result<Self> {
        Self::new(conn, table::trigger_plan(conn, &record.table, &record.spec, sample_triggers)?)
    }

    /// # Errors
    /// [`StoreError::UnsupportedTable`] if the table needs a function or collation that only the application has.
    pub(crate) fn new(conn: &Connection, plan: TriggerPlan) -> Result<Self> {
        let order = cursor::key_order(&plan);
        let output = format!("{}, {}", logged_output(&plan), order.column_list());
        let scan = format!("SELECT {output} {}", order.all_in_order(cursor::rows_with_key(&plan)).sql());
        let find = format!("SELECT {} {}", plan.key_of("x").join(", "), row_by_key(&plan));
        for sql in [&scan, &find] {
            if let Err(error) = conn.prepare(sql) {
                return Err(match cursor::missing_definition(&error) {
                    Some(reason) => StoreError::UnsupportedTable(format!(
                        "only the application can read its rows ({reason}); exclude the column that needs this \
                         function or collation, or choose another key"
                    )),
                    None => StoreError::classify(STEP, error),
                });
            }
        }
        Ok(Self { plan, order, output, find })
    }

    /// Returns whether a lookup finds the row with this key and id. A result of false does not prove that the row is
    /// gone, because the lookup relies on an index. See [`Self::remove_existing`].
    fn finds(&self, find: &mut CachedStatement<'_>, key: &[OwnedValue], id: &[u8]) -> rusqlite::Result<bool> {
        if key.len() != self.plan.key.len() {
            return Ok(false);
        }
        // The types of the key's columns may have changed since the key was stored.
        let has_same_id = |found: &rusqlite::Row<'_>| {
            let mut found_id = Vec::new();
            let has_id = row::write_id((0..key.len()).map(|index| found.get_ref_unwrap(index)), &mut found_id);
            Ok(has_id && found_id == id)
        };
        Ok(find.query_row(params_from_iter(key), has_same_id).optional()? == Some(true))
    }

    /// Returns whether the table still has a row, given the id and the encoded key that are stored with the row's hash.
    pub(crate) fn has_row(&self, conn: &Connection, id: &[u8], key: &[u8]) -> Result<bool> {
        let mut find = conn.prepare_cached(&self.find).step(STEP)?;
        self.finds(&mut find, &row::decode_key(id, key).unwrap_or_default(), id).step(STEP)
    }

    /// Removes from `gone` the rows that do exist, which a scan without an index shows. A lookup can miss a row if the
    /// key's index is not in the order that this program's collation expects.
    fn remove_existing(&self, conn: &Connection, gone: &mut Vec<(Arc<Layout>, Row)>) -> rusqlite::Result<()> {
        if gone.is_empty() || self.plan.has_binary_key() {
            return Ok(());
        }
        let key = self.plan.key_of("x");
        let sql = format!("SELECT {} FROM {} AS x NOT INDEXED", key.join(", "), quote(&self.plan.table));
        let mut missing: HashSet<Vec<u8>> = gone.iter().map(|(_, row)| row.id.clone()).collect();
        let mut statement = conn.prepare_cached(&sql)?;
        let mut rows = statement.query([])?;
        let mut id = Vec::new();
        while let Some(found) = rows.next()? {
            if row::write_id((0..key.len()).map(|index| found.get_ref_unwrap(index)), &mut id) {
                missing.remove(&id);
            }
        }
        gone.retain(|(_, row)| missing.contains(&row.id));
        Ok(())
    }

    /// Reads the next chunk of the comparison of `capture`. `changes` must be the rest of the log in the snapshot of
    /// `application`. These changes have not been applied to `own` yet.
    pub(crate) fn read(
        &self,
        application: &Connection,
        own: &Connection,
        state: &State,
        (capture, comparison): (i64, &Comparison),
        changes: &Changes,
        size: ChunkSize,
    ) -> Result<Chunk> {
        let mut chunk = Chunk::of(state, capture)?;
        let _snapshot = own.unchecked_transaction().step(STEP)?;
        let mut read_hashes =
            |after| self.read_hashes(application, own, &state.layouts, after, size.rows, &mut chunk).step(STEP);
        let end = match &comparison.pass {
            Pass::FormerKeys(after) => match read_hashes(after)? {
                Some(last) => ChunkEnd::Next(Pass::FormerKeys(last)),
                None => ChunkEnd::Next(Pass::Table(Vec::new())),
            },
            Pass::Table(after) => {
                let layout = chunk.layout.clone();
                let mut rows = RowComparer::new(self, application, own, comparison, chunk).step(STEP)?;
                rows.distrust_hashes(changes.ids(layout.aggregate_type()));
                let last = self.read_table(&mut rows, after, size).step(STEP)?;
                chunk = rows.chunk;
                chunk.look_up_names(application, state);
                match last {
                    Some(last) => ChunkEnd::Next(Pass::Table(last)),
                    None => self.count(application, size.may_count).step(STEP)?,
                }
            }
            // Confirming these deletions would need one long snapshot, which a read-only capture may never get. The
            // rounds that follow this comparison confirm them in short steps.
            Pass::Hashes(_) if state.file.is_read_only() && !self.plan.has_binary_key() => ChunkEnd::Finished,
            Pass::Hashes(after) => match read_hashes(after)? {
                Some(last) => ChunkEnd::Next(Pass::Hashes(last)),
                None => ChunkEnd::Finished,
            },
        };
        Ok(Chunk { end, ..chunk })
    }

    /// Counts the rows without a key. If `counts_all` is true, also counts the rows with a key.
    fn count(&self, conn: &Connection, counts_all: bool) -> rusqlite::Result<ChunkEnd> {
        let count = |clause: &str| -> rusqlite::Result<i64> {
            let sql = format!("SELECT count(*) FROM {} AS x {clause}", quote(&self.plan.table));
            conn.fetch_one(&sql, [], |row| row.get(0))
        };
        let nullable = self.plan.key.iter().filter(|key| key.is_nullable);
        let is_null = Vec::from_iter(nullable.map(|key| format!("{} IS NULL", column("x", &key.name))));
        // NULL sorts first under every collation, so this can use an index.
        let without_key = if is_null.is_empty() { 0 } else { count(&format!("WHERE {}", is_null.join(" OR ")))? };
        let rows = if counts_all { Some(count("NOT INDEXED")? - without_key) } else { None };
        Ok(ChunkEnd::Table { rows, without_key })
    }

    /// Looks up the hash of each row. Returns the cursor after the chunk, or `None` at the end of the table.
    fn read_table(
        &self,
        rows: &mut RowComparer<'_>,
        after: &[OwnedValue],
        size: ChunkSize,
    ) -> rusqlite::Result<Option<Vec<OwnedValue>>> {
        let limit = if self.order.scans_table() { size.rows_of_table_scan } else { size.rows };
        let ranges = self.order.ranges(rows.application, cursor::rows_with_key(&self.plan), after);
        ranges.find_map(&self.output, Some(limit), |found| {
            rows.compare(found)?;
            if rows.chunk.examined >= limit || rows.is_full() {
                let cursor = rows.chunk.layout.width()..found.as_ref().column_count();
                return Ok(Some(cursor.map(|index| found.get_ref_unwrap(index).into()).collect()));
            }
            Ok(None)
        })
    }

    /// Looks up the row of each hash. Returns the last id of the chunk, or `None` after the last hash.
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
        let mut rows = statement.query((chunk.capture, row::text(after)))?;
        let mut find = application.prepare_cached(&self.find)?;
        let mut last = None;
        while let Some(known) = rows.next()? {
            let id = known.get_ref(0)?.as_bytes()?;
            let key = row::decode_key(id, known.get_ref(1)?.as_bytes()?).unwrap_or_default();
            if !self.finds(&mut find, &key, id)? {
                let layout = layouts.get(&known.get(2)?).unwrap_or(&chunk.layout).clone();
                chunk.gone.push((layout, Row::with_hash(id.into(), 0, key)));
            }
            chunk.examined += 1;
            if chunk.examined >= limit || chunk.gone.len() >= BATCH_ROWS {
                last = Some(id.into());
                break;
            }
        }
        self.remove_existing(application, &mut chunk.gone)?;
        Ok(last)
    }
}
