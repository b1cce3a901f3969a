//! Finding things in the dashboard: captures, counts, previews and subjects.

use outboxd_capture::backfill::BackfillKind;
use outboxd_capture::inline::backfill;
use outboxd_lab::application;
use outboxd_lab::receiver::Response;
use serde_json::Value;

use super::{Duration, Fixture, assert_accessible, wait};
use crate::browser::Browser;
use crate::support::webhooks::{Site, await_webhook};
use crate::support::{execute, run_args};

/// A value that would change the page if it were treated as markup.
const MARKUP: &str = "<h1 id=injected>Ann</h1>";

impl Fixture {
    fn execute(&self, sql: &str) {
        execute(&self.node, sql);
    }

    fn outboxd(&self, arguments: &[&str]) {
        run_args(&self.node, arguments);
    }

    fn open_view(&self, view: &str) {
        self.open_with_key();
        self.browser.open(&format!("{}#/{view}", self.address));
    }
}

/// Waits until the elements that match `selector` have these texts.
#[track_caller]
fn await_texts(browser: &Browser, selector: &str, expected: &[&str]) {
    let script = format!("return [...document.querySelectorAll('{selector}')].map((found) => found.textContent)");
    let check = || match browser.run(&script) {
        texts if texts == Value::from(expected) => Ok(()),
        texts => Err(texts.to_string()),
    };
    wait::until(format!("{selector} shows {expected:?}"), Duration::from_secs(30), check)
        .unwrap_or_else(|timeout| panic!("{timeout}"));
}

fn follow(browser: &Browser, key: &str) {
    browser.run(&format!("document.querySelector('[data-key=\"{key}\"]').click()"));
}

#[test]
fn captures_page_follows_migrations_and_a_backfill() {
    let fixture = Fixture::new();
    let browser = &fixture.browser;
    fixture.open_view("captures");
    browser.await_text("outboxd capture add TABLE");
    fixture.execute(
        "CREATE TABLE orders (id INTEGER PRIMARY KEY); INSERT INTO orders VALUES (1), (2), (3), (4);
        CREATE TABLE users (id INTEGER PRIMARY KEY, \"<b>name</b>\" TEXT, iban TEXT)",
    );
    fixture.outboxd(&["capture", "add", "orders", "--no-follow"]);
    fixture.outboxd(&["capture", "add", "users", "--exclude", "iban"]);
    fixture.execute("ALTER TABLE orders ADD total REAL; ALTER TABLE users ADD api_key TEXT");
    browser.await_text("outboxd capture add users --include api_key");
    browser.await_text("api_key: its name suggests a secret");
    browser.await_text("outboxd capture refresh orders");
    await_texts(browser, ".columns.published li", &["<b>name</b>"]);
    await_texts(browser, ".columns.excluded li", &["iban"]);
    assert_accessible(browser, &fixture.address, &[("captures", "columns added: total")]);

    fixture.outboxd(&["capture", "refresh", "orders"]);
    // Without a time budget, a chunk is one row.
    let mut database = application::open(&fixture.node.database()).expect("opened");
    let tx = database.transaction_with_behavior(rusqlite::TransactionBehavior::Immediate).expect("begun");
    backfill::write_chunk(&tx, "test", "orders", BackfillKind::Snapshot, Duration::ZERO).expect("one row");
    tx.commit().expect("committed");
    browser.await_text("1 of 4 rows (25%)");
    fixture.outboxd(&["capture", "backfill", "orders"]);
    browser.await_text("Finished");
    await_texts(browser, ".cards .badge", &["columns withheld", "up to date"]);
    assert_eq!(browser.console_messages(), [""; 0]);
}

#[test]
fn captures_page_shows_another_file_with_its_declarations() {
    let mut fixture = Fixture::new();
    let file = fixture.node.dir().join("shop.db");
    let tables =
        "CREATE TABLE users (id INTEGER PRIMARY KEY, api_key TEXT); CREATE TABLE \"<b>log</b>\" (token PRIMARY KEY)";
    rusqlite::Connection::open(&file).expect("opened").execute_batch(tables).expect("executed");
    fixture.node.stop(Duration::from_secs(30)).expect("stopped");
    fixture.node.set("capture.database", "shop.db").set("capture.tables", vec!["*"]).start().expect("up");
    fixture.node.http_address().expect("an HTTP address");
    fixture.open_view("captures");
    let browser = &fixture.browser;
    browser.await_text("shop.db whose changes become events");
    browser.await_text("<b>log</b>: its key token may be a secret");
    browser.await_text(r#"include = ["api_key"]"#);
    await_texts(browser, ".cards .badge", &["columns withheld"]);
    assert_accessible(browser, &fixture.address, &[("captures", "Skipped tables")]);
    std::fs::remove_file(file).expect("removed");
    await_texts(browser, ".cards .badge", &["stopped"]);
    assert_eq!(browser.console_messages(), [""; 0]);
}

#[test]
fn captures_page_shows_a_query_as_text() {
    let mut fixture = Fixture::new();
    let shop = rusqlite::Connection::open(fixture.node.dir().join("shop.db")).expect("opened");
    shop.execute_batch("CREATE TABLE users (id INTEGER PRIMARY KEY)").expect("executed");
    let sql = format!("SELECT id, '{MARKUP}' AS greeting FROM users");
    fixture.node.stop(Duration::from_secs(30)).expect("stopped");
    fixture.node.set("capture.database", "shop.db").set_query("member", &sql).start().expect("up");
    fixture.node.http_address().expect("an HTTP address");
    fixture.open_view("captures");
    let browser = &fixture.browser;
    await_texts(browser, "pre.query", &[&sql]);
    await_texts(browser, ".cards .badge", &["up to date"]);
    assert_accessible(browser, &fixture.address, &[("captures", "Tables and queries")]);
    assert_eq!(browser.console_messages(), [""; 0]);
}

#[test]
fn counts_filter_the_list_and_previews_need_the_role_operate() {
    let fixture = Fixture::new();
    let browser = &fixture.browser;
    fixture.execute("CREATE TABLE users (id INTEGER PRIMARY KEY, name TEXT)");
    fixture.outboxd(&["capture", "add", "users"]);
    fixture.execute(&format!(
        "INSERT INTO users VALUES (1, 'Bo'), (2, 'Cy'); UPDATE users SET name = '{MARKUP}' WHERE id = 1"
    ));
    fixture.commit_poison();
    fixture.open_view("events");
    await_texts(browser, ".facets .choice a", &["All", "Pending 1", "Retrying 0", "Published 3", "Failed 1"]);
    follow(browser, "status published");
    await_texts(browser, ".types a", &["users.created 2", "users.updated 1"]);
    follow(browser, "type users.updated");
    await_texts(browser, ".facets .choice a", &["All", "Pending 0", "Retrying 0", "Published 1", "Failed 0"]);
    await_texts(browser, "td.preview", &[&format!("{{\"id\":1,\"name\":\"{MARKUP}\"}}")]);
    assert_eq!(browser.run("return document.getElementById('injected')"), Value::Null);

    browser.click("Lock");
    let reader = run_args(&fixture.node, &["token", "grafana", "read"]);
    browser.click("Enter a key");
    browser.run(&format!("document.querySelector('dialog input').value = '{}'", reader.trim()));
    browser.click("Unlock");
    browser.await_text("users/1");
    await_texts(browser, "td.preview", &[]);
    browser.run("document.querySelector('td.name a').click()");
    browser.await_text("events.users.1.updated");
    assert!(!browser.run("return document.body.innerHTML").to_string().contains("injected"));
    assert_eq!(browser.console_messages(), [""; 0]);
}

#[test]
fn counts_of_a_large_backlog_are_marked_as_inexact() {
    let fixture = Fixture::new();
    fixture.outboxd(&["pause"]);
    fixture.execute(
        "WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < 10500)
        INSERT INTO outbox_events (event_id, aggregate_type, aggregate_id, aggregate_version, event_type,
            schema_version, payload_json) SELECT 'evt-' || i, 'tank', i, 1, 'tank.filled', 1, '{}' FROM n",
    );
    fixture.open_view("events?status=pending");
    await_texts(&fixture.browser, ".facets [aria-current]", &["Pending ~10,500"]);
    // A slow machine counts fewer rows.
    await_texts(&fixture.browser, ".types a > :first-child", &["tank.filled"]);
    assert_eq!(fixture.browser.run("return document.querySelector('.types .total').textContent.at(-1)"), "+");
    fixture.browser.await_text("~ is an estimate. + is a lower bound");
}

#[test]
fn each_webhook_has_its_own_counts_and_no_subject() {
    let (site, mut node, billing) = Site::with_webhook("shop", "billing");
    let _crm = site.webhook(&mut node, "crm");
    billing.always(Response::status(422));
    node.set("http.listen", "127.0.0.1:0").set_webhook("billing", "retry_schedule", vec!["100ms"]);
    node.start().expect("start");
    let events = [1, 2].map(|version| application::NewEvent::asset(&format!("evt-{version}"), "tank", version, "Tank"));
    site.application(&node).commit(&events).expect("commit");
    await_webhook(&node, "billing", "a failed event", |webhook| webhook["held_aggregates"] == 1);
    let browser = Browser::start(site.path());
    let address = node.http_address().expect("an HTTP address");
    browser.open(run_args(&node, &["dashboard"]).trim());
    browser.open(&format!("http://{address}/#/events?webhook=billing"));
    await_texts(&browser, ".facets .choice a", &["All", "Pending 1", "Retrying 0", "Published 0", "Failed 1"]);
    follow(&browser, "status failed");
    browser.await_text("Failed events at webhook billing");
    browser.open(&format!("http://{address}/#/events?webhook=crm"));
    await_texts(&browser, ".facets .choice a", &["All", "Pending 0", "Retrying 0", "Published 2", "Failed 0"]);
    browser.open(&format!("http://{address}/#/events?event=evt-1"));
    browser.await_text("Timeline");
    assert!(!browser.run("return document.body.innerText").to_string().contains("Subject"));
}

#[test]
fn search_takes_a_number_for_an_aggregate_before_an_event() {
    let fixture = Fixture::new();
    let browser = &fixture.browser;
    fixture.execute(
        "INSERT INTO outboxd_emit (event_id, aggregate_type, aggregate_id, event_type, data)
        VALUES ('a', 'orders', 4711, 'orders.created', '{}'), ('b', 'order', 4711, 'order.paid', '{}'),
            ('4711', 'user', 1, 'user.joined', '{}'), ('4712', 'user', 1, 'user.left', '{}')",
    );
    fixture.open_view("events");
    browser.await_text("user/1");
    super::search(browser, "4711");
    await_texts(browser, ".of .id", &["order/4711", "orders/4711"]);
    super::search(browser, "4712");
    await_texts(browser, "dl.whole a.id", &["user/1"]);
}
