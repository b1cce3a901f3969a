//! The transactions of the log reader on outboxd's own file.

use rusqlite::Transaction;

use super::batch::Batch;
use super::keyless;
use crate::common::declared::Survey;
use crate::external::application;
use crate::external::changes::Changes;
use crate::external::changes::compare::{Chunk, ChunkEnd};
use crate::external::changes::inherited::InheritedKey;
use crate::external::emit::removal::{Deletion, FinishedRows};
use crate::external::notice::Notice;
use crate::external::plan::PlannedState;
use crate::external::restore::restored;
use crate::external::store::comparison::{Comparison, Findings, Purpose, Repair};
use crate::external::store::verified::Verified;
use crate::external::store::{self, CapturedFile, Cursor, HiddenColumns};
use outboxd_event::Millis;
use outboxd_store::outbox::versions::VersionCounters;
use outboxd_store::outbox::{reconcile, stored_ids};
use outboxd_store::schema::meta::{self, Cache, Key};
use outboxd_store::sqlite::error::{Result, StoreError};
use outboxd_store::sqlite::stamp::FileStamp;

/// The stamp that the last [`Work::Verify`] has recorded.
pub const STAMP: Key<Cache<FileStamp>> = meta::CAPTURE_STAMP.typed();

/// One transaction of the reader. A job can be run again after a rollback.
#[derive(Debug)]
pub struct Job {
    /// The state from which the job was derived.
    cursor: Cursor,
    work: Work,
}

#[derive(Debug)]
pub(crate) enum Work {
    /// Creates the tables, and records the application's file.
    Begin(CapturedFile),
    /// Stores a change of the [`CapturedFile`] that needs no new plan.
    SaveFile(CapturedFile),
    /// Records that the application's file does not exist yet, so that all its tables will be new.
    ExpectFile,
    /// Turns logged changes, and optionally a chunk of a comparison, into events. The time is when the chunk was read.
    Batch(Box<Changes>, Option<Chunk>, Millis),
    /// Writes the events for the differences that a round of a read-only capture has found at this time.
    Differences(Chunk, Millis),
    /// Records that a read-only capture has compared all rows of these captures. Each pair is the id of a capture and
    /// the number of its rows without a key.
    EndRound(Vec<(i64, u64)>, Millis),
    /// Continues the version counters of an earlier capture: the aggregate type, and each id with its version.
    Versions(String, VersionCounters),
    /// Stores the state that a plan has decided on.
    SavePlan(Box<PlannedState>),
    /// Makes the first comparison send these rows, which the log of an earlier outbox has named.
    Inherit(Vec<InheritedKey>),
    /// Begins the verification of these captures. The stamp describes the application's file. It is present only if any
    /// later write is certain to change the stamp.
    Verify(Vec<i64>, Option<FileStamp>),
    /// Suspends the comparison of a capture, because its table cannot be read for this reason.
    SetAside(i64, String),
    /// Records that rows of the emit table were deleted at this time.
    Forget(FinishedRows, Deletion, Millis),
    /// Makes the reader read the emit table from its start again.
    Rescan,
    /// Records that the application locks its file with a directory.
    RememberLockDirectory,
    /// Does no work of its own. The commit syncs the earlier transactions to disk.
    Sync,
}

impl Job {
    pub(crate) fn new(cursor: Cursor, work: Work) -> Self {
        Self { cursor, work }
    }

    /// Returns whether the commit must be on disk before the reader continues. A batch need not be, because a lost
    /// batch is read from the log again.
    pub fn must_sync(&self) -> bool {
        matches!(
            self.work,
            Work::Begin(_)
                | Work::SaveFile(_)
                | Work::ExpectFile
                | Work::SavePlan(_)
                | Work::Inherit(_)
                | Work::RememberLockDirectory
                | Work::Sync
        )
    }

    /// # Errors
    /// [`StoreError::Conflict`] if another transaction has changed the state since the job was prepared.
    pub fn run(&self, tx: &Transaction<'_>) -> Result<Vec<Notice>> {
        if Cursor::read(tx)? != self.cursor {
            return Err(StoreError::Conflict("another transaction has changed the state of the captures".into()));
        }
        let mut cursor = Cursor { revision: self.cursor.revision + 1, ..self.cursor };
        let mut notices = Vec::new();
        match &self.work {
            Work::Begin(file) => {
                store::create_tables(tx)?;
                let has_same_path = CapturedFile::read(tx)?.is_some_and(|former| former.path == file.path);
                file.write(tx)?;
                // The survey of a path that was never captured does not apply to a different path.
                if cursor.position.is_none() && !has_same_path {
                    Survey::write(tx, None)?;
                }
                cursor.invalidate_cached_captures();
                cursor.require_new_plan();
            }
            Work::SaveFile(file) => {
                file.write(tx)?;
                cursor.invalidate_cached_captures();
            }
            Work::ExpectFile => {
                Survey::write(tx, Some(&Survey::default()))?;
                cursor.invalidate_cached_captures();
            }
            Work::Batch(changes, chunk, now) => notices = write_batch(tx, changes, chunk.as_ref(), *now, &mut cursor)?,
            Work::Differences(chunk, at) => notices = write_differences(tx, chunk, *at, &mut cursor)?,
            Work::EndRound(captures, at) => notices = end_round(tx, captures, *at, &mut cursor)?,
            Work::Versions(aggregate_type, counters) => {
                counters.write(tx, aggregate_type)?;
                reconcile::record_adoption(tx, aggregate_type, counters.total())?;
            }
            Work::SavePlan(planned) => {
                planned.write(tx)?;
                cursor.invalidate_cached_captures();
                cursor.position = Some(planned.position);
                cursor.schema = planned.schema;
                cursor.rescan_emit_table();
            }
            Work::Inherit(keys) => restored::doubt_inherited(tx, keys)?,
            Work::Verify(captures, stamp) => {
                for capture in captures {
                    store::begin_comparison(tx, *capture, Purpose::Verification)?;
                }
                match stamp {
                    Some(stamp) => STAMP.set(tx, stamp)?,
                    None => STAMP.delete(tx)?,
                }
                cursor.rescan_emit_table();
            }
            Work::SetAside(capture, why) => {
                let stored = store::comparison(tx, *capture)?;
                let mut comparison = stored.unwrap_or_else(|| Comparison::begin(Purpose::Verification, None));
                comparison.failure = Some(why.clone());
                store::save_comparison(tx, *capture, Some(&comparison))?;
                notices.push(Notice::Unreadable { table: store::record(tx, *capture)?.label(), why: why.clone() });
            }
            Work::Forget(rows, deletion, now) => {
                cursor.emit_mark = rows.forget(tx, *deletion, cursor.emit_mark, *now)?
            }
            Work::Rescan => cursor.rescan_emit_table(),
            Work::RememberLockDirectory => application::remember_lock_directory(tx)?,
            Work::Sync => {}
        }
        cursor.write(tx)?;
        Ok(notices)
    }
}

/// Runs a [`Work::Batch`]. The logged changes are written before the chunk, so that the chunk's rows are compared with
/// hashes from the same snapshot.
fn write_batch(
    tx: &Transaction<'_>,
    changes: &Changes,
    chunk: Option<&Chunk>,
    now: Millis,
    cursor: &mut Cursor,
) -> Result<Vec<Notice>> {
    let mut notices = keyless::record_changes(tx, changes, cursor)?;
    let mut batch = Batch::new(tx, &changes.hidden)?;
    notices.extend(batch.apply_all(changes, cursor, now)?);
    for documents in &changes.documents {
        batch.write_documents(documents, now, cursor)?;
    }
    if let Some(chunk) = chunk {
        notices.extend(batch.compare(chunk, now, cursor)?);
    }
    notices.extend(batch.finish(cursor)?);
    for stale in &changes.stale {
        stale.write(tx)?;
    }
    if !changes.valueless.is_empty() {
        repair_valueless(tx, changes, cursor)?;
    }
    stored_ids::expire(tx, now)?;
    cursor.position = Some(changes.position);
    if changes.has_gap {
        cursor.require_new_plan();
    }
    Ok(notices)
}

/// Runs a [`Work::Differences`].
fn write_differences(tx: &Transaction<'_>, chunk: &Chunk, at: Millis, cursor: &mut Cursor) -> Result<Vec<Notice>> {
    let has_null_key = matches!(chunk.end, ChunkEnd::Table { without_key: 1.., .. });
    if has_null_key && keyless::replace_unused_key(tx, chunk.capture, cursor)? {
        return Ok(Vec::new());
    }
    let hidden = HiddenColumns::new();
    let mut batch = Batch::new(tx, &hidden)?;
    batch.write_differences(chunk, &mut Comparison::begin(Purpose::Verification, None), at, cursor)?;
    batch.finish(cursor)
}

/// Runs a [`Work::EndRound`].
fn end_round(tx: &Transaction<'_>, captures: &[(i64, u64)], at: Millis, cursor: &mut Cursor) -> Result<Vec<Notice>> {
    let mut notices = Vec::new();
    for &(capture, without_key) in captures {
        let previous = Verified::read(tx, capture)?;
        // The rows get their events under the next key, whose comparison counts again.
        if store::record(tx, capture)?.needs_new_key {
            continue;
        }
        let is_key_replaced = without_key > previous.without_key && keyless::replace_unused_key(tx, capture, cursor)?;
        if without_key > 0 && previous.without_key == 0 && !is_key_replaced {
            let findings = Findings { without_key, ..Findings::default() };
            notices.push(Notice::Compared { table: store::record(tx, capture)?.table, findings });
        }
        Verified { at: Some(at), without_key, ..previous }.write(tx, capture)?;
    }
    Ok(notices)
}

/// Begins a comparison of each table whose changes were logged without values. Also requests triggers that accept the
/// long names of result columns, which find the values.
fn repair_valueless(tx: &Transaction<'_>, changes: &Changes, cursor: &mut Cursor) -> Result<()> {
    for capture in &changes.valueless {
        store::begin_comparison(tx, *capture, Purpose::Repair(Repair { has_gap: true, ..Repair::default() }))?;
    }
    if let Some(file) = CapturedFile::read(tx)?.filter(|file| !file.has_long_names) {
        CapturedFile { has_long_names: true, ..file }.write(tx)?;
        cursor.invalidate_cached_captures();
        cursor.require_new_plan();
    }
    Ok(())
}
