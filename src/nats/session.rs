//! The event loop of one publishing connection, which decides whether publishing is possible.
//!
//! A session is a task on its own runtime. Each turn of the loop handles a bounded number of ready inputs, expires
//! overdue requests, passes some queued messages to the client, and delivers the turn's completions grouped by sender.
//!
//! Invariants:
//!
//! - Nothing is published before `STREAM.INFO` has been read on this connection.
//! - An ack is accepted only if its stream, domain and sequence are plausible.
//! - However a session ends, it completes every open request.

use std::future::poll_fn;
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use async_nats::{Client, Event, ServerError, Subscriber};
use foldhash::HashMap;
use futures_util::future::BoxFuture;
use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt, Sink, StreamExt};
use tokio::sync::{Semaphore, mpsc, oneshot};
use tokio::task::coop::unconstrained;
use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;

use crate::limits;
use crate::nats::Settings;
use crate::nats::answers::OpenAck;
use crate::nats::api::{Api, ApiFault};
use crate::nats::connect::Events;
use crate::nats::connect::probe::{self, CurrentLimits};
use crate::nats::connection::End;
use crate::nats::denied::Denied;
use crate::nats::link::{self, Owner};
use crate::nats::publish::{Consignment, Dispatch, Pumped};
use crate::nats::readback;
use crate::nats::reader::ReadContext;
use crate::nats::standing::{Looks, Standing, Trial};
use crate::nats::topology::{self, StreamView};
use crate::ports::{Found, Sought, Unreadable};
use outboxd_core::relay::answers::Compared;
use outboxd_core::relay::belief::Belief;
use outboxd_core::relay::decide::Duplicate;
use outboxd_core::relay::protocol_limits::{Limit, ProtocolLimits};

/// A command from a publisher or the daemon.
pub(in crate::nats) enum Command {
    Ship {
        over: u64,
        consignment: Consignment,
    },
    LookUp(Vec<Sought>, oneshot::Sender<Result<Found, Unreadable>>),
    Suspect,
    /// Requests the context for reading the stream over this connection.
    ReadContext(oneshot::Sender<Arc<ReadContext>>),
}

/// How many acks, and how many commands, are handled in one turn.
const TURN: usize = 256;

/// How often an idle session checks its connection, because the client may drop the disconnect event under load.
const CHECK: Duration = Duration::from_millis(500);

/// The limit on concurrent reads for comparing duplicates.
const READERS: usize = 64;

/// A connection whose reply inbox is denied is replaced after this many stream checks, at four per second.
const DEAF: u64 = 40;

/// The result of one of the session's background tasks.
pub(super) enum Learned {
    Looked(Box<Look>),
    Compared { id: u64, seq: u64, as_: Duplicate, result: Result<Compared, ApiFault> },
    Limits(CurrentLimits),
}

/// A finished stream check.
pub(super) struct Look {
    /// Checks are numbered from 1 in the order in which they start.
    number: u64,
    /// The number of completed messages when the check started.
    settled: u64,
    /// The highest known stream sequence when the check started.
    known: u64,
    result: Result<StreamView, String>,
}

/// The state of one publishing connection.
pub(super) struct Session {
    pub(super) owner: Owner,
    pub(super) settings: Arc<Settings>,
    client: Client,
    api: Arc<Api>,
    pub(super) read_context: Arc<ReadContext>,
    pub(super) dispatch: Dispatch,
    standing: Standing,
    pub(super) looks: Looks,
    pub(super) trial: Trial,
    pub(super) belief: Belief,
    /// Another domain in which a stream of this name stores our events too.
    pub(super) copied: Option<String>,
    asking_limit: bool,
    /// The stream's message size limit in bytes, including headers, as of the latest check.
    pub(super) max_message: usize,
    /// Maps requests that got a "no responders" status to the latest check at that time. A later check determines the
    /// cause.
    pub(super) unheard: HashMap<u64, u64>,
    pub(super) open_acks: Vec<OpenAck>,
    pub(super) readers: Arc<Semaphore>,
    /// Background tasks, which are cancelled when the session ends.
    pub(super) asked: FuturesUnordered<BoxFuture<'static, Learned>>,
    pumped: Pumped,
    last_error: Option<String>,
    /// Set while draining. The session ends when nothing is in flight, or at this deadline.
    leave_by: Option<Instant>,
}

/// The inputs that wake a session.
pub(super) struct Inlets {
    pub(super) commands: mpsc::UnboundedReceiver<Command>,
    pub(super) events: Events,
    /// Cancelled to finish the in-flight requests and stop.
    pub(super) retire: CancellationToken,
}

impl Session {
    /// Runs until the connection ends, and completes every request before returning. Updates `limits` with what was
    /// learned on this connection.
    pub(super) async fn run(
        client: Client,
        owner: Owner,
        settings: Arc<Settings>,
        mut inputs: Inlets,
        limits: &mut ProtocolLimits,
    ) -> End {
        let inbox = format!("{}.", client.new_inbox());
        let subscribed = client.subscribe(format!("{inbox}*")).await;
        let denials = inputs.events.denials.clone();
        let api = Api::new(client.clone(), denials, &settings.stream.domain, &settings.stream.name);
        let mut session = Self::new(api, owner, settings, inbox, std::mem::take(limits));
        let end = match subscribed {
            Ok(mut acks) => session.turns(&mut inputs, &mut acks).await,
            Err(error) => End::Lost { reason: error.to_string() },
        };
        if let End::Lost { reason } = &end {
            session.dispatch.suspect_unanswered(Limit::named_by(reason));
        }
        session.close(&mut inputs.commands, &end).await;
        *limits = std::mem::take(&mut session.dispatch.limits);
        end
    }

    fn new(api: Api, owner: Owner, settings: Arc<Settings>, inbox: String, limits: ProtocolLimits) -> Self {
        let read_context = ReadContext::new(api.clone(), settings.nats.clone());
        let (client, api) = (api.client.clone(), Arc::new(api));
        let now = Instant::now();
        Self {
            dispatch: Dispatch::new(inbox, &api.stream, settings.ack_wait, limits),
            owner,
            settings,
            client,
            standing: Standing::New,
            looks: Looks::default(),
            trial: Trial::new(now),
            belief: Belief::new(api.domain.clone(), now.into_std()),
            api,
            read_context,
            copied: None,
            asking_limit: false,
            max_message: 0,
            unheard: HashMap::default(),
            open_acks: Vec::new(),
            readers: Arc::new(Semaphore::new(READERS)),
            asked: FuturesUnordered::new(),
            pumped: Pumped::Idle,
            last_error: None,
            leave_by: None,
        }
    }

    async fn turns(&mut self, inputs: &mut Inlets, acks: &mut Subscriber) -> End {
        let timer = sleep(Duration::ZERO);
        tokio::pin!(timer);
        loop {
            let Inlets { commands, events, retire } = &mut *inputs;
            tokio::select! {
                biased;
                Some(event) = events.heard.recv() => self.on_event(event),
                Some(result) = self.asked.next() => self.on_learned(result),
                ack = acks.next() => match ack {
                    Some(ack) => self.on_ack(&ack, Instant::now()),
                    None => return self.lost(),
                },
                Some(command) = commands.recv() => self.on_command(command),
                () = retire.cancelled(), if self.leave_by.is_none() => {
                    self.leave_by = Some(Instant::now() + self.settings.ack_wait);
                }
                () = timer.as_mut() => {}
                _ = poll_fn(|cx| Pin::new(&mut self.client).poll_ready(cx)), if self.pumped == Pumped::Full => {}
                () = tokio::task::yield_now(), if self.pumped == Pumped::More => {}
            }
            self.drain(inputs, acks);
            if let Some(end) = self.turn(inputs).await {
                return end;
            }
            let wake = self.next_wake();
            if timer.is_elapsed() || wake < timer.deadline() {
                timer.as_mut().reset(wake);
            }
        }
    }

    /// Handles other inputs that are ready, so that one wake-up serves many.
    fn drain(&mut self, inputs: &mut Inlets, acks: &mut Subscriber) {
        let now = Instant::now();
        for _ in 0..TURN {
            let Some(Some(ack)) = acks.next().now_or_never() else { break };
            self.on_ack(&ack, now);
        }
        while let Some(Some(result)) = self.asked.next().now_or_never() {
            self.on_learned(result);
        }
        for _ in 0..TURN {
            let Ok(command) = inputs.commands.try_recv() else { break };
            self.on_command(command);
        }
    }

    /// Performs the work that follows every wake-up. Returns `Some` if the session ends.
    async fn turn(&mut self, inputs: &mut Inlets) -> Option<End> {
        let now = Instant::now();
        if matches!(self.client.connection_state(), async_nats::connection::State::Disconnected) {
            return Some(self.lost());
        }
        // Expire before sending, because this process may have been suspended until after its lease ran out.
        let expired = self.dispatch.expire(now, self.trial.last_ack());
        if expired > 0 {
            self.on_silence(expired, now);
        }
        if self.trial.is_over(now) {
            self.owner.proven();
        }
        // Bypass Tokio's cooperative budget, so that `Pending` really means that the client's queue is full.
        self.pumped = unconstrained(poll_fn(|cx| Poll::Ready(self.dispatch.pump(&mut self.client, cx, now)))).await;
        self.look_if_due(now);
        self.ask_limits(now);
        self.dispatch.flush();
        let deadline = self.leave_by?;
        let is_done = self.dispatch.is_empty() && inputs.commands.is_empty();
        let end = if inputs.retire.is_cancelled() { End::Stopped } else { End::Again };
        (is_done || deadline <= now).then_some(end)
    }

    fn lost(&self) -> End {
        let reason = self.last_error.clone().unwrap_or_else(|| "the server closed the connection".into());
        End::Lost { reason }
    }

    fn next_wake(&self) -> Instant {
        let now = Instant::now();
        let due = [self.dispatch.next_expiry(self.trial.last_ack()), self.look_due(now), self.leave_by];
        due.into_iter().flatten().fold(now + CHECK, Instant::min)
    }

    fn on_command(&mut self, command: Command) {
        match command {
            Command::Ship { over, consignment } if self.standing == Standing::Up && self.owner.generation == over => {
                self.dispatch.accept(consignment, Instant::now());
            }
            // Dropping the submission reports its requests as not sent.
            Command::Ship { .. } => {}
            Command::LookUp(requests, reply) => {
                let lookup = readback::look_up(self.read_context.clone(), requests);
                tokio::spawn(async move {
                    // The caller may have stopped waiting.
                    let _ = reply.send(lookup.await);
                });
            }
            Command::Suspect => self.looks.want(),
            // The caller may have stopped waiting.
            Command::ReadContext(reply) => drop(reply.send(self.read_context.clone())),
        }
    }

    fn on_event(&mut self, event: Event) {
        match event {
            Event::ServerError(ServerError::Other(text)) => match Denied::of(&text) {
                Some(Denied::Publish(subject)) => self.dispatch.land_forbidden(&subject),
                Some(denied @ Denied::Answers(_)) => self.unusable(denied.to_string()),
                None => self.last_error = Some(text),
            },
            Event::ServerError(error) => self.last_error = Some(error.to_string()),
            Event::LameDuckMode => self.leave("the server is shutting down (lame duck mode)"),
            Event::ClientError(error) => self.last_error = Some(error.to_string()),
            // The connection state is polled in every turn.
            Event::Connected | Event::Disconnected | Event::Draining | Event::Closed | Event::SlowConsumer(_) => {}
        }
    }

    fn on_learned(&mut self, result: Learned) {
        match result {
            Learned::Looked(check) => self.on_look(*check),
            Learned::Compared { id, seq, as_, result } => self.on_compared(id, seq, as_, result),
            Learned::Limits(current) => self.on_limits(current),
        }
    }

    /// Confirms the known size limits on a new connection before failing oversized events, since the limits may have
    /// been raised. Events that arrive close together share one check.
    fn ask_limits(&mut self, now: Instant) {
        if self.asking_limit || !self.dispatch.has_oversized() {
            return;
        }
        let Some(probes) = self.dispatch.limits.recheck(now.into_std()) else {
            return self.dispatch.settle_oversized(true);
        };
        self.asking_limit = true;
        // The time limit ensures that the requests complete even if no server responds.
        let current = probe::current_limits(self.settings.nats.clone(), probes, self.settings.ack_wait);
        self.asked.push(Box::pin(async move {
            sleep(limits::PROBE).await;
            Learned::Limits(current.await)
        }));
    }

    fn on_limits(&mut self, CurrentLimits { max_payload, probed }: CurrentLimits) {
        self.asking_limit = false;
        let mut changed = max_payload.is_some_and(|limit| limit != self.client.max_payload());
        for (probe, result) in probed {
            changed |= self.dispatch.limits.record(probe, result);
        }
        self.dispatch.settle_oversized(!changed);
        if changed {
            self.leave("the server's size limits have changed; reconnecting");
        }
    }

    /// Stops accepting requests, so that the session ends once those in flight have completed.
    fn leave(&mut self, reason: &str) {
        self.standing = Standing::Leaving;
        self.dispatch.give_back_unsent();
        self.leave_by.get_or_insert(Instant::now() + self.settings.ack_wait);
        self.owner.down(reason.to_owned());
    }

    fn look_due(&self, now: Instant) -> Option<Instant> {
        self.looks.due(self.standing, !self.open_acks.is_empty(), now)
    }

    fn look_if_due(&mut self, now: Instant) {
        if self.look_due(now).is_none_or(|due| due > now) {
            return;
        }
        let (number, settled, known) =
            (self.looks.begin(self.standing, now), self.dispatch.settled(), self.belief.known());
        let (api, settings) = (self.api.clone(), self.settings.clone());
        self.asked.push(Box::pin(async move {
            let result = topology::look(&api, &settings).await;
            Learned::Looked(Box::new(Look { number, settled, known, result }))
        }));
    }

    fn on_look(&mut self, Look { number, settled, known, result }: Look) {
        if !self.looks.end(number, result.is_ok()) {
            return;
        }
        match result {
            Ok(view) if self.belief.is_cut(&view.topology.created, view.topology.last_seq, known) => {
                // A new connection generation makes the publishers discard the sequences that they rely on.
                self.leave(&format!("stream {} has lost its last messages; reconnecting", view.topology.stream));
            }
            Ok(view) => self.on_seen(view, number, settled),
            // Acks are still arriving, so the API may just be slow.
            Err(_) if self.standing == Standing::Up && self.trial.was_answered_since(&self.looks) => self.looks.want(),
            Err(reason) => {
                let reason = match &self.last_error {
                    Some(error) => format!("{reason}; server error: {error}"),
                    None => reason,
                };
                self.unusable(reason);
                // The server does not restore a denied subscription when the permission is granted, so only a new
                // connection can recover.
                if number >= DEAF && self.api.denials.answers.get().is_some() {
                    self.leave_by = Some(Instant::now());
                }
            }
        }
        self.settle_unheard(number, self.standing == Standing::Up);
    }

    fn on_seen(&mut self, mut view: StreamView, number: u64, settled: u64) {
        let now = Instant::now();
        view.findings.extend(self.copied.as_deref().map(|other| topology::copied(&self.api.domain, other)));
        let last_seq = view.topology.last_seq;
        self.belief.learn(&view.topology.created, last_seq, settled, now.into_std());
        self.belief.learn_domain(view.domain.take());
        self.max_message = view.topology.max_message;
        self.trial.see(view.size);
        self.settle_open_acks(number, last_seq);
        if self.standing == Standing::Leaving {
            return;
        }
        if let Some(reason) = view.obstacle() {
            self.owner.findings(view.findings);
            self.unusable(reason);
        } else if self.trial.allow(now, self.settings.ack_wait) {
            (self.last_error, self.standing) = (None, Standing::Up);
            self.owner.up(view, self.trial.is_on());
        }
    }

    /// Handles ack timeouts, which may affect only some subjects or all of JetStream.
    fn on_silence(&mut self, expired: usize, now: Instant) {
        self.looks.want();
        self.owner.note_expired(expired);
        let wait = self.settings.ack_wait;
        if self.standing == Standing::Up && self.trial.on_missed(now, wait) {
            self.unusable(format!("nothing was acknowledged for {}", humantime::format_duration(wait)));
        }
    }

    pub(super) fn unusable(&mut self, reason: String) {
        if self.standing == Standing::Leaving {
            return;
        }
        self.standing = Standing::Unusable;
        self.trial.fail();
        self.dispatch.give_back_unsent();
        self.owner.unusable(reason);
    }

    /// Completes all remaining requests and stops accepting commands.
    async fn close(&mut self, commands: &mut mpsc::UnboundedReceiver<Command>, end: &End) {
        let reason = match end {
            End::Lost { reason } | End::Down { reason, .. } => reason.clone(),
            End::Again => "reconnecting".into(),
            End::Stopped => link::STOPPED.into(),
        };
        // A session that reconnects has already reported its reason when it started draining.
        if !matches!(end, End::Again) {
            self.owner.down(reason.clone());
        }
        commands.close();
        // Dropping the remaining commands reports publish requests as not sent and lookups as failed.
        while commands.recv().await.is_some() {}
        self.dispatch.abandon(&reason);
    }
}
