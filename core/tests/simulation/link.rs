//! A daemon's simulated connection to the server: in-flight requests, replies and connection state.
//!
//! This mirrors the real publishing session in `src/nats`. Both leave the interpretation of acks, errors and stored
//! messages to the core crate. A *probe* is a `STREAM.INFO` request.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use outboxd_core::event::Millis;
use outboxd_core::limits;
use outboxd_core::message::WireMessage;
use outboxd_core::outbox::lease::Epoch;
use outboxd_core::outbox::rewound::Comparison;
use outboxd_core::relay::answers::{Ack, Answer as Meaning, Compared, Proof};
use outboxd_core::relay::belief::Belief;
use outboxd_core::relay::codes;
use outboxd_core::relay::decide::{Class, Duplicate, Outcome};
use outboxd_core::relay::lanes::Ticket;
use outboxd_core::relay::machine::Input;
use outboxd_core::relay::search::Search;
use outboxd_core::relay::stream::{Found, Link, Report, Shipment, Sought, Topology, Unreadable};

use super::database::SOURCE;
use super::plan::Plan;
use super::plants;
use super::relay::Daemon;
use super::stream::{State, Stream};
use super::world::{AckFate, BEGIN, Event, Look, World};

/// The timeout of a JetStream API request.
const ANSWER: Millis = 2_000;
/// How often a healthy stream is probed.
const REFRESH: Millis = 30_000;
/// The longest time between two checks for an expired request.
const CHECK: Millis = 500;
/// The shortest time between two probes.
const LOOKS_APART: Millis = 100;

/// The client side of a connection.
pub(crate) struct Connection {
    /// A unique ID, or 0 while disconnected.
    pub(crate) number: u64,
    /// The name of the stream to publish to.
    stream: &'static str,
    pub(crate) link: Link,
    belief: Belief,
    flights: BTreeMap<u64, Flight>,
    next_id: u64,
    sent: u64,
    settled: u64,
    /// The highest ID of a request that was stored and was not a duplicate.
    stored: u64,
    last_ack: Millis,
    looks: u64,
    is_looking: bool,
    /// Requests that got "no responders": request ID and number of the last probe before that reply.
    unheard: Vec<(u64, u64)>,
    /// Acks that a probe must confirm: request ID, sequence, duplicate flag and number of the last probe before the
    /// ack.
    claims: Vec<(u64, u64, Duplicate, u64)>,
    /// When the last request reaches the server and when the last reply returns. Both directions preserve order.
    last_arrival: Millis,
    last_answer: Millis,
}

/// A publish request that is waiting for its ack.
struct Flight {
    life: u64,
    ticket: Ticket,
    messages: Vec<WireMessage>,
}

impl Connection {
    pub(crate) fn none(now: Instant) -> Self {
        Self {
            number: 0,
            stream: "",
            link: Link::Down { since: 0, reason: "not connected yet".into() },
            belief: Belief::new(String::new(), now),
            flights: BTreeMap::new(),
            next_id: 0,
            sent: 0,
            settled: 0,
            stored: 0,
            last_ack: 0,
            looks: 0,
            is_looking: false,
            unheard: Vec::new(),
            claims: Vec::new(),
            last_arrival: 0,
            last_answer: 0,
        }
    }
}

impl World {
    fn current(&mut self, daemon: usize, connection: u64) -> Option<&mut Connection> {
        Some(&mut self.daemons[daemon].connection).filter(|current| current.number == connection)
    }

    /// Returns the connection with this ID if it is current or still draining.
    fn open(&mut self, daemon: usize, connection: u64) -> Option<&mut Connection> {
        let Daemon { connection: current, leaving: draining, .. } = &mut self.daemons[daemon];
        std::iter::once(current).chain(draining).find(|candidate| candidate.number == connection)
    }

    /// Returns the stream with this name.
    fn stream_of(&mut self, name: &str) -> &mut Stream {
        if self.stream.name == name { &mut self.stream } else { &mut self.other_stream }
    }

    fn set_link(&mut self, daemon: usize, link: Link) {
        if std::mem::discriminant(&link) != std::mem::discriminant(&self.daemons[daemon].connection.link) {
            self.note(|| match &link {
                Link::Up { topology, .. } => {
                    format!("daemon {daemon} is connected, last stream sequence {}", topology.last_seq)
                }
                Link::Down { reason, .. } | Link::Unusable { reason, .. } => {
                    format!("connection of daemon {daemon}: {reason}")
                }
            });
        }
        self.daemons[daemon].connection.link = link;
        self.tell_all(daemon, || Input::Wake);
    }

    pub(crate) fn connect(&mut self, daemon: usize) {
        self.lives += 1;
        let (number, stream, now) = (self.lives, self.stream.name, self.now);
        let link = Link::Unusable { since: now, reason: "the stream has not been probed yet".into() };
        let fresh = Connection::none(self.instant());
        self.daemons[daemon].connection =
            Connection { number, stream, link, last_ack: now, last_arrival: now, ..fresh };
        self.want_look(daemon);
    }

    /// Reloads the daemons with a different stream on another server. A new connection takes over after its first
    /// probe, while the old one accepts no new requests and drains those in flight.
    pub(crate) fn change_stream(&mut self) {
        if self.troubles.silent || self.other_stream.state().full {
            return self.note(|| "the reload is rejected because the other stream is unusable".into());
        }
        std::mem::swap(&mut self.stream, &mut self.other_stream);
        for daemon in 0..self.daemons.len() {
            if !self.daemons[daemon].is_alive || self.daemons[daemon].connection.number == 0 {
                continue;
            }
            let placeholder = Connection::none(self.instant());
            let old = std::mem::replace(&mut self.daemons[daemon].connection, placeholder);
            self.after(self.plan.ack_wait, Event::Leave { daemon, connection: old.number });
            self.daemons[daemon].leaving.push(old);
            self.connect(daemon);
            let probe = Look { number: 0, settled: 0, known: 0, state: Some(self.stream.state()) };
            self.on_looked(daemon, self.daemons[daemon].connection.number, probe);
        }
        self.reload();
    }

    /// Closes a draining connection whose time has run out.
    pub(crate) fn leave(&mut self, daemon: usize, connection: u64) {
        let draining = &mut self.daemons[daemon].leaving;
        if let Some(at) = draining.iter().position(|candidate| candidate.number == connection) {
            let Connection { flights: requests, stream, .. } = draining.remove(at);
            self.lose_acks(daemon, requests, stream);
        }
    }

    fn lose_acks(&mut self, daemon: usize, requests: BTreeMap<u64, Flight>, stream: &'static str) {
        for request in requests.into_values() {
            let detail = "the connection was lost before the ack".into();
            self.report(daemon, request.life, request.ticket, Outcome::Unknown { detail }, stream);
        }
    }

    /// Drops the connection. Requests in flight may or may not be stored, and may still reach the server later.
    pub(crate) fn cut(&mut self, daemon: usize) {
        let connection = &mut self.daemons[daemon].connection;
        if connection.number == 0 {
            return;
        }
        connection.number = 0;
        let (requests, stream) = (std::mem::take(&mut connection.flights), connection.stream);
        self.set_link(daemon, Link::Down { since: self.now, reason: "the connection was lost".into() });
        self.lose_acks(daemon, requests, stream);
        let delay = self.chance.within(1, 2_000);
        self.after(delay, Event::Connect { daemon });
    }

    fn report(&mut self, daemon: usize, incarnation: u64, request_id: Ticket, result: Outcome, stream: &str) {
        let stream = stream.into();
        self.hear(daemon, incarnation, 0, Input::Reports(vec![Report { ticket: request_id, outcome: result, stream }]));
    }

    fn land(&mut self, daemon: usize, connection: u64, id: u64, result: Outcome) {
        let Some(open) = self.open(daemon, connection) else { return };
        if let Some(Flight { life: incarnation, ticket: request_id, messages }) = open.flights.remove(&id) {
            open.settled += messages.len() as u64;
            let stream = open.stream;
            self.report(daemon, incarnation, request_id, result, stream);
        }
    }

    pub(crate) fn ship(&mut self, daemon: usize, incarnation: u64, generation: u64, requests: Vec<Shipment>) {
        let Plan { ack_wait, service_time, .. } = self.plan;
        let incarnations = self.lives_of(daemon);
        for Shipment { ticket: request_id, messages } in requests {
            let messages = messages.into_vec();
            if messages.iter().any(|message| self.kills(message.head.msg_id())) {
                return self.crash(daemon);
            }
            let (delay, is_stopped) = (self.chance.within(1, 20), self.stops_at_refusal(&messages));
            let Daemon { connection, leaving: draining, .. } = &mut self.daemons[daemon];
            if connection.number != generation || connection.link.topology().is_none() || is_stopped {
                self.report(daemon, incarnation, request_id, Outcome::NotSent, "");
                continue;
            }
            // A crashed publisher's requests do not count, because its successor is expected to send them again.
            let is_same_message = |request: &Flight| {
                incarnations.contains(&request.life) && request.messages[0].head.msg_id() == messages[0].head.msg_id()
            };
            if draining.iter().chain([&*connection]).any(|candidate| candidate.flights.values().any(is_same_message)) {
                self.ledger.sent_twice(messages[0].head.msg_id());
            }
            connection.next_id += 1;
            connection.sent += messages.len() as u64;
            connection.last_arrival = (connection.last_arrival + service_time).max(self.now + delay);
            let (id, number, at) = (connection.next_id, connection.number, connection.last_arrival);
            let stream = connection.stream;
            connection.flights.insert(id, Flight { life: incarnation, ticket: request_id, messages: messages.clone() });
            self.after(at - self.now, Event::Arrive { daemon, connection: number, stream, id, messages });
            self.after(ack_wait, Event::Expire { daemon, connection: number, id });
        }
    }

    pub(crate) fn arrive(
        &mut self,
        daemon: usize,
        connection: u64,
        stream: &'static str,
        id: u64,
        messages: &[WireMessage],
    ) {
        if connection <= self.dead_connections {
            return;
        }
        if self.open(daemon, connection).is_none() {
            // Data in transit on a lost connection is dropped, or arrives now, or arrives late among newer requests.
            let (now, delay) = (self.now, self.chance.within(1, 2_000));
            let arrival = self.chance.pick(&[None, None, Some(now), Some(now + delay)]);
            match *self.leftovers.entry(connection).or_insert(arrival) {
                None => return,
                Some(at) if at > now => {
                    let messages = messages.to_vec();
                    return self.after(at - now, Event::Arrive { daemon, connection, stream, id, messages });
                }
                Some(_) => {}
            }
        }
        // Clock faults do not affect the server's clock.
        let now = BEGIN + self.now;
        let reply = self.stream_of(stream).publish(messages, now);
        self.note(|| {
            let ids: Vec<&str> = messages.iter().map(|message| message.head.msg_id()).collect();
            format!("stream: {ids:?} -> {:?}", reply.answer)
        });
        for (message, seq) in messages.iter().zip(&reply.stored) {
            let stream = if self.stream.name == stream { &self.stream } else { &self.other_stream };
            self.ledger.stored(message.head.msg_id(), *seq, stream);
        }
        if let [message] = messages
            && reply.is_own_fault
        {
            self.ledger.refused(message.head.msg_id());
        }
        let ack_fault = self.troubles.next_ack.take();
        if self.troubles.silent || ack_fault == Some(AckFate::Lost) {
            return;
        }
        let (now, delay) = (self.now, self.chance.within(1, 20));
        let Some(open) = self.open(daemon, connection) else { return };
        open.last_answer = open.last_answer.max(now + delay);
        // A delayed ack, such as one that waits for replicas, is overtaken by later ones.
        let delay = open.last_answer - now + if let Some(AckFate::Late(by)) = ack_fault { by } else { 0 };
        if ack_fault == Some(AckFate::Twice) {
            let gap = self.chance.within(0, 5_000);
            self.after(delay + gap, Event::Answer { daemon, connection, id, body: reply.answer.clone() });
        }
        self.after(delay, Event::Answer { daemon, connection, id, body: reply.answer });
    }

    pub(crate) fn on_answer(&mut self, daemon: usize, connection: u64, id: u64, body: Option<&str>) {
        let now = self.instant();
        let Some(open) = self.open(daemon, connection) else { return };
        let Some(count) = open.flights.get(&id).map(|request| request.messages.len()) else { return };
        let Some(body) = body else {
            open.unheard.push((id, open.looks));
            return self.want_look(daemon);
        };
        let ack = Ack::parse(body.as_bytes()).expect("the model sends valid JetStream replies");
        match ack.read(open.stream, count, &open.belief, open.sent, now) {
            Meaning::Stored => self.stored(daemon, connection, id, ack.seq, Duplicate::No),
            Meaning::Compare(claimed) => {
                let delay = self.chance.within(1, 20);
                self.after(delay, Event::ReadBack { daemon, connection, id, seq: ack.seq, as_: claimed });
            }
            Meaning::Refused(_, result) => {
                let is_outage = matches!(result, Outcome::Refused { class: Class::Outage, .. });
                self.land(daemon, connection, id, result);
                if is_outage && self.current(daemon, connection).is_some() {
                    self.unusable(daemon, "the stream rejects all messages");
                }
            }
            Meaning::NotIt(note) => self.note(|| note),
        }
    }

    fn stored(&mut self, daemon: usize, connection: u64, id: u64, seq: u64, duplicate: Duplicate) {
        let now = self.now;
        let Some(open) = self.open(daemon, connection) else { return };
        let Some(count) = open.flights.get(&id).map(|request| request.messages.len()) else { return };
        if duplicate == Duplicate::No {
            open.belief.stored(count, seq);
            open.stored = open.stored.max(id);
        }
        open.last_ack = now;
        self.land(daemon, connection, id, Outcome::Stored { stream_seq: seq, duplicate });
    }

    pub(crate) fn read_back(&mut self, daemon: usize, connection: u64, id: u64, seq: u64, claimed: Duplicate) {
        let Some(stream) = self.open(daemon, connection).map(|open| open.stream) else { return };
        let found = self.stream_of(stream).get(seq).cloned();
        let Some(open) = self.open(daemon, connection) else { return };
        let Some(last) = open.flights.get(&id).and_then(|request| request.messages.last()) else { return };
        let message = found.as_ref().map(|message| (Some(message.msg_id.as_str()), &*message.body));
        match Compared::of(message, last.head.msg_id(), &last.event).prove(seq, claimed, open.belief.known()) {
            Proof::Stored(duplicate) => self.stored(daemon, connection, id, seq, duplicate),
            Proof::Open(duplicate) => {
                open.claims.push((id, seq, duplicate, open.looks));
                self.want_look(daemon);
            }
            Proof::Collision(detail) => {
                self.land(daemon, connection, id, Outcome::Collision { stream_seq: seq, detail })
            }
            Proof::None => {}
        }
    }

    pub(crate) fn expire(&mut self, daemon: usize, connection: u64, id: u64) {
        let (now, ack_wait) = (self.now, self.plan.ack_wait);
        let Some(open) = self.open(daemon, connection) else { return };
        if !open.flights.contains_key(&id) {
            return;
        }
        let left = open.last_ack + ack_wait - now;
        if id > open.stored && left > 0 {
            // The request may still be queued at the server, because earlier requests are being stored and no later one
            // has been.
            return self.after(left.min(CHECK), Event::Expire { daemon, connection, id });
        }
        let is_silent = now - open.last_ack >= ack_wait && open.link.topology().is_some();
        let is_silent = is_silent && self.current(daemon, connection).is_some();
        self.land(daemon, connection, id, Outcome::Unknown { detail: format!("no ack within {ack_wait} ms") });
        if is_silent {
            self.unusable(daemon, "no acks are arriving");
        }
        self.want_look(daemon);
    }

    /// Marks the connection as connected but unusable, and probes the stream until it recovers.
    fn unusable(&mut self, daemon: usize, reason: &str) {
        let since = self.now;
        self.set_link(daemon, Link::Unusable { since, reason: reason.into() });
        self.want_look(daemon);
    }

    pub(crate) fn want_look(&mut self, daemon: usize) {
        let connection = &mut self.daemons[daemon].connection;
        if connection.number > 0 && !std::mem::replace(&mut connection.is_looking, true) {
            let connection = connection.number;
            self.after(LOOKS_APART, Event::Look { daemon, connection });
        }
    }

    pub(crate) fn look(&mut self, daemon: usize, connection: u64) {
        let Some(stream) = self.current(daemon, connection).map(|current| current.stream) else { return };
        let state = (!self.troubles.silent).then(|| self.stream_of(stream).state());
        let delay = if state.is_some() { self.chance.within(1, 20) } else { ANSWER };
        let Some(current) = self.current(daemon, connection) else { return };
        current.looks += 1;
        let probe = Look { number: current.looks, settled: current.settled, known: current.belief.known(), state };
        self.after(delay, Event::Looked { daemon, connection, look: probe });
    }

    pub(crate) fn on_looked(&mut self, daemon: usize, connection: u64, probe: Look) {
        let now = self.instant();
        let Some(current) = self.current(daemon, connection) else { return };
        current.is_looking = false;
        let Some(state) = probe.state else {
            self.unusable(daemon, "JetStream does not respond");
            return self.settle_unheard(daemon, probe.number);
        };
        if current.belief.is_cut(&state.created, state.last_seq, probe.known) {
            // Reconnecting resets everything that depends on the stream's sequence numbers.
            return self.cut(daemon);
        }
        current.belief.learn(&state.created, state.last_seq, probe.settled, now);
        let (ready, waiting) =
            std::mem::take(&mut current.claims).into_iter().partition(|claim| claim.3 < probe.number);
        current.claims = waiting;
        let claims: Vec<_> = ready;
        for (id, seq, duplicate, _) in claims {
            if self.daemons[daemon].connection.belief.confirms(seq, duplicate, state.last_seq) {
                self.stored(daemon, connection, id, seq, duplicate);
            }
        }
        if state.full {
            self.set_link(daemon, Link::Unusable { since: self.now, reason: "the stream is full".into() });
            let retry_delay = i64::try_from(limits::PROBE.as_millis()).expect("a short time");
            self.daemons[daemon].connection.is_looking = true;
            self.after(retry_delay, Event::Look { daemon, connection });
        } else {
            self.compare(daemon);
            let stream = self.daemons[daemon].connection.stream;
            let topology = Topology {
                stream: stream.into(),
                created: state.created,
                last_seq: state.last_seq,
                atomic: true,
                max_batch: limits::ATOMIC_BATCH,
                max_message: self.stream.max_size,
                duplicate_window: Duration::from_millis(self.stream.duplicate_window.unsigned_abs()),
                server_version: "2.15.1".into(),
                replicas: 1,
            };
            let topology = Arc::new(topology);
            self.set_link(daemon, Link::Up { generation: connection, topology, on_trial: None });
        }
        self.settle_unheard(daemon, probe.number);
        let open = &self.daemons[daemon].connection;
        if !open.claims.is_empty() || !open.unheard.is_empty() {
            self.want_look(daemon);
        }
    }

    /// Keeps the connection unusable until the database, which may have been restored, is reconciled with the stream.
    pub(crate) fn doubt_database(&mut self, daemon: usize, epoch: Epoch) {
        self.daemons[daemon].must_compare = Some(epoch);
        if self.daemons[daemon].connection.link.topology().is_some() {
            self.unusable(daemon, "the database must be reconciled with the stream first");
        }
    }

    /// Scans the stream backwards until it reaches events that the database knows, like the daemon's restore
    /// reconciliation.
    fn compare(&mut self, daemon: usize) {
        let epoch = self.daemons[daemon].must_compare.take();
        if epoch.is_none() {
            return;
        }
        let mut comparison = Comparison::begin(self.database.conn(), epoch).expect("the outbox");
        let (mut before, stream) = (u64::MAX, self.daemons[daemon].connection.stream);
        comparison.former.take_if(|former| former == stream);
        while !comparison.is_done() {
            let former = comparison.former.clone();
            let (page, first) = self.stream_of(former.as_deref().unwrap_or(stream)).older(before, SOURCE);
            comparison = self.database.write(|tx| comparison.take(tx, &page, "outboxd")).expect("a comparison");
            before = if former == comparison.former { first } else { u64::MAX };
        }
        if let Some(lost) = comparison.lost() {
            self.note(|| format!("the database was restored: {lost}"));
        }
    }

    /// Completes the requests that got "no responders" before this probe started.
    fn settle_unheard(&mut self, daemon: usize, probe_number: u64) {
        let connection = &mut self.daemons[daemon].connection;
        let is_usable = connection.link.topology().is_some();
        let (ready, waiting) =
            std::mem::take(&mut connection.unheard).into_iter().partition(|entry| entry.1 < probe_number);
        connection.unheard = waiting;
        let (ready, number): (Vec<(u64, u64)>, _) = (ready, connection.number);
        for (id, _) in ready {
            self.land(daemon, number, id, codes::no_responders(is_usable));
        }
    }

    /// Probes the stream periodically to detect changes to it.
    pub(crate) fn refresh(&mut self) {
        for daemon in 0..self.daemons.len() {
            if self.daemons[daemon].is_alive {
                self.want_look(daemon);
            }
        }
        self.after(REFRESH, Event::Refresh);
    }

    pub(crate) fn look_up(
        &mut self,
        daemon: usize,
        incarnation: u64,
        asked: Vec<(Ticket, usize)>,
        lookups: Vec<Sought>,
    ) {
        let connection = self.daemons[daemon].connection.number;
        let delay = if self.troubles.silent { ANSWER } else { self.chance.within(1, 50) };
        self.after(delay, Event::Search { daemon, connection, life: incarnation, asked, sought: lookups });
    }

    pub(crate) fn search(
        &mut self,
        daemon: usize,
        connection: u64,
        incarnation: u64,
        asked: Vec<(Ticket, usize)>,
        lookups: &[Sought],
    ) {
        let open = self.open(daemon, connection).map(|open| open.stream);
        let Some(name) = open.filter(|_| connection > 0 && !self.troubles.silent) else {
            let unreadable = Unreadable("the connection was lost".into());
            return self.hear(daemon, incarnation, 0, Input::Found(asked, Err(unreadable)));
        };
        let stream = self.stream_of(name);
        let State { created, last_seq: last, .. } = stream.state();
        let mut search = Search::new(&created, last, lookups);
        while let Some((seq, message)) = search.next().and_then(|from| stream.next_by_subject(">", from)) {
            search.compare(seq, &message.msg_id, &message.body);
            search.advance(seq + 1);
        }
        let mut results = search.into_places();
        let bug = self.plant;
        plants::compare_by_rules(bug, self.stream_of(name), lookups, &mut results);
        let delay = self.chance.within(1, 50);
        self.hear(daemon, incarnation, delay, Input::Found(asked, Ok(Found { stream: name.into(), places: results })));
    }
}
