//! Finds the columns that were dropped and added again, which replaces their values without an event.
//!
//! The triggers keep working, so only the table's definition shows the change. There are three signs: the column has
//! moved to the end of the table, it has another type or default, or it was absent when the triggers were last created.
//! For the last two signs, `outboxd_meta` stores the earlier definitions of the columns.

use std::collections::BTreeMap;

use rusqlite::{Connection, Transaction};

use outboxd_store::schema::meta::{self, Cache, Family};
use outboxd_store::sqlite::error::{Result, Step};
use outboxd_store::sqlite::statements::CachedStatements;

/// The type and default of each column, by the column's name in lower case. The value is `None` for a column that the
/// table no longer has.
type Definitions = BTreeMap<String, Option<String>>;

pub const DEFINITIONS: Family<Cache<Definitions>> = meta::COLUMNS.typed();

fn current(conn: &Connection, table: &str) -> Result<Definitions> {
    const SQL: &str = "SELECT lower(name), upper(type) || ' ' || coalesce(dflt_value, '') FROM pragma_table_xinfo(?1)";
    Ok(conn.fetch_all(SQL, [table], |r| r.try_into()).step("read what is captured")?.into_iter().collect())
}

/// Returns the stored definitions. Errors are ignored: a migration tool may have dropped `outboxd_meta`, which another
/// check reports.
fn remembered(conn: &Connection, aggregate_type: &str) -> Definitions {
    DEFINITIONS.of(aggregate_type).get(conn).unwrap_or_default().unwrap_or_default()
}

/// Records the columns of a table whose triggers have just been created.
pub(crate) fn remember(tx: &Transaction<'_>, table: &str, aggregate_type: &str) -> Result<()> {
    let mut definitions: Definitions = remembered(tx, aggregate_type).into_keys().map(|name| (name, None)).collect();
    definitions.extend(current(tx, table)?);
    DEFINITIONS.of(aggregate_type).set(tx, &definitions)
}

pub(crate) fn forget(tx: &Transaction<'_>, aggregate_type: &str) -> Result<()> {
    DEFINITIONS.of(aggregate_type).delete(tx)
}

/// Returns the `columns` that were dropped and added again. `before` has the last names of the columns that the
/// triggers know, in their former order.
pub(crate) fn find(
    conn: &Connection,
    (table, aggregate_type): (&str, &str),
    before: &[String],
    columns: &[String],
) -> Result<Vec<String>> {
    let remembered = remembered(conn, aggregate_type);
    let current = if remembered.is_empty() { Definitions::new() } else { current(conn, table)? };
    let mut found = Vec::new();
    let mut highest = 0;
    for column in columns {
        let name = column.to_ascii_lowercase();
        let position = before.iter().position(|known| known.eq_ignore_ascii_case(column)).unwrap_or(usize::MAX);
        let is_redefined = remembered.get(&name).is_some_and(|definition| Some(definition) != current.get(&name));
        if position < highest || is_redefined {
            found.push(column.clone());
        }
        highest = highest.max(position);
    }
    Ok(found)
}
