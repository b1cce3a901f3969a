//! Prunes the change log and the emit table for a command, with or without a daemon. The reader's routine pruning is in
//! `reader::upkeep`.

use std::path::Path;

use rusqlite::{Connection, Transaction};

use super::report::Report;
use crate::external::emit::removal::FinishedRows;
use crate::external::log::{self, Continuity, Position};
use crate::external::store::{CapturedFile, State};
use crate::external::{application, emit};
use outboxd_store::sqlite::error::Result;
use outboxd_store::sqlite::guest::writer::GuestWriter;
use outboxd_store::sqlite::wal;

/// The most rows that one transaction prunes.
const PRUNE_ROWS: usize = 500;

/// The result of one transaction.
enum Progress {
    Pruned(u64),
    Done,
    /// The log does not continue at the stored position, so it is not known which rows have been read.
    Gap,
}

/// Deletes the log rows that the reader has read, and returns their number. Returns `None` unless the database has an
/// external capture with triggers.
pub fn prune_change_log(own: &Connection) -> Result<Option<u64>> {
    let Some(state) = State::read(own, None)?.filter(|state| !state.file.is_read_only()) else { return Ok(None) };
    let Some(position) = state.cursor.position else { return Ok(Some(0)) };
    let path = &state.file.path;
    let find_end = |snapshot: &Connection| log::last_finished_statement(snapshot, position);
    let Some(end) = read_log(own, path, find_end)? else { return Ok(Some(0)) };
    let pruned = up_to(own, path, position, end)?;
    Ok(Some(pruned.unwrap_or(0)))
}

/// Prunes the log in the file `path` up to `end`, which must not be after `position`. Returns the number of rows, or
/// `None` if the log has a gap.
pub(crate) fn up_to(own: &Connection, path: &Path, position: Position, end: i64) -> Result<Option<u64>> {
    // L3: the position must survive a power failure.
    wal::sync(Path::new(own.path().unwrap_or_default()))?;
    let Some(mut writer) = writer_if_owned(own, path)? else { return Ok(Some(0)) };
    log_in_parts(&mut writer, position, end)
}

/// Like [`up_to`], for a caller that has already synced `position` to disk. Uses as many transactions as the free space
/// requires.
pub(crate) fn log_in_parts(writer: &mut GuestWriter, position: Position, end: i64) -> Result<Option<u64>> {
    let mut total = 0;
    let mut limit = PRUNE_ROWS;
    loop {
        match writer.delete_within(&mut limit, |tx, rows| prune_part(tx, position, end, rows))? {
            Progress::Pruned(rows) => total += rows,
            Progress::Done => break,
            Progress::Gap => return Ok(None),
        }
    }
    writer.sync()?;
    Ok(Some(total))
}

fn prune_part(tx: &Transaction<'_>, position: Position, end: i64, limit: usize) -> Result<Progress> {
    let first = match log::continuity(tx, Some(position))? {
        Continuity::Intact { first, .. } if first < end => first,
        // The reader may have pruned beyond the position that was read here.
        Continuity::Intact { .. } | Continuity::Pruned { .. } | Continuity::Missing => return Ok(Progress::Done),
        Continuity::Broken(_) => return Ok(Progress::Gap),
    };
    let rows = log::prune(tx, position, end.min(first + limit as i64))?;
    Ok(Progress::Pruned(rows))
}

/// Deletes the rows of the emit table whose events are finished, and returns their number. Returns `None` unless the
/// application's file has an emit table and the capture uses triggers.
pub fn prune_emit_table(own: &Connection) -> Result<Option<u64>> {
    let Some(file) = CapturedFile::read(own)?.filter(|file| file.has_emit_table && !file.is_read_only()) else {
        return Ok(None);
    };
    if !emit::store::exists(own)? {
        return Ok(Some(0));
    }
    let Some(mut writer) = writer_if_owned(own, &file.path)? else { return Ok(Some(0)) };
    delete_finished_events(own, &mut writer).map(Some)
}

pub(super) fn delete_finished_events(own: &Connection, writer: &mut GuestWriter) -> Result<u64> {
    if !emit::store::exists(own)? {
        return Ok(0);
    }
    let mut total = 0;
    let mut next = Some(FinishedRows::first(own)?);
    while let Some(finished) = next.filter(|finished| !finished.is_empty()) {
        // E4: the deliveries must survive a power failure.
        wal::sync(Path::new(own.path().unwrap_or_default()))?;
        total += finished.delete_in_parts(writer)?.rows;
        next = finished.next(own)?;
    }
    writer.sync()?;
    Ok(total)
}

/// Like [`read_if_owned`], but also returns `None` if the file has no log.
pub(crate) fn read_log<T>(own: &Connection, path: &Path, job: impl Fn(&Connection) -> Result<T>) -> Result<Option<T>> {
    let if_logged = |snapshot: &Connection| log::exists(snapshot)?.then(|| job(snapshot)).transpose();
    Ok(read_if_owned(own, path, if_logged)?.flatten())
}

/// Runs `job` on a snapshot of the application's file. Returns `None` if the file is gone or is captured by another
/// outbox.
pub(crate) fn read_if_owned<T>(
    own: &Connection,
    path: &Path,
    job: impl Fn(&Connection) -> Result<T>,
) -> Result<Option<T>> {
    let Some(report) = report_if_present(own, path)? else { return Ok(None) };
    report.read_application(|snapshot| report.owns(own, snapshot)?.then(|| job(snapshot)).transpose())
}

/// Opens the application's file for writing. Returns `None` if the file is gone or is captured by another outbox.
pub fn writer_if_owned(own: &Connection, path: &Path) -> Result<Option<GuestWriter>> {
    let Some(report) = report_if_present(own, path)? else { return Ok(None) };
    let mut writer = application::writer(path, Some(own))?;
    let is_owned = report.owns(own, writer.connect()?)?;
    Ok(is_owned.then_some(writer))
}

/// Returns `None` if the application's file is missing or empty.
fn report_if_present(own: &Connection, path: &Path) -> Result<Option<Report>> {
    if application::is_missing_or_empty(path) { Ok(None) } else { Report::read(own) }
}
