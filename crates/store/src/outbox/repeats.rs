//! Events that a restored or new outbox reads from the [emit table](crate::schema::emit_table) a second time.
//!
//! Such an event keeps its id. It is not published if the reconciliation has [found it](super::stored_ids) in the stream.
//! Otherwise it may get another version, which the stream would refuse under the message id of the first, so it is
//! published as a replay. Consumers recognize it by its `ce-id`.
//!
//! The same goes for the events that an inbox's handler emits a second time, after a restore or in a replay.

use rusqlite::types::Value as SqlValue;
use rusqlite::{Connection, ToSql, Transaction};

use super::stored_ids::StoredId;
use super::{lease, reconcile, rows};
use crate::schema::{self, ddl, meta};
use crate::sqlite::error::{Result, Step};
use crate::sqlite::span;
use crate::sqlite::statements::CachedStatements;
use crate::sqlite::values::sql_seq;
use outboxd_event::{AggregateKey, Millis, Seq};

const STEP: &str = "find the events that may be repeats";

/// How far the application's clock may be ahead of the server's.
const CLOCK_SKEW: Millis = 600_000;

/// The stream's newest event at the last reconciliation. Any older row may have been published.
#[derive(Clone, Copy, Debug)]
pub struct Repeats {
    /// Its sequence, which serves as a replay number that no earlier outbox has used for the same event. Zero if there
    /// was no reconciliation.
    stream_seq: u64,
    stored_at: Millis,
}

impl Repeats {
    pub fn read(conn: &Connection) -> Result<Self> {
        let (stream_seq, stored_at) = reconcile::reconciled_up_to(conn)?;
        Ok(Self { stream_seq, stored_at })
    }

    /// Returns where the stream has the event, if a reconciliation has found it there and its version is still free.
    pub fn find_stored(self, conn: &Connection, event_id: &str, kind: &str, id: &str) -> Result<Option<StoredId>> {
        const IS_TAKEN: &str =
            "SELECT 1 FROM outbox_events WHERE aggregate_type = ?1 AND aggregate_id = ?2 AND aggregate_version = ?3";
        if self.stream_seq == 0 {
            return Ok(None);
        }
        let Some(stored) = StoredId::find(conn, event_id, &AggregateKey::new(kind, id))? else { return Ok(None) };
        let is_taken = conn.exists(IS_TAKEN, (kind, id, stored.version)).step(STEP)?;
        Ok(if is_taken { None } else { Some(stored) })
    }

    /// Gives a new event a message id of its own, if its row is from before the reconciliation.
    pub fn mark_if_older(self, tx: &Transaction<'_>, event_id: &str, created_at: Millis) -> Result<()> {
        if self.may_include(created_at) { self.mark(tx, event_id) } else { Ok(()) }
    }

    fn may_include(self, at: Millis) -> bool {
        at <= self.stored_at.saturating_add(CLOCK_SKEW)
    }

    /// Does the same for the events that were read before the reconciliation had ended, unless they may be in the
    /// stream as they are.
    pub(super) fn mark_pending(self, tx: &Transaction<'_>) -> Result<()> {
        const PENDING: &str = "SELECT seq, event_id FROM outboxd_emit_rows CROSS JOIN outbox_events USING (event_id)
            WHERE status = 'pending' AND seq NOT IN (SELECT seq FROM outboxd_suspects)";
        const TOUCH: &str = "INSERT INTO outboxd_touched (aggregate_type, aggregate_id)
            SELECT aggregate_type, aggregate_id FROM outbox_events WHERE seq = ?1";
        if !has_emit_state(tx)? {
            return Ok(());
        }
        let leased = lease::leased_rows(tx, Millis::MIN)?;
        let pending: Vec<(Seq, String)> = tx.fetch_all(PENDING, [], |row| row.try_into()).step(STEP)?;
        for (seq, event_id) in pending.iter().filter(|(seq, _)| leased.binary_search(seq).is_err()) {
            self.mark(tx, event_id)?;
            // The relay may have read it already.
            tx.execute_cached(TOUCH, [seq]).step(STEP)?;
        }
        Ok(())
    }

    fn mark(self, tx: &Transaction<'_>, event_id: &str) -> Result<()> {
        if self.stream_seq == 0 {
            return Ok(());
        }
        mark_in_doubt(tx, &event_id, sql_seq(self.stream_seq), SKIP_LOOKUP)
    }
}

/// Returns whether the database was restored, and the lost one may have emitted for an inbound event of this time.
pub fn may_precede_restore(conn: &Connection, occurred_at: Option<Millis>) -> Result<bool> {
    if reconcile::is_unreconciled_backup(conn)? {
        return Ok(true);
    }
    let repeats = Repeats::read(conn)?;
    Ok(repeats.stream_seq > 0 && occurred_at.is_none_or(|at| repeats.may_include(at)))
}

/// Gives the events after `after` message ids of their own. A handler has emitted them for a message that it may
/// have applied before, so the stream may have the same ids with other times and versions.
pub fn mark_emitted_again(tx: &Transaction<'_>, after: Seq, now: Millis) -> Result<()> {
    const SQL: &str = "SELECT event_id FROM outbox_events WHERE seq > ?1";
    // A restore takes the counter back, but not the time. In microseconds, the time stays ahead of the counter.
    let last = meta::REPLAYS.get(tx)?.unwrap_or(0);
    let number = last.saturating_add(1).max(now.saturating_mul(1_000));
    meta::REPLAYS.set(tx, number)?;
    let emitted: Vec<SqlValue> = tx.fetch_all(SQL, [after], |row| row.get(0)).step(STEP)?;
    emitted.iter().try_for_each(|event_id| mark_in_doubt(tx, event_id, number, SKIP_LOOKUP))
}

/// Returns the custom events that were read before the reconciliation has found them in the stream.
pub(super) fn find_pending(conn: &Connection) -> Result<Vec<(String, StoredId)>> {
    const SQL: &str = "SELECT event_id, aggregate_type, aggregate_id
        FROM outboxd_emit_rows CROSS JOIN outbox_events USING (event_id) WHERE status = 'pending'";
    let mut found = Vec::new();
    if !has_emit_state(conn)? {
        return Ok(found);
    }
    let pending: Vec<(String, AggregateKey)> =
        conn.fetch_all(SQL, [], |row| Ok((row.get(0)?, rows::key(row, 1)?))).step(STEP)?;
    for (event_id, aggregate) in pending {
        if let Some(stored) = StoredId::find(conn, &event_id, &aggregate)? {
            found.push((event_id, stored));
        }
    }
    Ok(found)
}

/// Gives those events the versions that they have in the stream, and marks them as published. The trigger that guards
/// the versions must have been dropped.
pub(super) fn settle_stored(tx: &Transaction<'_>, events: &[(String, StoredId)]) -> Result<()> {
    const SQL: &str = "UPDATE OR IGNORE outbox_events SET aggregate_version = ?2,
        payload_json = json_set(payload_json, '$.aggregate_version', ?2) WHERE event_id = ?1";
    for (event_id, stored) in events {
        tx.execute_cached(SQL, (event_id, stored.version)).step(STEP)?;
        stored.mark_published(tx, event_id)?;
    }
    Ok(())
}

fn has_emit_state(conn: &Connection) -> Result<bool> {
    Ok(!schema::columns(conn, ddl::EMIT_STATE[0].name).step(STEP)?.is_empty())
}

/// Returns whether the outbox has read the event with this id again, and has given it another version than `published`.
pub(super) fn is_renumbered(conn: &Connection, event_id: &str, published: i64) -> Result<bool> {
    const SQL: &str = "SELECT 1 FROM outbox_events CROSS JOIN outboxd_emit_ids USING (event_id)
        WHERE event_id = ?1 AND aggregate_version <> ?2";
    Ok(has_emit_state(conn)? && conn.exists(SQL, (event_id, published)).step(STEP)?)
}

/// The lower bound for a row that has not been sent under its message ID since it became pending.
pub(super) const SKIP_LOOKUP: i64 = -1;

/// Adds a row to `outboxd_suspects`. `number` is the replay number if the row gets a new message ID, and zero
/// otherwise.
pub(super) fn mark_in_doubt(tx: &Transaction<'_>, event_id: &impl ToSql, number: i64, lower_bound: i64) -> Result<()> {
    const PUT: &str = "INSERT INTO outboxd_suspects (seq, crashes, floor, stream_created, replay)
        SELECT seq, 0, ?2, '', ?3 FROM outbox_events WHERE event_id = ?1
        ON CONFLICT (seq) DO UPDATE SET crashes = 0, floor = excluded.floor, stream_created = '', replay = excluded.replay";
    tx.execute_cached(PUT, (event_id, lower_bound, number)).map(drop).step("replay events")
}

/// Like [`mark_in_doubt`] with [`SKIP_LOOKUP`], for ascending rows.
pub(super) fn mark_unsent(tx: &Transaction<'_>, seqs: &[Seq], number: i64) -> Result<()> {
    const PUT: &str = "INSERT INTO outboxd_suspects (seq, crashes, floor, stream_created, replay)
        SELECT seq, 0, ?3, '', ?4 FROM outbox_events WHERE seq BETWEEN ?1 AND ?2
        ON CONFLICT (seq) DO UPDATE SET crashes = 0, floor = excluded.floor, stream_created = '', replay = excluded.replay";
    for [first, last] in span::runs(seqs) {
        tx.execute_cached(PUT, [first, last, SKIP_LOOKUP, number]).step("requeue events")?;
    }
    Ok(())
}
