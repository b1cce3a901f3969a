//! What the operator commands have in common. The submodules share these helpers through `use super::*`.

#[cfg(target_os = "linux")]
mod bench;
mod refusals;
mod reports;
mod selectors;
mod suggestions;

use std::path::Path;

use outboxd_lab::node::Node;
use outboxd_lab::receiver::{Receiver, Response};
use serde_json::Value;

use crate::support::webhooks::{Site, TIMEOUT, await_webhook};
use crate::support::{await_containing, emit_event, eventually, execute, run_expecting, try_run_json};

/// Commits an event whose aggregate has the ID of the event, and the first part of its type.
fn emit(database: &Path, id: &str, event_type: &str) {
    emit_event(database, id, id, event_type, "{}");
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
    run_expecting(&node, "events list", 0);
    assert!(run_expecting(&node, "config check", 78).contains("no destination"));
    run_expecting(&node, "db uninstall --yes", 0);
}
