//! Work for which an idle file is opened although it has no new event.

use outboxd_admin::maintenance::session::{self, Maintenance, Observer};
use outboxd_lab::application;
use outboxd_lab::node::Node;
use outboxd_store::outbox::pause;
use outboxd_store::sqlite::connection::ConnectionSettings;
use outboxd_store::sqlite::error::StoreError;

use super::{EMIT, Saas};
use crate::support::{await_status, eventually, execute, run, s};

fn capture_people(node: &mut Node) {
    let table = "CREATE TABLE people (id INTEGER PRIMARY KEY, name TEXT)";
    execute(node, table);
    run(node, "capture add people");
}

#[test]
fn expired_events_are_pruned_and_referenced_ones_do_not_keep_the_file_open() {
    let mut saas = Saas::prepare(&["a", "referenced"], |node| _ = node.set("retention.published", "1s"));
    saas.node.start().expect("daemon starts");
    saas.execute("referenced", "CREATE TABLE t (seq REFERENCES outbox_events)");
    saas.execute("referenced", &format!("BEGIN IMMEDIATE; {EMIT} INSERT INTO t VALUES (1); COMMIT"));
    saas.next_message("referenced");
    saas.emit("a");
    saas.await_value("a", "SELECT count(*) FROM outbox_events", 0);
    saas.await_value("referenced", "SELECT count(*) FROM outboxd_meta WHERE key = 'pruned_at_ms'", 1);
    saas.await_closed(2);
    saas.await_value("referenced", "SELECT count(*) FROM outbox_events", 1);
}

#[test]
fn migrations_of_idle_files_are_followed() {
    let mut saas = Saas::prepare(&["altered", "gone", "unindexed"], capture_people);
    saas.node.start().expect("daemon starts");
    saas.await_closed(3);
    saas.execute(
        "altered",
        "BEGIN IMMEDIATE; ALTER TABLE people ADD phone; INSERT INTO people VALUES (1, 'Ann', 5); COMMIT",
    );
    saas.next_message("altered");
    saas.execute("gone", "DROP TABLE people");
    saas.execute("unindexed", "DROP INDEX idx_outbox_delivery");

    saas.await_problem("gone", "idle", "`outboxd capture remove --tenant gone people`");
    // The phone number was written before events carried that column.
    assert!(String::from_utf8_lossy(&saas.next_message("altered").payload).contains("\"phone\":5"));
    saas.execute("altered", "UPDATE people SET phone = 6");
    assert!(String::from_utf8_lossy(&saas.next_message("altered").payload).contains("\"phone\":6"));
    saas.await_value("unindexed", "SELECT count(*) FROM sqlite_master WHERE name = 'idx_outbox_delivery'", 1);
    saas.await_closed(3);
}

#[test]
fn pause_and_schedule_end_while_the_file_is_closed() {
    let saas = Saas::start(&["a"]);
    let now = (application::now_ns() / 1_000_000) as i64;
    let mut conn = saas.open("a");
    let tx = conn.transaction_with_behavior(rusqlite::TransactionBehavior::Immediate).expect("begin");
    pause::begin(&tx, "ann", now, Some(1_000)).expect("pause");
    let schedule =
        "UPDATE outbox_events SET available_at = strftime('%Y-%m-%d %H:%M:%f', 'now', '+4 seconds') WHERE seq = 2";
    tx.execute_batch(&[EMIT, EMIT, schedule].concat()).and_then(|()| tx.commit()).expect("emit");
    drop(conn);
    let client = saas.world.client();
    eventually("two events", s(30), || client.count("EVENTS").ok().filter(|count| *count == 2).ok_or("fewer"));
    let messages = client.messages("EVENTS").expect("read stream");
    for (message, delay) in messages.iter().zip([1_000, 4_000]) {
        assert!(message.stored_ns / 1_000_000 >= i128::from(now + delay), "{message:?} is early");
    }
}

struct Silent;

impl Observer for Silent {
    fn info(&self, _: &str) {}

    fn warn(&self, _: &str) {}

    fn check(&self) -> Result<(), StoreError> {
        Ok(())
    }
}

#[test]
fn interrupted_maintenance_is_finished() {
    let mut saas = Saas::prepare(&["a"], capture_people);
    let database = saas.tenants.path("a");
    let settings = ConnectionSettings::default();
    let maintenance = Maintenance { database: database.clone(), settings, source: String::new(), actor: "ann".into() };
    maintenance.prepare("migrate", true, &Silent).expect("prepare");
    saas.execute("a", "INSERT INTO people VALUES (1, 'Ann')");
    saas.node.start().expect("daemon starts");
    assert!(String::from_utf8_lossy(&saas.next_message("a").payload).contains("Ann"));
    await_status(&saas.node, "an idle file", s(30), |status| status["tenants"]["idle"] == 1);
    assert!(!session::is_unfinished(&database));
}
