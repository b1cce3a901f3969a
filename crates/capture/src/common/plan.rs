//! The plan from which the triggers of a captured table are generated, and the SQL for the key and the aggregate id of
//! a row.

use std::collections::BTreeMap;

use super::conflicts::UniqueConstraint;
use super::spec::contains;
use outboxd_store::sqlite::sql_text::quote;

/// A column of the key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct KeyColumn {
    pub name: String,
    /// Whether the column is the rowid or an `INTEGER PRIMARY KEY`, which holds only integers. Any other column can
    /// hold any storage class.
    pub is_rowid: bool,
    pub(crate) is_nullable: bool,
    /// The collation of the index that finds a row by its key.
    pub collation: String,
}

/// What an event carries.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, serde::Serialize, serde::Deserialize, schemars::JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum Image {
    /// The row after the change, or the deleted row for a deletion.
    #[default]
    After,
    /// `{"before": row or null, "after": row or null}`.
    Both,
    /// The key alone.
    Key,
}

/// Everything that the text of the triggers depends on.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TriggerPlan {
    pub table: String,
    pub aggregate_type: String,
    pub key: Vec<KeyColumn>,
    /// The published columns, in the order of the table.
    pub(crate) columns: Vec<String>,
    /// The names in events of columns that are published under a former name.
    pub(crate) labels: BTreeMap<String, String>,
    pub(crate) all_columns: Vec<String>,
    pub(crate) uniques: Vec<UniqueConstraint>,
    /// The unique indexes that are not in `uniques`, because they are [too deep](super::sqlite_limits) for a trigger.
    pub(crate) omitted_indexes: Vec<String>,
    /// All columns that are not generated, if a unique constraint uses a generated column. Otherwise the list is empty.
    /// In a BEFORE UPDATE trigger, SQLite computes the generated columns of `NEW` only from the columns that the
    /// statement assigns or the trigger mentions.
    pub(crate) generator_inputs: Vec<String>,
    /// The generated columns with REAL affinity.
    pub(crate) generated_reals: Vec<String>,
    /// The name and the expression of each virtual column, if the capture is external.
    pub(crate) virtual_columns: Vec<(String, String)>,
    /// Deleting a row can update other rows of the table, through a foreign key.
    pub(crate) updates_itself: bool,
    pub(crate) image: Image,
    /// Also capture what the inbox changes.
    pub(crate) inbound: bool,
    pub(crate) skip_unchanged: bool,
    /// See [`super::row_json`].
    pub(crate) by_name: bool,
    /// Events have the [`capture` member](super::metadata). False only to recognize triggers that predate it.
    pub(crate) has_metadata: bool,
    /// True for an external capture, whose triggers write to a change log.
    pub(crate) is_external: bool,
    /// The record of the capture, as JSON.
    pub(crate) record: String,
}

/// The aggregate id of a row whose key is an empty text or blob.
pub(crate) const EMPTY_KEY: &str = "(empty)";

/// Splits an aggregate id into the parts of its key. Returns `None` unless there are `length` parts.
pub fn split_id(id: &str, length: usize) -> Option<Vec<String>> {
    let parts = match length {
        1 if id == EMPTY_KEY => vec![String::new()],
        1 => vec![id.to_owned()],
        _ => id.split('/').map(|part| part.replace("~1", "/").replace("~0", "~")).collect(),
    };
    (parts.len() == length).then_some(parts)
}

/// Returns the name and the SQL of each trigger for a plan. Each kind of capture has its own generator.
pub(crate) type TriggerGenerator = fn(&TriggerPlan) -> Vec<(String, String)>;

impl TriggerPlan {
    /// Returns a column of the key that is among the `withheld` columns. A rowid is no secret, whatever its name.
    pub(crate) fn secret_key(&self, withheld: &[String]) -> Option<&String> {
        self.key.iter().find(|key| !key.is_rowid && contains(withheld, &key.name)).map(|key| &key.name)
    }

    /// Returns the FROM and WHERE clauses that select the row with exactly this key, under the alias `x`.
    pub(crate) fn row(&self, key: &[String]) -> String {
        format!("FROM {} AS x WHERE {}", quote(&self.table), self.key_condition(key))
    }

    /// Like [`Self::row`], but NULL matches NULL, so several rows can match.
    pub(crate) fn rows_with_nullable_key(&self, key: &[String]) -> String {
        format!("FROM {} AS x WHERE {}", quote(&self.table), self.compare_key(key, "IS"))
    }

    pub(crate) fn key_condition(&self, key: &[String]) -> String {
        self.compare_key(key, "=")
    }

    fn compare_key(&self, key: &[String], operator: &str) -> String {
        let equal = |(value, key): (&String, &KeyColumn)| {
            let equal = |collation: &str| format!("{} {operator} {value} COLLATE {collation}", column("x", &key.name));
            if key.collation.eq_ignore_ascii_case("BINARY") {
                return equal("BINARY");
            }
            // SQLite can use the index only for a comparison that has the collation of the index.
            format!("{} AND {}", equal(&quote(&key.collation)), equal("BINARY"))
        };
        let equal: Vec<String> = key.iter().zip(&self.key).map(equal).collect();
        equal.join(" AND ")
    }

    /// Returns whether all key columns have the collation BINARY, so that the key's index has the same order in every
    /// program. An application can replace any other collation, even a built-in collation.
    pub(crate) fn has_binary_key(&self) -> bool {
        self.key.iter().all(|key| key.collation.eq_ignore_ascii_case("BINARY"))
    }

    pub(crate) fn key_of(&self, row: &str) -> Vec<String> {
        self.key.iter().map(|key| column(row, &key.name)).collect()
    }

    /// Returns `row.k1`, `row.k2` and so on.
    pub(crate) fn numbered_key(&self, row: &str) -> Vec<String> {
        (1..=self.key.len()).map(|i| format!("{row}.k{i}")).collect()
    }

    /// Returns the SQL for the aggregate id of a row. The id is NULL if any part of the key is NULL.
    pub(crate) fn id(&self, row: &str) -> String {
        self.id_of(&self.key_of(row))
    }

    pub(crate) fn id_of(&self, key: &[String]) -> String {
        let text = |value: &str, first: &str| {
            format!("CASE {first}WHEN typeof({value}) = 'blob' THEN lower(hex({value})) ELSE {value} || '' END")
        };
        match key {
            [only] if self.key[0].is_rowid => format!("({only} || '')"),
            [only] => text(only, &format!("WHEN {only} COLLATE BINARY IN ('', x'') THEN '{EMPTY_KEY}' ")),
            // Escaped like the parts of a JSON pointer (RFC 6901), so that the boundaries are unambiguous.
            many => {
                let part = |value: &String| format!("replace(replace({}, '~', '~0'), '/', '~1')", text(value, ""));
                format!("({})", many.iter().map(part).collect::<Vec<_>>().join(" || '/' || "))
            }
        }
    }
}

/// Returns `row.name`.
pub fn column(row: &str, name: &str) -> String {
    format!("{row}.{}", quote(name))
}
