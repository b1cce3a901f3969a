//! Chooses the key of an external capture from the table's rows, if the schema guarantees no key.

use rusqlite::Connection;

use super::conflicts::UniqueConstraint;
use super::key;
use super::spec::{CaptureSpec, contains};
use super::table::{STEP, columns, has_primary_key, has_rows, unique_constraints};
use outboxd_store::sqlite::error::{Result, Step};
use outboxd_store::sqlite::sql_text::quote;
use outboxd_store::sqlite::statements::CachedStatements;
use outboxd_store::sqlite::table_info;

/// Returns the key of an external capture whose table has no [default key](super::table::default_key). The key is the shortest unique
/// constraint whose columns hold no NULL, or else the rowid. The result is empty if the rowid is needed, but columns
/// have taken all its names.
///
/// A column that `spec` leaves out is never chosen. A column that `spec` withholds is chosen only if no other
/// constraint qualifies.
pub(crate) fn choose(conn: &Connection, table: &str, spec: &CaptureSpec) -> Result<Vec<String>> {
    let columns = columns(conn, table)?;
    let names = Vec::from_iter(columns.iter().map(|column| column.name.clone()));
    let indexes = table_info::indexes(conn, table).step(STEP)?;
    let is_withheld = |name: &String| contains(&spec.withheld, name);
    let mut candidates = Vec::new();
    for (_, unique) in unique_constraints(conn, table, &indexes, &names)? {
        let UniqueConstraint::Columns(terms) = unique else { continue };
        let key = Vec::from_iter(terms.into_iter().map(|(name, _)| name));
        if key.iter().all(|name| spec.publishes(name) || is_withheld(name)) {
            candidates.push(key);
        }
    }
    candidates.sort_by_key(|key| (key.iter().any(is_withheld), key.len()));
    for key in candidates {
        if has_null(conn, table, &key)? == Some(false) {
            return Ok(key);
        }
    }
    Ok(Vec::from_iter(key::rowid_name(&columns).map(String::from)))
}

/// Gives `spec` another key, after a row has had NULL in a key that no event has used.
pub(crate) fn replace(conn: &Connection, table: &str, spec: &mut CaptureSpec) -> Result<()> {
    if spec.key_is_primary {
        return pass_over_unfilled_primary_key(conn, table, spec);
    }
    spec.key = replacement(conn, table, spec)?;
    Ok(())
}

/// Gives `spec` another key if the table has rows, and all of them have NULL in the primary key. That happens with
/// `id INT PRIMARY KEY`, which SQLite does not fill in as it does an `INTEGER PRIMARY KEY`.
pub(super) fn pass_over_unfilled_primary_key(conn: &Connection, table: &str, spec: &mut CaptureSpec) -> Result<()> {
    let primary = nullable_primary_key(conn, table)?;
    if primary.is_empty() || !primary.iter().all(|name| spec.publishes(name)) {
        return Ok(());
    }
    let is_filled = Vec::from_iter(primary.iter().map(|name| format!("{} IS NOT NULL", quote(name))));
    let sql = format!("SELECT 1 FROM {} NOT INDEXED WHERE {}", quote(table), is_filled.join(" AND "));
    // A table that cannot be read keeps its key. Its comparison reports the error, without stopping the other tables.
    if conn.exists(&sql, []).unwrap_or(true) || !has_rows(conn, table)? {
        return Ok(());
    }
    spec.key = replacement(conn, table, &CaptureSpec { key: primary, ..spec.clone() })?;
    spec.key_is_primary = false;
    spec.has_unfilled_primary_key = true;
    Ok(())
}

/// Returns whether a table that is captured by its rowid has got a primary key that can replace the rowid.
pub(super) fn has_outgrown_rowid(conn: &Connection, table: &str, spec: &CaptureSpec) -> Result<bool> {
    if spec.rowid_key().is_none() || !has_primary_key(conn, table)? {
        return Ok(false);
    }
    Ok(!spec.has_unfilled_primary_key || nullable_primary_key(conn, table)?.is_empty())
}

/// Returns the columns of the primary key, if SQLite allows NULL in one of them.
fn nullable_primary_key(conn: &Connection, table: &str) -> Result<Vec<String>> {
    let columns = columns(conn, table)?;
    let indexes = table_info::indexes(conn, table).step(STEP)?;
    let primary = columns.iter().filter(|column| column.pk > 0);
    if primary.clone().all(|column| column.is_not_null) || table_info::rowid_alias(&columns, &indexes).is_some() {
        return Ok(Vec::new());
    }
    Ok(primary.map(|column| column.name.clone()).collect())
}

/// Returns the key that replaces the [fallback key](choose) of `spec`, after a row has had NULL in that key.
///
/// Another unique constraint is chosen only if the table still has a row with NULL in the old key, because the
/// candidates have to be checked against such a row. Otherwise the new key is the rowid.
fn replacement(conn: &Connection, table: &str, spec: &CaptureSpec) -> Result<Vec<String>> {
    let Some(rowid) = key::rowid_name(&columns(conn, table)?) else { return Ok(spec.key.clone()) };
    if has_null(conn, table, &spec.key)? == Some(true) {
        let key = choose(conn, table, spec)?;
        if key.iter().all(|name| spec.publishes(name)) {
            return Ok(key);
        }
    }
    Ok(vec![rowid.into()])
}

/// Returns whether a row has NULL in one of the columns. Returns `None` if the columns cannot be read, as when a
/// generated column needs a function that only the application defines.
fn has_null(conn: &Connection, table: &str, columns: &[String]) -> Result<Option<bool>> {
    let is_null = Vec::from_iter(columns.iter().map(|name| format!("{} IS NULL", quote(name))));
    let sql = format!("SELECT 1 FROM {} WHERE {}", quote(table), is_null.join(" OR "));
    let Ok(mut with_null) = conn.prepare(&sql) else { return Ok(None) };
    with_null.exists([]).step(STEP).map(Some)
}
