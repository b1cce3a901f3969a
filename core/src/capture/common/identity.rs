//! Decides from names whether a new table may be a captured one, and says why such a table is held back. Pure.
//!
//! A migration that renames and rebuilds a table leaves no trace of what it was. Publishing it as a new table would
//! change the type of its events, and reveal the columns that were left out.

use serde::{Deserialize, Serialize};

use super::declared::{Declarations, SkippedTable};
use super::secrets::words;
use super::spec::{CaptureSpec, contains};

/// Why a table is not captured, although it could be.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Hold {
    /// An earlier release skipped it, and an upgrade publishes nothing new.
    Upgrade,
    /// It may be a captured table that is gone.
    Successor { of: String, aggregate_type: String, is_restricted: bool },
    /// It may be the temporary table with which a migration rebuilds this one.
    Temporary { of: String },
    /// A captured table was given this name, which is not declared.
    Undeclared { of: String },
}

impl Hold {
    pub(crate) fn successor(table: &str, spec: &CaptureSpec) -> Self {
        let aggregate_type = spec.aggregate_type.clone();
        Self::Successor { of: table.into(), aggregate_type, is_restricted: is_restricted(spec) }
    }

    /// Returns whether the operator has decided about the table.
    pub(crate) fn is_released(&self, table: &str, declarations: &Declarations) -> bool {
        match self {
            Self::Successor { is_restricted: true, .. } => declarations.has_options(table),
            Self::Upgrade | Self::Successor { .. } | Self::Temporary { .. } => declarations.is_named(table),
            Self::Undeclared { .. } => declarations.options_of(table).is_some() || declarations.is_skipped(table),
        }
    }

    /// Returns whether it says what has become of a table that is gone.
    pub(crate) fn explains_absence_of(&self, table: &str) -> bool {
        matches!(self, Self::Successor { of, .. } | Self::Undeclared { of } if of.eq_ignore_ascii_case(table))
    }

    pub(crate) fn describe(&self, table: &str) -> SkippedTable {
        let is_problem = matches!(self, Self::Successor { .. } | Self::Undeclared { .. });
        SkippedTable { table: table.into(), reason: self.reason(table), is_named: is_problem, is_query: false }
    }

    fn reason(&self, table: &str) -> String {
        match self {
            Self::Upgrade => "an earlier release could not capture it; to capture it, name it in capture.tables".into(),
            Self::Successor { of, aggregate_type, is_restricted } => {
                let columns = if *is_restricted { ", and choose its columns there" } else { "" };
                format!(
                    "it may be the captured table {of} under a new name; add a [[capture.table]] with name = \
                     {table:?}{columns}, with type = {aggregate_type:?} if it is the same table"
                )
            }
            Self::Temporary { of } => format!(
                "it may be a temporary table for a rebuild of {of}; it is captured if it still exists in ten minutes, \
                 or once you name it in capture.tables"
            ),
            Self::Undeclared { of } => format!(
                "the captured table {of} was renamed to it, and its events have stopped; add it to capture.tables, or \
                 to capture.skip_tables"
            ),
        }
    }
}

/// Returns whether the operator has left out columns of a table.
pub(crate) fn is_restricted(spec: &CaptureSpec) -> bool {
    spec.only.is_some() || !spec.exclude.is_empty()
}

/// Returns whether a column says something about its table, unlike `id` and `created_at`.
fn is_distinctive(column: &&String) -> bool {
    const IDS: [&str; 3] = ["id", "uuid", "guid"];
    const HISTORY: [&str; 5] = ["created", "deleted", "inserted", "modified", "updated"];
    let is_id = IDS.iter().any(|id| column.eq_ignore_ascii_case(id));
    !is_id && !words(column).iter().any(|word| HISTORY.contains(&word.as_str()))
}

/// Returns whether each of two tables has most distinctive columns of the other.
pub(crate) fn are_similar(one: &[String], other: &[String]) -> bool {
    let (shared, most) = overlap(one, other);
    2 * shared > most
}

/// Like [`are_similar`], but half of them are enough if the others may have been renamed.
pub(crate) fn may_be_same(one: &[String], other: &[String]) -> bool {
    let (shared, most) = overlap(one, other);
    2 * shared > most || one.len() == other.len() && shared > 0 && 2 * shared == most
}

/// Returns the number of distinctive columns that two tables share, and that of the one which has more.
fn overlap(one: &[String], other: &[String]) -> (usize, usize) {
    let shared = one.iter().filter(is_distinctive).filter(|name| contains(other, name)).count();
    let [one, other] = [one, other].map(|columns| columns.iter().filter(is_distinctive).count());
    (shared, one.max(other))
}

/// Returns the `columns` of a new table that may have values which a captured one does not publish: those that it
/// excludes, and if the tables are similar, those that its allow-list lacks.
pub(crate) fn hidden_by(spec: &CaptureSpec, columns: &[String]) -> Vec<String> {
    let has_list = spec.only.is_some() && are_similar(&spec.columns, columns);
    let is_excluded = |name: &str| contains(&spec.exclude, name) || contains(&spec.retired, name);
    columns.iter().filter(|name| is_excluded(name) || has_list && !spec.publishes(name)).cloned().collect()
}

/// Returns whether `name` is like those that tools give to a copy of `table`: `new_users`, `_alembic_tmp_users`.
pub(crate) fn has_derived_name(table: &str, name: &str) -> bool {
    name.to_ascii_lowercase().contains(&table.to_ascii_lowercase())
}

/// Returns whether a similar table may be meant to replace the captured `table`. `endpoint_tags` beside `tags`
/// is not, if each has a column that the other lacks. Nor is `visits_2027` beside `visits`.
pub(crate) fn looks_temporary(table: &str, spec: &CaptureSpec, name: &str, columns: &[String]) -> bool {
    const WORDS: [&str; 9] = ["altered", "backup", "bak", "copy", "new", "next", "old", "temp", "tmp"];
    let own_words = words(table);
    let has_word = words(name).iter().any(|word| WORDS.contains(&word.as_str()) && !own_words.contains(word));
    let covers = |one: &[String], other: &[String]| other.iter().all(|column| contains(one, column));
    let has_same_columns = covers(&spec.columns, columns) || covers(columns, &spec.columns);
    let is_partition = count_periods(name) > count_periods(table);
    has_derived_name(table, name) && (has_word || has_same_columns && !is_partition)
}

/// Counts the numbers in a name that are a year, a month or a day, such as 2027, 202701 and 20270131.
fn count_periods(name: &str) -> usize {
    let numbers = name.split(|character: char| !character.is_ascii_digit());
    numbers.filter(|number| number.starts_with("20") && matches!(number.len(), 4 | 6 | 8)).count()
}
