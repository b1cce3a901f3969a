//! Statistics from `/proc`, for the benchmarks and the tests. They are available only on Linux.

use crate::{LabError, cannot};

/// Lists the file locks of all processes.
pub(crate) const LOCKS: &str = "/proc/locks";

/// Fails unless the statistics are available.
pub(crate) fn ensure_available() -> Result<(), LabError> {
    crate::ensure(cfg!(target_os = "linux"), || "the benchmarks read /proc, so they run only on Linux")
}

/// Returns the lowest port that the kernel assigns to outgoing connections.
pub(crate) fn first_ephemeral_port() -> Option<u16> {
    std::fs::read_to_string("/proc/sys/net/ipv4/ip_local_port_range").ok()?.split_whitespace().next()?.parse().ok()
}

/// Returns whether a process has exited and is waiting to be reaped.
pub(crate) fn is_zombie(id: u32) -> Result<bool, LabError> {
    // The state follows the name in parentheses, which may contain any character.
    Ok(proc_file(id, "stat")?.rsplit(") ").next().is_some_and(|rest| rest.starts_with('Z')))
}

/// Returns the bytes that a process has passed to `write` and its variants, which do not depend on the file system.
pub(crate) fn written_bytes(id: u32) -> Result<u64, LabError> {
    status_field(&proc_file(id, "io")?, "wchar:").ok_or_else(|| LabError::failed(format!("no wchar in /proc/{id}/io")))
}

/// Returns a process's current and peak resident memory in bytes.
pub(crate) fn resident_bytes(id: u32) -> Result<(u64, u64), LabError> {
    let status = proc_file(id, "status")?;
    let bytes = |name: &str| {
        let kib = status_field(&status, name);
        kib.map(|k| k * 1024).ok_or_else(|| LabError::failed(format!("no {name} in /proc/{id}/status")))
    };
    Ok((bytes("VmRSS:")?, bytes("VmHWM:")?))
}

/// Returns the resident memory of a process in bytes, without the unmodified pages of its executable.
pub fn resident_bytes_without_code(id: u32) -> Result<u64, LabError> {
    let executable = std::fs::read_link(format!("/proc/{id}/exe")).map_err(cannot("find the executable"))?;
    let mut kib = 0;
    let mut field = "Rss:";
    for line in proc_file(id, "smaps")?.lines() {
        // A mapping starts with its address range, and its fields follow.
        if line.split(' ').next().is_some_and(|word| !word.ends_with(':')) {
            field = if line.ends_with(&*executable.to_string_lossy()) { "Anonymous:" } else { "Rss:" };
        }
        kib += status_field(line, field).unwrap_or(0);
    }
    Ok(kib * 1024)
}

/// What a process holds at one moment.
#[derive(Clone, Copy, Debug)]
pub struct ResourceUsage {
    pub descriptors: usize,
    pub threads: usize,
    pub resident_bytes: u64,
}

pub(crate) fn resource_usage(id: u32) -> Result<ResourceUsage, LabError> {
    let count = |name: &str| {
        let dir = format!("/proc/{id}/{name}");
        std::fs::read_dir(&dir).map(Iterator::count).map_err(cannot(format!("read {dir}")))
    };
    Ok(ResourceUsage { descriptors: count("fd")?, threads: count("task")?, resident_bytes: resident_bytes(id)?.0 })
}

/// Returns the number of voluntary context switches of a process's live threads.
pub(crate) fn wakeups(id: u32) -> Result<u64, LabError> {
    Ok(read_thread_files(id, "status")?
        .iter()
        .filter_map(|status| status_field(status, "voluntary_ctxt_switches:"))
        .sum())
}

/// Parses a numeric field of a `/proc/*/status` file.
fn status_field(status: &str, name: &str) -> Option<u64> {
    status.lines().find_map(|line| line.strip_prefix(name)?.split_whitespace().next()?.parse().ok())
}

/// Reads `/proc/{id}/task/*/{name}` for every thread of a process.
pub(crate) fn read_thread_files(id: u32, name: &str) -> Result<Vec<String>, LabError> {
    let dir = format!("/proc/{id}/task");
    let threads = std::fs::read_dir(&dir).map_err(cannot(format!("read {dir}")))?;
    // Read errors are ignored because a thread may exit at any time.
    Ok(threads.flatten().filter_map(|thread| std::fs::read_to_string(thread.path().join(name)).ok()).collect())
}

fn proc_file(id: u32, name: &str) -> Result<String, LabError> {
    let path = format!("/proc/{id}/{name}");
    std::fs::read_to_string(&path).map_err(cannot(format!("read {path}")))
}
