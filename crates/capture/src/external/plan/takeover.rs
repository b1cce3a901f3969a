//! Finds the columns that an earlier outbox did not publish. Its records are lost, but its triggers remain.

use super::Planner;
use crate::common::spec::{CaptureOptions, contains};
use crate::common::table;
use crate::external::log::layout::Layout;
use crate::external::log::triggers::sample_triggers;
use outboxd_store::sqlite::error::Result;

impl Planner<'_> {
    /// Returns the columns to withhold from a table that has no record, because the table's triggers do not log them.
    pub(super) fn left_out_by_triggers(&self, name: &str, options: &CaptureOptions) -> Result<Vec<String>> {
        let objects = self.schema.of(name);
        if !objects.is_captured() {
            return Ok(Vec::new());
        }
        // The triggers of a table that only queries read log no values, whatever is hidden.
        let key_only = table::split_rejection(table::plan_for_key(self.conn, name, sample_triggers))?;
        if key_only.is_ok_and(|plan| objects.has_layout(&Layout::of(&plan, false))) {
            return Ok(Vec::new());
        }
        let mut left_out = objects.unlogged_columns();
        let tracked = Vec::from_iter(objects.renamed_columns().into_iter().map(|(_, latest)| latest));
        let current = table::column_names(self.conn, name)?;
        // A column that was added since is judged like any new column.
        let has_exclusions = options.exclude.as_ref().is_some_and(|names| !names.is_empty());
        let hidden_has_vanished = left_out.iter().any(|column| !contains(&current, column));
        if !tracked.is_empty() && (has_exclusions || hidden_has_vanished) {
            left_out.extend(current.into_iter().filter(|column| !contains(&tracked, column)));
        }
        Ok(left_out)
    }
}
