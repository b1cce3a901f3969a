//! Asks the reader for a backfill, a resync or a verification, and reports the progress.

use rusqlite::{Connection, Transaction};

use super::Report;
use crate::common::backfill::{BackfillKind, BackfillProgress};
use crate::common::cursor;
use crate::common::markers::{Scan, Start};
use crate::common::spec::CaptureSpec;
use crate::common::table;
use crate::external::log::triggers::sample_triggers;
use crate::external::restore::restored;
use crate::external::store::comparison::{Comparison, Purpose};
use crate::external::store::event_kind::EventKind;
use crate::external::store::{self, Record, read_sets};
use outboxd_store::outbox::audit;
use outboxd_store::schema::emit_table;
use outboxd_store::sqlite::error::{Result, Step, StoreError};
use outboxd_store::sqlite::guest::Locking;
use outboxd_store::sqlite::sql_text::quote;

impl Report {
    /// Ends the scan of an earlier resync, and returns the table's options and the names in its events.
    pub fn start_resync(&self, tx: &Transaction<'_>, table: &str) -> Result<(CaptureSpec, Start)> {
        let (id, record) = self.find_table(table)?;
        if let Some(unfinished) = self.state.comparison(id).filter(|comparison| comparison.resync.is_some()) {
            let mut comparison = unfinished.clone();
            comparison.resync = None;
            store::save_comparison(tx, id, Some(&comparison))?;
            store::fence(tx)?;
        }
        let layout = self.state.layouts.get(&record.layout);
        let layout = layout.ok_or_else(|| StoreError::UnsupportedTable(format!("{table} is not captured yet")))?;
        Ok((record.spec.clone(), layout.names()))
    }

    /// Counts the rows that a backfill of `table` would write.
    pub(crate) fn backfill_size(&self, own: &Connection, table: &str, kind: BackfillKind) -> Result<BackfillProgress> {
        const STEP: &str = "count the rows of a captured table";
        let (id, Record { table, spec, query, .. }) = self.find(table)?;
        if query.is_some() {
            let event_type = format!("{table}.{}", event_kind(kind).as_str());
            return Ok(BackfillProgress {
                table: table.clone(),
                event_type,
                rows: store::known_rows(own, id)? - read_sets::count_hashed_faults(own, id)?,
                finished: false,
            });
        }
        let plan =
            self.read_application(|application| table::trigger_plan(application, table, spec, sample_triggers))?;
        let sql = format!("SELECT count(*) FROM {} AS x NOT INDEXED WHERE {}", quote(table), cursor::has_key(&plan));
        let counted = self.read_application(|application| {
            cursor::substitute_collations(application).step(STEP)?;
            application.query_row(&sql, [], |row| row.get(0)).step(STEP)
        });
        let rows = match counted {
            // Without a lock, the count of a large table may never fit between two commits.
            Err(StoreError::Busy(_)) if self.locking() == Locking::Never => store::known_rows(own, id)?,
            counted => counted?,
        };
        Ok(BackfillProgress { table: table.clone(), event_type: kind.event_type(&plan), rows, finished: false })
    }

    /// Returns how many rows the backfill of `table` has read, or `None` if no backfill is running.
    pub fn backfilled_rows(&self, table: &str) -> Result<Option<u64>> {
        let comparison = self.state.comparison(self.find(table)?.0).filter(|comparison| comparison.backfill.is_some());
        check_readable(table, comparison)?;
        Ok(comparison.map(|comparison| comparison.findings.rows))
    }
}

fn event_kind(kind: BackfillKind) -> EventKind {
    if kind == BackfillKind::Updated { EventKind::Updated } else { EventKind::Snapshot }
}

/// Fails if the comparison that a command waits for has been set aside.
fn check_readable(table: &str, comparison: Option<&Comparison>) -> Result<()> {
    match comparison.and_then(|comparison| comparison.failure.as_ref()) {
        Some(why) => Err(StoreError::UnsupportedTable(format!("{table}: {why}"))),
        None => Ok(()),
    }
}

/// Makes the reader compare all tables. Does nothing unless the database has an external capture.
pub fn request_verification(tx: &Transaction<'_>) -> Result<()> {
    let Some(report) = Report::read(tx)? else { return Ok(()) };
    for (id, _) in report.state.sorted() {
        store::begin_comparison(tx, id, Purpose::Verification)?;
    }
    store::fence(tx)
}

/// Makes the reader write an event for every row of a table, unless it is doing so already.
pub fn request_backfill(tx: &Transaction<'_>, actor: &str, table: &str, kind: BackfillKind) -> Result<()> {
    let report =
        Report::read(tx)?.ok_or_else(|| StoreError::NotFound("this database has no external capture".into()))?;
    let (id, record) = report.find(table)?;
    let kind = event_kind(kind);
    let unfinished = report.state.comparison(id);
    if unfinished.is_some_and(|comparison| comparison.backfill == Some(kind) && comparison.failure.is_none()) {
        return Ok(());
    }
    store::begin_comparison(tx, id, Purpose::Backfill(kind))?;
    store::fence(tx)?;
    audit::write(tx, actor, "capture backfill", &record.table, "begun")
}

/// Performs the backfill of the emit table, which only ends the report that custom events may repeat versions.
pub fn settle_custom_events(tx: &Transaction<'_>, actor: &str) -> Result<()> {
    restored::settle_custom_events(tx)?;
    audit::write(tx, actor, "capture backfill", emit_table::NAME, "repeated versions acknowledged")
}

/// Hands the scan of a resync to the reader if the scan `is_new`. Returns the number of events that the scan has
/// written so far, or `None` once the scan has ended.
pub fn continue_resync(tx: &Transaction<'_>, scan: &Scan, is_new: bool) -> Result<Option<u64>> {
    let report =
        Report::read(tx)?.ok_or_else(|| StoreError::NotFound("this database has no external capture".into()))?;
    let (id, _) = report.find(&scan.end.table)?;
    let unfinished = report.state.comparison(id);
    if is_new {
        store::begin_comparison(tx, id, Purpose::Resync(scan.clone()))?;
        store::fence(tx)?;
        return Ok(Some(0));
    }
    check_readable(&scan.end.table, unfinished)?;
    Ok(unfinished.and_then(|comparison| comparison.resync.as_ref()).map(|resync| resync.end.rows))
}
