//! The problems in the `database` section of the status.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::status::problems::capture_health::{describe_drift, describe_gaps};
use crate::status::problems::{describe_dropped, describe_loss};
use crate::telemetry::shared_status::{LiveDatabaseStatus, ReturnedMessages};
use outboxd_relay::refill::state_machine::LossKind;

/// Descriptions of problems with the database. An empty string means that there is no such problem.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub(crate) struct DatabaseProblems {
    /// The process that holds the write lock, if known, for example `process 4711 (sqlite3)`.
    pub locked_by: String,
    /// Why the database is not writable.
    pub unwritable: String,
    /// Which of outboxd's tables were dropped, and how to recreate them.
    pub dropped: String,
    /// Why the WAL is large and cannot be truncated.
    pub wal_kept: String,
    /// Which file the daemon stays on, because `database.path` names none. Absent if the path names a file.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub path_missing: String,
    /// Why the daemon takes the database for a copy, and neither publishes nor applies events. Absent if it does not.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub source_taken: String,
    /// The evidence that the stream has lost events that it acknowledged. Absent if there is no sign of that.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub stream_lost: String,
    /// Whether consumers may have finished the lost events, because the stream removes what they acknowledge.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub stream_lost_is_queue: bool,
    /// Which safety checks the relay has skipped because the server refuses to read the stream. Absent if it has skipped
    /// none.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub stream_unchecked: String,
    /// The erased messages that the stream has again, and that the daemon cannot delete. Absent if there are none.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub erased_messages_returned: Option<ReturnedMessages>,
    /// Changes to captured tables that have no event.
    pub uncaptured: String,
    /// Captured tables that have changed and that the daemon may not update (`capture.restore = false`).
    pub capture_drift: String,
}

impl DatabaseProblems {
    /// Words the problems. Suggested commands are those for the current target.
    pub(in crate::status) fn new(live: &LiveDatabaseStatus) -> Self {
        let problems = live.problems.clone();
        let loss = problems.stream_loss.as_ref();
        let has_dropped_tables = !live.dropped_tables.is_empty();
        Self {
            locked_by: problems.locked_by.unwrap_or_default(),
            unwritable: problems.unwritable.unwrap_or_default(),
            dropped: if has_dropped_tables { describe_dropped(&live.dropped_tables) } else { String::new() },
            wal_kept: problems.wal_kept.unwrap_or_default(),
            path_missing: problems.path_missing.unwrap_or_default(),
            source_taken: problems.source_taken.unwrap_or_default(),
            stream_lost: loss.map(describe_loss).unwrap_or_default(),
            stream_lost_is_queue: loss.is_some_and(|loss| loss.kind == LossKind::MaybeConsumed),
            stream_unchecked: problems.stream_unchecked.unwrap_or_default(),
            erased_messages_returned: problems.erased_messages_returned,
            uncaptured: describe_gaps(&live.captures.broken, &live.missed_changes),
            capture_drift: describe_drift(&live.captures.drifted),
        }
    }
}
