//! Decides which triggers the application's tables need, and which tables must be compared. Reads only.
//!
//! | Module | Purpose |
//! |---|---|
//! | `tables` | Match each declared table with its record, and apply its options |
//! | `newcomers` | Recognize a captured table under a new name, or hold a new table back |
//! | `shared_rows` | Find out whether a new table has the rows of a captured table |
//! | `renames` | Keep a hidden column hidden if no trigger has tracked its name |
//! | `takeover` | Keep the hidden columns of an earlier outbox hidden, and find the changes in its log |
//! | `captures` | Decide the new record, the triggers and the comparison of one table |
//! | `missing` | Report the declared tables that do not exist, and retire the records that no table has claimed |
//! | `queries` | Plan the declared queries, and the triggers of the tables that only queries read |
//! | `planned_state` | Write the planned state to outboxd's file |

mod captures;
mod missing;
mod newcomers;
mod planned_state;
mod queries;
mod renames;
mod shared_rows;
mod tables;
mod takeover;

use std::collections::BTreeMap;

use rusqlite::Connection;

use super::changes::inherited::KeySource;
use super::log::Position;
use super::log::emit_table::{self, EmitTable};
use super::log::install::{Installation, Schema};
use super::notice::Notice;
use super::query::record::QueryRecord;
use super::store::{CapturedFile, RULES, State};
use crate::common::declared::{Declarations, SkippedTable, Survey};
use crate::common::identity::Hold;
use crate::common::secrets::SecretRules;
use crate::common::spec::contains;
use crate::common::table;
use newcomers::{Newcomers, Unmatched};
use outboxd_store::outbox::versions;
use outboxd_store::schema::emit_table::NAME as EMIT_TABLE;
use outboxd_store::schema::meta;
use outboxd_store::sqlite::error::Result;
use planned_state::Capture;
pub(crate) use planned_state::PlannedState;
use queries::QueryTables;

/// The inputs of a plan, besides the two files.
pub(crate) struct Circumstances<'a> {
    pub(crate) declarations: &'a Declarations,
    /// The position at which the reader continues.
    pub(crate) position: Position,
    /// Some changes before `position` were not read.
    pub(crate) has_gap: bool,
    /// Another outbox has read the log so far.
    pub(crate) is_takeover: bool,
    /// The declarations have had to wait, and the application has written to its file meanwhile.
    pub(crate) is_late: bool,
    /// Given a table's name and whether the table is captured, returns whether its schema has stopped changing. A table
    /// that is still changing is left to a later plan.
    pub(crate) is_stable: &'a dyn Fn(&str, bool) -> bool,
    /// Returns whether a table has existed for too long to be taken for the temporary table of a migration.
    pub(crate) is_permanent: &'a dyn Fn(&str) -> bool,
    /// The whole schema has been unchanged for so long that no migration seems to be running.
    pub(crate) is_schema_quiet: bool,
}

/// The planned changes to outboxd's file and to the application's file.
#[derive(Debug)]
pub(crate) struct Plan {
    /// The state that must be on disk in outboxd's file before the triggers are changed.
    pub(crate) state: PlannedState,
    pub(crate) installation: Installation,
    pub(crate) notices: Vec<Notice>,
    /// The log rows of an earlier outbox whose keys must be saved before the log starts anew.
    pub(crate) inherited: Vec<KeySource>,
    /// The tables that are left to a later plan, because they may be in the middle of a migration.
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
        if !state.file.is_read_only() {
            planner.add_emit_table();
        }
        let declared = tables.iter().filter_map(|name| Some((name, given.declarations.options_of(name)?)));
        // Known tables are planned first, so that a table keeps its aggregate type if a new table asks for the same
        // type.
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
        planner.mark_missed_rows()?;
        planner.finish(own)
    }

    /// Returns why a table or a query is not captured.
    pub(super) fn skip_reason(&self, label: &str) -> Option<&str> {
        let skipped = self.state.survey.skipped.iter().find(|skipped| skipped.table == label)?;
        Some(&skipped.reason)
    }

    /// Returns the queries that the plan accepts.
    pub(super) fn queries(&self) -> impl Iterator<Item = &QueryRecord> {
        let accepted = self.state.captures.iter().filter(|capture| capture.layout.is_some());
        accepted.filter_map(|capture| capture.record.query.as_deref())
    }

    /// Returns the aggregate types that are captured for the first time.
    pub(crate) fn new_types(&self) -> impl Iterator<Item = &str> {
        let new = self.state.captures.iter().filter(|capture| capture.id.is_none());
        new.map(|capture| capture.record.spec.aggregate_type.as_str())
    }

    /// Returns the state to store after the triggers were installed, and the notices to log. `schema` is the
    /// application's schema after the installation. `refused` lists the tables whose triggers could not be created,
    /// each with the reason.
    pub(crate) fn complete(mut self, schema: &Schema, refused: Vec<(String, String)>) -> (PlannedState, Vec<Notice>) {
        let PlannedState { captures, survey, file, .. } = &mut self.state;
        for Capture { record, .. } in captures.iter_mut().filter(|capture| capture.layout.is_some()) {
            let refusal = refused.iter().find(|(table, _)| record.tables().contains(&table));
            record.definition = if refusal.is_some() { None } else { record.definition_in(schema) };
            record.has_begun |= refusal.is_none();
            if let (Some((table, reason)), Some(query)) = (refusal, &record.query) {
                let reason = format!("changes to its table {table} cannot be logged: {reason}");
                survey.skipped.push(query.declared.skip(reason));
            }
        }
        for (table, reason) in refused {
            let mut skipped = file.declarations.skip(&table, reason);
            skipped.is_problem |=
                captures.iter().any(|Capture { record, .. }| record.table == table && record.has_begun);
            self.notices.push(Notice::Skipped(skipped.clone()));
            survey.skipped.push(skipped);
            survey.skipped_before_upgrade.get_or_insert_default();
        }
        if self.deferred.is_empty() {
            file.waiting_since = None;
        }
        let schema = self.deferred.is_empty().then_some(schema.fingerprint);
        // If triggers were installed, the planned state has been written once already, and new captures may have
        // reused the removed ids.
        let removed = if self.installation.is_empty() { self.state.removed } else { Vec::new() };
        (PlannedState { schema, removed, ..self.state }, self.notices)
    }
}

/// The state of a plan while it is being made.
struct Planner<'a> {
    conn: &'a Connection,
    schema: &'a Schema,
    state: &'a State,
    given: &'a Circumstances<'a>,
    tables: &'a [String],
    newcomers: Newcomers<'a>,
    unmatched: Unmatched<'a>,
    /// The tables that are held back, each with the reason.
    held: BTreeMap<String, Hold>,
    captures: Vec<Capture>,
    /// The ids of the captures to delete.
    removed: Vec<i64>,
    skipped: Vec<SkippedTable>,
    deferred: Vec<String>,
    for_queries: QueryTables,
    installation: Installation,
    notices: Vec<Notice>,
}

impl Planner<'_> {
    fn secret_rules(&self, label: &str) -> SecretRules {
        Survey::secret_rules(self.state.survey.as_ref(), label)
    }

    /// Plans the trigger of the emit table, or reports why the emit table cannot be read.
    fn add_emit_table(&mut self) {
        match &self.schema.emit_table {
            EmitTable::Missing => {}
            EmitTable::Unusable(reason) => {
                self.skipped.push(SkippedTable::problem(EMIT_TABLE, reason.clone()));
            }
            EmitTable::Usable(_) => {
                let triggers = vec![emit_table::trigger()];
                if !self.schema.of(EMIT_TABLE).has_exactly(&triggers) {
                    self.installation.replace(EMIT_TABLE, triggers);
                }
                if !self.state.file.has_emit_table {
                    self.notices.push(Notice::EmitTable);
                }
                self.installation.has_emit_table = true;
            }
        }
    }

    /// Marks the captures that begin later than they were declared. The rows that were written in between cannot be
    /// distinguished from older rows, so only a backfill sends them.
    fn mark_missed_rows(&mut self) -> Result<()> {
        for Capture { record, layout, comparison, .. } in &mut self.captures {
            let sends_nothing = comparison.as_ref().is_some_and(|first| first.kind_if_new.or(first.backfill).is_none());
            if record.has_begun || layout.is_none() || !sends_nothing {
                continue;
            }
            record.has_missed |= if record.query.is_some() {
                self.given.is_late
            } else if self.given.is_late {
                table::has_rows(self.conn, &record.table)?
            } else {
                Survey::has_missed_rows(self.state.survey.as_ref(), self.conn, &record.table)?
            };
        }
        Ok(())
    }

    /// If the outbox was just restored, returns the tables that are new to it but may have had events after the backup.
    /// A read-only capture leaves no triggers as evidence, so all its new tables are returned.
    fn captured_after_backup(&self, own: &Connection) -> Result<Vec<String>> {
        let mut tables = Vec::new();
        if !meta::CAPTURE_RESTORED.exists(own)? {
            return Ok(tables);
        }
        for Capture { record, .. } in self.captures.iter().filter(|capture| capture.id.is_none()) {
            let may_have_events = self.state.file.is_read_only() || record.has_triggers(self.schema);
            if may_have_events || versions::exist(own, &record.spec.aggregate_type)? {
                tables.push(record.table.clone());
            }
        }
        Ok(tables)
    }

    fn finish(mut self, own: &Connection) -> Result<Plan> {
        let inherited = self.inherit_log()?;
        let resumed = self.captured_after_backup(own)?;
        let earlier_columns = self.remaining_earlier_columns()?;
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
        if !state.file.is_read_only() {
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
        let planned = captures.iter().filter(|capture| capture.layout.is_some());
        let captured = Vec::from_iter(planned.map(|capture| capture.record.label()));
        let survey = Survey::next(self.conn, state.survey.as_ref(), self.tables, &captured, self.skipped, is_waiting);
        let survey =
            Survey { held: self.held, has_pattern: given.declarations.has_pattern(), earlier_columns, ..survey };
        let is_new =
            |skipped: &&SkippedTable| state.survey.as_ref().is_none_or(|survey| !survey.skipped.contains(skipped));
        let is_lasting = |skipped: &&SkippedTable| !survey.held.get(&skipped.table).is_some_and(Hold::is_brief);
        notices.extend(survey.skipped.iter().filter(is_new).filter(is_lasting).cloned().map(Notice::Skipped));
        if given.has_gap && state.cursor.follows_log() && !state.records.is_empty() {
            notices.push(Notice::Gap);
        }
        let was_read_only = state.cursor.position.is_some() && !state.cursor.follows_log();
        if was_read_only && !state.file.is_read_only() {
            notices.push(Notice::LeftReadOnly);
        }
        if given.is_takeover {
            notices.push(Notice::TakenOver);
        }
        let file = CapturedFile {
            declarations: given.declarations.clone(),
            rules: RULES,
            has_emit_table,
            ..state.file.clone()
        };
        let planned = PlannedState {
            file,
            survey,
            captures,
            removed: self.removed,
            layouts: for_queries.layouts,
            resumed,
            takes_over_emit_table: given.is_takeover && has_emit_table,
            position: given.position,
            schema: None,
        };
        Ok(Plan { state: planned, installation, notices, inherited, deferred })
    }
}
