//! Keeps the rows that a unique constraint does not admit yet, as waiting events.
//!
//! A displaced row is stored as a copy of the event that displaced it, with all columns of the receiver's row as its
//! data. It is therefore listed, limited and retried like any waiting event. But it has a lane of its own, named after
//! the table and the key, so it blocks nothing and the row's next event can find it.

use std::collections::HashMap;
use std::fmt::Write as _;
use std::time::Duration;

use rusqlite::{Connection, Transaction};
use serde_json::{Map, json};

use super::cache::PlanCache;
use super::change::{Row, RowChange};
use super::plan::{WritePlan, Written};
use super::relay::Path;
use super::session::CopySession;
use outboxd_event::Millis;
use outboxd_event::inbound::identity::{InboundEvent, identify};
use outboxd_event::jetstream::inbound::InboundMessage;
use outboxd_inbox::handlers::{Handler, HandlerContext, HandlerError};
use outboxd_inbox::store::waiting::{self, DISPLACED_LANE, Entry};
use outboxd_inbox::types::{Disposition, Wait};
use outboxd_store::sqlite::sql_value::OwnedValue;
use outboxd_store::sqlite::statements::CachedStatements;

/// Returns the lane in which this row waits while it is displaced.
pub(super) fn lane(plan: &WritePlan, row: &Row<'_>) -> String {
    let mut lane = String::with_capacity(64);
    lane.extend([DISPLACED_LANE, &plan.table.name]);
    for (_, value) in plan.key(row) {
        let (json, class) = value.encode();
        // Writing to a string cannot fail.
        let _ = write!(lane, "\n{}{json}", class.unwrap_or_default());
    }
    lane
}

/// Removes the displaced row of a lane, and returns its columns. There are none if the row is not displaced.
pub(super) fn take(
    tx: &Transaction<'_>,
    context: &HandlerContext<'_>,
    lane: &str,
) -> Result<Vec<(String, OwnedValue)>, HandlerError> {
    let Some(displaced) = waiting::first_of_lane(tx, context.settings.stored_name(), lane)? else {
        return Ok(Vec::new());
    };
    waiting::remove(tx, displaced.id)?;
    let event = identify(&displaced.message).map_err(HandlerError::failed)?;
    let columns = RowChange::read(&event)?.row.columns;
    Ok(columns.into_iter().map(|(name, value)| (name.into_owned(), value.into_owned())).collect())
}

/// The waiting events that are the displaced rows of the table whose [`lanes`] are the parameter.
const IS_OF_TABLE: &str = "lower(substr(lane, 1, length(?1))) = lower(?1)";

fn lanes(table: &str) -> String {
    format!("{DISPLACED_LANE}{table}\n")
}

/// Counts the displaced rows of each table, by its name in ASCII lower case.
pub(super) fn count(conn: &Connection) -> rusqlite::Result<HashMap<String, u64>> {
    const SQL: &str = "SELECT lower(substr(lane, 2, instr(lane, char(10)) - 2)), count(*) FROM outboxd_inbox_waiting
        WHERE substr(lane, 1, 1) = ?1 GROUP BY 1";
    let read = |row: &rusqlite::Row<'_>| Ok((row.get(0)?, row.get::<_, i64>(1)?.unsigned_abs()));
    conn.fetch_all(SQL, [DISPLACED_LANE], read).map(HashMap::from_iter)
}

/// Makes the displaced rows of a table due, because their values may have become free.
pub(super) fn wake(tx: &Transaction<'_>, table: &str, now: Millis) -> rusqlite::Result<()> {
    let sql = format!("UPDATE outboxd_inbox_waiting SET retry_at = ?2 WHERE retry_at > ?2 AND {IS_OF_TABLE}");
    tx.execute_cached(&sql, (lanes(table), now)).map(drop)
}

/// Removes the displaced rows of a table that `is_unwanted` selects, and counts them.
pub(super) fn remove_where(
    tx: &Transaction<'_>,
    table: &str,
    is_unwanted: impl Fn(&Row<'_>) -> Result<bool, HandlerError>,
) -> Result<u64, HandlerError> {
    let sql = format!("SELECT id FROM outboxd_inbox_waiting WHERE {IS_OF_TABLE}");
    let mut removed = 0;
    for id in tx.fetch_all(&sql, [lanes(table)], |row| row.get(0))? {
        let Some(displaced) = waiting::get(tx, id)? else { continue };
        let event = identify(&displaced.message).map_err(HandlerError::failed)?;
        if is_unwanted(&RowChange::read(&event)?.row)? {
            waiting::remove(tx, id)?;
            removed += 1;
        }
    }
    Ok(removed)
}

/// Stores a row that is not in its table. `plan` must fit the key columns of the row.
pub(super) fn store(
    tx: &Transaction<'_>,
    event: &InboundEvent<'_>,
    context: &HandlerContext<'_>,
    plan: &WritePlan,
    row: &Row<'_>,
    reason: &str,
) -> Result<(), HandlerError> {
    let mut data = Map::new();
    let mut types = Map::new();
    for (name, value) in &row.columns {
        let (json, class) = value.encode();
        data.insert(name.to_string(), json);
        types.extend(class.map(|class| (name.to_string(), class.into())));
    }
    let key: Vec<&str> = plan.key(row).map(|(name, _)| name).collect();
    let envelope = json!({
        "event_id": event.event_id,
        "event_type": event.event_type,
        "aggregate_type": event.aggregate_type,
        "aggregate_id": event.aggregate_id,
        "aggregate_version": event.aggregate_version,
        "data": data,
    })
    .to_string();
    // The member is spelled as the triggers do, which `identify` relies on.
    let start = &envelope[..envelope.len() - 1];
    let table = json!(plan.table.name);
    let types = json!(types);
    let payload = format!(r#"{start},"capture":{{"table":{table},"key":{},"types":{types}}}}}"#, json!(key));
    let original = context.message;
    // The original may have been a structured CloudEvent.
    let headers = original.headers.iter().filter(|(name, _)| !name.eq_ignore_ascii_case("content-type")).collect();
    let message = InboundMessage { headers, payload: payload.into(), ..original.clone() };
    // The rest of the batch often resolves the conflict, so the first retry follows at once.
    let wait = Wait::retry(context.now, Duration::ZERO, reason);
    let lane = lane(plan, row);
    let inbox = context.settings.stored_name();
    let entry = Entry { id: None, inbox, lane: Some(&lane), stream: context.stream, message: &message, failures: 0 };
    waiting::upsert(tx, &entry, &wait, context.now)?;
    Ok(())
}

/// Writes a displaced row back to its table. The event is blocked while the conflict lasts.
#[derive(Debug, Default)]
pub(crate) struct RowRestorer(PlanCache);

impl Handler for RowRestorer {
    fn apply(
        &self,
        tx: &Transaction<'_>,
        event: &InboundEvent<'_>,
        context: &HandlerContext<'_>,
    ) -> Result<Disposition, HandlerError> {
        let row = Row { fallback: None, ..RowChange::read(event)?.row };
        let plan = self.0.get(tx, &row)?;
        let path = Path::of(event, context, &row.table);
        match path.relay(tx, CopySession::of(context), &plan.table, || plan.write(tx, &row))? {
            Written::Stored => Ok(Disposition::Restored),
            Written::Conflict(reason) => Err(HandlerError::Blocked(reason)),
        }
    }
}
