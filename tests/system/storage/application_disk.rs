//! The application's file of an external capture on a disk of its own, which fills up.

use rusqlite::Connection;

use super::Tmpfs;
use crate::support::doctor::DoctorReport;
use crate::support::webhooks::{Site, TIMEOUT};
use crate::support::{await_status, eventually, http_get};

#[test]
fn every_view_reports_the_disk_and_names_the_file() {
    let site = Site::new();
    let disk = Tmpfs::mount(site.path().join("disk"), "8m");
    let file = disk.0.join("app.db");
    let conn = Connection::open(&file).expect("open database");
    conn.execute_batch("CREATE TABLE notes (id INTEGER PRIMARY KEY)").expect("create table");
    std::fs::write(disk.0.join("filler"), vec![1; 7_600 << 10]).expect("fill the disk");
    let mut node = site.bare_node("shop");
    let _receiver = site.webhook(&mut node, "all");
    node.set("database.path", "outboxd.db").set("http.listen", "127.0.0.1:0");
    node.set("capture.database", file.display().to_string()).set("capture.tables", vec!["*"]);
    node.start().expect("start daemon");

    let status = await_status(&node, "the capture", TIMEOUT, |status| status["capture"]["external"]["tables"] == 1);
    let troubles = status["troubles"].as_array().expect("a list");
    let low = Vec::from_iter(troubles.iter().filter(|trouble| trouble["kind"] == "disk_low"));
    assert!(matches!(low[..], [only] if only["text"] == "The application's disk is nearly full"), "{troubles:?}");
    assert!(low[0]["detail"].to_string().contains("disk/app.db ("), "{low:?}");
    DoctorReport::run(&node).assert_finding("disk", "warn", "disk/app.db (", "free up space");
    let (_, metrics) = http_get(&node.http_address().expect("an address"), "/metrics");
    assert!(metrics.contains("outboxd_application_disk_bytes 8388608"), "{metrics}");
    eventually("the warning", TIMEOUT, || match node.log() {
        log if log.contains("the application's disk is nearly full") && log.contains("disk/app.db (") => Ok(()),
        log => Err(log),
    });
}
