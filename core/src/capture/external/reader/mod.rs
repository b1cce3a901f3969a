//! Reads the change log of an application's file into the outbox, and keeps its triggers in place.
//!
//! [`LogReader::step`] looks at one snapshot of the file, lets the `schedule` decide, and performs that one action with
//! the SQL of the [parent module](super). The caller waits between steps, and runs the
//! transactions on outboxd's file. The reader has no state that it cannot lose.

mod act;
mod activity;
mod copying;
mod emit_watch;
mod file;
mod observe;
mod original;
mod owner;
mod pace;
mod repair;
mod rest;
mod rounds;
mod schedule;
mod stability;

use std::io;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant, SystemTime};

use rusqlite::Connection;

use crate::capture::declared::Declarations;
use crate::capture::external::changes::BATCH_ROWS;
use crate::capture::external::compare::{CHUNK_ROWS, Scanner};
use crate::capture::external::install::Schema;
use crate::capture::external::job::{self, Job, Work};
use crate::capture::external::store::{Cursor, Source, State};
use crate::capture::external::{Notice, report};
use crate::event::Millis;
use crate::sqlite::connection::sidecar;
use crate::sqlite::error::{Result, StoreError};
use crate::sqlite::journal::{self, Journal};
use crate::sqlite::stamp::FileStamp;
use activity::Activity;
pub use copying::FileUse;
use copying::{Copying, MAX_COPY_TIME};
use emit_watch::{Corrections, Deliveries};
use file::{ApplicationFile, Ownership, Placement, Probe};
use observe::ReadBytes;
pub use original::Original;
use pace::Pace;
use rest::Rest;
use rounds::Rounds;
use schedule::{Action, Schedule};
use stability::Stability;

/// How soon a file is read again if a write could have left its timestamps unchanged.
const RECHECK: Duration = Duration::from_millis(50);

/// The interval at which a file in rollback mode is checked for a pause in its writes.
const QUIET_POLL: Duration = Duration::from_millis(20);

/// The interval at which a file in WAL mode is checked for the end of a short connection.
const CLOSE_POLL: Duration = Duration::from_millis(2);

/// How long a file and its hot journal must be unchanged before it is rolled back. Until then, somebody may be restoring
/// the two.
const HOT_JOURNAL_QUIET: Duration = Duration::from_secs(5);

/// Runs a job in a transaction on outboxd's file.
pub(crate) type WriteFn<'a> = &'a mut dyn FnMut(Job) -> Result<Vec<Notice>>;

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ReaderSettings {
    /// The absolute paths of the two files.
    pub application: PathBuf,
    pub outbox: PathBuf,
    pub declarations: Declarations,
    /// Whether the application's commits are synced before their events are written.
    pub barrier: bool,
    /// Whether the tables are also compared while there is no sign of a gap.
    pub verify: bool,
    /// The most log rows in a batch, and the most rows in a chunk of a comparison.
    pub batch_rows: usize,
    pub chunk_rows: usize,
}

impl ReaderSettings {
    pub fn new(application: PathBuf, outbox: PathBuf, declarations: Declarations) -> Self {
        Self {
            application,
            outbox,
            declarations,
            barrier: true,
            verify: true,
            batch_rows: BATCH_ROWS,
            chunk_rows: CHUNK_ROWS,
        }
    }

    /// Returns the settings with which a daemon has last captured into this outbox, if one has. Verifying is left
    /// to the daemon.
    pub fn stored(own: &Connection, outbox: &Path) -> Result<Option<Self>> {
        let outbox = outbox.canonicalize().unwrap_or_else(|_| outbox.into());
        Ok(Source::read(own)?
            .map(|source| Self { verify: false, ..Self::new(source.path, outbox, source.declarations) }))
    }
}

/// When the next step is due.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Next {
    Now,
    After(Duration),
    /// When the application's file is written or closed, and at the latest after this time.
    Change(Duration),
}

/// Reads one application's file.
#[derive(Debug)]
pub struct LogReader {
    settings: ReaderSettings,
    /// A read connection to outboxd's file.
    own: Connection,
    state: Option<State>,
    file: Option<ApplicationFile>,
    schedule: Schedule,
    /// The file's stamp at the last step.
    stamp: Option<FileStamp>,
    /// Its journal mode at the last snapshot.
    journal: Option<Journal>,
    /// The stamp of its hot journal, while it has one.
    hot_journal: Option<FileStamp>,
    activity: Activity,
    copying: Copying,
    /// At the last snapshot, the file was in WAL mode and no other process had it open.
    was_unused: bool,
    /// That of the file when the reader last closed it.
    ownership: Option<Ownership>,
    rest: Option<Rest>,
    read_bytes: Option<ReadBytes>,
    /// The schema in the open file.
    schema: Option<Schema>,
    stability: Stability,
    rounds: Rounds,
    pace: Pace,
    deliveries: Deliveries,
    corrections: Corrections,
    /// The queries of the table that is being compared, with its definition.
    scanner: Option<(Option<i64>, Scanner)>,
    unread: u64,
    is_planned: bool,
    has_pending_outbox: bool,
    /// This reader has seen the log as its own.
    has_owned_log: bool,
    write_error: Option<StoreError>,
    notices: Vec<Notice>,
}

fn random() -> i64 {
    // The last 62 bits of the UUID are random, and JSON keeps 53 exactly.
    (uuid::Uuid::now_v7().as_u64_pair().1 >> 11).cast_signed() & (i64::MAX >> 10)
}

fn is_missing_or_empty(path: &Path) -> bool {
    path.metadata().map_or_else(|error| error.kind() == io::ErrorKind::NotFound, |file| file.len() == 0)
}

impl LogReader {
    /// `own` is a read connection to the outbox of `settings`.
    pub fn new(settings: ReaderSettings, own: Connection) -> Self {
        Self {
            own,
            settings,
            state: None,
            file: None,
            schedule: Schedule::default(),
            stamp: None,
            journal: None,
            hot_journal: None,
            activity: Activity::default(),
            copying: Copying::default(),
            was_unused: false,
            ownership: None,
            rest: None,
            read_bytes: None,
            schema: None,
            stability: Stability::default(),
            rounds: Rounds::default(),
            pace: Pace::default(),
            deliveries: Deliveries::default(),
            corrections: Corrections::default(),
            scanner: None,
            unread: 0,
            is_planned: false,
            has_pending_outbox: false,
            has_owned_log: false,
            write_error: None,
            notices: Vec::new(),
        }
    }

    pub fn reconfigure(&mut self, settings: ReaderSettings) {
        self.settings = settings;
        self.rest = None;
    }

    /// Records what another program has done with the file. It may be a backup which takes no lock, so a write that can
    /// wait does.
    pub fn record_use(&mut self, file_use: FileUse, now: Instant) {
        self.copying.record(file_use, now);
    }

    /// Returns the number of rows of the log that were unread at the last step.
    pub fn unread(&self) -> u64 {
        self.unread
    }

    /// Returns whether the triggers matched the schema and the declarations at the last step.
    pub fn is_planned(&self) -> bool {
        self.is_planned
    }

    /// Returns whether the application's file had an outbox of its own with pending events at the last step.
    pub fn has_pending_outbox(&self) -> bool {
        self.has_pending_outbox
    }

    /// Returns why the last write to the application's file has failed. Reading goes on meanwhile.
    pub fn write_error(&self) -> Option<&StoreError> {
        self.write_error.as_ref()
    }

    pub fn take_notices(&mut self) -> Vec<Notice> {
        std::mem::take(&mut self.notices)
    }

    /// Performs the next action. `is_written` is true if the application's file may have been written since the last
    /// step, and `clock` is the time for the events of a comparison.
    ///
    /// # Errors
    /// Fails if one of the files cannot be used. Nothing is lost, and the step can be repeated.
    pub fn step(&mut self, write: WriteFn<'_>, is_written: bool, now: Instant, clock: Millis) -> Result<Next> {
        let result = self.load(write).and_then(|state| {
            let Some(state) = state else { return Ok(Next::Now) };
            let next = self.step_with(&state, write, is_written, now, clock);
            self.state = Some(state);
            next
        });
        match result {
            Ok(next) => Ok(next),
            // Another transaction came first, so the next step starts from its result.
            Err(StoreError::Conflict(_)) => Ok(Next::After(Duration::from_millis(1))),
            // Another connection would have to parse the schema under its lock.
            Err(error @ StoreError::Busy(_)) if self.journal == Some(Journal::Rollback) => Err(error),
            Err(error) => {
                self.close(error.is_corruption());
                self.rest = None;
                Err(error)
            }
        }
    }

    /// Returns the current state, or `None` if it had to be created or changed first.
    fn load(&mut self, write: WriteFn<'_>) -> Result<Option<State>> {
        let path = &self.settings.application;
        let work = match State::read(&self.own, self.state.take())? {
            None => Work::Begin(Source { path: path.clone(), owner: random(), ..Source::default() }),
            Some(state) if state.source.path != *path => {
                self.check_move(&state.source)?;
                Work::Begin(Source { path: path.clone(), ..state.source })
            }
            Some(state) if state.survey.is_none() && is_missing_or_empty(path) => Work::ExpectFile,
            Some(state) => return Ok(Some(state)),
        };
        write(Job::new(Cursor::read(&self.own)?, work))?;
        Ok(None)
    }

    fn step_with(
        &mut self,
        state: &State,
        write: WriteFn<'_>,
        is_written: bool,
        now: Instant,
        clock: Millis,
    ) -> Result<Next> {
        let read_at = SystemTime::now();
        self.pace.begin_step(now);
        let is_first_look = self.stamp.is_none();
        let is_written = self.read_stamp() || is_written;
        if is_written || is_first_look && self.was_written_since_last_round()? {
            self.rounds.record_write(now);
        }
        if is_written {
            self.activity.record_change(now);
            self.corrections.record_write();
            self.rest = None;
        }
        if self.deliveries.update(&self.own, state.cursor.emitted, now)? {
            self.rest = None;
        }
        // The caller cannot watch a WAL before it exists, so it may have missed this write.
        if is_written && self.journal == Some(Journal::Wal) {
            self.copying.record(FileUse::Other, now);
        }
        if let Some(wait) = self.rest.as_mut().and_then(|rest| rest.remaining(state.cursor, now)) {
            return Ok(Next::Change(wait));
        }
        self.rest = None;
        if self.awaits_short_connection(now) {
            return Ok(Next::After(CLOSE_POLL));
        }
        if let Some(delay) = self.delay_for_commits(now) {
            return Ok(Next::After(delay.min(QUIET_POLL)));
        }
        match self.file.as_mut().map(|file| file.check_placement(self.stamp)) {
            None | Some(Placement::Unchanged) => {}
            Some(Placement::Replaced) => self.close(false),
            Some(Placement::LostSidecar) => return Ok(self.close_and_rest(Some(now), state.cursor)),
        }
        // Errors of outboxd's own file must not be taken for those of the application's.
        let mut own_error = None;
        let mut write = |job| write(job).inspect_err(|error| own_error = Some(error.clone()));
        let result = self.take_file().and_then(|file| {
            let result = self.act(&file, state, &mut write, now, clock);
            self.file = Some(file);
            result
        });
        let action = match (result, own_error) {
            (Ok(action), None) => action,
            (_, Some(error)) => return Err(error),
            (Err(error), None) if journal::is_hot_journal(&error) => return self.recover(now),
            (Err(error), None) => {
                if error.is_corruption() {
                    self.close(true);
                }
                return Err(report::explain(error, &self.settings.application));
            }
        };
        self.hot_journal = None;
        let is_settled = self.stamp.is_some_and(|stamp| stamp.is_settled(read_at));
        let recheck_at = if is_settled { None } else { Some(now + RECHECK) };
        Ok(self.next_after(action, recheck_at, state.cursor, now))
    }

    /// Reads the file's stamp, and returns whether it shows a write since the last step.
    fn read_stamp(&mut self) -> bool {
        let current = FileStamp::read(&self.settings.application);
        let previous = std::mem::replace(&mut self.stamp, current);
        match (current, previous) {
            (Some(current), Some(previous)) => current.has_writes_since(&previous),
            (None, Some(_)) => true,
            // No rest has begun without a stamp, and a file that is new to the reader is captured at once.
            (_, None) => false,
        }
    }

    fn was_written_since_last_round(&self) -> Result<bool> {
        let Some(current) = self.stamp else { return Ok(false) };
        Ok(job::verified_stamp(&self.own)?.is_none_or(|verified| current.has_writes_since(&verified)))
    }

    /// Returns whether a new connection has written the file, and may be about to close it. As the last connection it
    /// checkpoints the WAL, so that the file is complete when the program exits, which an open reader would prevent.
    fn awaits_short_connection(&self, now: Instant) -> bool {
        let is_new = self.was_unused && self.file.is_none() && self.activity.has_recent_first_change(now);
        is_new && Probe::read(&self.settings.application).is_some_and(|probe| probe.is_shared)
    }

    /// Returns how long the next snapshot has to wait, because it would be likely to block a commit.
    fn delay_for_commits(&mut self, now: Instant) -> Option<Duration> {
        let probe = match &self.file {
            Some(file) if file.journal() == Journal::Wal => return None,
            Some(file) => file.probe(),
            None => Probe::read(&self.settings.application)?,
        };
        if probe.journal == Journal::Wal {
            return None;
        }
        if probe.is_reserved {
            self.activity.record_change(now);
        }
        self.activity.delay(now)
    }

    /// Returns when the step after `action` is due. `recheck_at` is set if the stamp may miss the next write.
    fn next_after(&mut self, action: Action, recheck_at: Option<Instant>, cursor: Cursor, now: Instant) -> Next {
        let earliest = |due: Option<Instant>| due.into_iter().chain(recheck_at).min();
        let is_rollback = self.journal == Some(Journal::Rollback);
        match action {
            Action::Repair { .. }
            | Action::Read { .. }
            | Action::Prune { .. }
            | Action::Checkpoint
            | Action::Rescan
            | Action::Verify => Next::Now,
            // Each snapshot can block a commit, so none is taken without a reason.
            Action::Poll(_) if is_rollback => {
                self.activity.record_change(now);
                Next::After(QUIET_POLL)
            }
            Action::Wait(timeout) if is_rollback => {
                self.rest = Some(Rest::new(self.settings.application.clone(), earliest(Some(now + timeout)), cursor));
                Next::Now
            }
            Action::Poll(pause) => Next::After(pause),
            Action::Wait(timeout) => Next::Change(timeout),
            Action::Close(due) => self.close_and_rest(earliest(due), cursor),
        }
    }

    fn close_and_rest(&mut self, until: Option<Instant>, cursor: Cursor) -> Next {
        self.rest = self.file.as_ref().map(|file| {
            let rest = Rest::new(file.path().into(), until, cursor);
            match file.journal() {
                Journal::Wal => rest.with_wal(file.probe().is_shared && file.needs_checkpoint()),
                Journal::Rollback => rest,
            }
        });
        let ownership = self.file.as_ref().and_then(ApplicationFile::ownership);
        let previous = std::mem::replace(&mut self.ownership, ownership);
        if previous.is_some() && previous != ownership {
            self.leave();
        } else {
            self.close(false);
        }
        Next::Now
    }

    /// Rolls back a hot journal once it has been left alone. The application may not start again for a long time.
    fn recover(&mut self, now: Instant) -> Result<Next> {
        self.close(false);
        let path = &self.settings.application;
        let canonical = path.canonicalize().unwrap_or_else(|_| path.clone());
        let stamp = FileStamp::read(&sidecar(&canonical, "-journal")).map(FileStamp::without_ctime);
        if self.hot_journal != stamp {
            self.hot_journal = stamp;
            self.activity.record_change(now);
        }
        let due_at = self.activity.changed_at(now) + HOT_JOURNAL_QUIET;
        if now < due_at {
            return Ok(Next::Change(due_at - now));
        }
        if self.copying.is_possible_after_crash(now) && now < due_at + MAX_COPY_TIME {
            return Ok(Next::Change(HOT_JOURNAL_QUIET));
        }
        ApplicationFile::roll_back_hot_journal(path).map_err(|error| report::explain(error, path))?;
        self.notices.push(Notice::RolledBack);
        Ok(Next::Now)
    }

    fn take_file(&mut self) -> Result<ApplicationFile> {
        let file = match self.file.take() {
            Some(file) => file,
            None => ApplicationFile::open(&self.settings.application)?,
        };
        let previous = self.journal.replace(file.journal());
        if self.journal == Some(Journal::Rollback) && previous != self.journal {
            self.notices.push(Notice::RollbackJournal);
        }
        Ok(file)
    }

    /// Closes the application's file, which the next step opens again if it has to.
    pub fn close(&mut self, is_damaged: bool) {
        self.schema = None;
        self.scanner = None;
        if let Some(file) = self.file.take() {
            file.close(is_damaged);
        }
    }

    /// Closes the file, and removes its -wal and -shm files if nobody else uses them. They keep the owner and the mode that
    /// the database had, so they would lock the application out after a `chown`.
    ///
    /// Otherwise they stay. Their removal takes an exclusive lock, and fails a backup that has listed them.
    fn leave(&mut self) {
        if let Some(file) = &self.file {
            file.remove_sidecars_at_close();
        }
        self.close(false);
    }

    /// Ends the reader so that it leaves nothing beside the application's file.
    pub fn stop(mut self) {
        self.close(false);
        if self.journal == Some(Journal::Wal) {
            self.file = ApplicationFile::open_if_abandoned(&self.settings.application);
            self.leave();
        }
    }
}

impl Drop for LogReader {
    fn drop(&mut self) {
        self.close(false);
    }
}
