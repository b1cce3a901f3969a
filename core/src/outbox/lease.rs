//! Leases and settlements: every write of the relay, fenced.
//!
//! A lease is one small row of `outboxd_leases` for a whole batch; the leased rows are not touched. An open lease also
//! covers rows that are inserted later ([`ToCome`]). A lease is the barrier against ghost events: it is answered once
//! the log is synced, so everything that was read before it is on disk (`relay.barrier`).
//!
//! Invariants: I2 a row has at most one live lease, because one owner (the epoch) leases and keeps its own books · I3 a
//! settlement without the current epoch and the token of its lease changes nothing · I4 `attempt_count` grows only by a
//! verdict of the row's own.

use std::collections::HashSet;
use std::ops::Range;

use rusqlite::{Connection, OptionalExtension, Row, Transaction};

use crate::event::{Millis, Seq};
use crate::inbox::apply::sql_seq;
use crate::outbox::{pause, rows};
use crate::relay::decide::Verdict;
use crate::relay::lanes::Token;
use crate::schema::meta_number;
use crate::sqlite::error::{Result, Step, StoreError};
use crate::sqlite::span;
use crate::sqlite::statements::Statements;
use crate::time;

/// Rows that are not inserted yet, and belong to a lease once they are. Each says by its own time whether it joined: so
/// those that come much later, after a crash or a restore, are not taken for rows that may have been sent.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ToCome {
    pub seqs: Range<Seq>,
    pub leased_at: Millis,
}

impl ToCome {
    /// Events that were created later do not join.
    pub(crate) fn until(&self) -> Millis {
        self.leased_at.saturating_add(500)
    }

    pub(crate) fn has(&self, seq: Seq, created: Option<Millis>) -> bool {
        self.seqs.contains(&seq) && created.is_some_and(|at| at <= self.until())
    }

    /// As it stands in `outboxd_leases.seqs`, behind the ranges.
    fn parse(text: &str, leased_at: Millis) -> Option<Self> {
        let (first, count) = text.rsplit(',').next()?.split_once('+')?;
        let (first, count) = (first.parse::<Seq>().ok()?, count.parse::<Seq>().ok()?);
        Some(Self { seqs: first..first.checked_add(count)?, leased_at })
    }
}

/// Who owns the relay of this database: grows with each take-over. A write of another epoch changes nothing.
pub type Epoch = i64;

/// Answer of a fenced write.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Fenced<T> {
    Applied(T),
    /// Another owner has taken over, or the file is no longer what it was; nothing was written.
    Lost,
}

/// A batch to be leased.
#[derive(Clone, Debug)]
pub struct LeaseRequest {
    pub epoch: Epoch,
    pub publisher: usize,
    /// Ascending.
    pub seqs: Vec<Seq>,
    /// Rows that are not inserted yet. They belong to the lease as soon as they are.
    pub to_come: Range<Seq>,
    pub now: Millis,
    pub expires_at: Millis,
    /// Last sequence of the stream, and its creation time: whatever is published under this lease stands above it.
    pub floor: u64,
    pub stream_created: String,
}

/// A granted lease: the rows that were still pending.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Grant {
    pub token: Token,
    pub seqs: Vec<Seq>,
}

/// One row's verdict under its lease.
#[derive(Clone, Debug)]
pub struct Settlement {
    pub token: Token,
    pub seq: Seq,
    pub verdict: Verdict,
    /// The row is in `outboxd_suspects`.
    pub suspect: bool,
}

/// A row whose lease is given back although it may be stored: its successor looks for it first.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Unknown {
    pub seq: Seq,
    pub floor: u64,
    pub stream_created: String,
}

/// Settlements to be written together.
#[derive(Clone, Debug, Default)]
pub struct SettleRequest {
    pub epoch: Epoch,
    pub now: Millis,
    pub stream: String,
    /// A failed row of this batch holds its aggregate.
    pub hold: bool,
    pub settlements: Vec<Settlement>,
    /// Leases with nothing left to settle.
    pub finished: Vec<Token>,
    /// Rows given back although they may be stored.
    pub unknown: Vec<Unknown>,
}

/// The epoch that owns the relay; `None` where somebody has emptied our tables.
pub fn current_epoch(conn: &Connection) -> Result<Option<Epoch>> {
    meta_number(conn, "epoch")
}

pub(crate) fn owns(conn: &Connection, epoch: Epoch) -> Result<bool> {
    Ok(current_epoch(conn)? == Some(epoch))
}

/// Becomes the owner of the relay, with a new epoch. The leases of earlier owners are void; the rows in them that are
/// still pending become suspects: they are looked for in the stream before they are sent.
///
/// `crashed`: the owner before ended without settling; the count of crashes grows of each row that may have been in
/// flight then.
pub fn take_over(tx: &Transaction<'_>, crashed: bool) -> Result<Epoch> {
    const NEXT: &str = "INSERT INTO outboxd_meta (key, value) VALUES ('epoch', 1)
        ON CONFLICT (key) DO UPDATE SET value = CAST(value AS INTEGER) + 1 RETURNING CAST(value AS INTEGER)";
    let epoch = tx.one(NEXT, [], |row| row.get(0)).step("take the relay over")?;
    void_leases(tx, None, crashed)?;
    Ok(epoch)
}

/// Turns the leases of one publisher that crashed inside of this daemon into suspects. Fenced by the epoch.
pub fn rescue_publisher(tx: &Transaction<'_>, epoch: Epoch, publisher: usize) -> Result<Fenced<usize>> {
    if !owns(tx, epoch)? {
        return Ok(Fenced::Lost);
    }
    void_leases(tx, Some(publisher), true).map(Fenced::Applied)
}

fn void_leases(tx: &Transaction<'_>, publisher: Option<usize>, crashed: bool) -> Result<usize> {
    const VOID: &str = "DELETE FROM outboxd_leases WHERE ?1 IS NULL OR publisher = ?1
        RETURNING leased_at, seqs, floor, stream_created";
    const PENDING: &str =
        "SELECT aggregate_type, aggregate_id FROM outbox_events WHERE seq = ?1 AND status = 'pending'";
    const SUSPECT: &str = "INSERT INTO outboxd_suspects (seq, crashes, floor, stream_created) VALUES (?1, ?2, ?3, ?4)
        ON CONFLICT (seq) DO UPDATE SET crashes = crashes + excluded.crashes,
            stream_created = CASE WHEN floor < 0 THEN excluded.stream_created ELSE stream_created END,
            floor = CASE WHEN floor < 0 THEN excluded.floor ELSE min(floor, excluded.floor) END";
    const STEP: &str = "rescue leases";
    let publisher = publisher.map(|publisher| publisher as i64);
    let leases: Vec<(Millis, String, i64, String)> = tx.list(VOID, [publisher], |r| r.try_into()).step(STEP)?;
    let mut leased = Vec::new();
    for (leased_at, seqs, floor, created) in &leases {
        leased.extend(rows_of(tx, seqs, *leased_at)?.into_iter().map(|seq| (seq, floor, created)));
    }
    // a row can be under two leases: the older one stays first
    leased.sort_by_key(|(seq, ..)| *seq);
    let mut pending = tx.prepare_cached(PENDING).step(STEP)?;
    let mut suspect = tx.prepare_cached(SUSPECT).step(STEP)?;
    let (mut heads, mut rescued) = (HashSet::new(), 0);
    for (seq, floor, created) in leased {
        let key = pending.query_row([seq], |row| rows::key(row, 0)).optional().step(STEP)?;
        let Some(key) = key else { continue };
        // only the first leased row of an aggregate can have been in flight by itself: the others waited for it
        let in_flight = heads.insert(key) && crashed;
        rescued += suspect.execute((seq, in_flight, floor, created)).step(STEP)?;
    }
    Ok(rescued)
}

/// Whether some lease has not run out at `now`, so that a frozen owner could still send when it wakes. What runs out later
/// than a lease of `longest` can is from before the clock was set back.
pub fn any_live(conn: &Connection, now: Millis, longest: Millis) -> Result<bool> {
    conn.exists("SELECT 1 FROM outboxd_leases WHERE expires_at > ?1 AND expires_at <= ?1 + ?2", [now, longest])
        .step("read the leases")
}

/// Leases the rows of the request that are still pending.
pub fn lease(tx: &Transaction<'_>, request: &LeaseRequest) -> Result<Fenced<Grant>> {
    const LEASE: &str = "INSERT INTO outboxd_leases
        (epoch, publisher, leased_at, expires_at, stream_created, floor, seqs) VALUES (?1, ?2, ?3, ?4, ?5, ?6, ?7)";
    const STEP: &str = "lease a batch";
    let LeaseRequest { epoch, publisher, now, expires_at, floor, stream_created, .. } = request;
    if !owns(tx, *epoch)? {
        return Ok(Fenced::Lost);
    }
    let seqs = still_pending(tx, &request.seqs).step(STEP)?;
    if seqs.is_empty() && request.to_come.is_empty() {
        return Ok(Fenced::Applied(Grant { token: 0, seqs }));
    }
    let mut text = ranges(&seqs);
    if !request.to_come.is_empty() {
        let Range { start, end } = request.to_come;
        text += &format!("{}{start}+{}", if text.is_empty() { "" } else { "," }, end - start);
    }
    let row = (epoch, *publisher as i64, now, expires_at, stream_created, sql_seq(*floor), text);
    let token = tx.prepare_cached(LEASE).and_then(|mut s| s.insert(row)).step(STEP)?;
    Ok(Fenced::Applied(Grant { token, seqs }))
}

/// Those of the ascending `seqs` whose rows are pending.
fn still_pending(conn: &Connection, seqs: &[Seq]) -> rusqlite::Result<Vec<Seq>> {
    // passes the entries of the index without reading them, and arrives at the last number only if none is missing
    const SKIP: &str = "SELECT seq FROM outbox_events INDEXED BY idx_outbox_delivery
        WHERE status = 'pending' AND seq >= ?1 ORDER BY seq LIMIT 1 OFFSET ?2 - ?1";
    const LIST: &str = "SELECT seq FROM outbox_events INDEXED BY idx_outbox_delivery
        WHERE status = 'pending' AND seq BETWEEN ?1 AND ?2 ORDER BY seq";
    let mut pending = Vec::with_capacity(seqs.len());
    for (first, last, wanted) in span::spans(seqs, |seq| *seq) {
        if conn.find(SKIP, [first, last], |row| row.get(0))? == Some(last) {
            pending.extend(wanted);
        } else {
            let listed: Vec<Seq> = conn.list(LIST, [first, last], |row| row.get(0))?;
            pending.extend(listed.into_iter().filter(|seq| wanted.binary_search(seq).is_ok()));
        }
    }
    Ok(pending)
}

/// [`lease`] for several requests of one owner; nothing is leased where the relay is lost. `None`: an operator has paused
/// publishing, whichever daemon was told.
pub fn lease_all(tx: &Transaction<'_>, requests: &[LeaseRequest]) -> Result<Fenced<Option<Vec<Grant>>>> {
    if pause::stands(tx)? {
        return Ok(Fenced::Applied(None));
    }
    let mut grants = Vec::with_capacity(requests.len());
    for request in requests {
        let Fenced::Applied(grant) = lease(tx, request)? else { return Ok(Fenced::Lost) };
        grants.push(grant);
    }
    Ok(Fenced::Applied(Some(grants)))
}

/// Extends leases of the owner. One that is settled meanwhile is left out: the epoch is the fence. `end` is the last
/// sequence of the stream: where it has lost messages, what is sent again stands below the floor of before.
pub fn renew(tx: &Transaction<'_>, epoch: Epoch, tokens: &[Token], expires_at: Millis, end: u64) -> Result<Fenced<()>> {
    const SQL: &str =
        "UPDATE outboxd_leases SET expires_at = ?3, floor = min(floor, ?4) WHERE token = ?1 AND epoch = ?2";
    if !owns(tx, epoch)? {
        return Ok(Fenced::Lost);
    }
    for token in tokens {
        tx.change(SQL, (token, epoch, expires_at, sql_seq(end))).step("renew leases")?;
    }
    Ok(Fenced::Applied(()))
}

/// Writes verdicts. `attempt_count` stays at its end where somebody set it there: one more would make it a float.
/// Answers how many rows changed: a row that somebody else settled meanwhile is left alone.
pub fn settle(tx: &Transaction<'_>, request: &SettleRequest) -> Result<Fenced<usize>> {
    const STEP: &str = "settle a batch";
    if !owns(tx, request.epoch)? {
        return Ok(Fenced::Lost);
    }
    let mut lives = tx.prepare_cached("SELECT 1 FROM outboxd_leases WHERE token = ?1 AND epoch = ?2").step(STEP)?;
    for lease in request.settlements.chunk_by(|one, next| one.token == next.token) {
        if !lives.exists([lease[0].token, request.epoch]).step(STEP)? {
            return Ok(Fenced::Lost);
        }
    }
    let now = time::text(request.now);
    let mut changed = publish_rows(tx, request, &now)?;
    for settlement in &request.settlements {
        changed += write_verdict(tx, request, settlement, &now)?;
    }
    if changed < request.settlements.len() {
        refuse_ignored(tx, request)?;
    }
    forget_suspects(tx, request)?;
    remember_unknown(tx, &request.unknown)?;
    for token in &request.finished {
        tx.change(FINISH, (token, request.epoch)).step(STEP)?;
    }
    Ok(Fenced::Applied(changed))
}

const FINISH: &str = "DELETE FROM outboxd_leases WHERE token = ?1 AND epoch = ?2";

/// Fewer rows changed than there are verdicts. Where somebody else settled them first all is well; a trigger that ignores
/// the change in silence leaves a row pending that would be sent again one day.
fn refuse_ignored(tx: &Transaction<'_>, request: &SettleRequest) -> Result<()> {
    let mut pending = tx
        .prepare_cached("SELECT 1 FROM outbox_events WHERE seq = ?1 AND status = 'pending'")
        .step("settle a batch")?;
    for one in &request.settlements {
        let ends = matches!(one.verdict, Verdict::Published { .. } | Verdict::Failed { .. });
        if ends && pending.exists([one.seq]).step("settle a batch")? {
            let text = format!("a trigger of the application keeps row {} of outbox_events pending", one.seq);
            return Err(StoreError::Refused(text));
        }
    }
    Ok(())
}

/// All plain publishes, in one statement for each span of neighbours. A statement that can fire a trigger keeps a journal
/// of the pages it changes, so one UPDATE a row would copy the same pages again and again. The rows of a span are close together, so
/// the table is walked, and not the index. The CASE and `?6` each save nearly all rows the call of a function.
fn publish_rows(tx: &Transaction<'_>, request: &SettleRequest, now: &str) -> Result<usize> {
    const SQL: &str = "UPDATE outbox_events NOT INDEXED
        SET status = 'published', published_at = ?2,
            attempt_count = CASE attempt_count WHEN 0 THEN 1 ELSE min(attempt_count, 9223372036854775806) + 1 END,
            last_error = NULL, stream = ?3, stream_seq = outboxd_place(?1, seq), failing_since = NULL
        WHERE status = 'pending' AND seq BETWEEN ?4 AND ?5 AND (?6 OR outboxd_place(?1, seq) IS NOT NULL)";
    const STEP: &str = "settle a batch";
    let plain = request.settlements.iter().filter_map(|one| match one.verdict {
        Verdict::Published { stream_seq, note: None } => Some((one.seq, sql_seq(stream_seq))),
        _ => None,
    });
    let mut places: Vec<(Seq, i64)> = plain.collect();
    places.sort_unstable();
    let mut update = tx.prepare_cached(SQL).step(STEP)?;
    let mut changed = 0;
    for (first, last, rows) in span::spans(&places, |(seq, _)| *seq) {
        let has_no_gap = rows.iter().map(|(seq, _)| *seq).eq(first..=last);
        changed += update.execute((span::table(rows), now, &request.stream, first, last, has_no_gap)).step(STEP)?;
    }
    Ok(changed)
}

fn forget_suspects(tx: &Transaction<'_>, request: &SettleRequest) -> Result<()> {
    // a replay that is not published yet keeps its number for the next try
    const DELETE: &str = "DELETE FROM outboxd_suspects WHERE seq = ?1 AND (replay = 0 OR ?2)";
    const KEEP: &str = "UPDATE outboxd_suspects SET floor = -1, crashes = 0 WHERE seq = ?1";
    const STEP: &str = "settle a row";
    for one in request.settlements.iter().filter(|one| one.suspect) {
        let published = matches!(one.verdict, Verdict::Published { .. });
        if tx.change(DELETE, (one.seq, published)).step(STEP)? == 0 {
            tx.change(KEEP, [one.seq]).step(STEP)?;
        }
    }
    Ok(())
}

fn write_verdict(tx: &Transaction<'_>, request: &SettleRequest, one: &Settlement, now: &str) -> Result<usize> {
    const PUBLISHED: &str = "UPDATE outbox_events SET status = 'published', published_at = ?2,
            attempt_count = min(attempt_count, 9223372036854775806) + 1,
            last_error = ?3, stream = ?4, stream_seq = ?5, failing_since = NULL
        WHERE seq = ?1 AND status = 'pending'";
    const RETRY: &str = "UPDATE outbox_events SET available_at = ?2, last_error = ?3,
            attempt_count = min(attempt_count, 9223372036854775806) + 1,
            failing_since = iif(typeof(failing_since) = 'integer', failing_since, ?4)
        WHERE seq = ?1 AND status = 'pending'";
    const FAILED: &str = "UPDATE outbox_events SET status = 'failed', last_error = ?2,
            attempt_count = min(attempt_count, 9223372036854775806) + 1,
            holds = ?3, failing_since = iif(typeof(failing_since) = 'integer', failing_since, ?4)
        WHERE seq = ?1 AND status = 'pending'";
    const STEP: &str = "settle a row";
    match &one.verdict {
        // written by `publish_rows`, together with its neighbours
        Verdict::Published { note: None, .. } => Ok(0),
        Verdict::Published { stream_seq, note } => {
            tx.change(PUBLISHED, (one.seq, now, note, &request.stream, sql_seq(*stream_seq))).step(STEP)
        }
        Verdict::RetryAt { available_at, reason } => {
            let (before, by_others) = (rows::last_touched(tx)?, is_touched(tx, one.seq)?);
            let changed = tx.change(RETRY, (one.seq, time::text(*available_at), reason, request.now)).step(STEP)?;
            // the relay knows what it wrote itself
            if !by_others {
                tx.change("DELETE FROM outboxd_touched WHERE id > ?1", [before]).step(STEP)?;
            }
            Ok(changed)
        }
        Verdict::Failed { reason } => tx.change(FAILED, (one.seq, reason, request.hold, request.now)).step(STEP),
    }
}

/// Whether somebody else has touched the aggregate of this row, and the relay has not read that yet.
fn is_touched(tx: &Transaction<'_>, seq: Seq) -> Result<bool> {
    const SQL: &str = "SELECT 1 FROM outbox_events e JOIN outboxd_touched t
        ON t.aggregate_type = e.aggregate_type AND t.aggregate_id = e.aggregate_id WHERE e.seq = ?1";
    tx.exists(SQL, [seq]).step("read what was touched")
}

/// Gives leases back at the end of an orderly stop. Rows of unknown fate become suspects, not counted as a crash.
pub fn release(tx: &Transaction<'_>, epoch: Epoch, tokens: &[Token], unknown: &[Unknown]) -> Result<Fenced<()>> {
    if !owns(tx, epoch)? {
        return Ok(Fenced::Lost);
    }
    remember_unknown(tx, unknown)?;
    for token in tokens {
        tx.change(FINISH, (token, epoch)).step("release leases")?;
    }
    Ok(Fenced::Applied(()))
}

fn remember_unknown(tx: &Transaction<'_>, unknown: &[Unknown]) -> Result<()> {
    const SQL: &str = "INSERT INTO outboxd_suspects (seq, crashes, floor, stream_created) VALUES (?1, 0, ?2, ?3)
        ON CONFLICT (seq) DO UPDATE SET floor = excluded.floor, stream_created = excluded.stream_created
        WHERE floor < 0 OR floor > excluded.floor";
    for one in unknown {
        let row = (one.seq, sql_seq(one.floor), &one.stream_created);
        tx.change(SQL, row).step("remember rows of unknown fate")?;
    }
    Ok(())
}

/// Ascending numbers as text: `1-300,305`.
pub fn ranges(seqs: &[Seq]) -> String {
    use std::fmt::Write as _;
    let mut text = String::new();
    for run in seqs.chunk_by(|one, next| one + 1 == *next) {
        let comma = if text.is_empty() { "" } else { "," };
        let written = match run {
            [first, .., last] => write!(text, "{comma}{first}-{last}"),
            _ => write!(text, "{comma}{}", run[0]),
        };
        debug_assert!(written.is_ok());
    }
    text
}

/// The numbers in a text made by [`ranges`]; what cannot be read is left out.
pub fn parse_ranges(text: &str) -> Vec<Seq> {
    let mut seqs = Vec::new();
    for part in text.split(',') {
        let (first, last) = part.split_once('-').unwrap_or((part, part));
        if let (Ok(first), Ok(last)) = (first.parse::<Seq>(), last.parse::<Seq>()) {
            seqs.extend(first..=last);
        }
    }
    seqs
}

/// The rows of a lease, ascending, by what stands of it in `outboxd_leases`.
pub fn rows_of(conn: &Connection, seqs: &str, leased_at: Millis) -> Result<Vec<Seq>> {
    const SQL: &str = "SELECT seq, created_at FROM outbox_events WHERE seq >= ?1 AND seq < ?2";
    let mut held = parse_ranges(seqs);
    if let Some(to_come) = ToCome::parse(seqs, leased_at) {
        let read = |row: &Row<'_>| Ok((row.get(0)?, time::parse(&rows::text(row, 1)?)));
        let range = [to_come.seqs.start, to_come.seqs.end];
        let found: Vec<(Seq, Option<Millis>)> = conn.list(SQL, range, read).step("read the rows of a lease")?;
        held.extend(found.iter().filter(|(seq, created)| to_come.has(*seq, *created)).map(|(seq, _)| seq));
    }
    Ok(held)
}

/// The rows under leases that have not run out, ascending and each once: one that is tried again stands in its old lease
/// too, as long as others need that.
pub(crate) fn leased_rows(conn: &Connection, now: Millis) -> Result<Vec<Seq>> {
    const SQL: &str = "SELECT seqs, leased_at FROM outboxd_leases WHERE expires_at > ?1";
    let leases: Vec<(String, Millis)> = conn.list(SQL, [now], |r| r.try_into()).step("read the leases")?;
    let mut rows = Vec::new();
    for (seqs, leased_at) in leases {
        rows.extend(rows_of(conn, &seqs, leased_at)?);
    }
    rows.sort_unstable();
    rows.dedup();
    Ok(rows)
}

/// Whatever is inserted from now on belongs to no lease: in a copy others may get the numbers that are to come.
pub(crate) fn close_all(conn: &Connection) -> Result<()> {
    const STEP: &str = "close the leases of a copy";
    const OPEN: &str = "SELECT token, seqs, leased_at FROM outboxd_leases WHERE seqs LIKE '%+%'";
    let open: Vec<(Token, String, Millis)> = conn.list(OPEN, [], |r| r.try_into()).step(STEP)?;
    for (token, seqs, leased_at) in open {
        let seqs = ranges(&rows_of(conn, &seqs, leased_at)?);
        conn.execute("UPDATE outboxd_leases SET seqs = ?2 WHERE token = ?1", (token, seqs)).step(STEP)?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn of_any_choice_of_rows_exactly_the_pending_ones_are_leased() {
        let conn = Connection::open_in_memory().unwrap();
        conn.execute_batch(
            "CREATE TABLE outbox_events (seq INTEGER PRIMARY KEY, status);
             CREATE INDEX idx_outbox_delivery ON outbox_events (seq) WHERE status = 'pending';
             INSERT INTO outbox_events (seq) VALUES (0), (1), (2), (3), (4)",
        )
        .unwrap();
        let rows = |bits: u8| Vec::from_iter((0..5).filter(|seq| bits >> seq & 1 == 1));
        for pending in 0..32 {
            conn.execute("UPDATE outbox_events SET status = iif(?1 >> seq & 1, 'pending', 'failed')", [pending])
                .unwrap();
            for wanted in 0..32 {
                assert_eq!(still_pending(&conn, &rows(wanted)).unwrap(), rows(wanted & pending));
            }
        }
    }

    #[test]
    fn ranges_are_short_and_reversible() {
        for seqs in [vec![], vec![7], vec![1, 2, 3], vec![1, 3, 4, 5, 9], (1..600).collect()] {
            assert_eq!(parse_ranges(&ranges(&seqs)), seqs);
        }
        assert_eq!(ranges(&[1, 2, 3, 7, 9, 10]), "1-3,7,9-10");
    }
}
