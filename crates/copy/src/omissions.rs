//! What a comparison of a copy with its source leaves out.

use std::fmt;

use rusqlite::Connection;
use serde::Serialize;

use super::setup::TableDifference;
use super::{CopyOptions, CopyPlan, SchemaDifference, TableCopy, TableDdl};
use crate::handler::registry::{self, KnownColumns};
use outboxd_capture as capture;
use outboxd_capture::spec::contains;
use outboxd_store::sqlite::definition::TableDefinition;
use outboxd_store::sqlite::error::{Result, Step};
use outboxd_store::sqlite::sql_text::quote;
use outboxd_store::sqlite::statements::CachedStatements;
use outboxd_store::sqlite::values::text;

/// Something that `copy compare` has not compared, or that a copy does not receive.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(tag = "kind", rename_all = "snake_case")]
pub enum Omission {
    /// Captured tables that a copy made with `--table` does not have.
    UnselectedTables {
        tables: Vec<String>,
    },
    UncapturedTables {
        tables: Vec<String>,
    },
    /// Tables that only the copy has.
    CopyTables {
        tables: Vec<String>,
    },
    /// A captured table that cannot be copied, with the reason.
    SkippedTable {
        detail: String,
    },
    UnpublishedColumns {
        table: String,
        columns: Vec<String>,
    },
    /// Columns that only the copy has.
    CopyColumns {
        table: String,
        columns: Vec<String>,
    },
    /// The values of the source column other than the one that was compared.
    OtherSources {
        names: Vec<String>,
    },
}

impl fmt::Display for Omission {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        const NAMED_SOURCES: usize = 10;
        match self {
            Self::UnselectedTables { tables } => {
                write!(f, "tables that were not selected with --table for this copy: {}", tables.join(", "))
            }
            Self::UncapturedTables { tables } => write!(f, "tables that are not captured: {}", tables.join(", ")),
            Self::CopyTables { tables } => write!(f, "tables that only the copy has: {}", tables.join(", ")),
            Self::SkippedTable { detail } => f.write_str(detail),
            Self::UnpublishedColumns { table, columns } => {
                write!(f, "columns of {table} that are not published: {}", columns.join(", "))
            }
            Self::CopyColumns { table, columns } => {
                write!(f, "columns of {table} that only the copy has: {}", columns.join(", "))
            }
            Self::OtherSources { names } => {
                let (named, others) = names.split_at(names.len().min(NAMED_SOURCES));
                write!(f, "the rows of other sources: {}", named.join(", "))?;
                if others.is_empty() { Ok(()) } else { write!(f, " and {} more", others.len()) }
            }
        }
    }
}

fn unless_empty(names: Vec<String>) -> Option<Vec<String>> {
    Some(names).filter(|names| !names.is_empty())
}

impl CopyPlan {
    /// Takes out the tables that the copy was not made for, and returns everything that a comparison then leaves out,
    /// except the rows of other sources.
    pub fn narrow(
        &mut self,
        (source, outbox): (&Connection, &Connection),
        receiver: &Connection,
        options: &CopyOptions,
    ) -> Result<Vec<Omission>> {
        let mut omissions =
            Vec::from_iter(self.skipped.iter().cloned().map(|detail| Omission::SkippedTable { detail }));
        if options.tables.is_empty() {
            let mut uncaptured = capture::application_tables(source)?;
            let mut own = capture::application_tables(receiver)?;
            if registry::is_selection(receiver)? {
                let absent =
                    self.tables.extract_if(.., |table| !contains(&own, &table.target)).map(|table| table.source.name);
                omissions.extend(unless_empty(absent.collect()).map(|tables| Omission::UnselectedTables { tables }));
            }
            let tables = capture::list(outbox)?.into_iter().filter(|capture| capture.query.is_none());
            let captured = Vec::from_iter(tables.map(|capture| capture.table));
            let targets = Vec::from_iter(self.tables.iter().map(|table| table.target.clone()));
            own.retain(|name| !contains(&targets, name) && !contains(&uncaptured, name));
            uncaptured.retain(|name| !contains(&captured, name));
            omissions.extend(unless_empty(uncaptured).map(|tables| Omission::UncapturedTables { tables }));
            omissions.extend(unless_empty(own).map(|tables| Omission::CopyTables { tables }));
        }
        for table in &self.tables {
            omissions.extend(table.omitted_columns(source, receiver)?);
        }
        Ok(omissions)
    }

    /// Returns the columns that a copy does not receive, because they are excluded or withheld.
    pub fn unpublished_columns(&self, source: &Connection) -> Result<Vec<Omission>> {
        let mut omissions = Vec::new();
        for table in &self.tables {
            if let Some(columns) = unless_empty(table.unpublished_columns(source)?) {
                omissions.push(Omission::UnpublishedColumns { table: table.source.name.clone(), columns });
            }
        }
        Ok(omissions)
    }

    /// Returns the differences in the tables' definitions that keep the copy from becoming equal.
    pub fn obstacles(&self, source: &Connection, receiver: &Connection) -> Result<Vec<TableDifference>> {
        let mut found = Vec::new();
        for table in &self.tables {
            let Some(existing) = TableDefinition::read(receiver, &table.target)? else { continue };
            let known = KnownColumns::read(receiver, &table.target)?;
            let mut differences = TableDdl::generate(source, table)?.differences(&existing, &known)?;
            differences.retain(|difference| difference.prevents_equality());
            found.extend(
                differences.into_iter().map(|difference| TableDifference { table: table.target.clone(), difference }),
            );
        }
        Ok(found)
    }

    /// Returns the tables that leave out the events of `source`, because they copy another one.
    pub fn other_sources(&self, source: &str, receiver: &Connection) -> Result<Vec<TableDifference>> {
        let mut found = Vec::new();
        for table in self.tables.iter().filter(|table| table.source_column.is_none()) {
            let Some(source) = registry::other_source(receiver, &table.target, source)? else { continue };
            let difference = SchemaDifference::OtherSource { source };
            found.push(TableDifference { table: table.target.clone(), difference });
        }
        Ok(found)
    }
}

fn column_names(definition: TableDefinition) -> impl Iterator<Item = String> {
    definition.columns.into_iter().map(|column| column.name)
}

impl TableCopy {
    fn unpublished_columns(&self, source: &Connection) -> Result<Vec<String>> {
        let all = column_names(self.source_definition(source)?);
        Ok(all.filter(|name| self.source.label(name).is_none()).collect())
    }

    fn omitted_columns(&self, source: &Connection, receiver: &Connection) -> Result<impl Iterator<Item = Omission>> {
        let hidden = self.unpublished_columns(source)?;
        let mut own = Vec::from_iter(TableDefinition::read(receiver, &self.target)?.into_iter().flat_map(column_names));
        let compared = self.source.columns.iter().map(|(_, label)| label).chain(&self.source_column).chain(&hidden);
        own.retain(|name| !compared.clone().any(|known| known.eq_ignore_ascii_case(name)));
        let hidden = unless_empty(hidden)
            .map(|columns| Omission::UnpublishedColumns { table: self.source.name.clone(), columns });
        let own = unless_empty(own).map(|columns| Omission::CopyColumns { table: self.target.clone(), columns });
        Ok(hidden.into_iter().chain(own))
    }

    /// Returns the values that the source column has in the copy, each with the sources that have sent it.
    pub fn source_names(&self, receiver: &Connection) -> Result<Vec<(String, Vec<String>)>> {
        let definition = TableDefinition::read(receiver, &self.target)?;
        let has_column = |column: &&String| definition.as_ref().is_some_and(|table| table.column(column).is_some());
        let Some(column) = self.source_column.as_ref().filter(has_column) else { return Ok(Vec::new()) };
        let sql = format!("SELECT DISTINCT {} FROM {}", quote(column), quote(&self.target));
        let names =
            receiver.fetch_all(&sql, [], |row| Ok(text(row, 0)?.into_owned())).step("list the sources of a copy")?;
        names
            .into_iter()
            .map(|name| registry::sources_of(receiver, &self.target, &name).map(|ids| (name, ids)))
            .collect()
    }
}
