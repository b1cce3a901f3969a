//! Access to the captured tables of a copy's source.

use std::cell::RefCell;

use rusqlite::Connection;

use outboxd_capture::external::application;
use outboxd_store::sqlite::error::Result;
use outboxd_store::sqlite::guest::GuestReader;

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
