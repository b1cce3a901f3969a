//! Keeps one application's file and one outbox together, also when files are moved, copied, lost or restored.

use std::path::Path;

use super::ReaderSettings;
use super::context::Context;
use crate::capture::external::application;
use crate::capture::external::log::{self, Marker};
use crate::capture::external::store::Source;
use crate::sqlite::connection::FileIdentity;
use crate::sqlite::error::{Result, StoreError};
use crate::suggest;

pub(super) fn is_same_file(one: &Path, other: &Path) -> bool {
    one == other || FileIdentity::from_path(one).is_some_and(|file| FileIdentity::from_path(other) == Some(file))
}

/// Returns the marker that the log with this number must have. `former` is the one that it has now.
pub(super) fn marker(settings: &ReaderSettings, log: i64, former: Option<&Marker>, source: &Source) -> Marker {
    let predecessor =
        |former: &Marker| if former.owner == source.owner { former.predecessor } else { Some(former.owner) };
    Marker {
        log,
        owner: source.owner,
        predecessor: former.and_then(predecessor),
        outbox: settings.outbox.to_string_lossy().into_owned().into(),
        application: source.path.clone(),
    }
}

fn is_named_by(settings: &ReaderSettings, marker: &Marker) -> bool {
    marker.outbox.as_os_str() == &*settings.outbox.to_string_lossy() || is_same_file(&marker.outbox, &settings.outbox)
}

/// Returns whether one of the files has another path than the marker says.
pub(super) fn has_moved(settings: &ReaderSettings, marker: &Marker) -> bool {
    !is_named_by(settings, marker) || !is_same_file(&marker.application, &settings.application)
}

/// Refuses a log that another outbox is reading, even if this one is a copy of it.
///
/// A log is taken over if it came with a copy of the file, or if its outbox is gone. That may only seem so from inside
/// a container. The former owner then finds itself named as the predecessor, and gives way. One that starts at the
/// path of its successor is a backup that was restored over it, and takes the log back.
pub(super) fn check(Context { settings, state, .. }: Context<'_>, marker: &Marker, has_owned_log: bool) -> Result<()> {
    let source = &state.source;
    let is_elsewhere = !is_named_by(settings, marker);
    let is_in_use = is_elsewhere && marker.outbox.exists() && is_same_file(&marker.application, &source.path);
    let is_superseded = marker.predecessor == Some(source.owner) && (is_elsewhere || has_owned_log);
    if !is_in_use && !is_superseded {
        return Ok(());
    }
    let remedy = if marker.owner == source.owner {
        "delete it if it is an old copy of this one".into()
    } else {
        format!(
            "end its capture with `{}`, or with `{}` if that file is gone",
            suggest!(DbUninstall, "--database", marker.outbox.display()),
            suggest!(DbUninstall, "--database", source.path.display())
        )
    };
    Err(StoreError::Unsuitable {
        path: source.path.clone(),
        why: format!(
            "it is captured by another outbox, {}, and there can be only one; run the daemon on that database, or \
                 {remedy}",
            marker.outbox.display()
        ),
    })
}

/// Refuses a new path while the `former` file is still captured into this outbox. The new one would be taken for a
/// restore, and all rows of the former would be reported as deleted.
pub(super) fn check_move(settings: &ReaderSettings, former: &Source) -> Result<()> {
    if is_same_file(&former.path, &settings.application) {
        return Ok(());
    }
    let is_still_captured = match &former.read_only_outbox {
        Some(outbox) => is_same_file(outbox, &settings.outbox) && !application::is_missing_or_empty(&former.path),
        None => {
            let marker = application::read(&former.path, settings.locking(), |snapshot| log::marker(snapshot));
            matches!(marker, Ok(Some((marker, _))) if marker.owner == former.owner && is_named_by(settings, &marker))
        }
    };
    if !is_still_captured {
        return Ok(());
    }
    Err(StoreError::Unsuitable {
        path: settings.application.clone(),
        why: format!(
            "the outbox {} already captures {}, and it can capture only one file; choose another outbox with \
                 --database, or delete or rename the former file if this one replaces it",
            settings.outbox.display(),
            former.path.display()
        ),
    })
}
