//! Published events that go out again: on an operator's order (`events replay`), or because the stream does not hold them
//! any more (`verify --repair`).
//!
//! Invariants: only a published row changes, and only while it is what its caller saw · a stream that still remembers an
//! id would drop it as a duplicate, so inside of the duplicate window a row goes out under a new message id or not at
//! all · a repaired row is looked for in the stream again before it is sent · a row that others published is never
//! repaired.

use bytes::Bytes;
use rusqlite::types::{ToSql, ValueRef};
use rusqlite::{Connection, Row, Transaction};
use serde::{Deserialize, Serialize};

use crate::event::{Millis, Seq};
use crate::inbox::apply::sql_seq;
use crate::outbox::operate::{self, Changed};
use crate::outbox::{lease, rows};
use crate::sqlite::error::{Result, Step};
use crate::sqlite::statements::Statements;
use crate::time;

/// An event that went out or will, as far as its message needs it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Outgoing {
    pub seq: Seq,
    pub event_id: String,
    pub aggregate_type: String,
    pub aggregate_id: String,
    pub event_type: String,
    pub schema_version: i64,
    pub created_at: String,
    pub published_at: Option<String>,
    /// Where JetStream stored it; `None` on rows that others published.
    pub stream: Option<String>,
    pub stream_seq: Option<u64>,
    /// Empty where it was not asked for.
    pub payload: Bytes,
}

/// Which published events are read: a page of them.
#[derive(Clone, Copy, Debug, Default)]
pub struct Page {
    /// Behind this row.
    pub after: Seq,
    /// Most rows, and most bytes of payload; one row is always read.
    pub rows: usize,
    pub bytes: usize,
}

const COLUMNS: &str = "seq, event_id, aggregate_type, aggregate_id, event_type, schema_version, created_at,
    published_at, stream, stream_seq";

/// Published events that were created between two instants, oldest first, without their payload. Call again with the
/// last `seq`.
pub fn replayable(conn: &Connection, from: Millis, to: Option<Millis>, page: Page) -> Result<Vec<Outgoing>> {
    let sql = format!(
        "SELECT {COLUMNS}, NULL AS payload_json FROM outbox_events
         WHERE seq > ?1 AND status = 'published' ORDER BY seq"
    );
    let within =
        |event: &Outgoing| time::parse(&event.created_at).is_some_and(|at| at >= from && to.is_none_or(|to| at <= to));
    read(conn, &sql, page, within)
}

/// Rows whose stream sequence is known, oldest first, with their payload; of `since` on by `published_at`, where an
/// unreadable time counts as newer. Call again with the last `seq`.
pub fn proven(conn: &Connection, since: Option<Millis>, page: Page) -> Result<Vec<Outgoing>> {
    let sql = format!(
        "SELECT {COLUMNS}, payload_json FROM outbox_events
         WHERE seq > ?1 AND status = 'published' AND stream_seq IS NOT NULL ORDER BY seq"
    );
    read(conn, &sql, page, |event| is_since(event.published_at.as_deref(), since))
}

fn is_since(published_at: Option<&str>, since: Option<Millis>) -> bool {
    since.is_none_or(|since| published_at.and_then(time::parse).is_none_or(|at| at >= since))
}

fn read(conn: &Connection, sql: &str, page: Page, wanted: impl Fn(&Outgoing) -> bool) -> Result<Vec<Outgoing>> {
    const STEP: &str = "read published events";
    let mut statement = conn.prepare_cached(sql).step(STEP)?;
    let mut rows = statement.query([page.after]).step(STEP)?;
    let (mut found, mut bytes) = (Vec::new(), 0);
    while found.len() < page.rows && (found.is_empty() || bytes < page.bytes) {
        let Some(row) = rows.next().step(STEP)? else { break };
        let mut event = outgoing(row).step(STEP)?;
        if !wanted(&event) {
            continue;
        }
        event.payload = payload(row).step(STEP)?;
        bytes += event.payload.len() + 512;
        found.push(event);
    }
    Ok(found)
}

/// The newest event, whatever became of it, without its payload.
pub(crate) fn newest(conn: &Connection) -> Result<Option<Outgoing>> {
    let sql = format!("SELECT {COLUMNS} FROM outbox_events ORDER BY seq DESC LIMIT 1");
    conn.find(&sql, [], outgoing).step("read the newest event")
}

/// Reads [`COLUMNS`].
fn outgoing(row: &Row<'_>) -> rusqlite::Result<Outgoing> {
    let text = |column| -> rusqlite::Result<String> { Ok(rows::text(row, column)?.into_owned()) };
    Ok(Outgoing {
        seq: row.get(0)?,
        event_id: text(1)?,
        aggregate_type: text(2)?,
        aggregate_id: text(3)?,
        event_type: text(4)?,
        schema_version: rows::number(row, 5)?.unwrap_or(0),
        created_at: text(6)?,
        published_at: Some(text(7)?).filter(|t| !t.is_empty()),
        stream: Some(text(8)?).filter(|t| !t.is_empty()),
        stream_seq: rows::number(row, 9)?.and_then(|seq| seq.try_into().ok()),
        payload: Bytes::new(),
    })
}

fn payload(row: &Row<'_>) -> rusqlite::Result<Bytes> {
    Ok(match row.get_ref(10)? {
        ValueRef::Text(bytes) | ValueRef::Blob(bytes) => Bytes::copy_from_slice(bytes),
        _ => Bytes::from(rows::text(row, 10)?.into_owned()),
    })
}

/// How many rows [`proven`] has to read, and how many published ones are unproven. Walks the table.
pub fn count_published(conn: &Connection) -> Result<(u64, u64)> {
    const SQL: &str =
        "SELECT count(stream_seq), count(*) - count(stream_seq) FROM outbox_events WHERE status = 'published'";
    let read = |r: &Row<'_>| Ok((r.get::<_, i64>(0)?.unsigned_abs(), r.get::<_, i64>(1)?.unsigned_abs()));
    conn.query_row(SQL, [], read).step("count published events")
}

/// How events are to be replayed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Manner {
    /// Under a new message id, which no stream has seen.
    pub new_id: bool,
    /// For how long the stream remembers an id.
    pub window: Millis,
    pub now: Millis,
}

/// Published -> pending. `?2` is the place in the stream that the row must still have; NULL: any.
const AGAIN: &str = "UPDATE outbox_events SET status = 'pending', attempt_count = 0, available_at = created_at,
    published_at = NULL, stream = NULL, stream_seq = NULL, failing_since = NULL, last_error = NULL
    WHERE event_id = ?1 AND status = 'published' AND (?2 IS NULL OR stream_seq = ?2)";

/// Published -> pending again, each in its place among the events of its aggregate.
pub fn replay(tx: &Transaction<'_>, actor: &str, ids: &[String], manner: Manner) -> Result<Changed> {
    const FORGET: &str = "DELETE FROM outboxd_suspects WHERE seq = (SELECT seq FROM outbox_events WHERE event_id = ?1)";
    const STEP: &str = "replay events";
    let changed = would_replay(tx, ids, manner)?;
    if changed.done.is_empty() {
        return Ok(changed);
    }
    let number = if manner.new_id { Some(next_number(tx)?) } else { None };
    for id in &changed.done {
        let id = &rows::StoredText::event_id(tx, id).step(STEP)?;
        tx.change(AGAIN, (id, None::<i64>)).step(STEP)?;
        match number {
            Some(number) => suspect(tx, id, number, NOWHERE)?,
            // nothing is known of it any more: it is sent as if for the first time
            None => tx.change(FORGET, [id]).map(drop).step(STEP)?,
        }
    }
    operate::record(tx, actor, "events replay", &changed)?;
    Ok(changed)
}

/// What [`replay`] would do.
pub fn would_replay(conn: &Connection, ids: &[String], manner: Manner) -> Result<Changed> {
    const SQL: &str = "SELECT seq, status, coalesce(published_at, created_at) FROM outbox_events WHERE event_id = ?1";
    let leased = lease::leased_rows(conn, manner.now)?;
    operate::sort_out(conn, ids, SQL, |row| {
        let (status, at): (String, String) = (row.get(1)?, row.get(2)?);
        let remembered_until = time::parse(&at).map_or(Millis::MIN, |at| at.saturating_add(manner.window));
        Ok(if status != "published" {
            Some(format!("it is {status}, not published"))
        } else if leased.binary_search(&row.get(0)?).is_ok() {
            Some("its batch is being settled just now; try again".into())
        } else if !manner.new_id && remembered_until > manner.now {
            Some(format!(
                "the stream remembers its id until {} and would drop it; --as-new-msg-id sends it under another",
                time::text(remembered_until)
            ))
        } else {
            None
        })
    })
}

/// A row that is published by the books, and that the stream was seen not to hold.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Missing {
    pub event_id: String,
    /// What the row said when the stream was asked.
    pub stream_seq: u64,
    /// The stream may still remember its id: it goes out under a new one.
    pub new_id: bool,
    /// It was found at another sequence: only the row is put right.
    pub found_at: Option<u64>,
}

/// Puts rows that are missing in the stream back to pending; the relay looks for each once more before it sends it.
/// A row that was found at another sequence gets that. A row that has changed meanwhile is left.
pub fn repair(tx: &Transaction<'_>, actor: &str, rows: &[Missing]) -> Result<Changed> {
    const MOVED: &str = "UPDATE outbox_events SET stream_seq = ?3
        WHERE event_id = ?1 AND status = 'published' AND stream_seq = ?2";
    const STEP: &str = "repair events";
    let (mut changed, mut number) = (Changed::default(), 0);
    for row in rows {
        let (id, at) = (&row.event_id, sql_seq(row.stream_seq));
        let count = match row.found_at {
            Some(found) => tx.change(MOVED, (id, at, sql_seq(found))),
            None => tx.change(AGAIN, (id, at)),
        };
        if count.step(STEP)? == 0 {
            changed.left.push((id.clone(), "it has changed since the stream was asked".into()));
            continue;
        }
        if row.found_at.is_none() {
            if row.new_id && number == 0 {
                number = next_number(tx)?;
            }
            suspect(tx, id, if row.new_id { number } else { 0 }, EVERYWHERE)?;
        }
        changed.done.push(id.clone());
    }
    operate::record(tx, actor, "verify --repair", &changed)?;
    Ok(changed)
}

/// The number of the next replay under new message ids: never given twice.
fn next_number(tx: &Transaction<'_>) -> Result<i64> {
    const SQL: &str = "INSERT INTO outboxd_meta (key, value) VALUES ('replays', 1)
        ON CONFLICT (key) DO UPDATE SET value = CAST(value AS INTEGER) + 1 RETURNING CAST(value AS INTEGER)";
    tx.query_row(SQL, [], |r| r.get(0)).step("number the replay")
}

/// The floor of a suspect whose message id is new: the relay does not look for it before it sends it.
const NOWHERE: i64 = -1;
/// The floor of one that is looked for from the stream's first message on.
const EVERYWHERE: i64 = 0;

/// `number`: that of the replay, if the row goes out under a new message id; else zero.
fn suspect(tx: &Transaction<'_>, event_id: &impl ToSql, number: i64, floor: i64) -> Result<()> {
    const PUT: &str = "INSERT INTO outboxd_suspects (seq, crashes, floor, stream_created, replay)
        SELECT seq, 0, ?2, '', ?3 FROM outbox_events WHERE event_id = ?1
        ON CONFLICT (seq) DO UPDATE SET crashes = 0, floor = excluded.floor, stream_created = '', replay = excluded.replay";
    tx.change(PUT, (event_id, floor, number)).map(drop).step("replay events")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_unreadable_time_is_checked_rather_than_left_out() {
        assert!(is_since(None, Some(5)) && is_since(Some("soon"), Some(5)) && is_since(Some("soon"), None));
        assert!(!is_since(Some("1970-01-01 00:00:00.004"), Some(5)));
        assert!(is_since(Some("1970-01-01 00:00:00.005"), Some(5)));
    }
}
