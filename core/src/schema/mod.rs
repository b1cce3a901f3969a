//! Which tables a file has, and making ours in a file without them.
//!
//! Invariants: only [`init`] creates a file · all of it is made in one transaction · existing rows are never altered here
//! (that is `migrate.rs` and `upgrade.rs`).

pub mod check;
pub mod ddl;
pub mod dependents;
pub mod frameworks;
pub mod migrate;
mod portable;
pub mod repair;
pub mod restore;
pub mod takeover;
mod time_triggers;
pub mod tools;
pub mod upgrade;
pub mod upkeep;

use std::path::Path;

use rusqlite::{Connection, ToSql, Transaction};

use crate::sqlite::connection::{self, Access, Settings};
use crate::sqlite::error::{Result, Step, StoreError};
use crate::sqlite::sql_text::{count, quote};
use crate::sqlite::statements::Statements;

/// Whose tables a file has.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Layout {
    /// None of the outbox; perhaps tables of an application.
    Empty,
    /// The classic outbox, to be taken over by `db migrate`.
    Classic,
    /// Ours, at this version.
    Ours { version: i64 },
    /// A table of a name of ours that is neither.
    Foreign { table: String, why: String },
}

/// What [`init`] found and made.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Made {
    /// False where our tables were there already and nothing was changed.
    pub tables: bool,
    /// What of ours was missing and is back, in words; empty where nothing was.
    pub restored: Vec<String>,
    /// The `assets` table was made now.
    pub example: bool,
    /// The identity kept in the database.
    pub source: String,
    /// What had to be done to the file, in words.
    pub notes: Vec<String>,
}

/// Looks at the tables of a file.
pub fn inspect(conn: &Connection) -> Result<Layout> {
    const STEP: &str = "read the schema";
    let outbox = columns(conn, "outbox_events").step(STEP)?;
    let meta = columns(conn, "outboxd_meta").step(STEP)?;
    let has_seq = outbox.iter().any(|c| c == "seq");
    if !meta.is_empty() {
        let version = meta_get(conn, "schema_version")?.and_then(|v| v.parse().ok());
        return Ok(match version {
            Some(version) if has_seq || version > ddl::VERSION => Layout::Ours { version },
            // somebody dropped the outbox, or copied our tables without their rows: `init` brings back what is missing
            _ if outbox.is_empty() || has_seq => Layout::Empty,
            _ => foreign("outbox_events", "outboxd_meta is there, but outbox_events is not the one of outboxd"),
        });
    }
    // what an uninstall leaves is a classic table; where more of ours is left, somebody has dropped `outboxd_meta`
    let is_ours = outbox.iter().any(|c| c == "stream_seq") && restore::has_remains(conn)?;
    if outbox.is_empty() || is_ours {
        return Ok(Layout::Empty);
    }
    let missing: Vec<&str> =
        ddl::CLASSIC_COLUMNS.into_iter().filter(|c| !outbox.iter().any(|o| o.eq_ignore_ascii_case(c))).collect();
    let is_table = stored_sql(conn, "outbox_events")?.is_some_and(|(kind, _)| kind == "table");
    Ok(match missing.as_slice() {
        [] if is_table => Layout::Classic,
        [] => foreign("outbox_events", "it is a view"),
        _ => foreign("outbox_events", &format!("it lacks the columns {}", missing.join(", "))),
    })
}

fn foreign(table: &str, why: &str) -> Layout {
    Layout::Foreign { table: table.into(), why: why.into() }
}

/// Answers with an error unless the file has our tables at this program's version.
pub fn require(conn: &Connection, path: &Path) -> Result<()> {
    let path = path.to_path_buf();
    match inspect(conn)? {
        Layout::Ours { version } if version == ddl::VERSION => Ok(()),
        Layout::Ours { version: found } if upgrade::is_released(found) => {
            Err(StoreError::Older { path, found, known: ddl::VERSION })
        }
        Layout::Ours { version } if version < ddl::VERSION => Err(StoreError::Unsuitable {
            path,
            why: format!(
                "it has schema version {version}, which no release wrote; run `db migrate` of release 1b53c8f first, which \
                 upgrades versions 2 to 4"
            ),
        }),
        Layout::Ours { version: found } => Err(StoreError::Newer { path, found, known: ddl::VERSION }),
        Layout::Empty => Err(StoreError::NoTables { path }),
        Layout::Classic => Err(StoreError::Classic { path }),
        Layout::Foreign { table, why } => Err(StoreError::Foreign { path, table, why }),
    }
}

/// Makes the file where there is none, and our tables where there are none. Where somebody has dropped some of them they are
/// made again, with what can be brought back. Running it again changes nothing.
///
/// `source` is the identity of this outbox; empty: the one that it had, else one is made.
///
/// # Errors
/// [`StoreError::Classic`], [`StoreError::Foreign`], and what [`connection::open`] answers.
pub fn init(path: &Path, source: &str, example: bool) -> Result<Made> {
    let mut opened = connection::open(path, Access::Create, &Settings::default())?;
    let tx = connection::begin(&mut opened.conn, path)?;
    let (tables, restored) = match require(&tx, path) {
        Ok(()) => (false, restore::parts(&tx)?),
        Err(StoreError::NoTables { .. }) if restore::has_remains(&tx)? => (false, restore::outbox(&tx, path, source)?),
        Err(StoreError::NoTables { .. }) => {
            create(&tx, source)?;
            (true, Vec::new())
        }
        Err(StoreError::Older { found, .. }) if upgrade::has_lost_tables(&tx, found)? => (false, restore::parts(&tx)?),
        // it may run before each start of an application, whose version is not the daemon's: that one upgrades the file
        Err(StoreError::Older { .. } | StoreError::Newer { .. } | StoreError::Unsuitable { .. }) => (false, Vec::new()),
        Err(other) => return Err(other),
    };
    let example = example && create_assets(&tx)?;
    let source = meta_get(&tx, "source")?.unwrap_or_default();
    tx.commit().step("commit the new tables")?;
    Ok(Made { tables, restored, example, source, notes: opened.notes })
}

/// Makes our tables, indexes and triggers. A classic `processed_events` that is there already stays.
pub fn create(tx: &Transaction<'_>, source: &str) -> Result<()> {
    for object in ddl::objects() {
        if object.name != ddl::PROCESSED.name || !keep_processed(tx)? {
            tx.execute_batch(object.sql).step("make the tables")?;
        }
    }
    write_meta(tx, source, "init")
}

/// Puts the first rows of `outboxd_meta` back where somebody has emptied our tables, as the cleaner of a test suite does.
pub fn keep_meta(tx: &Transaction<'_>, source: &str) -> Result<()> {
    match meta_get(tx, "schema_version")? {
        Some(_) => Ok(()),
        None => write_meta(tx, source, "init"),
    }
}

/// The first rows of `outboxd_meta`; `origin` is how our tables came into the file: `init` or `migrate`.
pub(crate) fn write_meta(tx: &Transaction<'_>, source: &str, origin: &str) -> Result<()> {
    const SQL: &str = "INSERT INTO outboxd_meta (key, value) VALUES ('schema_version', ?1), ('source', ?2),
        ('epoch', 0), ('created_at', strftime('%Y-%m-%d %H:%M:%f', 'now')), ('created_by', ?3), ('origin', ?4)
        ON CONFLICT (key) DO NOTHING";
    let source = if source.is_empty() { uuid::Uuid::now_v7().to_string() } else { source.to_owned() };
    let version = concat!("outboxd ", env!("CARGO_PKG_VERSION"));
    tx.execute(SQL, (ddl::VERSION, source, version, origin)).step("write the first settings").map(drop)
}

/// Everything that `db init` makes, as a script for teams that keep their own migrations. Plays with any SQLite from
/// 3.35 on; to be run once, on a file in WAL mode.
pub fn script() -> String {
    let objects: String = ddl::objects().map(|object| format!("{};\n\n", object.sql)).collect();
    format!(
        "-- the tables of outboxd {program} (schema version {version}); SQLite 3.35 or newer\n\
         PRAGMA journal_mode = WAL;\nBEGIN IMMEDIATE;\n\n\
         {objects}\
         -- source: the identity of this outbox; give it a name of your own, or keep the random one\n\
         INSERT INTO outboxd_meta (key, value) VALUES ('schema_version', {version}), ('source', lower(hex(randomblob(16)))),\n    \
         ('epoch', 0), ('created_at', strftime('%Y-%m-%d %H:%M:%f', 'now')), ('created_by', 'db schema'), ('origin', 'init');\n\nCOMMIT;\n",
        program = env!("CARGO_PKG_VERSION"),
        version = ddl::VERSION,
    )
}

/// Objects of ours that are missing from the file or differ from what this program makes.
pub fn differences(conn: &Connection) -> Result<Vec<String>> {
    let mut found = Vec::new();
    for object in repair::expected(conn)? {
        match stored_sql(conn, object.name)? {
            None => found.push(format!("the {} {} is missing", object.kind, object.name)),
            Some((kind, _)) if kind != object.kind => found.push(format!("{} is a {kind}", object.name)),
            Some((_, sql)) if portable::definition(object, &sql).is_some() => {
                found.push(format!("the table {} has a definition that some ORMs cannot parse", object.name));
            }
            // tables of the application may have columns of its own
            Some((_, sql)) if [ddl::OUTBOX.name, ddl::PROCESSED.name].contains(&object.name) => {
                let missing = missing_columns(conn, object, &sql)?;
                if !missing.is_empty() {
                    found.push(format!("the table {} lacks {}", object.name, missing.join(", ")));
                }
            }
            Some((_, sql)) if !object.is_same(&sql) => {
                found.push(format!("the {} {} is not the one that this program makes", object.kind, object.name));
            }
            Some(_) => {}
        }
    }
    Ok(found)
}

/// Puts back what [`differences`] finds and what can be made without touching a row: missing tables and columns,
/// outdated table definitions, and indexes, triggers and views that are missing or another's.
/// Returns a message for each change.
pub(crate) fn fix(tx: &Transaction<'_>) -> Result<Vec<String>> {
    const STEP: &str = "put a part of the schema back";
    upgrade::add_columns(tx)?;
    let mut done = portable::update_tables(tx)?;
    for object in repair::expected(tx)? {
        match stored_sql(tx, object.name)? {
            Some((_, sql)) if object.kind == "table" || object.is_same(&sql) => continue,
            Some((kind, _)) => tx.execute_batch(&format!("DROP {kind} {}", quote(object.name))).step(STEP)?,
            None => {}
        }
        tx.execute_batch(object.sql).step(STEP)?;
        done.push(format!("the {} {} was put back", object.kind, object.name));
    }
    repair::record_debezium(tx)?;
    Ok(done)
}

fn missing_columns(conn: &Connection, object: &ddl::Object, sql: &str) -> Result<Vec<String>> {
    if object.name == ddl::OUTBOX.name && count(sql, "autoincrement") == 0 {
        return Ok(vec!["AUTOINCREMENT".into()]);
    }
    let memory = Connection::open_in_memory().step("compare the schema")?;
    memory.execute_batch(object.sql).step("compare the schema")?;
    let wanted = columns(&memory, object.name).step("compare the schema")?;
    let have = columns(conn, object.name).step("read the schema")?;
    Ok(wanted.into_iter().filter(|w| !have.iter().any(|h| h.eq_ignore_ascii_case(w))).collect())
}

/// True where a `processed_events` that works with us is there; an error where it is another table.
pub(crate) fn keep_processed(conn: &Connection) -> Result<bool> {
    let found = columns(conn, ddl::PROCESSED.name).step("read the schema")?;
    if found.is_empty() {
        return Ok(false);
    }
    if ["event_id", "processed_at"].iter().all(|c| found.iter().any(|f| f.eq_ignore_ascii_case(c))) {
        return Ok(true);
    }
    Err(StoreError::Refused(format!(
        "the file has a table processed_events of another kind (columns {}); rename it first",
        found.join(", ")
    )))
}

/// Makes the example's `assets` table where there is none; true where it was made now.
///
/// # Errors
/// Those of [`has_assets`].
pub fn create_assets(conn: &Connection) -> Result<bool> {
    // who made it decides what an uninstall removes
    const NOTE: &str = "INSERT INTO outboxd_meta (key, value) VALUES ('assets', 'made by outboxd')
        ON CONFLICT (key) DO NOTHING";
    if has_assets(conn)? {
        return Ok(false);
    }
    conn.execute_batch(ddl::ASSETS.sql).and_then(|()| conn.execute(NOTE, [])).step("make the table assets")?;
    Ok(true)
}

/// Whether the example's `assets` table is there.
///
/// # Errors
/// [`StoreError::Refused`] where a table of that name has another shape: it is the application's.
pub fn has_assets(conn: &Connection) -> Result<bool> {
    let found = columns(conn, ddl::ASSETS.name).step("read the schema")?;
    let wanted = ["asset_id", "name", "material", "version", "updated_at"];
    if found.is_empty() || wanted.iter().all(|c| found.iter().any(|f| f == c)) {
        return Ok(!found.is_empty());
    }
    Err(StoreError::Refused(format!(
        "the file has a table assets of another kind (columns {}), so the example domain cannot be used here; \
         nothing else depends on it",
        found.join(", ")
    )))
}

/// Grows with every change of the schema, by whomever, and with every restore in place.
pub fn changes(conn: &Connection) -> Result<i64> {
    conn.one("PRAGMA schema_version", [], |r| r.get(0)).step("read the version of the schema")
}

/// A value of `outboxd_meta` as text.
pub fn meta_get(conn: &Connection, key: &str) -> Result<Option<String>> {
    const SQL: &str = "SELECT CAST(value AS TEXT) FROM outboxd_meta WHERE key = ?1";
    conn.find(SQL, [key], |r| r.get(0)).map(Option::flatten).step("read a setting")
}

/// A value of `outboxd_meta` as a number.
pub(crate) fn meta_number(conn: &Connection, key: &str) -> Result<Option<i64>> {
    const SQL: &str = "SELECT CAST(value AS INTEGER) FROM outboxd_meta WHERE key = ?1";
    conn.find(SQL, [key], |r| r.get(0)).step("read a setting")
}

/// Writes a value of `outboxd_meta`.
pub(crate) fn meta_set(tx: &Transaction<'_>, key: &str, value: impl ToSql) -> Result<()> {
    const SQL: &str = "INSERT INTO outboxd_meta (key, value) VALUES (?1, ?2)
        ON CONFLICT (key) DO UPDATE SET value = excluded.value";
    tx.change(SQL, (key, value)).map(drop).step("write a setting")
}

/// Columns of a table or view in order; empty where there is none.
pub(crate) fn columns(conn: &Connection, table: &str) -> rusqlite::Result<Vec<String>> {
    conn.list("SELECT name FROM pragma_table_xinfo(?1) ORDER BY cid", [table], |r| r.get(0))
}

/// Kind and SQL of an object of the schema.
pub(crate) fn stored_sql(conn: &Connection, name: &str) -> Result<Option<(String, String)>> {
    const SQL: &str = "SELECT type, coalesce(sql, '') FROM sqlite_master
        WHERE lower(name) = lower(?1) AND type IN ('table', 'view', 'index', 'trigger')";
    conn.find(SQL, [name], |r| r.try_into()).step("read the schema")
}
