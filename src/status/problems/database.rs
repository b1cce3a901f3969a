//! Describes the problems of the daemon and of its database.

use super::description::Description;
use crate::status::supervision::Supervision;
use crate::telemetry::heartbeat::LoopStatus;
use crate::telemetry::humanize::{count_with, duration};
use crate::telemetry::shared_status::ConfigStatus;
use outboxd_store::sqlite::error::UnreadableRecord;
use outboxd_store::sqlite::orphaned_wal;
use outboxd_store::suggest;
use outboxd_tenants::inspect::SchemaWarning;

pub(super) fn stuck(task: &LoopStatus, pid: Option<u32>) -> Description {
    let log = Supervision::of(pid).log();
    let fix = format!("see {log}; the systemd watchdog restarts the daemon, otherwise restart it manually");
    Description::with_report("A task of the daemon is stuck", &task.to_string(), &fix)
}

/// Says which of outboxd's tables were dropped, and how to recreate them.
pub(in crate::status) fn describe_dropped(tables: &[&'static str]) -> String {
    SchemaWarning::DroppedTables(tables.to_vec()).to_string()
}

pub(super) fn tables_dropped(tables: &[&'static str]) -> Description {
    Description::with_report("outboxd's tables were dropped", &describe_dropped(tables), &suggest!(DbInit).to_string())
}

pub(super) fn objects_missing(objects: &[String]) -> Description {
    let advice = format!("The daemon will restore them shortly; run `{}` to restore them now.", suggest!(DbInit));
    Description::listing("Some of outboxd's views, triggers or indexes are missing", objects, ", ", &advice)
}

pub(super) fn state_unreadable(records: &[UnreadableRecord]) -> Description {
    let records = Vec::from_iter(records.iter().map(ToString::to_string));
    let advice = "Apply the remedy of each record. Until then, only the work that depends on it is held back.";
    Description::listing("Some of outboxd's stored state cannot be decoded", &records, ". ", advice)
}

pub(super) fn halted(error: Option<&str>, pid: Option<u32>) -> Description {
    let fix = format!("look for the first error in {}", Supervision::of(pid).log());
    Description::with_fix("The daemon has halted", error.unwrap_or_default(), &fix)
}

pub(super) fn unwritable(why: &str) -> Description {
    let fix = "free up disk space, or correct the file's owner, mode or mount; publishing then resumes automatically";
    Description::with_fix("The database is not writable", why, fix)
}

pub(super) fn locked(by: Option<&str>, seconds: f64, path: &str) -> Description {
    let holder = by.unwrap_or("Another program");
    let held = format!("has held the write lock for {}", duration(seconds));
    let detail = "All other writes are blocked until the lock is released. No events are lost.";
    Description::new(format!("{holder} {held}"), detail)
        .in_doctor(format!("another process {held}"), format!("find the process with `fuser -v {path}`"))
}

pub(super) fn path_missing(why: &str) -> Description {
    let fix = "restore the symbolic link, or correct database.path; the daemon could not start again without the file";
    Description::with_fix("The configured database is missing", why, fix)
}

pub(super) fn wal_kept(why: &str) -> Description {
    Description::with_report("The write-ahead log cannot be truncated", why, "end the long-running transaction")
}

pub(super) fn wal_orphaned(files: &[String]) -> Description {
    let headline = format!("{} set aside", count_with(files.len() as u64, "WAL was", "WALs were"));
    let advice = format!(
        "A database was moved, replaced or deleted without the WAL that has its latest commits, or a container has \
         written the database through a separate WAL; {}.",
        orphaned_wal::ADVICE
    );
    Description::listing(&headline, files, ", ", &advice)
}

pub(super) fn maintenance() -> Description {
    let detail = "Events are kept, and the daemon reopens the database when the maintenance has finished.";
    Description::new("The database is closed for maintenance", detail)
}

pub(super) fn maintenance_unfinished() -> Description {
    let cause = "the migration's changes to captured tables have no events yet";
    Description::with_fix("A maintenance was interrupted", cause, &finish_maintenance())
}

/// Returns the remedy for an interrupted maintenance, which is also that for everything that it has left undone.
pub(crate) fn finish_maintenance() -> String {
    let finish = suggest!(Maintenance, "--", "true");
    format!("start the daemon or run `{finish}`, either of which finishes the maintenance")
}

pub(super) fn reload_rejected(config: &ConfigStatus, pid: Option<u32>) -> Description {
    let ConfigStatus { generation, last_reload_message: why, .. } = config;
    let advice = format!(
        "Configuration generation {generation} remains in effect. Run `{}`, then `{}`. If a key requires a restart, \
         {}.",
        suggest!(ConfigCheck),
        suggest!(Reload),
        Supervision::of(pid).instruction("restart")
    );
    let errors = Vec::from_iter(why.lines().map(String::from));
    Description::listing("The last reload was rejected", &errors, "; ", &advice)
}
