//! Tests the JetStream broker against real nats-servers. This file holds the shared fixtures.

mod auth;
mod leaf_nodes;
mod lookup;
mod outage;
mod publish;
mod recovery;

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use tokio::sync::mpsc;

use outboxd::config::Config;
use outboxd::daemon::SystemClock;
use outboxd::nats::{JetStream, PublishSettings};
use outboxd::ports::{
    Broker, ConnectionState, LookupError, LookupRequest, LookupResult, Message, PublishCompletion, PublishRequest,
    PublishSender, StreamCapabilities,
};
use outboxd_event::jetstream::head::MessageHead;
use outboxd_event::jetstream::subject::SubjectTemplate;
use outboxd_event::jetstream::types::{DuplicateStatus, ErrorClass, PublishResult};
use outboxd_lab::nats_client::Client;
use outboxd_lab::server::{NatsServer, ServerOptions};
use outboxd_lab::wait;
use outboxd_lab::workdir::Workdir;

/// The timeout for anything that should happen immediately, allowing for a busy machine.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(60);

/// Returns the default settings for this address, with a long `ack_wait` so that a slow machine causes no timeouts.
pub(crate) fn settings(url: &str) -> PublishSettings {
    let config = Config::default();
    let template = SubjectTemplate::parse(&config.relay.subject).expect("a template");
    let mut nats = config.nats;
    nats.urls = vec![url.to_owned()];
    PublishSettings {
        nats,
        stream: config.stream,
        ack_wait: Duration::from_secs(20),
        lease: config.relay.lease,
        subject: config.relay.subject,
        has_relay: true,
        covers_subjects: Arc::new(move |subjects| template.covered_by(subjects, "")),
    }
}

/// A broker with one sender, whose results it collects.
pub(crate) struct TestBroker {
    pub(crate) broker: JetStream,
    sender: Box<dyn PublishSender>,
    completions: mpsc::UnboundedReceiver<Vec<PublishCompletion>>,
    results: BTreeMap<u64, PublishResult>,
    runtime: tokio::runtime::Runtime,
}

impl TestBroker {
    pub(crate) fn start(settings: PublishSettings) -> Self {
        let broker = JetStream::start(settings, Arc::new(SystemClock), Arc::new(|| Some(false))).expect("a thread");
        let (sink, completions) = mpsc::unbounded_channel();
        let sender = broker.sender(Arc::new(move |completions| drop(sink.send(completions))));
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().expect("a runtime");
        Self { broker, sender, completions, results: BTreeMap::new(), runtime }
    }

    /// Starts a broker and waits until it can publish.
    pub(crate) fn connected(settings: PublishSettings) -> Self {
        let fixture = Self::start(settings);
        fixture.await_up();
        fixture
    }

    /// Connects to a stream that an earlier broker has created. The response to `STREAM.CREATE` names no leader, so the
    /// state of the broker that creates a stream changes at its next stream check.
    pub(crate) fn connected_to_existing_stream(settings: PublishSettings) -> Self {
        drop(Self::connected(settings.clone()));
        Self::connected(settings)
    }

    pub(crate) fn state(&self) -> ConnectionState {
        self.broker.connection_state().borrow().clone()
    }

    pub(crate) fn await_state(&self, what: &str, predicate: impl Fn(&ConnectionState) -> bool) -> ConnectionState {
        wait::until(what, TIMEOUT, || {
            let link = self.state();
            if predicate(&link) { Ok(link) } else { Err(format!("{link:?}")) }
        })
        .unwrap_or_else(|timeout| panic!("{timeout}"))
    }

    pub(crate) fn await_up(&self) -> Arc<StreamCapabilities> {
        self.await_state("connected", |link| link.capabilities().is_some()).capabilities().expect("up").clone()
    }

    /// Waits until the broker is connected but cannot publish, for a reason that contains `text`.
    pub(crate) fn await_unusable(&self, text: &str) {
        self.await_state(&format!("unusable: {text}"), |link| match link {
            ConnectionState::Unusable { reason, .. } => reason.contains(text),
            ConnectionState::Down { .. } | ConnectionState::Up { .. } => false,
        });
    }

    /// Waits until an outage whose reason contains `text` is reported. Publishing may already have resumed on
    /// probation.
    pub(crate) fn await_outage(&self, text: &str) {
        self.await_state(&format!("an outage: {text}"), |link| {
            link.is_connected() && link.outage().is_some_and(|outage| outage.reason.contains(text))
        });
    }

    /// Waits until the broker is disconnected for a reason that contains `text`.
    pub(crate) fn await_down(&self, text: &str) {
        self.await_state(&format!("disconnected: {text}"), |link| match link {
            ConnectionState::Down { reason, .. } => reason.contains(text),
            ConnectionState::Unusable { .. } | ConnectionState::Up { .. } => false,
        });
    }

    pub(crate) fn submit(&mut self, ticket: u64, message: Message) {
        self.submit_batch(ticket, vec![message]);
    }

    pub(crate) fn submit_batch(&mut self, request_id: u64, messages: Vec<Message>) {
        self.submit_all(vec![PublishRequest { request_id, messages: messages.into() }]);
    }

    pub(crate) fn submit_all(&mut self, requests: Vec<PublishRequest>) {
        let over = if let ConnectionState::Up { generation, .. } = self.state() { generation } else { 0 };
        self.sender.send(over, requests);
    }

    /// Collects the results that have arrived. Panics if a request completes twice.
    fn collect(&mut self) {
        while let Ok(group) = self.completions.try_recv() {
            assert!(!group.is_empty(), "an empty group of results");
            for PublishCompletion { request_id: ticket, result: outcome, stream: _ } in group {
                let previous = self.results.insert(ticket, outcome.clone());
                assert!(previous.is_none(), "request {ticket} completed twice: {previous:?}, then {outcome:?}");
            }
        }
    }

    /// Waits for the result of a request.
    pub(crate) fn result(&mut self, ticket: u64) -> PublishResult {
        wait::until(format!("the result of request {ticket}"), TIMEOUT, || {
            self.collect();
            self.results.get(&ticket).cloned().ok_or_else(|| format!("{:?}", self.results.keys()))
        })
        .unwrap_or_else(|timeout| panic!("{timeout}"))
    }

    /// Returns all results so far.
    pub(crate) fn results(&mut self) -> &BTreeMap<u64, PublishResult> {
        self.collect();
        &self.results
    }

    /// Waits until `count` requests have completed.
    pub(crate) fn await_results(&mut self, count: usize) -> &BTreeMap<u64, PublishResult> {
        wait::until(format!("{count} results"), TIMEOUT, || {
            self.collect();
            if self.results.len() >= count { Ok(()) } else { Err(self.results.len()) }
        })
        .unwrap_or_else(|timeout| panic!("{timeout}"));
        &self.results
    }

    /// Publishes one message and returns its result.
    pub(crate) fn send(&mut self, ticket: u64, message: Message) -> PublishResult {
        self.submit(ticket, message);
        self.result(ticket)
    }

    /// Runs a lookup. Requests without a stream creation time refer to the current stream.
    pub(crate) fn look_up(&self, mut requests: Vec<LookupRequest>) -> Result<Vec<LookupResult>, LookupError> {
        if let Some(topology) = self.state().capabilities() {
            let unnamed = requests.iter_mut().filter(|request| request.stream_created.is_empty());
            unnamed.for_each(|request| request.stream_created.clone_from(&topology.created));
        }
        self.runtime.block_on(self.broker.look_up(requests)).map(|found| found.results)
    }

    pub(crate) fn reconfigure(&self, settings: PublishSettings) -> Result<(), String> {
        self.runtime.block_on(self.broker.reconfigure(settings)).map_err(|e| e.to_string())
    }
}

/// A server and its directory. The server is declared first so that it is dropped first.
pub(crate) struct TestServer {
    pub(crate) server: NatsServer,
    dir: Workdir,
}

impl TestServer {
    pub(crate) fn new() -> Self {
        Self::with_config("")
    }

    /// Starts a server with additional configuration.
    pub(crate) fn with_config(extra: &str) -> Self {
        Self::with_options(ServerOptions { extra: extra.to_owned(), ..ServerOptions::default() })
    }

    /// Starts a server with these options.
    pub(crate) fn with_options(plan: ServerOptions) -> Self {
        let dir = Workdir::new("jetstream").expect("a directory");
        let server = NatsServer::start_with_options(&dir.path().join("nats"), plan).expect("a nats-server");
        Self { server, dir }
    }

    pub(crate) fn path(&self) -> &Path {
        self.dir.path()
    }

    pub(crate) fn settings(&self) -> PublishSettings {
        settings(&self.server.url())
    }

    pub(crate) fn client(&self) -> Client {
        Client::connect(&self.server.url()).expect("a client")
    }

    /// Creates the stream as an operator would, with the configuration adjusted by `change`.
    pub(crate) fn create_stream(&self, change: impl FnOnce(&mut async_nats::jetstream::stream::Config)) {
        self.client().create_stream("EVENTS", &["events.>"], change).expect("a stream");
    }

    /// Deletes the stream, and waits until its files are gone too: nats-server removes them later, and a stream that is
    /// re-created meanwhile has the old messages.
    pub(crate) fn delete_stream(&self) {
        self.client().delete_stream("EVENTS").expect("deleted");
        let dir = self.path().join("nats/store/jetstream/$G/streams/EVENTS");
        wait::until("the files of the stream are gone", TIMEOUT, || match dir.exists() {
            true => Err(format!("{} is still there", dir.display())),
            false => Ok(()),
        })
        .unwrap_or_else(|timeout| panic!("{timeout}"));
    }

    /// Writes a file in the server's directory and returns its path.
    pub(crate) fn write_file(&self, name: &str, contents: &str) -> std::path::PathBuf {
        let path = self.path().join(name);
        std::fs::write(&path, contents).expect("written");
        path
    }
}

/// Returns a message for `aggregate` with the ID `s:{id}`.
pub(crate) fn message(aggregate: &str, id: &str, payload: &str) -> Message {
    let mut head = MessageHead::new(&format!("events.asset.{aggregate}.updated"), &format!("s:{id}"), 0);
    head.push("ce-id", id).expect("a legal id");
    head.push("Outboxd-Seq", "1").expect("a number");
    let payload = Bytes::copy_from_slice(payload.as_bytes());
    Message { head, event: payload.clone(), payload }
}

pub(crate) fn lookup_request(message: &Message, lower_bound: u64) -> LookupRequest {
    LookupRequest {
        refill: None,
        attempts: Default::default(),
        subjects: vec![message.head.subject().to_owned()],
        msg_id: message.head.msg_id().to_owned(),
        payload: message.event.clone(),
        lower_bound,
        stream_created: String::new(),
    }
}

pub(crate) fn stored(stream_seq: u64) -> PublishResult {
    PublishResult::Stored { stream_seq, duplicate: DuplicateStatus::New }
}

/// Returns the class, code and detail of a rejection.
pub(crate) fn rejection(outcome: &PublishResult) -> (ErrorClass, u32, &str) {
    match outcome {
        PublishResult::Rejected { class, code, detail } => (*class, *code, detail.as_str()),
        other => panic!("not rejected: {other:?}"),
    }
}
