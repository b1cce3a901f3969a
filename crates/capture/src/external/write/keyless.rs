//! Handles the rows whose key is NULL, which cannot have events.
//!
//! For a table without a primary key, outboxd may choose a unique constraint as the key because no row has a NULL in
//! its columns. If a NULL appears before the table has had any event, the next plan chooses another key. If the table
//! has had events, receivers know its ids, so the key stays and the row is reported.
//!
//! A primary key is replaced in the same way, but only if no row at all has a value in it.

use rusqlite::Transaction;

use crate::external::changes::{Changes, KeylessRows};
use crate::external::notice::Notice;
use crate::external::store::comparison::{Findings, Pass};
use crate::external::store::verified::Verified;
use crate::external::store::{self, Cursor};
use outboxd_store::outbox::versions;
use outboxd_store::sqlite::error::Result;

/// Handles a batch's changes to rows without a key. For each affected table, either requests another key or counts the
/// rows. Call this before the batch writes its events.
pub(super) fn record_changes(tx: &Transaction<'_>, changes: &Changes, cursor: &mut Cursor) -> Result<Vec<Notice>> {
    let mut notices = Vec::new();
    for rows in changes.keyless.values() {
        let Some((capture, _)) = store::find(tx, rows.layout.aggregate_type())? else { continue };
        let record = store::record(tx, capture)?;
        // A comparison follows each change of the layout, and counts the rows itself.
        if record.layout != rows.layout.id || record.is_undeclared {
            continue;
        }
        let needs_events = rows.inserted > 0 || rows.is_updated;
        // One of the application's triggers may fill in the primary key just after the insertion.
        let fills_primary_key =
            record.spec.key_is_primary && changes.ids(rows.layout.aggregate_type()).next().is_some();
        let is_key_in_use = rows.follows_keyed_change || fills_primary_key;
        if needs_events && !is_key_in_use && replace_unused_key(tx, capture, cursor)? {
            continue;
        }
        let known = update_count(tx, capture, rows)?;
        if needs_events && known == 0 {
            let findings = Findings { without_key: rows.inserted.max(1), ..Findings::default() };
            notices.push(Notice::Compared { table: record.table, findings });
        }
    }
    Ok(notices)
}

/// Updates the number of rows without a key, and returns the previous number.
fn update_count(tx: &Transaction<'_>, capture: i64, rows: &KeylessRows) -> Result<u64> {
    let verified = Verified::read(tx, capture)?;
    Verified { without_key: rows.apply_to(verified.without_key), ..verified }.write(tx, capture)?;
    // A comparison in this pass has counted the rows already, and records its number when it ends.
    if let Some(mut comparison) = store::comparison(tx, capture)?
        && matches!(comparison.pass, Pass::Hashes(_))
    {
        comparison.findings.without_key = rows.apply_to(comparison.findings.without_key);
        store::save_comparison(tx, capture, Some(&comparison))?;
    }
    Ok(verified.without_key)
}

/// Makes the next plan choose another key, if outboxd has chosen the current key and no event has used it. Returns
/// whether the key will be replaced.
pub(super) fn replace_unused_key(tx: &Transaction<'_>, capture: i64, cursor: &mut Cursor) -> Result<bool> {
    let mut record = store::record(tx, capture)?;
    if record.needs_new_key {
        return Ok(true);
    }
    let spec = &record.spec;
    let is_declared = spec.declared.as_ref().is_some_and(|options| options.key.is_some());
    let is_filled_primary_key = spec.key_is_primary && store::known_rows(tx, capture)? > 0;
    if is_declared || is_filled_primary_key || versions::exist(tx, &spec.aggregate_type)? {
        return Ok(false);
    }
    record.needs_new_key = true;
    store::save_record(tx, Some(capture), &record)?;
    cursor.invalidate_cached_captures();
    cursor.require_new_plan();
    Ok(true)
}
