//! From the lanes to the stream: filling the window.
//!
//! A flight is made of the next events of one aggregate. Most have one event; a run has many, as an atomic batch. Where the
//! broker takes batches faster than messages ([`Pace`]), flights of different aggregates go together too. A batch is stored
//! whole and in order or not at all, so it may hold flights of any number of aggregates; each keeps its own ticket, and the
//! fate of the batch is told to each.
//!
//! [`Pace`]: crate::relay::pace::Pace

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

/// Runs of one publisher that may be in flight at once: a stream takes 50 batches at a time.
const RUNS: usize = 16;
/// With so many lanes their heads alone keep the broker busy (docs/adr/0005): no runs. They are for few aggregates with
/// many events each, and leave three `Nats-Batch-*` headers on each message.
const NARROW: usize = 24;
/// A run shorter than this goes out message by message: an atomic batch of 50 took 18 ms and one of 200 took 19, where a
/// message alone takes 0.11 (docs/adr/0005).
pub(super) const SHORTEST_RUN: usize = 128;
/// A batch of several aggregates with fewer messages goes one by one: the server makes files for each batch.
const LEAST: usize = 32;

/// Too short to be a run by itself. Unless it shares a batch with other flights, only its first message is sent now.
fn is_short_run(messages: usize) -> bool {
    (2..SHORTEST_RUN).contains(&messages)
}

/// Batches of several flights that are under way.
#[derive(Debug, Default)]
pub(super) struct Batches {
    /// By the ticket under which they were shipped, which is that of the first flight: each flight with its number of
    /// messages, in order.
    members: HashMap<Ticket, Vec<(Ticket, usize)>>,
}

impl Batches {
    /// Joins shipments to batches of at most `most` messages. What must stay apart does.
    fn join(&mut self, shipments: Vec<Shipment>, most: usize, lanes: &mut Lanes) -> Vec<Shipment> {
        let (mut joined, mut open, mut length) = (Vec::new(), Vec::new(), 0);
        for shipment in shipments {
            if lanes.flight(shipment.ticket).is_none_or(|flight| flight.trip != Trip::Batchable) {
                joined.push(shipment);
                continue;
            }
            if length + shipment.messages.len() > most {
                joined.extend(self.close(std::mem::take(&mut open), length, lanes));
                length = 0;
            }
            length += shipment.messages.len();
            open.push(shipment);
        }
        joined.extend(self.close(open, length, lanes));
        joined
    }

    fn close(&mut self, mut shipments: Vec<Shipment>, length: usize, lanes: &mut Lanes) -> Vec<Shipment> {
        if length < LEAST {
            for shipment in shipments.iter_mut().filter(|shipment| is_short_run(shipment.messages.len())) {
                lanes.shorten(shipment.ticket, 1);
                shipment.messages.truncate(1);
            }
            return shipments;
        }
        let members: Vec<_> = shipments.iter().map(|shipment| (shipment.ticket, shipment.messages.len())).collect();
        let Some((ticket, _)) = members.first().copied() else { return shipments };
        self.members.insert(ticket, members);
        vec![Shipment { ticket, messages: shipments.into_iter().flat_map(|shipment| shipment.messages).collect() }]
    }

    /// The flights that were shipped under this ticket, if they are several.
    pub(super) fn land(&mut self, ticket: Ticket) -> Option<Vec<(Ticket, usize)>> {
        self.members.remove(&ticket)
    }
}

/// The fate of each flight, from the fate of their batch.
pub(super) fn fates(members: &[(Ticket, usize)], outcome: &Outcome) -> Vec<(Ticket, Outcome)> {
    let mut behind: usize = members.iter().map(|(_, length)| length).sum();
    let fate = |(ticket, length): &(Ticket, usize)| {
        behind -= length;
        let outcome = match outcome {
            Outcome::Stored { stream_seq, duplicate } => {
                Outcome::Stored { stream_seq: stream_seq.saturating_sub(behind as u64), duplicate: *duplicate }
            }
            // the broker does not say which message it meant: it shows when they go one by one
            Outcome::Collision { .. }
            | Outcome::Refused { class: Class::Subject | Class::Row | Class::Counted, .. }
            | Outcome::RunRefused => Outcome::RunRefused,
            Outcome::NotSent
            | Outcome::Unknown { .. }
            | Outcome::Refused { class: Class::Outage | Class::Forbidden, .. } => outcome.clone(),
        };
        (*ticket, outcome)
    };
    members.iter().map(fate).collect()
}

impl Machine {
    /// Ships flights while there is room in the window.
    pub(super) fn fill_window(&mut self, topology: &Topology, at: &mut Moment<'_>) {
        // a stalled publisher sends one event as a probe, whose ack ends the stall, and looks for everything that is due:
        // reading costs nobody anything
        let stalled = self.health.is_stalled();
        let window = (limits::WINDOW / self.crew.publishers.max(1)).max(1);
        let look_after = Millis::try_from(topology.duplicate_window.as_millis() / 2).unwrap_or(Millis::MAX);
        let narrow = self.lanes.breadth() < NARROW;
        let most = if self.pace.is_unknown() && !narrow { window.min(SHORTEST_RUN) } else { window };
        let rate = self.rules.max_rate;
        let (events_at_once, bytes_at_once) = rate.at_once(self.crew);
        let together = self.pace.together() && topology.atomic && !stalled && rate.is_none();
        let longest = self.pace.longest(millis(self.rules.ack_wait) / 2, at.now).max(LEAST);
        // what is under way beside a batch delays its answer: the next one would be shorter still
        let most = if together || narrow { most.min(longest) } else { most };
        let (mut shipments, mut runs) = (Vec::new(), 0);
        let (mut asked, mut sought) = (Vec::new(), Vec::new());
        loop {
            let room = most.saturating_sub(self.lanes.in_flight());
            let run = narrow && topology.atomic && runs < RUNS && room.min(longest) >= SHORTEST_RUN && !stalled;
            let rule = FlightRule {
                max_messages: if run || together { longest.min(topology.max_batch).min(events_at_once) } else { 1 },
                max_bytes: self.rules.batch_bytes.min(bytes_at_once),
                look_after,
                connection: self.stream.generation(),
            };
            let may_send = (!stalled || shipments.is_empty()) && self.throttle.opens_at(at.now).is_none();
            let next = if may_send {
                self.lanes.next_flight(at.now, room, rule)
            } else {
                self.lanes.next_look(at.now, room, rule)
            };
            let Some((ticket, flight)) = next else { break };
            if flight.trip == Trip::Look {
                asked.push((ticket, flight.rows.len()));
                self.seek(ticket, &mut sought);
                continue;
            }
            let is_alone = flight.trip == Trip::Alone;
            if is_alone && let Some(Row { event, .. }) = flight.rows.first() {
                let (seq, event_id, crashes) = (event.seq, event.event_id.clone(), event.crashes);
                at.tell(Happening::SentAlone { seq, event_id, crashes });
            }
            if !together && is_short_run(flight.rows.len()) {
                self.lanes.shorten(ticket, 1);
            }
            if let Some(shipment) = self.shipment(ticket, at) {
                runs += usize::from(shipment.messages.len() > 1);
                self.throttle.pay(&shipment.messages, rate, self.crew, at.now);
                shipments.push(shipment);
            }
        }
        if together {
            shipments = self.batches.join(shipments, topology.max_batch, &mut self.lanes);
        }
        if !shipments.is_empty() {
            at.push(Effect::Ship { over: self.stream.generation(), shipments });
        }
        if !sought.is_empty() {
            at.push(Effect::LookUp { asked, sought });
        }
    }

    /// The messages of a flight. Rows that can never be sent are failed here; the rest of such a flight goes back.
    fn shipment(&mut self, ticket: Ticket, at: &mut Moment<'_>) -> Option<Shipment> {
        let flight = self.lanes.flight(ticket)?;
        let mut messages = Messages::with_capacity(flight.rows.len());
        for row in &flight.rows {
            match message::message(&row.event, &self.rules.source, &self.rules.template, self.rules.format) {
                Ok(message) => messages.push(message),
                Err(illegal) if messages.is_empty() => {
                    self.lanes.shorten(ticket, 1);
                    self.fail_head(ticket, &illegal.to_string(), at);
                    return None;
                }
                Err(_) => {
                    self.lanes.shorten(ticket, messages.len());
                    break;
                }
            }
        }
        Some(Shipment { ticket, messages })
    }

    /// Withdraws the only row of a flight that was never sent.
    fn fail_head(&mut self, ticket: Ticket, why: &str, at: &mut Moment<'_>) {
        let Some(flight) = self.lanes.land(ticket) else { return };
        let Some(row) = flight.rows.first() else { return };
        let (seq, event_id) = (row.event.seq, row.event.event_id.clone());
        at.tell(Happening::Withdrawn { seq, event_id, reason: why.to_owned(), because: Because::Row });
        let verdict = Verdict::Failed { reason: reason(why) };
        at.tell(Happening::Decided { seq, decision: Decision::Settle(verdict.clone()) });
        self.settle_head(&flight.lane, row, verdict, at.now);
        self.send_settlements(at);
    }

    fn seek(&self, ticket: Ticket, sought: &mut Vec<Sought>) {
        let Some(flight) = self.lanes.flight(ticket) else { return };
        for row in &flight.rows {
            let Unknown { floor, stream_created, .. } = self.leases.unknown(row, &self.stream);
            let (rules, event) = (&self.rules, row.event.payload.clone());
            let (subjects, msg_id) = (rules.subjects(&row.event), message::msg_id_of(&row.event, &rules.source));
            sought.push(Sought { subjects, msg_id, event, floor, stream_created });
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::relay::decide::Duplicate;

    #[test]
    fn each_flight_of_a_stored_batch_ends_at_its_own_last_message() {
        let stored = |stream_seq| Outcome::Stored { stream_seq, duplicate: Duplicate::No };
        let fates = fates(&[(7, 1), (9, 3), (8, 2)], &stored(106));
        assert_eq!(fates, [(7, stored(101)), (9, stored(104)), (8, stored(106))]);
    }

    #[test]
    fn a_fault_of_one_message_is_nobody_elses() {
        let refused = |class| Outcome::Refused { class, code: 1, detail: String::new() };
        for outcome in [
            refused(Class::Row),
            refused(Class::Counted),
            refused(Class::Subject),
            Outcome::Collision { stream_seq: 1, detail: String::new() },
        ] {
            assert_eq!(fates(&[(1, 1), (2, 1)], &outcome)[1], (2, Outcome::RunRefused), "{outcome:?}");
        }
        assert_eq!(fates(&[(1, 1), (2, 1)], &refused(Class::Outage))[0], (1, refused(Class::Outage)));
    }
}
