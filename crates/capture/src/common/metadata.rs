//! SQL for the `capture` member of an event, with which a receiver restores the row from `data`:
//!
//! ```json
//! "capture":{"table":"staff","key":["id"],"image":"both","types":{"photo":"blob"}}
//! ```
//!
//! `types` has the storage class of each value that JSON may represent as a string. For a row that exists, the query
//! that renders the row also aggregates `types`, so that SQLite compiles and reads the columns only once. The
//! expressions here therefore yield `data` and the `capture` member as one text, which is the last part of the
//! envelope.

use serde_json::Value;

use super::plan::{Image, TriggerPlan};
use super::row_json::{DROPPED, OBJECT_END};
use outboxd_store::sqlite::sql_text::literal;

/// Returns a condition that is true for a blob, and for a number that is too large to be exact in every JSON parser.
fn needs_type(value: &str) -> String {
    format!("typeof({value}) <> 'text' AND {value} NOT BETWEEN -9007199254740991 AND 9007199254740991")
}

/// Returns an aggregate expression that yields the members of `types`, or NULL. The expression reads the names `k` and
/// the values `v` of [`TriggerPlan::json`].
pub(crate) fn row_types() -> String {
    format!(
        "group_concat(CASE WHEN {} AND v IS NOT {DROPPED} THEN k || '\"' || typeof(v) || '\"' END)",
        needs_type("v")
    )
}

impl TriggerPlan {
    /// Returns the data of an event whose row exists. `render` renders that row. Its argument is the SQL for the text
    /// that closes the row's JSON object.
    pub(crate) fn written_data(&self, before: &str, render: impl Fn(&str) -> String) -> String {
        if !self.has_metadata {
            let after = render(OBJECT_END);
            return self.data(before, &after, &after);
        }
        match self.image {
            Image::After | Image::Key => render(&self.metadata("}", &row_types())),
            Image::Both => {
                format!(
                    "'{{\"before\":' || {before} || ',\"after\":' || {}",
                    render(&self.metadata("}}", &row_types()))
                )
            }
        }
    }

    /// Returns the data of a deletion. `types` yields the members of `types`, or NULL.
    pub(crate) fn deleted_data(&self, row: &str, types: &str) -> String {
        let data = self.data(row, "'null'", row);
        if self.has_metadata { format!("{data} || {}", self.metadata("", types)) } else { data }
    }

    /// Returns the members of `types` for the values of a key, or NULL.
    pub(crate) fn key_types(&self, key: &[String]) -> String {
        let member = |(value, label): (&String, &String)| {
            let name = literal(&format!(",{}:\"", Value::from(label.as_str())));
            format!("CASE WHEN {} THEN {name} || typeof({value}) || '\"' ELSE '' END", needs_type(value))
        };
        let members: Vec<String> = key.iter().zip(self.key_labels()).map(member).collect();
        format!("nullif(substr({}, 2), '')", members.join(" || "))
    }

    /// Returns the names of the key columns in events.
    pub(crate) fn key_labels(&self) -> Vec<&String> {
        self.key.iter().map(|key| self.labels.get(&key.name).unwrap_or(&key.name)).collect()
    }

    /// Returns an expression that yields the text `prefix`, a comma and the `capture` member.
    pub(crate) fn metadata(&self, prefix: &str, types: &str) -> String {
        let table = Value::from(self.table.as_str());
        let key = Value::from_iter(self.key_labels().into_iter().map(String::as_str));
        let image = match self.image {
            Image::After => "",
            Image::Both => ",\"image\":\"both\"",
            Image::Key => ",\"image\":\"key\"",
        };
        let start = literal(&format!("{prefix},\"capture\":{{\"table\":{table},\"key\":{key}{image}"));
        format!("{start} || coalesce(',\"types\":{{' || {types} || '}}}}', '}}')")
    }
}
