//! Why a table is compared with the hashes of its rows, and how far the comparison has come. Pure.

use serde::{Deserialize, Serialize};

use super::event_kind::EventKind;
use crate::common::markers::Scan;
use outboxd_store::sqlite::sql_value::OwnedValue;

/// Why a comparison begins.
#[derive(Debug)]
pub(crate) enum Purpose {
    /// Records the hashes of the rows that a table has when it is first captured. With `backfill`, each row also gets a
    /// `snapshot` event.
    Baseline { backfill: bool },
    /// Sends the changes that were made while the triggers were missing or may have been missing.
    Repair(Repair),
    /// Checks a table whose triggers look untouched, either routinely or after another part of the schema has changed.
    Verification,
    /// Replaces the hashes of an earlier release, which include the values of virtual columns. The replacement itself
    /// causes no events.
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

/// Whether a comparison runs at full speed. The priority is stored as the boolean `is_urgent`.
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

/// An unfinished comparison. A table has at most one comparison, which serves every [`Purpose`] that has arisen since
/// the comparison began.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct Comparison {
    pub(crate) pass: Pass,
    /// The kind of event for a row that has no stored hash. `None` in a baseline without a backfill, which sends
    /// nothing for such rows.
    #[serde(rename = "unknown")]
    pub(crate) kind_if_new: Option<EventKind>,
    /// The kind of event for a row that differs from its stored hash.
    #[serde(rename = "differing")]
    pub(crate) kind_if_changed: EventKind,
    /// In a backfill, the kind of event that every row gets.
    pub(crate) backfill: Option<EventKind>,
    /// Every row also gets an event of this resync.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) resync: Option<Scan>,
    #[serde(rename = "is_urgent")]
    pub(crate) priority: Priority,
    /// A [`Purpose::Verification`] was requested during this comparison, and begins when this comparison has finished.
    #[serde(rename = "is_repeated")]
    is_verification_due: bool,
    pub(crate) findings: Findings,
    /// The comparison serves a [`Purpose::Conversion`], and no repair has been requested since.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(crate) is_conversion: bool,
    /// The comparison checks a query after the change log was replaced or lost, as in a restore.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(crate) follows_restore: bool,
    /// For a query, the entries of read sets that the comparison has added to its current [segment](super::segments).
    #[serde(default, skip_serializing_if = "is_zero")]
    pub(crate) segment_entries: usize,
    /// Why the table cannot be read. A failed comparison waits until another comparison of the table is requested.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) failure: Option<String>,
}

fn is_zero(number: &usize) -> bool {
    *number == 0
}

/// The pass that a comparison is in. Each variant holds the key or id of the last row that the pass has read.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Pass {
    /// Like `Hashes`, but runs before `Table` after the table's key has changed. The ids of the former key are thus
    /// deleted before the ids of the new key are created.
    FormerKeys(Vec<u8>),
    /// Reads the table in key order, and finds the rows that are new or have changed.
    Table(Vec<OwnedValue>),
    /// Reads the stored hashes, and finds the rows that were deleted.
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
    /// The rows that cannot have events, because their key is NULL or has the same id as another row's key.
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
    /// Returns a comparison that serves `purpose`, and that also does the work of the table's `unfinished` comparison.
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
        comparison.kind_if_new = match unfinished.kind_if_new {
            // A row that was created during the gap cannot be distinguished from a row that existed before.
            None if has_gap => Some(EventKind::Snapshot),
            kind => kind,
        };
        if unfinished.kind_if_changed == EventKind::Snapshot {
            comparison.kind_if_changed = EventKind::Snapshot;
        }
        comparison.backfill = comparison.backfill.or(unfinished.backfill);
        comparison.resync = comparison.resync.or_else(|| unfinished.resync.clone());
        comparison.findings = Findings { rows: 0, without_key: 0, ..unfinished.findings };
        comparison
    }

    fn new(purpose: Purpose) -> Self {
        let plain = Self {
            pass: Pass::Table(Vec::new()),
            kind_if_new: Some(EventKind::Created),
            kind_if_changed: EventKind::Updated,
            backfill: None,
            resync: None,
            priority: Priority::Urgent,
            is_verification_due: false,
            findings: Findings::default(),
            is_conversion: false,
            follows_restore: false,
            segment_entries: 0,
            failure: None,
        };
        match purpose {
            Purpose::Baseline { backfill: false } => Self { kind_if_new: None, ..plain },
            Purpose::Baseline { backfill: true } => {
                Self { kind_if_new: Some(EventKind::Snapshot), backfill: Some(EventKind::Snapshot), ..plain }
            }
            Purpose::Repair(repair) => Self {
                pass: if repair.has_new_key { Pass::FormerKeys(Vec::new()) } else { plain.pass },
                kind_if_changed: if repair.has_new_columns { EventKind::Snapshot } else { EventKind::Updated },
                ..plain
            },
            Purpose::Verification => Self { priority: Priority::Background, ..plain },
            Purpose::Conversion => Self { is_conversion: true, ..plain },
            Purpose::Backfill(kind) => Self { backfill: Some(kind), ..plain },
            Purpose::Resync(scan) => Self { resync: Some(scan), ..plain },
        }
    }

    /// Limits the backfill of a baseline to the rows that have no hash yet.
    pub(crate) fn without_repeats(self) -> Self {
        Self { backfill: None, ..self }
    }

    /// Returns the comparison that must begin when this comparison has finished.
    pub(crate) fn successor(&self) -> Option<Self> {
        self.is_verification_due.then(|| Self::new(Purpose::Verification))
    }

    /// Returns whether a row without a hash may have existed when the table was first captured.
    pub(crate) fn is_baseline(&self) -> bool {
        self.kind_if_new != Some(EventKind::Created)
    }

    /// Returns whether a row gets an event even if it matches its stored hash.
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
        assert_eq!(after(false).kind_if_new, None);
        assert_eq!(after(true).kind_if_new, Some(EventKind::Snapshot));
    }
}
