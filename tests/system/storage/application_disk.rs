//! The application's file of an external capture on a disk of its own, which fills up.

use rusqlite::Connection;

use super::Tmpfs;
use crate::support::doctor::DoctorReport;
use crate::support::webhooks::{Site, TIMEOUT};
use crate::support::{await_eq, await_status, eventually, http_get, run};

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
    DoctorReport::run(&node).assert_finding("disk", "fail", "disk/app.db (", "free up space");
    let (_, metrics) = http_get(&node.http_address().expect("an address"), "/metrics");
    assert!(metrics.contains("outboxd_application_disk_bytes 8388608"), "{metrics}");
    eventually("the warning", TIMEOUT, || match node.log() {
        log if log.contains("the application's disk is nearly full") && log.contains("disk/app.db (") => Ok(()),
        log => Err(log),
    });
}

#[test]
fn delivered_custom_events_are_deleted_from_a_full_disk() {
    const EVENTS: i64 = 600;
    const EMIT: &str = "WITH RECURSIVE n (i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < ?1)
        INSERT INTO outboxd_emit (aggregate_type, aggregate_id, event_type, data)
        SELECT 'order', i, 'order.paid', json_object('note', hex(zeroblob(400))) FROM n";
    for (journal_mode, has_daemon) in [("delete", true), ("wal", true), ("delete", false)] {
        let site = Site::new();
        let disk = Tmpfs::mount(site.path().join("disk"), "4m");
        let file = disk.0.join("app.db");
        let mut node = site.bare_node("shop");
        let receiver = site.webhook(&mut node, "all");
        node.set("database.path", "outboxd.db").set("capture.database", file.display().to_string());
        node.set("capture.tables", vec!["outboxd_emit"]);
        let conn = Connection::open(&file).expect("open database");
        conn.busy_timeout(TIMEOUT).expect("set busy timeout");
        conn.pragma_update(None, "journal_mode", journal_mode).expect("set journal mode");
        conn.execute_batch(&outboxd_store::schema::emit_table::script()).expect("create table");
        node.start().expect("start daemon");
        await_status(&node, "the table", TIMEOUT, |status| status["capture"]["external"]["emit_table"].is_object());
        node.stop(TIMEOUT).expect("stop");
        conn.execute(EMIT, [EVENTS]).expect("emit");
        conn.execute_batch("PRAGMA wal_checkpoint(TRUNCATE)").expect("checkpoint");
        let reserve = disk.0.join("reserve");
        std::fs::write(&reserve, vec![1; 64 << 10]).expect("reserve space");
        std::fs::write(disk.0.join("filler"), vec![1; 4 << 20]).expect_err("the disk fills up");

        // Until the daemon responds, `status` opens the file itself. That can look like a copy, which postpones a prune.
        node.spawn().expect("start daemon");
        await_eq("the start", 2, TIMEOUT, || node.log().matches("outboxd started").count());
        await_status(&node, "the deliveries", TIMEOUT, |status| {
            receiver.accepted().len() as i64 >= EVENTS && status["outbox"]["pending"] == 0
        });
        if !has_daemon {
            node.stop(TIMEOUT).expect("stop");
        }
        std::fs::remove_file(&reserve).expect("free a little space");
        if !has_daemon {
            run(&node, "db prune");
        }
        eventually("an empty table", TIMEOUT, || {
            match conn.query_row("SELECT count(*) FROM outboxd_emit", [], |row| row.get::<_, i64>(0)) {
                Ok(0) => Ok(()),
                other => Err(format!("{journal_mode}: {other:?}\n{}", node.log())),
            }
        });
        conn.execute(EMIT, [1]).expect("the application writes again");
    }
}
