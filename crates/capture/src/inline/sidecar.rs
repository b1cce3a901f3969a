//! A copy of the capture records beside the database, in `<db>.outboxd.captures`.
//!
//! A tool that resets the database can erase the record and the triggers of a capture together. The sidecar file
//! distinguishes such a lost capture from a table that was never captured. A different database at the same path also
//! looks like a reset. The daemon therefore only reports a lost capture, and an operator's command restores the
//! capture.
//!
//! The database takes precedence, except for the [exclusions that a restore has undone](super::undone). A sidecar file
//! that cannot be read or written counts as empty.

use std::collections::BTreeMap;
use std::io::{self, Read as _};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use rusqlite::Connection;
use serde::{Deserialize, Serialize};

use super::record::{self, Record};
use super::undone;
use crate::common::spec::CaptureSpec;
use outboxd_store::outbox::audit::AuditMark;
use outboxd_store::schema;
use outboxd_store::sqlite::connection;
use outboxd_store::sqlite::error::{Result, Step};
use outboxd_store::sqlite::lock_file::open_lock_file;
use outboxd_store::sqlite::statements::CachedStatements;

type Entries = BTreeMap<String, Entry>;

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
struct Entry {
    #[serde(flatten)]
    spec: CaptureSpec,
    /// The end of the audit log when the entry was saved. Earlier releases did not save it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    saved_at: Option<AuditMark>,
}

/// Returns the path of a database's sidecar file.
pub fn path(database: &Path) -> PathBuf {
    connection::sidecar(database, ".outboxd.captures")
}

/// Brings the sidecar file up to date. The file keeps its entries for the captures that the database has lost, and for
/// those whose exclusions a restore has undone.
///
/// Call this only after a transaction that adds or removes a capture has committed. Until then the transaction may be
/// rolled back and repeated. The repetition would find the new capture in the sidecar file, and mistake it for a lost
/// capture whose rows have to be sent.
pub fn save(conn: &Connection) {
    let Some(database) = database_path(conn) else { return };
    let saved = read(database);
    let Ok(entries) = current_entries(conn, &saved) else { return };
    if entries != saved {
        // This can fail on a full disk, which matters only if the database is reset too.
        let _ = write(database, &entries);
    }
}

fn current_entries(conn: &Connection, saved: &Entries) -> Result<Entries> {
    let recorded = record::recorded(conn)?;
    let absent = absent(conn, &recorded)?;
    let later = later_records(conn, saved)?;
    let saved_at = AuditMark::last(conn)?;
    let mut entries = Entries::new();
    for (table, spec) in absent.into_iter().chain(recorded) {
        match later.iter().find(|(_, entry)| undone::restrict(&spec, &entry.spec).is_some()) {
            Some((name, entry)) => entries.insert(name.to_string(), (*entry).clone()),
            None => entries.insert(table, Entry { spec, saved_at: saved_at.clone() }),
        };
    }
    Ok(entries)
}

/// Returns the records that were saved after the state to which the database has been restored.
pub(super) fn from_before_restore(conn: &Connection) -> Result<Vec<CaptureSpec>> {
    let saved = database_path(conn).map(read).unwrap_or_default();
    Ok(later_records(conn, &saved)?.into_iter().map(|(_, entry)| entry.spec.clone()).collect())
}

fn later_records<'a>(conn: &Connection, saved: &'a Entries) -> Result<Vec<(&'a String, &'a Entry)>> {
    let mut later = Vec::new();
    for (table, entry) in saved {
        if entry.saved_at.as_ref().map_or(Ok(false), |mark| mark.is_undone(conn))? {
            later.push((table, entry));
        }
    }
    Ok(later)
}

/// Deletes the sidecar file, and returns the captures that it named.
pub fn discard(conn: &Connection) -> Vec<Record> {
    let Some(database) = database_path(conn) else { return Vec::new() };
    let captures = read(database).into_iter().map(|(table, entry)| (table, entry.spec)).collect();
    let _ = std::fs::remove_file(path(database));
    captures
}

/// Returns the entries that are not among the `recorded` captures, although nobody has removed them.
pub(crate) fn absent(conn: &Connection, recorded: &[Record]) -> Result<Vec<Record>> {
    let mut absent = Vec::new();
    for (table, Entry { spec, .. }) in database_path(conn).map(read).unwrap_or_default() {
        // The aggregate type survives a rename of the table.
        let is_same =
            |(name, other): &Record| name.eq_ignore_ascii_case(&table) || other.aggregate_type == spec.aggregate_type;
        if !recorded.iter().any(is_same) && !was_removed(conn, &table)? {
            absent.push((table, spec));
        }
    }
    Ok(absent)
}

/// Returns the [`absent`] captures whose tables exist. Changes to these tables produce no events.
pub(crate) fn lost(conn: &Connection, recorded: &[Record]) -> Result<Vec<Record>> {
    let mut lost = Vec::new();
    for (table, spec) in absent(conn, recorded)? {
        if !schema::columns(conn, &table).step("read the schema")?.is_empty() {
            lost.push((table, spec));
        }
    }
    Ok(lost)
}

/// Returns whether the capture of `table` was removed deliberately. The audit log is used because it also has the
/// removals by earlier releases, which do not update the sidecar file.
fn was_removed(conn: &Connection, table: &str) -> Result<bool> {
    const SQL: &str = "SELECT verb = 'capture remove' FROM outboxd_audit
        WHERE verb GLOB 'capture *' AND target = ?1 COLLATE NOCASE ORDER BY id DESC LIMIT 1";
    Ok(conn.fetch_optional(SQL, [table], |row| row.get(0)).step("read the audit log")?.unwrap_or(false))
}

fn database_path(conn: &Connection) -> Option<&Path> {
    conn.path().filter(|path| !path.is_empty()).map(Path::new)
}

fn read(database: &Path) -> Entries {
    let mut text = Vec::new();
    if open_lock_file(&path(database), database, false).and_then(|mut file| file.read_to_end(&mut text)).is_err() {
        return Entries::new();
    }
    // Only the first JSON value counts. Until `write` has truncated the file, the end of an earlier, longer content may
    // follow.
    let first = serde_json::Deserializer::from_slice(&text).into_iter::<Entries>().next();
    first.and_then(|entries| entries.ok()).unwrap_or_default()
}

fn write(database: &Path, entries: &Entries) -> io::Result<()> {
    if entries.is_empty() {
        return std::fs::remove_file(path(database));
    }
    let text = serde_json::to_string(entries)? + "\n";
    let file = open_lock_file(&path(database), database, true)?;
    file.write_all_at(text.as_bytes(), 0)?;
    file.set_len(text.len() as u64)
}
