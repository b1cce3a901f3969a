//! The work that a daemon does while it is counted. It needs only what older releases have too: the configuration file,
//! the command line and the documented tables.

use std::path::Path;
use std::process::Command;
use std::time::Duration;

use outboxd_core::sqlite::statements::CachedStatements;

use crate::application::{self, EventGenerator};
use crate::node::Node;
use crate::receiver::{Receiver, SigningSecret};
use crate::server::NatsServer;
use crate::workdir::Workdir;
use crate::{LabError, cannot, ensure, wait};

/// The backlog is that of `outboxd bench`.
const AGGREGATES: usize = 1_000;
const PAYLOAD_BYTES: usize = 300;

const WEBHOOK: &str = "counted";
const APPLICATION_FILE: &str = "shop.db";

const TIMEOUT: Duration = Duration::from_secs(600);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// These queries must be brief, because the daemon repeats a transaction whose commit would disturb a reader.
const PUBLISHED: &str = "SELECT coalesce(max(seq), 0) FROM outbox_events WHERE status = 'published'
    AND NOT EXISTS (SELECT 1 FROM outbox_events WHERE status = 'pending')";
const APPLIED: &str = "SELECT coalesce(sum(processed), 0) FROM outboxd_inbox_position";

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
    pub(super) fn run(self, executable: &Path, events: usize, counter: Command) -> Result<(), LabError> {
        let mut setup = Setup::new(self, executable)?;
        let node = &mut setup.node;
        match self {
            Self::Drain | Self::Webhook | Self::Batches => {
                insert_events(node, events)?;
                node.spawn_under(counter)?;
                wait_for_count(node, PUBLISHED, events)?;
            }
            Self::Inbox => {
                let mut producer = Node::new(executable, setup.dir.path(), "producer", &setup.nats.url())?;
                producer.init(&[])?;
                insert_events(&producer, events)?;
                producer.spawn()?;
                wait_for_count(&mut producer, PUBLISHED, events)?;
                producer.stop_cleanly()?;
                node.spawn_under(counter)?;
                wait_for_count(node, APPLIED, events)?;
            }
            Self::Capture => {
                install_capture(node)?;
                insert_orders(node, events)?;
                node.spawn_under(counter)?;
                wait_for_count(node, PUBLISHED, events + 1)?;
            }
        }
        node.stop_cleanly()
    }
}

/// A configured node and its destinations. `dir` is last, so that the processes exit before it is removed.
struct Setup {
    node: Node,
    nats: NatsServer,
    _receiver: Receiver,
    dir: Workdir,
}

impl Setup {
    fn new(workload: Workload, executable: &Path) -> Result<Self, LabError> {
        let dir = Workdir::new("instructions")?;
        let nats = NatsServer::start(&dir.path().join("nats"))?;
        let receiver = Receiver::start()?;
        receiver.stop_recording();
        let mut node = Node::new(executable, dir.path(), "plant-a", &nats.url())?;
        node.init(&["--example"])?;
        match workload {
            Workload::Drain => {}
            Workload::Inbox => {
                node.set("relay.enabled", false).set("inbox.durable", "counted").add_handler("*", "assets", "");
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
        Ok(Self { node, nats, _receiver: receiver, dir })
    }
}

fn add_webhook(node: &mut Node, receiver: &Receiver) -> Result<(), LabError> {
    SigningSecret::generate().write(&node.dir().join("secret"))?;
    node.unset("nats").set("nats.enabled", false);
    node.add_webhook(WEBHOOK, &receiver.url()).set_webhook(WEBHOOK, "secret_file", "secret");
    Ok(())
}

fn insert_events(node: &Node, count: usize) -> Result<(), LabError> {
    let events = EventGenerator::new("asset", AGGREGATES).with_payload_size(PAYLOAD_BYTES).take(count);
    application::insert_all(&mut application::open(&node.database())?, &events)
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
fn install_capture(node: &mut Node) -> Result<(), LabError> {
    const TRIGGERS: &str = "SELECT count(*) FROM sqlite_master WHERE type = 'trigger' AND tbl_name = 'orders'";
    node.start()?;
    let file = node.dir().join(APPLICATION_FILE);
    wait::until("the triggers", TIMEOUT, || ensure(application::query_i64(&file, TRIGGERS)? > 0, || "none yet"))?;
    insert_orders(node, 1)?;
    wait_for_count(node, PUBLISHED, 1)?;
    node.stop_cleanly()
}

/// Waits until `sql` returns `count` in the node's database. Asking the daemon would add to its counts.
fn wait_for_count(node: &mut Node, sql: &str, count: usize) -> Result<(), LabError> {
    let conn = application::open(&node.database())?;
    let exit = wait::until(format!("{count} events"), TIMEOUT, || {
        std::thread::sleep(POLL_INTERVAL);
        let exit = node.daemon()?.try_wait();
        let done: i64 = conn.fetch_one(sql, [], |row| row.get(0)).map_err(cannot("read the progress"))?;
        ensure(exit.is_some() || done == count as i64, || format!("{done} are done")).map(|()| exit)
    })?;
    ensure(exit.is_none(), || format!("the daemon has exited: {}", node.log()))
}
