//! Finds the table for an event, and decides whether an event without one waits or is left out.

use std::hash::{DefaultHasher, Hash, Hasher};
use std::rc::Rc;

use rusqlite::Connection;

use super::arrival::Arrival;
use super::binding::LEFT_OUT;
use super::state::{self, CopiedTable, Origin, READ};
use super::target::TargetTable;
use outboxd_event::Millis;
use outboxd_inbox::handlers::HandlerError;
use outboxd_store::sqlite::error::{Result, Step};
use outboxd_store::sqlite::statements::CachedStatements;

/// What the copy knows about the events of a table that it does not have.
#[derive(Debug)]
pub(super) enum AbsentTable {
    /// They went to this table when `copy init` ran at this time. Older ones have a former name of it.
    Known(String, Millis),
    /// Those before this time are not wanted: the source had dropped the table by then, or it was not selected.
    LeftOutBefore(Millis),
}

impl AbsentTable {
    pub(super) fn read(conn: &Connection, origin: Origin<'_>) -> Result<Self> {
        const BEFORE: &str = "SELECT CASE
            WHEN EXISTS (SELECT 1 FROM outboxd_copy_tables WHERE table_name = ?1
                AND (has_events OR aggregate_type <> '')) THEN 0
            WHEN EXISTS (SELECT 1 FROM outboxd_copy_tables WHERE is_selected) THEN ?3
            ELSE (SELECT coalesce(max(listed_at), 0) FROM outboxd_copy_tables WHERE source = ?2) END";
        let known =
            CopiedTable::select(conn, "source = ?1 AND aggregate_type = ?2", [origin.source, origin.aggregate_type]);
        if let Some(copy) = known?.pop() {
            return Ok(Self::Known(copy.table, copy.shape.map_or(0, |shape| shape.at)));
        }
        let before = conn.fetch_one(BEFORE, (origin.table, origin.source, Millis::MAX), |row| row.get(0));
        before.map(Self::LeftOutBefore).step(READ)
    }
}

/// Returns a digest of the records that decide whether an event waits for a table or a column.
pub(super) fn digest(conn: &Connection) -> Result<u64> {
    const SQL: &str = "SELECT id, table_name, shape, listed_at, is_selected FROM outboxd_copy_tables ORDER BY id";
    let mut hasher = DefaultHasher::new();
    if state::exists(conn)? {
        let add = |row: &rusqlite::Row<'_>| {
            let record: (i64, String, Option<String>, Millis, bool) = row.try_into()?;
            record.hash(&mut hasher);
            Ok(())
        };
        conn.fetch_all(SQL, [], add).step(READ)?;
        LEFT_OUT.list(conn)?.hash(&mut hasher);
    }
    Ok(hasher.finish())
}

/// Returns the name that `copy init` has found for an event's table, if another table had taken the one in the event.
///
/// # Errors
/// [`HandlerError::LeftOut`] if the table of that name is the copy's own, because it was not selected or the source has
/// dropped it since.
pub(super) fn later_name(arrival: &Arrival<'_>, name: &str) -> std::result::Result<Option<String>, HandlerError> {
    let origin = arrival.origin(name);
    let session = arrival.session;
    if arrival.target.table.is_some() || session.find(arrival.tx, origin)?.is_some() {
        return Ok(None);
    }
    Ok(match &*session.absent_table(arrival.tx, origin)? {
        AbsentTable::Known(table, at) if arrival.is_before(*at) && !table.eq_ignore_ascii_case(name) => {
            Some(table.clone())
        }
        AbsentTable::LeftOutBefore(at) if *at == Millis::MAX || arrival.is_before(*at) => {
            return Err(HandlerError::LeftOut);
        }
        AbsentTable::Known(..) | AbsentTable::LeftOutBefore(_) => None,
    })
}

/// Returns the table for the events of the source's table `name`, or `None` if they wait for it.
///
/// # Errors
/// [`HandlerError::LeftOut`] if the copy does not want the event.
pub(super) fn find_table(
    arrival: &Arrival<'_>,
    name: &str,
) -> std::result::Result<Option<Rc<TargetTable>>, HandlerError> {
    let read = |name: &str| arrival.session.table(arrival.tx, name);
    if let Some(configured) = &arrival.target.table {
        return read(configured);
    }
    let origin = arrival.origin(name);
    if let Some(table) = read(name)? {
        return match later_name(arrival, &table.name)? {
            Some(later) => read(&later),
            None => Ok(Some(table)),
        };
    }
    match read(origin.aggregate_type) {
        Ok(Some(table)) => {
            // This fails if the table is left out.
            later_name(arrival, &table.name)?;
            return Ok(Some(table));
        }
        Err(error @ HandlerError::Store(_)) => return Err(error),
        Ok(None) | Err(_) => {}
    }
    match &*arrival.session.absent_table(arrival.tx, origin)? {
        AbsentTable::Known(table, at) if arrival.is_before(*at) => read(table),
        AbsentTable::LeftOutBefore(at) if *at == Millis::MAX || arrival.is_before(*at) => Err(HandlerError::LeftOut),
        AbsentTable::Known(..) | AbsentTable::LeftOutBefore(_) => Ok(None),
    }
}
