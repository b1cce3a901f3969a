use super::index::CAPACITY;
use super::*;
use crate::jetstream::types::{EarlierAttempts, RecentAttempt};
use crate::{FirstAttempt, Refill, SearchLimit, StreamLocation};

const CREATED: &str = "2026-01-01T00:00:00Z";

fn lookup(id: &str, lower_bound: u64) -> LookupRequest {
    let subjects = vec!["events.a".into()];
    let stream_created = CREATED.into();
    LookupRequest {
        subjects,
        msg_id: format!("s:{id}"),
        payload: "{}".into(),
        refill: None,
        attempts: EarlierAttempts::default(),
        lower_bound,
        stream_created,
    }
}

fn at(stream_seq: u64) -> MessageLocation {
    MessageLocation { stream_seq, size: 2 }
}

/// Runs a search of a stream of 1,000 messages that has ours at `stored_at`. Returns the result and the messages read.
fn search_refilled(search: Option<(&str, u64)>, stored_at: u64) -> (LookupResult, u64) {
    let location = StreamLocation { stream_created: "lost".into(), stream_seq: 500, acked_at: 0 };
    let search = search.map(|(created, last_seq)| SearchLimit { stream_created: created.into(), last_seq });
    let requests =
        [LookupRequest { refill: Some(Box::new(Refill { locations: vec![location], search })), ..lookup("a", 990) }];
    let mut index = SearchIndex::new(CREATED, &requests);
    let mut search = StreamSearch::new(CREATED, 1_000, &requests);
    let mut reads = 0;
    loop {
        let stream_seq = match search.step(&index, &AckedRanges::default()) {
            SearchStep::Done => return (search.results()[0].clone(), reads),
            SearchStep::Fetch(locations) => locations[0].stream_seq,
            SearchStep::Scan(gap) => {
                index.cover(*gap.start()..gap.start() + 1);
                *gap.start()
            }
        };
        reads += 1;
        search.compare(stream_seq, if stream_seq == stored_at { "s:a" } else { "s:other" }, b"{}");
        search.dismiss(stream_seq);
    }
}

#[test]
fn lost_event_is_searched_everywhere_but_in_the_messages_of_the_refill() {
    for stream_seq in [7, 500, 995] {
        assert_eq!(search_refilled(Some((CREATED, 20)), stream_seq).0, LookupResult::Stored { stream_seq });
    }
    assert_eq!(search_refilled(Some((CREATED, 20)), 0), (LookupResult::Missing, 20 + 1 + 10));
    for search in [None, Some(("another stream", 20))] {
        assert_eq!(search_refilled(search, 700).0, LookupResult::Stored { stream_seq: 700 });
    }
}

#[test]
fn message_is_missing_only_after_a_scan_to_the_end() {
    let requests = [lookup("a", 10), lookup("b", 500)];
    let mut search = StreamSearch::new(CREATED, 900, &requests);
    assert_eq!(search.next(), Some(11));
    search.compare(12, "s:a", b"{}");
    assert_eq!(search.next(), Some(501), "no remaining message can be stored in between");
    search.advance(900);
    assert_eq!(search.next(), Some(900));
    search.advance(901);
    assert_eq!(search.next(), None);
    assert_eq!(search.results(), [LookupResult::Stored { stream_seq: 12 }, LookupResult::Missing]);
}

#[test]
fn invalid_lower_bound_starts_the_search_at_the_beginning() {
    assert_eq!(StreamSearch::new("later", 900, &[lookup("a", 10)]).next(), Some(1));
    assert_eq!(StreamSearch::new(CREATED, 9, &[lookup("a", 10)]).next(), Some(1));
    assert_eq!(StreamSearch::new(CREATED, 10, &[lookup("a", 10)]).next(), None);
}

#[test]
fn matching_payload_wins_over_an_earlier_collision() {
    let requests = [lookup("a", 0), lookup("b", 0)];
    let mut search = StreamSearch::new(CREATED, 9, &requests);
    for (seq, id, body) in [(1, "s:a", "other"), (2, "s:b", "other"), (3, "s:a", "{}"), (4, "s:b", "third")] {
        search.compare(seq, id, body.as_bytes());
    }
    let results = search.results();
    assert_eq!(results[0], LookupResult::Stored { stream_seq: 3 });
    assert!(matches!(results[1], LookupResult::Collision { stream_seq: 2, .. }), "{results:?}");
}

#[test]
fn search_reads_only_what_the_index_does_not_cover() {
    let requests = [lookup("a", 0), lookup("b", 0)];
    let mut index = SearchIndex::new(CREATED, &requests);
    index.record("s:a", at(25));
    [20..30, 40..50, 30..35].into_iter().for_each(|range| index.cover(range));
    let mut search = StreamSearch::new(CREATED, 60, &requests);
    assert_eq!(search.step(&index, &AckedRanges::default()), SearchStep::Fetch(vec![at(25)]));
    search.dismiss(25);
    for gap in [1..=19, 35..=39, 50..=60] {
        assert_eq!(search.step(&index, &AckedRanges::default()), SearchStep::Scan(gap.clone()));
        index.cover(*gap.start()..gap.end() + 1);
    }
    assert_eq!(search.step(&index, &AckedRanges::default()), SearchStep::Done);
    assert_eq!(index.highest(), 60);
}

#[test]
fn index_applies_to_one_source_in_one_stream() {
    let ours = [lookup("a", 0)];
    let mut index = SearchIndex::new(CREATED, &ours);
    index.record("other:a", at(1));
    assert_eq!(index.locations("other:a").count(), 0);
    assert!(index.applies_to(CREATED, &[lookup("b", 0)]));
    assert!(!index.applies_to("later", &ours));
    assert!(!index.applies_to(CREATED, &[LookupRequest { msg_id: "other:a".into(), ..lookup("a", 0) }]));
}

#[test]
fn suspended_search_keeps_its_progress_when_the_index_overflows() {
    let read = CAPACITY as u64;
    let last = 2 * CAPACITY as u64;
    let first = [lookup("a", 5)];
    let mut index = SearchIndex::new(CREATED, &first);
    (6..read + 6).for_each(|seq| index.record(&format!("s:{seq}"), at(seq)));
    index.cover(6..read + 6);
    let mut search = StreamSearch::new(CREATED, last, &first);
    assert_eq!(search.step(&index, &AckedRanges::default()), SearchStep::Scan(read + 6..=last));
    index.clear_if_full();
    assert_eq!(index.first_gap(1, last), Some(1..=last));

    // Progress above a lower bound says nothing about the sequences below it.
    for (lower_bound, next) in [(5, read + 6), (2, 3)] {
        search.suspend(&mut index);
        let again = [lookup("a", lower_bound)];
        let mut resumed = StreamSearch::new(CREATED, last, &again);
        resumed.resume(&mut index);
        assert_eq!(resumed.step(&index, &AckedRanges::default()), SearchStep::Scan(next..=last));
    }
}

const WINDOW: Duration = Duration::from_secs(120);

fn stored_at(stream_seq: u64, millis: Millis) -> StoredAt {
    StoredAt { stream_seq, nanos: millis * 1_000_000 }
}

fn attempt(seconds_ago: u64, lower_bound: u64) -> Option<RecentAttempt> {
    let first = FirstAttempt { at: 0, lower_bound, duplicate_window: WINDOW };
    Some(RecentAttempt { first, age: Duration::from_secs(seconds_ago) })
}

/// Returns the first step of a search at the time 100 s, in a stream that ends at 9,000.
fn first_step(attempts: EarlierAttempts, index: &mut SearchIndex) -> SearchStep {
    let requests = [LookupRequest { attempts, ..lookup("a", 10) }];
    let mut search = StreamSearch::new(CREATED, 9_000, &requests).started_at(100_000);
    search.resume(index);
    search.step(index, &AckedRanges::default())
}

/// Returns an index that has read up to message 50 and ten empty sequences, and has seen the stream end at 100 and 700.
fn used_index() -> SearchIndex {
    let mut index = SearchIndex::new(CREATED, &[lookup("a", 10)]);
    index.record_end(StreamEnd { asked_at: 0, last_seq: 100, server_time: 1_000_000 });
    index.record_end(StreamEnd { asked_at: 20_000, last_seq: 700, server_time: 1_020_000 });
    index.cover_until(11, stored_at(50, 900_000));
    index.cover(11..61);
    index
}

#[test]
fn index_is_inherited_only_if_its_newest_message_is_unchanged() {
    for (found, next) in [
        (Some(stored_at(50, 900_000)), 51),
        (Some(stored_at(50, 900_001)), 11),
        (Some(stored_at(51, 900_000)), 11),
        (None, 11),
    ] {
        let mut index = used_index();
        index.hand_on();
        assert_eq!(index.unverified_seq(), Some(50));
        index.verify(found);
        assert_eq!(index.unverified_seq(), None);
        assert_eq!(first_step(EarlierAttempts::default(), &mut index), SearchStep::Scan(next..=9_000), "{found:?}");
    }
}

#[test]
fn refill_does_not_use_an_inherited_index() {
    let refill =
        [LookupRequest { refill: Some(Box::new(Refill { locations: vec![], search: None })), ..lookup("a", 0) }];
    let mut index = used_index();
    assert!(index.applies_to(CREATED, &refill));
    index.hand_on();
    assert!(!index.applies_to(CREATED, &refill));
    assert!(index.successor(CREATED, &refill).applies_to(CREATED, &refill));
}

#[test]
fn search_ends_where_the_stream_ended_when_the_last_attempt_was_settled() {
    let settled = |seconds| EarlierAttempts { max_lag: Some(Duration::from_secs(seconds)), ..Default::default() };
    let mut index = used_index();
    for (seconds, last) in [(100, 101), (99, 701), (80, 701), (79, 9_000)] {
        assert_eq!(first_step(settled(seconds), &mut index), SearchStep::Scan(61..=last));
    }
    // The stream had been rolled back, and has got its older messages again.
    index.cover_until(61, stored_at(101, 950_000));
    assert_eq!(first_step(settled(100), &mut index), SearchStep::Scan(102..=9_000));
}

#[test]
fn attempt_after_a_settled_lookup_has_its_own_lower_bound_while_the_index_lasts() {
    let attempts = EarlierAttempts { restart: attempt(70, 8_000), ..Default::default() };
    let mut index = used_index();
    assert_eq!(first_step(attempts, &mut index), SearchStep::Scan(8_001..=9_000));
    index.hand_on();
    index.verify(None);
    index.record_end(StreamEnd { asked_at: 100_000, last_seq: 9_000, server_time: 1_100_000 });
    assert_eq!(first_step(attempts, &mut index), SearchStep::Scan(11..=9_000));
}

#[test]
fn search_is_skipped_only_if_every_condition_holds_for_every_message() {
    let with = |recent| LookupRequest { attempts: EarlierAttempts { recent, ..Default::default() }, ..lookup("b", 10) };
    let result = |other: LookupRequest, window: Duration, server_age: Millis| {
        let requests = [LookupRequest { msg_id: "s:a".into(), ..with(attempt(1, 10)) }, other];
        let mut search = StreamSearch::new(CREATED, 900, &requests);
        if let Some(skip) = search.may_skip(window) {
            search.try_skip(skip, 1_000_000, 1_000_000 + server_age);
        }
        search.next().is_none().then(|| search.results()[0].clone())
    };
    let skipped = |seconds| Some(LookupResult::Skipped { age: Duration::from_secs(seconds) });
    let recent = || with(attempt(20, 10));
    assert_eq!(result(recent(), WINDOW, 5_000), skipped(20));
    assert_eq!(result(recent(), WINDOW, 59_000), skipped(59));
    let refill = Some(Box::new(Refill { locations: vec![], search: None }));
    for (case, other, window, server_age) in [
        ("unknown", with(None), WINDOW, 0),
        ("refilled", LookupRequest { refill, ..recent() }, WINDOW, 0),
        ("another stream", LookupRequest { stream_created: "earlier".into(), ..recent() }, WINDOW, 0),
        ("truncated", with(attempt(20, 901)), WINDOW, 0),
        ("raised window", recent(), 2 * WINDOW, 0),
        ("lowered window", recent(), WINDOW / 3, 0),
        ("old by our clock", with(attempt(60, 10)), WINDOW, 0),
        ("old by the server's clock", recent(), WINDOW, 60_000),
        ("in the future", recent(), WINDOW, -1),
    ] {
        assert_eq!(result(other, window, server_age), None, "{case}");
    }
}

/// Returns the lookup of an event that a stream has lost at sequence 150. Its lease began at sequence 200.
fn refilled(is_unsent_refill: bool) -> LookupRequest {
    let location = StreamLocation { stream_created: "lost".into(), stream_seq: 150, acked_at: 0 };
    let search = Some(SearchLimit { stream_created: CREATED.into(), last_seq: 0 });
    let attempts = EarlierAttempts { is_unsent_refill, ..EarlierAttempts::default() };
    LookupRequest { refill: Some(Box::new(Refill { locations: vec![location], search })), attempts, ..lookup("a", 200) }
}

/// Returns the acks of the sequences 1 to 300 and 311 to 400.
fn acks_of_refill() -> AckedRanges {
    let mut acked = AckedRanges::default();
    acked.begin(CREATED);
    (1..=300).for_each(|seq| acked.record(seq, 1));
    acked.record(400, 90);
    acked
}

/// Returns what a search of 400 messages reads.
fn reads(requests: &[LookupRequest], acked: &AckedRanges) -> Vec<RangeInclusive<u64>> {
    let mut index = SearchIndex::new(CREATED, requests);
    let mut search = StreamSearch::new(CREATED, 400, requests);
    let mut reads = Vec::new();
    loop {
        match search.step(&index, acked) {
            SearchStep::Done => return reads,
            SearchStep::Fetch(locations) => {
                search.dismiss(locations[0].stream_seq);
                reads.push(locations[0].stream_seq..=locations[0].stream_seq);
            }
            SearchStep::Scan(gap) => {
                index.cover(*gap.start()..gap.end() + 1);
                reads.push(gap);
            }
        }
    }
}

#[test]
fn only_refilled_events_that_were_not_sent_skip_the_acked_sequences() {
    let acked = acks_of_refill();
    assert_eq!(reads(&[refilled(true)], &acked), [301..=310]);
    assert_eq!(reads(&[refilled(false)], &acked), [150..=150, 201..=400]);
    assert_eq!(reads(&[refilled(true), lookup("b", 200)], &acked), [150..=150, 201..=400]);
}

#[test]
fn acked_sequences_are_read_after_a_sign_of_another_store() {
    let signs: [fn(&mut AckedRanges); 4] =
        [AckedRanges::forget, |acked| acked.record(400, 1), |acked| acked.record(305, 1), |acked| acked.begin("other")];
    for sign in signs {
        let mut acked = acks_of_refill();
        sign(&mut acked);
        acked.record(401, 401);
        assert_eq!(reads(&[refilled(true)], &acked), [150..=150, 201..=400]);
    }
}

#[test]
fn suspended_search_leaves_no_acked_sequence_in_the_index() {
    let requests = [refilled(true)];
    let mut index = SearchIndex::new(CREATED, &requests);
    let mut search = StreamSearch::new(CREATED, 400, &requests);
    assert_eq!(search.step(&index, &acks_of_refill()), SearchStep::Scan(301..=310));
    search.suspend(&mut index);
    let mut resumed = StreamSearch::new(CREATED, 400, &requests);
    resumed.resume(&mut index);
    assert_eq!(resumed.next(), Some(201));
}
