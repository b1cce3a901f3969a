//! Deploys that move a symbolic link in the path of a database, and changes of a link that only look like one.

use std::os::unix::fs::symlink;
use std::path::PathBuf;

use outboxd_lab::node::Node;
use outboxd_lab::receiver::{Receiver, Response};
use outboxd_lab::tenants::{self, Tenants};
use rusqlite::Connection;

use super::support::webhooks::{Site, TIMEOUT};
use super::support::{World, await_eq, await_log, await_status, execute, has_problem, http_get, open, query_i64, run};

const EMIT: &str = "INSERT INTO outboxd_emit (event_type, aggregate_type, aggregate_id, data) VALUES ('order.paid', 'order', '7', '{}')";

/// Creates the directories `r1` and `r2`, and the link `current -> r1`.
fn create_releases(node: &Node) {
    for release in ["r1", "r2"] {
        std::fs::create_dir(node.dir().join(release)).expect("create directory");
    }
    point(node, "current", "r1");
}

/// Replaces a link atomically.
fn point(node: &Node, link: &str, target: &str) {
    let next = node.dir().join("next");
    symlink(target, &next).expect("create link");
    std::fs::rename(next, node.dir().join(link)).expect("replace link");
}

fn file(node: &Node, release: &str) -> PathBuf {
    node.dir().join(release).join("app.db")
}

/// Puts an outbox into each release, and configures the relative path `current/app.db`.
fn prepare(node: &mut Node) {
    create_releases(node);
    for release in ["r1", "r2"] {
        outboxd_setup::init(&file(node, release), "shop", false).expect("init");
    }
    node.set("database.path", "current/app.db").set("admin.socket", "socket").set("http.listen", "127.0.0.1:0");
    node.write_config().expect("write config");
}

fn shop(site: &Site) -> (Node, Receiver) {
    let mut node = site.bare_node("shop");
    let receiver = site.webhook(&mut node, "crm");
    prepare(&mut node);
    (node, receiver)
}

fn start_with_grace(node: &mut Node, grace: &str) {
    let mut shell = std::process::Command::new("sh");
    shell.args(["-c", &format!("exec \"$@\" --grace {grace}"), "sh"]);
    node.spawn_under(shell).expect("spawn");
    node.wait_until_ready().expect("start daemon");
}

/// Returns a connection that has the file open, as a running application has.
fn running_application(node: &Node, release: &str) -> Connection {
    let conn = open(&file(node, release));
    conn.execute_batch("SELECT * FROM outboxd_meta").expect("read");
    conn
}

fn await_draining(node: &Node) {
    await_status(node, "the daemon to notice the link", TIMEOUT, |status| status["state"] == "draining");
}

#[track_caller]
fn assert_exits_for_restart(node: &mut Node) {
    let exit = node.daemon().expect("started").wait(TIMEOUT).expect("the daemon exits");
    assert_eq!(exit.code(), Some(69), "{}", node.log());
}

#[test]
fn old_file_is_finished_before_the_daemon_exits_for_the_new_one() {
    let site = Site::new();
    let (mut node, receiver) = shop(&site);
    start_with_grace(&mut node, "10m");
    let old_release = running_application(&node, "r1");
    point(&node, "current", "r2");
    await_draining(&node);
    assert_eq!(http_get(&node.http_address().expect("address"), "/readyz").0, 503);
    execute(&file(&node, "current"), EMIT);

    receiver.always(Response::status(503));
    old_release.execute_batch(EMIT).expect("a late commit");
    drop(old_release);
    receiver.wait_for_requests(2, TIMEOUT).expect("a retry");
    receiver.always(Response::ok());
    assert_exits_for_restart(&mut node);
    assert_eq!(receiver.accepted().len(), 1);
    assert!(node.log().contains("no event is left in the old file"), "{}", node.log());

    node.start().expect("start daemon");
    receiver.wait_for_accepted(2, TIMEOUT).expect("the new file's event");
}

#[test]
fn events_that_outlast_the_grace_period_are_logged_and_can_be_delivered_later() {
    let site = Site::new();
    let (mut node, receiver) = shop(&site);
    point(&node, "app.db", "r1/app.db");
    node.set("database.path", "app.db").write_config().expect("write config");
    receiver.always(Response::status(503));
    execute(&node, &format!("{EMIT}; {EMIT}"));
    start_with_grace(&mut node, "1s");
    point(&node, "app.db", "r2/app.db");
    assert_exits_for_restart(&mut node);
    let log = node.log();
    let line = log.lines().find(|line| line.contains("events are left")).expect(&log);
    assert!(line.contains("pending=2") && line.contains("r1/app.db"), "{line}");

    receiver.always(Response::ok());
    node.set("database.path", "r1/app.db").start().expect("start daemon");
    receiver.wait_for_accepted(2, TIMEOUT).expect("the old file's events");
}

#[test]
fn stop_request_ends_the_wait_for_the_old_file() {
    let site = Site::new();
    let (mut node, _receiver) = shop(&site);
    start_with_grace(&mut node, "10m");
    let _old_release = running_application(&node, "r1");
    point(&node, "current", "r2");
    await_draining(&node);
    assert_eq!(node.stop(TIMEOUT).expect("the daemon exits").code(), Some(0), "{}", node.log());
    assert!(node.log().contains("the old file is still open"), "{}", node.log());
}

#[test]
fn inbound_events_go_to_the_new_file() {
    const STORED: &str = "SELECT count(*) FROM inbox_events";
    let world = World::new();
    let sender = world.started_node("plant-a");
    let mut node = world.bare_node("shop");
    node.set("inbox.enabled", true).add_handler("*", "store", "");
    prepare(&mut node);
    start_with_grace(&mut node, "10m");
    execute(&sender, EMIT);
    await_eq("the first event", 1, TIMEOUT, || query_i64(&file(&node, "r1"), STORED));
    std::fs::remove_file(file(&node, "r2")).expect("remove");
    run(&node, "db backup r2/app.db");

    let old_release = running_application(&node, "r1");
    point(&node, "current", "r2");
    await_log(&node, "stopped taking new events", TIMEOUT);
    execute(&sender, EMIT);
    await_eq("two messages", 2, TIMEOUT, || world.client().count("EVENTS").unwrap_or(0));
    drop(old_release);
    assert_exits_for_restart(&mut node);
    node.start().expect("start daemon");
    await_eq("the second event", 2, TIMEOUT, || query_i64(&file(&node, "r2"), STORED));
    assert_eq!(query_i64(&file(&node, "r1"), STORED), 1);
}

#[test]
fn missing_link_is_only_a_problem_and_a_link_to_the_same_file_changes_nothing() {
    let site = Site::new();
    let (mut node, receiver) = shop(&site);
    node.start().expect("start daemon");
    let await_problem = |is_present| {
        await_status(&node, "path_missing", TIMEOUT, |status| has_problem(status, "path_missing") == is_present);
    };
    std::fs::remove_file(node.dir().join("current")).expect("remove link");
    await_problem(true);
    point(&node, "current", "r1");
    await_problem(false);
    point(&node, "current", "dangling");
    await_problem(true);
    assert_eq!(http_get(&node.http_address().expect("address"), "/readyz").0, 200);
    execute(&file(&node, "r1"), EMIT);
    receiver.wait_for_accepted(1, TIMEOUT).expect("the event");

    // Each release links to one shared file.
    std::fs::remove_file(file(&node, "r2")).expect("remove");
    point(&node, "r2/app.db", "../r1/app.db");
    point(&node, "current", "r2");
    await_problem(false);
    execute(&file(&node, "current"), EMIT);
    receiver.wait_for_accepted(2, TIMEOUT).expect("the event");
    assert_eq!(node.state().expect("status"), "running");
}

#[test]
fn external_capture_follows_the_link_to_a_copy_without_a_restart() {
    let site = Site::new();
    let mut node = site.bare_node("shop");
    let receiver = site.webhook(&mut node, "crm");
    create_releases(&node);
    let application = Connection::open(file(&node, "current")).expect("create");
    application
        .execute_batch("PRAGMA journal_mode = WAL; CREATE TABLE notes (id INTEGER PRIMARY KEY)")
        .expect("create");
    node.set("database.path", "outboxd.db").set("capture.database", "current/app.db").set("capture.tables", vec!["*"]);
    node.start().expect("start daemon");
    execute(&file(&node, "current"), "INSERT INTO notes VALUES (1)");
    receiver.wait_for_accepted(1, TIMEOUT).expect("the first event");

    application.execute("VACUUM INTO ?1", [file(&node, "r2").to_str()]).expect("copy");
    point(&node, "current", "r2");
    execute(&file(&node, "current"), "INSERT INTO notes VALUES (2)");
    let requests = receiver.wait_for_accepted(2, TIMEOUT).expect("the second event");
    assert_eq!(requests[1].json()["aggregate_id"], "2");
    assert_eq!(node.state().expect("status"), "running");
}

/// Configures the tenants `a` and `b` below the link `current`, in a directory that exists in both releases.
fn saas(pattern: &str) -> (Site, Node, Receiver, Tenants) {
    let (site, mut node, receiver) = Site::with_webhook("saas", "crm");
    create_releases(&node);
    std::fs::create_dir(node.dir().join("r2/tenants")).expect("create directory");
    node.set("http.listen", "127.0.0.1:0");
    let tenants = Tenants::configure(&mut node, &format!("current/tenants/{pattern}")).expect("configure tenants");
    for name in ["a", "b"] {
        tenants.create(name).expect("create tenant");
    }
    (site, node, receiver, tenants)
}

#[track_caller]
fn assert_delivers(node: &Node, receiver: &Receiver, database: &str) {
    let before = receiver.accepted().len();
    execute(&node.dir().join(database), EMIT);
    receiver.wait_for_accepted(before + 1, TIMEOUT).expect("the event");
    assert_eq!(node.state().expect("status"), "running");
}

#[test]
fn old_tenants_are_finished_before_the_daemon_exits_for_the_new_directory() {
    let (_site, mut node, receiver, tenants) = saas("{tenant}.db");
    std::fs::write(tenants.path("damaged"), [b'x'; 4_096]).expect("write");
    start_with_grace(&mut node, "10m");
    let old_release = open(&tenants.path("b"));
    old_release.execute_batch("SELECT * FROM outboxd_meta").expect("read");
    point(&node, "current", "r2");
    await_log(&node, "names another directory", TIMEOUT);
    execute(&tenants.create("c").expect("create tenant"), EMIT);

    receiver.always(Response::status(503));
    old_release.execute_batch(EMIT).expect("a late commit");
    drop(old_release);
    receiver.wait_for_requests(2, TIMEOUT).expect("a retry");
    receiver.always(Response::ok());
    assert_exits_for_restart(&mut node);
    assert_eq!(receiver.accepted().len(), 1);
    assert!(node.log().contains("pending=0 failed=0 unreadable_files=1"), "{}", node.log());

    node.start().expect("start daemon");
    receiver.wait_for_accepted(2, TIMEOUT).expect("the new directory's event");
    assert_eq!(node.state().expect("status"), "running");
}

#[test]
fn tenants_events_that_outlast_the_grace_period_are_logged_and_can_be_delivered_later() {
    let (_site, mut node, receiver, tenants) = saas("{tenant}/app.db");
    receiver.always(Response::status(503));
    execute(&tenants.path("a"), EMIT);
    execute(&tenants.path("b"), EMIT);
    start_with_grace(&mut node, "2s");
    point(&node, "current", "r2");
    assert_exits_for_restart(&mut node);
    let log = node.log();
    let line = log.lines().find(|line| line.contains("are left in the old directory")).expect(&log);
    assert!(line.contains("pending=2") && line.contains("r1/tenants/{tenant}/app.db"), "{line}");

    receiver.always(Response::ok());
    node.set("database.path", "r1/tenants/{tenant}/app.db").start().expect("start daemon");
    receiver.wait_for_accepted(2, TIMEOUT).expect("the old files' events");
}

#[test]
fn missing_link_is_only_a_problem_and_a_link_to_the_same_tenants_changes_nothing() {
    let (_site, mut node, receiver, _) = saas("{tenant}.db");
    node.set("admin.socket", "socket").start().expect("start daemon");
    let await_problem = |is_present| {
        await_status(&node, "path_missing", TIMEOUT, |status| has_problem(status, "path_missing") == is_present);
    };
    std::fs::remove_file(node.dir().join("current")).expect("remove link");
    await_problem(true);
    assert_eq!(http_get(&node.http_address().expect("address"), "/readyz").0, 200);
    assert_delivers(&node, &receiver, "r1/tenants/a.db");
    point(&node, "current", "r1");
    await_problem(false);

    // Each release links to one shared directory.
    std::fs::remove_dir(node.dir().join("r2/tenants")).expect("remove");
    point(&node, "current", "r2");
    await_problem(true);
    point(&node, "r2/tenants", "../r1/tenants");
    await_problem(false);
    assert_delivers(&node, &receiver, "current/tenants/b.db");
}

#[test]
fn tenants_directory_that_is_created_or_replaced_under_its_own_name_needs_no_restart() {
    let (_site, mut node, receiver, tenants) = saas("{tenant}.db");
    let dir = node.dir().to_owned();
    let rename = |from, to| std::fs::rename(dir.join(from), dir.join(to)).expect("rename");
    rename("r1/tenants", "later");
    node.set("admin.socket", "socket").start().expect("start daemon");
    rename("later", "r1/tenants");
    tenants::wait_until_idle(&node, 2).expect("the first directory");

    rename("r1/tenants", "earlier");
    tenants.create("c").expect("create tenant");
    tenants::wait_until_idle(&node, 1).expect("the second directory");
    assert_delivers(&node, &receiver, "current/tenants/c.db");
}

#[test]
fn link_of_a_single_tenant_moves_without_a_restart() {
    for (pattern, link, target, database) in [
        ("{tenant}.db", "r1/tenants/c.db", "/app.db", "current/tenants/c.db"),
        ("{tenant}/app.db", "r1/tenants/c", "", "current/tenants/c/app.db"),
    ] {
        let (_site, mut node, receiver, tenants) = saas(pattern);
        node.start().expect("start daemon");
        for release in ["r1", "r2"] {
            let volume = node.dir().join(release).join("volume");
            std::fs::create_dir(&volume).expect("create directory");
            std::fs::copy(tenants.template(), volume.join("app.db")).expect("copy");
            point(&node, link, &format!("{}{target}", volume.display()));
            assert_delivers(&node, &receiver, database);
            tenants::wait_until_idle(&node, 3).expect("idle tenants");
        }
    }
}

#[test]
fn link_in_place_of_the_tenants_directory_restarts_the_daemon_without_waiting() {
    let (_site, mut node, _receiver, tenants) = saas("{tenant}.db");
    start_with_grace(&mut node, "10m");
    tenants::wait_until_idle(&node, 2).expect("idle tenants");
    std::fs::rename(node.dir().join("r1/tenants"), node.dir().join("shared")).expect("rename");
    let application = open(&node.dir().join("shared/a.db"));
    application.execute_batch("SELECT * FROM outboxd_meta").expect("read");
    symlink("../shared", tenants.root()).expect("create link");
    assert_exits_for_restart(&mut node);
}
