//! Tests for an inbox whose handlers have bugs, or whose settings change.

use super::*;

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
    Fixture::new(InboxSettings { on_failed: on_failed(hold), retry, ..inbox_settings(&[("*", sql(FAIL))]) })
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

#[test]
fn replace_waits_once_a_migration_adds_a_child_table() {
    let mut fixture = failing(true);
    fixture.set_handler("*", "INSERT OR REPLACE INTO stock VALUES (:aggregate_id, :aggregate_version)");
    assert_eq!(fixture.apply(vec![event(1, "a", 1)]), [Disposition::Applied]);
    let migration = "CREATE TABLE notes (id REFERENCES stock ON DELETE CASCADE); INSERT INTO notes VALUES ('a')";
    Connection::open(fixture.conn.path().unwrap()).unwrap().execute_batch(migration).unwrap();
    fixture.apply(vec![event(2, "a", 2)]);
    fixture.after(MAX_RETRY_DELAY);
    let reason = fixture.text("SELECT reason FROM outboxd_inbox_waiting WHERE failures = 0 AND letter IS NULL");
    assert!(reason.contains("ON CONFLICT DO UPDATE"), "{reason}");

    fixture.set_handler("*", "INSERT INTO stock VALUES (:aggregate_id, 2) ON CONFLICT DO UPDATE SET n = excluded.n");
    assert_eq!(fixture.after(Duration::ZERO), [Disposition::Applied]);
    assert_eq!(fixture.int("SELECT count(*) FROM notes"), 1);
}
