//! Notices when rows of the emit table can be deleted, and when the application has corrected a rejected row.
//!
//! The change log shows neither. The rows that can be deleted are found in outboxd's file, so that search does not open
//! the application's file.

use std::time::{Duration, Instant};

use rusqlite::Connection;

use super::schedule::Removable;
use crate::external::emit::removal::FinishedRows;
use crate::external::emit::store;
use crate::external::log::emit_table::{EmitTable, Mark};
use outboxd_store::sqlite::error::Result;

/// The shortest interval between two searches for finished events, and between two checks for corrections.
const INTERVAL: Duration = Duration::from_secs(1);

/// Each row of the emit table adds this much to the interval between two searches for finished events, so that
/// searching a large backlog takes about 1 % of the time.
const INTERVAL_PER_ROW: Duration = Duration::from_micros(200);

/// The pause between a prune and the next search. The reader reads the log in this pause, however many rows remain to
/// be deleted.
const PAUSE_AFTER_PRUNE: Duration = Duration::from_millis(20);

/// The maximum number of rows that one check compares with their entries in outboxd's file.
const CHECKED_ROWS: usize = 1_000;

/// When to search for finished events next.
#[derive(Clone, Copy, Debug, Default)]
enum Search {
    #[default]
    Due,
    /// The last step has pruned. The next step begins the [`PAUSE_AFTER_PRUNE`].
    AfterPrune,
    At(Instant),
}

/// Tracks whether the emit table has rows whose events are finished.
#[derive(Debug, Default)]
pub(super) struct Deliveries {
    pub(super) removable: Removable,
    search: Search,
}

impl Deliveries {
    /// Searches for finished events if a search is due. Returns whether `removable` has changed.
    pub(super) fn update(&mut self, own: &Connection, mark: Option<Mark>, now: Instant) -> Result<bool> {
        match self.search {
            _ if mark.is_none() => *self = Self::default(),
            Search::AfterPrune => self.search = Search::At(now + PAUSE_AFTER_PRUNE),
            Search::At(at) if now < at => {}
            Search::At(_) | Search::Due => return self.search(own, now),
        }
        Ok(false)
    }

    fn search(&mut self, own: &Connection, now: Instant) -> Result<bool> {
        let finished = FinishedRows::first(own)?;
        let rows = u32::try_from(store::count_entries(own)?).unwrap_or(u32::MAX);
        self.search = Search::At(now + INTERVAL + INTERVAL_PER_ROW * rows);
        let previous = self.removable;
        self.removable = if finished.is_full {
            Removable::Many
        } else if finished.is_empty() {
            Removable::None
        } else {
            Removable::Some
        };
        Ok(self.removable != previous)
    }

    pub(super) fn record_prune(&mut self) {
        *self = Self { removable: Removable::None, search: Search::AfterPrune };
    }
}

/// Detects that the application has corrected or deleted a row that has no event. After a write to the application's
/// file, one pass compares all such rows with their entries in outboxd's file. A pass consists of checks of up to
/// [`CHECKED_ROWS`] rows each.
#[derive(Clone, Debug)]
pub(super) struct Corrections {
    /// The file may have been written since the last pass began.
    is_written: bool,
    /// The rowid at which the current pass continues, or `None` between passes.
    resume_from: Option<i64>,
    /// The earliest time of the next check. `None` if the last check found no row without an event.
    resume_at: Option<Instant>,
}

impl Default for Corrections {
    fn default() -> Self {
        Self { is_written: true, resume_from: None, resume_at: None }
    }
}

impl Corrections {
    pub(super) fn record_write(&mut self) {
        self.is_written = true;
    }

    /// Returns when the next check is due, or `None` if no check is waiting for its time.
    pub(super) fn due_at(&self) -> Option<Instant> {
        if self.needs_check() { self.resume_at } else { None }
    }

    /// Returns whether a write calls for a new pass, or the current pass is unfinished.
    fn needs_check(&self) -> bool {
        self.is_written || self.resume_from.is_some()
    }

    /// Checks the next rows up to `mark`, if a check is due. Returns whether one of the rows has changed or is gone.
    pub(super) fn check(
        &mut self,
        own: &Connection,
        snapshot: &Connection,
        table: &EmitTable,
        mark: Option<Mark>,
        now: Instant,
    ) -> Result<bool> {
        let Some(mark) = mark else {
            *self = Self::default();
            return Ok(false);
        };
        if !self.needs_check() || self.resume_at.is_some_and(|at| now < at) {
            return Ok(false);
        }
        if self.resume_from.is_none() {
            self.is_written = false;
        }
        let first = self.resume_from.take().unwrap_or(i64::MIN);
        let rows = store::without_event(own, first..=mark.number, CHECKED_ROWS)?;
        self.resume_at = if rows.is_empty() { None } else { Some(now + INTERVAL) };
        self.resume_from = rows.get(CHECKED_ROWS - 1).and_then(|last| last.number.checked_add(1));
        for row in rows {
            if !row.is_intact(snapshot, table)? {
                // Request another pass, so that the row is found again if the rescan cannot be committed.
                self.record_write();
                return Ok(true);
            }
        }
        Ok(false)
    }
}
