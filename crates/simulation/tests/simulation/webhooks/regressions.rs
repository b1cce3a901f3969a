//! Scripted runs for the bugs that the simulation has found. Unlike a seed, they survive a change of the plan.

use std::sync::Arc;
use std::time::Duration;

use outboxd_event::Millis;
use outboxd_relay::webhook::settings::WebhookSettings;

use super::plan::{Configuration, EventType, HOUR, PlannedEvent, SeedPlan, WEBHOOKS};
use super::receiver::{Misbehavior, TIMEOUT};
use super::refusals::Refusals;
use super::simulator::{SimEvent, Simulator};

const EVENT: PlannedEvent = PlannedEvent::plain(1);
const SCHEDULED: PlannedEvent = PlannedEvent { delay: Some(HOUR), ..EVENT };
const REJECTED: PlannedEvent = PlannedEvent { poison: Some((0, Misbehavior::Responds(422))), ..EVENT };

fn settings(webhook: usize) -> WebhookSettings {
    let timeout = Duration::from_millis(TIMEOUT.unsigned_abs());
    WebhookSettings { event_types: vec!["order.*".into()], timeout, ..WebhookSettings::new(WEBHOOKS[webhook]) }
}

/// Starts a relay without a stream. Its stage of faults lasts for a minute.
fn start(settings: impl IntoIterator<Item = WebhookSettings>) -> Simulator {
    let mut settings = settings.into_iter().map(Arc::new);
    let configuration = Configuration { webhooks: [(); 3].map(|()| settings.next()), has_stream: false, lease: 30_000 };
    let plan = SeedPlan { configuration, latencies: [2; 3], steps: Vec::new(), refusals: Refusals::default() };
    let mut world = Simulator::new(plan, &1.into(), None, true);
    world.faults.last_until(60_000);
    world.run_for(1_000);
    world
}

impl Simulator {
    fn run_for(&mut self, duration: Millis) {
        let end = self.now + duration;
        // This event has no effect, but keeps the clock from skipping the end.
        self.schedule(duration, SimEvent::Publish);
        self.run_until(|world| world.now >= end);
    }

    /// Runs until a new line of the trace contains the text.
    fn run_until_traced(&mut self, text: &str) {
        let start = self.trace.iter().flatten().count();
        let is_traced = |world: &Self| world.trace.iter().flatten().skip(start).any(|line| line.contains(text));
        self.run_until(is_traced);
        assert!(is_traced(self), "never traced: {text}");
    }

    fn count_traced(&self, text: &str) -> usize {
        self.trace.iter().flatten().filter(|line| line.contains(text)).count()
    }

    fn assert_invariants_hold(mut self) {
        self.run_to_end();
        assert_eq!(self.oracle.violation, None, "{}", self.trace.unwrap_or_default().join("\n"));
    }
}

#[test]
fn event_that_is_discarded_during_a_probe_is_not_sent_again() {
    let mut world = start([settings(0)]);
    world.receivers[0].outage = Some((Misbehavior::Responds(503), 10_000));
    world.receivers[0].latency = 900;
    world.commit(&[EVENT]);
    world.run_until_traced("post [1]");
    world.discard(Some(0), &[1]);
    world.assert_invariants_hold();
}

#[test]
fn event_that_is_rescheduled_before_it_has_a_row_is_sent_at_the_new_time() {
    let mut world = start([settings(0)]);
    world.commit(&[SCHEDULED]);
    world.faults.writes_fail_until = Millis::MAX;
    world.run_until_traced("written: error");
    world.faults.writes_fail_until = 0;
    assert!(world.reschedule(1, 0));
    world.assert_invariants_hold();
}

#[test]
fn new_webhook_waits_for_the_time_of_an_event_that_is_already_published() {
    let mut world = start([settings(0)]);
    world.commit(&[SCHEDULED, PlannedEvent { event_type: EventType::Invoice, ..SCHEDULED }]);
    world.run_for(1_000);
    world.configuration.webhooks[1] = Some(Arc::new(WebhookSettings::new(WEBHOOKS[1])));
    world.reload();
    world.assert_invariants_hold();
}

#[test]
fn retry_is_not_delayed_if_the_clock_is_set_back_before_it_is_recorded() {
    let mut world = start([WebhookSettings { retry_schedule: vec![Duration::from_secs(1)], ..settings(0) }]);
    world.commit(&[REJECTED]);
    world.faults.writes_fail_until = world.now + 2_000;
    world.run_until_traced("result of 1");
    world.clock_offset -= HOUR;
    world.assert_invariants_hold();
}

#[test]
fn retry_is_noticed_if_another_webhook_is_removed_at_the_same_time() {
    let mut world = start([settings(0), settings(1)]);
    world.commit(&[REJECTED]);
    world.run_for(1_000);
    world.configuration.webhooks[1] = None;
    world.reload();
    world.run_for(1_000);
    // The last stage removes the webhook and retries the event.
    world.assert_invariants_hold();
}

#[test]
fn pause_takes_effect_again_after_a_reload() {
    let mut world = start([settings(0)]);
    world.faults.next_write_delay = 2_000;
    world.pause(Some(0), None);
    world.run_until_traced("idle Some");
    world.run_for(100);
    world.configuration.webhooks[1] = Some(Arc::new(settings(1)));
    world.reload();
    world.assert_invariants_hold();
}

#[test]
fn event_that_is_replayed_before_the_reply_to_its_write_is_sent() {
    let mut world = start([settings(0)]);
    world.faults.next_write_delay = 2_000;
    world.commit(&[EVENT]);
    world.run_for(1_000);
    world.replay(Some(0), &[1]);
    world.assert_invariants_hold();
}

#[test]
fn scheduled_event_is_not_sent_by_a_read_from_before_the_clock_was_set_back() {
    let mut world = start([settings(0)]);
    world.commit(&[EVENT]);
    world.run_until_traced("> read");
    world.clock_offset -= 2 * HOUR;
    world.commit(&[PlannedEvent { aggregate: 2, ..SCHEDULED }]);
    world.assert_invariants_hold();
}

/// Returns events of different aggregates, which the first endpoint fails in this way, if any.
fn aggregates(numbers: std::ops::Range<usize>, refusal: Option<Misbehavior>) -> Vec<PlannedEvent> {
    numbers.map(|number| PlannedEvent { poison: refusal.map(|how| (0, how)), ..PlannedEvent::plain(number) }).collect()
}

#[test]
fn events_behind_or_between_long_runs_of_refused_ones_are_sent_in_time() {
    for refusal in [Misbehavior::Responds(500), Misbehavior::Responds(503), Misbehavior::Hangs].map(Some) {
        let mut world = start([WebhookSettings { concurrency: 16, ..settings(0) }]);
        world.refusals = Refusals::new([(0, 800, refusal), (0, 3, None), (0, 5, refusal), (20_000, 1, None)]);
        world.assert_invariants_hold();
    }
}

#[test]
fn scheduled_event_does_not_wait_behind_retries() {
    let mut world = start([settings(0)]);
    world.faults.last_until(600_000);
    world.commit(&[PlannedEvent { delay: Some(400_000), ..EVENT }]);
    world.commit(&aggregates(2..600, Some(Misbehavior::Responds(500))));
    world.run_for(402_000);
    assert!(world.oracle.is_finished(0, 1));
    world.assert_invariants_hold();
}

#[test]
fn event_that_failed_in_an_outage_does_not_wait_a_minute_for_each_refused_one() {
    let mut world = start([settings(0)]);
    world.receivers[0].outage = Some((Misbehavior::Responds(502), world.faults.last_until(300_000)));
    world.faults.last_until(400_000);
    world.commit(&aggregates(2..40, Some(Misbehavior::Responds(500))));
    world.commit(&[EVENT]);
    world.run_for(365_000);
    assert!(world.oracle.is_finished(0, 39));
    world.assert_invariants_hold();
}

#[test]
fn schema_changes_repeat_no_request() {
    let mut world = start([WebhookSettings { concurrency: 4, ..settings(0) }]);
    world.receivers[0].latency = 2_500;
    (0..3).for_each(|_| world.commit(&aggregates(1..5, None)));
    for _ in 0..30 {
        world.run_for(400);
        world.change_schema();
    }
    assert!(world.oracle.seqs().all(|seq| world.oracle.is_finished(0, seq)));
    assert_eq!(world.count_traced("> post"), 12);
    world.assert_invariants_hold();
}

#[test]
fn retry_after_outlasts_a_schema_change_and_a_discard_but_not_a_resume() {
    let mut world = start([settings(0)]);
    world.receivers[0].next.push(Misbehavior::AsksToWait(429, HOUR));
    world.commit(&aggregates(1..4, None));
    world.run_for(1_000);
    world.change_schema();
    world.discard(Some(0), &[3]);
    world.run_for(5_000);
    assert_eq!(world.count_traced("> post"), 1);
    world.resume(0);
    world.run_for(1_000);
    assert!(world.oracle.is_finished(0, 1) && world.oracle.is_finished(0, 2));
    world.assert_invariants_hold();
}

#[test]
fn retry_after_with_another_status_delays_only_its_event() {
    let mut world = start([settings(0)]);
    world.receivers[0].next.push(Misbehavior::AsksToWait(500, 30_000));
    world.commit(&aggregates(1..3, None));
    world.run_for(29_000);
    assert!(!world.oracle.is_finished(0, 1) && world.oracle.is_finished(0, 2));
    world.assert_invariants_hold();
}

#[test]
fn outage_ends_when_its_only_event_is_discarded() {
    let mut world = start([settings(0)]);
    world.commit(&aggregates(1..2, Some(Misbehavior::Responds(500))));
    world.run_for(5_000);
    assert!(world.actors[0].is_failing);
    world.discard(Some(0), &[1]);
    world.run_for(1_000);
    assert!(!world.actors[0].is_failing);
    world.assert_invariants_hold();
}

#[test]
fn replay_is_sent_after_a_write_that_committed_but_reported_an_error() {
    let mut world = start([settings(0)]);
    world.faults.hides_next_commit = true;
    world.commit(&[EVENT]);
    world.run_until_traced("written: error");
    world.faults.next_write_delay = 100;
    world.run_for(300);
    world.replay(Some(0), &[1]);
    world.assert_invariants_hold();
}

#[test]
fn retries_that_cannot_be_sent_are_not_read_one_by_one() {
    let mut world = start([WebhookSettings { concurrency: 16, ..settings(0) }]);
    world.receivers[0].latency = 100;
    world.commit(&[EVENT]);
    let refused = aggregates(2..400, Some(Misbehavior::Responds(503)));
    let mixed = refused.into_iter().zip(aggregates(400..800, None)).flat_map(<[PlannedEvent; 2]>::from);
    world.commit(&mixed.collect::<Vec<_>>());
    world.assert_invariants_hold();
}

#[test]
fn steady_flow_of_refused_events_does_not_starve_the_others() {
    for status in [403, 503] {
        let mut world = start([WebhookSettings { concurrency: 16, ..settings(0) }]);
        world.faults.last_until(100_000);
        for first in (0..90).map(|second| second * 100) {
            world.commit(&aggregates(first + 1..first + 21, Some(Misbehavior::Responds(status))));
            world.commit(&aggregates(first..first + 1, None));
            world.run_for(500);
        }
        let waiting = world.oracle.seqs().filter(|seq| world.oracle.poison(0, *seq).is_none());
        assert_eq!(waiting.filter(|seq| !world.oracle.is_finished(0, *seq)).count(), 0, "{status}");
        assert_eq!(world.oracle.violation, None);
    }
}

#[test]
fn new_webhook_gets_more_old_pending_events_than_one_transaction_queues() {
    let mut world = start([settings(0)]);
    world.commit(&aggregates(2..602, Some(Misbehavior::Responds(500))));
    world.commit(&[EVENT]);
    world.run_for(5_000);
    let pending: Vec<_> = (1..=600).filter(|seq| !world.oracle.has_failed(0, *seq)).collect();
    assert!(pending.len() > 500 && world.oracle.is_finished(0, 601));
    world.configuration.webhooks[1] = Some(Arc::new(settings(1)));
    world.reload();
    world.run_for(30_000);
    let sent: Vec<_> = world.oracle.seqs().filter(|seq| world.oracle.was_sent(1, *seq)).collect();
    assert_eq!(sent, pending);
    world.assert_invariants_hold();
}

fn batches(batch: usize, concurrency: usize) -> WebhookSettings {
    WebhookSettings { batch: Some(batch), concurrency, ..settings(0) }
}

#[test]
fn lone_event_does_not_wait_for_its_batch_to_fill() {
    let mut world = start([batches(100, 16)]);
    world.commit(&[EVENT]);
    let committed_at = world.now;
    world.run_until_traced("read: new [1 Ready]");
    assert!(world.oracle.was_sent(0, 1) && world.now - committed_at < 100);
    world.assert_invariants_hold();
}

#[test]
fn rejected_batch_is_halved_until_its_guilty_event_is_alone() {
    let mut world = start([batches(64, 4)]);
    let mut events = aggregates(1..65, None);
    events[40].poison = REJECTED.poison;
    world.commit(&events);
    world.run_for(1_000);
    assert!(world.oracle.seqs().all(|seq| world.oracle.is_finished(0, seq) != (seq == 41)));
    assert!(world.oracle.has_failed(0, 41));
    assert_eq!(world.count_traced("> post"), 1 + 2 * 6);
    world.assert_invariants_hold();
}

#[test]
fn halving_continues_after_a_search() {
    let mut world = start([batches(512, 1)]);
    world.receivers[0].latency = 1_200;
    let mut events = aggregates(1..513, None);
    events[100].poison = Some((0, Misbehavior::Responds(500)));
    world.commit(&events);
    world.run_for(40_000);
    assert!(world.oracle.seqs().all(|seq| world.oracle.is_finished(0, seq) != (seq == 101)));
    world.assert_invariants_hold();
}

#[test]
fn batches_shrink_to_what_the_endpoint_can_take() {
    let mut world = start([batches(200, 1)]);
    world.receivers[0].max_events = Some(25);
    world.commit(&aggregates(1..2_001, None));
    world.run_for(20_000);
    assert!(world.oracle.seqs().all(|seq| world.oracle.is_finished(0, seq)));
    // Halving each batch of 200 would take 70 failures.
    assert!((3..30).contains(&world.count_traced("status: 504")), "{}", world.count_traced("status: 504"));
    world.assert_invariants_hold();
}

#[test]
fn batch_stays_whole_when_the_endpoint_is_at_fault() {
    let mut world = start([batches(10, 1)]);
    world.receivers[0].next.extend([Misbehavior::Refuses, Misbehavior::AsksToWait(429, 1_000)]);
    world.commit(&aggregates(1..11, None));
    world.run_for(5_000);
    assert_eq!([world.count_traced("> post"), world.count_traced("> post [1, 2, 3, 4, 5, 6, 7, 8, 9, 10]")], [3, 3]);
    world.assert_invariants_hold();
}

#[test]
fn schema_changes_repeat_no_batch() {
    let mut world = start([batches(4, 4)]);
    world.receivers[0].latency = 2_500;
    (0..3).for_each(|_| world.commit(&aggregates(1..5, None)));
    for _ in 0..30 {
        world.run_for(400);
        world.change_schema();
    }
    assert!(world.oracle.seqs().all(|seq| world.oracle.is_finished(0, seq)));
    assert_eq!(world.count_traced("> post"), 3);
    world.assert_invariants_hold();
}

#[test]
fn backlog_that_fills_the_batches_needs_no_delivery_rows() {
    let mut world = start([batches(10, 1)]);
    (0..4).for_each(|_| world.commit(&aggregates(1..101, None)));
    world.run_for(2_000);
    assert!(world.oracle.seqs().all(|seq| world.oracle.is_finished(0, seq)));
    assert_eq!(world.count_traced("> write: position"), world.count_traced(", rows [],"));
    world.assert_invariants_hold();
}

#[test]
fn extended_pause_sends_nothing_at_its_old_end() {
    let mut world = start([settings(0)]);
    // The read that finds the pause brings the event, and the sweep after it reads again.
    world.commit(&[EVENT]);
    world.pause(Some(0), Some(1_010));
    world.run_for(500);
    // The notice of the command arrives after the old end.
    world.daemons[0].stalled_until = world.now + 1_000;
    world.pause(Some(0), None);
    world.run_for(2_000);
    world.assert_invariants_hold();
}

#[test]
fn failed_batch_from_before_a_reload_and_a_schema_change_is_split_to_the_new_size() {
    let mut world = start([WebhookSettings { batch: Some(100), ..settings(0) }]);
    world.receivers[0].next.push(Misbehavior::Hangs);
    world.commit(&aggregates(1..9, None));
    world.run_until_traced("> post");
    world.run_for(100);
    world.configuration.webhooks[0] = Some(Arc::new(WebhookSettings { batch: Some(1), ..settings(0) }));
    world.reload();
    world.run_for(100);
    world.change_schema();
    world.assert_invariants_hold();
}
