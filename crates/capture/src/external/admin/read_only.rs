//! Finds what a read-only capture cannot handle without writing to the application's file, and switches a capture to
//! read-only.

use std::path::Path;

use rusqlite::{Connection, Transaction};

use super::{prune, report};
use crate::external::application;
use crate::external::log::install::Schema;
use crate::external::log::{self, Marker};
use crate::external::store::{CapturedFile, Cursor};
use outboxd_store::sqlite::connection::FileIdentity;
use outboxd_store::sqlite::error::Result;
use outboxd_store::suggest;

/// What the application's file contains that a read-only capture neither reads nor prunes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Unattended {
    /// The triggers or the log of this outbox remain from before the capture became read-only.
    pub has_triggers: bool,
    /// The emit table has rows.
    pub has_custom_events: bool,
}

impl Unattended {
    /// Finds nothing unless the capture is read-only.
    pub(crate) fn read(application: &Connection, schema: &Schema, file: &CapturedFile) -> Result<Self> {
        let Some(outbox) = &file.read_only_outbox else { return Ok(Self::default()) };
        let has_objects = schema.definition(log::TABLE).is_some() || !schema.log_triggers().is_empty();
        let marker = if has_objects { log::marker(application)? } else { None };
        if marker.is_some_and(|marker| is_of_other_outbox(&marker, file.owner, outbox)) {
            return Ok(Self::default());
        }
        let has_custom_events = !schema.has_outbox() && schema.emit_table.has_rows_from(application, i64::MIN)?;
        Ok(Self { has_triggers: has_objects, has_custom_events })
    }
}

/// Returns whether the log belongs to another outbox. If the file that the marker names is not found, the owner's id
/// decides, because that file may exist in another container.
fn is_of_other_outbox(marker: &Marker, owner: i64, outbox: &Path) -> bool {
    match FileIdentity::from_path(&marker.outbox) {
        Some(named) => Some(named) != FileIdentity::from_path(outbox),
        None => marker.owner != owner,
    }
}

/// Says how to remove the triggers and the log that remain.
pub fn removal_advice() -> String {
    let remove = suggest!(Maintenance, "--drop-triggers", "--", "true");
    format!("remove them with `{remove}`, as a user who may write both files")
}

/// Returns whether the outbox has an external capture that was last run with triggers.
pub fn uses_triggers(own: &Connection) -> Result<bool> {
    Ok(CapturedFile::read(own)?.is_some_and(|file| !file.is_read_only()))
}

/// Makes an external capture read-only, as a daemon with that setting does when it starts.
pub fn enable(tx: &Transaction<'_>) -> Result<()> {
    let Some(file) = CapturedFile::read(tx)?.filter(|file| !file.is_read_only()) else { return Ok(()) };
    CapturedFile { read_only_outbox: tx.path().map(Into::into), ..file }.write(tx)?;
    let mut cursor = Cursor::read(tx)?;
    cursor.revision += 1;
    cursor.invalidate_cached_captures();
    cursor.require_new_plan();
    cursor.write(tx)
}

/// Removes the triggers, the log and the delivered custom events. This is the only write of a read-only capture.
pub fn remove_triggers(own: &Connection, path: &Path) -> Result<()> {
    let mut writer = application::open_writer(path, application::uses_lock_directory(own)?)?;
    prune::delete_finished_events(own, &mut writer)?;
    writer.write(report::uninstall)?;
    writer.sync()
}
