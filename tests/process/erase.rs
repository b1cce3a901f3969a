//! `outboxd erase` and `POST /v1/erase`. The tables that they cover are tested in `outboxd-core`.

mod captures;
mod deleted_rows;
mod documents;
mod free_pages;
mod related;
mod restored_stream;
mod returned;
mod shop;
mod streams;

use std::path::Path;
use std::process::Command;

use outboxd_lab::node::Node;
use outboxd_lab::process::Process;
use outboxd_lab::receiver::{Receiver, Response};
use outboxd_store::sqlite::locks::is_open_elsewhere;
use serde_json::{Value, json};

use super::support::webhooks::await_webhook;
use super::support::{
    World, assert_no_problems, await_eq, await_i64, await_published, count_by_status, eventually, execute,
    query_string, s, try_run,
};

const MARK: &str = "private-note";

/// Writes an event of `people/ID`, which has the marker if that is `p1`.
fn emit_in(database: &Path, id: &str) {
    let note = if id == "p1" { MARK } else { "kept" };
    execute(
        database,
        &format!(
            "INSERT INTO outboxd_emit (aggregate_type, aggregate_id, event_type, data)
             VALUES ('people', '{id}', 'people.updated', json_object('note', '{note}'))"
        ),
    );
}

/// Publishes events of these aggregates, and leaves the daemon running.
fn publish(node: &mut Node, ids: &[&str]) {
    let before = count_by_status(node, "published") as usize;
    ids.iter().for_each(|id| emit_in(&node.database(), id));
    node.start().expect("daemon starts");
    await_published(node, before + ids.len(), s(30));
}

/// Erases `people/p1`, and returns the exit code and the report.
fn erase(node: &Node, flags: &str) -> (i32, Value) {
    let output = try_run(node, &format!("erase --aggregate people/p1 --reason request --yes --json {flags}"));
    let report = serde_json::from_str(&output.stdout).unwrap_or_else(|_| json!(output.stderr));
    (output.code.expect("an exit code"), report)
}

fn assert_erases(node: &Node, flags: &str, events: u64, messages: u64) {
    let (code, report) = erase(node, flags);
    let removed = (&report["removed"]["outbox"], &report["removed"]["stream"]);
    assert_eq!((code, removed), (0, (&json!(events), &json!(messages))), "{report:#}");
}

/// Returns the source, the aggregate's ID and the version of each message.
fn stored(world: &World) -> Vec<String> {
    let messages = world.client().messages("EVENTS").expect("read stream");
    let headers = ["ce-source", "Outboxd-Aggregate-Id", "Outboxd-Aggregate-Version"];
    messages.iter().map(|message| headers.map(|name| message.header(name)).join(" ")).collect()
}

/// Returns the names of the files below `dir` whose bytes contain the marker.
fn files_with_mark(dir: &Path) -> Vec<String> {
    let mut found = Vec::new();
    for path in std::fs::read_dir(dir).expect("read directory").map(|entry| entry.expect("an entry").path()) {
        if path.is_dir() {
            found.extend(files_with_mark(&path));
        } else if memchr::memmem::find(&std::fs::read(&path).unwrap_or_default(), MARK.as_bytes()).is_some() {
            found.push(path.file_name().expect("a name").to_string_lossy().into_owned());
        }
    }
    found.sort();
    found
}

/// Starts an application that stays connected, so that the daemon does not empty the WAL. A connection of this process
/// would lose its locks in [`files_with_mark`].
fn connect_application(database: &Path) -> Process {
    const SCRIPT: &str = "import signal, sqlite3, sys
connection = sqlite3.connect(sys.argv[1])
connection.execute('PRAGMA schema_version').fetchall()
signal.pause()";
    let application = Process::spawn(Command::new("python3").args(["-c", SCRIPT]).arg(database), "the application");
    await_eq("the application to connect", true, s(30), || is_open_elsewhere(database));
    application.expect("started")
}

fn vacuum(database: &Path) {
    execute(database, "VACUUM");
    await_i64(database, "PRAGMA wal_checkpoint(TRUNCATE)", 0..=0, s(30));
}

#[test]
fn no_byte_of_the_data_is_left_in_the_database_its_wal_or_the_servers_store() {
    let world = World::new();
    let mut node = world.node("shop");
    let receiver = Receiver::start().expect("start receiver");
    node.add_webhook("crm", &receiver.url()).add_handler("*", "store", "").set("inbox.own_events", "apply");
    emit_in(&node.database(), "p1");
    try_run(&node, "events discard --pending --all --reason test").ok().expect("discarded");
    emit_in(&node.database(), "p1");
    let id = query_string(&node, "SELECT event_id FROM outbox_events");
    try_run(&node, &format!("events discard {id} --reason test")).ok().expect("discarded");
    let _application = connect_application(&node.database());
    publish(&mut node, &["p1", "p10", "p1"]);
    let report = eventually("every destination to be done", s(30), || match erase(&node, "--dry-run") {
        (0, report) if report["removed"]["inbox"] == 2 => Ok(report),
        (_, report) => Err(report),
    });
    assert_eq!((&report["removed"]["audit"], &report["removed"]["stream"]), (&json!(1), &json!(2)));
    assert_eq!(try_run(&node, "erase --aggregate people/p1 --reason request").code, Some(2), "it needs confirmation");
    await_eq("the marker in every file", ["1.blk", "app.db", "app.db-wal"], s(30), || files_with_mark(world.path()));

    assert_erases(&node, "", 2, 2);
    assert!(!files_with_mark(world.path()).contains(&"app.db-wal".into()));
    vacuum(&node.database());
    assert_eq!(files_with_mark(world.path()), [""; 0]);
    assert_eq!(stored(&world), ["shop p10 1"]);
    assert_erases(&node, "", 0, 0);
    let audit = try_run(&node, "audit").ok().expect("audit");
    assert!(audit.contains("erase") && audit.contains("people/p1") && audit.contains("request"), "{audit}");
    try_run(&node, "verify --repair").ok().expect("nothing is missing");

    // Neither the relay nor the inbox takes the stream for a restored one.
    node.stop(s(20)).expect("stopped");
    publish(&mut node, &["p1"]);
    assert_eq!(stored(&world), ["shop p10 1", "shop p1 5"]);
    assert_no_problems(&node.status().expect("status"));
}

#[test]
fn referenced_event_is_sent_nowhere_and_a_quote_in_a_410_is_not_kept() {
    let world = World::new();
    let mut node = world.node("shop");
    let receiver = Receiver::start().expect("receiver starts");
    receiver.always(Response::status(410).body(MARK));
    node.add_webhook("crm", &receiver.url());
    publish(&mut node, &["p1"]);
    await_webhook(&node, "crm", "the pause", |webhook| webhook["pause_reason"] == "HTTP 410");
    node.stop(s(20)).expect("stopped");
    ["p1", "p1"].iter().for_each(|id| emit_in(&node.database(), id));
    execute(
        &node,
        "CREATE TABLE mails (event REFERENCES outbox_events (event_id)); INSERT INTO mails SELECT event_id FROM outbox_events",
    );
    assert_erases(&node, "--force", 3, 1);
    vacuum(&node.database());
    assert_eq!(files_with_mark(node.dir()), [""; 0]);

    receiver.always(Response::ok());
    try_run(&node, "resume --webhook crm").ok().expect("resumed");
    publish(&mut node, &["p1"]);
    let requests = receiver.wait_for_requests(2, s(30)).expect("the next event");
    assert_eq!(requests[1].header("outboxd-aggregate-version"), "4");
    assert_eq!(stored(&world), ["shop p1 4"]);
}

#[test]
fn stream_that_cannot_be_searched_is_named_even_if_nothing_was_published() {
    let mut world = World::new();
    let node = world.node("shop");
    world.nats.stop().expect("stop server");
    let (code, report) = erase(&node, "");
    assert!(code == 0 && report["remains"].to_string().contains("stream EVENTS"), "{code}: {report:#}");
}

#[test]
fn http_erases_in_the_file_of_one_tenant() {
    let world = World::new();
    let mut node = world.bare_node("saas");
    node.unset("source").set("database.path", "{tenant}.db").set("http.listen", "127.0.0.1:0");
    node.write_config().expect("write config");
    for tenant in ["acme", "bolt", "core"] {
        node.init(&["--tenant", tenant]).expect("db init");
        emit_in(&node.dir().join(format!("{tenant}.db")), "p1");
    }
    node.start().expect("daemon starts");
    let mut http = node.http_with_key().expect("connect");
    let mut post = |query: &str, body: Value| {
        let response = http.post(&format!("/v1/erase{query}"), "application/json", &body.to_string()).expect("post");
        (response.status, serde_json::from_str::<Value>(&response.body).expect("JSON"))
    };
    let order = json!({"aggregates": ["people/p1"], "reason": "request"});
    let report = eventually("the delivery", s(30), || match post("?tenant=acme", order.clone()) {
        (200, report) => Ok(report),
        (409, problem) => Err(problem),
        other => panic!("{other:?}"),
    });
    assert_eq!((&report["removed"]["stream"], &report["failures"]), (&json!(1), &json!([])), "{report:#}");
    for invalid in [
        json!({"aggregates": ["p1"], "reason": "request"}),
        json!({"aggregates": [], "reason": "request"}),
        json!({"aggregates": vec!["a/b"; 1_001], "reason": "request"}),
        json!({"aggregates": ["a/b"], "reason": " "}),
    ] {
        assert_eq!(post("?tenant=acme", invalid).0, 422);
    }
    assert_eq!((post("", order).0, erase(&node, "").0), (400, 2), "a tenant must be named");
    eventually("the delivery", s(30), || match erase(&node, "--tenant bolt --dry-run") {
        (0, _) => Ok(()),
        (_, report) => Err(report),
    });
    assert_erases(&node, "--tenant bolt", 1, 1);
    eventually("only the third tenant's message", s(30), || {
        match &world.client().messages("EVENTS").expect("read")[..] {
            [message] if message.subject.contains("core") => Ok(()),
            messages => Err(format!("{messages:?}")),
        }
    });
    try_run(&node, "tenants remove core --yes").ok().expect("removed");
    assert_eq!(erase(&node, "--tenant cor").0, 69, "a misspelled name is no success");
    assert_erases(&node, "--tenant core", 0, 1);
    assert_eq!(stored(&world), [""; 0]);
}

#[test]
fn benchmark_reports_the_time_and_the_lock_hold() {
    let world = World::new();
    let mut command = world.bare_node("bench").command(&["bench", "erase", "--published=200", "--rounds=2", "--json"]);
    let output = command.env("TMPDIR", world.path()).output().expect("command runs");
    let result: Value = serde_json::from_slice(&output.stdout).unwrap_or_else(|_| panic!("{output:?}"));
    for field in ["median_ms", "hold_max_ms"] {
        assert!(result["erase"][field].as_f64() > Some(0.0), "{field}: {result:#}");
    }
}

#[test]
fn wal_that_was_set_aside_is_named_and_kept() {
    const NAME: &str = "app.db.replaced-20260101120000000-wal";
    let world = World::new();
    let mut node = world.node("shop");
    publish(&mut node, &["p1"]);
    std::fs::write(node.dir().join(NAME), MARK).expect("write WAL");
    let (_, report) = erase(&node, "");
    assert!(report["remains"].to_string().contains(NAME), "{report:#}");
    assert!(node.status().expect("status")["troubles"].to_string().contains(NAME));
}
