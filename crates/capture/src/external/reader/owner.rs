//! Makes sure that an application's file and its outbox stay a pair, even if files are moved, copied, lost or restored.

use std::path::{Path, PathBuf};

use rusqlite::Connection;

use super::ReaderSettings;
use super::context::Context;
use super::earlier_outbox::is_outbox_of;
use crate::external::application;
use crate::external::log::{self, Marker};
use crate::external::store::CapturedFile;
use outboxd_store::sqlite::connection::FileIdentity;
use outboxd_store::sqlite::error::{Result, StoreError};
use outboxd_store::sqlite::guest::Locking;
use outboxd_store::suggest;

pub(super) fn is_same_file(one: &Path, other: &Path) -> bool {
    one == other || FileIdentity::from_path(one).is_some_and(|file| FileIdentity::from_path(other) == Some(file))
}

/// Returns whether `application` is the file that was at the path `former`. A copy leaves a file at that path.
pub(super) fn is_same_or_moved(former: &Path, application: &Path) -> bool {
    is_same_file(former, application) || application::is_missing_or_empty(former)
}

/// Returns the marker to write into the log with the id `log`. `former` is the log's current marker.
pub(super) fn marker(settings: &ReaderSettings, log: i64, former: Option<&Marker>, file: &CapturedFile) -> Marker {
    let predecessor =
        |former: &Marker| if former.owner == file.owner { former.predecessor } else { Some(former.owner) };
    Marker {
        log,
        owner: file.owner,
        predecessor: former.and_then(predecessor),
        outbox: settings.outbox.to_string_lossy().into_owned().into(),
        application: file.path.clone(),
    }
}

fn is_named_by(settings: &ReaderSettings, marker: &Marker) -> bool {
    marker.outbox.as_os_str() == &*settings.outbox.to_string_lossy() || is_same_file(&marker.outbox, &settings.outbox)
}

/// Returns whether the outbox or the application's file is at a different path than the marker records.
pub(super) fn has_moved(settings: &ReaderSettings, marker: &Marker) -> bool {
    !is_named_by(settings, marker) || !is_same_file(&marker.application, &settings.application)
}

/// Returns whether the marker's outbox still exists, and captures `application` and not the original of a copy.
pub(super) fn is_current(marker: &Marker, application: &Path) -> bool {
    marker.outbox.exists() && is_same_file(&marker.application, application)
}

/// Returns the outbox that captures `application` with triggers, unless that is `own`.
pub fn other_outbox(application: &Path, own: &Path) -> Result<Option<PathBuf>> {
    let marker = application::read(application, Locking::of_capture(false), |snapshot| log::marker(snapshot))?;
    let outbox = marker.filter(|marker| is_current(marker, application)).map(|marker| marker.outbox);
    Ok(outbox.filter(|outbox| !is_same_file(outbox, own)))
}

/// Returns the outbox to which the captured file belongs, if that is not `outbox`, as when `outbox` is a copy of it.
/// `own` is a connection to `outbox`.
pub fn rightful_outbox(own: &Connection, outbox: &Path) -> Result<Option<PathBuf>> {
    let Some(file) = CapturedFile::read(own)? else { return Ok(None) };
    let Some(former) = file.read_only_outbox else {
        // An application's file that cannot be read is reported elsewhere.
        return Ok(other_outbox(&file.path, outbox).unwrap_or_default());
    };
    let is_other = !is_same_file(&former, outbox) && is_outbox_of(&former, &file.path).unwrap_or(true);
    Ok(is_other.then_some(former))
}

/// Refuses a log that another outbox is reading, even if this outbox is a copy of the other outbox.
///
/// This outbox takes a log over if the log came with a copy of the application's file, or if the log's outbox is gone.
///
/// From inside a container, an outbox can seem to be gone although it is in use. That outbox then finds itself named as
/// the predecessor in the marker, and gives way.
///
/// A predecessor that starts at the path of its successor is a backup that was restored over the successor. It takes
/// the log back.
pub(super) fn check(Context { settings, state, .. }: Context<'_>, marker: &Marker, has_owned_log: bool) -> Result<()> {
    let file = &state.file;
    let is_elsewhere = !is_named_by(settings, marker);
    let is_in_use = is_elsewhere && is_current(marker, &file.path);
    let is_superseded = marker.predecessor == Some(file.owner) && (is_elsewhere || has_owned_log);
    if !is_in_use && !is_superseded {
        return Ok(());
    }
    let remedy = if marker.owner == file.owner {
        "give this outbox, which is a copy of that one, its own copy of the application's file with --capture-from or \
         capture.database. An outbox that is to continue at another path must be moved, not copied"
            .into()
    } else {
        format!(
            "end its capture with `{}`, or with `{}` if that outbox is gone",
            suggest!(DbUninstall, "--database", marker.outbox.display()),
            suggest!(DbUninstall, "--database", file.path.display())
        )
    };
    Err(StoreError::Unsuitable {
        path: file.path.clone(),
        why: format!(
            "it is captured by another outbox, {}, and there can be only one; run the daemon on that database, or \
                 {remedy}",
            marker.outbox.display()
        ),
    })
}

/// Refuses `settings` if the outbox `own` captures another file.
///
/// The reader makes this check itself. A standby has no reader, and would otherwise wait without capturing anything.
pub fn check_standby(own: &Connection, settings: &ReaderSettings) -> Result<()> {
    match CapturedFile::read(own)? {
        Some(captured) => check_move(settings, &captured),
        None => Ok(()),
    }
}

/// Refuses a new path for the application's file while the `former` file is still captured into this outbox. The new
/// file would be mistaken for a restore, and all rows of the former file would be reported as deleted.
pub(super) fn check_move(settings: &ReaderSettings, former: &CapturedFile) -> Result<()> {
    if is_same_file(&former.path, &settings.application) {
        return Ok(());
    }
    let is_still_captured = match &former.read_only_outbox {
        Some(outbox) => is_same_file(outbox, &settings.outbox) && !application::is_missing_or_empty(&former.path),
        None => {
            let marker = application::read(&former.path, settings.locking(), |snapshot| log::marker(snapshot));
            matches!(marker, Ok(Some(marker)) if marker.owner == former.owner && is_named_by(settings, &marker))
        }
    };
    if !is_still_captured {
        return Ok(());
    }
    let remedy = if settings.application.exists() {
        "choose another outbox with --database, or delete or rename the captured file if the new file replaces it"
    } else {
        "the new file does not exist, so correct --capture-from or capture.database, or choose another outbox with \
         --database"
    };
    Err(StoreError::Unsuitable {
        path: settings.application.clone(),
        why: format!(
            "the outbox {} already captures {}, and it can capture only one file; {remedy}",
            settings.outbox.display(),
            former.path.display()
        ),
    })
}
