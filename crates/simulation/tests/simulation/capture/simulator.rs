//! The clock, and a daemon that runs the reader and commits its jobs.

use std::collections::VecDeque;
use std::path::Path;
use std::sync::LazyLock;
use std::time::{Duration, Instant};

use super::custom_events::CustomEvents;
use outboxd_capture::CaptureOptions;
use outboxd_capture::declared::Declarations;
use outboxd_capture::external::Notice;
use outboxd_capture::external::reader::{LogReader, Next, ReaderSettings};
use outboxd_capture::external::write::job::Job;
use outboxd_event::Millis;
use outboxd_setup::direct;
use outboxd_store::sqlite::error::{Result, StoreError};
use rusqlite::Connection;

use super::super::database;
use super::super::rng::Rng;
use super::super::runner::Scenario;
use super::application::{Application, HIDDEN, TABLES};
use super::disk::{self, FileCopy};
use super::injected_bugs::InjectedBug;
use super::oracle::{Invariant, Oracle};
use super::plan::{Action, Mode, Moment, SeedPlan, Start, Step};
use super::queries;
use super::torn_reads::{self, Sign};

/// The system time at the start.
pub(super) const EPOCH: Millis = 1_800_000_000_000;

/// The interval between steps of a reader that waits for a change. Its own timeout depends on the timestamps of real
/// files, so it would differ between runs.
const TICK: Millis = 500;

/// The first such interval after a commit. A comparison in the background pauses for microseconds between its chunks.
const PAUSE_AFTER_JOB: Millis = 2;

/// The time after the last step by which the tables are compared and the log is pruned.
const RECOVERY_TIME: Millis = 6_000;

/// The same in rollback mode, in which the log is pruned later.
const ROLLBACK_RECOVERY_TIME: Millis = 19_000;

/// The longest interval between two rounds of verification, and the time that one may take.
const DAY: Millis = 86_400_000;
const ROUND_TIME: Millis = 2_000;

/// More steps than the reader can need at one instant.
const MAX_SPINS: usize = 2_000;

static EMPTY_OUTBOX: LazyLock<FileCopy> = LazyLock::new(|| {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("outboxd.db");
    outboxd_setup::init(&path, database::SOURCE, false).unwrap();
    FileCopy::read(&path)
});

/// What a power failure leaves of the application's file.
#[derive(Default)]
pub(super) struct Synced {
    pub(super) copy: FileCopy,
    /// The length of the oracle's history.
    pub(super) changes: usize,
    /// The length of the history of the queries' results.
    pub(super) commits: usize,
    /// The stamp of the last custom event.
    pub(super) emitted: i64,
}

pub(super) struct Simulator {
    pub(super) now: Millis,
    /// The system time of the application's last statement.
    pub(super) written_at: Millis,
    pub(super) application: Application,
    pub(super) application_disk: Synced,
    pub(super) application_backup: Option<FileCopy>,
    /// The writer's connection to outboxd's file.
    pub(super) outbox: Connection,
    pub(super) outbox_disk: FileCopy,
    pub(super) outbox_backup: Option<FileCopy>,
    /// The outbox is a later state of that backup.
    pub(super) continues_backup: bool,
    pub(super) settings: ReaderSettings,
    /// The application's file has changed since the reader's last step began.
    pub(super) is_written: bool,
    /// The triggers and the log are known to be in place, so every change must get its own event.
    pub(super) is_logging: bool,
    pub(super) has_baseline: bool,
    pub(super) has_emit_table: bool,
    pub(super) mode: Mode,
    pub(super) custom: CustomEvents,
    pub(super) oracle: Oracle,
    pub(super) bug: Option<InjectedBug>,
    pub(super) injected: Vec<(Action, Option<Moment>)>,
    pub(super) trace: Option<Vec<String>>,
    /// `None` during a step, and after the daemon was stopped.
    pub(super) reader: Option<LogReader>,
    /// The step that has stopped the daemon in the middle of a step of the reader.
    interruption: Option<Step>,
    start: Start,
    steps: VecDeque<Step>,
    last_step_at: Millis,
    last_job_at: Millis,
    tears: Rng,
    /// The next step has a reason to read pages. Whether another step does depends on the times of real files.
    may_tear: bool,
    started: Instant,
    _directory: tempfile::TempDir,
}

pub(super) fn open_outbox(copy: &FileCopy, path: &Path) -> Connection {
    copy.restore(path);
    let conn = database::open_file(path);
    conn.execute_batch("PRAGMA synchronous = OFF; PRAGMA wal_autocheckpoint = 50").unwrap();
    conn
}

impl Simulator {
    pub(super) fn new(plan: SeedPlan, bug: Option<InjectedBug>, traced: bool) -> Self {
        database::register_clock();
        let directory = tempfile::tempdir().unwrap();
        let [application, outbox] =
            [disk::APPLICATION, "outboxd.db"].map(|name| directory.path().canonicalize().unwrap().join(name));
        let options = TABLES.map(|(table, _)| CaptureOptions {
            table: table.into(),
            exclude: Some(vec![HIDDEN.into()]),
            // A table with exclusions withholds any other column that a migration adds.
            include: Some(vec!["extra".into()]),
            ..CaptureOptions::default()
        });
        let declarations = Declarations {
            options: options.into(),
            backfill: plan.start == Start::Backfill,
            queries: queries::declare(&plan.queries),
            ..Declarations::default()
        };
        let mut settings = ReaderSettings::new(application.clone(), outbox.clone(), declarations);
        settings.read_only = plan.mode != Mode::Triggers;
        settings.batch_rows = plan.batch_rows;
        settings.chunk_rows = plan.chunk_rows;
        // Prunes must coincide with faults in every journal mode.
        settings.short_log_delay = Duration::ZERO;
        if let Some(bug) = bug {
            bug.misconfigure(&mut settings);
        }
        Self {
            now: 0,
            written_at: EPOCH,
            application: Application::new(application, plan.journal_mode, plan.queries),
            application_disk: Synced::default(),
            application_backup: None,
            outbox: open_outbox(&EMPTY_OUTBOX, &outbox),
            outbox_disk: EMPTY_OUTBOX.clone(),
            outbox_backup: None,
            continues_backup: false,
            settings,
            is_written: false,
            is_logging: false,
            has_baseline: plan.start != Start::Baseline,
            has_emit_table: plan.has_emit_table,
            mode: plan.mode,
            custom: CustomEvents::default(),
            oracle: Oracle::new(plan.start),
            bug,
            injected: Vec::new(),
            trace: traced.then(Vec::new),
            reader: None,
            interruption: None,
            start: plan.start,
            steps: plan.steps.into(),
            last_step_at: 0,
            last_job_at: 0,
            tears: plan.tears,
            may_tear: false,
            started: Instant::now(),
            _directory: directory,
        }
    }

    pub(super) fn note(&mut self, text: impl FnOnce() -> String) {
        if let Some(trace) = &mut self.trace {
            trace.push(format!("{:>7} {}", self.now, text()));
        }
    }

    pub(super) fn run_to_end(&mut self, scenario: &Scenario) {
        let is_selected = |index: &usize| scenario.only.as_ref().is_none_or(|only| only.contains(index));
        let steps = std::mem::take(&mut self.steps).into_iter().enumerate();
        let steps = steps.filter(|(index, _)| is_selected(index)).map(|(_, step)| step).collect();
        self.begin();
        self.steps = steps;
        let recovery_time = if self.application.journal_mode == "wal" { RECOVERY_TIME } else { ROLLBACK_RECOVERY_TIME };
        self.run_until_quiet_for(recovery_time);
        if self.has_emit_table {
            self.drain_emit_table(recovery_time);
        }
        self.oracle.check_complete();
        if self.settings.read_only || !self.has_unlogged_writes() {
            self.oracle.check_converged();
        }
        let length = self.application.log().len();
        self.oracle
            .check(length == 1 || self.settings.read_only, Invariant::Quiet, || format!("the log has {length} rows"));
        self.run_a_day_later();
        self.oracle.check_converged();
        // That round may have begun right after a write of the reader, and is then followed by another.
        self.run_a_day_later();
        let verified_at = self.now;
        self.run_a_day_later();
        let last_job_at = self.last_job_at;
        self.oracle.check(last_job_at < verified_at, Invariant::Quiet, || format!("the last job was at {last_job_at}"));
    }

    fn has_unlogged_writes(&self) -> bool {
        self.injected.iter().any(|(action, _)| *action == Action::UnloggedWrite)
    }

    fn drain_emit_table(&mut self, recovery_time: Millis) {
        self.update_application_disk();
        self.correct(false);
        self.last_step_at = self.now;
        self.run_until_quiet_for(RECOVERY_TIME);
        self.deliver(3);
        self.last_step_at = self.now;
        self.run_until_quiet_for(recovery_time);
        self.check_emit_table_is_empty();
    }

    /// Lets the longest interval between two rounds of verification pass.
    fn run_a_day_later(&mut self) {
        self.now += DAY;
        self.run_until_quiet_for(self.now - self.last_step_at + ROUND_TIME);
    }

    fn begin(&mut self) {
        let start = self.start;
        let ReaderSettings { batch_rows, chunk_rows, .. } = self.settings.clone();
        let journal_mode = self.application.journal_mode;
        let mode = self.mode;
        self.note(|| {
            format!("{mode:?}, {start:?}, {journal_mode}, batches of {batch_rows} rows, chunks of {chunk_rows}")
        });
        for query in self.settings.declarations.queries.clone() {
            self.note(|| query.label());
        }
        // The first step creates the reader's tables. The second notices that the file is missing, or captures it.
        if start != Start::NewFile {
            self.reset();
        }
        for _ in 0..2 {
            self.step_reader();
        }
        match start {
            Start::NewFile => self.reset(),
            Start::Baseline => self.oracle.set_baseline(),
            Start::Backfill => {}
        }
        self.is_logging = start != Start::NewFile && !self.settings.read_only;
        // The daemon's start waits for this too.
        let needs_baseline = self.settings.read_only || !self.application.queries.is_empty();
        let mut has_started = self.has_baseline || !needs_baseline;
        while !has_started && self.oracle.violation.is_none() {
            self.now += self.step_reader();
            let status = self.reader.as_ref().unwrap().status();
            has_started = status.is_planned && !status.lacks_baseline;
            // The start does not wait for a table that has triggers.
            self.has_baseline |= has_started && self.settings.read_only;
            self.last_step_at = self.now;
        }
    }

    /// Runs the remaining steps, and goes on until this long after the last one.
    fn run_until_quiet_for(&mut self, time: Millis) {
        let mut spins = 0;
        while self.oracle.violation.is_none() {
            let due = self.last_step_at + self.steps.front().map_or(time, |step| step.pause);
            if self.now >= due {
                let Some(step) = self.take_step(None) else { break };
                self.perform(step);
                continue;
            }
            let pause = self.step_reader();
            // A step of the plan may have happened meanwhile, which makes another one due.
            let due = self.last_step_at + self.steps.front().map_or(time, |step| step.pause);
            self.now = due.clamp(self.now, self.now + pause);
            spins = if pause == TICK { 0 } else { spins + 1 };
            self.oracle.check(spins < MAX_SPINS, Invariant::Healthy, || "the reader never waits".into());
        }
    }

    fn take_step(&mut self, moment: Option<Moment>) -> Option<Step> {
        let mut step = self.steps.pop_front()?;
        if !self.has_baseline && step.action.needs_baseline() {
            step.action = Action::Write;
        }
        self.last_step_at = self.now;
        self.injected.push((step.action, moment));
        self.note(|| format!("{:?}{}", step.action, moment.map(|moment| format!(" {moment:?}")).unwrap_or_default()));
        Some(step)
    }

    /// Lets the reader take one step, and returns for how long it then waits.
    fn step_reader(&mut self) -> Millis {
        let mut reader = self
            .reader
            .take()
            .unwrap_or_else(|| LogReader::new(self.settings.clone(), direct::open(&self.settings.outbox).unwrap()));
        let is_frozen = self.bug == Some(InjectedBug::TimersNeverFire);
        let elapsed = if is_frozen { 0 } else { self.now };
        let now = self.started + Duration::from_millis(elapsed.unsigned_abs());
        let is_written = std::mem::take(&mut self.is_written);
        let clock = (EPOCH + self.now) | 1;
        let before = self.settings.read_only.then(|| FileCopy::read(&self.application.path));
        let steps_before = self.injected.len();
        self.oracle.results.begin_step();
        self.plan_tear(is_written);
        let result = reader.step(&mut |job| self.write(&job), is_written, now, clock);
        self.finish_tear();
        if let Some(before) = before
            && self.injected.len() == steps_before
        {
            let is_untouched = FileCopy::read(&self.application.path) == before;
            self.oracle.check(is_untouched, Invariant::Untouched, || "the reader has written".into());
        }
        for notice in reader.take_notices() {
            self.note(|| format!("  {notice:?}"));
        }
        self.check_emitted_rows();
        let is_planned = reader.status().is_planned;
        let write_error = reader.status().write_error.clone();
        self.reader = Some(reader);
        if let Some(step) = self.interruption.take() {
            // The daemon was dead by the time that the reader closed the file.
            disk::take_sync();
            self.perform(step);
            return 0;
        }
        match write_error.map_or(result, Err) {
            Ok(Next::Now) => 0,
            Ok(Next::After(pause)) => Millis::try_from(pause.as_millis()).unwrap().max(2),
            Err(StoreError::Replaced { .. }) => 2,
            Ok(Next::Change(_)) => {
                self.check_waiting(is_planned);
                if self.last_job_at == self.now { PAUSE_AFTER_JOB } else { TICK }
            }
            Err(error) => {
                self.oracle.check(false, Invariant::Healthy, || format!("{error:?}"));
                TICK
            }
        }
    }

    /// Lets a page of the next step be torn at random, for as long as the plan has steps.
    fn plan_tear(&mut self, is_written: bool) {
        let reads_pages = std::mem::take(&mut self.may_tear) || is_written;
        if !reads_pages || self.steps.is_empty() || !self.tears.one_in(3) {
            return;
        }
        let sign = match (self.bug, self.application.journal_mode) {
            (Some(InjectedBug::TornSnapshotIsKept), _) => Sign::None,
            (_, "wal") => Sign::Write,
            _ => Sign::Lock,
        };
        torn_reads::tear_after(self.tears.between(0, 4), sign);
    }

    fn finish_tear(&mut self) {
        if torn_reads::finish() {
            self.note(|| "  a page was torn".into());
            self.may_tear = true;
            self.is_written = true;
        }
    }

    fn check_waiting(&mut self, is_planned: bool) {
        if self.settings.read_only {
            return;
        }
        self.oracle.check(!self.application.is_blocked(), Invariant::Writable, || "the log is missing".into());
        if !is_planned {
            return;
        }
        self.oracle.check_complete();
        self.check_documents();
        self.is_logging = true;
        if !self.has_baseline {
            self.has_baseline = true;
            self.sync_outbox();
        }
    }

    /// Checks that the log alone has kept the documents current, before a round of verification can correct them.
    fn check_documents(&mut self) {
        const COMPARISONS: &str = "SELECT 1 FROM outboxd_log_captures WHERE aggregate_type = ?1 AND comparison NOTNULL";
        if self.is_written || self.has_unlogged_writes() {
            return;
        }
        for query in &self.application.queries {
            let is_compared = self.outbox.prepare_cached(COMPARISONS).unwrap().exists([query.name]).unwrap();
            if !is_compared {
                self.oracle.check_fresh(query.name);
            }
        }
    }

    /// Commits a job, as the daemon's writer does.
    fn write(&mut self, job: &Job) -> Result<Vec<Notice>> {
        let (before, after) = match job.must_sync() {
            true => (Moment::BeforeSync, Moment::AfterSync),
            false => (Moment::BeforeBatch, Moment::AfterBatch),
        };
        self.finish_tear();
        self.may_tear = true;
        self.pass(before)?;
        let tx = self.outbox.unchecked_transaction()?;
        let notices = job.run(&tx)?;
        tx.commit()?;
        self.last_job_at = self.now;
        self.note(|| if job.must_sync() { "  commit and sync".into() } else { "  commit".into() });
        for event in self.oracle.read(&self.outbox) {
            self.note(|| format!("    {event}"));
        }
        self.check_custom_events();
        if job.must_sync() && !(self.bug == Some(InjectedBug::JobsAreNotSynced) && self.is_logging) {
            self.sync_outbox();
        }
        self.pass(after).map(|()| notices)
    }

    /// Performs the steps that wait for this moment. Fails if one of them stops the daemon.
    fn pass(&mut self, moment: Moment) -> Result<()> {
        self.update_application_disk();
        while self.steps.front().is_some_and(|step| step.moment == Some(moment))
            && let Some(step) = self.take_step(Some(moment))
        {
            if step.action.stops_daemon() {
                self.interruption = Some(step);
                return Err(StoreError::Crashed("the daemon has stopped".into()));
            }
            self.perform(step);
        }
        if let Some(bug) = self.bug {
            bug.strike_at(moment, self);
        }
        Ok(())
    }

    pub(super) fn sync_outbox(&mut self) {
        self.outbox_disk = FileCopy::read(&self.settings.outbox);
    }

    pub(super) fn sync_application(&mut self) {
        self.application_disk = Synced {
            copy: FileCopy::read(&self.application.path),
            changes: self.oracle.changes(),
            commits: self.oracle.results.commits(),
            emitted: self.custom.stamp,
        };
    }

    /// Takes note of a sync by the reader. This must happen before the application writes again.
    pub(super) fn update_application_disk(&mut self) {
        if disk::take_sync() {
            self.sync_application();
        }
    }
}
