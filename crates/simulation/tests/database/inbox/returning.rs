//! Tests for events that return with a refilled, rolled-back or restored stream.

mod clock;
mod unreadable;

use super::*;
use outboxd_event::jetstream::first_stored::{self, StreamLocation};
use outboxd_inbox::commands::browse::WaitingId;
use outboxd_inbox::rules::start::{self, StartPolicy, StartReason, StreamFacts, StreamReads};

const RECORD: &str = "INSERT INTO stock VALUES (:event_id, :aggregate_version)";
const MINUTE: Millis = 60_000;
const DAY: Millis = 24 * 60 * MINUTE;
const ALL: StartPolicy = StartPolicy { is_only_new: false, server_position: None };
const NEW: StartPolicy = StartPolicy { is_only_new: true, server_position: None };

/// An inbox and its stream. The inbox has no handler at first, so no dedupe record hides a second pass.
struct Site {
    db: Fixture,
    policy: StartPolicy,
    is_unfiltered: bool,
    now: Millis,
    stream: Stream,
    /// The location at which each event was first stored.
    locations: Vec<(String, StreamLocation)>,
}

#[derive(Clone)]
struct Stream {
    created: String,
    last_seq: u64,
    messages: Vec<InboundMessage>,
}

impl Site {
    fn new(policy: StartPolicy) -> Self {
        let db = Fixture::new(inbox_settings(&[]));
        db.conn.execute("DELETE FROM outboxd_inbox_position", []).unwrap();
        let stream = Stream { created: time::rfc3339(NOW), last_seq: 0, messages: Vec::new() };
        Self { db, policy, is_unfiltered: true, now: NOW, stream, locations: Vec::new() }
    }

    fn add_handler(&mut self) {
        let settings = InboxSettings { retry: HandlerRetryPolicy::new(1), ..inbox_settings(&[("*", sql(RECORD))]) };
        self.configure(settings);
    }

    fn configure(&mut self, settings: InboxSettings) {
        self.db.inbox = Inbox::new(settings, &Handlers::new(), &TableCopier);
    }

    fn store(&mut self, message: InboundMessage) -> StreamLocation {
        self.now += 10;
        self.stream.last_seq += 1;
        let stream_seq = self.stream.last_seq;
        self.stream.messages.push(InboundMessage { stream_seq, stored_at: self.now * 1_000_000, ..message });
        StreamLocation { stream_created: self.stream.created.clone(), stream_seq, acked_at: self.now + 3 }
    }

    /// Publishes one event for each letter. The handler rejects the events of capital letters.
    fn publish(&mut self, ids: &str) {
        for id in ids.chars() {
            let location = self.store(lettered(id));
            self.locations.push((id.into(), location));
        }
    }

    fn refill(&mut self, ids: &str) {
        for id in ids.chars() {
            let locations = self.locations.iter().filter(|(event, _)| event.starts_with(id));
            let header = first_stored::format(&Vec::from_iter(locations.map(|(_, location)| location.clone())));
            let mut message = lettered(id);
            message.headers.push(first_stored::HEADER, &header);
            let location = self.store(message);
            self.locations.push((id.into(), location));
        }
    }

    /// Replaces the stream by an empty one, and returns the old one.
    fn lose_stream(&mut self) -> Stream {
        self.now += MINUTE;
        let empty = Stream { created: time::rfc3339(self.now), last_seq: 0, messages: Vec::new() };
        std::mem::replace(&mut self.stream, empty)
    }

    /// Like [`Self::lose_stream`], but the old stream has had another name.
    fn rename_stream(&mut self) -> Stream {
        const SQL: &str = "UPDATE outboxd_inbox_position SET stream = 'FORMER';
            UPDATE outboxd_inbox_waiting SET stream = 'FORMER'";
        self.db.conn.execute_batch(SQL).unwrap();
        self.lose_stream()
    }

    fn roll_back(&mut self, last_seq: u64, outage: Millis) {
        self.now += outage;
        self.stream.last_seq = last_seq;
        self.stream.messages.retain(|message| message.stream_seq <= last_seq);
    }

    /// Reads a backlog with so many pauses that the history forgets all earlier markers.
    fn consume_slow_backlog(&mut self) {
        for id in ('α'..).take(limits::INBOX_HISTORY + 2) {
            self.now += MINUTE;
            self.store(named(0, &id.to_string(), "asset.updated", "other", 1));
        }
        self.consume();
    }

    fn set_retention(&mut self, days: u64) {
        let dedupe_retention = Duration::from_hours(24 * days);
        self.configure(InboxSettings { dedupe_retention, ..self.db.inbox.settings.clone() });
    }

    /// Moves the clocks of the server and of the inbox.
    fn wait(&mut self, duration: Millis) {
        self.now += duration;
        self.db.now = self.now;
    }

    /// Deletes all dedupe records, as retention does. Version 0.1.1 did not note that.
    fn expire_records(&mut self, is_noted: bool) {
        self.db.conn.execute("DELETE FROM processed_events", []).unwrap();
        if is_noted {
            outboxd_store::schema::meta::INBOX_PRUNED_UNTIL.set(&self.db.conn, self.db.now).unwrap();
        }
    }

    /// Makes the time of every ack useless, as it is after a crash of the sender.
    fn delay_acks(&mut self) {
        self.locations.iter_mut().for_each(|(_, location)| location.acked_at += 60 * MINUTE);
    }

    fn backlog(&self) -> Backlog {
        let Stream { last_seq, messages, .. } = &self.stream;
        Backlog { first_seq: messages.first().map_or(last_seq + 1, |first| first.stream_seq), last_seq: *last_seq }
    }

    fn connect(&mut self) -> StartReason {
        self.connect_without(&[])
    }

    /// Starts a session in which the messages at these sequences are read only if nothing may be assumed instead.
    fn connect_without(&mut self, unreadable: &[u64]) -> StartReason {
        let recorded = session::read_recorded(&self.db.conn, &self.db.inbox).unwrap();
        let Backlog { first_seq, last_seq } = self.backlog();
        let created = &self.stream.created;
        let mut reads = StreamReads::new();
        let start = loop {
            let stream =
                StreamFacts { name: "EVENTS", created, first_seq, last_seq, now: Some(self.now), reads: &reads };
            let start = start::decide(recorded.progress.as_ref(), stream, self.policy);
            let Some(seq) = start.wanted_read else { break start };
            let found = self.stream.messages.iter().find(|message| message.stream_seq >= seq);
            let is_unreadable = found.is_some_and(|message| unreadable.contains(&message.stream_seq));
            let assumed = start::assume_unseen(&recorded, created, seq).filter(|_| is_unreadable);
            reads.insert(seq, assumed.or(found.map(MessageMarker::of)));
        };
        let tx = self.db.conn.transaction().unwrap();
        session::write_progress(&tx, &self.db.inbox, &start.progress).unwrap();
        tx.commit().unwrap();
        start.reason
    }

    /// Applies the messages after the position, and returns the ids of those that had an effect.
    fn pull(&mut self, backlog: Backlog) -> String {
        let before = self.db.int("SELECT count(*) FROM stock");
        loop {
            let acked = position::read(&self.db.conn, &self.db.inbox.settings.durable).unwrap().unwrap().acked_seq;
            let messages = Vec::from_iter(self.stream.messages.iter().filter(|m| m.stream_seq > acked).cloned());
            if messages.is_empty() {
                break;
            }
            self.deliver(acked, messages, backlog).unwrap();
        }
        self.db.text(&format!("SELECT coalesce(group_concat(id, ''), '') FROM stock WHERE rowid > {before}"))
    }

    fn deliver(
        &mut self,
        previous_seq: u64,
        messages: Vec<InboundMessage>,
        backlog: Backlog,
    ) -> Result<Vec<Disposition>> {
        let batch = InboundBatch {
            stream: "EVENTS".into(),
            stream_created: self.stream.created.as_str().into(),
            previous_seq,
            previous_stored_at: None,
            is_unfiltered: self.is_unfiltered,
            backlog,
            listed_by: None,
            messages: Arc::new(messages),
        };
        self.db.write(|tx, inbox, now| apply(tx, inbox, &batch, 0..batch.messages.len(), None, now, BUDGET))
    }

    /// Runs one session.
    fn consume(&mut self) -> String {
        self.connect();
        self.pull(self.backlog())
    }

    fn repair_table(&mut self) {
        self.db.conn.execute_batch("DROP TABLE stock; CREATE TABLE stock (id, n)").unwrap();
    }

    fn dead_letters(&self) -> i64 {
        self.db.int("SELECT count(*) FROM inbox_events WHERE state = 'dead'")
    }

    fn operate<T>(&mut self, work: impl FnOnce(&Transaction<'_>, &Inboxes) -> Result<T>) -> T {
        let inbox = Inbox::new(self.db.inbox.settings.clone(), &Handlers::new(), &TableCopier);
        let tx = self.db.conn.transaction().unwrap();
        let result = work(&tx, &Inboxes(vec![Arc::new(inbox)])).unwrap();
        tx.commit().unwrap();
        result
    }
}

fn lettered(id: char) -> InboundMessage {
    let version = if id.is_uppercase() { 100 } else { 1 };
    named(0, &id.to_string(), "asset.updated", &id.to_lowercase().to_string(), version)
}

/// Returns an inbox that has passed `ids` without a handler, and has a handler now.
fn having_passed(ids: &str) -> Site {
    let mut site = Site::new(ALL);
    site.publish(ids);
    site.consume();
    site.add_handler();
    site
}

/// Returns an inbox that has begun with `deliver = "new"` after `ids`.
fn having_begun_after(ids: &str) -> Site {
    let mut site = Site::new(NEW);
    site.add_handler();
    site.publish(ids);
    assert_eq!(site.consume(), "");
    site
}

#[test]
fn refill_brings_only_what_was_not_passed() {
    let mut site = having_passed("ab");
    site.publish("cd");
    site.lose_stream();
    site.refill("abcd");
    assert_eq!(site.consume(), "cd");
    site.publish("a");
    assert_eq!(site.consume(), "a", "a replay has no header");
}

#[test]
fn second_loss_changes_nothing_whether_or_not_the_first_refill_was_read() {
    for reads_first_refill in [false, true] {
        let mut site = having_passed("ab");
        site.publish("c");
        site.lose_stream();
        site.refill("abc");
        let mut applied = if reads_first_refill { site.consume() } else { String::new() };
        site.publish("d");
        site.lose_stream();
        site.refill("abcd");
        applied += &site.consume();
        assert_eq!(applied, "cd");
    }
}

#[test]
fn renamed_durable_knows_what_the_inbox_has_passed() {
    let mut site = having_passed("a");
    site.publish("B");
    site.consume();
    site.repair_table();
    site.lose_stream();
    site.refill("aB");
    site.configure(InboxSettings { durable: "hub-2".into(), ..site.db.inbox.settings.clone() });
    site.publish("c");
    assert_eq!(site.consume(), "c");
}

#[test]
fn stream_with_another_name_queues_no_waiting_event_twice() {
    let mut site = Site::new(ALL);
    site.configure(inbox_settings(&[("*", sql("INSERT INTO absent VALUES (1)"))]));
    site.publish("a");
    site.consume();
    site.rename_stream();
    site.publish("ba");
    site.consume();
    assert_eq!(site.db.int("SELECT count(*) FROM outboxd_inbox_waiting"), 2);
}

#[test]
fn stream_with_another_name_brings_an_inbox_for_new_events_what_it_had_not_reached() {
    let mut site = having_begun_after("a");
    site.publish("b");
    site.consume();
    site.publish("c");
    let mirrored = site.rename_stream();
    site.stream = Stream { created: site.stream.created, ..mirrored };
    assert_eq!(site.consume(), "c");
}

#[test]
fn stream_with_another_name_revives_no_dead_or_discarded_event() {
    let mut site = having_passed("");
    site.publish("ABc");
    site.consume();
    site.operate(|tx, _| dead_letters::discard(tx, &TableCopier, 1));
    site.repair_table();
    site.rename_stream();
    site.publish("ABcd");
    assert_eq!(site.consume(), "d");
}

#[test]
fn reused_sequence_is_not_mistaken_for_a_passed_one() {
    for (outage, notices) in [(MINUTE, false), (MINUTE, true), (50, true)] {
        let mut site = having_passed("abc");
        site.roll_back(1, outage);
        site.publish("x");
        if notices {
            assert_eq!(site.connect(), StartReason::RolledBack);
        }
        site.lose_stream();
        site.refill("abcx");
        assert_eq!(site.consume(), "x", "{outage} {notices}");
    }
}

#[test]
fn rollback_is_found_although_the_message_at_the_position_was_removed() {
    for later in ["", "w"] {
        let mut site = having_passed("abcd");
        site.roll_back(1, MINUTE);
        site.publish(&format!("xyz{later}"));
        site.stream.messages.retain(|message| message.stream_seq != 4);
        assert_eq!(site.consume(), format!("xy{later}"));
    }
}

/// Returns an inbox that has passed six messages, of which two remain, two are a hole and two are lost.
fn with_hole() -> Site {
    let mut site = having_passed("abcdef");
    site.roll_back(4, MINUTE);
    site.stream.messages.truncate(2);
    site
}

#[test]
fn hole_that_was_passed_is_not_counted_as_missed() {
    for connects_first in [false, true] {
        let mut site = with_hole();
        if connects_first {
            assert_eq!(site.connect(), StartReason::RolledBack);
        }
        site.publish("xyz");
        assert_eq!(site.consume(), "xyz");
        assert_eq!(site.db.int("SELECT missed FROM outboxd_inbox_position"), 0);
    }
}

#[test]
fn second_rollback_that_reuses_a_hole_is_found() {
    let mut site = with_hole();
    site.connect();
    assert_eq!(site.connect(), StartReason::Continued);
    site.roll_back(2, MINUTE);
    site.publish("xyz");
    assert_eq!(site.consume(), "xyz");
}

#[test]
fn new_message_that_was_removed_from_a_reused_sequence_is_applied_when_it_is_refilled() {
    let mut site = having_passed("abc");
    site.roll_back(1, MINUTE);
    site.publish("xy");
    site.stream.messages.retain(|message| message.stream_seq != 2);
    assert_eq!(site.consume(), "y");
    site.lose_stream();
    site.refill("abcxy");
    assert_eq!(site.consume(), "x");
}

#[test]
fn removed_message_at_the_position_is_no_rollback() {
    for removed in [4..=4, 3..=5, 1..=4] {
        let mut site = having_passed("abcd");
        site.publish("xy");
        site.stream.messages.retain(|message| !removed.contains(&message.stream_seq));
        assert_eq!(site.connect(), StartReason::Continued, "{removed:?}");
    }
}

#[test]
fn rollback_during_a_session_refuses_the_batch_and_a_redelivery_does_not() {
    for has_lost_message_in_batch in [false, true] {
        let mut site = having_passed("ab");
        site.publish("c");
        let backlog = site.backlog();
        let before = site.stream.messages.clone();
        let redelivered = site.deliver(2, before[..2].to_vec(), backlog).unwrap();
        assert_eq!(redelivered, [Disposition::Duplicate, Disposition::Duplicate]);

        let kept = if has_lost_message_in_batch { 2 } else { 1 };
        site.roll_back(kept, MINUTE);
        site.publish("xyz");
        let lost = before[2..].iter().filter(|_| has_lost_message_in_batch);
        let new = site.stream.messages.iter().filter(|message| message.stream_seq > kept);
        let batch = Vec::from_iter(lost.chain(new).cloned());
        assert!(matches!(site.deliver(2, batch, backlog), Err(StoreError::Conflict(_))));
        assert_eq!(site.consume(), "xyz");
    }
}

#[test]
fn batch_behind_a_refused_one_is_refused_and_a_batch_behind_a_redelivery_is_not() {
    for is_rolled_back in [false, true] {
        let mut site = having_passed("ab");
        if is_rolled_back {
            site.roll_back(1, MINUTE);
            site.publish("x");
        }
        site.publish("y");
        let batch = InboundBatch {
            stream_created: site.stream.created.as_str().into(),
            previous_stored_at: Some(site.stream.messages[1].stored_at),
            ..site.db.batch(site.stream.messages[2..].to_vec())
        };
        let result = site.db.write(|tx, inbox, now| apply(tx, inbox, &batch, 0..1, None, now, BUDGET));
        assert_eq!(matches!(result, Err(StoreError::Conflict(_))), is_rolled_back, "{result:?}");
        assert_eq!(site.consume(), if is_rolled_back { "xy" } else { "" });
    }
}

#[test]
fn refill_of_a_lost_end_brings_only_what_was_not_passed() {
    let mut site = having_passed("abc");
    site.publish("d");
    site.roll_back(1, MINUTE);
    site.refill("bcd");
    assert_eq!(site.consume(), "d");
}

#[test]
fn event_that_was_rolled_back_ahead_of_the_consumer_is_applied() {
    for loses_stream in [false, true] {
        let mut site = having_passed("a");
        site.publish("bc");
        site.roll_back(2, MINUTE);
        site.publish("xy");
        assert_eq!(site.consume(), "bxy");
        if loses_stream {
            site.lose_stream();
            site.refill("ab");
        }
        site.refill("c");
        assert_eq!(site.consume(), "c");
    }
}

#[test]
fn event_that_was_rolled_back_ahead_of_the_consumer_is_applied_after_its_marker_is_forgotten() {
    for retention_days in [0, 7] {
        for last_kept in [None, Some(5), Some(30)] {
            let mut site = having_passed("");
            site.set_retention(retention_days);
            site.publish("a");
            site.wait(MINUTE);
            site.consume();
            site.expire_records(true);
            site.wait(10 * DAY);
            site.publish("bCd");
            site.roll_back(3, MINUTE);
            site.consume_slow_backlog();
            site.repair_table();
            match last_kept {
                Some(last_kept) => site.roll_back(last_kept, MINUTE),
                None => drop(site.lose_stream()),
            }
            site.connect();
            site.lose_stream();
            site.refill("abCd");
            assert_eq!(site.consume(), "d", "{retention_days} {last_kept:?}");
        }
    }
}

#[test]
fn forgotten_marker_repeats_no_event_whose_record_has_expired() {
    for (is_noted, later_retention_days, inbox_clock_lag) in
        [(true, 7, 0), (true, 7, MINUTE), (true, 30, 0), (true, 0, 0), (false, 7, 0), (false, 30, 0), (false, 0, 0)]
    {
        let mut site = having_passed("");
        site.publish("ab");
        site.db.now = site.now + 10 - inbox_clock_lag;
        site.consume_slow_backlog();
        site.expire_records(is_noted);
        site.db.now += 7 * DAY;
        site.set_retention(later_retention_days);
        site.repair_table();
        site.roll_back(0, 7 * DAY);
        site.refill("ab");
        assert_eq!(site.consume(), "", "{is_noted} {later_retention_days} {inbox_clock_lag}");
    }
}

#[test]
fn forgotten_marker_brings_nothing_from_before_deliver_new() {
    let mut site = having_begun_after("ab");
    site.consume_slow_backlog();
    site.lose_stream();
    site.refill("ab");
    assert_eq!(site.consume(), "");
}

#[test]
fn forgotten_marker_brings_nothing_that_an_adopted_consumer_had_read_before_a_restore() {
    let mut site = Site::new(StartPolicy { server_position: Some(2), ..ALL });
    site.add_handler();
    site.publish("ab");
    site.consume_slow_backlog();
    let backup = site.lose_stream();
    site.stream = Stream { created: site.stream.created.clone(), ..backup };
    site.consume();
    // The sender attributes its acks to the stream that it has checked last.
    site.locations.iter_mut().for_each(|(_, location)| location.stream_created.clone_from(&site.stream.created));
    site.lose_stream();
    site.refill("ab");
    assert_eq!(site.consume(), "");
}

#[test]
fn late_ack_repeats_nothing_and_brings_nothing_from_before_deliver_new() {
    for has_expired in [false, true] {
        let mut site = having_begun_after("a");
        site.publish("bC");
        site.delay_acks();
        site.wait(20 * DAY);
        site.publish("d");
        assert_eq!(site.consume(), "bd");
        site.repair_table();
        if has_expired {
            site.expire_records(true);
        }
        site.lose_stream();
        site.refill("abCd");
        assert_eq!(site.consume(), "");
    }
}

#[test]
fn forgotten_marker_lets_only_a_refill_reach_a_new_handler() {
    let mut site = having_passed("ab");
    site.consume_slow_backlog();
    let backup = site.lose_stream();
    site.stream.messages = backup.messages[..1].to_vec();
    site.stream.last_seq = 1;
    site.refill("b");
    assert_eq!(site.consume(), "b");
}

#[test]
fn event_that_was_removed_unread_is_applied() {
    for (is_unfiltered, is_new) in [(true, false), (false, false), (true, true)] {
        let mut site = if is_new { Site::new(ALL) } else { having_passed("a") };
        site.is_unfiltered = is_unfiltered;
        site.add_handler();
        site.publish("bc");
        site.stream.messages.drain(..site.stream.messages.len() - 1);
        assert_eq!(site.consume(), "c");
        site.lose_stream();
        site.refill("bc");
        assert_eq!(site.consume(), "b");
    }
}

#[test]
fn sequences_that_a_filter_skips_are_no_gap() {
    let mut site = Site::new(ALL);
    site.is_unfiltered = false;
    site.publish("abc");
    site.stream.messages.remove(1);
    site.consume();
    site.add_handler();
    site.lose_stream();
    site.refill("ac");
    assert_eq!(site.consume(), "");
}

#[test]
fn deliver_new_skips_only_what_precedes_its_beginning() {
    for is_from_earlier_release in [false, true] {
        let mut site = having_begun_after("ab");
        if is_from_earlier_release {
            site.db.conn.execute("DELETE FROM outboxd_meta WHERE key = 'inbox_passed:hub'", []).unwrap();
        }
        site.publish("c");
        site.lose_stream();
        site.refill("abc");
        assert_eq!(site.consume(), "c");
    }
}

#[test]
fn deliver_new_that_begins_during_a_refill_skips_the_rest_of_it() {
    let mut site = Site::new(NEW);
    site.add_handler();
    site.publish("abc");
    site.lose_stream();
    site.refill("a");
    site.consume();
    site.refill("bc");
    site.publish("d");
    assert_eq!(site.consume(), "d");
}

#[test]
fn clock_of_a_new_server_does_not_hide_an_event_from_deliver_new() {
    let mut site = having_begun_after("a");
    site.publish("b");
    site.lose_stream();
    site.locations.iter_mut().for_each(|(_, location)| location.acked_at -= MINUTE / 2);
    site.refill("ab");
    assert_eq!(site.consume(), "b");
}

#[test]
fn unreadable_record_skips_nothing() {
    let mut site = having_passed("a");
    site.lose_stream();
    site.connect();
    site.db.conn.execute("UPDATE outboxd_meta SET value = '{' WHERE key = 'inbox_passed:hub'", []).unwrap();
    site.refill("a");
    assert_eq!(site.consume(), "a");
}

#[test]
fn record_is_bounded() {
    let mut site = having_passed("a");
    for _ in 0..2 * limits::INBOX_PASSED_RANGES {
        site.lose_stream();
        site.refill("a");
        assert_eq!(site.consume(), "");
    }
    let ranges = "SELECT json_array_length(value, '$.ranges') FROM outboxd_meta WHERE key = 'inbox_passed:hub'";
    assert_eq!(site.db.int(ranges), limits::INBOX_PASSED_RANGES as i64);
}

#[test]
fn waiting_event_is_applied_once() {
    for has_late_acks in [false, true] {
        let mut site = having_passed("");
        site.configure(inbox_settings(&[("*", sql("INSERT INTO later VALUES (:event_id)"))]));
        site.publish("a");
        site.consume();
        site.lose_stream();
        if has_late_acks {
            site.delay_acks();
        }
        site.refill("a");
        site.consume();
        site.db.conn.execute_batch("CREATE TABLE later (id)").unwrap();
        site.db.after(MAX_RETRY_DELAY);
        assert_eq!(site.db.text("SELECT group_concat(id) FROM later"), "a");
    }
}

#[test]
fn dead_letters_are_recognized_by_source_and_id() {
    for hold in [false, true] {
        let mut site = having_passed("");
        site.configure(InboxSettings { on_failed: on_failed(hold), ..site.db.inbox.settings.clone() });
        site.publish("ABC");
        site.consume();
        site.operate(|tx, _| dead_letters::discard(tx, &TableCopier, 2));
        // An earlier release left only an entry in the audit log.
        let discard = "INSERT INTO outboxd_audit (at, actor, verb, target, detail)
            VALUES (datetime(), 'root', 'inbox discard', '3',
            '{\"reason\":\"\",\"message\":{\"source\":\"plant\",\"event_id\":\"C\",\"durable\":\"hub\"}}');
            DELETE FROM inbox_events WHERE id = 3";
        site.db.conn.execute_batch(discard).unwrap();
        site.repair_table();
        site.publish("D");
        site.lose_stream();
        site.delay_acks();
        site.refill("ABCD");
        assert_eq!(site.consume(), "D");
        assert_eq!(site.db.after(MAX_RETRY_DELAY), []);
        assert_eq!(site.dead_letters(), 1);
        let expected = if hold { "applied".into() } else { format!("applied; {}", messages::OVERTAKEN) };
        assert_eq!(site.operate(|tx, inboxes| dead_letters::retry(tx, inboxes, 1, NOW)).detail, expected);
        site.publish("B");
        assert_eq!(site.consume(), "B", "a replay applies a discarded event");
    }
}

#[test]
fn refilled_event_becomes_one_dead_letter() {
    let mut site = having_passed("");
    site.publish("A");
    site.lose_stream();
    site.refill("AA");
    site.consume();
    assert_eq!(site.dead_letters(), 1);
}

#[test]
fn dead_letter_over_the_quota_is_recognized() {
    let mut site = having_passed("");
    let filler = "INSERT INTO inbox_events (subject, payload, state) VALUES ('x', zeroblob(?1), 'dead')";
    site.db.conn.execute(filler, [sql_seq(limits::DEAD_LETTER_BYTES)]).unwrap();
    site.publish("A");
    site.consume();
    site.repair_table();
    site.refill("A");
    assert_eq!(site.consume(), "");
}

#[test]
fn discarded_waiting_event_is_recognized() {
    let mut site = having_passed("");
    site.configure(inbox_settings(&[("*", sql(RECORD))]));
    site.publish("A");
    site.consume();
    site.operate(|tx, inboxes| {
        commands::waiting::discard(tx, inboxes, &TableCopier, &mut Default::default(), WaitingId(1), NOW)
    });
    site.repair_table();
    site.refill("A");
    assert_eq!(site.consume(), "");
}

#[test]
fn store_that_returns_is_continued() {
    let mut site = having_passed("ab");
    site.publish("c");
    let original = site.lose_stream();
    site.publish("x");
    assert_eq!(site.consume(), "x");
    site.stream = original;
    assert_eq!(site.connect(), StartReason::Recognized);
    assert_eq!(site.consume(), "c");
}

#[test]
fn store_that_returns_brings_nothing_that_was_given_up_in_its_refill() {
    let mut site = Site::new(ALL);
    site.consume();
    site.publish("aBCd");
    let original = site.lose_stream();
    site.refill("a");
    site.consume();
    site.add_handler();
    site.refill("BC");
    site.consume();
    site.operate(|tx, _| dead_letters::discard(tx, &TableCopier, 1));
    site.repair_table();
    site.stream = original;
    assert_eq!(site.consume(), "d");
    site.publish("aB");
    assert_eq!(site.consume(), "aB", "a replay applies them");
}

#[test]
fn store_that_returns_brings_nothing_from_before_deliver_new() {
    let mut site = having_begun_after("ab");
    site.publish("c");
    let original = site.lose_stream();
    site.consume();
    site.stream = original;
    assert_eq!(site.consume(), "c");
}

#[test]
fn restored_backup_brings_only_what_was_not_passed_however_much_is_visible() {
    for visible in 0..=4 {
        let mut site = having_passed("abc");
        site.publish("d");
        let backup = site.lose_stream();
        site.stream.messages = backup.messages[..visible].to_vec();
        site.stream.last_seq = visible as u64;
        assert_eq!(site.connect(), if visible < 3 { StartReason::Recreated } else { StartReason::Recognized });
        let backlog = site.backlog();
        site.stream.messages = backup.messages;
        assert_eq!(site.pull(backlog), "d");
    }
}

#[test]
fn new_messages_after_an_old_backup_are_applied() {
    let mut site = having_passed("abc");
    let backup = site.lose_stream();
    site.stream.messages = backup.messages[..1].to_vec();
    site.stream.last_seq = 1;
    site.publish("xyz");
    assert_eq!(site.consume(), "xyz");
}

#[test]
fn event_that_a_backup_lacks_is_applied_although_its_ack_is_attributed_to_the_restored_stream() {
    let mut site = having_passed("");
    site.publish("ab");
    let backup = site.lose_stream();
    site.connect();
    let backlog = site.backlog();
    site.stream.messages = backup.messages[..1].to_vec();
    site.stream.last_seq = 1;
    site.publish("x");
    assert_eq!(site.pull(backlog), "ax");
    site.locations[1].1.stream_created.clone_from(&site.stream.created);
    site.lose_stream();
    site.refill("abx");
    assert_eq!(site.consume(), "b");
}

#[test]
fn backup_of_another_stream_is_applied() {
    let mut site = having_passed("a");
    let original = site.lose_stream();
    site.publish("xy");
    let backup = site.lose_stream();
    site.stream = original;
    site.publish("bc");
    assert_eq!(site.consume(), "bc");
    site.lose_stream();
    site.stream = Stream { created: site.stream.created.clone(), ..backup };
    assert_eq!(site.consume(), "xy");
}
