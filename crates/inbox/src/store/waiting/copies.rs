//! Removes the copies of a discarded event that wait behind it, because its sender has sent it again. Such a copy would
//! run after the event's successors. Only the source and the id identify it, since the subject may have changed.

use std::collections::HashMap;

use rusqlite::{Row, Transaction};

use crate::rules::fingerprint::Fingerprint;
use crate::store::columns;
use outboxd_store::sqlite::error::{Result, Step};
use outboxd_store::sqlite::statements::CachedStatements;

const STEP: &str = "find the copies of a discarded event";

/// The rows behind the events that one transaction discards, by inbox and lane. Each is read once.
#[derive(Debug, Default)]
pub struct LaterRows(HashMap<(String, String), Lane>);

#[derive(Debug)]
struct Lane {
    /// The rows with a higher id are in `rows`.
    read_after: i64,
    rows: HashMap<Fingerprint, Vec<i64>>,
}

impl LaterRows {
    /// Removes the later rows of an aggregate that have the same `event` as row `id`.
    pub(crate) fn remove_copies(&mut self, tx: &Transaction<'_>, id: i64, event: Fingerprint) -> Result<()> {
        const LANE: &str = "SELECT inbox, lane FROM outboxd_inbox_waiting WHERE id = ?1 AND lane IS NOT NULL";
        const LATER: &str = "SELECT stream_seq, subject, headers_json, payload, id
            FROM outboxd_inbox_waiting INDEXED BY outboxd_inbox_lane
            WHERE inbox = ?1 AND lane = ?2 AND id > ?3 AND id <= ?4 AND letter IS NULL";
        let found: Option<(String, String)> = tx.fetch_optional(LANE, [id], |row| row.try_into()).step(STEP)?;
        let Some(key) = found else { return Ok(()) };
        let lane = self.0.entry(key.clone()).or_insert_with(|| Lane { read_after: i64::MAX, rows: HashMap::new() });
        let read = |row: &Row<'_>| Ok((Fingerprint::of_message(&columns::read_message(row)?), row.get(4)?));
        for (later_event, later) in tx.fetch_all(LATER, (key.0, key.1, id, lane.read_after), read).step(STEP)? {
            if let Some(later_event) = later_event {
                lane.rows.entry(later_event).or_default().push(later);
            }
        }
        lane.read_after = lane.read_after.min(id);
        let Some(rows) = lane.rows.get_mut(&event) else { return Ok(()) };
        for copy in rows.extract_if(.., |row| *row > id) {
            super::remove(tx, copy)?;
        }
        Ok(())
    }
}
