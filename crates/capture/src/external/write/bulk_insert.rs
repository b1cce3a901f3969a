//! Inserts many events into the outbox with few statements.
//!
//! The outbox's triggers can abort an INSERT, so SQLite first copies each page that the statement changes to a
//! statement journal. With one event per statement, the copying takes longer than the insert itself.

use std::sync::LazyLock;

use rusqlite::{CachedStatement, Connection, ToSql};

use crate::external::log::row::text;

/// The most events in one statement.
const GROUP_EVENTS: usize = 64;

/// The first events of a transaction, up to this number, are inserted one by one, because a group has a higher fixed
/// cost.
const SINGLE_EVENTS: usize = 4;

/// An event with a longer payload than this is inserted alone, because a group holds two more copies of each payload.
const MAX_GROUPED_BYTES: usize = 16 << 10;

const PARAMETERS: usize = 8;

/// An `available_at` after `created_at` would make the event a scheduled event, so both columns get the time of the
/// change.
const INSERT: &str = "INSERT INTO outbox_events (event_id, aggregate_type, aggregate_id, aggregate_version,
    event_type, payload_json, headers_json, created_at, available_at, schema_version)";

static SINGLE: LazyLock<String> = LazyLock::new(|| format!("{INSERT} VALUES (?, ?, ?, ?, ?, ?, ?, ?8, ?8, 1)"));

/// The statement that inserts a group. Its last parameter is the number of rows that have been bound.
static GROUP: LazyLock<String> = LazyLock::new(|| {
    let rows = ["(?, ?, ?, ?, ?, ?, ?, ?)"; GROUP_EVENTS].join(", ");
    format!("{INSERT} SELECT *, column8, 1 FROM (VALUES {rows}) LIMIT ?")
});

/// A row of the outbox. The id and the payload are text, but need not be UTF-8.
pub(super) struct NewEvent<'a> {
    pub(super) event_id: &'a str,
    pub(super) aggregate_type: &'a str,
    pub(super) aggregate_id: &'a [u8],
    pub(super) version: i64,
    pub(super) event_type: &'a str,
    pub(super) payload: &'a [u8],
    pub(super) headers: Option<&'a str>,
    pub(super) created_at: &'a str,
}

impl NewEvent<'_> {
    /// Binds the parameters of the statement's row with this index.
    fn bind(&self, statement: &mut CachedStatement<'_>, row: usize) -> rusqlite::Result<()> {
        let values: [&dyn ToSql; PARAMETERS] = [
            &self.event_id,
            &self.aggregate_type,
            &text(self.aggregate_id),
            &self.version,
            &self.event_type,
            &text(self.payload),
            &self.headers,
            &self.created_at,
        ];
        for (index, value) in values.into_iter().enumerate() {
            statement.raw_bind_parameter(row * PARAMETERS + index + 1, value)?;
        }
        Ok(())
    }
}

/// Inserts events in the order in which they are pushed.
pub(super) struct BulkInsert<'a> {
    conn: &'a Connection,
    group: Option<CachedStatement<'a>>,
    /// The events that are bound to `group`, and not inserted yet.
    bound: usize,
    /// The events since the last [`Self::flush`].
    pushed: usize,
}

impl<'a> BulkInsert<'a> {
    pub(super) fn new(conn: &'a Connection) -> Self {
        Self { conn, group: None, bound: 0, pushed: 0 }
    }

    /// # Errors
    /// Fails if the outbox rejects this event, or an earlier event of the same group.
    pub(super) fn push(&mut self, event: &NewEvent<'_>) -> rusqlite::Result<()> {
        self.pushed += 1;
        if self.pushed <= SINGLE_EVENTS || event.payload.len() > MAX_GROUPED_BYTES {
            self.insert_group()?;
            let mut single = self.conn.prepare_cached(&SINGLE)?;
            event.bind(&mut single, 0)?;
            return single.raw_execute().map(drop);
        }
        let group = match &mut self.group {
            Some(group) => group,
            None => self.group.insert(self.conn.prepare_cached(&GROUP)?),
        };
        event.bind(group, self.bound)?;
        self.bound += 1;
        if self.bound == GROUP_EVENTS { self.insert_group() } else { Ok(()) }
    }

    /// Inserts the events that are still waiting.
    pub(super) fn flush(&mut self) -> rusqlite::Result<()> {
        self.pushed = 0;
        self.insert_group()
    }

    fn insert_group(&mut self) -> rusqlite::Result<()> {
        let bound = std::mem::take(&mut self.bound);
        if bound == 0 {
            return Ok(());
        }
        let Some(group) = &mut self.group else { return Ok(()) };
        group.raw_bind_parameter(GROUP_EVENTS * PARAMETERS + 1, bound as i64)?;
        group.raw_execute().map(drop)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use outboxd_store::schema;
    use outboxd_store::sqlite::statements::CachedStatements;

    fn push(insert: &mut BulkInsert<'_>, version: usize, payload: &str) -> rusqlite::Result<()> {
        insert.push(&NewEvent {
            event_id: &format!("e{version}"),
            aggregate_type: "order",
            aggregate_id: b"7",
            version: version as i64,
            event_type: "order.updated",
            payload: payload.as_bytes(),
            headers: None,
            created_at: "2026-01-01 00:00:00.000",
        })
    }

    #[test]
    fn events_keep_their_order_whatever_their_number_and_size() {
        for count in [1, SINGLE_EVENTS + 1, SINGLE_EVENTS + GROUP_EVENTS, 3 * GROUP_EVENTS] {
            let mut conn = Connection::open_in_memory().unwrap();
            let tx = conn.transaction().unwrap();
            schema::create(&tx, "test").unwrap();
            let payload = |n: usize| format!("\"{}\"", "x".repeat(if n == 100 { MAX_GROUPED_BYTES } else { n }));
            let mut insert = BulkInsert::new(&tx);
            (1..=count).for_each(|n| push(&mut insert, n, &payload(n)).unwrap());
            insert.flush().unwrap();
            let sql = "SELECT event_id, payload_json FROM outbox_events ORDER BY seq";
            let rows: Vec<(String, String)> = tx.fetch_all(sql, [], |row| row.try_into()).unwrap();
            assert_eq!(rows, Vec::from_iter((1..=count).map(|n| (format!("e{n}"), payload(n)))));
        }
    }

    #[test]
    fn triggers_of_the_outbox_check_the_events_of_a_group() {
        let mut conn = Connection::open_in_memory().unwrap();
        let tx = conn.transaction().unwrap();
        schema::create(&tx, "test").unwrap();
        let mut insert = BulkInsert::new(&tx);
        (1..10).for_each(|n| push(&mut insert, n, "{}").unwrap());
        push(&mut insert, 10, "{").unwrap();
        assert!(insert.flush().unwrap_err().to_string().contains("payload_json must be JSON"));
    }
}
