//! Inspects processes through procfs. Only those that this user may inspect are visible.

use std::path::{Path, PathBuf};

use rustix::process::Signal;

use crate::platform::Credentials;
use outboxd_store::sqlite::connection::FileIdentity;

/// Whether [`descriptors`], [`executable`] and [`libraries`] can find anything.
pub(crate) const CAN_INSPECT_PROCESSES: bool = true;

/// Returns the processes that have the database open.
pub(crate) fn processes_using(database: &Path) -> Vec<u32> {
    let (Some(file), Ok(all)) = (FileIdentity::from_path(database), std::fs::read_dir("/proc")) else {
        return Vec::new();
    };
    let pids = all.filter_map(|entry| entry.ok()?.file_name().to_str()?.parse().ok());
    // `stat` follows the descriptor's link without opening the file.
    pids.filter(|pid| descriptors(*pid).iter().any(|link| FileIdentity::from_path(link) == Some(file))).collect()
}

/// Returns a symbolic link to each file that a process has open.
pub(crate) fn descriptors(pid: u32) -> Vec<PathBuf> {
    std::fs::read_dir(format!("/proc/{pid}/fd")).into_iter().flatten().flatten().map(|entry| entry.path()).collect()
}

/// Returns a path to a process's executable.
pub(crate) fn executable(pid: u32) -> Option<PathBuf> {
    Some(PathBuf::from(format!("/proc/{pid}/exe"))).filter(|path| path.exists())
}

/// Returns paths to the files that a process has mapped as code. That excludes a `-shm` file, which must not be opened.
pub(crate) fn libraries(pid: u32) -> Vec<PathBuf> {
    let maps = std::fs::read_to_string(format!("/proc/{pid}/maps")).unwrap_or_default();
    let mut libraries: Vec<PathBuf> = maps
        .lines()
        .filter(|line| line.split_whitespace().nth(1).is_some_and(|permissions| permissions.contains('x')))
        .filter_map(|line| line.find('/').map(|at| format!("/proc/{pid}/root{}", &line[at..]).into()))
        .collect();
    libraries.dedup();
    libraries
}

/// Reads the effective IDs from `/proc/PID/status`.
pub(crate) fn process_credentials(pid: u32) -> Option<Credentials> {
    let text = std::fs::read_to_string(format!("/proc/{pid}/status")).ok()?;
    let numbers = |name: &str| -> Vec<u32> {
        let line = text.lines().find_map(|line| line.strip_prefix(name)).unwrap_or_default();
        line.split_whitespace().filter_map(|n| n.parse().ok()).collect()
    };
    // The fields are the real, effective, saved and file system IDs.
    let uid = *numbers("Uid:").get(1)?;
    let gid = *numbers("Gid:").get(1)?;
    let mut groups = numbers("Groups:");
    groups.push(gid);
    Some(Credentials { uid, groups })
}

/// Returns `outboxd` or `outboxd@NAME`, if the process belongs to that service of the system's systemd.
pub(crate) fn service_of(pid: u32) -> Option<String> {
    let text = std::fs::read_to_string(format!("/proc/{pid}/cgroup")).ok()?;
    text.lines().find_map(service_in_cgroup).map(str::to_owned)
}

/// A daemon that was started by hand belongs to some other unit, such as that of a login or of cron.
fn service_in_cgroup(path: &str) -> Option<&str> {
    let mut services = path.split('/').filter_map(|part| part.strip_suffix(".service"));
    services.next().filter(|name| *name == "outboxd" || name.starts_with("outboxd@"))
}

/// Returns a process's soft limit on open files.
pub(crate) fn descriptor_limit(pid: u32) -> Option<u64> {
    let limits = std::fs::read_to_string(format!("/proc/{pid}/limits")).ok()?;
    limits.lines().find_map(|line| line.strip_prefix("Max open files")?.split_whitespace().next()?.parse().ok())
}

/// Returns how many inotify watches the processes of one user may have.
pub(crate) fn watch_limit() -> Option<u64> {
    std::fs::read_to_string("/proc/sys/fs/inotify/max_user_watches").ok()?.trim().parse().ok()
}

/// Returns whether SIGHUP is ignored, as under `nohup`, from the `SigIgn` mask of proc_pid_status(5).
pub(crate) fn is_hangup_ignored() -> bool {
    let status = std::fs::read_to_string("/proc/self/status").unwrap_or_default();
    let mask = status.lines().find_map(|line| u64::from_str_radix(line.strip_prefix("SigIgn:")?.trim(), 16).ok());
    mask.is_some_and(|mask| mask & (1 << (Signal::HUP.as_raw() - 1)) != 0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_systems_own_units_of_outboxd_are_named() {
        assert_eq!(service_in_cgroup("0::/system.slice/outboxd.service"), Some("outboxd"));
        assert_eq!(service_in_cgroup("0::/system.slice/system-outboxd.slice/outboxd@a.service"), Some("outboxd@a"));
        for other in
            ["0::/system.slice/cron.service", "0::/user.slice/user@1000.service/app.slice/outboxd.service", "0::/"]
        {
            assert_eq!(service_in_cgroup(other), None, "{other}");
        }
    }
}
