//! What a claim leaves behind, also when its file is renamed or replaced.

use std::path::Path;

use outboxd_core::sqlite::claim::FileClaim;
use outboxd_core::sqlite::connection::{self, Access, ConnectionSettings, sidecar};
use outboxd_core::sqlite::error::StoreError;
use rusqlite::Connection;

use super::{TenantFile, events};

/// Claims the file and commits an event, which stays in the WAL.
fn claim_with_event(file: &TenantFile) -> (FileClaim, Connection) {
    let claim = FileClaim::acquire(&file.path).unwrap();
    let conn = file.connect();
    conn.execute_batch(&events("a", 1)).unwrap();
    // Otherwise a rename within the same tick of the clock would look like a write.
    std::fs::File::open(&file.path).unwrap().set_modified(std::time::UNIX_EPOCH).unwrap();
    (claim, conn)
}

fn wal_bytes(path: &Path) -> Option<u64> {
    sidecar(path, "-wal").metadata().ok().map(|wal| wal.len())
}

fn count_events(path: &Path) -> i64 {
    let conn = Connection::open(path).unwrap();
    assert_eq!(conn.query_row("PRAGMA integrity_check", [], |row| row.get::<_, String>(0)).unwrap(), "ok");
    conn.query_row("SELECT count(*) FROM outbox_events", [], |row| row.get(0)).unwrap()
}

#[test]
fn file_and_path_are_claimed_once() {
    let file = TenantFile::new();
    let other = TenantFile::new();
    let claim = FileClaim::acquire(&file.path).unwrap();
    let renamed = file.dir.path().join("b.db");
    std::fs::rename(&file.path, &renamed).unwrap();
    std::fs::copy(&other.path, &file.path).unwrap();
    for path in [&renamed, &file.path] {
        assert!(matches!(FileClaim::acquire(path), Err(StoreError::Busy(_))), "{path:?}");
    }
    drop(claim);
    let _claims = [&renamed, &file.path].map(|path| FileClaim::acquire(path).unwrap());
}

#[test]
fn wal_is_emptied_without_the_exclusive_lock_that_deletes_it() {
    let file = TenantFile::new();
    let (claim, conn) = claim_with_event(&file);
    drop(conn);
    claim.release(false);
    assert!(wal_bytes(&file.path) > Some(0), "the WAL belongs to a replicator");
    FileClaim::acquire(&file.path).unwrap().release(true);
    assert_eq!(wal_bytes(&file.path), Some(0));

    let (claim, conn) = claim_with_event(&file);
    let copy = file.dir.path().join("copy.db");
    let wal = claim.wal_identity();
    claim.close(conn, wal, true);
    assert_eq!(wal_bytes(&file.path), Some(0));
    std::fs::copy(&file.path, &copy).unwrap();
    assert_eq!(count_events(&copy), 2);
}

#[test]
fn wal_follows_a_renamed_file() {
    let file = TenantFile::new();
    let (claim, conn) = claim_with_event(&file);
    let renamed = file.dir.path().join("b.db");
    let wal = claim.wal_identity();
    let before = std::fs::read(&file.path).unwrap();
    std::fs::rename(&file.path, &renamed).unwrap();
    claim.close(conn, wal, true);
    assert_eq!(file.file_names(), ["b.db", "b.db-wal"]);
    assert!(std::fs::read(&renamed).unwrap() == before, "a file that has moved is not written");
    assert_eq!(count_events(&renamed), 1);
}

#[test]
fn wal_does_not_follow_a_file_that_was_written_under_its_new_name() {
    let file = TenantFile::new();
    let (claim, conn) = claim_with_event(&file);
    let renamed = file.dir.path().join("b.db");
    let wal = claim.wal_identity();
    std::fs::rename(&file.path, &renamed).unwrap();
    let contents = std::fs::read(&renamed).unwrap();
    std::fs::write(&renamed, contents).unwrap();
    claim.close(conn, wal, true);
    assert_eq!(file.file_names(), ["b.db"]);
}

#[test]
fn wal_is_not_applied_to_a_replacement() {
    let file = TenantFile::new();
    let replacement = TenantFile::new();
    replacement.execute(&events("b", 50));
    let (claim, conn) = claim_with_event(&file);
    let wal = claim.wal_identity();
    std::fs::rename(&replacement.path, &file.path).unwrap();
    let late = connection::open(&file.path, Access::Read, &ConnectionSettings::default());
    assert!(matches!(late, Err(StoreError::Replaced { .. })), "{late:?}");
    claim.close(conn, wal, true);
    assert_eq!(count_events(&file.path), 50);
}

#[test]
fn replacement_keeps_the_wal_that_came_with_it() {
    let file = TenantFile::new();
    let replacement = TenantFile::new();
    replacement.execute(&events("b", 50));
    drop(claim_with_event(&replacement));
    let (claim, conn) = claim_with_event(&file);
    let wal = claim.wal_identity();
    for suffix in ["-wal", ""] {
        std::fs::rename(sidecar(&replacement.path, suffix), sidecar(&file.path, suffix)).unwrap();
    }
    claim.close(conn, wal, true);
    assert_eq!(count_events(&file.path), 51);
}
