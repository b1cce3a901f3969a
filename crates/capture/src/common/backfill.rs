//! The kinds of backfill, and its progress. A backfill writes an event for every row of a captured table.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::plan::TriggerPlan;

/// The suffix of the event type of backfilled events.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum BackfillKind {
    /// The current state of the row, which a consumer may or may not have seen.
    Snapshot,
    /// For consumers that do not handle snapshots but accept an update of an unknown row.
    Updated,
}

impl BackfillKind {
    pub fn event_type(self, plan: &TriggerPlan) -> String {
        let kind = match self {
            Self::Snapshot => "snapshot",
            Self::Updated => "updated",
        };
        format!("{}.{kind}", plan.aggregate_type)
    }
}

/// The number of rows that one transaction backfilled, or that remain to be backfilled.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct BackfillProgress {
    pub table: String,
    pub event_type: String,
    pub rows: i64,
    /// Whether no rows remain.
    pub finished: bool,
}

/// The state of a table's backfill since its triggers were created.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, JsonSchema)]
#[serde(tag = "state", rename_all = "snake_case")]
pub enum BackfillPosition {
    NotStarted,
    /// Running or interrupted. The database does not record which.
    Unfinished {
        kind: BackfillKind,
        /// Null if counting took too long.
        rows: Option<BackfillRows>,
        /// If `rows` is null, the percentage is estimated from the range of an integer key. It is null for any other
        /// key.
        percent: Option<u8>,
    },
    Finished,
}

/// The number of rows that have been backfilled, and the total number of rows in the table.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, JsonSchema)]
pub struct BackfillRows {
    pub done: i64,
    pub total: i64,
}
