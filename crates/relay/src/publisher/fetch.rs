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

use crate::publisher::jobs::{
    LeaseJob, NextWrite, ReadAndLeaseJob, ReadAndLeaseOutput, ReadJob, ReadOutput, ReadUnderOpenLeaseJob,
};
use crate::publisher::queues::{Admission, LeasedEvent, LookupState, RequestedRow};
use crate::publisher::settings::millis;
use crate::publisher::state_machine::{DATABASE_RETRY_DELAY, PublisherEffect, PublisherStateMachine, StepContext};
use outboxd_event::{AggregateKey, Millis, Seq};
use outboxd_store::outbox::lease::{Fenced, LeaseGrant, LeaseRequest};
use outboxd_store::outbox::rows::{PendingRow, ReadAhead, ReadScope, ReloadedAggregate, RowLookup};
use outboxd_store::outbox::version_order::OrderCheck;
use outboxd_store::sqlite::error::{Result, StoreError};

/// The maximum number of rows and bytes that are read while holding the write lock.
const LOW_TRAFFIC_ROWS: usize = 32;
const LOW_TRAFFIC_BYTES: usize = 64 * 1_024;

/// The maximum number of future rows that an open lease reserves. After a crash, each of them that was inserted must be
/// looked up in the stream before it is sent.
const MAX_RESERVED_ROWS: Seq = 128;

const ONE_SECOND: Millis = 1_000;

/// The state of reading and leasing.
#[derive(Debug, Default)]
pub(super) struct Fetcher {
    state: FetchState,
    /// No read starts before this time, because a database operation failed.
    not_before: Millis,
    /// Whether no row is known to follow the cursor.
    at_end: bool,
    /// New rows are not read before this time, so that more can accumulate (`relay.linger`).
    lingers_until: Millis,
    /// Whether the last read found only a few rows and reached the end of the outbox.
    low_traffic: bool,
    /// Whether events were still arriving when the last open lease closed. If so, the next one is taken in advance.
    expects_rows: bool,
    /// Whether the last read ahead found no row that could be leased.
    last_read_admitted_none: bool,
    /// The highest `seq` leased so far.
    leased_up_to: Seq,
    order_check: OrderCheck,
}

#[derive(Debug, Default)]
enum FetchState {
    #[default]
    Idle,
    /// A `Read` is running. `rewinds` is the queues' rewind count when it began.
    Reading { requested: Vec<RequestedRow>, stale: Vec<AggregateKey>, rewinds: u64 },
    /// A `ReadAndLease` or `ReadUnderOpenLease` is running. `expires_at` applies only to a new lease.
    ReadingAndLeasing { rewinds: u64, expires_at: Millis },
    /// A `Lease` of these rows is running.
    Leasing { rows: Vec<PendingRow>, expires_at: Millis },
}

impl Fetcher {
    pub(super) fn is_idle(&self) -> bool {
        matches!(self.state, FetchState::Idle)
    }

    /// Returns whether a job that leases rows is running.
    pub(super) fn is_writing(&self) -> bool {
        matches!(self.state, FetchState::ReadingAndLeasing { .. } | FetchState::Leasing { .. })
    }

    /// Records that there may be new rows. The first of them wait `linger` for more to accumulate.
    pub(super) fn wake(&mut self, linger: Millis, now: Millis) {
        if std::mem::take(&mut self.at_end) {
            self.lingers_until = now + linger;
        }
    }

    /// Records that the cursor was rewound after modifications. Rows may have become pending between those that the
    /// order check has seen.
    pub(super) fn on_rewound(&mut self) {
        self.at_end = false;
        self.order_check = OrderCheck::default();
    }

    /// Applies a new `linger` setting to rows that are already waiting.
    pub(super) fn shorten_linger(&mut self, linger: Millis, now: Millis) {
        self.lingers_until = self.lingers_until.min(now + linger);
    }

    /// Returns when new rows will be read, if they are lingering.
    pub(super) fn lingers_until(&self, now: Millis) -> Option<Millis> {
        (!self.at_end && self.lingers_until > now).then_some(self.lingers_until)
    }

    /// Suspends reads for [`DATABASE_RETRY_DELAY`] after a database error.
    pub(super) fn back_off(&mut self, now: Millis) {
        self.not_before = now + DATABASE_RETRY_DELAY;
    }

    /// Returns the end of the current backoff, if any.
    pub(super) fn backoff_deadline(&self, now: Millis) -> Option<Millis> {
        (self.not_before > now).then_some(self.not_before)
    }

    /// Ends the backoff and the linger time, after the clock jumped backwards.
    pub(super) fn cancel_delays(&mut self, now: Millis) {
        self.not_before = self.not_before.min(now);
        self.lingers_until = self.lingers_until.min(now);
    }

    /// Marks the lease being written as expired, so that it is renewed before anything is sent under it.
    ///
    /// This is needed if its lower bound is too high or it expires earlier than recorded.
    pub(super) fn expire_pending_lease(&mut self) {
        if let FetchState::ReadingAndLeasing { expires_at, .. } | FetchState::Leasing { expires_at, .. } =
            &mut self.state
        {
            *expires_at = 0;
        }
    }
}

impl PublisherStateMachine {
    /// Starts a read if there is room for more rows. Rows that the queues request by `seq` come before new rows.
    pub(super) fn fetch(&mut self, cx: &mut StepContext<'_>) {
        if !self.may_read(cx.now) {
            return;
        }
        let (rows, bytes) = self.fetch_limits();
        // A stalled publisher reads only the events for one probe, and prefers new events. The application could
        // keep inserting events of parked aggregates, though, so a read that admitted nothing is followed by one for a
        // parked aggregate.
        let stalled = self.health.is_stalled();
        let max_rows = self.health.probe_size().map_or(rows, |size| size.min(rows));
        self.queues.begin_read();
        let stale = self.queues.take_stale(max_rows);
        let rewinds_before = self.queues.rewinds();
        let new_first =
            stalled && !self.fetcher.at_end && !self.fetcher.last_read_admitted_none && !self.queues.is_full();
        let requested = if new_first { Vec::new() } else { self.queues.request_rows(max_rows, cx.now) };
        if self.queues.rewinds() != rewinds_before {
            // The cursor was rewound to find scheduled rows that did not fit in memory before.
            self.fetcher.at_end = false;
        }
        let may_read_ahead = !self.fetcher.at_end && self.fetcher.lingers_until(cx.now).is_none();
        let ahead = may_read_ahead && requested.len() < max_rows && !self.queues.is_full();
        if stale.is_empty() && requested.is_empty() && !ahead {
            return;
        }
        // This is reset if the read finds more rows or another commit arrives in the meantime.
        self.fetcher.at_end |= ahead;
        self.fetcher.last_read_admitted_none = false;
        let scope = ReadScope {
            publisher: self.index,
            publishers: self.partitioning.publishers,
            rows: max_rows.saturating_sub(requested.len()).max(1),
            // Subtract what is already in memory, so that large rows use one batch's worth of memory and not two.
            bytes: bytes.saturating_sub(self.queues.bytes()),
        };
        let outbox_generation = self.outbox_generation;
        let after = self.queues.cursor();
        let rewinds = self.queues.rewinds();
        // A row leased earlier may get its result recorded in the same transaction, and would then look new.
        let is_new = after >= self.fetcher.leased_up_to;
        if ahead && self.fetcher.low_traffic && is_new && stale.is_empty() && requested.is_empty() {
            let scope = ReadScope {
                rows: scope.rows.min(LOW_TRAFFIC_ROWS),
                bytes: scope.bytes.min(LOW_TRAFFIC_BYTES),
                ..scope
            };
            return self.read_and_lease(scope, cx);
        }
        let seqs = requested.iter().map(|requested| requested.seq).collect();
        cx.push(PublisherEffect::Read(ReadJob {
            outbox_generation,
            stale: stale.clone(),
            seqs,
            after: ahead.then_some(after),
            scope,
            order_check: self.fetcher.order_check.clone(),
        }));
        self.fetcher.state = FetchState::Reading { requested, stale, rewinds };
    }

    /// Returns the write that is expected to follow the next recording of results.
    pub(super) fn next_write(&self) -> NextWrite {
        let is_backlog = !self.fetcher.low_traffic && self.settings.max_rate.is_unlimited();
        let has_last_lease = (is_backlog && self.fetcher.at_end) || self.rewinder.waits_until().is_some();
        if has_last_lease && self.fetcher.is_idle() { NextWrite::Nothing } else { NextWrite::Lease }
    }

    /// Reads and leases in a single job, under the open lease if possible.
    ///
    /// At low traffic this saves each event a round trip to a worker thread and barely extends the write lock.
    fn read_and_lease(&mut self, scope: ReadScope, cx: &mut StepContext<'_>) {
        let outbox_generation = self.outbox_generation;
        let after = self.queues.cursor();
        let rewinds = self.queues.rewinds();
        let epoch = self.epoch;
        let now = cx.now;
        if let Some((token, open_range)) = self.leases.open_lease_covering(&(after + 1..after + 1 + scope.rows as Seq))
        {
            self.fetcher.state = FetchState::ReadingAndLeasing { rewinds, expires_at: Millis::MAX };
            return cx.push(PublisherEffect::ReadUnderOpenLease(ReadUnderOpenLeaseJob {
                outbox_generation,
                after,
                scope,
                epoch,
                now,
                token,
                open_range,
            }));
        }
        if let Some((token, _)) = self.leases.close(Millis::MAX) {
            // Record the results of the previous lease in the same transaction.
            self.finish_leased_row(token);
            self.flush_results(cx);
        }
        // With several publishers, a reserved range would include rows of the other partitions.
        let open_range_len =
            if self.partitioning.publishers == 1 { MAX_RESERVED_ROWS.min(3 * self.fetch_limits().0 as Seq) } else { 0 };
        let lease = self.lease_request(Vec::new(), now);
        self.fetcher.state = FetchState::ReadingAndLeasing { rewinds, expires_at: lease.expires_at };
        let expects_rows = std::mem::take(&mut self.fetcher.expects_rows);
        cx.push(PublisherEffect::ReadAndLease(ReadAndLeaseJob {
            outbox_generation,
            after,
            scope,
            lease,
            open_range_len,
            expects_rows,
        }));
    }

    /// Closes the open lease if it has timed out or low-traffic publishing has ended.
    pub(super) fn maybe_close_open_lease(&mut self, is_up: bool, now: Millis) {
        // The running read may still add rows to the lease.
        if matches!(self.fetcher.state, FetchState::ReadingAndLeasing { .. }) {
            return;
        }
        let keep_open = is_up && self.is_running() && self.fetcher.low_traffic;
        if let Some((token, still_arriving)) = self.leases.close(if keep_open { now } else { Millis::MAX }) {
            self.finish_leased_row(token);
            if keep_open && still_arriving {
                // Lease the next rows before they are inserted.
                self.fetcher.at_end = false;
                self.fetcher.expects_rows = true;
            }
        }
    }

    /// Returns whether a read can start now. If not, no timer is set for rows that are due.
    pub(super) fn may_read(&self, now: Millis) -> bool {
        let is_failing = self.results.is_failing() || self.fetcher.backoff_deadline(now).is_some();
        let awaits_rewind = self.rewinder.waits_until().is_some();
        self.is_running() && self.fetcher.is_idle() && !is_failing && !awaits_rewind && !self.is_full()
    }

    /// Returns whether enough rows are in memory that reading must wait.
    pub(super) fn is_full(&self) -> bool {
        if self.health.probe_size().is_some_and(|size| self.queues.ready_rows() >= size) {
            return true;
        }
        let (rows, bytes) = self.fetch_limits();
        // Keep enough rows to send while the next batch is leased, which may have to wait for a large write of results.
        let prefetch_limit = rows.saturating_mul(3);
        self.queues.ready_rows() >= prefetch_limit
            || self.queues.bytes() >= bytes
            || self.results.buffered_rows() >= prefetch_limit
    }

    /// Returns the maximum number of rows and bytes to lease at a time.
    fn fetch_limits(&self) -> (usize, usize) {
        let settings = &self.settings;
        let batches = self.partitioning.batches_per_fetch;
        // Under a rate limit, leave events unleased until they are nearly due, so that an operator can discard them.
        let (rows, bytes) = self.partitioning.budget(settings.max_rate, ONE_SECOND);
        (settings.batch.saturating_mul(batches).min(rows), settings.batch_bytes.saturating_mul(batches).min(bytes))
    }

    pub(super) fn on_rows_read(&mut self, result: Result<Fenced<ReadOutput>>, cx: &mut StepContext<'_>) {
        let FetchState::Reading { requested, stale, rewinds } = std::mem::take(&mut self.fetcher.state) else {
            return;
        };
        let ReadOutput { outbox_generation, reloaded, requested: rows, ahead } = match result {
            Ok(Fenced::Applied(found)) => found,
            Ok(Fenced::Lost) => return self.stop_fenced(cx),
            Err(error) => {
                cx.report_database_error("cannot read the outbox; retrying", error);
                for key in &stale {
                    self.queues.invalidate(key);
                }
                for requested in &requested {
                    self.queues.request_again(requested, cx.now);
                }
                self.fetcher.at_end = false;
                return self.fetcher.back_off(cx.now);
            }
        };
        self.outbox_generation = outbox_generation;
        for aggregate in reloaded {
            self.on_reloaded(&aggregate);
        }
        let mut to_lease = Vec::new();
        for (requested, row) in requested.iter().zip(rows) {
            match row {
                RowLookup::Gone => {
                    self.queues.admit_requested(requested, None, cx.now);
                }
                RowLookup::Deferred => self.queues.request_again(requested, cx.now),
                RowLookup::Pending(found) => {
                    if self.observe_modification(&found) {
                        self.queues.request_again(requested, cx.now);
                        continue;
                    }
                    if found.may_be_displaced && requested.key.is_none() {
                        self.queues.reorder(&found.event.key);
                    }
                    let admission = self.queues.admit_requested(requested, Some((&found.event, found.blocked)), cx.now);
                    if admission == Admission::Lease {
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

    fn on_reloaded(&mut self, aggregate: &ReloadedAggregate) {
        let ReloadedAggregate { key, blocked_from, seqs, more } = aggregate;
        self.queues.reload(key, *blocked_from, seqs, *more);
        if *more && blocked_from.is_none() {
            self.rewinder.on_overflow(seqs.len());
            if self.rewinder.is_due(self.queues.scheduled_rows()) {
                // A rewind removes only stale queues.
                self.queues.invalidate(key);
            }
        }
    }

    /// Returns whether the row reveals a new modification of its aggregate, and must therefore not be admitted.
    fn observe_modification(&mut self, found: &PendingRow) -> bool {
        let is_modified = self.queues.observe_modification(&found.event, found.modification_id);
        if is_modified {
            self.rewinder.on_modified(found.modification_id);
        }
        is_modified
    }

    /// Offers the rows of a read ahead to the queues, and returns those that should be leased.
    fn admit(&mut self, ahead: ReadAhead, rewinds: u64, now: Millis) -> Vec<PendingRow> {
        if !self.queues.advance_cursor(ahead.cursor, rewinds) {
            // The cursor was rewound during the read. Rows that were dropped earlier may precede these, so everything
            // is read again in order.
            self.fetcher.at_end = false;
            self.fetcher.last_read_admitted_none = true;
            return Vec::new();
        }
        if ahead.more {
            // There is a backlog, so lingering gains nothing.
            self.fetcher.at_end = false;
            self.fetcher.lingers_until = now;
        }
        self.fetcher.low_traffic = !ahead.more && ahead.rows.len() < LOW_TRAFFIC_ROWS;
        self.queues.cover_modifications(ahead.covered_modification);
        let mut rows = ahead.rows;
        rows.retain(|found| {
            let is_modified = self.observe_modification(found);
            if found.may_be_displaced {
                self.queues.observe_displaced(&found.event, found.blocked);
            }
            if is_modified {
                return false;
            }
            let admission = self.queues.admit(&found.event, found.blocked, now);
            if matches!(admission, Admission::Blocked | Admission::Known) {
                self.rewinder.on_wasted_row();
            }
            admission == Admission::Lease
        });
        if !ahead.more {
            self.queues.end_pass();
        }
        self.fetcher.last_read_admitted_none = rows.is_empty();
        rows
    }

    pub(super) fn on_rows_read_and_leased(
        &mut self,
        result: Result<Fenced<ReadAndLeaseOutput>>,
        cx: &mut StepContext<'_>,
    ) {
        let FetchState::ReadingAndLeasing { rewinds, expires_at } = std::mem::take(&mut self.fetcher.state) else {
            return;
        };
        let ReadAndLeaseOutput { outbox_generation, ahead, grant, open_range } = match result {
            Ok(Fenced::Applied(found)) => found,
            Ok(Fenced::Lost) => return self.stop_fenced(cx),
            Err(error) => return self.on_lease_failed(&[], Some(error), cx),
        };
        self.outbox_generation = outbox_generation;
        let Some(mut grant) = grant else { return self.on_lease_failed(&[], None, cx) };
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
        for found in &unleased {
            self.queues.lease_failed(&found.event);
        }
        self.on_lease_granted(leased, &[grant], expires_at);
    }

    fn lease_request(&self, seqs: Vec<Seq>, now: Millis) -> LeaseRequest {
        LeaseRequest {
            epoch: self.epoch,
            publisher: self.index,
            seqs,
            open_range: 0..0,
            now,
            // Measured from before the write, which may have to wait for the lock.
            expires_at: now.saturating_add(self.settings.lease_millis()),
            lower_bound: self.stream.last_seq(),
            stream_created: self.stream.created().to_owned(),
            duplicate_window: millis(self.stream.duplicate_window()),
        }
    }

    fn lease(&mut self, mut rows: Vec<PendingRow>, cx: &mut StepContext<'_>) {
        rows.sort_unstable_by_key(|found| found.event.seq);
        let requests = split_into_leases(&rows, self.settings.batch, self.settings.batch_bytes)
            .map(|rows| self.lease_request(seqs(rows), cx.now))
            .collect();
        cx.push(PublisherEffect::Lease(LeaseJob { outbox_generation: self.outbox_generation, requests }));
        self.fetcher.state =
            FetchState::Leasing { rows, expires_at: cx.now.saturating_add(self.settings.lease_millis()) };
    }

    pub(super) fn on_leased(&mut self, result: Result<Fenced<Option<Vec<LeaseGrant>>>>, cx: &mut StepContext<'_>) {
        let FetchState::Leasing { rows, expires_at } = std::mem::take(&mut self.fetcher.state) else { return };
        match result {
            Ok(Fenced::Applied(Some(grants))) => self.on_lease_granted(rows, &grants, expires_at),
            Ok(Fenced::Applied(None)) => self.on_lease_failed(&rows, None, cx),
            Ok(Fenced::Lost) => self.stop_fenced(cx),
            Err(error) => self.on_lease_failed(&rows, Some(error), cx),
        }
    }

    /// Handles a lease that was not written because publishing is paused or the write failed.
    fn on_lease_failed(&mut self, rows: &[PendingRow], error: Option<StoreError>, cx: &mut StepContext<'_>) {
        if let Some(error) = error {
            cx.report_database_error("cannot lease a batch of events; retrying", error);
        }
        for found in rows {
            self.queues.lease_failed(&found.event);
        }
        if rows.is_empty() {
            // The rows were to be read in the same transaction, so the cursor has not passed them.
            self.fetcher.at_end = false;
        }
        self.fetcher.back_off(cx.now);
    }

    fn on_lease_granted(&mut self, rows: Vec<PendingRow>, grants: &[LeaseGrant], expires_at: Millis) {
        for grant in grants {
            let Some(last) = grant.seqs.last() else { continue };
            self.leases.grant(grant.token, grant.seqs.len(), expires_at, &self.stream);
            self.fetcher.leased_up_to = self.fetcher.leased_up_to.max(*last);
        }
        let mut granted = grants.iter().flat_map(|g| g.seqs.iter().map(move |seq| (*seq, g.token))).peekable();
        let mut to_release = Vec::new();
        for PendingRow { event, .. } in rows {
            if let Some((_, token)) = granted.next_if(|(seq, _)| *seq == event.seq) {
                let lookup = if event.needs_lookup() { LookupState::Needed } else { LookupState::NotNeeded };
                to_release.extend(self.queues.lease_granted(LeasedEvent {
                    event,
                    token,
                    in_doubt_since: None,
                    lookup,
                }));
            } else {
                self.queues.lease_skipped(&event);
            }
        }
        self.release_rows(to_release);
    }
}

/// Returns the `seq` of each row.
fn seqs(rows: &[PendingRow]) -> Vec<Seq> {
    rows.iter().map(|found| found.event.seq).collect()
}

/// Splits rows into chunks of at most `max_rows` rows and `max_bytes` bytes. A larger row gets its own chunk.
fn split_into_leases(rows: &[PendingRow], max_rows: usize, max_bytes: usize) -> impl Iterator<Item = &[PendingRow]> {
    let mut length = 0;
    let mut weight = 0;
    rows.chunk_by(move |last, next| {
        length += 1;
        weight += last.event.approx_size();
        let fits = length < max_rows && weight + next.event.approx_size() <= max_bytes;
        if !fits {
            length = 0;
            weight = 0;
        }
        fits
    })
}
