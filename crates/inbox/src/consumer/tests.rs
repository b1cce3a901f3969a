use std::sync::Arc;

use super::ConsumerInput::{Delivered, Drain, StandBy, Start, Tick, WaitingChanged, Written};
use super::*;
use crate::apply::retries::{DeliveryOutcome, RetryRequest};
use crate::store::waiting::summary::WaitingSummary;
use crate::types::{Disposition, Wait};
use outboxd_event::jetstream::inbound::InboundMessage;
use outboxd_event::limits;

const NOW: Millis = 1_790_000_000_000;

type Input = ConsumerInput<char>;

#[derive(Default)]
struct Fixture {
    machine: ConsumerStateMachine<char>,
    monotonic: Duration,
}

impl Fixture {
    /// Returns an idle leader without waiting events.
    fn started() -> Self {
        let mut fixture = Self::default();
        assert_eq!(fixture.step(Start), "retry 256 with 0");
        assert_eq!(fixture.step(committed(0, 0)), "committed");
        fixture
    }

    /// Handles an input, and describes the effects.
    fn step(&mut self, input: Input) -> String {
        let environment = ConsumerEnv { now: NOW, monotonic: self.monotonic, has_http_handler: false };
        let effects = self.machine.step(input, environment);
        Vec::from_iter(effects.iter().map(describe)).join(", ")
    }

    fn tick_at(&mut self, millis: u64) -> String {
        self.monotonic = Duration::from_millis(millis);
        self.step(Tick)
    }
}

fn describe(effect: &ConsumerEffect<char>) -> String {
    let failing = |failure: &Option<String>| if failure.is_some() { " failing" } else { "" };
    match effect {
        ConsumerEffect::Write(ConsumerJob {
            work: ConsumerWork::Apply { range, forced_failure, .. }, pace, ..
        }) => {
            format!("apply {range:?}{}{}", failing(forced_failure), if *pace == Pace::MayWait { " lazily" } else { "" })
        }
        ConsumerEffect::Write(ConsumerJob { work: ConsumerWork::Retry(request), .. }) => {
            let RetryRequest { completed, limit, forced_failure, .. } = request;
            format!("retry {limit} with {}{}", completed.len(), failing(forced_failure))
        }
        ConsumerEffect::Committed { became_full: true, .. } => "full".into(),
        ConsumerEffect::Committed { .. } => "committed".into(),
        ConsumerEffect::Acknowledge(receipt, acks) => format!("ack {} of {receipt}", acks.len()),
        ConsumerEffect::Abandon(receipt, _) => format!("abandon {receipt}"),
        ConsumerEffect::WriteFailed(_) => "failed".into(),
        ConsumerEffect::Unsubscribe => "unsubscribe".into(),
        ConsumerEffect::WakeAt(at) => format!("wake at {}", at.as_millis()),
    }
}

fn batch_stored_at(receipt: char, messages: usize, at: Millis) -> Input {
    let message = InboundMessage { stored_at: at * 1_000_000, ..InboundMessage::default() };
    let batch = InboundBatch { messages: Arc::new(vec![message; messages]), ..InboundBatch::default() };
    ConsumerInput::Batch(batch, receipt)
}

fn batch(receipt: char, messages: usize) -> Input {
    batch_stored_at(receipt, messages, 0)
}

fn committed(applied: usize, waiting: u64) -> Input {
    let waiting = WaitingSummary { events: waiting, ..WaitingSummary::default() };
    Written(Ok(ApplyResult { dispositions: vec![Disposition::Applied; applied], waiting, ..ApplyResult::default() }))
}

fn refused() -> Input {
    Written(Err(StoreError::RolledBack("the handler rolled back".into())))
}

/// A failure that no message has caused.
fn unavailable() -> Input {
    Written(Err(StoreError::NotFound("the file".into())))
}

fn delivered(id: i64) -> Input {
    Delivered(CompletedDelivery { id, event: None, outcome: DeliveryOutcome::Accepted })
}

#[test]
fn batches_are_written_in_order_and_acked_after_their_last_part() {
    let mut consumer = Fixture::started();
    assert_eq!(consumer.step(batch('a', 3)), "apply 0..3");
    assert_eq!(consumer.step(batch('b', 1)), "");
    assert_eq!(consumer.step(committed(2, 0)), "committed, apply 2..3");
    assert_eq!(consumer.step(committed(1, 0)), "committed, ack 3 of a, apply 0..1");
    assert_eq!(consumer.step(committed(1, 0)), "committed, ack 1 of b");
}

#[test]
fn only_a_small_recent_batch_may_wait_for_its_commit() {
    assert_eq!(Fixture::started().step(batch_stored_at('a', 2, NOW)), "apply 0..2 lazily");
    assert_eq!(Fixture::started().step(batch_stored_at('a', 2, NOW - 5_000)), "apply 0..2");
    assert_eq!(Fixture::started().step(batch_stored_at('a', 128, NOW)), "apply 0..128");
}

#[test]
fn unavailable_database_backs_off_without_blaming_a_message() {
    let mut consumer = Fixture::started();
    consumer.step(batch('a', 2));
    for at in [100, 300, 700, 1_500, 3_100, 5_100, 7_100] {
        assert_eq!(consumer.step(unavailable()), format!("failed, wake at {at}"));
        assert_eq!(consumer.tick_at(at - 1), format!("wake at {at}"));
        assert_eq!(consumer.tick_at(at), "apply 0..2");
    }
    consumer.step(committed(1, 0));
    assert_eq!(consumer.step(unavailable()), "failed, wake at 7200", "a commit resets the backoff");
}

#[test]
fn rejected_batch_is_searched_for_the_message_to_blame() {
    let mut consumer = Fixture::started();
    consumer.step(batch('a', 3));
    assert_eq!(consumer.step(refused()), "apply 0..1");
    assert_eq!(consumer.step(committed(1, 0)), "committed, apply 1..2");
    assert_eq!(consumer.step(refused()), "apply 1..2 failing");
    assert_eq!(consumer.step(refused()), "failed, wake at 100", "not even the failure can be recorded");
    assert_eq!(consumer.tick_at(100), "apply 1..2");
}

#[test]
fn batch_is_blamed_for_the_fourth_crash_of_the_writer() {
    let crashed = || Written(Err(StoreError::Crashed("panic".into())));
    let mut consumer = Fixture::started();
    consumer.step(batch('a', 1));
    for at in [100, 300, 700] {
        assert_eq!(consumer.step(crashed()), format!("failed, wake at {at}"));
        assert_eq!(consumer.tick_at(at), "apply 0..1");
    }
    assert_eq!(consumer.step(crashed()), "apply 0..1 failing");
}

#[test]
fn batch_at_another_position_is_abandoned() {
    let mut consumer = Fixture::started();
    consumer.step(batch('a', 1));
    consumer.step(batch('b', 2));
    assert_eq!(consumer.step(Written(Err(StoreError::Conflict("gap".into())))), "abandon a, apply 0..2");
}

#[test]
fn standby_finishes_its_batch_and_begins_nothing() {
    let mut consumer = Fixture::started();
    consumer.step(batch('a', 1));
    consumer.step(batch('b', 1));
    consumer.step(StandBy);
    assert_eq!(consumer.step(committed(1, 1)), "committed, ack 1 of a");
    assert_eq!(consumer.step(WaitingChanged), "");
    assert_eq!(consumer.step(Start), "retry 256 with 0");
    assert_eq!(consumer.step(committed(1, 0)), "committed", "the second batch was dropped");
}

#[test]
fn results_of_requests_outlast_a_takeover() {
    let mut consumer = Fixture::started();
    assert_eq!(consumer.step(delivered(1)), "retry 256 with 1");
    consumer.step(delivered(2));
    consumer.step(StandBy);
    consumer.step(delivered(3));
    assert_eq!(consumer.step(committed(1, 0)), "committed");
    assert_eq!(consumer.step(Start), "retry 256 with 2");
}

#[test]
fn full_inbox_applies_no_batch_until_half_of_the_events_are_processed() {
    let mut consumer = Fixture::started();
    consumer.step(batch('a', 1));
    consumer.step(batch('b', 1));
    assert_eq!(consumer.step(committed(1, limits::INBOX_WAITING)), "full, ack 1 of a, wake at 2000");
    assert_eq!(consumer.tick_at(2_000), "retry 256 with 0");
    assert_eq!(consumer.step(committed(1, limits::INBOX_WAITING / 2)), "committed, wake at 4000");
    consumer.tick_at(4_000);
    assert_eq!(consumer.step(committed(1, 1)), "committed, apply 0..1");
}

#[test]
fn only_a_full_inbox_gives_up_its_batches_at_once_at_shutdown() {
    assert_eq!(Fixture::started().step(Drain), "");
    let mut consumer = Fixture::started();
    consumer.step(batch('a', 1));
    consumer.step(committed(1, limits::INBOX_WAITING));
    assert_eq!(consumer.step(Drain), "unsubscribe");
    assert_eq!(consumer.step(delivered(1)), "retry 1 with 1");
}

#[test]
fn batch_that_waits_for_a_request_keeps_its_turn_and_delays_neither_deliveries_nor_a_shutdown() {
    let awaiting = || Written(Ok(ApplyResult { awaits_request: true, ..ApplyResult::default() }));
    let mut consumer = Fixture::started();
    consumer.step(batch('a', 2));
    consumer.step(batch('b', 1));
    assert_eq!(consumer.step(awaiting()), "wake at 100");
    assert_eq!(consumer.step(delivered(1)), "retry 256 with 1");
    assert_eq!(consumer.step(committed(1, 0)), "committed");
    assert_eq!(consumer.tick_at(100), "apply 0..2");
    assert_eq!(consumer.step(awaiting()), "wake at 200");
    assert_eq!(consumer.step(Drain), "unsubscribe");
}

#[test]
fn drain_ends_inside_a_batch_and_still_records_deliveries() {
    let mut consumer = Fixture::started();
    consumer.step(batch('a', 1));
    consumer.step(batch('b', 9));
    assert_eq!(consumer.step(Drain), "");
    assert_eq!(consumer.step(committed(1, 0)), "committed, ack 1 of a, apply 0..9");
    consumer.step(batch('c', 9));
    assert_eq!(consumer.tick_at(1_999), "");
    assert_eq!(consumer.step(committed(2, 0)), "committed, apply 2..9");
    assert_eq!(consumer.tick_at(2_000), "", "the running transaction is awaited");
    assert_eq!(consumer.step(committed(2, 5)), "committed, unsubscribe");
    assert_eq!(consumer.tick_at(9_000), "", "waiting events are not retried either");
    assert_eq!(consumer.step(delivered(1)), "retry 1 with 1");
    assert_eq!(consumer.step(committed(1, 4)), "committed");
}

#[test]
fn drain_does_not_outlast_a_backoff() {
    let mut consumer = Fixture::started();
    consumer.step(batch('a', 1));
    consumer.step(Drain);
    consumer.tick_at(1_950);
    assert_eq!(consumer.step(unavailable()), "failed, wake at 2000");
    assert_eq!(consumer.tick_at(2_000), "unsubscribe");
}

#[test]
fn rejected_retry_is_searched_for_the_event_to_blame() {
    let mut consumer = Fixture::started();
    consumer.step(WaitingChanged);
    assert_eq!(consumer.step(unavailable()), "wake at 2000");
    assert_eq!(consumer.tick_at(2_000), "retry 256 with 0");
    assert_eq!(consumer.step(refused()), "retry 1 with 0");
    assert_eq!(consumer.step(delivered(1)), "");
    assert_eq!(consumer.step(refused()), "retry 1 with 0 failing", "the later delivery is not to blame");
    assert_eq!(consumer.step(committed(1, 1)), "committed, retry 1 with 1");
}

#[test]
fn search_pauses_after_each_timeout() {
    let timeout = limits::HANDLER_TIMEOUT;
    let mut consumer = Fixture::started();
    consumer.step(WaitingChanged);
    for next in ["retry 1 with 0", "retry 1 with 0 failing"] {
        consumer.monotonic += timeout;
        let at = (consumer.monotonic + MAX_BACKOFF).as_millis() as u64;
        assert_eq!(consumer.step(refused()), format!("wake at {at}"));
        if next.ends_with("failing") {
            assert_eq!(consumer.step(delivered(1)), "", "a result waits for the backoff");
        }
        assert_eq!(consumer.tick_at(at), next);
    }
}

#[test]
fn search_among_events_that_stay_due_is_quick_and_ends() {
    let still_waiting = || {
        let waiting = WaitingSummary { events: 1_000, next_retry_at: Some(NOW), ..WaitingSummary::default() };
        let dispositions = vec![Disposition::Waiting(Wait::retry(NOW, Duration::ZERO, "no such table"))];
        Written(Ok(ApplyResult { dispositions, waiting, ..ApplyResult::default() }))
    };
    let mut consumer = Fixture::started();
    consumer.tick_at(1_000);
    consumer.step(WaitingChanged);
    assert_eq!(consumer.step(refused()), "retry 1 with 0");
    for turn in 1..=256 {
        let at = 1_000 + turn * 5;
        assert_eq!(consumer.step(still_waiting()), format!("committed, wake at {at}"));
        assert_eq!(consumer.tick_at(at), if turn < 256 { "retry 1 with 0" } else { "retry 256 with 0" });
    }
}

#[test]
fn failure_is_still_recorded_after_the_database_was_unavailable() {
    let mut consumer = Fixture::started();
    consumer.step(batch('a', 1));
    assert_eq!(consumer.step(refused()), "apply 0..1 failing");
    assert_eq!(consumer.step(unavailable()), "failed, wake at 100");
    assert_eq!(consumer.tick_at(100), "apply 0..1 failing");
}

#[test]
fn batches_get_a_turn_between_the_results_of_deliveries() {
    let mut consumer = Fixture::started();
    assert_eq!(consumer.step(delivered(1)), "retry 256 with 1");
    consumer.step(delivered(2));
    consumer.step(batch('a', 1));
    assert_eq!(consumer.step(committed(1, 1)), "committed, apply 0..1");
    assert_eq!(consumer.step(committed(1, 1)), "committed, ack 1 of a, retry 256 with 1");
    assert_eq!(consumer.machine.unrecorded_deliveries()[0].id, 2);
}
