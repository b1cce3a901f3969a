//! What the dashboard looks at: lists that end in time, an event without its payload, what stands in its way, its past.
//!
//! Invariants: reads only · a payload leaves here by [`payload`] only, and its copy in the audit not at all · a
//! search ends when its time is over and says where it goes on, so that nobody who only looks keeps a reading connection
//! busy.

use std::cell::OnceCell;
use std::time::{Duration, Instant};

use rusqlite::{Connection, Row};
use serde::Serialize;

use crate::event::Millis;
use crate::outbox::audit::{self, Change};
use crate::outbox::figures::{self, EventLine, EventWhole, Filter, Place};
use crate::outbox::lease;
use crate::outbox::rows::{self, StoredText};
use crate::sqlite::connection::within;
use crate::sqlite::error::{Result, Step};
use crate::sqlite::statements::Statements;

/// Audit rows, from the newest, in which the past of an event is looked for.
const AUDITED: u32 = 5_000;

/// Events behind a failed one that are counted at most.
const COUNTED: u32 = 1_000;

/// What a search found.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub struct Listing {
    pub events: Vec<Shown>,
    /// Where the search goes on: the time was over, or the limit reached. `None` where everything was looked through.
    pub next: Option<Place>,
}

/// A line of the list.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Shown {
    #[serde(flatten)]
    pub line: EventLine,
    /// Events of its aggregate that wait behind it, where it has failed and holds them; at most 1,000.
    pub waiting: u32,
    /// The event of its aggregate that it waits for.
    pub behind: Option<Behind>,
    /// The relay has it in hand.
    #[serde(skip)]
    pub is_leased: bool,
}

/// Events that pass the filter, as `events list` has them, looked for no longer than `limit_time`.
pub fn list(conn: &Connection, filter: &Filter, limit: u32, limit_time: Duration, now: Millis) -> Result<Listing> {
    // from the first event on: SQLite may have to sort before it
    let begun = OnceCell::new();
    let is_over = || begun.get_or_init(Instant::now).elapsed() > limit_time;
    let (mut lines, mut next) = figures::search(conn, filter, limit, is_over)?;
    // how many wait behind each of them, or what it waits for: as far as the time goes
    let mut around = Vec::new();
    let look_around = || {
        for line in &lines {
            around.push(match line.status.as_str() {
                "failed" => (waiting(conn, line)?, None),
                "pending" => (0, behind(conn, line)?),
                _ => (0, None),
            });
        }
        Ok(())
    };
    within(conn, Some(limit_time), look_around)?;
    // one is shown in any case, so that each search gets on; the next one finds the others again
    if around.is_empty() {
        around.push((0, None));
    }
    if around.len() < lines.len() {
        lines.truncate(around.len());
        next = lines.last().map(|line| Place { seq: line.seq, created_at: line.created_at.clone() });
    }
    let leased = lease::leased_rows(conn, now)?;
    let shown = lines.into_iter().zip(around).map(|(line, (waiting, behind))| {
        let is_leased = line.status == "pending" && leased.binary_search(&line.seq).is_ok();
        Shown { line, waiting, behind, is_leased }
    });
    Ok(Listing { events: shown.collect(), next })
}

fn waiting(conn: &Connection, failed: &EventLine) -> Result<u32> {
    const SQL: &str = "SELECT count(*) FROM (SELECT 1 FROM outbox_events
        WHERE aggregate_type = ?1 AND aggregate_id = ?2 AND aggregate_version > ?3 AND status = 'pending'
          AND (SELECT holds FROM outbox_events WHERE seq = ?4) LIMIT ?5)";
    const STEP: &str = "count what waits";
    let [kind, id] = StoredText::aggregate(conn, &failed.aggregate_type, &failed.aggregate_id).step(STEP)?;
    conn.one(SQL, (kind, id, failed.aggregate_version, failed.seq, COUNTED), |r| r.get(0)).step(STEP)
}

/// An event without its payload, with what only the database knows of its past and present.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Event {
    #[serde(flatten)]
    pub line: EventLine,
    pub schema_version: i64,
    pub payload_bytes: i64,
    /// Since when it fails, UTC.
    pub failing_since: Option<String>,
    /// When the lease that it is under now runs out, UTC.
    pub lease_expires_at: Option<String>,
    /// Crashes during which it was in flight.
    pub crashes: i64,
    /// The event of its aggregate that it waits for.
    pub behind: Option<Behind>,
    /// What operators did with it, oldest first.
    #[serde(skip)]
    pub operated: Vec<Change>,
}

/// An unsettled event that keeps later ones of its aggregate.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Behind {
    pub event_id: String,
    pub status: String,
}

/// An event by its id; `None` where there is none.
pub fn event(conn: &Connection, event_id: &str, now: Millis) -> Result<Option<Event>> {
    let Some(whole) = figures::show(conn, event_id, now)? else { return Ok(None) };
    let EventWhole { line, schema_version, payload_bytes, failing_since, lease_expires_at, crashes, .. } = whole;
    let behind = if line.status == "pending" { behind(conn, &line)? } else { None };
    let operated = operated(conn, event_id)?;
    Ok(Some(Event { line, schema_version, payload_bytes, failing_since, lease_expires_at, crashes, behind, operated }))
}

/// A failed event that holds its aggregate, else the event before it if that is not published yet.
fn behind(conn: &Connection, line: &EventLine) -> Result<Option<Behind>> {
    const FAILED: &str = "SELECT event_id, status FROM outbox_events INDEXED BY outboxd_failed
        WHERE status = 'failed' AND aggregate_type = ?1 AND aggregate_id = ?2 AND aggregate_version < ?3 AND seq < ?4
          AND holds ORDER BY seq LIMIT 1";
    const BEFORE: &str = "SELECT event_id, status FROM (SELECT event_id, status, seq FROM outbox_events
            WHERE aggregate_type = ?1 AND aggregate_id = ?2 AND aggregate_version < ?3 AND status <> 'failed'
            ORDER BY aggregate_version DESC LIMIT 1)
        WHERE status = 'pending' AND seq < ?4";
    let read = |r: &Row<'_>| Ok(Behind { event_id: rows::text(r, 0)?.into_owned(), status: r.get(1)? });
    const STEP: &str = "look for what an event waits for";
    let [kind, id] = StoredText::aggregate(conn, &line.aggregate_type, &line.aggregate_id).step(STEP)?;
    let look = |sql| conn.find(sql, (&kind, &id, line.aggregate_version, line.seq), read).step(STEP);
    let failed = look(FAILED)?;
    if failed.is_some() { Ok(failed) } else { look(BEFORE) }
}

fn operated(conn: &Connection, event_id: &str) -> Result<Vec<Change>> {
    let sql = format!(
        "SELECT {CHANGE} FROM (SELECT * FROM outboxd_audit ORDER BY id DESC LIMIT {AUDITED})
        WHERE verb LIKE 'events %' AND instr(' ' || target || ' ', ' ' || ?1 || ' ') ORDER BY id"
    );
    conn.list(&sql, [event_id], audit::change).step("look for what operators did with an event")
}

/// A payload and its headers, as they stand.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Payload {
    pub payload: String,
    pub headers: Option<String>,
}

/// What an event carries; `None` where there is none.
pub fn payload(conn: &Connection, event_id: &str, now: Millis) -> Result<Option<Payload>> {
    let found = figures::show(conn, event_id, now)?;
    Ok(found.map(|event| Payload { payload: event.payload_json, headers: event.headers_json }))
}

/// The columns that [`audit::change`] reads. The detail of a discard is the whole row as JSON: its reason is what is
/// shown.
const CHANGE: &str = "id, at, actor, verb, target, CASE WHEN detail LIKE '{%' AND json_valid(detail)
    THEN coalesce(json_extract(detail, '$.reason'), detail) ELSE coalesce(detail, '') END";

/// The newest changes, newest first, without the payloads that a discard keeps.
pub fn changes(conn: &Connection, limit: u32) -> Result<Vec<Change>> {
    let sql = format!("SELECT {CHANGE} FROM outboxd_audit ORDER BY id DESC LIMIT ?1");
    conn.list(&sql, [limit], audit::change).step("read the audit rows")
}

#[cfg(test)]
#[path = "browse_tests.rs"]
mod tests;
