//! The implementation for Linux.

use std::ffi::{c_int, c_long};
use std::path::Path;

use super::procfs::read_thread_files;
use crate::{LabError, ensure};

#[derive(Default)]
#[repr(C)]
struct Timespec {
    seconds: c_long,
    nanoseconds: c_long,
}

// SAFETY: these are the C library's signatures, and each function writes only through its reference.
#[allow(unsafe_code, reason = "rustix cannot read the CPU clock of another process")]
unsafe extern "C" {
    safe fn clock_getcpuclockid(pid: c_int, clock: &mut c_int) -> c_int;
    safe fn clock_gettime(clock: c_int, time: &mut Timespec) -> c_int;
}

/// Returns a process's user and system CPU time in seconds, including that of its exited threads. A process that has
/// exited keeps its time until it is reaped.
///
/// `/proc/*/stat` has the same time, but only in steps of 10 ms.
pub(crate) fn cpu_seconds(id: u32) -> Result<f64, LabError> {
    let message = || format!("cannot read the CPU time of process {id}");
    let mut clock = 0;
    ensure(clock_getcpuclockid(id.cast_signed(), &mut clock) == 0, message)?;
    let mut time = Timespec::default();
    ensure(clock_gettime(clock, &mut time) == 0, message)?;
    Ok(time.seconds as f64 + time.nanoseconds as f64 / 1e9)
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
