//! Access to the captured tables of a copy's source, and to the name in its events.

use std::cell::RefCell;
use std::path::Path;

use rusqlite::Connection;

use outboxd_capture::external::application;
use outboxd_store::outbox::generated_source::is_same_database;
use outboxd_store::outbox::{destinations, lease, origin};
use outboxd_store::sqlite::error::Result;
use outboxd_store::sqlite::guest::GuestReader;
use outboxd_store::sqlite::lock_file;

/// How a source appears in its events.
#[derive(Clone, Debug)]
pub struct SourceIdentity {
    pub source: String,
    /// The value of a source column: the tenant, or else the source.
    pub name: String,
    /// False before its first start, which may give it another source.
    pub has_run: bool,
}

impl SourceIdentity {
    /// Reads the source under which an outbox has last published. A configured source overrides the stored one, and
    /// only the lock file and the outbox's destinations show that.
    pub fn read(outbox: &Connection, tenant: Option<String>) -> Result<Self> {
        let stored = origin::source(outbox)?;
        // An unreadable list does not stop publishing, so it does not stop a copy either.
        let destinations = destinations::read(outbox).unwrap_or_default();
        let used = Vec::from_iter(destinations.into_iter().map(|destination| destination.source));
        let has_had_leader = lease::current_epoch(outbox)?.is_some_and(|epoch| epoch > 0);
        let has_run = has_had_leader || !used.is_empty() || origin::may_have_published(outbox)?;
        let last = outbox.path().and_then(|path| lock_file::last_source(Path::new(path)));
        // The lock file may be left from another database at the same path.
        let last = last.filter(|last| used.contains(last) || is_same_database(last, &stored));
        let source = last.or(used.into_iter().next()).unwrap_or(stored);
        let name = tenant.unwrap_or_else(|| source.clone());
        Ok(Self { source, name, has_run })
    }
}

/// The file that has the captured tables.
#[derive(Clone, Copy, Debug)]
pub enum SourceDatabase<'a> {
    /// They are in the outbox's own file.
    Outbox(&'a Connection),
    /// They are in an application's file, which is read without a lock.
    Application(&'a RefCell<GuestReader>),
}

impl SourceDatabase<'_> {
    /// Runs `job` on the tables. It may be repeated, so it must have no effect other than its result.
    pub fn read<T>(self, mut job: impl FnMut(&Connection) -> Result<T>) -> Result<T> {
        match self {
            Self::Outbox(conn) => job(conn),
            Self::Application(reader) => {
                let mut reader = reader.borrow_mut();
                let result = reader.read(|snapshot| job(snapshot));
                result.map_err(|error| application::explain(error, reader.path()))
            }
        }
    }
}
