//! The faults that a capture can have, and the messages that describe them.

use std::fmt;

use outboxd_store::suggest;

/// Why a capture does not match its table.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum CaptureFault {
    /// An update of the capture resolves these differences.
    Differs(Vec<Difference>),
    /// A reset of the database has erased both the record and the triggers of the capture.
    Lost { table: String },
    /// The table was dropped.
    NoTable { table: String },
    /// The capture's record is not valid. No capture is updated until the record is corrected.
    Unreadable { table: String, why: String },
    /// The table can no longer be captured with these options. `name` is the table name in the record, and `table` is
    /// the table's current name.
    Rejected { name: String, table: String, why: String },
}

impl CaptureFault {
    /// Returns true if `capture refresh` is the only remedy. The text of any other fault names its own remedy.
    pub fn is_refreshable(&self) -> bool {
        matches!(self, Self::Differs(_))
    }

    /// Returns the text of the fault, always with a remedy.
    pub fn with_remedy(&self) -> String {
        if self.is_refreshable() {
            format!("{self}; `{}` fixes it", suggest!(CaptureRefresh))
        } else {
            self.to_string()
        }
    }
}

impl fmt::Display for CaptureFault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Differs(differences) => {
                f.write_str(&Vec::from_iter(differences.iter().map(Difference::found)).join("; "))
            }
            Self::Lost { table } => write!(
                f,
                "its capture was lost when the database was reset or replaced; run `{}` to restore it with the same \
                 options, or `{}`",
                suggest!(CaptureRefresh, table),
                suggest!(CaptureRemove, table)
            ),
            Self::NoTable { table } => write!(
                f,
                "there is no table {table} anymore; if it is not coming back, run `{}`",
                suggest!(CaptureRemove, table)
            ),
            Self::Unreadable { table, why } => write!(
                f,
                "the stored options of the captured table {table} cannot be read: {why}; delete its row from \
                 outboxd_captures, and outboxd recovers the options from the table's triggers"
            ),
            Self::Rejected { name, table, why } => write!(
                f,
                "{why}; choose other options with `{}`, or run `{}`",
                suggest!(CaptureAdd, table, "--refresh"),
                suggest!(CaptureRemove, name)
            ),
        }
    }
}

/// A difference between a capture and its table that affects the events.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Difference {
    MissingTriggers,
    TableRenamed(String),
    ColumnsAdded(Vec<String>),
    /// The old and the new name of each column.
    ColumnsRenamed(Vec<(String, String)>),
    ColumnsDropped(Vec<String>),
    /// Columns that were dropped and added again.
    ColumnsReplaced(Vec<String>),
    ColumnsWithheld(Vec<String>),
    /// Triggers of the application that run before the capture's triggers.
    NewerTriggers(Vec<String>),
    /// The installed triggers differ from the wanted triggers, and none of the other differences explains why.
    OutdatedTriggers,
}

impl Difference {
    /// Describes the difference before the capture is updated.
    fn found(&self) -> String {
        let list = |what: &str, names: &[String]| format!("{what}: {}", names.join(", "));
        match self {
            Self::MissingTriggers => "its triggers are gone, so nothing is captured (was the table re-created?)".into(),
            Self::TableRenamed(table) => format!("table renamed to: {table}"),
            Self::ColumnsAdded(columns) => list("columns added", columns),
            Self::ColumnsRenamed(columns) => {
                list("columns renamed", &Vec::from_iter(columns.iter().map(|(old, new)| format!("{old} to {new}"))))
            }
            Self::ColumnsDropped(columns) => list("columns dropped", columns),
            Self::ColumnsReplaced(columns) => list("columns dropped and added again", columns),
            Self::ColumnsWithheld(columns) => list("withheld as possible secrets", columns),
            Self::NewerTriggers(triggers) => {
                list("newer triggers run before the capture triggers, and can reorder or prevent events", triggers)
            }
            Self::OutdatedTriggers => {
                "its triggers do not match the table's constraints or this version of outboxd".into()
            }
        }
    }

    /// Describes the difference after the capture was updated.
    pub fn resolved(&self) -> String {
        match self {
            Self::MissingTriggers => "missing triggers reinstalled".into(),
            Self::ColumnsAdded(columns) => {
                let noun = if columns.len() == 1 { "column" } else { "columns" };
                format!("now capturing {noun} {}", columns.join(", "))
            }
            Self::OutdatedTriggers => "triggers updated".into(),
            other => other.found(),
        }
    }
}

/// Describes an update of the capture of `table`, as a list of phrases. The list is empty if the update changes nothing
/// in the events. `missed` changes need a backfill, and those of a table that `is_compared` do not.
pub(crate) fn describe_update(table: &str, differences: &[Difference], missed: bool, is_compared: bool) -> Vec<String> {
    let shown = differences.iter().filter(|difference| !missed || **difference != Difference::OutdatedTriggers);
    let advice = missed.then(|| {
        format!("consumers may have missed changes; to send them every row, run `{}`", suggest!(CaptureBackfill, table))
    });
    let promise = is_compared.then(|| "the daemon sends the rows that have changed without an event".into());
    shown.map(Difference::resolved).chain(advice.or(promise)).collect()
}
