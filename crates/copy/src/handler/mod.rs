//! The table handler, which applies captured changes to a copy of their table.
//!
//! | Module | Purpose |
//! |---|---|
//! | `copier` | Connect the handlers to the inbox |
//! | `change` | Read a row from an event |
//! | `target`, `plan`, `cache` | Read the receiver's table, and build and keep the statements for it |
//! | `displaced` | Keep the rows that conflict with another row |
//! | `arrival`, `session` | What is known about one event, and during one transaction |
//! | `state`, `versions`, `divergence` | What is remembered about each table and row, and why a table may differ |
//! | `binding`, `names` | Keep other sources out of a table, and the rows of an earlier tenant from its successor |
//! | `routing`, `columns`, `affinity` | Handle the events of tables, columns and types that the copy lacks |
//! | `hidden`, `own` | Clear the values that the source hides, and keep those that this database hides |
//! | `resync`, `sweep`, `scan` | Count the rows of a resync, and remove the extra ones |
//! | `relay` | Keep changes from circulating |
//! | `registry`, `sources`, `status` | What commands record, change and show |
//!
//! # Convergence
//!
//! The events of one row arrive in order, but those of different rows in any order. The copy therefore passes through
//! states that the source never had, and must not react to them:
//!
//! - Foreign keys are off. A cascade at the source has an event for each row that it changed.
//! - Triggers are off by default, for the same reason. See [`outboxd_inbox::handlers::enforcement`] for the exceptions.
//! - A row is identified by its exact key, whatever the collation, as its aggregate is.
//! - A row whose new state violates a unique constraint is *displaced*: its previous state leaves the table, and the
//!   new one is kept aside and retried. The row's next event replaces or deletes what was kept.
//!
//! The last rule maintains an invariant: a row is either in the table or displaced, in the state of its latest event.
//! No event waits for another row or changes one, so every event is applied. After the last one, all these states are
//! those of the source, where they satisfy the constraints together. The table holds a subset of them, so the next
//! retry of each displaced row succeeds, and the copy is equal.
//!
//! The simpler rules fail. Evicting the other row loses it if its last event has already arrived. Letting the event
//! wait keeps the row's previous values in the table, so two rows that swap values wait for each other.
//!
//! Displaced rows count against [`limits::INBOX_WAITING`](outboxd_event::limits::INBOX_WAITING), which bounds how many can be
//! displaced at once.

mod affinity;
mod arrival;
pub mod binding;
mod cache;
mod change;
mod columns;
mod copier;
mod displaced;
pub mod divergence;
mod hidden;
mod names;
mod own;
mod plan;
pub(crate) mod registry;
mod relay;
mod resync;
mod routing;
mod scan;
mod session;
pub mod sources;
mod state;
pub mod status;
pub mod sweep;
mod target;
mod versions;

use std::sync::Arc;

use rusqlite::{Connection, Transaction};

use arrival::Arrival;
use cache::PlanCache;
use change::RowChange;
pub use copier::TableCopier;
pub(crate) use divergence::Divergence;
use hidden::StoredRow;
use outboxd_capture::Image;
use outboxd_event::headers::{AFTER_GAP, ERASED, RESYNC};
use outboxd_event::inbound::identity::InboundEvent;
use outboxd_inbox::handlers::enforcement::Enforcement;
use outboxd_inbox::handlers::{Handler, HandlerContext, HandlerError};
use outboxd_inbox::types::{Disposition, TableTarget};
use outboxd_store::sqlite::sql_value::SqlValue;
use outboxd_store::sqlite::statements::CachedStatements;
use plan::{WritePlan, Written};
use relay::Path;
use state::{CopiedTable, Phase};
pub use state::{has_source, record_discard};
use versions::{RowKey, Stamp, Succession};

/// Applies captured changes to the receiver's tables.
#[derive(Debug)]
pub(crate) struct TableHandler {
    target: TableTarget,
    /// The configuration names neither the events nor the table, so any event may arrive here.
    is_catch_all: bool,
    plans: PlanCache,
}

impl TableHandler {
    pub(crate) fn new(pattern: &str, target: &TableTarget) -> Self {
        let is_catch_all = pattern == "*" && target.table.is_none();
        Self { target: target.clone(), is_catch_all, plans: PlanCache::new(target.source_column.clone()) }
    }

    /// Directs a change to the configured table, with `label` in the source column.
    fn direct<'a>(&'a self, mut change: RowChange<'a>, label: &'a str) -> RowChange<'a> {
        if let Some(table) = &self.target.table {
            change.row.table = table.into();
            change.row.fallback = None;
        }
        if let Some(column) = &self.target.source_column {
            change.row.columns.push((column.into(), SqlValue::Text(label.into())));
        }
        change
    }

    /// Returns the plan for a change, which may have to be adapted first. There is none if its key no longer exists.
    fn plan(&self, arrival: &Arrival<'_>, change: &mut RowChange<'_>) -> Result<Option<Arc<WritePlan>>, HandlerError> {
        let attempt = self.plans.get(arrival.tx, &change.row);
        let needs_adapting = match &attempt {
            Ok(plan) if !change.is_deletion && !plan.can_write() => true,
            Ok(plan) => routing::later_name(arrival, &plan.table.name)?.is_some(),
            Err(error) => matches!(error, HandlerError::Blocked(_)),
        };
        if !needs_adapting {
            return attempt.map(Some);
        }
        let Some(table) = routing::find_table(arrival, &change.row.table)? else { return attempt.map(Some) };
        change.row.table = table.name.clone().into();
        change.row.fallback = None;
        if !columns::adapt(arrival, &table, change)? {
            return Ok(None);
        }
        self.plans.get(arrival.tx, &change.row).map(Some)
    }

    /// Writes or deletes a row, or displaces it.
    fn write(
        &self,
        arrival: &Arrival<'_>,
        copy: &CopiedTable,
        plan: &Arc<WritePlan>,
        change: RowChange<'_>,
    ) -> Result<(), HandlerError> {
        let Arrival { tx, event, context, .. } = arrival;
        let RowChange { is_deletion, image, mut row } = change;
        let mut displaced = displaced::take(tx, context, &displaced::lane(plan, &row))?;
        if is_deletion {
            return plan.delete(tx, &row);
        }
        if image == Some(Image::Key) && !plan.has_only_key() {
            return Err(HandlerError::Failed(format!(
                "the event has only the key of a row of {}, but a copy needs the whole row; at the source, capture \
                 the table with `--image after --refresh` and backfill it",
                row.table
            )));
        }
        let sent_columns = row.columns.len();
        StoredRow { arrival, copy, plan, displaced: &displaced }.complete(&mut row)?;
        let plan = if row.columns.len() > sent_columns { &self.plans.get(tx, &row)? } else { plan };
        // Writing the same values again would still fire triggers, and so give the readers of this copy an event.
        let skips_equal_rows = plan.table.has_external_capture || arrival.header(RESYNC).is_some();
        if skips_equal_rows && plan.holds(tx, &row)? {
            return columns::check_formulas(arrival, copy, plan, &row);
        }
        // Columns that the event lacks keep their values, as they do in an update.
        displaced.retain(|(name, _)| row.position(name).is_none() && plan.table.position(name).is_some());
        let is_extended = !displaced.is_empty();
        row.columns.extend(displaced.into_iter().map(|(name, value)| (name.into(), value)));
        let plan = if is_extended { &self.plans.get(tx, &row)? } else { plan };
        let Written::Conflict(reason) = plan.write(tx, &row)? else {
            return columns::check_formulas(arrival, copy, plan, &row);
        };
        let others = plan.other_columns(tx, &row)?;
        plan.delete(tx, &row)?;
        row.columns.extend(others.into_iter().map(|(name, value)| (name.into(), value)));
        displaced::store(tx, event, context, plan, &row, &reason)
    }
}

/// Remembers an event as the last of its row. Returns false if it is stale.
///
/// The versions of an event that `is_captured` are consecutive, so a gap in them shows a divergence.
fn admit(arrival: &Arrival<'_>, copy: &CopiedTable, key: &RowKey, is_captured: bool) -> Result<bool, HandlerError> {
    // A dead letter explains a gap, and is reported by itself.
    const IS_DEAD: &str = "SELECT 1 FROM inbox_events
        WHERE state = 'dead' AND source = ?1 AND aggregate_type = ?2 AND aggregate_id = ?3";
    let Arrival { tx, event, .. } = *arrival;
    let precedes_resync = arrival.precedes_resync(copy);
    let is_resync_finished = copy.resync.as_ref().is_some_and(|resync| resync.phase == Phase::Finished);
    let precedes_finished_resync = precedes_resync && is_resync_finished;
    if precedes_finished_resync || arrival.is_superseded(copy) {
        return Ok(false);
    }
    let generation = copy.generation - i64::from(precedes_resync);
    let stamp = Stamp { version: event.aggregate_version, at: arrival.at, generation };
    let (succession, previous_generation) = stamp.record(tx, copy.id, key)?;
    // What happened to the row before the latest resync no longer matters.
    let is_evidence = is_captured && previous_generation == copy.generation && !copy.is_recent;
    let follows_erasure = arrival.header(ERASED).is_some();
    let is_dead = || tx.exists(IS_DEAD, (&event.source, &event.aggregate_type, &event.aggregate_id));
    match (succession, arrival.header(RESYNC)) {
        (Succession::Stale, Some(id)) if previous_generation < copy.generation => {
            resync::note_overtaken_row(arrival, copy, id)?
        }
        (Succession::Restart, _) if is_evidence => arrival.diverge(copy, Divergence::RestartedVersions)?,
        (Succession::Gap, _) if is_evidence && !follows_erasure && !copy.shares_versions && !is_dead()? => {
            arrival.diverge(copy, Divergence::MissedEvents)?;
        }
        _ => {}
    }
    Ok(succession != Succession::Stale)
}

impl Handler for TableHandler {
    /// An event without a `capture` member comes from older triggers or from the application, which cannot be told
    /// apart. A catch-all handler takes it only if the receiver has its table, and the event has that table's key.
    fn accepts(&self, conn: &Connection, event: &InboundEvent<'_>) -> bool {
        if change::verb(event).is_none() || self.is_catch_all && event.body.is_document() {
            return false;
        }
        if !self.is_catch_all || change::has_metadata(event) {
            return true;
        }
        let plan = RowChange::read(event).and_then(|change| self.plans.get(conn, &self.direct(change, "").row));
        // Applying the event reports an error of the database.
        matches!(plan, Ok(_) | Err(HandlerError::Store(_)))
    }

    fn enforcement(&self) -> Enforcement {
        Enforcement { foreign_keys: false, triggers: self.target.fires_triggers }
    }

    fn apply(
        &self,
        tx: &Transaction<'_>,
        event: &InboundEvent<'_>,
        context: &HandlerContext<'_>,
    ) -> Result<Disposition, HandlerError> {
        let arrival = Arrival::new(tx, event, context, &self.target, event.aggregate_type.as_deref())?;
        let change = RowChange::read(event)?;
        let source_table = change.row.table.clone();
        let path = Path::of(event, context, &source_table);
        binding::check(&arrival, &source_table, path)?;
        let mut change = self.direct(change, &arrival.label);
        let Some(plan) = self.plan(&arrival, &mut change)? else { return Ok(Disposition::Stale) };
        if change.image.is_none() {
            plan.guess_types(&mut change.row);
        }
        if let Some((name, _)) = plan.key(&change.row).find(|(_, value)| **value == SqlValue::Null) {
            return Err(HandlerError::Failed(format!("the key column {name:?} is null")));
        }
        let key = RowKey::new(tx, &plan, &change.row)?;
        if path.includes(&plan.table) {
            // An echo still uses up a version of its row.
            if let Some(copy) = arrival.session.find(tx, arrival.origin(&plan.table.name))? {
                admit(&arrival, &copy, &key, false)?;
            }
            return Ok(Disposition::Skipped);
        }
        let copy = arrival.open(&plan.table.name)?;
        if !admit(&arrival, &copy, &key, change.image.is_some())? {
            return Ok(Disposition::Stale);
        }
        if arrival.header(AFTER_GAP).is_some() {
            arrival.diverge(&copy, Divergence::SourceGap)?;
        }
        if let Some(Divergence::OlderRows { rows, has_backfill: false }) = copy.divergence
            && event.event_type.ends_with(".snapshot")
            && arrival.header(RESYNC).is_none()
        {
            copy.set_divergence(tx, &Divergence::OlderRows { rows, has_backfill: true })?;
            arrival.session.invalidate();
        }
        if change.is_complete() {
            columns::observe(&arrival, &copy, &plan, &change.row)?;
        }
        path.relay(tx, arrival.session, &plan.table, || self.write(&arrival, &copy, &plan, change))?;
        if let Some(id) = arrival.header(RESYNC) {
            resync::note_row(&arrival, &copy, id)?;
        }
        Ok(Disposition::Applied)
    }
}
