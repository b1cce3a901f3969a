//! One connection from its first look at the stream to its end: the only place that knows whether publishing works.
//!
//! A session is a task on a runtime of its own. Whatever wakes it, a turn drains what is ready (bounded), hands a
//! slice of messages to the client, lets overdue flights expire, and sends the reports of the turn home as one group
//! an outlet.
//!
//! Invariants: nothing is sent before `STREAM.INFO` was read on this connection · an ack is believed only where its
//! stream, domain and sequence can be true · the end of a session reports every open ticket, whatever ended it.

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
use crate::nats::standing::{Looks, Standing, Trial};
use crate::nats::topology::{self, StreamView};
use crate::ports::{Found, Sought, Unreadable};
use outboxd_core::relay::answers::Compared;
use outboxd_core::relay::belief::Belief;
use outboxd_core::relay::decide::Duplicate;
use outboxd_core::relay::protocol_limits::{Limit, ProtocolLimits};

/// What outlets and the daemon ask of a session.
pub(super) enum Command {
    Ship {
        over: u64,
        consignment: Consignment,
    },
    LookUp(Vec<Sought>, oneshot::Sender<Result<Found, Unreadable>>),
    Suspect,
    /// The way to the server, for what is no publish.
    Api(oneshot::Sender<Arc<Api>>),
}

/// Acks, commands and events taken in one turn.
const TURN: usize = 256;

/// How often an idle session makes sure that it is still connected: the client may drop an event under a flood.
const CHECK: Duration = Duration::from_millis(500);

/// Duplicates read back at the same time.
const READERS: usize = 64;

/// Looks, four a second, after which a connection that hears no answers is replaced.
const DEAF: u64 = 40;

/// The answer to something that the session has asked for beside its turns.
pub(super) enum Learned {
    Looked(Box<Look>),
    Compared { id: u64, seq: u64, as_: Duplicate, result: Result<Compared, ApiFault> },
    Limits(CurrentLimits),
}

/// A look at the stream that has ended.
pub(super) struct Look {
    /// From 1, in the order of their beginnings.
    number: u64,
    /// Settled messages when it began.
    settled: u64,
    /// The highest sequence that was known then.
    known: u64,
    result: Result<StreamView, String>,
}

pub(super) struct Session {
    pub(super) owner: Owner,
    pub(super) settings: Arc<Settings>,
    client: Client,
    pub(super) api: Arc<Api>,
    pub(super) dispatch: Dispatch,
    standing: Standing,
    pub(super) looks: Looks,
    pub(super) trial: Trial,
    pub(super) belief: Belief,
    /// Another domain in which a stream of this name stores our events too.
    pub(super) copied: Option<String>,
    asking_limit: bool,
    /// Largest message of the stream in bytes, headers included, as of the latest look.
    pub(super) max_message: usize,
    /// Flights that nobody listened to, with the number of the last look before, until a later one tells why.
    pub(super) unheard: HashMap<u64, u64>,
    pub(super) open_acks: Vec<OpenAck>,
    pub(super) readers: Arc<Semaphore>,
    /// What is asked for now; it ends with the session.
    pub(super) asked: FuturesUnordered<BoxFuture<'static, Learned>>,
    pumped: Pumped,
    last_error: Option<String>,
    /// It ends when everything in flight is answered, or then.
    leave_by: Option<Instant>,
}

/// The ends of a session that wake it.
pub(super) struct Inlets {
    pub(super) commands: mpsc::UnboundedReceiver<Command>,
    pub(super) events: Events,
    /// Finish what is in flight, then end.
    pub(super) retire: CancellationToken,
}

impl Session {
    /// Runs until the connection ends; every ticket is reported when it returns. `limits` is updated with what the
    /// connection has shown.
    pub(super) async fn run(
        client: Client,
        owner: Owner,
        settings: Arc<Settings>,
        mut inlets: Inlets,
        limits: &mut ProtocolLimits,
    ) -> End {
        let inbox = format!("{}.", client.new_inbox());
        let subscribed = client.subscribe(format!("{inbox}*")).await;
        let denials = inlets.events.denials.clone();
        let api = Api::new(client.clone(), denials, &settings.stream.domain, &settings.stream.name);
        let mut session = Self::new(api, owner, settings, inbox, std::mem::take(limits));
        let end = match subscribed {
            Ok(mut acks) => session.turns(&mut inlets, &mut acks).await,
            Err(error) => End::Lost { reason: error.to_string() },
        };
        if let End::Lost { reason } = &end {
            session.dispatch.suspect_unanswered(Limit::named_by(reason));
        }
        session.close(&mut inlets.commands, &end).await;
        *limits = std::mem::take(&mut session.dispatch.limits);
        end
    }

    fn new(api: Api, owner: Owner, settings: Arc<Settings>, inbox: String, limits: ProtocolLimits) -> Self {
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

    async fn turns(&mut self, inlets: &mut Inlets, acks: &mut Subscriber) -> End {
        let timer = sleep(Duration::ZERO);
        tokio::pin!(timer);
        loop {
            let Inlets { commands, events, retire } = &mut *inlets;
            tokio::select! {
                biased;
                Some(event) = events.heard.recv() => self.on_event(event),
                Some(done) = self.asked.next() => self.on_learned(done),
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
            self.drain(inlets, acks);
            if let Some(end) = self.turn(inlets).await {
                return end;
            }
            let wake = self.next_wake();
            if timer.is_elapsed() || wake < timer.deadline() {
                timer.as_mut().reset(wake);
            }
        }
    }

    /// Takes what else is ready, so that one wake-up serves many.
    fn drain(&mut self, inlets: &mut Inlets, acks: &mut Subscriber) {
        let now = Instant::now();
        for _ in 0..TURN {
            let Some(Some(ack)) = acks.next().now_or_never() else { break };
            self.on_ack(&ack, now);
        }
        while let Some(Some(done)) = self.asked.next().now_or_never() {
            self.on_learned(done);
        }
        for _ in 0..TURN {
            let Ok(command) = inlets.commands.try_recv() else { break };
            self.on_command(command);
        }
    }

    /// What every turn ends with. Answers how the session ends, where it ends now.
    async fn turn(&mut self, inlets: &mut Inlets) -> Option<End> {
        let now = Instant::now();
        if matches!(self.client.connection_state(), async_nats::connection::State::Disconnected) {
            return Some(self.lost());
        }
        // before anything is sent: this process may have been frozen, and its lease with it
        let expired = self.dispatch.expire(now, self.trial.last_ack());
        if expired > 0 {
            self.on_silence(expired, now);
        }
        if self.trial.is_over(now) {
            self.owner.proven();
        }
        // the client's queue is asked without tokio's budget: "full" must mean full
        self.pumped = unconstrained(poll_fn(|cx| Poll::Ready(self.dispatch.pump(&mut self.client, cx, now)))).await;
        self.look_if_due(now);
        self.ask_limits(now);
        self.dispatch.flush();
        let leave_by = self.leave_by?;
        let is_done = self.dispatch.is_empty() && inlets.commands.is_empty();
        let end = if inlets.retire.is_cancelled() { End::Stopped } else { End::Again };
        (is_done || leave_by <= now).then_some(end)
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
            // dropped, and thereby reported as not sent
            Command::Ship { .. } => {}
            Command::LookUp(sought, reply) => {
                let found = readback::look_up(self.api.clone(), self.settings.nats.clone(), sought);
                tokio::spawn(async move {
                    // the asker may be gone
                    let _ = reply.send(found.await);
                });
            }
            Command::Suspect => self.looks.want(),
            // the asker may be gone
            Command::Api(reply) => drop(reply.send(self.api.clone())),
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
            // the state itself is asked in every turn
            Event::Connected | Event::Disconnected | Event::Draining | Event::Closed | Event::SlowConsumer(_) => {}
        }
    }

    fn on_learned(&mut self, learned: Learned) {
        match learned {
            Learned::Looked(look) => self.on_look(*look),
            Learned::Compared { id, seq, as_, result } => self.on_compared(id, seq, as_, result),
            Learned::Limits(current) => self.on_limits(current),
        }
    }

    /// The known limits may have been raised since. Before events fail for them, another connection checks: one for all
    /// events that come within a moment.
    fn ask_limits(&mut self, now: Instant) {
        if self.asking_limit || !self.dispatch.has_oversized() {
            return;
        }
        let Some(probes) = self.dispatch.limits.recheck(now.into_std()) else {
            return self.dispatch.settle_oversized(true);
        };
        self.asking_limit = true;
        // whether a server answers or not, a ticket is reported in time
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
            self.leave("the server's size limits have changed; connecting again");
        }
    }

    /// Takes nothing more, and ends when everything in flight is answered.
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
            Ok(seen) if self.belief.is_cut(&seen.topology.created, seen.topology.last_seq, known) => {
                // everybody who counts on its sequences begins again with the next connection
                self.leave(&format!("stream {} has lost its last messages; connecting again", seen.topology.stream));
            }
            Ok(seen) => self.on_seen(seen, number, settled),
            // the API is slow perhaps, and publishing works
            Err(_) if self.standing == Standing::Up && self.trial.was_answered_since(&self.looks) => self.looks.want(),
            Err(reason) => {
                let reason = match &self.last_error {
                    Some(error) => format!("{reason}; the server said: {error}"),
                    None => reason,
                };
                self.unusable(reason);
                // also where the user may hear them by now: the server has forgotten the subscription that it refused
                if number >= DEAF && self.api.denials.answers.get().is_some() {
                    self.leave_by = Some(Instant::now());
                }
            }
        }
        self.settle_unheard(number, self.standing == Standing::Up);
    }

    fn on_seen(&mut self, mut seen: StreamView, number: u64, settled: u64) {
        let now = Instant::now();
        seen.findings.extend(self.copied.as_deref().map(|other| topology::copied(&self.api.domain, other)));
        let last_seq = seen.topology.last_seq;
        self.belief.learn(&seen.topology.created, last_seq, settled, now.into_std());
        self.belief.learn_domain(seen.domain.take());
        self.max_message = seen.topology.max_message;
        self.trial.see(seen.size);
        self.settle_open_acks(number, last_seq);
        if self.standing == Standing::Leaving {
            return;
        }
        if let Some(reason) = seen.obstacle() {
            self.owner.findings(seen.findings);
            self.unusable(reason);
        } else if self.trial.allow(now, self.settings.ack_wait) {
            (self.last_error, self.standing) = (None, Standing::Up);
            self.owner.up(seen, self.trial.is_on());
        }
    }

    /// Publishes without an answer: perhaps those subjects, perhaps the whole of JetStream.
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

    /// Reports everything that is left; nothing can be handed to this session afterwards.
    async fn close(&mut self, commands: &mut mpsc::UnboundedReceiver<Command>, end: &End) {
        let reason = match end {
            End::Lost { reason } | End::Down { reason, .. } => reason.clone(),
            End::Again => "another connection was asked for".into(),
            End::Stopped => link::STOPPED.into(),
        };
        // a session that connects again has told its reason when it began to leave
        if !matches!(end, End::Again) {
            self.owner.down(reason.clone());
        }
        commands.close();
        // what is left is dropped: shipments report themselves as not sent, look-ups as unreadable
        while commands.recv().await.is_some() {}
        self.dispatch.abandon(&reason);
    }
}
