//! Tests for an inbox whose handlers have bugs, or whose settings change.

use super::*;
use outboxd_inbox::rules::start::{self, Progress, StartPolicy, StreamFacts, StreamReads};
use outboxd_inbox::store::durables;

const RECORD: &str = "INSERT INTO stock VALUES (:event_id, :aggregate_version)";
const FAIL: &str = "INSERT INTO stock VALUES (:event_id, NULL)";
const APPLIED: &str = "SELECT coalesce(group_concat(id, ' ' ORDER BY rowid), '') FROM stock";
const WAITING: &str = "SELECT count(*) FROM outboxd_inbox_waiting";

impl Fixture {
    pub(super) fn change(&mut self, change: impl FnOnce(&mut InboxSettings)) {
        let mut settings = self.inbox.settings.clone();
        change(&mut settings);
        self.inbox = Inbox::new(settings, &Handlers::new(), &TableCopier);
    }

    pub(super) fn set_handler(&mut self, pattern: &str, statements: &str) {
        self.change(|settings| settings.handlers = vec![(pattern.into(), sql(statements))]);
    }

    pub(super) fn retry_dead_letter(&mut self, id: i64) -> String {
        let inbox = Inbox::new(self.inbox.settings.clone(), &Handlers::new(), &TableCopier);
        let tx = self.conn.transaction().unwrap();
        let retried = dead_letters::retry(&tx, &Inboxes(vec![Arc::new(inbox)]), id, NOW).unwrap();
        tx.commit().unwrap();
        retried.detail
    }

    fn overtaken(&self) -> Vec<bool> {
        messages::list(&self.conn, "dead", 0, 9).unwrap().iter().map(|row| row.may_be_overtaken).collect()
    }
}

/// Returns an inbox in which the first failure makes a dead letter.
fn failing(hold: bool) -> Fixture {
    let retry = HandlerRetryPolicy::new(1);
    Fixture::new(InboxSettings { hold, retry, ..inbox_settings(&[("*", sql(FAIL))]) })
}

#[test]
fn dead_letter_is_overtaken_only_if_it_has_an_aggregate_that_it_does_not_hold() {
    for hold in [false, true] {
        let mut fixture = failing(hold);
        fixture.apply(vec![raw(1, b"noise"), event(2, "a", 1)]);
        assert_eq!(fixture.overtaken(), [false, false], "no later event has arrived");
        fixture.set_handler("*", RECORD);
        fixture.apply(vec![event(3, "a", 2)]);
        assert_eq!(fixture.overtaken(), [false, !hold]);
        assert_eq!(fixture.retry_dead_letter(2).contains(messages::OVERTAKEN), !hold);
    }
}

#[test]
fn waiting_event_outlasts_the_loss_of_its_handler() {
    let mut fixture = Fixture::new(inbox_settings(&[("asset.*", sql(FAIL))]));
    fixture.apply(vec![event(1, "a", 1), event(2, "a", 2)]);
    fixture.set_handler("assets.*", RECORD);
    for _ in 0..5 {
        let dispositions = fixture.after(MAX_RETRY_DELAY);
        assert!(wait_reason(&dispositions[0]).starts_with("no handler for type \"asset.updated\""), "{dispositions:?}");
    }
    assert_eq!(fixture.apply(vec![event(3, "b", 1)]), [Disposition::Skipped], "a new event has never had a handler");
    assert_eq!(statistics::counts(&fixture.conn, NOW).unwrap().inbox.skipped.unmatched, 1);
    fixture.set_handler("asset.*", RECORD);
    fixture.after(RECHECK_INTERVAL);
    assert_eq!(fixture.text(APPLIED), "e-a-1 e-a-2");
}

#[test]
fn accepted_request_is_recorded_although_its_handler_is_gone() {
    for unmatched in [UnmatchedPolicy::Skip, UnmatchedPolicy::Dead] {
        let mut fixture = Fixture::posting(false);
        fixture.apply(vec![event(1, "a", 1)]);
        let [(id, _)] = fixture.to_post()[..] else { panic!("one") };
        fixture.change(|settings| (settings.handlers, settings.unmatched) = (Vec::new(), unmatched));
        let posted = [CompletedDelivery {
            id,
            event: Some(Fingerprint::new("plant", "e-a-1")),
            outcome: DeliveryOutcome::Accepted,
        }];
        let dispositions = fixture.write(|tx, inbox, now| retry_waiting(tx, inbox, &posted, now)).unwrap();
        assert_eq!(dispositions, [Disposition::Applied]);
        assert_eq!((fixture.int("SELECT count(*) FROM processed_events"), fixture.int(WAITING)), (1, 0));
    }
}

#[test]
fn result_of_a_request_is_dropped_if_a_restore_has_changed_its_row() {
    let mut fixture = Fixture::posting(false);
    fixture.apply(vec![event(1, "a", 1), event(2, "a", 2)]);
    let accepted = |id, event_id| CompletedDelivery {
        id,
        event: Some(Fingerprint::new("plant", event_id)),
        outcome: DeliveryOutcome::Accepted,
    };
    // The first row names another event now, and the second is behind its predecessor again.
    let posted = [accepted(1, "e-b-1"), accepted(2, "e-a-2")];
    let dispositions = fixture.write(|tx, inbox, now| retry_waiting(tx, inbox, &posted, now)).unwrap();
    assert_eq!((dispositions, fixture.int(WAITING)), (Vec::new(), 2));
    assert_eq!(fixture.events_to_post(), "e-a-1");
}

#[test]
fn event_that_would_hold_its_aggregate_waits_if_dead_letters_have_no_space() {
    const LARGE: &str = "INSERT INTO inbox_events (subject, payload, state) VALUES ('x', zeroblob(?1), 'dead')";
    const DEAD: &str = "SELECT count(*) FROM inbox_events WHERE stream_seq > 0";
    let mut fixture = failing(true);
    fixture.conn.execute(LARGE, [sql_seq(limits::DEAD_LETTER_BYTES)]).unwrap();
    fixture.change(|settings| settings.unmatched = UnmatchedPolicy::Dead);
    fixture.set_handler("asset.*", FAIL);
    let dispositions = fixture.apply(vec![event(1, "a", 1), named(2, "o-1", "order.placed", "a", 2), event(3, "a", 3)]);
    assert!(wait_reason(&dispositions[0]).starts_with("the space for dead letters is used up"), "{dispositions:?}");
    assert_eq!(fixture.after(MAX_RETRY_DELAY).len(), 1, "only the oldest event is tried");
    assert_eq!((fixture.int(DEAD), fixture.int(WAITING)), (0, 3));

    fixture.conn.execute("DELETE FROM inbox_events", []).unwrap();
    assert!(matches!(fixture.after(HOUR)[..], [Disposition::Dead(_)]), "there is space again");
    fixture.set_handler("*", RECORD);
    fixture.retry_dead_letter(2);
    fixture.after(Duration::ZERO);
    assert_eq!(fixture.text(APPLIED), "e-a-1 o-1 e-a-3");
}

#[test]
fn result_names_the_unmatched_types_and_the_first_stale_event() {
    let mut fixture = Fixture::new(inbox_settings(&[("asset.*", sql("DELETE FROM stock"))]));
    let unmatched = |seq| named(seq, "o", "order.placed", "o", 1);
    let batch = fixture.batch(vec![unmatched(1), event(2, "a", 1), event(3, "a", 2), unmatched(4)]);
    let result = apply(&fixture.conn.transaction().unwrap(), &fixture.inbox, &batch, 0..4, None, NOW, BUDGET).unwrap();
    assert_eq!(Vec::from_iter(result.unmatched_types), ["order.placed"]);
    assert_eq!(result.first_stale, Some(StaleEvent { event_type: "asset.updated".into(), event_id: "e-a-1".into() }));
}

// A renamed durable.

const DAY: Duration = Duration::from_secs(86_400);

/// A stream whose messages are all older than the dedupe records.
struct OldStream(Fixture);

impl OldStream {
    fn new() -> Self {
        let fixture = Fixture::new(InboxSettings { dedupe_retention: DAY, ..inbox_settings(&[("*", sql(RECORD))]) });
        fixture.conn.execute("DELETE FROM outboxd_inbox_position", []).unwrap();
        Self(fixture)
    }

    /// Switches to a durable without setting `inbox.name`.
    fn rename(&mut self, durable: &str) {
        self.0.change(|settings| (settings.durable, settings.name) = (durable.into(), durable.into()));
    }

    /// Returns the start of a new durable in a stream with `last_seq` messages.
    fn start(last_seq: u64, policy: StartPolicy) -> Progress {
        let reads = StreamReads::new();
        let stream =
            StreamFacts { name: "EVENTS", created: "t1", first_seq: 1, last_seq, now: Some(NOW), reads: &reads };
        start::decide(None, stream, policy).progress
    }

    /// Reads from `start` up to `last_seq`, after all records have expired. Returns the versions that were applied, and
    /// the number of events that were skipped as expired.
    fn read(&mut self, start: &Progress, last_seq: u64) -> (String, u64) {
        let Fixture { conn, inbox, .. } = &mut self.0;
        conn.execute_batch("DELETE FROM processed_events; DELETE FROM stock").unwrap();
        let previous_seq = start.position.acked_seq;
        let messages = Vec::from_iter((previous_seq + 1..=last_seq).map(|seq| event(seq, "a", seq.cast_signed())));
        let range = 0..messages.len();
        let batch =
            InboundBatch { stream_created: "t1".into(), previous_seq, messages: messages.into(), ..Default::default() };
        let tx = conn.transaction().unwrap();
        session::write_progress(&tx, inbox, start).unwrap();
        let result = apply(&tx, inbox, &batch, range, None, NOW, BUDGET).unwrap();
        tx.commit().unwrap();
        (self.0.text("SELECT coalesce(group_concat(n, ''), '') FROM stock"), result.expired)
    }

    fn read_all(&mut self, last_seq: u64) -> (String, u64) {
        self.read(&Self::start(last_seq, StartPolicy::default()), last_seq)
    }

    fn predecessor(&self) -> Option<String> {
        durables::unnamed_predecessor(&self.0.conn, &self.0.inbox.settings).unwrap()
    }
}

#[test]
fn first_inbox_skips_what_any_of_its_earlier_durables_has_read() {
    let mut site = OldStream::new();
    assert_eq!(site.predecessor(), None);
    assert_eq!(site.read_all(2), ("12".into(), 0));
    site.rename("second");
    assert_eq!(site.predecessor().as_deref(), Some("hub"));
    assert_eq!(site.read_all(4), ("34".into(), 2));
    assert_eq!(site.predecessor(), None, "it is reported once");

    const EMPTIED: &str = "INSERT INTO inbox_events (subject, headers_json, payload, state, stream_seq, durable)
        VALUES ('x', '{}', x'', 'dead', 3, 'second')";
    site.0.conn.execute(EMPTIED, []).unwrap();
    site.0.change(|settings| (settings.durable, settings.name) = ("third".into(), "hub".into()));
    assert_eq!(site.predecessor(), None, "inbox.name is set");
    assert_eq!(site.read_all(5), ("35".into(), 3));
}

#[test]
fn another_inbox_and_one_without_expiry_apply_every_event_again() {
    let mut site = OldStream::new();
    site.read_all(2);
    site.0.change(|settings| settings.has_unprefixed_keys = false);
    for durable in ["totals", "totals-2"] {
        site.rename(durable);
        assert_eq!((site.predecessor(), site.read_all(3)), (None, ("123".into(), 0)));
    }
    site.0.change(|settings| settings.has_unprefixed_keys = true);
    site.rename("second");
    assert_eq!(site.read_all(3), ("3".into(), 2), "what another inbox has read does not count");
    site.0.change(|settings| settings.dedupe_retention = Duration::ZERO);
    site.rename("third");
    assert_eq!(site.read_all(3), ("123".into(), 0));
}

#[test]
fn new_durable_gets_the_events_from_before_the_start_of_the_earlier_one() {
    let only_new = OldStream::start(2, StartPolicy { is_only_new: true, server_position: None });
    let adopted = OldStream::start(2, StartPolicy { is_only_new: false, server_position: Some(2) });
    let mut after_a_loss = adopted.clone();
    after_a_loss.passed.set_unread("t1", 2);
    // Another program has applied the events of a consumer that was adopted.
    for (start, expected) in [(only_new, "125"), (after_a_loss, "125"), (adopted, "5")] {
        let mut site = OldStream::new();
        assert_eq!(site.read(&start, 4).0, "34");
        site.rename("second");
        assert_eq!(site.read_all(5).0, expected);
    }
}

#[test]
fn further_inbox_knows_every_durable_that_has_had_its_name() {
    let mut site = OldStream::new();
    site.0.change(|settings| settings.has_unprefixed_keys = false);
    for (durable, last_seq, applied) in [("hub", 1, "1"), ("second", 2, "2"), ("third", 3, "3")] {
        site.0.change(|settings| settings.durable = durable.into());
        assert_eq!(site.read_all(last_seq).0, applied);
    }
}

impl Fixture {
    /// Switches to a new durable, which reads the `messages` again.
    fn reread(&mut self, messages: Vec<InboundMessage>) -> Vec<Disposition> {
        self.change(|settings| settings.durable.push('2'));
        let batch = InboundBatch { previous_seq: 0, ..self.batch(messages) };
        let start = OldStream::start(0, StartPolicy::default());
        let dispositions = self.write(|tx, inbox, now| {
            session::write_progress(tx, inbox, &start)?;
            apply(tx, inbox, &batch, 0..batch.messages.len(), None, now, BUDGET)
        });
        dispositions.unwrap()
    }
}

#[test]
fn new_durable_queues_no_second_copy_behind_a_dead_letter() {
    let messages = || vec![event(1, "a", 1), event(2, "a", 200), event(3, "a", 3)];
    let mut fixture = failing(true);
    fixture.set_handler("*", RECORD);
    fixture.apply(messages());
    fixture.set_handler("*", "INSERT INTO stock VALUES (:event_id, 0)");
    assert_eq!(fixture.reread(messages()), [const { Disposition::Duplicate }; 3]);
    fixture.conn.execute("DELETE FROM processed_events", []).unwrap();
    fixture.retry_dead_letter(1);
    fixture.after(Duration::ZERO);
    assert_eq!((fixture.text(APPLIED), fixture.int(WAITING)), ("e-a-1 e-a-200 e-a-3".into(), 0));
}

#[test]
fn new_durable_does_not_mistake_another_event_for_the_one_that_waits_under_its_sequence() {
    let mut fixture = Fixture::new(inbox_settings(&[("*", sql(RECORD))]));
    fixture.apply(vec![event(1, "a", 200)]);
    assert_eq!(fixture.reread(vec![event(1, "b", 1)]), [Disposition::Applied]);
}

#[test]
fn new_durable_takes_the_place_of_the_dead_letters_that_it_runs_again() {
    const DEAD: &str = "SELECT group_concat(event_id, ' ') FROM inbox_events WHERE state = 'dead'";
    let messages = || vec![event(1, "a", 1), named(2, "o-1", "order.placed", "o", 1), event(3, "b", 200)];
    let mut fixture = failing(false);
    fixture.apply(messages());
    fixture.set_handler("asset.*", RECORD);
    fixture.reread(messages());
    assert_eq!(fixture.text(APPLIED), "e-a-1");
    assert_eq!(fixture.text(DEAD), "o-1 e-b-200", "one has no handler now, and the other has failed again");
}

#[test]
fn events_wait_for_a_table_that_can_take_their_records() {
    const TABLE: &str = "ALTER TABLE processed_events RENAME TO ours;
        CREATE TABLE processed_events (event_id, processed_at);
        INSERT INTO processed_events VALUES ('plant:e-a-1', 'by the application')";
    for handler in [sql(RECORD), HandlerAction::Store] {
        let retry = HandlerRetryPolicy::new(1);
        let mut fixture = Fixture::new(InboxSettings { retry, ..inbox_settings(&[("*", handler)]) });
        fixture.conn.execute_batch(TABLE).unwrap();
        let dispositions = fixture.apply(vec![event(1, "a", 1), event(2, "a", 2)]);
        assert!(wait_reason(&dispositions[0]).starts_with("processed_events cannot take"), "{dispositions:?}");
        assert_eq!(fixture.int("SELECT count(*) FROM processed_events"), 1);
        fixture.conn.execute_batch("DROP TABLE processed_events; ALTER TABLE ours RENAME TO processed_events").unwrap();
        fixture.after(RECHECK_INTERVAL);
        assert_eq!(fixture.int("SELECT processed FROM outboxd_inbox_position"), 2);
    }
}
