//! The story that every program of `examples/` tells: an order is placed and shipped, a rollback and a conflict send nothing.

use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use outboxd_lab::application;
use outboxd_lab::nats_client::StoredMessage;

/// A file of `examples/`.
pub fn example(path: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("examples").join(path)
}

/// Runs a producer against a database and answers with the id of its order.
pub fn order_of(program: &mut Command, database: &Path) -> String {
    let done = program.arg(database).stdin(Stdio::null()).output().expect("it starts");
    let (said, errors) = (String::from_utf8_lossy(&done.stdout), String::from_utf8_lossy(&done.stderr));
    assert!(done.status.success(), "{program:?}: {said}{errors}");
    let lines: Vec<&str> = said.lines().collect();
    let [sent, rolled_back, conflict] = lines.as_slice() else { panic!("{program:?} says {said:?}, {errors}") };
    let order = sent.strip_prefix("sent: order.placed and order.shipped of ").unwrap_or_else(|| panic!("{said}"));
    assert!(rolled_back.starts_with("rolled back: ") && rolled_back.ends_with("nor its event exists"), "{said}");
    assert_eq!(*conflict, format!("conflict: order {order} is not at version 1 any more; nothing was written"));
    let row = format!("SELECT state || ' ' || version || ' ' || cents FROM orders WHERE order_id = '{order}'");
    assert_eq!(application::query_string(database, &row).expect("the order"), "shipped 2 1250");
    order.to_owned()
}

/// The stream holds the two events of each order, in order, and nothing else.
pub fn assert_sent(messages: &[StoredMessage], orders: &[String]) {
    for order in orders {
        let of_order = messages.iter().filter(|m| m.header("Outboxd-Aggregate-Id") == order);
        let told: Vec<String> =
            of_order.map(|m| format!("{} {}", m.header("ce-type"), m.header("Outboxd-Aggregate-Version"))).collect();
        assert_eq!(told, ["order.placed 1", "order.shipped 2"], "{order}");
    }
    assert_eq!(messages.len(), 2 * orders.len());
}
