//! Scripted runs for the bugs that seeds have found. The meaning of a seed changes with the plan, and a script's does
//! not.

use outboxd_event::Millis;
use outboxd_inbox::rules::selection::Selection;
use outboxd_inbox::types::UnmatchedPolicy;

use super::exceptions::Exception;
use super::oracle::Invariant;
use super::plan::EventKind::{self, Failing, Ordinary, Unhandled};
use super::plan::{SeedPlan, Settings};
use super::server::Stream;
use super::simulator::Simulator;

const MINUTE: Millis = 60_000;
const DOWNTIME: Millis = 1_000;
/// Long enough for both daemons to reconnect and to finish their work.
const SETTLE_TIME: Millis = 4_000;

const DEFAULTS: Settings = Settings {
    is_work_queue: false,
    may_refill: true,
    is_only_new: false,
    receiver_starts_at: 0,
    clock_skew: 0,
    is_hold: false,
    unmatched: UnmatchedPolicy::Skip,
    retention: None,
};

/// Runs a script with several timings, and checks the invariants. No exception may be needed, except for a loss that
/// is not refilled.
fn run(settings: Settings, script: impl Fn(&mut Simulator)) {
    run_with_exceptions(settings, &[], script);
}

fn run_with_exceptions(settings: Settings, expected: &[(Exception, Invariant)], script: impl Fn(&mut Simulator)) {
    for seed in 1..=3 {
        let mut simulator = Simulator::new(&SeedPlan { seed, settings, steps: Vec::new() }, None, true);
        simulator.run_for(SETTLE_TIME);
        script(&mut simulator);
        let mut outcome = simulator.run_to_end();
        assert_eq!(outcome.violation, None, "{}", outcome.trace.join("\n"));
        outcome.excused.retain(|(_, invariant)| *invariant != Invariant::Refilled);
        assert_eq!(outcome.excused, expected, "{}", outcome.trace.join("\n"));
    }
}

impl Simulator {
    /// Writes one event for each of these aggregates, and waits for the result.
    fn write_events(&mut self, aggregates: &[i64], kind: EventKind) {
        for aggregate in aggregates {
            self.write_event(*aggregate, kind);
            self.run_for(50);
        }
        self.run_for(SETTLE_TIME);
    }

    fn await_acks(&mut self) {
        let deadline = self.now + SETTLE_TIME;
        while self.oracle.events.iter().any(|event| event.acked_seq.is_none()) {
            assert!(self.now < deadline, "an ack is not recorded");
            self.run_for(1);
        }
    }

    fn backup(&self) -> Stream {
        self.server.stream.clone().expect("the stream exists")
    }
}

#[test]
fn loss_between_an_old_backup_and_unchecked_events_is_refilled() {
    run(DEFAULTS, |simulator| {
        simulator.write_events(&[1], Ordinary);
        let backup = simulator.backup();
        simulator.write_events(&[2], Ordinary);
        simulator.restore(backup, 5);
        simulator.run_for(100);
        simulator.publish_foreign(1);
        simulator.write_events(&[3], Ordinary);
    });
}

#[test]
fn event_of_a_stream_that_was_never_checked_is_refilled_when_the_store_returns() {
    run(DEFAULTS, |simulator| {
        simulator.write_events(&[1, 2], Ordinary);
        let store = simulator.backup();
        simulator.remove_stream();
        simulator.server.create_stream(simulator.server_time());
        simulator.write_event(3, Ordinary);
        simulator.run_for(50);
        simulator.return_store(store, DOWNTIME);
    });
}

#[test]
fn hole_below_a_lost_end_is_reported_although_the_sender_crashes() {
    for crashes_after in [0, DOWNTIME, 2 * DOWNTIME] {
        run(DEFAULTS, |simulator| {
            simulator.write_events(&[1, 2, 1, 2], Ordinary);
            simulator.cut_off(1, DOWNTIME);
            let stream = simulator.server.stream.as_mut().expect("the stream exists");
            for message in stream.messages.split_off(&2).values() {
                simulator.oracle.on_hole(&message.inbound);
            }
            simulator.run_for(crashes_after);
            simulator.crash_sender(DOWNTIME);
            simulator.write_events(&[1], Ordinary);
        });
    }
}

#[test]
fn event_whose_ack_was_lost_is_found_in_the_store_that_returns() {
    run(DEFAULTS, |simulator| {
        simulator.write_events(&[1], Ordinary);
        simulator.server.acks_to_lose = 1;
        simulator.write_event(2, Ordinary);
        simulator.run_for(100);
        let store = simulator.backup();
        simulator.cut_off(2, DOWNTIME);
        simulator.run_for(DOWNTIME);
        simulator.publish_foreign(2);
        simulator.run_for(SETTLE_TIME);
        simulator.return_store(store, DOWNTIME);
    });
}

#[test]
fn deliver_new_notices_a_rollback_before_its_first_message() {
    run(Settings { is_only_new: true, may_refill: false, receiver_starts_at: 6_000, ..DEFAULTS }, |simulator| {
        simulator.write_events(&[1], Ordinary);
        simulator.crash_receiver(2 * SETTLE_TIME);
        simulator.cut_off(1, DOWNTIME);
        simulator.write_events(&[2], Ordinary);
    });
}

#[test]
fn second_rollback_before_the_next_message_is_noticed() {
    for is_work_queue in [false, true] {
        run(Settings { is_work_queue, may_refill: false, ..DEFAULTS }, |simulator| {
            simulator.write_events(&[1, 1, 1], Ordinary);
            simulator.cut_off(1, DOWNTIME);
            simulator.run_for(SETTLE_TIME);
            simulator.crash_receiver(2 * SETTLE_TIME);
            simulator.cut_off(1, DOWNTIME);
            simulator.write_events(&[2], Ordinary);
        });
    }
}

#[test]
fn unread_messages_of_an_earlier_store_are_applied() {
    run(Settings { may_refill: false, ..DEFAULTS }, |simulator| {
        simulator.write_events(&[1], Ordinary);
        simulator.crash_receiver(SETTLE_TIME + 500);
        simulator.write_events(&[2], Ordinary);
        let store = simulator.backup();
        simulator.cut_off(1, DOWNTIME);
        simulator.run_for(SETTLE_TIME);
        simulator.write_events(&[3, 3], Ordinary);
        simulator.return_store(store, DOWNTIME);
    });
}

#[test]
fn lost_end_that_returns_is_not_read_again() {
    run(Settings { may_refill: false, ..DEFAULTS }, |simulator| {
        simulator.write_events(&[1, 2], Unhandled);
        let store = simulator.backup();
        simulator.cut_off(1, DOWNTIME);
        simulator.run_for(SETTLE_TIME);
        simulator.receiver.add_handler();
        simulator.return_store(store, DOWNTIME);
    });
}

#[test]
fn messages_that_were_passed_in_a_restored_stream_are_recognized_in_the_next_restore() {
    for is_only_new in [false, true] {
        run(Settings { is_only_new, receiver_starts_at: 10_000, ..DEFAULTS }, |simulator| {
            simulator.write_events(&[1, 2, 3], Unhandled);
            simulator.restore(simulator.backup(), 5);
            simulator.run_for(SETTLE_TIME);
            simulator.receiver.add_handler();
            simulator.restore(simulator.backup(), 900);
        });
    }
}

#[test]
fn loss_behind_an_unchecked_event_is_refilled_after_a_second_restore() {
    run(DEFAULTS, |simulator| {
        simulator.write_events(&[1], Ordinary);
        let backup = simulator.backup();
        simulator.write_events(&[2], Ordinary);
        simulator.restore(backup, 5);
        simulator.run_for(100);
        simulator.publish_foreign(1);
        simulator.write_event(3, Ordinary);
        simulator.await_acks();
        simulator.crash_sender(2 * MINUTE);
        simulator.run_for(MINUTE);
        simulator.restore(simulator.backup(), 5);
    });
}

#[test]
fn ack_of_an_unchecked_stream_is_probed_although_it_is_recorded_with_a_higher_one() {
    run(DEFAULTS, |simulator| {
        simulator.write_events(&[1], Ordinary);
        simulator.write_event(2, Ordinary);
        simulator.run_for(40);
        let store = simulator.backup();
        simulator.remove_stream();
        simulator.server.create_stream(simulator.server_time());
        simulator.write_event(3, Ordinary);
        simulator.await_acks();
        simulator.return_store(store, DOWNTIME);
    });
}

#[test]
fn event_of_a_store_that_the_receiver_never_saw_is_applied() {
    run(DEFAULTS, |simulator| {
        simulator.write_events(&[1, 2], Ordinary);
        let store = simulator.backup();
        simulator.crash_receiver(2 * MINUTE);
        simulator.cut_off(1, DOWNTIME);
        simulator.crash_sender(DOWNTIME);
        simulator.write_events(&[3], Ordinary);
        simulator.run_for(MINUTE);
        simulator.crash_sender(3 * MINUTE);
        simulator.return_store(store, DOWNTIME);
        simulator.run_for(MINUTE);
        simulator.publish_foreign(2);
        simulator.run_for(MINUTE);
        simulator.cut_off(1, DOWNTIME);
    });
}

#[test]
fn rollback_in_a_backup_that_is_read_during_its_restore_hides_no_event() {
    run(Settings { may_refill: false, receiver_starts_at: MINUTE, ..DEFAULTS }, |simulator| {
        simulator.write_events(&[1, 2], Ordinary);
        let original = simulator.backup();
        simulator.cut_off(1, DOWNTIME);
        simulator.write_events(&[3], Ordinary);
        simulator.run_for(MINUTE - simulator.now);
        simulator.restore(simulator.backup(), 1_500);
        simulator.run_for(MINUTE);
        simulator.restore(original, 5);
    });
}

#[test]
fn dead_letter_at_the_position_is_recognized_in_a_backup_after_the_clock_was_set_back() {
    run(DEFAULTS, |simulator| {
        simulator.write_events(&[1], Ordinary);
        simulator.change_clock(-MINUTE, DOWNTIME);
        simulator.write_events(&[2], Failing);
        simulator.run_for(MINUTE);
        simulator.restore(simulator.backup(), 1_500);
    });
}

#[test]
fn changed_clock_excuses_only_the_event_whose_place_it_has_shifted() {
    run_with_exceptions(DEFAULTS, &[(Exception::ChangedClock, Invariant::Applied)], |simulator| {
        simulator.crash_receiver(2 * SETTLE_TIME);
        simulator.write_events(&[1], Ordinary);
        simulator.crash_sender(MINUTE);
        simulator.cut_off(1, DOWNTIME);
        simulator.run_for(DOWNTIME);
        simulator.publish_foreign(1);
        simulator.run_for(2 * SETTLE_TIME);
        simulator.remove_stream();
        simulator.change_clock(SETTLE_TIME + 2 * DOWNTIME, DOWNTIME);
        simulator.write_events(&[2], Ordinary);
        simulator.run_for(MINUTE);
        assert_eq!(simulator.oracle.excuse_skip(&simulator.oracle.events[1]), None);
    });
}

#[test]
fn unmatched_dead_letter_is_retried_after_the_failed_event_before_it() {
    run(Settings { is_hold: true, unmatched: UnmatchedPolicy::Dead, ..DEFAULTS }, |simulator| {
        simulator.write_event(1, Failing);
        simulator.write_events(&[1], Unhandled);
        simulator.receiver.add_handler();
        simulator.retry_all();
        simulator.run_for(SETTLE_TIME);
        assert!(simulator.oracle.events.iter().all(|event| event.is_applied));
    });
}

#[test]
fn renamed_durable_skips_a_young_refill_of_an_event_whose_record_has_expired() {
    run(Settings { retention: Some(3 * SETTLE_TIME), ..DEFAULTS }, |simulator| {
        simulator.write_events(&[1, 2], Ordinary);
        simulator.run_for(SETTLE_TIME);
        simulator.cut_off(2, DOWNTIME);
        simulator.run_for(SETTLE_TIME + DOWNTIME);
        simulator.expire_records();
        assert!(simulator.oracle.events.iter().all(|event| event.has_expired_record));
        simulator.rename_durable(DOWNTIME);
    });
}

#[test]
fn message_with_a_repeated_time_excuses_the_unread_event_before_it() {
    let settings = Settings { may_refill: false, ..DEFAULTS };
    run_with_exceptions(settings, &[(Exception::ChangedClock, Invariant::Applied)], |simulator| {
        simulator.write_events(&[1], Ordinary);
        let before_lost_end = simulator.now - DOWNTIME;
        simulator.write_events(&[2, 2, 2], Ordinary);
        simulator.crash_receiver(MINUTE);
        simulator.cut_off(3, DOWNTIME);
        simulator.write_events(&[3], Ordinary);
        simulator.change_clock(before_lost_end - (simulator.now + DOWNTIME), DOWNTIME);
        simulator.run_for(DOWNTIME);
        simulator.publish_foreign(2);
    });
}

#[test]
fn message_with_a_repeated_time_excuses_the_passed_event_after_it() {
    let settings = Settings { may_refill: false, ..DEFAULTS };
    run_with_exceptions(settings, &[(Exception::ChangedClock, Invariant::PassedOver)], |simulator| {
        simulator.write_events(&[1], Ordinary);
        simulator.change_clock(-MINUTE, DOWNTIME);
        simulator.run_for(SETTLE_TIME);
        simulator.publish_foreign(1);
        simulator.run_for(MINUTE);
        simulator.write_events(&[2], Unhandled);
        simulator.write_events(&[3], Ordinary);
        simulator.receiver.add_handler();
        simulator.cut_off(1, DOWNTIME);
    });
}

#[test]
fn second_row_of_a_returned_message_is_excused_after_another_rename() {
    let settings = Settings { is_hold: true, ..DEFAULTS };
    run_with_exceptions(settings, &[(Exception::RepeatedLoss, Invariant::PassedOver)], |simulator| {
        simulator.write_events(&[1, 1], Failing);
        simulator.rename_durable(DOWNTIME);
        for _ in 0..2 {
            simulator.restore(simulator.backup(), 5);
            simulator.run_for(100);
        }
        simulator.run_for(SETTLE_TIME);
        simulator.rename_durable(DOWNTIME);
        for _ in 0..2 {
            simulator.run_for(SETTLE_TIME);
            simulator.discard_dead_letters();
            simulator.notify_consumer();
        }
    });
}

#[test]
fn expired_record_excuses_a_waiting_refill_that_a_replay_runs() {
    let settings = Settings { is_hold: true, retention: Some(SETTLE_TIME), ..DEFAULTS };
    run_with_exceptions(settings, &[(Exception::ExpiredRecord, Invariant::AppliedOnce); 2], |simulator| {
        simulator.write_events(&[1, 1], Ordinary);
        simulator.run_for(SETTLE_TIME);
        simulator.make_handler_fail("e1");
        simulator.rename_durable(SETTLE_TIME);
        simulator.remove_stream();
        simulator.disconnect();
        simulator.run_for(2 * SETTLE_TIME);
        assert!(simulator.request_replay(&Selection::default()));
        simulator.end_session();
    });
}

#[test]
fn next_session_repeats_the_lost_ack_of_a_work_queue() {
    run(Settings { is_work_queue: true, retention: Some(SETTLE_TIME), ..DEFAULTS }, |simulator| {
        simulator.write_event(1, Ordinary);
        let deadline = simulator.now + SETTLE_TIME;
        while !simulator.oracle.events[0].is_applied {
            assert!(simulator.now < deadline, "the event is not applied");
            simulator.run_for(1);
        }
        simulator.change_clock(-MINUTE, DOWNTIME);
        simulator.write_events(&[2], Ordinary);
        simulator.crash_receiver(2 * SETTLE_TIME);
    });
}

#[test]
fn handler_that_is_added_during_a_replay_puts_no_event_behind_those_of_a_lost_stream() {
    run(Settings { is_hold: true, unmatched: UnmatchedPolicy::Dead, may_refill: false, ..DEFAULTS }, |simulator| {
        simulator.write_event(1, Unhandled);
        simulator.write_events(&[1, 1], Ordinary);
        simulator.cut_off(2, DOWNTIME);
        simulator.run_for(SETTLE_TIME);
        simulator.request_replay(&Selection::default());
        simulator.receiver.add_handler();
        simulator.end_session();
    });
}

#[test]
fn event_that_returns_at_a_sequence_which_was_passed_as_empty_is_excused() {
    let settings = Settings { is_work_queue: true, ..DEFAULTS };
    run_with_exceptions(settings, &[(Exception::EmptySequence, Invariant::Applied)], |simulator| {
        simulator.write_events(&[1, 2], Ordinary);
        let consumed = simulator.backup();
        simulator.crash_receiver(MINUTE);
        simulator.cut_off(1, DOWNTIME);
        simulator.write_events(&[3], Ordinary);
        let unread = simulator.backup();
        // The receiver comes back to a store without that event, and passes its sequence.
        simulator.cut_off(1, DOWNTIME);
        simulator.run_for(MINUTE);
        simulator.return_store(consumed, DOWNTIME);
        simulator.write_events(&[4], Ordinary);
        simulator.return_store(unread, DOWNTIME);
    });
}

#[test]
fn second_row_of_an_applied_event_keeps_its_turn() {
    let retention = Some(2 * SETTLE_TIME);
    let settings = Settings { is_hold: true, unmatched: UnmatchedPolicy::Dead, retention, ..DEFAULTS };
    run_with_exceptions(settings, &[(Exception::ExpiredRecord, Invariant::AppliedOnce); 2], |simulator| {
        simulator.write_event(1, Ordinary);
        simulator.write_event(1, Unhandled);
        simulator.write_event(1, Failing);
        simulator.run_for(DOWNTIME);
        simulator.receiver.add_handler();
        simulator.rename_durable(DOWNTIME);
        simulator.remove_stream();
        simulator.disconnect();
        simulator.run_for(SETTLE_TIME);
        simulator.retry_all();
        simulator.run_for(2 * SETTLE_TIME + 2 * DOWNTIME);
        simulator.change_clock(-SETTLE_TIME, DOWNTIME);
        simulator.remove_stream();
    });
}
