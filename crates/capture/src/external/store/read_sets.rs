//! The state of captured queries in outboxd's file. See [`ddl::QUERY_STATE`] for the tables.
//!
//! A document's *read set* lists the searches that computed the document. The *backlog* is the queue of stale documents
//! that wait to be computed again. A *fault* is the reason why a document cannot be computed.

use rusqlite::{Connection, Transaction};

use crate::external::log::row;
use crate::external::query::read_set::{DocumentKey, Read};
use crate::external::store::segments::{Reader, Segments};
use crate::external::store::{READ, WRITE};
use outboxd_event::text::count_with;
use outboxd_store::schema::{self, ddl};
use outboxd_store::sqlite::error::{Result, Step};
use outboxd_store::sqlite::sql_value::OwnedValue;
use outboxd_store::sqlite::statements::CachedStatements;
use outboxd_store::sqlite::transfer;
use outboxd_store::sqlite::values::lossy;

/// A value that sorts before every key. An entry of the backlog has this value as its `document` until the entry's
/// first document has been evaluated.
const BEFORE_ALL: OwnedValue = OwnedValue::Real(f64::NEG_INFINITY);

fn tables() -> impl Iterator<Item = &'static str> {
    ddl::QUERY_STATE[..4].iter().map(|table| table.name)
}

fn exists(conn: &Connection) -> Result<bool> {
    Ok(schema::stored_sql(conn, ddl::QUERY_STATE[0].name)?.is_some())
}

pub(crate) fn create_tables(tx: &Transaction<'_>) -> Result<()> {
    if !exists(tx)? {
        for object in &ddl::QUERY_STATE {
            tx.execute_batch(object.sql).step(WRITE)?;
        }
    }
    Ok(())
}

/// Removes the read sets, row hashes, backlog and faults of a capture.
pub(crate) fn forget(tx: &Transaction<'_>, capture: i64) -> Result<()> {
    if exists(tx)? {
        for table in tables() {
            tx.execute(&format!("DELETE FROM {table} WHERE capture = ?1"), [capture]).step(WRITE)?;
        }
    }
    Ok(())
}

/// During a restore, replaces the state of the queries with the state in the `replaced` database.
pub(crate) fn take_state(tx: &Transaction<'_>, replaced: &Connection) -> Result<()> {
    for table in tables() {
        tx.execute_batch(&format!("DROP TABLE IF EXISTS {table}")).step(WRITE)?;
    }
    if exists(replaced)? {
        create_tables(tx)?;
        for table in tables() {
            transfer::replace_table(tx, replaced, table)?;
        }
    }
    Ok(())
}

/// Returns up to `limit` documents that have `read` in their read sets. The documents are ordered by
/// [segment](super::segments) and key, and the result begins after `after`. A document can be in several segments.
pub(crate) fn readers(
    own: &Connection,
    capture: i64,
    read: Read,
    after: Option<&Reader>,
    limit: usize,
) -> Result<Vec<Reader>> {
    // The first row that does not match shows which segment is next.
    const SQL: &str = "SELECT segment, search = ?3 AND value = ?4, document FROM outboxd_query_reads
        WHERE capture = ?1 AND (segment, search, value, document) > (?2, ?3, ?4, coalesce(?5, ?6))
        ORDER BY segment, search, value, document";
    let mut statement = own.prepare_cached(SQL).step(READ)?;
    let mut documents = Vec::new();
    let mut start = Some(after.map_or((0, None), |reader| (reader.segment, Some(&reader.key))));
    while let Some((segment, after)) = start.take() {
        let mut rows = statement.query((capture, segment, read.search, read.value, after, BEFORE_ALL)).step(READ)?;
        while documents.len() < limit
            && let Some(row) = rows.next().step(READ)?
        {
            let found_in: i64 = row.get(0).step(READ)?;
            let is_match: bool = row.get(1).step(READ)?;
            if found_in != segment || !is_match {
                start = Some((found_in.max(segment + 1), None));
                break;
            }
            documents.push(Reader { segment, key: row.get(2).step(READ)? });
        }
    }
    Ok(documents)
}

/// Returns the hash of the columns that a query reads from a row, if such a hash is stored.
pub(crate) fn row_hash(own: &Connection, capture: i64, row: Read) -> Result<Option<i64>> {
    const SQL: &str = "SELECT hash FROM outboxd_query_rows WHERE capture = ?1 AND search = ?2 AND value = ?3";
    own.fetch_optional(SQL, (capture, row.search, row.value), |row| row.get(0)).step(READ)
}

pub(crate) fn save_row_hash(tx: &Transaction<'_>, capture: i64, row: Read, hash: Option<i64>) -> Result<()> {
    const SAVE: &str = "REPLACE INTO outboxd_query_rows (capture, search, value, hash) VALUES (?1, ?2, ?3, ?4)";
    const DELETE: &str = "DELETE FROM outboxd_query_rows WHERE capture = ?1 AND search = ?2 AND value = ?3";
    match hash {
        Some(hash) => tx.execute_cached(SAVE, (capture, row.search, row.value, hash)).step(WRITE).map(drop),
        None => tx.execute_cached(DELETE, (capture, row.search, row.value)).step(WRITE).map(drop),
    }
}

/// Documents that wait for their evaluation.
#[derive(Clone, Debug)]
pub(crate) enum Stale {
    Document(DocumentKey),
    /// All documents that have this entry in their read sets. If a reader is given, only the documents after that
    /// reader remain.
    Readers(Read, Option<Reader>),
}

/// Adds an entry to the end of the backlog, unless the backlog already has the entry.
pub(crate) fn enqueue(tx: &Transaction<'_>, capture: i64, stale: &Stale) -> Result<()> {
    const SQL: &str =
        "INSERT INTO outboxd_query_stale (capture, search, value, document) VALUES (?1, ?2, ?3, coalesce(?4, ?5))
        ON CONFLICT DO NOTHING";
    let inserted = match stale {
        Stale::Document(key) => tx.execute_cached(SQL, (capture, -1, 0, key, BEFORE_ALL)),
        Stale::Readers(read, after) => tx.execute_cached(SQL, (capture, read.search, read.value, after, BEFORE_ALL)),
    };
    inserted.step(WRITE).map(drop)
}

/// Returns the oldest entry of the backlog after the id `after`, with its id.
pub(crate) fn next_stale(own: &Connection, capture: i64, after: i64) -> Result<Option<(i64, Stale)>> {
    const SQL: &str = "SELECT id, search, value, nullif(document, ?3) FROM outboxd_query_stale
        WHERE capture = ?1 AND id > ?2 ORDER BY id LIMIT 1";
    let read = |row: &rusqlite::Row<'_>| {
        let stale = match u32::try_from(row.get::<_, i64>(1)?) {
            Ok(search) => Stale::Readers(Read { search, value: row.get(2)? }, row.get(3)?),
            Err(_) => Stale::Document(row.get(3)?),
        };
        Ok((row.get(0)?, stale))
    };
    own.fetch_optional(SQL, (capture, after, BEFORE_ALL), read).step(READ)
}

pub(crate) fn has_backlog(own: &Connection, capture: i64) -> Result<bool> {
    own.exists("SELECT 1 FROM outboxd_query_stale WHERE capture = ?1", [capture]).step(READ)
}

/// Returns the key with this id that cannot be computed, and the reason.
pub(crate) fn fault(own: &Connection, capture: i64, id: &[u8]) -> Result<Option<(DocumentKey, String)>> {
    const SQL: &str = "SELECT document, reason FROM outboxd_query_faults WHERE capture = ?1 AND id = ?2";
    own.fetch_optional(SQL, (capture, row::text(id)), |row| row.try_into()).step(READ)
}

pub(crate) fn faulty_documents(own: &Connection, capture: i64) -> Result<Vec<DocumentKey>> {
    own.fetch_all("SELECT document FROM outboxd_query_faults WHERE capture = ?1", [capture], |row| row.get(0))
        .step(READ)
}

pub(crate) fn has_faults(own: &Connection, capture: i64) -> Result<bool> {
    own.exists("SELECT 1 FROM outboxd_query_faults WHERE capture = ?1", [capture]).step(READ)
}

/// Says how many documents cannot be computed, for each of the first five reasons.
pub(crate) fn describe_faults(own: &Connection, capture: i64) -> Result<Option<String>> {
    const SQL: &str =
        "SELECT count(*), min(id), reason FROM outboxd_query_faults WHERE capture = ?1 GROUP BY reason LIMIT 5";
    let describe = |row: &rusqlite::Row<'_>| {
        let documents = count_with(row.get::<_, i64>(0)?.unsigned_abs(), "document is", "documents are");
        let id = lossy(row.get_ref(1)?.as_bytes()?);
        Ok(format!("{documents} not sent, such as the one with the id {id}: {}", row.get::<_, String>(2)?))
    };
    let reasons = own.fetch_all(SQL, [capture], describe).step(READ)?;
    Ok((!reasons.is_empty()).then(|| reasons.join(". ")))
}

/// Returns the number of documents that have a hash from an earlier evaluation, but currently cannot be computed.
pub(crate) fn count_hashed_faults(own: &Connection, capture: i64) -> Result<i64> {
    const SQL: &str =
        "SELECT count(*) FROM outboxd_query_faults CROSS JOIN outboxd_log_rows USING (capture, id) WHERE capture = ?1";
    own.fetch_one(SQL, [capture], |row| row.get(0)).step(READ)
}

/// What the evaluations of one chunk change in the state of a query.
#[derive(Debug, Default)]
pub(crate) struct Evaluations {
    pub(crate) documents: Vec<DocumentKey>,
    /// The entries of the read sets, each with the index of its document in `documents`. The entries are sorted, so
    /// that writing them visits each database page once.
    pub(crate) reads: Vec<(Read, usize)>,
    /// The documents whose fault has changed, each with the new reason. `None` means that the fault has ended.
    pub(crate) faults: Vec<(DocumentKey, Option<String>)>,
    /// The id of the last entry of the backlog that is done.
    pub(crate) done: Option<i64>,
    /// The id of the backlog entry that is partly done, and the last document that was evaluated for the entry.
    pub(crate) begun: Option<(i64, Reader)>,
    /// The chunk is the first of a comparison. Rows may have changed without being logged, so the stored hashes of the
    /// rows that the query reads must be discarded.
    pub(crate) begins_comparison: bool,
    /// In a comparison, the number of new entries that fill a segment.
    pub(crate) segment_capacity: usize,
}

impl Evaluations {
    /// Writes a chunk of a comparison, which has so far put `filled` entries into its current segment. Returns the new
    /// value of that number.
    pub(crate) fn write_in_comparison(
        &self,
        tx: &Transaction<'_>,
        capture: i64,
        filled: usize,
    ) -> rusqlite::Result<usize> {
        let added = self.write(tx, capture)?;
        let Some(last) = self.documents.last() else { return Ok(filled) };
        // A boundary among documents that have their read sets would store those a second time.
        let has_new_documents = added * 10 >= self.reads.len() * 9;
        if !has_new_documents {
            return Ok(0);
        }
        if filled + added < self.segment_capacity {
            return Ok(filled + added);
        }
        Segments::add_boundary(tx, capture, last)?;
        Ok(0)
    }

    /// Returns the number of `reads` that were not stored yet.
    pub(crate) fn write(&self, tx: &Transaction<'_>, capture: i64) -> rusqlite::Result<usize> {
        const ADD_READ: &str = "INSERT OR IGNORE INTO outboxd_query_reads (capture, segment, search, value, document)
            VALUES (?1, ?2, ?3, ?4, ?5)";
        const ADD_FAULT: &str =
            "REPLACE INTO outboxd_query_faults (capture, id, document, reason) VALUES (?1, ?2, ?3, ?4)";
        const END_FAULT: &str = "DELETE FROM outboxd_query_faults WHERE capture = ?1 AND id = ?2";
        let mut add_read = tx.prepare_cached(ADD_READ)?;
        let segments = Segments::read(tx, capture)?;
        let segments = Vec::from_iter(self.documents.iter().map(|key| segments.of(key)));
        let mut added = 0;
        for (read, document) in &self.reads {
            let key = &self.documents[*document];
            added += add_read.execute((capture, segments[*document], read.search, read.value, key))?;
        }
        for (key, reason) in &self.faults {
            match reason {
                Some(reason) => tx.execute_cached(ADD_FAULT, (capture, row::text(&key.id()), key, reason))?,
                None => tx.execute_cached(END_FAULT, (capture, row::text(&key.id())))?,
            };
        }
        if let Some(id) = self.done {
            tx.execute_cached("DELETE FROM outboxd_query_stale WHERE capture = ?1 AND id <= ?2", (capture, id))?;
        }
        if let Some((id, last)) = &self.begun {
            tx.execute_cached("UPDATE outboxd_query_stale SET document = ?2 WHERE id = ?1", (id, last))?;
        }
        if self.begins_comparison {
            tx.execute_cached("DELETE FROM outboxd_query_rows WHERE capture = ?1", [capture])?;
        }
        Ok(added)
    }
}
