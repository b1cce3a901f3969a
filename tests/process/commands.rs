//! What the operator commands have in common. The submodules share these helpers through `use super::*`.

mod reports;
mod selectors;
mod suggestions;

use std::path::Path;

use outboxd_lab::application;
use outboxd_lab::node::Node;
use outboxd_lab::receiver::{Receiver, Response};
use serde_json::Value;

use crate::support::eventually;
use crate::support::webhooks::{Site, TIMEOUT, await_webhook};

/// Runs a command whose arguments have no spaces, asserts its exit code, and returns both outputs.
#[track_caller]
fn run(node: &Node, command: &str, code: i32) -> String {
    let output = node.cli(&Vec::from_iter(command.split(' '))).expect("the command runs");
    assert_eq!(output.code, Some(code), "{command}: {output:?}");
    output.stdout + &output.stderr
}

#[track_caller]
fn run_json(node: &Node, command: &str) -> Value {
    let output = node.cli(&Vec::from_iter(command.split(' ').chain(["--json"]))).expect("the command runs");
    serde_json::from_str(&output.stdout).unwrap_or_else(|error| panic!("{command}: {error}: {output:?}"))
}

fn sql(database: &Path, statements: &str) {
    application::open(database).expect("the file opens").execute_batch(statements).expect("the statements run");
}

/// Commits an event whose aggregate has the ID of the event, and the first part of its type.
fn emit(database: &Path, id: &str, event_type: &str) {
    let kind = event_type.split('.').next().expect("a type");
    let columns = "event_id, aggregate_type, aggregate_id, event_type, data";
    sql(
        database,
        &format!("INSERT INTO outboxd_emit ({columns}) VALUES ('{id}', '{kind}', '{id}', '{event_type}', '{{}}')"),
    );
}

/// Returns the commands in backticks.
fn suggested(text: &str) -> Vec<&str> {
    text.split('`').skip(1).step_by(2).filter(|quoted| quoted.starts_with("outboxd ")).collect()
}

#[test]
fn only_the_relay_needs_a_destination() {
    let site = Site::new();
    let node = site.node("shop");
    node.write_config().expect("written");
    run(&node, "events list", 0);
    assert!(run(&node, "config check", 78).contains("no destination"));
    run(&node, "db uninstall --yes", 0);
}
