//! The reasons why a copied table may differ from its source.

use std::fmt;

use serde::{Deserialize, Serialize};

use outboxd_event::Millis;

/// Evidence that a table may differ from its source. It stands until a later resync has finished.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "kind", rename_all = "snake_case")]
pub enum Divergence {
    MissedEvents,
    DiscardedEvents,
    RestartedVersions,
    ChangedType {
        column: String,
    },
    RenamedColumn {
        from: String,
        to: String,
    },
    AddedColumn {
        column: String,
    },
    ReturnedColumn {
        column: String,
    },
    /// The copy has values in a column that the source has dropped, excluded or begun to withhold.
    FormerColumn {
        column: String,
    },
    /// A value that the source hides could not be cleared, because the column does not allow NULL.
    NotNullColumn {
        column: String,
    },
    /// A value that the source hides was not cleared, because this database may have written it.
    SharedColumn {
        column: String,
    },
    FormerKey,
    /// The source had this many rows when the table was created, and some have had no event. A backfill ends this too.
    OlderRows {
        rows: u64,
        has_backfill: bool,
    },
    /// The stream lacks earlier events of the source. A resync from before `until` does not make up for them.
    StreamGap {
        until: Option<Millis>,
    },
    ReplacedTable,
    /// The source has repaired a gap in its capture with a backfill.
    SourceGap,
    /// `copy init`, `copy move` or `copy remove` may have left rows or values out.
    Altered,
    /// The source is still in use, although `copy remove` has deleted its rows.
    RemovedRows,
    ResyncWithoutStart,
    ResyncUnfinished,
    ResyncOvertaken,
    /// Deletions may have been lost, and a resync could not make up for them.
    Unswept,
    SweepFailed {
        reason: String,
    },
}

impl Divergence {
    /// Returns whether a resync helps only after the table was brought in line.
    pub(crate) fn needs_alter(&self) -> bool {
        matches!(self, Self::ChangedType { .. } | Self::ReplacedTable | Self::Unswept)
    }

    /// Returns whether it takes the place of a `known` divergence. A table records only one.
    pub(super) fn outranks(&self, known: &Self) -> bool {
        self.rank() > known.rank()
    }

    fn rank(&self) -> u8 {
        match self {
            // Every resync looks at these columns again, so nothing is lost if another divergence hides them.
            Self::FormerColumn { .. } => 0,
            Self::NotNullColumn { .. } | Self::SharedColumn { .. } => 1,
            _ if self.needs_alter() => 3,
            _ => 2,
        }
    }

    /// Returns whether the table may have rows that the source has deleted.
    pub(super) fn may_lack_deletions(&self) -> bool {
        matches!(
            self,
            Self::MissedEvents | Self::DiscardedEvents | Self::RestartedVersions | Self::SourceGap | Self::Unswept
        )
    }
}

impl fmt::Display for Divergence {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::MissedEvents => f.write_str("the copy has missed events"),
            Self::DiscardedEvents => f.write_str("events were discarded"),
            Self::RestartedVersions => {
                f.write_str("the source's versions have started again from a lower number, for example after a restore")
            }
            Self::ChangedType { column } => write!(
                f,
                "the type of the column {column} changes the source's values when the copy stores them, or the column \
                 is generated with a different expression"
            ),
            Self::RenamedColumn { from, to } => {
                write!(f, "the column {from} may have been renamed to {to}, and older rows have no value for {to}")
            }
            Self::AddedColumn { column } => write!(f, "older rows have no value for the new column {column}"),
            Self::ReturnedColumn { column } => {
                write!(f, "the column {column} was dropped and added again, or withheld for a time")
            }
            Self::FormerColumn { column } => write!(
                f,
                "the source no longer publishes the column {column}, and the copy has its older values until a resync \
                 clears them"
            ),
            Self::NotNullColumn { column } => write!(
                f,
                "the column {column} has older values that the source no longer sends, and the column is NOT NULL; \
                 first allow NULL in the copy's column, or drop the column"
            ),
            Self::SharedColumn { column } => write!(
                f,
                "the column {column} has values that the source does not send. A resync keeps them, because this \
                 database captures the table too and they may be its own; first clear them, or exclude the column at \
                 both databases"
            ),
            Self::OlderRows { .. } => f.write_str("the table lacks rows from before the capture started"),
            Self::StreamGap { .. } => {
                f.write_str("the table's earlier events went only to webhooks or to another stream")
            }
            Self::FormerKey => f.write_str("the table's key was changed, and events with the old key were skipped"),
            Self::ReplacedTable => {
                f.write_str("the source has replaced the table with a different table of the same name")
            }
            Self::SourceGap => f.write_str(
                "the source's capture has missed changes, and the backfill that followed does not send deletions",
            ),
            Self::Altered => f.write_str("the table was recreated or altered, or a source was moved or removed"),
            Self::RemovedRows => f.write_str("`copy remove` has deleted rows of a source that is still in use"),
            Self::ResyncWithoutStart => f.write_str(
                "a resync arrived without its start event; inbox.filter_subjects must include the aggregate type \
                 outboxd_resync",
            ),
            Self::ResyncUnfinished => {
                f.write_str("a resync was interrupted, or some of its events have failed or are waiting")
            }
            Self::ResyncOvertaken => f.write_str(
                "a resync was older than the copy's rows, because it was replayed or the source's clock was set back",
            ),
            Self::Unswept => f.write_str(
                "the table may have rows that the source has deleted. A resync keeps such rows as long as this \
                 database also writes the table; first stop those writes, and wait until the source has received them",
            ),
            Self::SweepFailed { reason } => write!(f, "a resync could not remove the extra rows ({reason})"),
        }
    }
}
