//! What the database records for the baseline, in the transaction that causes it.
//!
//! A record stays until the baseline has taken it over, or its comparison has ended. Its value changes whenever it is
//! written again, so a record is deleted only if it still has the value that was read.

use rusqlite::{Connection, Transaction};

use super::rows::RowReader;
use super::{STEP, baseline, current_plan};
use crate::inline::backfill::missed;
use crate::inline::record::recorded;
use outboxd_event::jetstream::stored_event::StoredEvent;
use outboxd_event::{AggregateKey, Millis, Seq};
use outboxd_store::outbox::delivered::delivered_seq;
use outboxd_store::outbox::{generation, origin, reconcile};
use outboxd_store::schema::{self, meta};
use outboxd_store::sqlite::error::{Result, Step};
use outboxd_store::sqlite::sql_text::literal;
use outboxd_store::sqlite::sql_value::OwnedValue;
use outboxd_store::sqlite::statements::CachedStatements;

/// A row of `outboxd_meta`, as it was read.
#[derive(Clone, Debug)]
pub(super) struct Record {
    pub(super) key: OwnedValue,
    pub(super) value: OwnedValue,
}

impl Record {
    pub(super) fn read(conn: &Connection, key: &str) -> Result<Option<Self>> {
        const SQL: &str = "SELECT key, value FROM outboxd_meta WHERE key = ?1";
        conn.fetch_optional(SQL, [key], |row| Ok(Self { key: row.get(0)?, value: row.get(1)? })).step(STEP)
    }

    pub(super) fn delete(&self, tx: &Transaction<'_>) -> Result<()> {
        const SQL: &str = "DELETE FROM outboxd_meta WHERE key = ?1 AND value IS ?2";
        tx.execute_cached(SQL, [&self.key, &self.value]).map(drop).step(STEP)
    }
}

/// Has the table with this aggregate type compared, because some of its changes may lack a complete event. Returns false,
/// and does nothing, unless the baseline has the table.
pub fn compare_after_gap(tx: &Transaction<'_>, aggregate_type: &str) -> Result<bool> {
    const SQL: &str = "INSERT OR REPLACE INTO outboxd_meta (key, value) VALUES (?1, random())";
    // The daemon reports a baseline that cannot be read.
    let header = baseline::read_header(tx).unwrap_or_default().unwrap_or_default();
    let has_table = header.captures().any(|(_, saved)| saved.aggregate_type == aggregate_type && saved.is_complete);
    if !has_table || header.is_of_other_database(&origin::source(tx)?) {
        return Ok(false);
    }
    tx.execute_cached(SQL, [meta::BASELINE_GAP.of(aggregate_type).name()]).step(STEP)?;
    Ok(true)
}

/// Reports an erased row if `restored` has it again, and `replaced` did not have it or has reported it too.
pub fn report_if_returned(
    restored: &Transaction<'_>,
    replaced: &Connection,
    name: &str,
    row: &AggregateKey,
) -> Result<()> {
    let Some(plan) = current_plan(restored, &row.kind)? else { return Ok(()) };
    let has_row = |conn| RowReader::new(conn, &plan).find(&row.id).is_ok_and(|found| found.is_some());
    let report = meta::ERASED_ROW_RETURNED.of(name);
    // The replaced database may be damaged.
    let was_reported = report.exists(replaced).unwrap_or(false);
    let has_returned = has_row(restored) && (was_reported || !has_row(replaced));
    if has_returned { report.set(restored) } else { Ok(()) }
}

pub fn has_gap(conn: &Connection, aggregate_type: &str) -> Result<bool> {
    meta::BASELINE_GAP.of(aggregate_type).exists(conn)
}

/// Like [`compare_after_gap`], but records missed changes since `from` unless the baseline has the table. Returns whether the
/// table is compared.
pub fn record_gap(tx: &Transaction<'_>, table: &str, aggregate_type: &str, from: Option<Millis>) -> Result<bool> {
    let is_compared = compare_after_gap(tx, aggregate_type)?;
    if !is_compared {
        missed::mark(tx, table, from)?;
    }
    Ok(is_compared)
}

/// Returns the statement with which a migration that creates the triggers of `table` records a gap. If the table already
/// has a capture, the migration has rebuilt the table without events. The statement works in SQLite 3.35.
pub(crate) fn gap_statement(table: &str, aggregate_type: &str) -> String {
    format!(
        "INSERT OR REPLACE INTO outboxd_meta (key, value)\nSELECT {}, random() FROM outboxd_captures WHERE table_name = {}",
        literal(meta::BASELINE_GAP.of(aggregate_type).name()),
        literal(table)
    )
}

/// What an event did that a restore has lost.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum LostChange {
    Written,
    Deleted,
    /// The row was deleted and then erased.
    Erased,
}

impl LostChange {
    const ALL: [Self; 3] = [Self::Written, Self::Deleted, Self::Erased];

    /// Returns the value of a [`meta::BASELINE_LOST`] record, which is highest for a row's latest event.
    fn encode(self, seq: Seq) -> i64 {
        seq * Self::ALL.len() as i64 + self as i64
    }

    pub(super) fn decode(value: i64) -> (Self, Seq) {
        let kinds = Self::ALL.len() as i64;
        (Self::ALL[value.rem_euclid(kinds) as usize], value / kinds)
    }
}

/// Records an event that the stream has and a restore has lost, if an inline capture has written it.
pub fn note_lost_event(tx: &Transaction<'_>, event: &StoredEvent) -> Result<()> {
    const SQL: &str = "INSERT INTO outboxd_meta (key, value)
        SELECT ?1, ?2 FROM outboxd_captures WHERE iif(json_valid(spec), spec ->> 'type', NULL) = ?3
        ON CONFLICT (key) DO UPDATE SET value = max(CAST(value AS INTEGER), ?2)";
    let aggregate_type = event.key.kind.as_str();
    let change = match event.event_type.strip_prefix(aggregate_type) {
        Some(".created" | ".updated" | ".snapshot") => LostChange::Written,
        Some(".deleted") if event.is_erased => LostChange::Erased,
        Some(".deleted") => LostChange::Deleted,
        _ => return Ok(()),
    };
    let key = meta::BASELINE_LOST.of(format_args!("{aggregate_type}\n{}", &*event.key.id));
    tx.execute_cached(SQL, (key.name(), change.encode(event.seq), aggregate_type)).map(drop).step(STEP)
}

/// Deletes the records about the rows of a capture that is removed.
pub(crate) fn forget_capture(tx: &Transaction<'_>, aggregate_type: &str) -> Result<()> {
    meta::BASELINE_GAP.of(aggregate_type).delete(tx)?;
    for family in [meta::BASELINE_INBOUND.prefix(), meta::BASELINE_LOST.prefix()] {
        meta::delete_prefix(tx, &format!("{family}{aggregate_type}\n"))?;
    }
    Ok(())
}

pub(super) fn has_captures(conn: &Connection) -> Result<bool> {
    conn.exists("SELECT 1 FROM outboxd_captures", []).step(STEP)
}

/// Returns whether the stream may show that receivers have higher versions than the database.
fn awaits_stream(conn: &Connection) -> Result<bool> {
    Ok(reconcile::may_be_restored(conn)? && !meta::WEBHOOKS_ONLY.exists(conn)?)
}

/// Returns whether some destination may lack an event of this type up to `end`.
pub(super) fn has_unsettled_events(conn: &Connection, aggregate_type: &str, end: Seq) -> Result<bool> {
    const SQL: &str = "SELECT 1 FROM outbox_events WHERE aggregate_type = ?1 AND +seq > ?2 AND +seq <= ?3";
    let settled = delivered_seq(conn)?;
    Ok(settled < end && conn.exists(SQL, (aggregate_type, settled, end)).step(STEP)?)
}

/// A cheap summary of what the baseline follows. While it stays the same, an idle baseline needs no step.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct BaselineInputs {
    pub last_seq: Seq,
    /// The stream may show that receivers have higher versions than the database.
    pub awaits_stream: bool,
    schema_version: i64,
    settled: Seq,
    /// The sum of the values of some records, if there are any.
    records: Option<i64>,
    /// The inbox has changed rows. The sum does not show further changes.
    pub has_inbound_changes: bool,
    has_baseline: bool,
}

impl BaselineInputs {
    /// Returns `None` if the database has neither an inline capture nor a baseline.
    pub fn read(conn: &Connection) -> Result<Option<Self>> {
        const RECORDS: &str = "SELECT sum(value % 1000003)
            FROM (SELECT value FROM outboxd_meta WHERE key >= ?1 AND key < ?1 || x'ff' LIMIT 1000)";
        let has_baseline = baseline::exists(conn);
        if !has_baseline && !has_captures(conn)? {
            return Ok(None);
        }
        let records = conn.fetch_one(RECORDS, [meta::BASELINE_PREFIX], |row| row.get(0)).step(STEP)?;
        Ok(Some(Self {
            last_seq: generation::highest_seq(conn)?,
            awaits_stream: awaits_stream(conn)?,
            schema_version: schema::cookie(conn)?,
            settled: delivered_seq(conn)?,
            records,
            has_inbound_changes: !meta::BASELINE_INBOUND.is_empty(conn)?,
            has_baseline,
        }))
    }
}

/// Returns whether a file with inline captures, which is open only while it has work, must be opened for its baseline.
pub fn has_work(conn: &Connection) -> Result<bool> {
    if awaits_stream(conn)? {
        return Ok(false);
    }
    // The receivers of a file that has had no event lose nothing without a baseline: a backfill repairs any gap.
    let lacks_baseline = !baseline::exists(conn) && generation::highest_seq(conn)? > 0;
    if lacks_baseline || meta::BASELINE_UNFINISHED.exists(conn)? || has_restore(conn)? {
        return recorded(conn).map(|records| !records.is_empty());
    }
    for aggregate_type in meta::BASELINE_GAP.list(conn)? {
        if current_plan(conn, &aggregate_type)?.is_some() {
            return Ok(true);
        }
    }
    Ok(false)
}

fn has_restore(conn: &Connection) -> Result<bool> {
    Ok(meta::BASELINE_RESTORED.exists(conn)? || meta::BASELINE_UNKNOWN_LOSS.exists(conn)?)
}

/// Makes [`has_work`] true, for a file that is closed before its comparisons have ended.
pub fn note_unfinished(tx: &Transaction<'_>) -> Result<()> {
    meta::BASELINE_UNFINISHED.set(tx)
}

/// Returns whether [`give_up`] would change anything.
pub fn has_requests(conn: &Connection) -> Result<bool> {
    const SQL: &str = "SELECT 1 FROM outboxd_meta WHERE key >= ?1 AND key < ?1 || x'ff'";
    conn.exists(SQL, [meta::BASELINE_PREFIX]).step(STEP)
}

/// Records missed changes for the tables that wait for a comparison, because the baseline cannot be used.
pub fn give_up(tx: &Transaction<'_>) -> Result<()> {
    let is_restored = has_restore(tx)? || !meta::BASELINE_LOST.is_empty(tx)?;
    for (table, spec) in recorded(tx)? {
        if is_restored || has_gap(tx, &spec.aggregate_type)? {
            missed::mark(tx, &table, None)?;
        }
    }
    meta::delete_prefix(tx, meta::BASELINE_PREFIX)
}
