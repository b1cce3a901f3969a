//! The work that a daemon does while it is counted. It needs only what older releases have too: the configuration file,
//! the command line and the documented tables.

use std::path::Path;
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use serde::de::IgnoredAny;

use crate::application::{self, EventGenerator, NewEvent};
use crate::nats_client::Client;
use crate::node::Node;
use crate::receiver::{Receiver, Response, SigningSecret};
use crate::server::NatsServer;
use crate::workdir::Workdir;
use crate::{LabError, cannot, ensure, wait};

/// The backlog is that of `outboxd bench`.
const AGGREGATES: usize = 1_000;
const PAYLOAD_BYTES: usize = 300;

const STREAM: &str = "EVENTS";
const DURABLE: &str = "counted";
const WEBHOOK: &str = "counted";
const APPLICATION_FILE: &str = "shop.db";

const TIMEOUT: Duration = Duration::from_secs(600);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

const PUBLISHED: &str = "SELECT count(*) FROM outbox_events WHERE status = 'published'";
const APPLIED: &str = "SELECT coalesce(sum(version), 0) FROM assets";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Workload {
    /// Publishes a backlog to a stream.
    Drain,
    /// Applies a stream's events to the table `assets`.
    Inbox,
    /// Posts a backlog in signed requests of one event.
    Webhook,
    /// Posts a backlog in signed requests of up to 100 events.
    Batches,
    /// Publishes the rows that an application has inserted into a table of another file.
    Capture,
}

impl Workload {
    pub const ALL: [Self; 5] = [Self::Drain, Self::Inbox, Self::Webhook, Self::Batches, Self::Capture];

    pub fn name(self) -> &'static str {
        match self {
            Self::Drain => "drain",
            Self::Inbox => "inbox",
            Self::Webhook => "webhook",
            Self::Batches => "batches",
            Self::Capture => "capture",
        }
    }

    pub(super) fn is_supported(self, executable: &Path) -> Result<bool, LabError> {
        let setup = Setup::new(self, executable)?;
        Ok(setup.node.cli(&["config", "check"])?.code == Some(0))
    }

    /// Prepares `events`, runs the daemon under `counter` until it has delivered them, and stops it.
    ///
    /// The progress is observed at the destination. A reader of the database would make the daemon repeat transactions.
    pub(super) fn run(self, executable: &Path, events: usize, counter: Command) -> Result<(), LabError> {
        let mut setup = Setup::new(self, executable)?;
        let node = &mut setup.node;
        let client = Client::connect(&setup.nats.url())?;
        let posted = count_posted_events(&setup.receiver);
        let mut expected = events as u64;
        match self {
            Self::Drain | Self::Webhook | Self::Batches => {
                application::insert_all(&mut application::open(&node.database())?, &backlog(events))?;
            }
            Self::Inbox => publish(&client, &backlog(events))?,
            Self::Capture => {
                install_capture(node, &client)?;
                insert_orders(node, events)?;
                expected += 1;
            }
        }
        node.spawn_under(counter)?;
        wait_for_count(node, expected, || match self {
            Self::Drain | Self::Capture => client.count(STREAM),
            Self::Webhook | Self::Batches => Ok(posted.load(Ordering::Relaxed)),
            Self::Inbox => count_acknowledged(&client),
        })?;
        node.stop_cleanly()?;
        let recorded = application::query_i64(&node.database(), if self == Self::Inbox { APPLIED } else { PUBLISHED })?;
        ensure(recorded == expected as i64, || format!("the daemon has recorded {recorded} of {expected} events"))
    }
}

/// A configured node and its destinations. The directory is last, so that the processes exit before it is removed.
struct Setup {
    node: Node,
    nats: NatsServer,
    receiver: Receiver,
    _dir: Workdir,
}

impl Setup {
    fn new(workload: Workload, executable: &Path) -> Result<Self, LabError> {
        let dir = Workdir::new("instructions")?;
        let nats = NatsServer::start(&dir.path().join("nats"))?;
        let receiver = Receiver::start()?;
        let mut node = Node::new(executable, dir.path(), "plant-a", &nats.url())?;
        node.init(&["--example"])?;
        match workload {
            Workload::Drain => {}
            Workload::Inbox => {
                node.set("relay.enabled", false).set("inbox.durable", DURABLE).add_handler("*", "assets", "");
            }
            Workload::Webhook => add_webhook(&mut node, &receiver)?,
            Workload::Batches => {
                add_webhook(&mut node, &receiver)?;
                node.set_webhook(WEBHOOK, "batch", 100);
            }
            Workload::Capture => {
                create_orders(&node)?;
                node.set("capture.database", APPLICATION_FILE).set("capture.tables", vec!["orders"]);
            }
        }
        node.write_config()?;
        Ok(Self { node, nats, receiver, _dir: dir })
    }
}

fn add_webhook(node: &mut Node, receiver: &Receiver) -> Result<(), LabError> {
    SigningSecret::generate().write(&node.dir().join("secret"))?;
    node.unset("nats").set("nats.enabled", false);
    node.add_webhook(WEBHOOK, &receiver.url()).set_webhook(WEBHOOK, "secret_file", "secret");
    Ok(())
}

fn backlog(count: usize) -> Vec<NewEvent> {
    EventGenerator::new("asset", AGGREGATES).with_payload_size(PAYLOAD_BYTES).take(count)
}

/// Makes the receiver accept every request, and returns the counter of their events.
fn count_posted_events(receiver: &Receiver) -> Arc<AtomicU64> {
    let posted = Arc::new(AtomicU64::new(0));
    let counter = posted.clone();
    receiver.stop_recording();
    receiver.respond(move |request| {
        let batch = serde_json::from_slice::<Vec<IgnoredAny>>(&request.body);
        counter.fetch_add(batch.map_or(1, |items| items.len() as u64), Ordering::Relaxed);
        Response::ok()
    });
    posted
}

/// Fills the stream as a relay does. A real one adds the headers of atomic batches to a varying share of its messages.
fn publish(client: &Client, events: &[NewEvent]) -> Result<(), LabError> {
    client.create_stream(STREAM, &["events.>"], |_| ())?;
    for (seq, event) in (1_u64..).zip(events) {
        let headers = [
            ("Nats-Msg-Id", &*format!("plant-b:{}", event.event_id)),
            ("ce-specversion", "1.0"),
            ("ce-id", &event.event_id),
            ("ce-source", "plant-b"),
            ("ce-type", &event.event_type),
            ("ce-subject", &event.aggregate_id),
            ("ce-time", "2026-10-07T01:20:00.000Z"),
            ("Content-Type", "application/json"),
            ("Outboxd-Aggregate-Type", &event.aggregate_type),
            ("Outboxd-Aggregate-Id", &event.aggregate_id),
            ("Outboxd-Aggregate-Version", &event.version.to_string()),
            ("Outboxd-Schema-Version", "1"),
            ("Outboxd-Seq", &seq.to_string()),
        ];
        let subject = format!("events.{}.{}", event.event_type, event.aggregate_id);
        client.publish(&subject, &headers, event.payload.as_bytes())?;
    }
    Ok(())
}

fn count_acknowledged(client: &Client) -> Result<u64, LabError> {
    let consumer = client.block_on(client.stream(STREAM)?.consumer_info(DURABLE));
    consumer.map(|consumer| consumer.ack_floor.stream_sequence).map_err(cannot("read the inbox's consumer"))
}

fn create_orders(node: &Node) -> Result<(), LabError> {
    const SQL: &str = "PRAGMA journal_mode = WAL; CREATE TABLE orders (id INTEGER PRIMARY KEY, total REAL,
        quantity INTEGER, customer TEXT, state TEXT, note TEXT, email TEXT, city TEXT)";
    let opened = rusqlite::Connection::open(node.dir().join(APPLICATION_FILE));
    opened.and_then(|conn| conn.execute_batch(SQL)).map_err(cannot("create the application's file"))
}

fn insert_orders(node: &Node, count: usize) -> Result<(), LabError> {
    const SQL: &str = "WITH RECURSIVE numbers (n) AS (SELECT 1 UNION ALL SELECT n + 1 FROM numbers WHERE n < ?1)
        INSERT INTO orders SELECT NULL, 19.99, 3, 'Ann', 'new', 'a note of some length', 'ann@shop.test', 'Oslo'
        FROM numbers";
    let conn = application::open(&node.dir().join(APPLICATION_FILE))?;
    conn.execute(SQL, [count as i64]).map(drop).map_err(cannot("insert the orders"))
}

/// Runs the daemon until it has published one order, which shows that the capture works.
fn install_capture(node: &mut Node, client: &Client) -> Result<(), LabError> {
    const TRIGGERS: &str = "SELECT count(*) FROM sqlite_master WHERE type = 'trigger' AND tbl_name = 'orders'";
    node.start()?;
    let file = node.dir().join(APPLICATION_FILE);
    wait::until("the triggers", TIMEOUT, || ensure(application::query_i64(&file, TRIGGERS)? > 0, || "none yet"))?;
    insert_orders(node, 1)?;
    wait_for_count(node, 1, || client.count(STREAM))?;
    node.stop_cleanly()
}

fn wait_for_count(node: &mut Node, expected: u64, count: impl Fn() -> Result<u64, LabError>) -> Result<(), LabError> {
    let exit = wait::until(format!("{expected} events"), TIMEOUT, || {
        std::thread::sleep(POLL_INTERVAL);
        if let Some(exit) = node.daemon()?.try_wait() {
            return Ok(Some(exit));
        }
        let done = count()?;
        ensure(done >= expected, || format!("{done} are done")).map(|()| None)
    })?;
    ensure(exit.is_none(), || format!("the daemon has exited: {}", node.log()))
}
