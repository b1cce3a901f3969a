//! The table handler, which applies captured changes to a copy of their table.
//!
//! | Module | Purpose |
//! |---|---|
//! | `change`, `value` | Read a row from an event |
//! | `target`, `plan`, `cache` | Read the receiver's table, and build and keep the statements for it |
//! | `displaced` | Keep the rows that conflict with another row |
//!
//! # Convergence
//!
//! The events of one row arrive in order, but those of different rows in any order. The copy therefore passes through
//! states that the source never had, and must not react to them:
//!
//! - Foreign keys are off. A cascade at the source has an event for each row that it changed.
//! - Triggers are off by default, for the same reason. See [`super::enforcement`] for the exceptions.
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
//! Displaced rows count against [`limits::INBOX_WAITING`](crate::limits::INBOX_WAITING), which bounds how many can be
//! displaced at once.

mod cache;
mod change;
mod displaced;
mod plan;
mod target;
mod value;

use std::borrow::Cow;

use rusqlite::{Connection, Transaction};

use crate::capture::Image;
use crate::event::envelope::cloudevent::decode_header;
use crate::inbox::enforcement::Enforcement;
use crate::inbox::handlers::{Handler, HandlerContext, HandlerError};
use crate::inbox::identity::InboundEvent;
use crate::inbox::types::{Disposition, TableTarget};
use crate::jetstream::inbound::InboundMessage;
use cache::PlanCache;
use change::{Row, RowChange};
pub(crate) use displaced::RowRestorer;
use plan::{WritePlan, Written};
use value::ColumnValue;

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

    /// Reads a change, and directs it to the configured table with `source` in the source column.
    fn read<'a>(&'a self, event: &'a InboundEvent<'_>, source: Cow<'a, str>) -> Result<RowChange<'a>, HandlerError> {
        let mut change = RowChange::read(event)?;
        if let Some(table) = &self.target.table {
            (change.row.table, change.row.fallback) = (table.into(), None);
        }
        if let Some(column) = &self.target.source_column {
            change.row.columns.push((column.into(), ColumnValue::Text(source)));
        }
        Ok(change)
    }

    /// Writes a row, or displaces it.
    fn write(
        &self,
        tx: &Transaction<'_>,
        origin: (&InboundEvent<'_>, &HandlerContext<'_>),
        plan: &WritePlan,
        mut row: Row<'_>,
    ) -> Result<(), HandlerError> {
        let Written::Conflict(reason) = plan.write(tx, &row)? else { return Ok(()) };
        let others = plan.other_columns(tx, &row)?;
        plan.delete(tx, &row)?;
        row.columns.extend(others.into_iter().map(|(name, value)| (name.into(), value)));
        displaced::store(tx, origin, (plan, &row), &reason)
    }
}

/// Returns the value of the source column: the tenant if the message names one, and otherwise the event's source.
fn source_name<'a>(event: &'a InboundEvent<'_>, message: &'a InboundMessage) -> Cow<'a, str> {
    let tenant = message.headers.iter().find(|(name, _)| name.eq_ignore_ascii_case("Outboxd-Tenant"));
    match tenant {
        Some((_, raw)) if !raw.is_empty() => decode_header(raw).unwrap_or(raw.into()),
        _ => Cow::Borrowed(&event.source),
    }
}

impl Handler for TableHandler {
    /// An event without a `capture` member comes from older triggers or from the application, which cannot be told
    /// apart. A catch-all handler takes it only if the receiver has its table, and the event has that table's key.
    fn accepts(&self, conn: &Connection, event: &InboundEvent<'_>) -> bool {
        let fits_a_table = || match self.read(event, "".into()).and_then(|change| self.plans.get(conn, &change.row)) {
            // Applying the event reports the error.
            Ok(_) | Err(HandlerError::Store(_)) => true,
            Err(_) => false,
        };
        change::verb(event).is_some() && (!self.is_catch_all || change::has_metadata(event) || fits_a_table())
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
        let source = if self.target.source_column.is_some() { source_name(event, context.message) } else { "".into() };
        let RowChange { is_deletion, image, mut row } = self.read(event, source)?;
        let mut plan = self.plans.get(tx, &row)?;
        if image.is_none() {
            plan.guess_types(&mut row);
        }
        if let Some((name, _)) = plan.key(&row).find(|(_, value)| **value == ColumnValue::Null) {
            return Err(HandlerError::Failed(format!("the key column {name:?} is null")));
        }
        let mut displaced = displaced::take(tx, context, &displaced::lane(&plan, &row))?;
        if is_deletion {
            return plan.delete(tx, &row).map(|()| Disposition::Applied);
        }
        if image == Some(Image::Key) && !plan.has_only_key() {
            return Err(HandlerError::Failed(format!(
                "the event has only the key of a row of {}; capture the table with `--image after --refresh` and \
                 backfill it",
                row.table
            )));
        }
        // Columns that the event lacks keep their values, as they do in an update.
        displaced.retain(|(name, _)| row.position(name).is_none() && plan.table.position(name).is_some());
        if !displaced.is_empty() {
            row.columns.extend(displaced.into_iter().map(|(name, value)| (name.into(), value)));
            plan = self.plans.get(tx, &row)?;
        }
        self.write(tx, (event, context), &plan, row).map(|()| Disposition::Applied)
    }
}
