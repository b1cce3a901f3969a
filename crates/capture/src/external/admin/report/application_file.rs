//! Inspects and removes what an external capture has installed in the application's file.

use std::path::{Path, PathBuf};

use rusqlite::{Connection, Transaction};

use super::Report;
use crate::external::admin::read_only::Unattended;
use crate::external::application;
use crate::external::emit::report::EmitBacklog;
use crate::external::log::emit_table::EmitTable;
use crate::external::log::install::{self, Schema};
use crate::external::log::{self, emit_table};
use outboxd_store::sqlite::connection::FileIdentity;
use outboxd_store::sqlite::error::{Result, Step, StoreError, chain};
use outboxd_store::sqlite::guest::Locking;
use outboxd_store::sqlite::statements::CachedStatements;

/// What waits in the application's file.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Backlog {
    /// The number of unread rows in the log. `None` if the log has a gap.
    pub unread: Option<u64>,
    pub emit: EmitBacklog,
    pub unattended: Unattended,
    /// The application's file has an outbox of its own with pending events.
    pub has_pending_outbox: bool,
}

impl Backlog {
    /// Returns the unread rows of the log or of the emit table, whichever are more. `None` if the log has a gap.
    pub fn unread_rows(&self) -> Option<u64> {
        self.unread.map(|rows| rows.max(self.emit.unread))
    }
}

/// Returns the path of the outbox that captures from this database, if there is one. Returns `None` for a copy of a
/// captured file, which has the original's log but no outbox.
pub fn outbox_path(application: &Connection) -> Result<Option<PathBuf>> {
    let marker = log::marker(application)?;
    Ok(marker
        .filter(|marker| FileIdentity::from_path(&marker.application) == file_of(application))
        .map(|marker| marker.outbox))
}

/// Returns the path of the outbox that the log's marker names, even if the file is a copy of the captured file.
pub fn recorded_outbox(application: &Connection) -> Result<Option<PathBuf>> {
    Ok(log::marker(application)?.map(|marker| marker.outbox))
}

/// Returns whether the application's file also has an inline outbox with pending events. Only a separate daemon on that
/// file delivers those events.
pub(crate) fn has_pending_events(application: &Connection) -> bool {
    const SQL: &str = "SELECT 1 FROM outbox_events WHERE status = 'pending' AND EXISTS (SELECT 1 FROM outboxd_meta)";
    application.exists(SQL, []).unwrap_or(false)
}

/// Checks a configuration that declares no table. It is accepted only if the application's file has an emit table, and
/// no existing capture would be removed.
///
/// # Errors
/// [`StoreError::Refused`] with the reason, or an error of one of the files.
pub fn require_only_emit_table(application: &Path, outbox: Option<&Connection>) -> Result<()> {
    let refused = |why: String| Err(StoreError::Refused(format!("no table is declared, {why}")));
    let schema = if application.exists() {
        application::read(application, Locking::AsLastResort, |snapshot| Schema::read(snapshot))?
    } else {
        Schema::default()
    };
    let report = outbox.map(Report::read).transpose()?.flatten();
    let has_records = report.is_some_and(|report| report.records().next().is_some());
    let has_triggers = schema.log_triggers().iter().any(|name| *name != emit_table::trigger_name());
    let shown = application.display();
    if has_records || has_triggers {
        refused(format!(
            "but tables of {shown} are captured; repeat the --capture flags, or end those captures with --capture \
             outboxd_emit"
        ))
    } else if schema.emit_table == EmitTable::Missing {
        refused(format!(
            "and {shown} has no table outboxd_emit; add --capture TABLE, --capture '*' for all, or --capture outboxd_emit \
             for custom events alone"
        ))
    } else {
        Ok(())
    }
}

pub(super) fn file_of(conn: &Connection) -> Option<FileIdentity> {
    FileIdentity::from_path(Path::new(conn.path()?))
}

/// Describes an error of a capture so that it names the application's file.
pub fn describe_failure(error: &StoreError, path: &Path) -> String {
    match error {
        StoreError::Unsuitable { .. }
        | StoreError::SeparateWal { .. }
        | StoreError::NotADatabase { .. }
        | StoreError::NoAccess { .. } => chain(error),
        _ => format!("while capturing {}: {}", path.display(), chain(error)),
    }
}

/// Returns the kind and the name of each object that outboxd has installed in the application's file, in the order of
/// their removal.
pub fn objects(application: &Connection) -> Result<Vec<(&'static str, String)>> {
    let triggers = Schema::read(application)?.log_triggers().into_iter().map(|name| ("trigger", name));
    let mut objects = Vec::from_iter(triggers);
    if log::exists(application)? {
        objects.push(("table", log::TABLE.into()));
    }
    Ok(objects)
}

/// Drops the triggers. The daemon creates them again, and compares the tables.
pub fn drop_triggers(tx: &Transaction<'_>) -> Result<()> {
    install::drop_triggers(tx, &Schema::read(tx)?.log_triggers())
}

/// Removes the triggers and the log from the application's file.
pub fn uninstall(tx: &Transaction<'_>) -> Result<()> {
    drop_triggers(tx)?;
    tx.execute_batch("DROP TABLE IF EXISTS outboxd_changes").step("remove the change log")
}
