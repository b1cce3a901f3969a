//! Reads the change log of an application's file into the outbox, and keeps its triggers in place.
//!
//! [`LogReader::step`] takes one snapshot of the application's file, lets the `schedule` choose one action, and
//! performs the action with the other modules of the [external capture](super). The caller waits between steps, and
//! runs the transactions on outboxd's file. The reader can be dropped at any time, because a new reader continues from
//! what the two files record.
//!
//! | Module | Purpose |
//! |---|---|
//! | `steps` | Run one step, by calling the modules below |
//! | `context` | What every module needs during a step, and the step's commits to outboxd's file |
//! | `file`, `progress` | Take a snapshot without a lock, and make progress although some snapshots are discarded |
//! | `observe`, `emit_watch`, `stability` | Find out from the snapshots what has changed |
//! | `schedule`, `copying` | Decide what to do next |
//! | `batch` | Turn a snapshot into events |
//! | `comparer`, `chunk_source`, `rounds`, `pace` | Compare the tables and the documents of queries |
//! | `scan` | Compare what each write may have changed, in a read-only capture |
//! | `upkeep`, `repair` | Write to the application's file |
//! | `late_start` | Notice that declared captures cannot begin |
//! | `owner`, `original`, `earlier_outbox` | Make sure that an application's file and its outbox stay a pair |

mod batch;
mod chunk_source;
mod comparer;
mod context;
mod copying;
mod earlier_outbox;
mod emit_watch;
mod file;
mod late_start;
mod observe;
mod original;
mod owner;
mod pace;
mod progress;
mod repair;
mod rounds;
mod scan;
mod schedule;
mod stability;
mod steps;
mod upkeep;

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use rusqlite::Connection;

use super::admin::report::Backlog;
use super::application::{self, is_missing_or_empty};
use super::changes::compare::CHUNK_ROWS;
use super::log::BATCH_ROWS;
use super::notice::Notice;
use super::store::{CapturedFile, Cursor, State};
use super::write::job::{Job, Work};
use crate::common::declared::Declarations;
use context::{Context, Outbox};
pub use copying::FileUse;
pub use earlier_outbox::{is_outbox_of, outbox_left_behind};
use late_start::LateStart;
pub use original::Original;
use outboxd_event::Millis;
use outboxd_store::sqlite::error::{Result, StoreError};
use outboxd_store::sqlite::guest::{self, Locking};
pub use owner::{check_standby, other_outbox, rightful_outbox};
use steps::Steps;
pub use upkeep::{OverdueWrite, WriteKind};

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
    /// Whether the tables are compared from time to time, even if nothing suggests that a change was missed.
    pub verify: bool,
    /// Whether changes are found by comparison alone, without writing or locking the application's file.
    pub read_only: bool,
    /// The maximum number of log rows in a batch.
    pub batch_rows: usize,
    /// The maximum number of rows in one chunk of a comparison.
    pub chunk_rows: usize,
    /// With a rollback journal, how long a short log is left unpruned.
    pub short_log_delay: Duration,
}

impl ReaderSettings {
    pub fn new(application: PathBuf, outbox: PathBuf, declarations: Declarations) -> Self {
        Self {
            application,
            outbox,
            declarations,
            barrier: true,
            verify: true,
            read_only: false,
            batch_rows: BATCH_ROWS,
            chunk_rows: CHUNK_ROWS,
            short_log_delay: schedule::ROLLBACK_SHORT_LOG,
        }
    }

    fn locking(&self) -> Locking {
        Locking::of_capture(self.read_only)
    }

    /// Returns the settings with which a daemon last captured into this outbox, or `None` if the outbox has no external
    /// capture. `verify` is off, because routine verification is left to the daemon.
    pub fn stored(own: &Connection, outbox: &Path) -> Result<Option<Self>> {
        let outbox = outbox.canonicalize().unwrap_or_else(|_| outbox.into());
        Ok(CapturedFile::read(own)?.map(|file| Self {
            verify: false,
            read_only: file.is_read_only(),
            ..Self::new(file.path, outbox, file.declarations)
        }))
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

/// What the last step has found.
#[derive(Clone, Debug, Default)]
pub struct ReaderStatus {
    pub backlog: Backlog,
    /// The triggers match the schema and the declarations.
    pub is_planned: bool,
    /// A query, or a table of a read-only capture, is being read for the first time. A row that changes meanwhile may
    /// be mistaken for a row that existed before the capture, and then gets no event.
    pub lacks_baseline: bool,
    /// About how long a change waits for its event at most, in a read-only capture.
    pub delay: Option<Duration>,
    /// The application's file is not in WAL mode.
    pub has_rollback_journal: bool,
    /// The application keeps its exclusive lock, so nothing can be read.
    pub is_locked_out: bool,
    /// Another program commits to a WAL that the reader cannot see. Its commits are read once they are checkpointed.
    pub has_separate_wal: bool,
    /// Why the last write to the application's file has failed. Reading goes on meanwhile.
    pub write_error: Option<StoreError>,
    pub overdue_write: Option<OverdueWrite>,
}

/// Reads one application's file.
#[derive(Debug)]
pub struct LogReader {
    settings: ReaderSettings,
    /// A read connection to outboxd's file.
    own: Connection,
    state: Option<State>,
    steps: Steps,
    late_start: LateStart,
    /// The reader has seen a lock directory, and may not have recorded that in outboxd's file yet.
    has_seen_lock_directory: bool,
    notices: Vec<Notice>,
}

fn random() -> i64 {
    // The last 62 bits of the UUID are random, and JSON keeps 53 exactly.
    (uuid::Uuid::now_v7().as_u64_pair().1 >> 11).cast_signed() & (i64::MAX >> 10)
}

impl LogReader {
    /// `own` is a read connection to the outbox of `settings`.
    pub fn new(settings: ReaderSettings, own: Connection) -> Self {
        let steps = Steps::new(&settings);
        Self {
            settings,
            own,
            state: None,
            steps,
            late_start: LateStart::default(),
            has_seen_lock_directory: false,
            notices: Vec::new(),
        }
    }

    pub fn reconfigure(&mut self, settings: ReaderSettings) {
        if settings.application != self.settings.application || settings.read_only != self.settings.read_only {
            self.steps = Steps::new(&settings);
        }
        self.settings = settings;
        self.steps.require_fresh_look();
    }

    /// Records what another program has done with the application's file. The program may be a backup tool that takes
    /// no lock, so the reader postpones the writes that are not urgent.
    pub fn record_use(&mut self, file_use: FileUse, now: Instant) {
        self.steps.file.copying.record(file_use, now);
    }

    /// Records that a [lock directory](guest::lock_directory) has existed beside the file, however briefly.
    pub fn record_lock_directory(&mut self) {
        self.has_seen_lock_directory = true;
    }

    /// Records the CPU time of the last step and of its transactions, by which a read-only capture paces itself.
    pub fn record_cpu_time(&mut self, spent: Duration) {
        self.steps.scan.timer.record_cpu_time(spent);
    }

    pub fn status(&self) -> &ReaderStatus {
        &self.steps.status
    }

    /// Returns whether every change to the tables and queries of `settings` gets an event from now on. The result is false
    /// until a step has read the stored state.
    pub fn has_begun(&self, settings: &ReaderSettings) -> bool {
        self.state.as_ref().is_some_and(|state| late_start::has_begun(settings, state))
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
        match self.try_step(write, is_written, now, clock) {
            Ok(next) => Ok(next),
            // Another transaction has changed one of the files. The next step starts from the new state.
            Err(StoreError::Conflict(_)) => Ok(Next::After(Duration::from_millis(1))),
            Err(error) => {
                self.close();
                self.steps.scan.timer.record_outage(now);
                Err(error)
            }
        }
    }

    fn try_step(&mut self, write: WriteFn<'_>, is_written: bool, now: Instant, clock: Millis) -> Result<Next> {
        let Some(state) = self.load(write, now)? else { return Ok(Next::Now) };
        let state = self.state.insert(state);
        let context = Context { settings: &self.settings, own: &self.own, state, now, clock };
        let mut outbox = Outbox::new(write, context);
        let next = self.steps.run(context, &mut outbox, is_written);
        self.steps.scan.end_step(&outbox);
        self.notices.append(&mut outbox.notices);
        match outbox.error {
            Some(error) => Err(error),
            None => next.map_err(|error| application::explain(error, &self.settings.application)),
        }
    }

    /// Returns the current state. If the state must be created or changed first, commits that change and returns
    /// `None`.
    fn load(&mut self, write: WriteFn<'_>, now: Instant) -> Result<Option<State>> {
        let path = &self.settings.application;
        self.has_seen_lock_directory |= path.canonicalize().is_ok_and(|path| guest::lock_directory(&path).is_dir());
        if self.has_seen_lock_directory && application::uses_lock_directory(&self.own)? {
            self.has_seen_lock_directory = false;
        }
        let read_only_outbox =
            self.settings.read_only.then(|| self.settings.outbox.to_string_lossy().into_owned().into());
        let work = match State::read(&self.own, self.state.take())? {
            None => Work::Begin(CapturedFile {
                path: path.clone(),
                owner: random(),
                read_only_outbox,
                ..CapturedFile::default()
            }),
            Some(state) if state.file.path != *path || state.file.read_only_outbox != read_only_outbox => {
                owner::check_move(&self.settings, &state.file)?;
                Work::Begin(CapturedFile { path: path.clone(), read_only_outbox, ..state.file })
            }
            Some(state) if state.survey.is_none() && is_missing_or_empty(path) => Work::ExpectFile,
            Some(_) if self.has_seen_lock_directory => Work::RememberLockDirectory,
            Some(state) => {
                let waiting_since = self.late_start.observe(&self.settings, &state, now);
                if waiting_since == state.file.waiting_since {
                    return Ok(Some(state));
                }
                self.notices.extend(waiting_since.map(|_| Notice::NotBegun));
                Work::SaveFile(CapturedFile { waiting_since, ..state.file })
            }
        };
        write(Job::new(Cursor::read(&self.own)?, work))?;
        Ok(None)
    }

    /// Closes the application's file, which the next step opens again.
    pub fn close(&mut self) {
        self.steps.file.reader.close();
        self.steps.require_fresh_look();
    }
}
