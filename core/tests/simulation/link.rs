//! A daemon's connection to the server: what is on its way, what has answered, whether the link is up.
//!
//! It does what `src/nats/session.rs` does, with the same rules of the core: what an ack, an error and a message that is read
//! back mean is decided there.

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

/// How long the API is waited for.
const ANSWER: Millis = 2_000;
/// How often the stream is looked at while all is well.
const REFRESH: Millis = 30_000;
/// How often a connection looks at its clock at least.
const CHECK: Millis = 500;
/// Shortest time between two looks.
const LOOKS_APART: Millis = 100;

/// See the module.
pub(crate) struct Connection {
    /// No two connections have the same.
    pub(crate) number: u64,
    /// The name of the stream that it publishes to.
    stream: &'static str,
    pub(crate) link: Link,
    belief: Belief,
    flights: BTreeMap<u64, Flight>,
    next_id: u64,
    sent: u64,
    settled: u64,
    /// The latest flight that was stored just now.
    stored: u64,
    last_ack: Millis,
    looks: u64,
    is_looking: bool,
    /// Publishes that nobody listened to, with the last look before.
    unheard: Vec<(u64, u64)>,
    /// Acks that wait for a look: publish, sequence, how it was called, the last look before.
    claims: Vec<(u64, u64, Duplicate, u64)>,
    /// When the last publish reaches the server, and the last ack comes back: both keep their order.
    last_arrival: Millis,
    last_answer: Millis,
}

/// A publish that waits for its ack.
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

    /// The same, or one that finishes what it has in flight.
    fn open(&mut self, daemon: usize, connection: u64) -> Option<&mut Connection> {
        let Daemon { connection: current, leaving, .. } = &mut self.daemons[daemon];
        std::iter::once(current).chain(leaving).find(|one| one.number == connection)
    }

    /// The stream of this name.
    fn stream_of(&mut self, name: &str) -> &mut Stream {
        if self.stream.name == name { &mut self.stream } else { &mut self.other_stream }
    }

    fn set_link(&mut self, daemon: usize, link: Link) {
        if std::mem::discriminant(&link) != std::mem::discriminant(&self.daemons[daemon].connection.link) {
            self.note(|| match &link {
                Link::Up { topology, .. } => {
                    format!("link of daemon {daemon} is up, the stream ends at {}", topology.last_seq)
                }
                Link::Down { reason, .. } | Link::Unusable { reason, .. } => {
                    format!("link of daemon {daemon}: {reason}")
                }
            });
        }
        self.daemons[daemon].connection.link = link;
        self.tell_all(daemon, || Input::Wake);
    }

    pub(crate) fn connect(&mut self, daemon: usize) {
        self.lives += 1;
        let (number, stream, now) = (self.lives, self.stream.name, self.now);
        let link = Link::Unusable { since: now, reason: "the stream was not seen yet".into() };
        let fresh = Connection::none(self.instant());
        self.daemons[daemon].connection =
            Connection { number, stream, link, last_ack: now, last_arrival: now, ..fresh };
        self.want_look(daemon);
    }

    /// A reload names another stream, on another server. A connection to that one takes over with its first look; the one
    /// before takes nothing more and finishes what it has in flight.
    pub(crate) fn change_stream(&mut self) {
        if self.troubles.silent || self.other_stream.state().full {
            return self.note(|| "the reload is refused: the other stream cannot be used".into());
        }
        std::mem::swap(&mut self.stream, &mut self.other_stream);
        for daemon in 0..self.daemons.len() {
            if !self.daemons[daemon].is_alive || self.daemons[daemon].connection.number == 0 {
                continue;
            }
            let none = Connection::none(self.instant());
            let old = std::mem::replace(&mut self.daemons[daemon].connection, none);
            self.after(self.plan.ack_wait, Event::Leave { daemon, connection: old.number });
            self.daemons[daemon].leaving.push(old);
            self.connect(daemon);
            let look = Look { number: 0, settled: 0, known: 0, state: Some(self.stream.state()) };
            self.on_looked(daemon, self.daemons[daemon].connection.number, look);
        }
        self.reload();
    }

    /// The time of a connection that was given up is over.
    pub(crate) fn leave(&mut self, daemon: usize, connection: u64) {
        let leaving = &mut self.daemons[daemon].leaving;
        if let Some(at) = leaving.iter().position(|one| one.number == connection) {
            let Connection { flights, stream, .. } = leaving.remove(at);
            self.lose_acks(daemon, flights, stream);
        }
    }

    fn lose_acks(&mut self, daemon: usize, flights: BTreeMap<u64, Flight>, stream: &'static str) {
        for flight in flights.into_values() {
            let detail = "the connection was lost before the ack".into();
            self.report(daemon, flight.life, flight.ticket, Outcome::Unknown { detail }, stream);
        }
    }

    /// The connection is lost. What was sent over it may be stored or not, and still reach the server.
    pub(crate) fn cut(&mut self, daemon: usize) {
        let connection = &mut self.daemons[daemon].connection;
        if connection.number == 0 {
            return;
        }
        connection.number = 0;
        let (flights, stream) = (std::mem::take(&mut connection.flights), connection.stream);
        self.set_link(daemon, Link::Down { since: self.now, reason: "the connection was lost".into() });
        self.lose_acks(daemon, flights, stream);
        let delay = self.chance.within(1, 2_000);
        self.after(delay, Event::Connect { daemon });
    }

    fn report(&mut self, daemon: usize, life: u64, ticket: Ticket, outcome: Outcome, stream: &str) {
        let stream = stream.into();
        self.hear(daemon, life, 0, Input::Reports(vec![Report { ticket, outcome, stream }]));
    }

    fn land(&mut self, daemon: usize, connection: u64, id: u64, outcome: Outcome) {
        let Some(open) = self.open(daemon, connection) else { return };
        if let Some(Flight { life, ticket, messages }) = open.flights.remove(&id) {
            open.settled += messages.len() as u64;
            let stream = open.stream;
            self.report(daemon, life, ticket, outcome, stream);
        }
    }

    pub(crate) fn ship(&mut self, daemon: usize, life: u64, over: u64, shipments: Vec<Shipment>) {
        let Plan { ack_wait, service_time, .. } = self.plan;
        let lives = self.lives_of(daemon);
        for Shipment { ticket, messages } in shipments {
            let messages = messages.into_vec();
            if messages.iter().any(|message| self.kills(message.head.msg_id())) {
                return self.crash(daemon);
            }
            let (delay, is_stopped) = (self.chance.within(1, 20), self.stops_at_refusal(&messages));
            let Daemon { connection, leaving, .. } = &mut self.daemons[daemon];
            if connection.number != over || connection.link.topology().is_none() || is_stopped {
                self.report(daemon, life, ticket, Outcome::NotSent, "");
                continue;
            }
            // what a crashed publisher has sent is sent again by the next one
            let is_flying = |flight: &Flight| {
                lives.contains(&flight.life) && flight.messages[0].head.msg_id() == messages[0].head.msg_id()
            };
            if leaving.iter().chain([&*connection]).any(|one| one.flights.values().any(is_flying)) {
                self.ledger.sent_twice(messages[0].head.msg_id());
            }
            connection.next_id += 1;
            connection.sent += messages.len() as u64;
            connection.last_arrival = (connection.last_arrival + service_time).max(self.now + delay);
            let (id, number, at) = (connection.next_id, connection.number, connection.last_arrival);
            let stream = connection.stream;
            connection.flights.insert(id, Flight { life, ticket, messages: messages.clone() });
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
            // what it still carried is lost, or arrives, at once or while others are read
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
        // the clock of the server is nobody's to set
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
        let fate = self.troubles.next_ack.take();
        if self.troubles.silent || fate == Some(AckFate::Lost) {
            return;
        }
        let (now, delay) = (self.now, self.chance.within(1, 20));
        let Some(open) = self.open(daemon, connection) else { return };
        open.last_answer = open.last_answer.max(now + delay);
        // one that needs its replicas longer is passed by others
        let delay = open.last_answer - now + if let Some(AckFate::Late(by)) = fate { by } else { 0 };
        if fate == Some(AckFate::Twice) {
            let again = self.chance.within(0, 5_000);
            self.after(delay + again, Event::Answer { daemon, connection, id, body: reply.answer.clone() });
        }
        self.after(delay, Event::Answer { daemon, connection, id, body: reply.answer });
    }

    pub(crate) fn on_answer(&mut self, daemon: usize, connection: u64, id: u64, body: Option<&str>) {
        let now = self.instant();
        let Some(open) = self.open(daemon, connection) else { return };
        let Some(count) = open.flights.get(&id).map(|flight| flight.messages.len()) else { return };
        let Some(body) = body else {
            open.unheard.push((id, open.looks));
            return self.want_look(daemon);
        };
        let ack = Ack::parse(body.as_bytes()).expect("the model answers like JetStream");
        match ack.read(open.stream, count, &open.belief, open.sent, now) {
            Meaning::Stored => self.stored(daemon, connection, id, ack.seq, Duplicate::No),
            Meaning::Compare(as_) => {
                let delay = self.chance.within(1, 20);
                self.after(delay, Event::ReadBack { daemon, connection, id, seq: ack.seq, as_ });
            }
            Meaning::Refused(_, outcome) => {
                let is_outage = matches!(outcome, Outcome::Refused { class: Class::Outage, .. });
                self.land(daemon, connection, id, outcome);
                if is_outage && self.current(daemon, connection).is_some() {
                    self.unusable(daemon, "the stream refuses everything");
                }
            }
            Meaning::NotIt(note) => self.note(|| note),
        }
    }

    fn stored(&mut self, daemon: usize, connection: u64, id: u64, seq: u64, duplicate: Duplicate) {
        let now = self.now;
        let Some(open) = self.open(daemon, connection) else { return };
        let Some(count) = open.flights.get(&id).map(|flight| flight.messages.len()) else { return };
        if duplicate == Duplicate::No {
            open.belief.stored(count, seq);
            open.stored = open.stored.max(id);
        }
        open.last_ack = now;
        self.land(daemon, connection, id, Outcome::Stored { stream_seq: seq, duplicate });
    }

    pub(crate) fn read_back(&mut self, daemon: usize, connection: u64, id: u64, seq: u64, as_: Duplicate) {
        let Some(stream) = self.open(daemon, connection).map(|open| open.stream) else { return };
        let found = self.stream_of(stream).get(seq).cloned();
        let Some(open) = self.open(daemon, connection) else { return };
        let Some(last) = open.flights.get(&id).and_then(|flight| flight.messages.last()) else { return };
        let message = found.as_ref().map(|message| (Some(message.msg_id.as_str()), &*message.body));
        match Compared::of(message, last.head.msg_id(), &last.event).prove(seq, as_, open.belief.known()) {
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
            // it may be in a queue: others are stored, and none that was sent later
            return self.after(left.min(CHECK), Event::Expire { daemon, connection, id });
        }
        let is_silent = now - open.last_ack >= ack_wait && open.link.topology().is_some();
        let is_silent = is_silent && self.current(daemon, connection).is_some();
        self.land(daemon, connection, id, Outcome::Unknown { detail: format!("no ack within {ack_wait} ms") });
        if is_silent {
            self.unusable(daemon, "nothing was acknowledged");
        }
        self.want_look(daemon);
    }

    /// Connected, and nothing is taken: the stream is looked at until it is otherwise.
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
        let look = Look { number: current.looks, settled: current.settled, known: current.belief.known(), state };
        self.after(delay, Event::Looked { daemon, connection, look });
    }

    pub(crate) fn on_looked(&mut self, daemon: usize, connection: u64, look: Look) {
        let now = self.instant();
        let Some(current) = self.current(daemon, connection) else { return };
        current.is_looking = false;
        let Some(state) = look.state else {
            self.unusable(daemon, "JetStream does not answer");
            return self.settle_unheard(daemon, look.number);
        };
        if current.belief.is_cut(&state.created, state.last_seq, look.known) {
            // everybody who counts on its sequences begins again with the next connection
            return self.cut(daemon);
        }
        current.belief.learn(&state.created, state.last_seq, look.settled, now);
        let (ripe, young) = std::mem::take(&mut current.claims).into_iter().partition(|claim| claim.3 < look.number);
        current.claims = young;
        let claims: Vec<_> = ripe;
        for (id, seq, duplicate, _) in claims {
            if self.daemons[daemon].connection.belief.confirms(seq, duplicate, state.last_seq) {
                self.stored(daemon, connection, id, seq, duplicate);
            }
        }
        if state.full {
            self.set_link(daemon, Link::Unusable { since: self.now, reason: "the stream is full".into() });
            let again = i64::try_from(limits::PROBE.as_millis()).expect("a short time");
            self.daemons[daemon].connection.is_looking = true;
            self.after(again, Event::Look { daemon, connection });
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
        self.settle_unheard(daemon, look.number);
        let open = &self.daemons[daemon].connection;
        if !open.claims.is_empty() || !open.unheard.is_empty() {
            self.want_look(daemon);
        }
    }

    /// The database may have gone back: no link is up before it was compared with the stream.
    pub(crate) fn doubt_database(&mut self, daemon: usize, owner: Epoch) {
        self.daemons[daemon].must_compare = Some(owner);
        if self.daemons[daemon].connection.link.topology().is_some() {
            self.unusable(daemon, "the database is compared with the stream first");
        }
    }

    /// Reads the stream from its end until the database knows the rest, as `src/daemon/rewound.rs` does.
    fn compare(&mut self, daemon: usize) {
        let owner = self.daemons[daemon].must_compare.take();
        if owner.is_none() {
            return;
        }
        let mut comparison = Comparison::begin(self.database.conn(), owner).expect("the outbox");
        let (mut before, stream) = (u64::MAX, self.daemons[daemon].connection.stream);
        comparison.former.take_if(|former| former == stream);
        while !comparison.is_done() {
            let former = comparison.former.clone();
            let (page, first) = self.stream_of(former.as_deref().unwrap_or(stream)).older(before, SOURCE);
            comparison = self.database.write(|tx| comparison.take(tx, &page, "outboxd")).expect("a comparison");
            before = if former == comparison.former { first } else { u64::MAX };
        }
        if let Some(lost) = comparison.lost() {
            self.note(|| format!("the database went back: {lost}"));
        }
    }

    /// Decides the publishes that nobody listened to, where the look began after that.
    fn settle_unheard(&mut self, daemon: usize, look: u64) {
        let connection = &mut self.daemons[daemon].connection;
        let is_usable = connection.link.topology().is_some();
        let (ripe, young) = std::mem::take(&mut connection.unheard).into_iter().partition(|one| one.1 < look);
        connection.unheard = young;
        let (ripe, number): (Vec<(u64, u64)>, _) = (ripe, connection.number);
        for (id, _) in ripe {
            self.land(daemon, number, id, codes::no_responders(is_usable));
        }
    }

    /// The stream is looked at now and then, so that a change of it is noticed.
    pub(crate) fn refresh(&mut self) {
        for daemon in 0..self.daemons.len() {
            if self.daemons[daemon].is_alive {
                self.want_look(daemon);
            }
        }
        self.after(REFRESH, Event::Refresh);
    }

    pub(crate) fn look_up(&mut self, daemon: usize, life: u64, asked: Vec<(Ticket, usize)>, sought: Vec<Sought>) {
        let connection = self.daemons[daemon].connection.number;
        let delay = if self.troubles.silent { ANSWER } else { self.chance.within(1, 50) };
        self.after(delay, Event::Search { daemon, connection, life, asked, sought });
    }

    pub(crate) fn search(
        &mut self,
        daemon: usize,
        connection: u64,
        life: u64,
        asked: Vec<(Ticket, usize)>,
        sought: &[Sought],
    ) {
        let open = self.open(daemon, connection).map(|open| open.stream);
        let Some(name) = open.filter(|_| connection > 0 && !self.troubles.silent) else {
            let unreadable = Unreadable("the connection was lost".into());
            return self.hear(daemon, life, 0, Input::Found(asked, Err(unreadable)));
        };
        let stream = self.stream_of(name);
        let State { created, last_seq: last, .. } = stream.state();
        let mut search = Search::new(&created, last, sought);
        while let Some((seq, message)) = search.next().and_then(|from| stream.next_by_subject(">", from)) {
            search.compare(seq, &message.msg_id, &message.body);
            search.advance(seq + 1);
        }
        let mut places = search.into_places();
        let plant = self.plant;
        plants::compare_by_rules(plant, self.stream_of(name), sought, &mut places);
        let delay = self.chance.within(1, 50);
        self.hear(daemon, life, delay, Input::Found(asked, Ok(Found { stream: name.into(), places })));
    }
}
