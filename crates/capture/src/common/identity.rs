//! Decides from the names of tables and columns whether a new table may be a captured table under another name, and
//! explains why such a table is not captured. Pure.
//!
//! After a migration has renamed and rebuilt a table, nothing in the schema shows which table it was. Publishing the
//! table as a new table would change the type of its events, and reveal the columns that were left out.

use serde::{Deserialize, Serialize};

use super::declared::{Declarations, SkippedTable};
use super::secrets::words;
use super::spec::{CaptureSpec, contains};

/// Why a table is not captured, although it could be.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Hold {
    /// An earlier release skipped the table, and an upgrade must not start to publish more tables.
    Upgrade,
    /// The table may be the captured table `of`, which has disappeared, under a new name.
    Successor { of: String, aggregate_type: String, is_restricted: bool },
    /// The table may be the temporary table with which a migration rebuilds the captured table `of`. The hold
    /// `is_brief` if the two tables merely look alike.
    Temporary {
        of: String,
        #[serde(default)]
        is_brief: bool,
    },
    /// The captured table `of` was renamed, and its new name is not declared.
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

    pub(crate) fn is_brief(&self) -> bool {
        matches!(self, Self::Temporary { is_brief: true, .. })
    }

    /// Returns whether this hold explains why `table` has disappeared.
    pub(crate) fn explains_absence_of(&self, table: &str) -> bool {
        matches!(self, Self::Successor { of, .. } | Self::Undeclared { of } if of.eq_ignore_ascii_case(table))
    }

    pub(crate) fn describe(&self, table: &str) -> SkippedTable {
        let is_problem = matches!(self, Self::Successor { .. } | Self::Undeclared { .. });
        SkippedTable { table: table.into(), reason: self.reason(table), is_problem, ..SkippedTable::default() }
    }

    fn reason(&self, table: &str) -> String {
        match self {
            Self::Upgrade => "an earlier release of outboxd could not capture this table, and an upgrade does not \
                              start capturing it; to capture the table, name it in capture.tables"
                .into(),
            Self::Successor { of, aggregate_type, is_restricted } => {
                let columns = if *is_restricted { ", and choose its columns there" } else { "" };
                format!(
                    "it may be the captured table {of} under a new name; to capture it, add a [[capture.table]] with \
                     name = {table:?}{columns}; if it is the same table, also set type = {aggregate_type:?}"
                )
            }
            Self::Temporary { of, is_brief: true } => format!(
                "it is new and resembles {of}; it is captured with all its rows once the schema has been unchanged for \
                 ten seconds"
            ),
            Self::Temporary { of, is_brief: false } => format!(
                "it may be a temporary table for a rebuild of {of}; it is captured if it still exists in ten minutes, \
                 or once you name it in capture.tables"
            ),
            Self::Undeclared { of } => format!(
                "the captured table {of} was renamed to {table}, and its events have stopped because the new name is \
                 not declared; add {table} to capture.tables to resume the events, or to capture.skip_tables"
            ),
        }
    }
}

/// Returns whether the operator has left out columns of a table.
pub(crate) fn is_restricted(spec: &CaptureSpec) -> bool {
    spec.allow_list.is_some() || !spec.exclude.is_empty()
}

/// Returns whether the operator or outboxd has left out columns of a table.
pub(crate) fn hides_columns(spec: &CaptureSpec) -> bool {
    is_restricted(spec) || !spec.withheld.is_empty()
}

/// Returns whether a column says something about its table, unlike `id` and `created_at`.
pub(crate) fn is_distinctive(column: &&String) -> bool {
    const IDS: [&str; 3] = ["id", "uuid", "guid"];
    const HISTORY: [&str; 5] = ["created", "deleted", "inserted", "modified", "updated"];
    let is_id = IDS.iter().any(|id| column.eq_ignore_ascii_case(id));
    !is_id && !words(column).iter().any(|word| HISTORY.contains(&word.as_str()))
}

/// Returns whether two tables are similar: each table has more than half of the other table's distinctive columns.
pub(crate) fn are_similar(one: &[String], other: &[String]) -> bool {
    let (shared, most) = overlap(one, other);
    2 * shared > most
}

/// Like [`are_similar`], but exactly half of the distinctive columns are enough if both tables have the same number of
/// columns. The remaining columns may have been renamed.
pub(crate) fn may_be_same(one: &[String], other: &[String]) -> bool {
    let (shared, most) = overlap(one, other);
    2 * shared > most || one.len() == other.len() && shared > 0 && 2 * shared == most
}

/// Returns two counts of distinctive columns: how many the two tables share, and how many the table with more
/// distinctive columns has.
fn overlap(one: &[String], other: &[String]) -> (usize, usize) {
    let shared = one.iter().filter(is_distinctive).filter(|name| contains(other, name)).count();
    let [one, other] = [one, other].map(|columns| columns.iter().filter(is_distinctive).count());
    (shared, one.max(other))
}

/// Returns the `columns` of a new table that may hold values which the capture `spec` does not publish.
///
/// A column that `spec` excludes is always returned. A column that is missing from the allow-list of `spec` is returned
/// only if the two tables are similar.
pub(crate) fn hidden_by(spec: &CaptureSpec, columns: &[String]) -> Vec<String> {
    let has_list = spec.allow_list.is_some() && are_similar(&spec.columns, columns);
    let is_excluded = |name: &str| contains(&spec.exclude, name) || contains(&spec.retired, name);
    columns.iter().filter(|name| is_excluded(name) || has_list && !spec.publishes(name)).cloned().collect()
}

/// Returns whether `name` is like the names that tools give to a copy of `table`, such as `new_users` or
/// `_alembic_tmp_users` for `users`.
pub(crate) fn has_derived_name(table: &str, name: &str) -> bool {
    name.to_ascii_lowercase().contains(&table.to_ascii_lowercase())
}

/// Returns whether the similar table `name` may be meant to replace the captured `table`.
///
/// For example, `endpoint_tags` is not a replacement for `tags` if each table has a column that the other lacks.
/// `visits_2027` is not a replacement for `visits` either, because its name suggests a partition.
pub(crate) fn looks_temporary(table: &str, spec: &CaptureSpec, name: &str, columns: &[String]) -> bool {
    let covers = |one: &[String], other: &[String]| other.iter().all(|column| contains(one, column));
    let has_same_columns = covers(&spec.columns, columns) || covers(columns, &spec.columns);
    let is_partition = count_periods(name) > count_periods(table);
    has_derived_name(table, name) && (has_temporary_name(table, name) || has_same_columns && !is_partition)
}

/// Returns whether `name` has a word that migration tools give to the copy of `table`, as `_alembic_tmp_users` has.
pub(crate) fn has_temporary_name(table: &str, name: &str) -> bool {
    const WORDS: [&str; 10] = ["altered", "backup", "bak", "copy", "new", "next", "old", "temp", "temporary", "tmp"];
    let own_words = words(table);
    words(name).iter().any(|word| WORDS.contains(&word.as_str()) && !own_words.contains(word))
}

/// Counts the numbers in a name that are a year, a month or a day, such as 2027, 202701 and 20270131.
fn count_periods(name: &str) -> usize {
    let numbers = name.split(|character: char| !character.is_ascii_digit());
    numbers.filter(|number| number.starts_with("20") && matches!(number.len(), 4 | 6 | 8)).count()
}
