//! Compares a capture with its table and determines the triggers that it needs. Reads only.

use rusqlite::Connection;

use super::installed::InstalledTriggers;
use super::triggers::TRACKER;
use super::{record, redefined, sidecar};
use crate::common::columns::{self, ColumnChanges, ColumnPolicy};
use crate::common::fault::{CaptureFault, Difference};
use crate::common::plan::{Image, TriggerPlan};
use crate::common::secrets::{SecretRules, harmless, related};
use crate::common::spec::{CaptureSpec, contains};
use crate::common::{derived, table};
use outboxd_store::schema;
use outboxd_store::sqlite::error::{Result, Step, StoreError};
use outboxd_store::sqlite::sql_text::{Token, tokens};

/// Who updates a capture. If a capture has `follow` switched off, only the operator changes which columns its events
/// have.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Initiator {
    Daemon,
    Operator,
}

/// A capture, brought up to date with the columns of its table.
#[derive(Debug)]
pub(crate) struct Drift {
    /// The table name in the record.
    pub(crate) name: String,
    /// The record as it is stored.
    pub(crate) recorded: CaptureSpec,
    pub(crate) installed: InstalledTriggers,
    /// The record, brought up to date with the table's current columns.
    pub(crate) spec: CaptureSpec,
    changes: ColumnChanges,
    /// The columns in events that were dropped and added again.
    redefined: Vec<String>,
    pub(crate) newer_triggers: Vec<String>,
    table_exists: bool,
    /// Only the sidecar file knows the capture.
    is_lost: bool,
    initiator: Initiator,
}

impl Drift {
    pub(crate) fn detect(conn: &Connection, name: String, recorded: CaptureSpec, initiator: Initiator) -> Result<Self> {
        let installed = InstalledTriggers::read(conn, &name)?;
        let current = schema::columns(conn, &installed.table).step("read what is captured")?;
        let is_operator = initiator == Initiator::Operator;
        let rules = SecretRules::Current;
        let has_new_columns = recorded.columns != current || !recorded.pending.is_empty();
        let mut harmless = Vec::new();
        let mut primary_key = Vec::new();
        if has_new_columns {
            primary_key = table::primary_key(conn, &installed.table)?;
            harmless = harmless::columns(conn, &installed.table, &recorded, rules)?;
        }
        let policy = ColumnPolicy {
            publishes_changes: recorded.follow || is_operator || installed.is_empty(),
            generated: &derived::inputs(conn, &installed.table)?,
            primary_key: &primary_key,
            harmless: &harmless,
            suspects: &related::after_migration(conn, &installed.table, &recorded, &current, rules)?,
        };
        let last_names = installed.last_names(&recorded);
        let (spec, changes) = if current.is_empty() {
            (recorded.clone(), ColumnChanges::default())
        } else {
            columns::follow(&recorded, &installed.table, &current, &last_names, policy)
        };
        let mut redefined = Vec::new();
        if !installed.is_empty() && spec.image != Image::Key {
            redefined = redefined::find(conn, (&installed.table, &spec.aggregate_type), &last_names, &current)?;
            // A column also counts as replaced if the original column was renamed, and another column has taken its
            // name.
            let is_replaced = |column: &&String| {
                contains(&recorded.columns, column) && !contains(&last_names, column) && !contains(&redefined, column)
            };
            redefined.extend(Vec::from_iter(current.iter().filter(is_replaced).cloned()));
            redefined.retain(|column| spec.publishes(column));
        }
        let newer_triggers = installed.newer_triggers(conn)?;
        Ok(Self {
            name,
            recorded,
            installed,
            spec,
            changes,
            redefined,
            newer_triggers,
            table_exists: !current.is_empty(),
            is_lost: false,
            initiator,
        })
    }

    /// Returns the drift of every capture, including the lost ones, ordered by table.
    pub(crate) fn detect_all(conn: &Connection, initiator: Initiator) -> Result<Vec<Self>> {
        let recorded = record::recorded(conn)?;
        let mut all = Vec::new();
        for (name, spec) in sidecar::lost(conn, &recorded)? {
            all.push(Self { is_lost: true, ..Self::detect(conn, name, spec, initiator)? });
        }
        for (name, spec) in recorded {
            all.push(Self::detect(conn, name, spec, initiator)?);
        }
        all.sort_by(|a, b| a.name.cmp(&b.name));
        Ok(all)
    }

    /// Returns why the capture does not match its table, or `None` if it matches.
    pub(crate) fn fault(&self, conn: &Connection) -> Result<Option<CaptureFault>> {
        let differences = match self.try_plan(conn)? {
            Ok(_) if self.is_lost => return Ok(Some(CaptureFault::Lost { table: self.name.clone() })),
            Ok((_, plan)) => self.differences(&plan),
            Err(fault) => return Ok(Some(fault)),
        };
        Ok((!differences.is_empty()).then_some(CaptureFault::Differs(differences)))
    }

    /// Returns the record and the plan for the table as it is.
    ///
    /// # Errors
    /// [`StoreError::UnsupportedTable`] if the table can no longer be captured with these options.
    pub(crate) fn plan(&self, conn: &Connection) -> Result<(CaptureSpec, TriggerPlan)> {
        self.try_plan(conn)?.map_err(|fault| StoreError::UnsupportedTable(fault.to_string()))
    }

    /// Like [`Drift::plan`], but separates a refusal, which concerns one table, from a failure of the database.
    pub(crate) fn try_plan(&self, conn: &Connection) -> Result<Result<(CaptureSpec, TriggerPlan), CaptureFault>> {
        let name = &self.name;
        let table = &self.installed.table;
        if !self.table_exists {
            return Ok(Err(CaptureFault::NoTable { table: name.clone() }));
        }
        let why = match table::resolve(conn, table, &self.spec, TriggerPlan::triggers) {
            Err(StoreError::UnsupportedTable(why)) => why,
            other => return other.map(Ok),
        };
        // A rebuilt table may have another primary key. A key is published, so it must not be a hidden column.
        if self.spec.key_is_primary && self.installed.is_empty() {
            let hidden = [&self.spec.exclude[..], &self.spec.withheld].concat();
            let with_default_key = CaptureSpec { key: Vec::new(), ..self.spec.clone() };
            if let Ok((spec, plan)) = table::resolve(conn, table, &with_default_key, TriggerPlan::triggers)
                && !spec.key.iter().any(|key| contains(&hidden, key))
            {
                return Ok(Ok((spec, plan)));
            }
        }
        Ok(Err(CaptureFault::Rejected { name: name.clone(), table: table.clone(), why }))
    }

    /// Returns the columns that the capture should have published since they were added.
    pub(crate) fn added(&self) -> &[String] {
        if self.recorded.follow && self.spec.image != Image::Key { &self.changes.added } else { &[] }
    }

    /// Returns true if a row change may have produced no event, or an event with a missing column. The table is scanned
    /// for values in added columns only if an operator initiated the update.
    pub(crate) fn has_missed_changes(&self, conn: &Connection) -> Result<bool> {
        let lost_its_value = |(_, new): &(String, String)| !contains(&self.spec.key, new);
        let lacked_renamed =
            self.recorded.by_name && self.spec.image != Image::Key && self.changes.renamed.iter().any(lost_its_value);
        // If a column is renamed to the former name of another column, consumers still have the other column's values
        // under that name.
        let took_a_name =
            |(old, new): &(String, String)| !old.eq_ignore_ascii_case(new) && contains(&self.recorded.columns, new);
        let has_other_values = !self.redefined.is_empty() || self.changes.renamed.iter().any(took_a_name);
        Ok(!self.installed.is_complete()
            || lacked_renamed
            || (has_other_values && table::has_rows(conn, &self.installed.table)?)
            || self.can_be_suppressed(conn)?
            || (self.initiator == Initiator::Operator
                && table::differs_from_defaults(conn, &self.installed.table, self.added())?))
    }

    /// Returns true if a newer trigger can prevent the capture triggers from running, while the row change is kept.
    fn can_be_suppressed(&self, conn: &Connection) -> Result<bool> {
        let ends_early =
            |raise: &[Token<'_>]| raise[0].is_any_of(&["raise"]) && raise[2].is_any_of(&["ignore", "fail"]);
        for trigger in &self.newer_triggers {
            if schema::stored_sql(conn, trigger)?.is_some_and(|(_, sql)| tokens(&sql).windows(3).any(ends_early)) {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Returns true if the triggers that write events have to be replaced.
    pub(crate) fn needs_triggers(&self, plan: &TriggerPlan) -> bool {
        !self.newer_triggers.is_empty() || !self.redefined.is_empty() || !self.installed.matches(plan)
    }

    /// Returns true if anything has to be written. Unlike [`Drift::needs_triggers`], this is also true if only the
    /// record has changed, or if the triggers only lack the `capture` member.
    pub(crate) fn needs_update(&self, spec: &CaptureSpec, plan: &TriggerPlan) -> bool {
        let has_tracker = plan.triggers().last().is_some_and(|(_, sql)| self.installed.has(TRACKER, sql));
        let is_overtaken = !self.newer_triggers.is_empty();
        !has_tracker
            || *spec != self.recorded
            || is_overtaken
            || !self.redefined.is_empty()
            || !self.installed.equals(plan)
    }

    /// Returns what an update changes in the events.
    pub(crate) fn differences(&self, plan: &TriggerPlan) -> Vec<Difference> {
        let ColumnChanges { added, renamed, dropped, withheld } = &self.changes;
        let is_in_events = |column: &String| plan.image != Image::Key || plan.key_columns().contains(&column);
        let shown = |names: &[String]| non_empty(names.iter().filter(|name| is_in_events(name)));
        let candidates = [
            (!self.installed.is_complete()).then_some(Difference::MissingTriggers),
            (!plan.table.eq_ignore_ascii_case(&self.name)).then(|| Difference::TableRenamed(plan.table.clone())),
            shown(added).map(Difference::ColumnsAdded),
            non_empty(renamed.iter().filter(|(_, new)| is_in_events(new))).map(Difference::ColumnsRenamed),
            non_empty(self.redefined.iter().filter(|name| !added.contains(name))).map(Difference::ColumnsReplaced),
            shown(dropped).map(Difference::ColumnsDropped),
            shown(withheld).map(Difference::ColumnsWithheld),
            non_empty(self.newer_triggers.iter()).map(Difference::NewerTriggers),
        ];
        let mut differences: Vec<Difference> = candidates.into_iter().flatten().collect();
        if differences.is_empty() && self.needs_triggers(plan) {
            differences.push(Difference::OutdatedTriggers);
        }
        differences
    }
}

fn non_empty<'a, T: Clone + 'a>(items: impl Iterator<Item = &'a T>) -> Option<Vec<T>> {
    Some(items.cloned().collect::<Vec<T>>()).filter(|items| !items.is_empty())
}
