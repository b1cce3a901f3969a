//! A restored database reuses neither a version nor a row id that receivers have seen.

use outboxd_lab::receiver::{Receiver, Request};

use super::*;
use crate::support::webhooks::{Authority, Site, TIMEOUT, add_tls_webhook};
use crate::support::{assert_contains, await_i64, emit_event, execute, query_column, query_i64, query_string};

const PRICES: &str = "CREATE TABLE prices (id TEXT PRIMARY KEY, version INTEGER);
    INSERT INTO prices VALUES ('pump', 0), ('valve', 0)";

/// Writes an event whose version the application counts in its own table.
fn change_price(node: &Node, event_id: &str, id: &str) {
    let sql = format!(
        "BEGIN IMMEDIATE; UPDATE prices SET version = version + 1 WHERE id = '{id}';
        INSERT INTO outbox_events (event_id, aggregate_type, aggregate_id, aggregate_version, event_type, schema_version,
            payload_json)
        SELECT '{event_id}', 'price', id, version, 'price.changed', 1, json_object('event_id', '{event_id}',
            'aggregate_version', version) FROM prices WHERE id = '{id}'; COMMIT"
    );
    execute(node, &sql);
}

fn emit(node: &Node, event_id: &str, order: &str) {
    emit_event(node, event_id, order, "order.changed", "{}");
}

#[track_caller]
fn await_status_of(node: &Node, event_id: &str, status: &str) {
    await_string(node, &format!("SELECT status FROM outbox_events WHERE event_id = '{event_id}'"), status, TIMEOUT);
}

#[track_caller]
fn await_all_published(node: &Node) {
    await_i64(node, "SELECT count(*) FROM outbox_events WHERE status <> 'published'", 0..=0, TIMEOUT);
}

/// Waits for an event, and returns its version.
fn received_version(receiver: &Receiver, event_id: &str) -> i64 {
    let version = |request: &Request| request.json()["aggregate_version"].as_i64();
    eventually(event_id, TIMEOUT, || {
        let accepted = receiver.accepted();
        accepted.iter().find(|request| request.event_id() == event_id).and_then(version).ok_or("not received")
    })
}

fn remove_lock_file(node: &Node) {
    std::fs::remove_file(format!("{}.outboxd.lock", node.database().display())).expect("removed");
}

/// Runs the statement at the end of a message on the table `prices`.
fn follow_advice(node: &Node, message: &str) {
    let advice = message.lines().find_map(|line| line.split_once("UPDATE your_table")).expect(message).1;
    execute(node, &format!("UPDATE prices{advice}"));
}

/// Copies the database with `pump` and `valve` at version 1, delivers `pump` up to version 3, and stops the daemon.
fn lose_two_prices(node: &mut Node, receiver: &Receiver) -> PathBuf {
    let backup = node.dir().join("copy.db");
    execute(node, PRICES);
    node.start().expect("daemon starts");
    change_price(node, "pump-1", "pump");
    change_price(node, "valve-1", "valve");
    await_all_published(node);
    back_up_manually(node, &backup);
    change_price(node, "pump-2", "pump");
    change_price(node, "pump-3", "pump");
    await_all_published(node);
    received_version(receiver, "pump-3");
    node.stop(TIMEOUT).expect("stopped");
    backup
}

#[test]
fn reused_version_fails_until_the_application_follows_the_advice() {
    let (_site, mut node, receiver) = Site::with_webhook("shop", "billing");
    lose_two_prices(&mut node, &receiver);
    let output = run(&node, "db restore copy.db");
    node.start().expect("daemon starts");
    change_price(&node, "reused", "pump");
    change_price(&node, "innocent", "valve");
    await_status_of(&node, "reused", "failed");
    assert_eq!(received_version(&receiver, "innocent"), 2);
    assert_contains(&run(&node, "events show reused"), &["receivers saw version 3", "UPDATE your_table"]);

    follow_advice(&node, &output);
    follow_advice(&node, &output);
    run(&node, "events discard reused");
    change_price(&node, "again", "pump");
    assert_eq!(received_version(&receiver, "again"), 4);
    assert!(!receiver.accepted_ids().contains(&"reused".to_owned()));
    await_i64(&node, "SELECT count(*) FROM outboxd_meta WHERE key GLOB 'version floor *'", 0..=0, TIMEOUT);
}

#[test]
fn version_that_is_reused_before_the_daemon_starts_fails_everywhere_until_it_is_retried() {
    for is_new_machine in [false, true] {
        let world = World::new();
        let mut node = world.node("shop");
        let receiver = add_tls_webhook(&mut node, "billing", &Authority::new());
        let backup = lose_two_prices(&mut node, &receiver);
        restore_manually(&node, &backup);
        if is_new_machine {
            remove_lock_file(&node);
        }
        change_price(&node, "reused", "pump");
        change_price(&node, "innocent", "valve");
        node.start().expect("daemon starts");
        await_status_of(&node, "reused", "failed");
        await_status_of(&node, "innocent", "published");
        await_i64(&node, "SELECT count(*) FROM outboxd_webhook_deliveries WHERE state = 'failed'", 1..=1, TIMEOUT);

        run(&node, "events retry reused");
        run(&node, "events retry --webhook billing reused");
        change_price(&node, "next", "pump");
        await_all_published(&node);
        assert_eq!(["reused", "next"].map(|id| received_version(&receiver, id)), [2, 3]);
    }
}

#[test]
fn lost_event_is_sent_again_with_its_own_id_and_version() {
    let (_site, mut node, receiver) = Site::with_webhook("shop", "billing");
    lose_two_prices(&mut node, &receiver);
    run(&node, "db restore copy.db");
    node.start().expect("daemon starts");
    change_price(&node, "pump-2", "pump");
    await_status_of(&node, "pump-2", "published");
    change_price(&node, "other", "pump");
    await_status_of(&node, "other", "failed");
}

#[test]
fn lock_file_reveals_each_restore_without_a_stream() {
    let (_site, mut node, receiver) = Site::with_webhook("shop", "billing");
    let backup = node.dir().join("copy.db");
    node.start().expect("daemon starts");
    (1..=9).for_each(|n| emit(&node, &format!("busy-{n}"), "busy"));
    emit(&node, "first", "known");
    await_all_published(&node);
    back_up_manually(&node, &backup);
    // The backup does not know the order `later`.
    let orders = ["known", "later"];
    let mut seen = [0, 0];
    for round in 0..4 {
        let event_ids = orders.map(|order| format!("{order}-{round}"));
        // The application writes one event before the daemon has noticed the restore.
        emit(&node, &event_ids[round % 2], orders[round % 2]);
        if round > 0 {
            node.start().expect("daemon starts");
        }
        await_all_published(&node);
        emit(&node, &event_ids[1 - round % 2], orders[1 - round % 2]);
        let versions = event_ids.map(|id| received_version(&receiver, &id));
        assert!(versions[0] > seen[0] && versions[1] > seen[1], "round {round}: {versions:?} after {seen:?}");
        seen = versions;
        node.stop(TIMEOUT).expect("stopped");
        restore_manually(&node, &backup);
    }
}

#[test]
fn estimate_stops_no_event_and_advances_the_counters() {
    let (_site, mut node, receiver) = Site::with_webhook("shop", "billing");
    let backup = lose_two_prices(&mut node, &receiver);
    restore_manually(&node, &backup);
    node.start().expect("daemon starts");
    await_log(&node, "add 2 to each", TIMEOUT);
    change_price(&node, "reused", "pump");
    assert_eq!(received_version(&receiver, "reused"), 2);
    assert_eq!(query_i64(&node, "SELECT version FROM outboxd_versions WHERE aggregate_id = 'pump'"), 3);
}

#[test]
fn db_restore_of_a_lost_database_takes_the_estimate_from_the_lock_file() {
    let (_site, mut node, receiver) = Site::with_webhook("shop", "billing");
    lose_two_prices(&mut node, &receiver);
    std::fs::remove_file(node.database()).expect("removed");
    let output = run(&node, "db restore copy.db");
    assert!(!output.contains("may reuse versions"), "{output}");
    follow_advice(&node, &output);
    node.start().expect("daemon starts");
    change_price(&node, "next", "pump");
    assert_eq!(received_version(&receiver, "next"), 4);
    assert!(!node.log().contains("restored or emptied"), "{}", node.log());
}

#[test]
fn restart_after_retention_or_without_the_lock_file_is_no_restore() {
    let (_site, mut node, receiver) = Site::with_webhook("shop", "billing");
    for version in 1..=3 {
        node.start().expect("daemon starts");
        emit(&node, &format!("e{version}"), "1");
        assert_eq!(received_version(&receiver, &format!("e{version}")), version);
        await_all_published(&node);
        node.stop(TIMEOUT).expect("stopped");
        match version {
            1 => execute(&node, "DELETE FROM outbox_events"),
            _ => remove_lock_file(&node),
        }
    }
    assert!(!node.log().contains("restored or emptied"), "{}", node.log());
}

#[test]
fn db_restore_keeps_autoincrement_counters_and_names_the_other_tables() {
    const TABLES: &str = "CREATE TABLE orders (id INTEGER PRIMARY KEY AUTOINCREMENT);
        CREATE TABLE carts (id INTEGER PRIMARY KEY); CREATE TABLE quiet (id INTEGER PRIMARY KEY)";
    const MIGRATION: &str = "CREATE TABLE refunds (id INTEGER PRIMARY KEY AUTOINCREMENT)";
    const INSERT: &str =
        "INSERT INTO orders VALUES (NULL); INSERT INTO refunds VALUES (NULL); INSERT INTO carts VALUES (NULL)";
    let (_site, node, _receiver) = Site::with_webhook("shop", "billing");
    execute(&node, TABLES);
    run(&node, "db backup copy.db");
    execute(&node, &[MIGRATION, INSERT, INSERT].join(";"));
    emit(&node, "placed", "2");

    let output = run(&node, "db restore copy.db");
    assert_contains(&output, &["new rows get the ids of lost rows in carts (up to 2);"]);
    execute(&node, &[MIGRATION, INSERT].join(";"));
    assert_eq!(query_string(&node, "SELECT o.id || ' ' || r.id FROM orders o, refunds r"), "3 3");

    std::fs::write(node.database(), "damaged").expect("written");
    let output = run(&node, "db restore copy.db");
    assert_contains(&output, &["does not show which row ids were assigned", "UPDATE sqlite_sequence"]);
    assert!(query_column(&node, "SELECT name FROM sqlite_sequence WHERE name = 'orders'").is_empty());
}
