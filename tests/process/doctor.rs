//! `doctor`: each thing is broken in turn, and its line is read.

mod streams;

use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::process::{Command, Stdio};

use outboxd_lab::application::{self, NewEvent};
use outboxd_lab::node::Node;
use outboxd_lab::process::Process;
use rustix::process::Signal;

use super::support::report::Report;
use super::support::{World, await_published, eventually, executable, s};

fn sql(database: &Path, script: &str) {
    application::open(database).expect("open").execute_batch(script).expect(script);
}

fn sql_of(connection: &rusqlite::Connection, script: &str) {
    connection.execute_batch(script).expect(script);
}

/// A node that publishes nothing and connects nowhere: what doctor says of the file needs no server.
fn offline(name: &str) -> (outboxd_lab::workdir::Workdir, Node) {
    let dir = outboxd_lab::workdir::Workdir::new("doctor").expect("a folder");
    let mut node = Node::new(&executable(), dir.path(), name, "nats://127.0.0.1:1").expect("a node");
    node.set("relay.enabled", false);
    node.write_config().expect("written");
    (dir, node)
}

#[test]
fn a_healthy_node_has_no_line_but_ok() {
    let world = World::new();
    let mut node = world.node("plant-a");
    node.set("stream.max_age", "30d").set("http.listen", "127.0.0.1:0");
    node.start().expect("up");
    world.application(&node).commit(&[NewEvent::asset("e1", "a", 1, "n")]).expect("committed");
    await_published(&node, 1, s(20));
    let report = Report::of(&node);
    assert!(report.bad().is_empty(), "{:#?}", report.bad());
    assert_eq!(report.code, Some(0));
    report.says("publishing", "ok", "events.asset.a.created goes to EVENTS", "");
    report.says("source", "ok", "plant-a", "");
    let text = node.cli(&["doctor"]).expect("it ran").ok().expect("exit 0");
    assert!(text.contains("ok    schema") && text.ends_with(" ok, 0 warn, 0 fail\n"), "{text}");
    assert_eq!(world.client().count("EVENTS").expect("read"), 1, "the trial was not stored");
}

#[test]
fn a_configuration_that_is_refused_is_named_and_the_rest_is_looked_at() {
    let (_dir, node) = offline("a");
    node.init(&[]).expect("db init");
    node.write_config_text(&format!("{}[relay.backoff]\ninitialy = 3\n", node.config_text())).expect("written");
    let report = Report::of(&node);
    report.says("configuration", "fail", "unknown key \"initialy\"", "config.toml:");
    report.says("schema", "ok", "version", "");
    node.write_config_text("[relay\n").expect("written");
    Report::of(&node).says("configuration", "fail", "", "then outboxd config check");
}

#[test]
fn what_is_wrong_with_the_tables_has_a_command_that_fixes_it() {
    let (_dir, node) = offline("a");
    Report::of(&node).says("database", "fail", "there is no database", "outboxd db init");
    assert!(!node.database().exists(), "doctor made a file");
    node.init(&[]).expect("db init");

    sql(&node.database(), "DROP TRIGGER outboxd_guard_insert; DROP INDEX outboxd_failed");
    Report::of(&node).says("schema", "fail", "outboxd_guard_insert is missing", "outboxd db migrate");
    node.cli(&["db", "migrate"]).expect("it ran").ok().expect("fixed");
    Report::of(&node).says("schema", "ok", "version", "");

    sql(&node.database(), "CREATE TRIGGER noisy AFTER UPDATE ON outbox_events BEGIN SELECT 1; END");
    Report::of(&node).says("foreign triggers", "warn", "noisy", "DROP TRIGGER \"noisy\"");

    sql(&node.database(), "CREATE TABLE orders (id INTEGER PRIMARY KEY, n)");
    node.cli(&["capture", "add", "orders"]).expect("it ran").ok().expect("captured");
    sql(&node.database(), "ALTER TABLE orders ADD COLUMN more");
    Report::of(&node).says("captured tables", "fail", "orders", "outboxd capture refresh orders");
    node.cli(&["capture", "refresh", "orders"]).expect("it ran").ok().expect("fixed");
    Report::of(&node).says("captured tables", "ok", "orders", "");

    sql(&node.database(), "CREATE TABLE users (id INTEGER PRIMARY KEY, password)");
    node.cli(&["capture", "add", "users"]).expect("it ran").ok().expect("captured");
    Report::of(&node).says("captured columns", "warn", "password", "capture add users --refresh --exclude password");
    node.cli(&["capture", "remove", "users"]).expect("it ran").ok().expect("fixed");

    sql(&node.database(), "PRAGMA journal_mode = DELETE");
    Report::of(&node).says("journal mode", "warn", "delete", "WAL");
    for arguments in [&["db", "migrate", "--dry-run"][..], &["db", "migrate"]] {
        let said = node.cli(arguments).expect("it ran").ok().expect("exit 0");
        assert!(said.contains("goes to WAL mode") && said.contains("ATTACH"), "{said}");
    }
    Report::of(&node).says("journal mode", "ok", "wal", "");
}

#[test]
fn an_application_with_its_business_tables_in_another_file_is_named() {
    let (_dir, node) = offline("a");
    node.init(&[]).expect("db init");
    let orders = node.database().with_file_name("orders.db");
    std::fs::write(&orders, "").expect("a file");
    let application = application::open(&node.database()).expect("open");
    sql_of(&application, &format!("ATTACH '{}' AS orders; CREATE TABLE orders.t (x)", orders.display()));
    Report::of(&node).says("attached databases", "warn", "orders.db", "in one file");
}

#[test]
fn events_that_need_a_person_are_counted() {
    let (_dir, node) = offline("a");
    node.init(&[]).expect("db init");
    const EVENT: &str =
        "INSERT INTO outbox_events (event_id, aggregate_type, aggregate_id, aggregate_version, event_type,
        schema_version, payload_json, created_at) VALUES";
    sql(
        &node.database(),
        &format!(
            "{EVENT} ('e1', 'a', '1', 1, 't', 1, '{{}}', datetime('now')),
        ('e2', 'a', '1', 2, 't', 1, '{{}}', datetime('now', '+2 hours'));
        UPDATE outbox_events SET status = 'failed', last_error = 'why' WHERE event_id = 'e1';
        INSERT INTO inbox_events (event_id, subject, headers_json, payload, state, reason, received_at, durable)
            VALUES ('x', 's', '{{}}', '', 'dead', 'r', datetime('now'), 'd')"
        ),
    );
    let report = Report::of(&node);
    report.says("failed events", "warn", "1 failed, 1 aggregates wait", "outboxd events retry ID");
    report.says("inbound dead letters", "warn", "1 lie there", "outboxd inbox retry ID");
    report.says("clock of applications", "warn", "event e2 is dated 1h 59m ahead", "leave created_at out");
    report.says("daemon", "warn", "none runs", "systemctl start outboxd");
}

#[test]
fn files_that_others_cannot_write_or_that_are_damaged_are_named() {
    let (_dir, node) = offline("a");
    node.init(&[]).expect("db init");
    let database = node.database();
    {
        let _open = application::open(&database).expect("open");
        let wal = database.with_file_name("app.db-wal");
        std::fs::set_permissions(&wal, std::fs::Permissions::from_mode(0o444)).expect("a mode");
        // root may write everything: then the file has to be another's, as where an administrator left the log behind
        if rustix::process::geteuid().is_root() {
            std::os::unix::fs::chown(&database, Some(4711), Some(4711)).expect("an owner");
        }
        Report::of(&node).says("owner and mode", "fail", "app.db-wal", "&& chmod 0600 ");
        std::fs::set_permissions(&wal, std::fs::Permissions::from_mode(0o644)).expect("a mode");
    }
    let twin = database.with_file_name("twin.db");
    std::fs::hard_link(&database, &twin).expect("a link");
    Report::of(&node).says("database", "fail", "2 hard links", "under one name");
    std::fs::remove_file(&twin).expect("removed");

    // rows that fill pages, then nonsense over some of them; nobody has the file open now
    sql(
        &database,
        "CREATE TABLE big (x); INSERT INTO big SELECT hex(randomblob(2000)) FROM sqlite_master, sqlite_master AS b LIMIT 500",
    );
    let size = std::fs::metadata(&database).expect("there").len();
    let spoil = format!("of={}", database.display());
    let seek = format!("seek={}", size / 4096 - 50);
    let done =
        Command::new("dd").args(["if=/dev/urandom", &spoil, "bs=4096", "count=20", &seek, "conv=notrunc"]).output();
    assert!(done.expect("dd").status.success());
    Report::of(&node).says("integrity", "fail", "", "restore the last backup");
}

#[test]
fn programs_that_have_the_file_open_are_named_with_their_sqlite() {
    let (dir, node) = offline("a");
    node.init(&[]).expect("db init");
    let ready = dir.path().join("ready");
    let program = "import sqlite3, sys, time
db = sqlite3.connect('app.db')
db.execute('BEGIN'); db.execute('SELECT * FROM outbox_events').fetchall()
open(sys.argv[1], 'w').write(sqlite3.sqlite_version)
time.sleep(600)";
    let mut command = Command::new("python3");
    command.args(["-c", program]).arg(&ready).current_dir(node.dir()).stdin(Stdio::null());
    let mut python = Process::spawn(&mut command, "python3").expect("started");
    let version = eventually("it has the file open", s(20), || match std::fs::read_to_string(&ready) {
        Ok(version) if !version.is_empty() => Ok(version),
        other => Err(format!("{other:?}")),
    });
    let name = format!("python3 (pid {}, SQLite {version})", python.id());
    let report = Report::of(&node);
    let found = report.findings.iter().find(|f| f["check"] == "other programs").expect("a line");
    assert!(found["detail"].as_str().is_some_and(|d| d.contains(&name)), "no {name} in {found}");

    // it holds an old state while others write: the log cannot begin again
    sql(&node.database(), "CREATE TABLE big (x); INSERT INTO big VALUES (zeroblob(70000000))");
    let report = Report::of(&node);
    report.says("write-ahead log", "warn", "a reader holds an old state", &name);
    python.kill().expect("ended");
}

#[test]
fn a_server_that_is_away_or_refuses_us_or_has_no_jetstream_is_told_apart() {
    const USERS: &str = "no_auth_user: all
authorization { users: [ { user: all, password: a }, { user: few, password: f, permissions: {
    publish: [\"events.order.>\", \"$JS.API.>\"], subscribe: \"_INBOX.>\" } },
    { user: none, password: n, permissions: { publish: \"events.>\", subscribe: \"_INBOX.>\" } } ] }";
    let mut world = World::with(USERS);
    let mut node = world.node("plant-a");
    node.add_handler("*", "store", "");
    let password = node.dir().join("password");
    world.client().create_stream("EVENTS", &["events.>"], |c| c.max_messages = 100).expect("a stream");
    let mut look = |user: &str, secret: &str| {
        std::fs::write(&password, secret).expect("written");
        node.set("nats.user", user).set("nats.password_file", "password");
        node.write_config().expect("written");
        Report::of(&node)
    };
    look("all", "a").says("publishing", "ok", "events.asset.doctor.examined goes to EVENTS", "");
    look("all", "wrong").says("nats", "fail", "refuses the credentials", "give [nats] the user");
    look("few", "f").says("publishing", "fail", "may not publish to events.asset.doctor.examined", "permissions {");
    let report = look("none", "n");
    report.says(
        "stream",
        "fail",
        "may not publish to $JS.API.STREAM.INFO.EVENTS",
        "docs/security.md has the whole list",
    );
    report.says("inbox", "fail", "may not publish to $JS.API.STREAM.INFO.EVENTS", "docs/security.md");
    world.nats.freeze().expect("frozen");
    look("all", "a").says("nats", "fail", "", "nats");
    world.nats.thaw().expect("thawed");
    world.nats.stop().expect("stopped");
    look("all", "a").says("nats", "fail", "cannot connect", "start nats-server");
    world.nats.set_extra(&format!("{USERS}\njetstream: off"));
    world.nats.restart().expect("back");
    look("all", "a").says("stream", "fail", "no JetStream", "jetstream { }");
}

#[test]
fn a_stream_that_would_lose_or_refuse_events_is_named_by_its_setting() {
    let world = World::new();
    let mut node = world.node("plant-a");
    node.set("stream.manage", "check");
    node.write_config().expect("written");
    let client = world.client();
    Report::of(&node).says(
        "stream",
        "fail",
        "there is no stream EVENTS",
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
        client.create_stream("EVENTS", &["events.>"], change).expect("a stream");
        if detail.starts_with("full") {
            client.publish("events.x", &[], b"{}").expect("stored");
        }
        Report::of(&node).says("stream", level, detail, fix);
        client.delete_stream("EVENTS").expect("removed");
    }
}

#[test]
fn a_daemon_that_is_paused_rejected_silent_or_without_its_port_says_so() {
    let world = World::new();
    let mut node = world.node("plant-a");
    let taken = std::net::TcpListener::bind("127.0.0.1:0").expect("a port");
    let port = taken.local_addr().expect("bound").to_string();
    node.set("http.listen", port.as_str()).start().expect("up");
    Report::of(&node).says("http", "warn", &port, "correct http.listen");

    node.cli(&["pause"]).expect("it ran").ok().expect("paused");
    Report::of(&node).says("daemon", "warn", "paused", "outboxd resume");
    node.cli(&["resume"]).expect("it ran").ok().expect("resumed");

    node.set("relay.batch", 100).write_config().expect("written");
    Report::of(&node).says("running configuration", "warn", "was changed since", "outboxd reload --wait");
    node.set("source", "another").write_config().expect("written");
    assert_eq!(node.cli(&["reload", "--wait"]).expect("it ran").code, Some(78));
    Report::of(&node).says("running configuration", "warn", "was rejected", "outboxd config check");

    node.signal(Signal::STOP).expect("sent");
    Report::of(&node).says("daemon", "fail", "does not answer", "look at its log");
    node.signal(Signal::CONT).expect("sent");
}

#[test]
fn a_clone_that_publishes_under_the_same_source_is_noticed() {
    let world = World::new();
    let mut one = world.node("plant-a");
    let mut clone = world.node("clone");
    clone.set("source", "plant-a");
    one.start().expect("up");
    clone.start().expect("up");
    world.application(&one).commit(&[NewEvent::asset("e1", "a", 1, "n")]).expect("committed");
    await_published(&one, 1, s(20));
    world.application(&clone).commit(&[NewEvent::asset("e2", "b", 1, "n")]).expect("committed");
    await_published(&clone, 1, s(20));
    Report::of(&one).says("source", "warn", "1 of the newest 2 events of source plant-a", "source = \"NAME\"");
}

#[test]
fn an_inbox_that_cannot_start_or_forgets_too_soon_is_named() {
    let world = World::new();
    let mut node = world.node("plant-b");
    node.set("relay.enabled", false).add_handler("*", "store", "").set("retention.processed", "2d");
    node.write_config().expect("written");
    let report = Report::of(&node);
    report.says("inbox", "warn", "there is no stream EVENTS", "correct inbox.stream");
    report.says("dedupe horizon", "warn", "applied twice", "retention.processed = \"0s\"");
    world.client().create_stream("EVENTS", &["events.>"], |_| ()).expect("a stream");
    Report::of(&node).says("inbox", "ok", "the daemon makes it", "");
    node.start().expect("up");
    eventually("its durable is there", s(20), || {
        let report = Report::of(&node);
        let found = report.findings.iter().find(|f| f["check"] == "inbox").cloned().unwrap_or_default();
        if found["detail"].as_str().is_some_and(|d| d.contains("0 messages behind")) {
            Ok(())
        } else {
            Err(found.to_string())
        }
    });
    node.set("inbox.filter_subjects", vec!["events.order.>"]).write_config().expect("written");
    Report::of(&node).says("inbox", "fail", "inbox.filter_subjects is", "another inbox.durable");
}

#[test]
fn messages_that_the_stream_dropped_before_the_inbox_saw_them_are_counted() {
    let world = World::new();
    let client = world.client();
    client.create_stream("EVENTS", &["events.>"], |_| ()).expect("a stream");
    let mut node = world.node("plant-b");
    node.set("relay.enabled", false).add_handler("*", "store", "").write_config().expect("written");
    let database = node.database();
    let received = |wanted: i64| {
        const ROWS: &str = "SELECT count(*) FROM inbox_events";
        let rows = || application::open(&database).expect("open").query_row(ROWS, [], |row| row.get::<_, i64>(0));
        eventually("received", s(20), || match rows().expect("readable") {
            rows if rows == wanted => Ok(()),
            rows => Err(rows),
        });
    };
    let publish = |count: usize| (0..count).for_each(|_| _ = client.publish("events.a", &[], b"{}").expect("stored"));
    publish(1);
    node.start().expect("up");
    received(1);
    node.stop(s(20)).expect("stopped");
    publish(5);
    client.update_stream("EVENTS", |config| config.max_messages = 2).expect("smaller");
    node.start().expect("up again");
    received(3);
    Report::of(&node).says("inbound messages", "warn", "the stream dropped 3", "larger limits");
}

const EVENT: &str = "INSERT INTO outbox_events (event_id, aggregate_type, aggregate_id, aggregate_version, event_type,
    schema_version, payload_json, created_at, available_at) VALUES";

#[test]
fn a_file_that_is_no_outbox_is_told_what_it_is() {
    let (_dir, node) = offline("a");
    std::fs::write(
        node.database(),
        "a letter to the editor, which is no database, but long enough to have a header of \
        a hundred bytes, were it one",
    )
    .expect("written");
    Report::of(&node).says("database", "fail", "", "correct database.path");
    std::fs::remove_file(node.database()).expect("removed");
    drop(rusqlite::Connection::open(node.database()).expect("opened").execute_batch("CREATE TABLE orders (id)"));
    Report::of(&node).says("database", "fail", "", "outboxd db init");
    let classic = outboxd_core::schema::ddl::CLASSIC_COLUMNS.map(|column| format!("{column} TEXT")).join(", ");
    sql(&node.database(), &format!("CREATE TABLE outbox_events ({classic})"));
    Report::of(&node).says("database", "fail", "", "outboxd db migrate --dry-run");
}

#[test]
fn rows_that_should_not_be_there_are_counted() {
    let (_dir, node) = offline("a");
    node.init(&[]).expect("db init");
    let now = "datetime('now'), datetime('now')";
    sql(
        &node.database(),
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
    let report = Report::of(&node);
    report.says("foreign keys", "warn", "1 rows break", "PRAGMA foreign_key_check");
    report.says("failure reasons", "fail", "1 failed events have no reason", "outboxd events retry ID");
    report.says("pending events", "fail", "1 pending events can never be published", "outboxd events discard ID");
    report.says("published events", "warn", "1 published events are unproven", "stop the classic relay");
    report.says("seq", "fail", "numbers would be used again", "UPDATE sqlite_sequence");
}

#[test]
fn secrets_that_anybody_may_read_and_settings_that_are_unwise_are_named() {
    let (_dir, mut node) = offline("a");
    node.init(&[]).expect("db init");
    let password = node.dir().join("password");
    std::fs::write(&password, "secret").expect("written");
    let mode = |mode| std::fs::set_permissions(&password, std::fs::Permissions::from_mode(mode)).expect("a mode");
    mode(0o644);
    node.set("nats.user", "ann").set("nats.password_file", "password").set("nats.ping_interval", "1m");
    node.write_config().expect("written");
    let report = Report::of(&node);
    report.says("configuration", "warn", "frozen server", "correct ");
    let fix = report.says("secrets", "warn", "every user of this machine may read", "chmod o= ");
    assert!(Command::new("sh").args(["-c", &fix]).status().expect("sh").success(), "{fix}");
    Report::of(&node).says("secrets", "ok", "", "");
}

#[test]
fn a_daemon_whose_events_wait_says_for_what() {
    const USERS: &str = "no_auth_user: all
authorization { users: [ { user: all, password: a }, { user: few, password: f, permissions: {
    publish: [\"events.order.>\", \"$JS.API.>\"], subscribe: \"_INBOX.>\" } } ] }";
    let world = World::with(USERS);
    let mut node = world.node("plant-a");
    std::fs::write(node.dir().join("password"), "f").expect("written");
    node.set("nats.user", "few").set("nats.password_file", "password").start().expect("up");
    let long_ago = "datetime('now', '-10 minutes'), datetime('now', '-10 minutes')";
    let soon = "datetime('now'), strftime('%Y-%m-%d %H:%M:%f', 'now', '+3 seconds')";
    // a failed one with a successor, one that may not be published, one that may, and one that will be due
    sql(
        &node.database(),
        &format!(
            "BEGIN IMMEDIATE;
            {EVENT} ('e1', 'order', '1', 1, 't', 1, '{{}}', {long_ago}), ('e2', 'order', '1', 2, 't', 1, '{{}}', {long_ago}),
                ('e3', 'asset', '1', 1, 't', 1, '{{}}', {long_ago}), ('e4', 'order', '2', 1, 't', 1, '{{}}', {long_ago}),
                ('e5', 'order', '3', 1, 't', 1, '{{}}', {soon});
            UPDATE outbox_events SET status = 'failed', last_error = 'why' WHERE event_id = 'e1';
            COMMIT"
        ),
    );
    eventually("the parked aggregate", s(30), || {
        Report::of(&node).tells("parked aggregates", "warn", "1 wait for their subject: asset/1")
    });
    let report = Report::of(&node);
    report.says("parked aggregates", "warn", "events.asset.1", "let the user of [nats] publish there");
    report.says("backlog", "warn", "the oldest due for 10m", "outboxd status says what holds it");

    // somebody forgets a transaction, and an event comes due meanwhile
    let other = application::open(&node.database()).expect("a connection");
    sql(&node.database(), &format!("{EVENT} ('e6', 'order', '4', 1, 't', 1, '{{}}', {soon})"));
    other.execute_batch("BEGIN IMMEDIATE").expect("the lock");
    // doctor reads every program that has the database open, which takes long where that is this test
    eventually("the lock", s(30), || match node.status().expect("a status")["database"]["locked_seconds"].as_f64() {
        Some(seconds) if seconds > 5.0 => Ok(()),
        seconds => Err(format!("{seconds:?}")),
    });
    Report::of(&node).says("write lock", "warn", "another program has held the write lock for", "fuser -v ");
    other.execute_batch("ROLLBACK").expect("free");
}

/// The clock of this machine is an hour late: for doctor alone, by a library of a few lines.
#[test]
fn clocks_that_differ_are_named() {
    const LATE: &str = "#define _GNU_SOURCE
#include <sys/syscall.h>
#include <time.h>
#include <unistd.h>
int clock_gettime(clockid_t id, struct timespec *now) {
    long answer = syscall(SYS_clock_gettime, id, now);
    if (answer == 0 && id == CLOCK_REALTIME) now->tv_sec -= 3600;
    return answer;
}";
    let world = World::new();
    let node = world.node("plant-a");
    world.client().create_stream("EVENTS", &["events.>"], |_| ()).expect("a stream");
    let (source, library) = (world.path().join("late.c"), world.path().join("late.so"));
    std::fs::write(&source, LATE).expect("written");
    let built = Command::new("cc").args(["-shared", "-fPIC", "-o"]).arg(&library).arg(&source).status();
    assert!(built.expect("cc").success());
    let output = node.command(&["doctor", "--json"]).env("LD_PRELOAD", &library).output().expect("it ran");
    Report::from(&output).says("clock", "warn", "from that of the NATS server", "timedatectl set-ntp true");
}

#[test]
fn an_application_that_takes_no_connection_is_told() {
    let (_dir, mut node) = offline("a");
    let program = format!("127.0.0.1:{}", outboxd_lab::server::unused_port().expect("a port"));
    let handler = format!("event_type = '*'\napply = 'http'\nurl = 'http://{program}/'\nsecret_file = 'outbox.secret'");
    let handler = toml::Value::Table(handler.parse().expect("TOML"));
    node.set("inbox.enabled", true).set("inbox.handler", vec![handler]);
    node.write_config().expect("written");
    node.init(&[]).expect("db init");
    let wanted = format!("{program} takes no connection");
    Report::of(&node).says("application", "warn", &wanted, "start the application");
}

#[test]
fn a_handler_that_keeps_the_daemon_from_starting_is_told_from_one_that_waits_for_a_table() {
    let (_dir, mut node) = offline("a");
    node.init(&[]).expect("db init");
    node.add_handler("a", "sql", "SELECT :id")
        .add_handler("b", "sql", "DELETE FROM orders")
        .write_config()
        .expect("written");
    let report = Report::of(&node);
    report.says("inbox handler", "fail", "there is no parameter :id", "[[inbox.handler]]");
    report.says("inbox handler", "warn", "no such table: orders", "run the application's migrations");
}

/// A check that can find something has its name in the code as one of these; a test of it reads a line of that name.
#[test]
fn every_check_has_a_test_that_breaks_the_thing() {
    const NAMED: [&str; 4] = ["constNAME:&str=\"", "Finding::warn(\"", "Finding::fail(\"", "check:\""];
    // without blanks, so that it does not matter where a line is broken
    let squeezed = |text: &str| text.split_whitespace().collect::<String>();
    let source = Path::new(env!("CARGO_MANIFEST_DIR")).join("src");
    let doctor =
        std::fs::read_dir(source.join("cli/doctor")).expect("its files").map(|file| file.expect("a file").path());
    let mut checks = std::collections::BTreeSet::new();
    for file in doctor.chain([source.join("../core/src/schema/check.rs")]) {
        let code =
            squeezed(std::fs::read_to_string(&file).expect("readable").split("#[cfg(test)]").next().expect("code"));
        let names =
            NAMED.iter().flat_map(|before| code.split(before).skip(1)).filter_map(|rest| rest.split('"').next());
        checks.extend(names.map(str::to_owned));
    }
    assert!(checks.len() > 25, "{checks:?}");
    let tests = squeezed(concat!(include_str!("doctor.rs"), include_str!("../system/doctor.rs")));
    checks.retain(|name| !["warn", "fail"].iter().any(|level| tests.contains(&format!("(\"{name}\",\"{level}\""))));
    assert!(checks.is_empty(), "no test breaks what these look at: {checks:?}");
}
