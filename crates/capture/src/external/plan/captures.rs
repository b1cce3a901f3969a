//! Adds the capture of one table to a plan: its new record, its triggers, its notices and its comparison.

use std::sync::Arc;

use super::{Capture, Planner};
use crate::common::declared::Survey;
use crate::common::plan::TriggerPlan;
use crate::common::secrets::rows;
use crate::common::spec::{CaptureSpec, contains};
use crate::external::log::layout::Layout;
use crate::external::log::triggers;
use crate::external::notice::Notice;
use crate::external::store::comparison::{Comparison, Priority, Purpose, Repair};
use crate::external::store::event_kind::EventKind;
use crate::external::store::{RULES, Record};

impl Planner<'_> {
    /// Keeps a capture whose triggers are not updated.
    pub(super) fn keep(&mut self, id: i64, record: Record) {
        let unfinished = self.state.comparison(id);
        let comparison = if self.given.has_gap {
            let repair = Repair { has_gap: record.has_begun, ..Repair::default() };
            Some(Comparison::begin(Purpose::Repair(repair), unfinished))
        } else {
            unfinished.cloned()
        };
        self.captures.push(Capture { id: Some(id), record, layout: None, comparison });
    }

    /// Plans the triggers, the record and the comparison of a table that can be captured.
    pub(super) fn capture(
        &mut self,
        previous: Option<(i64, &Record)>,
        spec: CaptureSpec,
        plan: &TriggerPlan,
        changes_key: bool,
    ) {
        let table = &plan.table;
        let objects = self.schema.of(&plan.table);
        let is_read_only = self.state.file.is_read_only();
        let layout = Layout::of(plan, is_read_only);
        let (id, former) = previous.unzip();
        let keeps_triggers =
            former.is_some_and(|former| self.keeps_triggers_of_earlier_release(former, &spec, plan, &layout));
        let needs_triggers = if is_read_only || keeps_triggers { false } else { self.plan_triggers(plan, &layout) };
        // A table whose triggers could never be created has not been announced as captured.
        let announced = former.filter(|former| former.has_begun && !former.is_undeclared);
        self.announce(table, announced, &spec, needs_triggers);
        let had_earlier_capture = self.given.is_takeover && objects.is_captured();
        let record = Record {
            table: table.clone(),
            spec,
            layout: layout.id,
            definition: if needs_triggers { None } else { self.schema.definition(table) },
            has_begun: former.is_some_and(|former| former.has_begun),
            has_missed: former.map_or(had_earlier_capture, |former| former.has_missed),
            is_undeclared: false,
            needs_new_key: false,
            query: None,
        };
        let mut comparison = match previous {
            None => Some(self.first_comparison(table)),
            Some((id, former)) => self.next_comparison(id, former, &record, &layout, changes_key),
        };
        // The hashes include the values that earlier events have omitted as secrets. A comparison would find no
        // difference, so only a backfill sends these values.
        if former.is_some_and(|former| rows::reveals_values(&former.spec, &record.spec)) {
            comparison = Some(Comparison::begin(Purpose::Backfill(EventKind::Snapshot), comparison.as_ref()));
        }
        self.captures.push(Capture { id, record, layout: Some(Arc::new(layout)), comparison });
    }

    /// Adds the table's triggers to the installation unless they are already in place. Returns whether they were added.
    pub(super) fn plan_triggers(&mut self, plan: &TriggerPlan, layout: &Layout) -> bool {
        let objects = self.schema.of(&plan.table);
        let triggers = triggers::generate(plan, layout, objects.has_other_triggers(), self.state.file.has_long_names);
        if objects.has_exactly(&triggers) {
            return false;
        }
        self.installation.replace(&plan.table, triggers);
        true
    }

    /// Returns whether the triggers of an earlier release still do their job. They may be longer than the triggers of
    /// this release, but an upgrade alone is no reason to change the application's schema. The next plan replaces them.
    fn keeps_triggers_of_earlier_release(
        &self,
        former: &Record,
        spec: &CaptureSpec,
        plan: &TriggerPlan,
        layout: &Layout,
    ) -> bool {
        let is_upgrade = self.state.file.rules < RULES;
        let is_unchanged = former.is_current(self.schema) && former.spec == *spec && former.layout == layout.id;
        // The earlier release did not check the depth of its triggers, so its triggers are replaced if this release
        // omits an index from them.
        is_upgrade && is_unchanged && plan.omitted_indexes.is_empty()
    }

    /// Adds the notices for a table whose capture begins or changes.
    fn announce(&mut self, table: &str, former: Option<&Record>, spec: &CaptureSpec, needs_triggers: bool) {
        if former.is_none() {
            self.notices.push(Notice::Captured { table: table.into() });
        } else if needs_triggers {
            self.notices
                .push(Notice::Updated { table: table.into(), was_captured: self.schema.of(table).is_captured() });
        }
        let is_new = |column: &&String| former.is_none_or(|former| !former.spec.withheld.contains(column));
        let columns = Vec::from_iter(spec.withheld.iter().filter(is_new).cloned());
        if !columns.is_empty() {
            self.notices.push(Notice::Withheld { table: table.into(), columns });
        }
        let Some(Record { spec: former, .. }) = former else { return };
        let was_left_out = |column: &&String| !former.publishes(column) && !contains(&former.pending, column);
        let revealed = former.columns.iter().filter(was_left_out).filter(|column| spec.publishes(column));
        let columns = Vec::from_iter(revealed.cloned());
        if !columns.is_empty() {
            self.notices.push(Notice::Revealed { table: table.into(), columns });
        }
    }

    /// Returns the comparison of a capture whose record changes from `former` to `record`.
    fn next_comparison(
        &self,
        id: i64,
        former: &Record,
        record: &Record,
        layout: &Layout,
        changes_key: bool,
    ) -> Option<Comparison> {
        let unfinished = self.state.comparison(id);
        let is_read_only = self.state.file.is_read_only();
        let lacks_triggers = !is_read_only && !self.schema.of(&record.table).is_captured();
        let has_gap = self.given.has_gap || lacks_triggers || former.definition.is_none() || former.needs_new_key;
        let is_untouched = !has_gap
            && former.definition == self.schema.definition(&record.table)
            && unfinished.is_none_or(|unfinished| unfinished.priority == Priority::Background);
        let has_same_columns = self.state.layouts.get(&former.layout).is_some_and(|old| old.has_columns_of(layout));
        let has_former_hashes = self.state.file.rules == 0 && layout.has_virtual_columns();
        let purpose = if has_former_hashes && is_untouched && has_same_columns && !changes_key {
            Purpose::Conversion
        } else if has_gap || former.definition != record.definition || former.layout != record.layout {
            Purpose::Repair(Repair {
                has_gap: has_gap && former.has_begun,
                has_new_key: changes_key,
                has_new_columns: !has_same_columns,
            })
        } else if !is_read_only && self.state.cursor.schema != Some(self.schema.fingerprint) {
            // Triggers that were dropped and created again can look untouched.
            Purpose::Verification
        } else {
            return unfinished.cloned();
        };
        Some(Comparison::begin(purpose, unfinished))
    }

    pub(super) fn first_comparison(&self, table: &str) -> Comparison {
        let purpose = if Survey::is_new(self.state.survey.as_ref(), table) {
            // The table has appeared since the last plan. Its rows were written before it got its triggers, so they
            // need `created` events.
            Purpose::Repair(Repair::default())
        } else {
            Purpose::Baseline { backfill: self.given.declarations.backfill }
        };
        Comparison::begin(purpose, None)
    }
}
