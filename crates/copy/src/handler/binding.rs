//! Keeps the events of other sources out of a table that has no source column.
//!
//! | The table | takes the events of |
//! |---|---|
//! | has had events | the sources of those events. Only earlier releases have admitted more than one. |
//! | is recorded for a source that has run | the first such source |
//! | is made by hand, or is recorded for a source that has never run and may still get another name | the first source that sends one |
//!
//! Any other event is left out, and its source is reported. The event does not wait, because a busy source would fill
//! the waiting limit and stop the inbox. For the same reason, a source that is reported and has no table in the copy is
//! also left out of the tables that the copy lacks. It cannot become the first source of a table either.

use std::collections::BTreeSet;

use rusqlite::{Connection, Transaction};
use serde::{Deserialize, Serialize};

use super::arrival::Arrival;
use super::divergence::Divergence;
use super::relay::Path;
use super::routing;
use super::state::{CopiedTable, OWN_CHANGES, READ};
use outboxd_capture::spec::contains;
use outboxd_inbox::handlers::HandlerError;
use outboxd_inbox::types::OwnEventsPolicy;
use outboxd_store::outbox::generated_source::is_same_database;
use outboxd_store::schema::meta::{self, Family, Json};
use outboxd_store::sqlite::error::{Result, Step};
use outboxd_store::sqlite::statements::CachedStatements;

pub const LEFT_OUT: Family<Json<LeftOut>> = meta::COPY_LEFT_OUT.typed();

/// Limits what forged events can add to a record.
const MAX_TABLES: usize = 2_000;

/// What the copy remembers about a source whose events it has left out.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct LeftOut {
    pub(super) tables: Vec<String>,
    /// `copy remove` has confirmed that the source does not belong in the copy, which ends the report.
    pub(super) is_dismissed: bool,
}

/// Returns the sources to which a table is bound, or none if it takes the first one. Ignores the source `except`.
fn sources(conn: &Connection, table: &str, except: Option<&str>) -> Result<Vec<String>> {
    const CONDITION: &str = "table_name = ?1 AND label = '' AND aggregate_type <> ?2 AND source IS NOT ?3";
    const HAS_SENT: &str = "SELECT 1 FROM outboxd_copy_tables WHERE source = ?1 AND has_events";
    let copies = CopiedTable::select(conn, CONDITION, (table, OWN_CHANGES, except))?;
    if copies.iter().any(|copy| copy.has_events) {
        return Ok(copies.into_iter().filter(|copy| copy.has_events).map(|copy| copy.source).collect());
    }
    for copy in copies {
        let has_run = copy.shape.as_ref().is_some_and(|shape| shape.has_run);
        if has_run || conn.exists(HAS_SENT, [&copy.source]).step(READ)? {
            return Ok(vec![copy.source]);
        }
    }
    Ok(Vec::new())
}

/// Returns the source to which a table is bound, unless that is the database which a command has read as `source`.
pub(super) fn other_source(conn: &Connection, table: &str, source: &str) -> Result<Option<String>> {
    let mut bound = sources(conn, table, None)?;
    // The command may have read a backup from before the source's first start.
    let is_admitted = bound.iter().any(|known| is_same_database(known, source));
    Ok(if is_admitted { None } else { bound.pop() })
}

/// Returns whether a table takes the events of `source`. The table need not exist.
pub(super) fn admits(conn: &Connection, table: &str, source: &str, except: Option<&str>) -> Result<bool> {
    const HAS_TABLE: &str = "SELECT 1 FROM outboxd_copy_tables
        WHERE source = ?1 AND table_name IN (SELECT name FROM sqlite_master WHERE type = 'table')";
    let bound = sources(conn, table, except)?;
    if !bound.is_empty() {
        return Ok(bound.iter().any(|known| known == source));
    }
    Ok(!LEFT_OUT.of(source).exists(conn)? || conn.exists(HAS_TABLE, [source]).step(READ)?)
}

/// Checks an event for the source's table `name`, before anything is written or has to wait.
///
/// # Errors
/// [`HandlerError::LeftOut`] if the table does not take the events of that source.
pub(super) fn check(arrival: &Arrival<'_>, name: &str, path: Path<'_>) -> std::result::Result<(), HandlerError> {
    let Arrival { tx, session, target, context, .. } = *arrival;
    let name = target.table.as_deref().unwrap_or(name);
    if target.source_column.is_some() || session.find(tx, arrival.origin(name))?.is_some_and(|copy| copy.has_events) {
        return Ok(());
    }
    let table = routing::find_table(arrival, name)?;
    // An echo is not written, whichever node sends it.
    if table.as_ref().is_some_and(|table| path.includes(table)) {
        return Ok(());
    }
    let origin = arrival.origin(table.as_ref().map_or(name, |table| &table.name));
    // A node that was restored from its peer's file has the peer's record of this node.
    let skips_own_events = context.settings.own_events == OwnEventsPolicy::Skip;
    let except = skips_own_events.then_some(&*context.settings.own_source);
    if session.admits(tx, origin, except)? {
        return Ok(());
    }
    session.leave_out(origin);
    Err(HandlerError::LeftOut)
}

/// Records that events of a source were left out of `tables`. Returns the tables that have to be reported now.
pub(super) fn record(tx: &Transaction<'_>, source: &str, tables: BTreeSet<String>) -> Result<Vec<String>> {
    let key = LEFT_OUT.of(source);
    let mut known = key.get(tx)?.unwrap_or_default();
    let room = MAX_TABLES.saturating_sub(known.tables.len());
    let new = Vec::from_iter(tables.into_iter().filter(|table| !contains(&known.tables, table)).take(room));
    if new.is_empty() {
        return Ok(new);
    }
    known.tables.extend_from_slice(&new);
    key.set(tx, &known)?;
    Ok(if known.is_dismissed { Vec::new() } else { new })
}

/// Ends the report of a source, and returns the tables that leave its events out.
pub(super) fn dismiss(tx: &Transaction<'_>, source: &str) -> Result<Vec<String>> {
    let key = LEFT_OUT.of(source);
    let Some(known) = key.get(tx)? else { return Ok(Vec::new()) };
    let dismissed = LeftOut { is_dismissed: true, ..known };
    key.set(tx, &dismissed)?;
    Ok(dismissed.tables)
}

/// Makes a table that takes its source's events ask for a resync, if it has left out some of them.
///
/// With `alters`, the events of any reported source count, because that may be a former name of the same database.
/// It may also be a stranger, so its report stays.
pub(super) fn require_resync(tx: &Transaction<'_>, copy: &CopiedTable, alters: bool) -> Result<()> {
    let sources = if alters { LEFT_OUT.list(tx)? } else { vec![copy.source.clone()] };
    for source in sources {
        let key = LEFT_OUT.of(&source);
        let Some(mut known) = key.get(tx)? else { continue };
        let is_copied_source = source == copy.source;
        let stays_dismissed = known.is_dismissed && !is_copied_source;
        if stays_dismissed || !contains(&known.tables, &copy.table) {
            continue;
        }
        copy.set_divergence(tx, &Divergence::MissedEvents)?;
        if !is_copied_source {
            continue;
        }
        known.tables.retain(|table| !table.eq_ignore_ascii_case(&copy.table));
        known.is_dismissed = false;
        if known.tables.is_empty() { key.delete(tx) } else { key.set(tx, &known) }?;
    }
    Ok(())
}
