//! What a release has stored about webhooks: positions, pauses, and deliveries in every state.

use std::path::Path;

use outboxd_lab::node::Node;
use outboxd_lab::receiver::{Receiver, Response};
use outboxd_lab::workdir::Workdir;

use super::scenario;
use super::{assert_recording_continues, await_rows, recordings};
use crate::support::webhooks::{TIMEOUT, await_webhook};
use crate::support::{emit_event, eventually, executable, execute, query_column, run, try_run_json};

const PART: &str = "webhooks";

const DELIVERIES: &str = "SELECT event_id || ' ' || state || ' ' || attempts
    FROM outboxd_webhook_deliveries JOIN outbox_events USING (seq) WHERE webhook = 'billing' ORDER BY seq";

const RECORDED_DELIVERIES: [&str; 6] = [
    "fails failed 2",
    "behind-failed pending 0",
    "retried pending 1",
    "behind-retried pending 0",
    "scheduled scheduled 0",
    "discarded discarded 0",
];

/// A node without a stream, and the receivers of its webhooks.
struct Shop {
    node: Node,
    billing: Receiver,
    /// Paused by an operator.
    audit: Receiver,
    /// Paused by a 410.
    gone: Receiver,
}

impl Shop {
    fn new(executable: &Path, dir: &Path) -> Self {
        let mut node = scenario::configured(Node::without_nats(executable, dir, "shop").expect("a node"));
        let [billing, audit, gone] = ["billing", "audit", "gone"].map(|name| {
            let receiver = Receiver::start().expect("a receiver");
            node.add_webhook(name, &receiver.url());
            receiver
        });
        node.set_webhook("gone", "event_types", vec!["order.paid"]).write_config().expect("config.toml");
        Self { node, billing, audit, gone }
    }
}

fn emit(node: &Node, id: &str, aggregate: &str, event_type: &str) {
    emit_event(node, id, aggregate, event_type, "{}");
}

fn record(executable: &Path, fixture: &Path) {
    let dir = Workdir::new("released").expect("a directory");
    let Shop { mut node, billing, audit, gone } = Shop::new(executable, dir.path());
    billing.respond(|request| Response::status(if request.event_id() == "delivered" { 204 } else { 422 }));
    gone.always(Response::status(410));
    node.add_webhook("former", &audit.url()).set_webhook("billing", "retry_schedule", vec!["100ms"]);
    run(&node, "db init");
    node.start().expect("daemon starts");
    emit(&node, "delivered", "a", "order.placed");
    await_rows(&node, "SELECT status FROM outbox_events", &["published"]);
    run(&node, "pause --webhook audit");
    run(&node, "pause --webhook former");
    emit(&node, "fails", "b", "order.placed");
    emit(&node, "behind-failed", "b", "order.paid");
    await_rows(&node, DELIVERIES, &RECORDED_DELIVERIES[..2]);
    await_webhook(&node, "gone", "the pause", |webhook| webhook["state"] == "paused");
    node.stop(TIMEOUT).expect("stopped");

    node.remove_webhook("former").set_webhook("billing", "retry_schedule", vec!["1h"]);
    node.start().expect("daemon starts");
    emit(&node, "retried", "c", "order.placed");
    emit(&node, "behind-retried", "c", "order.placed");
    execute(
        &node,
        "INSERT INTO outbox_events (event_id, aggregate_type, aggregate_id, aggregate_version, event_type,
             schema_version, payload_json, available_at)
         VALUES ('scheduled', 'order', 'd', 1, 'order.due', 1, '{}', '2099-01-01 00:00:00')",
    );
    await_rows(&node, DELIVERIES, &RECORDED_DELIVERIES[..5]);
    node.stop(TIMEOUT).expect("stopped");

    emit(&node, "discarded", "e", "order.placed");
    emit(&node, "unsent", "f", "order.placed");
    run(&node, "events discard discarded --webhook billing --reason test");
    execute(&node, "PRAGMA wal_checkpoint(TRUNCATE)");
    scenario::save(fixture, dir.path(), &["shop/app.db"]);
}

fn unpack(fixture: &Path) -> (Workdir, Shop) {
    let dir = Workdir::new("released").expect("a directory");
    scenario::extract(fixture, dir.path());
    let shop = Shop::new(&executable(), dir.path());
    (dir, shop)
}

/// Waits until a receiver has got exactly these events, each once.
fn await_events(receiver: &Receiver, expected: &[&str]) {
    let mut expected = expected.to_vec();
    expected.sort_unstable();
    eventually("the events", TIMEOUT, || {
        let mut ids = receiver.accepted_ids();
        ids.sort_unstable();
        if ids == expected { Ok(()) } else { Err(format!("{ids:?} instead of {expected:?}")) }
    });
}

fn assert_continues(fixture: &Path) {
    let (_dir, Shop { mut node, billing, audit, gone }) = unpack(fixture);
    let stored =
        || scenario::dump(&node.database(), &["outbox_events", "outboxd_webhooks", "outboxd_webhook_deliveries"]);
    let before = stored();
    run(&node, "db migrate");
    run(&node, "db check");
    assert_eq!(stored(), before);
    assert_eq!(query_column(&node, DELIVERIES), RECORDED_DELIVERIES);
    assert!(try_run_json(&node, "events show fails").to_string().contains("HTTP 422"));

    // The retry is due by now, whatever the date of the recording.
    execute(&node, "UPDATE outboxd_webhook_deliveries SET due_at = 1 WHERE state = 'pending' AND attempts > 0");
    node.start().expect("daemon starts");
    await_rows(&node, DELIVERIES, &["fails failed 2", "behind-failed pending 0", "scheduled scheduled 0"]);
    await_events(&billing, &["retried", "behind-retried", "unsent"]);
    for name in ["audit", "gone"] {
        await_webhook(&node, name, "the pause", |webhook| webhook["state"] == "paused");
    }
    assert_eq!(
        query_column(&node, "SELECT type FROM sqlite_master WHERE name = 'outboxd_keep_undelivered'"),
        ["trigger"]
    );
    assert_eq!((audit.requests().len(), gone.requests().len()), (0, 0));

    run(&node, "events retry fails --webhook billing");
    await_events(&billing, &["retried", "behind-retried", "unsent", "fails", "behind-failed"]);
    let ids = billing.accepted_ids();
    let position = |id: &str| ids.iter().position(|other| other == id);
    assert!(position("retried") < position("behind-retried") && position("fails") < position("behind-failed"));

    let since_pause = ["fails", "behind-failed", "retried", "behind-retried", "discarded", "unsent"];
    run(&node, "resume --webhook audit");
    await_events(&audit, &since_pause);
    run(&node, "resume --webhook gone");
    await_events(&gone, &["behind-failed"]);

    // A webhook that returns to the configuration continues at its position.
    let former = Receiver::start().expect("a receiver");
    node.add_webhook("former", &former.url()).write_config().expect("config.toml");
    run(&node, "reload");
    run(&node, "resume --webhook former");
    await_events(&former, &since_pause);
    await_rows(&node, "SELECT event_id FROM outbox_events WHERE status <> 'published'", &["scheduled"]);
}

#[test]
fn webhooks_continue_where_each_release_stopped() {
    recordings(PART).for_each(|fixture| assert_continues(&fixture));
}

#[test]
fn recording_can_be_continued() {
    assert_recording_continues(PART, record, assert_continues);
}
