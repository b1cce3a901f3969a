//! Makes a restored outbox send the rows again whose later events receivers may have.
//!
//! Such a row can be back in the state of the backup's hash, or can have come and gone since. A comparison would then
//! find no difference, while receivers have another state.

use rusqlite::types::ToSqlOutput;
use rusqlite::{Connection, Transaction};

use super::row;
use super::store::{READ, State, WRITE};
use crate::schema::{self, ddl};
use crate::sqlite::error::{Result, Step};
use crate::sqlite::sql_value::OwnedValue;
use crate::sqlite::statements::CachedStatements;

/// The captures of a backup, and the database that it replaces.
pub(crate) struct Restored<'a> {
    state: State,
    replaced: &'a Connection,
}

impl<'a> Restored<'a> {
    /// Returns `None` unless both capture from another file.
    pub(crate) fn read(backup: &Connection, replaced: &'a Connection) -> Result<Option<Self>> {
        let has_hashes = schema::stored_sql(replaced, ddl::LOG_TABLES[2].name)?.is_some();
        Ok(State::read(backup, None)?.filter(|_| has_hashes).map(|state| Self { state, replaced }))
    }

    /// Gives a row a hash that it does not have, so that the next comparison sends its state or its deletion.
    pub(crate) fn doubt(&self, tx: &Transaction<'_>, aggregate_type: &[u8], id: &[u8]) -> Result<()> {
        const SPOIL: &str = "UPDATE outboxd_log_rows SET hash = 0 WHERE capture = ?1 AND id = ?2";
        const ADD: &str = "INSERT INTO outboxd_log_rows (capture, id, hash, layout, key) VALUES (?1, ?2, 0, ?3, ?4)";
        const COUNT: &str = "UPDATE outboxd_log_captures SET known_rows = known_rows + 1 WHERE id = ?1";
        let mut records = self.state.records.iter();
        let Some((capture, record)) = records.find(|(_, it)| it.spec.aggregate_type.as_bytes() == aggregate_type)
        else {
            return Ok(());
        };
        if tx.execute_cached(SPOIL, (capture, row::text(id))).step(WRITE)? == 0
            && let Some(key) = self.key((row::text(aggregate_type), row::text(id)))?
        {
            tx.execute_cached(ADD, (capture, row::text(id), record.layout, key)).step(WRITE)?;
            tx.execute_cached(COUNT, [capture]).step(WRITE)?;
        }
        Ok(())
    }

    /// Returns the encoded key of a row that only the replaced database knows. A deleted one has it in its last event.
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
