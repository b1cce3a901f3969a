//! Erases inbound events: stored ones, dead letters and waiting ones, whichever source has sent them.
//!
//! A deletion that has not been processed must still take effect. If it comes from a capture, it stays and is reduced
//! to the key of its row. Any other counts as undelivered.

use rusqlite::{Connection, Row, Transaction};
use serde::Deserialize;
use serde_json::Value;

use super::places::Eraser;
use super::{Aggregates, ERASE, FIND, Inventory, Undelivered, deletions};
use outboxd_copy::handler;
use outboxd_event::AggregateKey;
use outboxd_event::headers::percent_decode;
use outboxd_event::inbound::identity::{InboundEvent, identify};
use outboxd_event::jetstream::inbound::InboundMessage;
use outboxd_inbox::store::{columns, given_up, waiting};
use outboxd_store::outbox::rows;
use outboxd_store::sqlite::error::{Result, Step};
use outboxd_store::sqlite::statements::CachedStatements;

/// The reason of a deletion that was reduced. The earlier one may have quoted its data.
const REDUCED: &str = "its data was erased, except for the key";

/// The endings of the event types that ask a receiver to remove data.
const DELETION_VERBS: [&str; 6] = ["deleted", "removed", "erased", "purged", "anonymized", "anonymised"];

/// The columns of an [`InboundRow`], starting with those that [`columns::read_message`] expects.
const STORED: &str = "SELECT stream_seq, subject, headers_json, CAST(payload AS BLOB), id, state = 'done',
    aggregate_type, aggregate_id FROM inbox_events";
/// A lane consists of the source, the aggregate's type and its ID, except for a displaced row.
const WAITING: &str = "SELECT stream_seq, subject, headers_json, payload, id, 0,
        substr(aggregate, 1, instr(aggregate, char(10)) - 1),
        substr(aggregate, instr(aggregate, char(10)) + 1) AS aggregate_id
    FROM (SELECT *, iif(unicode(lane) = 1, NULL, substr(lane, instr(lane, char(10)) + 1)) AS aggregate
        FROM outboxd_inbox_waiting)";

/// Returns the one of `aggregates` that a message belongs to. If the message is malformed or plain JSON, its headers or
/// its body must name the aggregate.
pub(super) fn owner<'a>(message: &InboundMessage, aggregates: &'a Aggregates) -> Option<&'a AggregateKey> {
    #[derive(Deserialize)]
    struct Envelope {
        aggregate_type: String,
        aggregate_id: Value,
    }
    let find = |kind: &str, id: &str| aggregates.get(&AggregateKey::new(kind, id));
    if let Ok(event) = identify(message)
        && !event.is_plain
    {
        return find(event.aggregate_type.as_deref()?, event.aggregate_id.as_deref()?);
    }
    let header = |name: &str| percent_decode(message.headers.get(name)?);
    let by_headers = || find(&header("Outboxd-Aggregate-Type")?, &header("Outboxd-Aggregate-Id")?);
    let by_body = || {
        let Envelope { aggregate_type, aggregate_id } = serde_json::from_slice(&message.payload).ok()?;
        find(&aggregate_type, &aggregate_id.as_str().map_or_else(|| aggregate_id.to_string(), str::to_owned))
    };
    by_headers().or_else(by_body)
}

/// What an erasure does with a message.
#[derive(PartialEq, Eq)]
enum Treatment {
    Delete,
    /// It is a deletion, and gets this payload.
    Reduce(String),
    /// It is a deletion that has only its key.
    Keep,
    /// It is a deletion that cannot be reduced.
    DeleteByForce,
}

struct InboundRow {
    id: i64,
    message: InboundMessage,
    is_processed: bool,
    /// Empty if the row does not say.
    aggregate: AggregateKey,
}

impl InboundRow {
    fn read(row: &Row<'_>) -> rusqlite::Result<Self> {
        Ok(Self {
            id: row.get(4)?,
            message: columns::read_message(row)?,
            is_processed: row.get(5)?,
            aggregate: rows::key(row, 6)?,
        })
    }

    fn owner<'a>(&self, aggregates: &'a Aggregates) -> Option<&'a AggregateKey> {
        if self.aggregate.id.is_empty() { owner(&self.message, aggregates) } else { aggregates.get(&self.aggregate) }
    }

    /// Returns the event if it is a change that a table copy has yet to apply.
    fn unapplied_change(&self, conn: &Connection) -> Result<Option<InboundEvent<'_>>> {
        if self.is_processed {
            return Ok(None);
        }
        let Ok(event) = identify(&self.message) else { return Ok(None) };
        Ok(handler::has_source(conn, &event.source, event.aggregate_type.as_deref())?.then_some(event))
    }

    /// Lets a table copy report that it never gets this change.
    fn give_up(&self, tx: &Transaction<'_>) -> Result<()> {
        let record =
            |event: InboundEvent<'_>| handler::record_discard(tx, Some(&event.source), event.aggregate_type.as_deref());
        self.unapplied_change(tx)?.map_or(Ok(()), record)
    }

    fn treatment(&self, conn: &Connection) -> Result<Treatment> {
        let event_type = identify(&self.message).map(|event| event.event_type.to_lowercase()).unwrap_or_default();
        let is_deletion = DELETION_VERBS.iter().any(|verb| event_type.ends_with(verb));
        if self.is_processed || !is_deletion {
            return Ok(Treatment::Delete);
        }
        let payload = String::from_utf8_lossy(&self.message.payload);
        Ok(match deletions::key_only(conn, &payload)? {
            Some(reduced) if reduced == payload => Treatment::Keep,
            Some(reduced) => Treatment::Reduce(reduced),
            None => Treatment::DeleteByForce,
        })
    }
}

/// Returns the messages that `sql` selects and that need an erasure. `?1` is a JSON array of the aggregates' IDs.
fn find(conn: &Connection, sql: &str, aggregates: &Aggregates, inventory: &mut Inventory) -> Result<Vec<i64>> {
    let ids = Value::from_iter(aggregates.iter().map(|aggregate| &*aggregate.id)).to_string();
    let mut statement = conn.prepare(sql).step(FIND)?;
    let mut found = Vec::new();
    for row in statement.query_map([ids], InboundRow::read).step(FIND)? {
        let row = row.step(FIND)?;
        let Some(aggregate) = row.owner(aggregates) else { continue };
        let treatment = row.treatment(conn)?;
        if treatment == Treatment::DeleteByForce {
            inventory.add_undelivered(aggregate, Undelivered::InboundDeletion);
        }
        if treatment == Treatment::Delete && row.unapplied_change(conn)?.is_some() {
            inventory.stale_copies.insert(aggregate.clone());
        }
        if treatment != Treatment::Keep {
            found.push(row.id);
        }
    }
    // Removing an event releases those behind it, so they go first.
    found.sort_unstable_by(|a, b| b.cmp(a));
    Ok(found)
}

fn read(conn: &Connection, select: &str, id: i64) -> Result<Option<InboundRow>> {
    conn.fetch_optional(&format!("{select} WHERE id = ?1"), [id], InboundRow::read).step(FIND)
}

/// Returns whether an ID from the audit log, such as `7` or `w12`, is that of a message of the aggregates.
pub(super) fn is_owned(conn: &Connection, id: &str, aggregates: &Aggregates) -> Result<bool> {
    let (select, number) = id.strip_prefix('w').map_or((STORED, id), |number| (WAITING, number));
    let Ok(number) = number.parse() else { return Ok(false) };
    Ok(read(conn, select, number)?.is_some_and(|row| row.owner(aggregates).is_some()))
}

pub(super) fn find_stored(conn: &Connection, aggregates: &Aggregates, inventory: &mut Inventory) -> Result<Vec<i64>> {
    // A message that could not be identified has neither an event ID nor an aggregate.
    let sql = format!(
        "{STORED} WHERE (aggregate_id IN (SELECT value FROM json_each(?1)) OR event_id IS NULL)
            AND (length(payload) > 0 OR headers_json IS NOT NULL)"
    );
    find(conn, &sql, aggregates, inventory)
}

pub(super) fn erase_stored(eraser: &Eraser<'_>, id: i64) -> Result<bool> {
    const REDUCE: &str = "UPDATE inbox_events SET payload = ?2, reason = iif(reason IS NULL, NULL, ?3) WHERE id = ?1";
    const REDUCE_BLOCKER: &str = "UPDATE outboxd_inbox_waiting SET reason = ?2 WHERE letter = ?1";
    const EMPTY: &str =
        "UPDATE inbox_events SET payload = x'', headers_json = NULL, reason = NULL, state = 'done' WHERE id = ?1";
    const DELETE: &str = "DELETE FROM inbox_events WHERE id = ?1";
    let tx = eraser.tx;
    let Some(row) = read(tx, STORED, id)? else { return Ok(true) };
    match row.treatment(tx)? {
        Treatment::Keep => {}
        Treatment::DeleteByForce if !eraser.force => return Ok(false),
        Treatment::Reduce(payload) => {
            tx.execute_cached(REDUCE, (id, payload.as_bytes(), REDUCED)).step(ERASE)?;
            tx.execute_cached(REDUCE_BLOCKER, (id, REDUCED)).step(ERASE)?;
        }
        Treatment::Delete | Treatment::DeleteByForce => {
            row.give_up(tx)?;
            given_up::record_dead_letter(tx, id)?;
            tx.execute_cached(if eraser.is_inbox_referenced { EMPTY } else { DELETE }, [id]).step(ERASE)?;
            waiting::unblock(tx, id)?;
        }
    }
    Ok(true)
}

/// A row that refers to a dead letter is erased together with it.
pub(super) fn find_waiting(conn: &Connection, aggregates: &Aggregates, inventory: &mut Inventory) -> Result<Vec<i64>> {
    let sql = format!(
        "{WAITING} WHERE letter IS NULL AND (aggregate IS NULL OR aggregate_id IN (SELECT value FROM json_each(?1)))"
    );
    find(conn, &sql, aggregates, inventory)
}

pub(super) fn erase_waiting(eraser: &Eraser<'_>, id: i64) -> Result<bool> {
    const REDUCE: &str = "UPDATE outboxd_inbox_waiting SET payload = ?2, bytes = bytes - length(payload) + length(?2),
        reason = iif(reason = '', '', ?3) WHERE id = ?1";
    let tx = eraser.tx;
    let Some(row) = read(tx, WAITING, id)? else { return Ok(true) };
    match row.treatment(tx)? {
        Treatment::Keep => {}
        Treatment::DeleteByForce if !eraser.force => return Ok(false),
        Treatment::Reduce(payload) => {
            tx.execute_cached(REDUCE, (id, payload.as_bytes(), REDUCED)).step(ERASE)?;
        }
        Treatment::Delete | Treatment::DeleteByForce => {
            row.give_up(tx)?;
            waiting::remove(tx, id)?;
        }
    }
    Ok(true)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn plain_json_belongs_to_the_aggregate_that_its_body_names() {
        let message = InboundMessage {
            subject: "events.user".into(),
            headers: [("Nats-Msg-Id", "r1")].into_iter().collect(),
            payload: r#"{"aggregate_type":"user","aggregate_id":7}"#.into(),
            ..InboundMessage::default()
        };
        let user = AggregateKey::new("user", "7");
        assert_eq!(owner(&message, &Aggregates::from([user.clone()])), Some(&user));
    }
}
