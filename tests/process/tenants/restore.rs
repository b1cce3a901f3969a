//! Restoring one tenant's file while the stream is full of the others' events.

use std::path::PathBuf;

use outboxd_lab::application::{self, EventGenerator};
use outboxd_lab::node::Node;
use outboxd_lab::tenants::{FLAT, Tenants};

use super::wire::await_messages;
use crate::support::{World, await_status, create_tenants, execute, s};

struct Scenario {
    node: Node,
    tenants: Tenants,
    /// The number of messages in the stream.
    stored: usize,
    world: World,
}

impl Scenario {
    fn new(configure: impl FnOnce(&mut Node)) -> Self {
        let world = World::new();
        let mut node = world.node("saas");
        configure(&mut node);
        let tenants = create_tenants(&mut node, FLAT, &["acme", "busy"]);
        node.start().expect("daemon starts");
        Self { node, tenants, stored: 0, world }
    }

    /// Emits events of one aggregate, waits until the file is closed again, and returns the version of the last one.
    fn emit(&mut self, tenant: &str, count: usize) -> usize {
        const EMIT: &str = "WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < ?1)
            INSERT INTO outboxd_emit (event_type, aggregate_type, aggregate_id, data)
            SELECT 'order.changed', 'order', '7', '{}' FROM n";
        application::open(&self.tenants.path(tenant)).expect("open").execute(EMIT, [count as i64]).expect("emit");
        let last = self.await_more(count);
        assert_eq!(last.header("Outboxd-Tenant"), tenant.replace(' ', "%20"));
        last.header("Outboxd-Aggregate-Version").parse().expect("a version")
    }

    /// Publishes events of other aggregates.
    fn fill(&mut self, tenant: &str, count: usize) {
        let events = EventGenerator::new(&format!("f{}", self.stored), count).take(count);
        self.tenants.application(tenant, &self.world.expected).expect("open").commit(&events).expect("commit");
        self.await_more(count);
    }

    fn await_more(&mut self, count: usize) -> outboxd_lab::nats_client::StoredMessage {
        self.stored += count;
        let last = await_messages(&self.world, self.stored).pop().expect("a message");
        await_status(&self.node, "all files to be closed", s(30), |status| status["tenants"]["active"] == 0);
        last
    }

    /// Copies a file as a tool would that knows nothing of outboxd.
    fn copy(&self, tenant: &str) -> PathBuf {
        let backup = self.node.dir().join("backup.db");
        let sql = format!("VACUUM INTO '{}'", backup.display());
        execute(&self.tenants.path(tenant), &sql);
        execute(&backup, "PRAGMA journal_mode = WAL");
        backup
    }

    fn put_back(&self, backup: PathBuf, tenant: &str) {
        self.tenants.delete(tenant).expect("delete");
        std::fs::rename(backup, self.tenants.path(tenant)).expect("rename");
    }
}

#[test]
fn versions_continue_after_a_file_is_replaced_by_an_older_copy() {
    let mut scenario = Scenario::new(|_| ());
    assert_eq!(scenario.emit("acme", 2), 2);
    let backup = scenario.copy("acme");
    scenario.emit("acme", 3);
    scenario.fill("busy", 300);
    // These are more than a page of the comparison.
    scenario.fill("acme", 2_500);
    scenario.fill("busy", 300);
    scenario.fill("acme", 1);
    scenario.put_back(backup, "acme");
    assert_eq!(scenario.emit("acme", 1), 6);
    let log = scenario.node.log();
    assert_eq!(log.matches("the stream has 2504 events from this outbox that are missing").count(), 1, "{log}");
}

#[test]
fn events_under_an_earlier_name_count_too() {
    let mut scenario = Scenario::new(|_| ());
    scenario.emit("acme", 2);
    let backup = scenario.copy("acme");
    scenario.emit("acme", 3);
    scenario.tenants.rename("acme", "Acme Inc.").expect("rename");
    scenario.fill("busy", 300);
    assert_eq!(scenario.emit("Acme Inc.", 1), 6);
    // The old name now belongs to somebody else.
    scenario.tenants.create("acme").expect("create");
    assert_eq!(scenario.emit("acme", 1), 1);
    scenario.put_back(backup, "Acme Inc.");
    assert_eq!(scenario.emit("Acme Inc.", 1), 7);
    assert!(scenario.node.log().contains("the stream has 4 events"), "{}", scenario.node.log());
}

#[test]
fn restore_is_noticed_if_all_tenants_share_their_subjects() {
    let mut scenario = Scenario::new(|node| {
        node.set("relay.subject", "events.{aggregate_type}.{aggregate_id}.{event}");
    });
    scenario.emit("acme", 2);
    let backup = scenario.copy("acme");
    scenario.emit("acme", 3);
    scenario.emit("busy", 20);
    scenario.put_back(backup, "acme");
    assert_eq!(scenario.emit("acme", 1), 6);
}

#[test]
fn file_is_compared_with_one_request_and_only_once() {
    let mut scenario = Scenario::new(|_| ());
    scenario.emit("acme", 1);
    scenario.fill("busy", 300);
    assert!(scenario.node.stop(s(30)).expect("daemon stops").success());
    let client = scenario.world.client();
    let reads = client.subscribe("$JS.API.STREAM.MSG.GET.EVENTS").expect("subscribe");
    scenario.node.start().expect("daemon starts");
    for version in 2..5 {
        assert_eq!(scenario.emit("acme", 1), version);
    }
    assert_eq!(reads.count(), 1);
}
