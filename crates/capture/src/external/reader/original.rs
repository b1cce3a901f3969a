//! Detects that the files of a capture are copies of files that are still in use, as on a staging system.
//!
//! If the copy published under the same source as the original, receivers would mistake the copy's changes for changes
//! of the original.

use std::path::{Path, PathBuf};

use rusqlite::{Connection, Transaction};

use super::ReaderSettings;
use super::owner::is_same_file;
use crate::external::application::{self, is_missing_or_empty};
use crate::external::log::{self, Marker};
use crate::external::restore::restored;
use crate::external::store::CapturedFile;
use outboxd_store::outbox::origin;
use outboxd_store::schema::meta;
use outboxd_store::sqlite::error::Result;
use outboxd_store::sqlite::guest::Locking;
use outboxd_store::sqlite::lock_file;

/// The capture from which one or both files were copied.
#[derive(Clone, Debug)]
pub struct Original {
    application: PathBuf,
    outbox: PathBuf,
    /// The source under which the original publishes.
    source: String,
}

fn marker(database: &Path, locking: Locking) -> Result<Option<Marker>> {
    application::read(database, locking, |snapshot| log::marker(snapshot))
}

impl Original {
    /// Returns the original, if the files of `settings` are copies. Returns `None` once the outbox has captured the
    /// application's file of `settings`, because that file then has a log of its own.
    pub fn find(own: &Connection, settings: &ReaderSettings) -> Result<Option<Self>> {
        let (former_path, read_only_outbox) =
            CapturedFile::read(own)?.map(|file| (file.path, file.read_only_outbox)).unzip();
        let is_other_existing_file =
            |path: &PathBuf| !is_same_file(path, &settings.application) && !is_missing_or_empty(path);
        if former_path.as_ref().is_some_and(|path| !is_other_existing_file(path)) {
            return Ok(None);
        }
        let copied_marker = marker(&settings.application, settings.locking()).unwrap_or_default();
        let application =
            former_path.clone().or_else(|| copied_marker.as_ref().map(|marker| marker.application.clone()));
        let Some(application) = application.filter(is_other_existing_file) else { return Ok(None) };
        // The daemon's user may not be allowed to read the original file. The marker in the copy is used in that case.
        let named_by_log =
            || marker(&application, settings.locking()).unwrap_or(copied_marker).map(|marker| marker.outbox);
        let Some(outbox) = read_only_outbox.flatten().or_else(named_by_log) else { return Ok(None) };
        if is_same_file(&outbox, &settings.outbox) || is_missing_or_empty(&outbox) {
            return Ok(None);
        }
        let stored_source =
            || application::read(&outbox, Locking::AsLastResort, |snapshot| origin::source(snapshot)).ok();
        let source = match lock_file::last_source(&outbox).or_else(stored_source) {
            Some(source) => source,
            // A copy of the outbox has the original's source until it is separated.
            None if former_path.is_some() => origin::source(own)?,
            None => return Ok(None),
        };
        Ok(Some(Self { application, outbox, source }))
    }

    /// Returns why the copy must not start, if `source` is the original's source.
    pub fn objection(&self, source: &str) -> Option<String> {
        (self.source == source).then(|| {
            format!(
                "these files were copied from {} and its outbox {}, and would publish under the same source, \
                 {source}; set another `source` and other destinations for the copy, or, if the copy replaces the \
                 original, delete or rename the original's files",
                self.application.display(),
                self.outbox.display()
            )
        })
    }

    /// Stores `source` in the copy's outbox, so that the copy keeps its own source even if it is started without its
    /// configuration.
    pub fn separate(tx: &Transaction<'_>, source: &str) -> Result<()> {
        // The original's receivers are not this copy's.
        restored::settle_all(tx)?;
        meta::SOURCE.set(tx, source)
    }
}
