//! What an idle tenant's file contains, and what happens to it when it is moved, replaced or removed.

use outboxd_lab::receiver::{Receiver, Response};

use super::{EMIT, Saas, await_empty_wal, sidecar, with_open_file};
use crate::support::{await_status, eventually, execute, run, s};

const IS_INTACT: &str = "SELECT integrity_check = 'ok' FROM pragma_integrity_check";

/// Returns whether another process has the file open. This process must not.
fn is_open(saas: &Saas, name: &str) -> bool {
    outboxd_store::sqlite::locks::is_open_elsewhere(&saas.tenants.path(name))
}

#[test]
fn wal_is_emptied_although_the_application_stays_connected() {
    let mut saas = Saas::start(&["a"]);
    let application = saas.open("a");
    application.execute_batch(EMIT).expect("emit");
    saas.next_message("a");
    await_empty_wal(&saas.tenants.path("a"));
    application.execute_batch("CREATE TABLE without_events (a)").expect("write");
    await_empty_wal(&saas.tenants.path("a"));
}

#[test]
fn deferred_transaction_outlasts_the_checkpoint() {
    let saas = Saas::start(&["a"]);
    let application = saas.open("a");
    let path = saas.tenants.path("a");
    let size = || path.metadata().expect("the file").len();
    let before = size();
    application.execute_batch("CREATE TABLE t AS SELECT zeroblob(100000) AS a; BEGIN; SELECT * FROM t").expect("read");
    eventually("a checkpoint", s(30), || if size() > before { Ok(()) } else { Err(size()) });
    application.execute_batch("INSERT INTO t VALUES (1); COMMIT").expect("no lock error");
    await_empty_wal(&path);
}

#[test]
fn wal_of_an_application_that_did_not_close_the_file_is_emptied() {
    let saas = Saas::start(&["a"]);
    saas.await_closed(1);
    let application = saas.open("a");
    application.set_db_config(rusqlite::config::DbConfig::SQLITE_DBCONFIG_NO_CKPT_ON_CLOSE, true).expect("configure");
    application.execute_batch("CREATE TABLE without_events (a)").expect("write");
    drop(application);
    await_empty_wal(&saas.tenants.path("a"));
}

#[test]
fn file_is_closed_while_its_events_wait_for_a_retry_or_a_dead_endpoint() {
    let mut receiver = Receiver::start().expect("receiver starts");
    receiver.always(Response::status(400));
    let mut saas = Saas::prepare(&["refused", "down"], |node| _ = node.add_webhook("hook", &receiver.url()));
    saas.node.start().expect("daemon starts");
    for name in ["refused", "down"] {
        saas.emit(name);
        receiver.wait_for_requests(1, s(30)).expect("a request");
        eventually("the file to be closed", s(30), || if is_open(&saas, name) { Err(name) } else { Ok(()) });
        await_empty_wal(&saas.tenants.path(name));
        receiver.stop();
    }
}

#[test]
fn backup_can_be_copied_over_a_file_that_waits_for_a_response() {
    let (mut saas, receiver) = with_open_file();
    let path = saas.tenants.path("a");
    let backup = saas.node.dir().join("backup.db");
    await_empty_wal(&path);
    std::fs::copy(&path, &backup).expect("back up");
    let larger = "DROP TABLE t; CREATE TABLE restored AS SELECT zeroblob(1000000)";
    execute(&backup, larger);
    receiver.always(Response::ok());
    std::fs::copy(&backup, &path).expect("restore");
    receiver.wait_for_accepted(1, s(20)).expect("a request from the restored file");
    saas.await_value("a", "SELECT count(*) FROM restored", 1);
    saas.await_value("a", IS_INTACT, 1);
    saas.emit("a");
}

#[test]
fn file_that_disappears_with_pending_events_is_logged_and_counted() {
    let names = ["removed", "reset", "renamed", "empty"];
    let mut saas = Saas::prepare(&names, |node| _ = node.set("http.listen", "127.0.0.1:0"));
    saas.node.start().expect("daemon starts");
    names.iter().for_each(|name| drop(saas.emit(name)));
    run(&saas.node, "pause");
    names[..3].iter().for_each(|name| saas.execute(name, &EMIT.repeat(2)));
    await_status(&saas.node, "the events to be counted", s(30), |status| status["outbox"]["pending"] == 6);
    saas.await_closed(4);
    names.iter().for_each(|name| await_empty_wal(&saas.tenants.path(name)));

    std::fs::rename(saas.tenants.path("renamed"), saas.tenants.path("new")).expect("rename");
    std::fs::remove_file(saas.tenants.path("empty")).expect("remove");
    await_status(&saas.node, "the removal", s(30), |status| status["tenants"]["total"] == 3);
    std::fs::remove_file(saas.tenants.path("removed")).expect("remove");
    let replacement = sidecar(&saas.node.database(), ".copy");
    std::fs::copy(saas.tenants.template(), &replacement).expect("copy");
    std::fs::rename(replacement, saas.tenants.path("reset")).expect("replace");
    let mut client = saas.node.http_with_key().expect("a client");
    eventually("two files to be counted", s(30), || {
        let metrics = client.send("GET", "/metrics", &[], b"").expect("metrics").body;
        if metrics.contains("\noutboxd_tenant_disappearances_total 2\n") { Ok(()) } else { Err(saas.node.log()) }
    });
    assert!(saas.node.stop(s(30)).expect("stop").success());
    let log = saas.node.log();
    let warnings = Vec::from_iter(log.lines().filter(|line| line.contains("has disappeared")));
    let is_named = |name: &str| warnings.iter().any(|line| line.contains(&format!("/{name}.db")));
    assert_eq!((warnings.len(), names.map(is_named)), (2, [true, true, false, false]), "{log}");
}
