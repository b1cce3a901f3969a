//! Compares a capture with its table and determines the triggers that it needs. Reads only.

use rusqlite::Connection;

use super::columns::{self, ColumnChanges, ColumnPolicy};
use super::installed::InstalledTriggers;
use super::spec::{CaptureSpec, contains};
use super::table;
use super::triggers::{Image, TRACKER, TriggerPlan};
use crate::schema;
use crate::sqlite::error::{Result, Step, StoreError};
use crate::suggest;

/// Who updates a capture. For one without `follow`, only the operator changes which columns its events have.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Initiator {
    Daemon,
    Operator,
}

/// A capture, brought up to date with the columns of its table.
#[derive(Debug)]
pub(super) struct Drift {
    /// The table name in the record.
    pub(super) name: String,
    pub(super) recorded: CaptureSpec,
    pub(super) installed: InstalledTriggers,
    pub(super) spec: CaptureSpec,
    changes: ColumnChanges,
    pub(super) newer_triggers: Vec<String>,
    table_exists: bool,
    initiator: Initiator,
}

impl Drift {
    pub(super) fn detect(conn: &Connection, name: String, recorded: CaptureSpec, initiator: Initiator) -> Result<Self> {
        let installed = InstalledTriggers::read(conn, &name)?;
        let current = schema::columns(conn, &installed.table).step("read what is captured")?;
        let is_operator = initiator == Initiator::Operator;
        let policy = ColumnPolicy {
            accepts: recorded.follow || is_operator || installed.is_empty(),
            screens: recorded.follow || !is_operator,
        };
        let (spec, changes) = if current.is_empty() {
            (recorded.clone(), ColumnChanges::default())
        } else {
            columns::follow(&recorded, &installed.table, &current, &installed.last_names(&recorded), policy)
        };
        let newer_triggers = installed.newer_triggers(conn)?;
        Ok(Self {
            name,
            recorded,
            installed,
            spec,
            changes,
            newer_triggers,
            table_exists: !current.is_empty(),
            initiator,
        })
    }

    /// Returns the record and the plan for the table as it is.
    ///
    /// # Errors
    /// [`StoreError::Refused`] if it can no longer be captured with these options.
    pub(super) fn plan(&self, conn: &Connection) -> Result<(CaptureSpec, TriggerPlan)> {
        let (name, table) = (&self.name, &self.installed.table);
        if !self.table_exists {
            return Err(StoreError::Refused(format!(
                "there is no table {name} anymore; if it is not coming back, run `{remove}`",
                remove = suggest!(CaptureRemove, name)
            )));
        }
        let why = match table::resolve(conn, table, &self.spec) {
            Err(StoreError::Refused(why)) => why,
            other => return other,
        };
        // A rebuilt table may have another primary key. A key is published, so it must not be a hidden column.
        if self.spec.key_is_primary && self.installed.is_empty() {
            let hidden = [&self.spec.exclude[..], &self.spec.withheld].concat();
            let resolved = table::resolve(conn, table, &CaptureSpec { key: Vec::new(), ..self.spec.clone() });
            if let Some(resolved) = resolved.ok().filter(|(spec, _)| !spec.key.iter().any(|key| contains(&hidden, key)))
            {
                return Ok(resolved);
            }
        }
        Err(StoreError::Refused(format!(
            "{why}; choose other options with `{add}`, or run `{remove}`",
            add = suggest!(CaptureAdd, table, "--refresh"),
            remove = suggest!(CaptureRemove, name)
        )))
    }

    /// Returns the columns that the capture should have published since they were added.
    pub(super) fn added(&self) -> &[String] {
        if self.recorded.follow && self.spec.image != Image::Key { &self.changes.added } else { &[] }
    }

    /// Returns true if a row change may have produced no event, or an event with a missing column. The table is scanned
    /// for values in added columns only if an operator initiated the update.
    pub(super) fn has_missed_changes(&self, conn: &Connection) -> Result<bool> {
        let lost_its_value = |(_, new): &(String, String)| !contains(&self.spec.key, new);
        let lacked_renamed =
            self.recorded.by_name && self.spec.image != Image::Key && self.changes.renamed.iter().any(lost_its_value);
        Ok(!self.installed.is_complete()
            || lacked_renamed
            || (self.initiator == Initiator::Operator
                && table::differs_from_defaults(conn, &self.installed.table, self.added())?))
    }

    /// Returns true if the triggers that write events have to be replaced.
    pub(super) fn needs_triggers(&self, plan: &TriggerPlan) -> bool {
        !self.newer_triggers.is_empty() || !self.installed.matches(plan)
    }

    /// Returns true if anything has to be written, if only the record, or triggers that add the `capture` member.
    pub(super) fn needs_update(&self, spec: &CaptureSpec, plan: &TriggerPlan) -> bool {
        let has_tracker = plan.triggers().last().is_some_and(|(_, sql)| self.installed.has(TRACKER, sql));
        !has_tracker || *spec != self.recorded || !self.newer_triggers.is_empty() || !self.installed.equals(plan)
    }

    /// Describes what an update changes in the events. `None` if it changes nothing there.
    pub(super) fn describe(&self, plan: &TriggerPlan) -> Option<String> {
        let mut parts = Vec::new();
        if !self.installed.is_complete() {
            parts.push("its triggers are gone, nothing is captured (was the table re-created?)".into());
        }
        parts.extend(self.describe_table(plan));
        if parts.is_empty() && self.needs_triggers(plan) {
            parts.push("its triggers do not match the table's constraints or this version of outboxd".into());
        }
        (!parts.is_empty()).then(|| parts.join("; "))
    }

    /// Like [`Drift::describe`], after the update.
    pub(super) fn describe_done(&self, plan: &TriggerPlan, missed: bool) -> Option<String> {
        let mut parts = Vec::new();
        if !self.installed.is_complete() {
            parts.push("triggers were missing and are back".into());
        }
        parts.extend(self.describe_table(plan));
        if missed {
            parts.push(format!(
                "readers may have missed changes, and `{}` sends them every row",
                suggest!(CaptureBackfill, plan.table)
            ));
        }
        if parts.is_empty() && self.needs_triggers(plan) {
            parts.push("triggers updated".into());
        }
        (!parts.is_empty()).then(|| parts.join("; "))
    }

    fn describe_table(&self, plan: &TriggerPlan) -> Vec<String> {
        let ColumnChanges { added, renamed, dropped, withheld } = &self.changes;
        let is_in_events = |column: &String| plan.image != Image::Key || plan.key_columns().contains(&column);
        let renamed = renamed.iter().filter(|(_, new)| is_in_events(new)).map(|(old, new)| format!("{old} to {new}"));
        let shown = |names: &[String]| names.iter().filter(|name| is_in_events(name)).cloned().collect();
        let table = (!plan.table.eq_ignore_ascii_case(&self.name)).then(|| plan.table.clone());
        let lists: [(&str, Vec<String>); 6] = [
            ("table renamed to", table.into_iter().collect()),
            ("columns added", shown(added)),
            ("columns renamed", renamed.collect()),
            ("columns dropped", shown(dropped)),
            ("withheld as possible secrets", shown(withheld)),
            (
                "newer triggers that run before the capture's and can reorder or prevent events",
                self.newer_triggers.clone(),
            ),
        ];
        let lists = lists.into_iter().filter(|(_, names)| !names.is_empty());
        lists.map(|(what, names)| format!("{what}: {}", names.join(", "))).collect()
    }
}
