//! Tests the JetStream broker against real nats-servers. This file holds the shared fixtures.

mod auth;
mod domain;
mod outage;
#[path = "../support/proxy.rs"]
#[allow(dead_code, unreachable_pub)]
mod proxy;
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
use outboxd::nats::{JetStream, Settings};
use outboxd::ports::{Broker, Link, Message, Outlet, Report, Shipment, Sought, Topology, Unreadable, Whereabouts};
use outboxd_core::head::Head;
use outboxd_core::relay::decide::{Class, Duplicate, Outcome};
use outboxd_core::subject::Template;
use outboxd_lab::server::{NatsServer, Plan};
use outboxd_lab::stream::Client;
use outboxd_lab::wait;
use outboxd_lab::workdir::Workdir;

/// The timeout for anything that should happen immediately, allowing for a busy machine.
pub(crate) const SOON: Duration = Duration::from_secs(60);

/// Returns the default settings for this address, with a long `ack_wait` so that a slow machine causes no timeouts.
pub(crate) fn settings(url: &str) -> Settings {
    let config = Config::default();
    let template = Template::parse(&config.relay.subject).expect("a template");
    let mut nats = config.nats;
    nats.urls = vec![url.to_owned()];
    Settings {
        nats,
        stream: config.stream,
        ack_wait: Duration::from_secs(20),
        lease: config.relay.lease,
        subject: config.relay.subject,
        covers: Arc::new(move |subjects| template.covered_by(subjects, "")),
    }
}

/// A broker with one sender, whose results it collects.
pub(crate) struct Rig {
    pub(crate) broker: JetStream,
    outlet: Box<dyn Outlet>,
    reports: mpsc::UnboundedReceiver<Vec<Report>>,
    outcomes: BTreeMap<u64, Outcome>,
    runtime: tokio::runtime::Runtime,
}

impl Rig {
    pub(crate) fn start(settings: Settings) -> Self {
        let broker = JetStream::start(settings, Arc::new(SystemClock)).expect("a thread");
        let (sink, reports) = mpsc::unbounded_channel();
        let outlet = broker.outlet(Arc::new(move |reports| drop(sink.send(reports))));
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().expect("a runtime");
        Self { broker, outlet, reports, outcomes: BTreeMap::new(), runtime }
    }

    /// Starts a broker and waits until it can publish.
    pub(crate) fn up(settings: Settings) -> Self {
        let fixture = Self::start(settings);
        fixture.await_up();
        fixture
    }

    pub(crate) fn link(&self) -> Link {
        self.broker.link().borrow().clone()
    }

    pub(crate) fn await_link(&self, what: &str, predicate: impl Fn(&Link) -> bool) -> Link {
        wait::until(what, SOON, || {
            let link = self.link();
            if predicate(&link) { Ok(link) } else { Err(format!("{link:?}")) }
        })
        .unwrap_or_else(|timeout| panic!("{timeout}"))
    }

    pub(crate) fn await_up(&self) -> Arc<Topology> {
        self.await_link("connected", |link| link.topology().is_some()).topology().expect("up").clone()
    }

    /// Waits until the broker is connected but cannot publish, for a reason that contains `text`.
    pub(crate) fn await_unusable(&self, text: &str) {
        self.await_link(&format!("unusable: {text}"), |link| match link {
            Link::Unusable { reason, .. } => reason.contains(text),
            Link::Down { .. } | Link::Up { .. } => false,
        });
    }

    /// Waits until an outage whose reason contains `text` is reported. Publishing may already have resumed on
    /// probation.
    pub(crate) fn await_outage(&self, text: &str) {
        self.await_link(&format!("an outage: {text}"), |link| {
            link.is_connected() && link.outage().is_some_and(|outage| outage.reason.contains(text))
        });
    }

    /// Waits until the broker is disconnected for a reason that contains `text`.
    pub(crate) fn await_down(&self, text: &str) {
        self.await_link(&format!("disconnected: {text}"), |link| match link {
            Link::Down { reason, .. } => reason.contains(text),
            Link::Unusable { .. } | Link::Up { .. } => false,
        });
    }

    pub(crate) fn ship(&mut self, ticket: u64, message: Message) {
        self.ship_run(ticket, vec![message]);
    }

    pub(crate) fn ship_run(&mut self, ticket: u64, messages: Vec<Message>) {
        self.ship_all(vec![Shipment { ticket, messages: messages.into() }]);
    }

    pub(crate) fn ship_all(&mut self, requests: Vec<Shipment>) {
        let over = if let Link::Up { generation, .. } = self.link() { generation } else { 0 };
        self.outlet.ship(over, requests);
    }

    /// Collects the results that have arrived. Panics if a request completes twice.
    fn collect(&mut self) {
        while let Ok(group) = self.reports.try_recv() {
            assert!(!group.is_empty(), "an empty group of results");
            for Report { ticket, outcome, stream: _ } in group {
                let previous = self.outcomes.insert(ticket, outcome.clone());
                assert!(previous.is_none(), "request {ticket} completed twice: {previous:?}, then {outcome:?}");
            }
        }
    }

    /// Waits for the result of a request.
    pub(crate) fn outcome(&mut self, ticket: u64) -> Outcome {
        wait::until(format!("the result of request {ticket}"), SOON, || {
            self.collect();
            self.outcomes.get(&ticket).cloned().ok_or_else(|| format!("{:?}", self.outcomes.keys()))
        })
        .unwrap_or_else(|timeout| panic!("{timeout}"))
    }

    /// Returns all results so far.
    pub(crate) fn outcomes(&mut self) -> &BTreeMap<u64, Outcome> {
        self.collect();
        &self.outcomes
    }

    /// Waits until `count` requests have completed.
    pub(crate) fn await_reports(&mut self, count: usize) -> &BTreeMap<u64, Outcome> {
        wait::until(format!("{count} results"), SOON, || {
            self.collect();
            if self.outcomes.len() >= count { Ok(()) } else { Err(self.outcomes.len()) }
        })
        .unwrap_or_else(|timeout| panic!("{timeout}"));
        &self.outcomes
    }

    /// Publishes one message and returns its result.
    pub(crate) fn send(&mut self, ticket: u64, message: Message) -> Outcome {
        self.ship(ticket, message);
        self.outcome(ticket)
    }

    /// Runs a lookup. Requests without a stream creation time refer to the current stream.
    pub(crate) fn look_up(&self, mut requests: Vec<Sought>) -> Result<Vec<Whereabouts>, Unreadable> {
        if let Some(topology) = self.link().topology() {
            let unnamed = requests.iter_mut().filter(|request| request.stream_created.is_empty());
            unnamed.for_each(|request| request.stream_created.clone_from(&topology.created));
        }
        self.runtime.block_on(self.broker.look_up(requests)).map(|found| found.places)
    }

    pub(crate) fn reconfigure(&self, settings: Settings) -> Result<(), String> {
        self.runtime.block_on(self.broker.reconfigure(settings)).map_err(|e| e.to_string())
    }
}

/// A server and its directory. The server is declared first so that it is dropped first.
pub(crate) struct Site {
    pub(crate) server: NatsServer,
    dir: Workdir,
}

impl Site {
    pub(crate) fn new() -> Self {
        Self::with("")
    }

    /// Starts a server with additional configuration.
    pub(crate) fn with(extra: &str) -> Self {
        Self::planned(Plan { extra: extra.to_owned(), ..Plan::default() })
    }

    /// Starts a server with these options.
    pub(crate) fn planned(plan: Plan) -> Self {
        let dir = Workdir::new("jetstream").expect("a directory");
        let server = NatsServer::start_as(&dir.path().join("nats"), plan).expect("a nats-server");
        Self { server, dir }
    }

    pub(crate) fn path(&self) -> &Path {
        self.dir.path()
    }

    pub(crate) fn settings(&self) -> Settings {
        settings(&self.server.url())
    }

    pub(crate) fn client(&self) -> Client {
        Client::connect(&self.server.url()).expect("a client")
    }

    /// Creates the stream as an operator would, with the configuration adjusted by `change`.
    pub(crate) fn make_stream(&self, change: impl FnOnce(&mut async_nats::jetstream::stream::Config)) {
        self.client().create_stream("EVENTS", &["events.>"], change).expect("a stream");
    }

    /// Deletes the stream, and waits until its files are gone too: nats-server removes them later, and a stream that is
    /// re-created meanwhile has the old messages.
    pub(crate) fn delete_stream(&self) {
        self.client().delete_stream("EVENTS").expect("deleted");
        let dir = self.path().join("nats/store/jetstream/$G/streams/EVENTS");
        wait::until("the files of the stream are gone", SOON, || match dir.exists() {
            true => Err(format!("{} is still there", dir.display())),
            false => Ok(()),
        })
        .unwrap_or_else(|timeout| panic!("{timeout}"));
    }

    /// Writes a file in the server's directory and returns its path.
    pub(crate) fn file(&self, name: &str, contents: &str) -> std::path::PathBuf {
        let path = self.path().join(name);
        std::fs::write(&path, contents).expect("written");
        path
    }
}

/// Returns a message for `aggregate` with the ID `s:{id}`.
pub(crate) fn message(aggregate: &str, id: &str, payload: &str) -> Message {
    let mut head = Head::new(&format!("events.asset.{aggregate}.updated"), &format!("s:{id}"), 0);
    head.push("ce-id", id).expect("a legal id");
    head.push("Outboxd-Seq", "1").expect("a number");
    let payload = Bytes::copy_from_slice(payload.as_bytes());
    Message { head, event: payload.clone(), payload }
}

pub(crate) fn sought(message: &Message, floor: u64) -> Sought {
    Sought {
        subjects: vec![message.head.subject().to_owned()],
        msg_id: message.head.msg_id().to_owned(),
        event: message.event.clone(),
        floor,
        stream_created: String::new(),
    }
}

pub(crate) fn stored(stream_seq: u64) -> Outcome {
    Outcome::Stored { stream_seq, duplicate: Duplicate::No }
}

/// Returns the class, code and detail of a rejection.
pub(crate) fn refusal(outcome: &Outcome) -> (Class, u32, &str) {
    match outcome {
        Outcome::Refused { class, code, detail } => (*class, *code, detail.as_str()),
        other => panic!("not rejected: {other:?}"),
    }
}
