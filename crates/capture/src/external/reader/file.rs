//! The application's file: its snapshots, and what is known about the programs that use it.

use std::path::Path;
use std::time::{Duration, Instant, SystemTime};

use super::context::Context;
use super::copying::{Copying, FileUse};
use super::progress::Progress;
use crate::common::cursor;
use crate::external::application;
use outboxd_store::sqlite::connection::sidecar;
use outboxd_store::sqlite::error::{Result, Step};
use outboxd_store::sqlite::guest::gate::{self, Occasion, Request, STABLE};
use outboxd_store::sqlite::guest::{Attempt, GuestReader, Locking, Obstacle, Snapshot};
use outboxd_store::sqlite::journal::Journal;
use outboxd_store::sqlite::separate_wal::Sidecars;
use outboxd_store::sqlite::stamp::FileStamp;

/// How often the reader looks for a separate WAL. A program that commits to such a WAL causes no notification.
const SEPARATE_WAL_INTERVAL: Duration = Duration::from_secs(2);

#[derive(Debug)]
pub(super) struct ApplicationFile {
    pub(super) reader: GuestReader,
    pub(super) copying: Copying,
    /// The stamp (sizes and timestamps) that the file had at the last step.
    pub(super) stamp: Option<FileStamp>,
    /// Every later write is certain to change `stamp`.
    pub(super) is_stamp_settled: bool,
    /// The file was in WAL mode, and its last change was not a checkpoint. A restore may have copied a backup over the
    /// file, and may copy a WAL next.
    is_copied_over: bool,
    /// The stamp of the last hot journal.
    journal_stamp: Option<FileStamp>,
    /// The time of the last write, or the time of the first step if no write has been seen.
    changed_at: Option<Instant>,
    last_seen: Option<LastSnapshot>,
    /// What has prevented the last attempts to take a snapshot, and since when.
    obstacle: Option<(Obstacle, Instant)>,
    /// When the file was last found to have no separate WAL.
    single_wal_at: Option<Instant>,
}

/// The state of the file at the last snapshot that was kept. See [`Snapshot`].
#[derive(Clone, Copy, Debug)]
struct LastSnapshot {
    journal: Journal,
    is_shared: bool,
    is_overwritten: bool,
}

impl ApplicationFile {
    pub(super) fn new(path: &Path, locking: Locking) -> Self {
        Self {
            reader: GuestReader::with_locking(path, locking),
            copying: Copying::default(),
            stamp: None,
            is_stamp_settled: false,
            is_copied_over: false,
            journal_stamp: None,
            changed_at: None,
            last_seen: None,
            obstacle: None,
            single_wal_at: None,
        }
    }

    pub(super) fn path(&self) -> &Path {
        self.reader.path()
    }

    /// Reads the stamp, and returns whether the file was written since the last step. `is_announced` is true if the
    /// caller has been notified of a write.
    pub(super) fn check_for_write(&mut self, is_announced: bool, now: Instant) -> bool {
        let read_at = SystemTime::now();
        let current = FileStamp::read(self.path());
        let previous = std::mem::replace(&mut self.stamp, current);
        self.is_stamp_settled = current.is_some_and(|stamp| stamp.is_settled(read_at));
        let has_new_stamp = match (current, previous) {
            (Some(current), Some(previous)) => current.has_writes_since(&previous),
            (None, Some(_)) => true,
            // There is no earlier stamp to compare with. Nothing is missed: the reader never rests without a stamp, and
            // it captures a file that is new to it at once.
            (_, None) => false,
        };
        let is_written = is_announced || has_new_stamp;
        if is_written || previous.is_none() {
            self.record_change(now);
        }
        let is_wal = self.last_seen.is_some_and(|seen| seen.journal == Journal::Wal);
        // The caller cannot watch a WAL before it exists, so it may have missed this write.
        if is_written && is_wal {
            self.copying.record(FileUse::Other, now);
        }
        // Only a read-only capture needs this check. With triggers, a gap in the log reveals such a restore.
        if is_written && self.reader.locking() == Locking::Never {
            self.is_copied_over = is_wal && current.is_some_and(|stamp| stamp.was_changed_without_wal(self.path()));
        }
        is_written
    }

    pub(super) fn has_rollback_journal(&self) -> bool {
        self.last_seen.is_some_and(|seen| seen.journal == Journal::Rollback)
    }

    /// Returns whether another program may have commits in a WAL that the snapshots do not include.
    pub(super) fn has_separate_wal(&mut self, Context { settings, now, .. }: Context<'_>) -> bool {
        if self.has_rollback_journal() || self.single_wal_at.is_some_and(|at| now < at + SEPARATE_WAL_INTERVAL) {
            return false;
        }
        let sidecars = if settings.read_only { Sidecars::Untouched } else { Sidecars::Maintained };
        let exists = self.reader.has_separate_wal(sidecars);
        self.single_wal_at = if exists { None } else { Some(now) };
        exists
    }

    /// Returns whether any later write changes the stamp.
    pub(super) fn can_notice_writes(&self, now: Instant) -> bool {
        self.stamp.is_some_and(|stamp| self.changed_at(now) + stamp.granularity() <= now)
    }

    pub(super) fn record_change(&mut self, now: Instant) {
        self.changed_at = Some(now);
    }

    pub(super) fn changed_at(&self, now: Instant) -> Instant {
        self.changed_at.unwrap_or(now)
    }

    fn is_overwritten(&self) -> bool {
        self.is_copied_over || self.last_seen.is_some_and(|seen| seen.is_overwritten)
    }

    /// If the last change was not a commit, a restore may be in progress. Returns when that restore counts as finished.
    /// Until then, the database and its WAL may be a mixture of two databases.
    pub(super) fn restore_ends_at(&self, now: Instant) -> Option<Instant> {
        self.is_overwritten().then(|| self.changed_at(now) + STABLE)
    }

    /// Returns for how long the last obstacle has been in the way.
    pub(super) fn blocked_for(&self, now: Instant) -> Duration {
        self.obstacle.map_or(Duration::ZERO, |(_, since)| now - since)
    }

    /// Returns what the [`gate`] needs to decide whether outboxd may open the file. If the write `is_overdue`, it does
    /// not wait for a pause between the application's commits.
    pub(super) fn request(&self, context: Context<'_>, is_overdue: bool) -> Result<Request> {
        let is_overwritten = self.is_overwritten();
        let is_quiet = self.changed_at(context.now) + STABLE <= context.now;
        let is_only_committing = !is_overwritten && self.obstacle.is_none();
        let is_stable = is_quiet || is_overdue && is_only_committing;
        let occasion = if context.state.cursor.follows_log() {
            Occasion::Routine { is_stable, is_overwritten }
        } else {
            Occasion::Explicit
        };
        Ok(Request { occasion, uses_lock_directory: application::uses_lock_directory(context.own)? })
    }

    /// Runs `job` on one snapshot, and records a failure in `progress`. The job must have no effect other than its result.
    pub(super) fn read<T>(
        &mut self,
        context: Context<'_>,
        progress: &mut Progress,
        needs_lock: bool,
        job: impl Fn(&Snapshot<'_>) -> Result<T>,
    ) -> Result<Attempt<T>> {
        if context.settings.read_only {
            gate::check_not_empty(self.path())?;
        } else if !self.reader.is_open() {
            // Reading needs less, but the triggers and the log cannot be kept without these rights.
            gate::check_access(self.path())?;
        }
        let job = |snapshot: &Snapshot<'_>| {
            cursor::substitute_collations(snapshot).step("configure the connection")?;
            let &Snapshot { journal, is_shared, is_overwritten, .. } = snapshot;
            Ok((job(snapshot)?, LastSnapshot { journal, is_shared, is_overwritten }))
        };
        let attempt = if needs_lock {
            self.reader.try_read_locked(self.request(context, false)?, job)?
        } else {
            self.reader.try_read(job)?
        };
        Ok(match attempt {
            Attempt::Kept((result, seen)) => {
                self.record_snapshot(seen, context.now);
                Attempt::Kept(result)
            }
            Attempt::Failed(obstacle) => {
                self.record_obstacle(obstacle, progress, context.now);
                Attempt::Failed(obstacle)
            }
        })
    }

    fn record_snapshot(&mut self, seen: LastSnapshot, now: Instant) {
        let previous = self.last_seen.replace(seen);
        if seen.is_shared && previous.is_some_and(|previous| !previous.is_shared) {
            // The program that opened the file is the application, not a program that copies it.
            self.copying.record(FileUse::Other, now);
        }
        self.obstacle = None;
    }

    fn record_obstacle(&mut self, obstacle: Obstacle, progress: &mut Progress, now: Instant) {
        if self.obstacle.is_none_or(|(known, _)| known != obstacle) {
            self.obstacle = Some((obstacle, now));
        }
        match obstacle {
            Obstacle::Changed => progress.record_discard(now),
            Obstacle::Locked { .. } => progress.record_wait(now),
            Obstacle::HotJournal => self.check_journal(now),
        }
    }

    /// Counts a change of the hot journal as a change of the file, because a restore may still be writing the journal.
    fn check_journal(&mut self, now: Instant) {
        let canonical = self.path().canonicalize().ok();
        let stamp = canonical.and_then(|path| FileStamp::read(&sidecar(&path, "-journal")));
        if self.journal_stamp != stamp {
            self.journal_stamp = stamp;
            self.record_change(now);
        }
    }
}

impl Drop for ApplicationFile {
    fn drop(&mut self) {
        self.reader.close();
    }
}
