//! Inline capture: triggers that write each change of a table to the outbox of the same file, in the same transaction.
//!
//! This file has the operations of `outboxd capture`.
//!
//! | Module | Purpose |
//! |---|---|
//! | `record`, `sidecar` | A capture's row in `outboxd_captures`, and its copy in a file |
//! | `triggers`, `emit` | Generate the triggers from a plan |
//! | `installed`, `drift`, `redefined`, `health` | Detect schema changes, and find the captures that need attention |
//! | `install`, `recover` | Create the triggers, and recover a record that was lost |
//! | `undone` | Apply the exclusions again that a restore has undone |
//! | `declared` | Apply the captures that the configuration declares |
//! | `withholding`, `screen` | Decide which columns `capture add` withholds, and find secrets in events |
//! | `payload` | Read the rows in an event |
//! | `backfill` | Write an event for every existing row |
//! | `reconcile` | Keep a hash of each row, and write events for the rows that changed without one |
//! | `views` | Describe the captures for the dashboard and for copies |
//!
//! A rejected request changes nothing, and every change to a capture commits together with its audit row. Version
//! counters outlive a capture. Changes made by the inbox are not captured by default, so that two nodes do not echo
//! each other's events.

pub mod backfill;
pub mod declared;
mod drift;
mod emit;
pub mod health;
pub(crate) mod install;
mod installed;
mod payload;
pub mod reconcile;
pub(super) mod record;
mod recover;
pub mod redefined;
pub mod screen;
pub mod sidecar;
pub(crate) mod triggers;
pub mod undone;
pub(super) mod views;
mod withholding;

use rusqlite::{Connection, Transaction};

use super::common::exclusion::{self, Exclusion};
use super::common::fault::{self, CaptureFault};
use super::common::plan::Image;
use super::common::report::{CaptureInfo, CaptureResult, CaptureState};
use super::common::secrets;
use super::common::spec::{CaptureOptions, CaptureSpec};
use super::common::table::{self, split_rejection};
use super::common::warnings::{self, ColumnWarning};
use crate::common::plan::TriggerPlan;
use backfill::missed;
use drift::{Drift, Initiator};
use outboxd_store::outbox::{audit, versions};
use outboxd_store::sqlite::error::{Result, Step, StoreError};
use outboxd_store::sqlite::statements::CachedStatements;
use outboxd_store::suggest;
use reconcile::requests;
use record::{Record, find, not_captured, recorded};
pub use recover::{has_unregistered, register};
pub use recover::{lost_tables, recover_captures, restore_lost, upgrade_triggers};
use triggers::KINDS;

/// A captured table whose changes may produce no events, because its capture triggers are missing or other triggers run
/// before them.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CaptureGap {
    pub table: String,
    pub fault: CaptureFault,
    /// True if the capture triggers exist, but newer triggers of the application run before them.
    pub overtaken: bool,
}

const STEP: &str = "change what is captured";

/// Captures a table, or changes the options of its capture (`refresh`). Repeating a call refreshes the capture.
/// Call [`sidecar::save`] after the commit.
///
/// # Errors
/// Returns [`StoreError::UnsupportedTable`] with the reason, without changing anything.
pub fn add(tx: &Transaction<'_>, actor: &str, options: &CaptureOptions, dry_run: bool) -> Result<CaptureResult> {
    let columns = table::column_names(tx, &options.table)?;
    if !dry_run {
        undone::exclude_again(tx, actor)?;
    }
    let existing = capture_of(tx, &options.table, options.follow == Some(true))?;
    let base = match &existing {
        Some(drift) => drift.plan(tx).map_or_else(|_| drift.spec.clone(), |(spec, _)| spec),
        None => CaptureSpec::new(&options.table, columns, table::is_pocketbase(tx)?),
    };
    let wanted = withholding::apply_options(tx, options, &base, existing.is_none())?;
    let (spec, plan) = withholding::resolve(tx, options, &base, &wanted)?;
    if existing.is_none() || spec.key != base.key {
        table::check_rows(tx, &plan)?;
    }
    let mut result = CaptureResult::new(&plan.table, &spec.aggregate_type, CaptureState::Captured, String::new());
    result.warnings = warnings::collect(tx, &spec, &plan);
    let withheld = withholding::describe(&base, &spec);
    if let Some(drift) = &existing {
        let is_same = base.has_same_options(&spec) && spec.follow == drift.recorded.follow;
        if !is_same && !options.refresh && options.include.is_none() {
            return Err(StoreError::UnsupportedTable(format!(
                "{} is already captured with other options; add --refresh to change them",
                plan.table
            )));
        }
        let has_gap = drift.has_missed_changes(tx)?;
        let is_compared = has_gap && !dry_run && requests::compare_after_gap(tx, &spec.aggregate_type)?;
        let missed = has_gap && !is_compared || withholding::reveals_values(tx, &plan.table, &base, &spec)?;
        let before =
            table::trigger_plan(tx, &options.table, &base, TriggerPlan::triggers).unwrap_or_else(|_| plan.clone());
        let differences = drift.differences(&before);
        let detail = match dry_run {
            true if differences.is_empty() => Vec::new(),
            true => vec![CaptureFault::Differs(differences).to_string()],
            false => fault::describe_update(&before.table, &differences, missed, is_compared),
        };
        result.state = if is_same && detail.is_empty() { CaptureState::Unchanged } else { CaptureState::Refreshed };
        // A new list of exclusions replaces the previous list, which is easy to overlook. The result therefore names
        // the columns that become published.
        let mut exposed = plan.columns.clone();
        exposed.retain(|column| plan.image != Image::Key && !base.publishes(column));
        let exposed = (!exposed.is_empty()).then(|| format!("newly published: {}", exposed.join(", ")));
        result.detail = detail.into_iter().chain(exposed).chain(withheld).collect::<Vec<_>>().join("; ");
        result.missed = missed;
    } else {
        let notes = [withheld, note_existing_events(tx, &spec.aggregate_type)?];
        result.detail = Vec::from_iter(notes.into_iter().flatten()).join("; ");
    }
    if dry_run {
        install::check_names(tx, existing.as_ref().map(|drift| drift.name.as_str()), &plan)?;
        let triggers = plan.triggers().into_iter().map(|(_, sql)| sql);
        let gap = requests::gap_statement(&plan.table, &spec.aggregate_type);
        result.sql = triggers.chain([gap, record::statement(&plan.table, &spec)]).collect();
    } else if existing.as_ref().is_none_or(|drift| drift.needs_update(&spec, &plan)) {
        install::install(tx, existing.as_ref(), &spec, &plan)?;
        exclusion::begin(tx, &base, &spec)?;
        let verb = if options.refresh { "capture refresh" } else { "capture add" };
        audit::write(tx, actor, verb, &plan.table, &spec.to_json())?;
    }
    if !dry_run {
        for aggregate_type in [&base.aggregate_type, &spec.aggregate_type] {
            let unfinished = Exclusion::read(tx, aggregate_type)?.filter(|exclusion| exclusion.remaining.is_some());
            result.excluded = result.excluded.or(unfinished);
        }
        register(tx, actor)?;
    }
    Ok(result)
}

/// Registers the captures that only have triggers, and copies all records to the sidecar file.
fn complete_records(tx: &Transaction<'_>, actor: &str) -> Result<()> {
    register(tx, actor)?;
    sidecar::save(tx);
    Ok(())
}

/// Like [`find`], but includes a capture that only the sidecar file knows.
fn find_even_if_lost(conn: &Connection, table: &str) -> Result<Option<Record>> {
    if let Some(found) = find(conn, table)? {
        return Ok(Some(found));
    }
    // One record that cannot be read must not keep the other captures from being changed.
    let recorded = match recorded(conn) {
        Err(StoreError::InvalidCapture(_)) => return Ok(None),
        recorded => recorded?,
    };
    Ok(sidecar::absent(conn, &recorded)?.into_iter().find(|(name, _)| name.eq_ignore_ascii_case(table)))
}

/// Returns the capture of a table, which may still be recorded under a former name.
///
/// If `follow` is true, the columns that were waiting for a refresh are screened for secrets, like columns that are
/// added later.
fn capture_of(conn: &Connection, table: &str, follow: bool) -> Result<Option<Drift>> {
    const RENAMED: &str = "SELECT substr(name, length(?1) + 1) FROM sqlite_master
        WHERE type = 'trigger' AND name GLOB ?1 || '*' AND tbl_name = ?2 COLLATE NOCASE";
    let former: Option<String> =
        conn.fetch_optional(RENAMED, [&triggers::name("insert", ""), table], |r| r.get(0)).step(STEP)?;
    for name in [Some(table), former.as_deref()].into_iter().flatten() {
        let Some((name, recorded)) = find_even_if_lost(conn, name)? else { continue };
        let assumed = CaptureSpec { follow: recorded.follow || follow, ..recorded.clone() };
        let mut drift = Drift::detect(conn, name, assumed, Initiator::Operator)?;
        drift.recorded = recorded;
        if drift.installed.table.eq_ignore_ascii_case(table) {
            return Ok(Some(drift));
        }
    }
    Ok(None)
}

fn note_existing_events(conn: &Connection, aggregate_type: &str) -> Result<Option<String>> {
    if !conn.exists("SELECT 1 FROM outbox_events WHERE aggregate_type = ?1", [aggregate_type]).step(STEP)? {
        return Ok(None);
    }
    Ok(Some(format!(
        "the outbox already has events of type {aggregate_type}, so the capture's versions continue above them; if \
         the application still writes events of this type, it must allow for the versions that the capture uses"
    )))
}

/// Brings captures up to date with their tables. If `tables` is empty, refreshes all captures, and skips each capture
/// that cannot be refreshed.
///
/// # Errors
/// For a named table: [`StoreError::NotFound`] if the table is not captured, and [`StoreError::UnsupportedTable`] if it
/// can no longer be captured.
pub fn refresh(tx: &Transaction<'_>, actor: &str, tables: &[String]) -> Result<Vec<CaptureResult>> {
    let refresh_one = |table: &String| {
        let drift = match find_even_if_lost(tx, table)? {
            Some((name, recorded)) => Drift::detect(tx, name, recorded, Initiator::Operator)?,
            None => capture_of(tx, table, false)?.ok_or_else(|| not_captured(tx, table))?,
        };
        update(tx, actor, &drift)
    };
    let results = if tables.is_empty() {
        update_each(tx, actor, &health::tables(tx)?, Initiator::Operator)?
    } else {
        tables.iter().map(refresh_one).collect::<Result<_>>()?
    };
    complete_records(tx, actor)?;
    Ok(results)
}

/// Returns the captures that [`follow`] has to update.
pub fn outdated(conn: &Connection) -> Result<Vec<String>> {
    let mut tables = Vec::new();
    for (name, recorded) in recorded(conn)? {
        let drift = Drift::detect(conn, name, recorded, Initiator::Daemon)?;
        if drift.try_plan(conn)?.is_ok_and(|(spec, plan)| drift.needs_update(&spec, &plan)) {
            tables.push(drift.name);
        }
    }
    Ok(tables)
}

/// Updates the captures of `tables` according to their own options, and returns the captures whose events change.
pub fn follow(tx: &Transaction<'_>, actor: &str, tables: &[String]) -> Result<Vec<CaptureResult>> {
    let captured: Vec<String> =
        recorded(tx)?.into_iter().map(|(name, _)| name).filter(|name| tables.contains(name)).collect();
    let mut results = update_each(tx, actor, &captured, Initiator::Daemon)?;
    results.retain(|result| result.state == CaptureState::Refreshed);
    complete_records(tx, actor)?;
    Ok(results)
}

/// Returns true if a newly published column already has data, that is, differs from its default in some row. This may
/// scan the table, so the daemon calls it after the capture update has committed.
pub fn has_unsent_values(conn: &Connection, result: &CaptureResult) -> Result<bool> {
    table::differs_from_defaults(conn, &result.table, &result.added)
}

fn update_each(
    tx: &Transaction<'_>,
    actor: &str,
    tables: &[String],
    initiator: Initiator,
) -> Result<Vec<CaptureResult>> {
    let update_one = |table: &String| {
        let (name, recorded) = find_even_if_lost(tx, table)?.ok_or_else(|| not_captured(tx, table))?;
        let drift = Drift::detect(tx, name, recorded, initiator)?;
        let result = split_rejection(update(tx, actor, &drift))?;
        Ok(result.unwrap_or_else(|reason| {
            CaptureResult::new(&drift.name, &drift.recorded.aggregate_type, CaptureState::Skipped, reason)
        }))
    };
    tables.iter().map(update_one).collect()
}

fn update(tx: &Transaction<'_>, actor: &str, drift: &Drift) -> Result<CaptureResult> {
    let (spec, plan) = drift.plan(tx)?;
    if drift.needs_update(&spec, &plan) {
        install::install(tx, Some(drift), &spec, &plan)?;
    }
    let has_gap = drift.has_missed_changes(tx)?;
    let is_compared = has_gap && requests::compare_after_gap(tx, &spec.aggregate_type)?;
    let missed = has_gap && !is_compared;
    let differences = drift.differences(&plan);
    let detail = fault::describe_update(&plan.table, &differences, missed, is_compared).join("; ");
    if detail.is_empty() {
        return Ok(CaptureResult::new(&plan.table, &spec.aggregate_type, CaptureState::Unchanged, detail));
    }
    audit::write(tx, actor, "capture refresh", &plan.table, &detail)?;
    let warnings = if spec.follow { Vec::new() } else { warnings::collect(tx, &spec, &plan) };
    Ok(CaptureResult {
        warnings,
        missed,
        differences,
        added: drift.added().to_vec(),
        ..CaptureResult::new(&plan.table, &spec.aggregate_type, CaptureState::Refreshed, detail)
    })
}

/// Returns the captures that have lost triggers, or whose triggers no longer run first.
pub fn gaps(conn: &Connection) -> Result<Vec<CaptureGap>> {
    let mut gaps = Vec::new();
    for drift in Drift::detect_all(conn, Initiator::Daemon)? {
        let is_complete = drift.installed.is_complete();
        if (!is_complete || !drift.newer_triggers.is_empty())
            && let Some(fault) = drift.fault(conn)?
        {
            gaps.push(CaptureGap { table: drift.name, fault, overtaken: is_complete });
        }
    }
    Ok(gaps)
}

/// Drops the triggers that write events from all captured tables. The records stay, and [`follow`] restores the
/// triggers.
pub fn drop_triggers(tx: &Transaction<'_>, actor: &str) -> Result<()> {
    register(tx, actor)?;
    for (table, _) in recorded(tx)? {
        install::drop_triggers(tx, &table, &KINDS)?;
        audit::write(tx, actor, "capture suspend", &table, "triggers dropped for maintenance")?;
    }
    Ok(())
}

/// Removes a capture with its triggers, its record and its saved rows. Unless `forget_versions` is set, the version
/// counters are kept, so that a later capture continues from them. Call [`sidecar::save`] after the commit.
///
/// # Errors
/// Returns [`StoreError::NotFound`] if the table is not captured.
pub fn remove(
    tx: &Transaction<'_>,
    actor: &str,
    table: &str,
    forget_versions: bool,
    dry_run: bool,
) -> Result<CaptureResult> {
    const PENDING: &str =
        "SELECT 1 FROM outbox_events INDEXED BY idx_outbox_delivery WHERE status = 'pending' AND aggregate_type = ?1";
    let (table, spec) = find_even_if_lost(tx, table)?.ok_or_else(|| not_captured(tx, table))?;
    let mut notes = Vec::new();
    if forget_versions {
        let counters = versions::count(tx, &spec.aggregate_type)?;
        notes.push(format!(
            "version counters removed: {counters}; if the table is captured again, its versions start at 1"
        ));
    }
    let has_secret_key = spec.key.iter().any(|key| secrets::may_be_secret(&table, key));
    if has_secret_key && tx.exists(PENDING, [&spec.aggregate_type]).step(STEP)? {
        let types = format!("{}.*", spec.aggregate_type);
        let discard = suggest!(EventsDiscard, "--pending", "--type", types, "--reason", "WHY");
        notes.push(format!("its pending events are still sent, unless you run `{discard}`"));
    }
    if spec.declared.is_some() {
        notes.push("if --capture or the configuration still declares the table, the daemon captures it again".into());
    }
    let detail = notes.join("; ");
    if !dry_run {
        install::remove(tx, &table, &spec)?;
        missed::clear(tx, &table)?;
        redefined::forget(tx, &spec.aggregate_type)?;
        requests::forget_capture(tx, &spec.aggregate_type)?;
        record::delete(tx, &table)?;
        if forget_versions {
            versions::forget(tx, &spec.aggregate_type)?;
        }
        audit::write(tx, actor, "capture remove", &table, &detail)?;
    }
    Ok(CaptureResult::new(&table, &spec.aggregate_type, CaptureState::Removed, detail))
}

/// Returns all captures with their drift.
pub(super) fn list(conn: &Connection) -> Result<Vec<CaptureInfo>> {
    let show = |drift: Drift| {
        let detail = drift.fault(conn)?.map(|fault| fault.with_remedy());
        Ok(CaptureInfo::new(drift.name, drift.spec, detail))
    };
    Drift::detect_all(conn, Initiator::Operator)?.into_iter().map(show).collect()
}

/// Returns why `capture add --all` leaves out a table that could be captured by name.
pub fn reason_to_leave_out(conn: &Connection, table: &str) -> Result<Option<String>> {
    if find_even_if_lost(conn, table)?.is_some() || table::has_primary_key(conn, table)? {
        return Ok(None);
    }
    let key = split_rejection(table::default_key(conn, table))?.unwrap_or_default();
    Ok((!key.is_empty()).then(|| {
        format!(
            "{table} has no primary key; to capture it by its unique columns, run `{}`",
            suggest!(CaptureAdd, table, "--key", key.join(","))
        )
    }))
}

/// Returns the warnings about each table for which `is_wanted` is true.
pub(super) fn warnings(conn: &Connection, is_wanted: impl Fn(&str) -> bool) -> Result<Vec<(String, ColumnWarning)>> {
    let mut all = Vec::new();
    for (name, recorded) in recorded(conn)?.into_iter().filter(|(name, _)| is_wanted(name)) {
        let Ok((spec, plan)) = Drift::detect(conn, name, recorded, Initiator::Daemon)?.try_plan(conn)? else {
            continue;
        };
        all.extend(warnings::find(conn, &spec, &plan).into_iter().map(|warning| (plan.table.clone(), warning)));
    }
    Ok(all)
}
