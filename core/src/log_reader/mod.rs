//! Reads the change log of an application's file into the outbox, and keeps its triggers in place.
//!
//! [`LogReader::step`] looks at one snapshot of the file, lets the `schedule` decide, and performs that one action with
//! the SQL of [`capture::external`](crate::capture::external). The caller waits between steps, and runs the
//! transactions on outboxd's file. The reader has no state that it cannot lose.

mod file;
mod owner;
mod repair;
mod schedule;
mod stability;

use std::io;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant, SystemTime};

use rusqlite::Connection;

use crate::capture::declared::Declarations;
use crate::capture::external::changes::{BATCH_ROWS, Changes};
use crate::capture::external::compare::{CHUNK_ROWS, Chunk, Scanner};
use crate::capture::external::install::Schema;
use crate::capture::external::job::{Job, Work};
use crate::capture::external::log::{self, Continuity};
use crate::capture::external::store::{Cursor, Record, Source, State};
use crate::capture::external::{Notice, report};
use crate::event::Millis;
use crate::maintenance::direct;
use crate::schema;
use crate::sqlite::error::{Result, Step, StoreError};
use crate::sqlite::statements::CachedStatements;
use crate::tenants::stamp::FileStamp;
use file::ApplicationFile;
use schedule::{Action, LogRange, Observation, PlanState, Schedule};
use stability::Stability;

/// The longest time between two steps. Each notices a write that was not reported, and a requested backfill.
const MAX_WAIT: Duration = Duration::from_secs(1);

/// How soon a file is read again if a write could have left its timestamps unchanged.
const RECHECK: Duration = Duration::from_millis(50);

/// Runs a job in a transaction on outboxd's file.
pub type WriteFn<'a> = &'a mut dyn FnMut(Job) -> Result<Vec<Notice>>;

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ReaderSettings {
    /// The absolute paths of the two files.
    pub application: PathBuf,
    pub outbox: PathBuf,
    pub declarations: Declarations,
    /// Whether the application's commits are synced before their events are written.
    pub barrier: bool,
    /// The most log rows in a batch, and the most rows in a chunk of a comparison.
    pub batch_rows: usize,
    pub chunk_rows: usize,
}

impl ReaderSettings {
    pub fn new(application: PathBuf, outbox: PathBuf, declarations: Declarations) -> Self {
        Self { application, outbox, declarations, barrier: true, batch_rows: BATCH_ROWS, chunk_rows: CHUNK_ROWS }
    }

    /// Returns the settings with which a daemon has last captured into this outbox, if one has.
    pub fn stored(outbox: &Path) -> Result<Option<Self>> {
        let outbox = outbox.canonicalize().unwrap_or_else(|_| outbox.into());
        Ok(direct::read(&outbox, Source::read)?.map(|source| Self::new(source.path, outbox, source.declarations)))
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

/// The application's file is closed, and nothing is due.
#[derive(Clone, Copy, Debug)]
struct Rest {
    until: Option<Instant>,
    /// The state for which that was decided.
    cursor: Cursor,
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
    /// The file's stamp before it was last opened, and whether every later write changes it.
    stamp: Option<(FileStamp, bool)>,
    rest: Option<Rest>,
    /// The schema in the open file.
    schema: Option<Schema>,
    stability: Stability,
    /// The queries of the table that is being compared, with its definition.
    scanner: Option<(Option<i64>, Scanner)>,
    unread: u64,
    is_planned: bool,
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
    pub fn open(settings: ReaderSettings) -> Result<Self> {
        Ok(Self {
            own: direct::open(&settings.outbox)?,
            settings,
            state: None,
            file: None,
            schedule: Schedule::default(),
            stamp: None,
            rest: None,
            schema: None,
            stability: Stability::default(),
            scanner: None,
            unread: 0,
            is_planned: false,
            has_owned_log: false,
            write_error: None,
            notices: Vec::new(),
        })
    }

    pub fn reconfigure(&mut self, settings: ReaderSettings) {
        self.settings = settings;
        self.rest = None;
    }

    /// Returns the number of rows of the log that were unread at the last step.
    pub fn unread(&self) -> u64 {
        self.unread
    }

    /// Returns whether the triggers matched the schema and the declarations at the last step.
    pub fn is_planned(&self) -> bool {
        self.is_planned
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
            None => Work::Begin(Source { path: path.clone(), owner: random(), declarations: Declarations::default() }),
            Some(state) if state.source.path != *path => {
                self.check_move(&state.source)?;
                Work::Begin(Source { path: path.clone(), ..state.source })
            }
            Some(state) if state.survey.is_none() && is_missing_or_empty(path) => Work::ExpectFile,
            Some(state) => return Ok(Some(state)),
        };
        write(Job::new(Cursor::read(&self.own)?, work)).map(|_| None)
    }

    fn step_with(
        &mut self,
        state: &State,
        write: WriteFn<'_>,
        is_written: bool,
        now: Instant,
        clock: Millis,
    ) -> Result<Next> {
        if !is_written && let Some(wait) = self.remaining_rest(state, now) {
            return Ok(Next::Change(wait));
        }
        self.rest = None;
        if self.file.as_ref().is_some_and(|file| !file.is_in_place()) {
            self.close(false);
        }
        // Errors of outboxd's own file must not be taken for those of the application's.
        let mut own_error = None;
        let mut write = |job| write(job).inspect_err(|error| own_error = Some(error.clone()));
        let result = self.take_file().and_then(|mut file| {
            let result = self.act(&mut file, state, &mut write, now, clock);
            self.file = Some(file);
            result
        });
        let action = match (result, own_error) {
            (Ok(action), None) => action,
            (_, Some(error)) => return Err(error),
            (Err(error), None) => {
                self.close(error.is_corruption());
                return Err(report::explain(error, &self.settings.application));
            }
        };
        Ok(match action {
            Action::Repair { .. } | Action::Read { .. } | Action::Prune(_) => Next::Now,
            Action::Poll(pause) => Next::After(pause),
            Action::Wait(timeout) => Next::Change(timeout),
            Action::Close(due) => {
                self.close(false);
                let recheck = self.stamp.is_none_or(|(_, is_settled)| !is_settled).then_some(now + RECHECK);
                self.rest = Some(Rest { until: due.into_iter().chain(recheck).min(), cursor: state.cursor });
                Next::Now
            }
        })
    }

    /// Returns how long the file can stay closed, if neither file has changed and nothing is due.
    fn remaining_rest(&self, state: &State, now: Instant) -> Option<Duration> {
        let Rest { until, cursor } = self.rest?;
        let is_unchanged =
            cursor == state.cursor && FileStamp::read(&self.settings.application) == self.stamp.map(|(stamp, _)| stamp);
        let remaining = until.map_or(MAX_WAIT, |until| MAX_WAIT.min(until.saturating_duration_since(now)));
        (is_unchanged && !remaining.is_zero()).then_some(remaining)
    }

    fn take_file(&mut self) -> Result<ApplicationFile> {
        if let Some(file) = self.file.take() {
            return Ok(file);
        }
        let read_at = SystemTime::now();
        self.stamp = FileStamp::read(&self.settings.application).map(|stamp| (stamp, stamp.is_settled(read_at)));
        ApplicationFile::open(&self.settings.application)
    }

    /// Closes the application's file, which the next step opens again if it has to.
    pub fn close(&mut self, is_damaged: bool) {
        self.schema = None;
        self.scanner = None;
        if let Some(file) = self.file.take() {
            file.close(is_damaged);
        }
    }

    fn act(
        &mut self,
        file: &mut ApplicationFile,
        state: &State,
        write: WriteFn<'_>,
        now: Instant,
        clock: Millis,
    ) -> Result<Action> {
        let is_writing = file.is_writing();
        let snapshot = file.snapshot()?;
        let (seen, compared) = self.observe(&snapshot, state, now)?;
        let action = self.schedule.decide(&Observation { is_writing, is_shared: file.is_shared(), ..seen }, now);
        let position = state.cursor.position.unwrap_or_default();
        if let Action::Read { compare } = action {
            let mut changes = Changes::read(&snapshot, &state.layouts, position, self.settings.batch_rows)?;
            changes.hidden = state.hidden_by(&self.settings.declarations);
            let compared = compared.filter(|_| compare && changes.is_complete);
            let chunk = compared.map(|id| self.read_chunk(&snapshot, state, id, &changes, now)).transpose()?;
            drop(snapshot);
            // Even without an event, a position that a power failure takes back would be a gap.
            let depends_on_snapshot =
                changes.position != position || chunk.as_ref().is_some_and(|chunk| !chunk.is_empty());
            if self.settings.barrier && depends_on_snapshot {
                file.sync()?;
            }
            self.notices.extend(write(Job::new(state.cursor, Work::Batch(changes, chunk, clock)))?);
            return Ok(action);
        }
        drop(snapshot);
        let written = match action {
            Action::Repair { is_settled } => self.repair(file, state, seen.plan, is_settled, write, now),
            Action::Prune(seq) => write(Job::new(state.cursor, Work::Sync))
                .and_then(|_| file.write(false, |tx| log::prune(tx, position, seq))),
            _ => return Ok(action),
        };
        self.after_write(action, written, now)
    }

    /// Reads the next chunk of the comparison of a capture. `changes` are the rest of the log in the same snapshot.
    fn read_chunk(
        &mut self,
        snapshot: &Connection,
        state: &State,
        capture: i64,
        changes: &Changes,
        now: Instant,
    ) -> Result<Chunk> {
        let record = &state.records[&capture];
        let scanner = match self.scanner.take() {
            Some((definition, scanner)) if definition == record.definition => scanner,
            _ => Scanner::of(snapshot, record)?,
        };
        let chunk = scanner.read(snapshot, &self.own, state, capture, changes, self.settings.chunk_rows)?;
        self.scanner = Some((record.definition, scanner));
        self.schedule.record_chunk(chunk.examined, now);
        Ok(chunk)
    }

    /// Records how an action that writes to the application's file has ended. Reading goes on if it has failed.
    fn after_write(&mut self, action: Action, written: Result<()>, now: Instant) -> Result<Action> {
        match written {
            Ok(()) => self.write_error = None,
            Err(error) if error.is_fatal() || matches!(error, StoreError::Conflict(_)) => return Err(error),
            // A long transaction of the application only delays the pruning.
            Err(StoreError::Busy(_)) if matches!(action, Action::Prune(_)) => self.schedule.postpone_writes(now),
            Err(error) => {
                self.schedule.postpone_writes(now);
                self.write_error = Some(report::explain(error, &self.settings.application));
                // A connection that was opened read-only stays so.
                return Ok(Action::Close(Some(now)));
            }
        }
        Ok(action)
    }

    /// Returns what the snapshot shows, and the capture whose comparison can go on.
    fn observe(&mut self, conn: &Connection, state: &State, now: Instant) -> Result<(Observation, Option<i64>)> {
        let version = schema::cookie(conn)?;
        let continuity = log::continuity(conn, state.cursor.position)?;
        continuity.marker().map_or(Ok(()), |marker| self.check_owner(marker, &state.source))?;
        let log = match (&continuity, state.cursor.position) {
            (&Continuity::Intact { first, last, .. }, Some(position)) => {
                Some(LogRange { first, position: position.seq, last })
            }
            _ => None,
        };
        let schema = match self.schema.take() {
            Some(known) if known.version == version => known,
            _ => Schema::read(conn)?,
        };
        self.stability.observe(&schema, now);
        let plan = self.plan_state(state, &schema, &continuity);
        let has_triggers =
            |record: &Record| record.definition.is_some() && record.definition == schema.definition(&record.table);
        let compared = state.comparisons.iter().find(|(id, _)| state.records.get(id).is_some_and(has_triggers));
        let comparison = compared.map(|(_, comparison)| comparison.is_urgent);
        self.schema = Some(schema);
        self.unread = log.map_or(0, |log| log.last.abs_diff(log.position));
        self.is_planned = plan == PlanState::Current;
        self.has_owned_log |= log.is_some();
        let commits =
            conn.fetch_one("PRAGMA data_version", [], |row| row.get(0)).step("read the application's file")?;
        let seen = Observation { schema: version, commits, plan, log, comparison, is_writing: false, is_shared: false };
        Ok((seen, compared.map(|(id, _)| *id)))
    }

    fn plan_state(&self, state: &State, schema: &Schema, continuity: &Continuity) -> PlanState {
        let is_intact = matches!(continuity, Continuity::Intact { .. });
        if is_intact && state.cursor.schema == Some(schema.fingerprint) {
            let is_applied = state.source.declarations == self.settings.declarations
                && continuity.marker().is_some_and(|marker| !self.has_moved(marker));
            if is_applied { PlanState::Current } else { PlanState::Redeclared }
        } else if state.survey.is_none() {
            // The first capture of an existing file begins at once, so that no early change is taken for an old row.
            PlanState::Redeclared
        } else if *continuity == Continuity::Missing && !schema.log_triggers().is_empty() {
            PlanState::Blocking
        } else {
            PlanState::Outdated
        }
    }
}

impl Drop for LogReader {
    fn drop(&mut self) {
        self.close(false);
    }
}
