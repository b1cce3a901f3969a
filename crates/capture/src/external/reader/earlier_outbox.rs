//! Finds the outbox that an application's file already has, also after the two have been moved.

use std::os::unix::fs::MetadataExt;
use std::path::{Component, Path, PathBuf};

use rusqlite::Connection;

use super::owner::{self, is_same_file, is_same_or_moved};
use crate::external::application::{self, is_missing_or_empty};
use crate::external::log::{self, Marker};
use crate::external::store::{CapturedFile, Cursor};
use outboxd_store::schema;
use outboxd_store::sqlite::error::{Result, StoreError};
use outboxd_store::sqlite::guest::Locking;

/// The name of the outbox of a daemon that was started without `--database`.
const DEFAULT_NAME: &str = "outboxd.db";

/// Returns whether `outbox` is an outbox that has captured `application`. Neither writes nor locks a file.
///
/// # Errors
/// Fails if `outbox` is a database that cannot be read.
pub fn is_outbox_of(outbox: &Path, application: &Path) -> Result<bool> {
    Ok(captured_by(outbox)?.is_some_and(|file| is_same_file(&file.path, application)))
}

/// Returns the outbox that a new one at the path `new` would leave behind. Looks where the change log suggests, and
/// beside and above `application`. Neither writes nor locks a file, and skips a file that cannot be read.
///
/// For a capture with triggers, an outbox that is still where the log says is left to the reader, which refuses
/// the log.
pub fn outbox_left_behind(application: &Path, new: &Path, is_read_only: bool) -> Option<PathBuf> {
    let application = application.canonicalize().ok()?;
    let marker = application::read(&application, Locking::Never, |snapshot| log::marker(snapshot)).unwrap_or_default();
    if !is_read_only && marker.as_ref().is_some_and(|marker| owner::is_current(marker, &application)) {
        return None;
    }
    let owner = marker.and_then(|marker| owner_of_log(&marker, &application));
    let found = owner.or_else(|| outbox_nearby(&application));
    found.filter(|outbox| !is_same_file(outbox, new))
}

fn owner_of_log(marker: &Marker, application: &Path) -> Option<PathBuf> {
    if !is_same_or_moved(&marker.application, application) {
        return None;
    }
    let is_owner = |file: CapturedFile| file.owner == marker.owner && is_same_or_moved(&file.path, application);
    let candidates = [
        moved_along(&marker.outbox, &marker.application, application),
        marker.outbox.clone(),
        application.with_file_name(DEFAULT_NAME),
    ];
    candidates.into_iter().find(|outbox| captured_by(outbox).unwrap_or_default().is_some_and(is_owner))
}

/// A project's outbox is often in a directory above its database. The search ends at a directory such as `/tmp`, where any
/// user could have put a file.
fn outbox_nearby(application: &Path) -> Option<PathBuf> {
    let is_private = |directory: &&Path| directory.metadata().is_ok_and(|found| found.mode() & 0o002 == 0);
    let above = application.ancestors().skip(2).take_while(is_private);
    application.parent().into_iter().chain(above).find_map(|directory| outbox_in(directory, application))
}

fn outbox_in(directory: &Path, application: &Path) -> Option<PathBuf> {
    let outbox = directory.join(DEFAULT_NAME);
    let file = captured_by(&outbox).unwrap_or_default()?;
    let has_moved_along = |former: &PathBuf| {
        let has_same_name = file.path.file_name() == application.file_name();
        has_same_name && is_missing_or_empty(&file.path) && moved_along(former, &file.path, application) == outbox
    };
    let has_captured =
        is_same_file(&file.path, application) || file.read_only_outbox.as_ref().is_some_and(has_moved_along);
    has_captured.then_some(outbox)
}

/// Returns the file that `outbox` has captured, or `None` if it is no such outbox.
fn captured_by(outbox: &Path) -> Result<Option<CapturedFile>> {
    if !outbox.is_file() || is_missing_or_empty(outbox) {
        return Ok(None);
    }
    let read = |conn: &Connection| {
        if schema::stored_sql(conn, "outboxd_meta")?.is_none() {
            return Ok(None);
        }
        let Some(file) = CapturedFile::read(conn)? else { return Ok(None) };
        Ok(Cursor::read(conn)?.position.map(|_| file))
    };
    match application::read(outbox, Locking::Never, |snapshot| read(snapshot)) {
        Err(StoreError::NotADatabase { .. }) => Ok(None),
        result => result,
    }
}

/// Returns where `outbox` is if it has kept its position relative to a file that was moved `from` one path `to`
/// another.
fn moved_along(outbox: &Path, from: &Path, to: &Path) -> PathBuf {
    let outbox = without_parent_components(outbox);
    let from = without_parent_components(from);
    let mut directories = from.ancestors().zip(to.ancestors()).skip(1);
    let moved = directories.find_map(|(old, new)| outbox.strip_prefix(old).ok().map(|rest| new.join(rest)));
    moved.unwrap_or(outbox)
}

/// Resolves `..` without the file system, because the path may no longer exist.
fn without_parent_components(path: &Path) -> PathBuf {
    let mut resolved = PathBuf::new();
    for component in path.components() {
        if component == Component::ParentDir {
            resolved.pop();
        } else {
            resolved.push(component);
        }
    }
    resolved
}
