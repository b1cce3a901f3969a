//! The implementation for Linux.

use std::path::Path;

use super::procfs::read_thread_files;
use crate::LabError;

/// Returns whether all threads of a process are stopped by a signal.
pub(crate) fn is_stopped(id: u32) -> Result<bool, LabError> {
    let is_stopped = |stat: &String| stat.rsplit(") ").next().is_some_and(|rest| rest.starts_with('T'));
    Ok(read_thread_files(id, "stat")?.iter().all(is_stopped))
}

/// Flushes the file system that contains `dir`.
pub(crate) fn sync_filesystem(dir: &Path) -> std::io::Result<()> {
    Ok(rustix::fs::syncfs(std::fs::File::open(dir)?)?)
}

/// Returns whether `dir` is on an in-memory file system, where syncing is free.
pub(crate) fn is_in_memory(dir: &Path) -> bool {
    const TMPFS: u64 = 0x0102_1994;
    const RAMFS: u64 = 0x8584_58f6;
    rustix::fs::statfs(dir).is_ok_and(|fs| [TMPFS, RAMFS].contains(&(fs.f_type as u64)))
}
