//! SQL that reads a captured table in parts. The cursor is the last row that was read, in the order of a unique index.

use rusqlite::Connection;

use super::conflicts::UniqueConstraint;
use super::plan::TriggerPlan;
use crate::sqlite::sql_text::quote;
use crate::sqlite::sql_value::OwnedValue;

/// Returns the columns of the cursor, each with its COLLATE clause. They are those of a unique index within the key, so
/// their order is total and stable. Without such an index the key contains an alias of the rowid, which VACUUM does not
/// change.
pub(crate) fn cursor_columns(plan: &TriggerPlan) -> Vec<(String, String)> {
    if plan.is_logged && !plan.has_binary_key() {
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
                return columns.iter().map(term).collect();
            }
            UniqueConstraint::Rowid(name) => terms = vec![(format!("x.{name}"), String::new())],
            UniqueConstraint::Columns(_) | UniqueConstraint::Expression { .. } => {}
        }
    }
    terms
}

/// Returns a cursor for a key whose index may not be in the order that this program expects. VACUUM keeps the rowids of a
/// table that has an index. Without a rowid, each part takes a scan of the whole table.
fn independent_of_index(plan: &TriggerPlan) -> Vec<(String, String)> {
    match plan.uniques.first() {
        Some(UniqueConstraint::Rowid(name)) => vec![(format!("x.{name}"), String::new())],
        _ => plan.key_of("x").into_iter().map(|column| (column, " COLLATE BINARY".into())).collect(),
    }
}

/// Lets a connection read the tables that need a collation of the application, with a substitute for it. The connection must
/// not write to them, nor rely on the order of their indexes.
pub(crate) fn substitute_collations(conn: &Connection) -> rusqlite::Result<()> {
    conn.collation_needed(|conn, name| conn.create_collation(name, str::cmp))
}

/// Returns the WHERE clause for the rows after a cursor, whose values are the parameters from `?1`. A row with NULL in
/// its key has no events; the inbox may have written it.
pub(crate) fn where_after(plan: &TriggerPlan, cursor: &[OwnedValue]) -> String {
    let fits = plan.key.iter().map(|key| format!("({})", plan.is_valid_key_part(key, "x")));
    // The collations go with the parameters: SQLite does not search an index for a row value whose columns have a
    // COLLATE.
    let (columns, values): (Vec<String>, Vec<String>) = cursor_columns(plan)
        .into_iter()
        .zip(1..)
        .map(|((column, collate), i)| (column, format!("?{i}{collate}")))
        .unzip();
    let later = (!cursor.is_empty()).then(|| format!("({}) > ({})", columns.join(", "), values.join(", ")));
    format!("WHERE {}", fits.chain(later).collect::<Vec<_>>().join(" AND "))
}

pub(crate) fn order_by(plan: &TriggerPlan) -> String {
    let terms: Vec<String> = cursor_columns(plan).into_iter().map(|(column, collate)| column + &collate).collect();
    format!("ORDER BY {}", terms.join(", "))
}

/// Returns SQLite's message if a statement needs a collation or function that only the application defines.
pub(crate) fn missing_definition(error: &rusqlite::Error) -> Option<String> {
    let reason = match error {
        rusqlite::Error::SqlInputError { msg, .. } => msg.clone(),
        other => other.to_string(),
    };
    ["no such collation", "no such function", "unknown function"]
        .iter()
        .any(|text| reason.contains(text))
        .then_some(reason)
}
