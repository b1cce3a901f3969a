//! Runs the [`LogReader`] of `capture.database` on a thread of its own, while this daemon is the leader.
//!
//! The thread waits between the reader's steps, passes its transactions to the writer, and reports its state. After an
//! error or a panic it starts a new reader, which continues from what the two files record.

mod notices;

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::Path;
use std::time::{Duration, Instant};

use tokio::runtime::Handle;
use tokio::sync::watch;
use tokio_util::sync::{CancellationToken, DropGuard};

use crate::config::{Config, LoadOptions, Watch};
use crate::daemon::database::resolve_source;
use crate::daemon::{StartError, fail, store_failure};
use crate::database::pool::Store;
use crate::database::writer::JobKind;
use crate::database::{DatabaseContext, LeaderStatus};
use crate::exit::Exit;
use crate::limits;
use crate::platform::{FileNotifier, OpenWatcher, thread_cpu_time};
use crate::telemetry::heartbeat::Heartbeat;
use crate::telemetry::shared_status::{CaptureLog, RelayRole, SharedDatabaseStatus};
use outboxd_admin::maintenance::lock::SharedLock;
use outboxd_capture::Captures;
use outboxd_capture::external::admin::read_only::Unattended;
use outboxd_capture::external::admin::report;
use outboxd_capture::external::application;
use outboxd_capture::external::reader::{self, LogReader, Next, Original, OverdueWrite, ReaderSettings, WriteKind};
use outboxd_capture::external::write::job::Job;
use outboxd_setup::direct;
use outboxd_store::sqlite::error::{StoreError, chain};
use outboxd_store::sqlite::lock_file;
use outboxd_store::suggest;
use outboxd_store::suggestion::Target;

/// How long the daemon's start waits for the election, and then for the triggers or a first pass. If they take longer,
/// the daemon serves requests meanwhile, and only the message that it has started waits.
const START_TIMEOUT: Duration = Duration::from_secs(5);

/// A stop that takes longer than this is logged.
const SLOW_STOP: Duration = Duration::from_secs(1);

/// The longest interval between checks of the settings and of the request to stop.
const MAX_WAIT: Duration = Duration::from_millis(250);

/// The pause of a read-only capture after it has woken without a write. Each connection of the application wakes it, also one
/// that only reads.
const PAUSE_WITHOUT_WRITE: Duration = Duration::from_millis(40);

/// An error is reported once it has lasted this long. Resets, restores and closing connections cause shorter ones.
const REPORT_AFTER: Duration = Duration::from_secs(3);

/// How often to check whether an outbox in the application's file has a daemon.
const SERVED_INTERVAL: Duration = Duration::from_secs(2);

/// The time limit of a step, which may count the rows of a large table.
const STEP_TIMEOUT: Duration = Duration::from_secs(600);

/// A handle to the thread, which stops when it is dropped.
pub(super) struct LogCapture {
    settings: watch::Sender<ReaderSettings>,
    /// Closed when the thread has ended, and true once it has nothing more to wait for at the start.
    is_started: watch::Receiver<bool>,
    /// `None` once the thread has been asked to stop.
    stop: Option<DropGuard>,
}

/// Returns the reader's settings, or `None` in the inline setup.
pub(in crate::daemon) fn settings(config: &Config, outbox: &Path) -> Option<ReaderSettings> {
    let settings = ReaderSettings::new(config.capture.database.clone()?, outbox.into(), config.capture.declarations());
    Some(ReaderSettings {
        barrier: config.relay.barrier,
        verify: config.capture.verify,
        read_only: config.capture.read_only,
        ..settings
    })
}

/// Refuses `--capture-from` without a table, unless the file has custom events to deliver. A forgotten `--capture` would
/// otherwise remove every trigger.
pub(crate) fn check_flags(load: &LoadOptions, config: &Config) -> Result<(), String> {
    let is_bare = load.capture_from.is_some() && config.capture.declarations().is_empty();
    if !is_bare {
        return Ok(());
    }
    let Some(application) = &config.capture.database else { return Ok(()) };
    if config.capture.read_only {
        return Err(
            "no table is declared; add --capture TABLE, or --capture '*' if the receiver may see everything".into()
        );
    }
    // The daemon creates an outbox that is missing, and reports one that it cannot open.
    let outbox = direct::open(&config.database.path).ok();
    report::require_only_emit_table(application, outbox.as_ref()).map_err(|error| chain(&error))
}

/// Refuses to start a capture with triggers if the application's file is mounted read-only.
pub(in crate::daemon) fn refuse_unwritable_application(config: &Config) -> Result<(), StartError> {
    match &config.capture.database {
        Some(path) if !config.capture.read_only => application::check_mount(path).map_err(store_failure),
        _ => Ok(()),
    }
}

/// Refuses to start a copy of another capture under the same source, before it has published or consumed anything.
pub(in crate::daemon) async fn keep_apart_from_original(config: &Config, store: &Store) -> Result<(), StartError> {
    let Some(settings) = settings(config, store.path()) else { return Ok(()) };
    let original = store.read(move |conn| Original::find(conn, &settings)).await.map_err(store_failure)?;
    let Some(original) = original else { return Ok(()) };
    let source = resolve_source(config, store).await?;
    if let Some(why) = original.objection(&source) {
        return Err(fail(Exit::Config, "cannot start", &why));
    }
    let path = store.path().to_owned();
    // The writer has not started yet.
    let separate = tokio::task::spawn_blocking(move || direct::write(&path, |tx| Original::separate(tx, &source)));
    separate.await.unwrap_or_else(|error| Err(StoreError::Crashed(error.to_string()))).map_err(store_failure)
}

/// Refuses to stand by for a daemon that captures another file into the same outbox.
///
/// This happens when two applications are captured from one directory, so that both daemons use the default outbox.
pub(in crate::daemon) async fn refuse_shared_outbox(config: &Config, store: &Store) -> Result<(), StartError> {
    let Some(settings) = settings(config, store.path()) else { return Ok(()) };
    if !lock_file::has_relay(store.path()) {
        return Ok(());
    }
    match store.read(move |conn| reader::check_standby(conn, &settings)).await {
        Err(error @ StoreError::Unsuitable { .. }) => Err(fail(Exit::Config, "cannot start", &error)),
        other => other.map_err(store_failure),
    }
}

impl LogCapture {
    /// Starts the thread, unless no other file is captured.
    pub(super) async fn start(
        context: &DatabaseContext,
        config: &Config,
        leadership: watch::Receiver<LeaderStatus>,
    ) -> Result<Option<Self>, StoreError> {
        let Some(settings) = settings(config, context.store.path()) else {
            if let Captures::External(report) = context.store.read(Captures::read).await? {
                let flag = if report.is_read_only() { " with --read-only" } else { "" };
                let growth = if report.is_read_only() { "" } else { ", whose change log grows" };
                let outbox = context.store.path().to_owned();
                let rightful = context.store.read(move |conn| reader::rightful_outbox(conn, &outbox)).await?;
                let application = report.application_path();
                let problem = match rightful {
                    Some(rightful) => format!(
                        "capture.database is not set, and {}, which this database has captured, belongs to the outbox \
                         {}; for a staging copy, set capture.database or --capture-from{flag} to a copy of that file",
                        application.display(),
                        rightful.display()
                    ),
                    None => format!(
                        "this database captures {}{growth}, but capture.database is not set; set it or pass \
                         --capture-from{flag}, or stop the daemon and run `{}`",
                        application.display(),
                        suggest!(DbUninstall)
                    ),
                };
                tracing::error!("{problem}");
                context
                    .shared_status
                    .update(|status| status.capture_log = Some(CaptureLog { problem, ..CaptureLog::default() }));
            }
            return Ok(None);
        };
        let notifier = match config.database.watch {
            Watch::Poll => None,
            Watch::Auto => FileNotifier::new(&settings.application)
                .inspect_err(
                    |error| tracing::warn!(%error, "cannot watch the application's file; falling back to polling"),
                )
                .unwrap_or_default(),
        };
        // Without it, writes do not wait for a copy.
        let opens = notifier.as_ref().and_then(|_| OpenWatcher::new(&settings.application).ok());
        let settings = watch::Sender::new(settings);
        let (started, is_started) = watch::channel(false);
        let stop = CancellationToken::new();
        let mut worker = Worker {
            heartbeat: context.shared_status.loops().register("capture", limits::STALL),
            context: context.clone(),
            runtime: Handle::current(),
            settings: settings.subscribe(),
            leadership: leadership.clone(),
            started,
            stop: stop.clone(),
            notifier,
            opens,
            reader: None,
            overdue_write: None,
            unattended: Unattended::default(),
            failing_since: None,
            problem: String::new(),
            served: None,
            cpu_time: Duration::ZERO,
            _maintenance_lock: SharedLock::acquire(context.store.path()).ok(),
        };
        let target = Target::current();
        std::thread::Builder::new()
            .name("outboxd-capture".into())
            .spawn(move || target.enter(|| worker.run()))
            .map_err(|error| StoreError::Crashed(format!("cannot start the capture thread: {error}")))?;
        wait_for_start(leadership, is_started.clone()).await;
        Ok(Some(Self { settings, is_started, stop: Some(stop.drop_guard()) }))
    }

    /// Passes new settings to the thread. If the declarations have changed, the status shows a first pass until the thread
    /// has found out whether they need one.
    pub(super) fn reconfigure(&self, config: &Config, status: &SharedDatabaseStatus) {
        let outbox = self.settings.borrow().outbox.clone();
        let Some(settings) = settings(config, &outbox) else { return };
        let is_redeclared = settings.declarations != self.settings.borrow().declarations;
        status.update(|status| {
            drop(self.settings.send_replace(settings));
            if let Some(log) = &mut status.capture_log {
                log.awaits_first_pass |= is_redeclared;
            }
        });
    }

    /// Asks the thread to stop. The future completes when the thread has closed both files, however long that takes.
    /// What has not been read stays in the log.
    pub(super) fn stop(&mut self) -> impl Future<Output = ()> + use<> {
        drop(self.stop.take());
        let mut is_started = self.is_started.clone();
        async move {
            let is_slow = tokio::time::timeout(SLOW_STOP, is_started.wait_for(|_| false)).await.is_err();
            if is_slow {
                tracing::info!("waiting for the capture to close the application's file");
                let _ = is_started.wait_for(|_| false).await;
            }
        }
    }
}

/// Waits until the capture has begun, or this daemon is a standby.
///
/// The time of the election is not counted against the capture. The reader runs only after the election, and needs the
/// whole timeout to notice that it is late.
async fn wait_for_start(mut leadership: watch::Receiver<LeaderStatus>, mut is_started: watch::Receiver<bool>) {
    tokio::select! {
        _ = is_started.wait_for(|is_started| *is_started) => return,
        _ = leadership.wait_for(|status| status.is_leader()) => {}
        () = tokio::time::sleep(START_TIMEOUT) => return,
    }
    let _ = tokio::time::timeout(START_TIMEOUT, is_started.wait_for(|is_started| *is_started)).await;
}

fn is_missing_or_empty(path: &Path) -> bool {
    path.metadata().map_or(true, |file| file.len() == 0)
}

struct Worker {
    context: DatabaseContext,
    runtime: Handle,
    settings: watch::Receiver<ReaderSettings>,
    leadership: watch::Receiver<LeaderStatus>,
    stop: CancellationToken,
    notifier: Option<FileNotifier>,
    opens: Option<OpenWatcher>,
    reader: Option<LogReader>,
    heartbeat: Heartbeat,
    /// The overdue write that has been logged.
    overdue_write: Option<OverdueWrite>,
    /// What has been logged as unattended.
    unattended: Unattended,
    failing_since: Option<Instant>,
    /// The problem that is being reported.
    problem: String,
    started: watch::Sender<bool>,
    /// The last answer of [`Self::is_served`], and its time.
    served: Option<(bool, Instant)>,
    /// The thread's CPU time at the end of the last step.
    cpu_time: Duration,
    /// Keeps `maintenance` waiting if a forced stop releases the daemon's lock before this thread has ended.
    _maintenance_lock: Option<SharedLock>,
}

impl Worker {
    fn run(&mut self) {
        let mut is_written = false;
        while !self.stop.is_cancelled() {
            self.heartbeat.expect_within(STEP_TIMEOUT);
            if !self.leadership.borrow_and_update().is_leader() {
                if let Some(reader) = &mut self.reader {
                    reader.close();
                }
                self.context.shared_status.update(|status| status.capture_log = None);
                // The election may still be in progress, because it waits for a sync.
                let is_standby = self.context.shared_status.update(|status| status.relay_role == RelayRole::Standby);
                self.started.send_modify(|is_started| *is_started |= is_standby);
                let changed =
                    self.runtime.block_on(async { tokio::time::timeout(MAX_WAIT, self.leadership.changed()).await });
                if matches!(changed, Ok(Err(_))) {
                    break;
                }
                continue;
            }
            let stepped = catch_unwind(AssertUnwindSafe(|| self.step(is_written))).unwrap_or_else(|panic| {
                self.reader = None;
                self.context.metrics.actor_restarted("capture");
                Err(StoreError::panicked(&*panic))
            });
            if self.stop.is_cancelled() {
                break;
            }
            self.report(stepped.as_ref().err());
            let retry = || {
                self.failing_since
                    .map_or(Duration::ZERO, |since| since.elapsed())
                    .clamp(Duration::from_millis(2), MAX_WAIT)
            };
            is_written = match (stepped.unwrap_or_else(|_| Next::After(retry())), &self.notifier) {
                (Next::Now, _) => false,
                (Next::Change(timeout), Some(notifier)) if self.settings.borrow().read_only => {
                    notifier.wait(timeout.min(MAX_WAIT)) || self.pause(PAUSE_WITHOUT_WRITE)
                }
                (Next::Change(timeout), Some(notifier)) => notifier.wait(timeout.min(MAX_WAIT)),
                (Next::Change(timeout), None) => self.pause(timeout.min(limits::COMMIT_POLL)),
                (Next::After(pause), _) => self.pause(pause),
            };
        }
        drop(self.reader.take());
        self.heartbeat.deregister();
    }

    /// Sleeps, and returns whether the file was written meanwhile.
    fn pause(&self, duration: Duration) -> bool {
        std::thread::sleep(duration);
        self.notifier.as_ref().is_some_and(|notifier| notifier.wait(Duration::ZERO))
    }

    fn step(&mut self, is_written: bool) -> Result<Next, StoreError> {
        let Self { context, runtime, settings, stop, reader, heartbeat, notifier, opens, cpu_time, problem, .. } = self;
        let reader = match reader {
            Some(reader) => reader,
            None => {
                let settings = settings.borrow_and_update().clone();
                let own = direct::open(&settings.outbox)?;
                reader.insert(LogReader::new(settings, own))
            }
        };
        if settings.has_changed().unwrap_or(false) {
            reader.reconfigure(settings.borrow_and_update().clone());
        }
        let mut writer_cpu_time = Duration::ZERO;
        let mut write = |job: Job| {
            let kind = if job.must_sync() { JobKind::Operate } else { JobKind::Capture };
            // The writer reports a lock on outboxd's file.
            heartbeat.set_idle();
            let transaction = context.writer.write(kind, move |tx| {
                let started = thread_cpu_time();
                job.run(tx).map(|notices| (notices, thread_cpu_time().saturating_sub(started)))
            });
            let written = runtime.block_on(stop.run_until_cancelled(transaction));
            heartbeat.expect_within(STEP_TIMEOUT);
            let (notices, spent) =
                written.unwrap_or_else(|| Err(StoreError::Crashed("the daemon is stopping".into())))?;
            writer_cpu_time += spent;
            Ok(notices)
        };
        let now = Instant::now();
        for file_use in opens.iter().flat_map(OpenWatcher::take_uses) {
            reader.record_use(file_use, now);
        }
        if notifier.as_ref().is_some_and(FileNotifier::take_lock_directory) {
            reader.record_lock_directory();
        }
        let next = reader.step(&mut write, is_written, now, context.clock.now());
        if settings.borrow().read_only {
            let earlier = std::mem::replace(cpu_time, thread_cpu_time());
            reader.record_cpu_time(cpu_time.saturating_sub(earlier) + writer_cpu_time);
        }
        // The reader's own use of the file does not count.
        opens.iter_mut().for_each(OpenWatcher::reset);
        let path = settings.borrow().application.clone();
        notices::log(reader.take_notices(), &path, !problem.is_empty());
        next
    }

    /// Returns whether another daemon relays the outbox in the application's file. Asking briefly takes its lock.
    fn is_served(&mut self, application: &Path) -> bool {
        let recent = self.served.filter(|(_, asked_at)| asked_at.elapsed() < SERVED_INTERVAL);
        let (is_served, _) =
            *self.served.insert(recent.unwrap_or_else(|| (lock_file::has_relay(application), Instant::now())));
        is_served
    }

    fn report(&mut self, error: Option<&StoreError>) {
        let found = self.reader.as_ref().map(LogReader::status).cloned().unwrap_or_default();
        let path = self.settings.borrow().application.clone();
        // A separate WAL also explains other errors, because the database file alone can be inconsistent.
        let separate_wal = found.has_separate_wal.then(|| StoreError::SeparateWal { path: path.clone() });
        let error = separate_wal.as_ref().or(error).or(found.write_error.as_ref());
        self.failing_since = error.map(|_| self.failing_since.unwrap_or_else(Instant::now));
        let is_first = !*self.started.borrow() && !matches!(error, Some(StoreError::Busy(_)));
        let is_lasting = is_first
            || found.has_separate_wal
            || !self.problem.is_empty()
            || self.failing_since.is_some_and(|since| since.elapsed() >= REPORT_AFTER);
        let problem = match error {
            Some(error) if is_lasting => report::describe_failure(error, &path),
            _ => String::new(),
        };
        if problem != self.problem && problem.is_empty() {
            tracing::info!(database = %path.display(), "capturing again");
        } else if problem != self.problem && is_missing_or_empty(&path) {
            tracing::warn!(why = problem, "waiting for the application's file");
        } else if problem != self.problem {
            tracing::error!(why = problem, "cannot capture the application's changes; retrying, and no change is lost");
        }
        let overdue_write = found.overdue_write.map(|write| write.to_string()).unwrap_or_default();
        if found.overdue_write != self.overdue_write && found.overdue_write.is_some() {
            tracing::warn!(database = %path.display(), why = overdue_write, "not writing to the application's file");
        }
        self.overdue_write = found.overdue_write;
        notices::log_unattended(found.backlog.unattended, self.unattended, &path);
        self.unattended = found.backlog.unattended;
        let is_started = !problem.is_empty() || found.is_planned && !found.lacks_baseline;
        let blocks_application = found.overdue_write.is_some_and(|write| write.kind == WriteKind::Unblock);
        let log = CaptureLog {
            problem: if blocks_application { overdue_write.clone() } else { problem.clone() },
            is_locked_out: found.is_locked_out,
            overdue_write,
            delay_ms: found.delay.map(|delay| u64::try_from(delay.as_millis()).unwrap_or(u64::MAX)),
            has_rollback_journal: found.delay.is_some() && found.has_rollback_journal,
            ..CaptureLog::new(found.backlog, || self.is_served(&path))
        };
        // All rows of a file that appears later get events.
        let awaits_file = !problem.is_empty() && is_missing_or_empty(&path);
        self.context.shared_status.update(|status| {
            // The settings are read under the lock, so that the result is never older than the last reload.
            let has_begun = self.reader.as_ref().is_some_and(|reader| reader.has_begun(&self.settings.borrow()));
            status.capture_log = Some(CaptureLog { awaits_first_pass: !has_begun && !awaits_file, ..log });
        });
        self.started.send_if_modified(|started| is_started && !std::mem::replace(started, true));
        self.problem = problem;
    }
}
