//! The state of the application's HTTP endpoint: classifies responses and decides which event is sent next.
//!
//! An outage of the application never counts against an event, and events that the application refuses do not hold up
//! those that it accepts:
//!
//! - Events are sent oldest first. After a refusal, the newest and those that arrive later get their share of the
//!   requests too, which lets them pass a run of refused events.
//! - A failed event has a delay of its own, and failed events never take all requests.
//! - If the application is unreachable, asks for a pause, or has not accepted or rejected any of the last few events,
//!   it has an outage. Events are then sent one at a time as probes, until it responds.
//!
//! Some failures, such as a closed connection, can be caused by either the application or the event. The event is then
//! isolated: only one such event is sent at a time, so that it cannot make another one fail. Its failure counts only if
//! the application has responded to other events since the previous failure.
//!
//! The status 500 is the fault of its event, until a second aggregate gets it with no acceptance in between. It then
//! counts only if the application has accepted another event since the event's previous failure.

mod queue;
#[cfg(test)]
mod tests;

use std::collections::HashMap;
use std::time::{Duration, Instant};

use crate::rules::fingerprint::Fingerprint;
use outboxd_event::backoff::doubled;
use outboxd_event::limits;
use queue::{DeliveryQueue, Group, Suspicion};

/// The number of failures in a row that make an outage, if each of them may have been caused by its event.
const OUTAGE_FAILURES: u32 = 8;

/// The time between probes with untried events. It is longer if the application is busy, or after
/// [`LONG_OUTAGE_FAILURES`].
const PROBE_PACE: Duration = Duration::from_millis(200);
const SLOW_PROBE_PACE: Duration = Duration::from_secs(1);
const LONG_OUTAGE_FAILURES: u32 = 1_000;

/// The maximum time that it takes to notice that the application is back.
const MAX_PROBE_DELAY: Duration = Duration::from_secs(2);

/// The longest `Retry-After` that is honored.
const MAX_RETRY_AFTER: Duration = Duration::from_secs(60);

/// The result of posting an event to the application.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum DeliveryResult {
    /// The application accepted the event.
    Accepted,
    /// The application rejected this event, for the given reason.
    Rejected(String),
    /// The status 500, with which frameworks respond to a bug and to an outage of the application's database alike.
    ServerError { reason: String, sent: SentEvent },
    /// The application is unreachable or has asked for a pause.
    Unavailable {
        reason: String,
        /// The delay requested by `Retry-After`.
        pause: Option<Duration>,
    },
    /// The application cannot take this event now, and may or may not take others.
    Busy(String),
    /// The failure could have been caused by either the application or the event.
    Ambiguous(String),
    /// The application did not respond in time.
    TimedOut(String),
}

/// What is needed to decide whether an event is to blame for the status 500.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SentEvent {
    pub aggregate: Fingerprint,
    /// Whether the database has counted a failure of the event.
    pub has_failed: bool,
}

impl DeliveryResult {
    /// Classifies an HTTP response. `pause` is the delay in `Retry-After`, and `text` is the start of the body.
    pub fn from_status(sent: SentEvent, status: u16, pause: Option<Duration>, text: &str) -> Self {
        let reason = match text.trim() {
            "" => format!("the application responded with {status}"),
            text => format!("the application responded with {status}: {text}"),
        };
        match status {
            200..=299 => DeliveryResult::Accepted,
            429 | 503 if pause.is_some() => DeliveryResult::Unavailable { reason, pause },
            429 | 503 => DeliveryResult::Busy(reason),
            // These may mean a wrong secret, a wrong path, or a proxy whose upstream is down.
            401 | 404 | 502 | 504 => DeliveryResult::Ambiguous(reason),
            500 => DeliveryResult::ServerError { reason, sent },
            _ => DeliveryResult::Rejected(reason),
        }
    }
}

/// Tracks the health of the endpoint, the queued events and the deliveries in flight. It is not persisted, so a
/// restarted daemon probes again.
#[derive(Debug, Default)]
pub struct EndpointState {
    queue: DeliveryQueue,
    in_flight: HashMap<i64, InFlight>,
    outage: Option<EndpointOutage>,
    /// The number of responses so far that accepted or rejected an event.
    responses: u64,
    /// Its value after the latest acceptance.
    last_acceptance: u64,
    server_errors: ServerErrors,
    /// The number of results since the last response.
    failures_in_a_row: u32,
    /// How many of those were first tries.
    untried_failures: u32,
    /// The reason for the latest result that neither accepted nor rejected its event.
    last_failure: String,
    /// Whether the oldest untried events may be a run that the application refuses.
    is_refusing: bool,
    /// The number of deliveries so far, and its value when each [`Group`] last had its turn.
    started: u64,
    last_turns: [u64; Group::ALL.len()],
}

/// The aggregates that have got the status 500 since the latest acceptance.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum ServerErrors {
    #[default]
    None,
    One(Fingerprint),
    Several,
}

impl ServerErrors {
    fn with(self, aggregate: Fingerprint) -> Self {
        let only_this = Self::One(aggregate);
        if self == Self::None || self == only_this { only_this } else { Self::Several }
    }
}

#[derive(Debug)]
struct InFlight {
    group: Group,
    /// The number of responses when it was sent.
    responses: u64,
}

/// A period in which the application accepts no events.
#[derive(Debug)]
struct EndpointOutage {
    /// When an untried event may be sent.
    untried_at: Instant,
    /// When an event that has failed before may be sent, and the delay that they share.
    retry_at: Instant,
    delay: Duration,
}

impl EndpointState {
    /// Queues events that are ready for delivery, unless they are queued or in flight already.
    pub fn offer(&mut self, events: impl IntoIterator<Item = i64>) {
        for event in events.into_iter().filter(|event| !self.in_flight.contains_key(event)) {
            self.queue.offer(event, self.is_refusing);
        }
    }

    /// Returns whether events that are offered now could have a turn before the queued ones are sent.
    pub fn wants_events(&self) -> bool {
        self.is_refusing || !self.queue.has(Group::Oldest)
    }

    /// Marks the next event as in flight and returns it, if one may be sent now.
    ///
    /// The group with the fewest requests in flight goes first, so events that hang leave requests for the others.
    pub fn start_next(&mut self, now: Instant) -> Option<i64> {
        self.queue.end_delays(now);
        let candidates = Group::ALL.into_iter().filter(|group| self.queue.has(*group) && self.may_send(*group, now));
        // An application that comes back from a crash gets another event before the one that may have crashed it.
        let is_down = self.outage.is_some() && !self.is_refusing;
        let group = candidates.min_by_key(|&group| {
            (is_down && group == Group::Isolated, self.in_flight_of(group), self.last_turns[group as usize])
        })?;
        let event = self.queue.take(group)?;
        self.started += 1;
        self.last_turns[group as usize] = self.started;
        self.in_flight.insert(event, InFlight { group, responses: self.responses });
        Some(event)
    }

    fn may_send(&self, group: Group, now: Instant) -> bool {
        if self.in_flight.len() >= limits::HTTP_DELIVERIES || group == Group::Newest && !self.is_refusing {
            return false;
        }
        let own = self.in_flight_of(group);
        let arrivals = self.in_flight_of(Group::Arrival);
        let others = self.in_flight.len() - arrivals;
        // Refused events may hang until their timeout, so one request is kept for those that arrive meanwhile.
        let has_room = !self.is_refusing || others + 1 < limits::HTTP_DELIVERIES;
        match (&self.outage, group) {
            (Some(outage), Group::Arrival) => arrivals == 0 && outage.untried_at <= now,
            (Some(outage), Group::Oldest | Group::Newest) => others == 0 && outage.untried_at <= now,
            (Some(outage), Group::Retry | Group::Isolated) => others == 0 && outage.retry_at <= now,
            (None, Group::Arrival) => true,
            (None, Group::Oldest | Group::Newest) => has_room,
            (None, Group::Retry) => has_room && own < limits::HTTP_DELIVERIES / 2,
            (None, Group::Isolated) => has_room && own == 0,
        }
    }

    fn in_flight_of(&self, group: Group) -> usize {
        self.in_flight.values().filter(|request| request.group == group).count()
    }

    pub fn is_in_flight(&self, event: i64) -> bool {
        self.in_flight.contains_key(&event)
    }

    /// Returns the events that are in flight.
    pub fn in_flight(&self) -> impl Iterator<Item = i64> {
        self.in_flight.keys().copied()
    }

    /// Returns whether no delivery is in flight.
    pub fn is_idle(&self) -> bool {
        self.in_flight.is_empty()
    }

    /// Removes an in-flight event that was not sent after all.
    pub fn cancel(&mut self, event: i64) {
        self.in_flight.remove(&event);
    }

    /// Returns when the next delay ends, after which [`EndpointState::start_next`] should be called again.
    pub fn next_deadline(&self, now: Instant) -> Option<Instant> {
        let probes = self.outage.iter().flat_map(|outage| [outage.untried_at, outage.retry_at]);
        probes.chain(self.queue.next_due()).filter(|at| *at > now).min()
    }

    /// Returns the reason for the current outage, if any.
    pub fn outage_reason(&self) -> Option<&str> {
        self.outage.is_some().then_some(&self.last_failure)
    }

    /// Returns the latest failure, if events are to be sent again after failures that did not count.
    pub fn retry_reason(&self) -> Option<&str> {
        let is_retrying = self.in_flight.values().any(|request| !request.group.is_untried());
        let has_retries = is_retrying || self.queue.has_failed_events();
        (has_retries && !self.last_failure.is_empty()).then_some(&self.last_failure)
    }

    /// Records the result of a delivery and returns what to write to the database: success, or a failure with its
    /// reason. Returns `None` if the attempt does not count, in which case the event is queued again.
    pub fn record_result(&mut self, event: i64, result: DeliveryResult, now: Instant) -> Option<Result<(), String>> {
        let InFlight { group, responses } = self.in_flight.remove(&event)?;
        self.track_refusals(group, &result);
        let is_singled_out = self.outage.is_none() && self.queue.was_singled_out(event, self.responses);
        let (reason, suspicion, counts) = match result {
            DeliveryResult::Accepted => {
                self.on_response();
                self.last_acceptance = self.responses;
                self.server_errors = ServerErrors::None;
                self.queue.forget(event);
                return Some(Ok(()));
            }
            DeliveryResult::Rejected(reason) => return Some(Err(self.reject(event, reason))),
            DeliveryResult::ServerError { reason, sent } => {
                self.server_errors = self.server_errors.with(sent.aggregate);
                // A restart has forgotten the outage, and would otherwise cost the oldest event an attempt each time.
                let is_first_since_restart = sent.has_failed && !self.queue.has_history(event);
                let is_alone = self.server_errors != ServerErrors::Several && !is_first_since_restart;
                if is_alone || self.queue.last_failed_before(event, self.last_acceptance) {
                    return Some(Err(self.reject(event, reason)));
                }
                self.on_failure(group, PROBE_PACE, now);
                (reason, None, false)
            }
            // The application has not seen the event, so it keeps its place among the isolated ones.
            DeliveryResult::Unavailable { reason, pause: None } if group == Group::Isolated => {
                self.on_unavailable(Duration::ZERO, now);
                self.last_failure = reason;
                self.queue.retry_later(event, now);
                return None;
            }
            DeliveryResult::Unavailable { reason, pause } => {
                self.on_unavailable(pause.unwrap_or_default(), now);
                (reason, None, false)
            }
            DeliveryResult::Busy(reason) => {
                self.on_failure(group, SLOW_PROBE_PACE, now);
                (reason, None, false)
            }
            DeliveryResult::Ambiguous(reason) => {
                self.on_failure(group, PROBE_PACE, now);
                (reason, Some(Suspicion::Ambiguous), is_singled_out && group == Group::Isolated)
            }
            // The application responded to other events in the meantime, so this event is the cause.
            DeliveryResult::TimedOut(reason) if responses < self.responses => (reason, Some(Suspicion::TimedOut), true),
            DeliveryResult::TimedOut(reason) => {
                self.on_failure(group, PROBE_PACE, now);
                (reason, Some(Suspicion::TimedOut), is_singled_out)
            }
        };
        self.queue.record_failure(event, suspicion, self.responses);
        self.last_failure.clone_from(&reason);
        if !counts {
            self.queue.retry_later(event, now);
        }
        counts.then_some(Err(reason))
    }

    /// Handles a response that is the fault of the event, and returns its reason.
    fn reject(&mut self, event: i64, reason: String) -> String {
        self.on_response();
        self.queue.record_failure(event, None, self.responses);
        reason
    }

    fn track_refusals(&mut self, group: Group, result: &DeliveryResult) {
        let was_refusing = self.is_refusing;
        match result {
            DeliveryResult::Accepted => self.is_refusing &= group != Group::Oldest && self.has_backlog(),
            DeliveryResult::Unavailable { .. } => self.is_refusing = false,
            _ => self.is_refusing |= group.is_untried(),
        }
        // If an arrival is refused, those that came with it are no more promising than the backlog.
        let is_refused_arrival = group == Group::Arrival && *result != DeliveryResult::Accepted;
        if is_refused_arrival || was_refusing && !self.is_refusing {
            self.queue.move_arrivals_to_backlog();
        }
    }

    fn has_backlog(&self) -> bool {
        self.queue.has(Group::Oldest) || self.in_flight_of(Group::Oldest) + self.in_flight_of(Group::Newest) > 0
    }

    fn on_response(&mut self) {
        self.responses += 1;
        self.failures_in_a_row = 0;
        self.untried_failures = 0;
        self.outage = None;
    }

    /// Makes all events wait for the backoff or the `pause`, whichever is longer.
    fn on_unavailable(&mut self, pause: Duration, now: Instant) {
        let outage = self.outage.get_or_insert_with(|| EndpointOutage::new(now));
        outage.back_off(now);
        outage.retry_at = outage.retry_at.max(now + pause.min(MAX_RETRY_AFTER));
        outage.untried_at = outage.retry_at;
    }

    /// Handles a failure that the event may have caused. Untried events keep a steady `pace`, because backing off would
    /// let a run of refused events delay the others.
    fn on_failure(&mut self, group: Group, pace: Duration, now: Instant) {
        self.failures_in_a_row = self.failures_in_a_row.saturating_add(1);
        self.untried_failures = self.untried_failures.saturating_add(group.is_untried().into());
        if self.outage.is_none() && self.failures_in_a_row < OUTAGE_FAILURES {
            return;
        }
        self.is_refusing = true;
        let outage = self.outage.get_or_insert_with(|| EndpointOutage::new(now));
        if !group.is_untried() {
            outage.back_off(now);
        } else if self.untried_failures >= OUTAGE_FAILURES {
            let pace = if self.untried_failures < LONG_OUTAGE_FAILURES { pace } else { SLOW_PROBE_PACE };
            outage.untried_at = outage.untried_at.max(now + pace);
        }
    }
}

impl EndpointOutage {
    fn new(now: Instant) -> Self {
        Self { untried_at: now, retry_at: now + limits::PROBE_INTERVAL, delay: limits::PROBE_INTERVAL }
    }

    /// Each failed probe doubles the delay, but concurrent failures count as one.
    fn back_off(&mut self, now: Instant) {
        if self.retry_at <= now {
            self.delay = doubled(self.delay, 1, MAX_PROBE_DELAY);
        }
        self.retry_at = self.retry_at.max(now + self.delay);
    }
}
