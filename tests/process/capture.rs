//! docs/capture.md, played against a daemon: commands, their answers, the events in the stream. And two nodes that
//! replicate a captured table without an echo.

mod backfill;
mod drift;
mod options;

use outboxd_lab::application;
use outboxd_lab::http::HttpClient;
use outboxd_lab::node::Node;
use rusqlite::Connection;
use serde_json::Value;

use super::support::{World, await_published, count, eventually, s};

/// Blocks of the page with their language, in order.
fn blocks() -> Vec<(String, String)> {
    let page = std::fs::read_to_string(concat!(env!("CARGO_MANIFEST_DIR"), "/docs/capture.md")).expect("the page");
    let parts: Vec<&str> = page.split("```").collect();
    let fenced = parts.iter().skip(1).step_by(2).filter_map(|text| text.split_once('\n'));
    fenced.map(|(language, text)| (language.to_owned(), text.trim_end().to_owned())).collect()
}

/// Runs the commands of a console block and compares what they answer, blanks at the end of lines apart.
fn play(node: &Node, text: &str) {
    let trim = |text: &str| text.lines().map(|l| l.trim_end().to_owned()).collect::<Vec<_>>().join("\n");
    for command in text.split("$ outboxd ").skip(1) {
        let (arguments, wanted) = command.split_once('\n').unwrap_or((command, ""));
        let arguments: Vec<&str> = arguments.split_whitespace().collect();
        let answer = node.cli(&arguments).expect("it ran").ok().expect("exit 0");
        assert_eq!(trim(&answer), trim(wanted), "{arguments:?}");
    }
}

fn open(node: &Node) -> Connection {
    application::open(&node.database()).expect("the database")
}

/// Runs a command that must succeed and returns its standard output.
fn run(node: &Node, command: &str) -> String {
    let arguments: Vec<&str> = command.split(' ').collect();
    node.cli(&arguments).expect("it ran").ok().unwrap_or_else(|error| panic!("{command}: {error}"))
}

fn json_of(node: &Node, command: &str) -> Value {
    serde_json::from_str(&run(node, command)).expect("JSON")
}

/// Returns the `data` of the newest event.
fn last_row(node: &Node) -> Value {
    const SQL: &str = "SELECT json_extract(payload_json, '$.data') FROM outbox_events ORDER BY seq DESC LIMIT 1";
    serde_json::from_str(&application::query_string(&node.database(), SQL).expect("an event")).expect("JSON")
}

/// Counts the events whose type matches a LIKE pattern.
fn events(node: &Node, pattern: &str) -> i64 {
    let sql = format!("SELECT count(*) FROM outbox_events WHERE event_type LIKE '{pattern}'");
    application::query_i64(&node.database(), &sql).expect("readable")
}

#[test]
fn the_page_about_capture_is_true() {
    let world = World::new();
    let mut node = world.node("shop");
    node.start().expect("up");
    let application = open(&node);
    let mut sample = None;
    for (language, text) in blocks() {
        match language.as_str() {
            "sql" => application.execute_batch(&text).unwrap_or_else(|e| panic!("{text}: {e}")),
            "console" => play(&node, &text),
            "json" => sample = Some(text),
            other => panic!("a block of {other}"),
        }
    }
    await_published(&node, 7, s(20));
    let mut messages = world.client().messages("EVENTS").expect("the stream");
    // the order and its payment have no order between them
    messages.sort_by_key(|message| message.header("Outboxd-Aggregate-Type").to_owned());
    let subjects: Vec<&str> = messages.iter().map(|m| m.subject.as_str()).collect();
    assert_eq!(
        subjects,
        [
            "events.order.o1.created",
            "events.order.o1.updated",
            "events.order.o1.updated",
            "events.order.o1.deleted",
            "events.order.o1.created",
            "events.order.o1.snapshot",
            "events.payment.1.received"
        ]
    );
    let mut first: Value = serde_json::from_slice(&messages[0].payload).expect("JSON");
    let mut sample: Value = serde_json::from_str(&sample.expect("a sample")).expect("JSON");
    for event in [&mut first, &mut sample] {
        let members = event.as_object_mut().expect("an object");
        assert_eq!(members.remove("event_id").expect("an id").as_str().map(str::len), Some(36));
        assert_eq!(members.remove("occurred_at").expect("a time").as_str().map(str::len), Some(24));
    }
    assert_eq!(first, sample);
    const VERBS: &str = "SELECT group_concat(verb) FROM (SELECT verb FROM outboxd_audit ORDER BY id)";
    let verbs = application::query_string(&node.database(), VERBS).expect("readable");
    assert_eq!(verbs, "capture add,capture backfill,capture backfill,capture refresh,capture remove");
    // the same verbs on the file while no daemon runs
    node.stop(s(20)).expect("stopped");
    node.cli(&["capture", "add", "orders", "--type", "order"]).expect("it ran").ok().expect("added");
    application.execute_batch("UPDATE orders SET total = 1 WHERE id = 'o1'").expect("written");
    const VERSION: &str = "SELECT max(aggregate_version) FROM outbox_events WHERE aggregate_type = 'order'";
    assert_eq!(application::query_i64(&node.database(), VERSION).expect("readable"), 7, "the counter went on");
    let refused = node.cli(&["capture", "add", "outbox_events"]).expect("it ran");
    assert!(refused.code == Some(1) && refused.stderr.contains("a table of outboxd"), "{refused:?}");
}

#[test]
fn two_nodes_that_replicate_a_captured_table_do_not_echo() {
    const TABLE: &str = "CREATE TABLE items (id TEXT PRIMARY KEY, n INTEGER)";
    const APPLY: &str = "INSERT INTO items SELECT json_extract(:data, '$.id'), json_extract(:data, '$.n')
        WHERE :event_type <> 'item.deleted' ON CONFLICT (id) DO UPDATE SET n = excluded.n;
        DELETE FROM items WHERE :event_type = 'item.deleted' AND id = json_extract(:data, '$.id');";
    let world = World::new();
    let mut nodes = ["plant-a", "plant-b"].map(|name| {
        let mut node = world.bare_node(name);
        node.add_handler("item.*", "sql", APPLY).set("inbox.durable", name).write_config().expect("written");
        node.init(&[]).expect("db init");
        open(&node).execute_batch(TABLE).expect("a table");
        node.cli(&["capture", "add", "items", "--type", "item"]).expect("it ran").ok().expect("captured");
        node.start().expect("up");
        node
    });
    let holds = |node: &Node, wanted: &str| {
        const ITEMS: &str = "SELECT coalesce(group_concat(id || n), '') FROM (SELECT * FROM items ORDER BY id)";
        eventually(&format!("{wanted:?} in the table"), s(20), || {
            match application::query_string(&node.database(), ITEMS) {
                Ok(found) if found == wanted => Ok(()),
                Ok(found) => Err(format!("{found:?}; {}", node.log())),
                Err(e) => Err(e.to_string()),
            }
        });
    };
    open(&nodes[0])
        .execute_batch("INSERT INTO items VALUES ('x', 1), ('y', 2); UPDATE items SET n = 3 WHERE id = 'x'")
        .expect("written");
    holds(&nodes[1], "x3,y2");
    // what the other node wrote is changed here; the change is this node's own and goes back
    open(&nodes[1])
        .execute_batch("DELETE FROM items WHERE id = 'y'; REPLACE INTO items VALUES ('x', 9)")
        .expect("written");
    holds(&nodes[0], "x9");
    open(&nodes[0]).execute_batch("INSERT INTO items VALUES ('z', 1)").expect("written");
    holds(&nodes[1], "x9,z1");
    let total =
        |node: &Node| application::query_i64(&node.database(), "SELECT count(*) FROM outbox_events").expect("a count");
    assert_eq!((total(&nodes[0]), total(&nodes[1])), (4, 2), "each node has its own changes and no other");
    for node in &mut nodes {
        const MARK: &str = "SELECT count(*) FROM outboxd_meta WHERE key = 'inbox_applies'";
        assert_eq!(application::query_i64(&node.database(), MARK).expect("readable"), 0);
        assert!(node.stop(s(20)).expect("stopped").success());
    }
}

#[test]
fn a_migration_that_rebuilds_a_table_under_the_daemon_does_not_end_its_capture() {
    // as Alembic's batch mode does it, each statement by itself
    const STEPS: [&str; 4] = [
        "CREATE TABLE _alembic_tmp_items (id TEXT PRIMARY KEY, n INTEGER, note TEXT)",
        "INSERT INTO _alembic_tmp_items (id, n) SELECT id, n FROM items",
        "DROP TABLE items",
        "ALTER TABLE _alembic_tmp_items RENAME TO items",
    ];
    let world = World::new();
    let mut nodes = ["plant-a", "plant-b"].map(|name| {
        let node = world.node(name);
        open(&node).execute_batch("CREATE TABLE items (id TEXT PRIMARY KEY, n INTEGER)").expect("a table");
        node.cli(&["capture", "add", "items", "--type", "item"]).expect("it ran").ok().expect("captured");
        node
    });
    nodes[0].set("http.listen", "127.0.0.1:0");
    nodes[1].set("capture.restore", false);
    for node in &mut nodes {
        node.start().expect("up");
        let migration = open(node);
        migration.execute_batch("INSERT INTO items VALUES ('x', 1)").expect("written");
        STEPS.iter().for_each(|step| migration.execute_batch(step).expect(step));
    }
    let says = |node: &Node, wanted: &str| {
        eventually(wanted, s(20), || match node.status() {
            Ok(status) if status["doing"].as_str().is_some_and(|doing| doing.contains(wanted)) => Ok(()),
            Ok(status) => Err(status["doing"].to_string()),
            Err(e) => Err(e.to_string()),
        })
    };
    says(&nodes[0], "changes of items from ");
    says(&nodes[1], "changes of items make no events: its triggers are gone");
    for node in &nodes {
        open(node).execute_batch("INSERT INTO items VALUES ('y', 2, 'new')").expect("written");
    }
    await_published(&nodes[0], 2, s(20));
    const NOTE: &str = "SELECT json_extract(payload_json, '$.data.note') FROM outbox_events WHERE aggregate_id = 'y'";
    assert_eq!(application::query_string(&nodes[0].database(), NOTE).expect("an event"), "new");
    assert_eq!(count(&nodes[1], "published"), 1, "it was told to change nothing");

    let mut http = HttpClient::connect(&nodes[0].http_address().expect("served")).expect("connected");
    let mut shows = |wanted: &str| {
        eventually(wanted, s(20), || {
            let metrics = http.send("GET", "/metrics", &[], b"").map_err(|e| e.to_string())?.body;
            let incomplete = metrics.lines().find(|line| line.starts_with("outboxd_capture_incomplete"));
            if incomplete == Some(wanted) { Ok(()) } else { Err(format!("{incomplete:?}")) }
        })
    };
    shows("outboxd_capture_incomplete 1");
    let told = nodes[0].cli(&["capture", "backfill", "items"]).expect("it ran").ok().expect("exit 0");
    assert_eq!(told, "items: made 2 events item.snapshot\n");
    shows("outboxd_capture_incomplete 0");
    await_published(&nodes[0], 4, s(20));

    open(&nodes[0]).execute_batch("DROP TABLE items").expect("dropped");
    says(&nodes[0], "changes of items make no events: there is no table items");
}
