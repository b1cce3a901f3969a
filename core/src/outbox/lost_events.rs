//! Finds the acks that a stream may have lost, and makes their events pending again.
//!
//! # Invariants
//!
//! - Events are requeued newest first. After an interruption, the newest ack that remains still shows the loss.
//! - An event is not requeued if the next event of its aggregate has overtaken it and stays published.
//! - An erased event is never requeued, and neither is one that went to the private stream of `dev`.

use rusqlite::{Connection, Row, Transaction};
use serde::{Deserialize, Serialize};

use super::lease::{self, Epoch, Fenced};
use super::repeats::mark_in_doubt;
use super::replay::{RESET_TO_PENDING, SEARCH_WHOLE_STREAM, is_erased};
use super::{generation, private_stream, reconcile, rows};
use crate::event::{Millis, Seq};
use crate::schema::{meta_get, meta_set_json};
use crate::sqlite::error::{Result, Step};
use crate::sqlite::statements::CachedStatements;
use crate::sqlite::values::{sql_seq, text};

const STEP: &str = "look for events that the stream has lost";

/// The number of acks in a page, and at each end of a sample.
const PAGE_ROWS: i64 = 256;

/// What the last check for a loss has recorded in `outboxd_meta`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CheckedStream {
    /// The creation time of the stream.
    pub created: String,
    /// The rows up to this one were missing at the database's first check, and are left to `verify --repair`. Nothing
    /// shows that they were meant for this server.
    pub unconfirmed_until: Seq,
}

impl CheckedStream {
    pub(super) const KEY: &str = "checked_stream";

    pub fn read(conn: &Connection) -> Result<Option<Self>> {
        Ok(meta_get(conn, Self::KEY)?.and_then(|json| serde_json::from_str(&json).ok()))
    }

    pub fn write(&self, tx: &Transaction<'_>) -> Result<()> {
        meta_set_json(tx, Self::KEY, Some(self))
    }
}

/// Returns whether the relay of `epoch` is still the leader, and has no restore to reconcile first.
pub fn may_check(conn: &Connection, epoch: Epoch) -> Result<bool> {
    Ok(lease::is_current_epoch(conn, epoch)? && !reconcile::is_unreconciled_backup(conn)?)
}

/// A row's record that a stream has stored its event.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Ack {
    pub seq: Seq,
    pub event_id: String,
    pub stream_seq: u64,
    pub published_at: Option<Millis>,
}

impl Ack {
    fn from_row(row: &Row<'_>) -> rusqlite::Result<Self> {
        Ok(Self {
            seq: row.get(0)?,
            event_id: text(row, 1)?.into_owned(),
            stream_seq: row.get::<_, i64>(2)?.unsigned_abs(),
            published_at: rows::timestamp(row, 3)?,
        })
    }

    /// Returns false once the row has been requeued, published again or deleted.
    pub fn is_recorded(&self, conn: &Connection) -> Result<bool> {
        const SQL: &str = "SELECT seq, event_id, stream_seq, published_at FROM outbox_events
            WHERE seq = ?1 AND status = 'published' AND stream_seq = ?2";
        let recorded = conn.fetch_optional(SQL, (self.seq, sql_seq(self.stream_seq)), Self::from_row).step(STEP)?;
        Ok(recorded.as_ref() == Some(self))
    }
}

/// Selects acks by their rows and their stream sequences.
#[derive(Clone, Copy, Debug)]
pub struct AckRange {
    pub after: Seq,
    pub until: Seq,
    pub above_stream_seq: u64,
}

/// Returns the newest acks of `stream` in a range, newest first.
pub fn read_page(conn: &Connection, stream: &str, range: AckRange) -> Result<Vec<Ack>> {
    const SQL: &str = concat!(
        "SELECT seq, event_id, stream_seq, published_at FROM outbox_events
        WHERE seq > ?2 AND seq <= ?3 AND status = 'published' AND stream = ?1 AND typeof(stream_seq) = 'integer'
            AND stream_seq > ?4 AND (?5 IS NULL OR published_at > ?5) AND NOT ",
        is_erased!(),
        " ORDER BY seq DESC LIMIT ?6"
    );
    let private_until = private_stream::used_until(conn)?;
    let values = (stream, range.after, range.until, sql_seq(range.above_stream_seq), private_until, PAGE_ROWS);
    conn.fetch_all(SQL, values, Ack::from_row).step(STEP)
}

/// Returns the newest acks of `stream`, and those of the oldest rows.
pub fn sample(conn: &Connection, stream: &str) -> Result<Vec<Ack>> {
    const OLDEST: &str = "SELECT coalesce(max(seq), 0) FROM (SELECT seq FROM outbox_events ORDER BY seq LIMIT ?1)";
    let oldest_until = conn.fetch_one(OLDEST, [PAGE_ROWS], |row| row.get(0)).step(STEP)?;
    let oldest = AckRange { after: 0, until: oldest_until, above_stream_seq: 0 };
    let newest = AckRange { after: oldest_until, until: last_before_backlog(conn)?, above_stream_seq: 0 };
    let mut acks = read_page(conn, stream, newest)?;
    acks.extend(read_page(conn, stream, oldest)?);
    Ok(acks)
}

/// Returns the highest `seq` that is not pending. The index is much faster to read than the rows of a backlog.
fn last_before_backlog(conn: &Connection) -> Result<Seq> {
    const SQL: &str = "SELECT seq FROM outbox_events INDEXED BY idx_outbox_delivery WHERE status = 'pending' AND seq <= ?1 ORDER BY seq DESC";
    let mut last = generation::highest_seq(conn)?;
    let mut statement = conn.prepare_cached(SQL).step(STEP)?;
    for pending in statement.query_map([last], |row| row.get::<_, Seq>(0)).step(STEP)? {
        if pending.step(STEP)? != last {
            break;
        }
        last -= 1;
    }
    Ok(last)
}

/// An ack whose message is not at its sequence.
#[derive(Clone, Debug)]
pub struct LostAck {
    pub ack: Ack,
    /// The stream may have the event at another sequence, so the publisher must look it up.
    pub may_have_moved: bool,
}

/// The result of [`requeue`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Requeued {
    pub events: u64,
    /// One of the lost events that stay published, because the stream has a later event of their aggregate.
    pub overtaken: Option<Ack>,
}

/// Makes lost events pending. The caller must pass all lost acks, newest first, before anything is published.
pub fn requeue(tx: &Transaction<'_>, epoch: Epoch, lost: &[LostAck]) -> Result<Fenced<Requeued>> {
    if !lease::is_current_epoch(tx, epoch)? {
        return Ok(Fenced::Lost);
    }
    let mut requeued = Requeued::default();
    for LostAck { ack, may_have_moved } in lost {
        if is_overtaken(tx, ack.seq)? {
            requeued.overtaken = Some(ack.clone());
            continue;
        }
        if tx.execute_cached(RESET_TO_PENDING, (&ack.event_id, sql_seq(ack.stream_seq))).step(STEP)? == 0 {
            continue;
        }
        if *may_have_moved {
            mark_in_doubt(tx, &ack.event_id, 0, SEARCH_WHOLE_STREAM)?;
        }
        requeued.events += 1;
    }
    Ok(Fenced::Applied(requeued))
}

/// Returns whether the next event of the row's aggregate is published. One that was published first does not count,
/// because a scheduled event is meant to follow it.
fn is_overtaken(conn: &Connection, seq: Seq) -> Result<bool> {
    const SQL: &str = "SELECT 1 FROM outbox_events lost CROSS JOIN outbox_events later
        WHERE lost.seq = ?1 AND later.seq = (SELECT e.seq FROM outbox_events e
                WHERE e.aggregate_type = lost.aggregate_type AND e.aggregate_id = lost.aggregate_id
                    AND e.aggregate_version > lost.aggregate_version ORDER BY e.aggregate_version LIMIT 1)
            AND later.seq > lost.seq AND later.status = 'published' AND later.stream = lost.stream
            AND later.published_at >= lost.published_at";
    conn.exists(SQL, [seq]).step(STEP)
}
