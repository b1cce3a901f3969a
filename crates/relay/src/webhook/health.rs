//! Tracks whether a webhook's endpoint takes events, and decides which kind of event may be sent when.
//!
//! | Result | Whose fault | Effect |
//! |---|---|---|
//! | Not sent, or 429 or 503 with `Retry-After` | the endpoint's | All requests wait, and probes back off. |
//! | 400, 413, 422 | the event's | None. |
//! | Any other failure | either | A second one without a success in between starts an outage. |
//!
//! In an outage, requests are sent one at a time as *probes*. Those of untried events keep a steady pace, because any
//! of them may be one that the endpoint accepts. Only events that have already failed back off further. Each success
//! earns credit for some failures, so that an endpoint that keeps accepting events is not slowed down to that pace.
//!
//! If the oldest untried events keep failing, a *search* begins, in which the newest ones take every other turn. It
//! lasts until one of the oldest succeeds. All times are monotonic.

use std::time::Duration;

use crate::webhook::route::Method;
use crate::webhook::settings::WebhookSettings;
use crate::webhook::throttle::{self, Throttle, Ticket};
use crate::webhook::types::{Lane, PostResult, ResultClass};
use backoff::{Backoff, Failures};
use outboxd_event::Millis;

mod backoff;

/// The delay before the first probe. It doubles with each one that fails, so a short run of bad events costs little.
const FIRST_DELAY: Millis = 4;

/// The number of untried events that may fail after a success before the delay starts to double.
const CREDIT: u32 = 16;

/// The same for an endpoint that is known to refuse some events. They may arrive much faster than probes could go.
const SELECTIVE_CREDIT: u32 = 256;

/// While untried events wait, the delay between retries is at least this many times as long as the last failed request.
const RETRY_SHARE: Millis = 8;

/// The delay between probes of untried events.
const PACE: Millis = 200;

/// The same after a 429 or 503, or after [`LONG_OUTAGE`] failures in a row.
pub(super) const SLOW_PACE: Millis = 1_000;
const LONG_OUTAGE: u32 = 1_000;

pub(super) const MAX_BACKOFF: Millis = 60_000;
const MAX_RETRY_AFTER: Duration = Duration::from_secs(3_600);

/// The number of untried events that must fail in a row for an outage.
const OUTAGE_THRESHOLD: u32 = 2;

/// Returns the delay that a `Retry-After` header asks for, within its limit.
pub(super) fn limited(retry_after: Duration) -> Millis {
    retry_after.min(MAX_RETRY_AFTER).as_millis() as Millis
}

/// What waits to be sent.
#[derive(Clone, Copy, Debug)]
pub(super) struct Demand {
    /// Whether each [`Lane`] has an event.
    pub(super) lanes: [bool; 3],
    /// The longest delay between two probes of events that have failed.
    pub(super) max_retry_delay: Millis,
}

impl Demand {
    fn has_untried(&self) -> bool {
        self.lanes[Lane::Oldest as usize] || self.lanes[Lane::Newest as usize]
    }
}

/// How a request was sent.
#[derive(Clone, Copy, Debug)]
pub(super) struct Attempt {
    pub(super) lane: Lane,
    pub(super) method: Method,
    pub(super) sent_at: Millis,
    is_probe: bool,
    /// A retry that no untried event was waiting for. It does not hold up those that come later, even if it hangs.
    is_background: bool,
    /// The endpoint was down, so only this request can show that it is back.
    tests_connection: bool,
    ticket: Ticket,
}

/// The health of an endpoint. It is not stored, so a new leader starts optimistically.
#[derive(Debug)]
pub(super) struct EndpointHealth {
    streak: Option<Streak>,
    /// The failures in a row among the oldest untried events.
    oldest_failures: Option<Failures>,
    is_searching: bool,
    /// What is left of [`CREDIT`] or [`SELECTIVE_CREDIT`].
    credit: u32,
    /// The end of the delay that `Retry-After` asked for.
    retry_after: Millis,
    /// The lanes, least recently used first.
    turns: [Lane; 3],
    in_flight: InFlight,
    throttle: Throttle,
}

/// The failures since the endpoint last accepted or rejected an event.
#[derive(Debug)]
struct Streak {
    failures: Failures,
    untried_failures: u32,
    /// The endpoint is known to be at fault, or several untried events have failed.
    is_outage: bool,
    is_reported: bool,
    /// The last untried event got a 429 or 503.
    is_throttled: bool,
    /// How long the last failed request took.
    last_duration: Millis,
    untried: Backoff,
    retries: Backoff,
    /// Set while the endpoint is unreachable or has asked for a break, with the longest delay between its probes.
    down: Option<(Backoff, Millis)>,
}

/// The numbers of requests in flight.
#[derive(Debug, Default)]
struct InFlight {
    total: usize,
    retries: usize,
    probes: usize,
    /// The probes and the other requests that are not in the background.
    foreground_probes: usize,
    foreground_others: usize,
}

impl InFlight {
    fn counters_of(&mut self, attempt: Attempt) -> impl Iterator<Item = &mut usize> {
        let counters = [
            (&mut self.total, true),
            (&mut self.retries, attempt.lane == Lane::Retry),
            (&mut self.probes, attempt.is_probe),
            (&mut self.foreground_probes, attempt.is_probe && !attempt.is_background),
            (&mut self.foreground_others, !attempt.is_probe && !attempt.is_background),
        ];
        counters.into_iter().filter_map(|(counter, applies)| applies.then_some(counter))
    }
}

impl Default for EndpointHealth {
    fn default() -> Self {
        Self {
            streak: None,
            oldest_failures: None,
            is_searching: false,
            credit: 0,
            retry_after: 0,
            turns: [Lane::Newest, Lane::Oldest, Lane::Retry],
            in_flight: InFlight::default(),
            throttle: Throttle::default(),
        }
    }
}

impl EndpointHealth {
    /// Returns the lane whose turn is next, and when. Returns `None` if all must wait for a request in flight.
    pub(super) fn next(&self, demand: Demand, settings: &WebhookSettings, now: Millis) -> Option<(Lane, Millis)> {
        if self.in_flight.total >= settings.concurrency {
            return None;
        }
        let earliest = now.max(self.retry_after).max(self.throttle.allowed_at(now));
        let waiting = self.turns.into_iter().filter(|lane| demand.lanes[*lane as usize]);
        waiting
            .filter_map(|lane| Some((lane, self.allowed_at(lane, demand, settings)?.max(earliest))))
            .min_by_key(|(_, at)| *at)
    }

    fn allowed_at(&self, lane: Lane, demand: Demand, settings: &WebhookSettings) -> Option<Millis> {
        let in_flight = &self.in_flight;
        let streak = self.streak.as_ref();
        if self.is_down() {
            return self.available_at();
        }
        let limit = self.limit(settings);
        match (lane, self.is_probing(lane)) {
            (Lane::Retry, true) => {
                (in_flight.probes == 0).then(|| streak.map_or(0, |streak| streak.next_retry_probe(demand)))
            }
            // A quarter is kept for untried events, in case the retries hang.
            (Lane::Retry, false) => {
                let share = (limit - limit.div_ceil(4)).max(1);
                (in_flight.total - in_flight.probes < limit && in_flight.retries < share).then_some(0)
            }
            (_, true) => (in_flight.foreground_probes == 0)
                .then(|| streak.map_or(0, |streak| streak.next_untried_probe(self.credit))),
            (_, false) => (in_flight.foreground_others < limit).then_some(0),
        }
    }

    fn is_probing(&self, lane: Lane) -> bool {
        match lane {
            Lane::Oldest => self.is_outage() || self.is_searching,
            Lane::Newest => self.is_outage(),
            Lane::Retry => self.streak.is_some(),
        }
    }

    /// Returns when an endpoint that is down may be probed, or `None` while a probe is in flight.
    pub(super) fn available_at(&self) -> Option<Millis> {
        match self.streak.as_ref().and_then(|streak| streak.down) {
            Some((backoff, max)) => {
                (self.in_flight.probes == 0).then(|| backoff.ends_at(PACE, max).max(self.retry_after))
            }
            None => Some(self.retry_after),
        }
    }

    /// Returns the number of requests that the endpoint is assumed to handle at once.
    pub(super) fn limit(&self, settings: &WebhookSettings) -> usize {
        self.throttle.limit(settings)
    }

    /// Registers a request with a body of this size, which [`next`](Self::next) has allowed.
    pub(super) fn start(
        &mut self,
        lane: Lane,
        demand: Demand,
        method: Method,
        bytes: usize,
        settings: &WebhookSettings,
        now: Millis,
    ) -> Attempt {
        self.turns.sort_by_key(|other| *other == lane);
        let attempt = Attempt {
            lane,
            method,
            sent_at: now,
            is_probe: self.is_probing(lane),
            is_background: !demand.has_untried(),
            tests_connection: self.is_down(),
            ticket: self.throttle.start(bytes, self.in_flight.total, settings, now),
        };
        for counter in self.in_flight.counters_of(attempt) {
            *counter += 1;
        }
        attempt
    }

    /// Registers the end of a request, whether or not it was sent.
    pub(super) fn release(&mut self, attempt: Attempt) {
        for counter in self.in_flight.counters_of(attempt) {
            *counter -= 1;
        }
    }

    /// Learns from the result of a request that has been [released](Self::release). Returns whether it counts as an
    /// attempt of its event.
    ///
    /// `others_succeed` means that the event has failed before, and that another one has succeeded since. `random` must
    /// be uniform in `[0, 1)`.
    pub(super) fn record(
        &mut self,
        attempt: Attempt,
        result: &PostResult,
        others_succeed: bool,
        settings: &WebhookSettings,
        now: Millis,
        random: f64,
    ) -> bool {
        if matches!(result, PostResult::Invalid(_)) {
            return true;
        }
        let class = settings.classify(attempt.method, result);
        let elapsed = now - attempt.sent_at;
        let ticket = attempt.ticket.with_others_in_flight(self.in_flight.total);
        let is_overload = self.throttle.record(ticket, attempt.lane, result, class, elapsed, settings);
        match class {
            ResultClass::Delivered | ResultClass::Rejected => self.on_response(attempt),
            ResultClass::Gone => {}
            ResultClass::Ambiguous if others_succeed && !is_overload && !self.is_outage() => return true,
            ResultClass::Ambiguous | ResultClass::Outage => {
                // Only failures that take little time are cheap.
                let is_cheap = result.endpoint_delay().is_none() && !throttle::is_slow(elapsed, settings);
                self.credit =
                    if is_cheap { self.credit.saturating_sub((attempt.lane != Lane::Retry).into()) } else { 0 };
                self.on_failure(attempt, result, now, random);
            }
        }
        class == ResultClass::Rejected
    }

    /// The endpoint accepted or rejected an event. A request from before it went down does not show that it is back.
    fn on_response(&mut self, attempt: Attempt) {
        if self.is_down() && !attempt.tests_connection {
            return;
        }
        self.credit = if self.throttle.retries_fail() { SELECTIVE_CREDIT } else { CREDIT };
        if self.streak.take().is_some_and(|streak| streak.is_outage && streak.is_reported) {
            self.throttle.restart();
        }
        if attempt.lane == Lane::Oldest {
            self.end_search();
        }
    }

    fn on_failure(&mut self, attempt: Attempt, result: &PostResult, now: Millis, random: f64) {
        if attempt.lane == Lane::Oldest && !self.is_down() {
            self.is_searching |= self.oldest_failures.get_or_insert(Failures::starting_with(attempt)).add(now);
        }
        // A 429 or 503 always ends concurrent requests, because they may be its cause.
        let is_expected = self.credit > 0 && self.throttle.retries_fail() && result.class() == ResultClass::Ambiguous;
        if is_expected && attempt.lane != Lane::Retry {
            return;
        }
        let streak = self.streak.get_or_insert_with(|| Streak::starting_with(attempt, now));
        streak.last_duration = now - attempt.sent_at;
        streak.is_reported |= streak.failures.add(now);
        if let Some(delay) = result.endpoint_delay() {
            // An endpoint that names its own delay is alive, and needs no long backoff on top of it.
            let max = if matches!(result, PostResult::NotSent(_)) { MAX_BACKOFF } else { SLOW_PACE };
            // The jitter keeps many daemons from probing in step.
            let mut backoff = Backoff { jitter: random / 4.0, ..streak.down.unwrap_or_default().0 };
            backoff.restart(attempt.tests_connection, now);
            streak.down = Some((backoff, max));
            streak.is_outage = true;
            streak.is_reported = true;
            self.retry_after = self.retry_after.max(now + limited(delay));
            return self.end_search();
        }
        streak.down.take_if(|_| attempt.tests_connection);
        if attempt.lane == Lane::Retry {
            return streak.retries.restart(attempt.is_probe, now);
        }
        streak.untried_failures = streak.untried_failures.saturating_add(1);
        streak.is_outage |= streak.untried_failures >= OUTAGE_THRESHOLD;
        streak.is_throttled = result.class() == ResultClass::Outage;
        streak.untried.restart(attempt.is_probe && self.credit == 0, now);
    }

    fn end_search(&mut self) {
        self.oldest_failures = None;
        self.is_searching = false;
    }

    /// Returns whether the newest untried events take turns with the oldest.
    pub(super) fn is_searching(&self) -> bool {
        self.is_searching
    }

    /// Returns whether even untried events are sent only as probes.
    pub(super) fn is_outage(&self) -> bool {
        self.streak.as_ref().is_some_and(|streak| streak.is_outage)
    }

    /// Returns whether any request has failed since the last success.
    pub(super) fn has_failures(&self) -> bool {
        self.streak.is_some()
    }

    /// Returns whether the endpoint is unreachable or has asked for a break.
    pub(super) fn is_down(&self) -> bool {
        self.streak.as_ref().is_some_and(|streak| streak.down.is_some())
    }

    /// Returns since when requests have been failing, if that is worth reporting, which brief failures are not.
    pub(super) fn failing_since(&self) -> Option<Millis> {
        self.streak.as_ref().filter(|streak| streak.is_reported).map(|streak| streak.failures.since)
    }

    pub(super) fn is_failing(&self) -> bool {
        self.failing_since().is_some()
    }

    /// Returns the end of the delay that `Retry-After` asked for, unless it has passed.
    pub(super) fn retry_after(&self, now: Millis) -> Option<Millis> {
        (self.retry_after > now).then_some(self.retry_after)
    }

    /// Forgets the failures, because no event is left that could show whether they continue. Returns whether there
    /// were any.
    pub(super) fn forget_failures(&mut self) -> bool {
        self.end_search();
        self.streak.take().is_some()
    }

    /// Allows a probe at once, because an operator may have fixed the cause.
    pub(super) fn probe_now(&mut self) {
        if let Some(streak) = &mut self.streak {
            streak.untried.failed_at = None;
            streak.retries = Backoff::default();
            if let Some((backoff, _)) = &mut streak.down {
                backoff.failed_at = None;
            }
        }
    }

    /// Like [`probe_now`](Self::probe_now), and also ends the delay that `Retry-After` asked for.
    pub(super) fn resume(&mut self) {
        self.retry_after = 0;
        self.probe_now();
    }

    /// Forgets how much the endpoint can take, because the settings have changed.
    pub(super) fn reset_throttle(&mut self) {
        self.throttle = Throttle::default();
    }
}

impl Streak {
    fn starting_with(attempt: Attempt, now: Millis) -> Self {
        Self {
            failures: Failures::starting_with(attempt),
            untried_failures: 0,
            is_outage: false,
            is_reported: false,
            is_throttled: false,
            last_duration: 0,
            untried: Backoff::default(),
            retries: Backoff { failed_at: Some(now), ..Backoff::default() },
            down: None,
        }
    }

    fn next_untried_probe(&self, credit: u32) -> Millis {
        let pace = if self.is_throttled || self.untried_failures >= LONG_OUTAGE { SLOW_PACE } else { PACE };
        self.untried.ends_at(if self.is_reported && credit == 0 { pace } else { FIRST_DELAY }, pace)
    }

    fn next_retry_probe(&self, demand: Demand) -> Millis {
        let share = if demand.has_untried() { self.last_duration * RETRY_SHARE } else { 0 };
        self.retries.ends_at(share.clamp(FIRST_DELAY, MAX_BACKOFF), demand.max_retry_delay)
    }
}

#[cfg(test)]
mod tests;
