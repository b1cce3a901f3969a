//! What the daemon remembers about the tables that it has seen and skipped.

use std::collections::BTreeMap;

use rusqlite::types::ValueRef;
use rusqlite::{Connection, Transaction};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use twox_hash::XxHash64;

use super::identity::Hold;
use super::secrets::SecretRules;
use super::spec::contains;
use super::table;
use outboxd_store::schema::meta::{self, Json, Key};
use outboxd_store::sqlite::error::Result;
use outboxd_store::sqlite::sql_text::quote;

pub const SURVEY: Key<Json<Survey>> = meta::SURVEY.typed();

/// The limits of a table that gets a [`checksum`]. The table is read in one snapshot, which must be short.
const CHECKSUM_ROWS: usize = 1_000;
const CHECKSUM_BYTES: usize = 1 << 20;

/// A declared table that is not captured, or not with its declared options.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct SkippedTable {
    /// The name of the table, or `query` and the type of the query.
    pub table: String,
    /// Why the table is skipped, and what to do.
    pub reason: String,
    /// Whether the skipped table is reported as a problem. False if only a pattern declares the table, and no table
    /// with this name has had events.
    #[serde(rename = "named")]
    pub is_problem: bool,
    /// True for a query. Absent for a table.
    #[serde(rename = "query", skip_serializing_if = "std::ops::Not::not")]
    pub is_query: bool,
    /// True if the table is skipped only because an earlier release took its key for a secret. Absent if false.
    #[serde(rename = "since_upgrade", skip_serializing_if = "std::ops::Not::not")]
    pub is_held_since_upgrade: bool,
}

impl SkippedTable {
    /// Describes a table that is reported as a problem.
    pub(crate) fn problem(table: &str, reason: String) -> Self {
        Self { table: table.into(), reason, is_problem: true, ..Self::default() }
    }

    /// Adds that only the [former rules](SecretRules::Former) skip the table.
    pub(crate) fn mark_as_held_since_upgrade(&mut self) {
        self.reason = format!("an earlier release skipped the table because {}", self.reason);
        self.is_held_since_upgrade = true;
    }
}

/// The result of the last time that the daemon applied the declarations: which tables existed, and which declared
/// tables were skipped.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Survey {
    /// The application's tables at the time of the survey. A table that is not listed here counts as new.
    pub(crate) seen: Vec<String>,
    pub skipped: Vec<SkippedTable>,
    /// The skipped tables on which the triggers could not be installed.
    pub(crate) refused: Vec<String>,
    /// The tables that an external capture holds back, each with the reason.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub(crate) held: BTreeMap<String, Hold>,
    /// Whether any tables are declared by a pattern.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub has_pattern: bool,
    /// The tables and queries that a release with the [former rules](SecretRules::Former) has skipped, and that have not
    /// been captured since. `None` in the survey of such a release, or if nothing is skipped.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) skipped_before_upgrade: Option<Vec<String>>,
    /// The [`checksum`] that each skipped table had when it was first skipped, if the table was small enough.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub(crate) checksums: BTreeMap<String, u32>,
    /// What the triggers of an earlier outbox showed about each table that has not been captured since.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub(crate) earlier_columns: BTreeMap<String, EarlierColumns>,
}

/// The columns of a table that an earlier outbox knew, and those that it did not publish.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct EarlierColumns {
    pub(crate) all: Vec<String>,
    pub(crate) left_out: Vec<String>,
}

impl Survey {
    /// Returns `None` if no declarations have been applied.
    pub fn read(conn: &Connection) -> Result<Option<Self>> {
        SURVEY.get(conn)
    }

    /// Stores a survey, or deletes the stored survey if `survey` is `None`. After `Survey::default()` has been stored,
    /// every table counts as new.
    pub fn write(tx: &Transaction<'_>, survey: Option<&Self>) -> Result<()> {
        match survey {
            Some(survey) => SURVEY.set(tx, survey),
            None => SURVEY.delete(tx),
        }
    }

    /// Returns whether a table has appeared after this survey, so that its existing rows need events.
    pub(crate) fn is_new(survey: Option<&Self>, table: &str) -> bool {
        survey.is_some_and(|survey| !contains(&survey.seen, table))
    }

    fn skips(&self, table: &str) -> bool {
        self.skipped.iter().any(|skipped| !skipped.is_query && skipped.table.eq_ignore_ascii_case(table))
    }

    /// Returns whether a table that is about to be captured has rows that may have been written while it was skipped.
    pub(crate) fn has_missed_rows(survey: Option<&Self>, conn: &Connection, table: &str) -> Result<bool> {
        let Some(survey) = survey.filter(|survey| survey.skips(table)) else { return Ok(false) };
        let is_unchanged = survey.checksums.get(table).is_some_and(|known| checksum(conn, table) == Some(*known));
        Ok(!is_unchanged && table::has_rows(conn, table)?)
    }

    /// Returns the rules by which a table, or the tables of a query, are judged when the capture begins.
    pub(crate) fn secret_rules(survey: Option<&Self>, label: &str) -> SecretRules {
        let was_skipped = survey.is_some_and(|survey| contains(&survey.skipped_by_earlier_release(), label));
        if was_skipped { SecretRules::Former } else { SecretRules::Current }
    }

    fn skipped_by_earlier_release(&self) -> Vec<String> {
        let all_skipped = || self.skipped.iter().map(|skipped| skipped.table.clone()).collect();
        self.skipped_before_upgrade.clone().unwrap_or_else(all_skipped)
    }

    /// Returns the survey that follows `previous`. A new table stays new while it is skipped, or while `is_waiting`
    /// says that its capture has not begun. `captured` has the tables and queries that are being captured.
    pub(crate) fn next(
        conn: &Connection,
        previous: Option<&Self>,
        tables: &[String],
        captured: &[String],
        mut skipped: Vec<SkippedTable>,
        is_waiting: impl Fn(&str) -> bool,
    ) -> Self {
        let stays_new = |table: &str| {
            Self::is_new(previous, table) && (is_waiting(table) || skipped.iter().any(|skipped| skipped.table == table))
        };
        let seen = Vec::from_iter(tables.iter().filter(|table| !stays_new(table)).cloned());
        skipped.sort_by(|a, b| a.table.cmp(&b.table));
        skipped.dedup();
        let mut checksums = BTreeMap::new();
        for SkippedTable { table, .. } in skipped.iter().filter(|skipped| contains(&seen, &skipped.table)) {
            let first = match previous {
                Some(previous) if previous.skips(table) => previous.checksums.get(table).copied(),
                _ => checksum(conn, table),
            };
            checksums.extend(first.map(|checksum| (table.clone(), checksum)));
        }
        let before_upgrade = previous.map(|previous| previous.still_skipped(tables, captured)).unwrap_or_default();
        let has_skipped = !skipped.is_empty() || !before_upgrade.is_empty();
        let skipped_before_upgrade = has_skipped.then_some(before_upgrade);
        Self { seen, skipped, skipped_before_upgrade, checksums, ..Self::default() }
    }

    /// Returns `skipped_before_upgrade` for the next survey. An entry outlasts its table, because a reset or a restore
    /// removes a table only for a while.
    fn still_skipped(&self, tables: &[String], captured: &[String]) -> Vec<String> {
        let mut labels = self.skipped_by_earlier_release();
        labels.retain(|label| !contains(captured, label));
        if self.skipped_before_upgrade.is_none() {
            // The earlier release has withheld nothing of a table that did not exist.
            let is_missing =
                |label: &str| self.skips(label) && !contains(tables, label) && !contains(&self.seen, label);
            labels.retain(|label| !is_missing(label));
        }
        labels
    }
}

/// Returns a checksum of a table's rows, or `None` if the table is large, cannot be read or can never be captured.
fn checksum(conn: &Connection, table: &str) -> Option<u32> {
    let width = table::column_names(conn, table).ok()?.len();
    let mut statement = conn.prepare(&format!("SELECT * FROM {} NOT INDEXED", quote(table))).ok()?;
    let mut rows = statement.raw_query();
    let mut hash = 0;
    let mut count = 0;
    let mut bytes = 0;
    while let Some(row) = rows.next().ok()? {
        for index in 0..width {
            let value: &[u8] = match row.get_ref(index).ok()? {
                ValueRef::Null => &[0],
                ValueRef::Integer(number) => &number.to_le_bytes(),
                ValueRef::Real(number) => &number.to_le_bytes(),
                ValueRef::Text(content) | ValueRef::Blob(content) => content,
            };
            hash = XxHash64::oneshot(hash, value);
            bytes += value.len();
        }
        count += 1;
        if count > CHECKSUM_ROWS || bytes > CHECKSUM_BYTES {
            return None;
        }
    }
    Some(hash as u32)
}
