//! Tracks a publisher's leases: their unfinished rows and their expiry.
//!
//! A lease is renewed when half of its duration has passed. If one expires first, because the process was frozen, or if
//! its lower bound in the database is too high, nothing is sent until a renewal commits.
//!
//! # Open leases
//!
//! At low traffic a lease also reserves the next rows, which do not exist yet. Rows inserted while it is *open* belong
//! to it and can be sent without a write. It closes after [`OPEN_LEASE_IDLE_TIMEOUT`] without a new event, and after
//! half a second at the latest. One transaction then records the results and, if events are still arriving, takes the
//! next lease.

use std::collections::BTreeMap;
use std::ops::Range;
use std::time::Duration;

use crate::publisher::jobs::RenewJob;
use crate::publisher::queues::LeasedEvent;
use crate::publisher::state_machine::{PublisherEffect, PublisherStateMachine, StepContext};
use crate::publisher::stream_position::StreamPosition;
use outboxd_event::{FirstAttempt, Millis, Seq};
use outboxd_store::outbox::lease::LeaseToken;
use outboxd_store::outbox::lease::{Fenced, InDoubtRow, OpenRange};
use outboxd_store::sqlite::error::Result;

/// How long an open lease waits for another event before it closes.
const OPEN_LEASE_IDLE_TIMEOUT: Millis = 150;

/// The leases that a publisher holds.
#[derive(Debug, Default)]
pub(super) struct Leases {
    held: BTreeMap<LeaseToken, Lease>,
    /// Whether a lease has expired or has too high a lower bound. Nothing is sent until a renewal commits.
    needs_renewal: bool,
    /// While a renewal is being written, the earliest previous expiry, which applies until the commit.
    renewal: Option<Millis>,
    /// The open lease. It counts one extra row, so that it cannot finish before it is closed.
    open: Option<OpenLease>,
}

/// A lease that still accepts new rows.
#[derive(Debug)]
struct OpenLease {
    token: LeaseToken,
    open_range: OpenRange,
    closes_at: Millis,
    has_new_rows: bool,
}

/// A lease with unfinished rows.
#[derive(Debug)]
struct Lease {
    outstanding: usize,
    expires_at: Millis,
    /// Events sent under the lease are stored above this sequence, in the stream created at `stream_created`.
    lower_bound: u64,
    stream_created: String,
    duplicate_window: Duration,
}

impl Leases {
    /// Returns whether events may be sent under these leases.
    pub(super) fn are_valid(&self) -> bool {
        !self.needs_renewal
    }

    /// Returns whether a renewal is being written.
    pub(super) fn is_renewing(&self) -> bool {
        self.renewal.is_some()
    }

    /// Adds a new lease with `rows` rows, or adds them to the open lease.
    pub(super) fn grant(&mut self, token: LeaseToken, rows: usize, expires_at: Millis, stream: &StreamPosition) {
        let lease = self.held.entry(token).or_insert_with(|| Lease {
            outstanding: 0,
            expires_at,
            lower_bound: stream.last_seq(),
            stream_created: stream.created().to_owned(),
            duplicate_window: stream.duplicate_window(),
        });
        lease.outstanding += rows;
        lease.expires_at = lease.expires_at.min(expires_at);
    }

    /// Adds a newly granted lease as the open lease.
    pub(super) fn open(
        &mut self,
        token: LeaseToken,
        open_range: OpenRange,
        expires_at: Millis,
        stream: &StreamPosition,
        now: Millis,
    ) {
        self.grant(token, 1, expires_at, stream);
        let closes_at = (now + OPEN_LEASE_IDLE_TIMEOUT).min(open_range.deadline());
        self.open = Some(OpenLease { token, open_range, closes_at, has_new_rows: false });
    }

    /// Restarts the idle timeout after events were added to the open lease.
    pub(super) fn keep_open(&mut self, now: Millis) {
        if let Some(open) = &mut self.open {
            open.closes_at = (now + OPEN_LEASE_IDLE_TIMEOUT).min(open.open_range.deadline());
            open.has_new_rows = true;
        }
    }

    /// Closes the open lease if it is due at `now`. Pass `Millis::MAX` to close it unconditionally.
    ///
    /// Returns its token and whether events kept arriving until the end.
    pub(super) fn close(&mut self, now: Millis) -> Option<(LeaseToken, bool)> {
        let open = self.open.take_if(|open| open.closes_at <= now)?;
        Some((open.token, open.has_new_rows && open.closes_at == open.open_range.deadline()))
    }

    pub(super) fn is_open(&self) -> bool {
        self.open.is_some()
    }

    /// Returns the open lease if it covers all of these rows.
    pub(super) fn open_lease_covering(&self, rows: &Range<Seq>) -> Option<(LeaseToken, OpenRange)> {
        let OpenLease { token, open_range, .. } = self.open.as_ref()?;
        let covers = open_range.seqs.start <= rows.start && rows.end <= open_range.seqs.end;
        covers.then(|| (*token, open_range.clone()))
    }

    pub(super) fn closes_at(&self) -> Option<Millis> {
        self.open.as_ref().map(|open| open.closes_at)
    }

    /// Records that a row of this lease is finished or released. Returns `true` if it was the last, which ends the
    /// lease.
    pub(super) fn finish_row(&mut self, token: LeaseToken) -> bool {
        let Some(lease) = self.held.get_mut(&token) else { return false };
        lease.outstanding = lease.outstanding.saturating_sub(1);
        let is_over = lease.outstanding == 0;
        if is_over {
            self.held.remove(&token);
        }
        is_over
    }

    /// Returns where in the stream to look for a row that may be stored.
    pub(super) fn in_doubt_record(&self, row: &LeasedEvent, stream: &StreamPosition) -> InDoubtRow {
        let lease = self.held.get(&row.token);
        let lower_bound = lease.map(|lease| lease.lower_bound);
        let (lower_bound, stream_created) = match &row.event.in_doubt {
            // The event was sent under an earlier lease. The current bound is lower only if the stream lost messages.
            Some(suspect) => {
                (lower_bound.unwrap_or(u64::MAX).min(suspect.lower_bound), suspect.stream_created.as_str())
            }
            None => (lower_bound.unwrap_or(0), lease.map_or(stream.created(), |lease| &lease.stream_created)),
        };
        InDoubtRow { seq: row.event.seq, lower_bound, stream_created: stream_created.to_owned() }
    }

    /// Returns the first attempt of a row that was sent at `sent_at`, if it is known.
    pub(super) fn first_attempt(&self, row: &LeasedEvent, sent_at: Millis) -> Option<FirstAttempt> {
        if row.event.needs_lookup() || row.in_doubt_since.is_some() {
            return row.event.first_attempt();
        }
        let Lease { lower_bound, duplicate_window, .. } = *self.held.get(&row.token)?;
        Some(FirstAttempt { at: sent_at, lower_bound, duplicate_window })
    }

    /// Handles a stream that lost messages and now ends at `last_seq`.
    ///
    /// Resent events could be stored below the current lower bounds, so nothing is sent until a renewal has reduced the
    /// bounds in the database too.
    pub(super) fn reduce_lower_bounds(&mut self, last_seq: u64) {
        for lease in self.held.values_mut() {
            lease.lower_bound = lease.lower_bound.min(last_seq);
            lease.expires_at = 0;
        }
        self.needs_renewal |= !self.held.is_empty();
    }

    /// Checks whether a lease has expired. While a renewal is being written, the previous expiry applies.
    fn check_expiry(&mut self, now: Millis) {
        match self.renewal.or_else(|| self.earliest_expiry()) {
            Some(until) => self.needs_renewal |= until <= now,
            // No lease is left to renew.
            None => self.needs_renewal = false,
        }
    }

    fn earliest_expiry(&self) -> Option<Millis> {
        self.held.values().map(|lease| lease.expires_at).min()
    }

    /// Starts extending all leases to `duration` from now, if any is half expired. Returns their tokens.
    pub(super) fn start_renewal(&mut self, now: Millis, duration: Millis) -> Option<Vec<LeaseToken>> {
        if self.next_renewal(duration).is_none_or(|due| due > now) {
            return None;
        }
        self.renewal = self.earliest_expiry();
        for lease in self.held.values_mut() {
            lease.expires_at = now.saturating_add(duration);
        }
        Some(self.tokens())
    }

    /// Returns when the first lease is half expired, or `None` while a renewal is being written.
    pub(super) fn next_renewal(&self, duration: Millis) -> Option<Millis> {
        if self.is_renewing() {
            return None;
        }
        self.earliest_expiry().map(|expiry| expiry - duration / 2)
    }

    pub(super) fn renewal_committed(&mut self) {
        self.needs_renewal = false;
        self.renewal = None;
    }

    /// Restores the previous expiry after a failed renewal.
    pub(super) fn renewal_failed(&mut self) {
        let until = self.renewal.take().unwrap_or(0);
        // If a lease has expired, make the next renewal due immediately.
        self.shift_deadlines(0, if self.needs_renewal { 0 } else { until });
    }

    /// Moves all deadlines back by `by` and caps them at `until`, after the clock jumped backwards.
    pub(super) fn shift_deadlines(&mut self, by: Millis, until: Millis) {
        let deadlines = self.held.values_mut().map(|lease| &mut lease.expires_at);
        let open = self.open.as_mut().map(|open| &mut open.closes_at);
        for expiry in deadlines.chain(&mut self.renewal).chain(open) {
            *expiry = (*expiry - by).min(until);
        }
    }

    /// Returns the tokens of all leases in ascending order.
    pub(super) fn tokens(&self) -> Vec<LeaseToken> {
        self.held.keys().copied().collect()
    }
}

impl PublisherStateMachine {
    /// Renews the leases when they are half expired, unless the publisher is backing off after a database error.
    pub(super) fn renew_leases(&mut self, cx: &mut StepContext<'_>) {
        self.leases.check_expiry(cx.now);
        if self.fetcher.backoff_deadline(cx.now).is_some() {
            return;
        }
        if let Some(tokens) = self.leases.start_renewal(cx.now, self.settings.lease_millis()) {
            let expires_at = cx.now.saturating_add(self.settings.lease_millis());
            let last_stream_seq = self.stream.last_seq();
            cx.push(PublisherEffect::Renew(RenewJob { epoch: self.epoch, tokens, expires_at, last_stream_seq }));
        }
    }

    pub(super) fn on_renewed(&mut self, result: Result<Fenced<()>>, cx: &mut StepContext<'_>) {
        match result {
            Ok(Fenced::Applied(())) => self.leases.renewal_committed(),
            Ok(Fenced::Lost) => self.stop_fenced(cx),
            Err(error) => {
                cx.report_database_error("cannot renew leases; retrying", error);
                self.fetcher.back_off(cx.now);
                self.leases.renewal_failed();
            }
        }
    }

    /// Releases all rows that are not in flight. In-flight rows are released later if they need to be resent.
    ///
    /// Rows kept in memory could be sent long after an operator paused publishing or discarded them. During a pause or
    /// an outage they therefore exist only in the database, and are read and leased again afterwards.
    pub(super) fn release_ready_rows(&mut self) {
        if self.queues.ready_rows() > 0 {
            let (in_doubt, unsent) = self.queues.release_all();
            for row in in_doubt.iter().filter(|row| row.in_doubt_since.is_some()) {
                self.results.notify_on_commit(self.queues.queue_key(&row.event), 1);
            }
            self.release_rows(in_doubt.into_iter().chain(unsent));
        }
    }

    /// Drops leased rows from memory, and marks those that are in doubt in the database.
    pub(super) fn release_rows(&mut self, rows: impl IntoIterator<Item = LeasedEvent>) {
        for row in rows {
            if row.in_doubt_since.is_some() {
                self.results.add_in_doubt(self.leases.in_doubt_record(&row, &self.stream));
            }
            self.finish_leased_row(row.token);
        }
    }

    pub(super) fn finish_leased_row(&mut self, token: LeaseToken) {
        if self.leases.finish_row(token) {
            self.results.finish_lease(token);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const T: Millis = 1_000_000;
    const DURATION: Millis = 30_000;

    fn two_leases() -> Leases {
        let mut leases = Leases::default();
        leases.grant(4, 2, T + DURATION, &StreamPosition::default());
        leases.grant(3, 1, T + DURATION + 5, &StreamPosition::default());
        leases
    }

    #[test]
    fn lease_ends_with_its_last_row() {
        let mut leases = two_leases();
        assert_eq!([4, 4, 4, 9].map(|token| leases.finish_row(token)), [false, true, false, false]);
        assert_eq!(leases.tokens(), [3]);
    }

    #[test]
    fn open_lease_closes_when_idle_or_after_half_a_second() {
        let open = |leased_at, joined: &[Millis]| {
            let mut leases = two_leases();
            let open_range = OpenRange { seqs: 4..9, leased_at };
            leases.open(4, open_range, T + DURATION, &StreamPosition::default(), T);
            joined.iter().for_each(|at| leases.keep_open(*at));
            let closes_at = leases.closes_at().unwrap();
            assert_eq!(leases.close(closes_at - 1), None);
            (closes_at - T, leases.close(closes_at))
        };
        assert_eq!(open(T, &[]), (150, Some((4, false))));
        assert_eq!(open(T, &[T + 100]), (250, Some((4, false))));
        assert_eq!(open(T, &[T + 100, T + 400]), (500, Some((4, true))), "events are still arriving");
        // Otherwise an idle daemon with slow writes would keep taking new leases forever.
        assert_eq!(open(T - 600, &[]), (-100, Some((4, false))));
    }

    #[test]
    fn leases_are_renewed_at_half_time_and_stay_valid() {
        let mut leases = two_leases();
        assert_eq!(leases.start_renewal(T + DURATION / 2 - 1, DURATION), None);
        assert_eq!(leases.start_renewal(T + DURATION / 2, DURATION), Some(vec![3, 4]));
        assert!(leases.are_valid() && leases.is_renewing());
        assert_eq!(leases.start_renewal(T + 10 * DURATION, DURATION), None, "one renewal at a time");
        leases.renewal_committed();
        assert!(leases.are_valid() && !leases.is_renewing());
    }

    #[test]
    fn expired_lease_is_invalid_until_its_renewal_commits() {
        let mut leases = two_leases();
        leases.check_expiry(T + DURATION);
        assert!(leases.start_renewal(T + DURATION, DURATION).is_some());
        assert!(!leases.are_valid());
        leases.renewal_failed();
        assert!(!leases.are_valid() && !leases.is_renewing());
        assert!(leases.start_renewal(T + DURATION + 1, DURATION).is_some(), "the renewal is retried immediately");
        assert!(!leases.are_valid());
        leases.renewal_committed();
        assert!(leases.are_valid());
    }

    #[test]
    fn lease_that_expires_during_a_renewal_is_invalid() {
        for is_renewed in [true, false] {
            let mut leases = two_leases();
            assert!(leases.start_renewal(T + DURATION / 2, DURATION).is_some());
            leases.check_expiry(T + DURATION - 1);
            assert!(leases.are_valid());
            if is_renewed {
                leases.check_expiry(T + DURATION);
                assert!(!leases.are_valid() && leases.is_renewing());
                leases.renewal_committed();
            } else {
                leases.renewal_failed();
                leases.check_expiry(T + DURATION);
            }
            assert_eq!(leases.are_valid(), is_renewed);
        }
    }

    #[test]
    fn reducing_lower_bounds_during_a_renewal_requires_another() {
        let mut leases = two_leases();
        assert!(leases.start_renewal(T + DURATION / 2, DURATION).is_some());
        leases.reduce_lower_bounds(0);
        assert!(!leases.are_valid() && leases.is_renewing());
        // This renewal still used the old last sequence.
        leases.renewal_committed();
        leases.check_expiry(T + DURATION / 2);
        assert!(leases.start_renewal(T + DURATION / 2, DURATION).is_some());
        assert!(!leases.are_valid());
    }
}
