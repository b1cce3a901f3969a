//! The application's schema objects that depend on `outbox_events`.
//!
//! They are collected before the table is rebuilt, recreated afterwards, and probed before the commit. If an object
//! worked before and does not afterwards, nothing is committed. An object that was already broken does not block the
//! rebuild.

use std::collections::BTreeMap;
use std::fmt::Write as _;

use rusqlite::{Connection, Row};
use serde::{Serialize, Serializer};

use crate::schema::{self, ddl, webhooks};
use crate::sqlite::error::{Result, Step, StoreError};
use crate::sqlite::sql_text::{add_parent_column, mentions, quote};
use crate::sqlite::statements::CachedStatements;

/// A foreign key of another table that points at the outbox.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Reference {
    pub table: String,
    pub column: String,
    /// `None` if the declaration omits the column and so refers to the primary key.
    #[serde(skip)]
    pub parent_column: Option<String>,
}

/// The application's objects that depend on the outbox.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub struct Dependents {
    /// The name and SQL of each index on the outbox.
    #[serde(serialize_with = "names")]
    pub indexes: Vec<(String, String)>,
    /// The name and SQL of each trigger on the outbox.
    #[serde(serialize_with = "names")]
    pub triggers: Vec<(String, String)>,
    /// The name and table of each trigger elsewhere that refers to the outbox.
    #[serde(serialize_with = "names")]
    pub outer_triggers: Vec<(String, String)>,
    /// The views that refer to the outbox.
    pub views: Vec<String>,
    pub references: Vec<Reference>,
}

fn names<S: Serializer>(objects: &[(String, String)], serializer: S) -> std::result::Result<S::Ok, S::Error> {
    serializer.collect_seq(objects.iter().map(|(name, _)| name))
}

const STEP: &str = "find the objects that depend on the outbox";

/// Finds the application's objects that refer to `outbox_events`.
pub fn find(conn: &Connection) -> Result<Dependents> {
    const KEYS: &str = "SELECT m.name, f.\"from\", f.\"to\" FROM sqlite_master m, pragma_foreign_key_list(m.name) f
        WHERE m.type = 'table' AND lower(f.\"table\") = 'outbox_events' AND lower(m.name) <> 'outbox_events'";
    let mut found = Dependents::default();
    for (kind, name, table, sql) in application_objects(conn)? {
        let own = table.eq_ignore_ascii_case("outbox_events");
        match kind.as_str() {
            "index" if own => found.indexes.push((name, sql)),
            "trigger" if own => found.triggers.push((name, sql)),
            "trigger" if mentions(&sql, "outbox_events") => found.outer_triggers.push((name, table)),
            "view" if mentions(&sql, "outbox_events") => found.views.push(name),
            _ => {}
        }
    }
    let read = |r: &Row<'_>| Ok(Reference { table: r.get(0)?, column: r.get(1)?, parent_column: r.get(2)? });
    found.references = conn.fetch_all(KEYS, [], read).step(STEP)?;
    Ok(found)
}

/// The type, name, table and SQL of a schema object.
type StoredObject = (String, String, String, String);

/// Returns the schema objects that are not ours.
pub fn application_objects(conn: &Connection) -> Result<Vec<StoredObject>> {
    const SQL: &str = "SELECT type, name, tbl_name, sql FROM sqlite_master WHERE sql IS NOT NULL ORDER BY rowid";
    let mut objects: Vec<StoredObject> = conn.fetch_all(SQL, [], |r| r.try_into()).step(STEP)?;
    // A view named `outbox` may be the application's own.
    objects.retain(|(_, name, _, sql)| !is_ours(name) && !ddl::is_debezium_view(sql));
    Ok(objects)
}

/// Returns whether the name belongs to one of our objects, including the classic index.
pub fn is_ours(name: &str) -> bool {
    let on_demand = [&ddl::DEBEZIUM_INSERT, &ddl::DEBEZIUM_DELETE];
    name.starts_with(crate::schema::captures::CAPTURE_TRIGGER_PREFIX)
        || ddl::OPTIONAL_TABLES.contains(&name)
        || ddl::VERSION_BASE_TRIGGERS.contains(&name)
        || ddl::objects().chain(on_demand).chain(webhooks::OBJECTS).any(|o| o.name == name)
}

/// The result of each probe: SQLite's error, or the number of foreign key violations.
pub(crate) type ProbeResults = BTreeMap<String, std::result::Result<i64, String>>;

/// Compiles a query on every view and each kind of write to every table with triggers, without running them. Also
/// counts foreign key violations.
pub fn probe(conn: &Connection, dependents: &Dependents) -> Result<ProbeResults> {
    let mut results = ProbeResults::new();
    let names = |sql| conn.fetch_all(sql, [], |r| r.get::<_, String>(0)).step(STEP);
    let mut compile = |what: String, sql: &str| {
        results.insert(what, conn.prepare(sql).map(|_| 0).map_err(|e| e.to_string()));
    };
    for view in names("SELECT name FROM sqlite_master WHERE type = 'view'")? {
        compile(format!("view {view}"), &format!("SELECT * FROM {}", quote(&view)));
    }
    for table in names("SELECT DISTINCT tbl_name FROM sqlite_master WHERE type = 'trigger'")? {
        let name = quote(&table);
        compile(format!("insert into {table}"), &format!("INSERT INTO {name} DEFAULT VALUES"));
        compile(format!("delete from {table}"), &format!("DELETE FROM {name}"));
        // Update every column, so that every UPDATE OF trigger is compiled.
        for column in schema::columns(conn, &table).step(STEP)? {
            let column = quote(&column);
            compile(format!("update {table} {column}"), &format!("UPDATE {name} SET {column} = {column}"));
        }
    }
    for child in dependents.references.iter().map(|r| r.table.as_str()).chain(["outbox_events"]) {
        let broken = conn.query_row("SELECT count(*) FROM pragma_foreign_key_check(?1)", [child], |r| r.get(0));
        results.insert(format!("foreign keys of {child}"), broken.map_err(|e| e.to_string()));
    }
    Ok(results)
}

/// Returns an error if a probe that succeeded before fails afterwards.
pub fn check_regressions(before: &ProbeResults, after: &ProbeResults) -> Result<()> {
    let mut broken = Vec::new();
    for (what, old) in before {
        match (old, after.get(what)) {
            (Ok(old), Some(Ok(new))) if new > old => broken.push(format!("{what}: {} new violations", new - old)),
            (Ok(_), Some(Err(why))) => broken.push(format!("{what}: {why}")),
            (Ok(_), None) => broken.push(format!("{what}: no longer exists")),
            (Ok(_) | Err(_), _) => {}
        }
    }
    if broken.is_empty() {
        return Ok(());
    }
    Err(StoreError::Refused(format!(
        "the migration would break some of the application's schema objects, so nothing was changed: {}",
        broken.join("; ")
    )))
}

/// Counts the rows of every table that references the outbox.
pub fn row_counts(conn: &Connection, dependents: &Dependents) -> Result<BTreeMap<String, i64>> {
    let count = |table: &str| conn.query_row(&format!("SELECT count(*) FROM {}", quote(table)), [], |r| r.get(0));
    dependents.references.iter().map(|r| Ok((r.table.clone(), count(&r.table).step(STEP)?))).collect()
}

/// Recreates the application's indexes and triggers on the outbox.
pub fn recreate(conn: &Connection, dependents: &Dependents) -> Result<()> {
    for (name, sql) in dependents.indexes.iter().chain(&dependents.triggers) {
        conn.execute_batch(sql)
            .map_err(|e| StoreError::Refused(format!("cannot recreate {name}, so nothing was changed: {e}")))?;
    }
    Ok(())
}

/// Adds `event_id` to foreign keys that omit the parent column. They referred to the old primary key, and would
/// otherwise refer to `seq`.
pub fn add_parent_columns(conn: &Connection, dependents: &Dependents) -> Result<()> {
    const STEP: &str = "update the foreign keys that reference the outbox";
    let implicit: Vec<&str> =
        dependents.references.iter().filter(|r| r.parent_column.is_none()).map(|r| r.table.as_str()).collect();
    if implicit.is_empty() {
        return Ok(());
    }
    conn.execute_batch("PRAGMA writable_schema = ON").step(STEP)?;
    for table in implicit {
        let Some((_, sql)) = schema::stored_sql(conn, table)? else { continue };
        if let Some(edited) = add_parent_column(&sql, "outbox_events", "event_id") {
            conn.execute("UPDATE sqlite_master SET sql = ?1 WHERE type = 'table' AND name = ?2", (edited, table))
                .step(STEP)?;
        }
    }
    conn.execute_batch("PRAGMA writable_schema = RESET").step(STEP)
}

/// Returns the definitions of the application's extra columns, each with a trailing comma, and the old table's
/// constraints, each with a leading comma.
pub fn extra_definitions(conn: &Connection, columns: &[String]) -> Result<(String, String)> {
    const SQL: &str = "SELECT type, \"notnull\", dflt_value FROM pragma_table_xinfo('outbox_events') WHERE name = ?1";
    let mut text = String::new();
    for column in columns {
        let (kind, not_null, default): (String, bool, Option<String>) =
            conn.query_row(SQL, [column], |r| Ok((r.get(0)?, r.get(1)?, r.get(2)?))).step(STEP)?;
        let not_null = if not_null { " NOT NULL" } else { "" };
        let default = default.map(|d| format!(" DEFAULT ({d})")).unwrap_or_default();
        let _ = writeln!(text, "    {} {kind}{not_null}{default},", quote(column));
    }
    Ok((text, table_constraints(conn)?))
}

fn table_constraints(conn: &Connection) -> Result<String> {
    // A self-reference without a column referred to the old primary key.
    const SQL: &str = "SELECT id, \"from\", \"table\",
            coalesce(\"to\", CASE WHEN lower(\"table\") = 'outbox_events' THEN 'event_id' END),
            'ON UPDATE ' || on_update || ' ON DELETE ' || on_delete
        FROM pragma_foreign_key_list('outbox_events') ORDER BY id, seq";
    let columns: Vec<(i64, String, String, Option<String>, String)> =
        conn.fetch_all(SQL, [], |r| r.try_into()).step(STEP)?;
    // SQLite merges a UNIQUE constraint that the new table already has.
    const UNIQUE: &str = "SELECT group_concat('\"' || replace(i.name, '\"', '\"\"') || '\"')
        FROM pragma_index_list('outbox_events') AS l, pragma_index_info(l.name) AS i WHERE l.origin = 'u' GROUP BY l.name";
    let unique: Vec<String> = conn.fetch_all(UNIQUE, [], |r| r.get(0)).step(STEP)?;
    let mut text: String = unique.iter().map(|columns| format!(",\n    UNIQUE ({columns})")).collect();
    for key in columns.chunk_by(|one, next| one.0 == next.0) {
        let (_, _, table, _, rules) = &key[0];
        let from: Vec<String> = key.iter().map(|(_, from, ..)| quote(from)).collect();
        let to: Vec<String> = key.iter().filter_map(|(.., to, _)| to.as_deref().map(quote)).collect();
        let to = if to.is_empty() { String::new() } else { format!(" ({})", to.join(", ")) };
        let _ = write!(text, ",\n    FOREIGN KEY ({}) REFERENCES {}{to} {rules}", from.join(", "), quote(table));
    }
    Ok(text)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn optional_tables_are_ours_but_outbox_is_not() {
        assert!(is_ours("outboxd_idempotency") && is_ours("outboxd_asset_versions"));
        assert!(is_ours("outboxd_webhooks") && is_ours("outboxd_webhook_due"));
        assert!(!is_ours("outbox"));
    }
}
