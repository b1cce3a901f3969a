//! What `doctor` says about a captured file: its journal mode, its integrity, and the cost of its triggers.

use outboxd_lab::node::Node;
use rusqlite::Connection;

use crate::support::doctor::DoctorReport;
use crate::support::webhooks::{Site, TIMEOUT};
use crate::support::{await_status, run};

const NOTES: &str = "CREATE TABLE notes (id INTEGER PRIMARY KEY, body TEXT); INSERT INTO notes VALUES (1, 'first')";

/// Opens the application's file without choosing a journal mode.
fn connect(node: &Node) -> Connection {
    Connection::open(node.database()).expect("open database")
}

/// Returns a stopped node with an external capture of `notes`. The application's file has a rollback journal.
fn external_capture(site: &Site) -> Node {
    let mut node = site.bare_node("shop");
    let _receiver = site.webhook(&mut node, "all");
    node.set("database.path", "outboxd.db").set("capture.database", "app.db").set("capture.tables", vec!["notes"]);
    connect(&node).execute_batch(NOTES).expect("create table");
    node.start().expect("start daemon");
    let status = await_status(&node, "the capture", TIMEOUT, |status| status["capture"]["external"]["tables"] == 1);
    let file = &status["database"]["application"];
    assert_eq!(file["path"], status["capture"]["external"]["database"]);
    assert_eq!(file["shares_disk"], true);
    node.stop(TIMEOUT).expect("stop daemon");
    connect(&node).execute_batch("PRAGMA journal_mode = DELETE").expect("set journal mode");
    node
}

#[test]
fn rollback_journal_is_explained_once_and_left_alone() {
    let site = Site::new();
    let node = external_capture(&site);
    let before = std::fs::read(node.database()).expect("read file");
    let report = DoctorReport::run(&node);
    report.assert_finding("application journal", "ok", "also block readers", "");
    report.assert_finding("application integrity", "ok", "", "");
    report.assert_finding("connection cost", "ok", "the triggers of 1 captured table add", "");
    let mentions = |text: &str| report.findings.iter().filter(|finding| finding.to_string().contains(text)).count();
    assert_eq!([mentions("busy timeout"), mentions("convert")], [1, 0], "{:#?}", report.findings);
    assert!(std::fs::read(node.database()).expect("read file") == before);

    connect(&node).execute_batch("PRAGMA journal_mode = WAL").expect("set journal mode");
    DoctorReport::run(&node).assert_finding("application journal", "ok", "wal", "");
}

#[test]
fn damaged_page_of_the_application_fails() {
    const OFFSET: &str = "SELECT (rootpage - 1) * page_size FROM sqlite_master, pragma_page_size WHERE name = 'notes'";
    let site = Site::new();
    let node = external_capture(&site);
    let offset: u32 = connect(&node).query_row(OFFSET, [], |row| row.get(0)).expect("find page");
    let mut bytes = std::fs::read(node.database()).expect("read file");
    bytes[offset as usize..][..16].fill(0xff);
    std::fs::write(node.database(), bytes).expect("write file");
    DoctorReport::run(&node).assert_finding("application integrity", "fail", "app.db is damaged", "restore a backup");
}

/// These triggers take several times the threshold to parse, and load can only add to that.
#[test]
fn costly_triggers_name_the_setting_of_the_framework() {
    let (_site, node, _receiver) = Site::with_webhook("shop", "all");
    node.write_config().expect("write config");
    let report = DoctorReport::run(&node);
    assert!(report.findings.iter().all(|finding| finding["check"] != "connection cost"));

    let columns = Vec::from_iter((0..300).map(|i| format!("c{i}"))).join(", ");
    let tables = (0..20).map(|i| format!("CREATE TABLE t{i} (id INTEGER PRIMARY KEY, {columns});"));
    let schema = format!("CREATE TABLE django_migrations (id INTEGER PRIMARY KEY, app); {}", String::from_iter(tables));
    connect(&node).execute_batch(&schema).expect("create tables");
    run(&node, "capture add --all");
    DoctorReport::run(&node).assert_finding("connection cost", "ok", "CONN_MAX_AGE", "capture.read_only");
}
