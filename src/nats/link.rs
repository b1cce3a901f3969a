//! The publishing thread and the connection state that it reports.
//!
//! Two workers exist during a reconfiguration. The new one takes over once it has connected and checked the stream, and
//! the old one finishes its in-flight requests. Only the active worker can change the shared state.

use std::io;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use async_nats::Client;
use tokio::sync::{mpsc, oneshot, watch};
use tokio_util::sync::CancellationToken;

use crate::config::Nats;
use crate::nats::Settings;
use crate::nats::connect::{Events, probe};
use crate::nats::connection::{self, End, Stop, Work};
use crate::nats::session::{Command, Inlets, Session};
use crate::nats::topology::{Finding, StreamView};
use crate::ports::{Clock, Link, Topology};
use outboxd_core::event::Millis;
use outboxd_core::relay::protocol_limits::ProtocolLimits;

/// Receives the result of the first stream check of a worker that is trying to take over.
pub(in crate::nats) type FirstLook = oneshot::Sender<Result<(), String>>;

/// State shared by all workers and senders of one broker.
pub(in crate::nats) struct Shared {
    pub(in crate::nats) link: watch::Sender<Link>,
    clock: Arc<dyn Clock>,
    generation: AtomicU64,
    next_owner: AtomicU64,
    slot: Mutex<Slot>,
}

/// The active worker and the state that it has reported.
#[derive(Default)]
pub(in crate::nats) struct Slot {
    owner: u64,
    session: Option<mpsc::UnboundedSender<Command>>,
    pub(in crate::nats) findings: Vec<Finding>,
    /// `None` while publishing works.
    outage: Option<Ongoing>,
    /// Publish requests that have timed out since startup.
    pub(in crate::nats) expired: u64,
}

/// An outage, which may have several consecutive causes. It lasts until the recovery is confirmed.
struct Ongoing {
    since: Millis,
    /// The messages logged so far, to avoid repeating them. Empty if the outage was never logged.
    told: Vec<String>,
    /// When publishing resumed on probation.
    trial: Option<Millis>,
}

/// The reason reported after a requested shutdown.
pub(super) const STOPPED: &str = "stopped";

/// How many different reasons are logged for one outage. Further ones are unlikely to add information.
const REASONS: usize = 8;

impl Shared {
    pub(in crate::nats) fn new(clock: Arc<dyn Clock>) -> Arc<Self> {
        let since = clock.now();
        let link = watch::Sender::new(Link::Down { since, reason: "not connected yet".into() });
        let outage = Some(Ongoing { since, told: Vec::new(), trial: None });
        let slot = Mutex::new(Slot { outage, ..Slot::default() });
        Arc::new(Self { link, clock, generation: AtomicU64::new(0), next_owner: AtomicU64::new(1), slot })
    }

    pub(in crate::nats) fn slot(&self) -> MutexGuard<'_, Slot> {
        self.slot.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Sends a command to the current session. Returns `None` if there is none.
    pub(in crate::nats) fn send(&self, command: Command) -> Option<()> {
        let session = self.slot().session.clone()?;
        session.send(command).ok()
    }

    /// Updates the connection state, notifying watchers only if it has changed. The caller must hold the slot's lock.
    fn set(&self, link: Link) {
        if *self.link.borrow() != link {
            self.link.send_replace(link);
        }
    }

    /// Ends the outage, if any. Logs a message if the outage was logged or the target stream has changed.
    fn works(&self, slot: &mut Slot, topology: &Topology, target_changed: bool) {
        let destination = format!("stream {} of nats-server {}", topology.stream, topology.server_version);
        match slot.outage.take() {
            Some(Ongoing { since, told, trial }) if !told.is_empty() => {
                let millis = trial.unwrap_or_else(|| self.clock.now()).saturating_sub(since);
                let lasted = Duration::from_millis(u64::try_from(millis).unwrap_or(0));
                let lasted = humantime::format_duration(lasted);
                tracing::info!(target: "outboxd::nats", "publishing again after {lasted}, to {destination}");
            }
            None if !target_changed => {}
            Some(_) | None => tracing::info!(target: "outboxd::nats", "publishing to {destination}"),
        }
    }
}

/// Reports a session's state. Reports are ignored unless the session's worker is the active one.
#[derive(Clone)]
pub(super) struct Owner {
    shared: Arc<Shared>,
    id: u64,
    /// The generation of the session's connection.
    pub(super) generation: u64,
    session: mpsc::UnboundedSender<Command>,
    /// Present until the first stream check of a worker that is trying to take over.
    first: Arc<Mutex<Option<FirstLook>>>,
}

impl Owner {
    /// Sends the takeover result and returns whether it was received. A caller that has stopped waiting considers the
    /// takeover failed.
    fn tell_first(&self, result: Result<(), String>) -> bool {
        let takeover = self.first.lock().unwrap_or_else(PoisonError::into_inner).take();
        takeover.is_some_and(|takeover| takeover.send(result).is_ok())
    }

    /// Reports that publishing is possible.
    ///
    /// If `on_trial` is set, the stream last rejected messages or acked nothing, and only a publish can show whether it
    /// has recovered. The outage then lasts until [`StateReporter::confirm_recovery`].
    pub(super) fn up(&self, view: StreamView, on_trial: bool) {
        let mut slot = self.shared.slot();
        if slot.owner != self.id {
            if !self.tell_first(Ok(())) {
                return;
            }
            slot.owner = self.id;
        }
        if view.made {
            tracing::info!(target: "outboxd::nats", stream = %view.topology.stream, "created the stream");
        }
        for finding in &view.findings {
            if !slot.findings.contains(finding) {
                tracing::warn!(target: "outboxd::nats", stream = %view.topology.stream, "{finding}");
            }
        }
        slot.session = Some(self.session.clone());
        slot.findings = view.findings;
        if self.is_as_told(&view.topology) {
            return;
        }
        let previous = self.shared.link.borrow().clone();
        let on_trial = if on_trial { previous.outage() } else { None };
        if on_trial.is_some()
            && let Some(outage) = &mut slot.outage
        {
            outage.trial.get_or_insert_with(|| self.shared.clock.now());
        } else {
            let target_changed = previous.topology().is_none_or(|old| {
                (&old.stream, &old.server_version) != (&view.topology.stream, &view.topology.server_version)
            });
            self.shared.works(&mut slot, &view.topology, target_changed);
        }
        self.shared.set(Link::Up { generation: self.generation, topology: Arc::new(view.topology), on_trial });
    }

    /// Ends the outage, because a message was acked or the probation passed without a failure.
    pub(super) fn proven(&self) {
        let mut slot = self.shared.slot();
        let link = self.shared.link.borrow().clone();
        if slot.owner == self.id
            && let Link::Up { generation, topology, .. } = link
        {
            self.shared.works(&mut slot, &topology, false);
            self.shared.set(Link::Up { generation, topology, on_trial: None });
        }
    }

    /// Returns whether the state is unchanged apart from the last sequence, which is not worth waking watchers for.
    fn is_as_told(&self, view: &Topology) -> bool {
        match &*self.shared.link.borrow() {
            Link::Up { generation, topology, .. } if *generation == self.generation => {
                Topology { last_seq: topology.last_seq, ..view.clone() } == **topology
            }
            Link::Up { .. } | Link::Down { .. } | Link::Unusable { .. } => false,
        }
    }

    pub(super) fn findings(&self, findings: Vec<Finding>) {
        let mut slot = self.shared.slot();
        if slot.owner == self.id {
            slot.findings = findings;
        }
    }

    /// Reports that the connection is up but publishing is impossible.
    pub(super) fn unusable(&self, reason: String) {
        self.fails(Some(self.session.clone()), reason);
    }

    /// Reports that the connection is lost or accepts no more requests.
    pub(super) fn down(&self, reason: String) {
        self.fails(None, reason);
    }

    /// Starts or continues an outage.
    fn fails(&self, session: Option<mpsc::UnboundedSender<Command>>, reason: String) {
        let mut slot = self.shared.slot();
        if slot.owner != self.id {
            self.tell_first(Err(reason));
            return;
        }
        slot.session = session;
        let line = match slot.session {
            Some(_) => format!("nats is connected, but publishing is not possible: {reason}"),
            None => format!("nats is not connected: {reason}"),
        };
        let now = self.shared.clock.now();
        let outage = slot.outage.get_or_insert_with(|| Ongoing { since: now, told: Vec::new(), trial: None });
        outage.trial = None;
        if !outage.told.contains(&line) && outage.told.len() < REASONS {
            if reason == STOPPED {
                tracing::info!(target: "outboxd::nats", "{line}");
            } else {
                tracing::warn!(target: "outboxd::nats", "{line}");
            }
            outage.told.push(line);
        }
        let since = outage.since;
        self.shared.set(match slot.session {
            Some(_) => Link::Unusable { since, reason },
            None => Link::Down { since, reason },
        });
    }

    pub(super) fn note_expired(&self, count: usize) {
        self.shared.slot().expired += count as u64;
    }
}

/// A handle to a publishing thread. Dropping it aborts the thread unless it is draining.
pub(in crate::nats) struct LinkThread {
    pub(in crate::nats) settings: Arc<Settings>,
    stop: Stop,
}

impl LinkThread {
    /// Spawns a worker.
    ///
    /// Without `first`, it becomes active immediately. Otherwise it takes over after its first successful stream check,
    /// or sends the reason for its failure and must then be dropped.
    pub(in crate::nats) fn start(
        shared: &Arc<Shared>,
        settings: Arc<Settings>,
        first: Option<FirstLook>,
    ) -> io::Result<Self> {
        let id = shared.next_owner.fetch_add(1, Ordering::Relaxed);
        if first.is_none() {
            let mut slot = shared.slot();
            (slot.owner, slot.session) = (id, None);
        }
        let stop = Stop::new();
        let thread = Self { settings: settings.clone(), stop: stop.clone() };
        let (session, _) = mpsc::unbounded_channel();
        let first = Arc::new(Mutex::new(first));
        let owner = Owner { shared: shared.clone(), id, generation: 0, session, first };
        let mut handler =
            Publishing { owner, settings, retire: stop.finish.clone(), limits: ProtocolLimits::default() };
        std::thread::Builder::new().name("outboxd-nats".into()).spawn(move || {
            connection::keep(&mut handler, &stop, None);
            handler.tell(STOPPED.into());
        })?;
        Ok(thread)
    }

    /// Stops accepting requests, finishes those in flight, and exits.
    pub(in crate::nats) fn retire(&self) {
        self.stop.finish.cancel();
    }

    /// Exits immediately. In-flight requests are reported as unknown.
    pub(in crate::nats) fn stop(&self) {
        self.stop.now.cancel();
    }
}

impl Drop for LinkThread {
    fn drop(&mut self) {
        if !self.stop.finish.is_cancelled() {
            self.stop();
        }
    }
}

/// Runs a publish session on each connection of a worker.
struct Publishing {
    /// The reporter for the latest session.
    owner: Owner,
    settings: Arc<Settings>,
    retire: CancellationToken,
    limits: ProtocolLimits,
}

impl Work for Publishing {
    fn target(&mut self) -> (Nats, String) {
        (self.settings.nats.clone(), "outboxd".into())
    }

    /// Never resolves, because new settings get a new worker.
    async fn changed(&self) {
        std::future::pending().await
    }

    async fn run(&mut self, client: Client, events: Events) -> End {
        if let Some(probe) = self.limits.next_probe() {
            let result = probe::run(client, events, probe).await;
            tracing::debug!(target: "outboxd::nats", ?probe, ?result, "probed a size limit of the server");
            self.limits.record(probe, result);
            return End::Again;
        }
        let (session, commands) = mpsc::unbounded_channel();
        self.owner.session = session;
        self.owner.generation = self.owner.shared.generation.fetch_add(1, Ordering::Relaxed) + 1;
        let inlets = Inlets { commands, events, retire: self.retire.clone() };
        Session::run(client, self.owner.clone(), self.settings.clone(), inlets, &mut self.limits).await
    }

    fn tell(&self, reason: String) {
        self.owner.down(reason);
    }
}
