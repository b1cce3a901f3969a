//! Tests for a stream that loses its end, and whose server returns with an earlier time.

use super::*;

/// Returns an inbox that has applied `ids`, which were published ten seconds apart.
fn having_applied(ids: &str) -> Site {
    let mut site = Site::new(ALL);
    site.add_handler();
    for id in ids.chars() {
        site.publish(&id.to_string());
        site.consume();
        site.wait(10_000);
    }
    site
}

#[test]
fn new_events_are_applied_once_wherever_the_loss_begins_and_the_clock_resumes() {
    for kept in 0..9 {
        for step_back in [15_000, 45_000, 85_000, 400 * DAY] {
            for new in ["x", "stuvwxyzäöü"] {
                let mut site = having_applied("abcdefghi");
                site.set_retention(30);
                site.roll_back(kept, -step_back);
                site.publish(new);
                assert_eq!(site.consume(), new, "{kept} kept, {step_back} ms back");
                assert_eq!(site.db.int("SELECT missed FROM outboxd_inbox_position"), 0);
            }
        }
    }
}

#[test]
fn messages_that_are_read_again_revive_no_dead_discarded_or_waiting_event() {
    let mut site = having_applied("aBC");
    site.operate(|tx, _| dead_letters::discard(tx, &TableCopier, 1));
    site.configure(inbox_settings(&[("*", sql("INSERT INTO absent VALUES (1)"))]));
    site.publish("de");
    site.consume();
    site.roll_back(4, -MINUTE);
    site.publish("x");
    site.consume();
    assert_eq!(site.dead_letters(), 1);
    assert_eq!(site.db.text("SELECT group_concat(stream_seq, ' ') FROM outboxd_inbox_waiting"), "4 5 5");
}

#[test]
fn messages_that_are_read_again_repeat_no_event_whose_record_has_expired() {
    let mut site = having_applied("abc");
    site.wait(40 * DAY);
    site.expire_records(true);
    site.roll_back(2, MINUTE);
    site.publish("x");
    assert_eq!(site.consume(), "x");
}

#[test]
fn event_that_had_no_handler_is_not_read_again() {
    let mut site = Site::new(ALL);
    site.publish("abc");
    site.wait(10_000);
    site.publish("de");
    site.consume();
    site.add_handler();
    site.roll_back(3, -5_000);
    site.publish("xyz");
    assert_eq!(site.consume(), "xyz");
}

#[test]
fn inbox_for_new_events_does_not_go_back_beyond_its_beginning() {
    let mut site = having_begun_after("ab");
    site.wait(10_000);
    site.publish("cd");
    site.consume();
    site.roll_back(2, -5_000);
    site.publish("xyz");
    assert_eq!(site.consume(), "xyz");
}

#[test]
fn session_that_outlives_the_restart_ends_at_the_sequence_of_its_last_message() {
    let mut site = having_applied("abc");
    let backlog = site.backlog();
    site.roll_back(1, -25_000);
    site.publish("xy");
    let refused = site.deliver(3, site.stream.messages[1..].to_vec(), backlog);
    assert!(matches!(refused, Err(StoreError::Conflict(_))), "{refused:?}");
    assert_eq!(site.consume(), "xy");
}

/// Without a pause between the messages, only the checkpoints distinguish the new ones from the lost ones.
#[test]
fn new_events_with_the_times_of_a_lost_burst_are_applied() {
    for has_handler_at_first in [true, false] {
        for kept in 0..8_i64 {
            let mut site = Site::new(ALL);
            if has_handler_at_first {
                site.add_handler();
            }
            site.publish("abcdefghi");
            site.consume();
            site.add_handler();
            let lost_time = 10 * (9 - kept);
            site.roll_back(kept.unsigned_abs(), 3 - lost_time);
            site.publish("xyz");
            assert_eq!(site.consume(), "xyz", "{kept} kept, handler at first: {has_handler_at_first}");
        }
    }
}
