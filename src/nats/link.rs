//! The link of the relay: the thread whose connection is for publishing, and the state that everybody watches.
//!
//! While the configuration changes, two links exist: the new one takes over when it is connected, the old one finishes what
//! it has in flight.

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

/// Told once how the first look of a link went that wants to take over.
pub(super) type FirstLook = oneshot::Sender<Result<(), String>>;

/// What all links and outlets of one broker share.
pub(super) struct Shared {
    pub(super) link: watch::Sender<Link>,
    clock: Arc<dyn Clock>,
    generation: AtomicU64,
    next_owner: AtomicU64,
    slot: Mutex<Slot>,
}

/// Who speaks for the broker now.
#[derive(Default)]
pub(super) struct Slot {
    owner: u64,
    session: Option<mpsc::UnboundedSender<Command>>,
    pub(super) findings: Vec<Finding>,
    /// `None` while publishing works.
    outage: Option<Ongoing>,
    /// Publishes that got no answer in time, since the start.
    pub(super) expired: u64,
}

/// Publishing does not work, for whatever reasons, one after the other; or it is not proven yet that it does again.
struct Ongoing {
    since: Millis,
    /// Reasons that were told, each once. None: nobody has heard of it.
    told: Vec<String>,
    /// Since when publishing is allowed again, to see whether anything is taken.
    trial: Option<Millis>,
}

/// Reason of a link that was told to end.
pub(super) const STOPPED: &str = "stopped";

/// Reasons for one outage that are told; further ones would be repetitions in other words.
const REASONS: usize = 8;

impl Shared {
    pub(super) fn new(clock: Arc<dyn Clock>) -> Arc<Self> {
        let since = clock.now();
        let link = watch::Sender::new(Link::Down { since, reason: "not connected yet".into() });
        let outage = Some(Ongoing { since, told: Vec::new(), trial: None });
        let slot = Mutex::new(Slot { outage, ..Slot::default() });
        Arc::new(Self { link, clock, generation: AtomicU64::new(0), next_owner: AtomicU64::new(1), slot })
    }

    pub(super) fn slot(&self) -> MutexGuard<'_, Slot> {
        self.slot.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Hands a command to the session that is connected now; `None` where there is none.
    pub(super) fn send(&self, command: Command) -> Option<()> {
        let session = self.slot().session.clone()?;
        session.send(command).ok()
    }

    /// Wakes nobody where the link is as it was. The slot is locked meanwhile.
    fn set(&self, link: Link) {
        if *self.link.borrow() != link {
            self.link.send_replace(link);
        }
    }

    /// Publishing works, as is proven now. Tells it where something else was told, or where it is another stream.
    fn works(&self, slot: &mut Slot, topology: &Topology, is_other: bool) {
        let where_ = format!("stream {} of nats-server {}", topology.stream, topology.server_version);
        match slot.outage.take() {
            Some(Ongoing { since, told, trial }) if !told.is_empty() => {
                let millis = trial.unwrap_or_else(|| self.clock.now()).saturating_sub(since);
                let lasted = Duration::from_millis(u64::try_from(millis).unwrap_or(0));
                let lasted = humantime::format_duration(lasted);
                tracing::info!(target: "outboxd::nats", "publishing again after {lasted}, to {where_}");
            }
            None if !is_other => {}
            Some(_) | None => tracing::info!(target: "outboxd::nats", "publishing to {where_}"),
        }
    }
}

/// A session's voice: heard only while its link speaks for the broker.
#[derive(Clone)]
pub(super) struct Owner {
    shared: Arc<Shared>,
    id: u64,
    /// Of its connection.
    pub(super) generation: u64,
    session: mpsc::UnboundedSender<Command>,
    /// Until the first look of a link that wants to take over.
    first: Arc<Mutex<Option<FirstLook>>>,
}

impl Owner {
    /// Whether somebody waited for it: who no longer does has taken it for failed.
    fn tell_first(&self, result: Result<(), String>) -> bool {
        let first = self.first.lock().unwrap_or_else(PoisonError::into_inner).take();
        first.is_some_and(|first| first.send(result).is_ok())
    }

    /// Publishing can work. `on_trial`: the store refused the last time, or nothing was acked, and only a publish can tell
    /// whether that is over. Until [`Owner::proven`] it is not.
    pub(super) fn up(&self, seen: StreamView, on_trial: bool) {
        let mut slot = self.shared.slot();
        if slot.owner != self.id {
            if !self.tell_first(Ok(())) {
                return;
            }
            slot.owner = self.id;
        }
        if seen.made {
            tracing::info!(target: "outboxd::nats", stream = %seen.topology.stream, "created the stream");
        }
        for finding in &seen.findings {
            if !slot.findings.contains(finding) {
                tracing::warn!(target: "outboxd::nats", stream = %seen.topology.stream, "{finding}");
            }
        }
        slot.session = Some(self.session.clone());
        slot.findings = seen.findings;
        if self.is_as_told(&seen.topology) {
            return;
        }
        let told = self.shared.link.borrow().clone();
        let on_trial = if on_trial { told.outage() } else { None };
        if on_trial.is_some()
            && let Some(outage) = &mut slot.outage
        {
            outage.trial.get_or_insert_with(|| self.shared.clock.now());
        } else {
            let is_other = told.topology().is_none_or(|was| {
                (&was.stream, &was.server_version) != (&seen.topology.stream, &seen.topology.server_version)
            });
            self.shared.works(&mut slot, &seen.topology, is_other);
        }
        self.shared.set(Link::Up { generation: self.generation, topology: Arc::new(seen.topology), on_trial });
    }

    /// Something was acked on trial, or nothing went wrong for long enough: the outage is over.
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

    /// A last sequence that has grown is no change of state: nobody needs to wake up for it.
    fn is_as_told(&self, seen: &Topology) -> bool {
        match &*self.shared.link.borrow() {
            Link::Up { generation, topology, .. } if *generation == self.generation => {
                Topology { last_seq: topology.last_seq, ..seen.clone() } == **topology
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

    /// There is a connection, but publishing cannot work.
    pub(super) fn unusable(&self, reason: String) {
        self.fails(Some(self.session.clone()), reason);
    }

    /// There is no connection, or it takes nothing more.
    pub(super) fn down(&self, reason: String) {
        self.fails(None, reason);
    }

    /// Publishing does not work: the outage goes on, or one begins.
    fn fails(&self, session: Option<mpsc::UnboundedSender<Command>>, reason: String) {
        let mut slot = self.shared.slot();
        if slot.owner != self.id {
            self.tell_first(Err(reason));
            return;
        }
        slot.session = session;
        let line = match slot.session {
            Some(_) => format!("nats is connected, but publishing cannot work: {reason}"),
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

/// A running link thread. Dropped it ends at once, unless it was retired.
pub(super) struct LinkThread {
    pub(super) settings: Arc<Settings>,
    stop: Stop,
}

impl LinkThread {
    /// Starts a link that speaks for the broker at once. One with `first` takes over with its first good look at the stream,
    /// or tells why it cannot, to be dropped then.
    pub(super) fn start(shared: &Arc<Shared>, settings: Arc<Settings>, first: Option<FirstLook>) -> io::Result<Self> {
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
        let mut link = Publishing { owner, settings, retire: stop.finish.clone(), limits: ProtocolLimits::default() };
        std::thread::Builder::new().name("outboxd-nats".into()).spawn(move || {
            connection::keep(&mut link, &stop, None);
            link.tell(STOPPED.into());
        })?;
        Ok(thread)
    }

    /// Takes nothing more, finishes what is in flight, ends.
    pub(super) fn retire(&self) {
        self.stop.finish.cancel();
    }

    /// Ends at once; what is in flight is reported as unknown.
    pub(super) fn stop(&self) {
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

/// What a link thread does with its connections.
struct Publishing {
    /// With the latest session.
    owner: Owner,
    settings: Arc<Settings>,
    retire: CancellationToken,
    limits: ProtocolLimits,
}

impl Work for Publishing {
    fn target(&mut self) -> (Nats, String) {
        (self.settings.nats.clone(), "outboxd".into())
    }

    /// Other settings come with another link.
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
