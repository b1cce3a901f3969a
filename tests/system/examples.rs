//! Runs the programs in `examples/` against a real daemon and nats-server.
//!
//! Requires sqlite3, Python with pip, Node.js 20 or later with npm, a C++ compiler (better-sqlite3 is built from source
//! if no binary can be downloaded), and the Debian packages of Go and mattn/go-sqlite3.

use std::fs::File;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use outboxd_lab::application;
use outboxd_lab::node::Node;
use outboxd_lab::process::{Process, write_script};

use super::support::orders::{assert_published, example, run_producer};
use super::support::{World, await_published, eventually, executable, s};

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

/// Waits until Ann's sales in `database` add up to `cents`.
fn await_sales(database: &Path, cents: i64) {
    eventually(&format!("{cents} cents in {}", database.display()), s(30), || {
        match application::query_i64(database, "SELECT cents FROM sales WHERE customer = 'Ann'") {
            Ok(sum) if sum == cents => Ok(()),
            Ok(sum) => Err(format!("{sum} cents")),
            Err(error) => Err(error.to_string()),
        }
    });
}

#[test]
fn example_producers_publish_and_consumers_apply_once() {
    let (python, node_programs) = (python(), node_programs());
    for program in ["orders.js", "sales.js"] {
        std::fs::copy(example("node").join(program), node_programs.join(program)).expect("copy the example");
    }
    let world = World::new();
    let mut shop = world.node("shop");
    shop.start().expect("start the daemon");
    let database = shop.database();
    let orders = [
        run_producer(Command::new("python3").arg(example("python/orders.py")), &database),
        run_producer(Command::new(&python).arg(example("python/orders_sqlalchemy.py")), &database),
        run_producer(Command::new("node").arg(node_programs.join("orders.js")), &database),
        run_producer(Command::new(go().join("go")).arg("run").arg(example("go/orders.go")), &database),
        run_producer(Command::new("sh").arg(example("shell/orders.sh")), &database),
    ];
    await_published(&shop, 2 * orders.len(), s(20));
    let client = world.client();
    let messages = client.messages("EVENTS").expect("read the stream");
    assert_published(&messages, &orders);

    let consumer = |name: &str, command: &mut Command| {
        let database = world.path().join(name);
        let log = std::fs::File::create(database.with_extension("log")).expect("create the log");
        command.arg(&database).arg(world.nats.url()).stdin(Stdio::null()).stdout(log);
        (Process::spawn(command, name).expect("start the consumer"), database)
    };
    let (_python, python_db) = consumer("python.db", Command::new(&python).arg(example("python/sales.py")));
    let (_node, node_db) = consumer("node.db", Command::new("node").arg(node_programs.join("sales.js")));
    let sql_node = sql_consumer(&world);
    // The shell example uses a different customer name, so its order is not counted.
    let await_orders = |database: &Path, count: i64| await_sales(database, count * 1250);
    for database in [&python_db, &node_db, &sql_node.database()] {
        await_orders(database, 4);
    }

    // Republish the first event under a new stream sequence, then place a new order.
    let first = &messages[0];
    let headers: Vec<(&str, &str)> =
        first.headers.iter().filter(|(n, _)| *n != "Nats-Msg-Id").map(|(n, v)| (n.as_str(), v.as_str())).collect();
    client.publish(&first.subject, &headers, &first.payload).expect("republish the event");
    run_producer(Command::new("python3").arg(example("python/orders.py")), &database);
    for database in [&python_db, &node_db, &sql_node.database()] {
        await_orders(database, 5);
    }
    for log in [python_db.with_extension("log"), node_db.with_extension("log")] {
        let output = std::fs::read_to_string(&log).expect("read the log");
        assert_eq!(output.lines().filter(|line| line.ends_with(" known")).count(), 1, "{output}");
    }
    assert_eq!(sql_node.status().expect("read the status")["inbox"]["duplicates"], 1);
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
    eventually("stored events", s(30), || match application::query_string(&hub.database(), query) {
        Ok(text) if text == ":ord-18 18 stored, shop:ord-19 - stored" => Ok(()),
        Ok(text) => Err(text),
        Err(error) => Err(error.to_string()),
    });
}
