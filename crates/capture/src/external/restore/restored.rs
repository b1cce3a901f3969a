//! Makes a restored outbox send a row again if receivers may have events of the row that are newer than the backup.
//!
//! A comparison alone would miss some of these rows. For example, a row may have changed after the backup and changed
//! back, or may have been created and deleted. The row then matches the backup's hashes, although receivers may have
//! another state. The replaced database or the stream shows which rows had events after the backup.
//!
//! Without the replaced database, it is unknown what webhooks have received. The tables are then *unsettled*: they are
//! reported until they have been backfilled. Custom events are unsettled too, because their versions may repeat. They
//! cannot be sent again, so their backfill only ends the report.

use std::collections::HashMap;

use rusqlite::types::ToSqlOutput;
use rusqlite::{Connection, Transaction};

use crate::external::changes::inherited::InheritedKey;
use crate::external::emit;
use crate::external::log::row;
use crate::external::store::comparison::{Purpose, Repair};
use crate::external::store::{self, CapturedFile, READ, Record, State, WRITE};
use outboxd_event::AggregateKey;
use outboxd_store::schema::{self, ddl, meta};
use outboxd_store::sqlite::error::{Result, Step};
use outboxd_store::sqlite::sql_value::OwnedValue;
use outboxd_store::sqlite::statements::CachedStatements;
use outboxd_store::sqlite::values;

/// The stored hash of a row whose last event is unknown. This value differs from the hash of any real row, so the next
/// comparison sends the row's state or its deletion.
pub(crate) const DOUBTED: i64 = 0;

/// The aggregate type for all custom events in [`meta::RECEIVERS_AHEAD`]. No real type is empty.
const CUSTOM_EVENTS: &str = "";

/// Marks all tables and the custom events of a backup as unsettled, because the receivers of webhooks will be ahead of
/// the backup. Also makes the backup require a new plan.
pub fn mark_backup(conn: &Connection) -> Result<()> {
    const SQL: &str = "INSERT OR IGNORE INTO outboxd_meta (key, value)
        SELECT ?1 || aggregate_type, 1 FROM outboxd_log_captures";
    const REQUIRE_PLAN: &str =
        "UPDATE outboxd_meta SET value = json_set(value, '$.schema', NULL) WHERE key = ?1 AND json_valid(value)";
    if schema::stored_sql(conn, ddl::LOG_TABLES[2].name)?.is_some() {
        conn.execute(SQL, [meta::RECEIVERS_AHEAD.prefix()]).step(WRITE)?;
        // The application may create its emit table after the backup.
        unsettle_custom_events(conn)?;
        meta::CAPTURE_RESTORED.set(conn)?;
        conn.execute(REQUIRE_PLAN, [meta::CAPTURE_CURSOR.name()]).step(WRITE)?;
    }
    Ok(())
}

/// Records a complete plan. The first plan after a restore settles the custom events if neither file shows any.
pub(crate) fn record_plan(tx: &Transaction<'_>, file: &CapturedFile) -> Result<()> {
    if !meta::CAPTURE_RESTORED.exists(tx)? {
        return Ok(());
    }
    if !file.has_emit_table && !emit::store::exists(tx)? {
        settle_custom_events(tx)?;
    }
    meta::CAPTURE_RESTORED.delete(tx)
}

/// Continues a capture that began after the backup. Every row of the table is sent. Every other id that has a version
/// counter gets a `deleted` event. The table is also marked as unsettled, because the counters may be incomplete.
pub(crate) fn resume_capture(tx: &Transaction<'_>, capture: i64, record: &Record) -> Result<()> {
    const IDS: &str = "SELECT aggregate_id FROM outboxd_versions WHERE aggregate_type = ?1";
    let aggregate_type = &record.spec.aggregate_type;
    let mut statement = tx.prepare(IDS).step(READ)?;
    let mut ids = statement.query([aggregate_type]).step(READ)?;
    while let Some(found) = ids.next().step(READ)? {
        let id = values::text(found, 0).step(READ)?;
        if !invalidate_hash(tx, capture, id.as_bytes())?
            && let Some(key) = row::key_of_id(&id, record.spec.key.len(), &[])
        {
            add_invalid_hash(tx, capture, id.as_bytes(), record.layout, &row::encode_key(&key))?;
        }
    }
    meta::RECEIVERS_AHEAD.of(aggregate_type).set(tx)?;
    store::begin_comparison(tx, capture, Purpose::Repair(Repair { has_gap: true, ..Repair::default() }))
}

/// Marks all tables as settled, which undoes the marks of [`mark_backup`].
pub fn settle_all(tx: &Transaction<'_>) -> Result<()> {
    meta::delete_prefix(tx, meta::RECEIVERS_AHEAD.prefix())
}

/// Takes the list of unsettled tables from the `replaced` database, all of whose events were carried over.
pub fn take_unsettled(tx: &Transaction<'_>, replaced: &Connection) -> Result<()> {
    meta::take(tx, replaced, meta::RECEIVERS_AHEAD.prefix())
}

/// Marks one table as settled, after all its rows have been sent again.
pub(crate) fn settle(tx: &Transaction<'_>, aggregate_type: &str) -> Result<()> {
    meta::RECEIVERS_AHEAD.of(aggregate_type).delete(tx)
}

/// Records that webhooks may have custom events with higher versions than this outbox has assigned.
pub(crate) fn unsettle_custom_events(conn: &Connection) -> Result<()> {
    meta::RECEIVERS_AHEAD.of(CUSTOM_EVENTS).set(conn)
}

pub(crate) fn settle_custom_events(tx: &Transaction<'_>) -> Result<()> {
    settle(tx, CUSTOM_EVENTS)
}

pub(crate) fn has_unsettled_custom_events(conn: &Connection) -> Result<bool> {
    meta::RECEIVERS_AHEAD.of(CUSTOM_EVENTS).exists(conn)
}

/// Returns the names of the unsettled tables among the `captured` records.
pub(crate) fn unsettled<'a>(conn: &Connection, captured: impl Iterator<Item = &'a Record>) -> Result<Vec<String>> {
    let types = meta::RECEIVERS_AHEAD.list(conn)?;
    let marked = captured.filter(|record| types.contains(&record.spec.aggregate_type));
    Ok(marked.map(|record| record.table.clone()).collect())
}

/// Makes the reader send the state or the deletion of a row, because receivers may not have the state that the row's
/// hash describes.
pub fn doubt_published(tx: &Transaction<'_>, aggregate: &AggregateKey) -> Result<()> {
    const SAMPLE: &str = "SELECT id, key FROM outboxd_log_rows WHERE capture = ?1 LIMIT 1";
    if CapturedFile::read(tx)?.is_none() {
        return Ok(());
    }
    let Some((capture, _)) = store::find(tx, &aggregate.kind)? else { return Ok(()) };
    let id = aggregate.id.as_bytes();
    if !invalidate_hash(tx, capture, id)? {
        let record = store::record(tx, capture)?;
        let read =
            |row: &rusqlite::Row<'_>| Ok(row::decode_key(row.get_ref(0)?.as_bytes()?, row.get_ref(1)?.as_bytes()?));
        let sample = tx.fetch_optional(SAMPLE, [capture], read).step(READ)?.flatten().unwrap_or_default();
        let Some(key) = row::key_of_id(&aggregate.id, record.spec.key.len(), &sample) else { return Ok(()) };
        add_invalid_hash(tx, capture, id, record.layout, &row::encode_key(&key))?;
    }
    store::begin_comparison(tx, capture, Purpose::Repair(Repair::default()))?;
    store::fence(tx)
}

/// Makes the first comparison of a new outbox send the state or the deletion of each row that the log has named.
pub(crate) fn doubt_inherited(tx: &Transaction<'_>, keys: &[InheritedKey]) -> Result<()> {
    let mut captures = HashMap::new();
    for InheritedKey { aggregate_type, id, key } in keys {
        if !captures.contains_key(aggregate_type)
            && let Some((capture, _)) = store::find(tx, aggregate_type)?
        {
            captures.insert(aggregate_type, (capture, store::record(tx, capture)?.layout));
        }
        let Some(&(capture, layout)) = captures.get(aggregate_type) else { continue };
        if !invalidate_hash(tx, capture, id)? {
            add_invalid_hash(tx, capture, id, layout, key)?;
        }
    }
    Ok(())
}

/// Replaces the hash of a row with [`DOUBTED`]. Returns false if the row has no hash.
fn invalidate_hash(tx: &Transaction<'_>, capture: i64, id: &[u8]) -> Result<bool> {
    const SQL: &str = "UPDATE outboxd_log_rows SET hash = ?3 WHERE capture = ?1 AND id = ?2";
    Ok(tx.execute_cached(SQL, (capture, row::text(id), DOUBTED)).step(WRITE)? > 0)
}

/// Stores the hash [`DOUBTED`] for a row that has no hash.
fn add_invalid_hash(tx: &Transaction<'_>, capture: i64, id: &[u8], layout: i64, key: &[u8]) -> Result<()> {
    const ADD: &str = "INSERT INTO outboxd_log_rows (capture, id, hash, layout, key) VALUES (?1, ?2, ?3, ?4, ?5)";
    const COUNT: &str = "UPDATE outboxd_log_captures SET known_rows = known_rows + 1 WHERE id = ?1";
    tx.execute_cached(ADD, (capture, row::text(id), DOUBTED, layout, key)).step(WRITE)?;
    tx.execute_cached(COUNT, [capture]).step(WRITE).map(drop)
}

/// The captures of a backup, and the database that the backup replaces.
pub struct Restored<'a> {
    state: State,
    replaced: &'a Connection,
}

impl<'a> Restored<'a> {
    /// Returns `None` unless both databases have an external capture.
    pub fn read(backup: &Connection, replaced: &'a Connection) -> Result<Option<Self>> {
        let has_hashes = schema::stored_sql(replaced, ddl::LOG_TABLES[2].name)?.is_some();
        let Some(state) = State::read(backup, None)? else { return Ok(None) };
        if !has_hashes {
            return Ok(None);
        }
        Ok(Some(Self { state, replaced }))
    }

    /// Returns whether the replaced database is a later state of the same outbox as the backup, and was not created
    /// anew.
    pub fn is_continued(&self) -> Result<bool> {
        Ok(CapturedFile::read(self.replaced)?.is_some_and(|file| file.owner == self.state.file.owner))
    }

    /// Gives a row the hash [`DOUBTED`], so that the next comparison sends the row's state or its deletion.
    pub fn doubt(&self, tx: &Transaction<'_>, aggregate_type: &[u8], id: &[u8]) -> Result<()> {
        let mut records = self.state.records.iter();
        let Some((capture, record)) =
            records.find(|(_, record)| record.spec.aggregate_type.as_bytes() == aggregate_type)
        else {
            return Ok(());
        };
        if !invalidate_hash(tx, *capture, id)?
            && let Some(key) = self.key((row::text(aggregate_type), row::text(id)))?
        {
            add_invalid_hash(tx, *capture, id, record.layout, &key)?;
        }
        store::begin_comparison(tx, *capture, Purpose::Repair(Repair::default()))
    }

    /// Returns the encoded key of a row that only the replaced database knows. The key of a deleted row is taken from
    /// the row's last `deleted` event.
    fn key(&self, aggregate: (ToSqlOutput<'_>, ToSqlOutput<'_>)) -> Result<Option<Vec<u8>>> {
        const HASHED: &str = "SELECT r.key FROM outboxd_log_captures c CROSS JOIN outboxd_log_rows r
            WHERE c.aggregate_type = ?1 AND r.capture = c.id AND r.id = ?2";
        const DELETED: &str = "SELECT CASE (SELECT atom FROM json_each(event, '$.capture.types') WHERE key = k.atom)
                WHEN 'blob' THEN unhex(d.atom) WHEN 'integer' THEN CAST(d.atom AS INTEGER)
                WHEN 'real' THEN CAST(d.atom AS REAL) ELSE d.atom END
            FROM (SELECT payload_json AS event FROM outbox_events WHERE aggregate_type = ?1 AND aggregate_id = ?2
                    AND event_type = ?1 || '.deleted' AND json_valid(payload_json) ORDER BY aggregate_version DESC LIMIT 1),
                json_each(event, '$.capture.key') AS k,
                json_each(event, iif(event ->> '$.capture.image' = 'both', '$.data.before', '$.data')) AS d
            WHERE d.key = k.atom ORDER BY k.key";
        let names = (&aggregate.0, &aggregate.1);
        if let Some(key) = self.replaced.fetch_optional(HASHED, names, |row| row.get(0)).step(READ)? {
            return Ok(Some(key));
        }
        let key = self.replaced.fetch_all(DELETED, names, |row| row.get_ref(0).map(OwnedValue::from)).step(READ)?;
        Ok((!key.is_empty()).then(|| row::encode_key(&key)))
    }
}
