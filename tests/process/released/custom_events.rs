//! An emit table as a release has left it: rows in every state, their deliveries, and the ids of delivered rows.

use std::path::Path;

use outboxd_lab::node::Node;
use outboxd_lab::receiver::{Receiver, Response};
use outboxd_lab::workdir::Workdir;

use super::scenario;
use super::{assert_recording_continues, await_rows, external, recordings};
use crate::support::webhooks::TIMEOUT;
use crate::support::{await_eq, await_status, emit_event, executable, execute, query_column, run};

pub(super) const PART: &str = "custom-events";

const ROWS: &str = "SELECT event_id FROM outboxd_emit ORDER BY rowid";
const DELIVERIES: &str = "SELECT event_id || ' ' || state || ' ' || attempts
    FROM outboxd_webhook_deliveries JOIN outbox_events USING (seq) ORDER BY seq";

const RECORDED_ROWS: [&str; 5] = ["fails", "behind-failed", "invalid", "behind-invalid", "unread"];
const RECORDED_DELIVERIES: [&str; 2] = ["fails failed 2", "behind-failed pending 0"];

fn node(executable: &Path, dir: &Path, receiver: &Receiver) -> Node {
    let mut node = scenario::configured(Node::without_nats(executable, dir, "shop").expect("a node"));
    node.set("database.path", "outboxd.db").set("capture.database", "app.db").set("capture.tables", vec!["*"]);
    node.add_webhook("billing", &receiver.url()).set_webhook("billing", "retry_schedule", vec!["100ms"]);
    node.write_config().expect("config.toml");
    node
}

fn emit(node: &Node, id: &str, cart: &str, data: &str) {
    emit_event(node, id, cart, "cart.changed", data);
}

fn record(executable: &Path, fixture: &Path) {
    let dir = Workdir::new("released").expect("a directory");
    let receiver = Receiver::start().expect("a receiver");
    receiver.respond(|request| Response::status(if request.event_id() == "delivered" { 204 } else { 422 }));
    let mut node = node(executable, dir.path(), &receiver);
    let outbox = node.dir().join("outboxd.db");
    std::fs::write(node.database(), "").expect("created");
    execute(&node, &run(&node, "db schema --emit-table"));
    emit(&node, "delivered", "a", "{}");
    emit(&node, "fails", "b", "{}");
    emit(&node, "behind-failed", "b", "{}");
    emit(&node, "invalid", "c", "{oops}");
    emit(&node, "behind-invalid", "c", "{}");
    node.start().expect("daemon starts");
    await_rows(&node, ROWS, &RECORDED_ROWS[..4]);
    await_eq("the deliveries", RECORDED_DELIVERIES, TIMEOUT, || query_column(&outbox, DELIVERIES));
    await_status(&node, "the invalid row", TIMEOUT, |status| {
        status["capture"]["external"]["emit_table"]["rejected"] == 1
    });
    node.stop(TIMEOUT).expect("stopped");

    emit(&node, "unread", "a", "{}");
    for file in [node.database(), outbox] {
        execute(&file, "PRAGMA wal_checkpoint(TRUNCATE)");
    }
    scenario::save(fixture, dir.path(), &["shop/app.db", "shop/outboxd.db"]);
}

fn assert_continues(fixture: &Path) {
    const TABLES: [&str; 4] = ["outbox_events", "outboxd_emit_rows", "outboxd_emit_ids", "outboxd_webhook_deliveries"];
    let dir = Workdir::new("released").expect("a directory");
    scenario::extract(fixture, dir.path());
    let receiver = Receiver::start().expect("a receiver");
    let mut node = node(&executable(), dir.path(), &receiver);
    let outbox = node.dir().join("outboxd.db");
    external::adopt_directory(&node, &outbox);
    let before = scenario::dump(&outbox, &TABLES);
    run(&node, "db migrate");
    run(&node, "db check");
    assert_eq!(scenario::dump(&outbox, &TABLES), before);
    assert_eq!(query_column(&node, ROWS), RECORDED_ROWS);
    assert_eq!(query_column(&outbox, DELIVERIES), RECORDED_DELIVERIES);

    // A delivered row returns after retention has deleted its event, so only the recorded id can reject the row. That id
    // has not expired, whatever the date of the recording.
    const PRUNE: &str = "DELETE FROM outbox_events WHERE event_id = 'delivered';
        UPDATE outboxd_emit_ids SET removed_at = unixepoch() * 1000 WHERE removed_at IS NOT NULL";
    execute(&outbox, PRUNE);
    emit(&node, "delivered", "a", "{}");
    node.start().expect("daemon starts");
    await_rows(&node, ROWS, &RECORDED_ROWS[..4]);
    assert_eq!(receiver.accepted_ids(), ["unread"]);

    run(&node, "events retry fails --webhook billing");
    receiver.wait_for_accepted(3, TIMEOUT).expect("the failed event and the next one");
    execute(&node, "UPDATE outboxd_emit SET data = '{}' WHERE event_id = 'invalid'");
    await_rows(&node, ROWS, &[]);
    assert_eq!(receiver.accepted_ids(), ["unread", "fails", "behind-failed", "invalid", "behind-invalid"]);
    let versions = query_column(&outbox, "SELECT aggregate_id || aggregate_version FROM outbox_events ORDER BY 1");
    assert_eq!(versions, ["a2", "b1", "b2", "c1", "c2"]);
}

#[test]
fn custom_events_continue_where_each_release_stopped() {
    recordings(PART).for_each(|fixture| assert_continues(&fixture));
}

#[test]
fn recording_can_be_continued() {
    assert_recording_continues(PART, record, assert_continues);
}
