//! The state of an external capture, which is stored in outboxd's own file.
//!
//! | Module | Purpose |
//! |---|---|
//! | `comparison`, `event_kind` | Why a table is compared with its hashes, and how far the comparison has come |
//! | `verified` | When each table was last compared, and what the comparison found |
//! | `stored_hashes` | Look up the hashes of a table's rows |
//! | `read_sets` | The read sets and the stale documents of captured queries |

pub(crate) mod comparison;
pub(crate) mod event_kind;
pub(crate) mod read_sets;
pub(crate) mod segments;
pub(crate) mod stored_hashes;
pub mod verified;

use std::collections::HashMap;
use std::path::PathBuf;
use std::sync::Arc;

use rusqlite::{Connection, Transaction};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::log::Position;
use super::log::emit_table::Mark;
use super::log::install::Schema;
use super::log::layout::Layout;
use super::query::record::QueryRecord;
use crate::common::declared::{Declarations, Survey};
use crate::common::exclusion;
use crate::common::secrets::name_lookup::NameLookup;
use crate::common::spec::CaptureSpec;
use comparison::{Comparison, Purpose};
use outboxd_store::schema::meta::{self, Json, Key};
use outboxd_store::schema::{self, ddl};
use outboxd_store::sqlite::error::{Result, Step, StoreError};
use outboxd_store::sqlite::guest::Locking;
use outboxd_store::sqlite::stamp::FileStamp;
use outboxd_store::sqlite::statements::CachedStatements;

pub(super) const READ: &str = "read the state of the captures";
pub(super) const WRITE: &str = "record the state of the captures";

pub const FILE: Key<Json<CapturedFile>> = meta::CAPTURE_SOURCE.typed();
pub const CURSOR: Key<Json<Cursor>> = meta::CAPTURE_CURSOR.typed();

/// The version of the rules for keys, hashes and secrets.
///
/// Under version 0, a table needed a primary key or a unique constraint on NOT NULL columns, and hashes included the
/// values of virtual columns. Under version 1, rows were examined for secrets only when a table was declared. Up to
/// version 2, the [former rules](crate::common::secrets::SecretRules::Former) for secrets applied. Up to version 3, a
/// generated column was published even if it was computed from a hidden column.
pub(crate) const RULES: u32 = 4;

/// The file that is captured, and the settings that apply to the whole file.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct CapturedFile {
    /// The application's file.
    pub(crate) path: PathBuf,
    /// A random number that identifies this outbox in the log.
    pub(crate) owner: i64,
    /// The declarations that were last applied.
    pub(crate) declarations: Declarations,
    /// The [`RULES`] with which the declarations were applied.
    #[serde(default)]
    pub(crate) rules: u32,
    /// The [triggers](super::log::triggers) must accept the long names of result columns.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(crate) has_long_names: bool,
    /// The file has an emit table that can be read.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(crate) has_emit_table: bool,
    /// The path of this outbox, if the capture is read-only. The path distinguishes a copy of outboxd's file from the
    /// original. A capture with triggers keeps the path in the log's marker instead.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) read_only_outbox: Option<PathBuf>,
    /// Present while newly declared captures cannot begin: the stamp of the application's file when they were declared.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) waiting_since: Option<FileStamp>,
}

/// The reader's progress. Every transaction of the reader writes the cursor.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Cursor {
    /// A counter that each transaction increments. A transaction that was prepared for an earlier revision fails.
    pub(crate) revision: i64,
    /// The last revision that changed the [`CapturedFile`], a [`Record`] or a [`Layout`]. Cached copies of these values
    /// are valid as long as this number stays the same.
    #[serde(rename = "planned")]
    pub(crate) captures_revision: i64,
    /// The last log row that has been read. `None` before the log was first created.
    pub(crate) position: Option<Position>,
    /// The fingerprint of the application's schema for which all triggers are in place. `None` if a new plan is
    /// required.
    pub(crate) schema: Option<i64>,
    /// The last row of the emit table that has been read. `None` while no row of the emit table is known.
    #[serde(rename = "emitted", default, skip_serializing_if = "Option::is_none")]
    pub(crate) emit_mark: Option<Mark>,
}

/// The stored description of one captured table or query.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Record {
    /// The name of the table, or the type of the query.
    pub(crate) table: String,
    pub(crate) spec: CaptureSpec,
    /// The id of the current [`Layout`].
    pub(super) layout: i64,
    /// The hash of the table's schema objects at the time when its triggers were in place. `None` while the triggers
    /// are not in place.
    pub(crate) definition: Option<i64>,
    /// Whether the table has ever had its triggers. Changes that were made before then do not count as missed.
    pub(super) has_begun: bool,
    /// Changes have had no event: the capture began later than it was declared, or an earlier outbox was lost.
    pub(super) has_missed: bool,
    /// The table was removed from the declarations. Its hashes are kept, so that a comparison can find the changes if
    /// the table is declared again.
    #[serde(default)]
    pub(super) is_undeclared: bool,
    /// The key has turned out to contain NULL, so the next plan must choose another key. Until then, logged changes are
    /// ignored. The comparison that follows the plan finds them.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(super) needs_new_key: bool,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) query: Option<Box<QueryRecord>>,
}

impl Record {
    /// Returns whether the logged changes of the table become events.
    pub(super) fn takes_changes(&self) -> bool {
        !self.is_undeclared && !self.needs_new_key && self.query.is_none()
    }

    /// Returns whether the table's schema is unchanged since the table got its triggers, and the key need not be
    /// replaced.
    pub(crate) fn is_current(&self, schema: &Schema) -> bool {
        !self.needs_new_key && self.definition.is_some() && self.definition == self.definition_in(schema)
    }

    /// Returns the hash of the schema objects that the capture depends on, or `None` if they do not exist.
    pub(super) fn definition_in(&self, schema: &Schema) -> Option<i64> {
        match &self.query {
            Some(query) => query.definition(schema),
            None => schema.definition(&self.table),
        }
    }

    /// Returns the tables whose changes the capture needs: the captured table, or the tables that the query reads.
    pub(super) fn tables(&self) -> Vec<&String> {
        self.query.as_ref().map_or_else(|| vec![&self.table], |query| query.tables().collect())
    }

    pub(super) fn has_triggers(&self, schema: &Schema) -> bool {
        self.tables().iter().all(|table| schema.of(table).is_captured())
    }

    /// Returns the name of the table or query for use in messages.
    pub(super) fn label(&self) -> String {
        self.query.as_ref().map_or_else(|| self.table.clone(), |query| query.declared.label())
    }
}

/// The names of columns that events must omit although they are logged, by aggregate type.
pub(crate) type HiddenColumns = HashMap<String, Vec<String>>;

/// The stored state of all captures, without the hashes of the rows.
#[derive(Debug)]
pub(crate) struct State {
    pub(crate) file: CapturedFile,
    pub(crate) cursor: Cursor,
    /// By the id of the capture.
    pub(crate) records: HashMap<i64, Record>,
    pub(crate) layouts: HashMap<i64, Arc<Layout>>,
    /// The unfinished comparisons, each with the id of its capture. Urgent comparisons come first.
    pub(crate) comparisons: Vec<(i64, Comparison)>,
    /// The tables that the last plan has seen, skipped and held back.
    pub(crate) survey: Option<Survey>,
}

fn parse<T: DeserializeOwned>(json: &str) -> Result<T> {
    serde_json::from_str(json).map_err(unreadable)
}

fn unreadable(error: serde_json::Error) -> StoreError {
    StoreError::InvalidCapture(format!(
        "the capture state in outboxd's file cannot be read ({error}); restore a backup of outboxd's file"
    ))
}

fn to_json(value: &impl Serialize) -> String {
    serde_json::to_string(value).expect("the state has only strings as keys")
}

impl CapturedFile {
    pub(crate) fn is_read_only(&self) -> bool {
        self.read_only_outbox.is_some()
    }

    pub(crate) fn locking(&self) -> Locking {
        Locking::of_capture(self.is_read_only())
    }

    /// Returns `None` unless the database has an external capture.
    pub fn read(conn: &Connection) -> Result<Option<Self>> {
        FILE.get(conn)
    }

    pub(super) fn write(&self, tx: &Transaction<'_>) -> Result<()> {
        FILE.set(tx, self)
    }
}

impl Cursor {
    /// Returns whether the position is in a log. This is false before the first plan, and after the plan of a read-only
    /// capture.
    pub fn follows_log(&self) -> bool {
        self.position.is_some_and(|position| position.seq > 0)
    }

    pub fn read(conn: &Connection) -> Result<Self> {
        Ok(CURSOR.get(conn)?.unwrap_or_default())
    }

    pub(super) fn write(&self, tx: &Transaction<'_>) -> Result<()> {
        CURSOR.set(tx, self)
    }

    /// Records that this transaction changes the [`CapturedFile`], a record or a layout, so that cached copies are read
    /// again.
    pub(super) fn invalidate_cached_captures(&mut self) {
        self.captures_revision = self.revision;
    }

    /// Makes the reader plan the captures again, although the schema may be unchanged.
    pub(super) fn require_new_plan(&mut self) {
        self.schema = None;
    }

    /// Makes the reader read the emit table from its start again.
    pub(super) fn rescan_emit_table(&mut self) {
        if self.emit_mark.is_some() {
            self.emit_mark = Some(Mark::LOST);
        }
    }
}

impl State {
    /// Returns `None` unless the database has an external capture. `known` is the result of an earlier call. The parts
    /// of `known` that are still current are not read again.
    pub(crate) fn read(conn: &Connection, known: Option<Self>) -> Result<Option<Self>> {
        let _snapshot = if conn.is_autocommit() { Some(conn.unchecked_transaction().step(READ)?) } else { None };
        let cursor = Cursor::read(conn)?;
        match known {
            Some(known) if known.cursor == cursor => return Ok(Some(known)),
            Some(known)
                if known.cursor.captures_revision == cursor.captures_revision
                    && known.cursor.revision < cursor.revision =>
            {
                return Ok(Some(Self { cursor, comparisons: comparisons(conn)?, ..known }));
            }
            _ => {}
        }
        let Some(file) = CapturedFile::read(conn)? else { return Ok(None) };
        let rows = |sql| conn.fetch_all(sql, [], |row| <(i64, String)>::try_from(row)).step(READ);
        let records =
            rows("SELECT id, record FROM outboxd_log_captures")?.into_iter().map(|(id, json)| Ok((id, parse(&json)?)));
        let layout = |(id, json): (i64, String)| Ok((id, Arc::new(Layout::from_json(id, &json).map_err(unreadable)?)));
        Ok(Some(Self {
            file,
            cursor,
            records: records.collect::<Result<_>>()?,
            layouts: rows("SELECT id, layout FROM outboxd_log_layouts")?
                .into_iter()
                .map(layout)
                .collect::<Result<_>>()?,
            comparisons: comparisons(conn)?,
            survey: Survey::read(conn)?,
        }))
    }

    pub(super) fn comparison(&self, id: i64) -> Option<&Comparison> {
        self.comparisons.iter().find(|(capture, _)| *capture == id).map(|(_, comparison)| comparison)
    }

    /// Returns the comparisons that can run: those that have not failed, and whose tables are currently captured.
    pub(super) fn active_comparisons(&self) -> impl Iterator<Item = &(i64, Comparison)> {
        self.comparisons.iter().filter(|(id, comparison)| {
            comparison.failure.is_none() && self.records.get(id).is_some_and(|record| record.definition.is_some())
        })
    }

    /// Returns the columns that must not reach an event. The log can contain such columns for two reasons: the log is
    /// read before new declarations are applied, and it can still have rows from earlier triggers afterwards.
    pub(crate) fn hidden_by(&self, declarations: &Declarations) -> HiddenColumns {
        let is_applied = self.file.declarations == *declarations;
        let hidden = |Record { table, spec, .. }: &Record| {
            let mut names = exclusion::hidden(spec);
            if !is_applied {
                names.extend(exclusion::about_to_be_hidden(spec, table, declarations));
            }
            (!names.is_empty()).then(|| (spec.aggregate_type.clone(), names))
        };
        self.records.values().filter_map(hidden).collect()
    }

    /// Returns the lookup for the rows of a layout, if they are judged by their names.
    pub(crate) fn name_lookup(&self, layout: &Layout) -> Option<NameLookup> {
        let record = self.records.values().find(|record| record.spec.aggregate_type == layout.aggregate_type())?;
        NameLookup::of(&record.table, &record.spec)
    }

    /// Returns the records of tables with their ids, including the tables that were removed from the declarations.
    pub(super) fn table_records(&self) -> impl Iterator<Item = (i64, &Record)> {
        self.records.iter().map(|(id, record)| (*id, record)).filter(|(_, record)| record.query.is_none())
    }

    /// Returns the queries that are neither refused nor undeclared, ordered by their ids.
    pub(super) fn queries(&self) -> Vec<(i64, &Record, &QueryRecord)> {
        let running = self.records.iter().filter(|(_, record)| record.definition.is_some());
        let mut queries =
            Vec::from_iter(running.filter_map(|(id, record)| Some((*id, record, record.query.as_deref()?))));
        queries.sort_by_key(|(id, ..)| *id);
        queries
    }

    /// Returns whether the last plan was made for these declarations, and by this version of the rules.
    pub(super) fn is_planned_for(&self, declarations: &Declarations) -> bool {
        let has_current_queries = self.queries().iter().all(|(.., query)| query.is_planned_by_this_version());
        self.file.declarations == *declarations && self.file.rules == RULES && has_current_queries
    }

    /// Like [`Self::sorted`], without the queries.
    pub(super) fn sorted_tables(&self) -> Vec<(i64, &Record)> {
        let mut records = self.sorted();
        records.retain(|(_, record)| record.query.is_none());
        records
    }

    /// Returns the records of the declared tables and queries with their ids, ordered by name.
    pub(super) fn sorted(&self) -> Vec<(i64, &Record)> {
        let mut records = Vec::from_iter(self.records.iter().map(|(id, record)| (*id, record)));
        records.retain(|(_, record)| !record.is_undeclared);
        records.sort_by_key(|(_, record)| &record.table);
        records
    }
}

fn comparisons(conn: &Connection) -> Result<Vec<(i64, Comparison)>> {
    const SQL: &str =
        "SELECT id, comparison FROM outboxd_log_captures WHERE comparison IS NOT NULL ORDER BY known_rows";
    let rows: Vec<(i64, String)> = conn.fetch_all(SQL, [], |row| row.try_into()).step(READ)?;
    let mut all =
        rows.into_iter().map(|(id, json)| Ok((id, parse(&json)?))).collect::<Result<Vec<(i64, Comparison)>>>()?;
    all.sort_by_key(|(_, comparison)| comparison.priority);
    Ok(all)
}

pub fn create_tables(tx: &Transaction<'_>) -> Result<()> {
    for table in ddl::LOG_TABLES {
        if schema::stored_sql(tx, table.name)?.is_none() {
            tx.execute_batch(table.sql).step(WRITE)?;
        }
    }
    Ok(())
}

pub(super) fn record(conn: &Connection, id: i64) -> Result<Record> {
    const SQL: &str = "SELECT record FROM outboxd_log_captures WHERE id = ?1";
    parse(&conn.fetch_one(SQL, [id], |row| row.get::<_, String>(0)).step(READ)?)
}

/// Stores a record, and returns the id of its capture. If `id` is `None`, a new capture is created.
pub(super) fn save_record(tx: &Transaction<'_>, id: Option<i64>, record: &Record) -> Result<i64> {
    const SQL: &str = "INSERT INTO outboxd_log_captures (id, aggregate_type, record) VALUES (?1, ?2, ?3)
        ON CONFLICT (id) DO UPDATE SET record = excluded.record RETURNING id";
    const PREVIOUS: &str = "SELECT record FROM outboxd_log_captures WHERE id = ?1";
    if let Some(json) = tx.fetch_optional(PREVIOUS, [id], |row| row.get::<_, String>(0)).step(READ)? {
        exclusion::begin(tx, &parse::<Record>(&json)?.spec, &record.spec)?;
    }
    tx.fetch_one(SQL, (id, &record.spec.aggregate_type, to_json(record)), |row| row.get(0)).step(WRITE)
}

pub(super) fn layout(conn: &Connection, id: i64) -> Result<Layout> {
    const SQL: &str = "SELECT layout FROM outboxd_log_layouts WHERE id = ?1";
    let json: String = conn.fetch_one(SQL, [id], |row| row.get(0)).step(READ)?;
    Layout::from_json(id, &json).map_err(unreadable)
}

pub(super) fn save_layout(tx: &Transaction<'_>, layout: &Layout) -> Result<()> {
    const SQL: &str = "INSERT INTO outboxd_log_layouts (id, layout) VALUES (?1, ?2) ON CONFLICT DO NOTHING";
    tx.execute_cached(SQL, (layout.id, layout.to_json())).step(WRITE).map(drop)
}

pub(super) fn save_comparison(tx: &Transaction<'_>, id: i64, comparison: Option<&Comparison>) -> Result<()> {
    const SQL: &str = "UPDATE outboxd_log_captures SET comparison = ?2 WHERE id = ?1";
    tx.execute_cached(SQL, (id, comparison.map(to_json))).step(WRITE).map(drop)
}

pub(super) fn comparison(conn: &Connection, id: i64) -> Result<Option<Comparison>> {
    const SQL: &str = "SELECT comparison FROM outboxd_log_captures WHERE id = ?1";
    let json: Option<String> = conn.fetch_one(SQL, [id], |row| row.get(0)).step(READ)?;
    json.as_deref().map(parse).transpose()
}

/// Begins a comparison of a capture for `purpose`. The new comparison also does the work of any unfinished comparison.
pub(super) fn begin_comparison(tx: &Transaction<'_>, id: i64, purpose: Purpose) -> Result<()> {
    let unfinished = comparison(tx, id)?;
    save_comparison(tx, id, Some(&Comparison::begin(purpose, unfinished.as_ref())))
}

/// Increments the revision, so that any transaction which the reader has already prepared fails. All code outside the
/// reader that changes the state of the captures must call this function.
pub(super) fn fence(tx: &Transaction<'_>) -> Result<()> {
    let cursor = Cursor::read(tx)?;
    Cursor { revision: cursor.revision + 1, ..cursor }.write(tx)
}

/// Returns the id and the comparison of the capture with this aggregate type.
pub(super) fn find(conn: &Connection, aggregate_type: &str) -> Result<Option<(i64, Option<Comparison>)>> {
    const SQL: &str = "SELECT id, comparison FROM outboxd_log_captures WHERE aggregate_type = ?1";
    let found: Option<(i64, Option<String>)> =
        conn.fetch_optional(SQL, [aggregate_type], |row| row.try_into()).step(READ)?;
    found.map(|(id, json)| Ok((id, json.as_deref().map(parse).transpose()?))).transpose()
}

/// Returns the number of rows that have a hash.
pub(super) fn known_rows(conn: &Connection, id: i64) -> Result<i64> {
    conn.fetch_one("SELECT known_rows FROM outboxd_log_captures WHERE id = ?1", [id], |row| row.get(0)).step(READ)
}

/// Removes a capture with its hashes. The version counters stay.
pub(super) fn delete(tx: &Transaction<'_>, id: i64) -> Result<()> {
    verified::forget(tx, id)?;
    read_sets::forget(tx, id)?;
    tx.execute("DELETE FROM outboxd_log_rows WHERE capture = ?1", [id]).step(WRITE)?;
    tx.execute("DELETE FROM outboxd_log_captures WHERE id = ?1", [id]).step(WRITE).map(drop)
}
