use super::index::CAPACITY;
use super::*;
use crate::{Refill, SearchLimit, StreamLocation};

const CREATED: &str = "2026-01-01T00:00:00Z";

fn lookup(id: &str, lower_bound: u64) -> LookupRequest {
    let subjects = vec!["events.a".into()];
    let stream_created = CREATED.into();
    LookupRequest {
        subjects,
        msg_id: format!("s:{id}"),
        payload: "{}".into(),
        refill: None,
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
        let stream_seq = match search.step(&index) {
            SearchStep::Done => return (search.into_results().remove(0), reads),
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
    assert_eq!(search.into_results(), [LookupResult::Stored { stream_seq: 12 }, LookupResult::Missing]);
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
    let results = search.into_results();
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
    assert_eq!(search.step(&index), SearchStep::Fetch(vec![at(25)]));
    search.dismiss(25);
    for gap in [1..=19, 35..=39, 50..=60] {
        assert_eq!(search.step(&index), SearchStep::Scan(gap.clone()));
        index.cover(*gap.start()..gap.end() + 1);
    }
    assert_eq!(search.step(&index), SearchStep::Done);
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
    assert_eq!(search.step(&index), SearchStep::Scan(read + 6..=last));
    index.clear_if_full();
    assert_eq!(index.first_gap(1, last), Some(1..=last));

    // Progress above a lower bound says nothing about the sequences below it.
    for (lower_bound, next) in [(5, read + 6), (2, 3)] {
        search.suspend(&mut index);
        let again = [lookup("a", lower_bound)];
        let mut resumed = StreamSearch::new(CREATED, last, &again);
        resumed.resume(&mut index);
        assert_eq!(resumed.step(&index), SearchStep::Scan(next..=last));
    }
}
