//! Applies the declarations in the inline setup, with the same triggers as `capture add`.
//!
//! A declared capture is an ordinary capture whose record holds its declared options. It follows migrations like any
//! other capture, and is replaced here only if the declared options change. Captures that were made with `capture add`
//! are left alone. Without any declaration, all captures go on, because a forgotten flag must not lose changes.

use std::time::Duration;

use rusqlite::{Connection, Transaction};

use crate::common::backfill::BackfillKind;
use crate::common::declared::{CaptureSetup, Declarations, SkippedTable, Survey};
use crate::common::plan::TriggerPlan;
use crate::common::report::{CaptureResult, CaptureState};
use crate::common::secrets::SecretRules;
use crate::common::spec::{CaptureSpec, contains};
use crate::common::table::{self, split_rejection};
use crate::common::{exclusion, identity};
use crate::inline::drift::Drift;
use crate::inline::installed::InstalledTriggers;
use crate::inline::reconcile::requests;
use crate::inline::{backfill, capture_of, install, record, withholding};
use outboxd_store::outbox::audit;
use outboxd_store::schema::{self, meta};
use outboxd_store::sqlite::error::{Result, Step, StoreError};

const STEP: &str = "apply the declared captures";

/// How a database differs from the declarations.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Differences {
    /// The tables for which [`apply`] has to be called.
    pub tables: Vec<String>,
    /// The tables that are captured as they are declared.
    settled: Vec<String>,
    skipped: Vec<SkippedTable>,
    refused: Vec<String>,
}

impl Differences {
    pub fn read(conn: &Connection, declarations: &Declarations) -> Result<Self> {
        let mut differences = Self::default();
        let recorded = record::recorded(conn)?;
        if declarations.is_empty() {
            return Ok(differences);
        }
        let existing = table::application_tables(conn)?;
        let mut settled = Vec::new();
        for (name, spec) in recorded {
            let current =
                if contains(&existing, &name) { name.clone() } else { InstalledTriggers::read(conn, &name)?.table };
            // A slow rebuild has renamed its captured copy to the name of the original, whose capture continues.
            let has_replaced = identity::has_temporary_name(&current, &name) && record::find(conn, &current)?.is_some();
            match (&spec.declared, declarations.options_of_captured(&current, &spec)) {
                (Some(_), _) if has_replaced => differences.tables.push(name),
                (Some(_), None) => differences.tables.push(name),
                (Some(applied), Some(declared)) if **applied != declared => {}
                _ => settled.push(current),
            }
        }
        for name in existing.iter().filter(|name| !contains(&settled, name) && declarations.options_of(name).is_some())
        {
            let rules = secret_rules(conn, name)?;
            match split_rejection(prepare(conn, declarations, name, rules))? {
                Ok(Some(_)) => differences.tables.push(name.clone()),
                Ok(None) => {}
                Err(reason) => {
                    let mut skipped = declarations.skip(name, reason);
                    if rules == SecretRules::Former && prepare(conn, declarations, name, SecretRules::Current).is_ok() {
                        skipped.mark_as_held_since_upgrade();
                    }
                    differences.skipped.push(skipped);
                }
            }
        }
        differences.skipped.extend(declarations.missing(conn, &existing)?);
        Ok(Self { settled, ..differences })
    }

    /// Returns the tables that are neither skipped nor refused.
    fn captured(&self) -> Vec<String> {
        let applied = self.tables.iter().filter(|table| !self.refused.contains(table));
        self.settled.iter().chain(applied).cloned().collect()
    }

    /// Adds a table that [`apply`] has refused.
    pub fn refuse(&mut self, declarations: &Declarations, table: &str, reason: String) {
        self.skipped.push(declarations.skip(table, reason));
        self.refused.push(table.into());
    }

    /// Returns the survey that the database should have once the tables are applied. The outer `Option` is `None` if
    /// the stored survey needs no change. `Some(None)` means that the stored survey should be deleted.
    pub fn changed_survey(&self, conn: &Connection, declarations: &Declarations) -> Result<Option<Option<Survey>>> {
        // In the external setup, the log reader maintains the survey.
        if meta::CAPTURE_SOURCE.exists(conn)? {
            return Ok(None);
        }
        let stored = Survey::read(conn)?;
        let survey = if declarations.is_empty() {
            // The next declarations must know which tables have appeared since the last ones.
            let is_needed = !declared_tables(conn)?.is_empty();
            stored.clone().filter(|_| is_needed)
        } else {
            let tables = table::application_tables(conn)?;
            let survey =
                Survey::next(conn, stored.as_ref(), &tables, &self.captured(), self.skipped.clone(), |_| false);
            Some(Survey { refused: self.refused.clone(), has_pattern: declarations.has_pattern(), ..survey })
        };
        Ok((survey != stored).then_some(survey))
    }
}

/// Returns the tables whose captures come from a declaration.
pub fn declared_tables(conn: &Connection) -> Result<Vec<String>> {
    let declared = record::recorded(conn)?.into_iter().filter(|(_, spec)| spec.declared.is_some());
    Ok(declared.map(|(table, _)| table).collect())
}

/// Returns whether the daemon has anything to do for the declarations.
pub fn has_work(conn: &Connection, declarations: &Declarations) -> Result<bool> {
    let stored = match Survey::read(conn) {
        // No declaration can be applied until the survey is repaired. The status reports it.
        Err(StoreError::Unreadable(_)) => return Ok(false),
        stored => stored?.unwrap_or_default(),
    };
    let mut differences = Differences::read(conn, declarations)?;
    // Only an attempt to install the triggers shows that a table refuses them. The attempt is not repeated as long as
    // the stored survey reports the refusal.
    let refused = stored.skipped.into_iter().filter(|skipped| stored.refused.contains(&skipped.table));
    let still_refused = Vec::from_iter(refused.filter(|skipped| differences.tables.contains(&skipped.table)));
    for SkippedTable { table, reason, .. } in still_refused {
        differences.refuse(declarations, &table, reason);
    }
    let is_new = |table: &String| !differences.refused.contains(table);
    Ok(differences.tables.iter().any(is_new)
        || differences.changed_survey(conn, declarations)?.is_some()
        || owed_backfill(conn)?.is_some())
}

/// The existing capture of a declared table, and the record and plan that should replace it.
struct Replacement {
    existing: Option<Drift>,
    spec: CaptureSpec,
    plan: TriggerPlan,
}

fn secret_rules(conn: &Connection, name: &str) -> Result<SecretRules> {
    Ok(Survey::secret_rules(Survey::read(conn)?.as_ref(), name))
}

/// Returns `None` if the table is not declared, or if its capture was made with `capture add`.
fn prepare(
    conn: &Connection,
    declarations: &Declarations,
    name: &str,
    rules: SecretRules,
) -> Result<Option<Replacement>> {
    let existing = capture_of(conn, name, false)?;
    let is_manual = existing.as_ref().is_some_and(|drift| drift.recorded.declared.is_none());
    if is_manual {
        return Ok(None);
    }
    let Some(options) = declarations.options_of(name) else { return Ok(None) };
    if existing.is_none() && !declarations.has_options(name) {
        check_identity(conn, name)?;
    }
    let (spec, plan) = declarations.resolve(
        conn,
        name,
        &options,
        existing.as_ref().map(|drift| &drift.spec),
        CaptureSetup { external: None, rules, left_out: &[] },
        TriggerPlan::triggers,
    )?;
    table::check_rows(conn, &plan)?;
    install::check_names(conn, existing.as_ref().map(|drift| drift.name.as_str()), &plan)?;
    Ok(Some(Replacement { existing, spec, plan }))
}

/// Refuses a table that may be a captured table under a new name, if that captured table has disappeared and its
/// capture left out columns. Capturing the new table could publish those columns.
fn check_identity(conn: &Connection, name: &str) -> Result<()> {
    let columns = table::column_names(conn, name)?;
    for (former, spec) in record::recorded(conn)? {
        let is_similar = identity::is_restricted(&spec) && identity::are_similar(&spec.columns, &columns);
        if is_similar && schema::columns(conn, &former).step(STEP)?.is_empty() {
            return Err(StoreError::UnsupportedTable(format!(
                "it may be the captured table {former} under a new name, and some columns of {former} were left out of \
                 its events; to capture it, choose its columns in a [[capture.table]] with name = {name:?}"
            )));
        }
    }
    Ok(())
}

/// Adds, changes or removes the capture of one table. Call [`super::sidecar::save`] after the commit.
///
/// # Errors
/// [`StoreError::UnsupportedTable`] if the table cannot be captured. In that case nothing is changed.
pub fn apply(tx: &Transaction<'_>, actor: &str, declarations: &Declarations, name: &str) -> Result<CaptureResult> {
    let record = record::find(tx, name)?;
    let Some(Replacement { existing, spec, plan }) = prepare_if_exists(tx, declarations, name)? else {
        if let Some((_, spec)) = record.filter(|(_, spec)| spec.declared.is_some()) {
            let earlier = backfill::missed::list(tx)?.into_iter().find(|missed| missed.table == name);
            let removed = crate::inline::remove(tx, actor, name, false, false)?;
            let is_compared = requests::compare_after_gap(tx, &spec.aggregate_type)?;
            if !is_compared || earlier.is_some() {
                backfill::missed::mark_for_next_capture(tx, &spec.aggregate_type, earlier.as_ref())?;
            }
            return Ok(removed);
        }
        return Ok(CaptureResult::new(name, name, CaptureState::Unchanged, String::new()));
    };
    let has_gap = existing.as_ref().map_or(Ok(false), |drift| drift.has_missed_changes(tx))?;
    let has_missed = has_gap && !requests::compare_after_gap(tx, &spec.aggregate_type)?;
    install::install(tx, existing.as_ref(), &spec, &plan)?;
    if let Some(drift) = &existing {
        exclusion::begin(tx, &drift.spec, &spec)?;
    }
    audit::write(tx, actor, "capture add", &plan.table, &spec.to_json())?;
    let survey = Survey::read(tx)?;
    let sends_existing_rows = declarations.backfill || Survey::is_new(survey.as_ref(), name);
    let reveals = |drift: &Drift| withholding::reveals_values(tx, &plan.table, &drift.spec, &spec);
    let reveals_values = existing.as_ref().map_or(Ok(false), reveals)?;
    if has_missed || reveals_values || (existing.is_none() && sends_existing_rows) {
        meta::OWED_BACKFILL.of(&plan.table).set(tx)?;
    } else if existing.is_none() && Survey::has_missed_rows(survey.as_ref(), tx, name)? {
        backfill::missed::mark(tx, &plan.table, None)?;
    }
    let state = if existing.is_some() { CaptureState::Refreshed } else { CaptureState::Captured };
    Ok(CaptureResult::new(&plan.table, &spec.aggregate_type, state, String::new()))
}

/// Like [`prepare`], but also returns `None` if the table does not exist. A record can outlive its table, and a missing
/// table cannot be inspected.
fn prepare_if_exists(conn: &Connection, declarations: &Declarations, name: &str) -> Result<Option<Replacement>> {
    if schema::columns(conn, name).step(STEP)?.is_empty() {
        return Ok(None);
    }
    prepare(conn, declarations, name, secret_rules(conn, name)?)
}

/// Returns a table whose existing rows have yet to get events.
pub fn owed_backfill(conn: &Connection) -> Result<Option<String>> {
    Ok(meta::OWED_BACKFILL.list_first(conn, 1)?.pop())
}

/// Writes the next events of an [`owed_backfill`]. If the backfill cannot continue, the table is marked as having
/// missed changes, which the operator has to repair.
pub fn continue_backfill(tx: &Transaction<'_>, actor: &str, table: &str, budget: Duration) -> Result<()> {
    match backfill::write_chunk(tx, actor, table, BackfillKind::Snapshot, budget) {
        Ok(progress) if !progress.finished => return Ok(()),
        Ok(_) => {}
        Err(error) if error.concerns_one_capture() || matches!(error, StoreError::NotFound(_)) => {
            backfill::missed::mark(tx, table, None)?
        }
        Err(error) => return Err(error),
    }
    meta::OWED_BACKFILL.of(table).delete(tx)
}
