//! Copies of a database for backups and power failures, and a record of the syncs of the application's files.
#![allow(unsafe_code, reason = "a function of the C library is replaced")]

use std::cell::Cell;
use std::path::Path;

use outboxd_store::sqlite::connection::sidecar;

pub(super) const APPLICATION: &str = "app.db";

/// Elsewhere, every commit of the application counts as synced.
pub(super) const SEES_SYNCS: bool = cfg!(target_os = "linux");

thread_local! {
    static IS_SYNCED: Cell<bool> = const { Cell::new(false) };
    /// The database itself was synced. In rollback mode, the end of its journal must follow.
    static HAS_SYNCED_PAGES: Cell<bool> = const { Cell::new(false) };
}

/// Takes the place of the C library's function in this executable. The simulation thus sees the syncs that the reader
/// and SQLite really request, and waits for none.
#[cfg(target_os = "linux")]
#[unsafe(no_mangle)]
extern "C" fn fdatasync(descriptor: std::ffi::c_int) -> std::ffi::c_int {
    let path = std::fs::read_link(format!("/proc/self/fd/{descriptor}")).unwrap_or_default();
    let journal = format!("{APPLICATION}-journal");
    let ends_journal = path.ends_with(&journal) || path.is_dir() && !path.join(&journal).exists();
    if path.ends_with(APPLICATION) {
        HAS_SYNCED_PAGES.set(true);
    } else if path.ends_with(format!("{APPLICATION}-wal")) || ends_journal && HAS_SYNCED_PAGES.get() {
        IS_SYNCED.set(true);
    }
    0
}

/// Returns whether this thread has brought the application's commits to disk since the last call.
pub(super) fn take_sync() -> bool {
    HAS_SYNCED_PAGES.set(false);
    IS_SYNCED.take() || !SEES_SYNCS
}

/// Deletes a database with its sidecar files.
pub(super) fn remove(path: &Path) {
    for suffix in ["", "-wal", "-shm", "-journal"] {
        let _ = std::fs::remove_file(sidecar(path, suffix));
    }
}

/// The bytes of a database and of its WAL.
#[derive(Clone, Default, PartialEq, Eq)]
pub(super) struct FileCopy {
    database: Vec<u8>,
    wal: Vec<u8>,
}

impl FileCopy {
    pub(super) fn read(path: &Path) -> Self {
        let read = |suffix| std::fs::read(sidecar(path, suffix)).unwrap_or_default();
        Self { database: read(""), wal: read("-wal") }
    }

    /// Replaces the files. A connection that is still open keeps the old ones.
    pub(super) fn restore(&self, path: &Path) {
        remove(path);
        std::fs::write(path, &self.database).unwrap();
        std::fs::write(sidecar(path, "-wal"), &self.wal).unwrap();
    }

    /// Writes a database without a WAL over the file, as `cp` does.
    pub(super) fn overwrite(&self, path: &Path) {
        std::fs::write(path, &self.database).unwrap();
    }
}
