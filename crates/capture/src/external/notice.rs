//! What the log reader reports for the daemon's log.

use super::emit::report::RejectedRow;
use super::store::comparison::Findings;
use crate::common::declared::SkippedTable;

/// Something that the operator may want to know.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Notice {
    /// A crash of the application had interrupted a transaction, which has been rolled back.
    RolledBack,
    /// These triggers, which another program had created on the log table, were dropped.
    DroppedFromLog { triggers: Vec<String> },
    /// The log has a gap, so all tables are compared.
    Gap,
    /// Another outbox had been reading the log. The rows that the log still names are sent, but the events that the
    /// other outbox had not delivered are lost.
    TakenOver,
    /// The capture was read-only, and has installed triggers in the application's file.
    LeftReadOnly,
    /// Declared captures cannot begin yet.
    NotBegun,
    /// The capture of a table or query has begun.
    Captured { table: String },
    /// The table has new triggers. `was_captured` is false if the table's triggers were missing.
    Updated { table: String, was_captured: bool },
    /// The capture of a table or query has ended.
    Removed { table: String },
    /// A declared table or query is being skipped.
    Skipped(SkippedTable),
    /// These columns are newly withheld from the table's events.
    Withheld { table: String, columns: Vec<String> },
    /// A secret was found in these columns for the first time.
    FoundSecret { table: String, columns: Vec<String> },
    /// New options publish columns that were left out.
    Revealed { table: String, columns: Vec<String> },
    /// A comparison has finished, or rows without a key were found.
    Compared { table: String, findings: Findings },
    /// A verification has found changes that were not logged, and has written their events.
    Unlogged { table: String, findings: Findings },
    /// The verification of a read-only capture has found changes in pages that seemed unchanged. They get their events.
    Overlooked { table: String },
    /// The table cannot be compared.
    Unreadable { table: String, why: String },
    /// A usable emit table has appeared in the application's file.
    EmitTable,
    /// `rows` rows of the emit table are invalid.
    Rejected { rows: usize, first: RejectedRow },
    /// How to keep a migration tool from dropping the log.
    Advice(String),
}
