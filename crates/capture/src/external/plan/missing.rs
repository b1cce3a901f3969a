//! Handles the declarations and the records for which the application's file has no declared table.

use rusqlite::Connection;

use super::Planner;
use crate::common::declared::{IS_VIEW, SkippedTable};
use crate::common::spec::contains;
use crate::common::{identity, table};
use crate::external::log::emit_table::EmitTable;
use crate::external::notice::Notice;
use crate::external::store::{self, Record};
use outboxd_store::schema::emit_table::NAME as EMIT_TABLE;
use outboxd_store::sqlite::error::Result;

impl Planner<'_> {
    /// Reports each table that is declared by name but does not exist. If the table was renamed, the report gives its
    /// new name.
    pub(super) fn report_missing(&mut self) -> Result<()> {
        let declarations = self.given.declarations;
        for mut missing in declarations.missing(self.conn, self.tables)? {
            if self.held.values().any(|hold| hold.explains_absence_of(&missing.table)) {
                continue;
            }
            if missing.table.eq_ignore_ascii_case(EMIT_TABLE) && self.schema.emit_table != EmitTable::Missing {
                if !declarations.has_options(EMIT_TABLE) {
                    continue;
                }
                missing.reason =
                    "its rows are sent as they are, so no option applies; remove its [[capture.table]]".into();
            }
            let aggregate_type = declarations.options_of(&missing.table).and_then(|options| options.aggregate_type);
            let aggregate_type = aggregate_type.as_ref().unwrap_or(&missing.table);
            let records = self.captures.iter().map(|capture| &capture.record);
            let mut records = records.filter(|record| contains(self.tables, &record.table));
            if let Some(Record { table, .. }) = records.find(|record| record.spec.aggregate_type == *aggregate_type) {
                missing.reason = match declarations.has_options(table) {
                    true => format!("it was renamed to {table}, which has its own options; remove this declaration"),
                    false => format!(
                        "it is now {table}, to which this declaration still applies; put that name in the configuration"
                    ),
                };
            }
            self.skipped.push(missing);
        }
        Ok(())
    }

    /// Keeps or removes the records of the tables that are gone or undeclared.
    pub(super) fn retire_unmatched(&mut self, own: &Connection) -> Result<()> {
        for (id, record) in std::mem::take(&mut self.unmatched) {
            // A table may come back or be declared again, and is then compared with its old hashes.
            let has_hashes = store::known_rows(own, id)? > 0;
            let was_captured_and_exists = record.has_begun && contains(self.tables, &record.table);
            let has_state = has_hashes || identity::hides_columns(&record.spec) || was_captured_and_exists;
            let is_undeclared = self.given.declarations.options_of(&record.table).is_none();
            let is_reported = self.given.declarations.is_named(&record.table);
            if record.has_begun && !is_undeclared && !is_reported && table::is_view(self.conn, &record.table)? {
                self.skipped.push(SkippedTable::problem(&record.table, IS_VIEW.into()));
            }
            if has_state {
                self.keep(id, Record { definition: None, is_undeclared, ..record.clone() });
            } else {
                self.removed.push(id);
            }
            if !record.is_undeclared && (is_undeclared || !has_state) {
                self.notices.push(Notice::Removed { table: record.table.clone() });
            }
        }
        Ok(())
    }
}
