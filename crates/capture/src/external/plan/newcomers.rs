//! Decides whether a table without a record is a captured table under a new name, a table to hold back, or a new table.
//! Reads only.

use std::collections::BTreeMap;

use rusqlite::Connection;

use super::Circumstances;
use super::shared_rows::SharedRows;
use crate::common::declared::Survey;
use crate::common::identity::{self, Hold};
use crate::common::spec::{CaptureOptions, contains};
use crate::common::table::{self, split_rejection};
use crate::external::log::install::Schema;
use crate::external::log::triggers;
use crate::external::store::{self, Record, State};
use outboxd_store::outbox::versions;
use outboxd_store::schema;
use outboxd_store::sqlite::error::Result;

/// What is known about the tables that have no record.
pub(super) struct Newcomers<'a> {
    pub(super) application: &'a Connection,
    pub(super) own: &'a Connection,
    pub(super) schema: &'a Schema,
    pub(super) state: &'a State,
    pub(super) given: &'a Circumstances<'a>,
    /// The application's tables.
    pub(super) tables: &'a [String],
}

/// The records that no table has claimed, by the id of their capture.
pub(super) type Unmatched<'a> = BTreeMap<i64, &'a Record>;

impl<'a> Newcomers<'a> {
    fn is_gone(&self, record: &Record) -> bool {
        record.has_begun && !record.is_undeclared && !contains(self.tables, &record.table)
    }

    /// Returns the records of the tables that are gone, oldest first.
    fn gone(&self, unmatched: &Unmatched<'a>) -> Vec<(i64, &'a Record)> {
        let mut gone = Vec::from_iter(unmatched.iter().map(|(id, record)| (*id, *record)));
        gone.retain(|(_, record)| self.is_gone(record));
        gone
    }

    fn is_new(&self, name: &str) -> bool {
        Survey::is_new(self.state.survey.as_ref(), name)
    }

    fn stored_hold(&self, name: &str) -> Option<&'a Hold> {
        let held = &self.state.survey.as_ref()?.held;
        held.iter().find(|(table, _)| table.eq_ignore_ascii_case(name)).map(|(_, hold)| hold)
    }

    /// Returns the holds that an upgrade has caused. These holds outlast their tables, because a reset or a restore
    /// removes a table only for a while.
    pub(super) fn held_since_upgrade(&self) -> BTreeMap<String, Hold> {
        let mut held = self.state.survey.as_ref().map(|survey| survey.held.clone()).unwrap_or_default();
        held.retain(|table, hold| *hold == Hold::Upgrade && !hold.is_released(table, self.given.declarations));
        held
    }

    /// Returns the columns of a table. The list is empty for a virtual table whose module is missing.
    fn columns(&self, name: &str) -> Vec<String> {
        schema::columns(self.application, name).unwrap_or_default()
    }

    /// Returns the record of a vanished table if `name` is the same table under a new name. The evidence is either a
    /// rename that an earlier plan has noted, or rows that match the hashes of the vanished table.
    pub(super) fn recognize(&self, name: &str, unmatched: &Unmatched<'a>) -> Result<Option<(i64, &'a Record)>> {
        if let Some(Hold::Undeclared { of }) = self.stored_hold(name)
            && let Some((id, record)) = unmatched.iter().find(|(_, record)| record.table == *of)
            && !contains(self.tables, of)
        {
            return Ok(Some((*id, record)));
        }
        if !self.is_new(name) {
            return Ok(None);
        }
        let columns = self.columns(name);
        for (id, record) in self.gone(unmatched) {
            let is_same = if identity::are_similar(&record.spec.columns, &columns) {
                self.sample(name, id, record)?.equal > 0
            } else if record.definition.is_some() && record.spec.columns.len() == columns.len() {
                // The table has just vanished, and the same migration may have renamed its columns.
                let SharedRows { rows, equal, .. } = self.sample(name, id, record)?;
                rows > 0 && equal == rows
            } else {
                false
            };
            if is_same {
                return Ok(Some((id, record)));
            }
        }
        Ok(None)
    }

    /// Compares the first rows of the table `name` with the rows of `capture`.
    fn sample(&self, name: &str, capture: i64, record: &Record) -> Result<SharedRows> {
        let Some(layout) = self.state.layouts.get(&record.layout) else { return Ok(SharedRows::default()) };
        SharedRows::count(self.application, self.own, name, (capture, record), layout)
    }

    /// Returns the reason to hold back a declared table that was not [recognized](Self::recognize), if there is a
    /// reason.
    pub(super) fn hold(&self, name: &str, unmatched: &Unmatched<'a>) -> Result<Option<Hold>> {
        let lasting = self.stored_hold(name).filter(|hold| match hold {
            Hold::Upgrade => true,
            Hold::Successor { of, .. } => !contains(self.tables, of),
            Hold::Temporary { .. } | Hold::Undeclared { .. } => false,
        });
        let columns = self.columns(name);
        let holds = [
            lasting.cloned(),
            self.after_upgrade(name),
            self.as_successor(name, &columns, unmatched)?,
            self.after_takeover(name, &columns),
            self.as_temporary(name, &columns, unmatched)?,
        ];
        let mut holds = holds.into_iter().flatten();
        let Some(hold) = holds.find(|hold| !hold.is_released(name, self.given.declarations)) else { return Ok(None) };
        // If a table of this kind can never be captured, that reason is reported instead of the hold.
        let is_capturable = split_rejection(table::column_names(self.application, name))?.is_ok();
        if is_capturable { Ok(Some(hold)) } else { Ok(None) }
    }

    /// Holds back a table that an earlier release has skipped, so that an upgrade publishes nothing new.
    fn after_upgrade(&self, name: &str) -> Option<Hold> {
        let skipped = &self.state.survey.as_ref()?.skipped;
        let was_skipped = skipped.iter().any(|skipped| skipped.table.eq_ignore_ascii_case(name));
        if was_skipped && self.state.file.rules == 0 { Some(Hold::Upgrade) } else { None }
    }

    /// Holds back a new table that may be a vanished table under another name. Only the operator can end this hold, so
    /// similar columns are not enough: the table must have the vanished rows, or possibly a column that was left out.
    fn as_successor(&self, name: &str, columns: &[String], unmatched: &Unmatched<'a>) -> Result<Option<Hold>> {
        if !self.is_new(name) {
            return Ok(None);
        }
        let mut candidates = Vec::new();
        for (id, record) in self.state.sorted_tables().into_iter().filter(|(_, record)| self.is_gone(record)) {
            let has_just_vanished = self.has_just_vanished(name, id, unmatched);
            let may_be_same = identity::may_be_same(&record.spec.columns, columns);
            let is_candidate = if identity::is_restricted(&record.spec) {
                // The migration may have renamed all columns.
                let has_same_width = columns.len() == record.spec.columns.len();
                may_be_same || has_just_vanished && (has_same_width || table::has_rows(self.application, name)?)
            } else if may_be_same && has_just_vanished && self.was_in_use(id, record)? {
                identity::hides_columns(&record.spec) || self.sample(name, id, record)?.show_descent()
            } else {
                false
            };
            if is_candidate {
                candidates.push(record);
            }
        }
        let candidate = candidates.into_iter().min_by_key(|record| !identity::is_restricted(&record.spec));
        Ok(candidate.map(|record| Hold::successor(&record.table, &record.spec)))
    }

    /// Returns whether the table of `capture` has vanished in the migration that has created the table `name`.
    fn has_just_vanished(&self, name: &str, capture: i64, unmatched: &Unmatched<'a>) -> bool {
        let Some(record) = unmatched.get(&capture).filter(|record| self.is_gone(record)) else { return false };
        match self.stored_hold(name) {
            Some(Hold::Temporary { of, .. }) => *of == record.table,
            _ => record.definition.is_some(),
        }
    }

    /// Returns whether a table has had rows or events. If it has had neither, no consumer depends on its aggregate
    /// type.
    fn was_in_use(&self, capture: i64, record: &Record) -> Result<bool> {
        Ok(store::known_rows(self.own, capture)? > 0 || versions::exist(self.own, &record.spec.aggregate_type)?)
    }

    /// Holds back a table that has the triggers of a lost outbox and all columns in the allow-list of a missing table.
    /// The lost outbox may have known that the missing table was renamed to this table.
    fn after_takeover(&self, name: &str, columns: &[String]) -> Option<Hold> {
        if self.state.survey.is_some() || !self.schema.of(name).is_captured() {
            return None;
        }
        let fits = |options: &&CaptureOptions| {
            let has_all = |listed: &Vec<String>| listed.iter().all(|column| contains(columns, column));
            !contains(self.tables, &options.table) && options.columns.as_ref().is_some_and(has_all)
        };
        let options = self.given.declarations.options.iter().find(fits)?;
        let aggregate_type = options.aggregate_type.as_ref().unwrap_or(&options.table).clone();
        Some(Hold::Successor { of: options.table.clone(), aggregate_type, is_restricted: true })
    }

    /// Holds back a new table that may be the temporary copy with which a migration rebuilds a captured table. The hold
    /// ends with the migration, unless the table has a temporary name or may have a column that was left out.
    fn as_temporary(&self, name: &str, columns: &[String], unmatched: &Unmatched<'a>) -> Result<Option<Hold>> {
        if !self.is_new(name) || (self.given.is_permanent)(name) {
            return Ok(None);
        }
        let mut holds = Vec::new();
        for (id, record) in self.state.sorted_tables() {
            let Record { table, spec, .. } = record;
            let is_copy = if self.has_just_vanished(name, id, unmatched) {
                identity::may_be_same(&spec.columns, columns) && self.was_in_use(id, record)?
            } else if record.has_begun && contains(self.tables, table) && identity::are_similar(&spec.columns, columns)
            {
                identity::looks_temporary(table, spec, name, columns) || self.sample(name, id, record)?.equal > 0
            } else {
                false
            };
            if is_copy {
                let has_evidence = identity::has_temporary_name(table, name) || identity::hides_columns(spec);
                holds.push(Hold::Temporary { of: table.clone(), is_brief: !has_evidence });
            }
        }
        if self.given.is_schema_quiet {
            holds.retain(|hold| !hold.is_brief());
        }
        Ok(holds.into_iter().min_by_key(Hold::is_brief))
    }

    /// Returns the hold of a table that is not declared, if it was captured under another name.
    pub(super) fn undeclared(&self, name: &str, unmatched: &Unmatched<'a>) -> Option<Hold> {
        // If the former name is in use again, this table was moved aside and replaced, so its hold ends.
        let is_unreplaced = |hold: &&Hold| matches!(hold, Hold::Undeclared { of } if !contains(self.tables, of));
        let stored = self.stored_hold(name).filter(is_unreplaced);
        let has_triggers = |record: &Record| self.schema.of(name).has_trigger(&triggers::name("insert", &record.table));
        let renamed = self.gone(unmatched).into_iter().find(|(_, record)| has_triggers(record));
        let hold = stored.cloned().or(renamed.map(|(_, record)| Hold::Undeclared { of: record.table.clone() }));
        hold.filter(|hold| !hold.is_released(name, self.given.declarations))
    }
}
