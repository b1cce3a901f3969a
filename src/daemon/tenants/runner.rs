//! The task that performs the effects of the tenants' [`Scheduler`].
//!
//! It never waits for a file. Inspections run on blocking threads and each open file has its own task, and both send
//! their results back as messages.

use std::collections::HashMap;
use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::OptionFuture;
use tokio::sync::{mpsc, watch};
use tokio::time::Instant;

use super::active::{Command, HandleReply, Opening, Shutdown};
use super::destinations::{SharedDestinations, TenantMemory};
use super::handover::Handover;
use super::inspector::{InspectionMemory, Inspector};
use super::problem_log::ProblemLog;
use super::requests::Requests;
use super::settings::TenantSettings;
use crate::control::ingest::Ingest;
use crate::control::tenants::unknown_tenant;
use crate::database::commit_watcher::CommitSignal;
use crate::ports::{Clock, ConnectionState};
use crate::status::tenants::TenantTable;
use crate::telemetry::heartbeat::Heartbeat;
use crate::telemetry::log_repeats;
use crate::telemetry::metrics::Metrics;
use crate::telemetry::shared_status::{DatabasePhase, SharedDatabaseStatus};
use outboxd_event::Millis;
use outboxd_event::time::Clocks;
use outboxd_store::sqlite::error::{StoreError, chain};
use outboxd_store::sqlite::stamp::FileStamp;
use outboxd_store::suggest;
use outboxd_store::suggestion::Target;
use outboxd_tenants::departures::{self, Departure, Departures};
use outboxd_tenants::inspect::{ConnectedStream, Findings};
use outboxd_tenants::scheduler::{CloseOutcome, Scheduler, SchedulerEffect, SchedulerInput};
use outboxd_tenants::types::{Condition, FileNotice, FileState, Inspection, TenantName};

/// How long after a failure a file is tried again even if it has not changed. The cause may lie elsewhere, for example
/// in the permissions of its directory. This does not apply to a damaged file.
const FAILURE_RETRY_DELAY: Duration = Duration::from_secs(10);

/// How often the repeat counts of suppressed log lines are flushed.
const LOG_FLUSH_INTERVAL: Duration = Duration::from_secs(5);

/// How often the closed files are searched for those whose provisional acks can be confirmed.
const RECHECK_INTERVAL: Duration = Duration::from_secs(30);

/// A message to the runner.
pub(super) enum RunnerMsg {
    Notices(Vec<FileNotice>),
    Inspected(TenantName, Box<Findings>),
    Closed(TenantName, Result<(), StoreError>),
    /// [`FAILURE_RETRY_DELAY`] has passed.
    Retry(TenantName),
    /// An operator's request needs the file to be open.
    Request(TenantName, HandleReply),
    /// One such request has ended.
    Release(TenantName),
    /// Applies new settings. All clones of the receiver are dropped when they are in effect.
    Reconfigure(Arc<TenantSettings>, watch::Receiver<()>),
    /// A maintenance of all tenants has started, with this error for requests, or has ended.
    Maintenance(Option<StoreError>),
    /// Closes all files and ends the task.
    Drain,
}

/// The dependencies of the runner.
pub(super) struct RunnerArgs {
    pub(super) settings: Arc<TenantSettings>,
    pub(super) max_open: usize,
    pub(super) is_nats_implicitly_disabled: bool,
    /// The status of all files together.
    pub(super) status: SharedDatabaseStatus,
    pub(super) destinations: SharedDestinations,
    pub(super) table: TenantTable,
    pub(super) metrics: Metrics,
    pub(super) ingest: Ingest,
    pub(super) clock: Arc<dyn Clock>,
    pub(super) heartbeat: Heartbeat,
    pub(super) shutdown: Shutdown,
    pub(super) myself: mpsc::UnboundedSender<RunnerMsg>,
}

/// What the runner keeps for a tenant while its file is closed.
#[derive(Default)]
struct KnownFile {
    memory: InspectionMemory,
    handover: Handover,
    history: TenantMemory,
    problems: ProblemLog,
}

impl KnownFile {
    fn needs_check(&self, stream: &ConnectedStream, now: Millis) -> bool {
        if self.memory.has_erasures() && self.history.erasures.is_check_due(stream.generation) {
            return true;
        }
        let gate = &self.history.gate;
        if gate.is_checked_on(stream.generation) {
            gate.is_recheck_due(&stream.capabilities) && self.memory.can_be_checked()
        } else {
            self.memory.needs_stream_check(stream, now)
        }
    }
}

/// The runner's end of an open file.
struct OpenFile {
    commands: mpsc::UnboundedSender<Command>,
    commits: CommitSignal,
    status: SharedDatabaseStatus,
    /// As of the last inspection.
    has_backlog: bool,
    is_closing: bool,
}

pub(super) struct Runner {
    args: RunnerArgs,
    scheduler: Scheduler,
    files: HashMap<TenantName, KnownFile>,
    open: HashMap<TenantName, OpenFile>,
    requests: Requests,
    departures: Departures,
    /// See [`RunnerMsg::Maintenance`].
    maintenance: Option<StoreError>,
    stream: Option<ConnectedStream>,
    started_at: Instant,
    wake_at: Option<Instant>,
    is_drained: bool,
}

impl Runner {
    pub(super) fn new(args: RunnerArgs) -> Self {
        Self {
            scheduler: Scheduler::new(args.max_open, Clocks { system: args.clock.now(), monotonic: 0 }),
            requests: Requests::new(args.myself.clone()),
            args,
            files: HashMap::new(),
            open: HashMap::new(),
            departures: Departures::default(),
            maintenance: None,
            stream: None,
            started_at: Instant::now(),
            wake_at: None,
            is_drained: false,
        }
    }

    /// Runs until a drain has closed all files.
    pub(super) async fn run(mut self, mut messages: mpsc::UnboundedReceiver<RunnerMsg>) {
        let mut unavailable = self.args.destinations.unavailable();
        unavailable.mark_changed();
        // Without NATS, the sender is dropped and the branch below is never taken.
        let closed = || watch::channel(ConnectionState::connecting(0)).1;
        let mut connection = self.args.destinations.connection_state().unwrap_or_else(closed);
        connection.mark_changed();
        let mut log_flush = tokio::time::interval(LOG_FLUSH_INTERVAL);
        let mut rechecks = tokio::time::interval(RECHECK_INTERVAL);
        while !self.is_drained {
            self.args.heartbeat.set_idle();
            let departure_due = self.departures.next_due().map(|at| tokio::time::sleep_until(self.instant(at)));
            tokio::select! {
                biased;
                Ok(()) = unavailable.changed() => {
                    let tasks = unavailable.borrow_and_update().clone();
                    self.step(SchedulerInput::SetUnavailable(tasks));
                }
                Ok(()) = connection.changed() => {
                    let state = connection.borrow_and_update().clone();
                    self.on_connection(&state);
                }
                _ = log_flush.tick() => log_repeats::flush(false),
                _ = rechecks.tick() => self.inspect_unchecked(),
                Some(()) = OptionFuture::from(departure_due) => self.report_departures(self.monotonic()),
                Some(message) = messages.recv() => self.handle(message),
                Some(()) = OptionFuture::from(self.wake_at.map(tokio::time::sleep_until)) => {
                    self.wake_at = None;
                    self.step(SchedulerInput::Tick);
                }
            }
        }
        self.report_departures(Millis::MAX);
        self.args.heartbeat.deregister();
    }

    fn handle(&mut self, message: RunnerMsg) {
        match message {
            RunnerMsg::Notices(notices) => notices.into_iter().for_each(|notice| self.on_notice(notice)),
            RunnerMsg::Inspected(name, mut findings) => {
                if let (Some(file), Some(stream)) = (self.files.get(&name), &self.stream)
                    && file.needs_check(stream, self.args.clock.now())
                {
                    findings.require_stream_check();
                }
                let Findings { inspection, stats, warnings } = *findings;
                self.departures.observe(&name, &inspection, stats.as_ref().map(departures::backlog), self.monotonic());
                if let Some(stats) = stats {
                    for webhook in self.args.table.resumed_webhooks(&name, &stats) {
                        self.args.destinations.resume(webhook);
                    }
                    self.args.table.set_findings(&name, stats, warnings, self.args.clock.now());
                }
                if let (Some(file), Inspection::Ready(state)) = (self.open.get_mut(&name), &inspection) {
                    file.has_backlog = state.has_backlog;
                }
                // An open file is inspected several times per second, and a closed one before it is opened again.
                if self.files.get(&name).is_some_and(|file| file.history.take_request()) {
                    self.step(SchedulerInput::Requesting(name.clone()));
                }
                self.step(SchedulerInput::Inspected(name, inspection));
            }
            RunnerMsg::Closed(name, result) => self.on_closed(name, result),
            RunnerMsg::Retry(name) => {
                if let Some(file) = self.files.get(&name) {
                    file.memory.forget_failure();
                    self.on_notice(FileNotice::Listed(name));
                }
            }
            RunnerMsg::Request(name, reply) => self.on_request(name, reply),
            RunnerMsg::Release(name) => {
                if self.requests.release(&name) {
                    self.step(SchedulerInput::SetRequested(name, false));
                }
            }
            RunnerMsg::Reconfigure(settings, unapplied) => {
                self.args.destinations.reconfigure(&settings.config);
                for file in self.open.values().filter(|file| !file.is_closing) {
                    let _ = file.commands.send(Command::Reconfigure(settings.clone(), unapplied.clone()));
                }
                self.args.settings = settings;
                self.step(SchedulerInput::Reconfigured);
            }
            RunnerMsg::Maintenance(request) => self.on_maintenance(request),
            RunnerMsg::Drain => {
                self.requests.fail_all(&stopping());
                self.step(SchedulerInput::Drain);
            }
        }
    }

    fn on_connection(&mut self, state: &ConnectionState) {
        let ConnectionState::Up { generation, capabilities, .. } = state else { return };
        match &mut self.stream {
            Some(stream) if stream.generation == *generation => stream.capabilities = capabilities.clone(),
            stream => {
                *stream = Some(ConnectedStream {
                    generation: *generation,
                    capabilities: capabilities.clone(),
                    initial_seq: capabilities.last_seq,
                    connected_at: self.args.clock.now(),
                });
            }
        }
        self.inspect_unchecked();
    }

    /// Has the idle tenants inspected again if the stream must be checked for their events.
    fn inspect_unchecked(&mut self) {
        let Some(stream) = &self.stream else { return };
        let now = self.args.clock.now();
        let affected = self.files.iter().filter(|(_, file)| file.needs_check(stream, now));
        let affected = Vec::from_iter(affected.map(|(name, _)| name.clone()));
        for name in affected {
            self.on_notice(FileNotice::Listed(name));
        }
    }

    fn on_notice(&mut self, notice: FileNotice) {
        if let FileNotice::Changed(name) | FileNotice::Listed(name) = &notice
            && let Some(file) = self.open.get(name)
        {
            file.commits.notify();
        }
        self.step(SchedulerInput::Notice(notice));
    }

    fn on_maintenance(&mut self, request: Option<StoreError>) {
        let phase = if let Some(error) = &request {
            tracing::info!("closing the files of all tenants for maintenance");
            self.requests.fail_all(error);
            DatabasePhase::Maintenance
        } else {
            tracing::info!("resumed after maintenance");
            DatabasePhase::Running
        };
        self.args.status.update(|status| status.phase = phase);
        self.maintenance = request;
        self.step(SchedulerInput::SetSuspended(self.maintenance.is_some()));
    }

    fn report_departures(&mut self, now: Millis) {
        for Departure { tenant, pending } in self.departures.take_due(now) {
            self.args.metrics.tenant_disappearances(1);
            tracing::warn!(
                tenant = &*tenant,
                path = %self.args.settings.pattern.path(&tenant).display(),
                pending,
                "a tenant's file has disappeared or was replaced while it had pending events; those events are not \
                 delivered unless the file is put back, together with its WAL if that was set aside; \
                 this is expected only after `{}`",
                suggest!(TenantsRemove, tenant, "--force")
            );
        }
    }

    fn on_request(&mut self, name: TenantName, reply: HandleReply) {
        let refusal = self.maintenance.clone().or_else(|| self.files.get(&name)?.problems.refusal(&name));
        if let Some(error) = self.args.shutdown.started.is_cancelled().then(stopping).or(refusal) {
            return drop(reply.send(Err(error)));
        }
        self.requests.add(&name, reply);
        self.step(SchedulerInput::SetRequested(name.clone(), true));
        self.serve_requests(&name);
    }

    fn serve_requests(&mut self, name: &TenantName) {
        if let Some(file) = self.open.get(name).filter(|file| !file.is_closing) {
            for (reply, guard) in self.requests.take_waiting(name) {
                // If the opening has just failed, the reply is dropped, and the client is told to try again.
                let _ = file.commands.send(Command::Serve(reply, Box::new(guard)));
            }
        }
    }

    fn on_closed(&mut self, name: TenantName, result: Result<(), StoreError>) {
        let has_progressed = self.open.remove(&name).is_some_and(|file| file.status.progress() > 0);
        let was_refused = self.files.get(&name).is_some_and(|file| file.history.take_refusal());
        self.args.table.set_live(&name, None);
        let outcome = match result {
            Ok(()) if has_progressed => CloseOutcome::Progress,
            Ok(()) if was_refused => CloseOutcome::Refused,
            Ok(()) => CloseOutcome::NoProgress,
            Err(error) => {
                self.record_failure(&name, &error);
                CloseOutcome::Failure
            }
        };
        self.step(SchedulerInput::Closed(name, outcome));
    }

    fn record_failure(&mut self, name: &TenantName, error: &StoreError) {
        use StoreError::{Busy, Conflict, Maintenance, NoFile, NoTables, Overwritten, Replaced};
        let path = self.args.settings.pattern.path(name);
        // In these cases the next inspection finds out what has happened.
        if matches!(
            error,
            Busy(_)
                | Conflict(_)
                | Maintenance { .. }
                | NoFile { .. }
                | NoTables { .. }
                | Overwritten { .. }
                | Replaced { .. }
        ) {
            return tracing::debug!(tenant = &**name, error = %chain(error), "the file has changed or is in use");
        }
        let reason = Target::for_tenant(name).enter(|| chain(&error.clone().with_path(&path)));
        self.files.entry(name.clone()).or_default().memory.record_failure(reason, FileStamp::read(&path));
        if !error.is_corruption() {
            let runner = self.args.myself.clone();
            let name = name.clone();
            tokio::spawn(
                tokio::time::sleep(FAILURE_RETRY_DELAY).map(move |()| drop(runner.send(RunnerMsg::Retry(name)))),
            );
        }
    }

    fn monotonic(&self) -> Millis {
        self.started_at.elapsed().as_millis().try_into().unwrap_or(Millis::MAX / 4)
    }

    fn instant(&self, monotonic: Millis) -> Instant {
        self.started_at + Duration::from_millis(monotonic.unsigned_abs())
    }

    fn step(&mut self, input: SchedulerInput) {
        self.args.heartbeat.beat();
        let monotonic = self.monotonic();
        let had_read_all = self.scheduler.has_read_all_files();
        for effect in self.scheduler.step(input, Clocks { system: self.args.clock.now(), monotonic }) {
            self.perform(effect);
        }
        if !had_read_all && self.scheduler.has_read_all_files() && !self.args.shutdown.started.is_cancelled() {
            self.args.table.set_listing_complete();
            tracing::info!(tenants = self.files.len(), elapsed_ms = monotonic, "all tenants' files have been read");
        }
    }

    fn perform(&mut self, effect: SchedulerEffect) {
        match effect {
            SchedulerEffect::Inspect(name, with_stats) => {
                let file = self.files.entry(name.clone()).or_default();
                let memory = file.memory.clone();
                let handover = file.handover.clone();
                let settings = self.args.settings.clone();
                let now = self.args.clock.now();
                self.args.metrics.tenant_inspections(1);
                let inspector = Inspector { name, with_stats, settings, memory, handover, now };
                match self.open.get(&inspector.name) {
                    // If the opening has just failed, its `Closed` is the reply.
                    Some(file) => drop(file.commands.send(Command::Inspect(inspector))),
                    None => {
                        let runner = self.args.myself.clone();
                        tokio::task::spawn_blocking(move || drop(runner.send(inspector.inspect_closed())));
                    }
                }
            }
            SchedulerEffect::Open(name, state) => self.open_file(&name, state),
            SchedulerEffect::Close(name) => {
                if let Some(file) = self.open.get_mut(&name) {
                    file.is_closing = true;
                    let _ = file.commands.send(Command::Close);
                }
            }
            SchedulerEffect::Report(name, condition) => self.report(&name, condition),
            SchedulerEffect::Forget(name) => {
                self.files.remove(&name);
                self.args.table.remove(&name);
                self.requests.fail(&name, &unknown_tenant(&name, &self.args.settings.pattern));
            }
            SchedulerEffect::WakeAt(at) => self.wake_at = Some(self.instant(at)),
            SchedulerEffect::Drained => self.is_drained = true,
        }
    }

    fn open_file(&mut self, name: &TenantName, state: FileState) {
        let RunnerArgs { settings, destinations, table, metrics, ingest, clock, shutdown, myself, .. } = &self.args;
        let file = self.files.entry(name.clone()).or_default();
        let history = file.history.clone();
        let commits = CommitSignal::default();
        let status = SharedDatabaseStatus::for_tenant(name.clone());
        let has_backlog = state.has_backlog;
        if !has_backlog && self.open.values().any(|file| file.has_backlog) {
            destinations.hold_back_backlogs();
        }
        let opening = Opening {
            name: name.clone(),
            state,
            is_nats_implicitly_disabled: self.args.is_nats_implicitly_disabled,
            settings: settings.clone(),
            destinations: destinations.for_tenant(name, &history),
            history,
            handover: file.handover.clone(),
            has_captures: file.memory.has_captures(),
            commits: commits.clone(),
            status: status.clone(),
            metrics: metrics.clone(),
            ingest: ingest.clone(),
            clock: clock.clone(),
            shutdown: shutdown.clone(),
            runner: myself.clone(),
        };
        metrics.tenant_opens(1);
        table.set_live(name, Some(status.clone()));
        let (commands, mut receiver) = mpsc::unbounded_channel();
        self.open.insert(name.clone(), OpenFile { commands, commits, status, has_backlog, is_closing: false });
        let runner = myself.clone();
        let closed = name.clone();
        tokio::spawn(async move {
            let run = Target::for_tenant(&opening.name).scope(opening.run(&mut receiver));
            let result = AssertUnwindSafe(run).catch_unwind().await;
            let result = result.unwrap_or_else(|panic| Err(StoreError::panicked(&*panic)));
            let _ = runner.send(RunnerMsg::Closed(closed, result));
        });
        self.serve_requests(name);
    }

    fn report(&mut self, name: &TenantName, condition: Condition) {
        let problems = &mut self.files.entry(name.clone()).or_default().problems;
        problems.record(name, &condition);
        if let Some(error) = problems.refusal(name) {
            self.requests.fail(name, &error);
        }
        self.args.table.set_condition(name, condition);
    }
}

fn stopping() -> StoreError {
    StoreError::Crashed("the daemon is stopping".into())
}
