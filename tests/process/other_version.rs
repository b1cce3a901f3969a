//! Commands beside a daemon of another version, as between an upgrade and the restart.

use std::io::{Read, Write};
use std::os::unix::net::UnixListener;
use std::sync::{Arc, Mutex};

use outboxd_lab::node::Node;
use outboxd_lab::tenants::FLAT;
use serde_json::{Value, json};

use super::support::{World, assert_contains, create_tenants, query_string, run, run_expecting};

const VERSION: &str = env!("CARGO_PKG_VERSION");

/// Holds a node's control socket, and only greets.
struct MockDaemon {
    /// What the commands have sent.
    received: Arc<Mutex<String>>,
}

impl MockDaemon {
    /// No process has this ID, so it belongs to no unit.
    const PID: u32 = 99_999_999;

    fn start(node: &mut Node, greeting: Value) -> Self {
        node.set("admin.socket", "mock.sock").write_config().expect("written");
        let listener = UnixListener::bind(node.dir().join("mock.sock")).expect("bound");
        let received = Arc::<Mutex<String>>::default();
        let shared = received.clone();
        std::thread::spawn(move || {
            for mut stream in listener.incoming().flatten() {
                // A reader of `received` waits until the connection has ended.
                let mut received = shared.lock().unwrap();
                // A command may close its connection at any time.
                let _ = writeln!(stream, "{greeting}");
                let _ = stream.read_to_string(&mut received);
            }
        });
        Self { received }
    }

    /// Starts a daemon of release 0.1.0.
    fn older(node: &mut Node) -> Self {
        Self::start(node, json!({"outboxd": 1, "version": "0.1.0", "pid": Self::PID}))
    }

    #[track_caller]
    fn assert_no_request(&self) {
        assert_eq!(*self.received.lock().unwrap(), "");
    }
}

#[track_caller]
fn assert_refused(node: &Node, command: &str) {
    let versions = format!("the daemon (pid {}) is outboxd 0.1.0, but this command is {VERSION}", MockDaemon::PID);
    assert_contains(&run_expecting(node, command, 69), &[&versions, "restart the daemon"]);
}

#[test]
fn commands_are_refused_and_write_nothing() {
    let world = World::new();
    let mut node = world.node("plant");
    let daemon = MockDaemon::older(&mut node);
    let audit_entries = query_string(&node.database(), "SELECT '' || count(*) FROM outboxd_audit");
    let before = std::fs::read(node.database()).expect("read");
    for command in [
        "pause",
        "status",
        "reload",
        "dashboard",
        "events list",
        "events retry e1",
        "capture add assets",
        "erase --aggregate asset/1 --reason test --yes",
        "webhook log billing",
        "db migrate",
        "db prune",
        "maintenance -- true",
    ] {
        assert_refused(&node, command);
    }
    assert!(std::fs::read(node.database()).expect("read") == before, "the database has changed");
    assert_eq!(query_string(&node.database(), "SELECT '' || count(*) FROM outboxd_audit"), audit_entries);
    daemon.assert_no_request();
}

#[test]
fn package_and_protocol_version_must_both_match() {
    let world = World::new();
    let mut newer = world.node("newer");
    // The rest of the greeting may have any form.
    MockDaemon::start(&mut newer, json!({"outboxd": 2, "version": "999.0.0", "pid": MockDaemon::PID, "refused": 7}));
    assert_contains(&run_expecting(&newer, "pause", 69), &["is outboxd 999.0.0, but"]);

    let mut rebuilt = world.node("rebuilt");
    MockDaemon::start(&mut rebuilt, json!({"outboxd": 1, "version": VERSION, "pid": MockDaemon::PID}));
    assert_contains(&run_expecting(&rebuilt, "pause", 69), &[&format!("{VERSION} with control protocol 1, but")]);
}

#[test]
fn commands_of_an_upgrade_work_and_the_health_check_passes() {
    let world = World::new();
    let mut node = world.node("plant");
    let daemon = MockDaemon::older(&mut node);
    let backup = node.dir().join("backup.db").display().to_string();
    for command in ["config check", "db init", "db check", "db migrate --dry-run", &format!("db backup {backup}")] {
        run(&node, command);
    }
    assert_contains(&run(&node, "status --check"), &["is outboxd 0.1.0", "restart the daemon"]);
    // A restore needs the daemon to be stopped, and a restart would not help.
    let refusal = run_expecting(&node, &format!("db restore {backup}"), 1);
    assert_contains(&refusal, &["a daemon is running", "stop the daemon"]);
    daemon.assert_no_request();
}

#[test]
fn tenants_are_restored_but_neither_changed_nor_migrated() {
    let world = World::new();
    let mut node = world.node("saas");
    create_tenants(&mut node, FLAT, &["a", "b"]);
    let daemon = MockDaemon::older(&mut node);
    let marker = node.dir().join("migrated");
    assert_refused(&node, &format!("maintenance -- touch {}", marker.display()));
    assert!(!marker.exists(), "the migration has run");
    for command in ["pause", "pause --tenant a", "tenants", "tenants remove a --yes --force"] {
        assert_refused(&node, command);
    }
    let backup = node.dir().join("backup.db").display().to_string();
    run(&node, &format!("db backup --tenant a {backup}"));
    run(&node, &format!("db restore --tenant a {backup}"));
    daemon.assert_no_request();
}
