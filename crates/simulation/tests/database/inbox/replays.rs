//! Tests for replays. The process tests cover their sessions.

mod advice;
mod listed;
mod waiting;

use super::*;
use outboxd_admin::maintenance::retention::{self, RetentionClass};
use outboxd_event::jetstream::first_stored;
use outboxd_inbox::commands::browse::WaitingId;
use outboxd_inbox::commands::replay::preview::{Preview, PreviewSettings, ReplayPlan, SideEffect, StreamHead};
use outboxd_inbox::rules::selection::Selection;
use outboxd_inbox::rules::start::{self, StartPolicy, StreamFacts, StreamReads};
use outboxd_inbox::store::replay::{Interruption, SkipCounts};
use outboxd_store::outbox::audit;

const RECORD: &str = "INSERT INTO log VALUES (:event_id)";
const FAIL: &str = "INSERT INTO log VALUES (NULL)";
const DEAD: &str = "SELECT count(*) FROM inbox_events WHERE state = 'dead'";
const MINUTE: Millis = 60_000;

fn again() -> Selection {
    Selection { is_again: true, ..Selection::default() }
}

/// Returns an event that the stream has stored `seq` minutes after [`NOW`].
fn at(seq: u64, event_id: &str, kind: &str, aggregate: &str) -> InboundMessage {
    InboundMessage { stored_at: (NOW + seq as i64 * MINUTE) * 1_000_000, ..named(seq, event_id, kind, aggregate, 1) }
}

/// Returns a message for each id, such as `a1`, whose letter is the aggregate.
fn stream_of(ids: &[&str]) -> Vec<InboundMessage> {
    ids.iter().zip(1..).map(|(id, seq)| at(seq, id, "asset.updated", &id[..1])).collect()
}

/// Returns an inbox that has read a stream. The first failure makes a dead letter.
fn having_read(stream: &[InboundMessage], pattern: &str, statements: &str) -> Fixture {
    let settings = inbox_settings(&[(pattern, sql(statements))]);
    let mut fixture = Fixture::new(InboxSettings { retry: HandlerRetryPolicy::new(1), ..settings });
    fixture.conn.execute_batch("CREATE TABLE log (id NOT NULL)").unwrap();
    fixture.now += 60 * MINUTE;
    fixture.apply(stream.to_vec());
    fixture
}

impl Fixture {
    fn preview(&self, stream: &[InboundMessage], selection: Selection) -> Result<ReplayPlan> {
        self.preview_with_limit(stream, selection, None)
    }

    fn preview_with_limit(
        &self,
        stream: &[InboundMessage],
        selection: Selection,
        keeps_for: Option<Millis>,
    ) -> Result<ReplayPlan> {
        let settings = PreviewSettings { is_only_new: false, published_retention: Duration::from_secs(30 * 60) };
        let mut preview = Preview::new(&self.conn, &self.inbox, selection, settings, self.now)?;
        preview.add(stream)?;
        let first_stored_at = stream[0].stored_at / 1_000_000;
        preview.finish(StreamHead { first_seq: stream[0].stream_seq, first_stored_at, keeps_for, now: self.now })
    }

    fn refusal(&self, stream: &[InboundMessage], selection: Selection) -> String {
        self.preview(stream, selection).unwrap_err().to_string()
    }

    fn begin(&mut self, stream: &[InboundMessage], selection: Selection) -> Replay {
        let order = self.preview(stream, selection).unwrap().order.unwrap();
        let tx = self.conn.transaction().unwrap();
        let replay = commands::replay::begin(&tx, &self.inbox, &order, "root", self.now).unwrap();
        tx.commit().unwrap();
        replay
    }

    fn deliver(&mut self, previous_seq: u64, messages: &[InboundMessage]) -> Result<ApplyResult> {
        let batch = InboundBatch { previous_seq, is_unfiltered: true, ..self.batch(messages.to_vec()) };
        let tx = self.conn.transaction().unwrap();
        let result = apply(&tx, &self.inbox, &batch, 0..messages.len(), None, self.now, BUDGET)?;
        tx.commit().unwrap();
        Ok(result)
    }

    /// Runs a replay with one transaction for each message, and checks its preview against its result.
    fn replay(&mut self, stream: &[InboundMessage], selection: Selection) -> SkipCounts {
        let forecast = self.preview(stream, selection.clone()).unwrap().forecast;
        let mut cursor = self.begin(stream, selection).cursor;
        let mut ended = None;
        for message in &stream[stream.partition_point(|message| message.stream_seq <= cursor)..] {
            ended = self.deliver(cursor, std::slice::from_ref(message)).unwrap().ended_replay;
            cursor = message.stream_seq;
        }
        let counts = ended.unwrap().counts;
        assert_eq!((counts.events, counts.skipped), (forecast.events, forecast.skipped));
        assert_eq!(replay::list(&self.conn).unwrap(), []);
        counts.skipped
    }

    /// Returns the handler's rows, and removes them.
    fn take_log(&self) -> String {
        let log = self.text("SELECT coalesce(group_concat(id, ' ' ORDER BY rowid), '') FROM log");
        self.conn.execute("DELETE FROM log", []).unwrap();
        log
    }

    fn discard(&mut self, id: i64) {
        let tx = self.conn.transaction().unwrap();
        let detail = serde_json::json!({"message": dead_letters::discard(&tx, &TableCopier, id).unwrap()});
        audit::write(&tx, "root", "inbox discard", "", &detail.to_string()).unwrap();
        tx.commit().unwrap();
    }

    fn inboxes(&self) -> Inboxes {
        Inboxes(vec![Arc::new(Inbox::new(self.inbox.settings.clone(), &Handlers::new(), &TableCopier))])
    }

    fn reset(&mut self, change: impl FnOnce(&mut InboxPosition)) {
        let mut position = position::read(&self.conn, "hub").unwrap().unwrap();
        change(&mut position);
        let tx = self.conn.transaction().unwrap();
        session::reset(&tx, &self.inbox, &position).unwrap();
        tx.commit().unwrap();
    }

    fn prune(&mut self, before: Millis) -> usize {
        let ids = retention::find_expired(&self.conn, RetentionClass::Processed, before, 0, 100).unwrap().ids;
        let tx = self.conn.transaction().unwrap();
        // One call may stop at its time budget after the first row.
        let delete = |id: &[i64]| retention::delete(&tx, RetentionClass::Processed, id).unwrap().deleted;
        let deleted = ids.chunks(1).map(delete).sum();
        tx.commit().unwrap();
        deleted
    }
}

#[test]
fn replay_changes_nothing_outside_its_selection() {
    const STATE: &str = "SELECT json_array(settled_seq, seen_seq, seen_at, missed, duplicates, stale,
        (SELECT json_group_array(key || value) FROM outboxd_meta WHERE key GLOB 'inbox_[ps][ak]*'))
        FROM outboxd_inbox_position";
    let noise = InboundMessage { stream_seq: 4, ..raw(4, b"noise") };
    let stream = [at(1, "a1", "x", "a"), at(2, "b1", "x", "b"), at(3, "a2", "y", "a"), noise, at(7, "a3", "z", "a")];
    let mut fixture = having_read(&stream, "x", RECORD);
    let state = fixture.text(STATE);
    assert_eq!(fixture.take_log(), "a1 b1");
    fixture.set_handler("*", RECORD);
    let types = |types: &[&str]| Selection { event_types: types.iter().map(|it| (*it).into()).collect(), ..again() };
    for (selection, expected) in [
        (Selection { is_again: false, ..types(&["x", "y"]) }, "a2"),
        (Selection { is_again: false, ..types(&["x", "y"]) }, ""),
        (types(&["x"]), "a1 b1"),
        (Selection { aggregate: Some(("asset".into(), "a".into())), ..again() }, "a1 a2 a3"),
        (Selection { from: Some(NOW + 2 * MINUTE), ..types(&["x", "z"]) }, "b1 a3"),
        (again(), "a1 b1 a2 a3"),
    ] {
        fixture.replay(&stream, selection.clone());
        assert_eq!(fixture.take_log(), expected, "{selection}");
        assert_eq!((fixture.text(STATE), fixture.int(DEAD)), (state.clone(), 1), "{selection}");
    }
}

#[test]
fn event_that_is_in_the_stream_twice_runs_once_whatever_the_clock_says() {
    let stream = stream_of(&["a1", "a2", "a1"]);
    for step in [0, -30 * MINUTE] {
        let mut fixture = having_read(&stream, "*", RECORD);
        fixture.take_log();
        fixture.now += step;
        for _ in 0..2 {
            fixture.replay(&stream, again());
            assert_eq!(fixture.take_log(), "a1 a2", "{step}");
        }
    }
}

#[test]
fn failing_event_keeps_a_single_dead_letter_and_its_place() {
    let stream = stream_of(&["a1", "a2", "a1"]);
    for (max_deliver, hold) in [(1, false), (2, false), (1, true), (2, true)] {
        let mut fixture = having_read(&stream, "*", FAIL);
        fixture.change(|settings| settings.on_failed = on_failed(hold));
        fixture.change(|settings| settings.retry = HandlerRetryPolicy::new(max_deliver));
        fixture.set_handler("*", "INSERT INTO log VALUES (nullif(:event_id, 'a1'))");
        fixture.replay(&stream, again());
        fixture.after(MAX_RETRY_DELAY);
        fixture.after(MAX_RETRY_DELAY);
        assert_eq!(fixture.int("SELECT count(*) FROM inbox_events WHERE event_id = 'a1'"), 1);
        assert_eq!(fixture.int(DEAD), 1);

        fixture.set_handler("*", RECORD);
        fixture.retry_dead_letter(fixture.int("SELECT id FROM inbox_events WHERE state = 'dead'"));
        fixture.after(MAX_RETRY_DELAY);
        assert_eq!(fixture.take_log(), if hold { "a1 a2" } else { "a2 a1" });
    }
}

#[test]
fn repeated_event_that_has_to_wait_is_no_duplicate_later() {
    let mut stream = stream_of(&["a1", "a2"]);
    stream[0].headers.push(first_stored::HEADER, "t0 1 2026-01-01T00:00:00Z");
    let mut fixture = having_read(&stream[..1], "other", RECORD);
    fixture.set_handler("*", RECORD);
    fixture.apply(stream[1..].to_vec());
    fixture.conn.execute_batch("DROP TABLE log").unwrap();
    fixture.replay(&stream, again());
    assert_eq!(fixture.preview(&stream, again()).unwrap().forecast.waiting_events, 2);
    fixture.conn.execute_batch("CREATE TABLE log (id)").unwrap();
    fixture.after(MAX_RETRY_DELAY);
    assert_eq!(fixture.take_log(), "a1 a2", "a1 was given up once, as a refill without a handler");
}

#[test]
fn dead_letters_are_applied_but_discarded_events_are_not() {
    let stream = stream_of(&["a1", "b1", "c1", "d1", "e1", "f1"]);
    let mut fixture = having_read(&stream[..5], "*", FAIL);
    let empty = "UPDATE inbox_events SET event_id = NULL, source = NULL, headers_json = '{}' WHERE id IN (3, 4)";
    fixture.conn.execute(empty, []).unwrap();
    fixture.discard(2);
    fixture.discard(4);
    fixture.set_handler("*", "INSERT INTO missing VALUES (1)");
    fixture.apply(stream[5..].to_vec());
    let inboxes = fixture.inboxes();
    let tx = fixture.conn.transaction().unwrap();
    let waiting =
        commands::waiting::discard(&tx, &inboxes, &TableCopier, &mut Default::default(), WaitingId(1), NOW).unwrap();
    audit::write(&tx, "root", "inbox discard", "w1", &serde_json::json!({"message": waiting}).to_string()).unwrap();
    tx.commit().unwrap();
    // The records of the discards expire, and the durable is renamed.
    fixture.prune(Millis::MAX / 1_000_000);
    fixture.change(|settings| settings.durable = "hub2".into());
    fixture.reset(|_| ());
    fixture.set_handler("*", RECORD);

    fixture.begin(&stream, again());
    fixture.deliver(0, &stream[..1]).unwrap();
    fixture.discard(5);
    let ended = fixture.deliver(1, &stream[1..]).unwrap().ended_replay.unwrap();
    assert_eq!((fixture.take_log(), fixture.int(DEAD)), ("a1 c1".into(), 0));
    assert_eq!(ended.counts.skipped, SkipCounts { discarded: 4, ..SkipCounts::default() });
}

#[test]
fn other_inboxes_keep_their_dead_letters_and_their_discards() {
    let stream = stream_of(&["a1", "b1"]);
    let mut fixture = having_read(&stream, "*", FAIL);
    fixture.discard(2);
    fixture.change(|settings| (settings.durable, settings.name) = ("audit".into(), "audit".into()));
    fixture.change(|settings| settings.has_unprefixed_keys = false);
    fixture.reset(|_| ());
    fixture.set_handler("*", RECORD);
    fixture.replay(&stream, Selection::default());
    assert_eq!((fixture.take_log(), fixture.int(DEAD)), ("a1 b1".into(), 1));
}

#[test]
fn events_of_a_classic_consumer_and_own_events_are_left_out() {
    let stream = stream_of(&["a1", "b1"]);
    let mut fixture = having_read(&stream, "other", RECORD);
    fixture.conn.execute("INSERT INTO processed_events (event_id) VALUES ('a1')", []).unwrap();
    fixture.set_handler("*", RECORD);
    assert_eq!((fixture.replay(&stream, again()).classic, fixture.take_log()), (1, "b1".into()));
    fixture.change(|settings| settings.own_source = "plant".into());
    assert_eq!((fixture.replay(&stream, again()).no_handler, fixture.take_log()), (2, "".into()));
}

#[test]
fn batch_must_continue_from_the_cursor() {
    let stream = stream_of(&["a1", "a2", "a3", "a4"]);
    let mut fixture = having_read(&stream[..3], "*", RECORD);
    fixture.take_log();
    fixture.begin(&stream[..3], again());
    assert!(fixture.refusal(&stream, again()).contains("already has a replay"));
    assert!(matches!(fixture.deliver(3, &stream[3..]), Err(StoreError::Conflict(_))), "a batch that was in flight");
    fixture.deliver(0, &stream[..1]).unwrap();
    // A redelivery, and a new message after the removed end.
    let messages = [stream[0].clone(), stream[1].clone(), stream[3].clone()];
    let result = fixture.deliver(0, &messages).unwrap();
    assert_eq!((result.dispositions.len(), result.ended_replay.is_some(), fixture.settled()), (2, true, 3));
    assert_eq!(fixture.deliver(2, &stream[3..]).unwrap().missed, 0);
    assert_eq!(fixture.take_log(), "a1 a2 a4");
}

#[test]
fn cancelled_replay_leaves_the_rest_as_it_was() {
    let stream = stream_of(&["a1", "a2", "a3"]);
    let mut fixture = having_read(&stream, "*", RECORD);
    fixture.take_log();
    fixture.begin(&stream, again());
    fixture.deliver(0, &stream[..1]).unwrap();
    let inboxes = fixture.inboxes();
    let tx = fixture.conn.transaction().unwrap();
    assert_eq!(
        [(); 2].map(|()| commands::replay::cancel(&tx, &inboxes, "hub", "root").unwrap().is_some()),
        [true, false]
    );
    tx.commit().unwrap();
    fixture.deliver(1, &stream[1..]).unwrap();
    assert_eq!(fixture.replay(&stream, Selection::default()).applied, 3);
    assert_eq!(fixture.take_log(), "a1");
}

#[test]
fn replay_is_interrupted_unless_the_position_is_the_same() {
    type Change = fn(&mut InboxPosition);
    let stream = stream_of(&["a1", "a2"]);
    let cases: [(&str, Change, _); 6] = [
        ("hub", |_| (), None),
        ("hub2", |_| (), Some(Interruption::DurableChanged)),
        ("hub", |position| position.stream_created = "t2".into(), Some(Interruption::StreamChanged)),
        ("hub", |position| position.acked_seq = 1, Some(Interruption::StreamChanged)),
        ("hub", |position| position.last_seen.stored_at = 1, Some(Interruption::StreamChanged)),
        ("hub", |position| position.acked_seq = 3, Some(Interruption::PositionChanged)),
    ];
    for (durable, change, expected) in cases {
        let mut fixture = having_read(&stream, "*", RECORD);
        fixture.begin(&stream, again());
        fixture.change(|settings| settings.durable = durable.into());
        fixture.reset(change);
        let tx = fixture.conn.transaction().unwrap();
        assert_eq!(replay::resume(&tx, &fixture.inbox.settings, None).unwrap().unwrap().interruption, expected);
        tx.commit().unwrap();
        assert_eq!(fixture.prune(Millis::MAX / 1_000_000), if expected.is_some() { 2 } else { 0 });
    }
}

#[test]
fn reused_sequence_interrupts_a_replay_but_a_clock_that_went_back_does_not() {
    let mut stream = stream_of(&["a1", "a2"]);
    stream[0].stored_at = stream[1].stored_at + 1;
    let mut fixture = having_read(&stream, "*", RECORD);
    fixture.take_log();
    fixture.begin(&stream, again());
    let reused = InboundMessage { stream_seq: 2, ..at(9, "b1", "asset.updated", "b") };
    let result = fixture.deliver(0, &[stream[0].clone(), reused]).unwrap();
    assert_eq!(result.ended_replay.unwrap().interruption, Some(Interruption::StreamChanged));
    assert_eq!(fixture.take_log(), "a1");
}

#[test]
fn events_whose_records_may_have_expired_need_again_or_from() {
    const FORGET: &str = "DELETE FROM outboxd_meta WHERE key = 'inbox_pruned_until_ms'";
    // The last message is a young copy of an old event.
    let mut stream =
        vec![at(1, "a1", "x", "a"), at(70, "b1", "x", "b"), at(90, "c1", "y", "c"), at(91, "a1", "x", "a")];
    for index in [0, 3] {
        stream[index].headers.push("ce-time", &time::rfc3339(NOW));
    }
    for is_upgraded in [false, true] {
        let mut fixture = having_read(&stream[..1], "x", RECORD);
        fixture.now += 20 * MINUTE;
        fixture.apply(stream[1..].to_vec());
        fixture.take_log();
        fixture.set_handler("*", RECORD);
        assert_eq!(fixture.preview(&stream, Selection::default()).unwrap().forecast.events, 1, "nothing has expired");
        assert_eq!(fixture.prune(fixture.now), 1);
        if is_upgraded {
            fixture.conn.execute(FORGET, []).unwrap();
        }
        for stream in [&stream[..], &stream[3..]] {
            let advice = format!("--from {}", time::rfc3339(NOW + 1));
            assert!(fixture.refusal(stream, Selection::default()).contains(&advice));
        }
        let leaves_nothing = |stream| fixture.refusal(stream, Selection::default()).contains("nothing to replay");
        assert_eq!([&stream[..], &stream[3..]].map(leaves_nothing), [false, true]);
        fixture.replay(&stream, Selection { from: Some(NOW + 1), ..Selection::default() });
        assert_eq!(fixture.take_log(), "c1");
        fixture.replay(&stream, again());
        assert_eq!(fixture.take_log(), "a1 b1 c1");
    }
}

#[test]
fn record_that_expires_after_the_preview_repeats_no_event() {
    let stream = stream_of(&["a1"]);
    let mut fixture = having_read(&stream, "*", RECORD);
    let order = fixture.preview(&stream, Selection::default()).unwrap().order.unwrap();
    fixture.prune(fixture.now + 1);
    let tx = fixture.conn.transaction().unwrap();
    commands::replay::begin(&tx, &fixture.inbox, &order, "root", NOW).unwrap();
    tx.commit().unwrap();
    assert_eq!(fixture.deliver(0, &stream).unwrap().ended_replay.unwrap().counts.skipped.expired, 1);
    assert_eq!(fixture.take_log(), "a1");
}

#[test]
fn incomplete_history_needs_from() {
    let stream = stream_of(&["a1", "a2", "a3"]);
    let from = |seq: i64| Selection { from: Some(NOW + seq * MINUTE), ..again() };
    let fixture = having_read(&stream, "*", RECORD);
    let advice = format!("--from {}", time::rfc3339(NOW + 2 * MINUTE));
    assert!(fixture.refusal(&stream[1..], again()).ends_with(&advice));
    assert!(fixture.preview(&stream[1..], from(2)).unwrap().may_lack_history);
    assert!(fixture.preview(&stream[1..], Selection::default()).is_ok());

    for (is_only_new, server_position) in [(true, None), (false, Some(2))] {
        let mut fixture = having_read(&[], "*", RECORD);
        let reads = StreamReads::new();
        let facts =
            StreamFacts { name: "EVENTS", created: "t1", first_seq: 1, last_seq: 2, now: Some(NOW), reads: &reads };
        let progress = start::decide(None, facts, StartPolicy { is_only_new, server_position }).progress;
        let tx = fixture.conn.transaction().unwrap();
        session::write_progress(&tx, &fixture.inbox, &progress).unwrap();
        tx.commit().unwrap();
        fixture.apply(stream[2..].to_vec());
        assert!(fixture.refusal(&stream, Selection::default()).contains("began after 2 of the selected events"));
        fixture.replay(&stream, Selection { is_again: false, ..from(1) });
        assert_eq!(fixture.take_log(), "a3 a1 a2");
    }
}

#[test]
fn preview_names_side_effects_and_overtaken_aggregates_and_refuses_table_handlers() {
    const EMIT: &str = "INSERT INTO OUTBOXD_EMIT (aggregate_type, aggregate_id, event_type) VALUES ('t', 1, 't')";
    let stream =
        [at(1, "a1", "x", "a"), at(2, "b1", "x", "b"), at(3, "a2", "y", "a"), at(4, "b2", "asset.updated", "b")];
    let mut fixture = having_read(&stream, "y", RECORD);
    let trigger = format!("CREATE TRIGGER reply AFTER DELETE ON log BEGIN {EMIT}; END");
    fixture.conn.execute_batch(&trigger).unwrap();
    for (action, side_effect) in [
        (sql(RECORD), None),
        (sql(EMIT), Some(SideEffect::Emits)),
        (sql("DELETE FROM log"), Some(SideEffect::Emits)),
        (HandlerAction::Store, Some(SideEffect::Stores)),
        (HandlerAction::Http(HttpTarget::default()), Some(SideEffect::Posts)),
    ] {
        fixture.change(|settings| settings.handlers = vec![("y".into(), sql(RECORD)), ("x".into(), action)]);
        let forecast = fixture.preview(&stream, Selection::default()).unwrap().forecast;
        assert_eq!((forecast.handlers[0].events, forecast.handlers[0].side_effect), (2, side_effect));
        assert_eq!((forecast.overtaken_aggregates, forecast.unordered_aggregates), (1, 0));
        assert_eq!(fixture.preview(&stream, again()).unwrap().forecast.overtaken_aggregates, 0);
    }
    fixture.change(|settings| settings.handlers.push(("asset.*".into(), HandlerAction::Table(Default::default()))));
    assert!(fixture.refusal(&stream, again()).contains("table handler"));
    assert!(fixture.preview(&stream, Selection { event_types: vec!["x".into()], ..again() }).is_ok());
}

#[test]
fn emptied_assets_table_is_rebuilt_with_the_last_versions() {
    let stream = [event(1, "a", 1), event(2, "b", 1), event(3, "a", 2), event(4, "b", 2)];
    let mut fixture = Fixture::new(inbox_settings(&[("*", HandlerAction::Assets)]));
    fixture.apply(stream.to_vec());
    fixture.conn.execute("DELETE FROM assets WHERE asset_id = 'a'", []).unwrap();
    fixture.replay(&stream, again());
    assert_eq!(fixture.text("SELECT group_concat(name || '/' || version) FROM assets"), "Pump 2/2,Pump 2/2");
    assert_eq!(fixture.int("SELECT stale FROM outboxd_inbox_position"), 0);
}

#[test]
fn replay_is_incomplete_if_any_counted_message_is_gone() {
    let stream = stream_of(&["a1", "a2", "a3"]);
    for (remaining, missing) in [(vec![1, 2], 1), (vec![], 3), (vec![0, 2], 1), (vec![0, 1, 2], 0)] {
        let mut fixture = having_read(&stream, "*", RECORD);
        fixture.begin(&stream, again());
        let messages = Vec::from_iter(remaining.iter().map(|index| stream[*index].clone()));
        fixture.deliver(0, &messages).unwrap();
        let left = replay::list(&fixture.conn).unwrap();
        let expected = (missing > 0).then_some((Interruption::MessagesRemoved, missing));
        assert_eq!(left.first().map(|replay| (replay.interruption.unwrap(), replay.shortfall())), expected);
    }
}

#[test]
fn removed_handler_interrupts_a_replay_until_that_is_repeated() {
    let stream = stream_of(&["a1", "a2"]);
    let mut fixture = having_read(&stream, "asset.*", RECORD);
    fixture.take_log();
    fixture.begin(&stream, again());
    fixture.set_handler("*", RECORD);
    assert_eq!(fixture.deliver(0, &stream[..1]).unwrap().ended_replay, None, "another pattern matches");
    fixture.set_handler("assets.*", RECORD);
    let ended = fixture.deliver(1, &stream[1..]).unwrap().ended_replay.unwrap();
    assert_eq!((ended.interruption, ended.cursor), (Some(Interruption::HandlerRemoved), 1));

    fixture.set_handler("*", RECORD);
    let later = Selection { from: Some(NOW + 2 * MINUTE), ..again() };
    for narrower in [Selection::default(), Selection { event_types: vec!["asset.*".into()], ..again() }, later] {
        fixture.begin(&stream, narrower);
        fixture.deliver(0, &stream).unwrap();
        assert_eq!(replay::list(&fixture.conn).unwrap(), [(*ended).clone()]);
    }
    fixture.replay(&stream, again());
}

#[test]
fn catch_all_handler_does_not_replace_a_removed_one() {
    let stream = stream_of(&["a1"]);
    for (pattern, statements, expected) in [
        ("assets.*", RECORD, Some(Interruption::HandlerRemoved)),
        ("asset.*", "INSERT INTO log VALUES ('corrected')", None),
        ("asset.updated", RECORD, None),
    ] {
        let mut fixture = having_read(&stream, "asset.*", RECORD);
        fixture.begin(&stream, again());
        let handlers = vec![(pattern.into(), sql(statements)), ("*".into(), HandlerAction::Store)];
        fixture.change(|settings| settings.handlers = handlers);
        assert_eq!(fixture.deliver(0, &stream).unwrap().ended_replay.unwrap().interruption, expected, "{pattern}");
    }
}

#[test]
fn narrower_filter_interrupts_a_replay_but_a_wider_one_does_not() {
    let stream = stream_of(&["a1"]);
    for (filter, expected) in [("events.asset.>", Some(Interruption::FilterNarrowed)), (">", None)] {
        let mut fixture = having_read(&stream, "*", RECORD);
        fixture.begin(&stream, again());
        fixture.change(|settings| settings.filter_subjects = vec![filter.into()]);
        let tx = fixture.conn.transaction().unwrap();
        assert_eq!(replay::resume(&tx, &fixture.inbox.settings, None).unwrap().unwrap().interruption, expected);
    }
}

#[test]
fn suggested_time_keeps_clear_of_the_events_that_expire_next() {
    let stream = Vec::from_iter((1..=60).map(|seq| at(seq, &format!("a{seq}"), "x", "a")));
    let from = |from: Millis| Selection { from: Some(from), ..again() };
    let mut fixture = having_read(&stream, "*", RECORD);
    // The stream keeps 50 minutes, so the margin is 5 minutes.
    let limit = Some(50 * MINUTE);
    let safe_from = NOW + 20 * MINUTE;
    let refusal = fixture.preview_with_limit(&stream[9..], again(), limit).unwrap_err().to_string();
    assert!(refusal.contains(&format!("replay with --from {}", time::rfc3339(safe_from))), "{refusal}");
    let findings = |fixture: &Fixture, stream: &[InboundMessage], selection, limit| {
        let plan = fixture.preview_with_limit(stream, selection, limit).unwrap();
        (plan.may_lack_history, plan.is_expiring)
    };
    assert_eq!(findings(&fixture, &stream[9..], from(NOW + 9 * MINUTE), limit), (true, true));
    assert_eq!(findings(&fixture, &stream[9..], from(NOW + 11 * MINUTE), limit), (false, true));
    assert_eq!(findings(&fixture, &stream, again(), Some(60 * MINUTE)), (false, true), "nothing is removed yet");
    assert_eq!(findings(&fixture, &stream, again(), Some(600 * MINUTE)), (false, false));
    fixture.now += 5 * MINUTE;
    assert_eq!(findings(&fixture, &stream[14..], from(safe_from), limit), (false, false));

    // After a purge, only the millisecond of the first message is in doubt.
    let purged = fixture.preview_with_limit(&stream[9..], from(NOW), Some(600 * MINUTE)).unwrap();
    assert_eq!((purged.is_expiring, purged.safe_from), (false, NOW + 10 * MINUTE + 1));
}

#[test]
fn dead_letter_cannot_be_retried_ahead_of_a_replay() {
    let stream = stream_of(&["a1", "a2"]);
    let mut fixture = having_read(&stream, "*", FAIL);
    fixture.begin(&stream, again());
    fixture.deliver(0, &stream[..1]).unwrap();
    fixture.set_handler("*", RECORD);
    let inboxes = fixture.inboxes();
    let tx = fixture.conn.transaction().unwrap();
    assert!(matches!(dead_letters::retry(&tx, &inboxes, 2, NOW), Err(StoreError::Refused(_))));
    assert_eq!(dead_letters::retry(&tx, &inboxes, 3, NOW).unwrap().state, RetryState::Done);
}

#[test]
fn preview_finds_what_would_spoil_a_rebuild() {
    let stream = [event(1, "a", 2), event(2, "b", 1), event(3, "a", 1), event(4, "a", 2)];
    let mut fixture = having_read(&stream, "*", RECORD);
    let forecast = |fixture: &Fixture, stream: &[InboundMessage]| fixture.preview(stream, again()).unwrap().forecast;
    // The same events have records of a second inbox.
    let first = fixture.inbox.settings.clone();
    fixture.change(|settings| (settings.durable, settings.name) = ("audit".into(), "audit".into()));
    fixture.change(|settings| (settings.has_unprefixed_keys, settings.handlers[0].1) = (false, HandlerAction::Store));
    fixture.reset(|_| ());
    fixture.replay(&stream, Selection::default());
    for (settings, unprocessed_events) in [(fixture.inbox.settings.clone(), 3), (first, 0)] {
        fixture.change(|current| *current = settings);
        let whole = forecast(&fixture, &stream);
        assert_eq!(
            (whole.missing_events, whole.unordered_aggregates, whole.unprocessed_events),
            (0, 1, unprocessed_events)
        );
        let part = forecast(&fixture, &stream[..2]);
        assert_eq!((part.missing_events, part.unordered_aggregates), (1, 0));
    }

    fixture.set_handler("*", "INSERT INTO missing VALUES (1)");
    assert!(forecast(&fixture, &stream).handlers[0].problem.as_ref().unwrap().contains("no such table"));
    fixture.set_handler("*", "INSRT");
    assert!(fixture.refusal(&stream, again()).contains("syntax error"));
}

#[test]
fn replay_is_refused_if_the_daemon_has_another_url_or_other_foreign_keys() {
    let http = |url: &str, secret_file: &str| {
        HandlerAction::Http(HttpTarget { url: url.into(), secret_file: secret_file.into(), ..HttpTarget::default() })
    };
    let unchecked = HandlerAction::Sql { statements: RECORD.into(), foreign_keys: false };
    for (configured, loaded, is_refused) in [
        (http("http://app/new", "secret"), http("http://app/old", "secret"), true),
        (unchecked, sql(RECORD), true),
        (http("http://app/", "secret"), http("http://app/", "/etc/outboxd/secret"), false),
    ] {
        let stream = stream_of(&["a1"]);
        let mut fixture = having_read(&stream, "*", RECORD);
        fixture.change(|settings| settings.handlers[0].1 = configured);
        let order = fixture.preview(&stream, again()).unwrap().order.unwrap();
        fixture.change(|settings| settings.handlers[0].1 = loaded);
        let tx = fixture.conn.transaction().unwrap();
        let refusal = commands::replay::begin(&tx, &fixture.inbox, &order, "root", NOW).err();
        assert_eq!(refusal.is_some_and(|refusal| refusal.to_string().contains("other handlers")), is_refused);
    }
}

fn from_source(source: &str, mut message: InboundMessage) -> InboundMessage {
    let others = message.headers.iter().filter(|(name, _)| *name != "ce-source");
    message.headers = others.chain([("ce-source", source)]).collect();
    message
}

#[test]
fn preview_names_the_sources_and_the_types_that_match_nothing() {
    let mut stream = stream_of(&["a1", "a2", "a3"]);
    stream[1] = from_source("kiosk", stream[1].clone());
    let mut fixture = having_read(&stream, "*", RECORD);
    fixture.take_log();
    let selection = Selection { event_types: vec!["asset.*".into(), "aset.*".into()], ..again() };
    let plan = fixture.preview(&stream, selection).unwrap();
    let sources = Vec::from_iter(plan.forecast.sources.iter().map(|it| (it.source.as_str(), it.events)));
    assert_eq!((sources, plan.unmatched_patterns), (vec![("kiosk", 1), ("plant", 2)], vec!["aset.*".to_owned()]));
    fixture.replay(&stream, Selection { source: Some("plant".into()), ..again() });
    assert_eq!(fixture.take_log(), "a1 a3");
}

#[test]
fn preview_counts_the_events_of_a_late_sender_but_not_a_second_copy() {
    let mut stream =
        vec![at(1, "a1", "x", "a"), at(70, "b1", "x", "b"), at(71, "a1", "x", "a"), at(72, "c1", "x", "c")];
    for message in &mut stream[..3] {
        message.headers.push("ce-time", &time::rfc3339(NOW));
    }
    let mut fixture = having_read(&stream[..1], "*", RECORD);
    fixture.now += 20 * MINUTE;
    fixture.apply(stream[1..].to_vec());
    let plan = fixture.preview(&stream, Selection { from: Some(NOW + 65 * MINUTE), ..again() }).unwrap();
    assert_eq!((plan.forecast.events, plan.forecast.late_events), (1, 1));
    assert_eq!(Vec::from_iter(plan.late_sources), [("plant".to_owned(), NOW)]);
}

#[test]
fn preview_counts_the_events_whose_emitted_events_the_outbox_has_forgotten() {
    const EMIT: &str = "INSERT INTO outboxd_emit (aggregate_type, aggregate_id, event_type) VALUES ('t', 1, 't')";
    let stream = [at(1, "a1", "x", "a"), at(2, "a2", "y", "a"), at(59, "a3", "x", "a")];
    let mut fixture = having_read(&stream, "other", RECORD);
    fixture.change(|settings| settings.handlers = vec![("y".into(), sql(RECORD)), ("x".into(), sql(EMIT))]);
    let old_events = |selection| fixture.preview(&stream, selection).unwrap().forecast.old_emitting_events;
    assert_eq!([again(), Selection::default()].map(old_events), [1, 0]);
}

#[test]
fn time_that_is_suggested_for_expired_records_outlasts_the_next_expiry() {
    let stream = Vec::from_iter((1..=60).map(|seq| at(seq, &format!("a{seq}"), "x", "a")));
    let mut fixture = having_read(&[], "*", RECORD);
    fixture.change(|settings| settings.dedupe_retention = Duration::from_secs(40 * 60));
    for (message, minute) in stream.iter().zip(1..) {
        fixture.now = NOW + minute * MINUTE;
        fixture.apply(vec![message.clone()]);
    }
    fixture.prune(fixture.now - 40 * MINUTE);
    let from = NOW + 40 * MINUTE;
    assert!(fixture.refusal(&stream, Selection::default()).contains(&format!("--from {}", time::rfc3339(from))));
    fixture.now += 5 * MINUTE;
    fixture.prune(fixture.now - 40 * MINUTE);
    assert!(fixture.preview(&stream, Selection { from: Some(from), ..Selection::default() }).is_ok());
}

#[test]
fn earlier_stream_is_reported_once_the_records_cannot_show_that_it_was_refilled() {
    let stream = stream_of(&["a1", "a2"]);
    for (is_replaced, is_pruned) in [(true, true), (true, false), (false, true)] {
        let mut fixture = having_read(&stream, "*", RECORD);
        let position = position::read(&fixture.conn, "hub").unwrap().unwrap();
        let mut progress = position::read_progress(&fixture.conn, "hub").unwrap().unwrap();
        if is_replaced {
            progress.passed.add_range("t0", position.last_seen);
        }
        let tx = fixture.conn.transaction().unwrap();
        session::write_progress(&tx, &fixture.inbox, &progress).unwrap();
        tx.commit().unwrap();
        if is_pruned {
            fixture.prune(fixture.now + 1);
        }
        assert_eq!(fixture.preview(&stream, again()).unwrap().lost_period.is_some(), is_replaced && is_pruned);
        // The loss is still known after the durable has been renamed.
        fixture.change(|settings| settings.durable = "hub2".into());
        fixture.reset(|_| ());
        assert_eq!(fixture.preview(&stream, again()).unwrap().lost_period.is_some(), is_replaced && is_pruned);
    }
}
