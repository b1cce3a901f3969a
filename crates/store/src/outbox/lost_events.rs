//! Finds the acks that a stream may have lost, and makes their events pending again.
//!
//! # Invariants
//!
//! - Events are requeued newest first. After an interruption, the newest ack that remains still shows the loss.
//! - An event is not requeued if a later event of its aggregate has overtaken it and stays published.
//! - An erased event is never requeued, and neither is one that went to the private stream of `dev`.

use rusqlite::{Connection, Row, Transaction};

use super::checked_stream::CheckedStream;
use super::lost_locations::{self, LostLocations};
use super::replay::is_erased;
use super::{generation, private_stream, repeats, rows, status, version_order};
use crate::sqlite::error::{Result, Step};
use crate::sqlite::statements::CachedStatements;
use crate::sqlite::values::{sql_seq, text};
use outboxd_event::jetstream::stored_event::{StoredEvent, StoredEventPage};
use outboxd_event::{Millis, SearchLimit, Seq, StreamLocation};

const STEP: &str = "look for events that the stream has lost";

/// The number of acks in a page, and at each end of a sample.
const PAGE_ROWS: i64 = 256;

/// How many higher versions of a lost event are examined. Those that are scheduled or have failed hold no event back.
const LATER_VERSIONS: i64 = 8;

/// The end of the year 9999, for an ack whose time is invalid. With this time, no consumer skips the event as passed.
const UNKNOWN_TIME: Millis = 253_402_300_799_000;

/// A row's record that a stream has stored its event.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Ack {
    pub seq: Seq,
    pub event_id: String,
    pub stream_seq: u64,
    pub published_at: Option<Millis>,
}

impl Ack {
    fn from_row(row: &Row<'_>) -> rusqlite::Result<Self> {
        Ok(Self {
            seq: row.get(0)?,
            event_id: text(row, 1)?.into_owned(),
            stream_seq: row.get::<_, i64>(2)?.unsigned_abs(),
            published_at: rows::timestamp(row, 3)?,
        })
    }

    /// Returns where the stream that was created at `stream_created` has stored the event. `clock_offset` is the
    /// server's clock minus ours.
    fn location(&self, stream_created: &str, clock_offset: Millis) -> StreamLocation {
        let acked_at = self.published_at.map_or(UNKNOWN_TIME, |at| at.saturating_add(clock_offset));
        StreamLocation { stream_created: stream_created.to_owned(), stream_seq: self.stream_seq, acked_at }
    }

    /// Returns false once the row has been requeued, published again, erased or deleted.
    pub fn is_recorded(&self, conn: &Connection) -> Result<bool> {
        const SQL: &str = concat!(
            "SELECT seq, event_id, stream_seq, published_at FROM outbox_events
            WHERE seq = ?1 AND status = 'published' AND stream_seq = ?2 AND NOT ",
            is_erased!()
        );
        let recorded = conn.fetch_optional(SQL, (self.seq, sql_seq(self.stream_seq)), Self::from_row).step(STEP)?;
        Ok(recorded.as_ref() == Some(self))
    }
}

/// Selects acks by their rows and their stream sequences.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct AckRange {
    pub after: Seq,
    pub until: Seq,
    pub above_stream_seq: u64,
}

impl AckRange {
    pub const ALL: Self = Self { after: 0, until: Seq::MAX, above_stream_seq: 0 };
}

/// An ack, with what earlier checks have found out about its event.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AckHistory {
    pub ack: Ack,
    /// The sequences at which earlier streams had the event.
    pub former_seqs: Vec<u64>,
    /// Whether the event is left to the operator if the stream lacks it.
    pub is_left: bool,
    /// Whether a check has found this ack lost, and the report of that loss has not ended.
    pub is_reported: bool,
    /// Set if the ack's sequence is not from the last checked stream, but from the stream with this creation time. The
    /// scan of a restored database has found the event there.
    pub moved_to: Option<String>,
}

pub fn add_histories(conn: &Connection, acks: Vec<Ack>) -> Result<Vec<AckHistory>> {
    let checked = CheckedStream::read(conn).step(STEP)?;
    let has_records = lost_locations::exist(conn)?;
    let add_history = |ack: Ack| {
        let locations = if has_records {
            LostLocations::read(conn, ack.seq, &ack.event_id).step(STEP)?
        } else {
            LostLocations::default()
        };
        // Nothing shows that the acks before the first check were meant for this server.
        let is_left = checked.as_ref().is_none_or(|checked| {
            checked.is_unconfirmed(ack.seq, ack.published_at)
                || locations.is_left((ack.stream_seq, ack.published_at), &checked.created)
        });
        let is_reporting = checked.as_ref().is_some_and(|checked| checked.lost_row.is_some());
        let is_reported = is_reporting && locations.is_last_ack(&ack);
        let moved_to = checked.as_ref().and_then(|checked| locations.moved_to(&ack, checked)).cloned();
        Ok(AckHistory { ack, former_seqs: locations.stream_seqs(), is_left, is_reported, moved_to })
    };
    acks.into_iter().map(add_history).collect()
}

/// The start of a query for [`fetch_acks`].
macro_rules! select_acks {
    () => {
        concat!(
            "SELECT seq, event_id, stream_seq, published_at FROM outbox_events
            WHERE seq > ?2 AND seq <= ?3 AND status = 'published' AND stream = ?1 AND typeof(stream_seq) = 'integer'
                AND stream_seq > ?4 AND (?5 IS NULL OR published_at > ?5) AND NOT ",
            is_erased!()
        )
    };
}

fn fetch_acks(conn: &Connection, sql: &'static str, stream: &str, range: AckRange, limit: i64) -> Result<Vec<Ack>> {
    let private_until = private_stream::used_until(conn)?;
    let values = (stream, range.after, range.until, sql_seq(range.above_stream_seq), private_until, limit);
    conn.fetch_all(sql, values, Ack::from_row).step(STEP)
}

/// Returns the newest acks of `stream` in a range, newest first.
pub fn read_page(conn: &Connection, stream: &str, range: AckRange) -> Result<Vec<Ack>> {
    const SQL: &str = concat!(select_acks!(), " ORDER BY seq DESC LIMIT ?6");
    fetch_acks(conn, SQL, stream, range, PAGE_ROWS)
}

/// Counts the published rows from the oldest ack of a page to the end of its range, whether or not they have acks. The
/// count ends at one more than the page has.
pub fn count_published(conn: &Connection, page: &[Ack], range: AckRange) -> Result<usize> {
    const SQL: &str = "SELECT count(*) FROM (SELECT 1 FROM outbox_events NOT INDEXED
        WHERE seq BETWEEN ?1 AND ?2 AND status = 'published' LIMIT ?3)";
    let Some(oldest) = page.last() else { return Ok(0) };
    let values = [oldest.seq, range.until, page.len() as i64 + 1];
    conn.fetch_one(SQL, values, |row| row.get::<_, u32>(0)).map(|count| count as usize).step(STEP)
}

/// Adds the ack with the highest stream sequence to a [`sample`]. This reads the whole table, because the ack can be in
/// any row: publishers run at different speeds, and events are retried or scheduled.
pub fn add_highest(conn: &Connection, stream: &str, sample: &mut Vec<Ack>) -> Result<()> {
    const SQL: &str = concat!(select_acks!(), " ORDER BY stream_seq DESC LIMIT ?6");
    let above_stream_seq = sample.iter().map(|ack| ack.stream_seq).max().unwrap_or(0);
    let higher = AckRange { above_stream_seq, ..AckRange::ALL };
    sample.extend(fetch_acks(conn, SQL, stream, higher, 1)?);
    sample.sort_by_key(|ack| std::cmp::Reverse(ack.seq));
    Ok(())
}

/// Adds the ack of a row to a [`sample`], unless the row has no ack or the sample has it.
fn add_row(conn: &Connection, stream: &str, row: Seq, sample: &mut Vec<Ack>) -> Result<()> {
    let only_row = AckRange { after: row.saturating_sub(1), until: row, ..AckRange::ALL };
    sample.extend(read_page(conn, stream, only_row)?);
    sample.sort_by_key(|ack| std::cmp::Reverse(ack.seq));
    sample.dedup();
    Ok(())
}

/// Returns whether a check has found that the stream lacks the message of a row's ack.
pub(super) fn was_found_lost(conn: &Connection, seq: Seq) -> Result<bool> {
    const SQL: &str = "SELECT seq, event_id, stream_seq, published_at FROM outbox_events
        WHERE seq = ?1 AND status = 'published' AND typeof(stream_seq) = 'integer'";
    let Some(ack) = conn.fetch_optional(SQL, [seq], Ack::from_row).step(STEP)? else { return Ok(false) };
    let locations = LostLocations::read(conn, seq, &ack.event_id).step(STEP)?;
    Ok(locations.is_last_ack(&ack) && ack.is_recorded(conn)?)
}

/// Adds the ack that was reported as lost to a [`sample`]. If that row has been settled, this adds the next row that a
/// check has found lost, which reads the records of all events that were ever lost.
pub fn add_reported(conn: &Connection, stream: &str, row: Seq, sample: &mut Vec<Ack>) -> Result<()> {
    add_row(conn, stream, row, sample)?;
    if was_found_lost(conn, row)? {
        return Ok(());
    }
    match lost_locations::find_row(conn, |seq| was_found_lost(conn, seq))? {
        Some(next) => add_row(conn, stream, next, sample),
        None => Ok(()),
    }
}

/// Returns the newest acks of `stream`, and those of the oldest rows.
pub fn sample(conn: &Connection, stream: &str) -> Result<Vec<Ack>> {
    const OLDEST: &str = "SELECT coalesce(max(seq), 0) FROM (SELECT seq FROM outbox_events ORDER BY seq LIMIT ?1)";
    let oldest_until = conn.fetch_one(OLDEST, [PAGE_ROWS], |row| row.get(0)).step(STEP)?;
    let oldest = AckRange { after: 0, until: oldest_until, above_stream_seq: 0 };
    let newest = AckRange { after: oldest_until, until: last_before_backlog(conn)?, above_stream_seq: 0 };
    let mut acks = read_page(conn, stream, newest)?;
    acks.extend(read_page(conn, stream, oldest)?);
    Ok(acks)
}

/// Returns the highest `seq` that is not pending. The index is much faster to read than the rows of a backlog.
fn last_before_backlog(conn: &Connection) -> Result<Seq> {
    const SQL: &str = "SELECT seq FROM outbox_events INDEXED BY idx_outbox_delivery WHERE status = 'pending' AND seq <= ?1 ORDER BY seq DESC";
    let mut last = generation::highest_seq(conn)?;
    let mut statement = conn.prepare_cached(SQL).step(STEP)?;
    for pending in statement.query_map([last], |row| row.get::<_, Seq>(0)).step(STEP)? {
        if pending.step(STEP)? != last {
            break;
        }
        last -= 1;
    }
    Ok(last)
}

/// What to do about an ack whose message is not at its sequence.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Remedy {
    /// Make the event pending. The stream may have it at another sequence within this limit.
    Requeue(SearchLimit),
    /// The stream has the event at this sequence.
    Correct(u64),
    /// Leave the event to the operator. The stream that lacks it was created at this time.
    Leave(String),
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LostAck {
    pub ack: Ack,
    pub remedy: Remedy,
}

/// Lost acks, newest first.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Loss {
    /// The creation time of the last stream that is known to have had the events.
    pub stream_created: String,
    /// The server's clock minus ours.
    pub clock_offset: Millis,
    pub acks: Vec<LostAck>,
    /// The check has compared the rows from this one on.
    pub compared_from: Seq,
    /// Whether any of those rows may be published, other than the rows of `acks`. Only such a row can overtake a lost
    /// event.
    pub has_other_published: bool,
}

/// The result of [`record`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Requeued {
    /// The events that have become pending.
    pub event_ids: Vec<String>,
    /// The rows that no longer have their lost ack.
    pub settled: Vec<Seq>,
    /// The first lost event that stays published.
    pub left: Option<Ack>,
}

/// Records where the lost events were, and applies their remedies. The caller must pass all lost acks, newest first,
/// before anything is published.
pub fn record(tx: &Transaction<'_>, loss: &Loss) -> Result<Requeued> {
    let checked = CheckedStream::read(tx).step(STEP)?.unwrap_or_default();
    let mut requeued = Requeued::default();
    let mut batch = Vec::new();
    let has_corrections = loss.acks.iter().any(|lost| matches!(lost.remedy, Remedy::Correct(_)));
    let has_survivors = loss.has_other_published || has_corrections;
    for (index, LostAck { ack, remedy }) in loss.acks.iter().enumerate() {
        if !ack.is_recorded(tx)? {
            requeued.settled.push(ack.seq);
            continue;
        }
        let mut locations = LostLocations::read(tx, ack.seq, &ack.event_id).step(STEP)?;
        let stream_created = locations.moved_to(ack, &checked).unwrap_or(&loss.stream_created);
        let location = ack.location(stream_created, loss.clock_offset);
        locations.add(location, ack.published_at, &checked);
        let are_newer_requeued = requeued.event_ids.len() + batch.len() == index;
        let may_be_overtaken = has_survivors || !are_newer_requeued;
        if may_be_overtaken {
            // The search for a later event must see which rows stay published.
            requeue(tx, std::mem::take(&mut batch), &mut requeued)?;
        }
        match remedy {
            Remedy::Requeue(search) => {
                let is_overtaken = may_be_overtaken && is_overtaken(tx, ack.seq, loss)?;
                if !is_overtaken && !was_overtaken(tx, ack.seq, &locations, search)? {
                    batch.push(Requeue { ack, locations, search });
                    continue;
                }
                locations.overtaken_in = Some(search.stream_created.clone());
                requeued.left.get_or_insert_with(|| ack.clone());
            }
            Remedy::Correct(stream_seq) => {
                set_stream_seq(tx, ack.seq, *stream_seq)?;
                requeued.settled.push(ack.seq);
            }
            Remedy::Leave(stream_created) => {
                locations.left_in = Some(stream_created.clone());
                requeued.left.get_or_insert_with(|| ack.clone());
            }
        }
        locations.write(tx, ack.seq)?;
    }
    requeue(tx, batch, &mut requeued)?;
    // The check may be interrupted before it records the stream.
    if let Some(left) = requeued.left.as_ref().filter(|_| checked.lost_row.is_none()) {
        CheckedStream { lost_row: Some(left.seq), ..checked }.write(tx)?;
    }
    Ok(requeued)
}

/// A lost event that is about to become pending.
struct Requeue<'a> {
    ack: &'a Ack,
    locations: LostLocations,
    search: &'a SearchLimit,
}

/// Makes the events pending, and adds them to `requeued`.
fn requeue(tx: &Transaction<'_>, batch: Vec<Requeue<'_>>, requeued: &mut Requeued) -> Result<()> {
    let mut seqs = Vec::from_iter(batch.iter().map(|lost| lost.ack.seq));
    seqs.sort_unstable();
    let pending = status::requeue(tx, &seqs)?;
    // The relay reads the locations only of an event that is in doubt. The lookup gets its lower bound once the event
    // has been sent.
    repeats::mark_unsent(tx, &pending, 0)?;
    for Requeue { ack, mut locations, search } in batch {
        if pending.binary_search(&ack.seq).is_ok() {
            locations.search = Some(search.clone());
            requeued.event_ids.push(ack.event_id.clone());
        }
        requeued.settled.push(ack.seq);
        locations.write(tx, ack.seq)?;
    }
    Ok(())
}

fn set_stream_seq(tx: &Transaction<'_>, seq: Seq, stream_seq: u64) -> Result<()> {
    const SQL: &str = "UPDATE outbox_events SET stream_seq = ?2 WHERE seq = ?1";
    tx.execute_cached(SQL, (seq, sql_seq(stream_seq))).map(drop).step(STEP)
}

/// Corrects the ack of a backup's event like [`Remedy::Correct`], because the stream of `page` has replaced the
/// `checked` one and has the event at another sequence. Returns whether the ack is corrected, now or by an earlier call.
pub(super) fn move_ack(
    tx: &Transaction<'_>,
    checked: &CheckedStream,
    page: &StoredEventPage,
    event: &StoredEvent,
) -> Result<bool> {
    const SQL: &str = concat!(
        "SELECT seq, event_id, stream_seq, published_at FROM outbox_events
        WHERE seq = ?1 AND event_id = ?2 AND aggregate_version = ?3 AND status = 'published' AND stream = ?4
            AND typeof(stream_seq) = 'integer' AND NOT ",
        is_erased!()
    );
    let values = (event.seq, &event.event_id, event.aggregate_version, &page.stream);
    let Some(ack) = tx.fetch_optional(SQL, values, Ack::from_row).step(STEP)? else { return Ok(false) };
    let mut locations = LostLocations::read(tx, ack.seq, &ack.event_id).step(STEP)?;
    let was_found_here = locations.found_in.as_ref() == Some(&page.stream_created);
    if was_found_here || locations.moved_to(&ack, checked).is_some() {
        return Ok(true);
    }
    let Some(clock_offset) = page.clock_offset else { return Ok(false) };
    if ack.stream_seq == event.stream_seq {
        return Ok(false);
    }
    locations.add(ack.location(&checked.created, clock_offset), ack.published_at, checked);
    locations.found_in = Some(page.stream_created.clone());
    locations.write(tx, ack.seq)?;
    set_stream_seq(tx, ack.seq, event.stream_seq)?;
    Ok(true)
}

/// Returns whether a later event of the row's aggregate stays published. A higher version that was published before the
/// row does not count: the row is then a scheduled event, which is meant to follow it.
fn is_overtaken(conn: &Connection, seq: Seq, loss: &Loss) -> Result<bool> {
    const SQL: &str = "SELECT later.seq, later.stream_seq > lost.stream_seq
        FROM outbox_events lost CROSS JOIN outbox_events later
        WHERE lost.seq = ?1 AND later.seq IN (SELECT e.seq FROM outbox_events e
                WHERE e.aggregate_type = lost.aggregate_type AND e.aggregate_id = lost.aggregate_id
                    AND e.aggregate_version > lost.aggregate_version ORDER BY e.aggregate_version LIMIT ?2)
            AND later.status = 'published' AND later.stream = lost.stream AND later.published_at >= lost.published_at";
    let published: Vec<(Seq, Option<bool>)> =
        conn.fetch_all(SQL, (seq, LATER_VERSIONS), |row| row.try_into()).step(STEP)?;
    let is_lost = |row: Seq| loss.acks.iter().any(|it| it.ack.seq == row && !matches!(it.remedy, Remedy::Correct(_)));
    // If its transaction has inserted the higher version first, that event is still published even if it is lost too.
    let has_survived = |&(later, is_stored_later): &(Seq, Option<bool>)| {
        later > seq || (is_stored_later == Some(true) && later >= loss.compared_from && !is_lost(later))
    };
    Ok(published.iter().any(has_survived) || is_recreated(conn, seq)?)
}

/// Returns whether the row's aggregate was created again with a lower version, whose event stays published.
fn is_recreated(conn: &Connection, seq: Seq) -> Result<bool> {
    const SQL: &str = "SELECT first.seq FROM outbox_events lost CROSS JOIN outbox_events first
        WHERE lost.seq = ?1 AND first.seq = (SELECT e.seq FROM outbox_events e
                WHERE e.aggregate_type = lost.aggregate_type AND e.aggregate_id = lost.aggregate_id
                ORDER BY e.aggregate_version LIMIT 1)
            AND first.seq > lost.seq AND first.status = 'published' AND first.stream = lost.stream
            AND first.published_at >= lost.published_at";
    let first: Option<Seq> = conn.fetch_optional(SQL, [seq], |row| row.get(0)).step(STEP)?;
    let Some(first) = first else { return Ok(false) };
    Ok(!version_order::predecessors(conn, seq)?.contains(&first))
}

/// Returns whether an earlier check has found the row overtaken in this stream, by events that retention has deleted since.
fn was_overtaken(conn: &Connection, seq: Seq, locations: &LostLocations, search: &SearchLimit) -> Result<bool> {
    const LATER: &str = "SELECT 1 FROM outbox_events lost CROSS JOIN outbox_events later
        WHERE lost.seq = ?1 AND later.aggregate_type = lost.aggregate_type AND later.aggregate_id = lost.aggregate_id
            AND later.aggregate_version = lost.aggregate_version + 1";
    Ok(locations.overtaken_in.as_ref() == Some(&search.stream_created) && !conn.exists(LATER, [seq]).step(STEP)?)
}
