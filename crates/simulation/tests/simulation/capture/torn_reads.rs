//! Tears the reader's snapshots: a page that it reads has lost rows, and the file shows that it was written meanwhile.
//!
//! The reader must discard such a snapshot. If anything in it has an effect, the oracle finds wrong or missing events.
#![cfg_attr(not(target_os = "linux"), allow(dead_code, reason = "only Linux replaces pread"))]
#![allow(unsafe_code, reason = "a function of the C library is replaced")]

use std::cell::Cell;
use std::fs::File;

/// How the reader can tell that a page was torn.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Sign {
    /// The database file is written, as by a checkpoint.
    Write,
    /// The exclusive lock is held, as by a commit in rollback mode.
    Lock,
    None,
}

thread_local! {
    /// How many more pages are read intact, and the sign of the one after those.
    static PLAN: Cell<Option<(i64, Sign)>> = const { Cell::new(None) };
    /// The descriptor that has given the sign, and may hold the lock.
    static WRITER: Cell<Option<File>> = const { Cell::new(None) };
}

pub(super) fn tear_after(pages: i64, sign: Sign) {
    PLAN.set(Some((pages, sign)));
}

/// Releases the lock, and returns whether a page was torn.
pub(super) fn finish() -> bool {
    PLAN.set(None);
    WRITER.take().is_some()
}

#[cfg(target_os = "linux")]
mod linux {
    use std::ffi::{c_int, c_void};
    use std::os::unix::fs::FileExt;
    use std::path::PathBuf;

    use nix::fcntl::{FcntlArg, fcntl};
    use nix::libc;

    use super::super::disk::APPLICATION;
    use super::*;

    const PAGE_BYTES: usize = 4096;
    const TABLE_LEAF: u8 = 13;
    /// The low byte of the number of a page's rows.
    const ROW_COUNT: usize = 4;

    /// Takes the place of the C library's function in this executable.
    #[unsafe(no_mangle)]
    unsafe extern "C" fn pread64(descriptor: c_int, buffer: *mut c_void, length: usize, offset: i64) -> isize {
        // SAFETY: The caller has passed the arguments of this system call.
        let count = unsafe { libc::syscall(libc::SYS_pread64, descriptor, buffer, length, offset) } as isize;
        if count == PAGE_BYTES as isize
            && let Some((intact, sign)) = PLAN.get()
            && let Some(database) = database_of_reader(descriptor)
        {
            // SAFETY: The kernel has just written this many bytes.
            let page = unsafe { std::slice::from_raw_parts_mut(buffer.cast::<u8>(), PAGE_BYTES) };
            if page[0] == TABLE_LEAF {
                PLAN.set((intact > 0).then_some((intact - 1, sign)));
                if intact == 0 {
                    page[ROW_COUNT] /= 2;
                    give_sign(database, sign);
                }
            }
        }
        count
    }

    /// Returns the application's file if this is a read-only descriptor of it or of its WAL. Only the reader has those.
    fn database_of_reader(descriptor: c_int) -> Option<PathBuf> {
        let link = PathBuf::from(format!("/proc/self/fd/{descriptor}"));
        let path = link.read_link().ok()?;
        let is_application = path.ends_with(APPLICATION) || path.ends_with(format!("{APPLICATION}-wal"));
        let is_read_only = link.symlink_metadata().ok()?.permissions().readonly();
        (is_application && is_read_only).then(|| path.with_file_name(APPLICATION))
    }

    fn give_sign(database: PathBuf, sign: Sign) {
        let file = File::options().write(true).open(database).unwrap();
        match sign {
            // Every database begins with this letter.
            Sign::Write => file.write_all_at(b"S", 0).unwrap(),
            Sign::Lock => {
                // Unlike SQLite's locks, one that belongs to a descriptor shows within its own process.
                let lock = libc::flock { l_type: libc::F_WRLCK as _, l_whence: 0, l_start: 0, l_len: 0, l_pid: 0 };
                fcntl(&file, FcntlArg::F_OFD_SETLK(&lock)).unwrap();
            }
            Sign::None => {}
        }
        WRITER.set(Some(file));
    }
}
