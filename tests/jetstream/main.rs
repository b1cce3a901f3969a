//! The broker on real nats-servers. What its tests share: a server, the broker on it, one outlet whose reports are counted.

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

/// Longest wait for anything that should come at once, on a machine that has much else to do.
pub(crate) const SOON: Duration = Duration::from_secs(60);

/// The defaults of the product against this address; `ack_wait` is long, so that a slow machine is no time-out.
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

/// A broker with one outlet.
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

    /// A rig whose link is up.
    pub(crate) fn up(settings: Settings) -> Self {
        let rig = Self::start(settings);
        rig.await_up();
        rig
    }

    pub(crate) fn link(&self) -> Link {
        self.broker.link().borrow().clone()
    }

    pub(crate) fn await_link(&self, what: &str, wanted: impl Fn(&Link) -> bool) -> Link {
        wait::until(what, SOON, || {
            let link = self.link();
            if wanted(&link) { Ok(link) } else { Err(format!("{link:?}")) }
        })
        .unwrap_or_else(|late| panic!("{late}"))
    }

    pub(crate) fn await_up(&self) -> Arc<Topology> {
        self.await_link("link up", |link| link.topology().is_some()).topology().expect("up").clone()
    }

    /// Waits until publishing cannot work for a reason that contains these words: nothing is sent.
    pub(crate) fn await_unusable(&self, words: &str) {
        self.await_link(&format!("link unusable: {words}"), |link| match link {
            Link::Unusable { reason, .. } => reason.contains(words),
            Link::Down { .. } | Link::Up { .. } => false,
        });
    }

    /// Waits until people are told of an outage with these words. Publishing may be tried again already.
    pub(crate) fn await_outage(&self, words: &str) {
        self.await_link(&format!("told of an outage: {words}"), |link| {
            link.is_connected() && link.outage().is_some_and(|outage| outage.reason.contains(words))
        });
    }

    /// Waits until there is no connection for a reason that contains these words.
    pub(crate) fn await_down(&self, words: &str) {
        self.await_link(&format!("link down: {words}"), |link| match link {
            Link::Down { reason, .. } => reason.contains(words),
            Link::Unusable { .. } | Link::Up { .. } => false,
        });
    }

    pub(crate) fn ship(&mut self, ticket: u64, message: Message) {
        self.ship_run(ticket, vec![message]);
    }

    pub(crate) fn ship_run(&mut self, ticket: u64, messages: Vec<Message>) {
        self.ship_all(vec![Shipment { ticket, messages: messages.into() }]);
    }

    pub(crate) fn ship_all(&mut self, shipments: Vec<Shipment>) {
        let over = if let Link::Up { generation, .. } = self.link() { generation } else { 0 };
        self.outlet.ship(over, shipments);
    }

    /// Takes the reports that have arrived; a ticket that is reported twice fails the test.
    fn collect(&mut self) {
        while let Ok(group) = self.reports.try_recv() {
            assert!(!group.is_empty(), "an empty group of reports");
            for Report { ticket, outcome, stream: _ } in group {
                let before = self.outcomes.insert(ticket, outcome.clone());
                assert!(before.is_none(), "ticket {ticket} reported twice: {before:?}, then {outcome:?}");
            }
        }
    }

    /// The fate of a ticket.
    pub(crate) fn outcome(&mut self, ticket: u64) -> Outcome {
        wait::until(format!("a report on ticket {ticket}"), SOON, || {
            self.collect();
            self.outcomes.get(&ticket).cloned().ok_or_else(|| format!("{:?}", self.outcomes.keys()))
        })
        .unwrap_or_else(|late| panic!("{late}"))
    }

    /// All tickets reported so far.
    pub(crate) fn outcomes(&mut self) -> &BTreeMap<u64, Outcome> {
        self.collect();
        &self.outcomes
    }

    /// Waits until this many tickets are reported.
    pub(crate) fn await_reports(&mut self, wanted: usize) -> &BTreeMap<u64, Outcome> {
        wait::until(format!("{wanted} reports"), SOON, || {
            self.collect();
            if self.outcomes.len() >= wanted { Ok(()) } else { Err(self.outcomes.len()) }
        })
        .unwrap_or_else(|late| panic!("{late}"));
        &self.outcomes
    }

    /// Sends one message and answers its outcome.
    pub(crate) fn send(&mut self, ticket: u64, message: Message) -> Outcome {
        self.ship(ticket, message);
        self.outcome(ticket)
    }

    /// Questions that name no stream are about the one of now.
    pub(crate) fn look_up(&self, mut sought: Vec<Sought>) -> Result<Vec<Whereabouts>, Unreadable> {
        if let Some(topology) = self.link().topology() {
            let unnamed = sought.iter_mut().filter(|question| question.stream_created.is_empty());
            unnamed.for_each(|question| question.stream_created.clone_from(&topology.created));
        }
        self.runtime.block_on(self.broker.look_up(sought)).map(|found| found.places)
    }

    pub(crate) fn reconfigure(&self, settings: Settings) -> Result<(), String> {
        self.runtime.block_on(self.broker.reconfigure(settings)).map_err(|e| e.to_string())
    }
}

/// A folder and a server in it. Fields drop in this order.
pub(crate) struct Site {
    pub(crate) server: NatsServer,
    dir: Workdir,
}

impl Site {
    pub(crate) fn new() -> Self {
        Self::with("")
    }

    /// A server with more lines of configuration.
    pub(crate) fn with(extra: &str) -> Self {
        Self::planned(Plan { extra: extra.to_owned(), ..Plan::default() })
    }

    /// A server that is as the plan says.
    pub(crate) fn planned(plan: Plan) -> Self {
        let dir = Workdir::new("jetstream").expect("a folder");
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

    /// The stream as an operator would make it, changed by `change`.
    pub(crate) fn make_stream(&self, change: impl FnOnce(&mut async_nats::jetstream::stream::Config)) {
        self.client().create_stream("EVENTS", &["events.>"], change).expect("a stream");
    }

    /// Deletes the stream, and waits until its files are gone too: nats-server removes them later, and a stream that is
    /// re-created meanwhile has the old messages.
    pub(crate) fn delete_stream(&self) {
        self.client().delete_stream("EVENTS").expect("deleted");
        let folder = self.path().join("nats/store/jetstream/$G/streams/EVENTS");
        wait::until("the files of the stream are gone", SOON, || match folder.exists() {
            true => Err(format!("{} is still there", folder.display())),
            false => Ok(()),
        })
        .unwrap_or_else(|late| panic!("{late}"));
    }

    /// Writes a file beside the server and answers its path.
    pub(crate) fn file(&self, name: &str, contents: &str) -> std::path::PathBuf {
        let path = self.path().join(name);
        std::fs::write(&path, contents).expect("written");
        path
    }
}

/// A message of aggregate `aggregate` with id `s:{id}`.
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

/// The class, code and words of a refusal.
pub(crate) fn refusal(outcome: &Outcome) -> (Class, u32, &str) {
    match outcome {
        Outcome::Refused { class, code, detail } => (*class, *code, detail.as_str()),
        other => panic!("not refused: {other:?}"),
    }
}
