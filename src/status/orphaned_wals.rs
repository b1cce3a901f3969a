//! Finds the WALs that were set aside, for the status.
//!
//! The search reads directories, so it is not part of the statistics that the daemon samples while it is idle.

use std::path::Path;

use outboxd_admin::reports::statistics::ApplicationFile;
use outboxd_store::sqlite::orphaned_wal;
use outboxd_tenants::pattern::TenantPattern;

/// Lists the WALs beside `database`, which is a file or a pattern, and beside the application's file. This blocks.
pub(crate) fn list(database: &Path, application: Option<&ApplicationFile>) -> Box<[String]> {
    let mut found = match TenantPattern::parse(database) {
        Ok(Some(pattern)) => pattern.orphaned_wals(),
        Ok(None) | Err(_) => orphaned_wal::of_database(database),
    };
    if let Some(application) = application {
        found.extend(orphaned_wal::of_database(Path::new(&application.path)));
    }
    found.iter().map(|wal| wal.display().to_string()).collect()
}
