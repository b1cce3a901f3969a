//! Brings the baseline up to date with the database: its restores, its events and the changes of its inbox.

use rusqlite::{Connection, Row};

use super::baseline::{Cause, KnownRow};
use super::inbound::InboundChanges;
use super::requests::{LostChange, Record};
use super::rows::{RowReader, StoredRow};
use super::{Result, STEP, Session};
use outboxd_event::{AggregateName, Seq};
use outboxd_store::outbox::delivered::delivered_seq;
use outboxd_store::outbox::{generation, origin};
use outboxd_store::schema::meta::{self, Family};
use outboxd_store::sqlite::error::{Step, StoreError};
use outboxd_store::sqlite::sql_value::OwnedValue;
use outboxd_store::sqlite::statements::CachedStatements;
use outboxd_store::sqlite::values::{as_text, text};

/// The most records of one kind that a step with a deadline applies for one capture.
const RECORDS_PER_STEP: usize = 2_000;

pub(super) const FORGET_OWED: &str = "DELETE FROM owed WHERE capture = ?1 AND id = ?2";

/// A record about one row.
struct RowRecord {
    record: Record,
    id: OwnedValue,
    id_text: String,
    value: i64,
}

impl Session<'_> {
    /// Empties a baseline that belongs to an earlier database at the same path, and returns false if it has.
    pub(super) fn check_source(&mut self) -> Result<bool> {
        let source = origin::source(self.conn)?;
        let header = &self.baseline.header;
        let is_same = match &header.source {
            Some(_) => !header.is_of_other_database(&source),
            None if header.captures.is_empty() => true,
            // A different database has no record of the maintenance in its audit log. A restored backup has no such
            // record either, but a backup has published events.
            None => has_started_maintenance(self.conn)? || origin::may_have_published(self.conn)?,
        };
        if !is_same {
            self.baseline.clear()?;
        }
        let header = &mut self.baseline.header;
        if header.captures.is_empty() {
            header.last_seq = generation::highest_seq(self.conn)?;
            header.last_event = event_id(self.conn, header.last_seq)?;
        }
        header.source = Some(source);
        Ok(is_same)
    }

    /// Returns whether the baseline is up to date, so that tables can be compared with it.
    pub(super) fn follow(&mut self) -> Result<bool> {
        if !self.follow_events_and_erasures()? {
            return Ok(false);
        }
        // A comparison begins only when the records of a restore are gone, because they would make it start over.
        let mut is_current = self.applied.is_empty();
        let captures =
            Vec::from_iter(self.baseline.header.captures().map(|(i, saved)| (i, saved.aggregate_type.clone())));
        for (index, aggregate_type) in captures {
            let lost = self.read_records(meta::BASELINE_LOST, &aggregate_type)?;
            let inbound = self.read_records(meta::BASELINE_INBOUND, &aggregate_type)?;
            if lost.is_empty() && inbound.is_empty() {
                continue;
            }
            let Some(plan) = self.plan(&aggregate_type)? else { continue };
            let reader = RowReader::new(self.conn, &plan);
            is_current &= lost.is_empty() && inbound.len() < RECORDS_PER_STEP;
            for row in lost {
                self.apply_lost(index, &aggregate_type, &reader, &row)?;
                self.applied.push(row.record);
            }
            for row in inbound {
                self.apply_inbound(index, &reader, &row)?;
                self.applied.push(row.record);
            }
        }
        Ok(is_current)
    }

    /// Returns whether all events have been applied.
    pub(super) fn follow_events_and_erasures(&mut self) -> Result<bool> {
        self.notice_restore()?;
        if !self.apply_events()? {
            return Ok(false);
        }
        self.follow_erasures()?;
        let settled = delivered_seq(self.conn)?;
        self.baseline.header.settled = settled;
        self.baseline.file.execute_cached("DELETE FROM deleted WHERE seq <= ?1", [settled])?;
        Ok(true)
    }

    /// A missing event proves nothing, because retention deletes events. A takeover records the restores that it hides by
    /// skipping the lost `seq` values.
    fn notice_restore(&mut self) -> Result<()> {
        let header = &self.baseline.header;
        let recorded_end = meta::BASELINE_RESTORED.get(self.conn)?.or(meta::BASELINE_UNKNOWN_LOSS.get(self.conn)?);
        let last_event = event_id(self.conn, header.last_seq)?;
        let has_last_event = last_event.is_some() && last_event == header.last_event;
        let is_behind =
            generation::highest_seq(self.conn)? < header.last_seq || last_event.is_some() && !has_last_event;
        let end = match recorded_end {
            Some(end) => end,
            None if is_behind => delivered_seq(self.conn)?.min(header.last_seq - 1),
            None => return Ok(()),
        };
        if !has_last_event && end < header.last_seq {
            self.rewind(end)?;
        }
        self.baseline.header.surveyed = None;
        self.baseline.header.captures.iter_mut().flatten().for_each(|saved| saved.require_comparison(Cause::Restore));
        self.applied.extend(Record::read(self.conn, meta::BASELINE_RESTORED.name())?);
        if let Some(record) = Record::read(self.conn, meta::BASELINE_UNKNOWN_LOSS.name())? {
            let header = &mut self.baseline.header;
            let has_seen_lost_events = header.lost_until > end;
            for saved in header.captures.iter_mut().flatten() {
                saved.needs_backfill |= !has_seen_lost_events || !saved.is_complete;
            }
            self.applied.push(record);
        }
        Ok(())
    }

    /// Continues after `end`. The hashes stay, because receivers have the lost events. If some destination may not have
    /// an event, its row is in doubt. So is a row that the inbox has changed since.
    fn rewind(&mut self, end: Seq) -> Result<()> {
        const DOUBT_ROWS: &str = "UPDATE known SET seq = ?1, hash = iif(seq > ?2 OR inbound, NULL, hash), inbound = 0
            WHERE seq > ?1";
        const DOUBT_DELETIONS: &str = "INSERT OR IGNORE INTO known (capture, id, key, seq)
            SELECT capture, id, key, ?1 FROM deleted WHERE seq > ?1 ORDER BY seq DESC";
        let settled = self.baseline.header.settled;
        self.baseline.file.execute(DOUBT_ROWS, [end, settled])?;
        self.baseline.file.execute(DOUBT_DELETIONS, [end])?;
        self.baseline.file.execute("DELETE FROM deleted WHERE seq > ?1", [end])?;
        self.rewind_erasures(end)?;
        let header = &mut self.baseline.header;
        for saved in header.captures.iter_mut().flatten() {
            saved.knows_lost_events = saved.is_complete;
            saved.needs_backfill |= saved.had_pending_events && saved.added_at > end.max(settled);
            saved.added_at = saved.added_at.min(end);
        }
        header.lost_until = header.lost_until.max(header.last_seq);
        header.doubted_until = generation::highest_seq(self.conn)?;
        header.settled = settled.min(end);
        header.last_seq = end;
        header.last_event = event_id(self.conn, end)?;
        Ok(())
    }

    /// Returns whether the database has recorded a gap for which no comparison was scheduled yet.
    pub(super) fn has_new_gap(&mut self, index: i64) -> Result<bool> {
        let saved = self.baseline.header.capture(index);
        let request = meta::BASELINE_GAP.of(&saved.aggregate_type).get(self.conn)?;
        Ok(request.is_some() && request != saved.request)
    }

    fn read_records<F>(&self, family: Family<F>, aggregate_type: &str) -> Result<Vec<RowRecord>> {
        const SQL: &str = "SELECT key, value, CAST(substr(CAST(key AS BLOB), length(CAST(?1 AS BLOB)) + 1) AS TEXT),
                CAST(value AS INTEGER)
            FROM outboxd_meta WHERE key >= ?1 AND key < ?1 || x'ff' LIMIT ?2";
        let prefix = family.of(format_args!("{aggregate_type}\n"));
        let limit = if self.deadline.is_some() { RECORDS_PER_STEP as i64 } else { i64::MAX };
        let read = |row: &Row<'_>| {
            let record = Record { key: row.get(0)?, value: row.get(1)? };
            Ok(RowRecord { record, id: row.get(2)?, id_text: text(row, 2)?.into_owned(), value: row.get(3)? })
        };
        Ok(self.conn.fetch_all(SQL, (prefix.name(), limit), read).step(STEP)?)
    }

    /// Applies an event that only the stream has, unless the baseline applied it before the restore.
    fn apply_lost(&mut self, index: i64, aggregate_type: &str, reader: &RowReader<'_>, row: &RowRecord) -> Result<()> {
        const DOUBT: &str = "INSERT INTO known (capture, id, key) VALUES (?1, ?2, ?3)
            ON CONFLICT DO UPDATE SET key = coalesce(key, ?3), hash = NULL, inbound = 0";
        let (change, seq) = LostChange::decode(row.value);
        self.baseline.header.capture(index).require_comparison(Cause::Restore);
        if change == LostChange::Erased {
            self.record_lost_erasure(&AggregateName::new(aggregate_type, &row.id_text).to_string(), seq)?;
        }
        if seq <= self.baseline.header.lost_until {
            return Ok(());
        }
        if change == LostChange::Written || find_row(reader, &row.id_text)?.is_some() {
            self.baseline.file.execute_cached(DOUBT, (index, &row.id, reader.key_of_id(&row.id_text)?))?;
        }
        Ok(())
    }

    /// Takes the row as the inbox has left it, unless the row has a later event or an earlier change without one.
    fn apply_inbound(&mut self, index: i64, reader: &RowReader<'_>, row: &RowRecord) -> Result<()> {
        const ACCEPT: &str = "INSERT INTO known (capture, id, key, hash, pass, inbound) VALUES (?1, ?2, ?3, ?4, ?5, ?6)
            ON CONFLICT DO UPDATE SET key = iif(?4 IS NULL, NULL, coalesce(?3, key)), hash = ?4, pass = ?5, inbound = ?6";
        const DOUBT: &str = "UPDATE known SET hash = NULL, inbound = 0 WHERE capture = ?1 AND id = ?2";
        let Ok(changes) = serde_json::from_str::<InboundChanges>(&as_text(row.record.value.as_value())) else {
            return Ok(());
        };
        let known = self.baseline.known_row(index, &row.id)?;
        let has_new_gap = self.has_new_gap(index)?;
        let saved = self.baseline.header.capture(index);
        let cause = saved.due.max(saved.comparison.as_ref().map(|running| running.cause));
        let follows_gap = cause != Some(Cause::Restore) && (has_new_gap || cause == Some(Cause::Gap));
        let is_continuous = |known: KnownRow| {
            let is_applied = known.inbound == changes.series || known.hash == changes.new;
            changes.old.is_none() || known.hash == changes.old || is_applied || known.inbound != 0 && !follows_gap
        };
        match known {
            Some(known) if known.seq > changes.seq || known.exists && known.hash.is_none() => return Ok(()),
            Some(known) if !is_continuous(known) => {
                saved.require_comparison(Cause::Verification);
                self.baseline.file.execute_cached(DOUBT, (index, &row.id))?;
                return Ok(());
            }
            // The comparison sends the row, which was inserted without an event.
            None if changes.old.is_some() && follows_gap && saved.is_complete => return Ok(()),
            Some(_) | None => {}
        }
        // A comparison that has begun may have passed the row, and must not take it for deleted. The triggers have been in
        // place since then.
        let is_during_comparison = saved.comparison.is_some() && saved.due.is_none() && !has_new_gap;
        let pass = if is_during_comparison { saved.pass } else { 0 };
        let needs_key = changes.new.is_some() && !known.is_some_and(|known| known.exists);
        let key = if needs_key { reader.key_of_id(&row.id_text)? } else { None };
        self.baseline.file.execute_cached(ACCEPT, (index, &row.id, key, changes.new, pass, changes.series))?;
        self.baseline.file.execute_cached(FORGET_OWED, (index, &row.id))?;
        Ok(())
    }
}

/// A table that only the application can read counts as empty here. Its comparison reports the failure.
pub(super) fn find_row(reader: &RowReader<'_>, id: &str) -> Result<Option<StoredRow>> {
    match reader.find(id) {
        Err(StoreError::Sqlite(_)) => Ok(None),
        found => Ok(found?),
    }
}

pub(super) fn event_id(conn: &Connection, seq: Seq) -> Result<Option<String>> {
    const SQL: &str = "SELECT event_id FROM outbox_events WHERE seq = ?1";
    Ok(conn.fetch_optional(SQL, [seq], |row| Ok(text(row, 0)?.into_owned())).step(STEP)?)
}

/// Returns whether the audit log has a maintenance that was started and not finished.
fn has_started_maintenance(conn: &Connection) -> Result<bool> {
    const SQL: &str =
        "SELECT detail IS 'started' FROM outboxd_audit WHERE verb = 'maintenance' ORDER BY id DESC LIMIT 1";
    Ok(conn.fetch_optional(SQL, [], |row| row.get(0)).step(STEP)? == Some(true))
}
