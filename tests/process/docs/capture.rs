//! Runs the commands of docs/capture.md and of the pages in docs/capture/.

use outboxd_lab::nats_client::Client;
use outboxd_lab::receiver::Receiver;
use rusqlite::Connection;
use serde_json::{Value, json};

use super::{Operator, assert_is_sample, block};
use crate::support::{await_containing, eventually, page, query_string, s};

const ORDERS: &str = "CREATE TABLE orders (id TEXT PRIMARY KEY, total INTEGER)";

impl Operator {
    fn change_shop(&self, script: &str) {
        Connection::open(self.home().join("shop.db")).expect("open").execute_batch(script).expect(script);
    }

    fn objects_of_shop(&self) -> String {
        const SQL: &str = "SELECT coalesce(group_concat(name), '') FROM sqlite_master WHERE name GLOB 'outbox*'";
        query_string(&self.home().join("shop.db"), SQL)
    }

    /// Waits until the stream has `count` events, and returns the source and the envelope of each.
    pub(super) fn await_stream(&self, count: usize) -> Vec<(String, Value)> {
        let client = Client::connect(&self.nats.url()).expect("connected");
        let messages = eventually("the events in the stream", s(30), || match client.messages("EVENTS") {
            Ok(messages) if messages.len() == count => Ok(messages),
            other => Err(format!("{:?}", other.map(|messages| messages.len()))),
        });
        let envelope = |payload: &[u8]| serde_json::from_slice(payload).expect("JSON");
        messages.iter().map(|message| (message.header("ce-source").to_owned(), envelope(&message.payload))).collect()
    }
}

#[test]
fn read_only_page_runs_and_doctor_repeats_the_flag() {
    let mut operator = Operator::without_config();
    let receiver = Receiver::start().expect("a receiver");
    let text = page("docs/capture/read-only.md").replace("https://example.com/events", &receiver.url());
    operator.run_block(&text, "--read-only");
    operator.run_block(&text, "outboxd status");
    operator.change_shop("INSERT INTO orders VALUES ('o1', 12.5)");
    assert_eq!(receiver.wait_for_accepted(1, s(20)).expect("an event")[0].json()["event_type"], "orders.created");
    operator.await_clean("--database outboxd.db");
    operator.stop();
    assert_eq!(operator.objects_of_shop(), "");
    let advice = operator.run("outboxd doctor --database outboxd.db || true");
    assert!(advice.contains("--read-only"), "{advice}");
}

#[test]
fn capture_page_runs_from_the_first_event_to_the_removal() {
    let mut operator = Operator::without_config();
    let receiver = Receiver::start().expect("a receiver");
    let text = page("docs/capture.md").replace("https://example.com/events", &receiver.url());
    operator.run_block(&text, "--capture-from");
    operator.run_block(&text, "INSERT INTO");
    assert_is_sample(receiver.wait_for_accepted(1, s(20)).expect("an event")[0].json(), &text);

    operator.run_block(&text, "outboxd status");
    operator.run_block(&page("docs/capture/tables.md"), "capture backfill");
    eventually("the snapshot is delivered", s(20), || {
        let events = operator.run("outboxd events list --database outboxd.db");
        if events.contains("snapshot") && !events.contains("pending") { Ok(()) } else { Err(events) }
    });
    operator.await_clean("--database outboxd.db");
    operator.stop();
    operator.run_block(&text, "db uninstall");
    assert_eq!(operator.objects_of_shop(), "");
}

#[test]
fn staging_copy_sends_none_of_productions_events() {
    let emit = |event_type: &str| {
        format!(
            "INSERT INTO outboxd_emit (aggregate_type, aggregate_id, event_type, data) \
             VALUES ('orders', 'o1', '{event_type}', '{{}}')"
        )
    };
    let mut operator = Operator::without_config();
    operator.change_shop(ORDERS);
    operator.run("outboxd db schema --emit-table | sqlite3 shop.db");
    operator.run("outboxd run --capture-from shop.db --capture orders");
    operator.stop();
    operator.change_shop("INSERT INTO orders VALUES ('o1', 1)");
    operator.change_shop(&emit("paid.in_production"));

    let text = page("docs/capture.md");
    let receiver = Receiver::start().expect("a receiver");
    operator.run_block(&text, "mkdir staging");
    let config = block(&text, "toml", "staging").replace("https://staging.example.com/events", &receiver.url());
    std::fs::write(operator.home().join("staging/config.toml"), config).expect("written");
    operator.run_block(&text, "staging/config.toml");
    operator.run(&format!("sqlite3 -cmd '.timeout 30000' staging/shop.db \"{}\"", emit("paid.in_staging")));
    // All events have the same aggregate, so production's would arrive first.
    assert_eq!(receiver.wait_for_accepted(1, s(60)).expect("an event")[0].json()["event_type"], "paid.in_staging");
}

#[test]
fn documented_declarations_skip_rename_exclude_and_withhold() {
    let mut operator = Operator::new();
    operator.write_config(&block(&page("docs/capture/tables.md"), "toml", "skip_tables"));
    operator.change_shop(
        "CREATE TABLE sessions (id TEXT PRIMARY KEY);
        CREATE TABLE users (id INTEGER PRIMARY KEY, name TEXT, phone TEXT, password_hash TEXT)",
    );
    operator.start();
    operator.change_shop("INSERT INTO sessions VALUES ('s'); INSERT INTO users VALUES (1, 'Ann', '555', 'x')");
    let (_, event) = operator.await_stream(1).remove(0);
    assert_eq!((&event["event_type"], &event["data"]), (&json!("user.created"), &json!({"id": 1, "name": "Ann"})));
}

#[test]
fn documented_move_keeps_the_source_and_the_versions() {
    let mut operator = Operator::new();
    let text = page("docs/capture/moving.md");
    operator.write_config("[database]\npath = \"shop.db\"\n");
    operator.change_shop(ORDERS);
    operator.run("OUTBOXD_SOURCE=shop outboxd db init; outboxd capture add orders");
    operator.start();
    operator.change_shop("INSERT INTO orders VALUES ('o1', 1)");
    operator.await_stream(1);

    assert!(operator.run("outboxd status --json").contains(r#""source": "shop""#));
    operator.run_block(&text, "outboxd status");
    operator.run_block(&text, "capture remove");
    operator.write_config(&block(&text, "toml", "source"));
    operator.run_block(&text, "systemctl start");
    operator.change_shop("UPDATE orders SET total = 2");
    operator.run_block(&text, "db uninstall");
    assert!(!operator.objects_of_shop().contains("outbox_events"));
    operator.change_shop("DELETE FROM orders");

    let events = operator.await_stream(3).into_iter();
    let describe = |(source, event): (String, Value)| json!([source, event["event_type"], event["aggregate_version"]]);
    assert_eq!(
        Value::from_iter(events.map(describe)),
        json!([["shop", "orders.created", 1], ["shop", "orders.updated", 2], ["shop", "orders.deleted", 3]])
    );
    operator.await_clean("");
}

#[test]
fn custom_events_page_delivers_its_event() {
    let mut operator = Operator::without_config();
    let receiver = Receiver::start().expect("a receiver");
    let text = page("docs/capture/custom-events.md").replace("https://example.com/events", &receiver.url());
    operator.run_block(&text, "--emit-table");
    operator.change_shop(&block(&text, "sql", "BEGIN"));
    let requests = receiver.wait_for_accepted(2, s(20)).expect("two events");
    assert!(requests.iter().any(|request| request.json()["data"] == json!({"method": "card"})));
    operator.await_clean("--database outboxd.db");
}

#[test]
fn receivers_page_starts_a_daemon_that_signs() {
    let mut operator = Operator::without_config();
    let receiver = Receiver::start().expect("a receiver");
    let text = page("docs/receivers.md").replace("http://127.0.0.1:3000/outbox", &receiver.url());
    operator.change_shop(ORDERS);
    operator.run_block(&text, "--webhook-secret-file");
    operator.change_shop("INSERT INTO orders VALUES ('o1', 1)");
    let requests = receiver.wait_for_accepted(1, s(20)).expect("an event");
    assert!(requests[0].header("webhook-signature").starts_with("v1,"));
}

#[test]
fn run_after_dev_reports_no_lost_events() {
    let mut operator = Operator::without_config();
    operator.change_shop(ORDERS);
    operator.run("outboxd dev --capture-from shop.db --capture orders");
    let await_published = |operator: &mut Operator, id: &str| {
        eventually("the event is published", s(20), || {
            operator.change_shop(&format!("REPLACE INTO orders VALUES ('{id}', 1)"));
            let events = operator.run(&format!("outboxd events list --database outboxd.db --aggregate orders/{id}"));
            if events.contains("published") { Ok(()) } else { Err(events) }
        });
    };
    await_published(&mut operator, "in-dev");
    operator.stop();
    operator.run("outboxd run --capture-from shop.db --capture orders");
    await_published(&mut operator, "in-run");
    assert!(!operator.run("cat daemon.log").contains("lost events"));
    operator.await_clean("--database outboxd.db");
    let erasure = operator
        .run("outboxd erase --aggregate orders/in-dev --reason request --dry-run --force --database outboxd.db");
    assert!(erasure.contains("outboxd.db.outboxd.dev; delete that directory"), "{erasure}");
}

#[test]
fn documented_restore_of_the_outbox_and_of_the_application_ends_clean() {
    let mut operator = Operator::new();
    operator
        .write_config("[database]\npath = \"outboxd.db\"\n[capture]\ndatabase = \"shop.db\"\ntables = [\"orders\"]\n");
    operator.change_shop(ORDERS);
    operator.start();
    operator.change_shop("INSERT INTO orders VALUES ('o1', 1)");
    operator.await_stream(1);
    operator.change_shop(&format!("VACUUM INTO '{}/shop.db.bak'", operator.home().display()));
    let text = page("docs/capture/backup.md");
    operator.run_block(&text, "db backup");
    operator.change_shop("DELETE FROM orders");
    operator.await_stream(2);
    operator.run_block(&text, "db restore");
    operator.run("outboxd copy resync");
    operator.await_clean("");

    // The application's backup still has a row that is erased.
    let erase = "outboxd erase --aggregate orders/o1 --reason request --yes";
    operator.run(erase);
    operator.run("mv shop.db.bak shop.db");
    eventually("the report", s(30), || match operator.run("outboxd status") {
        status if status.contains("Erased rows have come back") && status.contains("orders/o1") => Ok(()),
        status => Err(status),
    });
    operator.change_shop("DELETE FROM orders");
    eventually("the erasure", s(30), || {
        Some(operator.run(&format!("{erase} || true"))).filter(|out| out.contains("erased the data")).ok_or("refused")
    });
    operator.await_clean("");
}

#[test]
fn queries_page_shows_a_document_and_then_publishes_an_order_with_its_lines() {
    let mut operator = Operator::without_config();
    let text = page("docs/capture/queries.md");
    operator.run_block(&text, "outboxd dev");
    operator.run_block(&text, "UPDATE customers");
    let promised = block(&text, "text", "published");
    await_containing(&promised, s(20), || operator.run("cat daemon.log"));
    operator.stop();

    let config = block(&text, "toml", "capture.query");
    operator.write_config(&config);
    operator.run_block(&text, "config check");
    operator.change_shop("INSERT INTO lines VALUES (7, 'hat', 2)");
    let expected = json!({"id": 7, "customer": "Anna", "lines": [{"product": "hat", "qty": 2}]});
    let client = Client::connect(&operator.nats.url()).expect("connected");
    eventually("the order with its line", s(30), || {
        let last = client.messages("EVENTS").unwrap_or_default().pop().ok_or("no event")?;
        let event: Value = serde_json::from_slice(&last.payload).expect("JSON");
        if event["data"] == expected { Ok(()) } else { Err(event.to_string()) }
    });

    operator.change_shop("ALTER TABLE orders ADD total");
    let script = block(&page("README.md"), "sh", "capture.query");
    operator.write_config(script.split("TOML").nth(1).expect("a here-document").trim_start_matches('\''));
    operator.run("outboxd config check --config config.toml");
}
