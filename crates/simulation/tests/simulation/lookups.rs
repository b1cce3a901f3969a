//! A daemon's simulated lookups, which drive the real search and its index one page at a time.
//!
//! This mirrors `src/nats/read/lookup.rs`. A search borrows its requests, so each step builds it again from the index.

use std::ops::RangeInclusive;
use std::time::Duration;

use outboxd_event::Millis;
use outboxd_event::jetstream::search::{
    AckedRanges, MessageLocation, SearchIndex, SearchStep, StreamEnd, StreamSearch, is_worth_skipping,
};
use outboxd_event::jetstream::types::{LookupError, LookupRequest, LookupResponse, LookupResult, RequestId};
use outboxd_event::link::TARGET_DELAY;
use outboxd_relay::publisher::state_machine::PublisherInput;

use super::connection::API_TIMEOUT;
use super::injected_bugs;
use super::link::{self, API_RESPONSE_BYTES};
use super::simulator::{START_TIME, SimEvent, Simulator};
use super::stream_model::{StoredMessage, StreamModel, StreamState};

/// How often a long lookup records the end of the stream.
const PROGRESS_INTERVAL: Millis = 20_000;

/// A lookup in progress.
#[derive(Debug)]
pub(crate) struct Lookup {
    connection: u64,
    incarnation: u64,
    groups: Vec<(RequestId, usize)>,
    requests: Vec<LookupRequest>,
    asked_at: Millis,
    /// The stream's state and the server's time, once the server has responded.
    stream: Option<(StreamState, Millis)>,
    /// The page that is on its way.
    page: Option<RangeInclusive<u64>>,
    has_tried_skip: bool,
    reported_at: Millis,
}

enum Progress {
    /// Read this range, or wait for the page of another lookup.
    Scan(RangeInclusive<u64>),
    /// The results, and the bytes of the messages that were fetched for them.
    Done(Vec<LookupResult>, usize),
}

impl Simulator {
    pub(crate) fn look_up(
        &mut self,
        daemon: usize,
        incarnation: u64,
        groups: Vec<(RequestId, usize)>,
        requests: Vec<LookupRequest>,
    ) {
        let connection = self.daemons[daemon].connection.number;
        let delay = if self.faults.silent { API_TIMEOUT } else { self.rng.between(1, 50) };
        let delay = delay + self.send_api_request(daemon, connection);
        let lookup = Lookup {
            connection,
            incarnation,
            groups,
            requests,
            asked_at: self.now,
            stream: None,
            page: None,
            has_tried_skip: false,
            reported_at: self.now,
        };
        self.schedule(delay, SimEvent::Search { daemon, lookup: Box::new(lookup) });
    }

    /// Takes the next step of a lookup.
    pub(crate) fn search(&mut self, daemon: usize, mut lookup: Box<Lookup>) {
        let is_answered = lookup.connection > 0 && !self.faults.silent;
        let Some(open) = self.open_connection(daemon, lookup.connection).filter(|_| is_answered) else {
            return self.finish_lookup(daemon, *lookup, 0, Err(LookupError("the connection was lost".into())));
        };
        let name = open.stream;
        let mut cached = open.index.take();
        let now = self.now;
        let page_len = self.page_len();
        let is_slow = self.link.is_some();
        let stream = &*self.stream_by_name(name);
        let created = stream.state().created;
        let index = lookup.prepare_index(&mut cached, stream, now);
        let is_same_stream = lookup.stream.as_ref().is_some_and(|(state, _)| state.created == created);
        let progress = is_same_stream.then(|| lookup.advance(index, stream, is_slow.then_some(page_len)));
        self.open_connection(daemon, lookup.connection).expect("an open connection").index = cached;
        match progress {
            Some(Progress::Scan(gap)) => self.request_page(daemon, lookup, gap),
            Some(Progress::Done(mut results, bytes)) => {
                let bug = self.bug;
                injected_bugs::compare_current_subject(bug, self.stream_by_name(name), &lookup.requests, &mut results);
                let delay = self.rng.between(1, 50) + self.download_time(API_RESPONSE_BYTES + bytes);
                let response = LookupResponse { stream: name.into(), stream_created: created, results };
                self.finish_lookup(daemon, *lookup, delay, Ok(response));
            }
            None => self.finish_lookup(daemon, *lookup, 0, Err(LookupError("the stream was created again".into()))),
        }
    }

    /// Returns how many messages a lookup reads at a time.
    fn page_len(&self) -> usize {
        self.link.map_or(usize::MAX, |link| link.bytes_in(TARGET_DELAY) / API_RESPONSE_BYTES)
    }

    fn request_page(&mut self, daemon: usize, mut lookup: Box<Lookup>, gap: RangeInclusive<u64>) {
        let now = self.now;
        let len = (gap.end() - gap.start() + 1).min(self.page_len() as u64);
        let page = *gap.start()..=gap.start() + len - 1;
        let name = self.open_connection(daemon, lookup.connection).expect("an open connection").stream;
        let bytes = self.stream_by_name(name).range(page.clone()).map(|(_, message)| scanned_bytes(message)).sum();
        let time = self.link.map_or(0, |link| link.round_trip / 2 + link.transit_time(bytes));
        let open = self.open_connection(daemon, lookup.connection).expect("an open connection");
        let is_free = open.scans_until <= now;
        if is_free {
            open.scans_until = now + time;
            lookup.page = Some(page);
        }
        let delay = open.scans_until - now;
        self.traffic.scanned += if is_free { len } else { 0 };
        self.schedule(delay, SimEvent::Search { daemon, lookup });
    }

    fn finish_lookup(
        &mut self,
        daemon: usize,
        lookup: Lookup,
        delay: Millis,
        response: Result<LookupResponse, LookupError>,
    ) {
        self.send_input(daemon, lookup.incarnation, delay, PublisherInput::LookupCompleted(lookup.groups, response));
    }
}

/// A scan downloads only headers. The model's foreign messages have no body, and count as a typical response.
fn scanned_bytes(message: &StoredMessage) -> usize {
    if message.body.is_empty() { API_RESPONSE_BYTES } else { link::header_bytes(&message.head) }
}

impl Lookup {
    /// Returns an index of the stream that is verified and has the page that has arrived.
    fn prepare_index<'a>(
        &mut self,
        cached: &'a mut Option<SearchIndex>,
        stream: &StreamModel,
        now: Millis,
    ) -> &'a mut SearchIndex {
        let state = stream.state();
        cached.take_if(|index| state.last_seq < index.highest() || !index.applies_to(&state.created, &self.requests));
        let index = cached.get_or_insert_with(|| SearchIndex::new(&state.created, &self.requests));
        if let Some(seq) = index.unverified_seq() {
            index.verify(stream.first_from(seq));
        }
        let server_time = START_TIME + now;
        if self.stream.is_none() || now - self.reported_at >= PROGRESS_INTERVAL {
            let asked_at = if self.stream.is_none() { self.asked_at } else { now };
            index.record_end(StreamEnd { asked_at, last_seq: state.last_seq, server_time });
            self.reported_at = now;
        }
        let created = state.created.clone();
        let (searched, _) = self.stream.get_or_insert((state, server_time));
        if let Some(page) = self.page.take().filter(|_| searched.created == created) {
            for (stored_at, message) in stream.range(page.clone()) {
                index.record(&message.msg_id, MessageLocation { stream_seq: stored_at.stream_seq, size: 0 });
                index.cover_until(*page.start(), stored_at);
            }
            index.cover(*page.start()..page.end() + 1);
        }
        index
    }

    /// Searches as far as the index allows. `slow_page` is the length of a page, if the link limits it.
    fn advance(&mut self, index: &mut SearchIndex, stream: &StreamModel, slow_page: Option<usize>) -> Progress {
        let (state, server_time) = self.stream.as_ref().expect("the stream's state");
        let mut search = StreamSearch::new(&state.created, state.last_seq, &self.requests).started_at(self.asked_at);
        search.resume(index);
        let is_slow =
            |gap: &RangeInclusive<u64>| slow_page.is_some_and(|page| is_worth_skipping(gap.end() - gap.start(), page));
        let mut bytes = 0;
        loop {
            match search.step(index, &AckedRanges::default()) {
                SearchStep::Done => return Progress::Done(search.results().to_vec(), bytes),
                SearchStep::Fetch(locations) => {
                    for MessageLocation { stream_seq, .. } in locations {
                        if let Some(message) = stream.get(stream_seq) {
                            search.compare(stream_seq, &message.msg_id, &message.body);
                            bytes += message.head.byte_len() + message.body.len();
                        }
                        search.dismiss(stream_seq);
                    }
                }
                SearchStep::Scan(gap) if !self.has_tried_skip && is_slow(&gap) => {
                    self.has_tried_skip = true;
                    let window = Duration::from_millis(stream.duplicate_window.unsigned_abs());
                    if let Some(skip) = search.may_skip(window) {
                        let first = stream.first_from(skip.lower_bound + 1);
                        search.try_skip(skip, first.map_or(*server_time, |first| first.millis()), *server_time);
                    }
                }
                SearchStep::Scan(gap) => return Progress::Scan(gap),
            }
        }
    }
}
