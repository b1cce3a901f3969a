//! Files that come and go while the daemon runs.

#[cfg(target_os = "linux")]
mod captured;
mod housekeeping;
mod idle;
mod lifecycle;
mod troubles;

use std::path::Path;

use outboxd_lab::application;
use outboxd_lab::nats_client::StoredMessage;
use outboxd_lab::node::Node;
use outboxd_lab::process::Process;
use outboxd_lab::receiver::{Receiver, Response};
use outboxd_lab::tenants::{FLAT, Tenants};
use outboxd_store::sqlite::connection::sidecar;
use outboxd_store::sqlite::locks::LockInspector;
use outboxd_store::sqlite::stamp::FileStamp;
use rusqlite::Connection;
use rustix::process::Signal;
use serde_json::Value;

use crate::support::doctor::DoctorReport;
use crate::support::{World, await_status, create_tenants, eventually, execute, http_get, problems, s};

const EMIT: &str = "INSERT INTO outboxd_emit (event_type, aggregate_type, aggregate_id, data)
    VALUES ('order.changed', 'order', '7', '{}');";

/// A running daemon. The field order matters: it must stop before its directory is removed.
struct Saas {
    node: Node,
    tenants: Tenants,
    /// The number of messages that the stream should have.
    stored: usize,
    world: World,
}

impl Saas {
    fn start(names: &[&str]) -> Self {
        let mut saas = Self::prepare(names, |_| ());
        saas.node.start().expect("daemon starts");
        saas
    }

    /// Creates the files, after `configure` has changed the settings or the template.
    fn prepare(names: &[&str], configure: impl FnOnce(&mut Node)) -> Self {
        let world = World::new();
        let mut node = world.node("saas");
        configure(&mut node);
        let tenants = create_tenants(&mut node, FLAT, names);
        Self { node, tenants, stored: 0, world }
    }

    fn open(&self, name: &str) -> Connection {
        application::open(&self.tenants.path(name)).expect("open")
    }

    fn execute(&self, name: &str, sql: &str) {
        self.open(name).execute_batch(sql).expect(sql);
    }

    /// Commits an event on a connection of its own, and returns its message.
    fn emit(&mut self, name: &str) -> StoredMessage {
        self.execute(name, EMIT);
        self.next_message(name)
    }

    /// Waits for exactly one more message, which must be from this tenant.
    fn next_message(&mut self, name: &str) -> StoredMessage {
        self.stored += 1;
        let client = self.world.client();
        eventually(&format!("an event of {name}"), s(30), || match client.count("EVENTS") {
            Ok(count) if count == self.stored as u64 => Ok(()),
            other => Err(format!("{other:?} instead of {}\n{}", self.stored, self.node.log())),
        });
        let message = client.messages("EVENTS").expect("read stream").pop().expect("a message");
        assert!(message.subject.starts_with(&format!("events.{name}.")), "{}", message.subject);
        message
    }

    /// Waits until no file is open, and `total` have been read.
    fn await_closed(&self, total: usize) -> Value {
        await_status(&self.node, "all files to be closed", s(30), |status| {
            let tenants = &status["tenants"];
            tenants["total"] == total && ["active", "waiting", "unread"].iter().all(|state| tenants[state] == 0)
        })
    }

    /// Waits until the status lists the tenant in this state, with a reason that contains `text`.
    fn await_problem(&self, name: &str, state: &str, text: &str) {
        await_status(&self.node, &format!("{name} to be {state}: {text}"), s(30), |status| {
            let mut worst = status["tenants"]["worst"].as_array().into_iter().flatten();
            worst.any(|t| t["name"] == name && t["state"] == state && t["reason"].to_string().contains(text))
        });
    }

    /// Waits until a query on a tenant's file returns `expected`.
    fn await_value(&self, name: &str, query: &str, expected: i64) {
        eventually(query, s(30), || match application::query_i64(&self.tenants.path(name), query) {
            Ok(value) if value == expected => Ok(()),
            other => Err(format!("{other:?}\n{}", self.node.log())),
        });
    }
}

fn source(message: &StoredMessage) -> &str {
    Some(message.header("ce-source")).filter(|source| !source.is_empty()).expect("a source")
}

fn version(message: &StoredMessage) -> &str {
    message.header("Outboxd-Aggregate-Version")
}

fn await_empty_wal(path: &Path) {
    eventually("an empty WAL", s(30), || match sidecar(path, "-wal").metadata() {
        Ok(wal) if wal.len() > 0 => Err(wal.len()),
        _ => Ok(()),
    });
}

#[test]
fn copies_of_a_template_get_their_own_sources() {
    let mut saas = Saas::start(&[]);
    execute(saas.tenants.template(), EMIT);
    let [a, b] = ["a", "b"].map(|name| {
        saas.tenants.create(name).expect("create");
        saas.next_message(name)
    });
    assert!(source(&a) != source(&b) && source(&a) != "saas", "{a:?} {b:?}");
    saas.node.kill().expect("kill");
    saas.node.start().expect("daemon starts");
    assert_eq!(source(&saas.emit("a")), source(&a));
}

#[test]
fn file_is_untouched_until_it_has_our_tables() {
    let mut saas = Saas::prepare(&[], |_| ());
    let path = saas.tenants.path("late");
    let create = "PRAGMA journal_mode = WAL; CREATE TABLE t (a)";
    Connection::open(&path).expect("create").execute_batch(create).expect(create);
    let before = FileStamp::read(&path);
    saas.node.start().expect("daemon starts");
    assert_eq!(saas.await_closed(1)["tenants"]["uninitialized"], 1);
    let files = saas.tenants.root().read_dir().expect("list").flatten().map(|entry| entry.file_name());
    assert_eq!(files.filter(|name| name.to_string_lossy().starts_with("late")).count(), 1);
    assert_eq!(FileStamp::read(&path), before);

    saas.execute("late", &outboxd_store::schema::script());
    saas.emit("late");
}

#[test]
fn idle_file_is_complete_without_its_wal() {
    let mut saas = Saas::start(&["a"]);
    let path = saas.tenants.path("a");
    let copy = saas.node.dir().join("copy.db");
    // The application closes first, so its commits are left in the WAL for the daemon.
    let application = saas.open("a");
    application.execute_batch(EMIT).expect("emit");
    saas.next_message("a");
    drop(application);
    saas.await_closed(1);
    await_empty_wal(&path);
    std::fs::copy(&path, &copy).expect("copy");
    assert_eq!(application::count_by_status(&copy, "published").expect("count"), 1);
}

#[test]
fn wal_is_emptied_although_it_was_checkpointed_before_the_file_became_idle() {
    let mut saas = Saas::start(&["a"]);
    saas.await_closed(1);
    let application = saas.open("a");
    application.execute_batch("CREATE TABLE uncaptured (a); PRAGMA wal_checkpoint(PASSIVE)").expect("commit");
    await_empty_wal(&saas.tenants.path("a"));
    saas.emit("a");
}

#[test]
fn wal_is_left_to_an_attached_replicator_if_checkpoints_are_off() {
    let mut saas = Saas::prepare(&["a"], |node| _ = node.set("database.checkpoint", "off"));
    let replicator = saas.open("a");
    replicator.execute_batch(EMIT).expect("emit");
    // Reading the file would release the locks of this process.
    let path = saas.tenants.path("a");
    let modified = || path.metadata().and_then(|file| file.modified()).expect("a time");
    let before = modified();
    saas.node.start().expect("daemon starts");
    saas.next_message("a");
    saas.await_closed(1);
    assert!(saas.node.stop(s(30)).expect("stop").success());
    assert_eq!(modified(), before, "the WAL was checkpointed");
}

#[test]
fn abandoned_wal_is_emptied_even_if_checkpoints_are_off() {
    let mut saas = Saas::prepare(&["events", "quiet"], |node| _ = node.set("database.checkpoint", "off"));
    for (name, sql) in [("events", EMIT), ("quiet", "CREATE TABLE uncaptured (a)")] {
        let application = saas.open(name);
        application
            .set_db_config(rusqlite::config::DbConfig::SQLITE_DBCONFIG_NO_CKPT_ON_CLOSE, true)
            .expect("configure");
        application.execute_batch(sql).expect(sql);
    }
    // Until the daemon answers, `status` opens the files itself, and would be taken for a replicator.
    saas.node.write_config().and_then(|()| saas.node.spawn()).expect("daemon starts");
    saas.next_message("events");
    saas.await_closed(2);
    for name in ["events", "quiet"] {
        await_empty_wal(&saas.tenants.path(name));
    }
}

#[test]
fn renamed_file_keeps_its_source_and_a_new_one_of_the_old_name_gets_another() {
    let mut saas = Saas::start(&["old"]);
    let first = saas.emit("old");
    saas.await_closed(1);
    std::fs::rename(saas.tenants.path("old"), saas.tenants.path("new")).expect("rename");
    let renamed = saas.emit("new");
    assert_eq!((source(&renamed), version(&renamed)), (source(&first), "2"));
    saas.await_closed(1);

    saas.tenants.create("old").expect("create");
    assert_ne!(source(&saas.emit("old")), source(&first));
    saas.tenants.delete("new").expect("delete");
    assert_eq!(saas.await_closed(1)["tenants"]["failed"], 0);
}

/// Returns a daemon that has the file `a` open, although the application has closed it and left a commit in the WAL.
fn with_open_file() -> (Saas, Receiver) {
    let receiver = Receiver::start().expect("receiver starts");
    // The file stays open for as long as its request is unanswered.
    receiver.always(Response::never());
    let mut saas = Saas::prepare(&["a"], |node| _ = node.add_webhook("slow", &receiver.url()));
    // A running daemon would answer a change of the schema with a commit.
    saas.execute("a", "CREATE TABLE t (a)");
    saas.execute("a", EMIT);
    saas.node.start().expect("daemon starts");
    saas.next_message("a");
    receiver.wait_for_requests(1, s(30)).expect("a request");
    // Ending the publisher's lease is the daemon's last commit. A later one would refill a WAL that the caller saw empty.
    saas.await_value("a", "SELECT count(*) FROM outboxd_leases", 0);
    // The daemon leaves the WAL alone during the transaction, and empties it a moment later.
    let application = saas.open("a");
    application.execute_batch("INSERT INTO t VALUES (1); BEGIN; SELECT * FROM t").expect("write");
    assert!(sidecar(&saas.tenants.path("a"), "-wal").metadata().expect("a WAL").len() > 0);
    drop(application);
    (saas, receiver)
}

#[test]
fn wal_of_a_file_that_is_renamed_while_it_is_open_is_reported_until_it_is_put_back() {
    let receiver = Receiver::start().expect("receiver starts");
    receiver.always(Response::never());
    let mut saas = Saas::prepare(&["a"], |node| _ = node.add_webhook("slow", &receiver.url()));
    // The unanswered request keeps the file open, and nothing empties its WAL meanwhile.
    saas.node.set("database.checkpoint", "off").set_webhook("slow", "timeout", "2m");
    saas.node.set("http.listen", "127.0.0.1:0");
    saas.execute("a", EMIT);
    saas.node.start().expect("daemon starts");
    saas.next_message("a");
    receiver.wait_for_requests(1, s(30)).expect("a request");
    saas.execute("a", "CREATE TABLE t (a); INSERT INTO t VALUES (1)");
    receiver.always(Response::ok());
    std::fs::rename(saas.tenants.path("a"), saas.tenants.path("b")).expect("rename");

    let has_problem = |status: &Value| problems(status).iter().any(|problem| problem["kind"] == "wal_orphaned");
    let is_reported = |status: &Value| has_problem(status) && status["tenants"].to_string().contains("without its WAL");
    let status = await_status(&saas.node, "the problem", s(30), is_reported);
    let kept = status["database"]["orphaned_wals"][0].as_str().expect("a path");
    saas.node.stop(s(30)).expect("stop");
    assert!(saas.node.log().contains("which was set aside"), "{}", saas.node.log());
    DoctorReport::run(&saas.node).assert_finding("orphaned WAL", "warn", "a.db.replaced-", "new path plus -wal");
    let maintenance = saas.node.cli(&["maintenance", "--tenant", "b", "--", "true"]).expect("command runs");
    assert!(maintenance.stderr.contains("without its WAL"), "{maintenance:?}");
    saas.node.start().expect("daemon starts");
    await_status(&saas.node, "the problem after a restart", s(30), is_reported);
    let address = saas.node.http_address().expect("address");
    eventually("the metric", s(30), || {
        let (_, metrics) = http_get(&address, "/metrics");
        let is_set = metrics.lines().any(|line| line.contains("\"wal_orphaned\"") && line.ends_with(" 1"));
        if is_set { Ok(()) } else { Err(metrics) }
    });

    std::fs::rename(kept, sidecar(&saas.tenants.path("b"), "-wal")).expect("put the WAL back");
    await_status(&saas.node, "the end of the problem", s(30), |status| !has_problem(status));
    saas.await_value("b", "SELECT integrity_check = 'ok' FROM pragma_integrity_check", 1);
    receiver.wait_for_accepted(1, s(30)).expect("a request under the new name");
    saas.await_value("b", "SELECT count(*) FROM t", 1);
    assert_eq!(version(&saas.emit("b")), "2");
}

#[test]
fn file_that_is_moved_away_and_back_is_not_written_without_its_wal() {
    for changes_file_system in [false, true] {
        let receiver = Receiver::start().expect("receiver starts");
        receiver.always(Response::never());
        let mut saas = Saas::prepare(&["a"], |node| _ = node.add_webhook("slow", &receiver.url()));
        saas.node.set("database.checkpoint", "off").set_webhook("slow", "timeout", "2m");
        saas.execute("a", EMIT);
        saas.node.start().expect("daemon starts");
        saas.next_message("a");
        receiver.wait_for_requests(1, s(30)).expect("a request");
        saas.execute("a", "CREATE TABLE t (a); INSERT INTO t VALUES (1)");
        receiver.always(Response::ok());
        let move_file = |from: &Path, to: &Path| {
            if !changes_file_system {
                return std::fs::rename(from, to).expect("rename");
            }
            let copy = saas.node.dir().join("copy");
            std::fs::copy(from, &copy).expect("copy");
            let modified = from.metadata().and_then(|file| file.modified()).expect("read the time");
            std::fs::File::open(&copy).and_then(|file| file.set_modified(modified)).expect("set the time");
            std::fs::rename(copy, to).expect("rename");
            std::fs::remove_file(from).expect("remove");
        };
        let path = saas.tenants.path("a");
        let away = saas.node.dir().join("away");
        move_file(&path, &away);
        let marker = sidecar(&path, ".outboxd.incomplete");
        eventually("the marker", s(30), || marker.metadata());
        move_file(&away, &path);
        let is_reported = |status: &Value| status["tenants"].to_string().contains("without its WAL");
        let status = await_status(&saas.node, "the problem", s(60), is_reported);

        let kept = status["database"]["orphaned_wals"][0].as_str().expect("a path");
        std::fs::rename(kept, sidecar(&path, "-wal")).expect("put the WAL back");
        receiver.wait_for_accepted(1, s(60)).expect("a request");
        saas.await_value("a", "SELECT integrity_check = 'ok' FROM pragma_integrity_check", 1);
        saas.await_value("a", "SELECT count(*) FROM t", 1);
    }
}

/// Kills the daemon at a moment at which the file is valid without its WAL. Half a checkpoint leaves it corrupt.
fn kill_between_checkpoints(node: &mut Node, path: &Path) {
    let wal_index = LockInspector::new(&sidecar(path, "-shm"));
    eventually("a moment between checkpoints", s(30), || {
        node.daemon().and_then(Process::freeze).expect("freeze");
        let header = wal_index.header();
        let is_partly_copied = header.checkpointed > 0 && header.checkpointed < header.frames;
        if is_partly_copied || wal_index.is_writing_or_checkpointing() {
            node.signal(Signal::CONT).expect("resume");
            return Err(format!("{header:?}"));
        }
        Ok(())
    });
    node.kill().expect("kill");
}

#[test]
fn source_is_kept_even_if_the_wal_is_left_behind_after_the_first_event() {
    let (mut saas, _receiver) = with_open_file();
    let first = saas.world.client().messages("EVENTS").expect("read stream").remove(0);
    kill_between_checkpoints(&mut saas.node, &saas.tenants.path("a"));
    std::fs::rename(saas.tenants.path("a"), saas.tenants.path("b")).expect("rename");
    saas.node.start().expect("daemon starts");
    // The event is pending again, and the stream recognizes it by its source.
    saas.await_value("b", "SELECT count(*) FROM outbox_events WHERE status = 'published'", 1);
    assert_eq!(source(&saas.emit("b")), source(&first));
}

#[test]
fn file_that_replaces_an_open_one_does_not_inherit_its_wal() {
    let (mut saas, receiver) = with_open_file();
    let replacement = saas.node.dir().join("replacement.db");
    std::fs::copy(saas.tenants.template(), &replacement).expect("copy");
    execute(&replacement, EMIT);
    receiver.always(Response::ok());
    std::fs::rename(replacement, saas.tenants.path("a")).expect("replace");
    saas.next_message("a");
    saas.await_value("a", "SELECT count(*) FROM sqlite_master WHERE name = 't'", 0);
    saas.await_value("a", "SELECT integrity_check = 'ok' FROM pragma_integrity_check", 1);
}

#[test]
fn older_copy_that_is_written_over_the_file_continues_with_higher_versions() {
    let mut saas = Saas::start(&["a"]);
    let path = saas.tenants.path("a");
    let backup = saas.node.dir().join("backup.db");
    let first = saas.emit("a");
    saas.await_closed(1);
    std::fs::copy(&path, &backup).expect("back up");
    saas.emit("a");
    saas.await_closed(1);
    std::fs::copy(&backup, &path).expect("restore");
    let restored = saas.emit("a");
    assert_eq!((source(&restored), version(&restored)), (source(&first), "3"));
}

#[test]
fn copy_of_a_file_that_has_published_is_held_while_the_original_exists() {
    let mut saas = Saas::start(&["a"]);
    let first = saas.emit("a");
    saas.await_closed(1);
    std::fs::copy(saas.tenants.path("a"), saas.tenants.path("copy")).expect("copy");
    saas.execute("copy", EMIT);
    saas.await_problem("copy", "duplicate", "");
    assert_eq!(saas.world.client().count("EVENTS").expect("count"), 1);
    saas.tenants.delete("a").expect("delete");
    assert_eq!(source(&saas.next_message("copy")), source(&first));
}

#[test]
fn file_moves_to_a_daemon_of_its_own_and_back() {
    let mut saas = Saas::start(&["a"]);
    let first = saas.emit("a");
    saas.await_closed(1);
    let mut single = saas.world.bare_node("single");
    single.unset("source").set("relay.subject", "events.single.{aggregate_type}.{aggregate_id}.{event}");
    std::fs::rename(saas.tenants.path("a"), single.database()).expect("move out");
    single.start().expect("daemon starts");
    execute(&single, EMIT);
    let away = saas.next_message("single");
    assert!(single.stop(s(30)).expect("stop").success());
    execute(&single, EMIT);
    std::fs::rename(single.database(), saas.tenants.path("a")).expect("move back");
    let back = saas.next_message("a");
    assert_eq!([&away, &back].map(|m| (source(m), version(m))), [(source(&first), "2"), (source(&first), "3")]);
}
