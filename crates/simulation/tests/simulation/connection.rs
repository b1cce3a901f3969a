//! A daemon's simulated connection to the server: in-flight requests, replies and connection state.
//!
//! This mirrors the real publishing session in `src/nats`. Both leave the interpretation of acks, errors and stored
//! messages to the relay. A *probe* is a `STREAM.INFO` request.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use outboxd_event::jetstream::ack::{AckStatus as Meaning, AckVerification, MessageComparison, PubAck};
use outboxd_event::jetstream::ack_validation::AckValidator;
use outboxd_event::jetstream::error_codes;
use outboxd_event::jetstream::message::WireMessage;
use outboxd_event::jetstream::search::SearchIndex;
use outboxd_event::jetstream::types::RequestId;
use outboxd_event::jetstream::types::{ConnectionState, PublishCompletion, PublishRequest, StreamCapabilities};
use outboxd_event::jetstream::types::{DuplicateStatus, ErrorClass, PublishResult};
use outboxd_event::{Millis, limits};
use outboxd_relay::publisher::state_machine::PublisherInput;
use outboxd_store::outbox::lease::Epoch;
use outboxd_store::outbox::reconcile::Reconciliation;

use super::daemon::Daemon;
use super::database::SOURCE;
use super::link::{self, API_RESPONSE_BYTES, Direction, SMALL_MESSAGE_BYTES};
use super::plan::SeedPlan;
use super::simulator::{AckFault, START_TIME, SimEvent, Simulator, StreamProbe};
use super::stream_model::StreamModel;

/// The timeout of a JetStream API request.
pub(crate) const API_TIMEOUT: Millis = 2_000;
/// How often a healthy stream is probed.
const REFRESH_INTERVAL: Millis = 30_000;
/// The longest time between two checks for an expired request.
const EXPIRY_CHECK_INTERVAL: Millis = 500;
/// The shortest time between two probes.
const MIN_PROBE_INTERVAL: Millis = 100;

/// The client side of a connection.
pub(crate) struct SimConnection {
    /// A unique ID, or 0 while disconnected.
    pub(crate) number: u64,
    /// The name of the stream to publish to.
    pub(crate) stream: &'static str,
    pub(crate) state: ConnectionState,
    validator: AckValidator,
    in_flight: BTreeMap<u64, InFlightRequest>,
    next_id: u64,
    sent: u64,
    completed: u64,
    /// The highest ID of a request that was stored and was not a duplicate.
    last_stored: u64,
    last_ack: Millis,
    probes: u64,
    is_probing: bool,
    /// Requests that got "no responders": request ID and number of the last probe before that reply.
    no_responders: Vec<(u64, u64)>,
    /// Acks that a probe must confirm: request ID, sequence, duplicate flag and number of the last probe before the
    /// ack.
    unconfirmed_acks: Vec<(u64, u64, DuplicateStatus, u64)>,
    /// When the last request reaches the server and when the last reply returns. Both directions preserve order.
    last_arrival: Millis,
    last_reply: Millis,
    uplink: Direction,
    /// Carries only the acks. Responses of the API take their time too, but do not delay the acks.
    downlink: Direction,
    /// What lookups have read. The next connection inherits it.
    pub(crate) index: Option<SearchIndex>,
    /// When the page that a lookup is reading arrives.
    pub(crate) scans_until: Millis,
}

/// A publish request that is waiting for its ack.
struct InFlightRequest {
    incarnation: u64,
    request_id: RequestId,
    messages: Vec<WireMessage>,
}

impl SimConnection {
    pub(crate) fn disconnected(now: Instant) -> Self {
        Self {
            number: 0,
            stream: "",
            state: ConnectionState::Down { since: 0, reason: "not connected yet".into() },
            validator: AckValidator::new(String::new(), now),
            in_flight: BTreeMap::new(),
            next_id: 0,
            sent: 0,
            completed: 0,
            last_stored: 0,
            last_ack: 0,
            probes: 0,
            is_probing: false,
            no_responders: Vec::new(),
            unconfirmed_acks: Vec::new(),
            last_arrival: 0,
            last_reply: 0,
            uplink: Direction::default(),
            downlink: Direction::default(),
            index: None,
            scans_until: 0,
        }
    }
}

impl Simulator {
    fn current_connection(&mut self, daemon: usize, connection: u64) -> Option<&mut SimConnection> {
        Some(&mut self.daemons[daemon].connection).filter(|current| current.number == connection)
    }

    /// Returns the connection with this ID if it is current or still draining.
    pub(crate) fn open_connection(&mut self, daemon: usize, connection: u64) -> Option<&mut SimConnection> {
        let Daemon { connection: current, draining, .. } = &mut self.daemons[daemon];
        std::iter::once(current).chain(draining).find(|candidate| candidate.number == connection)
    }

    /// Sends a request to the JetStream API, and returns how long it takes to arrive behind the publish requests.
    pub(crate) fn send_api_request(&mut self, daemon: usize, connection: u64) -> Millis {
        let link = self.link;
        let now = self.now;
        self.open_connection(daemon, connection).map_or(0, |open| open.uplink.send(link, SMALL_MESSAGE_BYTES, now))
    }

    /// Returns how long responses of the JetStream API take to arrive.
    pub(crate) fn download_time(&self, bytes: usize) -> Millis {
        self.link.map_or(0, |link| link.transit_time(bytes))
    }

    /// Returns the time that the link adds to a request to the JetStream API and its response.
    fn api_round_trip(&mut self, daemon: usize, connection: u64) -> Millis {
        self.send_api_request(daemon, connection) + self.download_time(API_RESPONSE_BYTES)
    }

    /// Returns the stream with this name.
    pub(crate) fn stream_by_name(&mut self, name: &str) -> &mut StreamModel {
        if self.stream.name == name { &mut self.stream } else { &mut self.other_stream }
    }

    fn set_connection_state(&mut self, daemon: usize, link: ConnectionState) {
        if std::mem::discriminant(&link) != std::mem::discriminant(&self.daemons[daemon].connection.state) {
            self.log(|| match &link {
                ConnectionState::Up { capabilities, .. } => {
                    format!("daemon {daemon} is connected, last stream sequence {}", capabilities.last_seq)
                }
                ConnectionState::Down { reason, .. } | ConnectionState::Unusable { reason, .. } => {
                    format!("connection of daemon {daemon}: {reason}")
                }
            });
        }
        self.daemons[daemon].connection.state = link;
        self.broadcast(daemon, || PublisherInput::Wake);
    }

    pub(crate) fn connect(&mut self, daemon: usize) {
        self.last_id += 1;
        let number = self.last_id;
        let stream = self.stream.name;
        let now = self.now;
        let state = ConnectionState::Unusable { since: now, reason: "the stream has not been probed yet".into() };
        let fresh = SimConnection::disconnected(self.instant());
        let mut index = self.daemons[daemon].connection.index.take();
        index.iter_mut().for_each(SearchIndex::hand_on);
        self.daemons[daemon].connection =
            SimConnection { number, stream, state, last_ack: now, last_arrival: now, index, ..fresh };
        self.request_probe(daemon);
    }

    /// Reloads the daemons with a different stream on another server. A new connection takes over after its first
    /// probe, while the old one accepts no new requests and drains those in flight.
    pub(crate) fn change_stream(&mut self) {
        if self.faults.silent || self.other_stream.state().full {
            return self.log(|| "the reload is rejected because the other stream is unusable".into());
        }
        std::mem::swap(&mut self.stream, &mut self.other_stream);
        for daemon in 0..self.daemons.len() {
            if !self.daemons[daemon].is_alive || self.daemons[daemon].connection.number == 0 {
                continue;
            }
            let placeholder = SimConnection::disconnected(self.instant());
            let old = std::mem::replace(&mut self.daemons[daemon].connection, placeholder);
            self.schedule(self.plan.ack_wait, SimEvent::DrainTimeout { daemon, connection: old.number });
            self.daemons[daemon].draining.push(old);
            self.connect(daemon);
            let probe = StreamProbe { number: 0, completed: 0, known_seq: 0, state: Some(self.stream.state()) };
            self.on_probe_result(daemon, self.daemons[daemon].connection.number, probe);
        }
        self.reload();
    }

    /// Closes a draining connection whose time has run out.
    pub(crate) fn close_draining(&mut self, daemon: usize, connection: u64) {
        let draining = &mut self.daemons[daemon].draining;
        if let Some(at) = draining.iter().position(|candidate| candidate.number == connection) {
            let SimConnection { in_flight: requests, stream, .. } = draining.remove(at);
            self.lose_acks(daemon, requests, stream);
        }
    }

    fn lose_acks(&mut self, daemon: usize, requests: BTreeMap<u64, InFlightRequest>, stream: &'static str) {
        for request in requests.into_values() {
            let detail = "the connection was lost before the ack".into();
            self.report_result(
                daemon,
                request.incarnation,
                request.request_id,
                PublishResult::Unknown { detail },
                stream,
            );
        }
    }

    /// Drops the connection. Requests in flight may or may not be stored, and may still reach the server later.
    pub(crate) fn disconnect(&mut self, daemon: usize) {
        let connection = &mut self.daemons[daemon].connection;
        if connection.number == 0 {
            return;
        }
        connection.number = 0;
        let requests = std::mem::take(&mut connection.in_flight);
        let stream = connection.stream;
        self.set_connection_state(
            daemon,
            ConnectionState::Down { since: self.now, reason: "the connection was lost".into() },
        );
        self.lose_acks(daemon, requests, stream);
        let delay = self.rng.between(1, 2_000);
        self.schedule(delay, SimEvent::Connect { daemon });
    }

    fn report_result(
        &mut self,
        daemon: usize,
        incarnation: u64,
        request_id: RequestId,
        result: PublishResult,
        stream: &str,
    ) {
        let stream = stream.into();
        self.send_input(
            daemon,
            incarnation,
            0,
            PublisherInput::PublishCompleted(vec![PublishCompletion { request_id, result, stream }]),
        );
    }

    fn complete_request(&mut self, daemon: usize, connection: u64, id: u64, result: PublishResult) {
        let Some(open) = self.open_connection(daemon, connection) else { return };
        if let Some(InFlightRequest { incarnation, request_id, messages }) = open.in_flight.remove(&id) {
            open.completed += messages.len() as u64;
            let stream = open.stream;
            self.report_result(daemon, incarnation, request_id, result, stream);
        }
    }

    pub(crate) fn publish(&mut self, daemon: usize, incarnation: u64, generation: u64, requests: Vec<PublishRequest>) {
        let SeedPlan { ack_wait, service_time, .. } = self.plan;
        let incarnations = self.incarnations(daemon);
        for PublishRequest { request_id, messages } in requests {
            let messages = messages.into_vec();
            if messages.iter().any(|message| self.crashes_sender(message.head.msg_id())) {
                return self.crash(daemon);
            }
            let service_time = service_time + self.pace_of_refused(&messages);
            let delay = self.rng.between(1, 20);
            let is_stopped = self.stalls_on_rejection(&messages);
            let Daemon { connection, draining, .. } = &mut self.daemons[daemon];
            if connection.number != generation || connection.state.capabilities().is_none() || is_stopped {
                self.report_result(daemon, incarnation, request_id, PublishResult::NotSent, "");
                continue;
            }
            // A crashed publisher's requests do not count, because its successor is expected to send them again.
            let is_same_message = |request: &InFlightRequest| {
                incarnations.contains(&request.incarnation)
                    && request.messages[0].head.msg_id() == messages[0].head.msg_id()
            };
            if draining.iter().chain([&*connection]).any(|candidate| candidate.in_flight.values().any(is_same_message))
            {
                self.oracle.on_concurrent_publish(messages[0].head.msg_id());
            }
            connection.next_id += 1;
            connection.sent += messages.len() as u64;
            let delay = delay + connection.uplink.send(self.link, link::request_bytes(&messages), self.now);
            connection.last_arrival = (connection.last_arrival + service_time).max(self.now + delay);
            let id = connection.next_id;
            let number = connection.number;
            let at = connection.last_arrival;
            let stream = connection.stream;
            connection.in_flight.insert(id, InFlightRequest { incarnation, request_id, messages: messages.clone() });
            self.schedule(at - self.now, SimEvent::ServerReceive { daemon, connection: number, stream, id, messages });
            self.schedule(ack_wait, SimEvent::Expire { daemon, connection: number, id });
        }
    }

    pub(crate) fn on_server_receive(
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
        if self.open_connection(daemon, connection).is_none() {
            // Data in transit on a lost connection is dropped, or arrives now, or arrives late among newer requests.
            let now = self.now;
            let delay = self.rng.between(1, 2_000);
            let arrival = self.rng.pick(&[None, None, Some(now), Some(now + delay)]);
            match *self.late_arrivals.entry(connection).or_insert(arrival) {
                None => return,
                Some(at) if at > now => {
                    let messages = messages.to_vec();
                    return self
                        .schedule(at - now, SimEvent::ServerReceive { daemon, connection, stream, id, messages });
                }
                Some(_) => {}
            }
        }
        if self.stream_by_name(stream).ignores(messages) {
            return;
        }
        // Clock faults do not affect the server's clock.
        let now = START_TIME + self.now;
        let reply = self.stream_by_name(stream).publish(messages, now);
        self.log(|| {
            let ids: Vec<&str> = messages.iter().map(|message| message.head.msg_id()).collect();
            format!("stream: {ids:?} -> {:?}", reply.body)
        });
        for (message, seq) in messages.iter().zip(&reply.stored) {
            let stream = if self.stream.name == stream { &self.stream } else { &self.other_stream };
            self.oracle.on_store(message.head.msg_id(), *seq, stream);
            self.traffic.stored.push((self.now, link::message_bytes(message)));
        }
        if let [message] = messages
            && reply.counts_as_attempt
        {
            self.oracle.on_rejection(message.head.msg_id());
        }
        let ack_fault = self.faults.next_ack.take();
        if self.faults.silent || ack_fault == Some(AckFault::Lost) {
            return;
        }
        let now = self.now;
        let delay = self.rng.between(1, 20);
        let link = self.link;
        let Some(open) = self.open_connection(daemon, connection) else { return };
        let delay = delay + open.downlink.send(link, SMALL_MESSAGE_BYTES, now);
        open.last_reply = open.last_reply.max(now + delay);
        // A delayed ack, such as one that waits for replicas, is overtaken by later ones.
        let delay = open.last_reply - now + if let Some(AckFault::Delayed(by)) = ack_fault { by } else { 0 };
        if ack_fault == Some(AckFault::Duplicated) {
            let gap = self.rng.between(0, 5_000);
            self.schedule(delay + gap, SimEvent::Reply { daemon, connection, id, body: reply.body.clone() });
        }
        self.schedule(delay, SimEvent::Reply { daemon, connection, id, body: reply.body });
    }

    pub(crate) fn on_reply(&mut self, daemon: usize, connection: u64, id: u64, body: Option<&str>) {
        let now = self.instant();
        let Some(open) = self.open_connection(daemon, connection) else { return };
        let Some(count) = open.in_flight.get(&id).map(|request| request.messages.len()) else { return };
        let Some(body) = body else {
            open.no_responders.push((id, open.probes));
            return self.request_probe(daemon);
        };
        let ack = PubAck::parse(body.as_bytes()).expect("the model sends valid JetStream replies");
        match ack.classify(open.stream, count, &open.validator, open.sent, now) {
            Meaning::Stored => self.complete_as_stored(daemon, connection, id, ack.seq, DuplicateStatus::New),
            Meaning::NeedsVerification(claimed) => {
                let delay = self.rng.between(1, 20) + self.api_round_trip(daemon, connection);
                self.schedule(delay, SimEvent::ReadBack { daemon, connection, id, seq: ack.seq, duplicate: claimed });
            }
            Meaning::Rejected(_, result) => {
                let is_outage = matches!(result, PublishResult::Rejected { class: ErrorClass::Outage, .. });
                self.complete_request(daemon, connection, id, result);
                if is_outage && self.current_connection(daemon, connection).is_some() {
                    self.mark_unusable(daemon, "the stream rejects all messages");
                }
            }
            Meaning::Unrelated(note) => self.log(|| note),
        }
    }

    fn complete_as_stored(&mut self, daemon: usize, connection: u64, id: u64, seq: u64, duplicate: DuplicateStatus) {
        let now = self.now;
        let Some(open) = self.open_connection(daemon, connection) else { return };
        let Some(count) = open.in_flight.get(&id).map(|request| request.messages.len()) else { return };
        if duplicate == DuplicateStatus::New {
            open.validator.stored(count, seq);
            open.last_stored = open.last_stored.max(id);
        }
        open.last_ack = now;
        self.complete_request(daemon, connection, id, PublishResult::Stored { stream_seq: seq, duplicate });
    }

    pub(crate) fn read_back(&mut self, daemon: usize, connection: u64, id: u64, seq: u64, claimed: DuplicateStatus) {
        let Some(stream) = self.open_connection(daemon, connection).map(|open| open.stream) else { return };
        let found = self.stream_by_name(stream).get(seq).cloned();
        let Some(open) = self.open_connection(daemon, connection) else { return };
        let Some(last) = open.in_flight.get(&id).and_then(|request| request.messages.last()) else { return };
        let message = found.as_ref().map(|message| (Some(message.msg_id.as_str()), &*message.body));
        match MessageComparison::new(message, last.head.msg_id(), &last.event).verify_ack(
            seq,
            claimed,
            open.validator.highest_known_seq(),
        ) {
            AckVerification::Stored(duplicate) => self.complete_as_stored(daemon, connection, id, seq, duplicate),
            AckVerification::Unconfirmed(duplicate) => {
                open.unconfirmed_acks.push((id, seq, duplicate, open.probes));
                self.request_probe(daemon);
            }
            AckVerification::Collision(detail) => {
                self.complete_request(daemon, connection, id, PublishResult::Collision { stream_seq: seq, detail })
            }
            AckVerification::Unrelated => {}
        }
    }

    pub(crate) fn expire(&mut self, daemon: usize, connection: u64, id: u64) {
        let now = self.now;
        let ack_wait = self.plan.ack_wait;
        let Some(open) = self.open_connection(daemon, connection) else { return };
        if !open.in_flight.contains_key(&id) {
            return;
        }
        let left = open.last_ack + ack_wait - now;
        if id > open.last_stored && left > 0 {
            // The request may still be queued at the server, because earlier requests are being stored and no later one
            // has been.
            return self.schedule(left.min(EXPIRY_CHECK_INTERVAL), SimEvent::Expire { daemon, connection, id });
        }
        let is_silent = now - open.last_ack >= ack_wait && open.state.capabilities().is_some();
        let is_silent = is_silent && self.current_connection(daemon, connection).is_some();
        self.traffic.timeouts += 1;
        self.complete_request(
            daemon,
            connection,
            id,
            PublishResult::Unknown { detail: format!("no ack within {ack_wait} ms") },
        );
        if is_silent {
            self.mark_unusable(daemon, "no acks are arriving");
        }
        self.request_probe(daemon);
    }

    /// Marks the connection as connected but unusable, and probes the stream until it recovers.
    fn mark_unusable(&mut self, daemon: usize, reason: &str) {
        let since = self.now;
        self.set_connection_state(daemon, ConnectionState::Unusable { since, reason: reason.into() });
        self.request_probe(daemon);
    }

    pub(crate) fn request_probe(&mut self, daemon: usize) {
        let connection = &mut self.daemons[daemon].connection;
        if connection.number > 0 && !std::mem::replace(&mut connection.is_probing, true) {
            let connection = connection.number;
            self.schedule(MIN_PROBE_INTERVAL, SimEvent::Probe { daemon, connection });
        }
    }

    pub(crate) fn probe(&mut self, daemon: usize, connection: u64) {
        let Some(stream) = self.current_connection(daemon, connection).map(|current| current.stream) else { return };
        let state = (!self.faults.silent).then(|| self.stream_by_name(stream).state());
        let delay = if state.is_some() {
            self.rng.between(1, 20) + self.api_round_trip(daemon, connection)
        } else {
            API_TIMEOUT
        };
        let Some(current) = self.current_connection(daemon, connection) else { return };
        current.probes += 1;
        let probe = StreamProbe {
            number: current.probes,
            completed: current.completed,
            known_seq: current.validator.highest_known_seq(),
            state,
        };
        self.schedule(delay, SimEvent::ProbeDone { daemon, connection, probe });
    }

    pub(crate) fn on_probe_result(&mut self, daemon: usize, generation: u64, probe: StreamProbe) {
        let now = self.instant();
        let Some(current) = self.current_connection(daemon, generation) else { return };
        current.is_probing = false;
        let Some(state) = probe.state else {
            self.mark_unusable(daemon, "JetStream does not respond");
            return self.resolve_no_responders(daemon, probe.number);
        };
        if current.validator.is_recreated(&state.created)
            || current.validator.is_truncated(&state.created, state.last_seq, probe.known_seq)
        {
            // Reconnecting resets everything that depends on the stream's sequence numbers.
            return self.disconnect(daemon);
        }
        current.validator.observe_stream(&state.created, state.last_seq, probe.completed, now);
        let (ready, waiting) =
            std::mem::take(&mut current.unconfirmed_acks).into_iter().partition(|claim| claim.3 < probe.number);
        current.unconfirmed_acks = waiting;
        let claims: Vec<_> = ready;
        for (id, seq, duplicate, _) in claims {
            if self.daemons[daemon].connection.validator.confirms(seq, duplicate, state.last_seq) {
                self.complete_as_stored(daemon, generation, id, seq, duplicate);
            }
        }
        if state.full {
            self.set_connection_state(
                daemon,
                ConnectionState::Unusable { since: self.now, reason: "the stream is full".into() },
            );
            let retry_delay = i64::try_from(limits::PROBE_INTERVAL.as_millis()).expect("a short time");
            self.daemons[daemon].connection.is_probing = true;
            self.schedule(retry_delay, SimEvent::Probe { daemon, connection: generation });
        } else {
            self.reconcile(daemon);
            let stream = self.daemons[daemon].connection.stream;
            let capabilities = StreamCapabilities {
                stream: stream.into(),
                created: state.created,
                last_seq: state.last_seq,
                atomic_batches: true,
                max_batch: limits::ATOMIC_BATCH,
                max_message_bytes: self.stream.max_size,
                duplicate_window: Duration::from_millis(self.stream.duplicate_window.unsigned_abs()),
                server_version: "2.15.1".into(),
                replicas: 1,
                replica_shortage: None,
                round_trip: Duration::from_millis(self.link.map_or(0, |link| link.round_trip).unsigned_abs()),
                store: Default::default(),
            };
            let capabilities = Arc::new(capabilities);
            self.set_connection_state(
                daemon,
                ConnectionState::Up { generation, capabilities, unconfirmed_outage: None },
            );
        }
        self.resolve_no_responders(daemon, probe.number);
        let open = &self.daemons[daemon].connection;
        if !open.unconfirmed_acks.is_empty() || !open.no_responders.is_empty() {
            self.request_probe(daemon);
        }
    }

    /// Keeps the connection unusable until the database, which may have been restored, is reconciled with the stream.
    pub(crate) fn require_reconciliation(&mut self, daemon: usize, epoch: Epoch) {
        self.daemons[daemon].must_reconcile = Some(epoch);
        if self.daemons[daemon].connection.state.capabilities().is_some() {
            self.mark_unusable(daemon, "the database must be reconciled with the stream first");
        }
    }

    /// Scans the stream backwards until it reaches events that the database knows, like the daemon's restore
    /// reconciliation.
    fn reconcile(&mut self, daemon: usize) {
        let epoch = self.daemons[daemon].must_reconcile.take();
        if epoch.is_none() {
            return;
        }
        let mut comparison = Reconciliation::begin(self.database.conn(), epoch).expect("the outbox");
        let mut before = u64::MAX;
        let stream = self.daemons[daemon].connection.stream;
        comparison.former_stream.take_if(|former| former == stream);
        while !comparison.is_done() {
            let former = comparison.former_stream.clone();
            let (page, first) = self.stream_by_name(former.as_deref().unwrap_or(stream)).page_before(before, SOURCE);
            comparison = self.database.write(|tx| comparison.process_page(tx, &page, "outboxd")).expect("a comparison");
            before = if former == comparison.former_stream { first } else { u64::MAX };
        }
        if let Some(lost) = comparison.into_lost() {
            self.log(|| format!("the database was restored: {lost}"));
        }
    }

    /// Completes the requests that got "no responders" before this probe started.
    fn resolve_no_responders(&mut self, daemon: usize, probe_number: u64) {
        let connection = &mut self.daemons[daemon].connection;
        let is_usable = connection.state.capabilities().is_some();
        let (ready, waiting) =
            std::mem::take(&mut connection.no_responders).into_iter().partition(|entry| entry.1 < probe_number);
        connection.no_responders = waiting;
        let ready: Vec<(u64, u64)> = ready;
        let number = connection.number;
        for (id, _) in ready {
            self.complete_request(daemon, number, id, error_codes::no_responders(is_usable));
        }
    }

    /// Probes the stream periodically to detect changes to it.
    pub(crate) fn refresh_streams(&mut self) {
        for daemon in 0..self.daemons.len() {
            if self.daemons[daemon].is_alive {
                self.request_probe(daemon);
            }
        }
        self.schedule(REFRESH_INTERVAL, SimEvent::RefreshStreams);
    }
}
