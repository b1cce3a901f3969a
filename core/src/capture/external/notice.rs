//! What the log reader reports for the daemon's log.

use super::emit::report::RejectedRow;
use super::store::comparison::Findings;
use crate::capture::common::declared::SkippedTable;

/// Something that the operator may want to know.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Notice {
    /// The transaction that a crash of the application had interrupted was rolled back.
    RolledBack,
    /// Another program had created these triggers on the log.
    DroppedFromLog {
        triggers: Vec<String>,
    },
    /// The log has a gap, so all tables are compared.
    Gap,
    /// The log had another outbox, whose undelivered changes are lost.
    TakenOver,
    /// The file of a capture that was read-only has got triggers.
    LeftReadOnly,
    Captured {
        table: String,
    },
    /// The table has new triggers. Without `was_captured`, it had none.
    Updated {
        table: String,
        was_captured: bool,
    },
    Removed {
        table: String,
    },
    Skipped(SkippedTable),
    Withheld {
        table: String,
        columns: Vec<String>,
    },
    /// A row has had the first secret in these columns.
    FoundSecret {
        table: String,
        columns: Vec<String>,
    },
    /// New options publish columns that were left out.
    Revealed {
        table: String,
        columns: Vec<String>,
    },
    Compared {
        table: String,
        findings: Findings,
    },
    /// A verification has found changes that were not logged, and has written their events.
    Unlogged {
        table: String,
        findings: Findings,
    },
    /// The table cannot be compared.
    Unreadable {
        table: String,
        why: String,
    },
    /// The file has an emit table now.
    EmitTable,
    /// This many of its rows are invalid.
    Rejected {
        rows: usize,
        first: RejectedRow,
    },
    /// How to keep a migration tool from dropping the log.
    Advice(String),
}
