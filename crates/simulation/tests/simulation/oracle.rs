//! The oracle: tracks the expected state of every committed event, independently of the relay, and checks the
//! invariants.
//!
//! The invariant numbers refer to the table in ARCHITECTURE.md. I6 concerns the inbox and is not simulated.

use std::collections::{BTreeMap, BTreeSet, HashSet};

use bytes::Bytes;
use outboxd_event::wire::body::contains_payload;
use outboxd_event::{Millis, Seq};
use outboxd_store::outbox::lease::{self, Epoch, LeaseGrant, LeaseToken, RecordRequest};
use outboxd_store::outbox::pause;
use rusqlite::{Connection, OptionalExtension};

use super::plan::PlannedEvent;
use super::runner::Violation;
use super::stream_model::StreamModel;

/// An invariant of the relay.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Invariant {
    /// I1: A published row has the stream sequence of an ack for that same event.
    Acked,
    /// I2: A row is leased to at most one publisher and has at most one publish request in flight.
    OneLease,
    /// I3: A row update without the current epoch and the lease's token changes nothing.
    Fenced,
    /// I4: `attempt_count` increases only for results that are specific to the row.
    AttemptCount,
    /// I5: No event overtakes an earlier unfinished event of its aggregate.
    InOrder,
    /// I7: A `failed` row has a reason.
    FailureReason,
    /// I8: No event is lost.
    NoLoss,
    /// The stream has one copy of each event, unless the server lost the first.
    OneCopy,
    /// An event is never published after its discard has succeeded.
    Discarded,
    /// No lease is granted while publishing is paused.
    Paused,
    /// An event is published only after its commit is durable.
    Committed,
    /// Once the faults end, every event is delivered within a time limit.
    Delivered,
    /// An event that the stream accepts does not wait long for events of other aggregates that it refuses or ignores.
    Prompt,
}

/// The expected state of a committed event.
#[derive(Debug)]
pub(crate) struct ExpectedEvent {
    pub(crate) seq: Seq,
    /// The `seq` that the event would have if its transaction had inserted the versions in order.
    place: Seq,
    pub(crate) aggregate: String,
    /// The original payload, followed by each edited version.
    payloads: Vec<Bytes>,
    /// Whether the event may overtake earlier ones.
    unordered: bool,
    /// Whether the event can never be published.
    poisoned: bool,
    /// Whether the database should contain the event.
    state: ExpectedState,
    /// How many times an operator has replayed the event.
    replays: usize,
    /// Rejections by the stream that count as attempts, since the attempt count was last reset.
    rejections: i64,
    copies: Vec<StoredCopy>,
}

/// A copy of an event that a stream stored.
#[derive(Debug, PartialEq, Eq)]
struct StoredCopy {
    stream: &'static str,
    /// Creation time of the stream.
    created: String,
    seq: u64,
    body: Bytes,
}

impl ExpectedEvent {
    /// Returns whether a retry cannot help, because the event is poisoned or the stream may have it with another
    /// payload.
    pub(crate) fn must_be_discarded(&self) -> bool {
        self.poisoned || self.payloads.len() > 1
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ExpectedState {
    Present,
    Discarded,
    /// The event was lost when the database reverted to an earlier state.
    Lost,
}

/// The state and rejection count of each event at the time of a backup or sync.
pub(crate) type Snapshot = BTreeMap<String, (ExpectedState, i64)>;

/// The expected state of all events, and the first violation found.
#[derive(Debug, Default)]
pub(crate) struct Oracle {
    entries: BTreeMap<String, ExpectedEvent>,
    /// For each aggregate, the places of the events that have never been stored and that block their successors.
    unpublished: BTreeMap<String, BTreeSet<Seq>>,
    /// Whether `on_failed = "skip"` has ever been set. From then on, events may overtake a failed predecessor.
    skips_failed: bool,
    /// The incarnation of the publisher that holds each lease.
    lease_holders: BTreeMap<LeaseToken, u64>,
    pub(crate) violation: Option<Violation<Invariant>>,
}

/// A row of `outbox_events`.
#[derive(Clone, Debug, PartialEq, Eq)]
struct OutboxRow {
    event_id: String,
    status: String,
    attempts: i64,
    reason: Option<String>,
    stream: Option<String>,
    stream_seq: Option<u64>,
    payload: String,
}

impl Oracle {
    fn report_violation(&mut self, invariant: Invariant, detail: String) {
        self.violation.get_or_insert(Violation { invariant, detail });
    }

    /// Records an event that the application committed.
    pub(crate) fn on_commit(
        &mut self,
        id: String,
        seq: Seq,
        place: Seq,
        aggregate: String,
        payload: Bytes,
        planned: PlannedEvent,
    ) {
        let scheduled = planned.delay.is_some();
        let poisoned = planned.poison.is_some();
        if !(scheduled || self.skips_failed && poisoned) {
            self.unpublished.entry(aggregate.clone()).or_default().insert(place);
        }
        let entry = ExpectedEvent {
            seq,
            place,
            aggregate,
            payloads: vec![payload],
            unordered: scheduled,
            poisoned,
            state: ExpectedState::Present,
            replays: 0,
            rejections: 0,
            copies: Vec::new(),
        };
        self.entries.insert(id, entry);
    }

    /// Records that rejected events, past and future, no longer block their successors.
    pub(crate) fn skip_failed_events(&mut self) {
        self.skips_failed = true;
        for entry in self.entries.values().filter(|entry| entry.rejections > 0 || entry.poisoned) {
            if let Some(unpublished) = self.unpublished.get_mut(&entry.aggregate) {
                unpublished.remove(&entry.place);
            }
        }
    }

    /// Records that an event's payload was edited.
    pub(crate) fn on_payload_edit(&mut self, id: &str, payload: Bytes) {
        if let Some(entry) = self.entries.get_mut(id) {
            entry.payloads.push(payload);
        }
    }

    pub(crate) fn event_count(&self) -> usize {
        self.entries.len()
    }

    pub(crate) fn entry(&self, id: &str) -> Option<&ExpectedEvent> {
        self.entries.get(id)
    }

    pub(crate) fn on_discard(&mut self, id: &str) {
        let Some(entry) = self.entries.get_mut(id) else { return };
        entry.state = ExpectedState::Discarded;
        let aggregate = entry.aggregate.clone();
        let gap = entry.place;
        let unpublished = self.unpublished.entry(aggregate.clone()).or_default();
        unpublished.remove(&gap);
        // Events are not sorted across a missing version. A higher one and its predecessors may therefore overtake the
        // lower ones that were inserted later.
        let is_below = |entry: &&ExpectedEvent| {
            entry.aggregate == aggregate && entry.place < gap && unpublished.contains(&entry.place)
        };
        let last_below = self.entries.values().filter(is_below).map(|entry| entry.seq).max();
        let mut above =
            Vec::from_iter(self.entries.values_mut().filter(|entry| entry.aggregate == aggregate && entry.place > gap));
        let highest = above.iter().filter(|entry| Some(entry.seq) < last_below).map(|entry| entry.place).max();
        for entry in &mut above {
            entry.unordered |= Some(entry.place) <= highest;
        }
    }

    /// Records an operator's retry, which resets the attempt count.
    pub(crate) fn on_retry(&mut self, id: &str) {
        if let Some(entry) = self.entries.get_mut(id) {
            entry.rejections = 0;
        }
    }

    pub(crate) fn on_replay(&mut self, id: &str) {
        self.on_retry(id);
        if let Some(entry) = self.entries.get_mut(id) {
            entry.replays += 1;
        }
    }

    pub(crate) fn snapshot(&self) -> Snapshot {
        self.entries.iter().map(|(id, entry)| (id.clone(), (entry.state, entry.rejections))).collect()
    }

    /// Records that the database was restored to the state of `snapshot`.
    ///
    /// Events that reappear do not block their successors, because a later event of the aggregate may already be in
    /// flight.
    pub(crate) fn on_restore(&mut self, snapshot: &Snapshot) {
        for (id, entry) in &mut self.entries {
            let (state, rejections) = snapshot.get(id).copied().unwrap_or((ExpectedState::Lost, 0));
            // The restored row has its old attempt count, even if an operator has retried it since.
            entry.state = state;
            entry.rejections = entry.rejections.max(rejections);
            if entry.state != ExpectedState::Present
                && let Some(unpublished) = self.unpublished.get_mut(&entry.aggregate)
            {
                unpublished.remove(&entry.place);
            }
        }
    }

    /// Records a power loss that reverted the database to `on_disk`, and checks that no lost event was published.
    pub(crate) fn on_power_loss(&mut self, on_disk: &Snapshot) {
        let is_phantom = |(id, entry): &(&String, &ExpectedEvent)| {
            entry.state != ExpectedState::Lost && !entry.copies.is_empty() && !on_disk.contains_key(*id)
        };
        if let Some(id) = self.entries.iter().find(is_phantom).map(|(id, _)| id.clone()) {
            self.report_violation(Invariant::Committed, format!("{id} was published before its commit was on disk"));
        }
        self.on_restore(on_disk);
    }

    /// Reports that a message was published while its previous attempt was still in flight.
    pub(crate) fn on_concurrent_publish(&mut self, msg_id: &str) {
        self.report_violation(Invariant::OneLease, format!("{msg_id} was published while already in flight"));
    }

    /// Records a rejection that counts as an attempt.
    pub(crate) fn on_rejection(&mut self, msg_id: &str) {
        let skips = self.skips_failed;
        let Some(entry) = self.entries.get_mut(event_id(msg_id)) else { return };
        entry.rejections += 1;
        if skips && let Some(unpublished) = self.unpublished.get_mut(&entry.aggregate) {
            unpublished.remove(&entry.place);
        }
    }

    /// Records and checks a message that the stream stored at `seq`.
    pub(crate) fn on_store(&mut self, msg_id: &str, seq: u64, stream: &StreamModel) {
        let created = stream.state().created;
        let body = stream.get(seq).map(|message| message.body.clone()).unwrap_or_default();
        let copy = StoredCopy { stream: stream.name, created, seq, body };
        let Some(entry) = self.entries.get_mut(event_id(msg_id)) else {
            return self.report_violation(Invariant::Committed, format!("{msg_id} was published but never committed"));
        };
        // A server that lost its last messages reuses their sequence numbers, so check that each copy still exists.
        let is_live = |earlier_copy: &&StoredCopy| {
            let exists = || stream.get(earlier_copy.seq).is_some_and(|m| event_id(&m.msg_id) == event_id(msg_id));
            earlier_copy.created == copy.created && earlier_copy.seq != seq && exists()
        };
        let live_copies =
            entry.copies.iter().filter(is_live).map(|earlier_copy| earlier_copy.seq).collect::<BTreeSet<_>>().len();
        let is_first = entry.copies.is_empty();
        let place = entry.place;
        let discarded = entry.state == ExpectedState::Discarded;
        let allowed = entry.replays;
        let aggregate = entry.aggregate.clone();
        // The relay may still publish an event that the database has since lost, so its order is not checked.
        let is_ordered = is_first && !entry.unordered && entry.state != ExpectedState::Lost;
        let is_same = entry.payloads.iter().any(|payload| contains_payload(&copy.body, payload));
        if !entry.copies.contains(&copy) {
            entry.copies.push(copy);
        }
        if discarded {
            self.report_violation(Invariant::Discarded, format!("{msg_id} was stored at {seq} after it was discarded"));
        }
        if live_copies > allowed {
            self.report_violation(
                Invariant::OneCopy,
                format!("{msg_id} was stored at {seq}, but the stream already has a copy"),
            );
        }
        if !is_same {
            self.report_violation(
                Invariant::Committed,
                format!("{msg_id} was stored at {seq} with a different payload"),
            );
        }
        let unpublished = self.unpublished.entry(aggregate).or_default();
        unpublished.remove(&place);
        if let Some(earlier) = unpublished.first().copied().filter(|first| is_ordered && *first < place) {
            let detail =
                format!("{msg_id} (place {place}) was stored at {seq} before place {earlier} of the same aggregate");
            self.report_violation(Invariant::InOrder, detail);
        }
    }

    /// Records leases granted to a publisher, and checks that no row is leased to two publishers.
    ///
    /// A row can appear in two leases of the same publisher, because a finished or released row stays in its lease
    /// until the whole lease ends.
    pub(crate) fn on_lease(&mut self, incarnation: u64, grants: &[LeaseGrant], conn: &Connection) {
        let has_rows = grants.iter().any(|grant| !grant.seqs.is_empty());
        if has_rows && pause::read(conn).expect("a pause").is_some() {
            self.report_violation(
                Invariant::Paused,
                format!("leases were granted while publishing is paused: {grants:?}"),
            );
        }
        self.lease_holders.extend(grants.iter().map(|grant| (grant.token, incarnation)));
        let mut statement =
            conn.prepare_cached("SELECT token, seqs, leased_at FROM outboxd_leases").expect("the leases");
        let leases = statement.query_map([], |row| Ok((row.get(0)?, row.get(1)?, row.get(2)?))).expect("leases");
        let mut holders: BTreeMap<Seq, Option<u64>> = BTreeMap::new();
        let mut conflict = None;
        for lease in leases {
            let (token, seqs, leased_at): (LeaseToken, String, Millis) = lease.expect("a lease");
            let holder = self.lease_holders.get(&token).copied();
            let has_other_holder = |seq: &Seq| *holders.entry(*seq).or_insert(holder) != holder;
            conflict = conflict
                .or(lease::rows_in_lease(conn, &seqs, leased_at).expect("its rows").into_iter().find(has_other_holder));
        }
        if let Some(seq) = conflict {
            self.report_violation(Invariant::OneLease, format!("row {seq} is leased to two publishers"));
        }
    }

    /// Reads the rows that `request` is about to update. Pass the result to [`Oracle::check_update`] afterwards.
    pub(crate) fn rows_before_update(&self, conn: &Connection, request: &RecordRequest) -> RowsBeforeUpdate {
        let current_epoch: Option<Epoch> = conn
            .prepare_cached("SELECT CAST(value AS INTEGER) FROM outboxd_meta WHERE key = 'epoch'")
            .and_then(|mut s| s.query_row([], |row| row.get(0)).optional())
            .expect("the epoch");
        let mut lease = conn
            .prepare_cached("SELECT seqs, leased_at FROM outboxd_leases WHERE token = ?1 AND epoch = ?2")
            .expect("the table of leases");
        let mut leased: BTreeMap<i64, HashSet<Seq>> = BTreeMap::new();
        let rows = request.updates.iter().map(|update| {
            let held = leased.entry(update.token).or_insert_with(|| {
                let lease: Option<(String, Millis)> = lease
                    .query_row([update.token, request.epoch], |row| Ok((row.get(0)?, row.get(1)?)))
                    .optional()
                    .expect("a lease");
                let rows = |(seqs, leased_at): (String, Millis)| {
                    lease::rows_in_lease(conn, &seqs, leased_at).expect("its rows")
                };
                lease.map(rows).unwrap_or_default().into_iter().collect()
            });
            let may_change = current_epoch == Some(request.epoch) && held.contains(&update.seq);
            (update.seq, may_change, read_row(conn, update.seq))
        });
        RowsBeforeUpdate(rows.collect())
    }

    /// Checks the rows that were changed by recording results.
    pub(crate) fn check_update(&mut self, conn: &Connection, before: RowsBeforeUpdate) {
        for (seq, may_change, before) in before.0 {
            let after = read_row(conn, seq);
            if before == after {
                continue;
            }
            if !may_change {
                let detail =
                    format!("row {seq} was updated without a lease of the current leader: {before:?} became {after:?}");
                self.report_violation(Invariant::Fenced, detail);
            }
            let Some(row) = after else { continue };
            self.check_row(seq, &row);
        }
    }

    fn check_row(&mut self, seq: Seq, row: &OutboxRow) {
        let Some(entry) = self.entries.get(&row.event_id) else { return };
        let is_published = row.status == "published";
        // One more attempt is allowed if the event was published, if it failed locally because it has no valid subject,
        // or if it was edited and so collides with its earlier payload in the stream.
        let max_attempts = entry.rejections + i64::from(is_published || entry.poisoned || entry.payloads.len() > 1);
        if row.attempts > max_attempts {
            let detail = format!("row {seq} has {} attempts, but at most {max_attempts} are expected", row.attempts);
            return self.report_violation(Invariant::AttemptCount, detail);
        }
        if row.status == "failed" && row.reason.as_deref().unwrap_or_default().is_empty() {
            return self.report_violation(Invariant::FailureReason, format!("row {seq} has failed without a reason"));
        }
        let matches_row = |copy: &StoredCopy| {
            let is_same_position = (Some(copy.stream), Some(copy.seq)) == (row.stream.as_deref(), row.stream_seq);
            is_same_position && contains_payload(&copy.body, row.payload.as_bytes())
        };
        if is_published && !entry.copies.iter().any(matches_row) {
            let detail =
                format!("row {seq} is published without a matching copy: {row:?}; stored copies: {:?}", entry.copies);
            self.report_violation(Invariant::Acked, detail);
        }
    }

    /// Checks at the end of a run that every committed event is still in the outbox, unless it was discarded or lost in
    /// a restore.
    pub(crate) fn check_all(&mut self, conn: &Connection) {
        let mut problem = None;
        for (id, entry) in self.entries.iter().filter(|(_, entry)| entry.state == ExpectedState::Present) {
            match read_row(conn, entry.seq) {
                Some(row) if row.event_id == *id => {
                    if row.status == "published" && entry.copies.is_empty() {
                        problem = Some(format!("{id} is marked as published but was never stored"));
                    }
                }
                other => problem = Some(format!("{id} should be row {}, but that row is {other:?}", entry.seq)),
            }
        }
        if let Some(detail) = problem {
            self.report_violation(Invariant::NoLoss, detail);
        }
        let rows: Vec<Seq> = self
            .entries
            .values()
            .filter(|entry| entry.state == ExpectedState::Present)
            .map(|entry| entry.seq)
            .collect();
        for seq in rows {
            if let Some(row) = read_row(conn, seq) {
                self.check_row(seq, &row);
            }
        }
    }

    /// Checks that an event has been stored, now that its time limit has passed.
    pub(crate) fn check_prompt(&mut self, id: &str, time_limit: Millis) {
        if self.entries[id].copies.is_empty() {
            self.report_violation(Invariant::Prompt, format!("{id} is not stored {time_limit} ms after its commit"));
        }
    }

    /// Reports that events are still undelivered at the time limit.
    pub(crate) fn on_timeout(&mut self, conn: &Connection, waited: i64) {
        let undelivered = self.entries.values().filter_map(|entry| Some((entry.seq, read_row(conn, entry.seq)?)));
        let undelivered: Vec<_> = undelivered.filter(|(_, row)| row.status != "published").collect();
        let detail = format!(
            "{} events are undelivered {waited} ms after the last fault, first: {:?}",
            undelivered.len(),
            undelivered.first()
        );
        self.report_violation(Invariant::Delivered, detail);
    }
}

/// For each row: its sequence number, whether the update may change it, and its previous contents.
pub(crate) struct RowsBeforeUpdate(Vec<(Seq, bool, Option<OutboxRow>)>);

fn read_row(conn: &Connection, seq: Seq) -> Option<OutboxRow> {
    conn.prepare_cached(
        "SELECT event_id, status, attempt_count, last_error, stream, stream_seq, payload_json
         FROM outbox_events WHERE seq = ?1",
    )
    .and_then(|mut s| {
        s.query_row([seq], |row| {
            Ok(OutboxRow {
                event_id: row.get(0)?,
                status: row.get(1)?,
                attempts: row.get(2)?,
                reason: row.get(3)?,
                stream: row.get(4)?,
                stream_seq: row.get::<_, Option<i64>>(5)?.map(i64::unsigned_abs),
                payload: row.get(6)?,
            })
        })
        .optional()
    })
    .expect("a row of the outbox")
}

/// Extracts the event ID from a message ID, which is `source:id`, or `source:id:r1` for a replay.
pub(crate) fn event_id(msg_id: &str) -> &str {
    msg_id.split(':').nth(1).unwrap_or_default()
}
