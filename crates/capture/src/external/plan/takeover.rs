//! Finds the columns that an earlier outbox did not publish, and the changes that it has left in the log. Its records
//! are lost, but its triggers remain.
//!
//! A plan drops the triggers of a table that it does not capture. The survey keeps what they showed, until the table
//! gets a record.

use std::collections::BTreeMap;

use super::{Capture, Planner};
use crate::common::declared::EarlierColumns;
use crate::common::spec::{CaptureOptions, contains};
use crate::common::table;
use crate::external::changes::inherited::{self, KeySource};
use crate::external::log::layout::Layout;
use crate::external::log::triggers::sample_triggers;
use crate::external::store::Record;
use crate::external::store::comparison::{Comparison, Purpose};
use outboxd_store::sqlite::error::Result;

/// A table whose logged changes name the rows of a capture.
struct KeyTable<'a> {
    name: &'a str,
    /// The layout that this plan gives the table.
    layout: i64,
    /// The columns that make up the capture's key.
    key: &'a [String],
}

impl<'a> KeyTable<'a> {
    /// For a query, this is the table that supplies the documents' key. Only the read sets, which are lost, could say
    /// which documents a change of another table has affected.
    fn of(record: &'a Record) -> Option<Self> {
        let Some(query) = &record.query else {
            return Some(Self { name: &record.table, layout: record.layout, key: &record.spec.key });
        };
        let input = query.inputs.iter().find(|input| input.document_key == input.key)?;
        Some(Self { name: &input.table, layout: input.layout, key: &input.key })
    }
}

fn is_same_key(one: &[String], other: &[String]) -> bool {
    one.len() == other.len() && one.iter().zip(other).all(|(one, other)| one.eq_ignore_ascii_case(other))
}

impl Planner<'_> {
    /// Returns where a takeover finds the keys of the rows that have changed. Plans a backfill for a table whose changes
    /// were logged under another key.
    ///
    /// A capture that has begun is left out, because its hashes show what has changed.
    pub(super) fn inherit_log(&mut self) -> Result<Vec<KeySource>> {
        let mut sources = Vec::new();
        if !self.given.is_takeover {
            return Ok(sources);
        }
        for Capture { record, layout, comparison, .. } in &mut self.captures {
            if record.has_begun || layout.is_none() {
                continue;
            }
            let Some(table) = KeyTable::of(record) else { continue };
            let aggregate_type = &record.spec.aggregate_type;
            let source =
                |layout| KeySource { layout, key_len: table.key.len(), aggregate_type: aggregate_type.clone() };
            // A table that was rebuilt has lost its triggers, but gets the same layout again.
            sources.push(source(table.layout));
            let Some((logged, key)) = self.schema.of(table.name).logged_key() else { continue };
            if logged == table.layout {
                continue;
            }
            if is_same_key(&key, table.key) {
                sources.push(source(logged));
            } else if record.query.is_none() && inherited::has_changes(self.conn, logged)? {
                *comparison = Some(Comparison::begin(Purpose::Baseline { backfill: true }, None));
            }
        }
        Ok(sources)
    }

    /// Returns the columns to withhold from a table when it is first captured or read by a query.
    pub(super) fn left_out_by_triggers(&self, name: &str, options: &CaptureOptions) -> Result<Vec<String>> {
        let Some(EarlierColumns { all, mut left_out }) = self.earlier_columns(name)? else { return Ok(Vec::new()) };
        let current = table::column_names(self.conn, name)?;
        // A column that was added since is judged like any new column.
        let has_exclusions = options.exclude.as_ref().is_some_and(|names| !names.is_empty());
        let hidden_has_vanished = left_out.iter().any(|column| !contains(&current, column));
        if has_exclusions || hidden_has_vanished {
            left_out.extend(current.into_iter().filter(|column| !contains(&all, column)));
        }
        Ok(left_out)
    }

    /// Returns what the next survey must remember about the tables that the plan gives no record.
    pub(super) fn remaining_earlier_columns(&self) -> Result<BTreeMap<String, EarlierColumns>> {
        let has_record = |name: &&String| self.captures.iter().any(|capture| capture.record.table == **name);
        let mut remaining = BTreeMap::new();
        for name in self.tables.iter().filter(|name| !has_record(name)) {
            remaining.extend(self.earlier_columns(name)?.map(|columns| (name.clone(), columns)));
        }
        Ok(remaining)
    }

    /// Returns `None` unless another outbox has captured the table, and has left out a column.
    fn earlier_columns(&self, name: &str) -> Result<Option<EarlierColumns>> {
        if self.state.table_records().any(|(_, record)| record.table.eq_ignore_ascii_case(name)) {
            return Ok(None);
        }
        let objects = self.schema.of(name);
        let left_out = objects.unlogged_columns();
        let is_own = || self.state.layouts.values().any(|layout| objects.has_layout(layout));
        if left_out.is_empty() || is_own() || self.logs_only_key(name)? {
            return Ok(self.state.survey.as_ref().and_then(|survey| survey.earlier_columns.get(name)).cloned());
        }
        let all = objects.renamed_columns().into_iter().map(|(_, latest)| latest).collect();
        Ok(Some(EarlierColumns { all, left_out }))
    }

    /// The triggers of a table that only queries read log no values, whatever is hidden.
    fn logs_only_key(&self, name: &str) -> Result<bool> {
        let objects = self.schema.of(name);
        let Ok(mut plan) = table::split_rejection(table::plan_for_key(self.conn, name, sample_triggers))? else {
            return Ok(false);
        };
        plan.table = objects.original_name().unwrap_or(name).into();
        Ok(objects.has_layout(&Layout::of(&plan, false)))
    }
}
