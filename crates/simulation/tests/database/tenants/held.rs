//! The steps of a wake share one connection if the file has captured tables.

use std::fs;

use outboxd_capture::{self as capture, CaptureOptions};
use outboxd_store::sqlite::claim::FileClaim;
use outboxd_store::sqlite::connection::sidecar;
use outboxd_tenants::held::HeldFile;
use outboxd_tenants::inspect::inspect_and_hold;
use outboxd_tenants::types::{FileState, WithStats};

use super::{TenantFile, events, ready};

const ORDER: &str = "INSERT INTO orders DEFAULT VALUES";

/// Returns a file that an earlier inspection has seen.
fn captured() -> TenantFile {
    let mut file = TenantFile::new();
    file.execute("CREATE TABLE orders (id INTEGER PRIMARY KEY); CREATE TABLE sessions (id INTEGER PRIMARY KEY)");
    let options = CaptureOptions { table: "orders".into(), ..CaptureOptions::default() };
    file.write(|tx| capture::inline::add(tx, "test", &options, false));
    file.state();
    file
}

fn inspect_after_write(file: &mut TenantFile, mut held: Option<HeldFile>) -> (FileState, Option<HeldFile>) {
    let TenantFile { path, settings, cache, now, .. } = file;
    let findings = inspect_and_hold(path, "acme", settings, cache, WithStats::UnlessDue, *now, &mut held);
    (ready(findings), held)
}

/// Inspects the file, runs `sql` in place of a store, and returns what that store leaves.
fn wake(file: &mut TenantFile, sql: &str) -> HeldFile {
    let (_, held) = inspect_after_write(file, None);
    let store = held.expect("the connection is held").into_connection(&file.path).expect("it can start a store");
    store.conn.execute_batch(sql).unwrap();
    let wal = store.claim.wal_identity();
    HeldFile::after_store(store, wal)
}

#[test]
fn one_connection_serves_both_inspections_and_the_store() {
    let mut file = captured();
    file.execute(ORDER);
    // Only this connection sees the temporary table.
    let mark = "UPDATE outbox_events SET status = 'published';
        CREATE TEMP TABLE outboxd_meta AS SELECT key, iif(key = 'source', 'marked', value) AS value FROM outboxd_meta";
    let held = wake(&mut file, mark);
    assert_eq!(sidecar(&file.path, "-wal").metadata().unwrap().len(), 0);
    let (state, held) = inspect_after_write(&mut file, Some(held));
    assert_eq!((&*state.source, held.is_none()), ("marked", true));
    assert!(FileClaim::acquire(&file.path).is_ok());
}

#[test]
fn nothing_is_held_without_events_or_without_captures() {
    let mut file = captured();
    file.execute("INSERT INTO sessions DEFAULT VALUES");
    assert!(inspect_after_write(&mut file, None).1.is_none());

    let mut plain = TenantFile::new();
    plain.state();
    plain.execute(&events("7", 1));
    assert!(inspect_after_write(&mut plain, None).1.is_none());
    assert!(!sidecar(&plain.path, "-wal").exists(), "it was read without locks");
}

#[test]
fn commit_beside_a_held_connection_is_seen_and_checkpointed() {
    let mut file = captured();
    file.execute(ORDER);
    let held = wake(&mut file, "");
    file.execute(ORDER);
    assert_eq!(inspect_after_write(&mut file, Some(held)).0.last_seq, 2);
    assert_eq!(sidecar(&file.path, "-wal").metadata().unwrap().len(), 0);
}

#[test]
fn held_connection_does_not_hide_a_backup_that_replaces_the_file() {
    for is_renamed in [false, true] {
        let mut file = captured();
        let backup = file.dir.path().join("backup");
        fs::copy(&file.path, &backup).unwrap();
        file.execute(ORDER);
        let held = wake(&mut file, "");
        if is_renamed {
            fs::rename(&backup, &file.path).unwrap();
        } else {
            fs::copy(&backup, &file.path).unwrap();
        }
        assert_eq!(inspect_after_write(&mut file, Some(held)).0.last_seq, 0);
    }
}

#[test]
fn wal_that_is_copied_in_beside_a_held_connection_keeps_its_commits() {
    let mut file = captured();
    file.execute(ORDER);
    let backup = TenantFile::missing();
    fs::copy(&file.path, &backup.path).unwrap();
    let application = backup.connect();
    application.execute_batch(ORDER).unwrap();

    let held = wake(&mut file, "");
    fs::copy(sidecar(&backup.path, "-wal"), sidecar(&file.path, "-wal")).unwrap();
    assert_eq!(inspect_after_write(&mut file, Some(held)).0.last_seq, 2);
}
