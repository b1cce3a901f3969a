//! The implementation for Linux.

use std::path::Path;
use std::time::Duration;

use nix::time::{ClockId, clock_getcpuclockid};
use nix::unistd::Pid;

use super::procfs::read_thread_files;
use crate::LabError;

/// Returns a process's user and system CPU time in seconds, including that of its exited threads. A process that has
/// exited keeps its time until it is reaped.
///
/// `/proc/*/stat` has the same time, but only in steps of 10 ms.
pub(crate) fn cpu_seconds(id: u32) -> Result<f64, LabError> {
    let time = clock_getcpuclockid(Pid::from_raw(id.cast_signed())).and_then(ClockId::now);
    let time = time.map_err(|error| LabError::failed(format!("cannot read the CPU time of process {id}: {error}")))?;
    Ok(Duration::from(time).as_secs_f64())
}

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
