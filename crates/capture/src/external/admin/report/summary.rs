//! The summary of an external capture, which is part of the status.

use rusqlite::Connection;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::Report;
use crate::external::emit::report::EmitTableStatus;
use crate::external::restore::returned;
use crate::external::store::comparison::{Comparison, Pass};
use crate::external::store::verified::Verified;
use crate::external::store::{self, Record, read_sets};
use outboxd_event::text::count_with;
use outboxd_event::time;
use outboxd_store::sqlite::error::Result;
use outboxd_store::suggest;

/// The captures of the external setup.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct ExternalCaptures {
    /// The application's file.
    pub database: String,
    /// The capture has no triggers, and finds changes by comparison. Absent if false.
    #[serde(rename = "read_only", skip_serializing_if = "std::ops::Not::not")]
    pub is_read_only: bool,
    /// Declared captures have not begun, so the rows that are written now get no events. Absent if false.
    #[serde(rename = "not_begun", skip_serializing_if = "std::ops::Not::not")]
    pub has_not_begun: bool,
    /// The number of its tables that are captured.
    pub tables: u64,
    /// The types of the captured queries. In the lists below, a query appears under its type. Absent if there are none.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub queries: Vec<String>,
    /// The tables that are being compared with their last events, or are waiting to be compared.
    pub comparing: Vec<ComparisonProgress>,
    /// What the comparisons of each captured table have found.
    pub verified: Vec<TableVerification>,
    /// The tables whose rows may be newer at a webhook than in the restored database. A table is listed until its next
    /// backfill. `outboxd_emit` is listed if new custom events may repeat versions.
    pub receivers_ahead: Vec<String>,
    /// The erased rows that a comparison has found again, as `TYPE/ID`. A row is listed until it is erased again. At
    /// most 100.
    pub erased_rows_returned: Vec<String>,
    /// Present if the file has the table `outboxd_emit`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub emit_table: Option<EmitTableStatus>,
}

impl ExternalCaptures {
    /// Describes [`Self::has_not_begun`].
    pub const NOT_BEGUN: &str = "the capture of the newly declared tables has not begun, and rows that are written until \
                                 then get no events";

    /// Says what to do about [`Self::has_not_begun`]. `has_error` is true if the reader reports why it cannot capture.
    pub fn not_begun_remedy(has_error: bool) -> String {
        let first = if has_error {
            "correct the error that stops the capture"
        } else {
            "if the application has locked its file, close the application once"
        };
        format!("{first}; afterwards, run `{}`", suggest!(CaptureBackfill, "--missed"))
    }

    /// Returns, for example, "3 tables and 1 query".
    pub fn describe_count(&self) -> String {
        count_captures(self.tables, self.queries.len() as u64)
    }
}

/// Describes a number of tables and queries, such as "3 tables and 1 query". A count of zero is left out, unless both
/// counts are zero.
pub fn count_captures(tables: u64, queries: u64) -> String {
    let of_tables = count_with(tables, "table", "tables");
    let of_queries = count_with(queries, "query", "queries");
    match (tables, queries) {
        (_, 0) => of_tables,
        (0, _) => of_queries,
        _ => format!("{of_tables} and {of_queries}"),
    }
}

/// What the comparisons of a table with its events have found.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct TableVerification {
    /// The name of the table.
    pub table: String,
    /// When the last comparison ended. Null until the first comparison has ended.
    pub verified_at: Option<String>,
    /// The number of changes that the table's triggers missed, and that a verification found and turned into events.
    pub unlogged: u64,
    /// The number of rows that have no events, because their key is NULL or gives the same aggregate id as another
    /// row's key.
    pub without_key: u64,
    /// Why the table cannot be compared, and what to do. Empty if it can.
    pub failure: String,
    /// The entry describes a query, not a table. Absent if false.
    #[serde(rename = "query", skip_serializing_if = "std::ops::Not::not")]
    pub is_query: bool,
}

impl TableVerification {
    /// Returns why the events may not reflect the table, and what to do. Returns `None` if there is no problem.
    pub fn problem(&self) -> Option<String> {
        if !self.has_problem() {
            return None;
        }
        if !self.failure.is_empty() {
            return Some(self.failure.clone());
        }
        Some(format!(
            "{} no events, because the key is NULL or gives the same aggregate id as another row's key; change the \
             keys, or set key = [\"rowid\"] in a [[capture.table]] with name = {:?}",
            count_with(self.without_key, "row has", "rows have"),
            self.table
        ))
    }

    pub fn has_problem(&self) -> bool {
        self.without_key > 0 || !self.failure.is_empty()
    }
}

/// How far the comparison of a table has come.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct ComparisonProgress {
    /// The name of the table.
    pub table: String,
    /// The rows that have been read.
    pub rows: u64,
    /// The rows that the table is known to have. Null while it is read for the first time.
    pub total: Option<u64>,
    /// The events that the comparison has written.
    pub events: u64,
}

impl Report {
    pub(super) fn progress(&self, own: &Connection, id: i64, comparison: &Comparison) -> Result<ComparisonProgress> {
        let known = store::known_rows(own, id)?.unsigned_abs();
        let findings = comparison.findings;
        let is_past_known_rows = known <= findings.rows && matches!(comparison.pass, Pass::Table(_));
        let is_first = comparison.is_baseline() || is_past_known_rows;
        let table = self.state.records.get(&id).map(|record| record.table.clone()).unwrap_or_default();
        Ok(ComparisonProgress {
            table,
            rows: findings.rows,
            total: (!is_first).then_some(known),
            events: findings.events(),
        })
    }

    pub(super) fn verification(&self, own: &Connection, id: i64, record: &Record) -> Result<TableVerification> {
        let Verified { at, unlogged, without_key } = Verified::read(own, id)?;
        let mut failure = self.state.comparison(id).and_then(|comparison| comparison.failure.clone());
        if failure.is_none() && record.query.is_some() {
            failure = read_sets::describe_faults(own, id)?;
        }
        Ok(TableVerification {
            table: record.table.clone(),
            verified_at: at.map(time::rfc3339),
            unlogged,
            // These rows get their events under the next key.
            without_key: if record.needs_new_key { 0 } else { without_key },
            failure: failure.unwrap_or_default(),
            is_query: record.query.is_some(),
        })
    }

    pub fn summary(&self, own: &Connection) -> Result<ExternalCaptures> {
        let is_active = |record: &Record| record.definition.is_some();
        let comparing = self.state.active_comparisons();
        let active = self.state.sorted().into_iter().filter(|(_, record)| is_active(record));
        let verified = active.map(|(id, record)| self.verification(own, id, record)).collect::<Result<Vec<_>>>()?;
        let queries = Vec::from_iter(self.state.queries().iter().map(|(_, record, _)| record.table.clone()));
        Ok(ExternalCaptures {
            database: self.application_path().display().to_string(),
            is_read_only: self.is_read_only(),
            has_not_begun: self.state.file.waiting_since.is_some(),
            tables: (verified.len() - queries.len()) as u64,
            queries,
            comparing: comparing.map(|(id, comparison)| self.progress(own, *id, comparison)).collect::<Result<_>>()?,
            verified,
            receivers_ahead: Vec::new(),
            erased_rows_returned: returned::list(own)?,
            emit_table: self.state.file.has_emit_table.then(|| EmitTableStatus::read(own)).transpose()?,
        })
    }
}
