//! Tests for an inbox that cannot read some messages when it checks the stream for a rollback.

use super::*;

/// Returns every set of the first five sequences.
fn unreadable_sets() -> impl Iterator<Item = Vec<u64>> {
    (0..32).map(|bits| Vec::from_iter((1..=5).filter(|seq| bits >> (seq - 1) & 1 == 1)))
}

fn having_applied(ids: &str) -> Site {
    let mut site = Site::new(ALL);
    site.add_handler();
    site.publish(ids);
    assert_eq!(site.consume(), ids);
    site
}

fn consume_without(site: &mut Site, unreadable: &[u64]) -> String {
    site.connect_without(unreadable);
    site.pull(site.backlog())
}

#[test]
fn no_event_is_skipped_after_a_rollback() {
    for unreadable in unreadable_sets() {
        let mut site = having_applied("abcd");
        site.roll_back(2, MINUTE);
        site.publish("xyz");
        assert_eq!(consume_without(&mut site, &unreadable), "xyz", "{unreadable:?}");
    }
}

#[test]
fn no_event_is_repeated_without_a_rollback_even_if_its_record_has_expired() {
    for unreadable in unreadable_sets() {
        let mut site = having_applied("abcd");
        site.wait(40 * DAY);
        site.expire_records(true);
        site.publish("e");
        assert_eq!(consume_without(&mut site, &unreadable), "e", "{unreadable:?}");
        assert_eq!(site.consume(), "", "{unreadable:?}");
    }
}

#[test]
fn passed_events_do_not_reach_a_new_handler() {
    for unreadable in unreadable_sets() {
        for mut site in [having_passed("abcd"), having_begun_after("abcd")] {
            site.publish("e");
            assert_eq!(consume_without(&mut site, &unreadable), "e", "{unreadable:?}");
        }
    }
}

#[test]
fn nothing_is_assumed_in_another_stream_or_where_rereading_does_harm() {
    let site = having_applied("ab");
    let recorded = session::read_recorded(&site.db.conn, &site.db.inbox).unwrap();
    assert_eq!(start::assume_unseen(&recorded, "another", 2), None);
    let replaying = start::Recorded { is_rereading_harmful: true, ..recorded };
    assert_eq!(start::assume_unseen(&replaying, &site.stream.created, 2), None);
}
