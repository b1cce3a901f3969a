//! Keeps the deletion of a captured row from being lost with its data.
//!
//! If a row's last event is its deletion, that event is reduced to the key and stays. The stream gets it again under a
//! new message ID. A reader that is behind then still removes the row, and so needs none of its earlier events.

use rusqlite::{Connection, Row, Transaction};

use super::places::Eraser;
use super::{Aggregates, ERASE, FIND};
use outboxd_event::headers::{ERASED, READ_BACK, VIA};
use outboxd_event::inbound::identity::{EventBody, identify};
use outboxd_event::jetstream::inbound::InboundMessage;
use outboxd_event::{AggregateKey, Seq, envelope};
use outboxd_relay::webhook::deliveries::{self, Queue};
use outboxd_relay::webhook::event_state::{self, EventState};
use outboxd_relay::webhook::{store, summary};
use outboxd_store::outbox::insert::{self, InsertOptions, InsertResult};
use outboxd_store::outbox::replay;
use outboxd_store::outbox::rows::{self, StoredText};
use outboxd_store::schema::{ddl, webhooks};
use outboxd_store::sqlite::error::{Result, Step};
use outboxd_store::sqlite::statements::CachedStatements;

/// The condition for an outbox row that was reduced.
macro_rules! is_reduced {
    () => {
        r#"(event_type = aggregate_type || '.deleted' AND headers_json GLOB '{"X-Outboxd-Erased":*') IS TRUE"#
    };
}
pub(super) use is_reduced;

/// The latest version of the aggregate `?1`/`?2`, by its counter and its events.
const LATEST: &str = "max(
    coalesce((SELECT version FROM outboxd_versions WHERE aggregate_type = ?1 AND aggregate_id = ?2), 0),
    coalesce((SELECT max(aggregate_version) FROM outbox_events WHERE aggregate_type = ?1 AND aggregate_id = ?2), 0))";

/// Returns the envelope of a captured deletion with only the key in its data, or `None` if it is not from a capture.
pub(super) fn key_only(conn: &Connection, envelope: &str) -> Result<Option<String>> {
    const SQL: &str = "SELECT json_replace(?1, image, (SELECT json_group_object(key, value) FROM json_each(?1, image)
            WHERE key IN (SELECT value FROM json_each(?1, '$.capture.key'))))
        FROM (SELECT iif(?1 ->> '$.capture.image' = 'both', '$.data.before', '$.data') AS image)
        WHERE json_type(?1, '$.capture.key') = 'array'";
    if serde_json::from_str::<serde::de::IgnoredAny>(envelope).is_err() {
        return Ok(None);
    }
    conn.fetch_optional(SQL, [envelope], |row| row.get(0)).step(FIND)
}

/// The last event of a captured row, which is its deletion.
#[derive(Clone, Copy, Debug)]
pub(super) struct Deletion {
    pub(super) seq: Seq,
    pub(super) is_reduced: bool,
    pub(super) is_in_stream: bool,
}

impl Deletion {
    pub(super) fn find(conn: &Connection, aggregate: &AggregateKey) -> Result<Option<Self>> {
        let sql = format!(
            "SELECT seq, {}, stream_seq IS NOT NULL FROM outbox_events
            WHERE aggregate_type = ?1 AND aggregate_id = ?2 AND aggregate_version = {LATEST}
                AND event_type = aggregate_type || '.deleted' AND typeof(event_id) = 'text'
                AND iif(json_valid(payload_json), json_type(payload_json, '$.capture.key') = 'array', 0)",
            is_reduced!()
        );
        let [kind, id] = StoredText::aggregate(conn, &aggregate.kind, &aggregate.id).step(FIND)?;
        let read = |row: &Row<'_>| Ok(Self { seq: row.get(0)?, is_reduced: row.get(1)?, is_in_stream: row.get(2)? });
        conn.fetch_optional(&sql, (kind, id), read).step(FIND)
    }
}

/// Returns whether a reduced deletion follows an event, which then need not arrive.
pub(super) fn is_superseded(conn: &Connection, seq: Seq) -> Result<bool> {
    let Some(aggregate) = rows::read_key(conn, seq)? else { return Ok(false) };
    Ok(Deletion::find(conn, &aggregate)?.is_some_and(|deletion| deletion.is_reduced && deletion.seq > seq))
}

/// Reduces a deletion to its key, and has it sent where it may be missing. Returns false if it is being published.
pub(super) fn reduce(eraser: &Eraser<'_>, seq: Seq) -> Result<bool> {
    const READ: &str = concat!(
        "SELECT CAST(payload_json AS TEXT), status = 'pending', status <> 'published' OR stream_seq IS NOT NULL
        FROM outbox_events WHERE seq = ?1 AND NOT ",
        is_reduced!()
    );
    const REDUCE: &str = "UPDATE outbox_events SET payload_json = ?2, last_error = NULL, headers_json =
        json_patch(json_object(?3, 'data'), json_object(?4, iif(json_valid(headers_json), headers_json ->> ?5, NULL)))
        WHERE seq = ?1";
    let tx = eraser.tx;
    let row: Option<(String, bool, bool)> = tx.fetch_optional(READ, [seq], |row| row.try_into()).step(ERASE)?;
    let Some((payload, is_pending, is_for_stream)) = row else { return Ok(true) };
    let Some(payload) = key_only(tx, &payload)? else { return Ok(false) };
    if eraser.is_in_flight(seq) {
        return Ok(false);
    }
    if is_pending {
        // This also changes the schema version, so a relay that has read the event reads it again.
        tx.execute_batch("DROP TRIGGER IF EXISTS outboxd_guard_update").step(ERASE)?;
    }
    tx.execute_cached(REDUCE, (seq, payload, ERASED, VIA, format!("$.\"{VIA}\""))).step(ERASE)?;
    if is_pending {
        tx.execute_batch(ddl::GUARD_UPDATE.sql).step(ERASE)?;
    }
    requeue_at_webhooks(eraser, seq)?;
    if store::is_summarizing(tx)? {
        summary::update(tx, seq, eraser.now)?;
    } else if is_for_stream {
        replay::publish_anew(tx, seq)?;
    }
    Ok(true)
}

/// Gives an event a fresh delivery wherever it has one, whose last error may quote its data.
fn requeue_at_webhooks(Eraser { tx, webhooks, .. }: &Eraser<'_>, seq: Seq) -> Result<()> {
    for webhook in webhooks {
        if let Some(EventState::Pending(row) | EventState::Failed(row)) = event_state::of_row(tx, webhook, seq)? {
            deliveries::requeue(tx, Queue { webhook: &webhook.name, key: &row.key }, seq, None)?;
        }
    }
    webhooks::bump_revision(tx, None)
}

/// Returns whether the headers of a message are those of a deletion.
pub fn is_deletion(message: &InboundMessage) -> bool {
    message.headers.iter().any(|(name, value)| name.eq_ignore_ascii_case("ce-type") && value.ends_with(".deleted"))
}

/// Returns whether they are those of a deletion that has only its key.
pub fn is_reduced_message(message: &InboundMessage) -> bool {
    is_deletion(message) && message.headers.iter().any(|(name, _)| name.eq_ignore_ascii_case(ERASED))
}

/// What the newest message of an aggregate means for its erasure.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum LastMessage {
    /// It is the row's deletion with only its key, and stays.
    Reduced,
    /// It is the row's deletion, which has left the outbox. This envelope replaces it.
    ReadBack(String),
}

impl LastMessage {
    /// Returns `None` unless the message is the aggregate's last event, a captured deletion, and gone from the outbox.
    pub fn read(conn: &Connection, aggregate: &AggregateKey, message: &InboundMessage) -> Result<Option<Self>> {
        let Ok(event) = identify(message) else { return Ok(None) };
        if !is_missing_last(conn, aggregate, event.aggregate_version.unwrap_or(0))? {
            return Ok(None);
        }
        Ok(match &event.body {
            _ if is_reduced_message(message) => Some(Self::Reduced),
            EventBody::Json { event, .. } if is_deletion(message) => key_only(conn, event)?.map(Self::ReadBack),
            _ => None,
        })
    }
}

fn is_missing_last(conn: &Connection, aggregate: &AggregateKey, version: i64) -> Result<bool> {
    let sql = format!(
        "SELECT 1 WHERE ?3 >= {LATEST} AND NOT EXISTS (
            SELECT 1 FROM outbox_events WHERE aggregate_type = ?1 AND aggregate_id = ?2 AND aggregate_version = ?3)"
    );
    conn.exists(&sql, (&*aggregate.kind, &*aggregate.id, version)).step(FIND)
}

/// Puts the envelope of a [`LastMessage::ReadBack`] into the outbox, unless a later event has made it obsolete.
pub(super) fn read_back(tx: &Transaction<'_>, envelope: &str) -> Result<bool> {
    let Ok(event) = envelope::parse_event_of_any_size(&envelope.to_owned().into()) else { return Ok(false) };
    let aggregate = AggregateKey::new(&event.aggregate_type, &event.aggregate_id);
    if !is_missing_last(tx, &aggregate, event.aggregate_version)? {
        return Ok(true);
    }
    let options = InsertOptions { headers_json: Some(READ_BACK.into()), ..InsertOptions::default() };
    if insert::enqueue(tx, &event, &options)? != InsertResult::Created {
        return Ok(false);
    }
    Deletion::find(tx, &aggregate)?.map_or(Ok(()), |deletion| replay::publish_anew(tx, deletion.seq))?;
    Ok(true)
}

/// What may happen to a restored message that has a row's whole deletion.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RestoredDeletion {
    Delete,
    /// The reduced deletion is pending. Its lookup may take the message for the event, which would then be lost with
    /// the message.
    KeepForNow,
}

/// Has a deletion published again with only its key, if `message` is the stream's only record of the deletion.
pub(super) fn replace_message(
    tx: &Transaction<'_>,
    aggregate: &AggregateKey,
    message: &InboundMessage,
) -> Result<RestoredDeletion> {
    const REDUCED: &str = concat!(
        "SELECT seq, status = 'pending' FROM outbox_events
        WHERE aggregate_type = ?1 AND aggregate_id = ?2 AND (status = 'pending' OR stream_seq = ?3) AND ",
        is_reduced!()
    );
    if is_reduced_message(message) {
        return Ok(RestoredDeletion::Delete);
    }
    if let Some(LastMessage::ReadBack(envelope)) = LastMessage::read(tx, aggregate, message)? {
        read_back(tx, &envelope)?;
        return Ok(RestoredDeletion::Delete);
    }
    let [kind, id] = StoredText::aggregate(tx, &aggregate.kind, &aggregate.id).step(FIND)?;
    let values = (kind, id, message.stream_seq.cast_signed());
    let reduced: Option<(Seq, bool)> = tx.fetch_optional(REDUCED, values, |row| row.try_into()).step(FIND)?;
    let Some((seq, is_pending)) = reduced else { return Ok(RestoredDeletion::Delete) };
    if is_pending {
        return Ok(RestoredDeletion::KeepForNow);
    }
    if Deletion::find(tx, aggregate)?.is_some_and(|last| last.seq == seq) {
        replay::publish_anew(tx, seq)?;
    } else {
        // A new row has the id. The deletion must not follow that row's events, now or after `verify --repair`.
        tx.execute("DELETE FROM outbox_events WHERE seq = ?1", [seq]).step(ERASE)?;
    }
    Ok(RestoredDeletion::Delete)
}

/// Counts the reduced deletions that the stream has yet to get.
pub fn count_unpublished(conn: &Connection, aggregates: &Aggregates) -> Result<u64> {
    const PENDING: &str = "SELECT 1 FROM outbox_events WHERE seq = ?1 AND status = 'pending'";
    let mut count = 0;
    for aggregate in aggregates {
        if let Some(deletion) = Deletion::find(conn, aggregate)?.filter(|deletion| deletion.is_reduced) {
            count += u64::from(conn.exists(PENDING, [deletion.seq]).step(FIND)?);
        }
    }
    Ok(count)
}
