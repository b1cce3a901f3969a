//! The publishing thread and the connection state that it reports.
//!
//! Two workers exist during a reconfiguration. The new one takes over once it has connected and checked the stream, and
//! the old one finishes its in-flight requests. Only the active worker can change the shared state.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use async_nats::Client;
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::{mpsc, oneshot, watch};
use tokio_util::sync::CancellationToken;

use crate::config::Nats;
use crate::nats::connect::{ClientEvents, probe};
use crate::nats::publish::session::{PublishSession, SessionCommand, SessionInputs, SessionMemory};
use crate::nats::read::FailedReads;
use crate::nats::reconnect::{self, ConnectionHandler, SessionEnd, Shutdown};
use crate::nats::stream_setup::{StreamFinding, StreamView};
use crate::nats::{PauseProbe, PublishSettings};
use crate::ports::{Clock, ConnectionState, StreamCapabilities};
use outboxd_event::Millis;

/// Receives the result of the first stream check of a worker that is trying to take over.
pub(in crate::nats) type TakeoverSender = oneshot::Sender<Result<(), String>>;

/// State shared by all workers and senders of one broker.
pub(in crate::nats) struct BrokerState {
    pub(in crate::nats) connection_state: watch::Sender<ConnectionState>,
    clock: Arc<dyn Clock>,
    pause: PauseProbe,
    /// Without a relay, nothing that concerns only publishing is logged.
    has_relay: bool,
    generation: AtomicU64,
    next_worker_id: AtomicU64,
    slot: Mutex<ActiveWorker>,
}

/// The active worker and the state that it has reported.
#[derive(Default)]
pub(in crate::nats) struct ActiveWorker {
    worker_id: u64,
    session: Option<mpsc::UnboundedSender<SessionCommand>>,
    pub(in crate::nats) findings: Vec<StreamFinding>,
    /// See [`StreamView::differences`].
    pub(in crate::nats) differences: Vec<(&'static str, StreamFinding)>,
    pub(in crate::nats) may_refill: bool,
    /// `None` while publishing works.
    outage: Option<OngoingOutage>,
    /// Publish requests that have timed out since startup.
    pub(in crate::nats) ack_timeouts: u64,
}

/// An outage, which may have several consecutive causes. It lasts until the recovery is confirmed.
struct OngoingOutage {
    since: Millis,
    /// The messages logged so far, to avoid repeating them. Empty if the outage was never logged.
    logged: Vec<String>,
    /// When publishing resumed on probation.
    resumed_at: Option<Millis>,
}

/// The reason reported after a requested shutdown.
pub(super) const STOPPED: &str = "stopped";

/// How many different reasons are logged for one outage. Further ones are unlikely to add information.
const MAX_LOGGED_REASONS: usize = 8;

impl BrokerState {
    pub(in crate::nats) fn new(clock: Arc<dyn Clock>, pause: PauseProbe, has_relay: bool) -> Arc<Self> {
        let since = clock.now();
        let connection_state = watch::Sender::new(ConnectionState::connecting(since));
        let outage = Some(OngoingOutage { since, logged: Vec::new(), resumed_at: None });
        let slot = Mutex::new(ActiveWorker { outage, ..ActiveWorker::default() });
        Arc::new(Self {
            connection_state,
            clock,
            pause,
            has_relay,
            generation: AtomicU64::new(0),
            next_worker_id: AtomicU64::new(1),
            slot,
        })
    }

    pub(in crate::nats) fn slot(&self) -> MutexGuard<'_, ActiveWorker> {
        self.slot.lock()
    }

    /// Sends a command to the current session. Returns `None` if there is none.
    pub(in crate::nats) fn send(&self, command: SessionCommand) -> Option<()> {
        let session = self.slot().session.clone()?;
        session.send(command).ok()
    }

    /// Updates the connection state, notifying watchers only if it has changed. The caller must hold the slot's lock.
    fn set_state(&self, connection_state: ConnectionState) {
        if *self.connection_state.borrow() != connection_state {
            self.connection_state.send_replace(connection_state);
        }
    }

    /// Ends the outage, if any. Logs a message if the outage was logged or the target stream has changed.
    fn end_outage(&self, slot: &mut ActiveWorker, capabilities: &StreamCapabilities, target_changed: bool) {
        let destination = format!("stream {} of nats-server {}", capabilities.stream, capabilities.server_version);
        let (again, first) =
            if self.has_relay { ("publishing again", "publishing") } else { ("connected again", "connected") };
        match slot.outage.take() {
            Some(OngoingOutage { since, logged, resumed_at }) if !logged.is_empty() => {
                let millis = resumed_at.unwrap_or_else(|| self.clock.now()).saturating_sub(since);
                let lasted = Duration::from_millis(u64::try_from(millis).unwrap_or(0));
                let lasted = humantime::format_duration(lasted);
                tracing::info!(target: "outboxd::nats", "{again} after {lasted}, to {destination}");
            }
            None if !target_changed => {}
            Some(_) | None => tracing::info!(target: "outboxd::nats", "{first} to {destination}"),
        }
    }
}

/// Reports a session's state. Reports are ignored unless the session's worker is the active one.
#[derive(Clone)]
pub(super) struct StateReporter {
    shared: Arc<BrokerState>,
    worker_id: u64,
    /// The generation of the session's connection.
    pub(super) generation: u64,
    session: mpsc::UnboundedSender<SessionCommand>,
    /// `stream.refill`, which must take effect together with the worker's first connection.
    may_refill: bool,
    /// Present until the first stream check of a worker that is trying to take over.
    takeover: Arc<Mutex<Option<TakeoverSender>>>,
}

impl StateReporter {
    /// Sends the takeover result and returns whether it was received. A caller that has stopped waiting considers the
    /// takeover failed.
    fn report_takeover(&self, result: Result<(), String>) -> bool {
        let takeover = self.takeover.lock().take();
        takeover.is_some_and(|takeover| takeover.send(result).is_ok())
    }

    /// Reports that publishing is possible.
    ///
    /// If `unconfirmed_outage` is set, the stream last rejected messages or acked nothing, and only a publish can show
    /// whether it has recovered. The outage then lasts until [`StateReporter::confirm_recovery`].
    pub(super) fn report_up(&self, view: StreamView, unconfirmed_outage: bool) {
        let mut slot = self.shared.slot();
        if slot.worker_id != self.worker_id {
            if !self.report_takeover(Ok(())) {
                return;
            }
            slot.worker_id = self.worker_id;
        }
        if view.newly_created {
            tracing::info!(target: "outboxd::nats", stream = %view.capabilities.stream, "created the stream");
        }
        for finding in &view.findings {
            if self.shared.has_relay && !slot.findings.contains(finding) {
                tracing::warn!(target: "outboxd::nats", stream = %view.capabilities.stream, "{finding}");
            }
        }
        slot.session = Some(self.session.clone());
        slot.findings = view.findings;
        slot.differences = view.differences;
        slot.may_refill = self.may_refill;
        if self.is_unchanged(&view.capabilities) {
            return;
        }
        let previous = self.shared.connection_state.borrow().clone();
        let unconfirmed_outage = if unconfirmed_outage { previous.outage() } else { None };
        if unconfirmed_outage.is_some()
            && let Some(outage) = &mut slot.outage
        {
            outage.resumed_at.get_or_insert_with(|| self.shared.clock.now());
        } else {
            let target_changed = previous.capabilities().is_none_or(|old| {
                (&old.stream, &old.server_version) != (&view.capabilities.stream, &view.capabilities.server_version)
            });
            self.shared.end_outage(&mut slot, &view.capabilities, target_changed);
        }
        self.shared.set_state(ConnectionState::Up {
            generation: self.generation,
            capabilities: Arc::new(view.capabilities),
            unconfirmed_outage,
        });
    }

    /// Ends the outage, because a message was acked or the probation passed without a failure.
    pub(super) fn confirm_recovery(&self) {
        let mut slot = self.shared.slot();
        let connection_state = self.shared.connection_state.borrow().clone();
        if slot.worker_id == self.worker_id
            && let ConnectionState::Up { generation, capabilities, .. } = connection_state
        {
            self.shared.end_outage(&mut slot, &capabilities, false);
            self.shared.set_state(ConnectionState::Up { generation, capabilities, unconfirmed_outage: None });
        }
    }

    /// Updates the stream's last sequence without waking watchers. Leases take their lower bounds from there, and
    /// a lookup has to read everything above them.
    pub(super) fn raise_last_seq(&self, last_seq: u64) {
        self.shared.connection_state.send_if_modified(|state| {
            if let ConnectionState::Up { generation, capabilities, .. } = state
                && *generation == self.generation
            {
                Arc::make_mut(capabilities).last_seq = last_seq.max(capabilities.last_seq);
            }
            false
        });
    }

    /// Returns whether the state is unchanged apart from the last sequence and the round trip, which are not worth
    /// waking watchers for.
    fn is_unchanged(&self, view: &StreamCapabilities) -> bool {
        match &*self.shared.connection_state.borrow() {
            ConnectionState::Up { generation, capabilities, .. } if *generation == self.generation => {
                let StreamCapabilities { last_seq, round_trip, .. } = **capabilities;
                StreamCapabilities { last_seq, round_trip, ..view.clone() } == **capabilities
            }
            ConnectionState::Up { .. } | ConnectionState::Down { .. } | ConnectionState::Unusable { .. } => false,
        }
    }

    pub(super) fn set_findings(&self, findings: Vec<StreamFinding>) {
        let mut slot = self.shared.slot();
        if slot.worker_id == self.worker_id {
            slot.findings = findings;
        }
    }

    /// Reports that the connection is up but publishing is impossible.
    pub(super) fn report_unusable(&self, reason: String) {
        self.report_outage(Some(self.session.clone()), reason);
    }

    /// Reports that the connection is lost or accepts no more requests.
    pub(super) fn report_down(&self, reason: String) {
        self.report_outage(None, reason);
    }

    /// Starts or continues an outage.
    fn report_outage(&self, session: Option<mpsc::UnboundedSender<SessionCommand>>, reason: String) {
        let mut slot = self.shared.slot();
        if slot.worker_id != self.worker_id {
            self.report_takeover(Err(reason));
            return;
        }
        let is_connected = session.is_some();
        slot.session = session;
        let line = match slot.session {
            Some(_) => format!("nats is connected, but publishing is not possible: {reason}"),
            None => format!("nats is not connected: {reason}"),
        };
        let now = self.shared.clock.now();
        let outage =
            slot.outage.get_or_insert_with(|| OngoingOutage { since: now, logged: Vec::new(), resumed_at: None });
        outage.resumed_at = None;
        let is_relevant = self.shared.has_relay || !is_connected;
        if is_relevant && !outage.logged.contains(&line) && outage.logged.len() < MAX_LOGGED_REASONS {
            if reason == STOPPED {
                tracing::debug!(target: "outboxd::nats", "{line}");
            } else {
                tracing::warn!(target: "outboxd::nats", "{line}");
            }
            outage.logged.push(line);
        }
        let since = outage.since;
        self.shared.set_state(match slot.session {
            Some(_) => ConnectionState::Unusable { since, reason },
            None => ConnectionState::Down { since, reason },
        });
    }

    pub(super) fn pause_probe(&self) -> PauseProbe {
        self.shared.pause.clone()
    }

    pub(super) fn count_ack_timeouts(&self, count: usize) {
        self.shared.slot().ack_timeouts += count as u64;
    }
}

/// A handle to a publishing thread. Dropping it aborts the thread unless it is draining.
pub(in crate::nats) struct PublishWorker {
    pub(in crate::nats) failed_reads: FailedReads,
    pub(in crate::nats) settings: Arc<PublishSettings>,
    abort: Shutdown,
}

impl PublishWorker {
    /// Spawns a worker.
    ///
    /// Without `takeover`, it becomes active immediately. Otherwise it takes over after its first successful stream
    /// check, or sends the reason for its failure and must then be dropped.
    pub(in crate::nats) fn start(
        shared: &Arc<BrokerState>,
        settings: Arc<PublishSettings>,
        takeover: Option<TakeoverSender>,
    ) -> io::Result<Self> {
        let worker_id = shared.next_worker_id.fetch_add(1, Ordering::Relaxed);
        if takeover.is_none() {
            let mut slot = shared.slot();
            slot.worker_id = worker_id;
            slot.session = None;
        }
        let stop = Shutdown::new();
        let memory = SessionMemory::default();
        let thread =
            Self { settings: settings.clone(), failed_reads: memory.failed_reads.clone(), abort: stop.clone() };
        let (session, _) = mpsc::unbounded_channel();
        let takeover = Arc::new(Mutex::new(takeover));
        let may_refill = settings.stream.refill;
        let reporter =
            StateReporter { shared: shared.clone(), worker_id, generation: 0, session, may_refill, takeover };
        let mut handler = PublishHandler { reporter, settings, drain: stop.drain.clone(), memory };
        std::thread::Builder::new().name("outboxd-nats".into()).spawn(move || {
            reconnect::run(&mut handler, &stop, None);
            handler.report_down(STOPPED.into());
        })?;
        Ok(thread)
    }

    /// Stops accepting requests, finishes those in flight, and exits.
    pub(in crate::nats) fn drain(&self) {
        self.abort.drain.cancel();
    }

    /// Exits immediately. In-flight requests are reported as unknown.
    pub(in crate::nats) fn abort(&self) {
        self.abort.abort.cancel();
    }
}

impl Drop for PublishWorker {
    fn drop(&mut self) {
        if !self.abort.drain.is_cancelled() {
            self.abort();
        }
    }
}

/// Runs a publish session on each connection of a worker.
struct PublishHandler {
    /// The reporter for the latest session.
    reporter: StateReporter,
    settings: Arc<PublishSettings>,
    drain: CancellationToken,
    memory: SessionMemory,
}

impl ConnectionHandler for PublishHandler {
    fn target(&mut self) -> (Nats, String) {
        (self.settings.nats.clone(), "outboxd".into())
    }

    /// Never resolves, because new settings get a new worker.
    async fn changed(&self) {
        std::future::pending().await
    }

    async fn run(&mut self, client: Client, events: ClientEvents) -> SessionEnd {
        if let Some(probe) = self.memory.limits.next_probe() {
            let result = probe::run(client, events, probe).await;
            tracing::debug!(target: "outboxd::nats", ?probe, ?result, "probed a size limit of the server");
            self.memory.limits.record(probe, result);
            return SessionEnd::Reconnect;
        }
        let (session, commands) = mpsc::unbounded_channel();
        self.reporter.session = session;
        self.reporter.generation = self.reporter.shared.generation.fetch_add(1, Ordering::Relaxed) + 1;
        let inputs = SessionInputs { commands, events, drain: self.drain.clone() };
        PublishSession::run(client, self.reporter.clone(), self.settings.clone(), inputs, &mut self.memory).await
    }

    fn report_down(&self, reason: String) {
        self.reporter.report_down(reason);
    }
}
