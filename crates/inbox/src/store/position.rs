//! The `outboxd_inbox_position` table, which records how far each inbox has processed its stream, under the
//! name of its durable consumer.
//!
//! The position is written in the same transaction as the handlers' changes, so a recreated consumer can resume exactly
//! where the database left off.

use rusqlite::{Connection, Transaction};

use crate::rules::passed::Passed;
use crate::rules::start::Progress;
use crate::types::{Disposition, InboxPosition, InboxSettings, MessageMarker};
use outboxd_event::jetstream::inbound::InboundMessage;
use outboxd_store::schema;
use outboxd_store::schema::meta::{self, Cache, Family};
use outboxd_store::sqlite::error::{Result, Step, StoreError};
use outboxd_store::sqlite::statements::CachedStatements;
use outboxd_store::sqlite::values::sql_seq;

pub const PASSED: Family<Cache<Passed>> = meta::INBOX_PASSED.typed();

/// Returns the recorded position of a durable consumer, or `None` if it is new.
pub fn read(conn: &Connection, durable: &str) -> Result<Option<InboxPosition>> {
    const SQL: &str = "SELECT stream, stream_created, settled_seq, seen_seq, seen_at
        FROM outboxd_inbox_position WHERE durable = ?1";
    let read = |row: &rusqlite::Row<'_>| {
        let settled: i64 = row.get(2)?;
        let seen_seq: i64 = row.get(3)?;
        let last_seen = MessageMarker { stream_seq: seen_seq.unsigned_abs(), stored_at: row.get(4)? };
        let acked_seq = settled.unsigned_abs();
        Ok(InboxPosition { stream: row.get(0)?, stream_created: row.get(1)?, acked_seq, last_seen })
    };
    conn.fetch_optional(SQL, [durable], read).step("read the position of the inbox")
}

/// Returns the recorded position of a durable consumer and what it has passed, or `None` if it is new.
pub fn read_progress(conn: &Connection, durable: &str) -> Result<Option<Progress>> {
    let Some(position) = read(conn, durable)? else { return Ok(None) };
    Ok(Some(Progress { position, passed: read_passed(conn, durable)? }))
}

/// Returns what a durable consumer has passed.
pub fn read_passed(conn: &Connection, durable: &str) -> Result<Passed> {
    Ok(PASSED.of(durable).get(conn)?.unwrap_or_default())
}

pub fn write_passed(tx: &Transaction<'_>, durable: &str, passed: &Passed) -> Result<()> {
    let key = PASSED.of(durable);
    if *passed == Passed::default() { key.delete(tx) } else { key.set(tx, passed) }
}

/// Overwrites the recorded position. Used for a new durable consumer, and when the stream was recreated or lost
/// messages.
pub(crate) fn reset(tx: &Transaction<'_>, settings: &InboxSettings, position: &InboxPosition) -> Result<()> {
    const SQL: &str = "INSERT INTO outboxd_inbox_position
        (durable, stream, stream_created, settled_seq, seen_seq, seen_at, own_ids)
        VALUES (?1, ?2, ?3, ?4, ?5, ?6, ?7) ON CONFLICT (durable) DO UPDATE
        SET stream = excluded.stream, stream_created = excluded.stream_created, settled_seq = excluded.settled_seq,
            seen_seq = excluded.seen_seq, seen_at = excluded.seen_at, own_ids = excluded.own_ids";
    let durable = &settings.durable;
    if read(tx, durable)?.is_none() {
        // Another inbox may have had this durable before a rename.
        meta::INBOX_NAME.of(durable).delete(tx)?;
    }
    record_name(tx, settings)?;
    let InboxPosition { stream, stream_created, acked_seq, last_seen } = position;
    let settled = sql_seq(*acked_seq);
    let seen_seq = sql_seq(last_seen.stream_seq);
    let row = (durable, stream, stream_created, settled, seen_seq, last_seen.stored_at, !settings.has_unprefixed_keys);
    tx.execute(SQL, row).step("record the position of the inbox").map(drop)
}

/// Records which inbox the configured durable belongs to, unless the durable's name says so.
pub(crate) fn record_name(tx: &Transaction<'_>, settings: &InboxSettings) -> Result<()> {
    let InboxSettings { name, durable, .. } = settings;
    if name == durable { Ok(()) } else { meta::INBOX_NAME.of(durable).set(tx, name) }
}

/// Returns the position of a durable consumer in the stream with this creation time.
///
/// # Errors
/// Returns [`StoreError::Conflict`] if the recorded position is missing or belongs to another stream.
pub(crate) fn read_in_stream(tx: &Transaction<'_>, durable: &str, stream_created: &str) -> Result<InboxPosition> {
    match read(tx, durable)? {
        Some(position) if position.stream_created == stream_created => Ok(position),
        Some(_) => Err(StoreError::Conflict(format!("the durable consumer {durable} has moved to another stream"))),
        None => Err(StoreError::Conflict(format!(
            "the position of the durable consumer {durable} is not recorded in the database"
        ))),
    }
}

/// Advances the acknowledged sequence and the last seen message.
pub(crate) fn advance(
    tx: &Transaction<'_>,
    settings: &InboxSettings,
    stream_created: &str,
    settled: u64,
    seen: MessageMarker,
) -> Result<()> {
    const SQL: &str = "UPDATE outboxd_inbox_position SET settled_seq = max(settled_seq, ?3), own_ids = ?4,
        seen_at = iif(?5 > seen_seq, ?6, seen_at), seen_seq = max(seen_seq, ?5)
        WHERE durable = ?1 AND stream_created = ?2";
    let settled = sql_seq(settled);
    let seen_seq = sql_seq(seen.stream_seq);
    let row = (&settings.durable, stream_created, settled, !settings.has_unprefixed_keys, seen_seq, seen.stored_at);
    tx.execute_cached(SQL, row).map(drop).step("advance the position of the inbox")
}

/// Moves the position back within its stream.
pub(super) fn go_back(tx: &Transaction<'_>, durable: &str, acked_seq: u64, seen: MessageMarker) -> Result<()> {
    const SQL: &str =
        "UPDATE outboxd_inbox_position SET settled_seq = ?2, seen_seq = ?3, seen_at = ?4 WHERE durable = ?1";
    let row = (durable, sql_seq(acked_seq), sql_seq(seen.stream_seq), seen.stored_at);
    tx.execute(SQL, row).map(drop).step("move the position of the inbox back")
}

/// Adds a batch to the persistent counters of a durable consumer.
pub(crate) fn update_counters(
    tx: &Transaction<'_>,
    durable: &str,
    dispositions: &[Disposition],
    missed: u64,
) -> Result<()> {
    const SQL: &str = "UPDATE outboxd_inbox_position SET processed = processed + ?2, duplicates = duplicates + ?3,
        stale = stale + ?4, missed = missed + ?5 WHERE durable = ?1";
    let mut processed = 0i64;
    let mut duplicates = 0i64;
    let mut stale = 0i64;
    for disposition in dispositions {
        match disposition {
            Disposition::Applied | Disposition::Stored => processed += 1,
            Disposition::Duplicate => duplicates += 1,
            Disposition::Stale | Disposition::Unchanged => stale += 1,
            Disposition::Skipped | Disposition::Dead(_) | Disposition::Waiting(_) | Disposition::Restored => {}
        }
    }
    let row = (durable, processed, duplicates, stale, sql_seq(missed));
    tx.execute_cached(SQL, row).map(drop).step("count inbound messages")
}

/// Messages above the acknowledged sequence that became dead letters under schema 5.
///
/// Schema 5 acknowledged messages out of order, so the stream redelivers these after the upgrade. A dead letter has no
/// dedupe record. Without this list it would be stored twice, or applied even though an operator discarded it.
#[derive(Debug, Default)]
pub(crate) struct DeadBeforeUpgrade {
    seqs: Vec<i64>,
    /// A message stored after this time is a different one. Its sequence was reused because the server lost its last
    /// writes.
    stored_until: i64,
}

impl DeadBeforeUpgrade {
    pub(crate) fn read(conn: &Connection, durable: &str, position: &InboxPosition) -> Result<Self> {
        const SQL: &str =
            "SELECT stream_seq FROM outboxd_inbox_failures WHERE durable = ?1 AND failures < 0 ORDER BY 1";
        let has_seen_more = position.last_seen.stream_seq > position.acked_seq;
        if !has_seen_more || schema::stored_sql(conn, "outboxd_inbox_failures")?.is_none() {
            return Ok(Self::default());
        }
        let seqs = conn.fetch_all(SQL, [durable], |row| row.get(0)).step("read the dead letters of schema 5")?;
        Ok(Self { seqs, stored_until: position.last_seen.stored_at })
    }

    pub(crate) fn contains(&self, message: &InboundMessage) -> bool {
        message.stored_at <= self.stored_until && self.seqs.binary_search(&sql_seq(message.stream_seq)).is_ok()
    }
}
