//! Tests for rows that wait: quarantined, in-doubt, scheduled and parked rows.

use bytes::Bytes;

use super::*;
use outboxd_event::InDoubt;

const NOW: Millis = 1_000_000;

/// Returns an event that is the only one of its aggregate and may have been in flight during `crashes` crashes.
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
        in_doubt: (crashes > 0).then(|| {
            Box::new(InDoubt {
                lower_bound: 0,
                stream_created: String::new(),
                subjects: String::new(),
                first_attempt: None,
            })
        }),
        replay: 0,
        refill: None,
        oversize: None,
        invalid_utf8: None,
        version_floor: None,
    }
}

#[test]
fn quarantine_delays_are_distinct_and_bounded() {
    assert_eq!(quarantine_delay(QUARANTINE_CRASHES - 1, 7), 0);
    let delays: BTreeSet<Millis> = (1..=20).map(|seq| quarantine_delay(QUARANTINE_CRASHES, seq)).collect();
    assert!(delays.iter().zip(delays.iter().skip(1)).all(|(a, b)| b - a >= 20), "{delays:?}");
    assert!(delays.len() == 20 && delays.first() >= Some(&1_000), "{delays:?}");
    assert!(quarantine_delay(u32::MAX, Seq::MAX) <= 60_000);
}

#[test]
fn quarantine_delay_grows_with_each_crash() {
    let delays = |extra| (1..=1_000).map(move |seq| quarantine_delay(QUARANTINE_CRASHES + extra, seq));
    for extra in 0..20 {
        assert!(delays(extra).max() < delays(extra + 1).min(), "{extra}");
    }
}

#[test]
fn quarantined_rows_do_not_stay_close_across_crashes() {
    let delays = |seq| (0..4).map(move |extra| quarantine_delay(QUARANTINE_CRASHES + extra, seq));
    for culprit in 1..200 {
        for other in culprit + 1..400 {
            let apart = delays(culprit).zip(delays(other)).any(|(a, b)| a.abs_diff(b) > 100);
            assert!(apart, "{culprit} and {other}");
        }
    }
}

#[test]
fn in_doubt_row_is_not_read_until_it_is_recorded() {
    let mut queues = AggregateQueues::new(true, true);
    let key = queues.queue_key(&row(1, 0, None));
    for seq in [1, 2] {
        let event = PendingEvent { key: key.clone(), ..row(seq, 0, None) };
        assert_eq!(queues.admit(&event, false, NOW), Admission::Lease);
        queues.lease_granted(LeasedEvent {
            event: event.into(),
            token: 1,
            in_doubt_since: None,
            lookup: LookupState::NotNeeded,
        });
    }
    let options = RequestOptions {
        max_messages: 1,
        max_bytes: 1 << 20,
        lookup_after: Millis::MAX,
        queued_bytes: 0,
        generation: 1,
    };
    let (request_id, _) = queues.next_request(NOW, 100, options).expect("the first row");
    // The connection is lost. The second row is released first, then the first row, whose ack is missing.
    assert_eq!(queues.release_all().1.len(), 1);
    let mut rows = queues.finish_request(request_id).expect("the request is in flight").rows;
    rows[0].in_doubt_since = Some(NOW);
    queues.requeue(&key, rows);
    assert_eq!(queues.release_all().0.len(), 1);
    assert_eq!(queues.request_rows(9, NOW), []);
    queues.mark_recorded(&key, 1);
    queues.unblock_due(NOW);
    assert_eq!(queues.request_rows(9, NOW).len(), 2);
}

#[test]
fn quarantined_rows_are_delayed_and_sent_alone() {
    let mut queues = AggregateQueues::new(true, true);
    for seq in 1..=5 {
        assert_eq!(queues.admit(&row(seq, 3, None), false, NOW), Admission::Deferred);
    }
    assert!(queues.request_rows(9, NOW).is_empty(), "other events go first");
    let now = NOW + 60_000;
    queues.unblock_due(now);
    let requested = queues.request_rows(9, now);
    assert_eq!(requested.len(), 5);
    for requested in &requested {
        let event = row(requested.seq, 3, None);
        assert_eq!(queues.admit_requested(requested, Some((&event, false)), now), Admission::Lease);
        queues.lease_granted(LeasedEvent {
            event: event.into(),
            token: 1,
            in_doubt_since: None,
            lookup: LookupState::NotNeeded,
        });
    }
    let options = RequestOptions {
        max_messages: 1,
        max_bytes: 1 << 20,
        lookup_after: Millis::MAX,
        queued_bytes: 0,
        generation: 1,
    };
    assert!(queues.next_request(now, 100, options).is_none());
    let seq = queues.take_sent_alone().expect("the row is recorded first");
    assert!(queues.next_request(now, 100, options).is_none() && queues.take_sent_alone().is_none());
    queues.mark_sent_alone(seq);
    let (_, request) = queues.next_request(now, 100, options).unwrap();
    assert!(request.kind == RequestKind::Exclusive && request.rows.len() == 1, "{request:?}");
    assert!(queues.next_request(now, 100, options).is_none());
}

/// Returns queues with these rows of one aggregate, each of a size and with a state of its lookup.
fn queues_with(rows: &[(usize, LookupState)]) -> AggregateQueues {
    let mut queues = AggregateQueues::new(true, true);
    for (seq, &(bytes, lookup)) in (1..).zip(rows) {
        let event = PendingEvent { key: row(1, 0, None).key, payload: vec![0; bytes].into(), ..row(seq, 0, None) };
        assert_eq!(queues.admit(&event, false, NOW), Admission::Lease);
        queues.lease_granted(LeasedEvent { event: event.into(), token: 1, in_doubt_since: Some(NOW), lookup });
    }
    queues
}

const BATCHING: RequestOptions =
    RequestOptions { max_messages: 9, max_bytes: 1 << 20, lookup_after: 60_000, queued_bytes: 0, generation: 1 };

#[test]
fn rows_before_a_large_one_have_their_own_lookup() {
    for (sizes, expected) in [([10, 10, 100_000, 10], 2), ([100_000, 10, 100_000, 10], 4)] {
        let mut queues = queues_with(&sizes.map(|bytes| (bytes, LookupState::Needed)));
        assert_eq!(queues.next_request(NOW, 100, BATCHING).unwrap().1.rows.len(), expected);
    }
}

#[test]
fn row_whose_lookup_was_skipped_is_sent_singly_and_only_if_it_arrives_in_time() {
    let request = |bytes, elapsed, options| {
        let mut queues = queues_with(&[(bytes, LookupState::SkippedOn(1)); 2]);
        queues.set_may_be_stored(&row(1, 0, None).key, true);
        queues.next_request(NOW + elapsed, 100, options).unwrap().1.kind
    };
    assert_eq!(request(10, 50_000, BATCHING), RequestKind::Unbatched);
    assert_eq!(request(10, 60_000, BATCHING), RequestKind::Lookup);
    assert_eq!(request(100_000, 50_000, BATCHING), RequestKind::Lookup);
    assert_eq!(request(10, 50_000, RequestOptions { queued_bytes: 100_000, ..BATCHING }), RequestKind::Lookup);
    assert_eq!(request(10, 0, RequestOptions { generation: 2, ..BATCHING }), RequestKind::Lookup);
}

#[test]
fn scheduled_overflow_keeps_the_earliest_and_rereads_the_rest() {
    let mut queues = AggregateQueues::new(true, true);
    let limit = limits::SCHEDULED as Seq;
    let week = NOW + 7 * 86_400_000;
    for seq in 1..=limit + 10 {
        assert_eq!(queues.admit(&row(seq, 0, Some(week + seq)), false, NOW), Admission::Scheduled);
    }
    let soon = NOW + 3_000;
    queues.admit(&row(limit + 11, 0, Some(soon)), false, NOW);
    assert_eq!(queues.next_due(), Some(soon));
    assert_eq!(queues.request_rows(9, soon), [RequestedRow { seq: limit + 11, key: None }]);

    let before = queues.rewinds();
    let first_forgotten = week + limit;
    while !queues.request_rows(4_096, first_forgotten - 1).is_empty() {}
    assert!(queues.rewinds() > before, "the dropped rows are never read again");
}

#[test]
fn dropped_scheduled_row_is_found_after_being_overtaken() {
    let mut queues = AggregateQueues::new(true, true);
    let passing = row(2, 0, None);
    let late = PendingEvent { key: passing.key.clone(), ..row(1, 0, Some(NOW - 1)) };
    assert_eq!(queues.admit(&passing, false, NOW), Admission::Lease);
    // The cursor was rewound, and the row is due by now.
    assert_eq!(queues.admit(&late, false, NOW), Admission::Known);
    queues.lease_skipped(&passing);
    assert_eq!(queues.take_stale(9), [passing.key]);
}

#[test]
fn scheduled_row_does_not_overtake_after_a_rewind() {
    let mut queues = AggregateQueues::new(true, true);
    let late = row(2, 0, Some(NOW + 1));
    let first = PendingEvent { key: late.key.clone(), ..row(1, 0, None) };
    assert!(queues.advance_cursor(2, 0));
    assert_eq!(queues.admit(&first, true, NOW), Admission::Blocked);
    assert_eq!(queues.admit(&late, true, NOW), Admission::Scheduled);
    // The first row was blocked behind a failed event until now.
    queues.set_block_on_failure(false);
    let requested = queues.request_rows(9, NOW + 1);
    assert_eq!(queues.admit_requested(&requested[0], Some((&late, true)), NOW + 1), Admission::Deferred);
    assert_eq!(queues.take_stale(9), std::slice::from_ref(&late.key));
    queues.reload(&late.key, Some(0), &[1, 2], false);
    let requested = queues.request_rows(9, NOW + 1);
    let admissions = [&first, &late].into_iter().zip(&requested);
    let admissions: Vec<_> =
        admissions.map(|(row, requested)| queues.admit_requested(requested, Some((row, true)), NOW + 1)).collect();
    assert_eq!(admissions, [Admission::Lease, Admission::Lease]);
}

#[test]
fn leased_row_is_not_rescheduled_after_a_clock_jump() {
    for ordered in [true, false] {
        let mut queues = AggregateQueues::new(ordered, true);
        let event = row(1, 0, Some(NOW));
        assert_eq!(queues.admit(&event, false, NOW), Admission::Lease);
        queues.lease_granted(LeasedEvent {
            event: event.clone().into(),
            token: 1,
            in_doubt_since: None,
            lookup: LookupState::NotNeeded,
        });
        assert_eq!(queues.admit(&event, false, NOW - 5_000), Admission::Known);
        assert_eq!(queues.request_rows(9, NOW), []);
    }
}

#[test]
fn aggregate_counts_as_parked_until_an_event_is_stored() {
    let options = RequestOptions {
        max_messages: 1,
        max_bytes: 1 << 20,
        lookup_after: Millis::MAX,
        queued_bytes: 0,
        generation: 1,
    };
    let mut queues = AggregateQueues::new(true, true);
    let event = row(1, 0, None);
    let key = event.key.clone();
    let lease =
        || LeasedEvent { event: event.clone().into(), token: 1, in_doubt_since: None, lookup: LookupState::NotNeeded };
    assert_eq!(queues.admit(&event, false, NOW), Admission::Lease);
    for round in 0..3 {
        queues.lease_granted(lease());
        let (request_id, _) = queues.next_request(NOW, 100, options).unwrap();
        assert_eq!(queues.parked(), usize::from(round > 0), "it counts as parked during a retry");
        let rows = queues.finish_request(request_id).unwrap().rows;
        queues.park(&key, rows, NOW + 1, NOW + round, "refused");
        assert_eq!(queues.parked_list(9), [(key.clone(), NOW, "refused".to_owned())]);
        queues.unpark(NOW + 1, 9);
        let requested = queues.request_rows(9, NOW + 1);
        assert_eq!(queues.admit_requested(&requested[0], Some((&event, false)), NOW + 1), Admission::Lease);
    }
    queues.lease_granted(lease());
    let (request_id, _) = queues.next_request(NOW, 100, options).unwrap();
    queues.finish_request(request_id).unwrap();
    queues.mark_published(&key, 1);
    assert_eq!((queues.parked(), queues.times_parked(&key)), (0, 0));
}
