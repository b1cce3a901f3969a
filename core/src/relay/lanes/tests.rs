//! Rows that wait: suspects of a crash, and what the application scheduled for later.

use bytes::Bytes;

use super::*;
use crate::event::Suspect;

const NOW: Millis = 1_000_000;

/// The row `seq`, the only one of its aggregate, which may have been in flight in so many crashes.
fn row(seq: Seq, crashes: u32, due_at: Option<Millis>) -> PendingEvent {
    PendingEvent {
        seq,
        key: AggregateKey::new("a", &seq.to_string()),
        event_id: seq.to_string(),
        aggregate_version: 1,
        event_type: "t".into(),
        schema_version: 1,
        payload: Bytes::from_static(b"{}"),
        headers_json: None,
        created_at: "".into(),
        created: None,
        due_at,
        attempt_count: 0,
        failing_since: None,
        crashes,
        suspect: (crashes > 0)
            .then(|| Box::new(Suspect { floor: 0, stream_created: String::new(), subjects: String::new() })),
        replay: 0,
        oversize: None,
        invalid_utf8: None,
    }
}

#[test]
fn suspects_of_a_crash_have_instants_of_their_own_and_wait_longer_with_each_crash() {
    assert_eq!(suspicion(CRASHES_BEFORE_ALONE - 1, 7), 0);
    let instants: BTreeSet<Millis> = (1..=20).map(|seq| suspicion(CRASHES_BEFORE_ALONE, seq)).collect();
    assert!(instants.iter().zip(instants.iter().skip(1)).all(|(a, b)| b - a >= 20), "{instants:?}");
    assert!(instants.len() == 20 && instants.first() >= Some(&1_000), "{instants:?}");
    assert!(suspicion(u32::MAX, Seq::MAX) <= 60_000);
}

#[test]
fn whoever_has_more_crashes_waits_longer() {
    let instants = |more| (1..=1_000).map(move |seq| suspicion(CRASHES_BEFORE_ALONE + more, seq));
    for more in 0..20 {
        assert!(instants(more).max() < instants(more + 1).min(), "{more}");
    }
}

#[test]
fn no_two_suspects_have_the_same_instant_after_each_crash() {
    let instants = |seq| (0..4).map(move |more| suspicion(CRASHES_BEFORE_ALONE + more, seq));
    for guilty in 1..200 {
        for other in guilty + 1..400 {
            let apart = instants(guilty).zip(instants(other)).any(|(a, b)| a.abs_diff(b) > 100);
            assert!(apart, "{guilty} and {other}");
        }
    }
}

#[test]
fn a_row_of_unknown_fate_is_not_read_before_its_doubt_is_written() {
    let mut lanes = Lanes::new(true, true);
    let key = lanes.lane_key(&row(1, 0, None));
    for seq in [1, 2] {
        let event = PendingEvent { key: key.clone(), ..row(seq, 0, None) };
        assert_eq!(lanes.admit(&event, false, NOW), Admission::Take);
        lanes.leased(Row { event: event.into(), token: 1, unknown_since: None, doubt: Doubt::No });
    }
    let rule = FlightRule { max_messages: 1, max_bytes: 1 << 20, look_after: Millis::MAX, connection: 1 };
    let (ticket, _) = lanes.next_flight(NOW, 100, rule).expect("the first row");
    // the link is lost: first the second row is given back, then the first one, whose ack is missing
    assert_eq!(lanes.release_all().1.len(), 1);
    let mut rows = lanes.land(ticket).expect("under way").rows;
    rows[0].unknown_since = Some(NOW);
    lanes.put_back(&key, rows);
    assert_eq!(lanes.release_all().0.len(), 1);
    assert_eq!(lanes.ask(9, NOW), []);
    lanes.settled(&key, 1);
    lanes.expire(NOW);
    assert_eq!(lanes.ask(9, NOW).len(), 2);
}

#[test]
fn rows_that_may_have_crashed_the_daemon_go_later_and_alone() {
    let mut lanes = Lanes::new(true, true);
    for seq in 1..=5 {
        assert_eq!(lanes.admit(&row(seq, 3, None), false, NOW), Admission::Wait);
    }
    assert!(lanes.ask(9, NOW).is_empty(), "the others go first");
    let now = NOW + 60_000;
    lanes.expire(now);
    let asked = lanes.ask(9, now);
    assert_eq!(asked.len(), 5);
    for asked in &asked {
        let event = row(asked.seq, 3, None);
        assert_eq!(lanes.answer(asked, Some((&event, false)), now), Admission::Take);
        lanes.leased(Row { event: event.into(), token: 1, unknown_since: None, doubt: Doubt::No });
    }
    let rule = FlightRule { max_messages: 1, max_bytes: 1 << 20, look_after: Millis::MAX, connection: 1 };
    let (_, flight) = lanes.next_flight(now, 100, rule).unwrap();
    assert!(flight.trip == Trip::Alone && flight.rows.len() == 1, "{flight:?}");
    assert!(lanes.next_flight(now, 100, rule).is_none());
}

#[test]
fn of_too_many_scheduled_rows_the_first_due_are_remembered_and_the_others_read_in_time() {
    let mut lanes = Lanes::new(true, true);
    let (most, week) = (limits::SCHEDULED as Seq, NOW + 7 * 86_400_000);
    for seq in 1..=most + 10 {
        assert_eq!(lanes.admit(&row(seq, 0, Some(week + seq)), false, NOW), Admission::Scheduled);
    }
    let soon = NOW + 3_000;
    lanes.admit(&row(most + 11, 0, Some(soon)), false, NOW);
    assert_eq!(lanes.next_due(), Some(soon));
    assert_eq!(lanes.ask(9, soon), [Asked { seq: most + 11, lane: None }]);

    let before = lanes.rewinds();
    let first_forgotten = week + most;
    while !lanes.ask(4_096, first_forgotten - 1).is_empty() {}
    assert!(lanes.rewinds() > before, "nothing reads those that had no room");
}

#[test]
fn a_scheduled_row_that_had_no_room_is_found_although_others_have_passed_it() {
    let mut lanes = Lanes::new(true, true);
    let passing = row(2, 0, None);
    let late = PendingEvent { key: passing.key.clone(), ..row(1, 0, Some(NOW - 1)) };
    assert_eq!(lanes.admit(&passing, false, NOW), Admission::Take);
    // everything is read again, and its instant has come
    assert_eq!(lanes.admit(&late, false, NOW), Admission::Known);
    lanes.not_leased(&passing);
    assert_eq!(lanes.take_stale(9), [passing.key]);
}

#[test]
fn while_everything_is_read_again_a_scheduled_row_does_not_pass_earlier_ones() {
    let mut lanes = Lanes::new(true, true);
    let late = row(2, 0, Some(NOW + 1));
    let first = PendingEvent { key: late.key.clone(), ..row(1, 0, None) };
    assert!(lanes.read_up_to(2, 0));
    assert_eq!(lanes.admit(&first, true, NOW), Admission::Held);
    assert_eq!(lanes.admit(&late, true, NOW), Admission::Scheduled);
    // a failed event has held the first one, and does not any more
    lanes.set_hold(false);
    let asked = lanes.ask(9, NOW + 1);
    assert_eq!(lanes.answer(&asked[0], Some((&late, true)), NOW + 1), Admission::Wait);
    assert_eq!(lanes.take_stale(9), std::slice::from_ref(&late.key));
    lanes.reread(&late.key, true, &[1, 2], false);
    let asked = lanes.ask(9, NOW + 1);
    let answers = [&first, &late].into_iter().zip(&asked);
    let answers: Vec<_> = answers.map(|(row, asked)| lanes.answer(asked, Some((row, true)), NOW + 1)).collect();
    assert_eq!(answers, [Admission::Take, Admission::Take]);
}

#[test]
fn a_row_that_is_under_way_is_not_scheduled_again_when_the_clock_is_set_back() {
    for ordered in [true, false] {
        let mut lanes = Lanes::new(ordered, true);
        let event = row(1, 0, Some(NOW));
        assert_eq!(lanes.admit(&event, false, NOW), Admission::Take);
        lanes.leased(Row { event: event.clone().into(), token: 1, unknown_since: None, doubt: Doubt::No });
        assert_eq!(lanes.admit(&event, false, NOW - 5_000), Admission::Known);
        assert_eq!(lanes.ask(9, NOW), []);
    }
}

#[test]
fn a_parked_aggregate_counts_as_one_until_an_event_of_it_is_stored() {
    let rule = FlightRule { max_messages: 1, max_bytes: 1 << 20, look_after: Millis::MAX, connection: 1 };
    let mut lanes = Lanes::new(true, true);
    let event = row(1, 0, None);
    let key = event.key.clone();
    let lease = || Row { event: event.clone().into(), token: 1, unknown_since: None, doubt: Doubt::No };
    assert_eq!(lanes.admit(&event, false, NOW), Admission::Take);
    for again in 0..3 {
        lanes.leased(lease());
        let (ticket, _) = lanes.next_flight(NOW, 100, rule).unwrap();
        assert_eq!(lanes.parked(), usize::from(again > 0), "it is tried again");
        let rows = lanes.land(ticket).unwrap().rows;
        lanes.park(&key, rows, NOW + 1, NOW + again, "refused");
        assert_eq!(lanes.parked_list(9), [(key.clone(), NOW, "refused".to_owned())]);
        lanes.unpark(NOW + 1, 9);
        let asked = lanes.ask(9, NOW + 1);
        assert_eq!(lanes.answer(&asked[0], Some((&event, false)), NOW + 1), Admission::Take);
    }
    lanes.leased(lease());
    let (ticket, _) = lanes.next_flight(NOW, 100, rule).unwrap();
    lanes.land(ticket).unwrap();
    lanes.published(&key, 1);
    assert_eq!((lanes.parked(), lanes.parked_before(&key)), (0, 0));
}
