//! The waiting events of an inbox by their source and id, for a replay. The table has no such index.

use std::collections::HashMap;
use std::sync::Arc;

use parking_lot::Mutex;
use rusqlite::{Connection, Row};

use super::DISPLACED_LANE;
use super::unreached::Unreached;
use crate::rules::fingerprint::Fingerprint;
use crate::store::columns;
use outboxd_event::Millis;
use outboxd_store::sqlite::error::{Result, Step};
use outboxd_store::sqlite::statements::CachedStatements;

const STEP: &str = "read the waiting inbound events";

/// Where an event is in the waiting table and in the stream.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct RowPosition {
    pub id: i64,
    pub stream_seq: u64,
}

/// A waiting event, or a dead letter that holds its aggregate.
#[derive(Clone, Copy, Debug)]
pub(crate) struct IndexedRow {
    pub position: RowPosition,
    pub event: Option<Fingerprint>,
    pub aggregate: Option<Fingerprint>,
    pub is_dead_letter: bool,
}

/// Reads all rows of an inbox except displaced ones, oldest first.
pub(crate) fn read_rows(conn: &Connection, inbox: &str) -> Result<Vec<IndexedRow>> {
    const SQL: &str =
        "SELECT own.stream_seq, own.subject, own.headers_json, own.payload, own.id, lane, source, event_id
        FROM outboxd_inbox_waiting AS own NOT INDEXED LEFT JOIN inbox_events ON inbox_events.id = letter
        WHERE inbox = ?1 AND substr(lane, 1, 1) IS NOT ?2 ORDER BY own.id";
    let read = |row: &Row<'_>| {
        let message = columns::read_message(row)?;
        let text = |index| row.get_ref(index).map(|value| value.as_str().ok());
        let dead_event_id = text(7)?;
        let event = match dead_event_id {
            Some(event_id) => Some(Fingerprint::new(text(6)?.unwrap_or_default(), event_id)),
            None => Fingerprint::of_message(&message),
        };
        let position = RowPosition { id: row.get(4)?, stream_seq: message.stream_seq };
        let aggregate = text(5)?.map(Fingerprint::of_text);
        Ok(IndexedRow { position, event, aggregate, is_dead_letter: dead_event_id.is_some() })
    };
    conn.fetch_all(SQL, [inbox, DISPLACED_LANE], read).step(STEP)
}

/// Returns the row through which a dead letter holds its aggregate in this inbox.
pub(crate) fn holding_row(conn: &Connection, inbox: &str, dead_letter_id: i64) -> Result<Option<RowPosition>> {
    const SQL: &str = "SELECT id, stream_seq FROM outboxd_inbox_waiting WHERE letter = ?1 AND +inbox = ?2";
    let read = |row: &Row<'_>| Ok(RowPosition { id: row.get(0)?, stream_seq: row.get::<_, i64>(1)?.unsigned_abs() });
    conn.fetch_optional(SQL, (dead_letter_id, inbox), read).step(STEP)
}

/// The rows as of the first transaction of a replay. Some may have gone or moved since.
#[derive(Debug, Default)]
pub(crate) struct WaitingIndex(HashMap<Fingerprint, Vec<RowPosition>>);

impl WaitingIndex {
    /// Returns the rows in which an event waits now.
    pub(crate) fn find(
        &self,
        conn: &Connection,
        event: Fingerprint,
        unreached: Option<&Unreached>,
    ) -> Result<Vec<RowPosition>> {
        let mut found = Vec::new();
        for position in self.0.get(&event).into_iter().flatten() {
            let moved_to = unreached.map(|unreached| unreached.id_of(position.stream_seq));
            for id in [position.id].into_iter().chain(moved_to) {
                if super::get(conn, id)?.is_some_and(|row| Fingerprint::of_message(&row.message) == Some(event)) {
                    found.push(RowPosition { id, ..*position });
                    break;
                }
            }
        }
        Ok(found)
    }
}

/// Keeps the index between the transactions of a replay.
#[derive(Debug, Default)]
pub(crate) struct WaitingIndexCache(Mutex<Option<(Millis, Arc<WaitingIndex>)>>);

impl WaitingIndexCache {
    pub(crate) fn clear(&self) {
        *self.0.lock() = None;
    }

    /// Returns the index for the replay whose old records end at `old_until`.
    pub(crate) fn read(&self, conn: &Connection, inbox: &str, old_until: Millis) -> Result<Arc<WaitingIndex>> {
        let mut cache = self.0.lock();
        if let Some((_, index)) = cache.as_ref().filter(|(cached_for, _)| *cached_for == old_until) {
            return Ok(Arc::clone(index));
        }
        let mut index = WaitingIndex::default();
        for IndexedRow { position, event, .. } in read_rows(conn, inbox)? {
            if let Some(event) = event {
                index.0.entry(event).or_default().push(position);
            }
        }
        let index = Arc::new(index);
        *cache = Some((old_until, Arc::clone(&index)));
        Ok(index)
    }
}
