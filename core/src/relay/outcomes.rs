//! Applies the results of publish requests and lookups.
//!
//! Stored events are passed to the result buffer. For all other results, [`next_action`] chooses what to do, and this
//! module does it: record a retry or failure, park the aggregate, or resend the events.

use std::time::Duration;

use crate::event::{AggregateKey, Millis, PendingEvent, Seq};
use crate::outbox::lease::{Settlement, Unknown};
use crate::relay::decide::{self, Attempt, Class, Decision, Duplicate, Outcome, Verdict};
use crate::relay::flights::{SHORTEST_RUN, fates};
use crate::relay::happening::{Because, Happening};
use crate::relay::health::Turn;
use crate::relay::lanes::{Doubt, Flight, Row, Rows, Ticket, Trip};
use crate::relay::machine::{Effect, Machine, Moment};
use crate::relay::pace;
use crate::relay::rules::millis;
use crate::relay::stream::{Found, Link, Report, Unreadable, Whereabouts};

impl Machine {
    pub(super) fn on_reports(&mut self, completions: Vec<Report>, cx: &mut Moment<'_>) {
        // Under a rate limit, throughput says nothing about the broker's speed.
        let busy = self.rules.max_rate.is_none() && self.lanes.in_flight() + self.lanes.ready_rows() >= SHORTEST_RUN;
        let (mut singles, mut batched) = (0, 0);
        for completion in completions {
            let members = self.batches.land(completion.ticket);
            if let Some(request) = self.lanes.flight(completion.ticket)
                && matches!(completion.outcome, Outcome::Stored { .. } | Outcome::Unknown { .. })
            {
                let batch_len = members.iter().flatten().map(|(_, length)| length).sum();
                self.pace.landed(request.rows.len().max(batch_len), request.sent_at, cx.now);
            }
            match members {
                None => singles += self.on_fate(completion.ticket, completion.outcome, &completion.stream, cx),
                Some(members) => {
                    for (request_id, result) in fates(&members, &completion.outcome) {
                        batched += self.on_fate(request_id, result, &completion.stream, cx);
                    }
                }
            }
        }
        if self.pace.acked(singles, batched, busy, cx.now) {
            let atomic = cx.link.topology().is_some_and(|capabilities| capabilities.atomic);
            cx.tell(Happening::PathChanged { path: pace::path(atomic, self.pace.together()) });
        }
    }

    /// Applies the result of one request. Returns the number of events stored.
    fn on_fate(&mut self, request_id: Ticket, result: Outcome, stream: &str, cx: &mut Moment<'_>) -> usize {
        let Some(request) = self.lanes.land(request_id) else { return 0 };
        let (events, sent_at) = (request.rows.len(), request.sent_at);
        if let Outcome::Stored { stream_seq, duplicate } = result {
            self.settler.settle_in(stream, self.terms(cx));
            self.stream.stored(stream, stream_seq);
            let rows = self.on_stored(request, stream_seq, duplicate, cx);
            cx.tell(Happening::Landed { outcome: result, events, sent_at, rows });
            return events;
        }
        let rows = if cx.traced { request.rows.clone() } else { Rows::new() };
        cx.tell(Happening::Landed { outcome: result.clone(), events, sent_at, rows });
        self.on_trouble(request, &result, cx);
        0
    }

    /// Marks the events of a request as published. `last_seq` belongs to the last event, and the others directly
    /// precede it.
    fn on_stored(&mut self, request: Flight, last_seq: u64, duplicate: Duplicate, cx: &mut Moment<'_>) -> Rows {
        cx.acked();
        let Flight { lane: key, rows, .. } = request;
        let first = last_seq.saturating_sub(rows.len() as u64 - 1);
        for (row, stream_seq) in rows.iter().zip(first..) {
            self.settle(row, Verdict::Published { stream_seq, note: duplicate.note(last_seq) });
        }
        self.lanes.published(&key, rows.len());
        self.settler.expect(key, rows.len());
        rows
    }

    /// Buffers the update of a leased row.
    fn settle(&mut self, row: &Row, update: Verdict) {
        let suspect = row.event.suspect.is_some() || row.event.replay > 0;
        self.settler.add(Settlement { token: row.token, seq: row.event.seq, verdict: update, suspect });
        self.done_with(row.token);
    }

    /// Handles every result other than `Stored`.
    fn on_trouble(&mut self, mut request: Flight, result: &Outcome, cx: &mut Moment<'_>) {
        let is_row_fault = matches!(result, Outcome::Refused { class: Class::Row | Class::Counted, .. });
        if request.rows.len() > 1 && (is_row_fault || matches!(result, Outcome::Collision { .. })) {
            // Sending the events individually shows which one is at fault.
            return self.unbundle(request);
        }
        let Some(head) = request.rows.first() else { return };
        let PendingEvent { seq, attempt_count: attempts, failing_since, .. } = *head.event;
        let times_parked = self.lanes.parked_before(&request.lane);
        let history = Attempt { attempts_before: attempts, failing_since, parked_before: times_parked };
        let action = decide::decide(result, history, &self.rules.retry, cx.now, cx.draw());
        cx.tell(Happening::Decided { seq, decision: action.clone() });
        if matches!(action, Decision::Park { unknown: true, .. } | Decision::AwaitLink { unknown: true, .. }) {
            // Keep an earlier time if the row was already in doubt.
            for row in &mut request.rows {
                row.unknown_since.get_or_insert(request.sent_at);
            }
        }
        match action {
            Decision::Settle(update) => self.on_verdict(&request, update, result, cx),
            Decision::Park { delay, reason, .. } => {
                if times_parked == 0 {
                    self.health.refused(&reason, cx.now);
                }
                self.park(&request.lane, request.rows, delay, cx.now, &reason);
            }
            Decision::AwaitLink { unknown: in_doubt, reason } => self.await_link(request, in_doubt, &reason, cx),
            Decision::Unbundle => self.unbundle(request),
        }
    }

    fn unbundle(&mut self, request: Flight) {
        if let Some(last) = request.rows.last() {
            self.lanes.one_by_one(&request.lane, last.event.seq);
        }
        self.lanes.put_back(&request.lane, request.rows);
    }

    /// Handles an outage or a missing reply.
    ///
    /// Rows that may be stored are released, so that they do not occupy memory while they wait. They are looked up
    /// before they are resent.
    fn await_link(&mut self, request: Flight, in_doubt: bool, reason: &str, cx: &mut Moment<'_>) {
        let Flight { lane: key, rows, sent_at, over: generation, .. } = request;
        if !in_doubt && matches!(cx.link, Link::Up { generation: current, .. } if *current != generation) {
            // The request was meant for the previous connection, so its failure says nothing about this one.
            return self.lanes.put_back(&key, rows);
        }
        let is_up = cx.link.topology().is_some();
        if is_up {
            // The connection is up, so only the stream's state can explain the failure.
            cx.push(Effect::LookAtStream);
        }
        // A timeout is attributed to the subject, not the broker, if other requests have been acked since or the
        // aggregate was parked before.
        if !in_doubt || (cx.last_ack <= sent_at && self.lanes.parked_before(&key) == 0) {
            // A connection that is not up reports its own error.
            self.health.stall(if is_up { reason } else { "" }, cx.now);
        }
        if in_doubt && cx.link.is_connected() {
            self.park_unanswered(&key, rows, reason, cx);
        } else {
            self.lanes.put_back(&key, rows);
        }
    }

    /// Parks an aggregate whose request got no reply, with the same backoff as for a rejection.
    fn park_unanswered(&mut self, key: &AggregateKey, rows: Rows, reason: &str, cx: &mut Moment<'_>) {
        let delay = self.rules.retry.wait_when_parked(self.lanes.parked_before(key), cx.draw());
        self.park(key, rows, delay, cx.now, reason);
    }

    /// Parks an aggregate and releases its rows. This does not count as an attempt.
    fn park(&mut self, key: &AggregateKey, rows: Rows, delay: Duration, now: Millis, reason: &str) {
        let to_release = self.lanes.park(key, rows, now.saturating_add(millis(delay)), now, reason);
        self.settler.expect(key.clone(), to_release.iter().filter(|row| row.unknown_since.is_some()).count());
        self.give_back(to_release);
    }

    /// Records a retry or permanent failure for a single event that was not stored.
    fn on_verdict(&mut self, request: &Flight, update: Verdict, result: &Outcome, cx: &mut Moment<'_>) {
        let Some(row) = request.rows.first() else { return };
        let seq = row.event.seq;
        if row.unknown_since.is_some() || row.doubt != Doubt::No {
            // An earlier attempt may be stored in this stream or the previous one, so a resend needs a lookup first.
            self.settler.doubt(self.leases.unknown(row, &self.stream));
        }
        if let Outcome::Collision { stream_seq, .. } = result {
            // Without a lookup, a retry after the duplicate window would store a second message with this ID.
            self.settler.doubt(self.stands_at(seq, *stream_seq));
        }
        if let Verdict::Failed { reason } = &update {
            let cause = match result {
                Outcome::Collision { .. } => Because::Collision,
                Outcome::Refused { class: Class::Row, .. } => Because::Row,
                _ => Because::Exhausted,
            };
            let event_id = row.event.event_id.clone();
            cx.tell(Happening::Withdrawn { seq, event_id, reason: reason.clone(), because: cause });
        }
        self.settle_head(&request.lane, row, update, cx.now);
    }

    /// Buffers the update of a queue's head that was not stored, and releases the rows that must wait for it.
    pub(super) fn settle_head(&mut self, key: &AggregateKey, head: &Row, update: Verdict, now: Millis) {
        let to_release = match update {
            Verdict::RetryAt { available_at, .. } => self.lanes.retry(key, head.event.seq, available_at),
            Verdict::Failed { .. } => self.lanes.failed(key, head.event.seq, now),
            Verdict::Published { .. } => Vec::new(),
        };
        self.settle(head, update);
        self.settler.expect(key.clone(), 1);
        self.give_back(to_release);
    }

    /// Returns an in-doubt record that makes the next lookup of row `seq` start at `stream_seq`.
    pub(super) fn stands_at(&self, seq: Seq, stream_seq: u64) -> Unknown {
        Unknown { seq, floor: stream_seq.saturating_sub(1), stream_created: self.stream.created().to_owned() }
    }

    pub(super) fn on_found(
        &mut self,
        groups: Vec<(Ticket, usize)>,
        response: Result<Found, Unreadable>,
        cx: &mut Moment<'_>,
    ) {
        let Found { stream, places: results } = match response {
            Ok(response) => response,
            Err(error) => {
                let reason = error.to_string();
                for (request_id, _) in groups {
                    if let Some(Flight { lane: key, rows, .. }) = self.lanes.land(request_id) {
                        self.park_unanswered(&key, rows, &reason, cx);
                    }
                }
                return cx.tell(Happening::StreamUnreadable { reason });
            }
        };
        self.settler.settle_in(&stream, self.terms(cx));
        if self.health.is_stalled() {
            // The stream is readable, so probe immediately whether it accepts messages too.
            self.health.hurry(cx.now);
        }
        let mut results = results.into_iter();
        for (request_id, rows) in groups {
            let row_results: Vec<Whereabouts> = results.by_ref().take(rows).collect();
            if let Some(request) = self.lanes.land(request_id) {
                self.on_whereabouts(request, row_results, cx);
            }
        }
    }

    fn on_whereabouts(&mut self, request: Flight, row_results: Vec<Whereabouts>, cx: &mut Moment<'_>) {
        let Flight { lane: key, rows, over: generation, sent_at, .. } = request;
        let (mut missing, mut stored) = (Rows::new(), 0);
        let mut rows = rows.into_iter().zip(row_results);
        for (mut row, row_result) in rows.by_ref() {
            match row_result {
                Whereabouts::Stored { stream_seq } => {
                    // Treat this like an ack. The stream accepted this event, so it may accept others.
                    cx.acked();
                    self.settle(&row, Verdict::Published { stream_seq, note: None });
                    cx.tell(Happening::FoundStored { created: row.event.created, stream_seq });
                    stored += 1;
                }
                Whereabouts::Missing => {
                    // The earlier attempt may still be in transit. Dating the doubt from the start of the lookup causes
                    // one more lookup if this one took long.
                    let is_repeat = row.doubt == Doubt::DispelledOver(generation);
                    (row.doubt, row.unknown_since) =
                        (Doubt::DispelledOver(generation), Some(if is_repeat { cx.now } else { sent_at }));
                    missing.push(row);
                }
                Whereabouts::Differs { stream_seq, detail } if missing.is_empty() => {
                    let rest: Rows = rows.map(|(row, _)| row).collect();
                    // Requeue these first, because the calls below could remove an empty queue.
                    if !rest.is_empty() {
                        self.lanes.put_back(&key, rest);
                    }
                    self.found_stored(&key, stored);
                    let rows = Rows::from([row]);
                    let single = Flight { lane: key, rows, sent_at: cx.now, over: generation, trip: Trip::Unbatched };
                    return self.on_trouble(single, &Outcome::Collision { stream_seq, detail }, cx);
                }
                // Handle this collision after the missing events before it have been resent.
                Whereabouts::Differs { .. } => missing.push(row),
            }
        }
        self.found_stored(&key, stored);
        self.lanes.put_back(&key, missing);
    }

    fn found_stored(&mut self, key: &AggregateKey, rows: usize) {
        if rows > 0 {
            self.lanes.published(key, rows);
            self.settler.expect(key.clone(), rows);
        }
    }

    /// Unparks the aggregates that may be retried now. Returns `true` if a stalled publisher may send a probe.
    pub(super) fn unpark(&mut self, cx: &mut Moment<'_>) -> bool {
        // Retry every parked aggregate within the maximum backoff, however many there are.
        let max_interval = millis(self.rules.retry.backoff.ceiling(u32::MAX)) / self.lanes.parked().max(1) as Millis;
        match self.health.turn(cx.last_ack, max_interval, cx.now) {
            Turn::Free => self.lanes.unpark(cx.now, usize::MAX),
            Turn::Over { told: reported } => {
                if reported {
                    cx.tell(Happening::AckedAgain);
                }
                self.lanes.unpark_all();
            }
            Turn::Probe(reason) => {
                if let Some(reason) = reason {
                    cx.tell(Happening::NothingAcked { reason });
                }
                // A stalled publisher prefers to probe with an event that is already in memory.
                if !self.health.is_stalled() || self.lanes.ready_rows() == 0 {
                    self.lanes.unpark(Millis::MAX, 1);
                }
                return true;
            }
            Turn::Rest => {}
        }
        false
    }
}
