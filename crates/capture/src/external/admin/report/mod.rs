//! What commands read about an external capture, and what they change in it.
//!
//! outboxd's file records the path of the application's file, so these modules do not need the configuration.
//!
//! | Module | Purpose |
//! |---|---|
//! | `summary` | The summary that is part of the status |
//! | `listing` | Describe each captured table and query |
//! | `requests` | Ask the reader for a backfill, a resync or a verification |
//! | `application_file` | Inspect and remove what is installed in the application's file |

mod application_file;
mod listing;
mod requests;
mod summary;

use std::path::Path;

use rusqlite::Connection;

use super::read_only::Unattended;
use crate::common::identity::Hold;
use crate::common::spec::CaptureSpec;
use crate::external::application;
use crate::external::emit::report::EmitBacklog;
use crate::external::log::emit_table::LOG_OP;
use crate::external::log::install::Schema;
use crate::external::log::{self, Continuity, layout};
use crate::external::restore::restored;
use crate::external::store::comparison::{Comparison, Priority};
use crate::external::store::{Record, State};
use application_file::file_of;
pub(crate) use application_file::has_pending_events;
pub use application_file::{
    Backlog, describe_failure, drop_triggers, outbox_path, recorded_outbox, require_only_emit_table,
};
pub use application_file::{objects, uninstall};
use outboxd_store::schema::emit_table;
use outboxd_store::sqlite::connection::FileIdentity;
use outboxd_store::sqlite::error::{Result, StoreError};
use outboxd_store::sqlite::guest::{Locking, Snapshot};
use outboxd_store::sqlite::separate_wal;
use outboxd_store::suggest;
use outboxd_store::suggestion::spelling::did_you_mean;
pub use requests::{continue_resync, request_verification};
pub use requests::{request_backfill, settle_custom_events};
pub use summary::{ComparisonProgress, ExternalCaptures, TableVerification, count_captures};

/// The stored state of an external capture, from which commands get what they show.
pub struct Report {
    state: State,
    uses_lock_directory: bool,
}

impl Report {
    pub(crate) fn read(own: &Connection) -> Result<Option<Self>> {
        let Some(state) = State::read(own, None)? else { return Ok(None) };
        Ok(Some(Self { state, uses_lock_directory: application::uses_lock_directory(own)? }))
    }

    pub fn application_path(&self) -> &Path {
        &self.state.file.path
    }

    pub fn is_read_only(&self) -> bool {
        self.state.file.is_read_only()
    }

    /// Returns the path at which the outbox of a read-only capture was last used.
    pub fn read_only_outbox(&self) -> Option<&Path> {
        self.state.file.read_only_outbox.as_deref()
    }

    /// A driver with a lock directory ignores the shared lock, and taking that lock could roll back its transaction.
    pub fn locking(&self) -> Locking {
        if self.uses_lock_directory { Locking::Never } else { self.state.file.locking() }
    }

    /// See [`application::read`].
    pub fn read_application<T>(&self, job: impl FnMut(&Snapshot<'_>) -> Result<T>) -> Result<T> {
        application::read(self.application_path(), self.locking(), job)
    }

    /// Fails if the snapshots of the application's file lack the commits in a separate WAL.
    pub fn ensure_single_wal(&self) -> Result<()> {
        separate_wal::diagnose(self.application_path())
    }

    /// Reads what a daemon's reader would report.
    pub fn backlog(&self, own: &Connection, application: &Connection) -> Result<Backlog> {
        let emit = if self.is_read_only() { EmitBacklog::default() } else { EmitBacklog::read(own, application)? };
        Ok(Backlog {
            unread: self.unread(application)?,
            emit,
            unattended: self.unattended(application)?,
            has_pending_outbox: has_pending_events(application),
        })
    }

    fn unattended(&self, application: &Connection) -> Result<Unattended> {
        Unattended::read(application, &Schema::read(application)?, &self.state.file)
    }

    pub fn has_unattended_triggers(&self) -> Result<bool> {
        if application::is_missing_or_empty(self.application_path()) {
            return Ok(false);
        }
        Ok(self.read_application(|snapshot| self.unattended(snapshot))?.has_triggers)
    }

    /// Returns the tables, and the types of the queries, whose triggers are in place.
    pub fn tables(&self) -> Vec<String> {
        self.captured().map(|record| record.table.clone()).collect()
    }

    fn records(&self) -> impl Iterator<Item = &Record> {
        self.state.sorted().into_iter().map(|(_, record)| record)
    }

    /// Returns the records whose triggers are in place.
    fn captured(&self) -> impl Iterator<Item = &Record> {
        self.records().filter(|record| record.definition.is_some())
    }

    /// Returns the tables whose webhooks may have later events than this outbox. The emit table can be among them.
    pub fn receivers_ahead(&self, own: &Connection) -> Result<Vec<String>> {
        let mut tables = restored::unsettled(own, self.captured())?;
        if self.has_unsettled_custom_events(own)? {
            tables.push(emit_table::NAME.into());
        }
        Ok(tables)
    }

    /// Returns whether `table` names the emit table, and the capture reads that table.
    pub fn is_emit_table(&self, table: &str) -> bool {
        self.state.file.has_emit_table && table.eq_ignore_ascii_case(emit_table::NAME)
    }

    /// Returns whether new custom events may repeat versions, because the outbox was restored or lost.
    pub fn has_unsettled_custom_events(&self, own: &Connection) -> Result<bool> {
        Ok(self.state.file.has_emit_table && restored::has_unsettled_custom_events(own)?)
    }

    /// Returns the tables that need a backfill.
    pub fn tables_needing_backfill(&self) -> Vec<String> {
        self.captured().filter(|record| record.has_missed).map(|record| record.table.clone()).collect()
    }

    /// Returns each captured table with its record, as in `outboxd_captures`.
    pub fn records_as_json(&self) -> impl Iterator<Item = (String, String)> {
        self.captured().map(|record| (record.table.clone(), record.spec.to_json()))
    }

    /// Returns each captured table with its options.
    pub(crate) fn specs(&self) -> Vec<(String, CaptureSpec)> {
        let tables = self.captured().filter(|record| record.query.is_none());
        tables.map(|record| (record.table.clone(), record.spec.clone())).collect()
    }

    /// Returns why a table or a query is not being captured at present, or `None` if it is being captured.
    fn fault(&self, record: &Record) -> Option<String> {
        const GONE: &str = "the table is gone; if it is created again, its rows are compared with their last events";
        const AWAITS_TRIGGERS: &str = "the triggers on the query's tables are not installed yet";
        let why = if record.query.is_some() { AWAITS_TRIGGERS } else { GONE };
        let gone = record.definition.is_none().then_some(why);
        self.skip_reason(record).or(gone).map(String::from)
    }

    /// Returns whether a table waits for minutes because it may be part of a rebuild.
    pub fn is_held_as_temporary(&self, table: &str) -> bool {
        let hold = self.state.survey.as_ref().and_then(|survey| survey.held.get(table));
        matches!(hold, Some(Hold::Temporary { is_brief: false, .. }))
    }

    fn skip_reason(&self, record: &Record) -> Option<&str> {
        let mut skipped = self.state.survey.iter().flat_map(|survey| &survey.skipped);
        let skipped = skipped.find(|skipped| skipped.table.eq_ignore_ascii_case(&record.label()))?;
        Some(&skipped.reason)
    }

    fn find_table(&self, table: &str) -> Result<(i64, &Record)> {
        let (id, record) = self.find(table)?;
        if record.query.is_some() {
            return Err(StoreError::UnsupportedTable(format!("{table} is a query, and only tables can be copied")));
        }
        Ok((id, record))
    }

    /// Finds a table by its name, or a query by its type, ignoring case. An exact match wins, because a table's name
    /// and a query's type can be the same except for case.
    fn find(&self, table: &str) -> Result<(i64, &Record)> {
        let named = self.state.sorted().into_iter().filter(|(_, record)| record.table.eq_ignore_ascii_case(table));
        let found = named.min_by_key(|(_, record)| record.table != table);
        let (id, record) = found.ok_or_else(|| {
            let similar = did_you_mean(table, self.records().map(|record| &record.table));
            StoreError::NotFound(format!(
                "{table} is not captured; `{}` lists the captured tables{similar}",
                suggest!(CaptureList)
            ))
        })?;
        if record.definition.is_none()
            && let Some(reason) = self.fault(record)
        {
            return Err(StoreError::UnsupportedTable(format!("{table}: {reason}")));
        }
        Ok((id, record))
    }

    /// Returns the number of unread rows in the log, or `None` if the log has a gap.
    pub fn unread(&self, application: &Connection) -> Result<Option<u64>> {
        if self.is_read_only() && !self.state.cursor.follows_log() {
            return Ok(Some(0));
        }
        let position = self.state.cursor.position;
        Ok(match (log::continuity(application, position)?, position) {
            (Continuity::Missing, _) if Schema::read(application)?.is_blank() => Some(0),
            (Continuity::Intact { last, .. }, Some(position)) => Some(last.abs_diff(position.seq)),
            _ => None,
        })
    }

    /// Returns an upper bound on the number of a table's rows that are about to get an event, or `None` if every row
    /// may get one.
    pub(crate) fn upcoming_events(&self, application: &Connection, table: &str) -> Result<Option<u64>> {
        let sends_rows = |comparison: &Comparison| {
            comparison.priority == Priority::Urgent && comparison.kind_if_new.or(comparison.backfill).is_some()
        };
        let (id, record) = self.find(table)?;
        if self.state.comparison(id).is_some_and(sends_rows) {
            return Ok(None);
        }
        let unread = self.unread(application)?;
        let (Some(1..), Some(position)) = (unread, self.state.cursor.position) else { return Ok(unread) };
        let is_of_other_table = |op: i64| {
            let layout = self.state.layouts.get(&layout::split(op).0);
            op == LOG_OP || layout.is_some_and(|layout| layout.aggregate_type() != record.spec.aggregate_type)
        };
        let counts = log::count_by_op(application, position)?.into_iter();
        Ok(Some(counts.filter(|(op, _)| !is_of_other_table(*op)).map(|(_, rows)| rows.unsigned_abs()).sum()))
    }

    /// Returns whether the log in the application's file belongs to this outbox, or to no outbox. A copy of the outbox
    /// does not own the log of the original.
    pub fn owns(&self, own: &Connection, application: &Connection) -> Result<bool> {
        let is_elsewhere =
            |outbox: &Path| FileIdentity::from_path(outbox).is_some_and(|file| Some(file) != file_of(own));
        let marker = log::marker(application)?;
        Ok(marker.is_none_or(|marker| marker.owner == self.state.file.owner && !is_elsewhere(&marker.outbox)))
    }

    /// Returns the captured tables whose schema has changed since the daemon last updated their triggers.
    pub fn outdated(&self, application: &Connection) -> Result<Vec<String>> {
        let schema = Schema::read(application)?;
        let has_changed =
            |record: &&Record| record.definition.is_some() && record.definition != record.definition_in(&schema);
        let changed = self.records().filter(has_changed).chain(self.awaiting_triggers(&schema));
        Ok(changed.map(|record| record.table.clone()).collect())
    }

    /// Returns the records of the tables whose new triggers are planned but not in place yet.
    fn awaiting_triggers<'a>(&'a self, schema: &'a Schema) -> impl Iterator<Item = &'a Record> {
        self.records().filter(|record| {
            let is_wanted = !record.is_undeclared && record.query.is_none() && self.skip_reason(record).is_none();
            is_wanted && record.definition.is_none() && schema.definition(&record.table).is_some()
        })
    }
}
