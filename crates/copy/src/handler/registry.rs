//! What `copy init` and `copy schema` record about a source for the table handler, and what `copy compare` reads.

use rusqlite::{Connection, Transaction};

use super::binding;
use super::displaced;
use super::divergence::Divergence;
use super::hidden;
use super::state::{self, CopiedTable, OWN_CHANGES, Origin, READ, Shape, WRITE, to_json};
use super::target::TargetTable;
use outboxd_capture::markers::Start;
use outboxd_capture::spec::contains;
use outboxd_event::Millis;
use outboxd_inbox::handlers::HandlerError;
use outboxd_store::schema::{self, ddl};
use outboxd_store::sqlite::error::{Result, Step};
use outboxd_store::sqlite::sql_text::{literal, quote};
use outboxd_store::sqlite::statements::CachedStatements;

/// Which of the source's tables a copy is given.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Extent {
    /// All that it has. Earlier events of any other are those of a table that is gone.
    All,
    /// All that can be copied now.
    Available,
    /// These. If the copy is new, it skips all others.
    Selected,
    /// These, beside whatever it has.
    Additional,
}

/// A table of a source as it is now.
#[derive(Clone, Debug)]
pub(crate) struct Registration {
    /// The table in the copy.
    pub(crate) table: String,
    /// The source column and its value.
    pub(crate) label: Option<(String, String)>,
    pub(crate) source: String,
    pub(crate) has_run: bool,
    pub(crate) aggregate_type: String,
    pub(crate) names: Start,
    /// What the source has, and no event will bring.
    pub(crate) gap: Option<Divergence>,
}

/// Returns a script that records the tables of a source at the time `now`. SQLite 3.35 can run it, also repeatedly.
///
/// It alters no table. If a column may have been renamed, or the copy has one that the source no longer publishes, the
/// script keeps the known columns, so that the events still show the change.
pub(crate) fn script(tables: &[Registration], extent: Extent, now: Millis) -> String {
    const IS_SELECTION: &str = "NOT EXISTS (SELECT 1 FROM outboxd_copy_tables)\n    \
        OR EXISTS (SELECT 1 FROM outboxd_copy_tables WHERE is_selected)";
    const NEXT_SHAPE: &str = "CASE WHEN shape IS NULL THEN excluded.shape
    WHEN EXISTS (SELECT value FROM json_each(shape, '$.columns')
            EXCEPT SELECT value FROM json_each(excluded.shape, '$.columns'))
        AND EXISTS (SELECT value FROM json_each(excluded.shape, '$.columns')
            EXCEPT SELECT value FROM json_each(shape, '$.columns')) THEN shape
    WHEN EXISTS (SELECT value FROM json_each(shape, '$.columns')
            INTERSECT SELECT name FROM pragma_table_info(table_name)
            EXCEPT SELECT value FROM json_each(excluded.shape, '$.columns')) THEN shape
    ELSE json_set(excluded.shape, '$.unaltered_since',
        coalesce(json_extract(shape, '$.unaltered_since'), json_extract(shape, '$.at'))) END";
    let listed_at = if extent == Extent::All { now } else { 0 };
    let is_selected = if extent == Extent::Selected { IS_SELECTION } else { "0" };
    let row = |table: &Registration| {
        let Start { key, columns, .. } = table.names.clone();
        let origin = table.origin().params().map(literal).join(", ");
        let column = table.label.as_ref().map_or("NULL".into(), |(column, _)| literal(column));
        let shape = Shape { has_run: table.has_run, ..Shape::new(key, columns, now) };
        format!("({origin}, {column},\n    {}, {listed_at}, {is_selected})", literal(&to_json(&shape)))
    };
    let is_complete = matches!(extent, Extent::All | Extent::Available);
    format!(
        "{};\n{}INSERT INTO outboxd_copy_tables\n    \
         (table_name, label, source, aggregate_type, source_column, shape, listed_at, is_selected) VALUES\n{}\n\
         ON CONFLICT DO UPDATE SET listed_at = max(listed_at, excluded.listed_at), shape = {NEXT_SHAPE}\n    \
         WHERE shape IS NULL OR json_extract(shape, '$.at') <= {now};\n",
        ddl::COPY_TABLES[0].sql.replacen("CREATE TABLE", "CREATE TABLE IF NOT EXISTS", 1),
        if is_complete { "UPDATE outboxd_copy_tables SET is_selected = 0 WHERE is_selected;\n" } else { "" },
        Vec::from_iter(tables.iter().map(row)).join(",\n")
    )
}

/// Returns a script that records the gaps of those tables which have had no event. It runs after the [`script`].
pub(crate) fn gap_script(tables: &[Registration]) -> String {
    let statement = |table: &Registration| {
        let divergence = literal(&to_json(table.gap.as_ref()?));
        let origin = table.origin().params().map(literal).join(", ");
        Some(format!(
            "UPDATE outboxd_copy_tables SET divergence = {divergence}, is_recent = 1\n    \
             WHERE (table_name, label, source, aggregate_type) = ({origin}) AND NOT has_events AND divergence IS NULL;\n"
        ))
    };
    tables.iter().filter_map(statement).collect()
}

/// Like running the [`script`], but also records the current columns, and remembers those that the tables have lost.
/// With `alters`, the tables are about to be brought in line.
pub(crate) fn register(
    tx: &Transaction<'_>,
    tables: &[Registration],
    extent: Extent,
    alters: bool,
    now: Millis,
) -> Result<()> {
    const ELSEWHERE: &str = "table_name <> ?1 AND label = ?2 AND source = ?3 AND aggregate_type = ?4";
    state::create_tables(tx)?;
    let mut new = Vec::new();
    for table in tables {
        let Some(copy) = CopiedTable::find(tx, table.origin())? else {
            new.push(table.origin());
            continue;
        };
        let Start { key, columns, .. } = table.names.clone();
        if let Some(column) = columns.iter().find(|name| contains(&copy.former_columns, name)) {
            copy.set_divergence(tx, &Divergence::ReturnedColumn { column: column.clone() })?;
        } else if let Some(divergence) =
            find_stale_column(tx, &copy, &columns).map_err(HandlerError::into_store_error)?
        {
            copy.set_divergence(tx, copy.divergence.as_ref().unwrap_or(&divergence))?;
        }
        let unaltered_since = if alters { None } else { copy.shape.as_ref().map(Shape::typed_at) };
        copy.set_shape(tx, &Shape { unaltered_since, ..Shape::new(key, columns, now) }, &[])?;
    }
    tx.execute_batch(&script(tables, extent, now)).step(WRITE)?;
    for origin in new {
        state::inherit_loss(tx, origin)?;
    }
    // The events of a renamed table no longer go to the one that has taken its name.
    for table in tables {
        let Origin { table: name, label, source, aggregate_type } = table.origin();
        for former in CopiedTable::select(tx, ELSEWHERE, [name, label, source, aggregate_type])? {
            let Some(heir) = tables.iter().find(|other| other.table.eq_ignore_ascii_case(&former.table)) else {
                continue;
            };
            former.delete(tx)?;
            if let Some(heir) = CopiedTable::find(tx, heir.origin())? {
                heir.set_divergence(tx, &Divergence::Altered)?;
            }
        }
    }
    Ok(())
}

/// Returns a divergence if the copy has values in a former column of its source, given the `current` ones.
fn find_stale_column(
    conn: &Connection,
    copy: &CopiedTable,
    current: &[String],
) -> std::result::Result<Option<Divergence>, HandlerError> {
    let Some(table) = TargetTable::read(conn, &copy.table)? else { return Ok(None) };
    let vanished = copy.shape.iter().flat_map(|shape| &shape.columns).filter(|name| !contains(current, name));
    hidden::find_stale_column(conn, copy, &table, vanished)
}

/// Makes the copy skip the events of all tables that it does not have, if it has no others than these.
pub(crate) fn select_only(tx: &Transaction<'_>, tables: &[String]) -> Result<()> {
    const IS_PRESENT: &str = "table_name IN (SELECT name FROM sqlite_master WHERE type = 'table')";
    if CopiedTable::select(tx, IS_PRESENT, [])?.iter().all(|copy| contains(tables, &copy.table)) {
        for copy in &CopiedTable::select(tx, &format!("NOT {IS_PRESENT}"), [])? {
            copy.delete(tx)?;
        }
        tx.execute_batch("UPDATE outboxd_copy_tables SET is_selected = 1").step(WRITE)?;
    }
    Ok(())
}

/// Renames a table of the copy, and keeps what is known about it.
pub(crate) fn rename(tx: &Transaction<'_>, from: &str, to: &str) -> Result<()> {
    const SQL: &str = "UPDATE outboxd_copy_tables SET table_name = ?2 WHERE table_name = ?1";
    // A displaced row names its table.
    let displaced = displaced::remove_where(tx, from, |_| Ok(true)).map_err(HandlerError::into_store_error)?;
    for former in &CopiedTable::select(tx, "table_name = ?1", [to])? {
        former.delete(tx)?;
    }
    tx.execute_batch(&format!("ALTER TABLE {} RENAME TO {}", quote(from), quote(to))).step(WRITE)?;
    tx.execute_cached(SQL, [from, to]).step(WRITE)?;
    if displaced > 0 { record_change(tx, to, &Divergence::Altered, true) } else { Ok(()) }
}

impl Registration {
    fn origin(&self) -> Origin<'_> {
        let label = self.label.as_ref().map_or("", |(_, value)| value);
        Origin { table: &self.table, label, source: &self.source, aggregate_type: &self.aggregate_type }
    }

    /// Returns whether the copy has applied events of this table, under whatever name, or of another under its name.
    pub(crate) fn has_history(&self, conn: &Connection) -> Result<bool> {
        const CONDITION: &str = "has_events AND (table_name = ?1 OR source = ?2 AND aggregate_type = ?3)";
        Ok(!CopiedTable::select(conn, CONDITION, [&self.table, &self.source, &self.aggregate_type])?.is_empty())
    }

    /// Makes this the only source of its rows, and returns the ids of those that are forgotten.
    fn take_over(&self, tx: &Transaction<'_>, now: Millis) -> Result<Vec<String>> {
        const FROM_THE_FUTURE: &str = "DELETE FROM outboxd_copy_rows WHERE copy = ?1 AND at > ?2";
        const ONLY_NAMED: &str = "DELETE FROM outboxd_copy_tables
            WHERE table_name = ?1 AND label = '' AND source <> ?2 AND aggregate_type <> ?3 AND NOT has_events";
        let Some(copy) = CopiedTable::find(tx, self.origin())? else { return Ok(Vec::new()) };
        let rivals = copy.rivals(tx)?;
        copy.inherit_columns(tx, rivals.iter())?;
        for rival in &rivals {
            rival.delete(tx)?;
        }
        tx.execute_cached(ONLY_NAMED, [&*self.table, &*self.source, OWN_CHANGES]).step(WRITE)?;
        // The source's clock was set back, and no event could follow these.
        let has_forgotten = tx.execute_cached(FROM_THE_FUTURE, (copy.id, now)).step(WRITE)? > 0;
        if has_forgotten || !rivals.is_empty() || copy.divergence.as_ref().is_some_and(Divergence::needs_alter) {
            copy.abandon_resync(tx)?;
            copy.set_divergence(tx, &Divergence::Altered)?;
        }
        let others =
            rivals.into_iter().filter(|rival| rival.aggregate_type != OWN_CHANGES && rival.source != copy.source);
        Ok(others.map(|rival| rival.source).collect())
    }

    /// Accounts for the events that the table has left out. If it still does so, returns the source that it copies.
    pub(crate) fn bind(&self, tx: &Transaction<'_>, alters: bool) -> Result<Option<String>> {
        if self.label.is_none()
            && let Some(other) = binding::other_source(tx, &self.table, &self.source)?
        {
            return Ok(Some(other));
        }
        if let Some(copy) = CopiedTable::find(tx, self.origin())? {
            binding::require_resync(tx, &copy, alters)?;
        }
        Ok(None)
    }

    /// Makes the copy report the gap, unless it has another reason to.
    pub(crate) fn record_gap(&self, tx: &Transaction<'_>) -> Result<()> {
        let copy = CopiedTable::find(tx, self.origin())?.filter(|copy| copy.divergence.is_none());
        copy.zip(self.gap.as_ref()).map_or(Ok(()), |(copy, gap)| copy.set_divergence(tx, gap))
    }

    /// Returns whether the copy reports that this table may differ.
    pub(crate) fn has_diverged(&self, conn: &Connection) -> Result<bool> {
        Ok(CopiedTable::find(conn, self.origin())?.is_some_and(|copy| copy.divergence.is_some()))
    }
}

/// Makes a source the only one of the rows in these tables, and forgets the tables that it no longer has. Returns a
/// description of each change.
pub(crate) fn take_over(
    tx: &Transaction<'_>,
    tables: &[Registration],
    extent: Extent,
    now: Millis,
) -> Result<Vec<String>> {
    let mut notes = Vec::new();
    for table in tables {
        let forgotten = table.take_over(tx, now)?;
        notes.extend(forgotten.iter().map(|source| {
            format!(
                "{}: the rows of the source {source} are treated as rows of the given source database from now on",
                table.table
            )
        }));
    }
    if extent != Extent::All {
        return Ok(notes);
    }
    let Some(first) = tables.first() else { return Ok(notes) };
    for copy in CopiedTable::select(tx, "source = ?1 AND aggregate_type <> ?2", [&first.source, OWN_CHANGES])? {
        if tables.iter().all(|table| table.aggregate_type != copy.aggregate_type) {
            copy.delete(tx)?;
            notes.push(format!("{}: no longer captured at the source; the table is kept", copy.table));
        }
    }
    Ok(notes)
}

/// Records that a change of a table has left out rows or values of all its sources. Unless it `keeps_key`, what is
/// remembered about its rows no longer applies.
pub(crate) fn record_change(tx: &Transaction<'_>, table: &str, divergence: &Divergence, keeps_key: bool) -> Result<()> {
    for copy in CopiedTable::select(tx, "table_name = ?1 AND aggregate_type <> ?2", [table, OWN_CHANGES])? {
        if keeps_key { copy.abandon_resync(tx) } else { copy.forget_rows(tx) }?;
        copy.set_divergence(tx, divergence)?;
    }
    // A displaced row has the former columns, and the resync brings it again.
    displaced::remove_where(tx, table, |_| Ok(true)).map(drop).map_err(HandlerError::into_store_error)
}

/// What the sources of a table are known to have published.
#[derive(Debug, Default)]
pub(crate) struct KnownColumns {
    /// Those that a source has had and lost, and those that one with events still has.
    former: Vec<String>,
    current: Vec<String>,
    /// The columns before the sources were last registered. `None` for a table that was made by hand or by an earlier
    /// release, until its next event.
    previous: Option<Vec<String>>,
}

impl KnownColumns {
    pub(crate) fn read(conn: &Connection, table: &str) -> Result<Self> {
        const FORMER: &str = "SELECT DISTINCT value FROM outboxd_copy_tables, json_each(former_columns)
            WHERE table_name = ?1 AND aggregate_type <> ?2";
        const CURRENT: &str = "SELECT DISTINCT value FROM outboxd_copy_tables, json_each(shape, '$.columns')
            WHERE table_name = ?1 AND aggregate_type <> ?2 AND has_events";
        const PREVIOUS: &str = "SELECT DISTINCT value FROM outboxd_copy_tables, json_each(shape, '$.columns')
            WHERE table_name = ?1 AND aggregate_type <> ?2";
        const ANY: &str =
            "SELECT 1 FROM outboxd_copy_tables WHERE table_name = ?1 AND aggregate_type <> ?2 AND shape IS NOT NULL";
        let names = |sql| conn.fetch_all(sql, [table, OWN_CHANGES], |row| row.get(0));
        if_present(conn, || {
            let previous = conn.exists(ANY, [table, OWN_CHANGES])?.then(|| names(PREVIOUS)).transpose()?;
            Ok(Self { former: names(FORMER)?, current: names(CURRENT)?, previous })
        })
    }

    /// Reads the columns again, after the sources have been registered.
    pub(crate) fn refreshed(self, conn: &Connection, table: &str) -> Result<Self> {
        Ok(Self { previous: self.previous, ..Self::read(conn, table)? })
    }

    /// Returns whether the table had been registered, or had had an event.
    pub(crate) fn was_copied(&self) -> bool {
        self.previous.is_some()
    }

    /// Returns whether the column was known before the sources were last registered.
    pub(crate) fn was_published(&self, column: &str) -> bool {
        self.previous.as_ref().is_some_and(|previous| contains(previous, column))
    }

    /// Returns whether a source publishes the column or once did, as far as the copy knows.
    pub(crate) fn was_ever_published(&self, column: &str) -> bool {
        self.was_published(column) || contains(&self.former, column)
    }

    pub(crate) fn is_former(&self, column: &str) -> bool {
        contains(&self.former, column) && !contains(&self.current, column)
    }

    /// Returns whether a column that only the copy has may have been a source's until now.
    pub(crate) fn may_have_vanished(&self, column: &str) -> bool {
        self.previous.as_ref().is_none_or(|previous| contains(previous, column))
    }
}

/// Returns whether the copy was made for some tables only.
pub(crate) fn is_selection(conn: &Connection) -> Result<bool> {
    if_present(conn, || conn.exists("SELECT 1 FROM outboxd_copy_tables WHERE is_selected", []))
}

/// Returns whether all tables of a source have been registered at some time, which no earlier release has done.
pub(crate) fn was_listed(conn: &Connection) -> Result<bool> {
    if_present(conn, || conn.exists("SELECT 1 FROM outboxd_copy_tables WHERE listed_at > 0", []))
}

/// Returns the sources whose events have had this value in the source column.
pub(crate) fn sources_of(conn: &Connection, table: &str, label: &str) -> Result<Vec<String>> {
    const SQL: &str = "SELECT source FROM outboxd_copy_tables WHERE table_name = ?1 AND label = ?2";
    if_present(conn, || conn.fetch_all(SQL, [table, label], |row| row.get(0)))
}

/// Returns the source that a table without a source column copies, if it leaves out the events of `source`.
pub(crate) fn other_source(conn: &Connection, table: &str, source: &str) -> Result<Option<String>> {
    if state::exists(conn)? { binding::other_source(conn, table, source) } else { Ok(None) }
}

fn if_present<T: Default>(conn: &Connection, read: impl FnOnce() -> rusqlite::Result<T>) -> Result<T> {
    if schema::stored_sql(conn, ddl::COPY_TABLES[0].name)?.is_some() { read().step(READ) } else { Ok(T::default()) }
}
