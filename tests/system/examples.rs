//! Runs the programs in `examples/` against a real daemon and nats-server.
//!
//! Requires sqlite3, Python with pip, Node.js 20 or later with npm, a C++ compiler (better-sqlite3 is built from source
//! if no binary can be downloaded), and the Debian packages of Go, mattn/go-sqlite3 and nats.go.

#[path = "../../examples/rust/sales.rs"]
#[allow(dead_code, unreachable_pub)]
mod sales;

use std::fs::File;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use outboxd_lab::application;
use outboxd_lab::node::Node;
use outboxd_lab::process::{Process, write_script};
use outboxd_lab::server::unused_port;

use super::support::orders::{assert_published, example, run_producer};
use super::support::{World, await_i64, await_published, await_string, eventually, executable, query_i64, s};

/// Dependencies of the Python examples, pinned so that upgrades are deliberate.
const PYTHON_PACKAGES: [&str; 2] = ["nats-py==2.17.0", "SQLAlchemy==2.1.10"];

fn run(command: &mut Command) {
    let output = command.stdin(Stdio::null()).output().expect("run the command");
    let text = [&output.stdout[..], &output.stderr[..]].map(String::from_utf8_lossy).concat();
    assert!(output.status.success(), "{command:?}: {text}");
}

/// Returns a package directory that is cached across test runs, calling `install` if `cache_key` has changed.
///
/// A file lock serializes installations, even if the tests run in separate processes.
pub(crate) fn packages(name: &str, cache_key: &str, install: impl FnOnce(&Path)) -> PathBuf {
    let parent = Path::new(env!("CARGO_TARGET_TMPDIR"));
    let lock = File::create(parent.join(format!("{name}.lock"))).expect("create the lock file");
    lock.lock().expect("lock the package directory");
    let dir = parent.join(name);
    let marker = dir.join("complete");
    if std::fs::read_to_string(&marker).is_ok_and(|installed| installed == cache_key) {
        return dir;
    }
    std::fs::create_dir_all(&dir).expect("create the package directory");
    install(&dir);
    std::fs::write(marker, cache_key).expect("write the marker");
    dir
}

/// Returns the `bin` directory of a virtual environment with the given packages.
///
/// The environment has no pip of its own, which would take seconds to install.
pub(crate) fn python_with(name: &str, requirements: &[&str]) -> PathBuf {
    let dir = packages(name, &requirements.join(" "), |dir| {
        run(Command::new("python3").args(["-m", "venv", "--clear", "--without-pip"]).arg(dir));
        // Skip byte-compiling, because most modules are never imported.
        let install = ["install", "--quiet", "--no-compile", "--disable-pip-version-check"];
        run(Command::new("python3").args(["-m", "pip", "--python"]).arg(dir).args(install).args(requirements));
    });
    dir.join("bin")
}

fn python() -> PathBuf {
    python_with("examples-python", &PYTHON_PACKAGES).join("python")
}

/// Returns a directory in which the dependencies of the Node.js examples are installed.
pub(crate) fn node_programs() -> PathBuf {
    let package = std::fs::read_to_string(example("node/package.json")).expect("read package.json");
    packages("examples-node", &package, |dir| {
        std::fs::write(dir.join("package.json"), &package).expect("write package.json");
        // Compiling SQLite takes a minute at -O3, and its indentation warnings alone take a quarter of that. These
        // tests do not depend on its speed.
        let npm = ["install", "--no-audit", "--no-fund", "--loglevel", "error"];
        run(Command::new("npm")
            .args(npm)
            .env("CFLAGS", "-O0 -Wno-misleading-indentation")
            .env("CXXFLAGS", "-O0")
            .current_dir(dir));
    })
}

/// Returns a directory with a `go` wrapper that uses Debian's packages instead of downloading modules.
pub(crate) fn go() -> PathBuf {
    const WRAPPER: &str = r#"#!/bin/sh
case $1 in mod | get) exit 0 ;; esac
here=$(dirname "$0")
export GO111MODULE=off GOPATH=/usr/share/gocode GOCACHE="$here/cache" GOFLAGS=-tags=libsqlite3
exec /usr/bin/go "$@"
"#;
    packages("examples-go", WRAPPER, |dir| write_script(&dir.join("go"), WRAPPER).expect("write the wrapper"))
}

/// Starts a daemon with `examples/shell/sales.toml`, following the instructions in its header.
fn sql_consumer(world: &World) -> Node {
    let mut node = Node::new(&executable(), world.path(), "sales-sql", &world.nats.url()).expect("create the node");
    let config = std::fs::read_to_string(example("shell/sales.toml")).expect("read sales.toml");
    let config = config.replace("nats://127.0.0.1:4222", &world.nats.url()).replace("sales.db", "app.db");
    node.write_config_text(&config).expect("write the configuration");
    node.init(&[]).expect("db init");
    let command = config.lines().find_map(|l| l.strip_prefix("#   sqlite3 ")).expect("find the sqlite3 command");
    run(Command::new("sh").args(["-c", &format!("sqlite3 {command}")]).current_dir(node.dir()));
    node.spawn().expect("start the daemon");
    node
}

/// Copies a Node.js example into the test's directory, next to its packages, and returns the command that runs it.
fn node_example(world: &World, name: &str) -> Command {
    let dir = world.path().join(name).with_extension("d");
    std::fs::create_dir(&dir).expect("create the directory");
    link_packages(&node_programs(), &dir);
    std::fs::copy(example("node").join(name), dir.join(name)).expect("copy the example");
    let mut command = Command::new("node");
    command.arg(dir.join(name));
    command
}

/// Makes the Node.js packages that are installed in `installed` available in `dir`.
pub(crate) fn link_packages(installed: &Path, dir: &Path) {
    for name in ["node_modules", "package.json"] {
        std::os::unix::fs::symlink(installed.join(name), dir.join(name)).expect("link the packages");
    }
}

/// A running consumer program of `examples/`.
struct Consumer {
    _process: Process,
    database: PathBuf,
}

impl Consumer {
    /// Starts `command` with a new database and `address` as its arguments.
    fn start(world: &World, name: &str, command: &mut Command, address: &str) -> Self {
        let database = world.path().join(name).with_extension("db");
        let log = File::create(database.with_extension("log")).expect("create the log");
        command.arg(&database).arg(address).stdin(Stdio::null());
        command.stdout(log.try_clone().expect("clone the log handle")).stderr(log);
        Self { _process: Process::spawn(command, name).expect("start the consumer"), database }
    }

    /// Starts the programs that read the stream with a NATS client.
    fn start_clients(world: &World) -> Vec<Self> {
        let compiled = world.path().join("sales");
        run(Command::new(go().join("go")).args(["build", "-o"]).arg(&compiled).arg(example("go/sales.go")));
        let url = world.nats.url();
        vec![
            Self::start(world, "python", Command::new(python()).arg(example("python/sales.py")), &url),
            Self::start(world, "node", &mut node_example(world, "sales.js"), &url),
            Self::start(world, "go", &mut Command::new(compiled), &url),
        ]
    }

    /// Waits until the program has printed `outcome` for exactly `count` events.
    fn await_outcomes(&self, outcome: &str, count: usize) {
        eventually(&format!("{count} events {outcome} in {}", self.database.display()), s(30), || {
            let log = std::fs::read_to_string(self.database.with_extension("log")).expect("read the log");
            if log.lines().filter(|line| line.ends_with(outcome)).count() == count { Ok(()) } else { Err(log) }
        });
    }
}

/// Waits until Ann's sales in `database` add up to `cents`.
fn await_sales(database: &Path, cents: i64) {
    await_i64(database, "SELECT cents FROM sales WHERE customer = 'Ann'", cents..=cents, s(30));
}

#[test]
fn example_producers_publish_and_consumers_apply_once() {
    let world = World::new();
    let shop = world.started_node("shop");
    let database = shop.database();
    let orders = [
        run_producer(Command::new("python3").arg(example("python/orders.py")), &database),
        run_producer(Command::new(python()).arg(example("python/orders_sqlalchemy.py")), &database),
        run_producer(&mut node_example(&world, "orders.js"), &database),
        run_producer(Command::new(go().join("go")).arg("run").arg(example("go/orders.go")), &database),
        run_producer(Command::new("sh").arg(example("shell/orders.sh")), &database),
    ];
    await_published(&shop, 2 * orders.len(), s(20));
    let client = world.client();
    let messages = client.messages("EVENTS").expect("read the stream");
    assert_published(&messages, &orders);

    let consumers = Consumer::start_clients(&world);
    let sql_node = sql_consumer(&world);
    let await_orders = |count: i64| {
        consumers.iter().for_each(|consumer| await_sales(&consumer.database, count * 1250));
        await_sales(&sql_node.database(), count * 1250);
    };
    // The shell example uses a different customer name, so its order is not counted.
    await_orders(4);

    // Republish the first event under a new stream sequence, then place a new order.
    let first = &messages[0];
    let headers: Vec<(&str, &str)> =
        first.headers.iter().filter(|(n, _)| *n != "Nats-Msg-Id").map(|(n, v)| (n.as_str(), v.as_str())).collect();
    client.publish(&first.subject, &headers, &first.payload).expect("republish the event");
    run_producer(Command::new("python3").arg(example("python/orders.py")), &database);
    await_orders(5);
    consumers.iter().for_each(|consumer| consumer.await_outcomes("known", 1));
    assert_eq!(sql_node.status().expect("read the status")["inbox"]["duplicates"], 1);
}

/// Valid payloads of `order.placed` that are not a sale.
const OTHER_PAYLOADS: [&str; 8] = [
    "null",
    "[1]",
    "{}",
    r#"{"data":"text"}"#,
    r#"{"data":{"customer":"Ann"}}"#,
    r#"{"data":{"customer":null,"cents":1}}"#,
    r#"{"data":{"customer":["Ann"],"cents":"1"}}"#,
    r#"{"data":{"customer":"Ann","cents":100000000000000000000000000000}}"#,
];

#[test]
fn consumers_skip_events_that_are_not_sales() {
    let world = World::new();
    let mut shop = world.node("shop");
    let address = format!("127.0.0.1:{}", unused_port().expect("find a free port"));
    let mut command = Command::new("python3");
    let receiver = Consumer::start(&world, "webhook", command.arg(example("python/sales_webhook.py")), &address);
    shop.add_webhook("sales", &format!("http://{address}"));
    shop.start().expect("start the daemon");

    let database = application::open(&shop.database()).expect("open the database");
    const EMIT: &str = r#"INSERT INTO outboxd_emit (aggregate_type, aggregate_id, event_type, data)
        VALUES ('order', '42', 'order.placed', '{"total":99}')"#;
    database.execute_batch(EMIT).expect("insert an order without a customer");
    // They share its aggregate, so a consumer that retried one of them would never reach the sale below.
    const INSERT: &str = "INSERT INTO outbox_events (event_id, aggregate_type, aggregate_id, aggregate_version,
        event_type, schema_version, payload_json) VALUES ('other-' || ?1, 'order', '42', ?1, 'order.placed', 1, ?2)";
    for (version, payload) in (2..).zip(OTHER_PAYLOADS) {
        database.execute(INSERT, (version, payload)).expect(payload);
    }
    let not_sales = 1 + OTHER_PAYLOADS.len();
    await_published(&shop, not_sales, s(20));
    // Other programs can publish anything.
    let client = world.client();
    let headers = [("ce-id", "1"), ("ce-source", "other"), ("ce-type", "order.placed")];
    client.publish("events.order.1.placed", &headers, b"\xff").expect("publish a body that is not JSON");
    client.publish("events.order.2.placed", &[], b"").expect("publish a message without headers");
    const SALE: &str = "INSERT INTO outboxd_emit (aggregate_type, aggregate_id, event_type, data)
        VALUES ('order', '42', 'order.placed', json_object('customer', 'Ann', 'cents', 5))";
    database.execute_batch(SALE).expect("insert the sale");

    let clients = Consumer::start_clients(&world);
    let sql_node = sql_consumer(&world);
    let rust_database = world.path().join("rust.db");
    let _embedded = sales::consume(&rust_database, &world.nats.url()).expect("start the Rust example");
    receiver.await_outcomes("skipped", not_sales);
    clients.iter().for_each(|client| client.await_outcomes("skipped", not_sales + 2));
    let programs = clients.iter().chain([&receiver]).map(|consumer| consumer.database.clone());
    for database in programs.chain([sql_node.database(), rust_database]) {
        await_sales(&database, 5);
        assert_eq!(query_i64(&database, "SELECT count(*) FROM sales"), 1);
    }
}

/// Runs the nats-py and nats.js producers of `docs/consuming/other-producers.md`.
#[test]
fn inbox_stores_events_of_other_producers() {
    let page = include_str!("../../docs/consuming/other-producers.md");
    let block = |start: &str| {
        page.split(start).nth(1).and_then(|rest| rest.split("\n```").next()).expect("find the code block")
    };
    let world = World::new();
    world.client().create_stream("EVENTS", &["events.>"], |_| ()).expect("create the stream");
    let code = format!("import asyncio{}", block("```python\nimport asyncio"));
    run(Command::new(python()).args(["-c", &code, &world.nats.url()]));
    let program = node_programs().join("producer.mjs");
    std::fs::write(&program, block("```js\n")).expect("write the producer");
    run(Command::new("node").arg(&program).arg(world.nats.url()));

    let mut hub = world.node("hub");
    hub.add_handler("order.*", "store", "");
    hub.start().expect("start the daemon");
    let query =
        "SELECT group_concat(source || ':' || event_id || ' ' || coalesce(aggregate_id, '-') || ' ' || state, ', ')
        FROM (SELECT * FROM inbox_events ORDER BY event_id)";
    await_string(&hub, query, ":ord-18 18 stored, shop:ord-19 - stored", s(30));
}
