//! What every part of the reader needs during one step.

use std::time::Instant;

use rusqlite::Connection;

use super::{ReaderSettings, WriteFn};
use crate::external::log::install::Schema;
use crate::external::notice::Notice;
use crate::external::store::{Cursor, Record, State};
use crate::external::write::job::{Job, Work};
use outboxd_event::Millis;
use outboxd_store::sqlite::error::{Result, StoreError};

#[derive(Clone, Copy)]
pub(super) struct Context<'a> {
    pub(super) settings: &'a ReaderSettings,
    /// A read connection to outboxd's file.
    pub(super) own: &'a Connection,
    /// The state in outboxd's file at the start of the step.
    pub(super) state: &'a State,
    pub(super) now: Instant,
    /// The time for the events of a comparison.
    pub(super) clock: Millis,
}

impl Context<'_> {
    /// Returns whether a table or a query can be compared. A query is not compared until changed declarations have been
    /// applied, because the new declarations may exclude a column that the query reads.
    pub(super) fn can_compare(&self, record: &Record, schema: &Schema) -> bool {
        record.is_current(schema) && (record.query.is_none() || self.state.is_planned_for(&self.settings.declarations))
    }

    /// Returns whether the reader reads the change log. A capture that has just become read-only still reads the rest
    /// of its log, until its first read-only plan is committed.
    pub(super) fn reads_log(&self) -> bool {
        !self.settings.read_only || self.state.cursor.follows_log()
    }
}

/// Commits the transactions of one step to outboxd's file.
pub(super) struct Outbox<'a> {
    write: WriteFn<'a>,
    own: &'a Connection,
    cursor: Cursor,
    pub(super) notices: Vec<Notice>,
    /// The error of the last transaction that failed. It is kept separately, so that it is not reported as an error of
    /// the application's file.
    pub(super) error: Option<StoreError>,
}

impl<'a> Outbox<'a> {
    pub(super) fn new(write: WriteFn<'a>, context: Context<'a>) -> Self {
        Self { write, own: context.own, cursor: context.state.cursor, notices: Vec::new(), error: None }
    }

    /// Returns the revision that outboxd's file has unless somebody else has committed.
    pub(super) fn revision(&self) -> i64 {
        self.cursor.revision
    }

    pub(super) fn commit(&mut self, work: Work) -> Result<()> {
        self.try_commit(work).inspect_err(|error| self.error = Some(error.clone()))
    }

    fn try_commit(&mut self, work: Work) -> Result<()> {
        self.notices.extend((self.write)(Job::new(self.cursor, work))?);
        // Expect the revision that this transaction has produced, rather than the stored revision. If somebody else has
        // committed meanwhile, the two differ and the step's next transaction is refused (L1).
        self.cursor = Cursor { revision: self.cursor.revision + 1, ..Cursor::read(self.own)? };
        Ok(())
    }
}
