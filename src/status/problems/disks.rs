//! The text of the problems of a disk, which names the database files on it.

use std::path::Path;

use super::description::Description;
use crate::telemetry::humanize::{bytes, duration, file_sizes};
use outboxd_admin::reports::statistics::Disk;
use outboxd_store::sqlite::connection::parent_dir;
use outboxd_store::suggest;

pub(super) fn low(disk: Disk<'_>, free: u64) -> Description {
    let free = bytes(free);
    let free_up = |path: &str| format!("free up space on the disk of {}", parent_dir(Path::new(path)).display());
    let (found, fix) = match disk {
        Disk::Outbox { path, sizes, .. } => (
            format!("{free} free, the database uses {}", bytes(sizes.bytes)),
            format!("{}, or shorten retention.published", free_up(path)),
        ),
        Disk::Application(file) => (format!("{free} free on the application's disk"), free_up(&file.path)),
    };
    let detail = format!("Only {free} is free. A full disk also stops the application.");
    describe(disk, "is nearly full", detail, found, &fix)
}

pub(super) fn filling(disk: Disk<'_>, seconds: f64) -> Description {
    let state = format!("will be full in {}", duration(seconds));
    let subject = match disk {
        Disk::Outbox { .. } => "it",
        Disk::Application(_) => "the application's disk",
    };
    let detail = "This estimate assumes that the databases keep growing at their current rate.".into();
    let found = format!("{subject} {state} at the current rate of growth");
    let fix = format!("free up space, and look for a backlog with `{}`", suggest!(Status));
    describe(disk, &state, detail, found, &fix)
}

/// Adds the files to the `detail` for `status` and to what `doctor` has `found`.
fn describe(disk: Disk<'_>, state: &str, mut detail: String, mut found: String, fix: &str) -> Description {
    let files = file_sizes(&disk.files());
    if !files.is_empty() {
        detail += &format!(" It holds {files}.");
        found += &format!("; it holds {files}");
    }
    let headline = match disk {
        Disk::Outbox { .. } => format!("The disk {state}"),
        Disk::Application(_) => format!("The application's disk {state}"),
    };
    Description::new(headline, detail).in_doctor(found, fix)
}
