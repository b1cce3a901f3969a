//! Decides which triggers the application's tables need, and which tables must be compared. Reads only.
//!
//! | Module | Purpose |
//! |---|---|
//! | `newcomers` | Recognize a captured table under a new name, or hold a new table back |
//! | `renames` | Keep a hidden column hidden if no trigger has tracked its name |
//! | `queries` | Plan the declared queries, and the triggers of the tables that only queries read |

mod newcomers;
mod queries;
mod renames;

use std::collections::BTreeMap;
use std::sync::Arc;

use rusqlite::{Connection, Transaction};

use super::changes::compare::Scanner;
use super::log::emit_table::EmitTable;
use super::log::install::{Installation, Schema};
use super::log::layout::Layout;
use super::log::triggers::sample_triggers;
use super::log::{Position, emit_table, triggers};
use super::notice::Notice;
use super::restore::restored;
use super::store::comparison::{Comparison, Priority, Purpose, Repair};
use super::store::event_kind::EventKind;
use super::store::{self, RULES, Record, Source, State, read_sets};
use crate::capture::common::columns::{self, ColumnPolicy};
use crate::capture::common::declared::{Declarations, IS_VIEW, Setting, SkippedTable, Survey};
use crate::capture::common::identity::{self, Hold};
use crate::capture::common::plan::TriggerPlan;
use crate::capture::common::secrets::{related, rows};
use crate::capture::common::spec::{CaptureOptions, CaptureSpec, contains};
use crate::capture::common::table::{self, split_rejection};
use crate::outbox::versions;
use crate::schema::emit_table::NAME as EMIT_TABLE;
use crate::sqlite::error::{Result, StoreError};
use crate::suggest;
use newcomers::{Newcomers, Unmatched};
use queries::QueryTables;

/// A new state of the captures.
#[derive(Clone, Debug)]
pub(crate) struct Revision {
    source: Source,
    survey: Survey,
    captures: Vec<Capture>,
    removed: Vec<i64>,
    /// The layouts of the tables that are logged for queries alone.
    layouts: Vec<Arc<Layout>>,
    /// The tables that were captured after the backup from which the outbox was restored.
    resumed: Vec<String>,
    pub(super) position: Position,
    /// The fingerprint of the schema for which it holds. `None` until the triggers are in place.
    pub(super) schema: Option<i64>,
}

#[derive(Clone, Debug)]
struct Capture {
    /// `None` for a new one.
    id: Option<i64>,
    record: Record,
    layout: Option<Arc<Layout>>,
    comparison: Option<Comparison>,
}

impl Revision {
    pub(super) fn write(&self, tx: &Transaction<'_>) -> Result<()> {
        self.source.write(tx)?;
        Survey::write(tx, Some(&self.survey))?;
        for id in &self.removed {
            store::delete(tx, *id)?;
        }
        for layout in &self.layouts {
            store::save_layout(tx, layout)?;
        }
        for Capture { id, record, layout, comparison } in &self.captures {
            // A revision is written twice if it installs triggers.
            let id = id.or(store::find(tx, &record.spec.aggregate_type)?.map(|(id, _)| id));
            let id = store::save_record(tx, id, record)?;
            if let Some(layout) = layout {
                store::save_layout(tx, layout)?;
            }
            store::save_comparison(tx, id, comparison.as_ref())?;
            match &record.query {
                Some(_) if record.is_undeclared => read_sets::forget(tx, id)?,
                Some(_) => read_sets::create_tables(tx)?,
                None => {}
            }
            if self.resumed.contains(&record.table) {
                restored::resume_capture(tx, id, record)?;
            }
        }
        if self.schema.is_some() {
            restored::record_plan(tx)?;
        }
        Ok(())
    }
}

/// What a plan starts from, besides the two files.
pub(crate) struct Circumstances<'a> {
    pub(crate) declarations: &'a Declarations,
    /// Where reading goes on.
    pub(crate) position: Position,
    /// Changes before that position were not read.
    pub(crate) has_gap: bool,
    /// Another outbox has read the log so far.
    pub(crate) is_takeover: bool,
    /// Given a table's name and whether it is captured, returns whether it has stopped changing. Others are deferred.
    pub(crate) is_stable: &'a dyn Fn(&str, bool) -> bool,
    /// Returns whether a table has been there for longer than a migration is taken to need a temporary one.
    pub(crate) is_permanent: &'a dyn Fn(&str) -> bool,
}

/// The changes to both files.
#[derive(Debug)]
pub(crate) struct Plan {
    /// What must be on disk before the triggers are changed.
    pub(crate) revision: Revision,
    pub(crate) installation: Installation,
    pub(crate) notices: Vec<Notice>,
    /// The tables that may be in the middle of a migration.
    deferred: Vec<String>,
}

impl Plan {
    pub(crate) fn new(
        application: &Connection,
        own: &Connection,
        schema: &Schema,
        state: &State,
        given: &Circumstances<'_>,
    ) -> Result<Self> {
        let tables = table::application_tables(application)?;
        let newcomers = Newcomers { application, own, schema, state, given, tables: &tables };
        let mut planner = Planner {
            conn: application,
            schema,
            state,
            given,
            tables: &tables,
            held: newcomers.held_since_upgrade(),
            newcomers,
            unmatched: state.table_records().collect(),
            for_queries: QueryTables::default(),
            captures: Vec::new(),
            removed: Vec::new(),
            skipped: Vec::new(),
            deferred: Vec::new(),
            installation: Installation::new(schema.version),
            notices: Vec::new(),
        };
        if !state.source.is_read_only() {
            planner.add_emit_table();
        }
        let declared = tables.iter().filter_map(|name| Some((name, given.declarations.options_of(name)?)));
        // A table keeps its aggregate type if a new one asks for it too.
        let (known, new): (Vec<_>, Vec<_>) =
            declared.partition(|(name, options)| planner.previous(name, options).is_some());
        for (name, options) in known.iter().chain(&new) {
            planner.add(name, options)?;
        }
        for name in tables.iter().filter(|name| given.declarations.options_of(name).is_none()) {
            if let Some(hold) = planner.newcomers.undeclared(name, &planner.unmatched) {
                planner.hold(name, hold);
            }
        }
        planner.report_missing()?;
        planner.retire_unmatched(own)?;
        planner.add_queries()?;
        planner.finish(own)
    }

    /// Returns why a table or a query is not captured.
    pub(super) fn skip_reason(&self, label: &str) -> Option<&str> {
        let skipped = self.revision.survey.skipped.iter().find(|skipped| skipped.table == label)?;
        Some(&skipped.reason)
    }

    /// Returns the aggregate types that are captured for the first time.
    pub(crate) fn new_types(&self) -> impl Iterator<Item = &str> {
        let new = self.revision.captures.iter().filter(|capture| capture.id.is_none());
        new.map(|capture| capture.record.spec.aggregate_type.as_str())
    }

    /// Returns the state once the application has this `schema`. The `refused` tables did not take their triggers.
    pub(crate) fn complete(mut self, schema: &Schema, refused: Vec<(String, String)>) -> (Revision, Vec<Notice>) {
        let Revision { captures, survey, source, .. } = &mut self.revision;
        for Capture { record, .. } in captures.iter_mut().filter(|capture| capture.layout.is_some()) {
            let refusal = refused.iter().find(|(table, _)| record.tables().contains(&table));
            record.definition = if refusal.is_some() { None } else { record.definition_in(schema) };
            record.has_begun |= refusal.is_none();
            if let (Some((table, reason)), Some(query)) = (refusal, &record.query) {
                let reason = format!("its table {table} cannot be followed: {reason}");
                survey.skipped.push(query.declared.skip(reason));
            }
        }
        for (table, reason) in refused {
            let mut skipped = source.declarations.skip(&table, reason);
            skipped.is_named |= captures.iter().any(|Capture { record, .. }| record.table == table && record.has_begun);
            self.notices.push(Notice::Skipped(skipped.clone()));
            survey.skipped.push(skipped);
        }
        let schema = self.deferred.is_empty().then_some(schema.fingerprint);
        // The ids may belong to new captures by now.
        let removed = if self.installation.is_empty() { self.revision.removed } else { Vec::new() };
        (Revision { schema, removed, ..self.revision }, self.notices)
    }
}

struct Planner<'a> {
    conn: &'a Connection,
    schema: &'a Schema,
    state: &'a State,
    given: &'a Circumstances<'a>,
    tables: &'a [String],
    newcomers: Newcomers<'a>,
    unmatched: Unmatched<'a>,
    held: BTreeMap<String, Hold>,
    captures: Vec<Capture>,
    removed: Vec<i64>,
    skipped: Vec<SkippedTable>,
    deferred: Vec<String>,
    for_queries: QueryTables,
    installation: Installation,
    notices: Vec<Notice>,
}

impl<'a> Planner<'a> {
    /// Returns the record of a table: the one of its name, or that of a table which is gone or undeclared and has left
    /// it its triggers or its aggregate type.
    fn previous(&self, name: &str, options: &CaptureOptions) -> Option<(i64, &'a Record)> {
        let find = |matches: &dyn Fn(&Record) -> bool| {
            self.unmatched
                .iter()
                .filter(|(_, record)| matches(record))
                .map(|(id, record)| (*id, *record))
                .min_by_key(|(id, _)| *id)
        };
        let is_gone = |record: &Record| !contains(self.tables, &record.table);
        let has_left = |record: &Record| is_gone(record) || self.given.declarations.options_of(&record.table).is_none();
        let has_triggers = |record: &Record| self.schema.of(name).has_trigger(&triggers::name("insert", &record.table));
        let aggregate_type = options.aggregate_type.as_deref().unwrap_or(name);
        find(&|record| record.table.eq_ignore_ascii_case(name))
            .or_else(|| find(&|record| is_gone(record) && has_triggers(record)))
            .or_else(|| find(&|record| has_left(record) && record.spec.aggregate_type == aggregate_type))
    }

    fn add(&mut self, name: &str, options: &CaptureOptions) -> Result<()> {
        self.give_way_to_former_type(name, options);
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
        let followed = previous.map(|(_, record)| self.follow(name, &record.spec)).transpose();
        let followed = split_rejection(followed)?.unwrap_or_default();
        let has_begun = previous.is_some_and(|(_, record)| record.has_begun);
        let needs_new_key = previous.is_some_and(|(_, record)| record.needs_new_key);
        let mut wanted = followed.clone();
        if needs_new_key && let Some(spec) = &mut wanted {
            spec.key = table::replacement_key(self.conn, name, spec)?;
        }
        let Some((spec, plan)) = self.resolve_or_skip(name, options, wanted.as_ref(), has_begun)? else {
            // The triggers go, so the record must keep what they record about renamed columns.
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

    /// Replaces a capture whose ids no receiver knows, so that they get no `deleted` events. Under the new key, old rows
    /// cannot be distinguished from new ones, so each gets a snapshot.
    fn restart_with_backfill(&mut self, id: i64, spec: CaptureSpec, plan: &TriggerPlan) {
        self.removed.push(id);
        self.capture(None, spec, plan, true);
        if let Some(capture) = self.captures.last_mut() {
            capture.comparison = Some(Comparison::begin(Purpose::Baseline { backfill: true }, None));
        }
    }

    /// Gives the emit table its trigger, or reports why it cannot be read.
    fn add_emit_table(&mut self) {
        match &self.schema.emit_table {
            EmitTable::Missing => {}
            EmitTable::Unusable(reason) => {
                self.skipped.push(SkippedTable {
                    table: EMIT_TABLE.into(),
                    reason: reason.clone(),
                    is_named: true,
                    is_query: false,
                });
            }
            EmitTable::Usable(_) => {
                let triggers = vec![emit_table::trigger()];
                if !self.schema.of(EMIT_TABLE).has_exactly(&triggers) {
                    self.installation.replace(EMIT_TABLE, triggers);
                }
                if !self.state.source.has_emit_table {
                    self.notices.push(Notice::EmitTable);
                }
                self.installation.has_emit_table = true;
            }
        }
    }

    /// Ends the capture of a table that is now declared with the type of one that is gone, so that it continues that.
    fn give_way_to_former_type(&mut self, name: &str, options: &CaptureOptions) {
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

    /// Leaves a table to a later plan. If it has been skipped, it stays reported until then.
    fn defer(&mut self, name: &str) {
        self.deferred.push(name.into());
        let reported = self.state.survey.iter().flat_map(|survey| &survey.skipped);
        self.skipped.extend(reported.filter(|skipped| skipped.table == name).cloned());
    }

    fn hold(&mut self, name: &str, hold: Hold) {
        self.skipped.push(hold.describe(name));
        self.held.insert(name.into(), hold);
    }

    /// Returns whether a table may be in the middle of a migration.
    fn is_changing(&self, name: &str, record: Option<&Record>) -> bool {
        let is_unchanged = record.is_some_and(|record| record.definition == self.schema.definition(name));
        let is_captured = record.is_some_and(|record| record.has_begun);
        !is_unchanged && !(self.given.is_stable)(name, is_captured)
    }

    /// Records a table as skipped if its options cannot be applied. A mistake in new options does not end a capture, so
    /// it may still have a plan.
    fn resolve_or_skip(
        &mut self,
        name: &str,
        options: &CaptureOptions,
        previous: Option<&CaptureSpec>,
        has_begun: bool,
    ) -> Result<Option<(CaptureSpec, TriggerPlan)>> {
        match split_rejection(self.resolve(name, options, previous))? {
            Ok(resolved) => return Ok(Some(resolved)),
            Err(reason) => {
                let mut skipped = self.given.declarations.skip(name, reason);
                skipped.is_named |= has_begun;
                // Consumers take the events of a renamed table for those of this one.
                skipped.is_named |=
                    self.state.records.values().any(|other| other.spec.aggregate_type == name && other.table != name);
                self.skipped.push(skipped);
            }
        }
        match previous.and_then(|spec| spec.declared.as_deref()) {
            Some(applied) if applied != options => Ok(split_rejection(self.resolve(name, applied, previous))?.ok()),
            _ => Ok(None),
        }
    }

    /// Brings a record up to date with the columns of its table.
    fn follow(&self, name: &str, spec: &CaptureSpec) -> Result<CaptureSpec> {
        let objects = self.schema.of(name);
        let renamed = objects.renamed_columns();
        let last_name =
            |column: &String| renamed.iter().find(|(old, _)| old == column).map_or(column, |(_, new)| new).clone();
        let last_names = Vec::from_iter(spec.columns.iter().map(last_name));
        let integer_ids = &table::integer_ids(self.conn, name, spec)?;
        let is_rebuilt = self.state.cursor.follows_log() && !objects.is_captured();
        let current = table::column_names(self.conn, name)?;
        let mut suspects = related::after_migration(self.conn, name, spec, &current)?;
        // A table that is gone may have been renamed to this one.
        for gone in self.state.records.values().filter(|other| identity::is_restricted(&other.spec)) {
            if !contains(self.tables, &gone.table) {
                suspects.extend(identity::hidden_by(&gone.spec, &current));
            }
        }
        let policy =
            ColumnPolicy { accepts: spec.follow || is_rebuilt, screens: true, integer_ids, suspects: &suspects };
        let (mut followed, _) = columns::follow(spec, name, &current, &last_names, policy);
        if !self.state.cursor.follows_log() {
            for column in renames::possibly_hidden(spec, &current) {
                if followed.publishes(&column) {
                    followed.withheld.push(column);
                }
            }
        }
        let is_upgrade = self.state.source.rules < RULES;
        if is_upgrade || followed.partly_withheld().next().is_some() {
            rows::withhold_columns(self.conn, name, &mut followed);
        }
        Ok(followed)
    }

    fn resolve(
        &self,
        name: &str,
        options: &CaptureOptions,
        previous: Option<&CaptureSpec>,
    ) -> Result<(CaptureSpec, TriggerPlan)> {
        if self.schema.of(name).has_inline_capture() {
            return Err(StoreError::Refused(format!(
                "it is captured into an outbox in its own file; to move it, stop the application, let that outbox \
                 drain, and run `{}`",
                suggest!(CaptureRemove, "--database", self.state.source.path.display(), name)
            )));
        }
        let others = Vec::from_iter(self.state.records.values().map(|record| &record.spec));
        let setting = Setting::External(&others);
        let (spec, plan) =
            self.given.declarations.resolve(self.conn, name, options, previous, setting, sample_triggers)?;
        let records = self.captures.iter().map(|capture| &capture.record).chain(self.unmatched.values().copied());
        if let Some(other) = records.into_iter().find(|other| other.spec.aggregate_type == spec.aggregate_type) {
            return Err(StoreError::Refused(format!(
                "the type {} is already used by the captured table {}; set another type in a [[capture.table]] with name \
                 = {name:?}",
                spec.aggregate_type, other.table
            )));
        }
        let aggregate_type = &spec.aggregate_type;
        if self.given.declarations.query(aggregate_type).is_some() && self.previous_query(aggregate_type).is_some() {
            return Err(StoreError::Refused(format!(
                "the type {aggregate_type} is already used by a query; set another type in a [[capture.table]] with name = {name:?}"
            )));
        }
        if !self.state.source.is_read_only() {
            triggers::check_width(&plan, self.state.source.has_long_names)?;
        }
        Scanner::new(self.conn, plan.clone())?;
        Ok((spec, plan))
    }

    /// Keeps a capture whose triggers are not updated.
    fn keep(&mut self, id: i64, record: Record) {
        let unfinished = self.state.comparison(id);
        let comparison = if self.given.has_gap {
            let repair = Repair { has_gap: record.has_begun, ..Repair::default() };
            Some(Comparison::begin(Purpose::Repair(repair), unfinished))
        } else {
            unfinished.cloned()
        };
        self.captures.push(Capture { id: Some(id), record, layout: None, comparison });
    }

    fn capture(&mut self, previous: Option<(i64, &Record)>, spec: CaptureSpec, plan: &TriggerPlan, changes_key: bool) {
        let table = &plan.table;
        let objects = self.schema.of(&plan.table);
        let is_read_only = self.state.source.is_read_only();
        let layout = Layout::of(plan, is_read_only);
        let (id, former) = previous.unzip();
        let keeps_triggers = former.is_some_and(|former| self.is_upgraded_as_is(former, &spec, plan, &layout));
        let needs_triggers = if is_read_only || keeps_triggers { false } else { self.plan_triggers(plan, &layout) };
        // An attempt that has failed has announced nothing.
        let announced = former.filter(|former| former.has_begun && !former.is_undeclared);
        self.announce(table, announced, &spec, needs_triggers);
        let had_earlier_capture = self.given.is_takeover && objects.is_captured();
        let record = Record {
            table: table.clone(),
            spec,
            layout: layout.id,
            definition: self.schema.definition(table).filter(|_| !needs_triggers),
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
        // The hashes include the values that events have omitted, so a comparison would not send them.
        if former.is_some_and(|former| rows::reveals_values(&former.spec, &record.spec)) {
            comparison = Some(Comparison::begin(Purpose::Backfill(EventKind::Snapshot), comparison.as_ref()));
        }
        self.captures.push(Capture { id, record, layout: Some(Arc::new(layout)), comparison });
    }

    /// Adds the table's triggers to the installation, and returns true, unless they are in place.
    fn plan_triggers(&mut self, plan: &TriggerPlan, layout: &Layout) -> bool {
        let objects = self.schema.of(&plan.table);
        let triggers = triggers::generate(plan, layout, objects.has_other_triggers(), self.state.source.has_long_names);
        if objects.has_exactly(&triggers) {
            return false;
        }
        self.installation.replace(&plan.table, triggers);
        true
    }

    /// Returns whether the triggers of an earlier release still do their job. They may be longer than ours, but an
    /// upgrade is no reason to change the application's schema, so the next plan replaces them.
    fn is_upgraded_as_is(&self, former: &Record, spec: &CaptureSpec, plan: &TriggerPlan, layout: &Layout) -> bool {
        let is_upgrade = self.state.source.rules < RULES;
        let is_unchanged = former.is_current(self.schema) && former.spec == *spec && former.layout == layout.id;
        // That release did not check the depth of its triggers.
        is_upgrade && is_unchanged && plan.omitted_indexes.is_empty()
    }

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
        let is_read_only = self.state.source.is_read_only();
        let lacks_triggers = !is_read_only && !self.schema.of(&record.table).is_captured();
        let has_gap = self.given.has_gap || lacks_triggers || former.definition.is_none() || former.needs_new_key;
        let is_untouched = !has_gap
            && former.definition == self.schema.definition(&record.table)
            && unfinished.is_none_or(|unfinished| unfinished.priority == Priority::Background);
        let has_same_columns = self.state.layouts.get(&former.layout).is_some_and(|old| old.has_columns_of(layout));
        let has_former_hashes = self.state.source.rules == 0 && layout.has_virtual_columns();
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

    fn first_comparison(&self, table: &str) -> Comparison {
        let purpose = if Survey::is_new(self.state.survey.as_ref(), table) {
            // All its rows were written before it got its triggers.
            Purpose::Repair(Repair::default())
        } else {
            Purpose::Baseline { backfill: self.given.declarations.backfill }
        };
        Comparison::begin(purpose, None)
    }

    /// Reports the columns of an allow-list that a rebuild may have renamed, which nothing else would show.
    fn report_lost_columns(&mut self, name: &str, spec: &CaptureSpec) {
        let lost =
            Vec::from_iter(spec.only.iter().flatten().filter(|listed| !contains(&spec.columns, listed)).cloned());
        let has_unlisted = spec.columns.iter().any(|column| !spec.publishes(column));
        if !lost.is_empty() && has_unlisted {
            let reason = format!("it no longer has {}; correct `columns` in its [[capture.table]]", lost.join(", "));
            self.skipped.push(SkippedTable { table: name.into(), reason, is_named: true, is_query: false });
        }
    }

    /// Reports the named tables that do not exist, with what has become of them.
    fn report_missing(&mut self) -> Result<()> {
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
                    true => format!("it is now {table}, which has its own options; remove this declaration"),
                    false => format!(
                        "it is now {table}, to which this declaration still applies; put that name in the configuration"
                    ),
                };
            }
            self.skipped.push(missing);
        }
        Ok(())
    }

    /// Returns the new captures of a restored outbox whose tables may have had events. Without triggers, nothing shows that.
    fn captured_after_backup(&self, own: &Connection) -> Result<Vec<String>> {
        let mut tables = Vec::new();
        if !restored::is_unplanned(own)? {
            return Ok(tables);
        }
        for Capture { record, .. } in self.captures.iter().filter(|capture| capture.id.is_none()) {
            let may_have_events = self.state.source.is_read_only() || record.has_triggers(self.schema);
            if may_have_events || versions::exist(own, &record.spec.aggregate_type)? {
                tables.push(record.table.clone());
            }
        }
        Ok(tables)
    }

    /// Keeps or removes the records of the tables that are gone or undeclared.
    fn retire_unmatched(&mut self, own: &Connection) -> Result<()> {
        for (id, record) in std::mem::take(&mut self.unmatched) {
            // A table may come back or be declared again, and is then compared with what it had.
            let has_hashes = store::known_rows(own, id)? > 0;
            let hides_columns = identity::is_restricted(&record.spec) || !record.spec.withheld.is_empty();
            let was_captured_and_exists = record.has_begun && contains(self.tables, &record.table);
            let has_state = has_hashes || hides_columns || was_captured_and_exists;
            let is_undeclared = self.given.declarations.options_of(&record.table).is_none();
            let is_reported = self.given.declarations.is_named(&record.table);
            if record.has_begun && !is_undeclared && !is_reported && table::is_view(self.conn, &record.table)? {
                self.skipped.push(SkippedTable {
                    table: record.table.clone(),
                    reason: IS_VIEW.into(),
                    is_named: true,
                    is_query: false,
                });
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

    fn finish(self, own: &Connection) -> Result<Plan> {
        let resumed = self.captured_after_backup(own)?;
        let Self { state, given, captures, deferred, for_queries, mut installation, mut notices, .. } = self;
        let has_emit_table = installation.has_emit_table;
        let is_kept = |table: &str| {
            let is_captured = |Capture { record, layout, .. }: &Capture| {
                layout.is_some() && record.query.is_none() && record.table.eq_ignore_ascii_case(table)
            };
            contains(&deferred, table)
                || contains(&for_queries.kept, table)
                || captures.iter().any(is_captured)
                || has_emit_table && table == EMIT_TABLE
        };
        if !state.source.is_read_only() {
            installation.drop_others(self.schema, is_kept);
            let triggers = self.schema.triggers_on_log();
            if !triggers.is_empty() {
                notices.push(Notice::DroppedFromLog { triggers });
            }
        }
        let layouts = state.layouts.values().chain(captures.iter().flat_map(|capture| &capture.layout));
        let layouts = layouts.chain(&for_queries.layouts).filter(|layout| !layout.is_query());
        installation.width = layouts.map(|layout| layout.width()).fold(self.schema.width_of_missing_log(), usize::max);
        let is_waiting = |table: &str| contains(&deferred, table) || contains(&for_queries.awaited, table);
        let survey = Survey::next(state.survey.as_ref(), self.tables, self.skipped, is_waiting);
        let survey = Survey { held: self.held, has_pattern: given.declarations.has_pattern(), ..survey };
        let is_new =
            |skipped: &&SkippedTable| state.survey.as_ref().is_none_or(|survey| !survey.skipped.contains(skipped));
        notices.extend(survey.skipped.iter().filter(is_new).cloned().map(Notice::Skipped));
        if given.has_gap && state.cursor.follows_log() && !state.records.is_empty() {
            notices.push(Notice::Gap);
        }
        let was_read_only = state.cursor.position.is_some() && !state.cursor.follows_log();
        if was_read_only && !state.source.is_read_only() {
            notices.push(Notice::LeftReadOnly);
        }
        if given.is_takeover {
            notices.push(Notice::TakenOver);
        }
        let source =
            Source { declarations: given.declarations.clone(), rules: RULES, has_emit_table, ..state.source.clone() };
        let revision = Revision {
            source,
            survey,
            captures,
            removed: self.removed,
            layouts: for_queries.layouts,
            resumed,
            position: given.position,
            schema: None,
        };
        Ok(Plan { revision, installation, notices, deferred })
    }
}
