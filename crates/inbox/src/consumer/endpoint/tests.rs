use std::collections::{BTreeMap, BTreeSet};

use super::*;

const TIMEOUT: Duration = Duration::from_secs(30);
const SECOND: Duration = Duration::from_secs(1);

fn refused_connection() -> DeliveryResult {
    DeliveryResult::Unavailable { reason: "connection refused".into(), pause: None }
}

fn closed() -> DeliveryResult {
    DeliveryResult::Ambiguous("closed".into())
}

fn timed_out() -> DeliveryResult {
    DeliveryResult::TimedOut("late".into())
}

fn status(status: u16) -> DeliveryResult {
    DeliveryResult::from_status(aggregate(0), status, None, "")
}

fn aggregate(number: i64) -> SentEvent {
    SentEvent { aggregate: Fingerprint::new("shop", &number.to_string()), has_failed: false }
}

/// The status 500 for an event of the aggregate with this number.
fn server_error(number: i64) -> DeliveryResult {
    DeliveryResult::from_status(aggregate(number), 500, None, "")
}

/// An endpoint with a simulated clock.
struct Fixture {
    endpoint: EndpointState,
    now: Instant,
}

impl Fixture {
    fn new() -> Self {
        Self { endpoint: EndpointState::default(), now: Instant::now() }
    }

    /// Offers events, and returns all that are started.
    fn start(&mut self, events: impl IntoIterator<Item = i64>) -> Vec<i64> {
        self.endpoint.offer(events);
        std::iter::from_fn(|| self.endpoint.start_next(self.now)).collect()
    }

    fn finish(&mut self, event: i64, result: DeliveryResult) -> Option<Result<(), String>> {
        self.endpoint.record_result(event, result, self.now)
    }

    /// Lets time pass until events are started. Returns them and the time that has passed.
    fn await_start(&mut self) -> (Vec<i64>, Duration) {
        let since = self.now;
        loop {
            match self.start([]) {
                none if none.is_empty() => self.now = self.endpoint.next_deadline(self.now).expect("a deadline"),
                events => return (events, self.now - since),
            }
        }
    }

    /// Delivers an event, which must be the next to start, and the only one.
    fn send_alone(&mut self, event: i64, result: DeliveryResult) -> Option<Result<(), String>> {
        self.endpoint.offer([event]);
        assert_eq!(self.await_start().0, [event]);
        self.finish(event, result)
    }
}

/// Drives an endpoint as the consumer does, against an application that takes 10 ms to respond.
struct Run {
    fixture: Fixture,
    /// The events in the database, each with the time at which it is ready for delivery.
    waiting: BTreeMap<i64, Instant>,
    in_flight: BTreeSet<(Instant, i64)>,
    /// When the database is read next.
    read_at: Instant,
    requests: usize,
    counted_failures: usize,
}

impl Run {
    fn new(events: std::ops::Range<i64>) -> Self {
        let fixture = Fixture::new();
        let waiting = events.map(|event| (event, fixture.now)).collect();
        Self { read_at: fixture.now, fixture, waiting, in_flight: BTreeSet::new(), requests: 0, counted_failures: 0 }
    }

    fn add(&mut self, events: std::ops::Range<i64>) {
        self.read_at = self.fixture.now;
        self.waiting.extend(events.map(|event| (event, self.fixture.now)));
    }

    fn run_for(&mut self, duration: Duration, respond: impl Fn(i64) -> DeliveryResult) {
        let end = self.fixture.now + duration;
        while self.fixture.now < end {
            let now = self.fixture.now;
            if self.read_at <= now && self.fixture.endpoint.wants_events() {
                self.read_at = now + SECOND / 2;
                let ready = self.waiting.iter().filter(|(_, at)| **at <= now);
                self.fixture.endpoint.offer(ready.map(|(event, _)| *event));
            }
            for event in self.fixture.start([]) {
                let takes = if respond(event) == timed_out() { TIMEOUT } else { Duration::from_millis(10) };
                self.in_flight.insert((now + takes, event));
                self.requests += 1;
            }
            assert!(self.in_flight.len() <= limits::HTTP_DELIVERIES);
            let next_result = self.in_flight.first().map(|(at, _)| *at);
            let deadlines = [next_result, self.fixture.endpoint.next_deadline(now), Some(now + SECOND), Some(end)];
            self.fixture.now = deadlines.into_iter().flatten().min().unwrap();
            if next_result == Some(self.fixture.now) {
                let (_, event) = self.in_flight.pop_first().unwrap();
                self.finish(event, respond(event));
            }
        }
    }

    fn finish(&mut self, event: i64, result: DeliveryResult) {
        match self.fixture.finish(event, result) {
            Some(Ok(())) => {
                self.waiting.remove(&event);
            }
            Some(Err(_)) => {
                self.counted_failures += 1;
                self.waiting.insert(event, self.fixture.now + 5 * SECOND);
            }
            None => {}
        }
    }
}

fn refusals() -> impl Iterator<Item = DeliveryResult> {
    [403, 404, 429, 500, 502, 503].map(status).into_iter().chain([closed(), timed_out()])
}

#[test]
fn status_codes_are_classified() {
    assert!([200, 201, 202, 204].map(status).iter().all(|result| *result == DeliveryResult::Accepted));
    // Redirects are not followed.
    let rejections = [301, 308, 400, 403, 409, 410, 413, 422, 501];
    assert!(rejections.map(status).iter().all(|result| matches!(result, DeliveryResult::Rejected(_))));
    assert!(matches!(status(500), DeliveryResult::ServerError { .. }));
    assert!([429, 503].map(status).iter().all(|result| matches!(result, DeliveryResult::Busy(_))));
    assert!([401, 404, 502, 504].map(status).iter().all(|result| matches!(result, DeliveryResult::Ambiguous(_))));
    let rejected = DeliveryResult::from_status(aggregate(0), 422, None, " no such order\n");
    assert_eq!(rejected, DeliveryResult::Rejected("the application responded with 422: no such order".into()));
    let retry_after = DeliveryResult::from_status(aggregate(0), 429, Some(7 * SECOND), "");
    assert!(matches!(retry_after, DeliveryResult::Unavailable { pause: Some(pause), .. } if pause == 7 * SECOND));
}

#[test]
fn accepted_events_are_sent_oldest_first() {
    let mut fixture = Fixture::new();
    let mut sent = fixture.start(0..100);
    for event in 0..100 {
        fixture.finish(event, DeliveryResult::Accepted);
        sent.extend(fixture.start([]));
    }
    assert_eq!(sent, (0..100).collect::<Vec<_>>());
}

#[test]
fn outage_is_probed_with_one_event_and_counts_no_failures() {
    let mut fixture = Fixture::new();
    let limit = limits::HTTP_DELIVERIES as i64;
    assert_eq!(fixture.start(0..100), (0..limit).collect::<Vec<_>>());
    assert!((0..limit).all(|event| fixture.finish(event, refused_connection()).is_none()));
    let mut pauses = Vec::new();
    for _ in 0..100 {
        let (probes, pause) = fixture.await_start();
        assert_eq!((probes.len(), fixture.finish(probes[0], refused_connection())), (1, None));
        pauses.push(pause);
    }
    assert_eq!(pauses[0], limits::PROBE_INTERVAL, "concurrent failures count as one");
    assert!(pauses.is_sorted() && pauses.last() == Some(&MAX_PROBE_DELAY), "{pauses:?}");
    assert_eq!(fixture.endpoint.outage_reason(), Some("connection refused"));
    // A rejection also ends the outage.
    let probe = fixture.await_start().0[0];
    assert_eq!(fixture.finish(probe, DeliveryResult::Rejected("500".into())), Some(Err("500".into())));
    assert_eq!(fixture.endpoint.outage_reason(), None);
    assert_eq!(fixture.start(100..200).len(), limits::HTTP_DELIVERIES);
}

#[test]
fn retry_after_is_honored_for_all_events() {
    let mut fixture = Fixture::new();
    let mut probe = fixture.start([1])[0];
    fixture.endpoint.offer(2..10);
    let mut pause = |seconds| {
        fixture.finish(probe, DeliveryResult::from_status(aggregate(0), 429, Some(Duration::from_secs(seconds)), ""));
        let (next, pause) = fixture.await_start();
        probe = next[0];
        pause
    };
    assert_eq!(pause(7), 7 * SECOND);
    assert_eq!(pause(86_400), MAX_RETRY_AFTER, "the delay is capped");
    assert_eq!(pause(0), limits::PROBE_INTERVAL * 4);
}

#[test]
fn event_that_crashes_the_application_is_isolated() {
    let mut fixture = Fixture::new();
    fixture.start([1, 2, 3]);
    assert_eq!(fixture.finish(3, DeliveryResult::Accepted), Some(Ok(())));
    // Event 1 crashes the application, so the response to event 2 is lost too.
    assert_eq!((fixture.finish(1, closed()), fixture.finish(2, closed())), (None, None));
    assert_eq!(fixture.send_alone(1, closed()), None, "isolated events are sent one at a time");
    assert_eq!(fixture.send_alone(2, DeliveryResult::Accepted), Some(Ok(())));
    assert_eq!(fixture.send_alone(1, closed()), Some(Err("closed".into())), "event 2 succeeded since its last failure");
    for _ in 0..20 {
        assert_eq!(fixture.send_alone(1, closed()), None, "indistinguishable from an outage");
    }
    assert_eq!(fixture.send_alone(4, DeliveryResult::Accepted), Some(Ok(())));
    assert_eq!(fixture.await_start().0, [1]);
    assert_eq!(fixture.start([5]), [5], "an isolated event does not hold up others");
    assert_eq!((fixture.finish(1, closed()), fixture.finish(5, closed())), (Some(Err("closed".into())), None));
}

#[test]
fn application_that_restarts_slowly_gets_another_event_before_the_one_that_crashed_it() {
    for refused_probes in 1..6 {
        let mut fixture = Fixture::new();
        fixture.start([1, 2]);
        assert_eq!((fixture.finish(1, closed()), fixture.finish(2, closed())), (None, None));
        assert_eq!(fixture.send_alone(1, closed()), None);
        for _ in 0..refused_probes {
            assert_eq!(fixture.send_alone(2, refused_connection()), None);
        }
        assert_eq!(fixture.send_alone(2, DeliveryResult::Accepted), Some(Ok(())));
    }
}

#[test]
fn timeout_counts_if_other_events_get_responses() {
    let mut fixture = Fixture::new();
    fixture.start([1, 2]);
    assert_eq!((fixture.finish(1, timed_out()), fixture.finish(2, timed_out())), (None, None), "all timed out");
    assert_eq!(fixture.start([4, 5]).len(), 2);
    fixture.finish(5, DeliveryResult::Accepted);
    assert_eq!(fixture.finish(4, timed_out()), Some(Err("late".into())));
    assert_eq!(fixture.endpoint.outage_reason(), None, "the application works");
    assert_eq!(fixture.endpoint.retry_reason(), Some("late"));
}

#[test]
fn run_of_refused_events_delays_neither_the_events_behind_it_nor_later_ones() {
    for (refusal, first_batch) in refusals().flat_map(|refusal| [9, 40, 150].map(|first| (refusal.clone(), first))) {
        let refuse = |event| if refusal == status(500) { server_error(event) } else { refusal.clone() };
        let respond = |event| if event < 100 { refuse(event) } else { DeliveryResult::Accepted };
        let mut run = Run::new(0..first_batch);
        run.run_for(Duration::from_millis(1), respond);
        run.add(first_batch..150);
        // All requests may hang before the events in them are known to be refused.
        let time_limit = if refusal == timed_out() { TIMEOUT + 2 * SECOND } else { 2 * SECOND };
        run.run_for(time_limit, respond);
        assert_eq!(run.waiting.len(), 100, "{refusal:?} with a first batch of {first_batch}");
        run.add(150..151);
        run.run_for(time_limit, respond);
        assert_eq!(run.waiting.len(), 100, "{refusal:?} with a first batch of {first_batch}");
        run.run_for(TIMEOUT, respond);
        for round in 0..15 {
            run.run_for(17 * SECOND, respond);
            run.add(1_000 + 5 * round..1_005 + 5 * round);
            run.run_for(2 * SECOND, respond);
            assert_eq!(run.waiting.len(), 100, "{refusal:?} in round {round}");
        }
    }
}

#[test]
fn scattered_refusals_do_not_slow_the_other_events() {
    for (refusal, every) in refusals().filter(|refusal| *refusal != timed_out()).zip([5, 20].into_iter().cycle()) {
        let mut run = Run::new(0..1_000);
        run.run_for(3 * SECOND, |event| if event % every == 0 { refusal.clone() } else { DeliveryResult::Accepted });
        assert_eq!(run.waiting.len() as i64, 1_000 / every, "{refusal:?}");
    }
}

#[test]
fn event_that_failed_once_goes_before_those_that_always_fail() {
    let mut run = Run::new(0..100);
    run.run_for(600 * SECOND, |_| status(503));
    run.add(100..101);
    run.run_for(SECOND / 10, |_| status(503));
    run.run_for(3 * SECOND, |event| if event < 100 { status(503) } else { DeliveryResult::Accepted });
    assert_eq!(run.waiting.len(), 100);
}

#[test]
fn application_that_accepts_nothing_is_probed_slowly_and_costs_no_attempts() {
    for (failure, most_per_second) in
        [(refused_connection(), 1), (status(503), 2), (status(502), 6), (closed(), 6), (timed_out(), 1)]
    {
        let mut run = Run::new(0..1_000);
        run.run_for(120 * SECOND, |_| failure.clone());
        assert!(run.requests <= 120 * most_per_second, "{failure:?}: {} requests", run.requests);
        assert!(run.fixture.endpoint.outage_reason().is_some());
        run.run_for(10 * SECOND + if failure == timed_out() { TIMEOUT } else { Duration::ZERO }, |_| status(204));
        assert_eq!((run.waiting.len(), run.counted_failures), (0, 0), "{failure:?}");
    }
}

#[test]
fn status_500_for_several_aggregates_is_an_outage() {
    for aggregates in [2, 20, 1_000] {
        let mut run = Run::new(0..aggregates);
        run.run_for(600 * SECOND, server_error);
        assert_eq!(run.counted_failures, 1, "only the first response could be the fault of its event");
        assert!(run.requests <= 600 * 6, "{} requests", run.requests);
        assert_eq!(run.fixture.endpoint.outage_reason(), Some("the application responded with 500"));
        run.run_for(10 * SECOND, |_| status(204));
        assert_eq!(run.waiting.len(), 0);
    }
}

#[test]
fn restart_during_an_outage_costs_an_event_that_has_failed_no_further_attempt() {
    let again =
        |number| DeliveryResult::from_status(SentEvent { has_failed: true, ..aggregate(number) }, 500, None, "");
    let mut run = Run::new(0..2);
    run.run_for(60 * SECOND, again);
    assert_eq!(run.counted_failures, 0);

    let mut lone = Fixture::new();
    assert_eq!(lone.send_alone(1, again(1)), None);
    assert!(matches!(lone.send_alone(1, again(1)), Some(Err(_))));
}

#[test]
fn status_500_counts_against_the_events_of_a_lone_aggregate() {
    let mut fixture = Fixture::new();
    for event in [1, 1, 1, 2, 2, 3] {
        assert!(matches!(fixture.send_alone(event, server_error(7)), Some(Err(_))));
    }
    fixture.send_alone(4, DeliveryResult::Accepted);
    assert!(matches!(fixture.send_alone(5, server_error(8)), Some(Err(_))), "an acceptance came in between");
}

#[test]
fn status_500_counts_against_several_bad_events_while_others_are_accepted() {
    let respond = |event| if event < 3 { server_error(event) } else { DeliveryResult::Accepted };
    let mut run = Run::new(0..3);
    run.run_for(60 * SECOND, respond);
    for round in 1..=5 {
        let before = run.counted_failures;
        run.add(10 + round..11 + round);
        run.run_for(60 * SECOND, respond);
        assert_eq!(run.waiting.len(), 3);
        // The first of them may fail again while it still looks like a lone bad event.
        assert!((3..=4).contains(&(run.counted_failures - before)), "{before} {}", run.counted_failures);
    }
}
