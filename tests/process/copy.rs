//! Table copies: `outboxd copy`, `run --copy`, and convergence through crashes.

mod binding;
mod compare;
mod gaps;
mod kills;
mod repair;
mod resync;
mod schema;
mod secrets;
mod tenants;

use outboxd_lab::node::{CommandOutput, Node};
use outboxd_lab::workdir::Workdir;

use super::support::{World, eventually, executable, execute, run, run_args, s};

/// A source with captured tables and a node for its copy. Neither runs a daemon.
struct Pair {
    source: Node,
    copy: Node,
    _dir: Workdir,
}

impl Pair {
    /// Creates the source from a script, and runs `capture add` with each of `captures`.
    fn new(script: &str, captures: &[&[&str]]) -> Self {
        let dir = Workdir::new("copy").expect("a directory");
        let node = |name| Node::new(&executable(), dir.path(), name, "nats://127.0.0.1:1").expect("a node");
        let source = node("site");
        let copy = node("hub");
        source.init(&[]).expect("db init");
        execute(&source, script);
        for arguments in captures {
            run_args(&source, &[&["capture", "add"], *arguments].concat());
        }
        Self { source, copy, _dir: dir }
    }

    /// Runs a subcommand of `copy` on the source's file, with the copy's configuration.
    fn command(&self, name: &str, options: &[&str]) -> CommandOutput {
        self.copy.cli(&[&["copy", name, "../site/app.db"], options].concat()).expect("it ran")
    }

    fn succeeds(&self, name: &str, options: &[&str]) -> String {
        self.command(name, options).ok().expect(name)
    }
}

/// Returns a node whose inbox copies all tables.
fn copy_node(world: &World, name: &str, handler: toml::Table) -> Node {
    let mut node = world.bare_node(name);
    let mut all = toml::toml! { event_type = "*" apply = "table" };
    all.extend(handler);
    node.set("inbox.enabled", true).set("inbox.durable", name).set("inbox.handler", vec![all]);
    node.write_config().expect("written");
    node
}

/// Waits until the output of `copy compare` has `expected`, and returns it.
fn await_comparison(copy: &Node, source: &str, expected: &str) -> String {
    eventually(expected, s(40), || match copy.cli(&["copy", "compare", source]).expect("it ran") {
        output if output.stdout.contains(expected) => Ok(output.stdout),
        output => Err(format!("{}{}{}", output.stdout, output.stderr, copy.log())),
    })
}

#[test]
fn capture_add_backfills_each_table_once() {
    let pair = Pair::new("CREATE TABLE a (id INTEGER PRIMARY KEY); INSERT INTO a VALUES (1), (2)", &[]);
    let add = |table| run_args(&pair.source, &["capture", "add", table, "--backfill"]);
    assert!(add("--all").contains("created 2 events for 1 table"));
    execute(&pair.source, "CREATE TABLE b (id INTEGER PRIMARY KEY); INSERT INTO b VALUES (1)");
    execute(&pair.source, "CREATE TABLE c (id INTEGER PRIMARY KEY); INSERT INTO c VALUES (1), (2), (3)");
    run(&pair.source, "capture add c");
    assert!(add("B").contains("created 1 event for 1 table"));
    assert!(add("--all").contains("created 3 events for 1 table"));
    assert!(add("--all").contains("no table needs a backfill"));
}
