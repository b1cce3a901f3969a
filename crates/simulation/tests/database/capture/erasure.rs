//! An erasure empties the WAL of an external outbox, although the capture is reading that file.

use std::path::PathBuf;
use std::time::Duration;

use outboxd_admin::erase;
use outboxd_store::sqlite::wal::TruncateResult;
use rusqlite::Connection;

use super::kinds::Kind;
use super::of;

const TABLE: &str = "CREATE TABLE t (id INTEGER PRIMARY KEY)";

#[test]
fn wal_is_emptied_beside_a_reader_that_stops_only_for_the_write_lock() {
    let file = Kind::External.captured(TABLE, &of("t"));
    let path = PathBuf::from(file.outbox().path().unwrap());
    let reader = Connection::open(&path).unwrap();
    reader.execute_batch("BEGIN; SELECT 1 FROM outboxd_meta").unwrap();
    file.run_in_outbox("CREATE TABLE later (a)");
    assert_eq!(erase::empty_wal(&path).unwrap(), TruncateResult::BlockedByReader);
    assert!(!erase::empty_wal_beside_capture(file.outbox()).unwrap(), "a reader that never stops");

    let writer = Connection::open(&path).unwrap();
    writer.busy_timeout(Duration::ZERO).unwrap();
    let comparison = std::thread::spawn(move || {
        while writer.execute_batch("BEGIN IMMEDIATE; ROLLBACK").is_ok() {
            std::thread::yield_now();
        }
        drop(reader);
    });
    assert!((0..200).any(|_| erase::empty_wal_beside_capture(file.outbox()).unwrap()));
    comparison.join().unwrap();
    assert_eq!(std::fs::metadata(format!("{}-wal", path.display())).unwrap().len(), 0);
}

#[test]
fn write_lock_of_the_applications_own_file_is_not_held_for_readers() {
    let file = Kind::Inline.captured(TABLE, &of("t"));
    assert!(!erase::empty_wal_beside_capture(file.outbox()).unwrap());
}
