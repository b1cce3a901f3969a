//! Reads rows from the outbox, leases them and adds them to the aggregate queues.
//!
//! There are three read paths:
//!
//! | Path | Used for | Write transactions |
//! |---|---|---|
//! | `Read`, then `Lease` | backlogs, retries, modified aggregates | one, which does not include the read |
//! | `ReadAndLease` | low traffic | one, which includes the read |
//! | `ReadUnderOpenLease` | low traffic, while an [open lease](super::leases) covers the rows | none |
//!
//! Only one operation runs at a time, so a publisher has at most one lease job queued at the writer:
//!
//! ```text
//! Idle --> Reading --rows admitted--> Leasing --> Idle
//!   |                                              ^
//!   +--low traffic--> ReadingAndLeasing -----------+
//! ```

use crate::event::{AggregateKey, Millis, Seq};
use crate::outbox::lease::{Fenced, Grant, LeaseRequest};
use crate::outbox::rows::{Ahead, Found, Numbered, Share};
use crate::relay::jobs::{Follows, JoinJob, LeaseJob, ReadJob, ReadSet, TakeJob, TakenSet};
use crate::relay::lanes::{Admission, Asked, Doubt, Row};
use crate::relay::machine::{Effect, Machine, Moment, STORE_PAUSE};
use crate::sqlite::error::{Result, StoreError};

/// The most rows, and bytes, that are read while holding the write lock.
const FEW: usize = 32;
const FEW_BYTES: usize = 64 * 1_024;

/// The most future rows that an open lease reserves. After a crash, all that were inserted must be looked up in the
/// stream before they are sent.
const TO_COME: Seq = 128;

const A_SECOND: Millis = 1_000;

/// The state of reading and leasing.
#[derive(Debug, Default)]
pub(super) struct Intake {
    doing: Doing,
    /// No read starts before this time, because a database operation failed.
    not_before: Millis,
    /// Whether no row is known to follow the cursor.
    at_end: bool,
    /// New rows are not read before this time, so that more can accumulate (`relay.linger`).
    lingers_until: Millis,
    /// Whether the last read found only a few rows and reached the end of the outbox.
    trickle: bool,
    /// Whether events were still arriving when the last open lease closed. If so, the next one is taken in advance.
    is_expecting: bool,
    /// Whether the last read ahead found no row that could be leased.
    in_vain: bool,
    /// The highest `seq` leased so far.
    leased_up_to: Seq,
}

#[derive(Debug, Default)]
enum Doing {
    #[default]
    Resting,
    /// A `Read` is running. `rewinds` is the queues' rewind count when it began.
    Reading { asked: Vec<Asked>, stale: Vec<AggregateKey>, rewinds: u64 },
    /// A `ReadAndLease` or `ReadUnderOpenLease` is running. `expires_at` applies only to a new lease.
    Taking { rewinds: u64, until: Millis },
    /// A `Lease` of these rows is running.
    Leasing { rows: Vec<Found>, until: Millis },
}

impl Intake {
    pub(super) fn is_resting(&self) -> bool {
        matches!(self.doing, Doing::Resting)
    }

    /// Returns whether a job that leases rows is running.
    pub(super) fn is_at_writer(&self) -> bool {
        matches!(self.doing, Doing::Taking { .. } | Doing::Leasing { .. })
    }

    /// Records that there may be new rows. The first of them wait `linger` for more to accumulate.
    pub(super) fn wake(&mut self, linger: Millis, now: Millis) {
        if std::mem::take(&mut self.at_end) {
            self.lingers_until = now + linger;
        }
    }

    /// Applies a new `linger` setting to rows that are already waiting.
    pub(super) fn adopt(&mut self, linger: Millis, now: Millis) {
        self.lingers_until = self.lingers_until.min(now + linger);
    }

    /// Returns when new rows will be read, if they are lingering.
    pub(super) fn lingers_until(&self, now: Millis) -> Option<Millis> {
        (!self.at_end && self.lingers_until > now).then_some(self.lingers_until)
    }

    /// Suspends reads for [`DATABASE_RETRY_DELAY`] after a database error.
    pub(super) fn back_off(&mut self, now: Millis) {
        self.not_before = now + STORE_PAUSE;
    }

    /// Returns the end of the current backoff, if any.
    pub(super) fn backs_off_until(&self, now: Millis) -> Option<Millis> {
        (self.not_before > now).then_some(self.not_before)
    }

    /// Ends the backoff and the linger time, after the clock jumped backwards.
    pub(super) fn hurry(&mut self, now: Millis) {
        self.not_before = self.not_before.min(now);
        self.lingers_until = self.lingers_until.min(now);
    }

    /// Marks the lease being written as expired, so that it is renewed before anything is sent under it.
    ///
    /// This is needed if its lower bound is too high or it expires earlier than recorded.
    pub(super) fn doubt_lease(&mut self) {
        if let Doing::Taking { until: expires_at, .. } | Doing::Leasing { until: expires_at, .. } = &mut self.doing {
            *expires_at = 0;
        }
    }
}

impl Machine {
    /// Starts a read if there is room for more rows. Rows that the queues request by `seq` come before new rows.
    pub(super) fn read(&mut self, cx: &mut Moment<'_>) {
        if !self.may_read(cx.now) {
            return;
        }
        let (rows, bytes) = self.in_hand();
        // A stalled publisher reads one event at a time to probe with, and prefers new events. The application could
        // keep inserting events of parked aggregates, though, so a read that admitted nothing is followed by one for a
        // parked aggregate.
        let stalled = self.health.is_stalled();
        let max_rows = if stalled { 1 } else { rows };
        self.lanes.read_begins();
        let stale = self.lanes.take_stale(max_rows);
        let rewinds_before = self.lanes.rewinds();
        let new_first = stalled && !self.intake.at_end && !self.intake.in_vain && !self.lanes.is_full();
        let requested = if new_first { Vec::new() } else { self.lanes.ask(max_rows, cx.now) };
        if self.lanes.rewinds() != rewinds_before {
            // The cursor was rewound to find scheduled rows that did not fit in memory before.
            self.intake.at_end = false;
        }
        let may_read_ahead = !self.intake.at_end && self.intake.lingers_until(cx.now).is_none();
        let ahead = may_read_ahead && requested.len() < max_rows && !self.lanes.is_full();
        if stale.is_empty() && requested.is_empty() && !ahead {
            return;
        }
        // This is reset if the read finds more rows or another commit arrives in the meantime.
        self.intake.at_end |= ahead;
        self.intake.in_vain = false;
        let scope = Share {
            publisher: self.index,
            publishers: self.crew.publishers,
            rows: max_rows.saturating_sub(requested.len()).max(1),
            // Subtract what is already in memory, so that large rows use one batch's worth of memory and not two.
            bytes: bytes.saturating_sub(self.lanes.bytes()),
        };
        let (outbox_generation, after, rewinds) = (self.known, self.lanes.cursor(), self.lanes.rewinds());
        // A row leased earlier may get its result recorded in the same transaction, and would then look new.
        let is_new = after >= self.intake.leased_up_to;
        if ahead && self.intake.trickle && is_new && stale.is_empty() && requested.is_empty() {
            let scope = Share { rows: scope.rows.min(FEW), bytes: scope.bytes.min(FEW_BYTES), ..scope };
            return self.take(scope, cx);
        }
        let seqs = requested.iter().map(|requested| requested.seq).collect();
        cx.push(Effect::Read(ReadJob {
            known: outbox_generation,
            stale: stale.clone(),
            numbers: seqs,
            after: ahead.then_some(after),
            share: scope,
        }));
        self.intake.doing = Doing::Reading { asked: requested, stale, rewinds };
    }

    /// Returns the write that is expected to follow the next recording of results.
    pub(super) fn follows(&self) -> Follows {
        let is_backlog = !self.intake.trickle && self.rules.max_rate.is_none();
        if is_backlog && self.intake.at_end && self.intake.is_resting() { Follows::Nothing } else { Follows::Lease }
    }

    /// Reads and leases in a single job, under the open lease if possible.
    ///
    /// At low traffic this saves each event a round trip to a worker thread and barely extends the write lock.
    fn take(&mut self, scope: Share, cx: &mut Moment<'_>) {
        let (outbox_generation, after, rewinds) = (self.known, self.lanes.cursor(), self.lanes.rewinds());
        let (epoch, now) = (self.epoch, cx.now);
        if let Some((token, open_range)) = self.leases.open_for(&(after + 1..after + 1 + scope.rows as Seq)) {
            self.intake.doing = Doing::Taking { rewinds, until: Millis::MAX };
            return cx.push(Effect::Join(JoinJob {
                known: outbox_generation,
                after,
                share: scope,
                epoch,
                now,
                token,
                to_come: open_range,
            }));
        }
        if let Some((token, _)) = self.leases.close(Millis::MAX) {
            // Record the results of the previous lease in the same transaction.
            self.done_with(token);
            self.send_settlements(cx);
        }
        // With several publishers, a reserved range would include rows of the other partitions.
        let open_range_len = if self.crew.publishers == 1 { TO_COME.min(3 * self.in_hand().0 as Seq) } else { 0 };
        let lease = self.lease_request(Vec::new(), now);
        self.intake.doing = Doing::Taking { rewinds, until: lease.expires_at };
        let expects_rows = std::mem::take(&mut self.intake.is_expecting);
        cx.push(Effect::Take(TakeJob {
            known: outbox_generation,
            after,
            share: scope,
            lease,
            to_come: open_range_len,
            is_expecting: expects_rows,
        }));
    }

    /// Closes the open lease if it has timed out or low-traffic publishing has ended.
    pub(super) fn mind_open_lease(&mut self, is_up: bool, now: Millis) {
        // The running read may still add rows to the lease.
        if matches!(self.intake.doing, Doing::Taking { .. }) {
            return;
        }
        let keep_open = is_up && self.is_running() && self.intake.trickle;
        if let Some((token, still_arriving)) = self.leases.close(if keep_open { now } else { Millis::MAX }) {
            self.done_with(token);
            if keep_open && still_arriving {
                // Lease the next rows before they are inserted.
                (self.intake.at_end, self.intake.is_expecting) = (false, true);
            }
        }
    }

    /// Returns whether a read can start now. If not, no timer is set for rows that are due.
    pub(super) fn may_read(&self, now: Millis) -> bool {
        let is_failing = self.settler.is_failing() || self.intake.backs_off_until(now).is_some();
        self.is_running() && self.intake.is_resting() && !is_failing && !self.is_full()
    }

    /// Returns whether enough rows are in memory that reading must wait.
    pub(super) fn is_full(&self) -> bool {
        if self.health.is_stalled() && self.lanes.ready_rows() > 0 {
            // One event is enough to probe with.
            return true;
        }
        let (rows, bytes) = self.in_hand();
        // Keep enough rows to send while the next batch is leased, which may have to wait for a large write of results.
        let prefetch_limit = rows.saturating_mul(3);
        self.lanes.ready_rows() >= prefetch_limit
            || self.lanes.bytes() >= bytes
            || self.settler.unsettled() >= prefetch_limit
    }

    /// Returns the most rows and bytes to lease at a time.
    fn in_hand(&self) -> (usize, usize) {
        let (settings, batches) = (&self.rules, self.crew.batches);
        // Under a rate limit, leave events unleased until they are nearly due, so that an operator can discard them.
        let (rows, bytes) = settings.max_rate.within(A_SECOND, self.crew);
        (settings.batch.saturating_mul(batches).min(rows), settings.batch_bytes.saturating_mul(batches).min(bytes))
    }

    pub(super) fn on_read(&mut self, result: Result<Fenced<ReadSet>>, cx: &mut Moment<'_>) {
        let Doing::Reading { asked: requested, stale, rewinds } = std::mem::take(&mut self.intake.doing) else {
            return;
        };
        let ReadSet { end: outbox_generation, again: reloaded, rows, ahead } = match result {
            Ok(Fenced::Applied(found)) => found,
            Ok(Fenced::Lost) => return self.lose(cx),
            Err(error) => {
                cx.store_trouble("cannot read the outbox; retrying", error);
                stale.iter().for_each(|key| self.lanes.touch(key));
                requested.iter().for_each(|requested| self.lanes.not_answered(requested, cx.now));
                self.intake.at_end = false;
                return self.intake.back_off(cx.now);
            }
        };
        self.known = outbox_generation;
        for aggregate in reloaded {
            self.lanes.reread(&aggregate.key, aggregate.held, &aggregate.seqs, aggregate.more);
        }
        let mut to_lease = Vec::new();
        for (requested, row) in requested.iter().zip(rows) {
            match row {
                Numbered::Gone => {
                    self.lanes.answer(requested, None, cx.now);
                }
                Numbered::Later => self.lanes.not_answered(requested, cx.now),
                Numbered::Pending(found) => {
                    if self.lanes.hears_of_touch(&found.event, found.touched) {
                        self.lanes.not_answered(requested, cx.now);
                    } else if self.lanes.answer(requested, Some((&found.event, found.held)), cx.now) == Admission::Take
                    {
                        to_lease.push(found);
                    }
                }
            }
        }
        if let Some(ahead) = ahead {
            to_lease.extend(self.admit(ahead, rewinds, cx.now));
        }
        if !to_lease.is_empty() {
            self.lease(to_lease, cx);
        }
    }

    /// Offers the rows of a read ahead to the queues, and returns those that should be leased.
    fn admit(&mut self, ahead: Ahead, rewinds: u64, now: Millis) -> Vec<Found> {
        if !self.lanes.read_up_to(ahead.cursor, rewinds) {
            // The cursor was rewound during the read. Rows that were dropped earlier may precede these, so everything
            // is read again in order.
            (self.intake.at_end, self.intake.in_vain) = (false, true);
            return Vec::new();
        }
        if ahead.more {
            // There is a backlog, so lingering gains nothing.
            (self.intake.at_end, self.intake.lingers_until) = (false, now);
        }
        self.intake.trickle = !ahead.more && ahead.rows.len() < FEW;
        let mut rows = ahead.rows;
        rows.retain(|found| {
            let is_modified = self.lanes.hears_of_touch(&found.event, found.touched);
            !is_modified && self.lanes.admit(&found.event, found.held, now) == Admission::Take
        });
        self.intake.in_vain = rows.is_empty();
        rows
    }

    pub(super) fn on_taken(&mut self, result: Result<Fenced<TakenSet>>, cx: &mut Moment<'_>) {
        let Doing::Taking { rewinds, until: expires_at } = std::mem::take(&mut self.intake.doing) else { return };
        let TakenSet { end: outbox_generation, ahead, grant, to_come: open_range } = match result {
            Ok(Fenced::Applied(found)) => found,
            Ok(Fenced::Lost) => return self.lose(cx),
            Err(error) => return self.not_leased(&[], Some(error), cx),
        };
        self.known = outbox_generation;
        let Some(mut grant) = grant else { return self.not_leased(&[], None, cx) };
        let admitted = self.admit(ahead, rewinds, cx.now);
        // An admitted row is not leased if it became due during the read or was created too late for the open lease.
        let (leased, unleased): (Vec<_>, Vec<_>) =
            admitted.into_iter().partition(|found| grant.seqs.binary_search(&found.event.seq).is_ok());
        grant.seqs = seqs(&leased);
        // Open the lease first, so that a row released immediately does not end it. Token 0 means that nothing was
        // leased.
        if !self.leases.is_open() && grant.token != 0 {
            self.leases.open(grant.token, open_range, expires_at, &self.stream, cx.now);
        } else if !leased.is_empty() {
            self.leases.keep_open(cx.now);
        }
        if leased.is_empty() && !unleased.is_empty() {
            return self.lease(unleased, cx);
        }
        // These rows may precede a leased one, so the next read requests them by `seq`.
        unleased.iter().for_each(|found| self.lanes.lease_failed(&found.event));
        self.granted(leased, &[grant], expires_at);
    }

    fn lease_request(&self, seqs: Vec<Seq>, now: Millis) -> LeaseRequest {
        LeaseRequest {
            epoch: self.epoch,
            publisher: self.index,
            seqs,
            to_come: 0..0,
            now,
            // Measured from before the write, which may have to wait for the lock.
            expires_at: now.saturating_add(self.rules.lease_millis()),
            floor: self.stream.last_seq(),
            stream_created: self.stream.created().to_owned(),
        }
    }

    fn lease(&mut self, mut rows: Vec<Found>, cx: &mut Moment<'_>) {
        rows.sort_unstable_by_key(|found| found.event.seq);
        let requests = batches(&rows, self.rules.batch, self.rules.batch_bytes)
            .map(|rows| self.lease_request(seqs(rows), cx.now))
            .collect();
        cx.push(Effect::Lease(LeaseJob { known: self.known, requests }));
        self.intake.doing = Doing::Leasing { rows, until: cx.now.saturating_add(self.rules.lease_millis()) };
    }

    pub(super) fn on_leased(&mut self, result: Result<Fenced<Option<Vec<Grant>>>>, cx: &mut Moment<'_>) {
        let Doing::Leasing { rows, until: expires_at } = std::mem::take(&mut self.intake.doing) else { return };
        match result {
            Ok(Fenced::Applied(Some(grants))) => self.granted(rows, &grants, expires_at),
            Ok(Fenced::Applied(None)) => self.not_leased(&rows, None, cx),
            Ok(Fenced::Lost) => self.lose(cx),
            Err(error) => self.not_leased(&rows, Some(error), cx),
        }
    }

    /// Handles a lease that was not written because publishing is paused or the write failed.
    fn not_leased(&mut self, rows: &[Found], error: Option<StoreError>, cx: &mut Moment<'_>) {
        if let Some(error) = error {
            cx.store_trouble("cannot lease a batch of events; retrying", error);
        }
        rows.iter().for_each(|found| self.lanes.lease_failed(&found.event));
        if rows.is_empty() {
            // The rows were to be read in the same transaction, so the cursor has not passed them.
            self.intake.at_end = false;
        }
        self.intake.back_off(cx.now);
    }

    fn granted(&mut self, rows: Vec<Found>, grants: &[Grant], expires_at: Millis) {
        for grant in grants {
            let Some(last) = grant.seqs.last() else { continue };
            self.leases.grant(grant.token, grant.seqs.len(), expires_at, &self.stream);
            self.intake.leased_up_to = self.intake.leased_up_to.max(*last);
        }
        let mut granted = grants.iter().flat_map(|g| g.seqs.iter().map(move |seq| (*seq, g.token))).peekable();
        let mut to_release = Vec::new();
        for Found { event, .. } in rows {
            if let Some((_, token)) = granted.next_if(|(seq, _)| *seq == event.seq) {
                let lookup = if event.suspect.is_some() { Doubt::Yes } else { Doubt::No };
                to_release.extend(self.lanes.leased(Row { event, token, unknown_since: None, doubt: lookup }));
            } else {
                self.lanes.not_leased(&event);
            }
        }
        self.give_back(to_release);
    }
}

/// Returns the `seq` of each row.
fn seqs(rows: &[Found]) -> Vec<Seq> {
    rows.iter().map(|found| found.event.seq).collect()
}

/// Splits rows into chunks of at most `max_rows` rows and `max_bytes` bytes. A larger row gets its own chunk.
fn batches(rows: &[Found], max_rows: usize, max_bytes: usize) -> impl Iterator<Item = &[Found]> {
    let (mut length, mut weight) = (0, 0);
    rows.chunk_by(move |last, next| {
        (length, weight) = (length + 1, weight + last.event.weight());
        let fits = length < max_rows && weight + next.event.weight() <= max_bytes;
        if !fits {
            (length, weight) = (0, 0);
        }
        fits
    })
}
