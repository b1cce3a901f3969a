//! Why a table is compared with the hashes of its rows, and how far that has come. Pure.

use serde::{Deserialize, Serialize};

use super::event_kind::EventKind;
use crate::capture::common::markers::Scan;
use crate::sqlite::sql_value::OwnedValue;

/// Why a comparison begins.
#[derive(Debug)]
pub(crate) enum Purpose {
    /// Records the hashes of the rows that a table has when it is first captured. With `backfill`, each gets a snapshot.
    Baseline { backfill: bool },
    /// Sends what has changed while the triggers were missing, or may have been.
    Repair(Repair),
    /// Checks a table whose triggers look untouched, as a routine or after another part of the schema has changed.
    Verification,
    /// Replaces the hashes that include the values of virtual columns, without events.
    Conversion,
    /// Sends every row as an event of this kind.
    Backfill(EventKind),
    /// Sends every row to the copies of the table.
    Resync(Scan),
}

/// What has happened to a table that needs a [`Purpose::Repair`].
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Repair {
    /// Changes were certainly not logged.
    pub(crate) has_gap: bool,
    pub(crate) has_new_key: bool,
    pub(crate) has_new_columns: bool,
}

/// Whether a comparison runs at full speed. It is stored as `is_urgent`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(from = "bool", into = "bool")]
pub(crate) enum Priority {
    Urgent,
    Background,
}

impl From<bool> for Priority {
    fn from(is_urgent: bool) -> Self {
        if is_urgent { Self::Urgent } else { Self::Background }
    }
}

impl From<Priority> for bool {
    fn from(priority: Priority) -> Self {
        priority == Priority::Urgent
    }
}

/// An unfinished comparison. A table has at most one, which serves every [`Purpose`] that has come up since it began.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct Comparison {
    pub(crate) pass: Pass,
    /// The event for a row without a hash. There is none in a baseline without a backfill.
    pub(crate) unknown: Option<EventKind>,
    /// The event for a row whose hash differs.
    pub(crate) differing: EventKind,
    /// The event for every row, in a backfill.
    pub(crate) backfill: Option<EventKind>,
    /// Every row also gets an event of this resync.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) resync: Option<Scan>,
    #[serde(rename = "is_urgent")]
    pub(crate) priority: Priority,
    /// A [`Purpose::Verification`] has come up, and follows this comparison.
    #[serde(rename = "is_repeated")]
    is_verification_due: bool,
    pub(crate) findings: Findings,
    /// It serves a [`Purpose::Conversion`], and no gap has come up since.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(crate) is_conversion: bool,
    /// It compares a query after the change log was replaced or lost, as in a restore.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(crate) follows_restore: bool,
    /// Why the table cannot be read. The comparison then waits for its next purpose.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) failure: Option<String>,
}

/// What a comparison is reading, and the last row that it has read.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Pass {
    /// Like `Hashes`, before the table is read. The ids of a former key end before the new ones begin.
    FormerKeys(Vec<u8>),
    Table(Vec<OwnedValue>),
    Hashes(Vec<u8>),
}

/// What a comparison has found.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Findings {
    /// The rows of the table that were read.
    pub rows: u64,
    pub created: u64,
    pub updated: u64,
    pub deleted: u64,
    pub snapshots: u64,
    /// The rows that cannot have events, because their key is NULL or has the same id as another.
    pub without_key: u64,
}

impl Findings {
    pub fn events(&self) -> u64 {
        self.created + self.updated + self.deleted + self.snapshots
    }

    pub(crate) fn count(&mut self, kind: EventKind) {
        let counter = match kind {
            EventKind::Created => &mut self.created,
            EventKind::Updated => &mut self.updated,
            EventKind::Deleted => &mut self.deleted,
            EventKind::Snapshot => &mut self.snapshots,
        };
        *counter += 1;
    }
}

impl Comparison {
    /// Returns the comparison that serves `purpose`, and also does the work of the table's `unfinished` one.
    pub(crate) fn begin(purpose: Purpose, unfinished: Option<&Self>) -> Self {
        let Some(unfinished) = unfinished else { return Self::new(purpose) };
        if let Purpose::Verification = purpose {
            return Self { is_verification_due: true, failure: None, ..unfinished.clone() };
        }
        let has_gap = matches!(purpose, Purpose::Repair(Repair { has_gap: true, .. }));
        let is_repair = matches!(purpose, Purpose::Repair(_));
        let mut comparison = Self::new(purpose);
        comparison.is_conversion |= unfinished.is_conversion && !is_repair;
        comparison.follows_restore = unfinished.follows_restore;
        if let Pass::FormerKeys(_) = unfinished.pass {
            comparison.pass = Pass::FormerKeys(Vec::new());
        }
        comparison.unknown = match unfinished.unknown {
            // A row that was created in the gap cannot be distinguished from one that was there before.
            None if has_gap => Some(EventKind::Snapshot),
            kind => kind,
        };
        if unfinished.differing == EventKind::Snapshot {
            comparison.differing = EventKind::Snapshot;
        }
        comparison.backfill = comparison.backfill.or(unfinished.backfill);
        comparison.resync = comparison.resync.or_else(|| unfinished.resync.clone());
        comparison.findings = Findings { rows: 0, without_key: 0, ..unfinished.findings };
        comparison
    }

    fn new(purpose: Purpose) -> Self {
        let plain = Self {
            pass: Pass::Table(Vec::new()),
            unknown: Some(EventKind::Created),
            differing: EventKind::Updated,
            backfill: None,
            resync: None,
            priority: Priority::Urgent,
            is_verification_due: false,
            findings: Findings::default(),
            is_conversion: false,
            follows_restore: false,
            failure: None,
        };
        match purpose {
            Purpose::Baseline { backfill: false } => Self { unknown: None, ..plain },
            Purpose::Baseline { backfill: true } => {
                Self { unknown: Some(EventKind::Snapshot), backfill: Some(EventKind::Snapshot), ..plain }
            }
            Purpose::Repair(repair) => Self {
                pass: if repair.has_new_key { Pass::FormerKeys(Vec::new()) } else { plain.pass },
                differing: if repair.has_new_columns { EventKind::Snapshot } else { EventKind::Updated },
                ..plain
            },
            Purpose::Verification => Self { priority: Priority::Background, ..plain },
            Purpose::Conversion => Self { is_conversion: true, ..plain },
            Purpose::Backfill(kind) => Self { backfill: Some(kind), ..plain },
            Purpose::Resync(scan) => Self { resync: Some(scan), ..plain },
        }
    }

    /// Leaves the rows that have a hash out of a baseline's backfill.
    pub(crate) fn without_repeats(self) -> Self {
        Self { backfill: None, ..self }
    }

    /// Returns the comparison that begins when this one has finished.
    pub(crate) fn successor(&self) -> Option<Self> {
        self.is_verification_due.then(|| Self::new(Purpose::Verification))
    }

    /// Returns whether a row without a hash may be one that the table had when it was first captured.
    pub(crate) fn is_baseline(&self) -> bool {
        self.unknown != Some(EventKind::Created)
    }

    /// Returns whether even a row that equals its hash gets an event.
    pub(crate) fn sends_every_row(&self) -> bool {
        self.backfill.is_some() || self.resync.is_some()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stored_comparison_keeps_its_format() {
        const STORED: &str = concat!(
            r#"{"pass":{"table":[7]},"unknown":"created","differing":"updated","backfill":null,"is_urgent":false,"#,
            r#""is_repeated":true,"findings":{"rows":0,"created":0,"updated":0,"deleted":0,"snapshots":0,"without_key":0}}"#
        );
        let running =
            Comparison { pass: Pass::Table(vec![OwnedValue::Integer(7)]), ..Comparison::new(Purpose::Verification) };
        let comparison = Comparison::begin(Purpose::Verification, Some(&running));
        assert_eq!(serde_json::from_str::<Comparison>(STORED).unwrap(), comparison);
        assert_eq!(serde_json::to_string(&comparison).unwrap(), STORED);
    }

    #[test]
    fn gap_during_a_baseline_sends_the_rows_without_a_hash() {
        let baseline = Comparison::new(Purpose::Baseline { backfill: false });
        let after =
            |has_gap| Comparison::begin(Purpose::Repair(Repair { has_gap, ..Repair::default() }), Some(&baseline));
        assert_eq!(after(false).unknown, None);
        assert_eq!(after(true).unknown, Some(EventKind::Snapshot));
    }
}
