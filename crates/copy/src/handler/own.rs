//! What this database writes and hides in a table that it also copies, as its own events show.
//!
//! Another node has NULL where this one [hides](super::hidden) a value, and sends that NULL back with its next change of
//! the row. The stream has the event that hid the value first, so the handler knows which NULLs to ignore.
//!
//! The record is the table's entry with the aggregate type [`OWN_CHANGES`]. Its former columns are hidden in every row.
//! Each omitted value has a row in `outboxd_copy_rows`, whose key is the aggregate id and the column.

use std::rc::Rc;

use rusqlite::Transaction;

use super::arrival::Arrival;
use super::change::{self, Row, RowChange};
use super::session::CopySession;
use super::state::{CopiedTable, OWN_CHANGES, Origin, READ, Shape, WRITE};
use super::target::TargetTable;
use outboxd_capture::spec::contains;
use outboxd_event::headers::VIA;
use outboxd_event::inbound::identity::InboundEvent;
use outboxd_event::jetstream::inbound::InboundMessage;
use outboxd_inbox::types::TableTarget;
use outboxd_store::sqlite::error::{Result, Step};
use outboxd_store::sqlite::sql_value::SqlValue;
use outboxd_store::sqlite::statements::CachedStatements;

const REMEMBER: &str =
    "INSERT OR IGNORE INTO outboxd_copy_rows (copy, key, version, at, generation) VALUES (?1, ?2, 0, 0, 0)";
const FORGET: &str = "DELETE FROM outboxd_copy_rows WHERE copy = ?1 AND key = ?2";
const IS_OMITTED: &str = "SELECT 1 FROM outboxd_copy_rows WHERE copy = ?1 AND key = ?2";

fn origin<'a>(table: &'a str, source: &'a str) -> Origin<'a> {
    Origin { table, label: "", source, aggregate_type: OWN_CHANGES }
}

fn value_key(event: &InboundEvent<'_>, column: &str) -> Vec<u8> {
    [event.aggregate_id.as_deref().unwrap_or_default(), column].join("\0").into_bytes()
}

/// Notes an event of this database. If the application has changed a copied table, that table has two sources.
pub(super) fn note_event(
    tx: &Transaction<'_>,
    session: &CopySession,
    event: &InboundEvent<'_>,
    message: &InboundMessage,
    target: &TableTarget,
) -> Result<()> {
    let Some(verb) = change::verb(event) else { return Ok(()) };
    let Some(table) = change::captured_table(event) else { return Ok(()) };
    let is_copied = target.table.as_ref().is_none_or(|configured| configured.eq_ignore_ascii_case(&table));
    if !is_copied || target.source_column.is_some() {
        return Ok(());
    }
    let origin = origin(&table, &event.source);
    let own = if message.headers.get(VIA).is_some() {
        session.find(tx, origin)?
    } else if verb == "snapshot" {
        find_for_snapshot(tx, session, origin)?
    } else {
        Some(session.open(tx, origin, None)?)
    };
    own.map_or(Ok(()), |own| note_hidden_values(tx, session, &own, event))
}

/// A snapshot is this database's own row if no source has written the table. A link of a chain only passes rows on.
fn find_for_snapshot(
    tx: &Transaction<'_>,
    session: &CopySession,
    origin: Origin<'_>,
) -> Result<Option<Rc<CopiedTable>>> {
    const CREATE: &str = "INSERT INTO outboxd_copy_tables (table_name, label, source, aggregate_type)
        SELECT ?1, ?2, ?3, ?4 WHERE NOT EXISTS (SELECT 1 FROM outboxd_copy_tables WHERE table_name = ?1 AND has_events)";
    if session.find(tx, origin)?.is_none() && tx.execute_cached(CREATE, origin.params()).step(WRITE)? > 0 {
        session.invalidate();
    }
    session.find(tx, origin)
}

fn note_hidden_values(
    tx: &Transaction<'_>,
    session: &CopySession,
    own: &CopiedTable,
    event: &InboundEvent<'_>,
) -> Result<()> {
    // No other node can apply an event that cannot be read.
    let Ok(change) = RowChange::read(event) else { return Ok(()) };
    let row = &change.row;
    let omitted = Vec::from_iter(row.omitted.iter().filter(|name| row.position(name).is_none()));
    let mut shape = own.shape.clone().unwrap_or_default();
    let at = change::occurred_at(event).unwrap_or(shape.at);
    let names = row.columns.iter().map(|(name, _)| &**name).chain(omitted.iter().map(|name| name.as_str()));
    if change.is_complete() && at >= shape.at && !shape.has_columns(names.clone()) {
        shape = Shape { columns: names.map(String::from).collect(), at, ..shape };
    }
    for name in &omitted {
        if !contains(&shape.omitted, name) {
            shape.omitted.push((*name).clone());
        }
    }
    for column in &shape.omitted {
        let is_omitted = !change.is_deletion && omitted.iter().any(|name| name.eq_ignore_ascii_case(column));
        let sql = if is_omitted { REMEMBER } else { FORGET };
        tx.execute_cached(sql, (own.id, value_key(event, column))).step(WRITE)?;
    }
    if own.shape.as_ref() != Some(&shape) {
        own.set_shape(tx, &shape, &[])?;
        session.invalidate();
    }
    Ok(())
}

/// Returns the columns in which this database hides a value, and the arriving row has none. An omitted value that the
/// row replaces is forgotten.
pub(super) fn hidden_columns(arrival: &Arrival<'_>, table: &TargetTable, row: &Row<'_>) -> Result<Vec<String>> {
    let Arrival { tx, event, context, session, .. } = *arrival;
    let Some(own) = session.find(tx, origin(&table.name, &context.settings.own_source))? else { return Ok(Vec::new()) };
    let has_value = |column: &str| row.position(column).is_some_and(|at| row.columns[at].1 != SqlValue::Null);
    let mut hidden = Vec::from_iter(own.former_columns.iter().filter(|column| !has_value(column)).cloned());
    for column in own.shape.iter().flat_map(|shape| &shape.omitted) {
        let key = (own.id, value_key(event, column));
        if has_value(column) {
            tx.execute_cached(FORGET, key).step(WRITE)?;
        } else if tx.exists(IS_OMITTED, key).step(READ)? {
            hidden.push(column.clone());
        }
    }
    Ok(hidden)
}
