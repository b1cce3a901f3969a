//! Decides whether a table without a record is a captured table under a new name, a table to hold back, or a new table.
//! Reads only.

use std::collections::{BTreeMap, HashMap};

use rusqlite::Connection;

use super::Circumstances;
use crate::capture::common::declared::Survey;
use crate::capture::common::identity::{self, Hold};
use crate::capture::common::spec::{CaptureOptions, contains};
use crate::capture::common::table::{self, split_rejection};
use crate::capture::external::log::install::Schema;
use crate::capture::external::log::row::{self, Row};
use crate::capture::external::log::triggers;
use crate::capture::external::store::{self, READ, Record, State};
use crate::outbox::versions;
use crate::schema;
use crate::sqlite::error::{Result, Step};
use crate::sqlite::sql_text::quote;
use crate::sqlite::sql_value::OwnedValue;
use crate::sqlite::statements::CachedStatements;

const STEP: &str = "read a new table";

/// How many rows of a new table are compared with the hashes of a captured table.
const SAMPLE_ROWS: usize = 100;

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

/// How many rows of a new table were read, and how many of them have the id and the hash of a captured row.
#[derive(Clone, Copy, Debug, Default)]
struct Sample {
    rows: usize,
    equal: usize,
}

/// The records that no table has claimed, by the id of their capture.
pub(super) type Unmatched<'a> = HashMap<i64, &'a Record>;

impl<'a> Newcomers<'a> {
    fn is_gone(&self, record: &Record) -> bool {
        record.has_begun && !record.is_undeclared && !contains(self.tables, &record.table)
    }

    /// Returns the records of the tables that are gone, oldest first.
    fn gone(&self, unmatched: &Unmatched<'a>) -> Vec<(i64, &'a Record)> {
        let mut gone = Vec::from_iter(unmatched.iter().map(|(id, record)| (*id, *record)));
        gone.retain(|(_, record)| self.is_gone(record));
        gone.sort_by_key(|(id, _)| *id);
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
                let Sample { rows, equal } = self.sample(name, id, record)?;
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

    /// Compares the first rows of the table `name` with the hashes of `capture`. If the table lacks a captured column
    /// but has the same number of columns, the column at the same position is read instead, since it may have been
    /// renamed.
    fn sample(&self, name: &str, capture: i64, record: &Record) -> Result<Sample> {
        const HASHED: &str = "SELECT 1 FROM outboxd_log_rows WHERE capture = ?1 AND id = ?2 AND hash = ?3";
        let mut sample = Sample::default();
        let Some(layout) = self.state.layouts.get(&record.layout) else { return Ok(sample) };
        let current = self.columns(name);
        let former = &record.spec.columns;
        let column = |index| {
            let label = layout.label(index);
            let may_be_renamed = former.len() == current.len() && !contains(&current, label);
            let position = if may_be_renamed { former.iter().position(|column| column == label) } else { None };
            format!("x.{}", quote(position.map_or(label, |position| &current[position])))
        };
        let columns = Vec::from_iter((0..layout.width()).map(column));
        let sql = format!("SELECT {} FROM {} AS x NOT INDEXED LIMIT {SAMPLE_ROWS}", columns.join(", "), quote(name));
        // The migration may also have dropped a column.
        let Ok(mut select) = self.application.prepare(&sql) else { return Ok(sample) };
        let mut rows = select.query([]).step(STEP)?;
        // A row that cannot be read is no evidence, and must not stop the other tables.
        while let Ok(Some(found)) = rows.next() {
            let values = (0..layout.width()).map(|index| OwnedValue::from(found.get_ref_unwrap(index)));
            let Some(Row { id, hash, .. }) = Row::new(layout, values.collect()) else { continue };
            sample.rows += 1;
            sample.equal += usize::from(self.own.exists(HASHED, (capture, row::text(&id), hash)).step(READ)?);
        }
        Ok(sample)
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
            self.as_temporary(name, &columns)?,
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

    /// Holds back a new table that may be a vanished table under another name.
    fn as_successor(&self, name: &str, columns: &[String], unmatched: &Unmatched<'a>) -> Result<Option<Hold>> {
        if !self.is_new(name) {
            return Ok(None);
        }
        let mut candidates = Vec::new();
        for (id, record) in self.state.sorted_tables().into_iter().filter(|(_, record)| self.is_gone(record)) {
            // If the new table has been held as the temporary copy of a different table, it is not this record's table.
            let is_other = matches!(self.stored_hold(name), Some(Hold::Temporary { of }) if *of != record.table);
            let has_just_vanished = unmatched.contains_key(&id) && record.definition.is_some() && !is_other;
            let may_be_same = identity::may_be_same(&record.spec.columns, columns);
            let is_candidate = match identity::is_restricted(&record.spec) {
                true => may_be_same || has_just_vanished,
                false => may_be_same && has_just_vanished && self.was_in_use(id, record)?,
            };
            if is_candidate {
                candidates.push(record);
            }
        }
        let candidate = candidates.into_iter().min_by_key(|record| !identity::is_restricted(&record.spec));
        Ok(candidate.map(|record| Hold::successor(&record.table, &record.spec)))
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

    /// Holds back a new table that may be the temporary copy with which a migration rebuilds a captured table.
    fn as_temporary(&self, name: &str, columns: &[String]) -> Result<Option<Hold>> {
        if !self.is_new(name) || (self.given.is_permanent)(name) {
            return Ok(None);
        }
        for (id, record) in self.state.sorted_tables() {
            let exists = record.has_begun && contains(self.tables, &record.table);
            if !exists || !identity::are_similar(&record.spec.columns, columns) {
                continue;
            }
            if identity::looks_temporary(&record.table, &record.spec, name, columns)
                || self.sample(name, id, record)?.equal > 0
            {
                return Ok(Some(Hold::Temporary { of: record.table.clone() }));
            }
        }
        Ok(None)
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
