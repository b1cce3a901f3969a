//! Looks up the stored hashes of a table's rows, for a comparison.
//!
//! A comparison reads rows in key order, while hashes are stored in the order of their ids. For most keys the two
//! orders agree, at least in long runs, so a lookup also reads a window of the hashes that follow. The more hits a
//! window has had, the larger the next window is.

use std::ops::Range;

use rusqlite::{CachedStatement, Connection};

use crate::external::log::row;
use outboxd_store::sqlite::statements::CachedStatements;

const MAX_WINDOW: usize = 512;

pub(crate) struct StoredHashes<'a> {
    select: CachedStatement<'a>,
    capture: i64,
    /// Consecutive hashes, each with the range of its id in `ids`.
    window: Vec<(Range<usize>, i64)>,
    ids: Vec<u8>,
    /// The index in `window` that follows the last hit. The next lookup most likely asks for this entry.
    next: usize,
    hits: usize,
}

impl<'a> StoredHashes<'a> {
    pub(crate) fn new(own: &'a Connection, capture: i64) -> rusqlite::Result<Self> {
        const SELECT: &str = "SELECT id, hash FROM outboxd_log_rows WHERE capture = ?1 AND id >= ?2 ORDER BY id";
        Ok(Self { select: own.prepare_cached(SELECT)?, capture, window: Vec::new(), ids: Vec::new(), next: 0, hits: 0 })
    }

    pub(crate) fn get(&mut self, id: &[u8]) -> rusqlite::Result<Option<i64>> {
        if let Some(hash) = self.find(id) {
            self.hits += 1;
            return Ok(Some(hash));
        }
        self.read_window(id)?;
        Ok(self.find(id))
    }

    fn find(&mut self, id: &[u8]) -> Option<i64> {
        let compare = |(place, _): &(Range<usize>, i64)| self.ids[place.clone()].cmp(id);
        let is_next = self.window.get(self.next).is_some_and(|entry| compare(entry).is_eq());
        let index = if is_next { self.next } else { self.window.binary_search_by(compare).ok()? };
        self.next = index + 1;
        Some(self.window[index].1)
    }

    fn read_window(&mut self, first: &[u8]) -> rusqlite::Result<()> {
        let size = MAX_WINDOW.min(2 + 2 * self.hits);
        self.window.clear();
        self.ids.clear();
        self.next = 0;
        self.hits = 0;
        let mut rows = self.select.query((self.capture, row::text(first)))?;
        while self.window.len() < size
            && let Some(row) = rows.next()?
        {
            let start = self.ids.len();
            self.ids.extend_from_slice(row.get_ref_unwrap(0).as_bytes()?);
            self.window.push((start..self.ids.len(), row.get_ref_unwrap(1).as_i64()?));
        }
        Ok(())
    }
}

/// Returns up to `limit` ids that have a hash and follow the id `after`, in ascending order.
pub(crate) fn ids_after(own: &Connection, capture: i64, after: &[u8], limit: usize) -> rusqlite::Result<Vec<Vec<u8>>> {
    const SQL: &str = "SELECT id FROM outboxd_log_rows WHERE capture = ?1 AND id > ?2 ORDER BY id LIMIT ?3";
    own.fetch_all(SQL, (capture, row::text(after), limit as i64), |row| Ok(row.get_ref(0)?.as_bytes()?.into()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use outboxd_store::schema::ddl;

    #[test]
    fn stored_hashes_are_found_in_any_order() {
        // Two captures have the same ids, and every seventh id is missing.
        const FILL: &str = "WITH RECURSIVE n (i) AS (SELECT 0 UNION ALL SELECT i + 1 FROM n WHERE i < 1999)
            INSERT INTO outboxd_log_rows SELECT column1, i, i * column1, 0, x'' FROM n, (VALUES (1), (2)) WHERE i % 7";
        let conn = Connection::open_in_memory().unwrap();
        conn.execute_batch(&format!("{}; {FILL}", ddl::LOG_TABLES[2].sql)).unwrap();
        let mut hashes = StoredHashes::new(&conn, 1).unwrap();
        let scattered = (0..2_100).map(|i| i * 811 % 2_100);
        for i in (0..2_100).chain((0..2_100).rev()).chain(scattered).chain([9_999]) {
            let expected = (i < 2_000 && i % 7 != 0).then_some(i);
            assert_eq!(hashes.get(i.to_string().as_bytes()).unwrap(), expected, "{i}");
        }
    }
}
