//! Finds out whether the files of a capture are copies of ones that are still in use, as for a staging system.
//!
//! Under the same source, receivers would take the changes of the copy for those of the original.

use std::path::{Path, PathBuf};

use rusqlite::{Connection, Transaction};

use super::owner::is_same_file;
use super::{ReaderSettings, is_missing_or_empty};
use crate::capture::external::log::{self, Marker};
use crate::capture::external::store::Source;
use crate::capture::external::{report, restored};
use crate::outbox::origin::{self, SOURCE_KEY};
use crate::schema;
use crate::sqlite::connection::Access;
use crate::sqlite::error::{Result, StoreError};
use crate::sqlite::lock_file;

/// The capture from which one or both files were copied.
#[derive(Clone, Debug)]
pub struct Original {
    application: PathBuf,
    outbox: PathBuf,
    /// The source under which it publishes. `None` if that cannot be read.
    source: Option<String>,
}

fn marker(application: &Path) -> Option<Marker> {
    if is_missing_or_empty(application) {
        return None;
    }
    let conn = report::open_application(application, Access::Read).ok()?;
    log::marker(&conn).ok()?.map(|(marker, _)| marker)
}

fn stored_source(outbox: &Path) -> Option<String> {
    let conn = report::open_application(outbox, Access::Read).ok()?;
    origin::source(&conn).ok()
}

impl Original {
    /// Returns `None` once the outbox has captured the file of `settings`, because that then has a log of its own.
    pub fn find(own: &Connection, settings: &ReaderSettings) -> Result<Option<Self>> {
        let application = match Source::read(own)? {
            Some(source) => Some(source.path),
            None => marker(&settings.application).map(|marker| marker.application),
        };
        let Some(application) = application.filter(|path| !is_same_file(path, &settings.application)) else {
            return Ok(None);
        };
        let Some(Marker { outbox, .. }) = marker(&application) else { return Ok(None) };
        if is_same_file(&outbox, &settings.outbox) || is_missing_or_empty(&outbox) {
            return Ok(None);
        }
        let source = lock_file::last_source(&outbox).or_else(|| stored_source(&outbox));
        Ok(Some(Self { application, outbox, source }))
    }

    /// Stores `source` in the copy's outbox, so that it stays apart even if it is started without its configuration.
    ///
    /// # Errors
    /// [`StoreError::Refused`] if that is the original's source, or may be.
    pub fn separate(&self, tx: &Transaction<'_>, source: &str) -> Result<()> {
        if self.source.as_ref().is_none_or(|theirs| theirs == source) {
            return Err(StoreError::Refused(format!(
                "this is a copy of the capture of {} into {}, and would publish under its source {source}; set another \
                 `source` and other destinations, or delete or rename those files if the copies replace them",
                self.application.display(),
                self.outbox.display()
            )));
        }
        // The original's receivers are not this copy's.
        restored::settle_all(tx)?;
        schema::meta_set(tx, SOURCE_KEY, source)
    }
}
