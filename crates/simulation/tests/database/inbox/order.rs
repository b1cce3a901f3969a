//! Tests for the order of an aggregate whose dead letters an operator retries or discards.

use super::*;

const RECORD: &str = "INSERT INTO stock VALUES (:event_id, 1)";
const FAIL: &str = "INSERT INTO stock VALUES (:event_id, NULL)";
const APPLIED: &str = "SELECT coalesce(group_concat(id, ' ' ORDER BY rowid), '') FROM stock";
const WAITING: &str = "SELECT count(*) FROM outboxd_inbox_waiting";

/// Returns an inbox in which `e-a-1` waits for a retry, `o-2` is dead letter 1, and `e-a-3` waits behind them.
fn with_unmatched_dead_letter(hold: bool) -> Fixture {
    let settings = inbox_settings(&[("asset.*", sql(FAIL))]);
    let mut fixture =
        Fixture::new(InboxSettings { on_failed: on_failed(hold), unmatched: UnmatchedPolicy::Dead, ..settings });
    fixture.apply(vec![event(1, "a", 1), named(2, "o-2", "order.placed", "a", 2), event(3, "a", 3)]);
    fixture
}

#[test]
fn retried_dead_letter_keeps_its_place_behind_an_earlier_event() {
    let mut fixture = with_unmatched_dead_letter(true);
    assert_eq!(fixture.retry_dead_letter(1), "no handler for type \"order.placed\"");
    fixture.set_handler("*", RECORD);
    assert_eq!(fixture.retry_dead_letter(1), "it will be applied after the earlier events of its aggregate");
    assert_eq!(fixture.after(Duration::ZERO), [], "the first event keeps its retry time");
    fixture.after(MAX_RETRY_DELAY);
    assert_eq!((fixture.text(APPLIED), fixture.int(WAITING)), ("e-a-1 o-2 e-a-3".into(), 0));
    assert_eq!(fixture.text("SELECT state FROM inbox_events"), "done");
}

#[test]
fn retried_dead_letter_that_fails_in_its_turn_holds_the_aggregate_again() {
    let mut fixture = with_unmatched_dead_letter(true);
    let handlers = vec![("asset.*".into(), sql(RECORD)), ("order.*".into(), sql(FAIL))];
    fixture.change(|settings| settings.handlers = handlers);
    fixture.retry_dead_letter(1);
    for _ in 0..4 {
        fixture.after(MAX_RETRY_DELAY);
    }
    assert_eq!(fixture.text(APPLIED), "e-a-1");
    fixture.set_handler("*", RECORD);
    assert_eq!(fixture.retry_dead_letter(2), "applied");
    fixture.after(Duration::ZERO);
    assert_eq!(fixture.text(APPLIED), "e-a-1 o-2 e-a-3");
}

#[test]
fn dead_letter_that_does_not_hold_its_aggregate_runs_at_once() {
    let mut fixture = with_unmatched_dead_letter(false);
    fixture.set_handler("*", RECORD);
    assert!(fixture.retry_dead_letter(1).starts_with("applied"));
    assert_eq!(fixture.text(APPLIED), "o-2");
}

#[test]
fn discarding_a_later_dead_letter_does_not_repeat_a_request_in_flight() {
    let mut fixture = Fixture::posting(true);
    fixture.change(|settings| {
        settings.unmatched = UnmatchedPolicy::Dead;
        settings.handlers.truncate(1);
    });
    fixture.apply(vec![event(1, "a", 1), named(2, "o-2", "order.placed", "a", 2)]);
    let tx = fixture.conn.transaction().unwrap();
    dead_letters::discard(&tx, &TableCopier, 1).unwrap();
    tx.commit().unwrap();
    assert_eq!(fixture.complete_delivery("e-a-1", Ok(())), [Disposition::Applied]);
}

#[test]
fn second_inbox_retries_a_held_dead_letter_after_two_renames() {
    let first = inbox_settings(&[("*", HandlerAction::Store)]);
    let second = |durable: &str, statements| InboxSettings {
        durable: durable.into(),
        name: "a".into(),
        has_unprefixed_keys: false,
        on_failed: OnFailedPolicy::Auto,
        retry: HandlerRetryPolicy::new(1),
        ..inbox_settings(&[("*", sql(statements))])
    };
    let mut fixture = Fixture::new(second("b", FAIL));
    fixture.apply(vec![event(1, "a", 1), event(2, "a", 2)]);
    let load = |settings| Inboxes::new(&fixture.conn, settings, &Handlers::new(), &TableCopier).unwrap();
    let alone = load(vec![second("c", RECORD)]);
    assert!(!alone.0[0].settings.has_unprefixed_keys, "it keeps its records without the first inbox");
    let unrelated = load(vec![first.clone(), InboxSettings { name: "c".into(), ..second("c", RECORD) }]);
    let renamed = load(vec![first, second("c", RECORD)]);
    let tx = fixture.conn.transaction().unwrap();
    assert!(matches!(dead_letters::retry(&tx, &unrelated, 1, NOW), Err(StoreError::Refused(_))));
    assert_eq!(dead_letters::retry(&tx, &renamed, 1, NOW).unwrap().detail, "applied");
    tx.commit().unwrap();
    fixture.change(|settings| *settings = second("c", RECORD));
    fixture.after(Duration::ZERO);
    assert_eq!(fixture.text(APPLIED), "e-a-1 e-a-2");
}

#[test]
fn by_default_a_dead_letter_holds_unless_its_event_has_no_handler() {
    let settings = InboxSettings {
        on_failed: OnFailedPolicy::default(),
        unmatched: UnmatchedPolicy::Dead,
        retry: HandlerRetryPolicy::new(1),
        ..inbox_settings(&[("asset.*", sql(RECORD)), ("bad", sql(FAIL))])
    };
    let mut fixture = Fixture::new(settings);
    fixture.apply(vec![named(1, "a-1", "bad", "a", 1), named(2, "b-1", "unknown", "b", 1)]);
    fixture.apply(vec![event(3, "a", 2), event(4, "b", 2)]);
    fixture.after(MAX_RETRY_DELAY);
    assert_eq!(fixture.text(APPLIED), "e-b-2");
}

#[test]
fn operator_retries_nothing_while_a_handler_is_unreachable() {
    let mut fixture = with_unmatched_dead_letter(false);
    fixture.change(|settings| settings.handlers = vec![("*".into(), sql(RECORD)); 2]);
    let settings = vec![fixture.inbox.settings.clone()];
    let inboxes = Inboxes::new(&fixture.conn, settings, &Handlers::new(), &TableCopier).unwrap();
    let tx = fixture.conn.transaction().unwrap();
    let refusal = dead_letters::retry(&tx, &inboxes, 1, NOW).unwrap_err().to_string();
    let (state, detail) = commands::waiting::retry(&tx, &inboxes, commands::browse::WaitingId(1), NOW).unwrap();
    tx.commit().unwrap();
    assert!(refusal.contains("two handlers") && detail.contains("two handlers"), "{refusal}, {detail}");
    assert_eq!((state, fixture.text(APPLIED)), (RetryState::Left, String::new()));
}

#[test]
fn discard_takes_the_copies_that_the_sender_has_sent_meanwhile() {
    for is_dead_letter in [true, false] {
        let settings = inbox_settings(&[("*", sql(FAIL))]);
        let retry = HandlerRetryPolicy::new(if is_dead_letter { 1 } else { 9 });
        let mut fixture = Fixture::new(InboxSettings { on_failed: on_failed(true), retry, ..settings });
        let moved = InboundMessage { subject: "other.prefix".into(), ..event(6, "a", 1) };
        let copies = [event(3, "a", 1), event(4, "a", 2)];
        fixture.apply([&[event(1, "a", 1), event(2, "a", 2)][..], &copies, &[event(5, "a", 3), moved]].concat());
        fixture.set_handler("*", RECORD);
        let inbox = Inbox::new(fixture.inbox.settings.clone(), &Handlers::new(), &TableCopier);
        let tx = fixture.conn.transaction().unwrap();
        if is_dead_letter {
            dead_letters::discard(&tx, &TableCopier, 1).unwrap();
        } else {
            let first = commands::browse::WaitingId(1);
            commands::waiting::discard(
                &tx,
                &Inboxes(vec![Arc::new(inbox)]),
                &TableCopier,
                &mut Default::default(),
                first,
                NOW,
            )
            .unwrap();
        }
        tx.commit().unwrap();
        fixture.after(MAX_RETRY_DELAY);
        assert_eq!((fixture.text(APPLIED), fixture.int(WAITING)), ("e-a-2 e-a-3".into(), 0), "{is_dead_letter}");
    }
}

#[test]
fn discard_of_several_events_keeps_the_original_of_a_discarded_copy() {
    let mut fixture = Fixture::new(inbox_settings(&[("*", sql(FAIL))]));
    fixture.apply((1..).zip([1, 2, 3, 1, 2, 3, 4]).map(|(seq, version)| event(seq, "a", version)).collect());
    fixture.set_handler("*", RECORD);
    let inboxes = Inboxes(vec![Arc::new(Inbox::new(fixture.inbox.settings.clone(), &Handlers::new(), &TableCopier))]);
    let tx = fixture.conn.transaction().unwrap();
    let mut later_rows = Default::default();
    for id in [6, 2, 1].map(commands::browse::WaitingId) {
        commands::waiting::discard(&tx, &inboxes, &TableCopier, &mut later_rows, id, NOW).unwrap();
    }
    tx.commit().unwrap();
    fixture.after(MAX_RETRY_DELAY);
    assert_eq!((fixture.text(APPLIED), fixture.int(WAITING)), ("e-a-3 e-a-4".into(), 0));
}
