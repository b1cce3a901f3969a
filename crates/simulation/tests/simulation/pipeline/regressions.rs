//! Scripted runs for the bugs that seeds have found. The meaning of a seed changes with the plan, and a script's does
//! not.

use outboxd_event::Millis;
use outboxd_inbox::rules::selection::Selection;
use outboxd_inbox::types::{OnFailedPolicy, UnmatchedPolicy};
use outboxd_store::outbox::checked_stream::CheckedStream;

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

const DEFAULTS: Settings = Settings::DEFAULTS;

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

    #[track_caller]
    fn run_until(&mut self, condition: impl Fn(&Self) -> bool) {
        let deadline = self.now + SETTLE_TIME;
        while !condition(self) {
            assert!(self.now < deadline, "the condition does not hold in time");
            self.run_for(1);
        }
    }

    #[track_caller]
    fn await_acks(&mut self) {
        self.run_until(|simulator| simulator.oracle.events.iter().all(|event| event.acked_seq.is_some()));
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
fn hole_is_refilled_in_order_although_the_sender_crashes() {
    for lost_end in [0, 1] {
        for crashes_after in [0, DOWNTIME, 2 * DOWNTIME] {
            run(DEFAULTS, |simulator| {
                simulator.crash_receiver(MINUTE);
                simulator.write_events(&[1, 2, 1, 2], Ordinary);
                simulator.leave_hole(2, lost_end, DOWNTIME);
                simulator.run_for(crashes_after);
                simulator.crash_sender(DOWNTIME);
                simulator.write_events(&[1, 2], Ordinary);
                simulator.run_for(SETTLE_TIME);
                assert!(simulator.oracle.events.iter().all(|event| event.is_in(&simulator.backup())));
            });
        }
    }
}

#[test]
fn acks_of_a_refill_do_not_hide_messages_that_are_lost_again_and_return_on_the_same_connection() {
    run(Settings { shows_restarts: false, ..DEFAULTS }, |simulator| {
        simulator.crash_receiver(MINUTE);
        simulator.write_events(&[1, 2, 3], Ordinary);
        simulator.cut_off(3, DOWNTIME);
        simulator.run_for(SETTLE_TIME);
        let store = simulator.backup();
        let generation = simulator.sender.client.generation;
        simulator.pause(DOWNTIME);
        simulator.run_for(100);
        simulator.server.is_behind_leaf_node = true;
        simulator.leave_hole(2, 0, 0);
        simulator.run_until(|simulator| simulator.oracle.events.iter().any(|event| event.acked_seq.is_none()));
        simulator.return_store(store, 0);
        simulator.await_acks();
        assert_eq!(simulator.sender.client.generation, generation);
        assert_eq!(simulator.backup().last_seq, 3);
    });
}

#[test]
fn purge_is_not_undone_by_a_restart_a_minute_later() {
    run(DEFAULTS, |simulator| {
        simulator.write_events(&[1, 2], Ordinary);
        simulator.purge();
        simulator.run_for(MINUTE);
        simulator.leave_hole(0, 0, DOWNTIME);
        simulator.run_for(SETTLE_TIME);
        assert!(simulator.backup().messages.is_empty());
    });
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
fn repeated_time_hides_only_the_events_at_sequences_from_before_the_receiver_began() {
    let settings = Settings { is_only_new: true, may_refill: false, receiver_starts_at: 10_000, ..DEFAULTS };
    run_with_exceptions(settings, &[(Exception::ChangedClock, Invariant::Applied)], |simulator| {
        simulator.write_events(&[1, 1], Ordinary);
        simulator.run_for(SETTLE_TIME);
        simulator.crash_receiver(MINUTE);
        simulator.cut_off(2, DOWNTIME);
        simulator.change_clock(-MINUTE, DOWNTIME);
        simulator.run_for(SETTLE_TIME);
        simulator.write_events(&[2, 3, 4], Ordinary);
        simulator.run_for(MINUTE);
        let applied = Vec::from_iter(simulator.oracle.events.iter().map(|event| event.is_applied));
        assert_eq!(applied, [false, false, false, true, true]);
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
    run(Settings { on_failed: OnFailedPolicy::Hold, unmatched: UnmatchedPolicy::Dead, ..DEFAULTS }, |simulator| {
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
fn dead_letter_of_a_durable_that_never_had_a_session_is_recognized_in_a_refill() {
    run(DEFAULTS, |simulator| {
        simulator.write_event(1, Failing);
        simulator.run_for(300);
        simulator.rename_durable(100);
        simulator.cut_off(1, 2 * SETTLE_TIME);
        simulator.change_clock(-MINUTE, 2 * SETTLE_TIME);
        simulator.run_until(|simulator| simulator.oracle.events[0].is_dead);
        simulator.rename_durable(100);
        simulator.discard_dead_letters();
    });
}

#[test]
fn returned_store_hides_no_unread_event_whose_record_could_have_expired() {
    run(Settings { retention: Some(SETTLE_TIME), may_refill: false, ..DEFAULTS }, |simulator| {
        simulator.write_events(&[1, 2], Ordinary);
        simulator.crash_receiver(2 * SETTLE_TIME);
        simulator.write_events(&[3], Ordinary);
        let store = simulator.backup();
        simulator.cut_off(1, DOWNTIME);
        simulator.run_for(DOWNTIME);
        simulator.publish_foreign(2);
        simulator.run_for(2 * SETTLE_TIME);
        simulator.return_store(store, DOWNTIME);
    });
}

#[test]
fn message_with_a_repeated_time_hides_no_unread_event_before_it() {
    let settings = Settings { may_refill: false, ..DEFAULTS };
    run(settings, |simulator| {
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
fn message_with_a_repeated_time_revives_no_passed_event_after_it() {
    let settings = Settings { may_refill: false, ..DEFAULTS };
    run(settings, |simulator| {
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
fn renames_around_two_restores_revive_no_discarded_event() {
    let settings = Settings { on_failed: OnFailedPolicy::Hold, ..DEFAULTS };
    run(settings, |simulator| {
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
fn rename_lets_no_replay_repeat_a_refill_whose_record_has_expired() {
    let settings = Settings { on_failed: OnFailedPolicy::Hold, retention: Some(SETTLE_TIME), ..DEFAULTS };
    run(settings, |simulator| {
        simulator.write_events(&[1, 1], Ordinary);
        simulator.run_for(SETTLE_TIME);
        simulator.make_handler_fail("e1");
        simulator.rename_durable(SETTLE_TIME);
        simulator.remove_stream();
        simulator.disconnect();
        simulator.run_for(2 * SETTLE_TIME);
        assert!(!simulator.request_replay(&Selection::default()), "the records have expired, and no refill waits");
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
    run(
        Settings { on_failed: OnFailedPolicy::Hold, unmatched: UnmatchedPolicy::Dead, may_refill: false, ..DEFAULTS },
        |simulator| {
            simulator.write_event(1, Unhandled);
            simulator.write_events(&[1, 1], Ordinary);
            simulator.cut_off(2, DOWNTIME);
            simulator.run_for(SETTLE_TIME);
            simulator.request_replay(&Selection::default());
            simulator.receiver.add_handler();
            simulator.end_session();
        },
    );
}

#[test]
fn event_that_returns_at_a_sequence_which_was_passed_as_empty_is_applied() {
    let settings = Settings { is_work_queue: true, ..DEFAULTS };
    run(settings, |simulator| {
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
    let settings =
        Settings { on_failed: OnFailedPolicy::Hold, unmatched: UnmatchedPolicy::Dead, retention, ..DEFAULTS };
    run(settings, |simulator| {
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

#[test]
fn second_row_of_an_event_whose_ack_was_lost_is_discarded_with_the_first() {
    let settings = Settings { on_failed: OnFailedPolicy::Hold, ..DEFAULTS };
    run(settings, |simulator| {
        simulator.write_events(&[1], Failing);
        simulator.server.acks_to_lose = 1;
        simulator.write_event(1, Failing);
        simulator.run_for(100);
        simulator.cut_off(1, DOWNTIME);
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
fn dead_letter_is_recognized_in_a_stream_that_was_restored_within_the_same_millisecond() {
    run(DEFAULTS, |simulator| {
        simulator.write_event(1, Failing);
        simulator.run_until(|simulator| !simulator.oracle.copies.is_empty());
        let backup = simulator.backup();
        // The inbox reads the message before the stream is replaced, and the server's clock stands still meanwhile.
        let stored_at = simulator.server_time();
        simulator.run_for(SETTLE_TIME);
        let clock_skew = simulator.server.clock_skew;
        simulator.server.clock_skew -= simulator.server_time() - stored_at;
        simulator.restore(backup, 1_500);
        simulator.server.clock_skew = clock_skew;
    });
}

#[test]
fn overtaken_event_is_reported_although_the_sender_crashes_at_the_end_of_the_check() {
    run(DEFAULTS, |simulator| {
        simulator.write_events(&[1], Ordinary);
        let backup = simulator.backup();
        simulator.write_events(&[2], Ordinary);
        simulator.restore(backup, 5);
        simulator.run_for(100);
        simulator.publish_foreign(1);
        simulator.write_event(2, Ordinary);
        simulator.await_acks();
        simulator.disconnect();
        let created = simulator.backup().created;
        simulator.run_until(|simulator| {
            let checked = CheckedStream::read(simulator.outbox.conn()).expect("the record is read");
            checked.is_some_and(|checked| checked.created == created)
        });
        simulator.crash_sender(DOWNTIME);
    });
}

#[test]
fn refill_names_the_stream_of_its_ack_although_a_later_stream_had_the_event() {
    run(DEFAULTS, |simulator| {
        simulator.write_events(&[1], Unhandled);
        simulator.crash_receiver(MINUTE);
        simulator.receiver.add_handler();
        for _ in 0..2 {
            simulator.restore(simulator.backup(), 5);
            simulator.disconnect();
            simulator.run_for(SETTLE_TIME);
        }
        simulator.remove_stream();
        simulator.disconnect();
    });
}

#[test]
fn refill_names_the_stream_of_its_ack_although_a_returned_store_had_another_copy_in_its_place() {
    run(DEFAULTS, |simulator| {
        simulator.crash_receiver(SETTLE_TIME + 500);
        simulator.write_events(&[1], Unhandled);
        let store = simulator.backup();
        simulator.remove_stream();
        simulator.disconnect();
        simulator.run_for(SETTLE_TIME);
        simulator.crash_receiver(MINUTE);
        simulator.receiver.add_handler();
        // Only the location is left to recognize the event.
        simulator.query_inbox("DELETE FROM processed_events");
        simulator.return_store(store, DOWNTIME);
        simulator.run_for(SETTLE_TIME);
        simulator.remove_stream();
        simulator.disconnect();
    });
}

#[test]
fn lookup_takes_no_sequence_from_a_stream_that_was_not_checked() {
    run(Settings { receiver_starts_at: 3 * SETTLE_TIME, ..DEFAULTS }, |simulator| {
        simulator.write_events(&[1, 1], Ordinary);
        let complete = simulator.backup();
        let mut older = complete.clone();
        older.cut_off(1);
        simulator.crash_sender(3 * SETTLE_TIME);
        simulator.restore(older, 5);
        simulator.run_for(3 * SETTLE_TIME - 500);
        // The receiver passes a foreign message at the sequence that the complete backup has for the second event.
        simulator.publish_foreign(1);
        simulator.run_for(100);
        simulator.crash_receiver(MINUTE);
        let created = simulator.backup().created;
        simulator.run_until(|simulator| {
            let checked = CheckedStream::read(simulator.outbox.conn()).expect("the record is read");
            checked.is_some_and(|checked| checked.created == created)
        });
        simulator.restore(complete, 0);
        simulator.run_for(60);
        simulator.remove_stream();
        simulator.disconnect();
    });
}

#[test]
fn store_with_older_messages_revives_no_event_that_was_passed_later() {
    run(DEFAULTS, |simulator| {
        simulator.write_events(&[1], Ordinary);
        let first_store = simulator.backup();
        simulator.cut_off(1, DOWNTIME);
        simulator.run_for(DOWNTIME);
        simulator.publish_foreign(6);
        let unread_store = simulator.backup();
        simulator.cut_off(6, DOWNTIME);
        simulator.run_for(SETTLE_TIME);
        simulator.write_events(&[1], Unhandled);
        simulator.receiver.add_handler();
        // Only the location is left to recognize the event.
        simulator.query_inbox("DELETE FROM processed_events WHERE event_id NOT LIKE '%:e1'");
        simulator.crash_sender(2 * SETTLE_TIME);
        simulator.return_store(first_store, DOWNTIME);
        simulator.run_for(SETTLE_TIME);
        simulator.return_store(unread_store, DOWNTIME);
    });
}

#[test]
fn event_that_returns_in_a_hole_which_the_receiver_has_passed_is_applied() {
    for foreign in [0, 2] {
        run(Settings { may_refill: false, receiver_starts_at: 3 * SETTLE_TIME, ..DEFAULTS }, |simulator| {
            simulator.write_events(&[1], Ordinary);
            let store = simulator.backup();
            simulator.leave_hole(1, 0, DOWNTIME);
            simulator.run_for(DOWNTIME);
            simulator.publish_foreign(foreign);
            simulator.run_for(2 * SETTLE_TIME);
            simulator.return_store(store, DOWNTIME);
        });
    }
}

#[test]
fn hole_in_a_stream_that_was_never_checked_is_refilled() {
    run(DEFAULTS, |simulator| {
        simulator.write_events(&[1], Ordinary);
        simulator.purge();
        simulator.run_for(MINUTE);
        simulator.remove_stream();
        simulator.server.create_stream(simulator.server_time());
        simulator.write_event(2, Ordinary);
        simulator.await_acks();
        simulator.leave_hole(1, 0, DOWNTIME);
    });
}

#[test]
fn purge_that_is_seen_before_the_acks_are_recorded_is_not_undone() {
    run(DEFAULTS, |simulator| {
        simulator.write_event(1, Ordinary);
        simulator.run_until(|simulator| simulator.oracle.events[0].is_applied);
        simulator.purge();
        simulator.request_probe();
        simulator.run_for(SETTLE_TIME);
        simulator.leave_hole(0, 0, DOWNTIME);
    });
}

#[test]
fn old_event_that_returns_in_a_hole_between_two_read_messages_is_applied() {
    run(Settings { may_refill: false, retention: Some(SETTLE_TIME), ..DEFAULTS }, |simulator| {
        simulator.write_events(&[1], Ordinary);
        simulator.crash_receiver(2 * SETTLE_TIME);
        simulator.write_events(&[2, 3], Ordinary);
        let store = simulator.backup();
        simulator.leave_hole(1, 1, DOWNTIME);
        simulator.run_for(DOWNTIME);
        simulator.publish_foreign(1);
        simulator.run_for(2 * SETTLE_TIME);
        simulator.return_store(store, DOWNTIME);
    });
}

#[test]
fn store_that_is_read_late_hides_no_event_of_its_successor() {
    run(DEFAULTS, |simulator| {
        simulator.crash_receiver(SETTLE_TIME);
        simulator.publish_foreign(2);
        let older = simulator.backup();
        simulator.cut_off(2, 200);
        simulator.run_for(DOWNTIME);
        simulator.write_event(1, Ordinary);
        simulator.write_event(2, Ordinary);
        simulator.await_acks();
        simulator.crash_sender(MINUTE);
        simulator.cut_off(1, 200);
        simulator.run_for(2 * SETTLE_TIME);
        simulator.return_store(older, DOWNTIME);
        simulator.run_for(SETTLE_TIME);
        simulator.remove_stream();
    });
}

#[test]
fn old_event_that_returns_where_the_receiver_has_read_a_newer_message_is_applied() {
    let settings = Settings { may_refill: false, retention: Some(SETTLE_TIME), ..DEFAULTS };
    run(settings, |simulator| {
        simulator.write_events(&[1], Ordinary);
        simulator.crash_receiver(2 * SETTLE_TIME);
        simulator.write_events(&[2, 3], Ordinary);
        let store = simulator.backup();
        simulator.cut_off(2, DOWNTIME);
        simulator.run_for(DOWNTIME);
        simulator.publish_foreign(4);
        simulator.run_for(2 * SETTLE_TIME);
        simulator.leave_hole(2, 2, DOWNTIME);
        simulator.run_for(SETTLE_TIME);
        simulator.return_store(store, DOWNTIME);
    });
}

#[test]
fn store_that_returns_with_a_hole_at_the_position_hides_no_event() {
    run(Settings { is_work_queue: true, ..DEFAULTS }, |simulator| {
        simulator.crash_receiver(2 * SETTLE_TIME);
        simulator.write_events(&[1, 2], Ordinary);
        simulator.leave_hole(1, 0, DOWNTIME);
        let store = simulator.backup();
        simulator.cut_off(2, DOWNTIME);
        simulator.run_for(SETTLE_TIME);
        simulator.write_events(&[3, 4], Ordinary);
        simulator.return_store(store, DOWNTIME);
    });
}

#[test]
fn corrected_ack_whose_sequence_is_empty_in_the_next_store_is_refilled() {
    run(DEFAULTS, |simulator| {
        simulator.write_events(&[1], Ordinary);
        let store = simulator.backup();
        simulator.leave_hole(1, 0, DOWNTIME);
        let with_hole = simulator.backup();
        simulator.run_for(SETTLE_TIME);
        simulator.return_store(store, DOWNTIME);
        simulator.run_until(|simulator| simulator.oracle.events[0].acked_seq == Some(1));
        simulator.crash_sender(DOWNTIME);
        simulator.return_store(with_hole, DOWNTIME);
    });
}

#[test]
fn sequence_of_an_earlier_stream_hides_no_old_event_that_returns_in_a_hole() {
    run(Settings { may_refill: false, retention: Some(SETTLE_TIME), ..DEFAULTS }, |simulator| {
        simulator.write_events(&[1, 1, 1], Ordinary);
        simulator.remove_stream();
        simulator.run_for(MINUTE);
        simulator.write_events(&[2], Ordinary);
        simulator.crash_receiver(2 * SETTLE_TIME);
        simulator.write_events(&[3], Ordinary);
        let store = simulator.backup();
        simulator.leave_hole(1, 0, DOWNTIME);
        simulator.run_for(DOWNTIME);
        simulator.publish_foreign(1);
        simulator.run_for(2 * SETTLE_TIME);
        simulator.return_store(store, DOWNTIME);
    });
}
