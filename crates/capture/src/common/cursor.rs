//! SQL that reads a captured table in chunks. The cursor is the last row that was read, in the order of a unique index.

use rusqlite::{Connection, params_from_iter};

use super::conflicts::UniqueConstraint;
use super::plan::{TriggerPlan, column};
use outboxd_store::sqlite::key_order::{KeyOrder, RowSelection};
use outboxd_store::sqlite::sql_text::quote;
use outboxd_store::sqlite::sql_value::OwnedValue;
use outboxd_store::sqlite::statements::message_of;

/// Returns the columns of the cursor, qualified with the table alias `x`.
///
/// The cursor uses a unique index whose columns are all in the key, so the order is total and stable. If there is no
/// such index, the key contains an alias of the rowid, which VACUUM does not change.
pub(crate) fn key_order(plan: &TriggerPlan) -> KeyOrder {
    if plan.is_external && !plan.has_binary_key() {
        return independent_of_index(plan);
    }
    let in_key = |(name, _): &(String, String)| plan.key.iter().any(|key| key.name.eq_ignore_ascii_case(name));
    let mut terms = plan.key.iter().map(|key| (format!("x.{}", quote(&key.name)), String::new())).collect();
    for unique in &plan.uniques {
        match unique {
            UniqueConstraint::Columns(columns) if columns.iter().all(in_key) => {
                let term = |(name, collation): &(String, String)| {
                    (format!("x.{}", quote(name)), format!(" COLLATE {}", quote(collation)))
                };
                return KeyOrder::of_index(columns.iter().map(term).collect());
            }
            UniqueConstraint::Rowid(name) => terms = vec![(format!("x.{name}"), String::new())],
            UniqueConstraint::Columns(_) | UniqueConstraint::Expression { .. } => {}
        }
    }
    KeyOrder::of_index(terms)
}

/// Returns the cursor for a key whose index may not be in the order that outboxd expects.
///
/// The cursor is the rowid, which is stable because VACUUM keeps the rowids of a table that has an index. If the table
/// has no rowid, reading each chunk takes a scan of the whole table.
fn independent_of_index(plan: &TriggerPlan) -> KeyOrder {
    if let Some(UniqueConstraint::Rowid(name)) = plan.uniques.first() {
        return KeyOrder::of_index(vec![(format!("x.{name}"), String::new())]);
    }
    let columns = plan.key_of("x").into_iter().map(|column| (column, " COLLATE BINARY".into()));
    KeyOrder { columns: columns.collect(), indexed_columns: 0 }
}

/// Lets a connection read tables that need a collation which only the application defines, by registering a substitute
/// collation. The connection must not write to those tables, and must not rely on the order of their indexes.
pub fn substitute_collations(conn: &Connection) -> rusqlite::Result<()> {
    conn.collation_needed(|conn, name| conn.create_collation(name, str::cmp))
}

/// Returns a condition that is true if the row `x` has no NULL in its key. A row with NULL in its key has no events.
/// The inbox may have written such a row.
pub(crate) fn has_key(plan: &TriggerPlan) -> String {
    Vec::from_iter(plan.key.iter().map(|key| format!("({} IS NOT NULL)", column("x", &key.name)))).join(" AND ")
}

/// Selects the rows that [have a key](has_key).
pub(crate) fn rows_with_key(plan: &TriggerPlan) -> RowSelection {
    RowSelection::new(format!("FROM {} AS x WHERE {}", quote(&plan.table), has_key(plan)), Vec::new())
}

/// Counts the rows after a cursor.
pub(crate) fn count_after(conn: &Connection, plan: &TriggerPlan, cursor: &[OwnedValue]) -> rusqlite::Result<i64> {
    let rows = key_order(plan).all_after(rows_with_key(plan), cursor);
    conn.query_row(&format!("SELECT count(*) {}", rows.sql()), params_from_iter(rows.values), |row| row.get(0))
}

/// Returns SQLite's message if a statement needs a collation or function that only the application defines.
pub(crate) fn missing_definition(error: &rusqlite::Error) -> Option<String> {
    let reason = message_of(error);
    ["no such collation", "no such function", "unknown function"]
        .iter()
        .any(|text| reason.contains(text))
        .then_some(reason)
}
