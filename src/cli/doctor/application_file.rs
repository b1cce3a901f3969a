//! Checks the application's file of an external capture: its journal mode, its integrity and its disk.

use std::path::Path;
use std::time::Duration;

use super::database::DISK;
use crate::telemetry::humanize::{abridged, bytes, duration, file_sizes};
use outboxd_admin::maintenance::check::Finding;
use outboxd_admin::reports::statistics::{ApplicationFile, Disk};
use outboxd_capture::external::admin::inspection::{self, Integrity};
use outboxd_capture::external::admin::report;
use outboxd_store::sqlite::error::StoreError;
use outboxd_store::sqlite::guest::{GuestReader, Locking};
use outboxd_store::sqlite::journal::Journal;

const INTEGRITY: &str = "application integrity";

pub(super) fn check(file: &ApplicationFile, locking: Locking) -> Vec<Finding> {
    // The check of the change log reports a file that cannot be read.
    let mut found = check_contents(Path::new(&file.path), locking).unwrap_or_default();
    if !file.shares_disk {
        found.extend(describe_disk(file));
    }
    found
}

fn check_contents(path: &Path, locking: Locking) -> Result<Vec<Finding>, StoreError> {
    let mut reader = GuestReader::with_locking(path, locking);
    let journal = reader.read(|snapshot| Ok(snapshot.journal))?;
    let integrity = match Integrity::of(&mut reader) {
        Ok(integrity) => describe_integrity(path, integrity, inspection::TIME_LIMIT),
        Err(error) => Finding::warn(INTEGRITY, report::describe_failure(&error, path), "run doctor again"),
    };
    Ok(vec![describe_journal(journal, locking), integrity])
}

fn describe_journal(journal: Journal, locking: Locking) -> Finding {
    let detail = match journal {
        Journal::Wal => "wal",
        Journal::Rollback if locking == Locking::Never => "rollback journal",
        Journal::Rollback => {
            "the file uses a rollback journal, so the daemon's rare writes also block readers, and the application \
             needs a busy timeout"
        }
    };
    Finding::ok("application journal", detail)
}

fn describe_integrity(path: &Path, integrity: Integrity, time_limit: Duration) -> Finding {
    let path = path.display();
    let cut_short = |what: &str| {
        let limit = duration(time_limit.as_secs_f64());
        format!("{what} within {limit}; to check all of {path}, run PRAGMA integrity_check on a backup")
    };
    match integrity {
        Integrity::Intact { unchecked } if unchecked.is_empty() => Finding::ok(INTEGRITY, ""),
        Integrity::Intact { unchecked } => Finding::ok(INTEGRITY, format!("not checked: {}", unchecked.join("; "))),
        Integrity::Unchecked => Finding::ok(INTEGRITY, cut_short("not finished")),
        Integrity::IndexesUnchecked => {
            Finding::ok(INTEGRITY, cut_short("the pages are intact, but the check of the indexes was not finished"))
        }
        Integrity::Damaged(problems) => Finding::fail(
            INTEGRITY,
            format!("{path} is damaged: {}", summary(&problems)),
            "stop the application and the daemon, move the file away with its -wal, -shm or -journal, and restore a backup",
        ),
        Integrity::IndexesDiffer(problems) => Finding::warn(
            INTEGRITY,
            format!("indexes of {path} differ from their tables: {}", summary(&problems)),
            "run PRAGMA integrity_check in the application, with its collations and functions; if that check also \
             reports errors, run REINDEX there or restore a backup",
        ),
    }
}

/// SQLite reports all damaged pages as one problem with many lines, under a heading.
fn summary(problems: &[String]) -> String {
    let lines = problems.iter().flat_map(|problem| problem.lines());
    abridged(&Vec::from_iter(lines.filter(|line| !line.starts_with("***"))))
}

/// Describes the disk as it is unless a problem replaces it.
fn describe_disk(file: &ApplicationFile) -> Option<Finding> {
    let free = bytes(file.sizes.disk_free_bytes?);
    let files = file_sizes(&Disk::Application(file).files());
    let detail = format!("{free} free on the application's disk, which holds {files}");
    Some(Finding::ok(DISK, detail))
}
