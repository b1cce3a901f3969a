//! Checks for the producer programs in `examples/`.
//!
//! Each program places and ships an order, then shows that a rollback and a version conflict produce no event.

use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use outboxd_lab::application;
use outboxd_lab::nats_client::StoredMessage;

/// Returns the path of a file in `examples/`.
pub fn example(path: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("examples").join(path)
}

/// Runs a producer against `database`, checks its output, and returns the id of the order that it created.
pub fn run_producer(program: &mut Command, database: &Path) -> String {
    let output = program.arg(database).stdin(Stdio::null()).output().expect("spawn");
    let stdout = String::from_utf8_lossy(&output.stdout);
    let stderr = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{program:?}: {stdout}{stderr}");
    let lines: Vec<&str> = stdout.lines().collect();
    let [sent, rolled_back, conflict] = lines.as_slice() else {
        panic!("unexpected output from {program:?}: {stdout:?}, {stderr}")
    };
    let order = sent.strip_prefix("sent: order.placed and order.shipped of ").unwrap_or_else(|| panic!("{stdout}"));
    assert!(rolled_back.starts_with("rolled back: ") && rolled_back.ends_with("nor its event exists"), "{stdout}");
    assert_eq!(*conflict, format!("conflict: order {order} is not at version 1 any more; nothing was written"));
    let row = format!("SELECT state || ' ' || version || ' ' || cents FROM orders WHERE order_id = '{order}'");
    assert_eq!(application::query_string(database, &row).expect("query order"), "shipped 2 1250");
    order.to_owned()
}

/// Asserts that the stream contains the two events of each order, in order, and nothing else.
pub fn assert_published(messages: &[StoredMessage], orders: &[String]) {
    for order in orders {
        let order_messages = messages.iter().filter(|m| m.header("Outboxd-Aggregate-Id") == order);
        let events: Vec<String> = order_messages
            .map(|m| format!("{} {}", m.header("ce-type"), m.header("Outboxd-Aggregate-Version")))
            .collect();
        assert_eq!(events, ["order.placed 1", "order.shipped 2"], "{order}");
    }
    assert_eq!(messages.len(), 2 * orders.len());
}
