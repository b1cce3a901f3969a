//! Counts the dead letters of each durable consumer.

use std::collections::HashMap;

use rusqlite::{Connection, Row};

use super::{InboxCounts, unsigned};
use outboxd_event::Millis;
use outboxd_inbox::store::messages;
use outboxd_store::sqlite::statements::CachedStatements;

/// Fewer dead letters are read every time.
const MANY_DEAD_LETTERS: u64 = 1_000;

/// How long the dead letters may be counted under the old name of a renamed durable.
const MAX_AGE: Millis = 60_000;

/// The latest counts. Counting reads each row, while an index shows whether the rows are still the same.
#[derive(Debug, Default)]
pub(super) struct DeadLetterCounts {
    /// The number of dead letters and the sum of their IDs.
    dead_letters: (u64, u64),
    read_at: Millis,
    counts: HashMap<String, InboxCounts>,
}

impl DeadLetterCounts {
    pub(super) fn by_durable(
        &mut self,
        conn: &Connection,
        now: Millis,
    ) -> rusqlite::Result<&HashMap<String, InboxCounts>> {
        const SQL: &str = "SELECT count(*), coalesce(sum(id), 0) FROM inbox_events WHERE state = 'dead'";
        let dead_letters = conn.fetch_one(SQL, [], |row| Ok((unsigned(row, 0)?, unsigned(row, 1)?)))?;
        let is_recent = (0..MAX_AGE).contains(&(now - self.read_at));
        let is_current = dead_letters.0 >= MANY_DEAD_LETTERS && dead_letters == self.dead_letters && is_recent;
        if !is_current {
            *self = Self { dead_letters, read_at: now, counts: read(conn)? };
        }
        Ok(&self.counts)
    }
}

/// The CTE is materialized so that SQLite does not sort the payloads.
fn read(conn: &Connection) -> rusqlite::Result<HashMap<String, InboxCounts>> {
    const SQL: &str = "WITH dead_letters AS MATERIALIZED (
            SELECT durable, headers_json IS ?1 AS is_emptied FROM inbox_events WHERE state = 'dead')
        SELECT durable, count(*), sum(is_emptied) FROM dead_letters GROUP BY durable";
    let read = |row: &Row<'_>| {
        Ok((row.get(0)?, InboxCounts { dead: unsigned(row, 1)?, emptied: unsigned(row, 2)?, ..InboxCounts::default() }))
    };
    conn.prepare_cached(SQL)?.query_map([messages::EMPTIED], read)?.collect()
}
