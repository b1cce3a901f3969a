//! The table `outboxd_emit` beside a capture, and an outbox that was created there instead.

use std::process::Stdio;

use outboxd_lab::process::Process;
use outboxd_lab::receiver::{Receiver, Response};

use super::{Shop, TIMEOUT};
use crate::support::doctor::{DoctorReport, assert_views_agree};
use crate::support::run;

const ROWS: &str = "SELECT count(*) FROM outboxd_emit";

pub(super) fn emit(cart: u32, data: &str) -> String {
    format!(
        "INSERT INTO outboxd_emit (aggregate_type, aggregate_id, event_type, data) \
         VALUES ('cart', {cart}, 'cart.changed', '{data}');"
    )
}

impl Shop {
    fn with_emit_table() -> Self {
        let shop = Self::new_in("wal");
        shop.execute(&shop.run("db schema --emit-table"));
        shop
    }
}

#[test]
fn row_stays_until_the_last_webhook_has_its_event() {
    let mut shop = Shop::with_emit_table();
    let slow = Receiver::start().expect("start receiver");
    slow.always(Response::status(400));
    shop.node.add_webhook("slow", &slow.url());
    shop.execute(&emit(1, "{}"));
    shop.node.start().expect("start daemon");
    shop.assert_events(0, &["cart.changed 1"]);
    slow.wait_for_requests(1, TIMEOUT).expect("a request");
    shop.run("db prune");
    assert_eq!(shop.count(ROWS), 1);
    assert!(shop.run("status").contains("1 row in outboxd_emit"));
    slow.always(Response::status(204));
    shop.run("events retry --webhook slow --all");
    shop.await_count(ROWS, 0);
    assert_eq!(slow.accepted().len(), 1);
}

#[test]
fn status_counts_the_rows_that_no_daemon_has_read() {
    let mut shop = Shop::with_emit_table().with_first_event();
    shop.node.stop(TIMEOUT).expect("stop");
    shop.execute(&format!("BEGIN; {} COMMIT", emit(1, "{}").repeat(300)));
    let status = shop.node.cli(&["status"]).expect("run command");
    assert!(status.stdout.contains("300 rows in outboxd_emit"), "{status:?}");
}

#[test]
fn invalid_row_is_a_problem_in_every_view_until_it_is_corrected() {
    let shop = Shop::with_emit_table().with_first_event();
    shop.execute(&[emit(1, "{oops}"), emit(1, "{}"), emit(2, "{}")].concat());
    shop.assert_events(1, &["cart.changed 2"]);
    shop.await_problem("emit_rejected", true);
    DoctorReport::run(&shop.node).assert_finding(
        "custom events",
        "fail",
        "row 1 (cart/1): data is not JSON",
        "correct",
    );
    assert!(shop.node.log().contains("rows of outboxd_emit are invalid") && !shop.node.log().contains("oops"));
    shop.execute("UPDATE outboxd_emit SET data = '{}' WHERE id = 1");
    shop.assert_events(2, &["cart.changed 1", "cart.changed 1"]);
    shop.await_problem("emit_rejected", false);
}

#[test]
fn events_show_says_why_a_row_has_no_event() {
    let mut shop = Shop::with_emit_table().with_first_event();
    let name_events = "UPDATE outboxd_emit SET event_id = 'e' || id";
    shop.execute(&format!("BEGIN; {} {} {name_events}; COMMIT", emit(1, "{oops}"), emit(1, "{}")));
    shop.await_problem("emit_rejected", true);
    shop.node.stop(TIMEOUT).expect("stop");
    shop.execute(&format!("{} {name_events}", emit(2, "{}")));
    for (id, cause) in [
        ("e1", "which is invalid: data is not JSON"),
        ("e2", "behind the invalid row 1 (cart/1): data is not JSON"),
        ("e3", "which the daemon has not read yet"),
    ] {
        let refusal = shop.refusal(&format!("events show {id}"));
        assert!(refusal.contains(cause) && !refusal.contains("retention"), "{refusal}");
    }
    assert!(shop.refusal("events show e4").contains("not found"));
}

#[test]
fn doctor_and_erase_name_the_ids_that_a_text_column_has_converted() {
    let shop = Shop::new_in("wal");
    shop.execute(&shop.run("db schema --emit-table").replacen("aggregate_id ", "aggregate_id TEXT", 1));
    let shop = shop.with_first_event();
    shop.execute(&emit(4, "{}"));
    shop.assert_events(1, &["cart.changed 4"]);
    assert!(DoctorReport::run(&shop.node).problems().iter().all(|finding| finding["check"] != "aggregate ids"));
    shop.execute(&emit(3, "{}").replace('3', "3.0"));
    shop.assert_events(2, &["cart.changed 3.0"]);
    shop.execute(&emit(4, "{}"));
    shop.assert_events(3, &["cart.changed 4"]);
    DoctorReport::run(&shop.node).assert_finding("aggregate ids", "warn", "cart/3.0", "String(id)");
    assert!(shop.run("erase --aggregate cart/3 --reason request --dry-run").contains("custom events of cart/3.0"));
}

#[test]
fn erased_rows_leave_the_table_and_are_not_sent_after_a_restore() {
    let mut shop = Shop::with_emit_table().with_first_event();
    shop.node.stop(TIMEOUT).expect("stop");
    shop.execute(&[emit(1, r#"{"name":"Ann"}"#), emit(2, "{}")].concat());
    shop.execute("CREATE TABLE saved AS SELECT * FROM outboxd_emit WHERE aggregate_id = 1");
    let erase = "erase --aggregate cart/1 --reason request --yes";
    assert!(shop.refusal(erase).contains("1 unsent row in outboxd_emit"));
    assert!(shop.run(&format!("{erase} --force")).contains("1 row of outboxd_emit"));
    assert_eq!(shop.count(ROWS), 1);
    shop.execute("INSERT INTO outboxd_emit SELECT * FROM saved; DROP TABLE saved");
    shop.node.start().expect("start daemon");
    shop.await_count(ROWS, 0);
    shop.assert_events(1, &["cart.changed 2"]);
}

#[test]
fn capture_from_alone_delivers_the_table_but_never_ends_a_capture() {
    let mut shop = Shop::with_emit_table().with_first_event();
    shop.node.stop(TIMEOUT).expect("stop");
    shop.node.unset("capture").write_config().expect("write config");
    assert!(shop.refusal("run --capture-from app.db").contains("tables of"));
    shop.node.set("capture.database", "app.db").set("capture.tables", vec!["outboxd_emit"]);
    shop.node.start().expect("start daemon");
    shop.await_count("SELECT count(*) FROM sqlite_master WHERE type = 'trigger'", 1);
    shop.await_problem("tables_skipped", false);
    shop.node.stop(TIMEOUT).expect("stop");
    shop.node.unset("capture").write_config().expect("write config");
    shop.execute(&emit(1, "{}"));
    let mut command = shop.node.command(&["run", "--capture-from", "app.db"]);
    let _daemon =
        Process::spawn(command.stdout(Stdio::null()).stderr(Stdio::null()), "outboxd run").expect("start daemon");
    shop.assert_events(1, &["cart.changed 1"]);
}

#[test]
fn uninstall_keeps_the_table_with_its_undelivered_rows() {
    let mut shop = Shop::with_emit_table().with_first_event();
    shop.execute(&emit(1, "{}"));
    shop.assert_events(1, &["cart.changed 1"]);
    shop.node.stop(TIMEOUT).expect("stop");
    shop.execute(&emit(2, "{}"));
    let output = shop.run("db uninstall --yes --force");
    assert!(output.contains("kept: outboxd_emit") && output.contains("a new `source`"), "{output}");
    assert_eq!(shop.count("SELECT sum(aggregate_id) FROM outboxd_emit"), 2);
    assert_eq!(shop.count("SELECT count(*) FROM sqlite_master WHERE name GLOB 'outbox*'"), 1);
}

#[test]
fn status_and_doctor_agree_on_the_applications_file_without_a_daemon() {
    let mut shop = Shop::with_emit_table().with_first_event();
    shop.node.stop(TIMEOUT).expect("stop daemon");
    shop.execute(
        "WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < 100000)
        INSERT INTO outboxd_emit (aggregate_type, aggregate_id, event_type, data) SELECT 'cart', i, 'cart.changed', '{}' FROM n",
    );
    assert_views_agree(&shop.node, "capture_behind", "unread changes", "unread rows");
    let report = DoctorReport::run(&shop.node);
    report.check_finding("change log", "ok", ": 0 unread rows").expect_err("the custom events are unread");

    shop.execute(&format!("DROP TABLE outboxd_emit; {} {}", shop.run("db schema --for-migration"), emit(1, "{}")));
    assert_views_agree(&shop.node, "events_stranded", "stranded events", "no daemon serves it");

    std::fs::remove_file(shop.node.database()).expect("remove the application's file");
    assert_views_agree(&shop.node, "capture_stopped", "change log", "does not exist");
}

#[test]
fn outbox_in_a_captured_file_is_reported_until_a_daemon_serves_it() {
    let shop = Shop::start_in("wal");
    assert!(shop.refusal("db init app.db").contains("db schema --emit-table"));
    shop.execute(&format!("{} {}", shop.run("db schema --for-migration"), emit(1, "{}")));
    shop.await_problem("events_stranded", true);
    DoctorReport::run(&shop.node).assert_finding("stranded events", "fail", "no daemon serves it", "--emit-table");

    let mut second = shop.site.bare_node("second");
    second.add_webhook("all", &shop.receiver.url()).set("database.path", shop.node.database().display().to_string());
    second.start().expect("start daemon");
    shop.assert_events(1, &["cart.changed 1"]);
    shop.await_problem("events_stranded", false);
    second.stop(TIMEOUT).expect("stop");
    run(&second, "db uninstall --yes");
    shop.execute(&format!("{} {}", shop.run("db schema --emit-table"), emit(2, "{}")));
    shop.assert_events(2, &["cart.changed 2"]);
}
