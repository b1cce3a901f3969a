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

use rusqlite::types::ValueRef;
use rusqlite::{CachedStatement, Connection, OptionalExtension, params_from_iter};

use super::Changes;
use crate::capture::common::plan::{TriggerPlan, column};
use crate::capture::common::{cursor, table};
use crate::capture::external::log::layout::{Layout, logged_columns};
use crate::capture::external::log::row::{self, Row};
use crate::capture::external::log::triggers::sample_triggers;
use crate::capture::external::log::{BATCH_BYTES, BATCH_ROWS};
use crate::capture::external::store::comparison::{Comparison, Pass};
use crate::capture::external::store::read_sets::Evaluations;
use crate::capture::external::store::stored_hashes::StoredHashes;
use crate::capture::external::store::{Record, State};
use crate::sqlite::error::{Result, Step, StoreError};
use crate::sqlite::key_order::KeyOrder;
use crate::sqlite::sql_text::quote;
use crate::sqlite::sql_value::OwnedValue;
use crate::sqlite::statements::CachedStatements;

const STEP: &str = "compare a captured table";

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
    /// How many of `rows` have no hash yet.
    pub(crate) unknown: u64,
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
            unknown: 0,
            is_read_only,
            end: ChunkEnd::Finished,
            evaluations: Evaluations::default(),
        }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.rows.is_empty() && self.gone.is_empty() && !self.evaluations.changes_faults()
    }
}

/// The queries that read one table.
#[derive(Debug)]
pub(crate) struct Scanner {
    plan: TriggerPlan,
    order: KeyOrder,
    /// The result columns of a scan: the logged columns, followed by the columns of the scan's cursor.
    output: String,
    /// The query that looks up a row by its key.
    find: String,
}

impl Scanner {
    /// The table's schema must be unchanged since the record was made.
    pub(crate) fn of(conn: &Connection, record: &Record) -> Result<Self> {
        Self::new(conn, table::trigger_plan(conn, &record.table, &record.spec, sample_triggers)?)
    }

    /// # Errors
    /// [`StoreError::Refused`] if the table needs a function or collation that only the application has.
    pub(crate) fn new(conn: &Connection, plan: TriggerPlan) -> Result<Self> {
        let order = cursor::key_order(&plan);
        let logged = Vec::from_iter(logged_columns(&plan).into_iter().map(|name| column("x", name)));
        let output = format!("{}, {}", logged.join(", "), order.column_list());
        let scan = format!("SELECT {output} {}", order.all_in_order(cursor::rows_with_key(&plan)).sql());
        let parameters = Vec::from_iter((1..=plan.key.len()).map(|i| format!("?{i}")));
        let find = format!("SELECT {} {}", plan.key_of("x").join(", "), plan.row(&parameters));
        for sql in [&scan, &find] {
            if let Err(error) = conn.prepare(sql) {
                return Err(match cursor::missing_definition(&error) {
                    Some(reason) => StoreError::Refused(format!(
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
        let layout = state.records.get(&capture).and_then(|record| state.layouts.get(&record.layout));
        let Some(layout) = layout else {
            return Err(StoreError::Conflict("the capture of the table ended during its comparison".into()));
        };
        let chunk = Chunk::new(capture, layout.clone(), state.file.is_read_only());
        let scans_table = self.order.scans_table() && matches!(comparison.pass, Pass::Table(_));
        let limit = if scans_table { size.rows_of_table_scan } else { size.rows };
        let mut reader = ChunkReader { scanner: self, application, own, limit, chunk };
        let _snapshot = own.unchecked_transaction().step(STEP)?;
        let end = match &comparison.pass {
            Pass::FormerKeys(after) => match reader.read_hashes(&state.layouts, after).step(STEP)? {
                Some(last) => ChunkEnd::Next(Pass::FormerKeys(last)),
                None => ChunkEnd::Next(Pass::Table(Vec::new())),
            },
            Pass::Table(after) => match reader.read_table(comparison, after, changes).step(STEP)? {
                Some(last) => ChunkEnd::Next(Pass::Table(last)),
                None => self.count(application, size.may_count).step(STEP)?,
            },
            Pass::Hashes(after) => match reader.read_hashes(&state.layouts, after).step(STEP)? {
                Some(last) => ChunkEnd::Next(Pass::Hashes(last)),
                None => ChunkEnd::Finished,
            },
        };
        let mut chunk = Chunk { end, ..reader.chunk };
        if !chunk.rows.is_empty()
            && let Some(lookup) = state.name_lookup(layout)
        {
            chunk.rows.iter_mut().for_each(|row| row.look_up_name(application, layout, &lookup));
        }
        Ok(chunk)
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
}

/// Fills one chunk with at most `limit` rows.
struct ChunkReader<'a> {
    scanner: &'a Scanner,
    application: &'a Connection,
    own: &'a Connection,
    limit: usize,
    chunk: Chunk,
}

impl ChunkReader<'_> {
    /// Looks up the hash of each row. Returns the cursor after the chunk, or `None` at the end of the table.
    fn read_table(
        &mut self,
        comparison: &Comparison,
        after: &[OwnedValue],
        changes: &Changes,
    ) -> rusqlite::Result<Option<Vec<OwnedValue>>> {
        let layout = self.chunk.layout.clone();
        // The logged changes are about to replace the stored hashes of these rows, so a matching hash proves nothing.
        let logged: HashSet<&[u8]> = changes.ids(layout.aggregate_type()).collect();
        let mut hashes = StoredHashes::new(self.own, self.chunk.capture)?;
        let Scanner { plan, order, output, .. } = self.scanner;
        let ranges = order.ranges(self.application, cursor::rows_with_key(plan), after);
        let can_share_ids = !matches!(&plan.key[..], [only] if only.is_rowid);
        let mut nominated = HashSet::new();
        let mut id = Vec::new();
        let mut bytes = 0;
        let mut events = 0;
        ranges.find_map(output, Some(self.limit), |found| {
            let values = |count| (0..count).map(|index| found.get_ref_unwrap(index));
            row::write_id(values(layout.key_len()), &mut id);
            let measured = values(layout.width()).inspect(|value| bytes += row::length(*value));
            let hash = layout.hash(measured);
            let stored = hashes.get(&id)?;
            let is_always_nominated = comparison.sends_every_row() || logged.contains(&id[..]);
            let differs = stored.is_some_and(|stored| stored != hash);
            let is_nominated = is_always_nominated || stored != Some(hash);
            let is_shadowed = if !is_nominated || !can_share_ids {
                false
            } else if differs && self.is_shadowed(&id, values(layout.key_len()))? {
                true
            } else {
                // An earlier row of this chunk may have the same id.
                !nominated.insert(id.clone())
            };
            if is_shadowed {
                self.chunk.shadowed += 1;
            } else if is_nominated {
                let needs_event = is_always_nominated || stored.is_some() || comparison.kind_if_new.is_some();
                let kept = if needs_event { layout.width() } else { layout.key_len() };
                self.chunk.unknown += u64::from(stored.is_none());
                events += usize::from(needs_event);
                self.chunk.rows.push(Row::with_hash(id.clone(), hash, values(kept).map(OwnedValue::from).collect()));
            }
            self.chunk.examined += 1;
            if self.chunk.examined >= self.limit || events >= BATCH_ROWS || bytes >= BATCH_BYTES {
                let cursor = layout.width()..found.as_ref().column_count();
                return Ok(Some(cursor.map(|index| found.get_ref_unwrap(index).into()).collect()));
            }
            Ok(None)
        })
    }

    /// Returns whether the hash of this id belongs to another row of the table, as for the keys `1` and `'1'`.
    fn is_shadowed<'v>(&self, id: &[u8], key: impl Iterator<Item = ValueRef<'v>>) -> rusqlite::Result<bool> {
        const KEY: &str = "SELECT key FROM outboxd_log_rows WHERE capture = ?1 AND id = ?2";
        let key = Vec::from_iter(key.map(OwnedValue::from));
        let stored: Vec<u8> = self.own.fetch_one(KEY, (self.chunk.capture, row::text(id)), |row| row.get(0))?;
        let Some(other) = row::decode_key(id, &stored).filter(|other| *other != key && other.len() == key.len()) else {
            return Ok(false);
        };
        // The column's affinity may convert `other` to `key`, so the lookup must check which of the two rows it has
        // found.
        let is_other = |found: &rusqlite::Row<'_>| {
            Ok(other.iter().enumerate().all(|(index, part)| found.get_ref_unwrap(index) == part.as_value()))
        };
        Ok(self.application.fetch_optional(&self.scanner.find, params_from_iter(&other), is_other)? == Some(true))
    }

    /// Looks up the row of each hash. Returns the last id of the chunk, or `None` after the last hash.
    fn read_hashes(&mut self, layouts: &HashMap<i64, Arc<Layout>>, after: &[u8]) -> rusqlite::Result<Option<Vec<u8>>> {
        const HASHES: &str = "SELECT id, key, layout FROM outboxd_log_rows WHERE capture = ?1 AND id > ?2 ORDER BY id";
        let chunk = &mut self.chunk;
        let mut statement = self.own.prepare_cached(HASHES)?;
        let mut rows = statement.query((chunk.capture, row::text(after)))?;
        let mut find = self.application.prepare_cached(&self.scanner.find)?;
        let mut last = None;
        while let Some(known) = rows.next()? {
            let id = known.get_ref(0)?.as_bytes()?;
            let key = row::decode_key(id, known.get_ref(1)?.as_bytes()?).unwrap_or_default();
            if !self.scanner.finds(&mut find, &key, id)? {
                let layout = layouts.get(&known.get(2)?).unwrap_or(&chunk.layout).clone();
                chunk.gone.push((layout, Row::with_hash(id.into(), 0, key)));
            }
            chunk.examined += 1;
            if chunk.examined >= self.limit || chunk.gone.len() >= BATCH_ROWS {
                last = Some(id.into());
                break;
            }
        }
        self.scanner.remove_existing(self.application, &mut chunk.gone)?;
        Ok(last)
    }
}
