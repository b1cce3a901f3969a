//! Custom events from the table `outboxd_emit` in the external setup.

use std::time::{Duration, SystemTime};

use outboxd_admin::maintenance::restore::PreparedRestore;
use outboxd_admin::reports::{diagnostics, statistics};
use outboxd_capture::external::Notice;
use outboxd_capture::external::admin::prune;
use outboxd_capture::external::emit::report::{EmitBacklog, EmitTableStatus};
use outboxd_core::{EnqueueError, Event};
use outboxd_setup::backup;
use outboxd_store::schema::emit_table;
use serde_json::{Value, json};

use super::kinds::{self, JOURNAL_MODES, external_file, replace_file};
use super::{TestDb, file, of};
use crate::support::texts;

const ORDERS: &str = "CREATE TABLE orders (id INTEGER PRIMARY KEY, n INTEGER);";
const ROWS: &str = "SELECT count(*) FROM outboxd_emit";

/// A model of an ORM, which checks nothing and has neither defaults nor the optional columns.
const MODEL: &str = "CREATE TABLE outboxd_emit (id INTEGER PRIMARY KEY AUTOINCREMENT, event_id, aggregate_type,
    aggregate_id, event_type, data, created_at, note)";

fn shop(journal_mode: &'static str) -> TestDb {
    let mut file = external_file(journal_mode, &format!("{ORDERS} {}", emit_table::script()));
    file.capture(&of("orders"));
    file
}

fn emit(aggregate: &str, event_id: &str) -> String {
    let (aggregate_type, id) = aggregate.split_once('/').unwrap();
    format!(
        "INSERT INTO outboxd_emit (aggregate_type, aggregate_id, event_type, data, event_id)
        VALUES ('{aggregate_type}', {id}, '{event_id}', '{{}}', '{event_id}');"
    )
}

impl TestDb {
    fn deliver(&self) {
        self.run_in_outbox("UPDATE outbox_events SET status = 'published'");
    }

    /// Lets enough time pass for a prune in any journal mode.
    fn wait_for_prune(&self) {
        self.daemon().catch_up();
        self.daemon().idle_for(15);
        self.daemon().idle_for(15);
    }

    fn emit_status(&self) -> EmitTableStatus {
        self.daemon().report().summary(self.outbox()).unwrap().emit_table.unwrap()
    }

    fn lose_outbox(&mut self) {
        let settings = self.daemon.take().unwrap().settings.clone();
        replace_file(&settings.outbox, None);
        self.daemon = Some(kinds::Daemon::start(settings));
    }
}

#[test]
fn table_and_view_give_the_same_envelope_and_headers() {
    const INSERT: &str = r#"INSERT INTO outboxd_emit
        (aggregate_type, aggregate_id, event_type, data, event_id, schema_version, headers_json)
        VALUES ('order', 42, 'order.placed', ' { "total": 1.50, "note": "é \" \u00e9" }', 'one', 3, '{"trace":"t"}'),
            ('order', '42', 'order.paid', '{}', 'two', NULL, NULL)"#;
    const EVENTS: &str = "SELECT json_replace(payload_json, '$.occurred_at', 0) || coalesce(headers_json, '')
        || schema_version FROM outbox_events ORDER BY seq";
    let [table, view] = [shop("wal"), file("")].map(|file| {
        file.run(INSERT);
        texts(file.outbox(), EVENTS)
    });
    assert_eq!(table.len(), 2);
    assert_eq!(table, view);
}

#[test]
fn custom_events_and_changes_of_one_aggregate_keep_their_commit_order() {
    for batch_rows in [1, 2, 100] {
        let early = emit("orders/1", "early");
        let mut file = external_file("wal", &format!("{ORDERS} {} {early}", emit_table::script()));
        file.limit_batches(batch_rows);
        file.reconfigure(|settings| settings.declarations.tables = vec!["*".into()]);
        // These steps create the triggers, and read nothing.
        while file.number("SELECT count(*) FROM sqlite_master WHERE type = 'trigger'") == 0 {
            file.daemon().step(true).unwrap();
        }
        file.run("INSERT INTO orders VALUES (1, 1)");
        file.run(&format!("{} {} UPDATE orders SET n = 2;", emit("orders/1", "a"), emit("orders/1", "b")));
        file.run(&format!("BEGIN; {} ROLLBACK; {}", emit("orders/1", "undone"), emit("orders/1", "c")));
        let expected = ["early 1 1", "orders.created 1 2", "a 1 3", "b 1 4", "orders.updated 1 5", "c 1 6"];
        assert_eq!(file.history(), expected);
    }
}

#[test]
fn row_stays_until_every_destination_is_done_with_its_event() {
    for mode in JOURNAL_MODES {
        let file = shop(mode);
        file.run(&["published", "failed", "discarded", "pending"].map(|id| emit("cart/1", id)).concat());
        file.run_in_outbox(
            "UPDATE outbox_events SET status = event_id WHERE event_id IN ('published', 'failed');
            DELETE FROM outbox_events WHERE event_id = 'discarded'",
        );
        file.wait_for_prune();
        assert_eq!(texts(&file.conn, "SELECT event_id FROM outboxd_emit ORDER BY id"), ["failed", "pending"]);
        file.deliver();
        file.wait_for_prune();
        assert_eq!(file.number(ROWS), 0, "{mode}");
        assert_eq!(file.emit_status(), EmitTableStatus::default());
        file.run(&emit("cart/1", "next"));
        assert_eq!(file.history().last().unwrap(), "next 1 5");
    }
}

#[test]
fn busy_application_keeps_a_bounded_table() {
    let file = shop("wal");
    for _ in 0..7 {
        file.run(
            "WITH RECURSIVE n (i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n LIMIT 500)
            INSERT INTO outboxd_emit (aggregate_type, aggregate_id, event_type, data) SELECT 'a', i, 'b', '{}' FROM n",
        );
        file.deliver();
        file.daemon().advance(2);
        assert!(file.number(ROWS) <= 2_500);
    }
}

#[test]
fn half_an_emoji_blocks_no_aggregate() {
    let file = shop("wal");
    file.run(&format!(r#"{} UPDATE outboxd_emit SET data = '{{"text":"\ud83c"}}'"#, emit("cart/1", "cut")));
    assert_eq!(file.history(), ["cut 1 1"]);
}

#[test]
fn invalid_row_blocks_only_its_aggregate_until_it_is_corrected_or_deleted() {
    let faults = [
        ("data = '{\"a\":'", "data is not JSON"),
        ("data = '[]'", "data must be an object"),
        ("event_id = NULL", "event_id must be text"),
        ("event_id = 'first'", "a different event has had this event_id"),
        ("event_type = ''", "event_type must not be empty"),
        ("created_at = 'soon'", "created_at must be a time"),
        ("event_type = CAST(x'ff' AS TEXT)", "event_type must be text in UTF-8"),
    ];
    for (index, (fault, reason)) in faults.into_iter().enumerate() {
        let file = external_file("wal", MODEL);
        file.daemon().settle();
        file.run(
            &[("a/1", "first"), ("a/1", "bad"), ("a/1", "behind"), ("a/2", "other")].map(|(a, b)| emit(a, b)).concat(),
        );
        file.run(&format!(
            "UPDATE outboxd_emit SET created_at = datetime(); UPDATE outboxd_emit SET {fault} WHERE id = 2"
        ));
        assert_eq!(file.history(), ["first 1 1", "other 2 1"], "{fault}");
        file.deliver();
        file.wait_for_prune();
        let status = file.emit_status();
        assert_eq!((status.rows, status.rejected, status.blocked, status.first_rejected[0].rowid), (2, 1, 1, 2));
        assert!(status.first_rejected[0].reason.contains(reason), "{status:?}");
        let notices = file.daemon().notices();
        assert_eq!(notices.iter().filter(|notice| matches!(notice, Notice::Rejected { .. })).count(), 1);

        let corrects = index % 2 == 0;
        file.run(if corrects {
            "UPDATE outboxd_emit SET event_id = 'bad', event_type = 'bad', data = '{}', created_at = datetime() WHERE id = 2"
        } else {
            "DELETE FROM outboxd_emit WHERE id = 2"
        });
        file.daemon().catch_up();
        file.daemon().idle_for(1);
        let expected: &[&str] = if corrects { &["bad 1 2", "behind 1 3"] } else { &["behind 1 2"] };
        assert_eq!(file.history()[2..], *expected, "{fault}");
        assert_eq!(file.emit_status().rejected, 0);
    }
}

#[test]
fn whole_number_is_one_aggregate_however_it_is_bound_and_text_stays_as_written() {
    let file = shop("wal");
    for (index, id) in ["3", "3.0", "'3'", "0.3e1", "'3.0'", "'003'", "2.5", "1e15", "1e16", "x'00'"].iter().enumerate()
    {
        file.run(&emit(&format!("order/{id}"), &format!("e{index}")));
    }
    let expected =
        ["e0 3 1", "e1 3 2", "e2 3 3", "e3 3 4", "e4 3.0 1", "e5 003 1", "e6 2.5 1", "e7 1000000000000000 1"];
    assert_eq!(file.history(), expected);
    let status = file.emit_status();
    assert_eq!(status.rejected, 2);
    assert!(status.first_rejected[0].reason.contains("too large to be exact"), "{status:?}");
}

#[test]
fn reserved_header_is_rejected_without_using_a_version() {
    let file = shop("wal");
    file.run(&format!("{} UPDATE outboxd_emit SET headers_json = '{{\"Nats-Msg-Id\":\"x\"}}'", emit("a/1", "one")));
    assert!(file.emit_status().first_rejected[0].reason.contains("headers_json"));
    file.run("UPDATE outboxd_emit SET headers_json = 'null'");
    assert_eq!(file.history(), ["one 1 1"]);
}

#[test]
fn row_that_is_changed_after_it_was_read_is_kept_and_reported() {
    let file = shop("wal");
    file.run(&format!("{} {}", emit("a/1", "one"), emit("a/2", "two")));
    file.deliver();
    file.run("UPDATE outboxd_emit SET data = '{\"late\":1}' WHERE event_id = 'one'");
    file.wait_for_prune();
    assert_eq!((file.number(ROWS), file.emit_status().rejected), (1, 1));
}

#[test]
fn optional_column_with_a_default_can_be_added_to_rows_that_were_read() {
    const INSERT: &str =
        "INSERT INTO outboxd_emit (event_id, aggregate_type, aggregate_id, event_type, data, created_at)
        SELECT id, 'a', 1, id, '{}', datetime() FROM (SELECT 'e' || count(*) AS id FROM outboxd_emit);";
    for column in ["headers_json DEFAULT '{}'", "schema_version DEFAULT 2"] {
        let mut file = external_file("wal", &format!("{ORDERS} {MODEL}"));
        file.capture(&of("orders"));
        file.run(INSERT);
        file.run(&format!("ALTER TABLE outboxd_emit ADD COLUMN {column}; {INSERT}"));
        file.daemon().settle();
        assert_eq!(file.history(), ["e0 1 1", "e1 1 2"], "{column}");
    }
}

#[test]
fn table_that_cannot_be_read_is_reported_and_loses_nothing() {
    let faults = [
        (
            "ALTER TABLE outboxd_emit RENAME data TO body",
            "ALTER TABLE outboxd_emit RENAME body TO data",
            "no column data",
        ),
        ("CREATE TABLE notes (event REFERENCES outboxd_emit)", "DROP TABLE notes", "notes refers to its rows"),
    ];
    for (fault, remedy, reason) in faults {
        let file = shop("wal");
        file.run(&format!("{} {fault}", emit("a/1", "one")));
        file.daemon().settle();
        let is_reported = |notice: &Notice| matches!(notice, Notice::Skipped(table) if table.reason.contains(reason));
        assert!(file.daemon().notices().iter().any(is_reported), "{fault}");
        file.run(remedy);
        file.daemon().settle();
        assert_eq!(file.history(), ["one 1 1"]);
    }
}

#[test]
fn restored_row_is_not_sent_again_until_its_id_has_expired() {
    for (days, repeats) in [(29, 0), (31, 1)] {
        let mut file = shop("wal");
        file.run(&emit("a/1", "old"));
        let backup = kinds::backup(&file.conn);
        file.deliver();
        file.wait_for_prune();
        file.daemon().advance(days * 86_400);
        file.run(&emit("a/1", "later"));
        file.deliver();
        file.wait_for_prune();
        file.clear_events();
        file.while_closed(|path| replace_file(path, Some(&backup)));
        file.run(&emit("a/1", "new"));
        file.daemon().settle();
        assert_eq!(file.history().len(), 1 + repeats, "{:?}", file.history());
    }
}

#[test]
fn undelivered_custom_events_survive_the_loss_of_the_outbox() {
    let mut file = shop("wal");
    file.run(&emit("a/1", "delivered"));
    file.deliver();
    file.run(&emit("a/1", "undelivered"));
    file.wait_for_prune();
    file.lose_outbox();
    file.daemon().settle();
    assert_eq!(file.history(), ["undelivered 1 1"]);
}

#[test]
fn restore_of_the_outbox_keeps_the_ids_of_delivered_events() {
    for is_lost in [false, true] {
        let mut file = shop("wal");
        let outbox = file.daemon().settings.outbox.clone();
        let copy = outbox.with_file_name("backup.db");
        backup::backup(&outbox, &copy).unwrap();
        if is_lost {
            file.lose_outbox();
            file.daemon().settle();
            file.run_in_outbox("UPDATE outboxd_meta SET value = 'another' WHERE key = 'source'");
        }
        file.run(&emit("a/1", "delivered"));
        file.deliver();
        file.run(&emit("a/2", "undelivered"));
        assert_eq!(file.history().len(), 2);
        let settings = file.daemon.take().unwrap().settings.clone();
        PreparedRestore::prepare(&outbox, &copy).unwrap().install(0).unwrap();
        file.daemon = Some(kinds::Daemon::start(settings));
        file.daemon().settle();
        let pending = texts(
            file.outbox(),
            "SELECT event_id || ' ' || aggregate_version FROM outbox_events WHERE status = 'pending'",
        );
        assert_eq!(pending, ["undelivered 1"], "{is_lost}");
    }
}

#[test]
fn command_prunes_beside_the_reader() {
    let file = shop("wal");
    file.run(&emit("a/1", "one"));
    file.deliver();
    assert_eq!(prune::prune_emit_table(file.outbox()).unwrap(), Some(1));
    file.run(&emit("a/1", "two"));
    assert_eq!(file.history(), ["one 1 1", "two 1 2"]);
}

#[test]
fn init_refuses_the_file_and_leaves_it_as_it_is() {
    let file = external_file("delete", &format!("{} {}", emit_table::script(), emit("a/1", "one")));
    let error = outboxd_setup::init(&file.path, "", false).unwrap_err().to_string();
    assert!(error.contains("--capture-from instead of --database"), "{error}");
    assert_eq!(texts(&file.conn, "PRAGMA journal_mode"), ["delete"]);
    assert_eq!((file.number(ROWS), file.number("SELECT count(*) FROM sqlite_master WHERE type = 'table'")), (1, 1));
}

#[test]
fn repair_of_an_outbox_drops_no_table_with_events() {
    let file = file(&format!("DROP VIEW outboxd_emit; DROP TABLE outboxd_audit; {MODEL}; {}", emit("a/1", "one")));
    let error = outboxd_setup::init(&file.path, "", false).unwrap_err().to_string();
    assert!(error.contains("outboxd_emit is a table with rows"), "{error}");
    assert_eq!(file.number(ROWS), 1);
}

#[test]
fn enqueue_writes_to_the_table() {
    for table in [emit_table::script(), MODEL.into()] {
        let file = external_file("wal", &table);
        file.daemon().settle();
        let tx = file.conn.unchecked_transaction().unwrap();
        let at = SystemTime::UNIX_EPOCH + Duration::from_secs(1_800_000_000);
        let event = Event::new("order", "7", "order.paid").id("one").occurred_at(at).data(&json!({"cents": 5}));
        let receipt = event.enqueue(&tx).unwrap();
        assert_eq!((receipt.aggregate_version, receipt.is_new), (0, true));
        assert!(!event.enqueue(&tx).unwrap().is_new);
        assert!(matches!(event.clone().data(&json!({})).enqueue(&tx), Err(EnqueueError::Conflict(_))));
        assert!(matches!(event.version(1).enqueue(&tx), Err(EnqueueError::Invalid(_))));
        tx.commit().unwrap();
        let payloads = Vec::from_iter(file.payloads().iter().map(|json| serde_json::from_str::<Value>(json).unwrap()));
        let [event] = &payloads[..] else { panic!("{payloads:?}") };
        assert_eq!((&event["occurred_at"], &event["data"]), (&json!("2027-01-15T08:00:00.000Z"), &json!({"cents": 5})));
    }
}

#[test]
fn enqueue_finds_a_table_that_another_connection_has_created() {
    let file = external_file("wal", ORDERS);
    super::connect(&file.path).execute_batch(&emit_table::script()).unwrap();
    let tx = file.conn.unchecked_transaction().unwrap();
    assert_eq!(Event::new("order", "7", "order.paid").enqueue(&tx).unwrap().aggregate_version, 0);
}

#[test]
fn event_that_is_read_late_has_the_time_of_its_change() {
    const TIMES: &str = "SELECT DISTINCT created_at || ', ' || available_at || ', ' || (payload_json ->> 'occurred_at')
        FROM outbox_events";
    let file = shop("wal");
    file.run("INSERT INTO orders (n) VALUES (1), (2), (3), (4), (5), (6), (7)");
    file.run(&emit("a/1", "one"));
    file.run("UPDATE outboxd_changes SET at = julianday('2026-01-02 03:04:05.678') WHERE op <> 0");
    file.run("UPDATE outboxd_emit SET created_at = '2026-01-02T04:04:05.678+01:00'");
    assert_eq!(file.history().len(), 8);
    let expected = "2026-01-02 03:04:05.678, 2026-01-02 03:04:05.678, 2026-01-02T03:04:05.678Z";
    assert_eq!(texts(file.outbox(), TIMES), [expected]);
}

#[test]
fn age_of_a_misdated_event_counts_from_its_commit() {
    const HOUR: i64 = 3_600_000;
    for date in ["2001-01-01 00:00:00.000", "2999-01-01 00:00:00.000"] {
        let file = shop("wal");
        file.add_webhook(true);
        file.run(&format!("{} UPDATE outboxd_emit SET created_at = '{date}'", emit("a/1", "one")));
        file.run("INSERT INTO orders VALUES (1, 1)");
        let outbox = &file.daemon().settings.outbox;
        let found = diagnostics::collect(file.outbox(), outbox, &[], 0).unwrap();
        assert_eq!(found.newest.unwrap().created_at, date, "the clock check sees the date");

        file.run_in_outbox("DELETE FROM outbox_events WHERE aggregate_type = 'orders'");
        let counts = statistics::counts(file.outbox(), kinds::real_time() + HOUR).unwrap();
        let at_webhook = counts.webhooks[0].backlog;
        assert_eq!((at_webhook.pending, at_webhook.scheduled), (1, 0));
        for age in [counts.outbox.oldest_pending_age_seconds, at_webhook.oldest_pending_age_seconds] {
            assert_eq!((age / 3_600.0).round(), 1.0, "{date}: {age}");
        }

        file.run_in_outbox("DELETE FROM outbox_events");
        file.wait_for_prune();
        assert!(texts(file.outbox(), "SELECT key FROM outboxd_meta WHERE key GLOB 'committed*'").is_empty());
    }
}

#[test]
fn backlog_is_counted_before_it_is_read() {
    let mut file = shop("wal");
    file.limit_batches(10);
    file.run(&emit("a/1", "read"));
    file.daemon().catch_up();
    (0..250).for_each(|n| file.run(&emit("a/1", &format!("e{n}"))));
    for unread in [250, 240] {
        file.daemon().step(true).unwrap();
        assert_eq!(file.daemon().reader.borrow().status().backlog.emit, EmitBacklog { unread, rows: 251 });
    }
}
