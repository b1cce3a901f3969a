//! `outboxd_copy_tables`: what the copy knows about each table of each source.

use rusqlite::{Connection, Params, Row, Transaction};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::divergence::Divergence;
use outboxd_capture::markers::End;
use outboxd_capture::spec::contains;
use outboxd_event::{Millis, Seq};
use outboxd_store::outbox::generated_source::is_derived_from;
use outboxd_store::schema::meta::{self, Json, Key};
use outboxd_store::schema::{self, ddl};
use outboxd_store::sqlite::error::{Result, Step};
use outboxd_store::sqlite::statements::CachedStatements;

pub(super) const READ: &str = "read the state of a copy";
pub(super) const WRITE: &str = "record the state of a copy";

/// The aggregate type of the entry which records that this database publishes its own changes to a copied table.
pub(super) const OWN_CHANGES: &str = "";

/// Identifies the events of one table of one source.
#[derive(Clone, Copy, Debug)]
pub(super) struct Origin<'a> {
    /// The table in the copy.
    pub(super) table: &'a str,
    /// The value of the source column, or empty.
    pub(super) label: &'a str,
    pub(super) source: &'a str,
    pub(super) aggregate_type: &'a str,
}

impl<'a> Origin<'a> {
    pub(super) fn params(self) -> [&'a str; 4] {
        [self.table, self.label, self.source, self.aggregate_type]
    }
}

/// The names in a table's events.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Shape {
    pub(super) key: Vec<String>,
    pub(super) columns: Vec<String>,
    /// When the source was known to have them, by its own clock.
    pub(super) at: Millis,
    /// An earlier time since which the copy's columns have not been brought in line, if there is one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) unaltered_since: Option<Millis>,
    /// The columns of which events have omitted values. Only recorded for [`OWN_CHANGES`].
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(super) omitted: Vec<String>,
    /// The source had run when a command recorded it, so its name is final. Only matters until the first event.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(super) has_run: bool,
}

impl Shape {
    pub(super) fn new(key: Vec<String>, columns: Vec<String>, at: Millis) -> Self {
        Self { key, columns, at, unaltered_since: None, omitted: Vec::new(), has_run: false }
    }

    /// Returns whether these are its columns, in any order.
    pub(super) fn has_columns<'a>(&self, mut names: impl Iterator<Item = &'a str> + Clone) -> bool {
        if names.clone().eq(self.columns.iter().map(String::as_str)) {
            return true;
        }
        names.clone().count() == self.columns.len() && names.all(|name| contains(&self.columns, name))
    }

    /// Returns the time before which the source's values may have had types that no longer matter.
    pub(super) fn typed_at(&self) -> Millis {
        self.unaltered_since.unwrap_or(self.at)
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Phase {
    Receiving,
    Sweeping,
    Finished,
    Abandoned,
}

/// The latest resync that has started.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Resync {
    pub(super) id: String,
    /// The version, the time and the stream sequence of its first marker.
    pub(super) version: i64,
    pub(super) at: Millis,
    pub(super) stream_seq: u64,
    /// The position of that marker in the source's outbox, if it is known.
    pub(super) seq: Option<Seq>,
    pub(super) key: Vec<String>,
    pub(super) end: Option<End>,
    pub(super) phase: Phase,
}

impl Resync {
    pub(super) fn is_active(&self) -> bool {
        matches!(self.phase, Phase::Receiving | Phase::Sweeping)
    }
}

/// One table of one source.
#[derive(Clone, Debug)]
pub(super) struct CopiedTable {
    pub(super) id: i64,
    pub(super) table: String,
    pub(super) label: String,
    pub(super) source: String,
    pub(super) aggregate_type: String,
    pub(super) source_column: Option<String>,
    pub(super) shape: Option<Shape>,
    /// The columns that its events had and no longer have.
    pub(super) former_columns: Vec<String>,
    /// False as long as only `copy init` has named it.
    pub(super) has_events: bool,
    /// Other events count the same versions, so a gap in them proves nothing.
    pub(super) shares_versions: bool,
    pub(super) divergence: Option<Divergence>,
    /// The divergence was found after the latest resync had started, which therefore does not end it.
    pub(super) is_recent: bool,
    /// Counts the resyncs that have started.
    pub(super) generation: i64,
    pub(super) resync: Option<Resync>,
    /// The rows of that resync that have been applied.
    pub(super) arrived: u64,
    /// When it last made progress, unless it has ended.
    pub(super) active_at: Option<Millis>,
    pub(super) confirmed_at: Option<Millis>,
}

pub(super) const SELECT: &str = "SELECT id, table_name, label, source, aggregate_type, source_column, shape,
    former_columns, has_events, shares_versions, divergence, is_recent, generation, resync, arrived, active_at,
    confirmed_at FROM outboxd_copy_tables";

pub(super) fn parse<T: DeserializeOwned>(row: &Row<'_>, index: usize) -> Option<T> {
    serde_json::from_str(row.get_ref(index).ok()?.as_str().ok()?).ok()
}

pub(super) fn to_json(value: &impl Serialize) -> String {
    serde_json::to_string(value).expect("the state has only strings as keys")
}

impl CopiedTable {
    fn from_row(row: &Row<'_>) -> rusqlite::Result<Self> {
        Ok(Self {
            id: row.get(0)?,
            table: row.get(1)?,
            label: row.get(2)?,
            source: row.get(3)?,
            aggregate_type: row.get(4)?,
            source_column: row.get(5)?,
            shape: parse(row, 6),
            former_columns: parse(row, 7).unwrap_or_default(),
            has_events: row.get(8)?,
            shares_versions: row.get(9)?,
            divergence: parse(row, 10),
            is_recent: row.get(11)?,
            generation: row.get(12)?,
            resync: parse(row, 13),
            arrived: row.get::<_, i64>(14)?.unsigned_abs(),
            active_at: row.get(15)?,
            confirmed_at: row.get(16)?,
        })
    }

    /// Returns those for which an SQL condition holds, oldest first.
    pub(super) fn select(conn: &Connection, condition: &str, values: impl Params) -> Result<Vec<Self>> {
        conn.fetch_all(&format!("{SELECT} WHERE {condition} ORDER BY +id"), values, Self::from_row).step(READ)
    }

    pub(super) fn get(conn: &Connection, id: i64) -> Result<Option<Self>> {
        Ok(Self::select(conn, "id = ?1", [id])?.pop())
    }

    pub(super) fn find(conn: &Connection, origin: Origin<'_>) -> Result<Option<Self>> {
        const CONDITION: &str = "table_name = ?1 AND label = ?2 AND source = ?3 AND aggregate_type = ?4";
        Ok(Self::select(conn, CONDITION, origin.params())?.pop())
    }

    /// Records that an event of this origin is applied.
    pub(super) fn activate(tx: &Transaction<'_>, origin: Origin<'_>, source_column: Option<&str>) -> Result<Self> {
        const SQL: &str = "INSERT INTO outboxd_copy_tables
                (table_name, label, source, aggregate_type, source_column, has_events) VALUES (?1, ?2, ?3, ?4, ?5, 1)
            ON CONFLICT DO UPDATE SET has_events = 1, source_column = excluded.source_column RETURNING id";
        let is_first = Self::find(tx, origin)?.is_none_or(|known| !known.has_events);
        let [table, label, source, aggregate_type] = origin.params();
        let values = (table, label, source, aggregate_type, source_column);
        let id: i64 = tx.fetch_one(SQL, values, |row| row.get(0)).step(WRITE)?;
        if is_first && aggregate_type != OWN_CHANGES {
            inherit_loss(tx, origin)?;
        }
        tx.fetch_one(&format!("{SELECT} WHERE id = ?1"), [id], Self::from_row).step(READ)
    }

    /// Records that it has had an event after the other names of its source, and the other sources with its name.
    pub(super) fn touch(&self, tx: &Transaction<'_>) -> Result<()> {
        const SQL: &str = "UPDATE outboxd_copy_tables SET recency = latest + 1
            FROM (SELECT max(recency) AS latest FROM outboxd_copy_tables WHERE has_events
                AND (source = ?2 AND label NOT IN ('', ?3) OR table_name = ?4 AND label = ?3 AND source <> ?2))
            WHERE id = ?1 AND recency <= latest";
        tx.execute_cached(SQL, (self.id, &self.source, &self.label, &self.table)).step(WRITE).map(drop)
    }

    /// Returns whether another table of its source writes the same rows, as when a renamed table's name is used again.
    pub(super) fn is_replaced(&self, rivals: &[Self]) -> bool {
        let is_copied = |copy: &Self| copy.aggregate_type != OWN_CHANGES;
        is_copied(self) && rivals.iter().any(|rival| rival.source == self.source && is_copied(rival))
    }

    /// Returns the others whose events write the same rows.
    pub(super) fn rivals(&self, conn: &Connection) -> Result<Vec<Self>> {
        Self::select(
            conn,
            "table_name = ?1 AND label = ?2 AND id <> ?3 AND has_events",
            (&self.table, &self.label, self.id),
        )
    }

    /// Returns the name of its source for the operator.
    pub(super) fn source_name(&self) -> &str {
        if self.label.is_empty() { &self.source } else { &self.label }
    }

    pub(super) fn set_divergence(&self, tx: &Transaction<'_>, divergence: &Divergence) -> Result<()> {
        const SQL: &str = "UPDATE outboxd_copy_tables SET divergence = ?2, is_recent = 1 WHERE id = ?1";
        tx.execute_cached(SQL, (self.id, to_json(divergence))).step(WRITE).map(drop)
    }

    /// Stores the names that its events have now, and remembers those that they have lost, such as the `dropped` ones.
    pub(super) fn set_shape(&self, tx: &Transaction<'_>, shape: &Shape, dropped: &[String]) -> Result<()> {
        const SQL: &str = "UPDATE outboxd_copy_tables SET shape = ?2, former_columns = ?3 WHERE id = ?1";
        let known = self.former_columns.iter().chain(self.shape.iter().flat_map(|old| &old.columns)).chain(dropped);
        let mut former = Vec::from_iter(known.filter(|name| !contains(&shape.columns, name)));
        former.sort_unstable();
        former.dedup();
        // No table has more columns, so this only limits what a forged event can add.
        former.truncate(2_000);
        tx.execute_cached(SQL, (self.id, to_json(shape), to_json(&former))).step(WRITE).map(drop)
    }

    /// Remembers the columns that `others` have published and it does not, because it takes over their rows.
    pub(super) fn inherit_columns<'a>(
        &self,
        tx: &Transaction<'_>,
        others: impl Iterator<Item = &'a Self>,
    ) -> Result<()> {
        let Some(shape) = &self.shape else { return Ok(()) };
        let mut columns = Vec::new();
        for other in others.filter(|other| other.aggregate_type != OWN_CHANGES) {
            columns.extend_from_slice(&other.former_columns);
            columns.extend(other.shape.iter().flat_map(|shape| shape.columns.clone()));
        }
        self.set_shape(tx, shape, &columns)
    }

    /// Stores the state of its resync, which has made progress at `now`.
    pub(super) fn set_resync(&self, tx: &Transaction<'_>, resync: &Resync, now: Millis) -> Result<()> {
        const SQL: &str = "UPDATE outboxd_copy_tables SET resync = ?2, active_at = ?3 WHERE id = ?1";
        tx.execute_cached(SQL, (self.id, to_json(resync), resync.is_active().then_some(now))).step(WRITE).map(drop)
    }

    /// Ends the divergence that a resync has repaired. The table was equal at `confirmed_at`, unless one remains.
    pub(super) fn settle(&self, tx: &Transaction<'_>, confirmed_at: Option<Millis>) -> Result<()> {
        const SQL: &str = "UPDATE outboxd_copy_tables SET divergence = NULL, confirmed_at = coalesce(?2, confirmed_at)
            WHERE id = ?1 AND NOT is_recent";
        const ALL_SETTLED: &str = "DELETE FROM outboxd_meta WHERE key = ?1
            AND NOT EXISTS (SELECT 1 FROM outboxd_copy_tables WHERE has_events AND divergence = outboxd_meta.value)";
        const SOURCE_SETTLED: &str = "DELETE FROM outboxd_meta WHERE key = ?1
            AND NOT EXISTS (SELECT 1 FROM outboxd_copy_tables WHERE source = ?2 AND divergence = outboxd_meta.value)";
        tx.execute_cached(SQL, (self.id, confirmed_at)).step(WRITE)?;
        tx.execute_cached(SOURCE_SETTLED, [removal_key(&self.source).name(), &self.source]).step(WRITE)?;
        tx.execute_cached(ALL_SETTLED, [meta::COPY_MISSED.name()]).step(WRITE).map(drop)
    }

    /// Forgets the versions of its rows, which a running resync relies on.
    pub(super) fn forget_rows(&self, tx: &Transaction<'_>) -> Result<()> {
        tx.execute_cached("DELETE FROM outboxd_copy_rows WHERE copy = ?1", [self.id]).step(WRITE)?;
        self.abandon_resync(tx)
    }

    pub(super) fn abandon_resync(&self, tx: &Transaction<'_>) -> Result<()> {
        let resync = self.resync.clone().filter(Resync::is_active);
        resync.map_or(Ok(()), |resync| self.set_resync(tx, &Resync { phase: Phase::Abandoned, ..resync }, 0))
    }

    pub(super) fn delete(&self, tx: &Transaction<'_>) -> Result<()> {
        self.forget_rows(tx)?;
        tx.execute_cached("DELETE FROM outboxd_copy_tables WHERE id = ?1", [self.id]).step(WRITE).map(drop)
    }
}

pub(super) fn exists(conn: &Connection) -> Result<bool> {
    const SQL: &str = "SELECT count(*) = 2 FROM sqlite_master WHERE type = 'table' AND name IN (?1, ?2)";
    conn.fetch_one(SQL, ddl::COPY_TABLES.map(|table| table.name), |row| row.get(0)).step(READ)
}

/// Creates the tables, which the copies of earlier releases lack.
pub(crate) fn create_tables(tx: &Transaction<'_>) -> Result<()> {
    if exists(tx)? {
        return Ok(());
    }
    // The script of `copy schema` creates only the first. The second is useless without it.
    let [tables, rows] = ddl::COPY_TABLES;
    if schema::stored_sql(tx, tables.name)?.is_none() {
        tx.execute_batch(tables.sql).step(WRITE)?;
    }
    tx.execute_batch(&format!("DROP TABLE IF EXISTS {}; {}", rows.name, rows.sql)).step(WRITE)
}

/// Records that the stream has dropped events, which may be those of any table.
pub(crate) fn record_loss(tx: &Transaction<'_>) -> Result<()> {
    const SQL: &str = "UPDATE outboxd_copy_tables SET divergence = ?1, is_recent = 1 WHERE aggregate_type <> ?2";
    let divergence = to_json(&Divergence::MissedEvents);
    create_tables(tx)?;
    meta::COPY_MISSED.typed().set(tx, &Divergence::MissedEvents)?;
    tx.execute_cached(SQL, [&divergence, OWN_CHANGES]).step(WRITE).map(drop)
}

/// Like [`record_loss`], when the inbox continues at other sequences, which no resync can be compared with.
pub(crate) fn record_new_position(tx: &Transaction<'_>) -> Result<()> {
    const SQL: &str = "UPDATE outboxd_copy_tables
        SET resync = json_set(resync, '$.stream_seq', 0, '$.phase', 'abandoned'), active_at = NULL WHERE json_valid(resync)";
    record_loss(tx)?;
    tx.execute_cached(SQL, []).step(WRITE).map(drop)
}

/// Gives a source what `copy init` has recorded under the source that its database had before its first start. Returns
/// whether there was anything.
pub(super) fn inherit_registration(conn: &Connection, source: &str) -> Result<bool> {
    const IS_KNOWN: &str = "SELECT 1 FROM outboxd_copy_tables WHERE source = ?1";
    const UNUSED: &str =
        "SELECT source FROM outboxd_copy_tables GROUP BY source HAVING NOT max(has_events OR aggregate_type = '')";
    const INHERIT: &str =
        "UPDATE outboxd_copy_tables SET source = ?2, label = iif(label = ?1, ?2, label) WHERE source = ?1";
    if conn.exists(IS_KNOWN, [source]).step(READ)? {
        return Ok(false);
    }
    let unused: Vec<String> = conn.fetch_all(UNUSED, [], |row| row.get(0)).step(READ)?;
    let Some(parent) = unused.iter().find(|parent| is_derived_from(source, parent)) else { return Ok(false) };
    conn.execute_cached(INHERIT, (parent, source)).step(WRITE)?;
    Ok(true)
}

/// Returns whether a table is copied from these events.
pub fn has_source(conn: &Connection, source: &str, aggregate_type: Option<&str>) -> Result<bool> {
    const SQL: &str = "SELECT 1 FROM outboxd_copy_tables WHERE source = ?1 AND aggregate_type = ?2";
    Ok(exists(conn)? && conn.exists(SQL, (source, aggregate_type)).step(READ)?)
}

/// Records that an event will never be applied.
pub fn record_discard(tx: &Transaction<'_>, source: Option<&str>, aggregate_type: Option<&str>) -> Result<()> {
    const SQL: &str =
        "UPDATE outboxd_copy_tables SET divergence = ?3, is_recent = 1 WHERE source = ?1 AND aggregate_type = ?2";
    let divergence = to_json(&Divergence::DiscardedEvents);
    if let (Some(source), Some(aggregate_type)) = (source, aggregate_type)
        && exists(tx)?
        && tx.execute_cached(SQL, (source, aggregate_type, &divergence)).step(WRITE)? == 0
    {
        discard_key(source, aggregate_type).set(tx, &Divergence::DiscardedEvents)?;
    }
    Ok(())
}

fn discard_key(source: &str, aggregate_type: &str) -> Key<Json<Divergence>> {
    meta::COPY_DISCARDED.typed().of(format_args!("{source}\n{aggregate_type}"))
}

/// Records that rows of a source were removed, so that its tables ask for a resync if it is still in use.
pub(super) fn record_removal(tx: &Transaction<'_>, source: &str) -> Result<()> {
    for remaining in CopiedTable::select(tx, "source = ?1 AND has_events AND divergence IS NULL", [source])? {
        remaining.set_divergence(tx, &Divergence::RemovedRows)?;
    }
    removal_key(source).set(tx, &Divergence::RemovedRows)
}

/// The key has no aggregate type, because it applies to every table of the source.
fn removal_key(source: &str) -> Key<Json<Divergence>> {
    discard_key(source, "")
}

/// Gives a table that has had no event yet the losses that were recorded before the copy knew of it.
pub(super) fn inherit_loss(tx: &Transaction<'_>, origin: Origin<'_>) -> Result<()> {
    const SQL: &str =
        "UPDATE outboxd_copy_tables SET divergence = (SELECT value FROM outboxd_meta WHERE key IN (?5, ?6, ?7))
        WHERE table_name = ?1 AND label = ?2 AND source = ?3 AND aggregate_type = ?4 AND divergence IS NULL";
    let [table, label, source, aggregate_type] = origin.params();
    let key = discard_key(source, aggregate_type);
    let removal = removal_key(source);
    let missed = meta::COPY_MISSED;
    let values = (table, label, source, aggregate_type, missed.name(), key.name(), removal.name());
    tx.execute_cached(SQL, values).step(WRITE)?;
    key.delete(tx)
}
