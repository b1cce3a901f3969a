//! A new copy of a table whose earlier events are not in the stream is complete, or says that it is not.

use outboxd_lab::application;
use outboxd_lab::node::Node;
use outboxd_lab::receiver::Receiver;
use rusqlite::Connection;

use super::{Pair, await_comparison, copy_node};
use crate::support::{
    World, await_i64, await_published, await_status, eventually, execute, has_problem, run, run_args, s,
};

pub(super) const SOURCE: &str = "../site/app.db";
const TABLE: &str = "CREATE TABLE t (id INTEGER PRIMARY KEY, v)";
const ROWS: &str = "INSERT INTO t VALUES (1, 1), (2, 2)";
const ADVICE: &str = "outboxd copy resync";

/// Returns a source that captures the table, inline if its `outbox` is the application's file.
pub(super) fn source(world: &World, outbox: &str) -> Node {
    let mut source = world.bare_node("site");
    Connection::open(source.database()).and_then(|conn| conn.execute_batch(TABLE)).expect("created");
    if outbox == "app.db" {
        source.init(&[]).expect("db init");
    } else {
        source.set("database.path", outbox).set("capture.database", "app.db");
    }
    source.set("capture.tables", vec!["t"]);
    source
}

/// Runs the daemon until it has delivered two new rows.
fn deliver_rows(source: &mut Node, outbox: &str) {
    source.start().expect("up");
    execute(source, ROWS);
    const SQL: &str = "SELECT count(*) FROM outbox_events WHERE status = 'published' AND event_type = 't.created'";
    await_i64(&source.dir().join(outbox), SQL, 2..=2, s(60));
    source.stop(s(30)).expect("stopped");
}

fn deliver_rows_to_webhook(source: &mut Node, outbox: &str) -> Receiver {
    let receiver = Receiver::start().expect("a receiver");
    source.set("nats.enabled", false).add_webhook("all", &receiver.url());
    deliver_rows(source, outbox);
    source.set("nats.enabled", true);
    receiver
}

fn assert_complete(copy: &Node) {
    await_comparison(copy, SOURCE, "the copy is equal: 3 rows");
    await_status(copy, "no report", s(60), |status| !has_problem(status, "copy_diverged"));
}

/// Prunes the outbox of an inline capture, adds a row, and makes a new copy.
fn assert_reported_until_a_resync(world: &World, source: &mut Node) {
    execute(source, "DELETE FROM outbox_events; INSERT INTO t VALUES (3, 3)");
    source.start().expect("up");
    await_published(source, 1, s(60));
    let mut copy = copy_node(world, "hub", toml::Table::new());
    run_args(&copy, &["copy", "init", SOURCE]);
    copy.start().expect("up");
    eventually("the new row", s(60), || application::query_i64(&copy.database(), "SELECT v FROM t WHERE id = 3"));
    await_status(&copy, "the report", s(60), |status| has_problem(status, "copy_diverged"));
    assert!(run_args(&copy, &["copy", "init", SOURCE]).contains(ADVICE));
    run(source, "copy resync");
    assert_complete(&copy);
    assert!(!run_args(&copy, &["copy", "init", SOURCE]).contains(ADVICE));
}

#[test]
fn backfill_completes_a_copy_whose_earlier_events_went_to_a_webhook() {
    for outbox in ["app.db", "outboxd.db"] {
        let world = World::new();
        let mut source = source(&world, outbox);
        let receiver = deliver_rows_to_webhook(&mut source, outbox);
        source.set("capture.backfill", true).start().expect("up");
        let mut copy = copy_node(&world, "hub", toml::Table::new());
        run_args(&copy, &["copy", "init", SOURCE]);
        copy.start().expect("up");
        await_comparison(&copy, SOURCE, "the copy is equal: 2 rows");
        execute(&source, "INSERT INTO t VALUES (3, 3)");
        assert_complete(&copy);
        receiver.wait_for_accepted(3, s(60)).expect("the new row");
        assert_eq!(receiver.accepted().len(), 3);
    }
}

#[test]
fn new_copy_reports_events_that_went_to_a_webhook_after_an_earlier_resync() {
    let world = World::new();
    let mut source = source(&world, "app.db");
    source.start().expect("up");
    run(&source, "copy resync");
    await_published(&source, 2, s(60));
    source.stop(s(30)).expect("stopped");
    let _receiver = deliver_rows_to_webhook(&mut source, "app.db");
    assert_reported_until_a_resync(&world, &mut source);
}

#[test]
fn new_copy_reports_events_that_were_purged_or_lost() {
    for is_lost in [false, true] {
        let world = World::new();
        let mut source = source(&world, "app.db");
        deliver_rows(&mut source, "app.db");
        let client = world.client();
        if is_lost {
            client.delete_stream("EVENTS").expect("deleted");
        } else {
            client.block_on(client.stream("EVENTS").expect("the stream").purge()).expect("purged");
        }
        assert_reported_until_a_resync(&world, &mut source);
    }
}

#[test]
fn init_finds_webhook_events_from_before_an_upgrade() {
    let pair = Pair::new(TABLE, &[&["t"]]);
    execute(&pair.source, &format!("{ROWS}; UPDATE outbox_events SET status = 'published', stream = '<webhooks>'"));
    assert!(pair.succeeds("init", &[]).contains("went only to webhooks"));
}

#[test]
fn deleted_rows_and_an_empty_table_do_not_hide_rows_from_before_the_capture() {
    const KEYED: &str = "CREATE TABLE t (a TEXT, b INTEGER, PRIMARY KEY (a, b))";
    for older in ["", "INSERT INTO t VALUES ('old', 1)"] {
        let pair = Pair::new(&format!("{KEYED}; {older}"), &[&["t"]]);
        execute(&pair.source, "INSERT INTO t VALUES ('~/', 1), ('gone', 2); DELETE FROM t WHERE b = 2");
        pair.copy.init(&[]).expect("db init");
        execute(&pair.copy, KEYED);
        assert_eq!(pair.succeeds("init", &[]).contains("before its capture"), !older.is_empty());
    }
}

#[test]
fn gap_is_reported_if_the_source_gets_its_own_name_after_copy_init() {
    let world = World::new();
    let mut source = world.bare_node("site");
    source.unset("source").write_config().expect("written");
    source.init(&[]).expect("db init");
    execute(&source, &format!("{TABLE}; {ROWS}"));
    run(&source, "capture add t");
    let mut copy = copy_node(&world, "hub", toml::Table::new());
    run_args(&copy, &["copy", "init", SOURCE]);
    source.start().expect("up");
    copy.start().expect("up");
    execute(&source, "INSERT INTO t VALUES (3, 3)");
    await_i64(&copy, "SELECT count(*) FROM t", 1..=1, s(60));
    await_i64(
        &copy,
        "SELECT count(*) FROM outboxd_copy_tables WHERE divergence IS NOT NULL AND has_events",
        1..=1,
        s(60),
    );
    await_status(&copy, "the report", s(60), |status| has_problem(status, "copy_diverged"));
    run(&source, "copy resync");
    assert_complete(&copy);
}
