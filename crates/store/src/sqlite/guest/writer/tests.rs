#![cfg(target_os = "linux")]

use std::fs::File;

use nix::fcntl::{FcntlArg, fcntl};
use nix::libc;

use super::*;
use crate::sqlite::orphaned_wal;

/// Takes the lock of a program with a separate WAL. Unlike SQLite's locks, this one shows within its own process.
fn connect_with_separate_wal(path: &Path) -> File {
    let file = File::options().read(true).write(true).open(path).unwrap();
    let lock = libc::flock { l_type: libc::F_RDLCK as _, l_whence: 0, l_start: 0x4000_0002, l_len: 510, l_pid: 0 };
    fcntl(&file, FcntlArg::F_OFD_SETLK(&lock)).unwrap();
    file
}

#[test]
fn wal_that_a_program_has_kept_from_its_checkpoint_is_set_aside_unless_it_has_other_commits() {
    const INSERT: &str = "INSERT INTO t VALUES (1)";
    for has_other_commit in [false, true] {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().canonicalize().unwrap().join("a.db");
        let execute = |sql| Connection::open(&path).unwrap().execute_batch(sql).unwrap();
        execute("PRAGMA journal_mode = WAL; CREATE TABLE t (a)");
        let mut writer = GuestWriter::new(&path, Request::explicit(false), Urgency::Command);
        writer.write(|tx| tx.execute_batch(INSERT).step("insert")).unwrap();
        if has_other_commit {
            execute(INSERT);
        }
        let _program = connect_with_separate_wal(&path);
        drop(writer);
        assert_eq!(orphaned_wal::has_frames(&path), has_other_commit);
        assert_eq!(orphaned_wal::of_database(&path).is_empty(), has_other_commit);
    }
}

#[test]
fn only_a_row_that_is_too_large_for_the_disk_is_deleted_without_overwriting() {
    const FAST: i64 = 2;
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("a.db");
    Connection::open(&path).unwrap().execute_batch("CREATE TABLE t (a)").unwrap();
    let mut writer = GuestWriter::new(&path, Request::explicit(false), Urgency::Command);
    for (rows_that_fit, expected) in [(0, (1, FAST)), (2, (2, 1))] {
        let delete = |tx: &Transaction<'_>, rows: usize| {
            let mode: i64 = tx.pragma_query_value(None, "secure_delete", |row| row.get(0)).unwrap();
            if rows > rows_that_fit && mode != FAST {
                return Err(StoreError::with_code("delete", rusqlite::ffi::SQLITE_FULL, "the disk is full"));
            }
            Ok((rows, mode))
        };
        assert_eq!(writer.delete_within(&mut 8, delete).unwrap(), expected);
    }
}
