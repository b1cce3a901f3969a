//! Inspects and creates our schema. [`meta`] lists the state in `outboxd_meta`.
//!
//! # Invariants
//!
//! - The schema is created in one transaction.
//! - Existing rows are never altered here. Only migrations and upgrades do that.

pub mod captures;
pub mod ddl;
pub mod dependents;
pub mod emit_table;
pub mod frameworks;
pub mod meta;
pub mod migration_tools;
pub mod portable;
pub mod repair;
mod time_triggers;
pub mod versions;
pub mod webhooks;

use std::path::Path;

use rusqlite::{Connection, ToSql, Transaction};

use crate::sqlite::error::{Result, Step, StoreError};
use crate::sqlite::sql_text::{count_keyword, quote};
use crate::sqlite::statements::CachedStatements;
use captures::CAPTURE_TRIGGER_PREFIX;

/// The kind of outbox schema in a database.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum SchemaLayout {
    /// There is no outbox, but there may be application tables.
    Empty,
    /// A classic outbox: a pre-existing table with the conventional layout, which `db migrate` converts.
    Classic,
    /// Our schema, at this version.
    Ours { version: i64 },
    /// A table has one of our names, but neither layout.
    Foreign { table: String, why: String },
}

/// Determines which outbox schema the database has.
pub fn inspect(conn: &Connection) -> Result<SchemaLayout> {
    const STEP: &str = "read the schema";
    let outbox = columns(conn, "outbox_events").step(STEP)?;
    let has_meta = !columns(conn, "outboxd_meta").step(STEP)?.is_empty();
    let has_seq = outbox.iter().any(|c| c == "seq");
    if has_meta {
        let version = meta::SCHEMA_VERSION.get(conn)?;
        return Ok(match version {
            Some(version) if has_seq || version > ddl::VERSION => SchemaLayout::Ours { version },
            // The outbox was dropped, or our tables were copied without their rows. `init` restores what is missing.
            _ if outbox.is_empty() || has_seq => SchemaLayout::Empty,
            _ => foreign("outbox_events", "outboxd_meta exists, but outbox_events does not have outboxd's layout"),
        });
    }
    // An uninstall leaves a classic table. If more of our objects remain, `outboxd_meta` was dropped instead.
    let is_ours = outbox.iter().any(|c| c == "stream_seq") && was_initialized(conn)?;
    if outbox.is_empty() || is_ours {
        return Ok(SchemaLayout::Empty);
    }
    let missing: Vec<&str> =
        ddl::CLASSIC_COLUMNS.into_iter().filter(|c| !outbox.iter().any(|o| o.eq_ignore_ascii_case(c))).collect();
    let is_table = stored_sql(conn, "outbox_events")?.is_some_and(|(kind, _)| kind == "table");
    Ok(match missing.as_slice() {
        [] if is_table => SchemaLayout::Classic,
        [] => foreign("outbox_events", "it is a view"),
        _ => foreign("outbox_events", &format!("it lacks the columns {}", missing.join(", "))),
    })
}

fn foreign(table: &str, why: &str) -> SchemaLayout {
    SchemaLayout::Foreign { table: table.into(), why: why.into() }
}

/// Returns an error unless the database has our schema at the current version.
pub fn require_current(conn: &Connection, path: &Path) -> Result<()> {
    let path = path.to_path_buf();
    match inspect(conn)? {
        SchemaLayout::Ours { version } if version == ddl::VERSION => Ok(()),
        SchemaLayout::Ours { version: found } if versions::is_released(found) => {
            Err(StoreError::Older { path, found, known: ddl::VERSION })
        }
        SchemaLayout::Ours { version } if version < ddl::VERSION => Err(StoreError::Unsuitable {
            path,
            why: format!("it has schema version {version}, which no release wrote; restore a backup"),
        }),
        SchemaLayout::Ours { version: found } => Err(StoreError::Newer { path, found, known: ddl::VERSION }),
        SchemaLayout::Empty => Err(match outbox_of_change_log(conn) {
            Some(outbox) => StoreError::Captured { path, outbox: outbox.into() },
            None if emit_table::exists(conn)? && !was_initialized(conn)? => StoreError::HasEmitTable { path },
            None => StoreError::NoTables { path },
        }),
        SchemaLayout::Classic => Err(StoreError::Classic { path }),
        SchemaLayout::Foreign { table, why } => Err(StoreError::Foreign { path, table, why }),
    }
}

/// Returns the outbox that the first row of a change log names, if the database has such a log.
fn outbox_of_change_log(conn: &Connection) -> Option<String> {
    conn.query_row("SELECT v1 ->> 'outbox' FROM outboxd_changes ORDER BY seq LIMIT 1", [], |row| row.get(0)).ok()
}

/// Creates our tables, indexes and triggers. An existing classic `processed_events` is kept.
pub fn create(tx: &Transaction<'_>, source: &str) -> Result<()> {
    let has_processed = has_processed_table(tx)?;
    for object in ddl::objects() {
        if object.name != ddl::PROCESSED.name || !has_processed {
            tx.execute_batch(object.sql).step("create the tables")?;
        }
    }
    if has_processed {
        meta::PROCESSED_EXISTED.typed().set(tx, &true)?;
    }
    write_meta(tx, source, "init")
}

/// Restores the initial rows of `outboxd_meta` if our tables were emptied, as test suites do.
pub fn ensure_meta(tx: &Transaction<'_>, source: &str) -> Result<()> {
    if meta::SCHEMA_VERSION.exists(tx)? { Ok(()) } else { write_meta(tx, source, "init") }
}

/// Writes the initial rows of `outboxd_meta`. `origin` is the command that created our tables: `init` or `migrate`.
pub fn write_meta(tx: &Transaction<'_>, source: &str, origin: &str) -> Result<()> {
    const SQL: &str = "INSERT INTO outboxd_meta (key, value) VALUES (?1, ?2) ON CONFLICT (key) DO NOTHING";
    const STEP: &str = "initialize outboxd_meta";
    let source = if source.is_empty() { uuid::Uuid::now_v7().to_string() } else { source.to_owned() };
    let now: String = tx.query_row("SELECT strftime('%Y-%m-%d %H:%M:%f', 'now')", [], |row| row.get(0)).step(STEP)?;
    let insert = |key: &str, value: &dyn ToSql| tx.execute(SQL, (key, value)).map(drop).step(STEP);
    insert(meta::SCHEMA_VERSION.name(), &ddl::VERSION)?;
    insert(meta::SOURCE.name(), &source)?;
    insert(meta::EPOCH.name(), &0)?;
    insert(meta::CREATED_AT.name(), &now)?;
    insert(meta::CREATED_BY.name(), &concat!("outboxd ", env!("CARGO_PKG_VERSION")))?;
    insert(meta::ORIGIN.name(), &origin)
}

/// Returns an SQL script equivalent to `db init`, for teams that manage their own migrations. It needs SQLite 3.35 or
/// later, switches the database to WAL mode, and must run only once. It includes the webhook tables, so that the daemon
/// does not have to create them later. See also [`portable::migration_script`].
pub fn script() -> String {
    let statement = |object: &ddl::SchemaObject| format!("{};\n\n", object.sql);
    let objects: String = ddl::objects().map(statement).collect();
    let webhooks: String = webhooks::without_trigger().iter().map(statement).collect();
    format!(
        "-- the tables of outboxd {program} (schema version {version}); SQLite 3.35 or newer\n\
         PRAGMA journal_mode = WAL;\nBEGIN IMMEDIATE;\n\n\
         {objects}\
         -- for webhooks; if these tables are left out, the daemon creates them when the first one is configured\n\
         {webhooks}\
         -- source identifies this outbox; replace it with a name of your own, or keep the random value\n\
         INSERT INTO outboxd_meta (key, value) VALUES ('schema_version', {version}), ('source', lower(hex(randomblob(16)))),\n    \
         ('epoch', 0), ('created_at', strftime('%Y-%m-%d %H:%M:%f', 'now')), ('created_by', 'db schema'), ('origin', 'init');\n\nCOMMIT;\n",
        program = env!("CARGO_PKG_VERSION"),
        version = ddl::VERSION,
    )
}

/// Describes each of our objects that is missing or differs from its current definition.
pub fn differences(conn: &Connection) -> Result<Vec<String>> {
    let mut found = Vec::new();
    for object in repair::expected(conn)? {
        match stored_sql(conn, object.name)? {
            None => found.push(format!("the {} {} is missing", object.kind, object.name)),
            Some((kind, _)) if kind != object.kind => found.push(format!("{} is a {kind}", object.name)),
            Some((_, sql)) if portable::definition(object, &sql).is_some() => {
                found.push(format!("the table {} has a definition that some ORMs cannot parse", object.name));
            }
            // The application may have added columns to these tables.
            Some((_, sql)) if [ddl::OUTBOX.name, ddl::PROCESSED.name].contains(&object.name) => {
                let missing = missing_columns(conn, object, &sql)?;
                if !missing.is_empty() {
                    found.push(format!("the table {} lacks {}", object.name, missing.join(", ")));
                }
            }
            Some((_, sql)) if !object.matches(&sql) => {
                found.push(format!("the {} {} differs from outboxd's definition", object.kind, object.name));
            }
            Some(_) => {}
        }
    }
    Ok(found)
}

/// Repairs the [`differences`] that need no change to rows: missing tables and columns, outdated table definitions, and
/// missing or different indexes, triggers and views. Returns a message for each change.
pub fn repair_all(tx: &Transaction<'_>) -> Result<Vec<String>> {
    const STEP: &str = "repair the schema";
    versions::add_columns(tx)?;
    let mut changes = portable::update_tables(tx)?;
    for object in repair::expected(tx)? {
        match stored_sql(tx, object.name)? {
            Some((_, sql)) if object.kind == "table" || object.matches(&sql) => continue,
            Some((kind, _)) if kind == "table" && has_rows(tx, object.name)? => {
                return Err(StoreError::Refused(format!(
                    "{} is a table with rows, but this outbox needs the name for its {}; rename the table first",
                    object.name, object.kind
                )));
            }
            Some((kind, _)) => tx.execute_batch(&format!("DROP {kind} {}", quote(object.name))).step(STEP)?,
            None => {}
        }
        tx.execute_batch(object.sql).step(STEP)?;
        changes.push(format!("the {} {} was recreated", object.kind, object.name));
    }
    if !changes.is_empty() {
        changes.extend(repair::replace_slower_triggers(tx)?);
    }
    repair::record_debezium(tx)?;
    Ok(changes)
}

fn has_rows(conn: &Connection, table: &str) -> Result<bool> {
    conn.exists(&format!("SELECT 1 FROM {}", quote(table)), []).step("read the schema")
}

fn missing_columns(conn: &Connection, object: &ddl::SchemaObject, sql: &str) -> Result<Vec<String>> {
    if object.name == ddl::OUTBOX.name && count_keyword(sql, "autoincrement") == 0 {
        return Ok(vec!["AUTOINCREMENT".into()]);
    }
    let memory = Connection::open_in_memory().step("compare the schema")?;
    memory.execute_batch(object.sql).step("compare the schema")?;
    let expected = columns(&memory, object.name).step("compare the schema")?;
    let actual = columns(conn, object.name).step("read the schema")?;
    Ok(expected.into_iter().filter(|w| !actual.iter().any(|h| h.eq_ignore_ascii_case(w))).collect())
}

/// Returns whether a compatible `processed_events` table exists. Fails if an incompatible one does.
pub fn has_processed_table(conn: &Connection) -> Result<bool> {
    let found = columns(conn, ddl::PROCESSED.name).step("read the schema")?;
    if found.is_empty() {
        return Ok(false);
    }
    if ["event_id", "processed_at"].iter().all(|c| found.iter().any(|f| f.eq_ignore_ascii_case(c))) {
        return Ok(true);
    }
    Err(StoreError::UnsupportedTable(format!(
        "the database has an incompatible table processed_events (columns {}); rename it first",
        found.join(", ")
    )))
}

/// Creates the example's `assets` table unless it exists. Returns whether it was created.
///
/// # Errors
/// See [`has_assets`].
pub fn create_assets(conn: &Connection) -> Result<bool> {
    if has_assets(conn)? {
        return Ok(false);
    }
    conn.execute_batch(ddl::ASSETS.sql).step("create the assets table")?;
    meta::ASSETS.set(conn, "made by outboxd")?;
    Ok(true)
}

/// Returns whether the example's `assets` table exists.
///
/// # Errors
/// Returns [`StoreError::UnsupportedTable`] if the application has its own table with that name.
pub fn has_assets(conn: &Connection) -> Result<bool> {
    let found = columns(conn, ddl::ASSETS.name).step("read the schema")?;
    let expected = ["asset_id", "name", "material", "version", "updated_at"];
    if found.is_empty() || expected.iter().all(|c| found.iter().any(|f| f == c)) {
        return Ok(!found.is_empty());
    }
    Err(StoreError::UnsupportedTable(format!(
        "the database has an incompatible table assets (columns {}), so the example domain is unavailable; nothing \
         else is affected",
        found.join(", ")
    )))
}

/// Returns SQLite's schema cookie (`PRAGMA schema_version`), which grows with every schema change and in-place restore.
pub fn cookie(conn: &Connection) -> Result<i64> {
    conn.fetch_one("PRAGMA schema_version", [], |r| r.get(0)).step("read PRAGMA schema_version")
}

/// Returns the column names of a table or view in order, or an empty list if it does not exist.
pub fn columns(conn: &Connection, table: &str) -> rusqlite::Result<Vec<String>> {
    conn.fetch_all("SELECT name FROM pragma_table_xinfo(?1) ORDER BY cid", [table], |r| r.get(0))
}

/// Returns the type and SQL of a schema object.
pub fn stored_sql(conn: &Connection, name: &str) -> Result<Option<(String, String)>> {
    const SQL: &str = "SELECT type, coalesce(sql, '') FROM sqlite_master
        WHERE lower(name) = lower(?1) AND type IN ('table', 'view', 'index', 'trigger')";
    conn.fetch_optional(SQL, [name], |r| r.try_into()).step("read the schema")
}

/// Returns the names of all triggers with the capture prefix, whether or not their capture is recorded.
pub fn trigger_names(conn: &Connection) -> Result<Vec<String>> {
    const SQL: &str = "SELECT name FROM sqlite_master WHERE type = 'trigger' AND name GLOB ?1 ORDER BY name";
    conn.fetch_all(SQL, [format!("{}*", CAPTURE_TRIGGER_PREFIX)], |r| r.get(0)).step("read what is captured")
}

/// Returns whether any object remains that only outboxd creates.
pub fn was_initialized(conn: &Connection) -> Result<bool> {
    let exists = |name| stored_sql(conn, name).map(|found| found.is_some());
    let has_view = exists(ddl::EMIT_VIEW.name)? && !emit_table::exists(conn)?;
    Ok(!trigger_names(conn)?.is_empty() || has_view || exists("outboxd_meta")?)
}

/// Tests whether writes succeed, by writing about as much as a batch of leases without leaving any data.
pub fn probe_write(tx: &Transaction<'_>) -> Result<()> {
    meta::TRIAL.set(tx, &vec![0; 65_536])?;
    meta::TRIAL.delete(tx)
}
