//! From the stream back to the outbox: what the fate of a flight means for its rows.
//!
//! [`decide`] says it for one row, from its [`Outcome`] to a [`Decision`]. Here that is carried out: a verdict for the
//! settler, an aggregate that waits for its subject, a doubt that is looked into before the row is sent again.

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
    pub(super) fn on_reports(&mut self, reports: Vec<Report>, at: &mut Moment<'_>) {
        // where a rate is set, what waits says nothing about the stream
        let busy = self.rules.max_rate.is_none() && self.lanes.in_flight() + self.lanes.ready_rows() >= SHORTEST_RUN;
        let (mut singles, mut batched) = (0, 0);
        for report in reports {
            let members = self.batches.land(report.ticket);
            if let Some(flight) = self.lanes.flight(report.ticket)
                && matches!(report.outcome, Outcome::Stored { .. } | Outcome::Unknown { .. })
            {
                let together = members.iter().flatten().map(|(_, length)| length).sum();
                self.pace.landed(flight.rows.len().max(together), flight.sent_at, at.now);
            }
            match members {
                None => singles += self.on_fate(report.ticket, report.outcome, &report.stream, at),
                Some(members) => {
                    for (ticket, outcome) in fates(&members, &report.outcome) {
                        batched += self.on_fate(ticket, outcome, &report.stream, at);
                    }
                }
            }
        }
        if self.pace.acked(singles, batched, busy, at.now) {
            let atomic = at.link.topology().is_some_and(|topology| topology.atomic);
            at.tell(Happening::PathChanged { path: pace::path(atomic, self.pace.together()) });
        }
    }

    /// The fate of one flight; how many of its events were stored.
    fn on_fate(&mut self, ticket: Ticket, outcome: Outcome, stream: &str, at: &mut Moment<'_>) -> usize {
        let Some(flight) = self.lanes.land(ticket) else { return 0 };
        let (events, sent_at) = (flight.rows.len(), flight.sent_at);
        if let Outcome::Stored { stream_seq, duplicate } = outcome {
            self.settler.settle_in(stream, self.terms(at));
            self.stream.stored(stream, stream_seq);
            let rows = self.on_stored(flight, stream_seq, duplicate, at);
            at.tell(Happening::Landed { outcome, events, sent_at, rows });
            return events;
        }
        let rows = if at.traced { flight.rows.clone() } else { Rows::new() };
        at.tell(Happening::Landed { outcome: outcome.clone(), events, sent_at, rows });
        self.on_trouble(flight, &outcome, at);
        0
    }

    /// `last`: the sequence of its last event; the others precede it without a gap.
    fn on_stored(&mut self, flight: Flight, last: u64, duplicate: Duplicate, at: &mut Moment<'_>) -> Rows {
        at.acked();
        let Flight { lane, rows, .. } = flight;
        let first = last.saturating_sub(rows.len() as u64 - 1);
        for (row, stream_seq) in rows.iter().zip(first..) {
            self.settle(row, Verdict::Published { stream_seq, note: duplicate.note(last) });
        }
        self.lanes.published(&lane, rows.len());
        self.settler.expect(lane, rows.len());
        rows
    }

    /// A verdict on a row, under its lease.
    fn settle(&mut self, row: &Row, verdict: Verdict) {
        let suspect = row.event.suspect.is_some() || row.event.replay > 0;
        self.settler.add(Settlement { token: row.token, seq: row.event.seq, verdict, suspect });
        self.done_with(row.token);
    }

    fn on_trouble(&mut self, mut flight: Flight, outcome: &Outcome, at: &mut Moment<'_>) {
        let is_row_fault = matches!(outcome, Outcome::Refused { class: Class::Row | Class::Counted, .. });
        if flight.rows.len() > 1 && (is_row_fault || matches!(outcome, Outcome::Collision { .. })) {
            // which one of the run it was shows when they go out one by one
            return self.unbundle(flight);
        }
        let Some(head) = flight.rows.first() else { return };
        let PendingEvent { seq, attempt_count: attempts_before, failing_since, .. } = *head.event;
        let parked_before = self.lanes.parked_before(&flight.lane);
        let facts = Attempt { attempts_before, failing_since, parked_before };
        let decision = decide::decide(outcome, facts, &self.rules.retry, at.now, at.draw());
        at.tell(Happening::Decided { seq, decision: decision.clone() });
        if matches!(decision, Decision::Park { unknown: true, .. } | Decision::AwaitLink { unknown: true, .. }) {
            // nobody knows the fate of these rows since they were sent, or longer
            for row in &mut flight.rows {
                row.unknown_since.get_or_insert(flight.sent_at);
            }
        }
        match decision {
            Decision::Settle(verdict) => self.on_verdict(&flight, verdict, outcome, at),
            Decision::Park { delay, reason, .. } => {
                if parked_before == 0 {
                    self.health.refused(&reason, at.now);
                }
                self.park(&flight.lane, flight.rows, delay, at.now, &reason);
            }
            Decision::AwaitLink { unknown, reason } => self.await_link(flight, unknown, &reason, at),
            Decision::Unbundle => self.unbundle(flight),
        }
    }

    fn unbundle(&mut self, flight: Flight) {
        if let Some(last) = flight.rows.last() {
            self.lanes.one_by_one(&flight.lane, last.event.seq);
        }
        self.lanes.put_back(&flight.lane, flight.rows);
    }

    /// The link is at fault, or nobody answers. What may be stored is given back, so that it takes no room from the others
    /// while it waits; it is looked for before it is sent again.
    fn await_link(&mut self, flight: Flight, unknown: bool, reason: &str, at: &mut Moment<'_>) {
        let Flight { lane, rows, sent_at, over, .. } = flight;
        if !unknown && matches!(at.link, Link::Up { generation, .. } if *generation != over) {
            // it was for the connection before, which says nothing about this one
            return self.lanes.put_back(&lane, rows);
        }
        let up = at.link.topology().is_some();
        if up {
            // the link says that it works: only the stream itself can tell what is wrong
            at.push(Effect::LookAtStream);
        }
        // where others were acked since, or this aggregate was parked before, it is this subject
        if !unknown || (at.last_ack <= sent_at && self.lanes.parked_before(&lane) == 0) {
            // what is wrong with a link that is not up is told there
            self.health.stall(if up { reason } else { "" }, at.now);
        }
        if unknown && at.link.is_connected() {
            self.park_unanswered(&lane, rows, reason, at);
        } else {
            self.lanes.put_back(&lane, rows);
        }
    }

    /// The aggregate gets no answer, and waits as if it were refused.
    fn park_unanswered(&mut self, lane: &AggregateKey, rows: Rows, reason: &str, at: &mut Moment<'_>) {
        let delay = self.rules.retry.wait_when_parked(self.lanes.parked_before(lane), at.draw());
        self.park(lane, rows, delay, at.now, reason);
    }

    /// The aggregate waits for its subject, not counted; its rows are given back.
    fn park(&mut self, lane: &AggregateKey, rows: Rows, delay: Duration, now: Millis, reason: &str) {
        let back = self.lanes.park(lane, rows, now.saturating_add(millis(delay)), now, reason);
        self.settler.expect(lane.clone(), back.iter().filter(|row| row.unknown_since.is_some()).count());
        self.give_back(back);
    }

    /// The verdict on a single row that was not stored.
    fn on_verdict(&mut self, flight: &Flight, verdict: Verdict, outcome: &Outcome, at: &mut Moment<'_>) {
        let Some(row) = flight.rows.first() else { return };
        let seq = row.event.seq;
        if row.unknown_since.is_some() || row.doubt != Doubt::No {
            // an earlier try may be stored, here or in the stream of before: whoever sends it again looks first
            self.settler.doubt(self.leases.unknown(row, &self.stream));
        }
        if let Outcome::Collision { stream_seq, .. } = outcome {
            // once the stream has forgotten the id it would store a second message under it
            self.settler.doubt(self.stands_at(seq, *stream_seq));
        }
        if let Verdict::Failed { reason } = &verdict {
            let because = match outcome {
                Outcome::Collision { .. } => Because::Collision,
                Outcome::Refused { class: Class::Row, .. } => Because::Row,
                _ => Because::Exhausted,
            };
            let event_id = row.event.event_id.clone();
            at.tell(Happening::Withdrawn { seq, event_id, reason: reason.clone(), because });
        }
        self.settle_head(&flight.lane, row, verdict, at.now);
    }

    /// Settles the head of a lane that was not stored, and gives back what has to wait behind it.
    pub(super) fn settle_head(&mut self, lane: &AggregateKey, head: &Row, verdict: Verdict, now: Millis) {
        let back = match verdict {
            Verdict::RetryAt { available_at, .. } => self.lanes.retry(lane, head.event.seq, available_at),
            Verdict::Failed { .. } => self.lanes.failed(lane, head.event.seq, now),
            Verdict::Published { .. } => Vec::new(),
        };
        self.settle(head, verdict);
        self.settler.expect(lane.clone(), 1);
        self.give_back(back);
    }

    /// Where an event is to be looked for of which the stream has a message at this sequence.
    pub(super) fn stands_at(&self, seq: Seq, stream_seq: u64) -> Unknown {
        Unknown { seq, floor: stream_seq.saturating_sub(1), stream_created: self.stream.created().to_owned() }
    }

    pub(super) fn on_found(
        &mut self,
        asked: Vec<(Ticket, usize)>,
        found: Result<Found, Unreadable>,
        at: &mut Moment<'_>,
    ) {
        let Found { stream, places } = match found {
            Ok(found) => found,
            Err(unreadable) => {
                let reason = unreadable.to_string();
                for (ticket, _) in asked {
                    if let Some(Flight { lane, rows, .. }) = self.lanes.land(ticket) {
                        self.park_unanswered(&lane, rows, &reason, at);
                    }
                }
                return at.tell(Happening::StreamUnreadable { reason });
            }
        };
        self.settler.settle_in(&stream, self.terms(at));
        if self.health.is_stalled() {
            // the stream can be read: whether it takes anything is tried at once
            self.health.hurry(at.now);
        }
        let mut places = places.into_iter();
        for (ticket, rows) in asked {
            let answers: Vec<Whereabouts> = places.by_ref().take(rows).collect();
            if let Some(flight) = self.lanes.land(ticket) {
                self.on_whereabouts(flight, answers, at);
            }
        }
    }

    fn on_whereabouts(&mut self, flight: Flight, answers: Vec<Whereabouts>, at: &mut Moment<'_>) {
        let Flight { lane, rows, over, sent_at, .. } = flight;
        let (mut missing, mut stored) = (Rows::new(), 0);
        let mut rows = rows.into_iter().zip(answers);
        for (mut row, answer) in rows.by_ref() {
            match answer {
                Whereabouts::Stored { stream_seq } => {
                    // the stream took it: perhaps it takes others too
                    at.acked();
                    self.settle(&row, Verdict::Published { stream_seq, note: None });
                    at.tell(Happening::FoundStored { created: row.event.created, stream_seq });
                    stored += 1;
                }
                Whereabouts::Missing => {
                    // what was sent before may still be on its way: where the answer took long, it is looked for once more
                    let again = row.doubt == Doubt::DispelledOver(over);
                    (row.doubt, row.unknown_since) =
                        (Doubt::DispelledOver(over), Some(if again { at.now } else { sent_at }));
                    missing.push(row);
                }
                Whereabouts::Differs { stream_seq, detail } if missing.is_empty() => {
                    let rest: Rows = rows.map(|(row, _)| row).collect();
                    // before anything that could end the lane
                    if !rest.is_empty() {
                        self.lanes.put_back(&lane, rest);
                    }
                    self.found_stored(&lane, stored);
                    let rows = Rows::from([row]);
                    let single = Flight { lane, rows, sent_at: at.now, over, trip: Trip::Unbatched };
                    return self.on_trouble(single, &Outcome::Collision { stream_seq, detail }, at);
                }
                // its turn comes after those that are sent again
                Whereabouts::Differs { .. } => missing.push(row),
            }
        }
        self.found_stored(&lane, stored);
        self.lanes.put_back(&lane, missing);
    }

    fn found_stored(&mut self, lane: &AggregateKey, rows: usize) {
        if rows > 0 {
            self.lanes.published(lane, rows);
            self.settler.expect(lane.clone(), rows);
        }
    }

    /// Parked aggregates whose turn has come are free again. True where a stalled publisher may send a probe.
    pub(super) fn unpark(&mut self, at: &mut Moment<'_>) -> bool {
        // each has its turn within the longest backoff, however many they are
        let rarest = millis(self.rules.retry.backoff.ceiling(u32::MAX)) / self.lanes.parked().max(1) as Millis;
        match self.health.turn(at.last_ack, rarest, at.now) {
            Turn::Free => self.lanes.unpark(at.now, usize::MAX),
            Turn::Over { told } => {
                if told {
                    at.tell(Happening::AckedAgain);
                }
                self.lanes.unpark_all();
            }
            Turn::Probe(reason) => {
                if let Some(reason) = reason {
                    at.tell(Happening::NothingAcked { reason });
                }
                // a stalled publisher has one at hand: a new event, or one that was not sent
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
