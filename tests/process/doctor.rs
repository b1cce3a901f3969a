//! Tests of `outboxd doctor`. Each test causes a problem and asserts on the finding that reports it.

mod application_file;
mod problems;
mod streams;

use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::process::{Command, Stdio};

use outboxd_lab::application::{self, NewEvent};
use outboxd_lab::node::Node;
use outboxd_lab::process::Process;
use outboxd_lab::receiver::Response;
use rustix::process::Signal;

use super::support::doctor::DoctorReport;
use super::support::webhooks::{Site, await_webhook};
use super::support::{World, await_eq, await_log, await_published, await_status, eventually, executable, execute, s};

fn execute_on(connection: &rusqlite::Connection, script: &str) {
    connection.execute_batch(script).expect(script);
}

/// Creates a node with the relay disabled. The database checks do not need a server.
fn offline_node(name: &str) -> (outboxd_lab::workdir::Workdir, Node) {
    let dir = outboxd_lab::workdir::Workdir::new("doctor").expect("create temp dir");
    let mut node = Node::new(&executable(), dir.path(), name, "nats://127.0.0.1:1").expect("create node");
    node.set("relay.enabled", false);
    node.write_config().expect("write config");
    (dir, node)
}

#[test]
fn healthy_node_passes_all_checks() {
    let world = World::new();
    let mut node = world.node("plant-a");
    node.set("stream.max_age", "30d").set("http.listen", "127.0.0.1:0");
    node.start().expect("start daemon");
    world.application(&node).commit(&[NewEvent::asset("e1", "a", 1, "n")]).expect("commit");
    await_published(&node, 1, s(20));
    let report = DoctorReport::run(&node);
    assert!(report.problems().is_empty(), "{:#?}", report.problems());
    assert_eq!(report.exit_code, Some(0));
    report.assert_finding("publishing", "ok", "events.asset.a.created goes to EVENTS", "");
    report.assert_finding("source", "ok", "plant-a", "");
    let text = node.cli(&["doctor"]).expect("run command").ok().expect("exit code 0");
    assert_eq!(text, format!("{} ok, 0 warn, 0 fail\n", report.findings.len()));
    let text = node.cli(&["doctor", "--verbose"]).expect("run command").ok().expect("exit code 0");
    assert!(text.contains("ok    schema") && text.ends_with(" ok, 0 warn, 0 fail\n"), "{text}");
    assert_eq!(world.client().count("EVENTS").expect("read stream"), 1, "the test message was not stored");
}

#[test]
fn invalid_configuration_is_reported_and_other_checks_run() {
    let (_dir, node) = offline_node("a");
    node.init(&[]).expect("db init");
    node.write_config_text(&format!("{}[relay.backoff]\ninitialy = 3\n", node.config_text())).expect("write config");
    let report = DoctorReport::run(&node);
    report.assert_finding("configuration", "fail", "unknown key \"initialy\"", "config.toml:");
    report.assert_finding("schema", "ok", "version", "");
    node.write_config_text("[relay\n").expect("write config");
    DoctorReport::run(&node).assert_finding("configuration", "fail", "", "then run `outboxd config check`");
}

#[test]
fn external_capture_gets_no_advice_for_an_outbox_in_the_application() {
    let (_dir, mut node) = offline_node("a");
    node.set("capture.database", "shop.db").set("capture.tables", vec!["orders"]);
    node.write_config().expect("write config");
    DoctorReport::run(&node).assert_finding("database", "fail", "there is no database", "start the daemon");
    let output = node.cli(&["db", "init"]).expect("run command").ok().expect("exit code 0");
    assert!(!output.contains("BEGIN IMMEDIATE") && !output.contains("journal_mode"), "{output}");
}

#[test]
fn schema_problems_are_reported_with_working_fixes() {
    let (_dir, node) = offline_node("a");
    DoctorReport::run(&node).assert_finding("database", "fail", "there is no database", "outboxd db init");
    assert!(!node.database().exists(), "doctor created the database");
    node.init(&[]).expect("db init");

    execute(&node, "DROP TRIGGER outboxd_guard_insert; DROP INDEX outboxd_failed");
    DoctorReport::run(&node).assert_finding("schema", "fail", "outboxd_guard_insert is missing", "outboxd db migrate");
    node.cli(&["db", "migrate"]).expect("run command").ok().expect("apply fix");
    DoctorReport::run(&node).assert_finding("schema", "ok", "version", "");

    execute(&node, "CREATE TRIGGER noisy AFTER UPDATE ON outbox_events BEGIN SELECT 1; END");
    DoctorReport::run(&node).assert_finding("foreign triggers", "warn", "noisy", "DROP TRIGGER \"noisy\"");

    execute(&node, "CREATE TABLE orders (id INTEGER PRIMARY KEY, n)");
    node.cli(&["capture", "add", "orders"]).expect("run command").ok().expect("add capture");
    execute(&node, "ALTER TABLE orders ADD COLUMN more");
    DoctorReport::run(&node).assert_finding("captured tables", "fail", "orders", "outboxd capture refresh orders");
    node.cli(&["capture", "refresh", "orders"]).expect("run command").ok().expect("apply fix");
    DoctorReport::run(&node).assert_finding("captured tables", "ok", "orders", "");

    execute(&node, "CREATE TABLE users (id INTEGER PRIMARY KEY, password)");
    node.cli(&["capture", "add", "users"]).expect("run command").ok().expect("add capture");
    DoctorReport::run(&node).assert_finding("captured columns", "ok", "withheld pending your review: password", "");
    // An earlier release's `capture add` published the column.
    execute(&node, "UPDATE outboxd_captures SET spec = json_remove(spec, '$.is_screened', '$.withheld')");
    DoctorReport::run(&node).assert_finding(
        "captured columns",
        "warn",
        "password",
        "capture add users --refresh --exclude password",
    );
    node.cli(&["capture", "remove", "users"]).expect("run command").ok().expect("apply fix");

    execute(&node, "PRAGMA journal_mode = DELETE");
    DoctorReport::run(&node).assert_finding("journal mode", "warn", "delete", "WAL");
    for arguments in [&["db", "migrate", "--dry-run"][..], &["db", "migrate"]] {
        let output = node.cli(arguments).expect("run command").ok().expect("exit code 0");
        assert!(output.contains("will be converted to WAL mode") && output.contains("ATTACH"), "{output}");
    }
    DoctorReport::run(&node).assert_finding("journal mode", "ok", "wal", "");
}

#[test]
fn application_tables_in_attached_database_are_reported() {
    let (_dir, node) = offline_node("a");
    node.init(&[]).expect("db init");
    let orders = node.database().with_file_name("orders.db");
    std::fs::write(&orders, "").expect("create file");
    let application = application::open(&node.database()).expect("open database");
    execute_on(&application, &format!("ATTACH '{}' AS orders; CREATE TABLE orders.t (x)", orders.display()));
    DoctorReport::run(&node).assert_finding("attached databases", "warn", "orders.db", "in one database file");
}

#[test]
fn events_that_need_an_operator_are_counted() {
    let (_dir, node) = offline_node("a");
    node.init(&[]).expect("db init");
    const EVENT: &str =
        "INSERT INTO outbox_events (event_id, aggregate_type, aggregate_id, aggregate_version, event_type,
        schema_version, payload_json, created_at) VALUES";
    execute(
        &node,
        &format!(
            "{EVENT} ('e1', 'a', '1', 1, 't', 1, '{{}}', datetime('now')),
        ('e2', 'a', '1', 2, 't', 1, '{{}}', datetime('now', '+2 hours'));
        UPDATE outbox_events SET status = 'failed', last_error = 'why' WHERE event_id = 'e1';
        INSERT INTO inbox_events (event_id, subject, headers_json, payload, state, reason, received_at, durable)
            VALUES ('x', 's', '{{}}', '', 'dead', 'r', datetime('now'), 'd')"
        ),
    );
    let report = DoctorReport::run(&node);
    report.assert_finding("failed events", "fail", "1 failed, 1 aggregate blocked", "outboxd events retry ID");
    report.assert_finding(
        "inbound dead letters",
        "warn",
        "1 waiting to be retried or discarded",
        "outboxd inbox retry ID",
    );
    report.assert_finding("clock of applications", "warn", "event e2 is dated 1h 59m in the future", "omit created_at");
    report.assert_finding("daemon", "warn", "no daemon is running", "start its service, or run `outboxd run");
}

#[test]
fn bad_permissions_hard_links_and_corruption_are_reported() {
    let (_dir, node) = offline_node("a");
    node.init(&[]).expect("db init");
    let database = node.database();
    {
        let _open = application::open(&database).expect("open database");
        let wal = database.with_file_name("app.db-wal");
        std::fs::set_permissions(&wal, std::fs::Permissions::from_mode(0o444)).expect("set permissions");
        // Root can write any file, so give the database to another user. This is the state after an administrator has
        // left a root-owned WAL behind.
        if rustix::process::geteuid().is_root() {
            std::os::unix::fs::chown(&database, Some(4711), Some(4711)).expect("chown");
        }
        DoctorReport::run(&node).assert_finding("owner and mode", "fail", "app.db-wal", "&& chmod 0600 ");
        std::fs::set_permissions(&wal, std::fs::Permissions::from_mode(0o644)).expect("set permissions");
    }
    let link = database.with_file_name("twin.db");
    std::fs::hard_link(&database, &link).expect("create hard link");
    DoctorReport::run(&node).assert_finding("database", "fail", "2 hard links", "under a single name");
    std::fs::remove_file(&link).expect("remove file");

    // Fill many pages, then overwrite some of them with random bytes while the database is closed.
    execute(
        &database,
        "CREATE TABLE big (x); INSERT INTO big SELECT hex(randomblob(2000)) FROM sqlite_master, sqlite_master AS b LIMIT 500",
    );
    let size = std::fs::metadata(&database).expect("read metadata").len();
    let target = format!("of={}", database.display());
    let seek = format!("seek={}", size / 4096 - 50);
    let output =
        Command::new("dd").args(["if=/dev/urandom", &target, "bs=4096", "count=20", &seek, "conv=notrunc"]).output();
    assert!(output.expect("run dd").status.success());
    DoctorReport::run(&node).assert_finding("integrity", "fail", "", "restore the latest backup");
}

#[test]
fn processes_using_database_are_listed_with_sqlite_version() {
    let (dir, node) = offline_node("a");
    node.init(&[]).expect("db init");
    let ready = dir.path().join("ready");
    let program = "import sqlite3, sys, time
db = sqlite3.connect('app.db')
db.execute('BEGIN'); db.execute('SELECT * FROM outbox_events').fetchall()
open(sys.argv[1], 'w').write(sqlite3.sqlite_version)
time.sleep(600)";
    let mut command = Command::new("python3");
    command.args(["-c", program]).arg(&ready).current_dir(node.dir()).stdin(Stdio::null());
    let mut python = Process::spawn(&mut command, "python3").expect("spawn");
    let version = eventually("Python to open the database", s(20), || match std::fs::read_to_string(&ready) {
        Ok(version) if !version.is_empty() => Ok(version),
        other => Err(format!("{other:?}")),
    });
    let name = format!("python3 (pid {}, SQLite {version})", python.id());
    let report = DoctorReport::run(&node);
    let found = report.findings.iter().find(|f| f["check"] == "other programs").expect("finding");
    assert!(found["detail"].as_str().is_some_and(|d| d.contains(&name)), "no {name} in {found}");

    // The reader's old snapshot prevents the WAL from restarting.
    execute(&node, "CREATE TABLE big (x); INSERT INTO big VALUES (zeroblob(70000000))");
    let report = DoctorReport::run(&node);
    report.assert_finding("write-ahead log", "warn", "a reader holds an old snapshot", &name);
    python.kill().expect("kill");
}

#[test]
fn connection_permission_and_jetstream_failures_are_distinguished() {
    const USERS: &str = "no_auth_user: all
authorization { users: [ { user: all, password: a }, { user: few, password: f, permissions: {
    publish: [\"events.order.>\", \"$JS.API.>\"], subscribe: \"_INBOX.>\" } },
    { user: none, password: n, permissions: { publish: \"events.>\", subscribe: \"_INBOX.>\" } } ] }";
    let mut world = World::with_server_config(USERS);
    let mut node = world.node("plant-a");
    node.add_handler("*", "store", "");
    let password = node.dir().join("password");
    world.client().create_stream("EVENTS", &["events.>"], |c| c.max_messages = 100).expect("create stream");
    let mut doctor_as = |user: &str, secret: &str| {
        std::fs::write(&password, secret).expect("write file");
        node.set("nats.user", user).set("nats.password_file", "password");
        node.write_config().expect("write config");
        DoctorReport::run(&node)
    };
    doctor_as("all", "a").assert_finding("publishing", "ok", "events.asset.doctor.examined goes to EVENTS", "");
    doctor_as("all", "wrong").assert_finding(
        "nats",
        "fail",
        "refuses the credentials",
        "set valid credentials in [nats]",
    );
    doctor_as("few", "f").assert_finding(
        "publishing",
        "fail",
        "not permitted to publish to events.asset.doctor.examined",
        "permissions {",
    );
    let report = doctor_as("none", "n");
    report.assert_finding(
        "stream",
        "fail",
        "may not publish to $JS.API.STREAM.INFO.EVENTS",
        "docs/security.md lists what is required",
    );
    report.assert_finding("inbox", "fail", "may not publish to $JS.API.STREAM.INFO.EVENTS", "docs/security.md");
    world.nats.freeze().expect("freeze");
    doctor_as("all", "a").assert_finding("nats", "fail", "", "nats");
    world.nats.thaw().expect("thaw");
    world.nats.stop().expect("stop");
    doctor_as("all", "a").assert_finding("nats", "fail", "cannot connect", "start nats-server");
    world.nats.set_extra(&format!("{USERS}\njetstream: off"));
    world.nats.restart().expect("restart server");
    doctor_as("all", "a").assert_finding("stream", "fail", "no JetStream", "jetstream { }");
}

#[test]
fn another_stream_with_the_subjects_is_named() {
    let world = World::new();
    let node = world.node("plant-a");
    world.client().create_stream("COMPANY", &["events.order.>"], |_| ()).expect("create stream");
    DoctorReport::run(&node).assert_finding(
        "stream",
        "fail",
        "stream COMPANY has subjects",
        "stream.name = \"COMPANY\"",
    );
}

#[test]
fn unsafe_stream_settings_are_reported() {
    let world = World::new();
    let mut node = world.node("plant-a");
    node.set("stream.manage", "check").set("stream.max_age", "30d");
    node.write_config().expect("write config");
    let client = world.client();
    DoctorReport::run(&node).assert_finding(
        "stream",
        "fail",
        "stream EVENTS does not exist",
        "nats stream add EVENTS --subjects='events.>'",
    );
    use async_nats::jetstream::stream::{Config, DiscardPolicy, RetentionPolicy, StorageType};
    type Case = (fn(&mut Config), &'static str, &'static str, &'static str);
    let cases: [Case; 9] = [
        (|_| (), "warn", "max_age is unlimited", "stream.max_age"),
        (|c| c.subjects = vec!["orders.>".into()], "fail", "subjects is", "--subjects="),
        (|c| c.no_ack = true, "fail", "no_ack is true", "--ack"),
        (|c| c.retention = RetentionPolicy::WorkQueue, "warn", "retention is workqueue", "verify cannot find it"),
        (|c| c.storage = StorageType::Memory, "warn", "storage is memory", "file storage"),
        (|c| c.max_messages = 10, "warn", "discard is old, should be new", "--discard=new"),
        (|c| c.duplicate_window = s(2), "warn", "duplicate_window is 2s", "--dupe-window=2m"),
        (|c| c.max_messages_per_subject = 1, "warn", "max_msgs_per_subject is 1", "--max-msgs-per-subject=-1"),
        (
            |c| (c.max_messages, c.discard) = (1, DiscardPolicy::New),
            "fail",
            "full: 1 of 1 messages",
            "nats stream edit EVENTS --max-bytes",
        ),
    ];
    for (change, level, detail, fix) in cases {
        client.create_stream("EVENTS", &["events.>"], change).expect("create stream");
        if detail.starts_with("full") {
            client.publish("events.x", &[], b"{}").expect("publish");
        }
        DoctorReport::run(&node).assert_finding("stream", level, detail, fix);
        client.delete_stream("EVENTS").expect("delete stream");
    }
}

#[test]
fn paused_misconfigured_or_unresponsive_daemon_is_reported() {
    let world = World::new();
    let mut node = world.node("plant-a");
    let occupied = std::net::TcpListener::bind("127.0.0.1:0").expect("bind");
    let port = occupied.local_addr().expect("local address").to_string();
    node.set("http.listen", port.as_str()).start().expect("start daemon");
    DoctorReport::run(&node).assert_finding("http", "warn", &port, "correct http.listen");

    node.cli(&["pause"]).expect("run command").ok().expect("pause");
    DoctorReport::run(&node).assert_finding("daemon", "warn", "paused", "outboxd resume");
    node.cli(&["resume"]).expect("run command").ok().expect("resume");

    node.set("relay.batch", 100).write_config().expect("write config");
    DoctorReport::run(&node).assert_finding("running configuration", "warn", "has changed since", "outboxd reload");
    node.set("source", "another").write_config().expect("write config");
    assert_eq!(node.cli(&["reload"]).expect("run command").code, Some(78));
    DoctorReport::run(&node).assert_finding("running configuration", "warn", "was rejected", "outboxd config check");

    node.signal(Signal::STOP).expect("send signal");
    DoctorReport::run(&node).assert_finding("daemon", "fail", "is not responding", "check the daemon's log");
    node.signal(Signal::CONT).expect("send signal");
}

#[test]
fn clone_with_same_source_is_detected() {
    let world = World::new();
    let mut original = world.node("plant-a");
    let mut clone = world.node("clone");
    clone.set("source", "plant-a");
    original.start().expect("start daemon");
    clone.start().expect("start daemon");
    world.application(&original).commit(&[NewEvent::asset("e1", "a", 1, "n")]).expect("commit");
    await_published(&original, 1, s(20));
    world.application(&clone).commit(&[NewEvent::asset("e2", "b", 1, "n")]).expect("commit");
    await_published(&clone, 1, s(20));
    DoctorReport::run(&original).assert_finding(
        "source",
        "warn",
        "1 of the newest 2 events of source plant-a",
        "source = \"NAME\"",
    );
}

#[test]
fn inbox_misconfiguration_and_short_retention_are_reported() {
    let world = World::new();
    let mut node = world.node("plant-b");
    node.set("relay.enabled", false).add_handler("*", "store", "").set("retention.processed", "2d");
    node.write_config().expect("write config");
    let report = DoctorReport::run(&node);
    report.assert_finding("inbox", "warn", "stream EVENTS does not exist", "correct inbox.stream");
    report.assert_finding("dedupe horizon", "warn", "applied twice", "to \"0s\" to keep the records forever");
    world.client().create_stream("EVENTS", &["events.>"], |_| ()).expect("create stream");
    DoctorReport::run(&node).assert_finding("inbox", "ok", "the daemon will create it", "");
    node.start().expect("start daemon");
    eventually("the durable consumer to exist", s(20), || {
        let report = DoctorReport::run(&node);
        let found = report.findings.iter().find(|f| f["check"] == "inbox").cloned().unwrap_or_default();
        if found["detail"].as_str().is_some_and(|d| d.contains("0 messages behind")) {
            Ok(())
        } else {
            Err(found.to_string())
        }
    });
    node.set("inbox.filter_subjects", vec!["events.order.>"]).write_config().expect("write config");
    DoctorReport::run(&node).assert_finding("inbox", "fail", "inbox.filter_subjects is", "nats consumer rm EVENTS");
}

#[test]
fn messages_dropped_before_delivery_are_counted() {
    let world = World::new();
    let client = world.client();
    client.create_stream("EVENTS", &["events.>"], |_| ()).expect("create stream");
    let mut node = world.node("plant-b");
    node.set("relay.enabled", false).add_handler("*", "store", "").write_config().expect("write config");
    let database = node.database();
    let await_received = |expected: i64| {
        const ROWS: &str = "SELECT count(*) FROM inbox_events";
        let rows =
            || application::open(&database).expect("open database").query_row(ROWS, [], |row| row.get::<_, i64>(0));
        await_eq("received", expected, s(20), || rows().expect("query"));
    };
    let publish = |count: usize| (0..count).for_each(|_| _ = client.publish("events.a", &[], b"{}").expect("publish"));
    publish(1);
    node.start().expect("start daemon");
    await_received(1);
    node.stop(s(20)).expect("stop");
    publish(5);
    client.update_stream("EVENTS", |config| config.max_messages = 2).expect("update stream");
    node.start().expect("restart daemon");
    await_received(3);
    DoctorReport::run(&node).assert_finding(
        "inbound messages",
        "warn",
        "the stream dropped 3",
        "raise the stream's limits",
    );
}

const EVENT: &str = "INSERT INTO outbox_events (event_id, aggregate_type, aggregate_id, aggregate_version, event_type,
    schema_version, payload_json, created_at, available_at) VALUES";

#[test]
fn file_without_outbox_schema_is_identified() {
    let (_dir, node) = offline_node("a");
    std::fs::write(
        node.database(),
        "this is a plain text file rather than a database, but it is long enough to fill the 100-byte header of \
        an SQLite file",
    )
    .expect("execute");
    DoctorReport::run(&node).assert_finding("database", "fail", "", "correct database.path");
    std::fs::remove_file(node.database()).expect("remove file");
    drop(rusqlite::Connection::open(node.database()).expect("open database").execute_batch("CREATE TABLE orders (id)"));
    DoctorReport::run(&node).assert_finding("database", "fail", "", "outboxd db init");
    let classic = outboxd_store::schema::ddl::CLASSIC_COLUMNS.map(|column| format!("{column} TEXT")).join(", ");
    execute(&node, &format!("CREATE TABLE outbox_events ({classic})"));
    DoctorReport::run(&node).assert_finding("database", "fail", "", "outboxd db migrate --dry-run");
}

#[test]
fn inconsistent_rows_are_counted() {
    let (_dir, node) = offline_node("a");
    node.init(&[]).expect("db init");
    let now = "datetime('now'), datetime('now')";
    execute(
        &node,
        &format!(
            "PRAGMA foreign_keys = OFF; CREATE TABLE customers (id INTEGER PRIMARY KEY);
            CREATE TABLE orders (customer REFERENCES customers (id)); INSERT INTO orders VALUES (1);
            {EVENT} ('e1', 'a', '1', 1, 't', 1, '{{}}', {now}), ('e2', 'a', '2', 1, 't', 1, '{{}}', {now});
            UPDATE outbox_events SET status = 'failed' WHERE event_id = 'e1';
            UPDATE outbox_events SET status = 'published', published_at = datetime('now', '+1 minute')
                WHERE event_id = 'e2';
            DROP TRIGGER outboxd_guard_insert;
            {EVENT} ('e3', 'a', '', 1, 't', 1, '{{}}', {now});
            UPDATE sqlite_sequence SET seq = 0 WHERE name = 'outbox_events'"
        ),
    );
    let report = DoctorReport::run(&node);
    report.assert_finding("foreign keys", "warn", "1 row violates", "PRAGMA foreign_key_check");
    report.assert_finding("failure reasons", "fail", "1 failed events have no reason", "outboxd events retry ID");
    report.assert_finding(
        "pending events",
        "fail",
        "1 pending events can never be published",
        "outboxd events discard ID",
    );
    report.assert_finding(
        "published events",
        "warn",
        "1 published events cannot be verified",
        "stop the classic relay",
    );
    report.assert_finding("seq", "fail", "values would be reused", "UPDATE sqlite_sequence");
}

#[test]
fn world_readable_secrets_and_risky_settings_are_reported() {
    let (_dir, mut node) = offline_node("a");
    node.init(&[]).expect("db init");
    let password = node.dir().join("password");
    std::fs::write(&password, "secret").expect("write file");
    let mode =
        |mode| std::fs::set_permissions(&password, std::fs::Permissions::from_mode(mode)).expect("set permissions");
    mode(0o644);
    node.set("nats.user", "ann").set("nats.password_file", "password").set("nats.ping_interval", "1m");
    node.write_config().expect("write config");
    let report = DoctorReport::run(&node);
    report.assert_finding("configuration", "warn", "frozen server", "correct ");
    let fix = report.assert_finding("secrets", "warn", "every user on this machine can read", "chmod o= ");
    assert!(Command::new("sh").args(["-c", &fix]).status().expect("run sh").success(), "{fix}");
    DoctorReport::run(&node).assert_finding("secrets", "ok", "", "");
}

#[test]
fn causes_of_publishing_delays_are_reported() {
    const USERS: &str = "no_auth_user: all
authorization { users: [ { user: all, password: a }, { user: few, password: f, permissions: {
    publish: [\"events.order.>\", \"$JS.API.>\"], subscribe: \"_INBOX.>\" } } ] }";
    let world = World::with_server_config(USERS);
    let mut node = world.node("plant-a");
    std::fs::write(node.dir().join("password"), "f").expect("write file");
    node.set("nats.user", "few").set("nats.password_file", "password").start().expect("start daemon");
    let long_ago = "datetime('now', '-10 minutes'), datetime('now', '-10 minutes')";
    let soon = "datetime('now'), strftime('%Y-%m-%d %H:%M:%f', 'now', '+3 seconds')";
    // e1 has failed and blocks e2, e3 has a forbidden subject, e4 can be published, and e5 is due soon.
    execute(&node, &format!(
            "BEGIN IMMEDIATE;
            {EVENT} ('e1', 'order', '1', 1, 't', 1, '{{}}', {long_ago}), ('e2', 'order', '1', 2, 't', 1, '{{}}', {long_ago}),
                ('e3', 'asset', '1', 1, 't', 1, '{{}}', {long_ago}), ('e4', 'order', '2', 1, 't', 1, '{{}}', {long_ago}),
                ('e5', 'order', '3', 1, 't', 1, '{{}}', {soon});
            UPDATE outbox_events SET status = 'failed', last_error = 'why' WHERE event_id = 'e1';
            COMMIT"
        ));
    eventually("the parked aggregate", s(30), || {
        DoctorReport::run(&node).check_finding(
            "parked aggregates",
            "warn",
            "1 waiting to retry an event that NATS rejected or did not answer: asset/1",
        )
    });
    let report = DoctorReport::run(&node);
    report.assert_finding(
        "parked aggregates",
        "warn",
        "events.asset.1",
        "allow the NATS user to publish to the subject",
    );
    report.assert_finding("backlog", "warn", "the oldest due for 10m", "see `outboxd status` for the cause");

    // Leave a write transaction open while an event becomes due.
    let other = application::open(&node.database()).expect("open database");
    execute(&node, &format!("{EVENT} ('e6', 'order', '4', 1, 't', 1, '{{}}', {soon})"));
    other.execute_batch("BEGIN IMMEDIATE").expect("take write lock");
    // Poll the status rather than doctor, which is slow here because it scans this test's large executable.
    await_status(&node, "the lock", s(30), |status| status["database"]["locked_seconds"].as_f64() > Some(5.0));
    DoctorReport::run(&node).assert_finding(
        "write lock",
        "warn",
        "another process has held the write lock for",
        "fuser -v ",
    );
    other.execute_batch("ROLLBACK").expect("release write lock");
}

/// A preloaded library sets the system clock back by an hour for doctor only.
#[test]
fn clock_skew_is_reported() {
    const CLOCK_SHIM: &str = "#define _GNU_SOURCE
#include <sys/syscall.h>
#include <time.h>
#include <unistd.h>
int clock_gettime(clockid_t id, struct timespec *now) {
    long result = syscall(SYS_clock_gettime, id, now);
    if (result == 0 && id == CLOCK_REALTIME) now->tv_sec -= 3600;
    return result;
}";
    let world = World::new();
    let node = world.node("plant-a");
    world.client().create_stream("EVENTS", &["events.>"], |_| ()).expect("create stream");
    let source = world.path().join("late.c");
    let library = world.path().join("late.so");
    std::fs::write(&source, CLOCK_SHIM).expect("write file");
    let built = Command::new("cc").args(["-shared", "-fPIC", "-o"]).arg(&library).arg(&source).status();
    assert!(built.expect("run cc").success());
    let output = node.command(&["doctor", "--json"]).env("LD_PRELOAD", &library).output().expect("run command");
    DoctorReport::from_output(&output).assert_finding(
        "clock",
        "warn",
        "differs from the NATS server's clock",
        "timedatectl set-ntp true",
    );
}

#[test]
fn unreachable_http_handler_is_reported() {
    let (_dir, mut node) = offline_node("a");
    let address = format!("127.0.0.1:{}", outboxd_lab::server::unused_port().expect("find unused port"));
    let handler = format!("event_type = '*'\napply = 'http'\nurl = 'http://{address}/'\nsecret_file = 'outbox.secret'");
    let handler = toml::Value::Table(handler.parse().expect("parse TOML"));
    node.set("inbox.enabled", true).set("inbox.handler", vec![handler]);
    node.write_config().expect("write config");
    node.init(&[]).expect("db init");
    let expected = format!("cannot connect to {address}");
    DoctorReport::run(&node).assert_finding("application", "warn", &expected, "start the application");
}

#[test]
fn invalid_handler_fails_and_missing_table_warns() {
    let (_dir, mut node) = offline_node("a");
    node.init(&[]).expect("db init");
    node.add_handler("a", "sql", "SELECT :id")
        .add_handler("b", "sql", "DELETE FROM orders")
        .write_config()
        .expect("write config");
    let report = DoctorReport::run(&node);
    report.assert_finding("inbox handler", "fail", "there is no parameter :id", "[[inbox.handler]]");
    report.assert_finding("inbox handler", "warn", "no such table: orders", "run the application's migrations");
}

#[test]
fn damaged_webhook_deliveries_are_reported() {
    let (site, mut node, receiver) = Site::with_webhook("shop", "billing");
    receiver.always(Response::status(422));
    node.set_webhook("billing", "retry_schedule", vec!["100ms"]);
    site.application(&node).commit(&[NewEvent::asset("e1", "a", 1, "n")]).expect("commit");
    node.start().expect("start daemon");
    await_webhook(&node, "billing", "a failed event", |webhook| webhook["failed"] == 1);
    assert!(node.stop(s(30)).expect("stop daemon").success());

    execute(&node, "UPDATE outboxd_webhook_deliveries SET state = 'pending'");
    let report = DoctorReport::run(&node);
    report.assert_finding("webhook summary", "warn", "contradicts", "--webhook NAME");
    let fix = report.assert_finding("webhook queues", "fail", "stuck", "UPDATE");
    execute(&node, fix.split_once("then: ").expect("a statement").1);
    DoctorReport::run(&node).assert_finding("webhook queues", "ok", "", "");
    execute(&node, "UPDATE outboxd_webhook_deliveries SET state = 'done'");
    DoctorReport::run(&node).assert_finding("webhook deliveries", "fail", "invalid state", "db restore");
}

/// Extracts the check names from the source code and requires a test that expects a warning or failure for each.
#[test]
fn every_check_has_a_failing_case() {
    const NAME_PREFIXES: [&str; 4] = ["constNAME:&str=\"", "Finding::warn(\"", "Finding::fail(\"", "check:\""];
    // Remove whitespace so that line breaks do not affect the search.
    let strip_whitespace = |text: &str| text.split_whitespace().collect::<String>();
    let source = Path::new(env!("CARGO_MANIFEST_DIR")).join("src");
    let list = |dir: &Path| {
        let entries = std::fs::read_dir(dir).expect("list directory");
        Vec::from_iter(entries.map(|entry| entry.expect("directory entry").path()))
    };
    let modules = list(&source.join("cli/doctor")).into_iter();
    let doctor = modules.flat_map(|path| if path.is_dir() { list(&path) } else { vec![path] });
    let mut checks = std::collections::BTreeSet::new();
    for file in doctor.chain([source.join("../crates/admin/src/maintenance/check.rs")]) {
        let code = strip_whitespace(
            std::fs::read_to_string(&file).expect("read file").split("#[cfg(test)]").next().expect("non-test code"),
        );
        let names = NAME_PREFIXES
            .iter()
            .flat_map(|prefix| code.split(prefix).skip(1))
            .filter_map(|rest| rest.split('"').next());
        checks.extend(names.map(str::to_owned));
    }
    assert!(checks.len() > 25, "{checks:?}");
    let tests = [
        include_str!("doctor.rs"),
        include_str!("webhooks/lifecycle.rs"),
        include_str!("../system/doctor.rs"),
        include_str!("waiting.rs"),
        include_str!("consuming/changes.rs"),
        include_str!("capture/external/commands.rs"),
        include_str!("capture/external/custom_events.rs"),
        include_str!("capture/external/faults.rs"),
        include_str!("tenants/commands.rs"),
        // These checks cannot fail for root, or without changing a limit of the kernel, so they have unit tests.
        include_str!("../../src/cli/doctor/permissions.rs"),
        include_str!("../../src/cli/doctor/tenants.rs"),
    ];
    let tests = strip_whitespace(&tests.concat());
    checks.retain(|name| !["warn", "fail"].iter().any(|level| tests.contains(&format!("(\"{name}\",\"{level}\""))));
    assert!(checks.is_empty(), "no test triggers these checks: {checks:?}");
}

#[test]
fn daemon_that_waits_at_its_start_is_not_reported_as_absent() {
    let world = World::new();
    let mut node = world.node("plant-a");
    let other = application::open(&node.database()).expect("open database");
    execute_on(&other, "PRAGMA locking_mode = EXCLUSIVE; BEGIN EXCLUSIVE; COMMIT");
    node.spawn().expect("start daemon");
    await_log(&node, "waiting for another program", s(30));
    DoctorReport::run(&node).assert_finding("daemon", "warn", "a daemon is starting", "log");

    // A killed daemon leaves its socket behind.
    node.kill().expect("kill daemon");
    drop(other);
    DoctorReport::run(&node).assert_finding("daemon", "warn", "no daemon is running", "start its service");
}
