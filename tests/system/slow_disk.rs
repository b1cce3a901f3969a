//! A disk on which every sync is slow, such as an SD card. strace adds the delay.

use outboxd_lab::isolation::isolated_command;
use outboxd_lab::receiver::Receiver;
use rusqlite::Connection;

use super::support::eventually;
use super::support::webhooks::{Site, TIMEOUT};

const STARTED: &str = "outboxd started";
const ELECTED: &str = "this daemon is the leader";

/// Only the leader installs triggers. A row that is written before that has no event.
#[test]
fn capture_does_not_report_its_start_during_a_slow_election() {
    let site = Site::new();
    let receiver = Receiver::start().expect("start receiver");
    let mut node = site.bare_node("shop");
    node.add_webhook("all", &receiver.url()).set("http.listen", "127.0.0.1:0");
    node.set("database.path", "outboxd.db").set("capture.database", "app.db").set("capture.tables", vec!["notes"]);
    node.write_config().expect("write config");
    let application = Connection::open(node.database()).expect("open database");
    application.execute_batch("CREATE TABLE notes (id INTEGER PRIMARY KEY)").expect("create table");

    let mut strace = isolated_command("strace");
    strace.args(["--daemonize", "--follow-forks", "--output=trace", "--trace=fsync,fdatasync"]);
    strace.arg("--inject=fsync,fdatasync:delay_exit=700ms");
    strace.arg("--trace-path").arg(node.dir().join("outboxd.db-wal"));
    node.spawn_under(strace).expect("start daemon");

    let (started, elected) = eventually("the start and the election", TIMEOUT, || {
        let log = node.log();
        log.find(STARTED).zip(log.find(ELECTED)).ok_or(log)
    });
    assert!(elected < started, "{}", node.log());
    let trace = std::fs::read_to_string(node.dir().join("trace")).expect("read trace");
    assert!(trace.contains("(DELAYED)"), "{trace}");
}
