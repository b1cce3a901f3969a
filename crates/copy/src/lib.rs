//! Copies of captured tables in another database: the handler that writes them, and the `copy` commands.
//!
//! | Module | Purpose |
//! |---|---|
//! | `handler` | Applies captured changes, for `apply = "table"` |
//! | `ddl` | Generates and creates the tables of a copy |
//! | `differences`, `rebuild` | Find how an existing table differs from that, and replace it |
//! | `gaps` | Finds the rows and values that no event will bring |
//! | `setup` | Does that for all tables, and records the sources |
//! | `resync` | Sends all rows again, at the source |
//! | `omissions` | Lists what a comparison leaves out |
//! | `compare`, `row_comparer` | Compare a copy with its source |
//! | `backlog` | Counts the events that have not reached the copy |
//!
//! This file decides which tables a command copies, and where to. Start with [`handler`].
//!
//! This crate is internal to outboxd, and may change in any release.

#![cfg_attr(not(test), warn(clippy::unwrap_used, clippy::todo, clippy::unimplemented))]

mod backlog;
mod compare;
mod ddl;
mod differences;
mod gaps;
pub mod handler;
mod omissions;
mod rebuild;
pub mod resync;
mod row_comparer;
mod setup;
mod source;

use rusqlite::Connection;

pub use backlog::{BacklogSnapshot, CopyBacklog};
pub use compare::{DifferenceKind, RowDifference, TableComparison, ValueDifference};
pub use ddl::TableDdl;
pub use differences::SchemaDifference;
use handler::Divergence;
pub use handler::TableCopier;
pub use omissions::Omission;
use outboxd_capture::Captures;
use outboxd_capture::published::{PublishedTable, PublishedTables};
use outboxd_inbox::rules::routes::HandlerRoutes;
use outboxd_inbox::types::{HandlerAction, InboxSettings, TableTarget};
use outboxd_store::schema::dependents;
use outboxd_store::sqlite::definition::{ColumnDefinition, TableDefinition};
use outboxd_store::sqlite::error::{Result, StoreError};
use outboxd_store::suggest;
pub use setup::{CopySetup, SetupNote, SetupResult, TableDifference};
pub use source::{SourceDatabase, SourceIdentity};

/// Which tables are copied, and where to.
#[derive(Clone, Debug, Default)]
pub struct CopyOptions {
    /// Captured tables of the source. Empty means all that a handler copies.
    pub tables: Vec<String>,
    /// Overrides the handlers' `source_column`.
    pub source_column: Option<String>,
    /// The receiver's inboxes. If none has a handler with `apply = "table"`, all tables keep their names.
    pub inboxes: Vec<InboxSettings>,
}

/// A captured table and its counterpart in the receiver.
#[derive(Clone, Debug)]
pub struct TableCopy {
    source: PublishedTable,
    pub target: String,
    pub source_column: Option<String>,
    /// The target is named after the aggregate type, as when the source's table was renamed.
    has_former_name: bool,
    /// The source sends every row that has a value in a new column, as an external capture does.
    sends_new_values: bool,
    /// What [`CopyPlan::find_gaps`] has found.
    gap: Option<Divergence>,
}

/// The tables of a copy.
#[derive(Clone, Debug)]
pub struct CopyPlan {
    pub tables: Vec<TableCopy>,
    /// A message for each captured table that is left out.
    pub skipped: Vec<String>,
}

impl CopyPlan {
    /// Notes what no event will bring to `receiver`, or to a new copy. Returns whether that includes whole rows.
    pub fn find_gaps(
        &mut self,
        source: SourceDatabase<'_>,
        outbox: &Connection,
        receiver: Option<&Connection>,
    ) -> Result<bool> {
        for table in &mut self.tables {
            table.gap = source.read(|tables| gaps::find(table, tables, outbox, receiver))?;
        }
        Ok(self.tables.iter().any(|table| matches!(table.gap, Some(Divergence::OlderRows { .. }))))
    }

    /// Returns whether [`CopyPlan::find_gaps`] has found a table whose earlier events the stream lacks.
    pub fn has_stream_gap(&self) -> bool {
        self.tables.iter().any(|table| matches!(table.gap, Some(Divergence::StreamGap { .. })))
    }

    /// Pairs the source's captured tables with the tables that the receiver's handlers write. `outbox` is the source
    /// itself, or outboxd's own file.
    ///
    /// # Errors
    /// Returns [`StoreError::NotFound`] if a named table is not captured or there is nothing to copy, and
    /// [`StoreError::UnsupportedTable`] if a table cannot be copied with these options.
    pub fn read(
        source: &Connection,
        outbox: &Connection,
        receiver: Option<&Connection>,
        options: &CopyOptions,
    ) -> Result<Self> {
        let captures = Captures::read(outbox)?;
        let PublishedTables { tables: captured, mut skipped } = captures.published(source, &options.tables)?;
        let has_handlers = options
            .inboxes
            .iter()
            .flat_map(|inbox| &inbox.handlers)
            .any(|(_, action)| matches!(action, HandlerAction::Table(_)));
        let names = resync::tables(outbox)?;
        let sends_new_values = captures.is_external();
        let mut tables = Vec::new();
        for table in captured {
            let destination = options.destination(&table);
            if destination.is_none() && has_handlers && options.tables.is_empty() {
                skipped.push(format!("{}: skipped; no handler with apply = \"table\" receives its events", table.name));
                continue;
            }
            let (target, source_column) =
                destination.map(|to| (to.table.clone(), to.source_column.clone())).unwrap_or_default();
            let has_former_name = target.is_none() && uses_type(receiver, &table, &names)?;
            let target =
                target.unwrap_or_else(|| if has_former_name { &table.aggregate_type } else { &table.name }.clone());
            let source_column = options.source_column.clone().or(source_column);
            let copy = TableCopy { source: table, target, source_column, has_former_name, sends_new_values, gap: None };
            copy.validate(source)?;
            tables.push(copy);
        }
        if tables.is_empty() {
            skipped.push(format!(
                "capture the source's tables with `{add}`",
                add = suggest!(CaptureAdd, "--all", "--backfill")
            ));
            return Err(StoreError::NotFound(format!("there is no table to copy; {}", skipped.join("; "))));
        }
        Ok(Self { tables, skipped })
    }
}

/// Returns the tables whose migration an external capture has yet to follow. A plan has their former columns.
pub fn outdated(source: &Connection, outbox: &Connection) -> Result<Vec<String>> {
    match Captures::read(outbox)? {
        Captures::Inline => Ok(Vec::new()),
        Captures::External(report) => report.outdated(source),
    }
}

impl CopyOptions {
    fn destination(&self, table: &PublishedTable) -> Option<&TableTarget> {
        self.inboxes.iter().find_map(|InboxSettings { handlers, .. }| {
            let routes = HandlerRoutes::new(handlers.iter().map(|(pattern, _)| pattern.as_str()));
            let route = |kind| routes.find(&format!("{}.{kind}", table.aggregate_type));
            ["created", "updated", "snapshot"].into_iter().find_map(|kind| match &handlers[route(kind)?].1 {
                HandlerAction::Table(target) => Some(target),
                _ => None,
            })
        })
    }
}

/// Returns whether the receiver has only a table named after the aggregate type, which the handler then writes. That
/// does not count if a captured table has this name.
fn uses_type(receiver: Option<&Connection>, table: &PublishedTable, names: &[String]) -> Result<bool> {
    let exists =
        |name| receiver.map_or(Ok(false), |conn| TableDefinition::read(conn, name).map(|found| found.is_some()));
    let is_taken = names.iter().any(|name| name.eq_ignore_ascii_case(&table.aggregate_type));
    Ok(!is_taken && !exists(&table.name)? && exists(&table.aggregate_type)?)
}

impl TableCopy {
    /// Returns the definition of the source's table. A rowid that serves as its key is the first column.
    fn source_definition(&self, source: &Connection) -> Result<TableDefinition> {
        let name = &self.source.name;
        let missing = || StoreError::NotFound(format!("there is no table {name}"));
        let mut definition = TableDefinition::read(source, name)?.ok_or_else(missing)?;
        if let Some(rowid) = self.source.key.iter().find(|key| definition.column(&key.name).is_none()) {
            let column =
                ColumnDefinition { name: rowid.name.clone(), declared: "INTEGER".into(), ..Default::default() };
            definition.columns.insert(0, column);
        }
        Ok(definition)
    }

    fn validate(&self, source: &Connection) -> Result<()> {
        if dependents::is_ours(&self.target.to_ascii_lowercase()) {
            return Err(StoreError::UnsupportedTable(format!(
                "{} is a table of outboxd, and cannot hold a copy",
                self.target
            )));
        }
        let definition = self.source_definition(source)?;
        match self.source_column.as_ref().filter(|name| definition.column(name).is_some()) {
            Some(name) => Err(StoreError::UnsupportedTable(format!(
                "{} already has a column {name}; choose another name for the source column",
                self.source.name
            ))),
            None => Ok(()),
        }
    }
}
