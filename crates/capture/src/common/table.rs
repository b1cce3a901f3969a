//! Reads the definition of a table and decides whether and how it can be captured.

use rusqlite::Connection;

use super::conflicts::UniqueConstraint;
use super::key::{self, KeyFinder};
use super::plan::{TriggerGenerator, TriggerPlan};
use super::spec::{CaptureSpec, contains};
use super::{fallback_key, index_sql, sqlite_limits};
use outboxd_store::schema::captures::is_outboxd_table;
use outboxd_store::schema::{self, ddl, dependents, meta};
use outboxd_store::sqlite::affinity::Affinity;
use outboxd_store::sqlite::definition::TableDefinition;
use outboxd_store::sqlite::error::{Result, Step, StoreError};
use outboxd_store::sqlite::sql_text::{mentions, quote};
use outboxd_store::sqlite::statements::CachedStatements;
use outboxd_store::sqlite::table_info::{self, ColumnInfo, IndexInfo, TableInfo};
use outboxd_store::suggestion::spelling::did_you_mean;

pub(super) const STEP: &str = "read the table to capture";

/// Separates a refusal, which concerns one table, from a failure of the database.
pub(crate) fn split_rejection<T>(result: Result<T>) -> Result<Result<T, String>> {
    match result {
        Err(error) if error.concerns_one_capture() => Ok(Err(error.to_string())),
        other => other.map(Ok),
    }
}

/// Returns the plan for a table. The plan omits the unique indexes for which `generate` would exceed a limit of SQLite.
///
/// # Errors
/// [`StoreError::UnsupportedTable`] with the reason and what to do.
pub(crate) fn trigger_plan(
    conn: &Connection,
    table: &str,
    spec: &CaptureSpec,
    generate: TriggerGenerator,
) -> Result<TriggerPlan> {
    resolve(conn, table, spec, generate).map(|(_, plan)| plan)
}

/// Like [`trigger_plan`], and also returns the record with the key that was chosen.
pub(crate) fn resolve(
    conn: &Connection,
    table: &str,
    spec: &CaptureSpec,
    generate: TriggerGenerator,
) -> Result<(CaptureSpec, TriggerPlan)> {
    let info = capturable(conn, table)?;
    let table = info.name.as_str();
    let columns = columns(conn, table)?;
    let names: Vec<String> = columns.iter().map(|column| column.name.clone()).collect();
    let rowid = if info.is_without_rowid { None } else { key::rowid_name(&columns) };
    let all_indexes = table_info::indexes(conn, table).step(STEP)?;
    let indexes = unique_constraints(conn, table, &all_indexes, &names)?;
    let mut uniques = Vec::from_iter(rowid.map(UniqueConstraint::Rowid));
    uniques.extend(indexes.iter().map(|(_, unique)| unique.clone()));
    let has_rowid_alias = table_info::rowid_alias(&columns, &all_indexes).is_some();
    let finder = KeyFinder { info: &info, columns: &columns, uniques: &uniques, has_rowid_alias };
    let key = finder.key(&spec.key, spec.is_external)?;
    let key_names = Vec::from_iter(key.iter().map(|column| column.name.clone()));
    let rowid_key = key_names.first().filter(|name| !names.contains(name)).cloned();
    let is_primary = columns.iter().all(|column| (column.pk > 0) == key_names.contains(&column.name));
    let spec = CaptureSpec { key: key_names, key_is_primary: is_primary && rowid_key.is_none(), ..spec.clone() };
    if let Some(name) = spec.exclude.iter().find(|name| contains(&spec.key, name)) {
        return refused(format!("{name} is in the key of {table} and cannot be left out"));
    }
    check_outbox_triggers(conn, table)?;
    let is_generated = |name: &String| columns.iter().any(|column| column.is_generated && column.name == *name);
    let uses_generated = uniques.iter().flat_map(UniqueConstraint::columns).any(is_generated);
    let is_real =
        |column: &&ColumnInfo| column.is_generated && Affinity::of(&column.declared, info.is_strict) == Affinity::Real;
    let mut plan = TriggerPlan {
        table: table.to_owned(),
        aggregate_type: spec.aggregate_type.clone(),
        key,
        columns: rowid_key.iter().chain(&names).filter(|name| spec.publishes(name)).cloned().collect(),
        labels: spec.labels.clone(),
        generator_inputs: names.iter().filter(|name| uses_generated && !is_generated(name)).cloned().collect(),
        generated_reals: columns.iter().filter(is_real).map(|column| column.name.clone()).collect(),
        virtual_columns: if spec.is_external { virtual_columns(conn, table, &columns)? } else { Vec::new() },
        all_columns: names,
        uniques,
        omitted_indexes: Vec::new(),
        updates_itself: updates_itself(conn, table)?,
        image: spec.image,
        inbound: spec.inbound,
        skip_unchanged: spec.skip_unchanged,
        by_name: spec.by_name,
        has_metadata: true,
        is_external: spec.is_external,
        record: spec.to_json(),
    };
    sqlite_limits::omit_deep_indexes(&mut plan, &indexes, generate)?;
    Ok((spec, plan))
}

/// Returns the plan for triggers that log only the key of a table. The plan has no aggregate type, so the rows get no
/// events.
pub(crate) fn plan_for_key(conn: &Connection, table: &str, generate: TriggerGenerator) -> Result<TriggerPlan> {
    let mut spec = CaptureSpec {
        columns: column_names(conn, table)?,
        allow_list: Some(Vec::new()),
        is_external: true,
        ..CaptureSpec::default()
    };
    if default_key(conn, table)?.is_empty() {
        spec.key = fallback_key::choose(conn, table, &spec)?;
    }
    trigger_plan(conn, table, &spec, generate)
}

fn virtual_columns(conn: &Connection, table: &str, columns: &[ColumnInfo]) -> Result<Vec<(String, String)>> {
    if columns.iter().all(|column| !column.is_generated || column.is_stored) {
        return Ok(Vec::new());
    }
    let defined = TableDefinition::read(conn, table)?.into_iter().flat_map(|definition| definition.columns);
    let unstored = defined.filter(|column| !column.is_stored);
    Ok(unstored.filter_map(|column| Some((column.name, column.expression?))).collect())
}

fn updates_itself(conn: &Connection, table: &str) -> Result<bool> {
    const SQL: &str = "SELECT 1 FROM pragma_foreign_key_list(?1)
        WHERE \"table\" = ?1 COLLATE NOCASE AND on_delete IN ('SET NULL', 'SET DEFAULT')";
    conn.exists(SQL, [table]).step(STEP)
}

/// Returns the names of a table's columns, if it is of a kind that can be captured.
pub(crate) fn column_names(conn: &Connection, table: &str) -> Result<Vec<String>> {
    schema::columns(conn, &capturable(conn, table)?.name).step(STEP)
}

/// Returns the application's tables, including those that cannot be captured.
pub fn application_tables(conn: &Connection) -> Result<Vec<String>> {
    const SQL: &str = "SELECT name FROM pragma_table_list WHERE schema = 'main' AND type IN ('table', 'virtual')
        AND lower(name) NOT GLOB 'sqlite_*' ORDER BY name";
    let mut names: Vec<String> = conn.fetch_all(SQL, [], |r| r.get(0)).step(STEP)?;
    names.retain(|name| !is_outboxd_table(&name.to_ascii_lowercase()));
    Ok(names)
}

/// Returns whether a table is one that a tool or a variant of SQLite keeps for itself.
pub fn belongs_to_tool(table: &str) -> bool {
    const PREFIXES: [&str; 7] = ["_litestream_", "_litefs_", "_cf_", "libsql_", "crsql_", "__crsql_", "__marmot__"];
    let table = table.to_ascii_lowercase();
    // sqlite-utils writes to `_counts` from triggers on every table, including outboxd's tables. Capturing `_counts`
    // would therefore recurse.
    const ROW_COUNTS: &str = "_counts";
    // Django, Alembic and Prisma rebuild a table under its name with a prefix.
    let is_rebuilt_emit_table = table.ends_with("_outboxd_emit");
    PREFIXES.iter().any(|prefix| table.starts_with(prefix))
        || table.contains("__crsql_")
        || table == ROW_COUNTS
        || is_rebuilt_emit_table
}

/// Returns true for a database of PocketBase, which changes the type of a field by renaming and then dropping its
/// column.
pub(crate) fn is_pocketbase(conn: &Connection) -> Result<bool> {
    const SQL: &str =
        "SELECT count(*) = 2 FROM sqlite_master WHERE type = 'table' AND name IN ('_collections', '_params')";
    conn.query_row(SQL, [], |r| r.get(0)).step(STEP)
}

/// Returns an INSERT, an UPDATE and a DELETE that together fire all triggers of a table.
pub(crate) fn sample_writes(conn: &Connection, table: &str) -> Result<Vec<String>> {
    let columns = columns(conn, table)?;
    let assigned = columns.iter().filter(|column| !column.is_generated);
    let assignments: Vec<String> = assigned.map(|column| format!("{} = NULL", quote(&column.name))).collect();
    let table = quote(table);
    Ok(vec![
        format!("INSERT INTO {table} DEFAULT VALUES"),
        format!("UPDATE {table} SET {}", assignments.join(", ")),
        format!("DELETE FROM {table} WHERE random()"),
    ])
}

pub(crate) fn refused<T>(reason: impl Into<String>) -> Result<T> {
    Err(StoreError::UnsupportedTable(reason.into()))
}

/// Reads a table, and rejects it if it is of a kind that cannot be captured.
fn capturable(conn: &Connection, table: &str) -> Result<TableInfo> {
    let Some(found) = TableInfo::read(conn, table).step(STEP)? else {
        return refused(format!(
            "there is no table {table}; give its name without a schema, and check that this is the application's \
             database{}",
            did_you_mean(table, application_tables(conn)?)
        ));
    };
    let name = &found.name;
    match found.kind.as_str() {
        "table" => {}
        "view" => {
            return refused(format!("{name} is a view, which has no rows of its own; capture its underlying tables"));
        }
        "virtual" => return refused(format!("{name} is a virtual table, which cannot be captured")),
        "shadow" => return refused(format!("{name} belongs to a virtual table, which uses it as internal storage")),
        other => return refused(format!("{name} is of the kind {other}, which cannot be captured")),
    }
    let lower = name.to_ascii_lowercase();
    if is_outboxd_table(&lower) {
        return refused(format!("{name} is a table of outboxd, which cannot be captured"));
    }
    if lower.starts_with("sqlite_") {
        return refused(format!("{name} is a table of SQLite, which can have no triggers"));
    }
    if lower == ddl::ASSETS.name && schema::stored_sql(conn, "outboxd_meta")?.is_some() && meta::ASSETS.exists(conn)? {
        return refused(format!("{name} is the example table of outboxd, whose commands write their own events"));
    }
    if let Some(owner) = unknown_owner(conn, &lower)? {
        return refused(format!("{name} may belong to the virtual table {owner}, whose module outboxd does not have"));
    }
    Ok(found)
}

/// Returns the name of a virtual table that has an unknown module, and that may use `table` as a shadow table.
pub fn unknown_owner(conn: &Connection, table: &str) -> Result<Option<String>> {
    const VIRTUAL: &str = "SELECT name FROM sqlite_master WHERE type = 'table' AND sql LIKE 'CREATE VIRTUAL TABLE%'";
    let names: Vec<String> = conn.fetch_all(VIRTUAL, [], |r| r.get(0)).step(STEP)?;
    let unknown = |name: &String| conn.prepare(&format!("SELECT 1 FROM {}", quote(name))).is_err();
    let owns = |name: &String| table.starts_with(&format!("{}_", name.to_ascii_lowercase()));
    Ok(names.into_iter().find(|name| owns(name) && unknown(name)))
}

pub(super) fn columns(conn: &Connection, table: &str) -> Result<Vec<ColumnInfo>> {
    table_info::columns(conn, table).step(STEP)
}

/// Returns the name and the constraint of each unique index, ordered by name. `names` are the table's columns.
pub(super) fn unique_constraints(
    conn: &Connection,
    table: &str,
    indexes: &[IndexInfo],
    names: &[String],
) -> Result<Vec<(String, UniqueConstraint)>> {
    let mut uniques = Vec::from_iter(indexes.iter().filter(|index| index.is_unique));
    uniques.sort_by_key(|index| &index.name);
    let constraint = |index: &IndexInfo| {
        let name = index.name.clone();
        if let Some(columns) = index.plain_columns(conn).step(STEP)? {
            return Ok((name, UniqueConstraint::Columns(columns)));
        }
        match index.sql(conn).step(STEP)?.and_then(|sql| index_sql::parse(&sql, names)) {
            Some(written) => Ok((name, written)),
            None => refused(format!(
                "cannot parse the unique index {name} of {table}, so rows that OR REPLACE removes because of it \
                 would be missed"
            )),
        }
    };
    uniques.into_iter().map(constraint).collect()
}

pub(crate) fn primary_key(conn: &Connection, table: &str) -> Result<Vec<String>> {
    Ok(columns(conn, table)?.into_iter().filter(|column| column.pk > 0).map(|column| column.name).collect())
}

pub(crate) fn has_primary_key(conn: &Connection, table: &str) -> Result<bool> {
    Ok(!primary_key(conn, table)?.is_empty())
}

/// Returns the key that is used if the options name no key: the primary key, or else the shortest unique constraint
/// that allows no NULL. The result is empty if the table has neither.
pub(crate) fn default_key(conn: &Connection, table: &str) -> Result<Vec<String>> {
    let columns = columns(conn, &capturable(conn, table)?.name)?;
    let mut key = Vec::from_iter(columns.iter().filter(|column| column.pk > 0));
    if key.is_empty() {
        let names = Vec::from_iter(columns.iter().map(|column| column.name.clone()));
        let indexes = table_info::indexes(conn, table).step(STEP)?;
        let uniques =
            Vec::from_iter(unique_constraints(conn, table, &indexes, &names)?.into_iter().map(|(_, unique)| unique));
        key = key::unique_key(&columns, &uniques);
    }
    Ok(key.into_iter().map(|column| column.name.clone()).collect())
}

/// Rejects a table that a trigger on the outbox may write to. Such a write would happen inside the capture trigger, and
/// SQLite does not fire a trigger recursively, so the write would have no event.
fn check_outbox_triggers(conn: &Connection, table: &str) -> Result<()> {
    const SQL: &str =
        "SELECT name, sql FROM sqlite_master WHERE type = 'trigger' AND tbl_name = 'outbox_events' COLLATE NOCASE";
    let triggers: Vec<(String, String)> = conn.fetch_all(SQL, [], |r| r.try_into()).step(STEP)?;
    match triggers.iter().find(|(name, sql)| !dependents::is_ours(name) && mentions(sql, table)) {
        Some((name, _)) => refused(format!(
            "the trigger {name} on outbox_events names {table}, and changes that this trigger makes to {table} would \
             produce no events"
        )),
        None => Ok(()),
    }
}

/// Returns whether a view has this name.
pub(crate) fn is_view(conn: &Connection, name: &str) -> Result<bool> {
    Ok(TableInfo::read(conn, name).step(STEP)?.is_some_and(|found| found.kind == "view"))
}

/// Returns true if one of these columns has another value than its default in some row.
pub(crate) fn differs_from_defaults(conn: &Connection, table: &str, names: &[String]) -> Result<bool> {
    let mut columns = columns(conn, table)?;
    columns.retain(|column| names.contains(&column.name));
    if columns.is_empty() {
        return Ok(false);
    }
    let differs = |column: &ColumnInfo| {
        let default = column.default.as_deref().unwrap_or("NULL");
        format!("{} IS NOT ({default}\n) COLLATE BINARY", quote(&column.name))
    };
    let any: Vec<String> = columns.iter().map(differs).collect();
    let sql = |condition: &str| format!("SELECT 1 FROM {} WHERE {condition}", quote(table));
    // A default or a generated column may need a function that only the application defines. In that case, any row is
    // assumed to differ.
    let statement = conn.prepare(&sql(&any.join(" OR "))).or_else(|_| conn.prepare(&sql("1")));
    statement.and_then(|mut statement| statement.exists([])).step(STEP)
}

pub(crate) fn has_rows(conn: &Connection, table: &str) -> Result<bool> {
    // A table whose key has a collation of the application cannot be read, and counts as having rows.
    let Ok(mut statement) = conn.prepare(&format!("SELECT 1 FROM {}", quote(table))) else { return Ok(true) };
    statement.exists([]).step(STEP)
}

/// Checks that no row has NULL in its key.
pub(crate) fn check_rows(conn: &Connection, plan: &TriggerPlan) -> Result<()> {
    let table = &plan.table;
    for key in plan.key.iter().filter(|key| key.is_nullable) {
        let sql = format!("SELECT count(*) FROM {} WHERE {} IS NULL", quote(table), quote(&key.name));
        let rows: i64 = conn.query_row(&sql, [], |r| r.get(0)).step(STEP)?;
        if rows > 0 {
            return refused(format!(
                "the key {} is NULL in {rows} of the rows of {table}; give them a key first",
                key.name
            ));
        }
    }
    Ok(())
}
