//! Matches each declared table with its record, and applies the table's options to its current columns.

use super::{Planner, renames, shared_rows};
use crate::common::columns::{self, ColumnPolicy};
use crate::common::declared::{CaptureSetup, SkippedTable};
use crate::common::identity::{self, Hold};
use crate::common::plan::TriggerPlan;
use crate::common::secrets::{SecretRules, harmless, related, rows};
use crate::common::spec::{CaptureOptions, CaptureSpec, contains};
use crate::common::table::{self, split_rejection};
use crate::common::{derived, fallback_key};
use crate::external::changes::compare::Scanner;
use crate::external::log::triggers::{self, sample_triggers};
use crate::external::store::comparison::{Comparison, Purpose};
use crate::external::store::{self, Record};
use outboxd_store::outbox::versions;
use outboxd_store::sqlite::error::{Result, StoreError};
use outboxd_store::suggest;

impl<'a> Planner<'a> {
    /// Finds the existing record of a table. The first choice is the record with the table's name. The second is the
    /// record of a vanished table whose triggers are on this table, as after a rename. The third is the record of a
    /// vanished or undeclared table that had the aggregate type which this table asks for.
    pub(super) fn previous(&self, name: &str, options: &CaptureOptions) -> Option<(i64, &'a Record)> {
        let find = |matches: &dyn Fn(&Record) -> bool| {
            self.unmatched.iter().find(|(_, record)| matches(record)).map(|(id, record)| (*id, *record))
        };
        let is_gone = |record: &Record| !contains(self.tables, &record.table);
        let has_left = |record: &Record| is_gone(record) || self.given.declarations.options_of(&record.table).is_none();
        let has_triggers = |record: &Record| self.schema.of(name).has_trigger(&triggers::name("insert", &record.table));
        let aggregate_type = options.aggregate_type.as_deref().unwrap_or(name);
        find(&|record| record.table.eq_ignore_ascii_case(name))
            .or_else(|| find(&|record| is_gone(record) && has_triggers(record)))
            .or_else(|| find(&|record| has_left(record) && record.spec.aggregate_type == aggregate_type))
    }

    /// Plans one declared table, which is captured, held back, deferred or skipped.
    pub(super) fn add(&mut self, name: &str, options: &CaptureOptions) -> Result<()> {
        self.end_capture_to_take_type(name, options);
        let previous = match self.previous(name, options) {
            None => self.newcomers.recognize(name, &self.unmatched)?,
            known => known,
        };
        if let Some((id, _)) = previous {
            self.unmatched.remove(&id);
        } else if let Some(hold) = self.newcomers.hold(name, &self.unmatched)? {
            self.hold(name, hold);
            return Ok(());
        }
        if self.is_changing(name, previous.map(|(_, record)| record)) {
            self.defer(name);
            if let Some((id, record)) = previous {
                self.keep(id, record.clone());
            }
            return Ok(());
        }
        let followed =
            previous.map(|(_, record)| self.follow(name, &record.spec, previous, self.secret_rules(name))).transpose();
        let followed = split_rejection(followed)?.unwrap_or_default();
        let has_begun = previous.is_some_and(|(_, record)| record.has_begun);
        let needs_new_key = previous.is_some_and(|(_, record)| record.needs_new_key);
        let mut wanted = followed.clone();
        if needs_new_key && let Some(spec) = &mut wanted {
            fallback_key::replace(self.conn, name, spec)?;
        }
        let Some((spec, plan)) = self.resolve_or_skip(name, options, wanted.as_ref(), has_begun)? else {
            // The triggers will be dropped, so the record must keep the column renames that the triggers have tracked.
            if let Some((id, record)) = previous {
                let spec = followed.unwrap_or_else(|| record.spec.clone());
                self.keep(id, Record { spec, definition: None, ..record.clone() });
            }
            return Ok(());
        };
        self.report_lost_columns(name, &spec);
        let changes_key = followed.is_some_and(|followed| followed.key != spec.key);
        match previous {
            Some((id, record)) if record.spec.aggregate_type != spec.aggregate_type => {
                self.removed.push(id);
                self.capture(None, spec, &plan, changes_key);
            }
            Some((id, _)) if needs_new_key && changes_key && self.has_only_baseline(id, &spec)? => {
                self.restart_with_backfill(id, spec, &plan);
            }
            _ => self.capture(previous, spec, &plan, changes_key),
        }
        Ok(())
    }

    /// Returns whether a capture has hashes, but no row has had an event.
    fn has_only_baseline(&self, id: i64, spec: &CaptureSpec) -> Result<bool> {
        let own = self.newcomers.own;
        Ok(store::known_rows(own, id)? > 0 && !versions::exist(own, &spec.aggregate_type)?)
    }

    /// Replaces a capture whose ids no receiver knows, so that the old ids get no `deleted` events. Under the new key,
    /// old rows cannot be distinguished from new rows, so every row gets a `snapshot` event.
    fn restart_with_backfill(&mut self, id: i64, spec: CaptureSpec, plan: &TriggerPlan) {
        self.removed.push(id);
        self.capture(None, spec, plan, true);
        if let Some(capture) = self.captures.last_mut() {
            capture.comparison = Some(Comparison::begin(Purpose::Baseline { backfill: true }, None));
        }
    }

    /// Ends a table's own capture if the table is declared with the aggregate type of a vanished table. The table then
    /// continues the capture of the vanished table.
    fn end_capture_to_take_type(&mut self, name: &str, options: &CaptureOptions) {
        let Some(wanted) = &options.aggregate_type else { return };
        let is_free = |record: &&Record| record.spec.aggregate_type == *wanted && !contains(self.tables, &record.table);
        let own = self.unmatched.iter().find(|(_, record)| record.table.eq_ignore_ascii_case(name));
        if let Some((&id, _)) = own
            && self.unmatched.values().any(is_free)
        {
            self.unmatched.remove(&id);
            self.removed.push(id);
        }
    }

    /// Leaves a table to a later plan. If the table is being skipped, it stays reported until that plan.
    fn defer(&mut self, name: &str) {
        self.deferred.push(name.into());
        let reported = self.state.survey.iter().flat_map(|survey| &survey.skipped);
        self.skipped.extend(reported.filter(|skipped| skipped.table == name).cloned());
    }

    pub(super) fn hold(&mut self, name: &str, hold: Hold) {
        self.skipped.push(hold.describe(name));
        self.held.insert(name.into(), hold);
    }

    /// Returns whether a table may be in the middle of a migration.
    fn is_changing(&self, name: &str, record: Option<&Record>) -> bool {
        let is_unchanged = record.is_some_and(|record| record.definition == self.schema.definition(name));
        let is_captured = record.is_some_and(|record| record.has_begun);
        !is_unchanged && !(self.given.is_stable)(name, is_captured)
    }

    /// Applies a table's options, and records the table as skipped if they cannot be applied. A mistake in new options
    /// does not end a capture, so in that case the result comes from the options that were last applied.
    fn resolve_or_skip(
        &mut self,
        name: &str,
        options: &CaptureOptions,
        previous: Option<&CaptureSpec>,
        has_begun: bool,
    ) -> Result<Option<(CaptureSpec, TriggerPlan)>> {
        let rules = self.secret_rules(name);
        match split_rejection(self.resolve(name, options, previous, rules))? {
            Ok(resolved) => return Ok(Some(resolved)),
            Err(reason) => {
                let mut skipped = self.given.declarations.skip(name, reason);
                skipped.is_problem |= has_begun;
                // If a renamed table still uses this name as its aggregate type, consumers mistake its events for
                // events of the skipped table.
                skipped.is_problem |=
                    self.state.records.values().any(|other| other.spec.aggregate_type == name && other.table != name);
                if rules == SecretRules::Former && self.resolve(name, options, previous, SecretRules::Current).is_ok() {
                    skipped.mark_as_held_since_upgrade();
                }
                self.skipped.push(skipped);
            }
        }
        match previous.and_then(|spec| spec.declared.as_deref()) {
            Some(applied) if applied != options => {
                Ok(split_rejection(self.resolve(name, applied, previous, rules))?.ok())
            }
            _ => Ok(None),
        }
    }

    /// Returns `spec` updated for the columns that were added, dropped or renamed in its table. `capture` is the
    /// capture that has hashes of the table's rows, if there is one.
    pub(super) fn follow(
        &self,
        name: &str,
        spec: &CaptureSpec,
        capture: Option<(i64, &Record)>,
        rules: SecretRules,
    ) -> Result<CaptureSpec> {
        let objects = self.schema.of(name);
        let renamed = objects.renamed_columns();
        let last_name =
            |column: &String| renamed.iter().find(|(old, _)| old == column).map_or(column, |(_, new)| new).clone();
        let last_names = Vec::from_iter(spec.columns.iter().map(last_name));
        let is_rebuilt = self.state.cursor.follows_log() && !objects.is_captured();
        let current = table::column_names(self.conn, name)?;
        let mut suspects = related::after_migration(self.conn, name, spec, &current, rules)?;
        // A table that is gone may have been renamed to this table.
        for gone in self.state.records.values().filter(|other| identity::is_restricted(&other.spec)) {
            if !contains(self.tables, &gone.table) {
                suspects.extend(identity::hidden_by(&gone.spec, &current));
            }
        }
        let policy = ColumnPolicy {
            publishes_changes: spec.follow || is_rebuilt,
            generated: &derived::inputs(self.conn, name)?,
            primary_key: &table::primary_key(self.conn, name)?,
            harmless: &harmless::columns(self.conn, name, spec, rules)?,
            suspects: &suspects,
        };
        let (mut followed, _) = columns::follow(spec, name, &current, &last_names, policy);
        if !self.state.cursor.follows_log() {
            let mut suspects = renames::possibly_hidden(spec, &current);
            for column in renames::possibly_replaced(spec, &current) {
                if followed.publishes(&column) && !self.has_kept_values(name, capture, &column)? {
                    suspects.push(column);
                }
            }
            for column in suspects {
                if followed.publishes(&column) {
                    followed.withheld.push(column);
                }
            }
        }
        for column in rows::about_to_be_withheld(&followed) {
            followed.withhold(&column);
        }
        followed.withhold_generated();
        Ok(followed)
    }

    /// Returns whether the stored rows of a capture show that `column` is still the column that they were read from.
    fn has_kept_values(&self, name: &str, capture: Option<(i64, &Record)>, column: &str) -> Result<bool> {
        let Some((id, record)) = capture else { return Ok(false) };
        let Some(layout) = self.state.layouts.get(&record.layout) else { return Ok(false) };
        shared_rows::has_kept_values(self.conn, self.newcomers.own, name, (id, record), layout, column)
    }

    /// Applies a table's options, and checks that the table can be captured.
    fn resolve(
        &self,
        name: &str,
        options: &CaptureOptions,
        previous: Option<&CaptureSpec>,
        rules: SecretRules,
    ) -> Result<(CaptureSpec, TriggerPlan)> {
        if self.schema.of(name).has_inline_capture() {
            return Err(StoreError::UnsupportedTable(format!(
                "it already has an inline capture; to switch to the external setup, stop the application, let the \
                 outbox in the application's file drain, and run `{}`",
                suggest!(CaptureRemove, "--database", self.state.file.path.display(), name)
            )));
        }
        let others = Vec::from_iter(self.state.records.values().map(|record| &record.spec));
        let left_out = if previous.is_none() { self.left_out_by_triggers(name, options)? } else { Vec::new() };
        let setup = CaptureSetup { external: Some(&others), rules, left_out: &left_out };
        let (spec, plan) =
            self.given.declarations.resolve(self.conn, name, options, previous, setup, sample_triggers)?;
        let records = self.captures.iter().map(|capture| &capture.record).chain(self.unmatched.values().copied());
        if let Some(other) = records.into_iter().find(|other| other.spec.aggregate_type == spec.aggregate_type) {
            return Err(StoreError::UnsupportedTable(format!(
                "the type {} is already used by the captured table {}; set another type in a [[capture.table]] with name \
                 = {name:?}",
                spec.aggregate_type, other.table
            )));
        }
        let aggregate_type = &spec.aggregate_type;
        if self.given.declarations.query(aggregate_type).is_some() && self.previous_query(aggregate_type).is_some() {
            return Err(StoreError::UnsupportedTable(format!(
                "the type {aggregate_type} is already used by a query; set another type in a [[capture.table]] with name = {name:?}"
            )));
        }
        if !self.state.file.is_read_only() {
            triggers::check_width(&plan, self.state.file.has_long_names)?;
        }
        Scanner::new(self.conn, plan.clone())?;
        Ok((spec, plan))
    }

    /// Reports the columns of an allow-list that are missing from the table. A rebuild may have renamed them, and
    /// nothing else would show that their values are not sent.
    fn report_lost_columns(&mut self, name: &str, spec: &CaptureSpec) {
        let lost =
            Vec::from_iter(spec.allow_list.iter().flatten().filter(|listed| !contains(&spec.columns, listed)).cloned());
        let has_unlisted = spec.columns.iter().any(|column| !spec.publishes(column));
        if !lost.is_empty() && has_unlisted {
            let reason = format!("it no longer has {}; correct `columns` in its [[capture.table]]", lost.join(", "));
            self.skipped.push(SkippedTable::problem(name, reason));
        }
    }
}
