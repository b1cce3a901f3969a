//! Finds the kind of capture that an outbox has, and answers the questions that apply to both kinds.

use std::path::PathBuf;
use std::time::Duration;

use rusqlite::Connection;

use crate::common::backfill::{BackfillKind, BackfillProgress};
use crate::common::overview::CaptureOverview;
use crate::common::published::PublishedTables;
use crate::common::report::CaptureInfo;
use crate::common::spec::CaptureSpec;
use crate::common::warnings::ColumnWarning;
use crate::external::admin::report::Report;
use crate::external::store::CapturedFile;
use crate::inline;
use outboxd_store::sqlite::error::{Result, Step, StoreError};
use outboxd_store::suggest;

/// The captures of an outbox. In all methods, `outbox` must be the database that was passed to [`Captures::read`].
pub enum Captures {
    /// The inline setup: the captured tables, if there are any, are in the same file as the outbox.
    Inline,
    /// The external setup: the captured tables are in the application's file, and the outbox is in outboxd's file.
    External(Box<Report>),
}

impl Captures {
    pub fn read(outbox: &Connection) -> Result<Self> {
        Ok(match Report::read(outbox)? {
            Some(report) => Self::External(Box::new(report)),
            None => Self::Inline,
        })
    }

    pub fn is_external(&self) -> bool {
        matches!(self, Self::External(_))
    }

    /// Returns each captured table with its options.
    pub fn specs(&self, outbox: &Connection) -> Result<Vec<(String, CaptureSpec)>> {
        match self {
            Self::Inline => inline::record::recorded(outbox),
            Self::External(report) => Ok(report.specs()),
        }
    }

    /// Returns the captures of `tables`, or all captures if `tables` is empty. When all captures are requested, a
    /// capture that no longer fits its table is skipped. `source` is the database that has the tables.
    pub fn published(&self, source: &Connection, tables: &[String]) -> Result<PublishedTables> {
        match self {
            Self::Inline => inline::views::published(source, tables),
            Self::External(report) => report.published(source, tables),
        }
    }

    /// Counts the rows that a backfill of `table` has to write.
    pub fn backfill_size(&self, outbox: &Connection, table: &str, kind: BackfillKind) -> Result<BackfillProgress> {
        match self {
            Self::Inline => inline::backfill::remaining(outbox, table, kind),
            Self::External(report) => report.backfill_size(outbox, table, kind),
        }
    }

    /// Returns the warnings about the published columns of each table for which `is_wanted` is true.
    pub fn warnings(
        &self,
        outbox: &Connection,
        is_wanted: impl Fn(&str) -> bool,
    ) -> Result<Vec<(String, ColumnWarning)>> {
        let mut all = match self {
            Self::Inline => Vec::new(),
            // If the application's file cannot be read, other checks report the error.
            Self::External(report) => report.warnings(&is_wanted).unwrap_or_default(),
        };
        // The outbox may still have inline captures from before it was used for an external capture.
        all.extend(inline::warnings(outbox, is_wanted)?);
        Ok(all)
    }
}

/// Returns all captures with their drift.
pub fn list(outbox: &Connection) -> Result<Vec<CaptureInfo>> {
    match Captures::read(outbox)? {
        Captures::Inline => inline::list(outbox),
        Captures::External(report) => report.list(outbox),
    }
}

/// Returns the overview of each capture, ordered by table. Counting the rows of unfinished backfills stops after
/// `time_limit`.
pub fn overviews(conn: &Connection, time_limit: Duration) -> Result<Vec<CaptureOverview>> {
    let _snapshot = conn.is_autocommit().then(|| conn.unchecked_transaction()).transpose().step("list the captures")?;
    match Captures::read(conn)? {
        Captures::Inline => inline::views::overview(conn, time_limit),
        Captures::External(report) => report.overview(conn),
    }
}

/// Returns the path of the application's file, if this outbox has an external capture. This is cheaper than
/// [`Captures::read`].
pub fn application_path(outbox: &Connection) -> Result<Option<PathBuf>> {
    Ok(CapturedFile::read(outbox)?.map(|file| file.path))
}

/// Rejects a command that would change an external capture.
pub fn require_inline(outbox: &Connection) -> Result<()> {
    match application_path(outbox)? {
        None => Ok(()),
        Some(path) => Err(StoreError::Refused(format!(
            "this command cannot change an external capture: the captures of {} come from the daemon's configuration; \
             change capture.tables, [[capture.table]] or [[capture.query]] and run `{}`, or restart the daemon with \
             other --capture flags",
            path.display(),
            suggest!(Reload)
        ))),
    }
}
