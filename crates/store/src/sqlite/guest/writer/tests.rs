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
