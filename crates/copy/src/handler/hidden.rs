//! Clears the values that a source no longer sends, so that a row never mixes an old value with newer ones.
//!
//! | The column | The copy stores |
//! |---|---|
//! | is in the event's `omitted` | NULL |
//! | was published, and the event lacks it | NULL during a resync. Until then, the copy reports the column. |
//! | was never published | its own value |
//!
//! A column that does not allow NULL keeps its value, and the copy reports it. So does a former column in a table that
//! this database [writes too](super::own), because the values may be the application's. A former column that another
//! source still publishes in the same rows belongs to that source.

use rusqlite::Connection;

use super::arrival::Arrival;
use super::change::Row;
use super::divergence::Divergence;
use super::own;
use super::plan::WritePlan;
use super::state::{CopiedTable, OWN_CHANGES};
use super::target::{TargetColumn, TargetTable};
use outboxd_capture::secrets::rows::is_secret_name;
use outboxd_capture::secrets::values::contains_secret;
use outboxd_capture::spec::contains;
use outboxd_inbox::handlers::HandlerError;
use outboxd_store::sqlite::sql_text::quote;
use outboxd_store::sqlite::sql_value::{OwnedValue, SqlValue};
use outboxd_store::sqlite::statements::CachedStatements;

type Result<T> = std::result::Result<T, HandlerError>;

/// The state of a row before an event is applied to it.
pub(super) struct StoredRow<'a> {
    pub(super) arrival: &'a Arrival<'a>,
    pub(super) copy: &'a CopiedTable,
    pub(super) plan: &'a WritePlan,
    /// The row's columns if it is displaced.
    pub(super) displaced: &'a [(String, OwnedValue)],
}

/// Who else has a claim to the values in a column that a source no longer publishes.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Claim {
    None,
    /// This database writes and publishes the column, so the values may be the application's or the source's.
    Shared,
    /// Another source publishes the column, or this database writes it and hides it too.
    Other,
}

impl Claim {
    fn read(conn: &Connection, copy: &CopiedTable, column: &str) -> Result<Self> {
        const OTHERS: &str = "table_name = ?1 AND label = ?2 AND id <> ?3 AND (has_events OR aggregate_type = ?4)";
        let mut claim = Self::None;
        for other in CopiedTable::select(conn, OTHERS, (&copy.table, &copy.label, copy.id, OWN_CHANGES))? {
            let is_own = other.aggregate_type == OWN_CHANGES;
            let is_published = other.shape.as_ref().is_some_and(|shape| contains(&shape.columns, column));
            let is_theirs = if is_own { contains(&other.former_columns, column) } else { is_published };
            if is_theirs {
                return Ok(Self::Other);
            }
            if is_own {
                claim = Self::Shared;
            }
        }
        Ok(claim)
    }
}

impl StoredRow<'_> {
    /// Gives the row of an event a value for each column that its source hides.
    pub(super) fn complete(&self, row: &mut Row<'_>) -> Result<()> {
        let Self { arrival, copy, plan, .. } = *self;
        if plan.table.has_capture {
            for column in own::hidden_columns(arrival, &plan.table, row)? {
                self.keep(row, &column)?;
            }
        }
        for name in row.omitted.clone() {
            let Some(column) = self.unwritten_column(row, &name) else { continue };
            if plan.table.has_capture && self.has_secret(row, column)? {
                self.keep_secret(row, column)?;
            } else {
                self.clear(row, column)?;
            }
        }
        let is_resynced = copy.active_at.is_some() && !arrival.precedes_resync(copy);
        if is_resynced {
            self.clear_former_columns(row)?;
        }
        Ok(())
    }

    fn clear_former_columns(&self, row: &mut Row<'_>) -> Result<()> {
        let Self { arrival, copy, .. } = *self;
        for name in &copy.former_columns {
            let Some(column) = self.unwritten_column(row, name) else { continue };
            match Claim::read(arrival.tx, copy, name)? {
                Claim::None => self.clear(row, column)?,
                Claim::Shared if self.has_value(row, column)? => {
                    arrival.diverge(copy, Divergence::SharedColumn { column: column.name.clone() })?;
                }
                Claim::Shared | Claim::Other => {}
            }
        }
        Ok(())
    }

    /// Returns a column that the table stores, unless the row has a value for it.
    fn unwritten_column(&self, row: &Row<'_>, name: &str) -> Option<&TargetColumn> {
        self.plan.table.stored_column(name).filter(|_| row.position(name).is_none())
    }

    fn clear(&self, row: &mut Row<'_>, column: &TargetColumn) -> Result<()> {
        if column.allows_null {
            row.set(&column.name, SqlValue::Null);
            return Ok(());
        }
        if self.has_value(row, column)? {
            self.arrival.diverge(self.copy, Divergence::NotNullColumn { column: column.name.clone() })?;
        }
        self.keep(row, &column.name)
    }

    /// A secret in a table that is captured here may be the application's, although no event has shown that yet.
    fn keep_secret(&self, row: &mut Row<'_>, column: &TargetColumn) -> Result<()> {
        if Claim::read(self.arrival.tx, self.copy, &column.name)? == Claim::None {
            self.arrival.diverge(self.copy, Divergence::SharedColumn { column: column.name.clone() })?;
        }
        self.keep(row, &column.name)
    }

    /// Gives the row the value that is stored, if the row exists.
    fn keep(&self, row: &mut Row<'_>, name: &str) -> Result<()> {
        let Some(column) = self.plan.table.stored_column(name) else { return Ok(()) };
        let Some(stored) = self.value(row, column)? else { return Ok(()) };
        row.set(name, stored);
        // The source has computed its generated columns from another value.
        if !contains(&row.omitted, name) {
            row.omitted.push(name.into());
        }
        Ok(())
    }

    /// Returns `None` if the copy does not have the row.
    fn value(&self, row: &Row<'_>, column: &TargetColumn) -> Result<Option<OwnedValue>> {
        match self.displaced.iter().find(|(name, _)| name.eq_ignore_ascii_case(&column.name)) {
            Some((_, value)) => Ok(Some(value.clone())),
            None => Ok(self.plan.stored_value(self.arrival.tx, row, column)?),
        }
    }

    /// Returns whether the form of a stored value, or the name of its row, shows that it is a secret.
    ///
    /// Any column may hold the name, because only the capture knows which one does after a migration. The stored row
    /// counts, since the event lacks a name that is excluded.
    fn has_secret(&self, row: &Row<'_>, column: &TargetColumn) -> Result<bool> {
        let Some(stored) = self.value(row, column)?.filter(|value| *value != SqlValue::Null) else { return Ok(false) };
        if stored.as_value().as_bytes().is_ok_and(contains_secret) {
            return Ok(true);
        }
        for other in self.plan.table.columns.iter().filter(|other| other.name != column.name) {
            if self.value(row, other)?.is_some_and(|name| is_secret_name(name.as_value())) {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Returns whether the stored value is neither NULL nor the column's default.
    fn has_value(&self, row: &Row<'_>, column: &TargetColumn) -> Result<bool> {
        let Some(stored) = self.value(row, column)? else { return Ok(false) };
        Ok(stored != SqlValue::Null && stored != column.default_value(self.arrival.tx))
    }
}

/// Returns a divergence if the source's rows have values in one of the columns that it has stopped publishing.
pub(super) fn find_stale_column<'a>(
    conn: &Connection,
    copy: &CopiedTable,
    table: &TargetTable,
    vanished: impl IntoIterator<Item = &'a String>,
) -> Result<Option<Divergence>> {
    let source_column = copy.source_column.as_deref().and_then(|name| table.stored_column(name));
    let of_source = source_column.map_or("?1 IS NOT NULL".into(), |column| format!("{} = ?1", quote(&column.name)));
    for column in vanished.into_iter().filter_map(|name| table.stored_column(name)) {
        let name = quote(&column.name);
        let sql = format!("SELECT 1 FROM main.{} WHERE {of_source} AND {name} IS NOT NULL", quote(&table.name));
        if Claim::read(conn, copy, &column.name)? != Claim::Other && conn.exists(&sql, [&copy.label])? {
            return Ok(Some(Divergence::FormerColumn { column: column.name.clone() }));
        }
    }
    Ok(None)
}
