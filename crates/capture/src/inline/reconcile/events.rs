//! Applies the events of the outbox to the baseline.
//!
//! Each batch is applied in the order of the rows' ids. In the order of the outbox, random ids would read and write a page
//! of the baseline for almost every event.

use rusqlite::Row;

use super::follow::{FORGET_OWED, event_id, find_row};
use super::rows::{Members, RowReader};
use super::{Result, STEP, Session};
use outboxd_event::{AggregateName, Seq};
use outboxd_store::outbox::generation;
use outboxd_store::sqlite::error::Step;
use outboxd_store::sqlite::sql_value::OwnedValue;
use outboxd_store::sqlite::statements::CachedStatements;
use outboxd_store::sqlite::values::as_text;

/// Events between two looks at the clock.
const CHECK_INTERVAL: usize = 256;

/// The most events that are held in memory, without their payloads.
const BATCH_EVENTS: usize = 32_768;

#[derive(Clone, Copy, PartialEq, Eq)]
enum Change {
    Created,
    Written,
    Deleted,
}

/// What the baseline needs of a captured event.
struct RowEvent {
    seq: Seq,
    capture: i64,
    id: OwnedValue,
    change: Change,
    /// See [`Members::select`].
    key: Option<String>,
    /// `None` if the row's content is in doubt.
    hash: Option<i64>,
}

impl RowEvent {
    fn row(&self) -> (i64, &[u8]) {
        (self.capture, self.id.as_value().as_bytes().unwrap_or_default())
    }
}

impl Session<'_> {
    /// Returns whether it has reached the end of the outbox.
    pub(super) fn apply_events(&mut self) -> Result<bool> {
        let has_owed = self.baseline.file.exists("SELECT 1 FROM owed", [])?;
        let highest = generation::highest_seq(self.conn)?;
        loop {
            let mut batch = Vec::new();
            let end = self.read_batch(&mut batch)?.unwrap_or(highest);
            // The sort is stable, so the events of one row stay in order.
            batch.sort_by(|a, b| a.row().cmp(&b.row()));
            for event in &batch {
                if has_owed {
                    self.baseline.file.execute_cached(FORGET_OWED, (event.capture, &event.id))?;
                }
                self.apply_event(event)?;
            }
            let header = &mut self.baseline.header;
            if end != header.last_seq {
                header.last_seq = end;
                header.last_event = event_id(self.conn, end)?;
            }
            if end == highest || self.is_out_of_time() {
                return Ok(end == highest);
            }
        }
    }

    /// Reads the next events. Returns the last `seq` that it has read, or `None` if it has reached the end of the outbox.
    fn read_batch(&mut self, batch: &mut Vec<RowEvent>) -> Result<Option<Seq>> {
        const EVENTS: &str = "SELECT seq, aggregate_type, aggregate_id, event_type, payload_json, created_at
            FROM outbox_events WHERE seq > ?1 ORDER BY seq";
        let conn = self.conn;
        let mut statement = conn.prepare_cached(EVENTS).step(STEP)?;
        let mut events = statement.query([self.baseline.header.last_seq]).step(STEP)?;
        let has_erased = self.baseline.file.exists("SELECT 1 FROM erased", [])?;
        let mut count = 0_usize;
        while let Some(event) = events.next().step(STEP)? {
            let seq = event.get(0).step(STEP)?;
            let decoded = self.decode(seq, event)?;
            if has_erased && decoded.as_ref().is_some_and(|decoded| decoded.change == Change::Created) {
                let [aggregate_type, id, created_at] = [1, 2, 5].map(|column| as_text(event.get_ref_unwrap(column)));
                self.note_creation(&AggregateName::new(&aggregate_type, &id), seq, &created_at)?;
            }
            batch.extend(decoded);
            count += 1;
            let is_late = count.is_multiple_of(CHECK_INTERVAL) && self.is_out_of_time();
            if is_late || batch.len() == BATCH_EVENTS {
                return Ok(Some(seq));
            }
        }
        Ok(None)
    }

    /// Returns `None` if no capture of the baseline has written the event.
    fn decode(&mut self, seq: Seq, event: &Row<'_>) -> Result<Option<RowEvent>> {
        let [aggregate_type, event_type] = [1, 3].map(|column| as_text(event.get_ref_unwrap(column)));
        let Some(capture) = self.baseline.header.find(&aggregate_type) else { return Ok(None) };
        let change = match event_type.strip_prefix(&*aggregate_type) {
            Some(".created") => Change::Created,
            Some(".updated" | ".snapshot") => Change::Written,
            Some(".deleted") => Change::Deleted,
            _ => return Ok(None),
        };
        let payload = as_text(event.get_ref_unwrap(4));
        let Some(row) = Members::of_event(&payload) else { return Ok(None) };
        let id: OwnedValue = event.get(2).step(STEP)?;
        let hash = if row.is_whole() || change == Change::Deleted || self.is_doubted(seq) {
            Some(row.hash())
        } else {
            self.hash_of_current_row(capture, &aggregate_type, &as_text(id.as_value()))?
        };
        Ok(Some(RowEvent { seq, capture, id, change, key: row.select(), hash }))
    }

    fn is_doubted(&self, seq: Seq) -> bool {
        seq <= self.baseline.header.doubted_until
    }

    fn apply_event(&self, event: &RowEvent) -> Result<()> {
        const UPSERT: &str = "INSERT INTO known (capture, id, key, hash, seq) VALUES (?1, ?2, ?3, ?4, ?5)
            ON CONFLICT DO UPDATE SET key = coalesce(?3, key), hash = ?4, seq = ?5, inbound = 0";
        const FORGET: &str = "DELETE FROM known WHERE capture = ?1 AND id = ?2";
        const REMEMBER_DELETION: &str = "INSERT OR REPLACE INTO deleted VALUES (?1, ?2, ?3, ?4)";
        let RowEvent { seq, capture, id, change, key, hash } = event;
        if self.is_doubted(*seq) {
            return self.apply_doubted_event(event);
        }
        let file = &self.baseline.file;
        if *change == Change::Deleted {
            file.execute_cached(FORGET, (capture, id))?;
            file.execute_cached(REMEMBER_DELETION, (seq, capture, id, key))?;
        } else {
            file.execute_cached(UPSERT, (capture, id, key, hash, seq))?;
        }
        Ok(())
    }

    /// Receivers may apply the event or ignore it. Its row is in doubt unless both give the same result.
    fn apply_doubted_event(&self, event: &RowEvent) -> Result<()> {
        const DELETION: &str = "UPDATE known SET hash = NULL, inbound = 0 WHERE capture = ?1 AND id = ?2";
        const WRITE: &str = "INSERT INTO known (capture, id, key) VALUES (?1, ?2, ?3)
            ON CONFLICT DO UPDATE SET key = coalesce(?3, key), hash = NULL, inbound = 0 WHERE hash IS NOT ?4 OR key IS NULL";
        let RowEvent { capture, id, change, key, hash, .. } = event;
        if *change == Change::Deleted {
            self.baseline.file.execute_cached(DELETION, (capture, id))?;
        } else {
            self.baseline.file.execute_cached(WRITE, (capture, id, key, hash))?;
        }
        Ok(())
    }

    /// Returns the hash for an event that lacks some of its row. Without a gap, any later change has an event too, so
    /// receivers will know the current row.
    fn hash_of_current_row(&mut self, index: i64, aggregate_type: &str, id: &str) -> Result<Option<i64>> {
        let plan = if self.has_new_gap(index)? { None } else { self.plan(aggregate_type)? };
        let Some(plan) = plan else { return Ok(None) };
        Ok(find_row(&RowReader::new(self.conn, &plan), id)?.map(|row| row.hash))
    }
}
