//! The programs of `examples/`, each with the packages that it asks for, against a real daemon and a real nats-server.
//! Needs sqlite3, Python with pip, Node.js from 20 on with npm and a C++ compiler (better-sqlite3 is built where no finished
//! one can be fetched), and Debian's packages of Go and mattn/go-sqlite3.

use std::fs::File;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use outboxd_lab::application;
use outboxd_lab::node::Node;
use outboxd_lab::process::{Process, write_script};

use super::support::orders::{assert_sent, example, order_of};
use super::support::{World, await_published, eventually, executable, s};

/// What the Python programs import; pinned, so that a new version is met on purpose.
const PYTHON_PACKAGES: [&str; 2] = ["nats-py==2.17.0", "SQLAlchemy==2.1.10"];

fn run(command: &mut Command) {
    let done = command.stdin(Stdio::null()).output().expect("it starts");
    let said = [&done.stdout[..], &done.stderr[..]].map(String::from_utf8_lossy).concat();
    assert!(done.status.success(), "{command:?}: {said}");
}

/// A folder of packages that outlives the run. One test at a time fills it, also where each is a process of its own.
pub(crate) fn packages(name: &str, wanted: &str, install: impl FnOnce(&Path)) -> PathBuf {
    let parent = Path::new(env!("CARGO_TARGET_TMPDIR"));
    let lock = File::create(parent.join(format!("{name}.lock"))).expect("a lock file");
    lock.lock().expect("locked");
    let home = parent.join(name);
    let complete = home.join("complete");
    if std::fs::read_to_string(&complete).is_ok_and(|there| there == wanted) {
        return home;
    }
    std::fs::create_dir_all(&home).expect("a folder");
    install(&home);
    std::fs::write(complete, wanted).expect("written");
    home
}

/// The programs of a virtual environment with these packages. It has no pip of its own, which would take seconds to install.
pub(crate) fn python_with(name: &str, wanted: &[&str]) -> PathBuf {
    let home = packages(name, &wanted.join(" "), |home| {
        run(Command::new("python3").args(["-m", "venv", "--clear", "--without-pip"]).arg(home));
        // most of their modules are never imported
        let install = ["install", "--quiet", "--no-compile", "--disable-pip-version-check"];
        run(Command::new("python3").args(["-m", "pip", "--python"]).arg(home).args(install).args(wanted));
    });
    home.join("bin")
}

fn python() -> PathBuf {
    python_with("examples-python", &PYTHON_PACKAGES).join("python")
}

/// A folder in which programs of Node.js find what `npm install` makes of the examples' package.
pub(crate) fn node_programs() -> PathBuf {
    let package = std::fs::read_to_string(example("node/package.json")).expect("package.json");
    packages("examples-node", &package, |home| {
        std::fs::write(home.join("package.json"), &package).expect("written");
        // SQLite's C code takes a minute at -O3, and a quarter of that for its warnings; nothing here measures its speed
        let npm = ["install", "--no-audit", "--no-fund", "--loglevel", "error"];
        run(Command::new("npm")
            .args(npm)
            .env("CFLAGS", "-O0 -Wno-misleading-indentation")
            .env("CXXFLAGS", "-O0")
            .current_dir(home));
    })
}

/// A folder with a `go` that takes the packages of Debian instead of downloads.
pub(crate) fn go() -> PathBuf {
    const WRAPPER: &str = r#"#!/bin/sh
case $1 in mod | get) exit 0 ;; esac
here=$(dirname "$0")
export GO111MODULE=off GOPATH=/usr/share/gocode GOCACHE="$here/cache" GOFLAGS=-tags=libsqlite3
exec /usr/bin/go "$@"
"#;
    packages("examples-go", WRAPPER, |home| write_script(&home.join("go"), WRAPPER).expect("written"))
}

/// `examples/shell/sales.toml` as its first lines tell to use it.
fn sql_consumer(world: &World) -> Node {
    let mut node = Node::new(&executable(), world.path(), "sales-sql", &world.nats.url()).expect("a node");
    let config = std::fs::read_to_string(example("shell/sales.toml")).expect("sales.toml");
    let config = config.replace("nats://127.0.0.1:4222", &world.nats.url()).replace("sales.db", "app.db");
    node.write_config_text(&config).expect("written");
    node.init(&[]).expect("db init");
    let command = config.lines().find_map(|l| l.strip_prefix("#   sqlite3 ")).expect("a command that makes the table");
    run(Command::new("sh").args(["-c", &format!("sqlite3 {command}")]).current_dir(node.dir()));
    node.spawn().expect("started");
    node
}

/// Waits until Ann has bought for so much, by this database.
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
fn every_language_sends_what_it_commits_and_every_consumer_applies_it_once() {
    let (python, node_programs) = (python(), node_programs());
    for program in ["orders.js", "sales.js"] {
        std::fs::copy(example("node").join(program), node_programs.join(program)).expect("copied");
    }
    let world = World::new();
    let mut shop = world.node("shop");
    shop.start().expect("up");
    let database = shop.database();
    let orders = [
        order_of(Command::new("python3").arg(example("python/orders.py")), &database),
        order_of(Command::new(&python).arg(example("python/orders_sqlalchemy.py")), &database),
        order_of(Command::new("node").arg(node_programs.join("orders.js")), &database),
        order_of(Command::new(go().join("go")).arg("run").arg(example("go/orders.go")), &database),
        order_of(Command::new("sh").arg(example("shell/orders.sh")), &database),
    ];
    await_published(&shop, 2 * orders.len(), s(20));
    let client = world.client();
    let messages = client.messages("EVENTS").expect("the stream");
    assert_sent(&messages, &orders);

    let consumer = |name: &str, command: &mut Command| {
        let database = world.path().join(name);
        let log = std::fs::File::create(database.with_extension("log")).expect("a log");
        command.arg(&database).arg(world.nats.url()).stdin(Stdio::null()).stdout(log);
        (Process::spawn(command, name).expect("started"), database)
    };
    let (_python, by_python) = consumer("python.db", Command::new(&python).arg(example("python/sales.py")));
    let (_node, by_node) = consumer("node.db", Command::new("node").arg(node_programs.join("sales.js")));
    let by_sql = sql_consumer(&world);
    // the shell's customer is another Ann
    let ann = |database: &Path, count: i64| await_sales(database, count * 1250);
    for database in [&by_python, &by_node, &by_sql.database()] {
        ann(database, 4);
    }

    // the first sale comes again under another sequence, and after it a new one
    let first = &messages[0];
    let headers: Vec<(&str, &str)> =
        first.headers.iter().filter(|(n, _)| *n != "Nats-Msg-Id").map(|(n, v)| (n.as_str(), v.as_str())).collect();
    client.publish(&first.subject, &headers, &first.payload).expect("published");
    order_of(Command::new("python3").arg(example("python/orders.py")), &database);
    for database in [&by_python, &by_node, &by_sql.database()] {
        ann(database, 5);
    }
    for log in [by_python.with_extension("log"), by_node.with_extension("log")] {
        let said = std::fs::read_to_string(&log).expect("a log");
        assert_eq!(said.lines().filter(|line| line.ends_with(" known")).count(), 1, "{said}");
    }
    assert_eq!(by_sql.status().expect("a status")["inbox"]["duplicates"], 1);
}

/// `docs/consuming.md`: producers that know nothing of outboxd, and what its inbox makes of them.
#[test]
fn foreign_producers_are_understood() {
    let page =
        std::fs::read_to_string(concat!(env!("CARGO_MANIFEST_DIR"), "/docs/consuming.md")).expect("docs/consuming.md");
    let block = |start: &str| page.split(start).nth(1).and_then(|rest| rest.split("\n```").next()).expect("a block");
    let world = World::new();
    world.client().create_stream("EVENTS", &["events.>"], |_| ()).expect("a stream");
    let code = format!("import asyncio{}", block("```python\nimport asyncio"));
    run(Command::new(python()).args(["-c", &code, &world.nats.url()]));
    let program = node_programs().join("producer.mjs");
    std::fs::write(&program, block("```js\n")).expect("written");
    run(Command::new("node").arg(&program).arg(world.nats.url()));

    let mut hub = world.node("hub");
    hub.add_handler("order.*", "store", "");
    hub.start().expect("up");
    let kept =
        "SELECT group_concat(source || ':' || event_id || ' ' || coalesce(aggregate_id, '-') || ' ' || state, ', ')
        FROM (SELECT * FROM inbox_events ORDER BY event_id)";
    eventually("stored events", s(30), || match application::query_string(&hub.database(), kept) {
        Ok(text) if text == ":ord-18 18 stored, shop:ord-19 - stored" => Ok(()),
        Ok(text) => Err(text),
        Err(error) => Err(error.to_string()),
    });
}
