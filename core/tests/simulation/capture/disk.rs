//! Copies of a database for backups and power failures, and a record of the syncs of the application's WAL.
#![allow(unsafe_code, reason = "a function of the C library is replaced")]

use std::cell::Cell;
use std::path::Path;

use outboxd_core::sqlite::connection::sidecar;

pub(super) const APPLICATION: &str = "app.db";

/// Elsewhere, every commit of the application counts as synced.
pub(super) const SEES_SYNCS: bool = cfg!(target_os = "linux");

thread_local! {
    static IS_SYNCED: Cell<bool> = const { Cell::new(false) };
}

/// Takes the place of the C library's function in this executable. The simulation thus sees the syncs that the reader
/// and SQLite really request, and waits for none.
#[cfg(target_os = "linux")]
#[unsafe(no_mangle)]
extern "C" fn fdatasync(descriptor: std::ffi::c_int) -> std::ffi::c_int {
    let path = std::fs::read_link(format!("/proc/self/fd/{descriptor}"));
    if path.is_ok_and(|path| path.ends_with(format!("{APPLICATION}-wal"))) {
        IS_SYNCED.set(true);
    }
    0
}

/// Returns whether this thread has synced the application's WAL since the last call.
pub(super) fn take_sync() -> bool {
    IS_SYNCED.take() || !SEES_SYNCS
}

/// The bytes of a database and of its WAL.
#[derive(Clone, Default)]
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
        for suffix in ["", "-wal", "-shm"] {
            let _ = std::fs::remove_file(sidecar(path, suffix));
        }
        std::fs::write(path, &self.database).unwrap();
        std::fs::write(sidecar(path, "-wal"), &self.wal).unwrap();
    }
}
