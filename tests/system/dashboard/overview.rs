//! The overview's charts and problems, on nodes that publish, consume or have only webhooks.

use outboxd_lab::application::{self, EventGenerator};
use outboxd_lab::node::Node;
use serde_json::{Value, json};

use super::assert_accessible;
use crate::browser::Browser;
use crate::support::webhooks::Site;
use crate::support::{World, await_eq, await_published, await_status, http_get_with_key, run, run_args, s};

/// Starts the daemon and returns the address of its dashboard.
fn start(node: &mut Node) -> String {
    node.set("http.listen", "127.0.0.1:0").start().expect("start");
    format!("http://{}/", node.http_address().expect("an HTTP address"))
}

/// Waits until the elements that match `selector` have these texts.
#[track_caller]
pub(super) fn await_texts(browser: &Browser, selector: &str, expected: &[&str]) {
    let script = format!("return [...document.querySelectorAll({})].map((e) => e.textContent)", json!(selector));
    await_eq(selector, json!(expected), s(40), || browser.run(&script));
}

#[test]
fn charts_of_a_young_daemon_have_axes_and_the_chosen_range() {
    // Returns the minutes between two time labels, scaled to the width of the chart.
    const MINUTES: &str = "const [a, b] = [...document.querySelectorAll('.chart:first-child .x-axis text')];
        const share = (parseFloat(b.getAttribute('x')) - parseFloat(a.getAttribute('x'))) / 100;
        const minute = ({ textContent: text }) => text.slice(0, 2) * 60 + Number(text.slice(3));
        return Math.round(((minute(b) - minute(a) + 1440) % 1440) / share)";
    let mut world = World::new();
    let mut node = world.node("shop");
    run(&node, "pause");
    world.application(&node).commit(&EventGenerator::new("asset", 5).take(130)).expect("commit");
    start(&mut node);
    let browser = Browser::start(world.path());
    browser.open(run(&node, "dashboard").trim());
    await_texts(&browser, ".chart:first-child .y-axis span", &["150", "100", "50", "0"]);
    assert_eq!(browser.run(MINUTES), 5);
    for (range, minutes) in [("Day", 1440), ("Hour", 60), ("5 min", 5)] {
        browser.click(range);
        await_texts(&browser, "[aria-pressed=true]", &[range]);
        assert_eq!(browser.run(MINUTES), minutes);
    }

    // The start is not an outage, but a stopped server is.
    let (_, history) = http_get_with_key(&node, "/v1/history");
    assert_eq!(serde_json::from_str::<Value>(&history).expect("JSON")[0]["nats_unreachable"], false);
    await_texts(&browser, ".away", &[]);
    world.nats.stop().expect("stopped");
    await_texts(&browser, ".legend .outage", &["NATS unreachable"]);
    assert_eq!(browser.console_messages(), [""; 0]);
}

#[test]
fn consuming_node_shows_publishing_charts_only_once_it_publishes() {
    let world = World::new();
    let mut node = world.node("warehouse");
    node.add_handler("asset.*", "sql", "INSERT INTO effects VALUES (:event_id)");
    let database = application::open(&node.database()).expect("opened");
    database.execute_batch("CREATE TABLE effects (event_id TEXT)").expect("a table");
    let client = world.client();
    client.create_stream("EVENTS", &["events.>"], |_| ()).expect("a stream");
    client.publish("events.asset.1.created", &[], b"not an event").expect("published");
    start(&mut node);
    let browser = Browser::start(world.path());
    browser.open(run(&node, "dashboard").trim());
    await_texts(&browser, ".chart figcaption > span", &["Applied per second", "Waiting events", "Dead letters"]);
    await_texts(&browser, ".chart:last-child output", &["1"]);
    await_texts(&browser, ".figures dt", &["Applied", "Inbox lag", "Waiting", "Duplicates", "Dead letters"]);

    world.application(&node).commit(&EventGenerator::new("asset", 5).take(1)).expect("commit");
    browser.await_text("Published per second");
    browser.await_text("Applied per second");
    assert_eq!(browser.console_messages(), [""; 0]);
}

#[test]
fn node_with_only_webhooks_charts_deliveries() {
    let (site, mut node, _receiver) = Site::with_webhook("shop", "crm");
    start(&mut node);
    let browser = Browser::start(site.path());
    browser.open(run(&node, "dashboard").trim());
    let titles = ["Pending events", "Oldest pending age", "Delivered per second", "Latency"];
    await_texts(&browser, ".chart figcaption > span", &titles);
    await_texts(&browser, ".chart:first-child output", &["0"]);
    await_texts(&browser, ".away", &[]);
}

#[test]
fn migration_of_many_tables_is_one_listed_problem_and_keeps_the_connection_time() {
    let world = World::new();
    let mut node = world.node("shop");
    let database = application::open(&node.database()).expect("opened");
    let tables = Vec::from_iter((1..=8).map(|n| format!("t{n}")));
    for table in &tables {
        database.execute_batch(&format!("CREATE TABLE {table} (id INTEGER PRIMARY KEY)")).expect("a table");
        run_args(&node, &["capture", "add", table]);
    }
    node.set("capture.restore", false);
    let address = start(&mut node);
    database.execute_batch("INSERT INTO t1 VALUES (1)").expect("a row");
    await_published(&node, 1, s(20));
    let before = node.status().expect("status")["nats"].clone();
    for table in &tables {
        database.execute_batch(&format!("ALTER TABLE {table} ADD COLUMN \"<b>\" TEXT")).expect("migrated");
    }
    database.execute_batch("INSERT INTO t1 (id) VALUES (2)").expect("a row");
    await_published(&node, 2, s(20));
    let status = await_status(&node, "the drift", s(30), |status| status["troubles"].to_string().contains("3 more"));
    assert_eq!(status["nats"], before);

    let mut items = Vec::from_iter(tables.iter().take(5).map(|table| format!("{table}: columns added: <b>")));
    items.push("and 3 more".into());
    let browser = Browser::start(world.path());
    browser.open(run(&node, "dashboard").trim());
    await_texts(&browser, ".verdict .items li", &Vec::from_iter(items.iter().map(String::as_str)));
    let text = run(&node, "status");
    let expected = format!("Captures are out of date\n       - {}\n", items.join("\n       - "));
    assert!(text.contains(&expected), "{text}");
    assert_accessible(&browser, &address, &[("", "Run outboxd capture refresh.")]);
}
