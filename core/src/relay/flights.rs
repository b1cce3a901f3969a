//! Fills the send window with requests from the aggregate queues.
//!
//! A request holds the next events of one aggregate, usually just one. Atomic batches are used in two cases:
//!
//! - An *aggregate batch* is a single request with many events. It is used when too few aggregates are active for
//!   pipelining to keep the broker busy.
//! - A *shared batch* merges the requests of several aggregates. It is used when the [`BatchTuner`] finds that the
//!   broker stores batches faster than individual messages.
//!
//! Both preserve ordering, because a batch is stored completely and in order or not at all. The members of a shared
//! batch keep their own request IDs, and each receives its part of the batch's result.
//!
//! [`BatchTuner`]: crate::publisher::batch_tuner::BatchTuner

use foldhash::HashMap;

use crate::event::Millis;
use crate::limits;
use crate::message;
use crate::outbox::lease::Unknown;
use crate::relay::decide::{Class, Decision, Outcome, Verdict, reason};
use crate::relay::happening::{Because, Happening};
use crate::relay::lanes::{FlightRule, Lanes, Row, Ticket, Trip};
use crate::relay::machine::{Effect, Machine, Moment};
use crate::relay::rules::millis;
use crate::relay::stream::{Messages, Shipment, Sought, Topology};

/// The maximum number of aggregate batches that a publisher starts at once. A stream accepts 50 concurrent batches.
const RUNS: usize = 16;
/// The number of active aggregates from which pipelining alone keeps the broker busy (docs/adr/0005). Aggregate batches
/// are used only below it, since they add three `Nats-Batch-*` headers to every message.
const NARROW: usize = 24;
/// The minimum length of an aggregate batch. A batch has a high fixed cost: about 18 ms for 50 messages and 19 ms for
/// 200, against 0.11 ms for an individual message (docs/adr/0005).
pub(super) const SHORTEST_RUN: usize = 128;
/// The minimum length of a shared batch. The server creates files for every batch, so shorter ones do not pay off.
const LEAST: usize = 32;

/// Returns whether a request has several messages but too few for an aggregate batch. Unless it joins a shared batch,
/// only its first message is sent.
fn is_short_run(messages: usize) -> bool {
    (2..SHORTEST_RUN).contains(&messages)
}

/// The shared batches in flight.
#[derive(Debug, Default)]
pub(super) struct Batches {
    /// The ID and message count of each member, in order. A batch is sent under the ID of its first member.
    members: HashMap<Ticket, Vec<(Ticket, usize)>>,
}

impl Batches {
    /// Merges batchable requests into batches of at most `max_len` messages. Other requests are returned unchanged.
    fn join(&mut self, requests: Vec<Shipment>, max_len: usize, queues: &mut Lanes) -> Vec<Shipment> {
        let (mut merged, mut current, mut length) = (Vec::new(), Vec::new(), 0);
        for request in requests {
            if queues.flight(request.ticket).is_none_or(|in_flight| in_flight.trip != Trip::Batchable) {
                merged.push(request);
                continue;
            }
            if length + request.messages.len() > max_len {
                merged.extend(self.close(std::mem::take(&mut current), length, queues));
                length = 0;
            }
            length += request.messages.len();
            current.push(request);
        }
        merged.extend(self.close(current, length, queues));
        merged
    }

    /// Turns `requests`, with `length` messages in total, into one batch, or into single messages if there are too few.
    fn close(&mut self, mut requests: Vec<Shipment>, length: usize, queues: &mut Lanes) -> Vec<Shipment> {
        if length < LEAST {
            for request in requests.iter_mut().filter(|request| is_short_run(request.messages.len())) {
                queues.shorten(request.ticket, 1);
                request.messages.truncate(1);
            }
            return requests;
        }
        let members: Vec<_> = requests.iter().map(|request| (request.ticket, request.messages.len())).collect();
        let Some((request_id, _)) = members.first().copied() else { return requests };
        self.members.insert(request_id, members);
        vec![Shipment {
            ticket: request_id,
            messages: requests.into_iter().flat_map(|request| request.messages).collect(),
        }]
    }

    /// Removes and returns the members of a shared batch. Returns `None` for an ordinary request.
    pub(super) fn land(&mut self, request_id: Ticket) -> Option<Vec<(Ticket, usize)>> {
        self.members.remove(&request_id)
    }
}

/// Derives the result of each member from the result of its shared batch.
pub(super) fn fates(members: &[(Ticket, usize)], result: &Outcome) -> Vec<(Ticket, Outcome)> {
    let mut remaining: usize = members.iter().map(|(_, length)| length).sum();
    let member_result = |(request_id, length): &(Ticket, usize)| {
        remaining -= length;
        let result = match result {
            Outcome::Stored { stream_seq, duplicate } => {
                Outcome::Stored { stream_seq: stream_seq.saturating_sub(remaining as u64), duplicate: *duplicate }
            }
            // The broker does not identify the offending message. Sending them individually will.
            Outcome::Collision { .. }
            | Outcome::Refused { class: Class::Subject | Class::Row | Class::Counted, .. }
            | Outcome::RunRefused => Outcome::RunRefused,
            Outcome::NotSent
            | Outcome::Unknown { .. }
            | Outcome::Refused { class: Class::Outage | Class::Forbidden, .. } => result.clone(),
        };
        (*request_id, result)
    };
    members.iter().map(member_result).collect()
}

impl Machine {
    /// Sends requests and lookups while the window has room.
    pub(super) fn fill_window(&mut self, capabilities: &Topology, cx: &mut Moment<'_>) {
        // A stalled publisher sends a single event as a probe, whose ack ends the stall. Lookups are harmless, so they
        // continue.
        let stalled = self.health.is_stalled();
        let window = (limits::WINDOW / self.crew.publishers.max(1)).max(1);
        let lookup_after = Millis::try_from(capabilities.duplicate_window.as_millis() / 2).unwrap_or(Millis::MAX);
        let few_aggregates = self.lanes.breadth() < NARROW;
        let max_in_flight = if self.pace.is_unknown() && !few_aggregates { window.min(SHORTEST_RUN) } else { window };
        let rate = self.rules.max_rate;
        let (burst_events, burst_bytes) = rate.at_once(self.crew);
        let share_batches = self.pace.together() && capabilities.atomic && !stalled && rate.is_none();
        let max_batch_len = self.pace.longest(millis(self.rules.ack_wait) / 2, cx.now).max(LEAST);
        // Other requests in flight delay a batch's ack, which would make the tuner shorten the next batch further.
        let max_in_flight =
            if share_batches || few_aggregates { max_in_flight.min(max_batch_len) } else { max_in_flight };
        let (mut requests, mut aggregate_batches) = (Vec::new(), 0);
        let (mut groups, mut lookups) = (Vec::new(), Vec::new());
        loop {
            let room = max_in_flight.saturating_sub(self.lanes.in_flight());
            let batch_aggregate = few_aggregates
                && capabilities.atomic
                && aggregate_batches < RUNS
                && room.min(max_batch_len) >= SHORTEST_RUN
                && !stalled;
            let options = FlightRule {
                max_messages: if batch_aggregate || share_batches {
                    max_batch_len.min(capabilities.max_batch).min(burst_events)
                } else {
                    1
                },
                max_bytes: self.rules.batch_bytes.min(burst_bytes),
                look_after: lookup_after,
                connection: self.stream.generation(),
            };
            let may_send = (!stalled || requests.is_empty()) && self.throttle.opens_at(cx.now).is_none();
            let next = if may_send {
                self.lanes.next_flight(cx.now, room, options)
            } else {
                self.lanes.next_look(cx.now, room, options)
            };
            let Some((request_id, in_flight)) = next else { break };
            if in_flight.trip == Trip::Look {
                groups.push((request_id, in_flight.rows.len()));
                self.seek(request_id, &mut lookups);
                continue;
            }
            let is_alone = in_flight.trip == Trip::Alone;
            if is_alone && let Some(Row { event, .. }) = in_flight.rows.first() {
                let (seq, event_id, crashes) = (event.seq, event.event_id.clone(), event.crashes);
                cx.tell(Happening::SentAlone { seq, event_id, crashes });
            }
            if !share_batches && is_short_run(in_flight.rows.len()) {
                self.lanes.shorten(request_id, 1);
            }
            if let Some(request) = self.shipment(request_id, cx) {
                aggregate_batches += usize::from(request.messages.len() > 1);
                self.throttle.pay(&request.messages, rate, self.crew, cx.now);
                requests.push(request);
            }
        }
        if share_batches {
            requests = self.batches.join(requests, capabilities.max_batch, &mut self.lanes);
        }
        if !requests.is_empty() {
            cx.push(Effect::Ship { over: self.stream.generation(), shipments: requests });
        }
        if !lookups.is_empty() {
            cx.push(Effect::LookUp { asked: groups, sought: lookups });
        }
    }

    /// Encodes the messages of a request.
    ///
    /// If the first event can never be sent, it fails here. If a later one cannot, the request ends before it.
    fn shipment(&mut self, request_id: Ticket, cx: &mut Moment<'_>) -> Option<Shipment> {
        let in_flight = self.lanes.flight(request_id)?;
        let mut messages = Messages::with_capacity(in_flight.rows.len());
        for row in &in_flight.rows {
            match message::message(&row.event, &self.rules.source, &self.rules.template, self.rules.format) {
                Ok(message) => messages.push(message),
                Err(error) if messages.is_empty() => {
                    self.lanes.shorten(request_id, 1);
                    self.fail_head(request_id, &error.to_string(), cx);
                    return None;
                }
                Err(_) => {
                    self.lanes.shorten(request_id, messages.len());
                    break;
                }
            }
        }
        Some(Shipment { ticket: request_id, messages })
    }

    /// Fails the only event of a request that was never sent.
    fn fail_head(&mut self, request_id: Ticket, error: &str, cx: &mut Moment<'_>) {
        let Some(in_flight) = self.lanes.land(request_id) else { return };
        let Some(row) = in_flight.rows.first() else { return };
        let (seq, event_id) = (row.event.seq, row.event.event_id.clone());
        cx.tell(Happening::Withdrawn { seq, event_id, reason: error.to_owned(), because: Because::Row });
        let update = Verdict::Failed { reason: reason(error) };
        cx.tell(Happening::Decided { seq, decision: Decision::Settle(update.clone()) });
        self.settle_head(&in_flight.lane, row, update, cx.now);
        self.send_settlements(cx);
    }

    /// Appends a lookup for each event of a request.
    fn seek(&self, request_id: Ticket, lookups: &mut Vec<Sought>) {
        let Some(in_flight) = self.lanes.flight(request_id) else { return };
        for row in &in_flight.rows {
            let Unknown { floor: lower_bound, stream_created, .. } = self.leases.unknown(row, &self.stream);
            let (settings, event) = (&self.rules, row.event.payload.clone());
            let (subjects, msg_id) = (settings.subjects(&row.event), message::msg_id_of(&row.event, &settings.source));
            lookups.push(Sought { subjects, msg_id, event, floor: lower_bound, stream_created });
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::relay::decide::Duplicate;

    #[test]
    fn batch_members_get_their_own_last_sequence() {
        let stored = |stream_seq| Outcome::Stored { stream_seq, duplicate: Duplicate::No };
        let results = fates(&[(7, 1), (9, 3), (8, 2)], &stored(106));
        assert_eq!(results, [(7, stored(101)), (9, stored(104)), (8, stored(106))]);
    }

    #[test]
    fn error_of_one_message_does_not_affect_other_members() {
        let rejected = |class| Outcome::Refused { class, code: 1, detail: String::new() };
        for result in [
            rejected(Class::Row),
            rejected(Class::Counted),
            rejected(Class::Subject),
            Outcome::Collision { stream_seq: 1, detail: String::new() },
        ] {
            assert_eq!(fates(&[(1, 1), (2, 1)], &result)[1], (2, Outcome::RunRefused), "{result:?}");
        }
        assert_eq!(fates(&[(1, 1), (2, 1)], &rejected(Class::Outage))[0], (1, rejected(Class::Outage)));
    }
}
