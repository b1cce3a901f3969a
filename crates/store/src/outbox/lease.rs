//! The relay's fenced writes: leasing rows and recording publish results.
//!
//! A lease is one small row in `outboxd_leases` that covers a whole batch, so the leased rows are not updated. An open
//! lease also covers rows that are inserted later ([`OpenRange`]).
//!
//! A lease is also the barrier against phantom events. It is granted only after the WAL is synced, so every row read
//! before it is on disk (`relay.barrier`).
//!
//! An *in-doubt* row is one that may already be stored in the stream. It is listed in `outboxd_suspects`, and is looked
//! up in the stream before it is published again.
//!
//! # Invariants
//!
//! - I2: A row has at most one live lease, because only the leader of the current epoch takes leases, and it tracks
//!   them.
//! - I3: An update without the current epoch and the token of its lease changes nothing.
//! - I4: `attempt_count` grows only through the row's own publish results.

use std::collections::HashSet;
use std::ops::Range;

use rusqlite::{Connection, OptionalExtension, Row, Transaction};

use crate::outbox::{floors, pause, recovered, rows, status};
use crate::schema::meta;
use crate::sqlite::error::{Result, Step, StoreError};
use crate::sqlite::span;
use crate::sqlite::statements::CachedStatements;
use crate::sqlite::values;
use crate::sqlite::values::sql_seq;
use outboxd_event::{Millis, Seq, time};

/// Future rows that join a lease when they are inserted.
///
/// Membership also depends on a row's `created_at`, so that rows inserted much later, after a crash or a restore, are
/// not treated as possibly sent.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct OpenRange {
    pub seqs: Range<Seq>,
    pub leased_at: Millis,
}

impl OpenRange {
    /// Returns the latest creation time at which a row still joins the lease.
    pub fn deadline(&self) -> Millis {
        self.leased_at.saturating_add(500)
    }

    pub fn contains(&self, seq: Seq, created: Option<Millis>) -> bool {
        self.seqs.contains(&seq) && created.is_some_and(|at| at <= self.deadline())
    }

    /// Parses the `first+count` suffix that follows the ranges in `outboxd_leases.seqs`.
    fn parse(text: &str, leased_at: Millis) -> Option<Self> {
        let (first, count) = text.rsplit(',').next()?.split_once('+')?;
        let first = first.parse::<Seq>().ok()?;
        let count = count.parse::<Seq>().ok()?;
        Some(Self { seqs: first..first.checked_add(count)?, leased_at })
    }
}

/// The fencing token of the leader, which grows with each takeover. A write with another epoch changes nothing.
pub type Epoch = i64;

/// The result of a fenced write.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Fenced<T> {
    Applied(T),
    /// Another leader has taken over, or the outbox generation has changed. Nothing was written.
    Lost,
}

/// A batch to be leased.
#[derive(Clone, Debug)]
pub struct LeaseRequest {
    pub epoch: Epoch,
    pub publisher: usize,
    /// The rows to lease, in ascending order.
    pub seqs: Vec<Seq>,
    /// Future rows that join the lease when they are inserted.
    pub open_range: Range<Seq>,
    pub now: Millis,
    pub expires_at: Millis,
    /// The stream's last sequence. Everything published under this lease is stored above it, in the stream that was
    /// created at `stream_created`.
    pub lower_bound: u64,
    pub stream_created: String,
    /// That stream's duplicate window.
    pub duplicate_window: Millis,
}

/// A granted lease, with the requested rows that were still pending.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LeaseGrant {
    pub token: LeaseToken,
    pub seqs: Vec<Seq>,
}

/// An update to one leased row.
#[derive(Clone, Debug)]
pub struct LeasedUpdate {
    pub token: LeaseToken,
    pub seq: Seq,
    pub update: RowUpdate,
    /// Whether the row is in `outboxd_suspects`.
    pub in_doubt: bool,
}

/// A row whose lease is released although it may be stored in the stream. The next publisher looks it up first.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct InDoubtRow {
    pub seq: Seq,
    pub lower_bound: u64,
    pub stream_created: String,
}

/// Publish results to record in one transaction.
#[derive(Clone, Debug, Default)]
pub struct RecordRequest {
    pub epoch: Epoch,
    pub now: Millis,
    pub stream: String,
    /// Whether rows that fail in this batch block their aggregates.
    pub hold: bool,
    pub updates: Vec<LeasedUpdate>,
    /// Leases with no results left to record, which are deleted.
    pub finished: Vec<LeaseToken>,
    /// Rows that are released although they may be stored in the stream.
    pub in_doubt: Vec<InDoubtRow>,
    /// The quarantined row that is sent after this write.
    pub sent_alone: Option<Seq>,
}

impl RecordRequest {
    /// Returns the rows that the stream has acknowledged.
    pub fn published(&self) -> impl Iterator<Item = Seq> {
        let published = self.updates.iter().filter(|leased| matches!(leased.update, RowUpdate::Published { .. }));
        published.map(|leased| leased.seq)
    }
}

/// Returns the current leader's epoch, or `None` if our tables were emptied.
pub fn current_epoch(conn: &Connection) -> Result<Option<Epoch>> {
    meta::EPOCH.get(conn)
}

pub fn is_current_epoch(conn: &Connection, epoch: Epoch) -> Result<bool> {
    Ok(current_epoch(conn)? == Some(epoch))
}

/// Starts a new epoch and revokes all earlier leases. Their pending rows become in-doubt.
///
/// If the previous leader `crashed`, the crash count is incremented for each row that may have been in flight.
pub fn take_over(tx: &Transaction<'_>, crashed: bool) -> Result<Epoch> {
    let epoch = meta::EPOCH.add(tx, 1)?;
    revoke_leases(tx, None, crashed)?;
    Ok(epoch)
}

/// Revokes the leases of a publisher that crashed within this daemon, and marks their rows in-doubt. Fenced by the
/// epoch.
pub fn recover_publisher(tx: &Transaction<'_>, epoch: Epoch, publisher: usize) -> Result<Fenced<usize>> {
    if !is_current_epoch(tx, epoch)? {
        return Ok(Fenced::Lost);
    }
    revoke_leases(tx, Some(publisher), true).map(Fenced::Applied)
}

fn revoke_leases(tx: &Transaction<'_>, publisher: Option<usize>, crashed: bool) -> Result<usize> {
    const REVOKE: &str = "DELETE FROM outboxd_leases WHERE ?1 IS NULL OR publisher = ?1
        RETURNING leased_at, seqs, floor, stream_created";
    const PENDING: &str =
        "SELECT aggregate_type, aggregate_id FROM outbox_events WHERE seq = ?1 AND status = 'pending'";
    const MARK_IN_DOUBT: &str =
        "INSERT INTO outboxd_suspects (seq, crashes, floor, stream_created) VALUES (?1, ?2, ?3, ?4)
        ON CONFLICT (seq) DO UPDATE SET crashes = crashes + excluded.crashes,
            stream_created = CASE WHEN floor < 0 THEN excluded.stream_created ELSE stream_created END,
            floor = CASE WHEN floor < 0 THEN excluded.floor ELSE min(floor, excluded.floor) END";
    const IS_IN_DOUBT: &str = "SELECT 1 FROM outboxd_suspects WHERE seq = ?1 AND floor >= 0";
    const STEP: &str = "recover abandoned leases";
    let publisher = publisher.map(|publisher| publisher as i64);
    let leases: Vec<(Millis, String, i64, String)> = tx.fetch_all(REVOKE, [publisher], |r| r.try_into()).step(STEP)?;
    let mut leased = Vec::new();
    for (leased_at, seqs, lower_bound, created) in &leases {
        let rows = rows_in_lease(tx, seqs, *leased_at)?;
        leased.extend(rows.into_iter().map(|seq| (seq, *leased_at, lower_bound, created)));
    }
    // A row can be in two leases. The sort is stable, so the older one stays first.
    leased.sort_by_key(|(seq, ..)| *seq);
    let mut pending = tx.prepare_cached(PENDING).step(STEP)?;
    let mut mark_in_doubt = tx.prepare_cached(MARK_IN_DOUBT).step(STEP)?;
    let mut sent_alone = meta::SENT_ALONE.get(tx)?.filter(|alone| leased.iter().any(|(seq, ..)| seq == alone));
    if let Some(seq) = sent_alone {
        meta::SENT_ALONE.delete(tx)?;
        sent_alone = pending.exists([seq]).step(STEP)?.then_some(seq);
    }
    let mut heads = HashSet::new();
    let mut first_in_doubt = Vec::new();
    let mut count = 0;
    for (seq, leased_at, lower_bound, created) in leased {
        let key = pending.query_row([seq], |row| rows::key(row, 0)).optional().step(STEP)?;
        let Some(key) = key else { continue };
        if !tx.exists(IS_IN_DOUBT, [seq]).step(STEP)? {
            first_in_doubt.push((seq, leased_at));
        }
        // Only the first leased row of an aggregate can have been in flight on its own. The others were waiting for it,
        // and all rows wait for one that is sent alone.
        let in_flight = sent_alone.is_none_or(|alone| alone == seq) && heads.insert(key);
        count += mark_in_doubt.execute((seq, in_flight && crashed, lower_bound, created)).step(STEP)?;
    }
    recovered::record(tx, &first_in_doubt)?;
    Ok(count)
}

/// Returns whether any lease is unexpired at `now`, in which case a frozen leader could still publish when it resumes.
/// Leases that expire more than `max_duration` ahead predate a backwards clock jump and are ignored.
pub fn any_live(conn: &Connection, now: Millis, max_duration: Millis) -> Result<bool> {
    conn.exists("SELECT 1 FROM outboxd_leases WHERE expires_at > ?1 AND expires_at <= ?1 + ?2", [now, max_duration])
        .step("read the leases")
}

/// Returns whether the publishers of an epoch hold any lease.
pub fn any_of_epoch(conn: &Connection, epoch: Epoch) -> Result<bool> {
    conn.exists("SELECT 1 FROM outboxd_leases WHERE epoch = ?1", [epoch]).step("read the leases")
}

/// Leases the rows of the request that are still pending.
pub fn lease(tx: &Transaction<'_>, request: &LeaseRequest) -> Result<Fenced<LeaseGrant>> {
    const LEASE: &str = "INSERT INTO outboxd_leases
        (epoch, publisher, leased_at, expires_at, stream_created, floor, seqs) VALUES (?1, ?2, ?3, ?4, ?5, ?6, ?7)";
    const STEP: &str = "lease a batch";
    let LeaseRequest { epoch, publisher, now, expires_at, lower_bound, stream_created, .. } = request;
    if !is_current_epoch(tx, *epoch)? {
        return Ok(Fenced::Lost);
    }
    let seqs = still_pending(tx, &request.seqs).step(STEP)?;
    if seqs.is_empty() && request.open_range.is_empty() {
        return Ok(Fenced::Applied(LeaseGrant { token: 0, seqs }));
    }
    recovered::record_window(tx, request.duplicate_window)?;
    let mut text = format_ranges(&seqs);
    if !request.open_range.is_empty() {
        let Range { start, end } = request.open_range;
        text += &format!("{}{start}+{}", if text.is_empty() { "" } else { "," }, end - start);
    }
    let row = (epoch, *publisher as i64, now, expires_at, stream_created, sql_seq(*lower_bound), text);
    let token = tx.prepare_cached(LEASE).and_then(|mut s| s.insert(row)).step(STEP)?;
    Ok(Fenced::Applied(LeaseGrant { token, seqs }))
}

/// Returns those of the ascending `seqs` that are still pending.
fn still_pending(conn: &Connection, seqs: &[Seq]) -> rusqlite::Result<Vec<Seq>> {
    // Skips index entries without reading them, and lands on the last `seq` only if none is missing.
    const SKIP: &str = "SELECT seq FROM outbox_events INDEXED BY idx_outbox_delivery
        WHERE status = 'pending' AND seq >= ?1 ORDER BY seq LIMIT 1 OFFSET ?2 - ?1";
    const LIST: &str = "SELECT seq FROM outbox_events INDEXED BY idx_outbox_delivery
        WHERE status = 'pending' AND seq BETWEEN ?1 AND ?2 ORDER BY seq";
    let mut pending = Vec::with_capacity(seqs.len());
    for (first, last, requested) in span::spans(seqs, |seq| *seq) {
        if conn.fetch_optional(SKIP, [first, last], |row| row.get(0))? == Some(last) {
            pending.extend(requested);
        } else {
            let listed: Vec<Seq> = conn.fetch_all(LIST, [first, last], |row| row.get(0))?;
            pending.extend(listed.into_iter().filter(|seq| requested.binary_search(seq).is_ok()));
        }
    }
    Ok(pending)
}

/// Calls [`lease`] for several requests of one epoch. Leases nothing if the epoch is stale, and returns `None` if an
/// operator has paused publishing through any daemon.
pub fn lease_all(tx: &Transaction<'_>, requests: &[LeaseRequest]) -> Result<Fenced<Option<Vec<LeaseGrant>>>> {
    if pause::is_paused(tx)? {
        return Ok(Fenced::Applied(None));
    }
    let mut grants = Vec::with_capacity(requests.len());
    for request in requests {
        let Fenced::Applied(grant) = lease(tx, request)? else { return Ok(Fenced::Lost) };
        grants.push(grant);
    }
    Ok(Fenced::Applied(Some(grants)))
}

/// Extends the leader's leases. Leases that have finished meanwhile are skipped, because only the epoch is the fence.
///
/// `end` is the stream's last sequence. If the stream has lost messages, rows may be republished below the old lower
/// bound, so the bound is lowered to it.
pub fn renew(
    tx: &Transaction<'_>,
    epoch: Epoch,
    tokens: &[LeaseToken],
    expires_at: Millis,
    end: u64,
) -> Result<Fenced<()>> {
    const SQL: &str =
        "UPDATE outboxd_leases SET expires_at = ?3, floor = min(floor, ?4) WHERE token = ?1 AND epoch = ?2";
    if !is_current_epoch(tx, epoch)? {
        return Ok(Fenced::Lost);
    }
    for token in tokens {
        tx.execute_cached(SQL, (token, epoch, expires_at, sql_seq(end))).step("renew leases")?;
    }
    Ok(Fenced::Applied(()))
}

/// Records publish results, and returns the number of changed rows. Rows that are no longer pending are skipped.
///
/// `attempt_count` saturates at `i64::MAX`, because SQLite would turn a larger value into a float.
pub fn record_results(tx: &Transaction<'_>, request: &RecordRequest) -> Result<Fenced<usize>> {
    const STEP: &str = "record publish results";
    if !is_current_epoch(tx, request.epoch)? {
        return Ok(Fenced::Lost);
    }
    let mut lease_exists =
        tx.prepare_cached("SELECT 1 FROM outboxd_leases WHERE token = ?1 AND epoch = ?2").step(STEP)?;
    for lease in request.updates.chunk_by(|one, next| one.token == next.token) {
        if !lease_exists.exists([lease[0].token, request.epoch]).step(STEP)? {
            return Ok(Fenced::Lost);
        }
    }
    let now = time::format_stored(request.now);
    let mut changed = mark_published(tx, request, &now)?;
    for update in &request.updates {
        changed += write_update(tx, request, update, &now)?;
    }
    if changed < request.updates.len() {
        check_ignored_updates(tx, request)?;
    }
    floors::end_passed(tx, request.published())?;
    clear_in_doubt(tx, request)?;
    mark_in_doubt(tx, &request.in_doubt)?;
    if let Some(seq) = request.sent_alone {
        meta::SENT_ALONE.set(tx, seq)?;
    }
    for token in &request.finished {
        tx.execute_cached(DELETE_LEASE, (token, request.epoch)).step(STEP)?;
    }
    Ok(Fenced::Applied(changed))
}

const DELETE_LEASE: &str = "DELETE FROM outboxd_leases WHERE token = ?1 AND epoch = ?2";

/// Explains why fewer rows changed than there were updates. It is harmless if another program updated them first. But a
/// trigger that silently ignores the update leaves the row pending, and it would be published again.
fn check_ignored_updates(tx: &Transaction<'_>, request: &RecordRequest) -> Result<()> {
    let mut pending = tx
        .prepare_cached("SELECT 1 FROM outbox_events WHERE seq = ?1 AND status = 'pending'")
        .step("record publish results")?;
    for update in &request.updates {
        let is_final = matches!(update.update, RowUpdate::Published { .. } | RowUpdate::Failed { .. });
        if is_final && pending.exists([update.seq]).step("record publish results")? {
            return Err(StoreError::UpdateIgnored { seq: update.seq });
        }
    }
    Ok(())
}

/// Marks the rows that were published without a note.
fn mark_published(tx: &Transaction<'_>, request: &RecordRequest, now: &str) -> Result<usize> {
    let plain = request.updates.iter().filter_map(|update| match update.update {
        RowUpdate::Published { stream_seq, note: None } => Some((update.seq, sql_seq(stream_seq))),
        _ => None,
    });
    let mut stream_seqs: Vec<(Seq, i64)> = plain.collect();
    stream_seqs.sort_unstable();
    status::publish_acked(tx, &stream_seqs, &request.stream, now)
}

fn clear_in_doubt(tx: &Transaction<'_>, request: &RecordRequest) -> Result<()> {
    // An unpublished replay keeps its replay number for the next attempt.
    const DELETE: &str = "DELETE FROM outboxd_suspects WHERE seq = ?1 AND replay = 0";
    const KEEP: &str = "UPDATE outboxd_suspects SET floor = -1, crashes = 0 WHERE seq = ?1";
    const STEP: &str = "record a publish result";
    let mut published = Vec::new();
    for update in request.updates.iter().filter(|update| update.in_doubt) {
        if matches!(update.update, RowUpdate::Published { .. }) {
            published.push(update.seq);
        } else if tx.execute_cached(DELETE, [update.seq]).step(STEP)? == 0 {
            tx.execute_cached(KEEP, [update.seq]).step(STEP)?;
        }
    }
    published.sort_unstable();
    end_doubt(tx, &published)
}

/// Removes ascending rows from `outboxd_suspects`.
pub(super) fn end_doubt(tx: &Transaction<'_>, seqs: &[Seq]) -> Result<()> {
    const SQL: &str = "DELETE FROM outboxd_suspects WHERE seq BETWEEN ?1 AND ?2";
    for run in span::runs(seqs) {
        tx.execute_cached(SQL, run).step("clear in-doubt events")?;
    }
    Ok(())
}

fn write_update(tx: &Transaction<'_>, request: &RecordRequest, update: &LeasedUpdate, now: &str) -> Result<usize> {
    const RETRY: &str = "UPDATE outbox_events SET available_at = ?2, last_error = ?3,
            attempt_count = min(attempt_count, 9223372036854775806) + 1,
            failing_since = iif(typeof(failing_since) = 'integer', failing_since, ?4)
        WHERE seq = ?1 AND status = 'pending'";
    const STEP: &str = "record a publish result";
    match &update.update {
        // `mark_published` has already written this row.
        RowUpdate::Published { note: None, .. } => Ok(0),
        RowUpdate::Published { stream_seq, note: Some(note) } => {
            status::publish_with_note(tx, (update.seq, *stream_seq), &request.stream, note, now)
        }
        RowUpdate::RetryAt { available_at, reason } => {
            let before = rows::last_modification_id(tx)?;
            let by_others = is_modified(tx, update.seq)?;
            let changed = tx
                .execute_cached(RETRY, (update.seq, time::format_stored(*available_at), reason, request.now))
                .step(STEP)?;
            // The trigger has logged our own update, which the relay does not need to reload.
            if !by_others {
                tx.execute_cached("DELETE FROM outboxd_touched WHERE id > ?1", [before]).step(STEP)?;
            }
            Ok(changed)
        }
        RowUpdate::Failed { reason } => status::fail(tx, update.seq, reason, request.hold, request.now),
    }
}

/// Returns whether another program has modified this row's aggregate since the relay last loaded it.
fn is_modified(tx: &Transaction<'_>, seq: Seq) -> Result<bool> {
    const SQL: &str = "SELECT 1 FROM outbox_events e JOIN outboxd_touched t
        ON t.aggregate_type = e.aggregate_type AND t.aggregate_id = e.aggregate_id WHERE e.seq = ?1";
    tx.exists(SQL, [seq]).step("read the modified aggregates")
}

/// Releases leases during a graceful shutdown. Rows with an unknown result become in-doubt, without counting as a
/// crash.
pub fn release(
    tx: &Transaction<'_>,
    epoch: Epoch,
    tokens: &[LeaseToken],
    in_doubt: &[InDoubtRow],
) -> Result<Fenced<()>> {
    if !is_current_epoch(tx, epoch)? {
        return Ok(Fenced::Lost);
    }
    mark_in_doubt(tx, in_doubt)?;
    for token in tokens {
        tx.execute_cached(DELETE_LEASE, (token, epoch)).step("release leases")?;
    }
    Ok(Fenced::Applied(()))
}

fn mark_in_doubt(tx: &Transaction<'_>, in_doubt: &[InDoubtRow]) -> Result<()> {
    const SQL: &str = "INSERT INTO outboxd_suspects (seq, crashes, floor, stream_created) VALUES (?1, 0, ?2, ?3)
        ON CONFLICT (seq) DO UPDATE SET floor = excluded.floor, stream_created = excluded.stream_created
        WHERE floor < 0 OR floor > excluded.floor";
    for row in in_doubt {
        let values = (row.seq, sql_seq(row.lower_bound), &row.stream_created);
        tx.execute_cached(SQL, values).step("record in-doubt events")?;
    }
    Ok(())
}

/// Formats ascending numbers as ranges, such as `1-300,305`.
pub fn format_ranges(seqs: &[Seq]) -> String {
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

/// Parses the output of [`format_ranges`], skipping invalid parts.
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

/// Returns the rows of a lease in ascending order, given its columns in `outboxd_leases`.
pub fn rows_in_lease(conn: &Connection, seqs: &str, leased_at: Millis) -> Result<Vec<Seq>> {
    const SQL: &str = "SELECT seq, created_at FROM outbox_events WHERE seq >= ?1 AND seq < ?2";
    let mut leased = parse_ranges(seqs);
    if let Some(open_range) = OpenRange::parse(seqs, leased_at) {
        let read = |row: &Row<'_>| Ok((row.get(0)?, time::parse(&values::text(row, 1)?)));
        let range = [open_range.seqs.start, open_range.seqs.end];
        let found: Vec<(Seq, Option<Millis>)> = conn.fetch_all(SQL, range, read).step("read the rows of a lease")?;
        leased.extend(found.iter().filter(|(seq, created)| open_range.contains(*seq, *created)).map(|(seq, _)| seq));
    }
    Ok(leased)
}

/// Returns the rows under unexpired leases, sorted and deduplicated. A retried row also remains in its old lease while
/// other rows need that lease.
pub fn leased_rows(conn: &Connection, now: Millis) -> Result<Vec<Seq>> {
    const SQL: &str = "SELECT seqs, leased_at FROM outboxd_leases WHERE expires_at > ?1";
    let leases: Vec<(String, Millis)> = conn.fetch_all(SQL, [now], |r| r.try_into()).step("read the leases")?;
    let mut rows = Vec::new();
    for (seqs, leased_at) in leases {
        rows.extend(rows_in_lease(conn, &seqs, leased_at)?);
    }
    rows.sort_unstable();
    rows.dedup();
    Ok(rows)
}

/// Closes all open leases, so that no future row joins them. In a restored backup, different events may get those `seq`
/// values.
pub(crate) fn close_open_leases(conn: &Connection) -> Result<()> {
    const STEP: &str = "close the open leases in the backup";
    const OPEN: &str = "SELECT token, seqs, leased_at FROM outboxd_leases WHERE seqs LIKE '%+%'";
    let open: Vec<(LeaseToken, String, Millis)> = conn.fetch_all(OPEN, [], |r| r.try_into()).step(STEP)?;
    for (token, seqs, leased_at) in open {
        let seqs = format_ranges(&rows_in_lease(conn, &seqs, leased_at)?);
        conn.execute("UPDATE outboxd_leases SET seqs = ?2 WHERE token = ?1", (token, seqs)).step(STEP)?;
    }
    Ok(())
}

/// Identifies a lease (`outboxd_leases.token`).
pub type LeaseToken = i64;

/// The new state of an outbox row. The write that records it is fenced by the lease token.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum RowUpdate {
    /// The event is stored at this sequence. `note` goes to `last_error`, for a duplicate whose original is gone.
    Published { stream_seq: u64, note: Option<String> },
    /// The event was rejected with `ErrorClass::Other` and is retried no earlier than `available_at`. Counts as an
    /// attempt.
    RetryAt { available_at: Millis, reason: String },
    /// The event becomes a dead letter. Counts as an attempt.
    Failed { reason: String },
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn still_pending_returns_exactly_the_pending_rows() {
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
            for requested in 0..32 {
                assert_eq!(still_pending(&conn, &rows(requested)).unwrap(), rows(requested & pending));
            }
        }
    }

    #[test]
    fn ranges_round_trip() {
        for seqs in [vec![], vec![7], vec![1, 2, 3], vec![1, 3, 4, 5, 9], (1..600).collect()] {
            assert_eq!(parse_ranges(&format_ranges(&seqs)), seqs);
        }
        assert_eq!(format_ranges(&[1, 2, 3, 7, 9, 10]), "1-3,7,9-10");
    }
}
