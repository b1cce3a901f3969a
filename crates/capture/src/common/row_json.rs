//! SQL expressions that render a row as a JSON object, and that stay valid when a column is dropped.
//!
//! SQLite refuses DROP COLUMN if a name in a trigger would no longer resolve afterwards. SQLite resolves a name in the
//! innermost scope that has the name. Each reference to a column that can be dropped is therefore wrapped in a query
//! over a row of placeholders, which has the same alias. Once the column is gone, the reference resolves to the
//! placeholder:
//!
//! ```sql
//! SELECT (SELECT OLD.fax) FROM (SELECT NULL AS fax) AS OLD
//! ```
//!
//! RENAME COLUMN rewrites the reference but not the placeholder, so a renamed column cannot be dropped until the
//! triggers are replaced. The option `by_name` avoids this restriction by reading the row through `SELECT *`, in which
//! case SQLite does not rewrite the reference. The price is that events lack a renamed column until the triggers are
//! replaced.

use super::plan::{Image, TriggerPlan, column};
use outboxd_store::sqlite::sql_text::{literal, quote};

/// The value of a placeholder. A member with this value is omitted.
pub(crate) const DROPPED: &str = "x'ff6f7574626f78642064726f70706564'";

/// The SQL for the closing brace of a JSON object that no `capture` member follows.
pub(crate) const OBJECT_END: &str = "'}'";

/// The value `v` as JSON text.
///
/// - Integers that a reader could round (RFC 7493, section 2.2) become strings, and blobs hexadecimal digits. `%g`
///   prints an infinity as `Inf`, which the format completes to `"Infinity"`.
/// - `v || ''` also removes the subtype that `json()` sets, with which `json_quote` would emit an object.
/// - A real has 15 digits if an exact division proves that they identify it, and 18 otherwise. Older libraries neither
///   print 17 digits nor parse 15 with correct rounding, so a round trip through text proves nothing.
const VALUE: &str = "CASE typeof(v) WHEN 'real' THEN printf(CASE WHEN abs(v) = 9e999 THEN '\"%ginity\"' \
    WHEN abs(v) < 1e15 AND v = round(v * ('1e' || (15 - length(CAST(abs(v) AS INT))))) \
    / ('1e' || (15 - length(CAST(abs(v) AS INT)))) THEN '%!.15g' ELSE '%!.18g' END, v) \
    ELSE json_quote(CASE WHEN v BETWEEN -9007199254740991 AND 9007199254740991 THEN v \
    WHEN typeof(v) = 'blob' THEN lower(hex(v)) ELSE v || '' END) END";

/// Wraps an expression so that `alias.name` is `value` for each of the columns that no longer exists.
pub(crate) fn with_placeholders(expression: String, alias: &str, columns: &[&String], value: &str) -> String {
    if columns.is_empty() {
        return expression;
    }
    let row: Vec<String> = columns.iter().map(|name| format!("p AS {}", quote(name))).collect();
    format!("(SELECT {expression} FROM (SELECT {} FROM (SELECT {value} AS p)) AS {alias})", row.join(", "))
}

impl TriggerPlan {
    /// Returns the columns of a row in an event.
    pub(crate) fn image_columns(&self) -> Vec<&String> {
        match self.image {
            Image::Key => self.key_columns(),
            Image::After | Image::Both => self.columns.iter().collect(),
        }
    }

    pub(crate) fn key_columns(&self) -> Vec<&String> {
        self.key.iter().map(|key| &key.name).collect()
    }

    /// Returns the `columns` that SQLite may allow a migration to drop, which are all except the key columns.
    pub(crate) fn droppable<'a>(&self, columns: impl IntoIterator<Item = &'a String>) -> Vec<&'a String> {
        columns.into_iter().filter(|name| !self.key.iter().any(|key| key.name == **name)).collect()
    }

    /// Renders columns of the stored row that has this key. The expression yields NULL if there is no such row.
    pub(crate) fn stored_json(&self, columns: &[&String], key: &[String], end: &str) -> String {
        let json = self.json(columns, "x", end);
        let row = self.row(key);
        let source = if self.by_name { format!("FROM (SELECT * {row}) AS x") } else { row };
        with_placeholders(format!("(SELECT {json} {source})"), "x", &self.droppable(columns.iter().copied()), DROPPED)
    }

    /// Renders columns of `OLD`.
    pub(crate) fn old_json(&self, columns: &[&String], end: &str) -> String {
        let json = self.json(columns, "OLD", end);
        with_placeholders(json, "OLD", &self.droppable(columns.iter().copied()), DROPPED)
    }

    /// Renders columns of `row`. The SQL in `end` closes the object, and may aggregate the names `k` and values `v`.
    ///
    /// `json_object` takes at most 63 members and rounds reals in older libraries. The columns become the rows of a
    /// subquery so that [`VALUE`] is compiled once: SQLite compiles a table's triggers whenever it prepares a statement
    /// that fires them.
    pub(crate) fn json(&self, columns: &[&String], row: &str, end: &str) -> String {
        // The plus removes the column's affinity, which would otherwise apply to all values.
        let mut members = columns.iter().map(|name| {
            let label = serde_json::Value::from(self.labels.get(*name).unwrap_or(name).as_str());
            (literal(&format!("{label}:")), format!("+{}", column(row, name)))
        });
        let (label, value) = members.next().unwrap_or_default();
        let others: Vec<String> = members.map(|(label, value)| format!("({label}, {value})")).collect();
        let others = if others.is_empty() { String::new() } else { format!(" UNION ALL VALUES {}", others.join(", ")) };
        format!(
            "(SELECT '{{' || group_concat(CASE WHEN v IS NOT {DROPPED} THEN k || {VALUE} END) || {end} \
             FROM (SELECT {label} AS k, {value} AS v{others}))"
        )
    }
}
