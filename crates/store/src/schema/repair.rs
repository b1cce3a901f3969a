//! Finds and recreates views, triggers and indexes of ours that another program has dropped.
//!
//! Some applications drop all views around a migration and create them again, which removes their `INSTEAD OF`
//! triggers. These objects hold no data, so recreating them is safe. Dropped tables are restored by `db init`, and the
//! triggers of captured tables by the `capture` module.

use std::collections::HashSet;

use rusqlite::{Connection, Transaction};

use crate::schema::{self, ddl, meta, versions, webhooks};
use crate::sqlite::error::{Result, Step};
use crate::sqlite::statements::CachedStatements;

/// Returns every object that this database should have, in creation order.
pub(super) fn expected(conn: &Connection) -> Result<Vec<&'static ddl::SchemaObject>> {
    let has_debezium = match schema::stored_sql(conn, ddl::DEBEZIUM_VIEW.name)? {
        // The application may have its own table or view with this name.
        Some((_, sql)) => ddl::is_debezium_view(&sql),
        None => has_meta(conn)? && meta::DEBEZIUM_VIEW.exists(conn)?,
    };
    let mut objects: Vec<_> = ddl::objects().chain(webhooks::expected(conn)?).collect();
    if has_debezium {
        objects.extend(ddl::DEBEZIUM.iter());
    }
    Ok(objects)
}

fn has_meta(conn: &Connection) -> Result<bool> {
    Ok(schema::stored_sql(conn, "outboxd_meta")?.is_some())
}

/// Records that the database has the Debezium view, if it does, so that the view can be restored.
pub fn record_debezium(tx: &Transaction<'_>) -> Result<()> {
    let exists = schema::stored_sql(tx, ddl::DEBEZIUM_VIEW.name)?.is_some_and(|(_, sql)| ddl::is_debezium_view(&sql));
    if exists && has_meta(tx)? && !meta::DEBEZIUM_VIEW.exists(tx)? {
        meta::DEBEZIUM_VIEW.set(tx)?;
    }
    Ok(())
}

/// Returns the views, triggers and indexes that are missing, in creation order.
///
/// The list is empty if a table is missing too, or if the database has another schema version. Those cases need
/// `db init` or an upgrade.
pub fn missing(conn: &Connection) -> Result<Vec<&'static ddl::SchemaObject>> {
    Ok(find_missing(conn)?.unwrap_or_default())
}

/// Returns `None` if the database needs more than a repair.
fn find_missing(conn: &Connection) -> Result<Option<Vec<&'static ddl::SchemaObject>>> {
    let names =
        conn.fetch_all("SELECT lower(name) FROM sqlite_master", [], |row| row.get(0)).step("read the schema")?;
    let names: HashSet<String> = names.into_iter().collect();
    let mut missing = expected(conn)?;
    missing.retain(|object| !names.contains(object.name));
    let lacks_table = missing.iter().any(|object| object.kind == "table");
    // The version is absent after a test suite has emptied our tables.
    if lacks_table || meta::SCHEMA_VERSION.get(conn)?.is_some_and(|version| version != ddl::VERSION) {
        return Ok(None);
    }
    Ok(Some(missing))
}

/// Lists objects for a message: `view outboxd_emit, trigger outboxd_emit_id`.
pub fn describe(objects: &[&ddl::SchemaObject]) -> String {
    objects.iter().map(|object| format!("{} {}", object.kind, object.name)).collect::<Vec<_>>().join(", ")
}

/// Creates what is [`missing`], and replaces the slower triggers of an earlier release. Returns a message for each.
pub fn create_missing(tx: &Transaction<'_>) -> Result<Vec<String>> {
    let mut changes = Vec::new();
    if let Some(missing) = find_missing(tx)? {
        for object in missing {
            tx.execute_batch(object.sql).step("restore a view, trigger or index")?;
            changes.push(format!("the {} {} was recreated", object.kind, object.name));
            if object.name == ddl::EMIT_VIEW.name {
                // SQLite attaches the TEMP trigger of `derived_ids` to the new view only when it reads the schema.
                tx.execute_batch("PRAGMA writable_schema = RESET").step("read the schema")?;
            }
        }
        changes.extend(replace_slower_triggers(tx)?);
    }
    record_debezium(tx)?;
    Ok(changes)
}

/// Every repair ends with this, because the time triggers rely on each other and must all be of one release.
pub(super) fn replace_slower_triggers(tx: &Transaction<'_>) -> Result<Vec<String>> {
    let mut changes = Vec::new();
    for ddl::SchemaObject { name, sql, .. } in ddl::TRIGGERS {
        if schema::stored_sql(tx, name)?.is_some_and(|(_, stored)| versions::is_slower_trigger(&stored)) {
            tx.execute_batch(&format!("DROP TRIGGER {name}; {sql}")).step("replace a trigger")?;
            changes.push(format!("the trigger {name} was replaced with a faster one"));
        }
    }
    Ok(changes)
}
