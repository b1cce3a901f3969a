//! Runs the short pages that each describe one task.

use outboxd_lab::process::Process;

use super::{Operator, SETUP_COMMANDS, block};
use crate::support::{await_eq, page, query_i64, s};

impl Operator {
    /// Returns a shell with a running daemon, whose outbox is in the application's file.
    fn with_daemon() -> Self {
        let mut operator = Operator::new();
        for command in SETUP_COMMANDS {
            operator.run(command);
        }
        operator
    }

    fn emit(&self, event_type: &str, id: i64) {
        self.sql(&format!(
            "INSERT INTO outboxd_emit (aggregate_type, aggregate_id, event_type, data)
            VALUES ('order', {id}, '{event_type}', json_object('total', {id}))"
        ));
    }

    fn count(&self, query: &str) -> i64 {
        query_i64(&self.home().join("outboxd.db"), query)
    }

    fn await_count(&self, query: &str, expected: i64) {
        await_eq(query, expected, s(30), || self.count(query));
    }
}

#[test]
fn scheduled_event_is_cancelled_by_a_command_or_by_the_application() {
    const REMINDERS: &str = "SELECT count(*) FROM outbox_events WHERE event_id = 'remind-4711'";
    const PUBLISHED: &str = "SELECT count(*) FROM outbox_events WHERE status = 'published'";
    let text = page("docs/producing/scheduled.md");
    let schedule = block(&text, "sql", "INSERT");
    let cancel = block(&text, "sql", "DELETE");
    let mut operator = Operator::with_daemon();

    operator.sql(&schedule);
    operator.run_page("docs/producing/scheduled.md");
    assert_eq!(operator.count(REMINDERS), 0);
    assert!(operator.run("outboxd audit").contains("the order was paid"));

    operator.sql(&schedule);
    operator.sql(&cancel);
    assert_eq!(operator.count(REMINDERS), 0);

    // An event that is due is beyond recall.
    operator.sql(&schedule.replace("+3 days", "+1 second"));
    operator.sql(&cancel);
    operator.await_count(PUBLISHED, 1);
    operator.await_clean("");
}

#[test]
fn new_inbox_applies_the_events_that_the_first_has_passed() {
    const OWN_EVENTS: &str = "enabled = true\nown_events = \"apply\"";
    const INBOXES: &str = r#"[[inbox]]
enabled = true
[[inbox.handler]]
event_type = "payment.*"
apply = "store"

[[inbox]]
enabled = true
durable = "totals"
[[inbox.handler]]
event_type = "order.placed"
apply = "sql"
sql = "INSERT INTO order_totals VALUES (:aggregate_id, :data ->> 'total')"
"#;
    let inboxes = INBOXES.replace("enabled = true", OWN_EVENTS);
    let (first_inbox, _) = inboxes.split_once("\n\n").expect("two inboxes");
    let database = "[database]\npath = \"outboxd.db\"\n";
    let mut operator = Operator::new();
    operator.write_config(&format!("{database}{}", first_inbox.replace("[[inbox]]", "[inbox]")));
    operator.run("outboxd db init");
    operator.sql("CREATE TABLE order_totals (id, total)");
    operator.start();
    operator.emit("order.placed", 1);
    operator.emit("payment.received", 1);
    operator.await_count("SELECT count(*) FROM inbox_events WHERE event_type = 'payment.received'", 1);

    operator.write_config(&format!("{database}{inboxes}"));
    operator.run("systemctl restart outboxd");
    operator.emit("order.placed", 2);
    operator.await_count("SELECT coalesce(sum(total), 0) FROM order_totals", 3);
    assert_eq!(operator.count("SELECT count(*) FROM inbox_events WHERE event_type = 'payment.received'"), 1);
}

#[test]
fn table_is_rebuilt_after_a_bug_in_its_handler() {
    const TOTAL: &str = "SELECT coalesce(sum(total), 0) FROM order_totals";
    let config = |total: &str| {
        format!(
            "[database]\npath = 'outboxd.db'\n[inbox]\nenabled = true\nown_events = 'apply'\n[[inbox.handler]]
            event_type = 'order.*'\napply = 'sql'\nsql = \"INSERT INTO order_totals VALUES (:aggregate_id, {total})\""
        )
    };
    let mut operator = Operator::new();
    operator.write_config(&config("100"));
    operator.run("outboxd db init");
    operator.sql("CREATE TABLE order_totals (id, total)");
    operator.start();
    (1..=3).for_each(|id| operator.emit("order.placed", id));
    operator.await_count(TOTAL, 300);

    operator.write_config(&config(":data ->> 'total'"));
    // The page may be followed twice.
    for (id, total) in [(4, 10), (5, 15)] {
        operator.run_page("docs/consuming/replay.md");
        operator.run("rm before-replay.db");
        operator.emit("order.placed", id);
        operator.await_count(TOTAL, total);
    }
    assert_eq!(operator.log().matches("the replay is complete").count(), 2);
    operator.await_clean("");
}

#[test]
fn script_continues_from_its_cursor() {
    let mut operator = Operator::with_daemon();
    let script = block(&page("docs/consuming/cursor.md"), "python", "follow.py");
    std::fs::write(operator.home().join("follow.py"), script).expect("written");
    for id in 1..=2 {
        operator.emit("order.placed", id);
        let mut command = operator.command("bash");
        command.args(["-c", "exec python3 follow.py >> handled"]);
        let _script = Process::spawn(&mut command, "follow.py").expect("started");
        await_eq("the cursor", id.to_string(), s(20), || operator.run("cat cursor || true"));
    }
    assert_eq!(operator.run("cat handled"), "order.placed {'total': 1}\norder.placed {'total': 2}\n");
}

#[test]
fn history_of_an_aggregate_shows_why_its_event_waits() {
    let mut operator = Operator::with_failures();
    operator.start();
    operator.run_page("docs/operations/events.md");
    let history = operator.run("outboxd events list --aggregate a/2");
    let rows: Vec<&str> = history.lines().skip(1).collect();
    assert!(rows[0].contains("evt-3") && rows[0].contains("pending"), "{history}");
    assert!(rows[1].contains("evt-2") && rows[1].contains("failed") && rows[1].contains("why"), "{history}");
}
