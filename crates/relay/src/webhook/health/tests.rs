use std::collections::{BTreeMap, VecDeque};

use super::*;
use outboxd_event::rate_limiter::RequestRate;

const TIMEOUT: Millis = 15_000;

fn status(status: u16) -> PostResult {
    PostResult::Response { status, retry_after: None, detail: String::new() }
}

fn asks_to_wait(status: u16, delay: Duration) -> PostResult {
    PostResult::Response { status, retry_after: Some(delay), detail: String::new() }
}

fn timed_out() -> PostResult {
    PostResult::NoResponse("timed out".into())
}

fn demand(lanes: &[Lane]) -> Demand {
    Demand { lanes: Lane::ALL.map(|lane| lanes.contains(&lane)), max_retry_delay: MAX_BACKOFF }
}

/// A sender with a clock.
struct Sender {
    health: EndpointHealth,
    settings: WebhookSettings,
    now: Millis,
}

impl Sender {
    fn new() -> Self {
        let settings = WebhookSettings { concurrency: 16, ..WebhookSettings::new("crm") };
        Self { health: EndpointHealth::default(), settings, now: 0 }
    }

    fn next(&self, lanes: &[Lane]) -> Option<(Lane, Millis)> {
        self.health.next(demand(lanes), &self.settings, self.now)
    }

    /// Waits for the next turn of these lanes, and starts its request.
    fn start(&mut self, lanes: &[Lane]) -> Attempt {
        let (lane, at) = self.next(lanes).expect("a request is allowed");
        self.now = at;
        self.health.start(lane, demand(lanes), Method::Post, 0, &self.settings, at)
    }

    fn finish(&mut self, attempt: Attempt, result: &PostResult) {
        self.health.release(attempt);
        self.health.record(attempt, result, false, &self.settings, self.now, 0.0);
    }

    /// Sends requests that get this result at once, and returns how long each had to wait.
    fn waits(&mut self, lane: Lane, result: &PostResult, count: usize) -> Vec<Millis> {
        let send = |_| {
            let before = self.now;
            let attempt = self.start(&[lane]);
            self.finish(attempt, result);
            self.now - before
        };
        (0..count).map(send).collect()
    }

    /// Sends an endless backlog of numbered events for `duration`, and retries each failure after 200 ms. `endpoint`
    /// returns the time and the result of a request. Returns the numbers of successes and of failures.
    fn run(&mut self, duration: Millis, mut endpoint: impl FnMut(usize, Millis) -> (Millis, PostResult)) -> [usize; 2] {
        let mut in_flight = BTreeMap::new();
        let mut retries = VecDeque::<(Millis, usize)>::new();
        let mut events = 0..;
        let mut totals = [0; 2];
        while self.now < duration {
            let has_retry = retries.front().is_some_and(|(at, _)| *at <= self.now);
            let lanes = if has_retry { &[Lane::Oldest, Lane::Retry][..] } else { &[Lane::Oldest] };
            let next_result = in_flight.first_key_value().map_or(Millis::MAX, |((at, _), _)| *at);
            if self.next(lanes).is_some_and(|(_, at)| at < next_result) {
                let attempt = self.start(lanes);
                let retry = retries.pop_front_if(|_| attempt.lane == Lane::Retry);
                let event = retry.map_or_else(|| events.next().unwrap(), |(_, event)| event);
                let (at, result) = endpoint(event, self.now);
                in_flight.insert((at, event), (attempt, result));
            } else {
                let ((at, event), (attempt, result)) = in_flight.pop_first().unwrap();
                self.now = at;
                self.finish(attempt, &result);
                let has_failed = result.class() != ResultClass::Delivered;
                totals[usize::from(has_failed)] += 1;
                retries.extend(has_failed.then_some((at + 200, event)));
            }
        }
        totals
    }
}

#[test]
fn probes_of_an_unreachable_endpoint_back_off_from_200_ms_to_a_minute() {
    let mut sender = Sender::new();
    let waits = sender.waits(Lane::Oldest, &PostResult::NotSent("refused".into()), 12);
    assert_eq!(waits, [0, 200, 400, 800, 1_600, 3_200, 6_400, 12_800, 25_600, 51_200, 60_000, 60_000]);
    assert!(!sender.health.is_searching());
    let probe = sender.start(&[Lane::Retry]);
    assert_eq!(sender.next(&Lane::ALL), None, "one probe at a time");
    sender.finish(probe, &status(204));
    assert_eq!((sender.health.is_outage(), sender.health.limit(&sender.settings)), (false, 2));
    sender.waits(Lane::Oldest, &status(204), 14);
    assert_eq!(sender.health.limit(&sender.settings), 16);
}

#[test]
fn probes_of_untried_events_keep_a_steady_pace() {
    let mut sender = Sender::new();
    let waits = sender.waits(Lane::Oldest, &status(500), 1_002);
    assert_eq!(waits[..10], [0, 0, 4, 8, 16, 32, 64, 128, 200, 200]);
    assert_eq!(waits[998..], [200, 200, 1_000, 1_000]);
    assert_eq!(Sender::new().waits(Lane::Oldest, &status(503), 100).last(), Some(&1_000));
}

#[test]
fn short_runs_of_refused_events_cost_little_once_the_endpoint_has_worked() {
    let mut sender = Sender::new();
    sender.waits(Lane::Oldest, &status(204), 1);
    assert_eq!(sender.waits(Lane::Oldest, &status(500), 16).last(), Some(&4));
    assert!(!sender.health.is_failing());
    assert_eq!(sender.waits(Lane::Oldest, &status(500), 10).last(), Some(&200));
}

#[test]
fn search_alternates_between_the_ends_until_one_of_the_oldest_succeeds() {
    let mut sender = Sender::new();
    let both = [Lane::Oldest, Lane::Newest];
    while !sender.health.is_searching() {
        sender.waits(Lane::Oldest, &status(403), 1);
    }
    assert!((1_000..1_200).contains(&sender.now) && sender.health.failing_since() == Some(0));
    for (lane, code) in [(Lane::Newest, 403), (Lane::Oldest, 403), (Lane::Newest, 204)] {
        let probe = sender.start(&both);
        assert_eq!((probe.lane, sender.next(&both)), (lane, None));
        sender.finish(probe, &status(code));
    }
    let attempts = [(); 3].map(|()| sender.start(&both));
    assert_eq!(attempts.map(|attempt| attempt.lane), [Lane::Oldest, Lane::Newest, Lane::Newest]);
    sender.finish(attempts[1], &status(204));
    assert_eq!(sender.next(&both), Some((Lane::Newest, sender.now)), "the probe of the oldest may hang");
    sender.finish(attempts[0], &status(204));
    assert!(!sender.health.is_searching());
}

#[test]
fn one_failing_event_does_not_delay_new_ones() {
    let mut sender = Sender::new();
    sender.waits(Lane::Oldest, &status(500), 1);
    assert!(!sender.health.is_failing());
    assert_eq!(sender.waits(Lane::Retry, &status(500), 20).last(), Some(&MAX_BACKOFF));
    sender.start(&[Lane::Retry]);
    assert!(sender.health.is_failing() && !sender.health.is_outage());
    assert_eq!(sender.next(&Lane::ALL).map(|(_, at)| at), Some(sender.now), "not even while its request hangs");
}

#[test]
fn only_a_resume_ends_a_requested_break() {
    let mut sender = Sender::new();
    let [accepted, throttled] = [(); 2].map(|()| sender.start(&[Lane::Oldest]));
    sender.finish(throttled, &asks_to_wait(429, Duration::from_secs(7)));
    sender.finish(accepted, &status(204));
    assert!(sender.health.is_outage());
    sender.health.probe_now();
    assert_eq!(sender.waits(Lane::Oldest, &asks_to_wait(503, Duration::MAX), 2), [7_000, 3_600_000]);
    sender.health.resume();
    assert!(sender.waits(Lane::Oldest, &asks_to_wait(500, Duration::MAX), 2) < vec![10, 1_000]);
    assert_eq!(sender.health.retry_after(sender.now), None, "with another status, it concerns only the event");
}

#[test]
fn endpoint_with_one_worker_is_not_flooded() {
    for work in [300, 1_000, 3_000, 10_000] {
        let mut free_at = 0;
        let capacity = 2_000;
        let [delivered, abandoned] = Sender::new().run(work * capacity, |_, now| {
            free_at = now.max(free_at) + work;
            if free_at <= now + TIMEOUT { (free_at, status(204)) } else { (now + TIMEOUT, timed_out()) }
        });
        assert!(delivered as Millis >= capacity * 3 / 4, "{work} ms each: {delivered} and {abandoned} abandoned");
    }
}

#[test]
fn rate_limit_without_a_burst_is_approached() {
    for (max_rate, least, most_refused) in [(40, 2_390, 0), (0, 1_800, 1_800)] {
        let mut sender = Sender::new();
        let mut free_at = 0;
        sender.settings.max_rate = RequestRate::per_second(max_rate);
        let [delivered, refused] = sender.run(60_000, |_, now| {
            let is_allowed = now >= free_at;
            free_at = if is_allowed { now + 20 } else { free_at };
            (now + 1, status(if is_allowed { 204 } else { 503 }))
        });
        assert!(delivered >= least && refused <= most_refused, "max_rate {max_rate}: {delivered}, {refused} refused");
    }
}

#[test]
fn failures_of_single_events_do_not_lower_the_concurrency() {
    for (duration, result) in [(50, status(503)), (TIMEOUT, timed_out())] {
        let mut sender = Sender::new();
        sender.run(60_000, |event, now| match event % 500 {
            0 => (now + duration, result.clone()),
            _ => (now + 50, status(204)),
        });
        assert_eq!(sender.health.limit(&sender.settings), 16, "{result:?}");
    }
}

#[test]
fn spacing_from_a_first_run_of_503s_does_not_last() {
    let mut sender = Sender::new();
    let [delivered, _] = sender.run(30_000, |event, now| (now + 1, status(if event % 20 == 19 { 204 } else { 503 })));
    assert!(delivered >= 100, "{delivered}");
}
