//! Prunes the change log and the emit table for a command, with or without a daemon. The reader prunes them by itself.

use std::path::Path;

use rusqlite::{Connection, Transaction};

use super::emit;
use super::emit::removal::FinishedRows;
use super::log::{self, Continuity, Position, STEP};
use super::report::{self, Report};
use super::store::{Source, State};
use crate::sqlite::connection::Access;
use crate::sqlite::error::{Result, Step};
use crate::sqlite::writes::guest::{GuestWriter, Urgency};
use crate::sqlite::{descriptors, secure_delete, wal};

/// The rows that one transaction prunes.
const PRUNE_ROWS: i64 = 500;

/// What becomes of the bytes of the pruned rows.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Remains {
    /// They stay in the file until their pages are reused.
    Kept,
    Overwritten,
}

/// The result of one transaction.
enum Progress {
    Pruned(u64),
    Done,
    /// The log does not continue at the position, so it is not known what has been read.
    Gap,
}

/// Deletes the rows that have become events, and returns their number. Returns `None` unless the database captures from
/// another file.
pub fn read_rows(own: &Connection) -> Result<Option<u64>> {
    let Some(state) = State::read(own, None)? else { return Ok(None) };
    let Some(position) = state.cursor.position else { return Ok(Some(0)) };
    let path = &state.source.path;
    let find_end = |application: &Connection| {
        let snapshot = application.unchecked_transaction().step(STEP)?;
        log::last_finished_statement(&snapshot, position)
    };
    let Some(end) = with_log(own, path, Access::Read, find_end)? else { return Ok(Some(0)) };
    let pruned = up_to(own, path, position, end, Remains::Kept)?;
    Ok(Some(pruned.unwrap_or(0)))
}

/// Prunes the log in the file `path` up to `end`, which must not be after `position`. Returns the number of rows, or
/// `None` if the log has a gap.
pub(super) fn up_to(
    own: &Connection,
    path: &Path,
    position: Position,
    end: i64,
    remains: Remains,
) -> Result<Option<u64>> {
    // L3: the position must survive a power failure.
    wal::sync(Path::new(own.path().unwrap_or_default()))?;
    let prune = |application: &Connection| {
        let mut writer = GuestWriter::new(application, Urgency::Required)?;
        let mut total = 0;
        loop {
            match writer.write(|tx| prune_part(tx, position, end, remains))? {
                Progress::Pruned(rows) => total += rows,
                Progress::Done => break,
                Progress::Gap => return Ok(None),
            }
        }
        writer.sync()?;
        Ok(Some(total))
    };
    Ok(with_log(own, path, Access::Write, prune)?.unwrap_or(Some(0)))
}

fn prune_part(tx: &Transaction<'_>, position: Position, end: i64, remains: Remains) -> Result<Progress> {
    let first = match log::continuity(tx, Some(position))? {
        Continuity::Intact { first, .. } if first < end => first,
        // The reader may have pruned beyond the position that was read here.
        Continuity::Intact { .. } | Continuity::Pruned { .. } | Continuity::Missing => return Ok(Progress::Done),
        Continuity::Broken(_) => return Ok(Progress::Gap),
    };
    let prune = || log::prune(tx, position, end.min(first + PRUNE_ROWS));
    let rows = match remains {
        Remains::Kept => prune()?,
        Remains::Overwritten => secure_delete::with(tx, prune)?,
    };
    Ok(Progress::Pruned(rows))
}

/// Deletes the rows of the emit table whose events are finished, and returns their number. Returns `None` unless the
/// captured file has that table.
pub fn finished_events(own: &Connection) -> Result<Option<u64>> {
    let Some(source) = Source::read(own)?.filter(|source| source.has_emit_table) else { return Ok(None) };
    if !emit::store::exists(own)? {
        return Ok(Some(0));
    }
    let delete = |application: &Connection| {
        let mut writer = GuestWriter::new(application, Urgency::Required)?;
        let mut total = 0;
        let mut next = Some(FinishedRows::first(own)?);
        while let Some(finished) = next.filter(|finished| !finished.is_empty()) {
            // E4: the deliveries must survive a power failure.
            wal::sync(Path::new(own.path().unwrap_or_default()))?;
            total += writer.write(|tx| finished.delete(tx))?.rows;
            next = finished.next(own)?;
        }
        writer.sync()?;
        Ok(total)
    };
    Ok(with_application(own, &source.path, Access::Write, delete)?.or(Some(0)))
}

/// Like [`with_application`], unless the file has no log.
pub(super) fn with_log<T>(
    own: &Connection,
    path: &Path,
    access: Access,
    job: impl FnOnce(&Connection) -> Result<T>,
) -> Result<Option<T>> {
    let if_logged = |application: &Connection| log::exists(application)?.then(|| job(application)).transpose();
    Ok(with_application(own, path, access, if_logged)?.flatten())
}

/// Runs `job` on the application's file, unless that is gone or is captured by another outbox.
pub(super) fn with_application<T>(
    own: &Connection,
    path: &Path,
    access: Access,
    job: impl FnOnce(&Connection) -> Result<T>,
) -> Result<Option<T>> {
    if path.try_exists().is_ok_and(|exists| !exists) {
        return Ok(None);
    }
    // In the daemon, the reader opens and closes the same file.
    let _descriptors = descriptors::postpone_closing();
    let application = report::open_application(path, access)?;
    let is_ours = Report::read(own)?.map_or(Ok(false), |report| report.owns(own, &application))?;
    if is_ours { job(&application).map(Some) } else { Ok(None) }
}
