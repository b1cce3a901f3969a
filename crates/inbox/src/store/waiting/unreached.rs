//! Keeps the order of an aggregate whose events were waiting when a [replay](crate::store::replay) began.
//!
//! A row whose message the replay has yet to reach is *unreached*. It does not run, and replayed events pass it. A
//! replayed event that has to wait must therefore get a lower id than the unreached rows of its aggregate.
//!
//! The replay reserves one id for each of its sequences. When such an event arrives, the unreached rows of its aggregate
//! move to the ids of their sequences, and the event takes the id of its own. A row moves at most once, and the rows of an
//! aggregate are in their final order after every transaction, so the end of a replay has nothing to undo.

use std::ops::RangeInclusive;

use rusqlite::{Connection, Transaction};
use serde::{Deserialize, Serialize};

use outboxd_store::sqlite::error::{Result, Step};
use outboxd_store::sqlite::statements::CachedStatements;
use outboxd_store::sqlite::values::sql_seq;

const STEP: &str = "order the waiting events of a replay";

/// The rows that were waiting when a replay began.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct EarlierRows {
    /// The reserved ids follow this one.
    last_id: i64,
    pub(super) events: u64,
    pub(super) bytes: u64,
}

impl EarlierRows {
    /// Reserves ids for a number of `sequences`. Returns `None` if no event of the inbox waits.
    pub(crate) fn reserve_ids(tx: &Transaction<'_>, inbox: &str, sequences: u64) -> Result<Option<Self>> {
        const RESERVE: &str =
            "UPDATE sqlite_sequence SET seq = seq + ?1 WHERE name = 'outboxd_inbox_waiting' RETURNING seq - ?1";
        let (events, bytes) = super::summary::count_rows(tx, inbox)?;
        if events == 0 {
            return Ok(None);
        }
        let last_id = tx.fetch_one(RESERVE, [sql_seq(sequences)], |row| row.get(0)).step(STEP)?;
        Ok(Some(Self { last_id, events, bytes }))
    }
}

/// The part of a replay that is still to come.
#[derive(Clone, Debug)]
pub(crate) struct Unreached {
    pub sequences: RangeInclusive<u64>,
    /// The sequence before the replay's first one.
    pub began_after: u64,
    pub earlier_rows: EarlierRows,
}

impl Unreached {
    pub(crate) fn contains(&self, stream_seq: u64) -> bool {
        self.sequences.contains(&stream_seq)
    }

    /// Returns the id that is reserved for a sequence of the replay.
    pub(crate) fn id_of(&self, stream_seq: u64) -> i64 {
        self.earlier_rows.last_id + sql_seq(stream_seq.saturating_sub(self.began_after))
    }

    /// Returns whether an aggregate begins with a row that the replay has passed.
    pub(crate) fn has_passed_row(&self, conn: &Connection, inbox: &str, lane: &str) -> Result<bool> {
        const HEAD: &str = "SELECT stream_seq FROM outboxd_inbox_waiting WHERE inbox = ?1 AND lane = ?2 ORDER BY id";
        let head: Option<i64> = conn.fetch_optional(HEAD, [inbox, lane], |row| row.get(0)).step(STEP)?;
        Ok(head.is_some_and(|seq| !self.contains(seq.unsigned_abs())))
    }

    /// Makes room for the event of the first unreached sequence, and returns its id. Returns `None` if the event belongs
    /// at the end of its aggregate.
    pub(crate) fn make_room(&self, tx: &Transaction<'_>, inbox: &str, lane: &str) -> Result<Option<i64>> {
        const NEXT: &str =
            "SELECT min(id) FROM outboxd_inbox_waiting WHERE inbox = ?1 AND lane = ?2 AND id > ?3 AND id <= ?4";
        const IS_TAKEN: &str = "SELECT 1 FROM outboxd_inbox_waiting WHERE id = ?1";
        // Only the oldest row of an aggregate has a retry time.
        const STEP_BACK: &str = "UPDATE outboxd_inbox_waiting SET retry_at = NULL WHERE id = ?1";
        let id = self.id_of(*self.sequences.start());
        let last_reserved = self.id_of(*self.sequences.end());
        self.move_to_reserved_ids(tx, inbox, lane)?;
        let next: Option<i64> = tx.fetch_one(NEXT, (inbox, lane, id, last_reserved), |row| row.get(0)).step(STEP)?;
        let Some(next) = next else { return Ok(None) };
        // A row of a lost stream can have the same sequence.
        if tx.exists(IS_TAKEN, [id]).step(STEP)? {
            return Ok(None);
        }
        tx.execute_cached(STEP_BACK, [next]).step(STEP)?;
        Ok(Some(id))
    }

    fn move_to_reserved_ids(&self, tx: &Transaction<'_>, inbox: &str, lane: &str) -> Result<()> {
        const NEWEST: &str =
            "SELECT stream_seq FROM outboxd_inbox_waiting WHERE inbox = ?1 AND lane = ?2 AND id <= ?3 ORDER BY id DESC";
        const MOVE: &str = "UPDATE OR IGNORE outboxd_inbox_waiting SET id = ?3 + stream_seq - ?4, retry_at = NULL
            WHERE inbox = ?1 AND lane = ?2 AND id <= ?3 AND stream_seq BETWEEN ?5 AND ?6";
        let last_id = self.earlier_rows.last_id;
        let newest: Option<i64> = tx.fetch_optional(NEWEST, (inbox, lane, last_id), |row| row.get(0)).step(STEP)?;
        if newest.is_some_and(|seq| self.contains(seq.unsigned_abs())) {
            let [began_after, first, last] =
                [self.began_after, *self.sequences.start(), *self.sequences.end()].map(sql_seq);
            tx.execute_cached(MOVE, (inbox, lane, last_id, began_after, first, last)).step(STEP)?;
        }
        Ok(())
    }
}
