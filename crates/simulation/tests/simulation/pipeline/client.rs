//! The sender's connection, which mirrors `src/nats/publish` and `src/nats/read/lookup.rs`.
//!
//! A *probe* is a `STREAM.INFO` request. The simulation of the stream covers the interpretation of acks.

use std::collections::{BTreeSet, HashSet};
use std::sync::Arc;
use std::time::Duration;

use outboxd_event::Millis;
use outboxd_event::jetstream::error_codes;
use outboxd_event::jetstream::message::WireMessage;
use outboxd_event::jetstream::search::{
    AckedRanges, MessageLocation, SearchIndex, SearchStep, StreamSearch, may_skip_acked,
};
use outboxd_event::jetstream::types::{
    ConnectionState, DuplicateStatus, LookupError, LookupRequest, LookupResponse, PublishCompletion, PublishRequest,
    PublishResult, RequestId, StoreState, StreamCapabilities,
};
use outboxd_relay::gate::GateInput;
use outboxd_relay::publisher::state_machine::PublisherInput;

use super::injected_bugs::InjectedBug;
use super::plan::EffectKind;
use super::server::{DUPLICATE_WINDOW, Reply, STREAM, Stream};
use super::simulator::{NOBODY, Owner, Simulator};

const ACK_WAIT: Millis = 1_000;
/// How often an unusable stream is probed.
const PROBE_INTERVAL: Millis = 1_000;
/// How often a usable stream is probed.
const REFRESH_INTERVAL: Millis = 30_000;

#[derive(Default)]
pub(super) struct Client {
    pub(super) generation: Owner,
    /// `None` if the stream is not usable.
    pub(super) capabilities: Option<Arc<StreamCapabilities>>,
    /// The creation time of the first stream that this connection has seen.
    stream_created: Option<String>,
    /// The highest sequence that is known to exist.
    known_seq: u64,
    in_flight: BTreeSet<RequestId>,
    /// The requests that got "no responders", and wait for the next probe.
    no_responders: Vec<RequestId>,
    /// When the last request reaches the server.
    last_arrival: Millis,
    next_probe_at: Option<Millis>,
    index: Option<SearchIndex>,
    acked: AckedRanges,
    /// The message ids that a lookup has not found. Only an injected bug reads them.
    pub(super) missing: HashSet<String>,
}

impl Client {
    pub(super) fn state(&self) -> ConnectionState {
        let generation = self.generation;
        match self.capabilities.clone() {
            Some(capabilities) => ConnectionState::Up { generation, capabilities, unconfirmed_outage: None },
            None if generation == NOBODY => ConnectionState::Down { since: 0, reason: "not connected".into() },
            None => ConnectionState::Unusable { since: 0, reason: "the stream is not usable".into() },
        }
    }
}

/// The fields of a response to `STREAM.INFO`.
pub(super) struct StreamInfo {
    pub(super) created: String,
    pub(super) last_seq: u64,
    pub(super) store: StoreState,
}

impl Simulator {
    pub(super) fn connect(&mut self) {
        if !self.is_server_up() {
            let delay = self.server.starts_at - self.now + self.rng.between(1, 500);
            return self.after(delay, self.sender.process, Self::connect);
        }
        self.sender.client.generation = self.next_id();
        self.request_probe();
    }

    pub(super) fn disconnect(&mut self) {
        if self.sender.client.generation == NOBODY {
            return;
        }
        self.log(|| "sender: is disconnected".into());
        for request_id in std::mem::take(&mut self.sender.client).in_flight {
            self.report_result(request_id, PublishResult::Unknown { detail: "the connection was lost".into() });
        }
        self.on_connection_changed();
        let delay = self.rng.between(50, 500);
        self.after(delay, self.sender.process, Self::connect);
    }

    /// Returns `None` if the stream is missing, or if a replica other than the leader has responded.
    pub(super) fn stream_info(&mut self) -> Option<StreamInfo> {
        let stream = self.server.stream.as_ref()?;
        let server_run = self.settings.shows_restarts.then(|| self.server.process.to_string());
        let store = StoreState { server_run, is_remote: false, gaps: stream.gaps() };
        let info = StreamInfo { created: stream.created.clone(), last_seq: stream.last_seq, store };
        let is_from_leader = self.now >= self.server.has_empty_replica_until || self.rng.one_in(4);
        if is_from_leader {
            return Some(info);
        }
        (self.bug == Some(InjectedBug::TrustsFollower)).then_some(StreamInfo { last_seq: 0, ..info })
    }

    pub(super) fn check_stream(&mut self) {
        self.forget_acks();
        self.request_probe();
    }

    pub(super) fn forget_acks(&mut self) {
        self.sender.client.acked.forget();
    }

    pub(super) fn request_probe(&mut self) {
        let delay = self.rng.between(1, 100);
        self.schedule_probe(delay);
    }

    fn schedule_probe(&mut self, delay: Millis) {
        let at = self.now + delay;
        let client = &mut self.sender.client;
        if client.generation == NOBODY || client.next_probe_at.is_some_and(|pending| pending <= at) {
            return;
        }
        client.next_probe_at = Some(at);
        self.after(delay, self.sender.client.generation, move |simulator| {
            if simulator.sender.client.next_probe_at.take_if(|pending| *pending == at).is_some() {
                simulator.probe();
            }
        });
    }

    fn probe(&mut self) {
        let may_create = self.sender.client.capabilities.is_none() && !self.sender.is_paused;
        if self.server.stream.is_none() && may_create {
            self.log(|| "sender: creates the stream".into());
            self.server.create_stream(self.server_time());
        }
        let info = self.stream_info();
        let client = &mut self.sender.client;
        if let Some(info) = &info {
            let is_recreated = *client.stream_created.get_or_insert_with(|| info.created.clone()) != info.created;
            if is_recreated || info.last_seq < client.known_seq {
                return self.disconnect();
            }
            client.known_seq = info.last_seq;
        }
        let is_usable = info.is_some();
        client.capabilities = info.map(capabilities);
        for request_id in std::mem::take(&mut client.no_responders) {
            self.complete(request_id, error_codes::no_responders(is_usable));
        }
        self.schedule_probe(if is_usable { REFRESH_INTERVAL } else { PROBE_INTERVAL });
        self.on_connection_changed();
    }

    pub(super) fn publish(&mut self, generation: u64, requests: Vec<PublishRequest>) {
        for PublishRequest { request_id, mut messages } in requests {
            let client = &mut self.sender.client;
            if client.generation != generation || client.capabilities.is_none() {
                self.report_result(request_id, PublishResult::NotSent);
                continue;
            }
            client.in_flight.insert(request_id);
            client.last_arrival = client.last_arrival.max(self.now + self.rng.between(1, 10));
            let delay = client.last_arrival - self.now;
            let message = messages.remove(0);
            let checked = client.stream_created.clone();
            let server = self.server.process;
            // A message that was sent arrives even if its connection has ended.
            self.after(delay, server, move |simulator| {
                simulator.perform(EffectKind::Publish, server, |simulator| {
                    simulator.receive(generation, checked, request_id, &message);
                });
            });
            self.after(ACK_WAIT, generation, move |simulator| simulator.expire(request_id));
        }
    }

    /// Handles a publish on the server. `checked` is the creation time of the stream that the sender expects.
    fn receive(&mut self, generation: u64, checked: Option<String>, request_id: RequestId, message: &WireMessage) {
        let reply = self.server.publish(message, self.server_time());
        self.log(|| format!("server: {} -> {reply:?}", message.head.msg_id()));
        if let (Reply::Stored(seq), Some(stream)) = (reply, &self.server.stream) {
            let is_unchecked = checked.as_ref() != Some(&stream.created);
            self.oracle.on_stored(stream, seq, is_unchecked, self.now);
            self.request_pull();
        }
        if self.server.acks_to_lose > 0 {
            self.server.acks_to_lose -= 1;
            return;
        }
        self.soon(generation, move |simulator| simulator.on_reply(request_id, reply));
    }

    fn on_reply(&mut self, request_id: RequestId, reply: Reply) {
        let client = &mut self.sender.client;
        let (stream_seq, duplicate) = match reply {
            Reply::Stored(seq) => (seq, DuplicateStatus::New),
            Reply::Duplicate(seq) => (seq, DuplicateStatus::Verified),
            Reply::NoResponders => {
                client.no_responders.push(request_id);
                return self.check_stream();
            }
        };
        let may_have_restarted = duplicate == DuplicateStatus::New && stream_seq <= client.known_seq;
        client.known_seq = client.known_seq.max(stream_seq);
        if duplicate == DuplicateStatus::New {
            client.acked.record(stream_seq, 1);
        }
        if may_have_restarted {
            self.request_probe();
        }
        self.step_gate(GateInput::Acked(stream_seq));
        self.complete(request_id, PublishResult::Stored { stream_seq, duplicate });
    }

    fn expire(&mut self, request_id: RequestId) {
        if self.sender.client.in_flight.contains(&request_id) {
            self.complete(request_id, PublishResult::Unknown { detail: "no ack".into() });
            self.request_probe();
        }
    }

    fn complete(&mut self, request_id: RequestId, result: PublishResult) {
        if self.sender.client.in_flight.remove(&request_id) {
            self.report_result(request_id, result);
        }
    }

    fn report_result(&mut self, request_id: RequestId, result: PublishResult) {
        let completion = PublishCompletion { request_id, result, stream: STREAM.into() };
        self.reply(PublisherInput::PublishCompleted(vec![completion]));
    }

    pub(super) fn look_up(&mut self, groups: Vec<(RequestId, usize)>, lookups: Vec<LookupRequest>) {
        let generation = self.sender.client.generation;
        self.perform_soon(EffectKind::LookUp, self.sender.process, move |simulator| {
            let is_connected = generation != NOBODY && generation == simulator.sender.client.generation;
            let response = if is_connected { simulator.search(&lookups) } else { None };
            simulator.log(|| {
                let ids = Vec::from_iter(lookups.iter().map(|lookup| (&lookup.msg_id, lookup.lower_bound)));
                format!("sender: looks up {ids:?} -> {:?}", response.as_ref().map(|response| &response.results))
            });
            if let Some(highest) = response.as_ref().and_then(LookupResponse::highest_stored) {
                simulator.step_gate(GateInput::Acked(highest));
            }
            let response = response.ok_or_else(|| LookupError("the stream's leader has not responded".into()));
            simulator.reply(PublisherInput::LookupCompleted(groups, response));
        });
    }

    fn search(&mut self, lookups: &[LookupRequest]) -> Option<LookupResponse> {
        let info = self.stream_info()?;
        let Client { index: cached, acked, .. } = &mut self.sender.client;
        let was_truncated = info.last_seq < cached.as_ref().map_or(0, SearchIndex::highest).max(acked.highest());
        if was_truncated {
            acked.forget();
        }
        if may_skip_acked(lookups) {
            acked.begin(&info.created);
        }
        if self.bug == Some(InjectedBug::AssumesAcks) {
            acked.record(info.last_seq, info.last_seq.saturating_sub(acked.highest()));
        }
        cached.take_if(|index| was_truncated || !index.applies_to(&info.created, lookups));
        let index = cached.get_or_insert_with(|| SearchIndex::new(&info.created, lookups));
        let mut search = StreamSearch::new(&info.created, info.last_seq, lookups);
        search.resume(index);
        run_search(&mut search, index, acked, self.server.stream.as_ref()?);
        let mut results = search.results().to_vec();
        self.corrupt_lookup_results(lookups, &mut results);
        Some(LookupResponse { stream: STREAM.into(), stream_created: info.created, results })
    }
}

fn run_search(search: &mut StreamSearch<'_>, index: &mut SearchIndex, acked: &AckedRanges, stream: &Stream) {
    const PAGE: u64 = 4;
    loop {
        match search.step(index, acked) {
            SearchStep::Done => return,
            SearchStep::Fetch(locations) => {
                for MessageLocation { stream_seq, .. } in locations {
                    if let Some(message) = stream.messages.get(&stream_seq) {
                        search.compare(stream_seq, &message.msg_id, &message.inbound.payload);
                    }
                    search.dismiss(stream_seq);
                }
            }
            SearchStep::Scan(gap) => {
                let page = *gap.start()..(gap.start() + PAGE).min(gap.end() + 1);
                for (&stream_seq, message) in stream.messages.range(page.clone()) {
                    index.record(&message.msg_id, MessageLocation { stream_seq, size: 0 });
                    search.compare(stream_seq, &message.msg_id, &message.inbound.payload);
                }
                index.cover(page);
            }
        }
    }
}

fn capabilities(StreamInfo { created, last_seq, store }: StreamInfo) -> Arc<StreamCapabilities> {
    Arc::new(StreamCapabilities {
        stream: STREAM.into(),
        created,
        last_seq,
        atomic_batches: false,
        max_batch: 1,
        max_message_bytes: 1 << 20,
        duplicate_window: Duration::from_millis(DUPLICATE_WINDOW.unsigned_abs()),
        server_version: "2.15.1".into(),
        replicas: 3,
        replica_shortage: None,
        round_trip: Duration::ZERO,
        store,
    })
}
