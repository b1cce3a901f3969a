//! Tests of the programs in `examples/` that need only Python. The others are run in `tests/system`.

use std::process::Command;

use super::support::orders::{assert_published, example, run_producer};
use super::support::{World, await_published, s};

#[test]
fn python_example_publishes_only_committed_events() {
    let world = World::new();
    let mut node = world.node("shop");
    let python = || run_producer(Command::new("python3").arg(example("python/orders.py")), &node.database());
    let first = python();
    let second = python();
    node.start().expect("start daemon");
    await_published(&node, 4, s(20));
    assert_published(&world.client().messages("EVENTS").expect("read stream"), &[first, second]);
}

/// By default NATS clients stop reconnecting after a while, and a Node.js program then exits with code 0.
#[test]
fn example_consumers_reconnect_indefinitely() {
    for (program, setting) in [
        ("python/sales.py", "max_reconnect_attempts=-1"),
        ("node/sales.js", "maxReconnectAttempts: -1"),
        ("go/sales.go", "nats.MaxReconnects(-1)"),
    ] {
        assert!(std::fs::read_to_string(example(program)).expect("read example").contains(setting), "{program}");
    }
}
