//! Queries record locks. rustix asserts that the holder has a PID, which a lock of an open file description has not.

use std::fs::File;

use nix::fcntl::{FcntlArg, fcntl};
use nix::libc;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum LockKind {
    Shared,
    Exclusive,
}

#[derive(Clone, Copy, Debug)]
pub(crate) struct HeldLock {
    pub(crate) kind: LockKind,
    /// This is 0 for a process in another PID namespace, and -1 for an open file description.
    pub(crate) pid: i32,
}

const SHARED: libc::c_short = libc::F_RDLCK as _;
const EXCLUSIVE: libc::c_short = libc::F_WRLCK as _;

/// Returns one of the locks that would keep this process from locking a range.
pub(crate) fn conflicting_lock(file: &File, wanted: LockKind, start: u64, length: u64) -> Option<HeldLock> {
    let mut lock = libc::flock {
        l_type: if wanted == LockKind::Shared { SHARED } else { EXCLUSIVE },
        l_whence: libc::SEEK_SET as _,
        l_start: start.try_into().ok()?,
        l_len: length.try_into().ok()?,
        l_pid: 0,
    };
    fcntl(file, FcntlArg::F_GETLK(&mut lock)).ok()?;
    let kind = match lock.l_type {
        SHARED => LockKind::Shared,
        EXCLUSIVE => LockKind::Exclusive,
        _ => return None,
    };
    Some(HeldLock { kind, pid: lock.l_pid })
}
