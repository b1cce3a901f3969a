//! Where each durable stands: stream, its creation time, and the sequence up to which everything is settled.
//!
//! Written in the transaction of the effects, so that a consumer that has to be re-created starts where the database is.

use rusqlite::{Connection, Transaction};

use crate::event::Millis;
use crate::inbox::apply::sql_seq;
use crate::inbox::identity::Inbound;
use crate::inbox::progress::{InboxRules, Position, Seen, Verdict, with_bare_keys};
use crate::schema;
use crate::sqlite::error::{Result, Step, StoreError};
use crate::sqlite::statements::Statements;

/// The recorded position of a durable; `None` for one that the database has not seen.
pub fn read(conn: &Connection, durable: &str) -> Result<Option<Position>> {
    const SQL: &str = "SELECT stream, stream_created, settled_seq, seen_seq, seen_at
        FROM outboxd_inbox_position WHERE durable = ?1";
    let read = |row: &rusqlite::Row<'_>| {
        let (settled, seen_seq): (i64, i64) = (row.get(2)?, row.get(3)?);
        let seen = Seen { stream_seq: seen_seq.unsigned_abs(), stored_at: row.get(4)? };
        let settled_seq = settled.unsigned_abs();
        Ok(Position { stream: row.get(0)?, stream_created: row.get(1)?, settled_seq, seen })
    };
    conn.find(SQL, [durable], read).step("read the position of the inbox")
}

/// The place of the inbox whose dedupe records have bare keys ([`with_bare_keys`]); `inboxes` in the order of the
/// configuration. A new durable keeps the keys of the one before it, which is the name of its inbox.
pub fn bare(conn: &Connection, inboxes: &[InboxRules]) -> Result<Option<usize>> {
    const SQL: &str = "SELECT own_ids FROM outboxd_inbox_position WHERE durable IN (?1, ?2)
        ORDER BY durable = ?1 DESC LIMIT 1";
    let on_record = |rules: &InboxRules| {
        let names = [rules.durable.as_str(), rules.name.as_str()];
        conn.find(SQL, names, |row| row.get::<_, bool>(0)).step("read how a durable keeps its records")
    };
    Ok(with_bare_keys(&inboxes.iter().map(on_record).collect::<Result<Vec<_>>>()?))
}

/// Makes `position` the recorded one, for a new durable, or where the stream is another one or went back.
pub fn establish(tx: &Transaction<'_>, rules: &InboxRules, position: &Position) -> Result<()> {
    const SQL: &str = "INSERT INTO outboxd_inbox_position
        (durable, stream, stream_created, settled_seq, seen_seq, seen_at, own_ids)
        VALUES (?1, ?2, ?3, ?4, ?5, ?6, ?7) ON CONFLICT (durable) DO UPDATE
        SET stream = excluded.stream, stream_created = excluded.stream_created, settled_seq = excluded.settled_seq,
            seen_seq = excluded.seen_seq, seen_at = excluded.seen_at, own_ids = excluded.own_ids";
    let durable = &rules.durable;
    let Position { stream, stream_created, settled_seq, seen } = position;
    let (settled, seen_seq) = (sql_seq(*settled_seq), sql_seq(seen.stream_seq));
    let row = (durable, stream, stream_created, settled, seen_seq, seen.stored_at, !rules.is_first);
    tx.execute(SQL, row).step("record the position of the inbox").map(drop)
}

/// The settled sequence of a durable.
///
/// # Errors
/// [`StoreError::Conflict`] where the position is of another stream, or is not recorded.
pub(crate) fn settled(tx: &Transaction<'_>, durable: &str, stream_created: &str) -> Result<u64> {
    match read(tx, durable)? {
        Some(position) if position.stream_created == stream_created => Ok(position.settled_seq),
        Some(_) => Err(StoreError::Conflict(format!("durable {durable} follows another stream meanwhile"))),
        None => Err(StoreError::Conflict(format!("the position of durable {durable} is not recorded"))),
    }
}

/// What the durable before this one has settled so long ago that its dedupe records may be gone: all up to this sequence
/// that was stored before this time.
pub(crate) fn forgotten(tx: &Transaction<'_>, rules: &InboxRules, stream_created: &str, now: Millis) -> Result<Seen> {
    if rules.name == rules.durable || rules.remembers.is_zero() {
        return Ok(Seen::default());
    }
    let remembers = Millis::try_from(rules.remembers.as_millis()).unwrap_or(Millis::MAX);
    let stored_at = now.saturating_sub(remembers).saturating_mul(1_000_000);
    let before = read(tx, &rules.name)?.filter(|position| position.stream_created == stream_created);
    Ok(before.map_or_else(Seen::default, |position| Seen { stream_seq: position.settled_seq, stored_at }))
}

/// Moves the settled sequence on.
pub(crate) fn advance(
    tx: &Transaction<'_>,
    rules: &InboxRules,
    stream_created: &str,
    settled: u64,
    seen: Seen,
) -> Result<()> {
    const SQL: &str = "UPDATE outboxd_inbox_position SET settled_seq = max(settled_seq, ?3), own_ids = ?4,
        seen_at = iif(?5 > seen_seq, ?6, seen_at), seen_seq = max(seen_seq, ?5)
        WHERE durable = ?1 AND stream_created = ?2";
    let (settled, seen_seq) = (sql_seq(settled), sql_seq(seen.stream_seq));
    let row = (&rules.durable, stream_created, settled, !rules.is_first, seen_seq, seen.stored_at);
    tx.change(SQL, row).map(drop).step("move the position of the inbox")
}

/// Counts what was done, since the database began.
pub(crate) fn count(tx: &Transaction<'_>, durable: &str, verdicts: &[Verdict], missed: u64) -> Result<()> {
    const SQL: &str = "UPDATE outboxd_inbox_position SET processed = processed + ?2, duplicates = duplicates + ?3,
        stale = stale + ?4, missed = missed + ?5 WHERE durable = ?1";
    let (mut processed, mut duplicates, mut stale) = (0i64, 0i64, 0i64);
    for verdict in verdicts {
        match verdict {
            Verdict::Applied | Verdict::Stored => processed += 1,
            Verdict::Duplicate => duplicates += 1,
            Verdict::Stale | Verdict::Unchanged => stale += 1,
            Verdict::Skipped | Verdict::Dead(_) | Verdict::Waiting(_) => {}
        }
    }
    let row = (durable, processed, duplicates, stale, sql_seq(missed));
    tx.change(SQL, row).map(drop).step("count inbound messages")
}

/// Messages beyond the settled sequence that became dead letters under schema 5.
///
/// That release settled messages out of order, so the stream delivers these again after the upgrade. A dead letter has no dedupe
/// record, and without this list it would be stored twice, or applied although an operator has discarded it.
#[derive(Debug, Default)]
pub(crate) struct DeadBeforeUpgrade {
    seqs: Vec<i64>,
    /// A message that was stored later is another one, which has the same sequence because the server lost its last writes.
    stored_until: i64,
}

impl DeadBeforeUpgrade {
    pub(crate) fn read(conn: &Connection, durable: &str) -> Result<Self> {
        const SQL: &str =
            "SELECT stream_seq FROM outboxd_inbox_failures WHERE durable = ?1 AND failures < 0 ORDER BY 1";
        match read(conn, durable)? {
            Some(Position { settled_seq, seen, .. })
                if seen.stream_seq > settled_seq && schema::stored_sql(conn, "outboxd_inbox_failures")?.is_some() =>
            {
                let seqs = conn.list(SQL, [durable], |row| row.get(0)).step("read the dead letters of schema 5")?;
                Ok(Self { seqs, stored_until: seen.stored_at })
            }
            _ => Ok(Self::default()),
        }
    }

    pub(crate) fn contains(&self, message: &Inbound) -> bool {
        message.stored_at <= self.stored_until && self.seqs.binary_search(&sql_seq(message.stream_seq)).is_ok()
    }
}
