//! SQL that finds a row by its aggregate id.

use super::plan::{KeyColumn, column, split_id};

/// The WHERE clause that finds the row `x` by its aggregate id, and the clause's parameters.
pub struct RowLookup {
    pub clause: String,
    pub parts: Vec<String>,
}

impl RowLookup {
    /// Returns `None` if the id cannot be one of this key.
    pub fn new(key: &[KeyColumn], id: &str) -> Option<Self> {
        let parts = split_id(id, key.len())?;
        let mut conditions = Vec::new();
        for (part, number) in key.iter().zip(1..) {
            let value = column("x", &part.name);
            conditions.push(format!("{} = ?{number}", as_in_event(&value)));
            // This condition lets SQLite use the index. An id does not show the storage class of its key.
            if ["BINARY", "NOCASE"].iter().any(|built_in| part.collation.eq_ignore_ascii_case(built_in)) {
                conditions.push(format!("{value} IN (?{number}, CAST(?{number} AS NUMERIC), unhex(?{number}))"));
            }
        }
        Some(Self { clause: format!("WHERE {}", conditions.join(" AND ")), parts })
    }
}

/// Returns the SQL for the text that a value has in ids and events.
pub fn as_in_event(value: &str) -> String {
    format!("CASE typeof({value}) WHEN 'blob' THEN lower(hex({value})) ELSE {value} || '' END")
}
