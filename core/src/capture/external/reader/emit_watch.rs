//! Notices when rows of the emit table can be deleted, and when the application has corrected one.
//!
//! Neither shows in the log. The first is found in outboxd's file, so that the application's is not opened for it.

use std::time::{Duration, Instant};

use rusqlite::Connection;

use super::schedule::Removable;
use crate::capture::external::emit::removal::FinishedRows;
use crate::capture::external::emit::store;
use crate::capture::external::log::emit_table::{EmitTable, Mark};
use crate::sqlite::error::Result;

/// The shortest interval between two searches for finished events, and between two checks for corrections.
const INTERVAL: Duration = Duration::from_secs(1);

/// What each row of the table adds to the first, so that searching a backlog takes about 1 % of the time.
const INTERVAL_PER_ROW: Duration = Duration::from_micros(200);

/// The time after a prune in which the log is read, however many rows remain to be deleted.
const PAUSE_AFTER_PRUNE: Duration = Duration::from_millis(20);

/// The most rows that one check compares with their entries.
const CHECKED_ROWS: usize = 1_000;

#[derive(Clone, Copy, Debug, Default)]
enum Search {
    #[default]
    Due,
    /// The pause begins with the next step.
    AfterPrune,
    At(Instant),
}

/// Whether the events of some rows are finished.
#[derive(Debug, Default)]
pub(super) struct Deliveries {
    pub(super) removable: Removable,
    search: Search,
}

impl Deliveries {
    /// Searches again if that is due. Returns whether the result has changed.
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

/// Compares the rows that have no event with their entries, in passes that each follow a write to the file.
#[derive(Clone, Debug)]
pub(super) struct Corrections {
    /// The file may have been written since the last pass began.
    is_written: bool,
    /// The number from which the current pass goes on.
    resume_from: Option<i64>,
    /// The earliest time of the next check, if the last one has found such rows.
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

    /// Returns when the next check is due, if one has to wait.
    pub(super) fn due_at(&self) -> Option<Instant> {
        self.resume_at.filter(|_| self.is_written || self.resume_from.is_some())
    }

    /// Checks the next rows up to `mark` if that is due, and returns whether one has changed or is gone.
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
        let has_reason = self.is_written || self.resume_from.is_some();
        if !has_reason || self.resume_at.is_some_and(|at| now < at) {
            return Ok(false);
        }
        if self.resume_from.is_none() {
            self.is_written = false;
        }
        let first = self.resume_from.take().unwrap_or(i64::MIN);
        let rows = store::without_event(own, first..=mark.number, CHECKED_ROWS)?;
        self.resume_at = rows.first().map(|_| now + INTERVAL);
        self.resume_from = rows.get(CHECKED_ROWS - 1).and_then(|last| last.number.checked_add(1));
        for row in rows {
            if !row.is_intact(snapshot, table)? {
                // The next check finds it again if the rescan cannot be recorded.
                self.record_write();
                return Ok(true);
            }
        }
        Ok(false)
    }
}
