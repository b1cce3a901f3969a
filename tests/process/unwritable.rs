//! A daemon does not start on a file that it has to write and cannot.

use std::fs::Permissions;
use std::os::unix::fs::{PermissionsExt, chown};
use std::path::Path;

use outboxd_lab::application;
use outboxd_lab::node::Node;
use outboxd_lab::tenants::FLAT;
use rusqlite::Connection;

use super::support::webhooks::{Site, TIMEOUT};
use super::support::{await_status, create_tenants, run};

const EMIT: &str = "INSERT INTO outboxd_emit (event_type, aggregate_type, aggregate_id, data) VALUES ('order.paid', 'order', '7', '{}')";

fn set_mode(path: &Path, mode: u32) {
    std::fs::set_permissions(path, Permissions::from_mode(mode)).expect("chmod");
}

/// Root can write anything, but the daemon switches to the owner of its files.
fn give_to_nobody(site: &Site, node: &Node, directory: &Path) {
    const NOBODY: Option<u32> = Some(65_534);
    if !rustix::process::geteuid().is_root() {
        return;
    }
    set_mode(site.path(), 0o755);
    set_mode(node.dir(), 0o755);
    chown(directory, NOBODY, NOBODY).expect("chown");
    for entry in directory.read_dir().expect("list") {
        chown(entry.expect("an entry").path(), NOBODY, NOBODY).expect("chown");
    }
}

/// Commits an event and keeps the WAL open, without which SQLite would refuse a read-only directory by itself.
fn running_application(database: &Path) -> Connection {
    let conn = application::open(database).expect("open");
    conn.execute_batch(EMIT).expect("commit");
    conn
}

#[track_caller]
fn assert_does_not_start(node: &mut Node, why: &str) {
    node.write_config().expect("write config");
    node.spawn().expect("spawn");
    let exit = node.daemon().expect("spawned").wait(TIMEOUT).expect("the daemon exits");
    let log = node.log();
    assert_eq!(exit.code(), Some(69), "{log}");
    assert!(log.contains(why) && !log.contains("outboxd started"), "{log}");
}

#[test]
fn read_only_database_or_directory_is_refused_while_the_application_runs() {
    for (path, mode, why) in [("data/app.db", 0o400, "app.db belongs to"), ("data", 0o500, "write to this directory")] {
        let (site, mut node, receiver) = Site::with_webhook("shop", "crm");
        let data = node.dir().join("data");
        std::fs::create_dir(&data).expect("create directory");
        node.set("database.path", "data/app.db").write_config().expect("write config");
        node.init(&[]).expect("db init");
        let _application = running_application(&data.join("app.db"));
        give_to_nobody(&site, &node, &data);
        set_mode(&node.dir().join(path), mode);
        assert_does_not_start(&mut node, why);
        run(&node, "events list");

        set_mode(&node.dir().join(path), mode | 0o200);
        node.start().expect("start daemon");
        receiver.wait_for_accepted(1, TIMEOUT).expect("the event");
    }
}

#[test]
fn read_only_tenant_is_reported_and_stops_no_other() {
    let (site, mut node, receiver) = Site::with_webhook("saas", "crm");
    let tenants = create_tenants(&mut node, FLAT, &["good", "fixed"]);
    let _applications = ["good", "fixed"].map(|name| running_application(&tenants.path(name)));
    give_to_nobody(&site, &node, &tenants.root());
    set_mode(&tenants.path("fixed"), 0o400);
    node.start().expect("start daemon");
    await_status(&node, "the failed tenant", TIMEOUT, |status| {
        let worst = &status["tenants"]["worst"][0];
        worst["name"] == "fixed" && worst["state"] == "failed" && worst["reason"].to_string().contains("mode 0400")
    });
    receiver.wait_for_accepted(1, TIMEOUT).expect("the other tenant's event");

    set_mode(&tenants.path("fixed"), 0o600);
    receiver.wait_for_accepted(2, TIMEOUT).expect("both events");
}
